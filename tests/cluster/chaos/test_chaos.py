"""Short chaos runs, and tests of the chaos checkers and of the fault-injecting proxy.

``make chaos`` does the long runs.
"""

import select
import shutil
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest
import redis

from kvstore.client import KVStoreClient
from kvstore.manager.ports import find_free_ports
from kvstore.protocol.replies import Reply
from kvstore.settings.address import Address
from raft.transport.frames import Hello, encode_handshake
from tests.cluster.chaos import runner, workloads
from tests.cluster.chaos.classes import CLASSES
from tests.cluster.chaos.exactly_once import ExactlyOnce
from tests.cluster.chaos.links import CLIENT, INSIDE, OUTSIDE, LinkConditions, Network
from tests.cluster.chaos.redis_clients import (
    CHANGED,
    MAJORITY_S,
    STALLED_S,
    Call,
    PlainClients,
    wrong_counts,
)
from tests.cluster.chaos.runner import Result, run
from tests.cluster.chaos.stage import CUT, ChaosCluster, FaultClass, Stage
from tests.cluster.chaos.workers import Workers
from tests.cluster.chaos.workloads import Observations, Queues, StaleReads
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.sampling import sample

SMOKE = sample(("kill", "pause", "partition"), every=3)
SMOKE_S = 10.0
# Durations to try in turn until a run fails: on a slow machine a short run may miss the bug.
BROKEN_S = (2.0, 8.0, 32.0)
SEED = 7


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("name", SMOKE)
def test_cluster_stays_linearizable_under_injected_faults(name: str) -> None:
    (fault,) = (fault for fault in CLASSES if fault.name == name)

    # Only `make chaos` checks how long clients wait, because that needs an idle machine.
    result = run(replace(fault, pause_s_max=WAIT_TIMEOUT_S), SMOKE_S, SEED)

    assert result.verdict == "passed", result.report


# ---- What must not pass ------------------------------------------------------------------------


def cut_off_primary(stage: Stage) -> None:
    cluster = stage.cluster

    def cut() -> str | None:
        """Cut off the primary and return its id, or None if it has already lost the leadership."""
        primary = cluster.primary()
        stage.set_conditions("cut", stage.both_ways([primary], cluster.node_ids), CUT)
        if (cluster.status(primary) or {}).get("role") == "PRIMARY":
            return primary
        stage.heal()
        return None

    primary = eventually(cut, "a primary is cut off")
    cluster.primary(among=cluster.others(primary))


def assert_run_fails(fault: FaultClass, verdict: str = "FAILED", **options: Any) -> Result:
    """Check that a chaos run ends with this verdict and keeps its artifacts, then delete them."""
    for seconds in BROKEN_S:
        result = run(fault, seconds, SEED, **options)
        if result.verdict != "passed":
            break

    assert result.verdict == verdict, result.report
    assert result.exit_status == {"FAILED": 1, "INVALID": 2}[verdict]
    assert result.kept is not None
    assert (result.kept / "verdict.txt").read_text().count("\n") > 1
    assert (result.kept / "history.jsonl").stat().st_size > 0
    shutil.rmtree(result.kept)
    return result


@pytest.mark.cluster
@pytest.mark.slow
def test_chaos_run_detects_that_a_store_loses_writes() -> None:
    """With asynchronous replication, cutting off the primary loses acknowledged writes."""
    fault = FaultClass("cut off", (cut_off_primary,) * 6)

    result = assert_run_fails(fault, server_args=("--replication", "async"))

    # The run must fail because of lost writes, and not because of a problem in the harness.
    texts = ("not linearizable", "lost", "acknowledged before")
    assert any(text in problem for text in texts for problem in result.problems), result.report


@pytest.mark.cluster
@pytest.mark.slow
def test_chaos_run_fails_on_an_error_that_no_injected_fault_explains() -> None:
    def fill_memory(stage: Stage) -> None:
        port = stage.cluster.full_addresses[0].port
        with redis.Redis(port=port, socket_timeout=WAIT_TIMEOUT_S) as client:
            client.config_resetstat()
            client.set("ballast", b"x" * (2 << 20))
            eventually(
                lambda: client.info("errorstats").get("errorstat_OOM", {}).get("count", 0) >= 50,
                "clients of all kinds are refused",
            )
            client.delete("ballast")

    fault = FaultClass("full", (fill_memory,), nodes=1)

    result = assert_run_fails(fault, server_args=("--max-memory", "1MiB"))

    assert any("got OUT_OF_MEMORY" in problem for problem in result.problems), result.report


class FakePrimary:
    """A fake connection that gives the same reply to every request."""

    def __init__(self, reply: Reply) -> None:
        self.call = self.ask = self.get = lambda *_: reply
        self.mget = lambda keys: [reply for _ in keys]


NOBODY: Final = Address("127.0.0.1", 1)


@pytest.mark.parametrize(("reply", "count"), [("5", 0), ("6", 0), ("4", 1), (None, 1)])
def test_chaos_checker_detects_a_stale_read(
    monkeypatch: pytest.MonkeyPatch, reply: Reply, count: int
) -> None:
    monkeypatch.setattr(workloads, "RespConnection", lambda *_, **__: FakePrimary(reply))
    notes = Observations()
    stale = StaleReads([NOBODY], notes, SEED)
    stale._acknowledged = 5
    stale._hunter(NOBODY, is_readonly=False)()

    assert notes.done["stale reads: reads"] == 1
    assert len(notes.problems) == count
    assert all("5 was acknowledged before" in problem for problem in notes.problems)
    assert len(stale.check(cast("KVStoreClient", FakePrimary(reply)))) == count


@pytest.mark.parametrize(
    ("count", "queue", "problems_count"),
    [(2, [3], 0), (3, [3], 4), (1, [3], 4), (2, [], 1), (2, [2, 3], 1), (2, [3, 3], 1)],
)
def test_chaos_checker_detects_a_lost_or_duplicated_exactly_once_write(
    count: int, queue: list[int], problems_count: int
) -> None:
    """The clients pushed three tasks, and completed two requests of every other kind."""
    workload = ExactlyOnce([NOBODY], Observations(), SEED)
    workload.counts = dict.fromkeys(workload.kinds, 2) | {"push": 3}
    final = SimpleNamespace(get=lambda _: count, execute=lambda *_: queue)

    assert len(workload.check(cast("KVStoreClient", final))) == problems_count


@pytest.mark.parametrize(
    ("queue", "done", "tickets", "problem"),
    [
        ([3], [2, 1], [2], ""),
        ([3], [1], [2], "jobs [2] are lost"),
        ([3, 2], [2, 1], [2], "job 2 is there 2 times"),
        ([2], [3, 1], [2], "jobs have changed places"),
        ([3], [2, 1], [1, 2], "ticket 1 was there 2 times"),
        ([3], [2, 1], [], "1 draws have no answer; lost are the tickets [2, 3]"),
    ],
)
def test_chaos_checker_detects_a_lost_or_duplicated_job(
    queue: list[int], done: list[int], tickets: list[int], problem: str
) -> None:
    """Three jobs were pushed. One SPOP returned ticket 1, and another SPOP got no reply."""
    queues = Queues([NOBODY], Observations(), SEED)
    queues._pushed, queues._ticketed = [1, 2, 3], {1, 2, 3}
    queues._drawn, queues._unknown_draws = [1], 1
    held = {"queue": queue, "done": done, "tickets": tickets}

    class Final:
        def execute(self, _: str, key: str, *rest: int) -> list[int]:
            return held[key]

    assert queues.check(cast("KVStoreClient", Final()))[:1] == [problem] * bool(problem)


@pytest.mark.parametrize(
    ("error", "is_reply", "done", "is_wrong"),
    [
        ("", False, (0, 1, 2), (True, False, True)),
        ("BUSY try again", True, (0, 1, 2), (False, True, True)),
        ("UNKNOWN no majority", True, (0, 1, 2), (False, False, True)),
        ("Error: read ECONNRESET", False, (0, 1, 2), (False, False, True)),
    ],
)
def test_chaos_checker_detects_a_lost_or_duplicated_increment(
    error: str, is_reply: bool, done: Sequence[int], is_wrong: Sequence[bool]
) -> None:
    call = Call("127.0.0.1:1", "increment", "key", 0.0, 0.0, 0.1, error, is_reply)

    class Final:
        def __init__(self, count: int) -> None:
            self.mget = lambda _: [count or None]
            self.get = lambda _: None

    found = [bool(wrong_counts([call], cast("KVStoreClient", Final(count)))) for count in done]
    assert found == [*is_wrong]


@pytest.mark.parametrize(
    ("error", "after_s", "was_reachable", "is_wrong"),
    [
        ("UNKNOWN this node lost the leadership", 0.1, True, True),
        ("UNKNOWN this node lost the leadership", 0.1, False, False),
        ("UNKNOWN no majority has confirmed it in time", MAJORITY_S, True, False),
        ("LOADING no primary is known", MAJORITY_S, True, False),
        ("LOADING no primary is known", MAJORITY_S - 0.1, True, True),
        (CHANGED, 0.1, True, False),
        ("", 0.1, True, False),
    ],
)
def test_chaos_checker_reports_an_unexpected_error_from_a_node_that_was_reachable(
    error: str, after_s: float, was_reachable: bool, is_wrong: bool
) -> None:
    """``after_s`` is the time from the client's last successful reply to the error."""
    cluster = SimpleNamespace(full_addresses=[NOBODY], was_reachable=lambda *_: was_reachable)
    plain = PlainClients(cast("ChaosCluster", cluster), Observations(), SEED, {})
    ended_s = 1.0 + after_s
    call = Call(str(NOBODY), "increment", "key", 1.0, ended_s - 0.1, ended_s, error, True)

    assert bool(plain.wrong_errors([call])) is is_wrong


@pytest.mark.parametrize(
    ("after_s", "had_bad_disk", "is_wrong"),
    [(0.1, False, True), (0.1, True, False), (STALLED_S, False, False)],
)
def test_chaos_checker_flags_a_loading_error_from_a_healthy_node(
    after_s: float, had_bad_disk: bool, is_wrong: bool
) -> None:
    cluster = SimpleNamespace(
        full_addresses=[NOBODY], was_reachable=lambda *_: True, had_bad_disk=lambda *_: had_bad_disk
    )
    plain = PlainClients(cast("ChaosCluster", cluster), Observations(), SEED, {})
    error = "LOADING this node is catching up with the leader: use another node"
    call = Call(str(NOBODY), "increment", "key", 1.0, 1.0, 1.0 + after_s, error, True)

    assert bool(plain.wrong_errors([call])) is is_wrong


@pytest.mark.parametrize(
    ("fault", "first", "is_wrong"),
    [
        ("none", (1, 2.0, 2.1), True),
        ("exit", (1, 2.0, 2.1), False),
        ("sickness", (1, 2.0, 2.1), False),
        ("sickness", (1, 2.0, 9.0), False),  # Node 1 hung while it sent its reply.
        ("sickness", (1, 6.0, 6.1), True),  # The sick node made the second delivery.
        ("pause", (1, 2.0, 2.1), False),
        ("earlier pause", (1, 2.0, 2.1), True),
        ("failover", (1, 2.0, 2.1), True),  # No node acknowledges pushes during a failover.
    ],
)
def test_chaos_checker_accepts_a_task_delivered_twice_only_after_a_node_fault(
    fault: str, first: tuple[int, float, float], *, is_wrong: bool
) -> None:
    cluster = SimpleNamespace(
        full_addresses=[NOBODY],
        was_reachable=lambda port, *_: (fault, port) != ("exit", 1),
        was_sick=lambda port, *_: (fault, port) == ("sickness", 1),
    )
    workers = Workers(cast("ChaosCluster", cluster), Observations(), SEED)
    pause = {"pause": range(22, 32), "earlier pause": range(5, 15)}.get(fault, ())
    outage = range(22, 42) if fault == "failover" else ()
    workers._calls += [
        Call(f"127.0.0.1:{port}", "push", "task", 0.0, 0.0, tenths / 10)
        for port in (1, 2)
        for tenths in range(100)
        if (port == 2 or tenths not in pause) and tenths not in outage
    ]
    workers.got |= {"once": [(2, 1.0, 1.1)], "twice": [first, (2, 5.0, 5.1)]}

    assert len(workers.repeated()) == is_wrong


@pytest.mark.parametrize(
    ("resets_s", "error", "lost_count"),
    [
        ([], "reset", 2),
        ([3.0], "", 2),
        ([5.0], "reset", 2),  # The reset comes after the pop has ended.
        ([1.5], "reset", 2),  # The reset comes before the tasks are pushed.
        ([3.0], "reset", 1),
        ([3.0, 3.5], "reset", 1),
    ],
)
def test_consistency_checker_allows_one_lost_job_if_a_connection_breaks_during_a_pop(
    resets_s: list[float], error: str, lost_count: int
) -> None:
    cluster = SimpleNamespace(full_addresses=[NOBODY], client_resets_s=lambda _: resets_s)
    workers = Workers(cast("ChaosCluster", cluster), Observations(), SEED)
    workers.pushed |= {"done", "waits", "lost", "lost too"}
    workers._calls += [Call(str(NOBODY), "push", task, 0.0, 2.0, 2.1) for task in workers.pushed]
    workers._calls.append(Call(str(NOBODY), "pop", "", 0.0, 1.0, 4.0, error))
    workers.got["done"] = [(1, 2.0, 2.1)]
    final = cast("KVStoreClient", SimpleNamespace(execute=lambda *_: [b"waits"]))

    assert len(workers.lost(final)) == lost_count


def nothing(stage: Stage) -> None:
    stage.hold(0.2, 0.5)


@pytest.mark.cluster
@pytest.mark.slow
def test_chaos_run_is_invalid_if_one_workload_sent_no_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def asleep(self: StaleReads, address: Address, is_readonly: bool) -> Callable[[], None]:
        return lambda: None

    monkeypatch.setattr(StaleReads, "_hunter", asleep)
    monkeypatch.setattr(runner, "LONGER_MAX", 1)

    result = assert_run_fails(FaultClass("nothing", (nothing,), nodes=1), "INVALID")

    assert [doubt.partition(" were")[0] for doubt in result.inconclusive] == [
        "too little traffic: 0 reads of stale reads"
    ]


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "verdict"), [(ZeroDivisionError, "FAILED"), (KeyboardInterrupt, "INVALID")]
)
def test_aborted_chaos_run_keeps_its_artifacts(error: type[BaseException], verdict: str) -> None:
    def broken(stage: Stage) -> None:
        raise error

    assert_run_fails(FaultClass("broken", (broken,), nodes=1), verdict)


# ---- The network -------------------------------------------------------------------------------


class Echo:
    """A fake node: a listening socket, and the connections that it has accepted."""

    def __init__(self, port: int) -> None:
        self.listener = socket.create_server((INSIDE, port))
        self.accepted: list[socket.socket] = []

    def accept(self) -> socket.socket:
        self.listener.settimeout(WAIT_TIMEOUT_S)
        sock, _ = self.listener.accept()
        sock.settimeout(WAIT_TIMEOUT_S)
        self.accepted.append(sock)
        return sock

    def close(self) -> None:
        for sock in (self.listener, *self.accepted):
            sock.close()


PEER_PORT_OFFSET = 10_000


class OneNodeNetwork:
    """A fault-injecting proxy in front of one fake node, which is named "b"."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.network = Network(1)
        stack.callback(self.network.close)
        (self.port,) = find_free_ports(1)
        self.node = Echo(self.port)
        self.peers = Echo(self.port + PEER_PORT_OFFSET)
        stack.callback(self.node.close)
        stack.callback(self.peers.close)
        self.network.serve("b", self.port, self.port + PEER_PORT_OFFSET)

    def dial(self, port: int) -> socket.socket:
        def connected() -> socket.socket | None:
            try:
                return socket.create_connection((OUTSIDE, port), timeout=WAIT_TIMEOUT_S)
            except ConnectionRefusedError:
                return None

        return self.stack.enter_context(eventually(connected, "the port is open"))

    def link(self, sender: str) -> tuple[socket.socket, socket.socket]:
        """Connect to node "b" as the peer ``sender``. Return both sockets after the handshake."""
        hello = Hello("a" * 16, "b" * 16, "c" * 16, "d" * 16, False, sender)
        caller = self.dial(self.port + PEER_PORT_OFFSET)
        frame = encode_handshake(hello)
        for byte in frame:  # The proxy must accept a handshake that arrives in pieces.
            caller.sendall(bytes([byte]))
        callee = self.peers.accept()
        assert recv_exactly(callee, len(frame)) == frame
        return caller, callee


def recv_exactly(sock: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count and (piece := sock.recv(count - len(data))):
        data += piece
    return data


def frame_of(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


@pytest.fixture
def one_node() -> Iterator[OneNodeNetwork]:
    with ExitStack() as stack:
        yield OneNodeNetwork(stack)


def test_chaos_network_drops_only_whole_frames(one_node: OneNodeNetwork) -> None:
    caller, callee = one_node.link("a")

    one_node.network.change([("a", "b")], LinkConditions(lose=1.0))
    caller.sendall(frame_of(b"lost") + frame_of(b"cut")[:5])
    for _ in range(2):  # Two empty changes make the proxy's thread forward all that was sent.
        one_node.network.change([], LinkConditions())
    one_node.network.change([("a", "b")], LinkConditions(repeat=1.0))
    caller.sendall(b"ut")

    assert recv_exactly(callee, 14) == frame_of(b"cut") * 2


def test_chaos_network_can_stall_a_connection_that_sends_an_oversized_packet(
    one_node: OneNodeNetwork,
) -> None:
    caller, callee = one_node.link("a")
    small, large = frame_of(b"small"), frame_of(bytes(100))

    one_node.network.change([("a", "b")], LinkConditions(packet_bytes_max=100))
    caller.sendall(small + large + small)

    assert recv_exactly(callee, len(small)) == small
    one_node.network.change([], LinkConditions())  # Wait for the proxy's thread to catch up.
    assert not select.select([callee], [], [], 0)[0]
    one_node.network.heal()
    assert recv_exactly(callee, len(large + small)) == large + small


def test_injected_connection_reset_reaches_both_the_client_and_the_node(
    one_node: OneNodeNetwork,
) -> None:
    ends = one_node.dial(one_node.port), one_node.node.accept()

    one_node.network.reset(lambda link: link == (CLIENT, "b"))

    for end in ends:
        with pytest.raises(ConnectionResetError):
            end.recv(1)


def test_chaos_network_can_refuse_peer_connections_without_dropping_clients(
    one_node: OneNodeNetwork,
) -> None:
    peers = one_node.link("a")
    client = one_node.dial(one_node.port), one_node.node.accept()

    one_node.network.refuse("b")

    for end in peers:
        with pytest.raises(ConnectionResetError):
            end.recv(1)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(
            (OUTSIDE, one_node.port + PEER_PORT_OFFSET), timeout=WAIT_TIMEOUT_S
        )
    client[0].sendall(b"x")
    assert recv_exactly(client[1], 1) == b"x"

    one_node.network.refuse("a")
    caller = one_node.dial(one_node.port + PEER_PORT_OFFSET)
    caller.sendall(encode_handshake(Hello("a" * 16, "b" * 16, "c" * 16, "d" * 16, False, "a")))
    with pytest.raises(ConnectionResetError):
        caller.recv(1)

    one_node.network.heal()
    one_node.link("a")


def test_fault_injection_proxy_refuses_connections_while_the_node_is_dead(
    one_node: OneNodeNetwork,
) -> None:
    """Peers rely on a refused connection to learn that a node's process has died."""
    one_node.dial(one_node.port)
    one_node.node.accept()
    one_node.node.close()
    with pytest.raises(ConnectionResetError):
        one_node.dial(one_node.port).recv(1)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((OUTSIDE, one_node.port), timeout=WAIT_TIMEOUT_S)

    one_node.node = Echo(one_node.port)
    one_node.stack.callback(one_node.node.close)

    client = one_node.dial(one_node.port)
    client.sendall(b"x")
    assert recv_exactly(one_node.node.accept(), 1) == b"x"
