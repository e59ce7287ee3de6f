"""Witness: a voter that stores the tail of the log, but no state.

It is for two good machines and a small one. It stores, acknowledges and votes like any voter. So
what one *full* server and the witness hold survives the death of that server. It applies nothing,
so it needs little memory, and it can neither serve callers nor send a state.

Rule 1: it may campaign and win, because it may have the longest log (paper 5.4.1). It leads only to
bring the others up to date, and transfers leadership as soon as one is
(``Leadership.pick_witness_successor``).
Rule 2: leadership is never transferred to it, and it is never named as the leader
(``RaftCore.leader``).
Rule 3: it receives only the position of a snapshot, not its data, and sends neither.
Rule 4: a cluster has at most one, and always a full voter with all that is committed
(``Membership.reason_not_to_add``, ``RaftCore.change_membership``).
Rule 5: it keeps a long log, and drops none of it while no full server leads.
Rule 6: it never sets the cluster's time: it has not applied how far Unix time is ahead. Nor does a
leader guess that time by its clock, which on a small machine may have no battery.
Rule 7: its directory says that it is a witness. The membership can't: a change may leave it out.

If a full server dies while the other one lacks more than the witness's log holds, nothing is served
until the first one is back. Nothing is lost.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from raft.apply.file_state import FileReader, FileWriter, State, StateFile, encode_position_only
from raft.core.chunks import ChunkAssembler
from raft.core.entries import Entry
from raft.core.membership import Snapshot

# What it keeps in memory has to be small, however long its log is: the newest entries; a segment, which is
# read as a whole at a start; and 24 bytes for each write to the log (``raft/storage/wal_index.py``).
WITNESS_WINDOW_BYTES_MAX: Final = 1024 * 1024
SEGMENT_BYTES_MAX: Final = 16 * 1024 * 1024
WITNESS_ENTRIES_MAX: Final = 1_000_000
POSITION_BYTES_MAX: Final = 1024 * 1024  # nearly all of it is the membership


class _EmptyState(State):
    """The state of a witness."""

    def apply(self, command: bytes) -> None:
        return None

    def save(self) -> bytes:
        return b""


class WitnessMachine(StateFile):
    """The state machine of a witness: skips every entry, and saves only its position."""

    def __init__(self, directory: Path) -> None:
        """Raises StateError or OSError."""
        super().__init__(directory, _EmptyState())

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        return [None] * len(entries)

    @property
    def parts(self) -> ChunkAssembler:
        return ChunkAssembler()

    def receive_snapshot(self) -> FileWriter:
        return _WitnessSnapshotWriter(self)


class _WitnessSnapshotWriter(FileWriter):
    """Rejects a full snapshot, which a leader may send once it has removed this witness."""

    def write(self, data: bytes) -> None:
        if self.received_bytes + len(data) > POSITION_BYTES_MAX:
            raise OSError(errno.EFBIG, "a witness takes no state")
        super().write(data)


def witness_snapshot_reader(position: Snapshot) -> FileReader:
    """The snapshot for a witness: the position without the state."""
    return FileReader(encode_position_only(position))
