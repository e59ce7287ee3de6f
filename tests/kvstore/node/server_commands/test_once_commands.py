"""ONCE ID, PROBE and NODES: what a client learns about its connections and the cluster."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvstore.protocol.keyless_command_checks import PROBE_TOKENS_MAX
from kvstore.testing import Cluster
from tests.kvstore.node.execution.test_resume import Batch, Wire
from tests.raft.support.waits import eventually
from tests.support.processes.cluster import STEADY_TIMERS

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, args=STEADY_TIMERS) as running:
        yield running


@pytest.fixture(params=["primary", "secondary"])
def connect(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Callable[..., Wire]]:
    """Yield a function that opens connections, by default all to the same node."""
    cluster.reset()
    primary = cluster.primary()
    node = next(n for n in cluster.nodes if (n is primary) == (request.param == "primary"))
    wires: list[Wire] = []

    def connect(*first: str, port: int = node.port) -> Wire:
        wires.append(Wire(port, *first))
        return wires[-1]

    yield connect
    for wire in wires:
        wire.sock.close()


class Probed:
    """A connection, and another one that probes it."""

    def __init__(self, connect: Callable[..., Wire], *first: str) -> None:
        self.wire, self.prober = connect(*first), connect(*first)
        (self.token,) = self.wire.ask("ONCE ID")

    def until(self, holds: Callable[..., object], mode: str = "READ") -> list[int]:
        """Probe until ``holds(is_executing, received, sent)`` is true, and return the reply."""

        def probe() -> Any:
            [[found]] = self.prober.ask(f"ONCE PROBE {mode} {self.token}")
            return found if holds(*found[:3]) else None

        return eventually(probe, "the expected activity")


@pytest.mark.parametrize("lines", [["SET k v"], ["GET k"], ["PING"], ["INFO"]], ids=" ".join)
def test_health_check_reports_how_many_bytes_a_connection_has_received_and_sent(connect, lines):
    probed = Probed(connect)
    before = probed.until(lambda is_executing, *_: not is_executing)

    Batch(probed.wire, *lines).run(probed.wire)
    probed.until(
        lambda busy, received, sent: not busy and received > before[1] and sent > before[2]
    )


@pytest.mark.parametrize("line", ["BLPOP q 0", "WAIT 9 0"])
def test_health_check_reports_a_blocked_client_as_busy(connect, line):
    probed = Probed(connect)
    before = probed.until(lambda is_executing, *_: not is_executing)

    Batch(probed.wire, line).send(probed.wire)
    assert probed.until(lambda is_executing, *_: is_executing)[2] == before[2]


@pytest.mark.parametrize(
    "data",
    [
        b"*2\r\n$3\r\nGET\r\n$9\r\nab",
        b"*2\r\n$4\r\nECHO\r\n$9000000\r\n" + b"x" * 1_000_000,
        b"*5\r\n$4\r\nONCE\r\n$5\r\nBATCH\r\n$1\r\n1\r\n$1\r\n1\r\n$1\r\n2\r\n*1\r\n$4\r\nPING\r\n",
    ],
    ids=["short request", "long request", "batch"],
)
def test_health_check_reports_a_client_with_an_incomplete_request_as_idle(connect, data):
    probed = Probed(connect)
    before = probed.until(lambda is_executing, *_: not is_executing)

    probed.wire.sock.sendall(data)
    probed.until(lambda busy, received, _: not busy and received == before[1] + len(data))


def test_health_check_reports_a_client_with_unread_replies_as_idle(connect):
    probed = Probed(connect)
    Batch(probed.wire, "SETRANGE k 1000000 x").run(probed.wire)

    probed.wire.send(*["GET k"] * 50)
    probed.until(lambda is_executing, _, sent: not is_executing and sent > 1_000_000)


def test_health_check_distinguishes_closed_connections_from_those_on_other_nodes(cluster, connect):
    probed = Probed(connect)
    port = next(n.port for n in cluster.nodes if n.port != probed.wire.sock.getpeername()[1])
    guessed = probed.token[:-1] + "x"

    assert connect(port=port).ask(f"ONCE PROBE LOCAL {probed.token}") == [[None]]
    assert probed.prober.ask(f"ONCE PROBE LOCAL {guessed}") == [[[]]]
    probed.wire.sock.close()
    line = f"ONCE PROBE LOCAL {probed.token}"
    eventually(lambda: probed.prober.ask(line) == [[[]]] or None, "the end of the connection")


def test_health_check_reports_that_reads_are_unavailable_without_a_quorum(cluster):
    cluster.reset()
    node = next(each for each in cluster.nodes if each is not cluster.primary())
    wire = Wire(node.port)
    with wire.sock:
        cluster.partition(node)
        assert wire.ask("ONCE PROBE LOCAL") == [[]]
        assert wire.ask("ONCE PROBE READ") == ["-RESUME"]


def test_health_check_is_answered_while_a_script_runs(connect):
    probed = Probed(connect)
    Batch(probed.wire, ["EVAL", "while true do end", "0"]).send(probed.wire)

    for _ in range(50):
        probed.until(lambda is_executing, *_: is_executing)
    eventually(lambda: connect().ask("SCRIPT KILL") == ["OK"] or None, "the script to be killed")


def test_health_check_is_answered_while_all_clients_are_paused(connect):
    operator = connect()
    assert operator.ask("CLIENT PAUSE 600000 ALL") == ["OK"]
    try:
        probed = Probed(connect)
        probed.wire.send("GET k")
        probed.until(lambda is_executing, *_: is_executing)
        assert len(probed.prober.ask("ONCE NODES")[0]) == 1 + 3
    finally:
        operator.ask("CLIENT UNPAUSE")


def test_acl_rules_do_not_block_the_commands_that_clients_need_for_failover(cluster, connect):
    operator = connect()
    operator.ask("ACL SETUSER app on >secret -@all +get +blpop ~app:*", "ACL LOG RESET")
    Batch(operator, "RPUSH app:q a").run(operator)
    probed = Probed(connect, "AUTH app secret")
    wire = probed.wire

    probed.until(lambda *_: True, "LOCAL")
    probed.until(lambda *_: True, "READ")
    _, *addresses = wire.ask("ONCE NODES")[0]
    assert sorted(addresses) == sorted(f"127.0.0.1:{node.port}" for node in cluster.nodes)
    assert wire.ask("ONCE FAILWATCH", f"ONCE FROM {probed.token}") == ["OK", "OK"]
    pop = Batch(wire, "BLPOP app:q 0")
    assert pop.run(wire) == pop.resume(probed.prober) == [["app:q", "a"]]
    assert pop.ack(wire) == 1
    assert pop.nack(wire) == 1
    assert operator.ask("ACL LOG") == [[]]


def test_commands_for_health_checks_and_discovery_reject_invalid_arguments(connect):
    wire = connect()
    (token,) = wire.ask("ONCE ID")
    lines = ["ONCE ID 1", "ONCE NODES 1", "ONCE PROBE", "ONCE PROBE ALL", "ONCE PROBE READ a:b:c:d"]
    most = "ONCE PROBE LOCAL" + f" {token}" * PROBE_TOKENS_MAX

    assert wire.ask(*lines, f"{most} {token}") == ["-ERR"] * 6
    assert len(wire.ask(most)[0]) == PROBE_TOKENS_MAX
