"""``kv-proxy`` sends requests to the node in the order of their arrival, and pipelines in one piece.

These tests run on the simulator, whose times are exact. The nodes are far away, so that a request
which waits for a reply inside the proxy is a whole round trip late.
"""

import time
from contextlib import ExitStack
from unittest import mock

import pytest

from kvstore.failover.commands import unpack
from kvstore.proxy.node_socket import NodeSocket
from kvstore.proxy.request_scanner import RequestScanner
from tests.kvstore.proxy.application import Application
from tests.kvstore.proxy.pooled_site import Site
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401

pytestmark = pytest.mark.proof
both_modes = pytest.mark.parametrize("has_pool", [False, True], ids=["unpooled", "pooled"])

ROUND_TRIP_S = 0.02  # on average; a single one takes up to half as long again
GAP_S = 0.001  # enough for the proxy to read a request, and far less than a round trip


@simulated_fixture
def stack():
    with ExitStack() as exits:
        yield exits


@simulated_fixture
def sent():
    """Yield the list of all requests that the proxy has sent to nodes, as lines."""
    lines, write = [], NodeSocket.write

    def record(socket: NodeSocket, data: bytes) -> None:
        requests = RequestScanner().feed(data)
        lines.extend(b" ".join(unpack(each)).decode() for _, each in requests)
        write(socket, data)

    with mock.patch.object(NodeSocket, "write", record):
        yield lines


@simulated_fixture
def site(stack, has_pool):
    site = Site(stack, has_pool=has_pool)
    site.move_nodes_away(ROUND_TRIP_S)
    return site


def send_apart(app: Application, *lines: str) -> None:
    """Send requests one by one, without waiting for a reply."""
    for line in lines:
        app.send(line)
        time.sleep(GAP_S)


def count_round_trips(app: Application, *lines: str) -> float:
    """Send a pipeline, and return its duration in average round trips."""
    began_s = time.monotonic()
    replies = app.ask_all(*lines)
    assert not [each for each in replies if isinstance(each, str)]
    return (time.monotonic() - began_s) / ROUND_TRIP_S


# ---- Pipelines ----


@both_modes
@pytest.mark.parametrize(
    "mix",
    [
        "PING; SUBSCRIBE news",
        "PSUBSCRIBE n*; PING; PUNSUBSCRIBE",
        "CLIENT SETNAME ann; GET k; CLIENT GETNAME",
        "WATCH k; GET k; MULTI; SET k v; EXEC",
    ],
)
@simulated
def test_pipeline_goes_to_the_node_in_one_piece(site, mix) -> None:
    app = site.connect("PING")

    assert count_round_trips(app, *mix.split("; ") * 30) < 15


@both_modes
@simulated
def test_subscription_does_not_wait_in_the_proxy_for_an_earlier_one(site, sent) -> None:
    app = site.connect("SUBSCRIBE first")

    send_apart(app, "UNSUBSCRIBE first", "PING", "SUBSCRIBE second")

    assert "SUBSCRIBE second" in sent
    assert [app.read() for _ in range(3)] == [
        [b"unsubscribe", b"first", 0],
        b"PONG",
        [b"subscribe", b"second", 1],
    ]


@both_modes
@pytest.mark.parametrize("protocol", [2, 3])
@simulated
def test_subscriptions_and_pings_are_answered_once_and_in_order_after_a_kill(
    site, protocol
) -> None:
    app = site.connect(f"HELLO {protocol}", "SUBSCRIBE first")

    expected = []
    for number in range(60):
        send_apart(app, f"SUBSCRIBE {number}", f"PING {number}", f"UNSUBSCRIBE {number}")
        name = b"%d" % number
        pong = [b"pong", name] if protocol == 2 else name
        expected += [[b"subscribe", name, 2], pong, [b"unsubscribe", name, 1]]
        if number == 30:
            site.primary.kill()

    assert [app.read() for _ in expected] == expected
    assert site.connect().ask_all("PUBLISH first x", "PUBLISH 30 x") == [1, 0]
