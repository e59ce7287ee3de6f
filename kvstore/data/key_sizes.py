"""Pages of keys with their sizes, for MEMORY SCAN.

Pages are in SCAN's order (``kvstore/data/table/scan_order.py``). That follows a hash, so the first
pages are a random sample. No block is read, and nothing counts as a hit or an access. A key that
has expired is included until it is deleted, as it still takes memory.

The caller holds the store lock while it takes a page, but need not while it iterates over it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.data.engine.collection import BlockCollection
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.value_types import (
    LONG_STRING,
    STREAM,
    Value,
    type_name_of,
    type_of,
    unpack,
)

PAGE_KEYS: Final = 500  # about 2 ms
# No value of this size fits into a key's record, so the table's indexes have all such keys.
LARGE_BYTES_MIN: Final = 32 * 1024


class KeySize(NamedTuple):
    """A key, and the memory that MEMORY USAGE gives for it."""

    key: bytes
    type: str
    size_bytes: int
    has_ttl: bool
    length: int | None  # the elements of a collection; None for a string

    def is_large(self, large_bytes: int) -> bool:
        """Whether the key takes at least ``large_bytes`` beside its name."""
        return self.size_bytes - len(self.key) >= large_bytes


def page_of_keys(keys: Keyspace, position: int) -> tuple[Iterator[KeySize], int]:
    """The keys from ``position`` on, and the position after them, 0 at the end."""
    names, position = keys.scan_page(position, PAGE_KEYS)
    return _sizes(keys, names), position


def page_of_large_keys(
    keys: Keyspace, position: int, large_bytes: int
) -> tuple[Iterator[KeySize], int]:
    """Like ``page_of_keys`` for the large keys, without visiting the small ones."""
    assert large_bytes >= LARGE_BYTES_MIN
    # Half, because a key's size includes an overhead.
    names, position = keys.external_page(position, PAGE_KEYS, large_bytes // 2)
    return (size for size in _sizes(keys, names) if size.is_large(large_bytes)), position


def _sizes(keys: Keyspace, names: Sequence[bytes]) -> Iterator[KeySize]:
    # In columns: a page of live tuples would set off the garbage collector.
    types, sizes, have_ttls = list[str](), list[int](), list[bool]()
    lengths: list[int | None] = []
    for row in map(keys.row, names):
        assert row is not None
        _, _, expiry, value = row
        types.append(type_name_of(value))
        sizes.append(keys.row_memory_usage(row))
        have_ttls.append(bool(expiry))
        lengths.append(_length(keys, value))
    return map(KeySize, names, types, sizes, have_ttls, lengths)


def _length(keys: Keyspace, value: Value) -> int | None:
    """A collection's elements, with expired fields that are not deleted yet. None for a string."""
    if isinstance(value, bytes) or (kind := type_of(value)) is LONG_STRING:
        return None
    # The first part has an element for each of the collection's, except for a stream's header.
    return len(BlockCollection(keys.blocks, unpack(value)[1 if kind is STREAM else 0]))
