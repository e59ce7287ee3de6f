"""The replication stream and backlog for Redis replicas.

Rule 1: the stream is derived from the log alone. So all nodes have the same bytes at the same
offsets, and a replica can resume at any of them.
Rule 2: its offset is saved with the state, so that a restarted node continues counting correctly.
The last bytes are saved too, for replicas that were slightly behind.
Rule 3: at each heartbeat the nodes compare their streams. One that differs must not be served.

``kvstore/feeds/psync/stream_writer.py`` writes it. Threads that serve replicas read it.
"""

from __future__ import annotations

import sys
import threading
from bisect import bisect_right
from typing import Final, NamedTuple
from zlib import crc32

# The system key that says whether there is a stream: its id and, from the first heartbeat on, the
# offset and checksum at the previous one.
REPLICA_STREAM: Final = b"replica stream"

PING: Final = b"*1\r\n$4\r\nPING\r\n"
BLOCK_BYTES: Final = 64 * 1024
# The backlog for replicas that reconnect, and the limit for attached ones. The second is Redis'.
BACKLOG_BYTES_MAX: Final = 64 * 1024 * 1024
PENDING_BYTES_MAX: Final = 256 * 1024 * 1024
SAVED_BYTES_MAX: Final = 1024 * 1024
# With a small --max-memory, this share of it at most.
_BACKLOG_SHARE: Final = 16
_PENDING_SHARE: Final = 4


class StreamOffsetChecksum(NamedTuple):
    """An offset in the stream, and the CRC-32 of all bytes before it."""

    offset: int = 0
    checksum: int = 0


class SavedStream(NamedTuple):
    """A stream as it is saved with the state."""

    stream_id: bytes
    end: StreamOffsetChecksum
    beat: StreamOffsetChecksum  # just before the last heartbeat
    tail: bytes  # the last bytes


class ReplicaStream:
    """One replication stream, identified by its id, with a backlog of its newest bytes."""

    def __init__(self, stream_id: bytes) -> None:
        self.id = stream_id
        self.is_invalid = False  # another node's stream has other bytes, or nobody could write it
        self.backlog_bytes_max = BACKLOG_BYTES_MAX  # if no replica is behind
        self._pending_bytes_max = PENDING_BYTES_MAX
        # Guards all that follows. Held for work in memory only.
        self._lock = threading.Lock()
        self._end = self._beat = StreamOffsetChecksum()
        # The closed blocks, the offset of each, and the data of the block that is still open.
        self._blocks: list[bytes] = []
        self._starts: list[int] = []
        self._open: list[bytes] = []
        self._open_start = 0
        # The next offset that each attached replica needs.
        self._replica_offsets: dict[object, int] = {}

    @classmethod
    def load(cls, saved: SavedStream) -> ReplicaStream:
        """The stream of a saved state."""
        stream = cls(saved.stream_id)
        stream._end, stream._beat = saved.end, saved.beat
        stream._open_start = saved.end.offset
        if saved.tail:
            stream._blocks = [saved.tail]
            stream._starts = [saved.end.offset - len(saved.tail)]
        return stream

    def save(self) -> SavedStream:
        """The stream's current position and tail, to be saved with the state."""
        with self._lock:
            start = max(self._end.offset - SAVED_BYTES_MAX, self._backlog_start_offset)
            return SavedStream(self.id, self._end, self._beat, self._read(start, SAVED_BYTES_MAX))

    def limit_memory(self, memory_bytes_max: int) -> None:
        """Shrink the backlog to fit this ``--max-memory``; 0: no limit."""
        limit = memory_bytes_max or sys.maxsize
        self.backlog_bytes_max = min(BACKLOG_BYTES_MAX, limit // _BACKLOG_SHARE)
        self._pending_bytes_max = min(PENDING_BYTES_MAX, limit // _PENDING_SHARE)

    @property
    def offset(self) -> int:
        """The total number of bytes ever appended."""
        return self._end.offset

    @property
    def backlog_bytes(self) -> int:
        """The size of the backlog: a replica that lacks no more than this can resume."""
        with self._lock:
            return self._end.offset - self._backlog_start_offset

    @property
    def mark_before_last_heartbeat(self) -> StreamOffsetChecksum:
        """The mark just before the last heartbeat. A new object for each heartbeat."""
        return self._beat

    # ---- The thread that applies entries ----

    def append(self, data: bytes) -> None:
        """Add whole commands."""
        with self._lock:
            offset, checksum = self._end
            self._end = StreamOffsetChecksum(offset + len(data), crc32(data, checksum))
            self._open.append(data)
            if self._end.offset - self._open_start >= BLOCK_BYTES:
                self._close_block()

    def append_heartbeat(self, mark: StreamOffsetChecksum | None) -> None:
        """Append a PING. ``mark`` is the proposing node's mark of the last one, to compare with."""
        self.is_invalid |= mark is not None and mark != self._beat
        self._beat = self._end
        self.append(PING)

    def _close_block(self) -> None:
        self._blocks.append(b"".join(self._open))
        self._starts.append(self._open_start)
        self._open, self._open_start = [], self._end.offset
        awaited = min(self._replica_offsets.values(), default=self._end.offset)
        least = max(
            min(awaited, self._end.offset - self.backlog_bytes_max),
            self._end.offset - self._pending_bytes_max,
        )
        while len(self._starts) > 1 and self._starts[1] <= least:
            del self._blocks[0], self._starts[0]

    # ---- Threads that serve replicas ----

    def set_replica_offset(self, replica: object, offset: int | None) -> None:
        """Retain the stream from ``offset`` on for ``replica``; None releases it."""
        with self._lock:
            if offset is None:
                self._replica_offsets.pop(replica, None)
            else:
                self._replica_offsets[replica] = offset

    def can_resume_at(self, offset: int) -> bool:
        """Whether the backlog covers ``offset``."""
        with self._lock:
            return self._backlog_start_offset <= offset <= self._end.offset

    def read(self, offset: int, bytes_max: int) -> bytes | None:
        """Read from ``offset``; b"" at the end, None if that has left the backlog."""
        with self._lock:
            if not self._backlog_start_offset <= offset <= self._end.offset:
                return None
            return self._read(offset, bytes_max)

    @property
    def _backlog_start_offset(self) -> int:
        return self._starts[0] if self._starts else self._open_start

    def _read(self, offset: int, bytes_max: int) -> bytes:
        parts: list[bytes] = []
        size_bytes = 0
        if offset < self._open_start:
            at = bisect_right(self._starts, offset) - 1
            begin = offset - self._starts[at]
            parts.append(self._blocks[at][begin : begin + bytes_max])  # a value may be long
            size_bytes = len(parts[0])
            for block in self._blocks[at + 1 :]:
                if size_bytes >= bytes_max:
                    break
                parts.append(block)
                size_bytes += len(block)
        if size_bytes < bytes_max and offset + size_bytes >= self._open_start:
            rest = b"".join(self._open)
            parts.append(rest[offset + size_bytes - self._open_start :])
        return b"".join(parts)[:bytes_max]


def updated_stream(stream: ReplicaStream | None, text: bytes) -> ReplicaStream | None:
    """The stream after its system key was set to ``text``: begun, ended, or with a heartbeat."""
    stream_id, *mark = text.split() or [b""]
    if mark and stream is not None:
        stream.append_heartbeat(StreamOffsetChecksum(*map(int, mark)))
    elif not mark:  # a heartbeat begins none: this node does not know the offset
        return ReplicaStream(stream_id) if stream_id else None
    return stream
