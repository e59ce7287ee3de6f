"""Snapshot transfers from one simulated server to another, in chunks."""

from __future__ import annotations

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

# CRC32 of what follows, three numbers, and the length of the membership.
_STATE_HEADER = struct.Struct(">IQQQI")


def _encode(state: SimState) -> bytes:
    """As the bytes that travel; the entries do not."""
    index, term, membership, membership_index = state.snapshot
    members = membership.encode()
    head = _STATE_HEADER.pack(0, index, term, membership_index, len(members))[4:]
    body = head + members + rows_of(state).encode()
    return struct.pack(">I", zlib.crc32(body)) + body


def size_bytes_of(state: SimState) -> int:
    """How much has to be sent for it."""
    return len(_encode(state))


def _decode(data: bytes, entries: tuple[Entry, ...]) -> SimState:
    """The inverse of ``_encode``. Raises ValueError for bytes that are not a whole state."""
    crc, index, term, membership_index, length = _STATE_HEADER.unpack_from(data)
    if zlib.crc32(data[4:]) != crc:
        raise ValueError("not a whole state")
    end = _STATE_HEADER.size + length
    members = Membership.decode(data[_STATE_HEADER.size : end])
    snapshot = Snapshot(index, term, members, membership_index)
    return SimState(snapshot, entries, StoredRows.decode(data[end:]))


class Sending:
    """A state on its way to one follower, as the leader's driver sees it."""

    def __init__(self, snapshot_id: int, term: int, state: SimState, chunk_bytes: int) -> None:
        self.snapshot_id = snapshot_id
        self.term = term
        self.index = state.snapshot.index
        self.offset = 0
        self._data = _encode(state)
        self._chunk_bytes = chunk_bytes

    def chunk(self, sender: MemberId, to: MemberId) -> SnapshotChunk:
        """The next piece that the follower lacks."""
        end = self.offset + self._chunk_bytes
        data = self._data[self.offset : end]
        is_last = end >= len(self._data)
        return SnapshotChunk(sender, to, self.term, self.snapshot_id, self.offset, data, is_last)


class Receiving:
    """A state on its way to this server, as its driver sees it."""

    def __init__(self) -> None:
        self._snapshot_id = 0
        self._data = b""

    def take(
        self, chunk: SnapshotChunk, entries: tuple[Entry, ...]
    ) -> tuple[int, SnapshotOutcome] | SimState:
        """The answer to a chunk, or the state if this completes it; ``entries`` have led to it."""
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
