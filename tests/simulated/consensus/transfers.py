"""Snapshot transfers from one simulated server to another, in chunks."""

import struct
import zlib

from raft.core.entries import Entry
from raft.core.membership import MemberId, Membership, Snapshot
from raft.core.messages import (
    SnapshotChunk,
    SnapshotOutcome,
)
from tests.raft.support.raft_servers import SimState
from tests.support.stored_rows import StoredRows, rows_of

# The fields: CRC32 of the rest, index, term, membership index, length of the encoded membership.
_STATE_HEADER = struct.Struct(">IQQQI")


def _encode(state: SimState) -> bytes:
    """Serialize a snapshot, without ``state.entries``, which only the checks use."""
    index, term, membership, membership_index = state.snapshot
    members = membership.encode()
    head = _STATE_HEADER.pack(0, index, term, membership_index, len(members))[4:]
    body = head + members + rows_of(state).encode()
    return struct.pack(">I", zlib.crc32(body)) + body


def size_bytes_of(state: SimState) -> int:
    return len(_encode(state))


def _decode(data: bytes, entries: tuple[Entry, ...]) -> SimState:
    """Decode the result of ``_encode``. Raises ValueError if the checksum does not match."""
    crc, index, term, membership_index, length = _STATE_HEADER.unpack_from(data)
    if zlib.crc32(data[4:]) != crc:
        raise ValueError("not a whole state")
    end = _STATE_HEADER.size + length
    members = Membership.decode(data[_STATE_HEADER.size : end])
    snapshot = Snapshot(index, term, members, membership_index)
    return SimState(snapshot, entries, StoredRows.decode(data[end:]))


class Sending:
    """The leader's side of a snapshot transfer to one follower."""

    def __init__(self, snapshot_id: int, term: int, state: SimState, chunk_bytes: int) -> None:
        self.snapshot_id = snapshot_id
        self.term = term
        self.index = state.snapshot.index
        self.offset = 0
        self._data = _encode(state)
        self._chunk_bytes = chunk_bytes

    def chunk(self, sender: MemberId, to: MemberId) -> SnapshotChunk:
        end = self.offset + self._chunk_bytes
        data = self._data[self.offset : end]
        is_last = end >= len(self._data)
        return SnapshotChunk(sender, to, self.term, self.snapshot_id, self.offset, data, is_last)


class Receiving:
    """The follower's side of a snapshot transfer."""

    def __init__(self) -> None:
        self._snapshot_id = 0
        self._data = b""

    def take(
        self, chunk: SnapshotChunk, entries: tuple[Entry, ...]
    ) -> tuple[int, SnapshotOutcome] | SimState:
        """Store a chunk. Return the snapshot if it is complete, and otherwise the reply."""
        if chunk.offset == 0 and chunk.snapshot_id != self._snapshot_id:
            self._snapshot_id, self._data = chunk.snapshot_id, b""
        if chunk.snapshot_id != self._snapshot_id:
            return 0, SnapshotOutcome.REFUSED
        if chunk.offset == len(self._data):
            self._data += chunk.data
            if chunk.is_last:
                data, self._data, self._snapshot_id = self._data, b"", 0
                return _decode(data, entries)
        return len(self._data), SnapshotOutcome.MORE
