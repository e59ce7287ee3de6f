"""Receives large entries that a leader of protocol 4 to 6 sends in legacy chunks.

Such a leader sends the data first, identified by its digest. The append then only refers to it
(``AppendReference``). This version sends no legacy chunks (see ``raft/core/chunks.py``), but must
accept them during a rolling upgrade.

Rule 1: data is addressed by its digest, so a reference can't resolve to other bytes than the
leader's.
Rule 2: the follower answers each chunk with its count of contiguous bytes. The leader resumes from
there, whatever was lost.
Rule 3: the follower buffers the data in memory, up to a limit, and may evict it. Then it is sent
again.

No I/O. Guarded by the node's lock.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from hashlib import blake2b
from io import BytesIO
from typing import Final

from raft.core.messages import DIGEST_BYTES, LegacyChunk

# An old-version leader sends a large entry's data first, and the append for it afterwards. A
# follower buffers at most this much of such data. No leader has that much outstanding.
HELD_BYTES_MAX: Final = 256 * 1024 * 1024
# A follower drops the buffered chunks of a large entry if it hears nothing more about that entry
# for this long. The leader has then failed, or abandoned the write.
HELD_S_MAX: Final = 30.0
# An older leader sends a large entry's data in chunks, and then a short ``AppendReference`` that
# appends the entry. The chunks are kept for this long after the reference has arrived. If our reply
# is lost, the leader resends the reference but not the chunks.
HELD_AFTER_S: Final = 3.0


@dataclass(slots=True)
class _BufferedPayload:
    """The data of one large entry, partly or fully received."""

    size_bytes: int
    until_s: float
    buffer: BytesIO = field(default_factory=BytesIO)  # getvalue() returns the bytes without a copy
    # The hash of the data so far, updated with each chunk. Hashing all data at the end would block
    # the event loop for a tenth of a second.
    hash: blake2b = field(default_factory=lambda: blake2b(digest_size=DIGEST_BYTES))


class LegacyChunkBuffer:
    """Collects a large entry's data, which an old-version leader sends before the append itself."""

    def __init__(self, bytes_max: int = HELD_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        # The buffered data of each large entry, keyed by the data's hash. The dict is in LRU order:
        # an item moves to the end when it receives a chunk.
        self._held: dict[bytes, _BufferedPayload] = {}

    def add(self, chunk: LegacyChunk, now_s: float) -> int:
        """Buffer ``chunk`` if it is the next one. Returns the count of contiguous bytes buffered."""
        held = self._held.pop(chunk.digest, None) or _BufferedPayload(chunk.size_bytes, 0.0)
        if (chunk.offset, chunk.size_bytes) == (held.buffer.tell(), held.size_bytes):
            held.buffer.write(chunk.data)
            held.hash.update(chunk.data)
            if held.buffer.tell() == held.size_bytes and held.hash.digest() != chunk.digest:
                return 0
        held.until_s = now_s + HELD_S_MAX
        self._held[chunk.digest] = held
        while len(self._held) > 1 and self._held_bytes > self._bytes_max:
            del self._held[next(iter(self._held))]
        return held.buffer.tell()

    @property
    def _held_bytes(self) -> int:
        return sum(held.buffer.tell() for held in self._held.values())

    def get(self, digest: bytes, now_s: float) -> bytes | None:
        """The data with this digest; None if it is not complete."""
        held = self._held.get(digest)
        if held is None or held.buffer.tell() < held.size_bytes:
            return None
        held.until_s = now_s + HELD_AFTER_S
        return held.buffer.getvalue()

    def evict_expired(self, now_s: float) -> None:
        for digest in [d for d, held in self._held.items() if held.until_s < now_s]:
            del self._held[digest]
