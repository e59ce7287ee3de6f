"""``Keyspace``: keys with their values, versions and expiries. All changes of a key go here.

A ``Keyspace`` is one of Redis' numbered databases. The command functions, such as those of
``kvstore/store/data/basic_types/strings.py``, are built from its methods. The package's docstring
explains how values are stored.

Rule 1: a command that changes something gets the next *revision*, a number that only grows, also
within a transaction or script. Each key whose value or expiry it writes gets that number as its
*version*. A write that changes nothing leaves the revision, the versions and the state hash alone.
Two kinds of change keep the key's version: PFDEBUG, and changes to a stream that add or remove no
entry.

Rule 2: an expired key never comes back (guarantee G5 in the manual). While a log entry is applied,
the time is the entry's timestamp, which is the same on every node and never goes back. An expired
key is deleted as soon as a command in the log meets it.

A read can't rely on its node's clock, because the next primary's clock may be behind. So a read may
treat a key as missing only if the key had expired by the last log entry's timestamp. Suppose that a
key expires at 10:05, the last log entry is from 10:04, and a read comes at 10:06. The read raises
``ExpiredKeysError``. The server then appends the current time to the log and reads again, and only
now is the key missing.

Rule 3: TTLs and all other times are in milliseconds of *cluster time*, which does not jump when a
system clock is set (``raft/apply/cluster_clock.py``). Only an expiry given in Unix time stays in
Unix time (docs/adr/0009). So correcting the members' clocks changes how soon such a key expires,
but does not affect a key with a TTL.

Rule 4: a write costs in proportion to what it changes. A large value is split into blocks, and its
key holds only a pointer to them. So EXPIRE touches no block, and LPUSH only one. FLUSHDB and SWAPDB
replace the ``KeyTable`` (``kvstore/store/data/table/``) as a whole.

Rule 5: only ``_write_row``, ``_write_string`` and ``_write_record`` change a key, and they keep the
hash, the memory count, the indexes and the dirty rows in step. The exceptions are the loop in
``put_all``, and the methods that fill a keyspace from saved or copied rows.

The caller holds the store lock.
"""

import itertools
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, MutableSequence, Sequence
from copy import copy
from heapq import merge
from itertools import islice
from string import ascii_letters
from typing import Final
from zlib import crc32

from kvstore.protocol.arguments import Expiry
from kvstore.store.data.engine.block_constants import STRING_BYTES_MAX
from kvstore.store.data.engine.blocks import ELEMENT_MARK, Blocks, is_pointer
from kvstore.store.data.engine.creation_log import CreationLog, fingerprint
from kvstore.store.data.engine.databases import Databases, table_number
from kvstore.store.data.engine.dirty_rows import (
    ROW_BYTES,
    DirtyTracker,
    KeyRow,
    ModifiedKeys,
    Table,
    TableFlush,
)
from kvstore.store.data.engine.execution_context import ExecutionContext, ExpiryTime, KeyspaceEvent
from kvstore.store.data.engine.expiring_fields import ExpiringFields, next_field_expiries
from kvstore.store.data.engine.key_sampler import KeySampler
from kvstore.store.data.engine.local_key_state import WatchedKeys
from kvstore.store.data.engine.memory_constants import (
    KEY_OVERHEADS,
    LEGACY_KEY_OVERHEADS,
    SMALL_KEPT_BYTES_MAX,
    SMALL_TEMPORARY_BYTES_MAX,
)
from kvstore.store.data.engine.memory_guard import build_bytes
from kvstore.store.data.engine.open_keys import MISSING, OPEN_KEYS_MAX, OpenKey
from kvstore.store.data.engine.value_types import (
    EXPIRING_HASH,
    LONG_STRING,
    Value,
    ValueType,
    WrongTypeError,
    pack,
    type_of,
    unpack,
    unpack_bytes,
)
from kvstore.store.data.table.expiry_index import ExpiryIndex
from kvstore.store.data.table.key_table import SHARD_SHIFT, KeyTable
from kvstore.store.data.table.moved_objects import Originals
from kvstore.store.data.table.record_hashes import (
    RecordHash,
    legacy_record_hash,
    record_hash,
    text_hash_change,
)
from kvstore.store.data.table.records import (
    EMBEDDED_BYTES_MAX,
    EXPIRES,
    EXPIRING_HEADER_BYTES,
    HEADER_BYTES,
    SHARED,
    STRING,
    TEXT,
    pack_expiring_header,
    pack_header,
    unpack_expiring_header,
    unpack_header,
)
from kvstore.version import EXACT_WATCH_LEVEL

_FEW_KEYS_MAX: Final = 12  # up to this many keys, a ``get`` for each is as fast as a bulk lookup
# The expiry that is stored and hashed for a key that never expires. A real expiry is never 0,
# because a key with an expiry in the past is not stored.
_NO_EXPIRY: Final = 0

# The most bytes of key names in one PURGE, the log entry that deletes expired keys. The limit keeps
# that entry small enough to replicate. A longer key gets a PURGE of its own, which can be
# replicated just as the write that created the key was.
EXPIRED_KEYS_BYTES_MAX: Final = 1024 * 1024

_VERSION_BITS: Final = 64
_TTL_SAMPLES: Final = 50
_EXPIRING: Final = EXPIRING_HASH.letter
_INLINE_MARK: Final = ELEMENT_MARK.decode("latin-1")
# A small list, set or hash without expiring fields begins with one of these two-character prefixes.
# Loading uses them to recognize such values quickly, because they need no entry in the indexes of
# large values and of field expiries.
_UNINDEXED_TEXTS: Final = frozenset(
    each + _INLINE_MARK for each in ascii_letters if each != _EXPIRING
)
_ALL_FIELDS: Final = 2**62  # makes ``purge_fields`` remove all expired fields

# FLUSHDB frees up to this many large values one by one, which takes up to 5 ms. With more, it
# discards the whole block storage, unless another database has large values there too. Discarding
# the storage is faster, but a running save then keeps all the blocks in memory until it ends.
_DROPPED_VALUES_MAX: Final = 1000

# Each step of defragmentation reallocates this many chunks of an ``ExpiryIndex``.
_MOVED_CHUNKS: Final = 50

# The offset of a collection's data in its key's record, if the key has no expiry. The data follows
# the header and a one-byte type tag.
_PARTS_AT: Final = HEADER_BYTES + 1
# A record sorts before this one if it holds a short string, or is MISSING.
_FIRST_TEXT: Final = bytes((TEXT,))

_NO_BLOCKS: Final = 2**62  # a limit that no string reaches, so that none is split into blocks

# An expiry that has passed, as (time, key, stored expiry). A stored expiry may be in Unix time or
# in cluster time. The first item is always in cluster time, so that the tuples can be sorted.
_Due = tuple[int, bytes, ExpiryTime]


class Keyspace:
    """One database: its keys and values, as the running command sees them."""

    def __init__(
        self, context: ExecutionContext, number: int, databases: Databases[Keyspace], blocks: Blocks
    ) -> None:
        self.context = context
        self.number = number
        self.databases = databases  # all databases, for commands such as MOVE and FLUSHALL
        self.popped = databases.popped  # the keys to which a blocking pop may still be undone
        # The store for the blocks into which large values are split. All databases share it.
        # Invariant: every block in it belongs to the value of some key.
        self.blocks = blocks
        # The sum of the hashes of this database's keys, which does not depend on their order. It is
        # part of the state hash, which nodes compare to detect diverged data.
        self.hash = 0
        self.memory_bytes = 0  # an estimate for all keys, without the blocks of large values
        # The fixed number of bytes that ``memory_bytes`` counts for each key and each expiry.
        self.overheads = LEGACY_KEY_OVERHEADS
        self._record_hash: RecordHash = legacy_record_hash
        self.dirty: DirtyTracker[bytes] = DirtyTracker(Table.KEY, number)
        self.dirty.table_number = table_number(number)
        self._inline_bytes_max = _NO_BLOCKS
        self._table = KeyTable()
        # The samplers that draw eviction candidates, from all keys and from those with an expiry.
        # Each is created when it is first needed.
        self._all_keys_sampler: KeySampler | None = None
        self._expiring_sampler: KeySampler | None = None
        self._sampled_s = 0  # when ``_all_keys_sampler`` was created
        # The clients that WATCH each key. ``attach_local_state`` sets this.
        self.watches: dict[bytes, set[WatchedKeys]] = {}
        # The store's log of new keys. It is None below EXACT_WATCH_LEVEL, for system keys, and in
        # copies of a database.
        self._creations: CreationLog | None = None
        # A write appends the ``fingerprint`` of each new key here. Frequent writes inline that
        # function. Without a log, this queue discards what it gets.
        self._created: MutableSequence[int] = deque(maxlen=0)

    def __len__(self) -> int:
        return self._table.count

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._table)

    def __contains__(self, key: bytes) -> bool:
        """Whether a key is stored, even if it has expired."""
        return key in self._table.shard_at[crc32(key) >> SHARD_SHIFT]

    def sampler(self, *, only_expiring: bool) -> KeySampler:
        """Return the sampler that draws eviction candidates, from all keys or those with an expiry."""
        if only_expiring:
            if self._expiring_sampler is None:
                self._expiring_sampler = KeySampler(self._table, only_expiring=True)
            return self._expiring_sampler
        # This sampler draws from a list of keys, so renew it every second. Of an old list, as from
        # before the limit was raised, only the keys in use may be left.
        now_s = self.context.now_ms // 1000
        if self._all_keys_sampler is None or self._sampled_s != now_s:
            self._all_keys_sampler = KeySampler(self._table, only_expiring=False)
            self._sampled_s = now_s
        return self._all_keys_sampler

    @property
    def expiring_count(self) -> int:
        """The number of keys with an expiry."""
        return self._table.expiries.count

    @property
    def expiring_hashes_count(self) -> int:
        """The number of hashes with fields that expire."""
        return self._table.expiring_hashes_count

    def expiring_memory_usages(self) -> Iterator[int]:
        """Yield the ``memory_usage`` of each key with an expiry."""
        return map(self.memory_usage, self._table.expiries)

    def mean_ttl_ms(self, now_ms: int) -> int:
        """Estimate the mean TTL of the keys that have one. Any thread may call this without a lock."""
        sample = self._table.expiries.sample_expiries(_TTL_SAMPLES)
        ends_ms = [self.context.to_cluster_ms(ExpiryTime(each)) for each in sample]
        return max(0, sum(ends_ms) // len(ends_ms) - now_ms) if ends_ms else 0

    def memory_usage(self, key: bytes) -> int:
        """The memory that a key and its value take."""
        return self.row_memory_usage(self._stored_row(key))

    def row_memory_usage(self, row: KeyRow) -> int:
        """Return the memory that a key and its value take, including a large value's blocks."""
        key, _, expiry, value = row
        size_bytes = self._row_bytes(key, expiry, value)
        if isinstance(value, str):
            size_bytes += sum(map(self.blocks.size_bytes, unpack(value)))
        return size_bytes

    def _row_bytes(self, key: bytes, expiry: int, value: Value) -> int:
        """Return what one key adds to ``memory_bytes``.

        A large value's data is stored and counted separately, so only the pointer to it counts
        here.
        """
        overheads = self.overheads
        size_bytes = overheads.key_bytes + len(key) + len(value)
        if expiry:
            size_bytes += overheads.expiry_bytes
        if type(value) is str:
            size_bytes += overheads.text_bytes
            if value[0] == _EXPIRING:
                size_bytes += overheads.expiry_bytes
        return size_bytes

    def stored_bytes(self, key: bytes) -> int:
        """Return a key's memory, or 0 if the key is missing.

        A large value's data is stored and counted separately, so only the pointer to it counts
        here.
        """
        row = self._table.row(key)
        return 0 if row is None else self._row_bytes(key, row[2], row[3])

    @property
    def rows_bytes(self) -> int:
        """An estimate of the disk space of all keys, without the blocks of large values."""
        return self.memory_bytes - self._overhead_bytes() + ROW_BYTES * len(self)

    def _overhead_bytes(self) -> int:
        """Return how much of ``memory_bytes`` is per-key overhead, rather than names and values."""
        table, (key_bytes, text_bytes, expiry_bytes) = self._table, self.overheads
        expiries = table.expiries.count + table.expiring_hashes_count
        return table.count * key_bytes + table.text_count * text_bytes + expiries * expiry_bytes

    def enable_compact_overheads(self) -> None:
        """Switch ``memory_bytes`` to the lower estimate of the memory overhead per key.

        A log below level 9 was applied with a higher estimate, and its replay must count alike. So
        this is called only when the store reaches COMPACT_KEYS_LEVEL.
        """
        before_bytes = self._overhead_bytes()
        self.overheads = KEY_OVERHEADS
        self.memory_bytes += self._overhead_bytes() - before_bytes
        self.dirty.clean_bytes += self._overhead_bytes() - before_bytes

    @property
    def data_bytes(self) -> int:
        """The memory of the keys and values in all databases. It is the same on every node."""
        size_bytes = self.blocks.memory_bytes
        for keys in self.databases:  # faster than ``sum``, which each transaction would pay for
            size_bytes += keys.memory_bytes
        return size_bytes

    def require_memory(self, kept_bytes: int, temporary_bytes: int = 0) -> None:
        """Raise OutOfMemoryError unless the running write has room for this much memory.

        ``kept_bytes`` stay in the store, and ``temporary_bytes`` are needed only while the command
        runs. A command must call this before it changes anything.
        """
        if kept_bytes > SMALL_KEPT_BYTES_MAX or temporary_bytes > SMALL_TEMPORARY_BYTES_MAX:
            self.blocks.memory_guard.require(
                self.data_bytes, kept_bytes, temporary_bytes, self.context.now_ms
            )

    def require_collection(self, count: int, size_bytes: int) -> None:
        """Raise OutOfMemoryError unless there is room to build a collection of this size."""
        self.require_memory(size_bytes, build_bytes(count, size_bytes))

    # ---- What commands see ----

    def get(self, key: bytes) -> Value | None:
        """Return a key's value, or None if the key is missing or has expired.

        The value is in its stored form. Use ``kvstore/store/data/engine/block_strings.py`` to read a
        string that may be in blocks, and ``parts`` or ``open`` to read a collection.
        """
        # This repeats the code of ``KeyTable.decode`` to save a call, because every command gets
        # here.
        record = self._table.shard_at[crc32(key) >> SHARD_SHIFT].get(key)
        if record is None:
            return None
        if (kind := record[0]) == STRING:
            return record[HEADER_BYTES:]
        if kind == TEXT:
            value: Value = record[HEADER_BYTES:].decode("latin-1")
        elif (
            kind & EXPIRES
            and (expiry := unpack_expiring_header(record)[1]) <= self.context.now_ms
            and self.context.check_expired(expiry)
        ):
            if self.context.if_expired == "delete":
                self.dirty.record_expired(key)
                self.delete(key, "expired")
            return None
        elif kind < TEXT:
            return record[EXPIRING_HEADER_BYTES:]
        elif kind < SHARED:
            value = record[EXPIRING_HEADER_BYTES:].decode("latin-1")
        else:
            return self._table.decode(key, record)[3]
        if value[0] == _EXPIRING and self._all_fields_expired(value):
            if self.context.if_expired == "delete":
                self.dirty.record_expired(key)
                self.notify("hexpired", key)
                self.delete(key)
            return None
        return value

    def exists(self, key: bytes) -> bool:
        """Return whether a key exists and has not expired.

        The subclass in the script worker overrides this, to answer without fetching the value from
        the server.
        """
        return self.get(key) is not None

    def get_all(self, names: Sequence[bytes]) -> Sequence[Value | None]:
        """Return ``get`` of each name. A name that occurs several times is looked up only once."""
        distinct = [*dict.fromkeys(names)]
        context, found = self.context, None
        if len(distinct) > _FEW_KEYS_MAX and not self.blocks.is_partial:
            found = self._table.live_strings(distinct, context.now_ms, context.unix_ms)
        values = [*map(self.get, distinct)] if found is None else found[0]
        if len(distinct) == len(names):
            return values
        return [*map(dict(zip(distinct, values, strict=True)).__getitem__, names)]

    def get_strings(self, names: Sequence[bytes], now_ms: int) -> Sequence[bytes | None] | None:
        """Return GET's reply for each key, as a fast path for pipelines.

        Return None if any key has expired, is not a string, or is so long that it is split into
        blocks. The caller must then run each GET normally.
        """
        context = self.context
        found = self._table.live_strings(names, now_ms, now_ms + context.clock_offset_ms)
        if found is None:
            return None
        values, misses = found
        context.local.misses += misses
        context.local.hits += len(values) - misses
        return values

    def _all_fields_expired(self, value: Value) -> bool:
        """Return whether a value is a hash whose fields have all expired.

        Raises ExpiredKeysError, as ``ExpiringFields.has_live_fields`` does.
        """
        return (
            type(value) is str
            and value[0] == _EXPIRING
            and not self._fields(value).has_live_fields()
        )

    def _fields(self, value: str) -> ExpiringFields:
        return ExpiringFields(self.blocks, self.context, *unpack(value))

    def parts(self, key: bytes, kind: ValueType) -> Sequence[bytes]:
        """Return the stored form of a key's collection, as one byte string for each of its *parts*.

        A list has one part, for example, and a sorted set has two: its members by name and by
        score. A part holds either the elements themselves or a pointer to their blocks. For a
        missing key all parts are empty. A hash has one part, or four if it has expiring fields
        (``kvstore/store/data/engine/expiring_fields.py``). Raises WrongTypeError.
        """
        value = self.get(key)
        if value is None:
            return kind.empty
        if type(value) is str and (value[0] == kind.letter or type_of(value).name == kind.name):
            return unpack(value)
        raise WrongTypeError

    def open[CollectionT](
        self, key: bytes, kind: ValueType, make: Callable[[Keyspace, Sequence[bytes]], CollectionT]
    ) -> CollectionT:
        """Return a key's collection, such as a list, as an object that a command can work on.

        ``make`` builds the object from the stored value. Raises WrongTypeError.

        The object is cached for later commands. But a command may change the object, and then fail
        before it calls ``update``. To detect that, this method compares the object's attribute
        ``part`` or ``parts`` with the stored value. So the object must keep that attribute up to
        date.
        """
        open_keys = self.blocks.open_keys
        found = open_keys.get(key)
        if (
            found is not None
            and found.keyspace is self
            and found.kind is kind
            and self._table.shard_at[found.shard_number].get(key, MISSING) is found.record
            and not (found.expiry and self.context.has_passed(found.expiry))
            and found.parts
            == (found.collection.parts if kind.parts > 1 else (found.collection.part,))
        ):
            collection: CollectionT = found.collection
            return collection
        number = crc32(key) >> SHARD_SHIFT
        record = self._table.shard_at[number].get(key, MISSING)
        parts: Sequence[bytes]
        if record and record[0] == TEXT and record[HEADER_BYTES] == kind.code:
            parts = (
                unpack_bytes(kind, record, _PARTS_AT) if kind.parts > 1 else (record[_PARTS_AT:],)
            )
        elif not (record or self.blocks.is_partial):
            parts = kind.empty
        else:
            # ``self.parts`` may delete an expired key, or fetch the key from the server in the
            # script worker. So look up ``record`` again afterwards.
            parts = self.parts(key, kind)
            record = self._table.shard_at[number].get(key, MISSING)
            if record and (parts is kind.empty or len(parts) != kind.parts):
                # The key has expired but is still stored, or it is a hash with expiring fields.
                # Either way its visible content depends on the time, so do not cache the
                # collection.
                return make(self, parts)
        collection = make(self, parts)
        if len(key) <= self.blocks.open_name_bytes_max:
            if len(open_keys) >= OPEN_KEYS_MAX:
                open_keys.clear()
            open_keys[key] = OpenKey(self, number, record, kind, parts, collection)
        return collection

    def _stored_row(self, key: bytes) -> KeyRow:
        row = self._table.row(key)
        if row is None:
            raise KeyError(key)
        return row

    def version(self, key: bytes) -> int:
        """Return a key's version. The key must exist."""
        return self._stored_row(key)[1]

    def watched_version(self, key: bytes) -> int:
        """Return the number by which WATCH knows a key's value, or 0 if the key is missing.

        This is the key's version. But a hash keeps its version from the expiry of a field until
        the field is purged, so the count of such fields is added in the bits above.
        """
        if (value := self.get(key)) is None:
            return 0
        if self.context.level >= EXACT_WATCH_LEVEL and type(value) is str and value[0] == _EXPIRING:
            return self._fields(value).count_expired() << _VERSION_BITS | self.version(key)
        return self.version(key)

    def versions(self, names: Iterable[bytes], *, only_expiring: bool) -> dict[bytes, int]:
        return self._table.versions(names, only_expiring=only_expiring)

    def expiry_of(self, key: bytes) -> ExpiryTime | None:
        """Return a key's expiry in milliseconds, or None if it has none.

        A positive number is a time on the cluster's own clock. A negative number is a negated Unix
        time.
        """
        expiry = self._table.expiries.count and self._table.expiry(key)
        return ExpiryTime(expiry) if expiry else None

    def expiry_ms(self, key: bytes) -> int | None:
        """Return a key's expiry on the same clock as ``context.now_ms``, or None if it has none."""
        expiry = self._table.expiry(key)
        return self.context.to_cluster_ms(ExpiryTime(expiry)) if expiry else None

    def is_alive(self, key: bytes) -> bool:
        """Whether a key is there and has not expired. Unlike ``get``, this never deletes it."""
        table = self._table
        record = table.shard_at[crc32(key) >> SHARD_SHIFT].get(key)
        if record is None:
            return False
        if record[0] & EXPIRES and self.context.has_passed(unpack_expiring_header(record)[1]):
            return False
        return not (
            table.expiring_hashes_count and self._all_fields_expired(table.decode(key, record)[3])
        )

    def count_lookups(self, *names: bytes) -> None:
        """Count a keyspace hit or miss for each key."""
        local, shard_at = self.context.local, self._table.shard_at
        for key in names:
            record = shard_at[crc32(key) >> SHARD_SHIFT].get(key)
            may_expire = record and (record[0] & EXPIRES or self._table.expiring_hashes_count)
            if self.is_alive(key) if may_expire else record:
                local.hits += 1
            else:
                local.misses += 1

    def peek(self, key: bytes) -> Value:
        """Return the value of a stored key, without checking whether it has expired."""
        return self._stored_row(key)[3]

    def scan_page(self, position: int, keys_min: int) -> tuple[list[bytes], int]:
        """Return a page of keys for SCAN, and the next cursor. See ``ScanOrder.page``.

        Never call ``get`` on these keys, or the nodes could diverge. Each node returns different
        keys here, and ``get`` deletes an expired key when it runs as part of a log entry.
        """
        return self._table.scan_order().page(position, keys_min)

    def external_page(
        self, position: int, keys_max: int, string_bytes_min: int
    ) -> tuple[list[bytes], int]:
        """Like ``scan_page``, but find only keys with large values (``KeyTable.external_page``).

        The keys on a page differ between nodes. So never call ``get`` on them: it may delete an
        expired key, and the nodes would diverge.
        """
        return self._table.external_page(position, keys_max, string_bytes_min)

    def random_key(self, below: Callable[[int], int]) -> bytes | None:
        """Return a random stored key, or None if the attempt hit an empty shard of the key table.

        Never call ``get`` on the key. That may delete it if it has expired, and since each node
        picks a different key, the nodes would diverge.
        """
        return self._table.random_key(below)

    def snapshot(self, names: Iterable[bytes]) -> Keyspace:
        """Return a snapshot of these keys, which can be read while others change the store.

        The snapshot's clock is frozen at the timestamp of the last log entry. This node's own clock
        would be unsafe: a hash field could look expired, and then reappear under a new primary with
        a slower clock.
        """
        table, parts = KeyTable(), list[bytes]()
        for name in names:
            if (value := self.get(name)) is not None:
                table.put(name, self.version(name), _NO_EXPIRY, value)
                if isinstance(value, str):
                    parts += unpack(value)
        return self._make_snapshot(table, self.blocks.snapshot(parts))

    def snapshot_all(self) -> Keyspace:
        """Like ``snapshot``, but for all keys. This takes about 20 ms per million keys."""
        gone = [key for key in self.expiry_candidates() if self.get(key) is None]
        return self._make_snapshot(self._table.copy(without=gone), self.blocks.snapshot_all())

    def _make_snapshot(self, table: KeyTable, blocks: Blocks) -> Keyspace:
        context = copy(self.context)
        context.now_ms = context.log_timestamp_ms
        keys = Keyspace(context, self.number, self.databases, blocks)
        keys._table, keys.overheads = table, self.overheads
        return keys

    def expiry_candidates(self) -> set[bytes]:
        """Return the keys that have expired or have an expired field.

        They come from the expiry indexes, so this does not scan the database.
        """
        return {key for _, key, _ in self._due(self.context.now_ms)}

    def may_have_expired_keys(self) -> bool:
        """Return whether a command must check each key for expiry. On a partial copy, it must."""
        return self.blocks.is_partial or any(self._due(self.context.now_ms))

    def resolve_expiry(self, expiry: Expiry) -> ExpiryTime:
        """Convert a command's TTL or Unix time to an expiry; it may have passed already."""
        context = self.context
        if not expiry.is_absolute and expiry.ms > 0:  # the common case
            return context.now_ms + expiry.ms  # type: ignore[return-value]  # saves a call
        if expiry.is_absolute and context.supports_unix_expiry:
            return ExpiryTime(-max(1, expiry.ms))
        deadline_ms = expiry.deadline_ms(context.now_ms, context.clock_offset_ms)
        return ExpiryTime(max(0, deadline_ms))

    def report_expired(self, keys: Iterable[bytes], *, needs_values: bool = True) -> None:
        """In a read, raise ExpiredKeysError if one of ``keys`` expired since the last log entry.

        ``needs_values`` matters only in the script worker. Its override of this method prefetches
        the keys from the server, with or without their values.
        """
        table = self._table
        if self.context.if_expired == "report" and (
            table.expiries.count or table.expiring_hashes_count
        ):
            keys = [*keys]
            if len(keys) <= _FEW_KEYS_MAX or self.may_have_expired_keys():
                for key in keys:
                    self.get(key)

    # ---- What commands change ----

    def put(
        self,
        key: bytes,
        value: Value,
        expires_at: ExpiryTime | None = None,
        event: str = "set",
        keeps_blocks: bool = False,
        keeps_version: bool = False,
    ) -> None:
        """Set a key. If the expiry has passed already, delete the key instead.

        A large value's data is stored apart from its key, in *blocks*. The old value's blocks are
        deleted, unless ``keeps_blocks`` says that the new value still uses them.

        With ``keeps_version``, an existing key keeps its version, and WATCH does not notice the
        change.
        """
        context = self.context
        if keeps_version and key in self:
            version = self.version(key)
        else:
            version = context.next_revision
            if key in self.watches:
                self._touch_watches((key,))
        if (
            expires_at is not None
            and expires_at <= context.now_ms
            and context.has_passed(expires_at)
        ):
            self._put_expired(key, event)
            return
        expiry = expires_at or _NO_EXPIRY
        if type(value) is bytes and len(value) > self._inline_bytes_max:
            value = pack(LONG_STRING, (self.blocks.new_string(value),))
        shard = self._table.shard_at[crc32(key) >> SHARD_SHIFT]
        old = shard.get(key, MISSING)
        # The old value may have expired, although it was still stored. The write is then a creation.
        if old < _FIRST_TEXT and type(value) is bytes and len(value) <= EMBEDDED_BYTES_MAX:
            old_expiry = self._write_string(key, shard, old, value, version, expiry)
            has_expired = False
        else:
            row = self._write_row(key, value, version, expiry, keeps_blocks)
            _, _, old_expiry, old_value = row or (key, 0, _NO_EXPIRY, None)
            field_expiries = next_field_expiries(old_value)
            has_expired = bool(field_expiries) and any(map(context.has_passed, field_expiries))
        if not old_expiry:
            if expiry:
                context.local.new_expiries_count += 1
        elif old_expiry <= context.now_ms and context.has_passed(ExpiryTime(old_expiry)):
            has_expired = True
        if has_expired or not old:
            self._created.append(crc32(key) ^ self.number)
        context.revision = context.next_revision
        if context.events is not None:
            if not old:
                self.notify("new", key)
            self.notify(event, key)

    def _put_expired(self, key: bytes, event: str) -> None:
        """Do what ``put`` does for a value whose expiry has passed already."""
        self.dirty.has_deleted = True  # The log has the value, although it is never stored.
        if key in self:
            self.delete(key, "del" if event == "expire" else "expired")
        elif self.context.level >= EXACT_WATCH_LEVEL:
            self.context.revision = self.context.next_revision
        # As in Redis 7.0, this counts as a change even for a WATCH that found the key missing.
        self._created.append(fingerprint(self.number, key))

    def put_integer(self, key: bytes, number: int, event: str) -> None:
        """Set a key to an integer, and keep its expiry. This is a faster ``put`` for INCR.

        It does not check whether the key has expired. So the caller must just have called ``get``,
        which deletes an expired key.
        """
        value, shard = b"%d" % number, self._table.shard_at[crc32(key) >> SHARD_SHIFT]
        old = shard.get(key)
        if not old or old >= _FIRST_TEXT or key in self.watches:
            self.put(key, value, self.expiry_of(key) if old else None, event)
            return
        context = self.context
        version = context.revision = context.next_revision
        self._write_string(key, shard, old, value, version, None)
        if context.events is not None:
            self.notify(event, key)

    def put_all(self, names: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Apply a run of plain SETs of short strings, in order.

        Each counts as a separate write, and so gets its own revision. This must be database 0.
        """
        context, table = self.context, self._table
        is_simple = context.events is None and not self.watches and self._record_hash is record_hash
        # For speed, the loop takes a key's CRC as its ``fingerprint``, which holds in database 0.
        assert self.number == 0
        created, has_overwritten = self._created, False
        shard_at, version, new_names = table.shard_at, context.revision, list[bytes]()
        change = size_bytes = clean_bytes = 0
        clean, key_bytes = self.dirty.touch_all(names), self.overheads.key_bytes
        names_bytes = sum(map(len, clean))
        # Every pipelined SET gets here. So for the common case, a short string without an expiry,
        # this loop does the work of ``_write_row`` itself.
        for name, value in zip(names, values):  # noqa: B905  # ``strict`` is slow
            version += 1
            shard = shard_at[(crc := crc32(name)) >> SHARD_SHIFT]
            old = shard.get(name)
            if old and name in clean:
                del clean[name]
                clean_bytes += (
                    self.stored_bytes(name)
                    if old[0]
                    else key_bytes + len(name) + len(old) - HEADER_BYTES
                )
            if not is_simple or (old and old[0] != STRING) or len(value) > EMBEDDED_BYTES_MAX:
                context.next_revision = version
                self.put(name, value)
                continue
            shard[name] = record = pack_header(STRING, version) + value
            change += record_hash(name, value, version, _NO_EXPIRY)
            if old is None:
                size_bytes += len(value)
                new_names.append(name)
                created.append(crc)
            else:
                has_overwritten = True
                change -= record_hash(name, old[HEADER_BYTES:], unpack_header(old)[1], _NO_EXPIRY)
                size_bytes += len(record) - len(old)
        table.count_new_keys(new_names)
        self.hash += change
        self.memory_bytes += size_bytes + key_bytes * len(new_names) + sum(map(len, new_names))
        self.dirty.count_dirty(clean_bytes, names_bytes)
        if has_overwritten:
            self.dirty.has_deleted = True
        context.revision = version

    def update(
        self,
        key: bytes,
        kind: ValueType,
        parts: tuple[bytes, ...],
        event: str,
        keeps_version: bool = False,
    ) -> None:
        """Write a modified collection back to its key, and keep the key's expiry.

        ``parts`` is the collection's new stored form. If the collection is empty, the key is
        deleted.
        """
        found = self.blocks.open_keys.get(key)
        if (
            found is None
            or found.keyspace is not self
            or found.kind is not kind
            or (shard := self._table.shard_at[found.shard_number]).get(key, MISSING)
            is not (old := found.record)
        ):
            self._update_row(key, kind, parts, event, keeps_version=keeps_version)
            return
        # The rest is a faster version of ``put`` for a cached collection. It need not update the
        # index of large values (``keys_with_blocks``). If the collection had moved into or out of
        # blocks, that would have cleared the cache, and we would not get here.
        context = self.context
        # The key of a large collection stores only a pointer. If that pointer is unchanged, at most
        # the key's version has to be updated.
        if parts == found.parts and old:
            if keeps_version:
                self.dirty.touch_blocks(key)
            else:
                hash_change = found.rewrite(key, context.next_revision)
                self._write_record(key, shard, old, found.record, hash_change)
        elif parts == kind.empty:
            if old:
                self._delete_emptied(key, event)
                found.mark_deleted()
            return
        else:
            version = None if keeps_version and old else context.next_revision
            hash_change = found.rewrite(key, version, parts)
            self._write_record(key, shard, old, found.record, hash_change)
        if key in self.watches and not (keeps_version and old):
            self._touch_watches((key,))
        context.revision = context.next_revision
        if context.events is not None:
            if not old:
                self.notify("new", key)
            self.notify(event, key)

    def _update_row(
        self,
        key: bytes,
        kind: ValueType,
        parts: tuple[bytes, ...],
        event: str,
        *,
        keeps_version: bool,
    ) -> None:
        """Store a changed collection that ``open`` has not cached: the slow path of ``update``."""
        _, _, expiry, old = self._table.row(key) or (key, 0, _NO_EXPIRY, None)
        if not any(parts):
            if old is not None:
                self._delete_emptied(key, event)
        elif (value := pack(kind, parts)) == old and keeps_version:
            self.dirty.touch_blocks(key)
            self.context.revision = self.context.next_revision
            self.notify(event, key)
        else:
            expires_at = ExpiryTime(expiry) if expiry else None
            self.put(key, value, expires_at, event, keeps_blocks=True, keeps_version=keeps_version)

    def _delete_emptied(self, key: bytes, event: str) -> None:
        if self.context.events is not None:
            self.notify(event, key)
        # The collection has already freed its storage, when it lost its last element. So delete
        # only the key.
        self.delete(key, keeps_blocks=True, keeps_popped=True)

    def replace(
        self,
        key: bytes,
        kind: ValueType,
        parts: Sequence[bytes],
        event: str,
        sources: Container[bytes] = (),
    ) -> None:
        """Set a key to a newly built collection, or delete the key if that collection is empty.

        ``sources`` are the keys from which it was built. If the key is one of them, the elements
        that blocking pops have taken from it may belong to the result, so they can still return.
        """
        if key in sources:
            self.popped.set_expiry(self.context, self.number, key, None)
        else:
            self.popped.discard(self.number, key)
        if any(parts):
            self.put(key, pack(kind, parts), event=event)
        elif self.get(key) is not None:
            self.delete(key, keeps_popped=True)

    def delete(
        self,
        key: bytes,
        event: str = "del",
        *,
        keeps_blocks: bool = False,
        keeps_popped: bool = False,
    ) -> None:
        """Delete a key, which must exist.

        With ``keeps_blocks`` the value's blocks are not deleted, for example because RENAME gives
        them to another key. With ``keeps_popped``, the elements that blocking pops have taken from
        the key can still return.
        """
        if key in self.popped.names and not keeps_popped:
            self.popped.discard(self.number, key)
        context = self.context
        context.revision = context.next_revision
        shard = self._table.shard_at[crc32(key) >> SHARD_SHIFT]
        if (old := shard[key]) < _FIRST_TEXT:
            self._write_string(key, shard, old, None, 0, _NO_EXPIRY)
        else:
            self._write_row(key, None, 0, _NO_EXPIRY, keeps_blocks)
        if event in context.local.removed_counts:
            context.local.removed_counts[event] += 1
        if (key_access := context.local.key_access).is_lfu:
            key_access.forget_count(self.number, key)
        if context.events is not None:
            self.notify(event, key)

    def delete_existing(self, names: Sequence[bytes]) -> int:
        """Delete those of the keys that exist, and return their number."""
        count = 0
        for key in names:
            if self.get(key) is not None:
                self.delete(key)
                count += 1
            elif key in self.popped.names:
                self.popped.discard(self.number, key)
        return count

    def notify(self, event: str, key: bytes) -> None:
        """Emit a keyspace notification, if they are enabled. An empty event name emits nothing."""
        if event and self.context.events is not None:
            self.context.events.append(KeyspaceEvent(event, self.number, key))

    def clear(self) -> None:
        """Delete all keys. This advances the store's revision, even if the database is empty."""
        large = self._table.keys_with_blocks
        has_all = len(large) == sum(len(keys._table.keys_with_blocks) for keys in self.databases)
        if has_all and len(large) > _DROPPED_VALUES_MAX and not self.blocks.is_partial:
            self.blocks.drop_all()
        else:
            for key in large:
                self._drop_blocks(self.peek(key))
        self.free_lazily()
        self.blocks.open_keys.clear()
        self.dirty.clear(self._table)
        # Use a new table instead of emptying the old one, which a save in progress may still be
        # reading.
        self._table = KeyTable()
        self._all_keys_sampler = self._expiring_sampler = None
        key_access = self.context.local.key_access
        if key_access.is_lfu and not any(map(len, self.databases)):
            # The LFU counts can't be reset for a single database, because they are stored by a hash
            # of database and key. All databases are empty now, so reset all counts.
            key_access.forget_all_counts()
        self.context.revision = self.context.next_revision
        self.hash = self.memory_bytes = 0

    def free_lazily(self) -> None:
        """Have the current key table freed in the background, once nothing refers to it."""
        self.context.local.lazy_free.add_when_unused(self._table)

    def swap(self, other: Keyspace) -> None:
        """Exchange all keys with another database; they keep their versions."""
        for keys in (self, other):
            keys._touch_watches([k for k in keys.watches if self.is_alive(k) or other.is_alive(k)])
        self.blocks.open_keys.clear()
        self.context.swap_count += 1
        self._table, other._table = other._table, self._table
        self._all_keys_sampler, other._all_keys_sampler = (
            other._all_keys_sampler,
            self._all_keys_sampler,
        )
        self._expiring_sampler, other._expiring_sampler = (
            other._expiring_sampler,
            self._expiring_sampler,
        )
        self.hash, other.hash = other.hash, self.hash
        self.memory_bytes, other.memory_bytes = other.memory_bytes, self.memory_bytes
        self.context.local.key_access.record_swap(self.number, other.number, self.context.now_ms)
        self.dirty.swap_flushes(other.dirty)
        self.dirty.replace(other._table, self._table)
        other.dirty.replace(self._table, other._table)
        for keys in (self, other):
            if keys._creations:
                keys._creations.record_swap(keys.number, keys._table)
        self.context.revision = self.context.next_revision

    def attach_local_state(self, modified: ModifiedKeys | None) -> None:
        """Make writes to this database notify the node's WATCHes and blocked clients.

        If ``modified`` is given, writes also record there which keys they change.
        """
        local, dirty = self.context.local, self.dirty
        self.watches = local.watches[self.number]
        dirty.awaited, dirty.woken = local.awaited[self.number], local.ready_keys
        dirty.modified = modified

    def enable_creation_log(self, creations: CreationLog) -> None:
        """Record this database's new keys and swaps from now on."""
        self._creations, self._created = creations, creations.latest

    def _touch_watches(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            for watched in self.watches[key]:
                watched.is_touched = True

    # ---- The three functions that change a key (rule 5) ----

    def _write_row(
        self, key: bytes, value: Value | None, version: int, expiry: int, keeps_blocks: bool
    ) -> KeyRow | None:
        """Store a key, or remove it if ``value`` is None. Return its former row, if it had one."""
        table, dirty = self._table, self.dirty
        if was_clean := dirty.touch(key):
            dirty.names_bytes += len(key)
        old = table.pop(key) if value is None else table.put(key, version, expiry, value)
        old_value = None
        if value is not None:
            self.memory_bytes += self._row_bytes(key, expiry, value)
        if old is not None:
            dirty.has_deleted = True
            _, old_version, old_expiry, old_value = old
            old_bytes = self._row_bytes(key, old_expiry, old_value)
            self.memory_bytes -= old_bytes
            if was_clean:
                dirty.clean_bytes -= old_bytes
            if type(value) is str and value == old_value:  # as in EXPIRE
                self.hash += text_hash_change(key, version - old_version, expiry - old_expiry)
                return old
            self.hash -= self._record_hash(key, old_value, old_version, old_expiry)
            if not keeps_blocks and key in table.keys_with_blocks:
                self._drop_blocks(old_value)
        if value is not None:
            self.hash += self._record_hash(key, value, version, expiry)
        if type(value) is str or type(old_value) is str:
            self._index_value(key, old_value, value)
        return old

    def _write_string(
        self,
        key: bytes,
        shard: dict[bytes, bytes],
        old: bytes,
        value: bytes | None,
        version: int,
        expiry: int | None,
    ) -> int:
        """Store a short string, or remove it if ``value`` is None. Return the key's former expiry.

        This is a faster ``_write_row`` for a key whose record ``old`` is a short string or MISSING.
        With None for ``expiry``, the key keeps its expiry.
        """
        table, dirty, overheads = self._table, self.dirty, self.overheads
        was_clean = dirty.touch(key)
        # The sizes leave out the name and the overhead that every key has.
        old_hash = old_expiry = old_bytes = 0
        if old:
            dirty.has_deleted = True
            if old[0] == STRING:
                old_version, old_value = unpack_header(old)[1], old[HEADER_BYTES:]
                old_bytes = len(old_value)
            else:
                _, old_expiry, old_version = unpack_expiring_header(old)
                old_value = old[EXPIRING_HEADER_BYTES:]
                old_bytes = len(old_value) + overheads.expiry_bytes
            old_hash = self._record_hash(key, old_value, old_version, old_expiry)
        if was_clean:
            dirty.names_bytes += len(key)
            if old:
                dirty.clean_bytes -= overheads.key_bytes + len(key) + old_bytes
        if expiry is None:
            expiry = old_expiry
        elif expiry != old_expiry:
            table.move_expiry(key, old_expiry, expiry)
        if value is None:
            table.remove_name(key)
            self.hash -= old_hash
            self.memory_bytes -= overheads.key_bytes + len(key) + old_bytes
            return old_expiry
        if expiry:
            shard[key] = pack_expiring_header(EXPIRES, expiry, version) + value
            new_bytes = len(value) + overheads.expiry_bytes
        else:
            shard[key] = pack_header(STRING, version) + value
            new_bytes = len(value)
        self.hash += self._record_hash(key, value, version, expiry) - old_hash
        if not old:
            table.count_new_key(key)
            new_bytes += overheads.key_bytes + len(key)
        if new_bytes != old_bytes:
            self.memory_bytes += new_bytes - old_bytes
        return old_expiry

    def _write_record(
        self, key: bytes, shard: dict[bytes, bytes], old: bytes, new: bytes, hash_change: int
    ) -> None:
        """Store a key's encoded record. This is a faster ``_write_row`` that updates no index.

        The key must keep its type, its expiry and its blocks, or else be a new small collection.
        """
        dirty = self.dirty
        if dirty.touch(key):
            dirty.count_dirty(self._collection_bytes(key, old) if old else 0, len(key))
        shard[key] = new
        self.hash += hash_change
        if old:
            dirty.has_deleted = True
            self.memory_bytes += len(new) - len(old)
        else:
            self._table.text_count += 1
            self._table.count_new_key(key)
            self._created.append(crc32(key) ^ self.number)
            self.memory_bytes += self._collection_bytes(key, new)

    def _collection_bytes(self, key: bytes, record: bytes) -> int:
        """Return ``_row_bytes`` from the record of a collection without expiring fields."""
        key_bytes, text_bytes, expiry_bytes = self.overheads
        extra_bytes = expiry_bytes - EXPIRING_HEADER_BYTES if record[0] & EXPIRES else -HEADER_BYTES
        return key_bytes + text_bytes + extra_bytes + len(key) + len(record)

    def _index_value(self, key: bytes, old: Value | None, new: Value | None) -> None:
        """Update the indexes of large values and of field expiries, for a key's new value."""
        table = self._table
        if type(new) is str and _has_blocks(new):
            table.keys_with_blocks[key] = None
        elif key in table.keys_with_blocks:
            del table.keys_with_blocks[key]
        if table.expiring_hashes_count or (type(new) is str and new[0] == _EXPIRING):
            before, after = next_field_expiries(old), next_field_expiries(new)
            table.expiring_hashes_count += bool(after) - bool(before)
            for expiry in {*before}.difference(after):
                table.field_expiries.remove(expiry, key)
            for expiry in {*after}.difference(before):
                table.field_expiries.add(expiry, key)

    # ---- Long strings ----

    def enable_string_blocks(self) -> None:
        """Split long strings into blocks from now on, and convert the existing ones.

        This is called when the store reaches level 6. A log below that level keeps strings whole.
        """
        self._inline_bytes_max = STRING_BYTES_MAX
        # Each string that is split into blocks gets the next free id, and all nodes must assign the
        # same ids. So go through the keys in sorted order. Their stored order differs between a
        # node that loaded a snapshot and one that applied the log.
        for key in sorted(row[0] for row in self._table.rows() if len(row[3]) > STRING_BYTES_MAX):
            _, version, expiry, value = self._stored_row(key)
            assert type(value) is bytes
            pointer = pack(LONG_STRING, (self.blocks.new_string(value),))
            self._write_row(key, pointer, version, expiry, keeps_blocks=False)

    def put_string(
        self, key: bytes, chunks: Sequence[bytes], expires_at: ExpiryTime | None, event: str
    ) -> None:
        """Set a key to the concatenation of ``chunks``, without building a long string whole."""
        value: Value
        if sum(map(len, chunks)) > self._inline_bytes_max:
            value = pack(LONG_STRING, (self.blocks.new_chunked_string(chunks),))
        else:
            value = b"".join(chunks)
        self.put(key, value, expires_at, event)

    def string_bytes(self, value: Value) -> bytes:
        """All bytes of a string. Raises WrongTypeError."""
        return value if type(value) is bytes else b"".join(self.string_chunks(value))

    def string_chunks(self, value: Value) -> Iterator[bytes]:
        """A string's chunks, in order. Raises WrongTypeError."""
        if isinstance(value, bytes):
            return iter((value,))
        if type_of(value) is not LONG_STRING:
            raise WrongTypeError
        return self.blocks.string_chunks(*unpack(value))

    def copy_value(self, value: Value) -> Value:
        """A copy of a value, with its own blocks."""
        if isinstance(value, bytes):
            return value
        if value[0] == _EXPIRING:
            self.context.local.new_expiries_count += self._fields(value).expiries_count
        return pack(type_of(value), [*map(self.blocks.copy, unpack(value))])

    def _drop_blocks(self, value: Value) -> None:
        assert type(value) is str
        for part in unpack(value):
            self.blocks.drop(part)

    # ---- Expired keys ----

    def expired_keys(self, now_ms: int, limit: int) -> list[tuple[bytes, ExpiryTime]]:
        """Return up to ``limit`` expired keys, as (key, expiry) pairs that are sorted by expiry.

        A hash with an expired field is listed with that field's expiry. The result is cut short to
        fit into one log entry (EXPIRED_KEYS_BYTES_MAX).

        If more than ``limit`` keys have expired, this method picks the oldest and the newest in
        equal numbers, and leaves out those in between. So after a mass expiry, new "expired"
        notifications don't wait behind the backlog.
        """
        if not (self._table.expiries.count or self._table.field_expiries.count):
            return []  # Nothing has an expiry. Return early, because this runs ten times a second.
        found = [*islice(self._due(now_ms), limit)]
        if len(found) == limit > 1:
            latest = [*islice(self._due(now_ms, reverse=True), limit // 2)]
            found[-len(latest) :] = reversed(latest)
        # Remove duplicates: a hash is found twice if it expires at the same time as one of its
        # fields.
        return _fit_into_one_log_entry(dict.fromkeys((key, expiry) for _, key, expiry in found))

    def _due(self, now_ms: int, *, reverse: bool = False) -> Iterator[_Due]:
        """Yield the expiries of keys and of hash fields that have passed by ``now_ms``.

        The earliest comes first, or with ``reverse`` the latest.
        """
        table, offset_ms = self._table, self.context.clock_offset_ms

        def due(index: ExpiryIndex, low: int, high: int, *, descending: bool) -> Iterator[_Due]:
            for expiry, key in index.between(low, high, reverse=descending):
                yield expiry if expiry > 0 else -expiry - offset_ms, key, ExpiryTime(expiry)

        sources = []
        for index in (table.expiries, table.field_expiries):
            if index.count:
                sources.append(due(index, 1, now_ms, descending=reverse))
                # The index stores a Unix time t as -t, so earlier times sort later. Read the
                # negative range in the opposite direction, to get the same order in time.
                sources.append(due(index, -now_ms - offset_ms, -1, descending=not reverse))
        return merge(*sources, reverse=reverse)

    def purge_fields(self, key: bytes, count_max: int) -> int:
        """Remove up to ``count_max`` expired fields of a hash, and return how many were removed.

        Do nothing if the key is not a hash with expiring fields.
        """
        row = self._table.row(key)
        if row is None or not next_field_expiries(row[3]) or not (value := self.get(key)):
            return 0
        fields = self._fields(str(value))
        names = fields.purge(count_max)
        if names:
            self.context.local.expired_fields_count += len(names)
            self.dirty.record_expired_fields(key, names)
            self.update(key, *fields.to_parts(), "hexpired")
        return len(names)

    def purge_unix_expiries(self) -> None:
        """Delete the expired keys and fields whose expiry was set as a Unix time, not as a TTL."""
        table, low = self._table, -self.context.unix_ms
        for _, key in [*table.expiries.between(low, -1, reverse=True)]:
            self.delete(key, "expired")
        for key in sorted(key for _, key in table.field_expiries.between(low, -1)):
            self.purge_fields(key, _ALL_FIELDS)

    def defragment(self) -> Iterator[Originals]:
        """Reallocate the keys and their indexes, in steps, to defragment memory.

        Each step yields the old objects, for the caller to free. The caller may release the store
        lock between steps, so FLUSHDB or SWAPDB may replace the table meanwhile.
        """
        yield self.dirty.defragment()
        for number in itertools.count():
            if number >= len(self._table.shards):
                break
            self._all_keys_sampler = self._expiring_sampler = None
            self.blocks.open_keys.clear()
            yield from self._table.defragment_shard(number)
        for first in itertools.count(0, _MOVED_CHUNKS):
            originals = self._table.expiries.defragment(first, _MOVED_CHUNKS, moves_names=False)
            originals += self._table.field_expiries.defragment(
                first, _MOVED_CHUNKS, moves_names=True
            )
            if not originals:
                return
            yield originals

    # ---- Persistence ----

    def row(self, key: bytes) -> KeyRow | None:
        """Return (key, version, expiry, value) as it is saved, or None for a missing key."""
        return self._table.row(key)

    def stored(self, key: bytes) -> list[bytes]:
        """Return a key's data undecoded, to send to the script worker. See ``KeyTable.stored``."""
        return self._table.stored(key)

    def _store_row(self, key: bytes, version: int, expiry: int, value: Value) -> None:
        """Insert a key into a database that holds copies of some of the store's keys.

        The script worker and dry runs of writes use such databases. Unlike ``put``, this neither
        marks the key as unsaved nor adds to ``memory_bytes``.
        """
        old = self._table.put(key, version, expiry, value)
        self._index_value(key, None if old is None else old[3], value)

    def begin_flush(self) -> TableFlush[bytes]:
        """Start saving the keys that changed since the last save. See ``DirtyTracker``."""
        return self.dirty.begin_flush(self._table.row, self.memory_bytes)

    def load(self, rows: Iterable[KeyRow]) -> None:
        """Fill an empty keyspace from saved rows."""
        self.hash, size_bytes = self._table.load(
            rows, _UNINDEXED_TEXTS, lambda key, value: self._index_value(key, None, value)
        )
        self.memory_bytes = self.dirty.clean_bytes = size_bytes + self._overhead_bytes()
        if self._record_hash is not record_hash:
            self.hash = self.recompute_hash()

    def enable_crc_hash(self) -> None:
        """Switch the per-key checksums to CRC, from the slow hash that the oldest versions use.

        All keys are hashed again, which takes a second per million.
        """
        self._record_hash = record_hash
        self.hash = self.recompute_hash()

    def recompute_hash(self) -> int:
        """Compute the sum of all keys' hashes from scratch, to verify ``hash``.

        This takes about a second per million keys.
        """
        return sum(
            self._record_hash(key, value, version, expiry)
            for key, version, expiry, value in self._table.rows()
        )


def _has_blocks(value: str) -> bool:
    """Return whether an encoded value points to blocks, rather than holding all its data itself."""
    # Recognize a small list, set or hash without decoding it. Only those values have the element
    # separator, 0xFF, as their second byte. Others have a pointer or a length there, and neither
    # begins with 0xFF.
    if value[1] == _INLINE_MARK:
        return False
    return any(map(is_pointer, unpack(value)))


def _fit_into_one_log_entry(
    pairs: Iterable[tuple[bytes, ExpiryTime]],
) -> list[tuple[bytes, ExpiryTime]]:
    """Cut off the (key, expiry) pairs at EXPIRED_KEYS_BYTES_MAX of keys, but keep at least one."""
    taken: list[tuple[bytes, ExpiryTime]] = []
    budget_bytes = EXPIRED_KEYS_BYTES_MAX
    for pair in pairs:
        budget_bytes -= len(pair[0])
        if taken and budget_bytes < 0:
            break
        taken.append(pair)
    return taken
