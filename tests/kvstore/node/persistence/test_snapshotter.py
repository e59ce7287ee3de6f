"""Backups and incoming snapshots, mostly on a disk that is full or fails."""

import errno
import io
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

import pytest

from kvstore.node.persistence import snapshots as state_snapshots
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.server_commands.admin_commands import stream_backup
from raft.core.messages import SnapshotChunk, SnapshotOutcome
from raft.requests.pending import PendingRequest
from tests.raft.support.snapshotter_harness import SnapshotterHarness, no_space
from tests.support.in_process.prompt_node import PromptNode

CHUNK = SnapshotChunk("leader", "me", 1, 5, 0, bytes(100), False)


def broken(*_: object) -> NoReturn:
    raise OSError(errno.EIO, "Input/output error")


class FullFile(io.RawIOBase):
    """A file on a full disk: every write fails."""

    def writable(self) -> bool:
        return True

    def write(self, data: object) -> int:
        no_space()


class KeptStore(SnapshotterHarness):
    """A snapshotter with a store and its state file."""

    def __init__(self, directory: Path) -> None:
        self.state = StateDb(directory)
        self.store_machine = StoreMachine(self.state)
        super().__init__(directory, self.store_machine)


class KeptNode(PromptNode):
    """A node that saves its state through the given snapshotter."""

    def __init__(self, kept: SnapshotterHarness) -> None:
        super().__init__()
        self._kept = kept

    def read_barrier(
        self, *, forward_to_leader: bool = False, needs_timestamp: bool = False
    ) -> PendingRequest:
        return PendingRequest(1, 0.0, lambda _: None)

    def save_state(self) -> None:
        self._kept.snapshotter.save()


@pytest.fixture
def kept(tmp_path: Path) -> Iterator[KeptStore]:
    kept = KeptStore(tmp_path)
    yield kept
    kept.state.close()
    kept.disk.close()


def test_closed_snapshot_reader_refuses_to_read(kept: KeptStore, tmp_path: Path) -> None:
    """The descriptor may have been reused for another file, whose bytes must not be sent."""
    reader = kept.state.open_snapshot()
    reader.close()
    with (tmp_path / "another").open("wb"), pytest.raises(OSError, match="Bad file descriptor"):
        reader.read(0, 100)

    reader.close()


def test_backup_is_refused_while_too_many_backups_are_running(
    kept: KeptStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each running backup holds a copy of the state on disk, however slowly its client reads."""
    slots = threading.Semaphore(1)
    with monkeypatch.context() as patch:
        patch.setattr(kept.state, "open_snapshot", no_space)
        (refused,) = map(json.loads, stream_backup(KeptNode(kept), kept.store_machine, slots))
    # The refused backup must not have used up the only slot.
    first = stream_backup(KeptNode(kept), kept.store_machine, slots)
    assert json.loads(next(first))["status"] == "OK"
    (busy,) = map(json.loads, stream_backup(KeptNode(kept), kept.store_machine, slots))

    assert (refused["code"], busy["code"]) == ("NO_SPACE", "BUSY")
    assert "no room" in refused["message"]
    first.close()  # as if its client had disconnected
    again = stream_backup(KeptNode(kept), kept.store_machine, slots)
    assert json.loads(next(again))["status"] == "OK"
    again.close()


def test_backup_aborted_by_a_disk_read_error_logs_the_cause(
    kept: KeptStore, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The client sees only a truncated stream, so the node's log must give the reason."""
    stream = stream_backup(KeptNode(kept), kept.store_machine, threading.Semaphore(1))
    assert json.loads(next(stream))["status"] == "OK"

    monkeypatch.setattr(state_snapshots.SnapshotReader, "read", broken)

    assert not list(stream)
    assert "backup aborted: [Errno 5] Input/output error" in caplog.text


@pytest.mark.parametrize("can_make_a_file", [False, True])
def test_follower_with_a_full_disk_refuses_a_snapshot_chunk(
    kept: KeptStore, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, can_make_a_file: bool
) -> None:
    """The follower must not crash, not even when closing the file fails to flush its buffer."""
    with monkeypatch.context() as patch:
        if can_make_a_file:
            full = kept.state.receive_snapshot()
            full._file.close()
            full._file = io.BufferedWriter(FullFile())
            patch.setattr(kept.state, "receive_snapshot", lambda: full)
        else:
            patch.setattr(kept.state, "receive_snapshot", no_space)
        kept.snapshotter.on_chunk(CHUNK)
        assert not (tmp_path / "incoming.db").exists()

    kept.snapshotter.on_chunk(CHUNK)

    assert kept.host.answers == [SnapshotOutcome.REFUSED, SnapshotOutcome.MORE]
