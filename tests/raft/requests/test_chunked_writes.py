"""Tests of long commands, which real nodes replicate as several small entries (chunks)."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from queue import SimpleQueue
from random import Random
from unittest.mock import Mock

import pytest

from raft.core import chunks
from raft.core.entries import AgreedProtocol, EntryKind
from raft.core.errors import AskAgainError, BusyError, NotLeaderError, OutcomeUnknownError
from raft.core.ready import RaftConfig
from raft.core.version import PROTOCOL
from raft.requests.chunked_writes import ChunkedWrites
from raft.requests.pending import PendingRequest, with_error
from tests.raft.support.keys import command
from tests.raft.support.trio import ENDLESS, Server, Trio
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually

pytestmark = pytest.mark.slow

VALUE = "".join(f"{number:07} " for number in range(160_000))  # long enough for five chunks
LONG = command("SET", "long", VALUE)


@pytest.fixture
def trio(make_trio: Callable[..., Trio]) -> Trio:
    """Return a cluster, led by its first node, that has agreed on the current protocol version."""
    trio = make_trio(ENDLESS)
    trio.await_applied(trio.servers[0].node.propose([AgreedProtocol(b"%d" % PROTOCOL)]).last_index)
    return trio


class PausedWrite:
    """A write that pauses after some of its chunks, until ``resume`` is called."""

    def __init__(self, server: Server, commands: Sequence[bytes], chunk_count: int = 2) -> None:
        self._done: SimpleQueue[PendingRequest] = SimpleQueue()
        self._server = server
        self._writes = writes = server.driver.tracker._chunked_writes
        wanted_bytes = min(chunk_count * server.driver.core.config.chunk_bytes, len(LONG))

        def has_come_so_far() -> bool:
            return sum(server.machine.parts.progress().values()) >= wanted_bytes

        def move() -> Sequence[PendingRequest]:
            return () if has_come_so_far() else ChunkedWrites.advance(writes)

        writes.advance = move  # type: ignore[method-assign]
        server.node.propose_later(commands, self._done.put, forward_to_leader=True)
        eventually(has_come_so_far, "its first parts are applied")

    def resume(self) -> PendingRequest:
        """Let the write continue, and return its request once it has finished."""
        del self._writes.advance
        self._server.node.loop.wake()
        return self._done.get(timeout=WAIT_TIMEOUT_S)


def kinds_and_sizes(server: Server) -> list[tuple[EntryKind, int]]:
    return [(each.kind, len(each.data)) for lot in server.node.log_after(0) for each in lot]


@pytest.mark.parametrize("at", [0, 1])
@pytest.mark.parametrize("preserve_order", [False, True])
def test_large_commands_are_replicated_to_all_nodes_in_small_entries(
    trio: Trio, at: int, *, preserve_order: bool
) -> None:
    done: SimpleQueue[PendingRequest] = SimpleQueue()
    commands = [command("INCR", "n"), LONG, command("INCR", "n"), command("SET", "b", VALUE[::-1])]

    trio.servers[at].node.propose_later(
        commands, done.put, forward_to_leader=True, preserve_order=preserve_order
    )

    write = done.get(timeout=WAIT_TIMEOUT_S)
    assert (write.error, write.results) == (None, [1, "OK", 2, "OK"])
    trio.await_applied(write.last_index)
    for server in trio.servers:
        assert (server.holds("long"), server.holds("b")) == (VALUE.encode(), VALUE[::-1].encode())
        assert max(size for _, size in kinds_and_sizes(server)) < 300_000
        assert server.machine.parts.saved() == []


def test_chunked_command_is_timestamped_when_its_last_chunk_is_sent(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The transfer can take a minute. With an earlier timestamp, a key would expire too soon."""
    leader = trio.servers[0]
    monkeypatch.setattr(leader.machine, "stamped", lambda _, now_ms: b"SET at %d" % now_ms)
    write = PausedWrite(leader, [LONG])
    halfway_ms = leader.node.stamp_ms()

    write.resume()

    assert int(leader.holds("at") or 0) >= halfway_ms


def test_large_command_is_not_chunked_until_all_members_support_chunks(
    make_trio: Callable[..., Trio],
) -> None:
    """A reader of a lower protocol would treat a chunk as corruption."""
    trio = make_trio(ENDLESS)
    leader, follower, _ = trio.servers

    index = leader.set("long", VALUE)
    trio.await_applied(index)

    whole = EntryKind.COMMAND, len(LONG)
    eventually(lambda: follower.node.disk.last_index >= index, "it is on the disk")
    assert kinds_and_sizes(follower)[-1] == whole


def test_chunked_write_interrupted_by_a_leader_change_must_be_retried(
    trio: Trio,
) -> None:
    leader, follower, _ = trio.servers
    write = PausedWrite(follower, [LONG])
    assert follower.node.propose([command("INCR", "n")], forward_to_leader=True).results == [1]

    leader.node.transfer_leadership()

    assert isinstance(write.resume().error, AskAgainError)
    assert follower.holds("long") is None
    trio.leader()  # wait until the follower knows the new leader
    assert follower.node.propose([LONG], forward_to_leader=True).results == ["OK"]
    assert follower.machine.parts.saved() == []


def test_all_queued_large_writes_fail_when_the_first_times_out() -> None:
    """Otherwise each queued write would wait for the timeouts of all the writes before it."""
    sent: list[PendingRequest] = []
    writes = ChunkedWrites(ENDLESS.in_ticks(), Random(1), sent.append, lambda size_bytes: 0.0)
    for _ in range(3):
        writes.add(PendingRequest(1, 0.0, lambda _: None, [LONG]))
    assert not writes.advance()

    with_error([*sent], OutcomeUnknownError("late"))[0].finish()

    assert [type(pending.error) for pending in writes.advance()] == [BusyError] * 3
    assert len(sent) == 1


def test_leftover_chunks_are_cleaned_up_even_after_two_failed_writes() -> None:
    """Without the cleanup, all nodes would keep the chunks until the leader times the write out."""
    write = Mock()
    writes = ChunkedWrites(ENDLESS.in_ticks(), Random(1), write, lambda size_bytes: 0.0)

    def add_write() -> None:
        writes.add(PendingRequest(1, 0.0, lambda _: None, [LONG]))

    def apply_chunk() -> PendingRequest:
        sent: PendingRequest = write.call_args.args[0]
        sent.results = [chunks.ChunkOutcome.KEPT]
        sent.finish()
        return sent

    add_write()
    drop = chunks.drop_marker(writes.waiting[0].write_id)
    assert not writes.advance()
    apply_chunk()
    write.side_effect = BusyError("refused")
    writes.advance()[0].finish()  # the first write fails after one chunk was applied
    add_write()
    writes.advance()[0].finish()  # the second write fails before its first chunk

    write.side_effect = None
    add_write()

    assert not writes.advance()
    assert drop in apply_chunk().commands
    assert not writes.advance()
    assert drop not in apply_chunk().commands


def test_follower_refuses_a_large_write_unless_asked_to_forward_it(trio: Trio) -> None:
    with pytest.raises(NotLeaderError):
        trio.servers[1].node.propose([LONG])


@pytest.mark.parametrize("state", ["its own", "the leader's"])
def test_snapshot_taken_during_a_chunked_write_includes_its_chunks(trio: Trio, state: str) -> None:
    """A node that starts from the snapshot never sees the log entries of the first chunks."""
    leader, follower, other = trio.servers
    if state == "the leader's":
        other.stop()
    write = PausedWrite(follower, [LONG])
    index = leader.set("k", "v")
    trio.await_applied(index)
    if state == "its own":
        other.stop()
    else:
        leader.disk._segment_bytes_max = 1  # makes the next entry start a new segment
        leader.set("k", "w")
        leader.node.save_state()
        leader.driver.compact_log(index + 1)
        assert leader.status.first_index > index

    other.start()
    trio.await_applied(write.resume().last_index)

    assert other.holds("long") == VALUE.encode()


@pytest.mark.parametrize(
    ("commands", "parts_count", "error"),
    [
        ([LONG], 2, BusyError),
        ([LONG], 5, BusyError),
        ([command("INCR", "n"), LONG], 5, OutcomeUnknownError),
    ],
)
def test_stalled_chunked_write_is_dropped_with_an_error_to_its_caller(
    trio: Trio, commands: list[bytes], parts_count: int, error: type[Exception]
) -> None:
    """If an earlier command of the write was applied, the error must be "outcome unknown"."""
    leader, follower, _ = trio.servers
    write = PausedWrite(follower, commands, parts_count)
    follower.driver.tracker._chunked_writes.advance = lambda: ()  # type: ignore[method-assign]
    writes = leader.driver.tracker._chunked_writes
    config: RaftConfig = writes._config

    writes._config = replace(config, stalled_ticks_max=5)

    for server in trio.servers:
        eventually(lambda: not server.machine.parts.saved(), "it is dropped")  # noqa: B023
    assert type(write.resume().error) is error
    assert follower.holds("long") is None


def test_oversized_chunked_write_is_refused_without_blocking_the_next(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "INCOMPLETE_BYTES_MAX", len(LONG))
    node, done = trio.servers[1].node, SimpleQueue[PendingRequest]()

    for data in (LONG + b"more", LONG):
        node.propose_later([data], done.put, forward_to_leader=True)

    refused, taken = (done.get(timeout=WAIT_TIMEOUT_S) for _ in range(2))
    assert isinstance(refused.error, BusyError)
    assert taken.results == ["OK"]


def test_large_write_in_progress_fails_when_its_node_shuts_down(trio: Trio) -> None:
    follower = trio.servers[1]
    write = PausedWrite(follower, [LONG])

    follower.stop()

    assert isinstance(write.resume().error, NotLeaderError)
