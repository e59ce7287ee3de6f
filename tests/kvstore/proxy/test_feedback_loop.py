"""The proxy does not take a busy node for dead, and its recovery does not prolong an outage.

The tests run on virtual time, so their timings do not depend on the machine.
"""

import asyncio
from itertools import pairwise

import pytest

from kvstore.proxy.command_line import SILENCE_TIMEOUT_S
from tests.kvstore.proxy.model_site import ELECTION_S, HANDSHAKE_S, Site, simulate

CONNECTIONS = 2000
PROCESSES = (1, 50, 1000)
# The longest that the proxy takes to give up on a silent node, including two watchdog ticks.
VERDICT_S = 2 * SILENCE_TIMEOUT_S + 0.2


def sampled(*values, is_sample):
    return pytest.param(*values, marks=[] if is_sample else pytest.mark.exhaustive)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("processes", "fault"),
    [
        sampled(count, fault, is_sample=(count, fault) in ((1, "kill"), (50, "freeze")))
        for count in PROCESSES
        for fault in ELECTION_S
    ],
)
def test_proxy_reconnects_only_once_per_connection_when_a_node_fails(processes, fault):
    async def story():
        site = Site(processes, CONNECTIONS // processes)
        await site.start()

        site.fail("a", fault)
        site.send_from_all()
        await site.load(600, 3)
        await site.drain()

        assert site.moves == {1}
        assert site.handshakes <= CONNECTIONS + 5 * processes
        noticed_s = 0 if fault == "kill" else VERDICT_S
        assert max(site.waits_s) < noticed_s + 1.8 * (CONNECTIONS + processes) * HANDSHAKE_S

    simulate(story)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("timeout_s", "fault"),
    [
        sampled(timeout_s, fault, is_sample=(timeout_s, fault) == (0.25, "kill"))
        for timeout_s in (0.25, 1.0)
        for fault in ("kill", "freeze")
    ],
)
def test_clients_that_time_out_and_reconnect_do_not_prolong_the_outage(timeout_s, fault):
    """Fifty clients never time out. They must not starve while the others keep reconnecting."""

    async def story():
        site = Site(1, CONNECTIONS // 2)
        await site.start()
        for application in site.applications[50:]:
            application.timeout_s = timeout_s

        site.fail("a", fault)
        for application in site.applications:
            application.send()
            await asyncio.sleep(timeout_s / len(site.applications))
        await site.drain()

        noticed_s = 0 if fault == "kill" else VERDICT_S
        assert site.fenced_count <= 3 * len(site.applications)
        assert max(site.waits_s) < noticed_s + 2 * len(site.applications) * HANDSHAKE_S

    simulate(story)


@pytest.mark.slow
@pytest.mark.parametrize("processes", [sampled(count, is_sample=count == 1) for count in PROCESSES])
def test_overload_alone_causes_no_proxy_failover(processes):
    async def story():
        site = Site(processes, CONNECTIONS // processes)
        await site.start()

        site.request_s = 0.002
        site.send_from_all()
        await site.load(1000, 2)
        await site.drain()

        assert max(site.waits_s) > 6 * SILENCE_TIMEOUT_S
        assert (site.moves, site.handshakes) == ({0}, 0)

    simulate(story)


@pytest.mark.parametrize("fault", ["freeze", "cut off"])
def test_proxy_switches_to_another_node_when_its_node_stops_responding(fault):
    async def story():
        site = Site(1, 10)
        await site.start()

        site.fail("a", fault)
        await site.load(100, VERDICT_S)

        assert len(site.nodes["b"].connections) > 5
        await site.drain()
        assert site.moves == {1}

    simulate(story)


def test_proxy_retries_requests_in_arrival_order_after_a_failover():
    async def story():
        site = Site(1, 200)
        await site.start()

        site.fail("a", "freeze")
        for application in site.applications:
            application.send()
            await asyncio.sleep(0.004)
        await site.drain()

        # The requests were sent over 0.8 s. Those that reconnect together may finish in any order.
        assert all(later < earlier + 0.1 for earlier, later in pairwise(site.waits_s))

    simulate(story)


def test_proxy_stays_connected_to_a_healthy_secondary_during_an_election():
    async def story():
        site = Site(1, 10)
        await site.start()

        site.fail("b", "freeze")
        await site.load(100, 3)
        await site.drain()

        assert site.moves == {0}
        assert max(site.waits_s) < ELECTION_S["freeze"] + 0.05

    simulate(story)


def test_proxy_keeps_healthy_connections_to_a_node_that_accepts_no_new_ones():
    async def story():
        site = Site(1, 10)
        await site.start()
        node = site.nodes["a"]

        node.is_listening = False
        for connection in [*node.connections.values()]:
            if not connection.is_session:
                connection.transport.close()
        await site.load(100, 3)
        await site.drain()

        assert len(node.connections) == 10

    simulate(story)


def test_proxy_does_not_fail_over_to_a_node_known_to_be_unresponsive():
    async def story():
        site = Site(1, 10)
        await site.start()
        site.fail("b", "freeze")
        await asyncio.sleep(3)

        site.fail("a", "kill")
        site.send_from_all()
        await site.drain()

        assert site.proxies[0].node.host == "c"
        assert max(site.waits_s) < ELECTION_S["kill"] + 0.05

    simulate(story)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["abc", "acb", "bac", "bca", "cab", "cba"])
def test_rolling_restart_causes_at_most_two_proxy_failovers(order):
    async def story():
        site = Site(1, 50)
        await site.start()

        for name in order:
            site.fail(name, "stop")
            await site.load(100, 2)
            site.nodes[name].fault = ""
            await site.load(100, 1.5)
        await site.drain()

        assert max(site.moves) <= 2
        assert max(site.waits_s) < 0.1

    simulate(story)


@pytest.mark.parametrize(("outage_s", "is_logged"), [(2, False), (6, True)])
def test_proxy_health_monitor_dials_each_node_only_once_in_an_outage(caplog, outage_s, is_logged):
    async def story():
        site = Site(1, 1)
        await site.start()
        await asyncio.sleep(2)
        before = site.handshakes, sum(len(node.connections) for node in site.nodes.values())

        site.has_primary = False
        await asyncio.sleep(outage_s)
        assert not site.proxies[0].is_ready
        site.has_primary = True
        await asyncio.sleep(0.5)

        assert site.proxies[0].is_ready
        assert site.handshakes - before[0] == 2
        assert sum(len(node.connections) for node in site.nodes.values()) == before[1]
        assert caplog.text.count("no node serves") == is_logged

    simulate(story)
