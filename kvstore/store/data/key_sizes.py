"""Lists keys with their sizes, one page at a time, for MEMORY SCAN.

Pages are in SCAN's order (``kvstore/store/data/table/scan_order.py``). That order follows a hash of the
key, so the first pages are a random sample. The content of large values is not read, and listing a
key counts neither as a keyspace hit nor as an access. A key that has expired is included until it
is deleted, as it still takes memory.

The caller holds the store lock to get a page, but may iterate over the page without the lock.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.store.data.engine.collection import BlockCollection
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import (
    LONG_STRING,
    STREAM,
    Value,
    type_name_of,
    type_of,
    unpack,
)

PAGE_KEYS: Final = 500  # a page takes about 2 ms
# The lowest size limit that ``page_of_large_keys`` accepts. The key table keeps separate indexes of
# values this large, so they can be found without scanning all keys.
LARGE_BYTES_MIN: Final = 32 * 1024


class KeySize(NamedTuple):
    """A key, and the memory that MEMORY USAGE gives for it."""

    key: bytes
    type: str
    size_bytes: int
    has_ttl: bool
    length: int | None  # the number of elements; None for a string

    def is_large(self, large_bytes: int) -> bool:
        """Return whether the key takes at least ``large_bytes``, not counting its name."""
        return self.size_bytes - len(self.key) >= large_bytes


def page_of_keys(keys: Keyspace, position: int) -> tuple[Iterator[KeySize], int]:
    """Return a page of key sizes from the cursor ``position``, and the next cursor (0: the end)."""
    names, position = keys.scan_page(position, PAGE_KEYS)
    return _sizes(keys, names), position


def page_of_large_keys(
    keys: Keyspace, position: int, large_bytes: int
) -> tuple[Iterator[KeySize], int]:
    """Like ``page_of_keys``, but find only the keys that take at least ``large_bytes``.

    This uses an index, and so does not have to visit the small keys.
    """
    assert large_bytes >= LARGE_BYTES_MIN
    # ``external_page`` selects strings by their length, but a key's size also includes overhead. So
    # a string somewhat shorter than ``large_bytes`` may qualify too. Fetch all strings of at least
    # half that length, and then filter by the exact size.
    names, position = keys.external_page(position, PAGE_KEYS, large_bytes // 2)
    return (size for size in _sizes(keys, names) if size.is_large(large_bytes)), position


def _sizes(keys: Keyspace, names: Sequence[bytes]) -> Iterator[KeySize]:
    # Collect one list per field, and build each ``KeySize`` only when the caller iterates. Creating
    # hundreds of tuples at once would trigger the garbage collector.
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
    """Return the number of elements in a collection, or None for a string.

    Hash fields that have expired are counted until they are purged.
    """
    if isinstance(value, bytes) or (kind := type_of(value)) is LONG_STRING:
        return None
    # The elements are the first item that ``unpack`` returns, except that a stream has a header
    # before them.
    return len(BlockCollection(keys.blocks, unpack(value)[1 if kind is STREAM else 0]))
