"""WAIT and WAITAOF count no node that is dead, and no disk that has not synced."""

from contextlib import ExitStack
from pathlib import Path
from threading import Lock
from types import SimpleNamespace

import pytest

from kvstore import testing
from kvstore.errors import KVError
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.node.connections.listener import TCPServer
from kvstore.node.service.proposals import CommittedTerms
from raft.core.log import RaftLog
from raft.core.membership import Member, Membership
from raft.core.ready import Role
from raft.internal import InternalApi
from raft.status import MemberStatus, NodeStatus
from tests.kvstore.node.execution.test_resume import Batch, Wire
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import PromptNode, serving
from tests.support.processes.cluster import Cluster, RespConnection
from tests.support.processes.older_server import older_program


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("2 0 0", "value is out of range, value must between 0 and 1"),
        ("x 0 0", "value is not an integer or out of range"),
        ("0 -1 0", "value is out of range, must be positive"),
        ("0 x 0", "value is out of range, must be positive"),
        ("0 0 -1", "timeout is negative"),
        ("0 0 x", "timeout is not an integer or out of range"),
    ],
)
def test_waitaof_rejects_invalid_arguments_with_the_same_errors_as_redis(
    server: TCPServer, arguments: str, error: str
) -> None:
    with RespConnection(server.socket.getsockname()) as client:
        assert str(client.ask("WAITAOF", *arguments.split())) == error


def test_waitaof_rejects_numlocal_on_an_in_memory_node(tmp_path: Path) -> None:
    with (
        serving(PromptNode(), tmp_path, "--in-memory") as server,
        RespConnection(server.socket.getsockname()) as client,
    ):
        assert "appendonly is disabled" in str(client.ask("WAITAOF", "1", "0", "0"))
        assert client.ask("WAITAOF", "0", "0", "0") == [0, 0]


@pytest.mark.cluster
def test_waitaof_at_any_node_counts_the_disks_that_have_the_write(trio: Cluster) -> None:
    for node_id in trio.node_ids:
        with trio.resp(node_id) as client:
            client.ask("SET", "k", node_id)
            assert client.ask("WAITAOF", "1", "2", "0") == [1, 2]
            assert client.ask("WAITAOF", "1", "3", "10") == [1, 2]
            for request in ("MULTI", "WAITAOF 1 3 0", "WAIT 3 0", "WAITAOF 2 0 0"):
                client.ask(*request.split())
            replies = client.ask("EXEC")
            assert isinstance(replies, list)
            assert replies[:2] == [[1, 2], 2]
            assert isinstance(replies[2], KVError)


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("release", ["", pytest.param("0.10.0", marks=pytest.mark.exhaustive)])
def test_wait_command_on_a_follower_works_while_the_leader_is_at_maxclients(
    tmp_path: Path, release: str
) -> None:
    """With a password set, other nodes cannot use the connections that the primary reserves."""
    program = older_program(tmp_path, release) if release else SERVER_SCRIPT
    with Cluster(server_script=program) as cluster:
        secondary = cluster.secondaries()[0]
        if release:
            cluster.run_program(SERVER_SCRIPT)
            cluster.kill(secondary)
            cluster.heal()
        with cluster.resp(cluster.primary()) as admin, cluster.resp(secondary) as client:
            assert admin.ask("ACL", "SETUSER", "default", ">secret") == "OK"
            assert admin.ask("CONFIG", "SET", "maxclients", "1") == "OK"
            replies = []
            for request in ("WAITAOF 1 1", "WAITAOF 1 2", "WAIT 1", "WAIT 2"):
                assert client.ask("SET", "k", request) == "OK"
                replies.append(client.ask(*request.split(), "5000"))

    assert replies == [[1, 1], [1, 2], 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("others", "changes", "expected"),
    [
        ("syncs syncs", {}, [1, 1]),
        ("syncs syncs", {"stable_index": 4}, [0, 1]),
        ("syncs syncs", {"commit_index": 4}, [0, 0]),
        ("syncs syncs", {"is_settled": False}, [1, 0]),
        ("syncs down", {}, [1, 0]),
        ("syncs unsynced", {}, [1, 0]),
        ("syncs witness", {}, [1, 0]),
        ("syncs syncs syncs syncs", {}, [1, 2]),
        ("syncs syncs syncs down", {}, [1, 1]),
        ("syncs syncs unsynced down", {}, [1, 0]),
    ],
)
def test_waitaof_counts_only_nodes_that_have_certainly_synced_the_write(
    server: TCPServer,
    node: PromptNode,
    monkeypatch: pytest.MonkeyPatch,
    others: str,
    changes: dict[str, int],
    expected: list[int],
) -> None:
    """Any majority may have committed the write, including nodes that WAITAOF must not count."""
    facts = {"commit_index": 5, "stable_index": 5, "is_settled": True} | changes
    kinds = {f"m{number}": kind for number, kind in enumerate(["me", *others.split()])}
    links = {"me": "", "down": "refused"}
    members = tuple(
        MemberStatus(
            Member(name, name, "127.0.0.1", 1, 2, True, witness=kind == "witness"),
            False,
            None,
            None,
            links.get(kind, "up"),
            None,
            None,
            None,
        )
        for name, kind in kinds.items()
    )
    status = NodeStatus(node.identity, commit_index=facts["commit_index"], members=members)
    core = SimpleNamespace(
        log=SimpleNamespace(**facts),
        membership=Membership(tuple(each.member for each in members)),
        membership_is_settled=facts["is_settled"],
    )
    monkeypatch.setattr(node, "status", lambda: status)
    monkeypatch.setattr(node.driver, "core", core, raising=False)
    monkeypatch.setattr(node.driver, "lock", Lock(), raising=False)
    monkeypatch.setattr(node.peers, "is_process_running", lambda *_: True)
    for name, kind in kinds.items():
        server.service.syncing_processes[name] = "boot", kind != "unsynced"
    with RespConnection(server.socket.getsockname()) as connection:
        client_id = connection.ask("CLIENT", "ID")
        assert isinstance(client_id, int)
        server.service.clients[client_id].writes.last_index = 5

        assert connection.ask("WAITAOF", "0", "0", "0") == expected


@pytest.mark.cluster
def test_wait_command_does_not_count_a_dead_replica(
    trio: Cluster,
) -> None:
    dead = trio.secondaries()[0]
    trio.kill(dead)

    for node_id in trio.others(dead):
        with trio.resp(node_id) as client:
            trio.eventually(lambda: client.ask("WAIT", "2", "10") == 1, "one replica is left")
            assert client.ask("WAITAOF", "1", "1", "0") == [1, 1]
            assert client.ask("WAITAOF", "1", "2", "10") == [1, 1]


@pytest.mark.cluster
@pytest.mark.proof
def test_waitaof_stops_counting_a_node_restarted_with_fsync_off(
    trio: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary, changed = trio.primary(), trio.secondaries()[0]
    with trio.resp(primary) as client:
        assert client.ask("WAITAOF", "1", "2", "0") == [1, 2]
        trio.kill(changed)
        monkeypatch.setenv("KV_FSYNC", "no")
        trio.heal()
        client.ask("SET", "k", "v")
        assert client.ask("WAIT", "2", "0") == 2
        assert client.ask("WAITAOF", "1", "1", "0") == [1, 1]
        assert client.ask("WAITAOF", "1", "2", "10") == [1, 1]
    with trio.resp(changed) as client:
        assert client.ask("WAITAOF", "0", "2", "0") == [0, 2]
        assert client.ask("WAITAOF", "1", "2", "10") == [0, 2]
    trio.kill(changed)


@pytest.mark.parametrize(("term", "is_counted"), [(0, True), (-1, False)])
def test_waitaof_does_not_confirm_a_write_that_a_failover_may_have_lost(
    server: TCPServer,
    node: PromptNode,
    monkeypatch: pytest.MonkeyPatch,
    term: int,
    is_counted: bool,
) -> None:
    """After a change of term, another entry may have taken the write's log index."""
    me = MemberStatus(
        Member("m", "node1", "127.0.0.1", 1, 2, True), True, 9, 0, "", None, None, None
    )
    status = NodeStatus(node.identity, role=Role.LEADER, members=(me,))
    monkeypatch.setattr(node, "status", lambda: status)
    with RespConnection(server.socket.getsockname()) as connection:
        client_id = connection.ask("CLIENT", "ID")
        assert isinstance(client_id, int)
        client = server.service.clients[client_id]
        client.writes.last_index, client.writes.uncommitted = 5, {node.term + term: 5}

        assert connection.ask("WAITAOF", "0", "0", "0") == [is_counted, 0]


def test_node_knows_whether_an_async_write_committed_even_after_log_compaction() -> None:
    log = RaftLog(4, [(1, 1), (3, 2)])
    core = SimpleNamespace(term=1, log=log)
    terms = CommittedTerms(
        SimpleNamespace(internal=InternalApi(SimpleNamespace(lock=Lock(), core=core)))
    )
    terms.add(1)
    log.commit_index = 1
    assert [terms.outcome(1, index) for index in (1, 2)] == ["committed", "replicating"]
    core.term = 2
    assert terms.outcome(1, 2) == "in doubt"

    log.commit_index = 4
    terms.refresh()
    core.log = RaftLog(4, first_index=5, base_term=2)
    assert [terms.outcome(1, index) for index in (2, 3)] == ["committed", "lost"]


@pytest.mark.cluster
@pytest.mark.proof
def test_wait_command_counts_no_replicas_if_a_failover_lost_an_earlier_write() -> None:
    # With async replication, the old primary acknowledges writes until it notices the partition.
    with testing.Cluster(3, args=["--replication=async", "--election-timeout=4-5"]) as cluster:
        old = cluster.primary()
        address = "127.0.0.1", old.port
        with RespConnection(address) as lucky, RespConnection(address) as unlucky:
            assert lucky.ask("SET", "kept", "1") == "OK"
            assert unlucky.ask("SET", "first", "1") == "OK"
            assert unlucky.ask("WAIT", "2", "0") == 2
            cluster.partition(old)
            assert unlucky.ask("SET", "lost", "1") == "OK"
            eventually(lambda: cluster.primary() is not old or None, "a new primary")
            cluster.heal()

            assert lucky.ask("MGET", "kept", "lost") == [b"1", None]
            assert lucky.ask("WAIT", "2", "0") == 2
            assert unlucky.ask("INCR", "later") == 1
            assert unlucky.ask("WAIT", "1", "50") == 0
            assert unlucky.ask("WAITAOF", "0", "1", "50") == [0, 0]
            # The client has learned of the loss, and repeats its write.
            assert unlucky.ask("SET", "lost", "1") == "OK"
            assert unlucky.ask("WAIT", "2", "0") == 2


@pytest.mark.cluster
@pytest.mark.proof
def test_wait_command_covers_writes_made_before_a_reconnect() -> None:
    with testing.Cluster(3, args=["--replication=async"]) as cluster, ExitStack() as stack:
        primary = cluster.primary()
        old, resumed, moved, restored = wires = [Wire(primary.port) for _ in range(4)]
        for wire in wires:
            stack.enter_context(wire.sock)
        (token,) = old.ask("ONCE ID")
        cluster.freeze(next(node for node in cluster.nodes if node is not primary))
        batch = Batch(old, "SET k v", "WAIT 2 1")
        assert batch.run(old) == ["OK", 1]

        assert batch.resume(resumed, position=1) == [1]
        assert moved.ask(f"ONCE FROM {token}", "WAIT 2 1") == ["OK", 1]
        cluster.heal()
        assert moved.ask("WAIT 2 0") == [2]
        assert restored.ask(f"ONCE FROM another-cluster{token}") == ["OK"]
        assert Batch(restored, "SET k v", "WAIT 1 1").run(restored) == ["OK", 0]
