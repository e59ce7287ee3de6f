"""Long commands between real nodes: they reach all states, and never as one long entry."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from queue import SimpleQueue
from random import Random

import pytest

from raft.core import chunks
from raft.core.entries import AgreedProtocol, EntryKind
from raft.core.errors import AskAgainError, BusyError, NotLeaderError, OutcomeUnknownError
from raft.core.ready import RaftConfig
from raft.core.version import PROTOCOL
from raft.requests.chunked_writes import LongWrites
from raft.requests.pending import Pending, ended
from tests.raft.support.keys import command
from tests.raft.support.trio import ENDLESS, Server, Trio
from tests.raft.support.waits import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

VALUE = "".join(f"{number:07} " for number in range(160_000))  # five parts
LONG = command("SET", "long", VALUE)


@pytest.fixture
def trio(make_trio: Callable[..., Trio]) -> Trio:
    """The first node leads, and all have agreed on this protocol."""
    trio = make_trio(ENDLESS)
    trio.await_applied(trio.servers[0].node.propose([AgreedProtocol(b"%d" % PROTOCOL)]).last)
    return trio


class Write:
    """A write that stands still after some of its parts, until it may ``go_on``."""

    def __init__(self, server: Server, commands: Sequence[bytes], parts_count: int = 2) -> None:
        self._done: SimpleQueue[Pending] = SimpleQueue()
        self._server = server
        self._writes = writes = server.driver.callers._long_writes
        wanted_bytes = min(parts_count * server.driver.core.config.part_bytes, len(LONG))

        def has_come_so_far() -> bool:
            return sum(server.machine.parts.progress().values()) >= wanted_bytes

        def move() -> Sequence[Pending]:
            return () if has_come_so_far() else LongWrites.move(writes)

        writes.move = move  # type: ignore[method-assign]
        server.node.propose_later(commands, self._done.put, may_follow=True)
        eventually(has_come_so_far, "its first parts are applied")

    def go_on(self) -> Pending:
        """Returns when it has ended."""
        del self._writes.move
        self._server.node.loop.wake()
        return self._done.get(timeout=PATIENCE_S)


def kinds_and_sizes(server: Server) -> list[tuple[EntryKind, int]]:
    return [(each.kind, len(each.data)) for lot in server.node.log_after(0) for each in lot]


@pytest.mark.parametrize("at", [0, 1])
@pytest.mark.parametrize("keeps_place", [False, True])
def test_long_commands_reach_all_states_in_short_entries(
    trio: Trio, at: int, *, keeps_place: bool
) -> None:
    """Their caller gets a result for each command, as ever."""
    done: SimpleQueue[Pending] = SimpleQueue()
    commands = [command("INCR", "n"), LONG, command("INCR", "n"), command("SET", "b", VALUE[::-1])]

    trio.servers[at].node.propose_later(
        commands, done.put, may_follow=True, keeps_place=keeps_place
    )

    write = done.get(timeout=PATIENCE_S)
    assert (write.error, write.results) == (None, [1, "OK", 2, "OK"])
    trio.await_applied(write.last)
    for server in trio.servers:
        assert (server.holds("long"), server.holds("b")) == (VALUE.encode(), VALUE[::-1].encode())
        assert max(size for _, size in kinds_and_sizes(server)) < 300_000
        assert server.machine.parts.saved() == []


def test_long_command_gets_the_time_of_its_end(trio: Trio, monkeypatch: pytest.MonkeyPatch) -> None:
    """What it said when it set out may be a minute old, and a key would end that much too early."""
    leader = trio.servers[0]
    monkeypatch.setattr(leader.machine, "stamped", lambda _, now_ms: b"SET at %d" % now_ms)
    write = Write(leader, [LONG])
    halfway_ms = leader.node.stamp_ms()

    write.go_on()

    assert int(leader.holds("at") or 0) >= halfway_ms


def test_long_command_is_one_entry_until_all_members_know_parts(
    make_trio: Callable[..., Trio],
) -> None:
    """An older version would take a part for damage."""
    trio = make_trio(ENDLESS)

    trio.await_applied(trio.servers[0].set("long", VALUE))

    whole = EntryKind.COMMAND, len(LONG)
    eventually(lambda: kinds_and_sizes(trio.servers[1])[-1] == whole, "it is on the disk")


def test_long_write_lets_others_pass_and_goes_back_to_its_caller_when_the_leader_changes(
    trio: Trio,
) -> None:
    """The caller may have given up, and written something newer. If not, the old parts take no room."""
    leader, follower, _ = trio.servers
    write = Write(follower, [LONG])
    assert follower.node.propose([command("INCR", "n")], may_follow=True).results == [1]

    leader.node.transfer_leadership()

    assert isinstance(write.go_on().error, AskAgainError)
    assert follower.holds("long") is None
    assert follower.node.propose([LONG], may_follow=True).results == ["OK"]
    assert follower.machine.parts.saved() == []


def test_long_writes_fail_together_when_a_part_is_not_confirmed_in_time() -> None:
    """Or each would wait for as long as all before it, and be done when nobody expects it any more."""
    sent: list[Pending] = []
    writes = LongWrites(ENDLESS.in_ticks(), Random(1), sent.append, lambda size_bytes: 0.0)
    for _ in range(3):
        writes.add(Pending(1, 0.0, lambda _: None, [LONG]))
    assert not writes.move()

    ended([*sent], OutcomeUnknownError("late"))[0].finish()

    assert [type(pending.error) for pending in writes.move()] == [BusyError] * 3
    assert len(sent) == 1


def test_long_write_that_may_not_follow_is_refused_at_a_follower(trio: Trio) -> None:
    with pytest.raises(NotLeaderError):
        trio.servers[1].node.propose([LONG])


@pytest.mark.parametrize("state", ["its own", "the leader's"])
def test_state_that_is_saved_halfway_has_the_parts(trio: Trio, state: str) -> None:
    """A node that starts from it, or is sent it, does not apply the first parts again."""
    leader, follower, other = trio.servers
    if state == "the leader's":
        other.stop()
    write = Write(follower, [LONG])
    index = leader.set("k", "v")
    trio.await_applied(index)
    if state == "its own":
        other.stop()
    else:
        leader.disk._segment_bytes_max = 1  # so the next entry begins a segment
        leader.set("k", "w")
        leader.node.save_state()
        leader.driver.drop_log(index + 1)
        assert leader.status.first_index > index

    other.start()
    trio.await_applied(write.go_on().last)

    assert other.holds("long") == VALUE.encode()


@pytest.mark.parametrize(
    ("commands", "parts_count", "error"),
    [
        ([LONG], 2, BusyError),
        ([LONG], 5, BusyError),
        ([command("INCR", "n"), LONG], 5, OutcomeUnknownError),
    ],
)
def test_long_write_that_stands_still_is_dropped_and_its_caller_hears_the_truth(
    trio: Trio, commands: list[bytes], parts_count: int, error: type[Exception]
) -> None:
    """Its node may be dead. If other commands of the write are done, it is not "refused"."""
    leader, follower, _ = trio.servers
    write = Write(follower, commands, parts_count)
    follower.driver.callers._long_writes.move = lambda: ()  # type: ignore[method-assign]
    writes = leader.driver.callers._long_writes
    config: RaftConfig = writes._config

    writes._config = replace(config, stalled_ticks_max=5)

    for server in trio.servers:
        eventually(lambda: not server.machine.parts.saved(), "it is dropped")  # noqa: B023
    assert type(write.go_on().error) is error
    assert follower.holds("long") is None


def test_long_write_beyond_the_limit_is_refused_and_the_next_has_its_turn(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "BEGUN_BYTES_MAX", len(LONG))
    node, done = trio.servers[1].node, SimpleQueue[Pending]()

    for data in (LONG + b"more", LONG):
        node.propose_later([data], done.put, may_follow=True)

    refused, taken = (done.get(timeout=PATIENCE_S) for _ in range(2))
    assert isinstance(refused.error, BusyError)
    assert taken.results == ["OK"]


def test_long_write_when_its_node_stops_then_it_is_certainly_not_done(trio: Trio) -> None:
    follower = trio.servers[1]
    write = Write(follower, [LONG])

    follower.stop()

    assert isinstance(write.go_on().error, NotLeaderError)
