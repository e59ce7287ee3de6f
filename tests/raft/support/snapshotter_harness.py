"""A snapshotter in isolation, with a fake node that only records calls."""

import errno
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import NoReturn

from raft.core.membership import Identity, MemberId, Snapshot
from raft.core.messages import Message, SnapshotChunk, SnapshotOutcome, SnapshotReply
from raft.core.state_machine import StateMachine
from raft.driver.snapshots import Snapshotter
from raft.storage.wal import ReplicationLog
from tests.raft.support.clock import SteppedClock


def no_space(*_: object) -> NoReturn:
    raise OSError(errno.ENOSPC, "no room")


class FakeHost:
    """A fake node that records the snapshotter's calls and messages."""

    is_state_corrupt = is_disk_almost_full = False

    def __init__(self) -> None:
        self.posted: list[Message] = []
        self.matched: list[int] = []  # the match indexes of the live followers
        self.dropped: list[int] = []
        self.ended: list[tuple[MemberId, int | None]] = []
        self.while_installing: Callable[[], None] = lambda: None
        self.answers: list[SnapshotOutcome] = []

    applied_index = 0

    def begin_save(self) -> tuple[int, Callable[[], None]]:
        raise AssertionError("nothing was applied")

    def position_for(self, member_id: MemberId, index: int) -> None:
        """Return None, which means that the follower is not a witness."""

    def live_match_indexes(self) -> list[int]:
        return self.matched

    def has_absent_voter(self) -> bool:
        return False

    def seal_log(self, index: int) -> int:
        raise AssertionError("no erasure is due")

    def compact_log(self, index: int) -> None:
        self.dropped.append(index)

    def snapshot_ended(self, member_id: MemberId, index: int | None) -> None:
        self.ended.append((member_id, index))

    def post(self, message: Message) -> None:
        self.posted.append(message)

    def reply_to_snapshot_chunk(
        self, chunk: SnapshotChunk, received_bytes: int, outcome: SnapshotOutcome
    ) -> None:
        self.answers.append(outcome)

    def install(self, snapshot: Snapshot, replace_state: Callable[[], None]) -> bool:
        self.while_installing()
        return True


class SnapshotterHarness:
    """A snapshotter for the given state machine, with a real log and a fake node."""

    def __init__(self, directory: Path, machine: StateMachine) -> None:
        self.disk = ReplicationLog(directory)
        self.disk.save_identity(Identity("c", "me", "node1"))
        self.host = FakeHost()
        self.machine = machine
        self.clock = SteppedClock()
        self.snapshotter = Snapshotter(
            "me", self.disk, self.machine, self.host, 1 << 20, self.clock
        )

    def snapshot(self) -> bytes:
        """Return the bytes of a snapshot, as they would be sent to a follower."""
        with closing(self.machine.open_snapshot()) as reader:
            return reader.read(0, reader.size_bytes)

    def let_follower_install(self) -> None:
        """Send a snapshot to a fake follower, which replies that it has installed it."""
        self.snapshotter._begin_sending("follower")
        (chunk,) = self.host.posted
        assert isinstance(chunk, SnapshotChunk)
        installed = SnapshotOutcome.INSTALLED
        self.snapshotter.on_reply(
            SnapshotReply("follower", "me", 1, chunk.snapshot_id, 0, installed)
        )
