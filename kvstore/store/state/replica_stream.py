"""The replication stream and backlog for Redis replicas.

Rule 1: the stream is derived from the log alone. So all nodes have the same bytes at the same
offsets, and a replica can resume at any node.

Rule 2: the stream's offset is saved with the state, so that a restarted node continues counting
correctly. The last bytes are saved too, for replicas that were slightly behind.

Rule 3: at each heartbeat (a PING in the stream), every node compares its stream's checksum with
that of the node that proposed the heartbeat. A node whose stream differs must not send it to
replicas.

``kvstore/node/feeds/psync/stream_writer.py`` writes the stream, and the threads that serve replicas read
it.
"""

import sys
import threading
from bisect import bisect_right
from typing import Final, NamedTuple
from zlib import crc32

# The cluster metadata key that holds the id of the replication stream for Redis replicas. It exists
# only while the stream does.
#
# To send a heartbeat, a node writes "id offset checksum" to this key. The two numbers describe that
# node's copy of the stream at the previous heartbeat. Every node then compares the numbers with
# those of its own copy, and appends a PING.
REPLICA_STREAM: Final = b"replica stream"

PING: Final = b"*1\r\n$4\r\nPING\r\n"
BLOCK_BYTES: Final = 64 * 1024
# BACKLOG_BYTES_MAX is the size of the backlog for replicas that reconnect. PENDING_BYTES_MAX is how
# far a connected replica may fall behind; it equals Redis' default output buffer limit for
# replicas.
BACKLOG_BYTES_MAX: Final = 64 * 1024 * 1024
PENDING_BYTES_MAX: Final = 256 * 1024 * 1024
SAVED_BYTES_MAX: Final = 1024 * 1024
# Under --max-memory, the backlog is capped at 1/16 of that limit, and the data kept for a lagging
# replica at 1/4.
_BACKLOG_SHARE: Final = 16
_PENDING_SHARE: Final = 4


class StreamOffsetChecksum(NamedTuple):
    """An offset in the stream, and the CRC-32 of all bytes before it."""

    offset: int = 0
    checksum: int = 0


class SavedStream(NamedTuple):
    """The replication stream for Redis replicas, in the form in which it is saved to disk."""

    stream_id: bytes
    end: StreamOffsetChecksum
    beat: StreamOffsetChecksum  # the offset and checksum just before the last heartbeat PING
    tail: bytes  # the newest bytes of the backlog, at most SAVED_BYTES_MAX


class ReplicaStream:
    """One replication stream, identified by its id, with a backlog of its newest bytes."""

    def __init__(self, stream_id: bytes) -> None:
        self.id = stream_id
        # Set if this node's copy of the replication stream differs from another node's copy, or if
        # a write could not be appended to it.
        self.is_invalid = False
        self.backlog_bytes_max = BACKLOG_BYTES_MAX  # more is kept while a replica is behind
        self._pending_bytes_max = PENDING_BYTES_MAX
        # Guards the fields below. It is never held during I/O.
        self._lock = threading.Lock()
        self._end = self._beat = StreamOffsetChecksum()
        # The backlog. New data collects in ``_open``, and is later joined into one item of
        # ``_blocks``. ``_starts`` has the replication offset at which each block begins.
        self._blocks: list[bytes] = []
        self._starts: list[int] = []
        self._open: list[bytes] = []
        self._open_start = 0
        self._saved_from_offset = 0  # ``save`` leaves out the backlog before this offset.
        # The next offset that each attached replica needs.
        self._replica_offsets: dict[object, int] = {}

    @classmethod
    def load(cls, saved: SavedStream) -> ReplicaStream:
        """Rebuild a replication stream from the result of ``save``."""
        stream = cls(saved.stream_id)
        stream._end, stream._beat = saved.end, saved.beat
        stream._open_start = saved.end.offset
        if saved.tail:
            stream._blocks = [saved.tail]
            stream._starts = [saved.end.offset - len(saved.tail)]
        return stream

    def save(self) -> SavedStream:
        """Return the replication offset, checksum and newest backlog bytes, for saving to disk."""
        with self._lock:
            start = max(self._end.offset - SAVED_BYTES_MAX, self._backlog_start_offset)
            tail = self._read(max(start, self._saved_from_offset), SAVED_BYTES_MAX)
            return SavedStream(self.id, self._end, self._beat, tail)

    def stop_saving_backlog(self) -> None:
        """Keep the present backlog out of later saves, because it may hold deleted values."""
        with self._lock:
            self._saved_from_offset = self._end.offset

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
        """The size of the backlog. A replica that is at most this far behind can resume."""
        with self._lock:
            return self._end.offset - self._backlog_start_offset

    @property
    def mark_before_last_heartbeat(self) -> StreamOffsetChecksum:
        """The replication offset and checksum just before the latest heartbeat PING was appended.

        The result is a new object after each heartbeat, so ``is not`` detects that one has
        happened.
        """
        return self._beat

    # ---- The thread that applies entries ----

    def append(self, data: bytes) -> None:
        """Append ``data``, which must consist of complete commands."""
        with self._lock:
            offset, checksum = self._end
            self._end = StreamOffsetChecksum(offset + len(data), crc32(data, checksum))
            self._open.append(data)
            if self._end.offset - self._open_start >= BLOCK_BYTES:
                self._close_block()

    def append_heartbeat(self, mark: StreamOffsetChecksum | None) -> None:
        """Append a PING to the replication stream, and verify this node's copy of the stream.

        ``mark`` is the offset and checksum that the proposing node's copy had at the previous PING.
        If this node's copy had different ones, ``is_invalid`` is set.
        """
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
        """Read from ``offset``. Returns b"" at the end, and None if the backlog lacks that offset."""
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
            parts.append(self._blocks[at][begin : begin + bytes_max])  # a block can be large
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
    """Return the replication stream after the key REPLICA_STREAM has been set to ``text``.

    - An empty text ends the stream, so the result is None.
    - "<id>" begins a new stream with that replication id.
    - "<id> <offset> <checksum>" appends a heartbeat PING. A node that has no stream ignores this:
      it can't join midway, because it does not know the current offset.
    """
    stream_id, *mark = text.split() or [b""]
    if mark and stream is not None:
        stream.append_heartbeat(StreamOffsetChecksum(*map(int, mark)))
    elif not mark:
        return ReplicaStream(stream_id) if stream_id else None
    return stream
