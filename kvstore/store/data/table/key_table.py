"""``KeyTable``: the in-memory hash table of one database's keys, and the indexes on them.

Each key maps to its *record*: its version, expiry and value, packed into one ``bytes`` object.

A dict grows by copying all its entries in one step, which would stall the node. So a large table is
split into SHARDS dicts, and the top bits of a key's CRC-32 select its shard. Unlike ``hash``, the
CRC is the same on all nodes, so it also serves as SCAN's order. A small table is one dict, which
keeps its keys in the order of their creation.

The table knows nothing of commands, of time, or of how large values are stored. Those are handled
by ``kvstore/store/data/engine/keyspace.py``. The caller holds the store lock.
"""

from array import array
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final
from zlib import crc32

from kvstore.store.data.table.expiry_index import ExpiryIndex
from kvstore.store.data.table.moved_objects import Originals, in_arenas, move_bytes
from kvstore.store.data.table.record_hashes import record_hash
from kvstore.store.data.table.records import (
    EMBEDDED_BYTES_MAX,
    EXPIRES,
    EXPIRING_HEADER_BYTES,
    HEADER_BYTES,
    SHARED,
    STRING,
    TEXT,
    live_string_bounds,
    pack_expiring_header,
    pack_header,
    unpack_expiring_header,
    unpack_header,
)
from kvstore.store.data.table.scan_order import POSITION_BITS, POSITIONS, ScanOrder
from kvstore.store.data.table.untracked import untrack

_SHARD_BITS: Final = 9
SHARDS: Final = 1 << _SHARD_BITS
SHARD_SHIFT: Final = POSITION_BITS - _SHARD_BITS
# A table with more keys than this is split into shards. At this size, the split takes 2 ms.
UNSHARDED_KEYS_MAX: Final = 8192
# Defragmentation moves keys, and then updates the indexes for this many keys at a time.
_MOVED_KEYS: Final = 100
# One step of the scan for large values (``external_page``) examines about this many keys, which
# takes 2 ms.
_PROBES_MAX: Final = 16_000

Row = tuple[bytes, int, int, bytes | str]  # key, version, expiry (0: none), value


class _NoLiveStringError(Exception):
    """Aborts ``live_strings`` at an expired key, a collection or a very long string."""


class KeyTable:
    """Maps each key to its version, expiry and value.

    No change takes time in proportion to the table's size.
    """

    def __init__(self) -> None:
        self.count = 0
        self.text_count = 0  # the number of keys that hold a collection or a very long string
        # The dicts that map each key to its encoded version, expiry and value. A small table has
        # one dict, and a large table has SHARDS of them.
        self.shards: list[dict[bytes, bytes]] = [{}]
        # ``shard_at[crc32(key) >> SHARD_SHIFT]`` is the dict that holds ``key``. In a small table
        # all items of this list are the same dict, so lookups need not check whether the table is
        # sharded.
        self.shard_at = self.shards * SHARDS
        # String values longer than EMBEDDED_BYTES_MAX, by shard number and key. They are kept as
        # objects of their own, so that a read can return one without copying it.
        self._shared: defaultdict[int, dict[bytes, bytes]] = defaultdict(lambda: untrack({}))
        self.expiries = ExpiryIndex()
        self._scan_order: ScanOrder | None = None  # exists only while SCAN is in use
        # ---- Maintained by the keyspace, which knows what is in a value ----
        # The hashes that have expiring fields, sorted by when their next field expires.
        self.field_expiries = ExpiryIndex()
        self.expiring_hashes_count = 0
        # This is a dict rather than a set, so that ``untrack`` can take it.
        self.keys_with_blocks: dict[bytes, None] = untrack({})

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self.shards)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and key in self.shard_at[crc32(key) >> SHARD_SHIFT]

    @property
    def is_sharded(self) -> bool:
        return len(self.shards) > 1

    # ---- Reads ----

    def row(self, key: bytes) -> Row | None:
        """Return (key, version, expiry, value), or None if there is no such key."""
        record = self.shard_at[crc32(key) >> SHARD_SHIFT].get(key)
        return None if record is None else self.decode(key, record)

    def stored(self, key: bytes) -> list[bytes]:
        """Return a key's data without decoding it: ``[record]``, or ``[]`` if the key is missing.

        The record is the key's encoded version, expiry and value. A long string is stored
        separately, and then the result is ``[record, string]``.
        """
        number = crc32(key) >> SHARD_SHIFT
        record = self.shard_at[number].get(key)
        if record is None:
            return []
        return [record] if record[0] < SHARED else [record, self._shared[number][key]]

    def rows(self) -> Iterator[Row]:
        return (self.decode(*item) for shard in self.shards for item in shard.items())

    def decode(self, key: bytes, record: bytes, shared: bytes = b"") -> Row:
        """Decode the bytes that a table stores for a key into (key, version, expiry, value).

        A long string is not part of ``record``, and is looked up in this table. If ``record`` comes
        from another table, pass its long string as ``shared``.
        """
        if record[0] & EXPIRES:
            kind, expiry, version = unpack_expiring_header(record)
            value = record[EXPIRING_HEADER_BYTES:]
        else:
            kind, version = unpack_header(record)
            expiry, value = 0, record[HEADER_BYTES:]
        if kind < TEXT:
            return key, version, expiry, value
        if kind < SHARED:
            return key, version, expiry, value.decode("latin-1")
        return key, version, expiry, shared or self._shared[crc32(key) >> SHARD_SHIFT][key]

    def expiry(self, key: bytes) -> int:
        """A key's expiry; 0 if it has none, or is missing."""
        record = self.shard_at[crc32(key) >> SHARD_SHIFT].get(key)
        return unpack_expiring_header(record)[1] if record and record[0] & EXPIRES else 0

    def versions(self, names: Iterable[bytes], *, only_expiring: bool) -> dict[bytes, int]:
        """Return the version of each of these keys that exists, and if required has an expiry."""
        shard_at = self.shard_at
        return {
            key: unpack_expiring_header(record)[2]
            if record[0] & EXPIRES
            else unpack_header(record)[1]
            for key in names
            if (record := shard_at[crc32(key) >> SHARD_SHIFT].get(key))
            and (not only_expiring or record[0] & EXPIRES)
        }

    def live_strings(
        self, names: Sequence[bytes], now_ms: int, unix_ms: int
    ) -> tuple[list[bytes | None], int] | None:
        """Return the string value of each key (None if missing), and the number of missing keys.

        Give up and return None if any key has expired, or holds a collection or a string so long
        that it is split into blocks.
        """
        low, high = live_string_bounds(now_ms, unix_ms) if self.expiries.count else (b"", b"")
        shard_at, missing = self.shard_at, list[bytes]()
        miss: Callable[[bytes], Any] = missing.append
        # Every pipelined GET gets here, so the common cases avoid calls of Python functions.
        try:
            found = [
                miss(name)
                if (record := shard_at[crc32(name) >> SHARD_SHIFT].get(name)) is None
                else record[HEADER_BYTES:]
                if not record[0]
                else record[EXPIRING_HEADER_BYTES:]
                if low <= record < high
                else self._live_shared_string(name, record, now_ms, unix_ms)
                for name in names
            ]
        except _NoLiveStringError:
            return None
        return found, len(missing)

    def _live_shared_string(self, key: bytes, record: bytes, now_ms: int, unix_ms: int) -> bytes:
        _, _, expiry, value = self.decode(key, record)
        if isinstance(value, str) or (expiry and -unix_ms <= expiry <= now_ms):
            raise _NoLiveStringError
        return value

    def scan_order(self) -> ScanOrder:
        if self._scan_order is None:
            self._scan_order = ScanOrder(self.shards)
        return self._scan_order

    def external_page(
        self, position: int, keys_max: int, string_bytes_min: int
    ) -> tuple[list[bytes], int]:
        """Like SCAN, but find only keys with large values. Return (keys, next cursor).

        A value is large if it is split into blocks, or is a string of at least ``string_bytes_min``
        bytes. Only separately stored strings are examined, so a string of up to EMBEDDED_BYTES_MAX
        bytes is never found. A page may be empty even if more keys follow.
        """
        found: list[bytes] = []
        # ``span`` is how many shard numbers one dict of keys covers. A large table has a dict for
        # each number, so ``span`` is 1. In a small table, one dict covers them all.
        span, probes = SHARDS // len(self.shards), 0
        # Each iteration examines one whole dict of keys. Stop when the page is half full: if the
        # next dict's matches did not all fit, the next call would have to examine that dict again.
        while position < POSITIONS and 2 * len(found) < keys_max and probes < _PROBES_MAX:
            first = (position >> SHARD_SHIFT) // span * span
            shard, end = self.shard_at[first], first + span << SHARD_SHIFT
            # This is fast if either dict is small, because ``&`` iterates over the smaller one.
            names = shard.keys() & self.keys_with_blocks.keys()
            probes += min(len(shard), len(self.keys_with_blocks))
            for strings in filter(None, map(self._shared.get, range(first, first + span))):
                names.update(key for key in strings if len(strings[key]) >= string_bytes_min)
                probes += len(strings)
            ahead = {key: at for key in names if (at := crc32(key)) >= position}
            if len(ahead) > (count := keys_max - len(found)):
                end = sorted(ahead.values())[count - 1] + 1
            found += (key for key, at in ahead.items() if at < end)
            position = end
        return found, position if position < POSITIONS else 0

    def random_key(self, below: Callable[[int], int]) -> bytes | None:
        """Return a random key of a random shard, or None if that shard is empty.

        ``below(n)`` returns a random integer in [0, n).
        """
        shard = self.shard_at[below(SHARDS)]
        return next(islice(shard, below(len(shard)), None)) if shard else None

    def copy(self, without: Iterable[bytes]) -> KeyTable:
        """Return a copy of the table without the keys in ``without``.

        The indexes are not copied, so the copy must not be changed.
        """
        copy = KeyTable()
        copy.count, copy.shards = self.count, [untrack(shard.copy()) for shard in self.shards]
        copy.shard_at = copy.shards * (SHARDS // len(self.shards))
        copy._shared.update(
            (number, untrack(values.copy())) for number, values in self._shared.items()
        )
        for key in without:
            del copy.shard_at[crc32(key) >> SHARD_SHIFT][key]
            copy.count -= 1
        return copy

    def parts(self) -> list[list[Any]]:
        """Return the table's internal containers, for ``LazyFree`` to free one at a time."""
        indexes = *self.expiries.parts(), *self.field_expiries.parts()
        return [[*self._shared.values()], *indexes, self.shards]

    # ---- Changes ----

    def put(self, key: bytes, version: int, expiry: int, value: bytes | str) -> Row | None:
        """Set a key. Return its former (key, version, expiry, value), or None if it is new."""
        number = crc32(key) >> SHARD_SHIFT
        shard = self.shard_at[number]
        old, old_expiry = None, 0
        if (record := shard.get(key)) is not None:
            old = self.decode(key, record)
            old_expiry = old[2]
            if record[0] >= TEXT:
                self._forget_value(key, record)
        if old_expiry != expiry:
            self.move_expiry(key, old_expiry, expiry)
        if not isinstance(value, bytes):
            kind, value = TEXT, value.encode("latin-1")
            self.text_count += 1
        elif len(value) > EMBEDDED_BYTES_MAX:
            self._shared[number][key] = value
            kind, value = SHARED, b""
        else:
            kind = STRING
        if expiry:
            shard[key] = pack_expiring_header(kind | EXPIRES, expiry, version) + value
        else:
            shard[key] = pack_header(kind, version) + value
        if old is None:
            self.count_new_key(key)
        return old

    def move_expiry(self, key: bytes, old_expiry: int, expiry: int) -> None:
        """Update the index for a key's new expiry; 0 is none. The caller then stores the record."""
        if old_expiry and expiry:
            self.expiries.move(old_expiry, expiry, key)
        elif old_expiry:
            self.expiries.remove(old_expiry, key)
        else:
            if len(self.shards) > 1:
                # To save memory, the dict and the expiry index should share one ``key`` object.
                # Assigning to an existing entry would keep the dict's old object, so delete the
                # entry first.
                self.shard_at[crc32(key) >> SHARD_SHIFT].pop(key, None)
            self.expiries.add(expiry, key)

    def put_names(self, names: Sequence[bytes]) -> None:
        """Add placeholder keys with empty values, several times as fast as ``put`` would.

        The script worker uses this when it has fetched key names without their values. None of the
        keys may exist yet.
        """
        self.count += len(names)
        if self.count > UNSHARDED_KEYS_MAX and len(self.shards) == 1:
            self._split()
        shard_at, record = self.shard_at, pack_header(STRING, 1)
        for key in names:
            shard_at[crc32(key) >> SHARD_SHIFT][key] = record
        self._scan_order = None

    def remove_name(self, key: bytes) -> None:
        """Remove a key from its shard alone, such as a placeholder that ``put_names`` added."""
        del self.shard_at[crc32(key) >> SHARD_SHIFT][key]
        self.count -= 1
        if self._scan_order is not None and not self._scan_order.touch(key, is_new=False):
            self._scan_order = None

    def count_new_key(self, key: bytes) -> None:
        """Update the key count and the SCAN cache after the caller has inserted a key itself."""
        self.count += 1
        if self._scan_order is not None and not self._scan_order.touch(key, is_new=True):
            self._scan_order = None
        if self.count > UNSHARDED_KEYS_MAX and len(self.shards) == 1:
            self._split()

    def count_new_keys(self, names: Sequence[bytes]) -> None:
        """Call ``count_new_key`` for each of these keys, or do its work faster."""
        # Only the SCAN cache needs to see each key. Without it, one call for the last key is enough
        # to split a table that has grown too large.
        counted_singly = names if self._scan_order is not None else names[-1:]
        self.count += len(names) - len(counted_singly)
        for key in counted_singly:
            self.count_new_key(key)

    def pop(self, key: bytes) -> Row:
        """Remove a key, which must exist, and return its (key, version, expiry, value)."""
        record = self.shard_at[crc32(key) >> SHARD_SHIFT][key]
        row = self.decode(key, record)
        if record[0] >= TEXT:
            self._forget_value(key, record)
        if row[2]:
            self.expiries.remove(row[2], key)
        self.remove_name(key)
        return row

    def _forget_value(self, key: bytes, record: bytes) -> None:
        if record[0] & TEXT:
            self.text_count -= 1
        elif record[0] & SHARED:
            del self._shared[crc32(key) >> SHARD_SHIFT][key]

    def _split(self) -> None:
        """Split the single dict of a small table into shards. ``shard_at`` is updated in place."""
        shards: list[dict[bytes, bytes]] = [untrack({}) for _ in range(SHARDS)]
        for key, record in self.shards[0].items():
            shards[crc32(key) >> SHARD_SHIFT][key] = record
        self.shard_at[:] = self.shards = shards
        self._scan_order = None

    def defragment_shard(self, number: int) -> Iterator[Originals]:
        """Copy the keys and values of one shard to new addresses, to defragment memory.

        The keys keep their order. This generator yields often, so that other work can run in
        between. It yields the objects that it has replaced, for the caller to free.
        """
        old, span = self.shards[number], SHARDS // len(self.shards)
        names = [*map(move_bytes, old)]
        new = untrack(dict(zip(names, map(move_bytes, old.values()), strict=True)))
        self.shard_at[number * span : (number + 1) * span] = [new] * span
        self.shards[number], self._scan_order = new, None
        yield (*in_arenas(old), *in_arenas(old.values()))
        del old, new
        for start in range(0, len(names), _MOVED_KEYS):
            self._move_indexed(names[start : start + _MOVED_KEYS])
            yield ()

    def _move_indexed(self, names: Sequence[bytes]) -> None:
        """Make the indexes of expiries and large values use these reallocated key names.

        Defragmentation calls this, because the indexes would otherwise keep the old name objects
        alive. A key's value is reallocated too, if it is a long string.
        """
        # Keep the old strings alive until the end. Otherwise each new string would be allocated in
        # the gap that the previous old string just left, and memory would stay fragmented.
        originals = []
        for key in names:
            number = crc32(key) >> SHARD_SHIFT
            if (record := self.shard_at[number].get(key)) is None:
                continue
            if record[0] & EXPIRES:
                self.expiries.replace_name(unpack_expiring_header(record)[1], key)
            if record[0] & SHARED:
                originals.append(self._shared[number].pop(key))
                self._shared[number][key] = move_bytes(originals[-1])
            elif key in self.keys_with_blocks:
                self.keys_with_blocks[key] = self.keys_with_blocks.pop(key)

    def load(
        self,
        rows: Iterable[Row],
        plain_texts: Container[str],
        on_text: Callable[[bytes, str], None],
    ) -> tuple[int, int]:
        """Fill an empty table. Return (sum of the keys' hashes, bytes of all keys and values).

        ``on_text(key, value)`` lets the caller index the ``str`` values, which are collections and
        very long strings. The call is skipped if the value's first two characters are in
        ``plain_texts``.

        Raises TypeError, ValueError or struct.error for a malformed row.
        """
        total = size_bytes = count = text_count = 0
        names, expiries, shard_at = list[bytes](), array("q"), self.shard_at
        # ``put`` is inlined, because the calls would slow down a node's start.
        for key, version, expiry, value in rows:
            size_bytes += len(key) + len(value)
            total += record_hash(key, value, version, expiry)
            if isinstance(value, str):
                if value[:2] not in plain_texts:
                    on_text(key, value)
                text_count += 1
                kind, data = TEXT, value.encode("latin-1")
            else:
                kind, data = STRING, value
                if len(value) > EMBEDDED_BYTES_MAX:
                    self._shared[crc32(key) >> SHARD_SHIFT][key] = value
                    kind, data = SHARED, b""
            if expiry:
                header = pack_expiring_header(kind | EXPIRES, expiry, version)
                names.append(key)
                expiries.append(expiry)
            else:
                header = pack_header(kind, version)
            shard_at[crc32(key) >> SHARD_SHIFT][key] = header + data
            if count == UNSHARDED_KEYS_MAX:
                self._split()
            count += 1
        self.count, self.text_count = sum(map(len, self.shards)), text_count
        if self.count != count:
            raise ValueError("a key has two rows")
        self.expiries.load(expiries, names)
        return total, size_bytes
