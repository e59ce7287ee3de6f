"""The order of steps when the state file is restored, saved, or received from a leader."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine, restore_backup
from kvstore.node.persistence.state_schema import StateHeader
from kvstore.store.data.engine.dirty_rows import RowSlice
from kvstore.store.state.store import KeyValueStore
from raft.core.entries import HardState
from raft.core.membership import MemberId, Membership, Snapshot
from raft.core.messages import (
    Message,
    SnapshotChunk,
    SnapshotOutcome,
)
from raft.driver.bootstrap import bootstrap_cluster, reset_log_after
from raft.driver.snapshots import Snapshotter
from raft.storage.wal import ReplicationLog
from raft.util.clock import REAL_CLOCK
from tests.raft.support.log_files import VOTE, entry, open_log
from tests.raft.support.raft_servers import member
from tests.support.states import TERM, flush, open_db, snapshot, state, write, write_lines


def test_raft_term_does_not_go_back_when_an_interrupted_restore_is_repeated(
    tmp_path: Path,
) -> None:
    store, backup = KeyValueStore(), tmp_path / "backup"
    write_lines(store, "SET k v")
    with open_db(tmp_path) as db:
        flush(store, db)
        backup.write_bytes(snapshot(db))
    with open_log(tmp_path) as log, open_db(tmp_path) as db:
        log.append(HardState(TERM + 2, None), [])
        log.reset(50, TERM + 2)

        header = restore_backup(backup, db)
        reset_log_after(log, header.applied_index, header.applied_term)
        bootstrap_cluster(log, member("a"))

        assert (log.last_index, log.term_at(log.last_index)) == (2, TERM + 2)


def test_restore_drops_the_cluster_membership_stored_in_the_backup(
    tmp_path: Path,
) -> None:
    """A follower that is sent the restored state would dial the nodes of the old cluster."""
    store, backup = KeyValueStore(), tmp_path / "backup"
    write_lines(store, "SET k v")
    with open_db(tmp_path) as db:
        flush(store, db)
        assert db.load()[0].membership
        backup.write_bytes(snapshot(db))

    with open_db(tmp_path) as db:
        restore_backup(backup, db)

        header, restored = db.load()
        assert (header.membership, header.membership_index) == (b"", 0)
        assert restored.state_hash == store.state_hash


class FakeHost:
    """A fake node for the snapshotter. It has a state machine, and records the calls that it gets."""

    def __init__(self, disk: ReplicationLog, machine: StoreMachine) -> None:
        self.machine = machine
        self.is_state_corrupt = self.is_disk_almost_full = False
        self.did: list[str] = []
        # Each answer is (transfer id, received bytes, outcome).
        self.answers: list[tuple[int, int, SnapshotOutcome]] = []
        self._disk = disk

    @property
    def applied_index(self) -> int:
        return self.machine.store.applied_index

    def begin_save(self) -> tuple[int, Callable[[], None]]:
        index = self.applied_index
        return index, self.machine.begin_save(Snapshot(index, 1, Membership(), 0))

    def position_for(self, member_id: MemberId, index: int) -> None:
        """Return None, because no follower in these tests is a witness."""

    def live_match_indexes(self) -> list[int]:
        return []

    def compact_log(self, index: int) -> None:
        self.did.append("log dropped")
        self._disk.drop_before(index)

    def snapshot_ended(self, member_id: MemberId, index: int | None) -> None:
        """Do nothing: this node never sends a snapshot."""

    def post(self, message: Message) -> None:
        """Drop the message."""

    def reply_to_snapshot_chunk(
        self, chunk: SnapshotChunk, received_bytes: int, outcome: SnapshotOutcome
    ) -> None:
        self.answers.append((chunk.snapshot_id, received_bytes, outcome))

    def install(self, snapshot: Snapshot, replace_state: Callable[[], None]) -> bool:
        replace_state()
        return True


@pytest.fixture
def log(tmp_path: Path) -> Iterator[ReplicationLog]:
    """Yield a log of thirty entries in many small segments, so that it can be compacted."""
    with open_log(tmp_path, segment_bytes_max=300) as log:
        log.append(VOTE, [])
        for index in range(1, 31):
            log.append(None, [entry(index)])
        yield log


def snapshotter_of(log: ReplicationLog, db: StateDb) -> tuple[Snapshotter, FakeHost]:
    machine = StoreMachine(db)
    host = FakeHost(log, machine)
    return Snapshotter("a" * 16, log, machine, host, 1000, REAL_CLOCK), host


def test_log_is_not_compacted_while_the_state_cannot_be_saved(
    tmp_path: Path, log: ReplicationLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Entries are dropped from the log only when the saved state has them."""

    def fail(header: StateHeader, slices: Iterator[RowSlice], *_: object, **__: object) -> None:
        host.did.append("tried")
        raise OSError("no space")

    with open_db(tmp_path) as db:
        snapshotter, host = snapshotter_of(log, db)
        for number in range(30):
            write(host.machine.store, b"SET", b"key", b"%d" % number)
        with monkeypatch.context() as patch:
            patch.setattr(db, "save", fail)
            snapshotter.save()
        assert host.did == ["tried"]
        assert (log.first_index, snapshotter.alarm) == (1, "the state can't be saved: no space")
        snapshotter.save()

        assert host.did[1:] == ["log dropped"]
        assert log.first_index > 1
        assert state(db.load()[1]) == state(host.machine.store)


@pytest.mark.parametrize("wants_retry", [False, True])
def test_failed_save_is_not_retried_immediately_by_default(
    tmp_path: Path, log: ReplicationLog, monkeypatch: pytest.MonkeyPatch, wants_retry: bool
) -> None:
    """``wants_save`` stays true while saves fail. It must not cause a retry twice a second."""
    monkeypatch.setattr(StoreMachine, "wants_save", True)
    monkeypatch.setattr(StoreMachine, "wants_save_retry", wants_retry)
    with open_db(tmp_path) as db:
        snapshotter, host = snapshotter_of(log, db)
        write(host.machine.store, b"SET", b"key", b"value")
        assert snapshotter._is_save_due()
        monkeypatch.setattr(db, "save", Mock(side_effect=OSError("no space")))

        snapshotter.save()

        assert snapshotter._is_save_due() == wants_retry


def chunks(db: StateDb, store: KeyValueStore, *cuts: int, transfer: int = 1) -> list[SnapshotChunk]:
    """Return the snapshot chunks that a leader would send for this store, cut at these offsets."""
    begun = store.begin_flush()
    header = StateHeader.of(begun, 1, Membership().encode(), 0)
    db.save(header, begun.slices(nullcontext()))
    store.end_flush(saved=True)
    data = snapshot(db)
    return [
        SnapshotChunk("b" * 16, "a" * 16, 1, transfer, start, data[start:end], end == len(data))
        for start, end in pairwise((0, *cuts, len(data)))
    ]


MORE, REFUSED, INSTALLED = SnapshotOutcome.MORE, SnapshotOutcome.REFUSED, SnapshotOutcome.INSTALLED


def test_installing_a_snapshot_clears_the_warning_about_a_failed_save(
    tmp_path: Path, log: ReplicationLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = KeyValueStore()
    write_lines(sent, "SET a 1", "SET b 2")
    with open_db(tmp_path) as db:
        snapshotter, host = snapshotter_of(log, db)
        [whole] = chunks(db, sent)
        write(host.machine.store, b"SET", b"a", b"1")
        monkeypatch.setattr(db, "save", Mock(side_effect=OSError("no space")))
        snapshotter.save()
        assert snapshotter.alarm

        snapshotter.on_chunk(whole)
        snapshotter._install_received()

    assert not snapshotter.alarm


def test_follower_ignores_chunks_of_another_snapshot_while_installing_one(
    tmp_path: Path, log: ReplicationLog
) -> None:
    """The leader may change during an install.

    If the new leader were told that its own snapshot was installed, it would count on entries that
    the follower does not have.
    """
    sent = KeyValueStore()
    write(sent, b"SET", b"key", b"value")
    with open_db(tmp_path) as db:
        [whole] = chunks(db, sent, transfer=7)
        other, _ = chunks(db, sent, 100, transfer=8)
        snapshotter, host = snapshotter_of(log, db)

        for chunk in (whole, whole, other):
            snapshotter.on_chunk(chunk)
        assert host.answers == [(7, len(whole.data), MORE)], "the leader hears that this node lives"
        snapshotter._install_received()
        snapshotter.on_chunk(other)

    assert host.answers[1:] == [(7, len(whole.data), INSTALLED), (8, 100, MORE)]


def test_new_snapshot_transfer_supersedes_the_unfinished_one(
    tmp_path: Path, log: ReplicationLog
) -> None:
    """Chunks of two different snapshots must never be combined into one file."""
    store = KeyValueStore()
    with open_db(tmp_path) as db:
        write(store, b"SET", b"key", b"value 1")
        first, first_rest = chunks(db, store, 100, transfer=1)
        write(store, b"SET", b"key", b"value 2")
        second, second_rest = chunks(db, store, 100, transfer=2)
        snapshotter, host = snapshotter_of(log, db)

        for chunk in (first, second, first_rest, second_rest):
            snapshotter.on_chunk(chunk)
        snapshotter._install_received()

    assert host.answers[:-1] == [(1, 100, MORE), (2, 100, MORE), (1, 0, REFUSED)]
    assert host.answers[-1][::2] == (2, INSTALLED)
    assert state(host.machine.store) == state(store)


def test_follower_ignores_duplicate_and_out_of_order_snapshot_chunks(
    tmp_path: Path, log: ReplicationLog
) -> None:
    sent = KeyValueStore()
    write(sent, b"SET", b"key", b"value")
    with open_db(tmp_path) as db:
        first, second, last = chunks(db, sent, 100, 200)
        snapshotter, host = snapshotter_of(log, db)

        for chunk in (second, first, first, last, second, first, second, last):
            snapshotter.on_chunk(chunk)
        snapshotter._install_received()

    assert host.answers[0] == (1, 0, REFUSED)
    got = [received_bytes for _, received_bytes, _ in host.answers[1:]]
    assert got == [100, 100, 100, 200, 200, 200, last.offset + len(last.data)]
    assert host.answers[-1][2] is INSTALLED
    assert state(host.machine.store) == state(sent)
