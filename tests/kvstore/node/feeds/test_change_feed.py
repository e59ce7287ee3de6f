"""The change feed (FOLLOW): what a server sends to the clients that watch keys."""

from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.client.login import Login
from kvstore.client.node_connection import NodeConnection
from kvstore.client.watch import Changes
from kvstore.errors import BadRequestError, ChangesGoneError
from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds.recent_changes import RecentChanges
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.replies import Reply
from kvstore.settings.address import Address
from kvstore.store.commands.follow_messages import DELETED_TYPE
from kvstore.store.state.memory_budget import RECENT_BYTES_MAX
from kvstore.store.state.system_keys import CHANGES_KEPT
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import PromptNode
from tests.support.processes.cluster import WAIT_TIMEOUT_S, LineConnection, RespConnection
from tests.support.states import write

BIG = 100_000
KEPT = (CHANGES_KEPT, b"0", b"yes")


class WatcherConnection(LineConnection):
    """A connection that follows keys and reads their changes."""

    def __init__(self, server: TCPServer, request: str) -> None:
        super().__init__(server.socket.getsockname())
        self.send(request)
        self.began = self.answer()

    def read_changes(self, count: int) -> list[dict[str, Any]]:
        """Return the next changes without their versions, and skip progress messages."""
        found: list[dict[str, Any]] = []
        while len(found) < count:
            answer = self.answer()
            assert answer is not None, f"the connection ended after {found}"
            if "key" in answer:
                del answer["version"]
                found.append(answer)
        return found


@pytest.fixture
def writer(node: PromptNode, server: TCPServer) -> Iterator[RespConnection]:
    # Every new cluster begins with this entry, which sets its first revision.
    write(node.store, b"RENEW", b"1000", stamp_ms=0)
    with RespConnection(server.socket.getsockname()) as connection:
        yield connection


def test_change_feed_reports_each_change_to_matching_keys_in_order(
    server: TCPServer, writer: RespConnection
) -> None:
    with WatcherConnection(server, "FOLLOW a* x") as follower:
        writer.ask("SET", "a1", '{"on": true}')
        writer.ask("SET", "b", "1")
        writer.ask("APPEND", "x", "text")
        writer.ask("RPUSH", "a2", "1", "2")
        writer.ask("RENAME", "a1", "a3")
        writer.ask("EXPIRE", "x", "0")

        assert follower.read_changes(6) == [
            {"key": "a1", "value": {"on": True}},
            {"key": "x", "value": "text"},
            {"key": "a2", "type": "list"},
            {"key": "a1", "deleted": True, "more": True},
            {"key": "a3", "value": {"on": True}},
            {"key": "x", "deleted": True},
        ]


def test_change_feed_reports_the_final_values_of_a_transaction_in_one_message(
    server: TCPServer, writer: RespConnection
) -> None:
    with RespConnection(server.socket.getsockname()) as follower:
        _, began = expect_list(follower.ask("FOLLOW", "*"))
        for request in ("MULTI", "SET a 1", "SET b 2", "INCR a", "EXEC"):
            writer.ask(*request.split())

        message = next(follower.replies())
        assert isinstance(began, int)
        assert message == [
            *(b"changes", began + 3),
            *(b"b", b"string", began + 2, b"2"),
            *(b"a", b"string", began + 3, b"2"),
        ]


def test_change_feed_reports_each_key_affected_by_flushall_or_swapdb(
    server: TCPServer, writer: RespConnection
) -> None:
    writer.ask("SET", "old", "1")
    writer.ask("SELECT", "1")
    writer.ask("SET", "new", "2")
    with WatcherConnection(server, "FOLLOW *") as follower:
        writer.ask("SWAPDB", "0", "1")
        writer.ask("FLUSHALL")

        assert follower.read_changes(2) == [
            {"key": "old", "deleted": True, "more": True},
            {"key": "new", "value": 2},
        ]
        assert follower.read_changes(1) == [{"key": "new", "deleted": True}]


def test_change_feed_resumes_after_the_given_position(
    server: TCPServer, writer: RespConnection
) -> None:
    with WatcherConnection(server, "FOLLOW k") as follower:
        assert follower.began is not None
        since = follower.began["revision"]
    requests = [("SET", "k", str(number)) for number in range(9)]
    for request in requests:  # The writes may share a log entry, but not a revision.
        writer.send(*request)
    assert len([*islice(writer.replies(), 9)]) == 9

    for skipped in (0, 4, 8):
        with WatcherConnection(server, f"FOLLOW k SINCE {since + skipped}") as follower:
            values = [change["value"] for change in follower.read_changes(9 - skipped)]
            assert values == [*range(skipped, 9)]


def test_change_feed_tells_idle_clients_where_to_resume_before_a_shutdown(
    server: TCPServer, writer: RespConnection
) -> None:
    """Other nodes may have just restarted, and could not resume from an older revision."""
    with WatcherConnection(server, "FOLLOW k") as follower:
        assert follower.began is not None
        feed = server.service.feeds.changes
        eventually(lambda: feed._watchers, "the watcher is added, after its first message")
        writer.ask("SET", "other", "1")
        feed.send_final_progress()
        assert follower.answer() == {"revision": follower.began["revision"] + 1}


def test_change_feed_can_send_all_existing_keys_before_new_changes(
    server: TCPServer, writer: RespConnection
) -> None:
    writer.ask("MSET", "a", "1", "b", "2", "ab", "3")
    with WatcherConnection(server, "FOLLOW a* SINCE 0") as follower:
        writer.ask("SET", "a", "4")

        first, second, third = [follower.began, *follower.read_changes(2)]
        assert first is not None
        assert {first["key"], second["key"]} == {"a", "ab"}
        assert third == {"key": "a", "value": 4}


def test_change_feed_tells_a_client_with_an_unknown_position_to_reread_the_keys(
    server: TCPServer, writer: RespConnection
) -> None:
    """One revision is too old, and the other lies in the future, as if from another cluster."""
    for since in ("999", str(2**50)):
        reply = writer.ask("FOLLOW", "k", "SINCE", since)
        assert isinstance(reply, ChangesGoneError)
        assert "read the keys again" in str(reply)


@pytest.mark.slow
@pytest.mark.parametrize("rest", ["since", "SINCE x", "SINCE -1", "SINCE 5 j", "SINCE 5 SINCE 6"])
def test_change_feed_rejects_a_malformed_start_position(
    server: TCPServer, writer: RespConnection, rest: str
) -> None:
    assert "SINCE needs" in str(writer.ask("FOLLOW", "k", *rest.split()))


def test_change_feed_does_not_mistake_a_key_name_for_an_option(
    server: TCPServer, writer: RespConnection
) -> None:
    def connect(address: Address, deadline: float) -> NodeConnection:
        return NodeConnection(address, WAIT_TIMEOUT_S, Login())

    node, patterns = Address(*server.socket.getsockname()), [b"k", b"since", b"0"]
    with closing(Changes(lambda: [node], connect, patterns, None, WAIT_TIMEOUT_S)) as changes:
        writer.ask("SET", "since", "1")
        assert next(changes).key == "since"
    with WatcherConnection(server, "FOLLOW since") as follower:
        writer.ask("SET", "since", "2")
        assert follower.read_changes(1) == [{"key": "since", "value": 2}]


def test_change_feed_reports_only_keys_that_the_user_may_read(
    server: TCPServer, writer: RespConnection
) -> None:
    writer.ask("ACL", "SETUSER", "ann", "on", ">pw", "~a*", "%W~b*", "+follow")
    with RespConnection(server.socket.getsockname()) as follower:
        follower.ask("AUTH", "ann", "pw")
        follower.ask("FOLLOW", "*")
        writer.ask("MSET", "a", "1", "b", "2", "c", "3")

        message = expect_list(next(follower.replies()))
        assert message[2:4] == [b"a", b"string"]
        assert len(message) == 6
        writer.ask("ACL", "SETUSER", "ann", "-follow")
        assert not [*follower.replies()], "who may not follow any more is cut off"


@pytest.mark.slow
def test_slow_reader_of_the_change_feed_misses_no_change(
    server: TCPServer, writer: RespConnection
) -> None:
    """The changes exceed the socket buffers, so the server has to wait for the reader."""
    count = 200
    with WatcherConnection(server, "FOLLOW k*") as follower:
        for number in range(count):
            writer.ask("SET", f"k{number}", "x" * BIG)

        keys = [change["key"] for change in follower.read_changes(count)]
        assert keys == [f"k{number}" for number in range(count)]
        writer.ask("SET", "k", "1")
        assert follower.read_changes(1) == [{"key": "k", "value": 1}]


@pytest.mark.slow
def test_change_feed_disconnects_a_client_that_falls_too_far_behind(
    server: TCPServer, writer: RespConnection
) -> None:
    with WatcherConnection(server, "FOLLOW k*") as follower:
        for number in range(3 * RECENT_BYTES_MAX // BIG):
            writer.ask("SET", f"k{number}", "x" * BIG)

        keys = []
        while (answer := follower.answer()) is not None and "key" in answer:
            keys.append(answer["key"])
        assert keys == [f"k{number}" for number in range(len(keys))]
        assert len(keys) < 3 * RECENT_BYTES_MAX // BIG, "the feed has ended early"


def test_change_history_keeps_the_latest_write_even_above_its_size_limit() -> None:
    """Otherwise one large write would disconnect every watcher at every node."""
    recent = RecentChanges(10, 1000)
    for revision, size_bytes in ((11, 100), (12, 2000), (13, 2000)):
        recent.add(revision, ((0, b"k", revision, DELETED_TYPE, None),), size_bytes)

        assert [at for at, _ in recent.after(revision - 1, 9)] == [revision]
        assert recent.begin < revision
    assert recent.begin == 12, "the others made room"


def test_client_tries_another_node_if_the_first_does_not_support_the_change_feed(
    server: TCPServer, writer: RespConnection
) -> None:
    old, new = Address("old", 1), Address(*server.socket.getsockname())
    refusal = Mock(spec=NodeConnection)
    refusal.pushes.return_value = [BadRequestError("unknown command 'FOLLOW'")]

    def connect(address: Address, deadline: float) -> NodeConnection:
        return refusal if address == old else NodeConnection(address, WAIT_TIMEOUT_S, Login())

    with closing(Changes(lambda: [old, new], connect, [b"k"], None, WAIT_TIMEOUT_S)) as changes:
        writer.ask("SET", "k", "1")
        assert next(changes).value == 1
    with pytest.raises(BadRequestError, match="unknown command"):
        Changes(lambda: [old], connect, [b"k"], None, WAIT_TIMEOUT_S)


def test_reset_command_ends_the_change_feed(server: TCPServer, writer: RespConnection) -> None:
    with RespConnection(server.socket.getsockname()) as follower:
        follower.ask("FOLLOW", "*")
        assert "follows keys already" in str(follower.ask("FOLLOW", "x"))
        assert follower.ask("RESET") == "RESET"
        writer.ask("SET", "k", "1")
        assert follower.ask("GET", "k") == b"1"


def test_change_feed_ends_with_an_error_when_the_node_installs_a_snapshot(
    node: PromptNode, server: TCPServer, writer: RespConnection, tmp_path: Path
) -> None:
    (tmp_path / "other").mkdir()
    with (
        closing(StateDb(tmp_path / "other")) as file,
        WatcherConnection(server, "FOLLOW k") as follower,
    ):
        later = StoreMachine(file).store
        for request in ((b"LEVEL", b"6", b"x"), (b"RENEW", b"2000"), (b"SYSTEM", *KEPT)):
            write(later, *request, stamp_ms=0)
        node.machine.replace_store(lambda: later)

        assert (follower.answer() or {})["code"] == "GONE"
        assert follower.answer() is None, "the connection has ended"
    with WatcherConnection(server, "FOLLOW k") as follower:
        writer.ask("SET", "k", "1")
        assert follower.read_changes(1) == [{"key": "k", "value": 1}]


def expect_list(reply: Reply) -> list[Reply]:
    assert isinstance(reply, list)
    return reply
