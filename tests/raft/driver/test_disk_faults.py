"""Tests of whole nodes whose disk is full, read-only or hung."""

import errno
import threading
import time
from collections.abc import Callable, Sequence

import pytest

import raft.apply.applier
from raft.core.entries import Entry, HardState
from raft.core.errors import NoSpaceError, NotLeaderError, OutcomeUnknownError
from raft.core.limits import STEP_ITEM_BYTES_MAX, STEP_S_MAX
from raft.core.log import RaftLog
from raft.core.membership import Snapshot
from raft.core.messages import AppendEntries, DiskSpace
from raft.core.ready import Ready, Role
from raft.driver import bootstrap
from raft.storage.disk import RecoverableDiskError
from raft.storage.disk_health import DISK_FLOOR_BYTES
from raft.storage.wal import ReplicationLog
from tests.raft.support.keys import command
from tests.raft.support.trio import Server, Trio
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually, in_thread

pytestmark = pytest.mark.proof


def test_node_with_a_full_disk_refuses_writes_but_serves_reads(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writes are refused before the disk is completely full, so accepted writes still fit."""
    leader = make_trio(count=1).leader()
    leader.set("k", "before")

    with monkeypatch.context() as patch:
        patch.setattr(leader.disk, "bytes_free", lambda: DISK_FLOOR_BYTES - 1)
        eventually(lambda: _refuses_for_space(leader), "it notices")
        assert leader.get("k") == b"before"
        assert leader.status.trouble.count("the disk is almost full") == 1

    eventually(lambda: not _refuses_for_space(leader), "there is room again")
    assert not leader.status.trouble


def test_leader_with_a_full_disk_hands_over_to_a_node_with_free_space(
    make_trio: Callable[..., Trio],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    trio = make_trio()
    old = trio.leader()

    with monkeypatch.context() as patch:
        patch.setattr(old.disk, "bytes_free", lambda: DISK_FLOOR_BYTES + 1)
        new = trio.leader(among=trio.others(old))
        new.set("k", "v")
        assert "the disk is almost full" in old.status.trouble
        with monkeypatch.context() as another:
            another.setattr(new.disk, "bytes_free", lambda: DISK_FLOOR_BYTES + 1)
            eventually(
                lambda: new.driver.tracker.disk_space_alarm,
                "two of three are full: nobody could do better",
            )
            assert new.node.is_leader
        # Wait for the leader first. If the other node recovered first, the leader would hand over
        # to it.
        eventually(lambda: not new.status.trouble, "the leader has room again")

    eventually(lambda: not old.status.trouble, "both have room again")
    new.set("k", "w")
    name = new.member.node_id
    assert f"the leadership goes to node={name}, whose disk has space" in caplog.text
    assert "all but deletions are refused until space is freed" in caplog.text
    assert "disk space is available again: writes are accepted" in caplog.text


def test_leader_refuses_writes_when_a_majority_of_disks_is_full(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Further writes would fill both followers' disks, and the cluster would stop serving."""
    trio = make_trio()
    leader = trio.leader()
    leader.set("k", "before")

    with monkeypatch.context() as patch:
        for other in trio.others(leader):
            patch.setattr(other.disk, "bytes_free", lambda: DISK_FLOOR_BYTES - 1)
        eventually(lambda: _refuses_for_space(leader), "it hears of it")
        assert leader.get("k") == b"before"
        assert "a majority's disks are almost full" in leader.status.trouble
        assert all("almost full" in other.status.trouble for other in trio.others(leader))

    eventually(lambda: not _refuses_for_space(leader), "there is room again")
    assert not leader.status.trouble


def test_follower_with_a_full_disk_still_redirects_writes_to_the_leader(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio()
    leader = trio.leader()
    victim = trio.others(leader)[0]

    monkeypatch.setattr(victim.disk, "bytes_free", lambda: DISK_FLOOR_BYTES - 1)
    eventually(lambda: victim.node.driver.tracker.disk_space is DiskSpace.NONE, "it notices")

    with pytest.raises(NotLeaderError) as raised:
        victim.set("k", "v")
    assert raised.value.leader.node_id == leader.status.identity.node_id
    leader.set("k", "v")


def test_follower_resumes_writing_its_log_when_its_read_only_disk_recovers(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio()
    leader = trio.leader()
    victim = trio.others(leader)[0]

    def refuse(hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        if hard_state is not None or entries:
            raise RecoverableDiskError(errno.EROFS, "read-only")

    with monkeypatch.context() as patch:
        patch.setattr(victim.disk, "append", refuse)
        index = leader.set("k", "v")
        eventually(lambda: "read-only" in victim.status.trouble, "it says so")
        index = leader.set("k", "w")
        trio.await_applied(index)  # the follower applies the entry from memory
        assert victim.driver.core.log.stable_index < index

    eventually(lambda: victim.driver.core.log.stable_index == index, "it writes again")
    assert not victim.status.trouble


def test_single_node_serves_reads_while_its_log_write_is_stuck(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """No other node could take over, and reads need only memory."""
    trio = make_trio(count=1)
    server = trio.leader()
    server.set("k", "v")

    def refuse(hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        raise RecoverableDiskError(errno.ENOSPC, "no room")

    with monkeypatch.context() as patch:
        patch.setattr(server.disk, "append", refuse)
        write = in_thread(lambda: server.set("k", "w"))
        eventually(lambda: server.driver.disk_health.is_hung, "it has waited for long")
        assert server.get("k") == b"v"
        assert "full" in server.status.trouble
        assert server.node.is_leader

    assert write.result(timeout=WAIT_TIMEOUT_S)
    assert server.get("k") == b"w"


def test_term_is_persisted_before_a_snapshot_of_that_term_resets_the_log(
    make_trio: Callable[..., Trio],
) -> None:
    """A node could not start from a log whose first term is newer than the saved term."""
    trio = make_trio()
    server = trio.others(trio.leader())[0]
    trio.isolate(server)
    driver, core = server.driver, server.driver.core
    term = core.term + 5

    def restored() -> Ready | None:
        with driver.lock:
            if core.is_writing:
                return None  # another thread is writing a Ready, and only one may be pending
            core.step(AppendEntries("f" * 16, core.member_id, term, 0, 0, (), 0, 0))
            core.restore(Snapshot(1000, term, core.membership, 1))
            driver.applier.applied_index = 1000
            return core.ready()

    ready = eventually(restored, "its disk has nothing to do")
    assert ready.hard_state is not None and ready.log_base is not None

    driver.writer._write(ready)

    assert server.disk.hard_state.term == term
    assert server.disk.first_index == 1001


def hang(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> tuple[threading.Event, threading.Event]:
    """Make the node's log writes hang, and return two events.

    The first is set once a write hangs. The test sets the second to let the writes continue.
    """
    hangs, answers, append = threading.Event(), threading.Event(), server.disk.append

    def append_late(hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        hangs.set()
        answers.wait()
        append(hard_state, entries)

    monkeypatch.setattr(server.disk, "append", append_late)
    return hangs, answers


def test_leader_with_a_hung_disk_is_replaced(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio()
    old = trio.leader()
    _, answers = hang(old, monkeypatch)
    writer = threading.Thread(target=lambda: _refuses_for_space(old), daemon=True)
    writer.start()

    new = trio.leader(among=trio.others(old))
    assert "hangs" in old.status.trouble
    index = new.set("k", "after")

    answers.set()
    writer.join(WAIT_TIMEOUT_S)
    trio.await_applied(index)
    eventually(lambda: not old.status.trouble, "it notices that the disk answers again")
    assert old.status.role is Role.FOLLOWER


def test_follower_pauses_its_election_timer_while_its_own_disk_hangs(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the disk hangs, the leader's heartbeats may be waiting unread in the socket."""
    trio = make_trio()
    leader = trio.leader()
    slow = trio.others(leader)[0]
    core = slow.driver.core
    hangs, answers = hang(slow, monkeypatch)
    index = leader.set("k", "v")
    hangs.wait()
    ticks: list[None] = []
    checks: list[None] = []
    monkeypatch.setattr(core, "tick", lambda: ticks.append(None))
    monkeypatch.setattr(core, "check_invariants", lambda: checks.append(None))

    eventually(lambda: len(checks) > 20, "the timer runs")

    assert ticks == []
    answers.set()
    eventually(lambda: ticks, "it ages again")
    monkeypatch.undo()
    trio.await_applied(index)


def test_follower_never_reads_past_the_durable_end_of_its_log(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Past its durable end, the file may still hold old entries that have since been replaced."""
    trio = make_trio()
    leader = trio.leader()
    late = trio.others(leader)[0]
    for number in range(20):
        leader.set(f"k{number}", "v")
    trio.await_applied(leader.status.last_index)
    # Without a snapshot, the restarted node has to apply its whole log.
    monkeypatch.setattr(late.driver.snapshotter, "save", lambda: None)
    late.stop()
    index = leader.set("k", "last")
    monkeypatch.setattr(
        bootstrap, "RaftLog", lambda last, runs, _, **base: RaftLog(last, runs, (), **base)
    )
    monkeypatch.setattr(raft.apply.applier, "APPEND_BYTES_MAX", 1)  # one entry at a time
    has_read = threading.Event()
    append, read = ReplicationLog.append, ReplicationLog.read
    beyond: list[int] = []

    def hang(disk: ReplicationLog, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        if disk is late.disk and entries:
            has_read.wait()
        append(disk, hard_state, entries)

    def recording(disk: ReplicationLog, first: int, last: int, bytes_max: int) -> list[Entry]:
        if disk is late.disk:
            eventually(lambda: late.driver.core.log.commit_index == index, "it hears of the commit")
            beyond.extend(range(disk.last_index + 1, last + 1))
            if first == 10:
                has_read.set()
        return read(disk, first, last, bytes_max)

    monkeypatch.setattr(ReplicationLog, "append", hang)
    monkeypatch.setattr(ReplicationLog, "read", recording)
    late.start()

    trio.await_applied(index)
    assert beyond == []


def _refuses_for_space(server: Server) -> bool:
    try:
        server.set("k", "before")
    except NoSpaceError:
        return True
    except OutcomeUnknownError:
        pass
    return False


def test_slow_or_large_commands_are_applied_off_the_network_thread(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A blocked network thread would make the node and its peers consider each other dead."""
    trio = make_trio()
    leader = trio.leader()
    leader.set("k", "before")
    by: dict[str, list[str]] = {"quick": [], "slow": [], "large": []}
    term, apply = leader.status.term, leader.machine.keys.apply

    def slow(data: bytes) -> object:
        (key,) = [key for key in by if key.encode() in data] or ["quick"]
        by[key].append(threading.current_thread().name)
        if key == "slow":
            time.sleep(2 * STEP_S_MAX)
        return apply(data)

    monkeypatch.setattr(leader.machine.keys, "apply", slow)
    for _ in range(5):
        leader.node.propose([command("SET", "quick", "1")])
    in_thread(lambda: leader.node.propose([command("SET", "slow", "1")] * 20))
    eventually(lambda: len(by["slow"]) == 20, "all of them are applied")
    leader.node.propose([command("SET", "large", "1" * STEP_ITEM_BYTES_MAX)])

    assert set(by["slow"][1:]) == set(by["large"]) == {"raft-applier"}
    assert set(by["quick"]) != {"raft-applier"}
    assert leader.status.term == term
