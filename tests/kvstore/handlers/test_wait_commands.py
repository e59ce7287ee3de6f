"""WAIT and WAITAOF count no node that is dead, and no disk that has not synced."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.errors import KVError
from kvstore.server.listener import TCPServer
from raft.core.membership import Member
from raft.core.ready import Role
from raft.status import MemberStatus, NodeStatus
from tests.support.cluster import Cluster, RespConnection
from tests.support.prompt_node import PromptNode, serving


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
def test_waitaof_when_an_argument_is_wrong_then_the_error_is_that_of_redis(
    server: TCPServer, arguments: str, error: str
) -> None:
    with RespConnection(server.socket.getsockname()) as client:
        assert str(client.ask("WAITAOF", *arguments.split())) == error


def test_waitaof_when_the_node_has_no_disk_then_numlocal_is_an_error(tmp_path: Path) -> None:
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
def test_wait_when_a_node_is_dead_then_it_is_not_counted_for_a_client_without_writes(
    trio: Cluster,
) -> None:
    dead = trio.secondaries()[0]
    trio.kill(dead)

    for node_id in trio.others(dead):
        with trio.resp(node_id) as client:
            trio.eventually(lambda: client.ask("WAIT", "2", "10") == 1, "one replica is left")
            assert client.ask("WAITAOF", "1", "2", "10") == [1, 1]


@pytest.mark.cluster
@pytest.mark.proof
def test_waitaof_when_a_node_comes_back_without_fsync_then_it_is_not_counted_any_more(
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
        assert client.ask("WAITAOF", "1", "2", "10") == [1, 1]
    with trio.resp(changed) as client:
        assert client.ask("WAITAOF", "1", "2", "10") == [0, 2]
    trio.kill(changed)


@pytest.mark.parametrize(("term", "is_counted"), [(0, True), (-1, False)])
def test_async_write_when_a_failover_may_have_replaced_it_then_no_disk_is_counted(
    server: TCPServer,
    node: PromptNode,
    monkeypatch: pytest.MonkeyPatch,
    term: int,
    is_counted: bool,
) -> None:
    """Another entry may have its index now."""
    me = MemberStatus(
        Member("m", "node1", "127.0.0.1", 1, 2, True), True, 9, 0, "", None, None, None
    )
    status = NodeStatus(node.identity, role=Role.LEADER, members=(me,))
    monkeypatch.setattr(node, "status", lambda: status)
    with RespConnection(server.socket.getsockname()) as connection:
        client_id = connection.ask("CLIENT", "ID")
        assert isinstance(client_id, int)
        client = server.service.clients[client_id]
        client.last_write_index, client.async_write = 5, (5, node.term + term)

        assert connection.ask("WAITAOF", "0", "0", "0") == [is_counted, 0]
