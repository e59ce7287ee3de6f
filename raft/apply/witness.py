"""Witness: a voter that stores the tail of the log, but no state.

A witness lets a cluster run on two good machines and a small one. It stores, acknowledges and votes
like any voter. The servers that have the state are called *full*. If one full server is down, the
other commits entries together with the witness, so each entry still has two copies. The witness
applies nothing, so it needs little memory, and it can neither serve callers nor send a snapshot.

Rule 1: a witness may campaign and win, because it may have the longest log (paper 5.4.1). It leads
only to bring the others up to date, and transfers the leadership as soon as one has the whole log
(``Leadership.pick_witness_successor``).

Rule 2: the leadership is never transferred to a witness, and callers are never told that it leads
(``RaftCore.leader``).

Rule 3: a snapshot for a witness has only the last index, its term and the membership, and no data.
A witness sends no snapshots.

Rule 4: a cluster has at most one witness, and always a full voter with all committed entries
(``Membership.reason_not_to_add``, ``RaftCore.change_membership``).

Rule 5: a witness keeps a long log, and drops none of it while no full server leads.

Rule 6: a witness never sets the cluster time, because it does not apply the entries that record the
offset to Unix time. A leader also ignores the witness's wall clock when it estimates the cluster
time, because a small machine's clock may have no battery.

Rule 7: the data directory records that a node is a witness. The membership is not enough, because
it does not list a node that was removed or is yet to be added.

One case costs availability, but no data. Full server A dies while full server B is far behind, and
the witness has already dropped entries that B needs. B can't catch up, so nothing is served until A
is back.
"""

import errno
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from raft.apply.file_state import FileReader, FileWriter, State, StateFile, encode_position_only
from raft.core.chunks import ChunkAssembler
from raft.core.entries import Entry
from raft.core.membership import Snapshot

# The next two limits keep a witness's memory small, however long its log is. This one is for the
# newest entries, which are cached in memory.
WITNESS_WINDOW_BYTES_MAX: Final = 1024 * 1024
# The most entries that a witness's log keeps. The log's in-memory index takes up to 24 bytes for
# each (``raft/storage/wal_index.py``).
WITNESS_ENTRIES_MAX: Final = 1_000_000
# The size limit for a segment file of a witness's log.
SEGMENT_BYTES_MAX: Final = 16 * 1024 * 1024
# The largest snapshot that a witness accepts. Such a snapshot has no data, so it is little more
# than the membership.
POSITION_BYTES_MAX: Final = 1024 * 1024


class _EmptyState(State):
    """The state of a witness."""

    def apply(self, command: bytes) -> None:
        return None

    def save(self) -> bytes:
        return b""


class WitnessMachine(StateFile):
    """The state machine of a witness: skips every entry, and saves only its position."""

    def __init__(self, directory: Path, *, erases: bool = False) -> None:
        """Load the last applied index, its term and the membership from ``directory``.

        With ``erases``, no entry stays in the log for a day. Raises StateError or OSError.
        """
        super().__init__(directory, _EmptyState())
        self._erases = erases

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        return [None] * len(entries)

    @property
    def erases(self) -> bool:
        return self._erases

    def take_has_deleted(self) -> bool:
        return True  # A witness can't tell which entries delete data.

    @property
    def parts(self) -> ChunkAssembler:
        return ChunkAssembler()

    def receive_snapshot(self) -> FileWriter:
        return _WitnessSnapshotWriter(self)


class _WitnessSnapshotWriter(FileWriter):
    """Receives a snapshot on a witness, and rejects one that exceeds POSITION_BYTES_MAX.

    A witness stores no state, so its snapshots are normally tiny. But a leader that has removed the
    node from the cluster no longer knows that it is a witness, and may send the whole state.
    """

    def write(self, data: bytes) -> None:
        if self.received_bytes + len(data) > POSITION_BYTES_MAX:
            raise OSError(errno.EFBIG, "a witness takes no state")
        super().write(data)


def witness_snapshot_reader(position: Snapshot) -> FileReader:
    """Return a snapshot to send to a witness: the index, term and membership, but no data."""
    return FileReader(encode_position_only(position))
