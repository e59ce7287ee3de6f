"""Tests of the snapshotter in isolation: how it saves, sends and receives snapshots."""

import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raft.core.chunks import split_commands
from raft.core.entries import Entry, EntryKind, HardState
from raft.core.errors import SnapshotRefusedError
from raft.core.membership import Member, Membership
from raft.core.messages import SnapshotChunk, SnapshotOutcome, SnapshotReply
from raft.core.state_machine import SnapshotReader
from raft.driver import snapshots
from raft.storage.wal import ReplicationLog
from tests.raft.support.keys import KeysMachine
from tests.raft.support.snapshotter_harness import SnapshotterHarness, no_space
from tests.raft.support.waits import eventually


@pytest.fixture
def kept(tmp_path: Path) -> Iterator[SnapshotterHarness]:
    machine = KeysMachine(tmp_path)
    machine.begin_save(machine.position)()  # save a snapshot, so that there is one to send
    kept = SnapshotterHarness(tmp_path, machine)
    yield kept
    kept.disk.close()


def test_snapshot_send_is_retried_after_a_disk_full_error(
    kept: SnapshotterHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(snapshots, "POLL_S", 0.01)
    kept.snapshotter.set_leader_term(1)
    kept.snapshotter.request_snapshot("follower", 0)
    thread = threading.Thread(target=kept.snapshotter.run)
    with monkeypatch.context() as patch:
        patch.setattr(kept.machine, "open_snapshot", no_space)
        thread.start()
        eventually(lambda: "a snapshot can't be sent" in caplog.text, "it fails")
        kept.clock.advance(snapshots.RETRY_S)
        eventually(lambda: caplog.text.count("a snapshot can't be sent") == 2, "it fails again")

    kept.clock.advance(snapshots.RETRY_S)
    eventually(lambda: kept.host.posted, "it is sent")

    kept.snapshotter.set_leader_term(0)
    kept.snapshotter.stop()
    thread.join()


def test_snapshot_transfer_reports_progress_while_the_snapshot_is_being_prepared(
    kept: SnapshotterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Preparing can take minutes, during which the status must not show the follower as down."""
    seen, open_snapshot = [], kept.machine.open_snapshot

    def open_and_stop() -> SnapshotReader:
        seen.append(kept.snapshotter.progress())
        kept.snapshotter.stop()
        return open_snapshot()

    monkeypatch.setattr(kept.machine, "open_snapshot", open_and_stop)
    kept.snapshotter.set_leader_term(1)
    kept.snapshotter.request_snapshot("follower", 0)

    kept.snapshotter.run()

    assert seen == [{"follower": 0.0}]
    assert kept.host.posted and not kept.snapshotter._wanted


def test_snapshot_transfer_to_a_silent_follower_times_out(
    kept: SnapshotterHarness,
) -> None:
    """A dead follower must not pin a copy of the state, and the log, forever."""
    kept.snapshotter.set_leader_term(1)
    kept.snapshotter._begin_sending("follower")
    assert kept.snapshotter.progress()

    for _ in range(round(snapshots.TRANSFER_TIMEOUT_S / snapshots.RESEND_S) + 1):
        assert kept.host.ended == []
        kept.clock.advance(snapshots.RESEND_S + 0.01)
        kept.snapshotter._check_transfer_timeouts()

    assert kept.host.ended == [("follower", None)]
    assert not kept.snapshotter.progress()


@pytest.mark.parametrize("copied_for", ["follower", "another"])
def test_slow_snapshot_preparation_does_not_time_out_a_transfer(
    kept: SnapshotterHarness, monkeypatch: pytest.MonkeyPatch, copied_for: str
) -> None:
    """If preparation counted toward the timeout, a very large state could never be sent."""
    open_snapshot = kept.machine.open_snapshot

    def open_slowly() -> SnapshotReader:
        kept.clock.advance(2 * snapshots.TRANSFER_TIMEOUT_S)
        return open_snapshot()

    kept.snapshotter.set_leader_term(1)
    if copied_for != "follower":
        kept.snapshotter._begin_sending("follower")
    monkeypatch.setattr(kept.machine, "open_snapshot", open_slowly)

    kept.snapshotter._begin_sending(copied_for)
    kept.snapshotter._check_transfer_timeouts()

    assert kept.host.ended == []
    assert "follower" in kept.snapshotter.progress()


def test_snapshot_transfer_is_aborted_when_the_leader_steps_down(kept: SnapshotterHarness) -> None:
    """Nobody replies to a former leader, so its snapshot files would stay open forever."""
    kept.snapshotter.set_leader_term(1)
    kept.snapshotter._begin_sending("follower")
    reader = kept.snapshotter._outgoing["follower"].reader

    kept.snapshotter.set_leader_term(0)

    assert not kept.snapshotter.progress()
    thread = threading.Thread(target=kept.snapshotter.run)
    thread.start()
    try:
        eventually(lambda: _is_closed(reader), "the copy is closed")
    finally:
        kept.snapshotter.stop()
        thread.join()


def _is_closed(reader: SnapshotReader) -> bool:
    try:
        reader.read(0, 1)
    except OSError:
        return True
    return False


def test_follower_that_needs_back_to_back_snapshots_is_reported_as_too_slow(
    kept: SnapshotterHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """If the log is compacted faster than a follower installs snapshots, it never catches up."""
    follower = Member("follower", "node2", "127.0.0.1", 1, 2, voter=True)
    members = Membership((follower,))
    kept.snapshotter.set_leader_term(1)
    kept.snapshotter.request_snapshot("follower", 0)
    assert kept.snapshotter.left_behind(members) == ()
    kept.let_follower_install()

    kept.snapshotter.request_snapshot("follower", 1)
    assert kept.snapshotter.left_behind(members) == ()
    kept.snapshotter.request_snapshot("follower", 0)

    assert kept.snapshotter.left_behind(members) == ("node2",)
    assert "can't keep up" in caplog.text


def test_first_snapshot_request_after_boot_does_not_flag_a_follower_as_too_slow(
    kept: SnapshotterHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """The monotonic clock starts near 0 when the machine boots."""
    members = Membership((Member("follower", "node2", "127.0.0.1", 1, 2, voter=True),))
    kept.clock.skip(snapshots.PINNED_AFTER_S / 2 - kept.clock.now_s())
    kept.snapshotter.set_leader_term(1)

    kept.snapshotter.request_snapshot("follower", 0)

    assert kept.snapshotter.left_behind(members) == ()
    assert "can't keep up" not in caplog.text


def test_log_compaction_pauses_briefly_after_a_follower_installs_a_snapshot(
    kept: SnapshotterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The follower still needs the entries that come right after the snapshot."""
    kept.snapshotter.set_leader_term(1)
    kept.let_follower_install()
    kept.disk.append(HardState(1, None), [Entry(i, 1, EntryKind.NOOP, b"") for i in range(1, 30)])
    monkeypatch.setattr(snapshots, "TAIL_ENTRIES_MAX", 5)
    kept.snapshotter._saved_index = 29

    kept.snapshotter._compact_log()
    assert kept.host.dropped == []
    kept.clock.advance(snapshots.PINNED_AFTER_S)
    kept.snapshotter._compact_log()

    assert kept.host.dropped == [25]  # only the last TAIL_ENTRIES_MAX entries are kept


def _append(kept: SnapshotterHarness, count: int, size_bytes: int = 0) -> None:
    for index in range(1, count + 1):
        kept.disk.append(
            HardState(1, None), [Entry(index, 1, EntryKind.COMMAND, bytes(size_bytes))]
        )
    kept.snapshotter._saved_index = count


def test_log_compaction_keeps_entries_until_a_live_follower_has_them(
    kept: SnapshotterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "TAIL_ENTRIES_MAX", 5)
    _append(kept, 29)
    kept.host.matched = [29, 5]
    kept.snapshotter._compact_log()

    for kept.host.matched in ([29, 15], [29, 27]):
        assert kept.snapshotter._is_log_pinned
        kept.snapshotter._compact_unpinned_entries()

    assert kept.host.dropped == [6, 16, 25]
    assert not kept.snapshotter._is_log_pinned


@pytest.mark.parametrize(
    ("free_mib", "floor_mib", "is_kept"), [(1000, 64, True), (10, 64, False), (1000, 1, False)]
)
def test_log_may_grow_beyond_its_usual_size_during_a_snapshot_transfer(
    kept: SnapshotterHarness,
    monkeypatch: pytest.MonkeyPatch,
    free_mib: int,
    floor_mib: int,
    is_kept: bool,
) -> None:
    """The log's usual size is 1 MiB, and 6 MiB are written while the snapshot is sent."""
    monkeypatch.setattr(kept.disk, "bytes_free", lambda: free_mib << 20)
    monkeypatch.setattr(snapshots, "PINNED_BYTES_MIN", floor_mib << 20)
    kept.snapshotter.set_leader_term(1)
    kept.snapshotter._begin_sending("follower")
    _append(kept, 3, 2 << 20)

    kept.snapshotter._compact_log()

    assert kept.host.dropped == ([] if is_kept else [3])


@pytest.mark.parametrize(("free_kib", "kept_kib"), [(1 << 20, 512), (2048, 256), (0, 64)])
def test_log_compaction_keeps_fewer_entries_when_disk_space_is_low(
    kept: SnapshotterHarness, monkeypatch: pytest.MonkeyPatch, free_kib: int, kept_kib: int
) -> None:
    """The log's size limit is 1 MiB here, and compaction normally keeps half of that."""
    monkeypatch.setattr(kept.disk, "bytes_free", lambda: free_kib << 10)
    monkeypatch.setattr(kept.disk, "tail_start", lambda bytes_max: bytes_max >> 10)
    kept.snapshotter._saved_index = 1000

    kept.snapshotter._compact_log()

    assert kept.host.dropped == [kept_kib]


def test_snapshot_threshold_is_randomized_so_nodes_do_not_save_at_once(
    kept: SnapshotterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If all nodes saved at once, no majority would be free to answer clients."""
    log_bytes = 0
    monkeypatch.setattr(ReplicationLog, "size_bytes", property(lambda _: log_bytes))
    monkeypatch.setattr(random, "uniform", lambda low, _: low)
    kept.snapshotter.save()
    due_at = (1 << 20) / 2 * snapshots.SAVE_SHARE_MIN

    log_bytes = int(due_at)
    assert not kept.snapshotter._is_save_due()
    log_bytes += 1
    assert kept.snapshotter._is_save_due()
    monkeypatch.setattr(random, "uniform", lambda _, high: high)
    kept.snapshotter.save()
    log_bytes += int(due_at) + 1
    assert not kept.snapshotter._is_save_due(), "another one's save would be due by now"
    log_bytes += int(due_at)
    assert kept.snapshotter._is_save_due()


def test_at_most_two_snapshot_transfers_run_at_a_time(
    kept: SnapshotterHarness,
) -> None:
    """Each transfer needs a copy of the state on the leader's disk."""
    kept.snapshotter.set_leader_term(1)
    for name in "abcd":
        kept.snapshotter.request_snapshot(name, 0)
    with kept.snapshotter._lock:
        assert len(kept.snapshotter._startable_transfers_locked()) == 2
    kept.snapshotter._begin_sending("a")
    with kept.snapshotter._lock:
        assert len(kept.snapshotter._startable_transfers_locked()) == 1


class InterposingLock:
    """A lock that calls ``before`` ahead of each acquisition, to simulate a racing thread."""

    def __init__(self, lock: threading.Lock, before: Callable[[], None]) -> None:
        self._lock, self._before, self._is_before = lock, before, False

    def __enter__(self) -> None:
        if not self._is_before:
            self._is_before = True
            self._before()
            self._is_before = False
        self._lock.acquire()

    def __exit__(self, *error: object) -> None:
        self._lock.release()


def test_snapshot_is_installed_only_once_despite_a_race_between_threads(
    kept: SnapshotterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The installer runs at every point where ``on_chunk`` takes the lock for the last chunk."""
    data = kept.snapshot()
    kept.snapshotter.on_chunk(SnapshotChunk("leader", "me", 1, 5, 0, data[:10], False))
    meddled = InterposingLock(kept.snapshotter._lock, kept.snapshotter._install_received)
    monkeypatch.setattr(kept.snapshotter, "_lock", meddled)

    kept.snapshotter.on_chunk(SnapshotChunk("leader", "me", 1, 5, 10, data[10:], True))
    kept.snapshotter._install_received()

    assert kept.host.answers == [SnapshotOutcome.MORE, SnapshotOutcome.INSTALLED]


def test_backup_waits_for_a_snapshot_install_to_finish(kept: SnapshotterHarness) -> None:
    """A backup during the install would label one state's data with another state's index."""
    data = kept.snapshot()
    backed_up: list[bool] = []

    def back_up() -> None:
        kept.snapshotter.save()
        backed_up.append(True)

    thread = threading.Thread(target=back_up)

    def while_installing() -> None:
        thread.start()
        thread.join(timeout=0.2)
        assert not backed_up

    kept.host.while_installing = while_installing
    kept.snapshotter.on_chunk(SnapshotChunk("leader", "me", 1, 5, 0, data, True))
    kept.snapshotter._install_received()
    thread.join()

    assert backed_up


def test_slow_snapshot_install_does_not_time_out_the_transfer(
    kept: SnapshotterHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a timeout the follower would get another snapshot, just as slow, and so on forever."""
    (tmp_path / "follower").mkdir()
    leader, follower = (
        kept,
        SnapshotterHarness(tmp_path / "follower", KeysMachine(tmp_path / "follower")),
    )

    def carry() -> None:
        _make_moves(leader)
        while leader.host.posted:
            chunk = leader.host.posted.pop(0)
            assert isinstance(chunk, SnapshotChunk)
            follower.snapshotter.on_chunk(chunk)

    def answer(chunk: SnapshotChunk, received_bytes: int, outcome: SnapshotOutcome) -> None:
        ids = "follower", "me", 1, chunk.snapshot_id
        leader.snapshotter.on_reply(SnapshotReply(*ids, received_bytes, outcome))

    def load() -> None:
        for _ in range(round(3 * snapshots.TRANSFER_TIMEOUT_S / 5)):
            leader.clock.advance(5)
            follower.clock.advance(5)
            leader.snapshotter._check_transfer_timeouts()
            carry()

    monkeypatch.setattr(follower.host, "reply_to_snapshot_chunk", answer)
    follower.host.while_installing = load
    leader.snapshotter.set_leader_term(1)
    leader.snapshotter._begin_sending("follower")
    carry()

    follower.snapshotter._install_received()

    assert leader.host.ended == [("follower", 0)]
    follower.disk.close()


def _make_moves(kept: SnapshotterHarness) -> None:
    while not kept.snapshotter.transfer_tasks.empty():
        move = kept.snapshotter.transfer_tasks.get()
        assert move is not None
        move()


def test_partial_snapshot_is_discarded_when_its_sender_goes_silent(
    kept: SnapshotterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A partial snapshot can be as large as the data, and the next leader may never replace it."""
    monkeypatch.setattr(snapshots, "POLL_S", 0.01)
    kept.snapshotter.on_chunk(SnapshotChunk("leader", "me", 1, 7, 0, b"half", is_last=False))
    kept.snapshotter._abort_stalled_incoming()
    assert kept.snapshotter.is_receiving, "its leader was heard just now"
    kept.clock.advance(snapshots.TRANSFER_TIMEOUT_S)
    threads = [
        threading.Thread(target=run)
        for run in (kept.snapshotter.run, kept.snapshotter.run_transfer_tasks)
    ]
    for thread in threads:
        thread.start()

    try:
        eventually(lambda: not kept.snapshotter.is_receiving, "it is dropped")
    finally:
        kept.snapshotter.stop()
        for thread in threads:
            thread.join()


def test_chunks_of_an_unfinished_large_command_do_not_trigger_a_snapshot(
    kept: SnapshotterHarness,
) -> None:
    """A snapshot would have to store the chunks, which are deleted again soon after."""
    parts, _ = split_commands(1, [bytes(1 << 20)], 0, 1 << 18)
    entries = [Entry(index, 1, EntryKind.CHUNK, part) for index, part in enumerate(parts, 1)]
    kept.disk.append(HardState(1, None), entries)
    assert kept.snapshotter._is_save_due()

    kept.machine.parts.apply(entries, lambda seen: [None] * len(seen), kept.machine.stamped)

    assert not kept.snapshotter._is_save_due()


def test_follower_saves_its_own_state_before_installing_a_snapshot(
    kept: SnapshotterHarness,
) -> None:
    """If the install fails, the state machine falls back to the state that it saved."""
    steps = []

    def refuse() -> None:
        steps.append("install")
        raise SnapshotRefusedError("a row is damaged")

    kept.host.applied_index, kept.host.while_installing = 1, refuse
    kept.host.begin_save = lambda: (1, lambda: steps.append("save"))
    kept.snapshotter.on_chunk(SnapshotChunk("leader", "me", 1, 7, 0, kept.snapshot(), True))

    kept.snapshotter._install_received()

    assert steps == ["save", "install"]
    assert kept.host.answers == [SnapshotOutcome.REFUSED]
    assert "a row is damaged" in kept.snapshotter.install_alarm
    assert not kept.snapshotter.is_receiving


@pytest.mark.parametrize("sizes", [(1,), (1, 1, 1, 4)], ids=["equal chunks", "changing chunks"])
@pytest.mark.parametrize("seed", range(5))
def test_snapshot_transfer_survives_lost_repeated_and_reordered_messages(
    kept: SnapshotterHarness, monkeypatch: pytest.MonkeyPatch, seed: int, sizes: tuple[int, ...]
) -> None:
    monkeypatch.setattr(snapshots, "CHUNK_BYTES", 1)
    chance, received, most_in_flight = random.Random(seed), b"", 0
    kept.snapshotter.set_leader_term(1)
    kept.snapshotter._begin_sending("follower")
    whole = kept.snapshot()

    while received != whole:
        kept.snapshotter._outgoing["follower"].window.chunk_bytes = chance.choice(sizes)
        posted = kept.host.posted
        if not posted:
            kept.snapshotter._resend("follower")
        most_in_flight = max(most_in_flight, len(posted))
        at = chance.randrange(len(posted)) if chance.random() < 0.05 else 0
        chunk = posted[at] if chance.random() < 0.05 else posted.pop(at)
        if chunk.offset == len(received) and chance.random() > 0.05:
            received += chunk.data
            assert chunk.is_last == (received == whole)
        if chance.random() > 0.05:
            reply = "follower", "me", 1, chunk.snapshot_id, len(received), SnapshotOutcome.MORE
            kept.snapshotter.on_reply(SnapshotReply(*reply))

    assert most_in_flight > 2
