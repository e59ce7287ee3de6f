"""The value of a stream key, opened for a command.

A stream's key exists even without entries, because it must remember its last id. Its value has
three parts: a header, the entries (``kvstore/store/data/stream/entries.py``), and the groups
(``kvstore/store/data/stream/consumer_groups.py``). The header stores only what can't be derived from the
entries, so an ordinary XADD does not change it.
"""

import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.blocks import ELEMENT_MARK
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import STREAM
from kvstore.store.data.stream.entries import StreamEntries, StreamEntry
from kvstore.store.data.stream.ids import ID_MAX

_ID_BYTES: Final = 16
# The size of ``removed_count`` in the header. 64 bits are too few: XSETID and RESTORE can set that
# count near the limit of a 64-bit integer, and later deletions still increase it.
_COUNT_BYTES: Final = 16
# The header: a marker byte, the last id, the highest deleted id, and the count of removed entries.
# The marker (ELEMENT_MARK) keeps the header from being mistaken for a pointer to blocks.
_HEADER: Final = struct.Struct(f">c{_ID_BYTES}s{_ID_BYTES}s{_COUNT_BYTES}s")

NODE_ENTRIES: Final = 100  # the entries in one node of Redis' radix tree

_ENTRY_EVENTS: Final = frozenset(("xadd", "xdel", "xtrim"))


class Stream:
    """A stream that is opened for commands. Use ``open_stream`` to get the stream at a key."""

    def __init__(self, keys: Keyspace, key: bytes, parts: Sequence[bytes]) -> None:
        """Decode ``parts``: the stored (header, entries, groups), all empty for a new stream."""
        header, entries, groups = parts
        self.exists = bool(header)
        fixed = _HEADER.unpack_from(header) if header else (b"", b"", b"", b"")
        self.entries = StreamEntries(keys.blocks, entries, header[_HEADER.size :])
        # The last id ever assigned. In the header, 0 means "the id of the last entry", so that XADD
        # need not change the header.
        self.last_id = int.from_bytes(fixed[1]) or self.entries.last_id()
        self.last_deleted_id = int.from_bytes(fixed[2])  # the highest id that XDEL has removed
        # How many entries were deleted or trimmed.
        self.removed_count = int.from_bytes(fixed[3], signed=True)
        self.groups = BlockMap(keys.blocks, groups)
        self.context = keys.context
        self._keys, self._key = keys, key

    @property
    def now_ms(self) -> int:
        """The Unix time of the running command."""
        return self.context.now_ms + self.context.clock_offset_ms

    @property
    def parts(self) -> tuple[bytes, bytes, bytes]:
        """The stream's stored form: (header, entries, groups)."""
        entries = self.entries
        last_id = 0 if self.last_id == entries.last_id() else self.last_id
        header = _encode_header(last_id, self.last_deleted_id, self.removed_count, entries.layouts)
        return header, entries.part, self.groups.part

    def save(self, event: str) -> None:
        """Store the stream's changes."""
        # WATCH triggers when a key's version changes. As in Redis, consumer activity must not
        # trigger it, so the version changes only if entries were added or removed.
        keeps_version = event not in _ENTRY_EVENTS
        self.exists = True
        self._keys.update(self._key, STREAM, self.parts, event, keeps_version)

    def delete(self, entry_ids: Iterable[int]) -> list[int]:
        """Delete entries as XDEL does. Returns the ids of those that existed."""
        deleted = self.entries.discard(entry_ids)
        self.removed_count += len(deleted)
        self.last_deleted_id = max([self.last_deleted_id, *deleted])
        return deleted

    @property
    def added_count(self) -> int:
        """The number of entries that were ever added, including those removed since."""
        return self.removed_count + len(self.entries)

    @added_count.setter
    def added_count(self, count: int) -> None:
        self.removed_count = count - len(self.entries)

    @property
    def radix_node_count(self) -> int:
        """The number of radix tree nodes in which Redis would store the entries, for XINFO."""
        first = self.removed_count // NODE_ENTRIES
        return -(-self.added_count // NODE_ENTRIES) - first if len(self.entries) else 0

    def first(self) -> StreamEntry | None:
        return next(self.entries.between(0, ID_MAX), None)

    def last(self) -> StreamEntry | None:
        """Return the last entry, or None if the stream is empty."""
        return next(self.entries.between(0, ID_MAX, latest_first=True), None)


def open_stream(keys: Keyspace, key: bytes) -> Stream:
    """Return the stream at a key, with ``exists`` False if it is missing. Raises WrongTypeError."""
    return keys.open(key, STREAM, lambda keys, parts: Stream(keys, key, parts))


# Cached, because most commands save the same header again.
@lru_cache(maxsize=100)
def _encode_header(last_id: int, last_deleted_id: int, removed_count: int, layouts: bytes) -> bytes:
    ids = last_id.to_bytes(_ID_BYTES), last_deleted_id.to_bytes(_ID_BYTES)
    count = removed_count.to_bytes(_COUNT_BYTES, signed=True)
    return _HEADER.pack(ELEMENT_MARK, *ids, count) + layouts
