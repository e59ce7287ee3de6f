"""``Keyspace``: keys with their values, versions and expiries. All changes of a key go here.

The command functions, such as those of ``kvstore/data/basic_types/strings.py`` and
``kvstore/data/keys.py``, are built from these few methods. Whatever must track each change (the
state hash, memory usage, dirty rows, keyspace events) is updated here, once for all commands.

A ``Keyspace`` is one of Redis' numbered databases. All of them share one ``ExecutionContext``.

Rule 1: a write that changes something gets the next *revision*, a number that only grows. The keys
that it writes get it as their *version*, whether their value or their expiry changed. Only the
actions of a stream's consumers leave its version alone. A write that changes nothing leaves
revision, versions and hash alone.
Rule 2: an expired key never comes back (promise G5). While a log entry is applied, the time is the
entry's timestamp, which is the same on every node, and an expired key is deleted as soon as a
command meets it. A reader's clock proves nothing: another primary's clock may be behind it. But
time in the log never goes back. So a read may only miss a key that has expired by the log's latest
timestamp. A read that meets a key which has expired since raises ``ExpiredKeysError``; the server
appends the time to the log, and reads again.

Rule 3: an expiry given in Unix time stays in Unix time (docs/adr/0009). So it moves when the
members' clocks are corrected, and a TTL does not.

Rule 4: a write costs in proportion to what it changes. Large values are stored in *blocks*
(``kvstore/data/engine/blocks.py``), and the key holds a pointer. So EXPIRE touches no block, and
LPUSH only one.

Other times are cluster time in milliseconds (see ``raft/apply/cluster_clock.py``). The caller holds
the store lock.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from copy import copy
from functools import partial
from types import NoneType
from typing import Any, Final, TypeVar

from kvstore.data.engine.block_constants import STRING_BYTES_MAX
from kvstore.data.engine.blocks import ELEMENT_MARK, Blocks, is_collection_pointer
from kvstore.data.engine.databases import SYSTEM_TABLE, Databases, table_number
from kvstore.data.engine.dirty_rows import DirtyTracker, KeyRow, ModifiedKeys, Table, TableFlush
from kvstore.data.engine.execution_context import ExecutionContext, ExpiryTime, KeyspaceEvent
from kvstore.data.engine.expiring_fields import ExpiringFields, next_field_expiries
from kvstore.data.engine.key_sampler import KeySampler
from kvstore.data.engine.local_key_state import WatchedKeys
from kvstore.data.engine.memory_constants import (
    EXPIRY_OVERHEAD_BYTES,
    RECORD_OVERHEAD_BYTES,
    SMALL_KEPT_BYTES_MAX,
    SMALL_TEMPORARY_BYTES_MAX,
    TEXT_OVERHEAD_BYTES,
)
from kvstore.data.engine.memory_guard import build_bytes
from kvstore.data.engine.scan_order import SORTED_KEYS_MAX, ScanOrder
from kvstore.data.engine.value_types import (
    EXPIRING_HASH,
    LONG_STRING,
    Value,
    ValueType,
    WrongTypeError,
    pack,
    type_of,
    unpack,
)
from kvstore.data.table.record_hashes import (
    legacy_record_hash,
    record_hash,
    sum_string_record_hashes,
    version_hash_multiplier,
)
from kvstore.protocol.arguments import Expiry
from kvstore.protocol.would_block import WouldBlockError

Heap = list[tuple[int, bytes]]
# In rows and hashes. A real expiry is later than some entry's timestamp, so it is never 0.
_NO_EXPIRY: Final = 0

# The most that one PURGE deletes. Keys may be long, and an entry of the log has to fit into a frame.
# One key always does: it came in a request.
EXPIRED_KEYS_BYTES_MAX: Final = 1024 * 1024

_HEAP_SLACK: Final = 1000
_TTL_SAMPLES: Final = 50
# The size of a batch in ``put_all``.
_PUT_BATCH_MIN: Final = 4
_PUT_BATCH_MAX: Final = 64
_LOAD_BATCH: Final = 500
_EXPIRING: Final = EXPIRING_HASH.letter
_ALL_FIELDS: Final = 2**62  # as the most that are removed

_OPEN_COLLECTIONS_MAX: Final = 100  # collections that are kept open
_Collection = TypeVar("_Collection")

_NO_BLOCKS: Final = 2**62  # as the largest size of an inline string


class Keyspace:
    """One database: its keys and values, as the running command sees them."""

    def __init__(
        self, context: ExecutionContext, number: int, databases: Databases[Keyspace], blocks: Blocks
    ) -> None:
        self.context = context
        self.number = number
        self.databases = databases  # all of them, for commands on more than one
        # Invariant: it has the blocks of all values in ``databases``, and no others.
        self.blocks = blocks
        self.hash = 0  # the sum of all records' hashes: it does not depend on their order
        self.memory_bytes = 0  # an estimate
        self._record_hash: Callable[[bytes, Value, int, int], int] = legacy_record_hash
        self.dirty: DirtyTracker[bytes] = DirtyTracker(Table.KEY, number)
        self.dirty.table_number = table_number(number)
        # Rows with a later version are in ``dirty``.
        self._flushed_revision = 0
        self._inline_bytes_max = _NO_BLOCKS
        # Invariant: both have the same keys. They are two dicts of bytes and int, and not one of
        # pairs, because the garbage collector skips such dicts (since Python 3.14: those that were
        # there at the start). It would need a tenth of a second for a million pairs, and 30 ms for
        # 20,000 that changed since its last round.
        self._values: dict[bytes, Value] = {}
        self._versions: dict[bytes, int] = {}
        # Invariant: its keys are in ``_values`` too.
        self._expiries: dict[bytes, ExpiryTime] = {}
        # Hashes with fields that expire. No set, because the garbage collector skips such dicts.
        self._expiring_hashes: dict[bytes, None] = {}
        # (time, key), the earliest first: expiries in cluster time, and those in Unix time.
        # Together they have every pair of ``_expiries``, the ``next_field_expiries`` of all hashes,
        # and stale pairs: at most as many again plus _HEAP_SLACK.
        self._heaps: tuple[Heap, Heap] = ([], [])
        self._scan_order: ScanOrder | None = None  # made when somebody scans
        # Of all keys, and of those with an expiry: made when eviction first needs them.
        self._sampler: KeySampler | None = None
        self._expiring_sampler: KeySampler | None = None
        self.watches: dict[bytes, set[WatchedKeys]] = {}  # see ``attach_local_state``

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._values)

    def __contains__(self, key: bytes) -> bool:
        """Whether a key is stored, even if it has expired."""
        return key in self._values

    def sampler(self, *, only_expiring: bool) -> KeySampler:
        """The keys to draw from. The first call takes about 15 ms per million keys."""
        if only_expiring:
            self._expiring_sampler = self._expiring_sampler or KeySampler(self._expiries)
            return self._expiring_sampler
        self._sampler = self._sampler or KeySampler(self._values)
        return self._sampler

    @property
    def expiring_count(self) -> int:
        """The number of keys with an expiry."""
        return len(self._expiries)

    @property
    def expiring_hashes_count(self) -> int:
        """The number of hashes with fields that expire."""
        return len(self._expiring_hashes)

    def mean_ttl_ms(self, now_ms: int) -> int:
        """The mean TTL of keys with an expiry, from a sample. Any thread may call it, without a lock."""
        heaps, expiries = self._heaps, self._expiries
        step = sum(map(len, heaps)) // _TTL_SAMPLES + 1
        ends_ms = [ms for ms, key in heaps[0][step // 2 :: step] if expiries.get(key) == ms]
        offset_ms = self.context.clock_offset_ms
        ends_ms += (
            ms - offset_ms for ms, key in heaps[1][step // 2 :: step] if expiries.get(key) == -ms
        )
        return max(0, sum(ends_ms) // len(ends_ms) - now_ms) if ends_ms else 0

    def memory_usage(self, key: bytes) -> int:
        """The memory that a key and its value take."""
        value = self._values[key]
        size_bytes = RECORD_OVERHEAD_BYTES + len(key) + _size_bytes(value)
        if isinstance(value, str):
            size_bytes += sum(map(self.blocks.size_bytes, unpack(value)))
        expiries = (key in self._expiries) + (key in self._expiring_hashes)
        return size_bytes + expiries * EXPIRY_OVERHEAD_BYTES

    @property
    def data_bytes(self) -> int:
        """The memory of the keys and values in all databases. It is the same on every node."""
        return self.blocks.memory_bytes + sum(keys.memory_bytes for keys in self.databases)

    def require_memory(self, kept_bytes: int, temporary_bytes: int = 0) -> None:
        """Raises OutOfMemoryError unless a write has room for this much. Call it before any change."""
        if kept_bytes > SMALL_KEPT_BYTES_MAX or temporary_bytes > SMALL_TEMPORARY_BYTES_MAX:
            self.blocks.memory_guard.require(
                self.data_bytes, kept_bytes, temporary_bytes, self.context.now_ms
            )

    def require_collection(self, count: int, size_bytes: int) -> None:
        """``require_memory`` to build a collection of ``count`` elements and ``size_bytes``."""
        self.require_memory(size_bytes, build_bytes(count, size_bytes))

    # ---- What commands see ----

    def get(self, key: bytes) -> Value | None:
        """A key's value; None if the key is missing or has expired.

        ``kvstore/data/engine/block_strings.py`` reads a string, inline or in blocks. ``parts`` is
        for all other types.
        """
        if key in self._expiries and self.context.check_expired(self._expiries[key]):
            if self.context.if_expired == "delete":
                self.dirty.record_expired(key)
                self.delete(key, "expired")
            return None
        value = self._values.get(key)
        if type(value) is str and value[0] == _EXPIRING and self._all_fields_expired(value):
            if self.context.if_expired == "delete":
                self.dirty.record_expired(key)
                self.notify("hexpired", key)
                self.delete(key)
            return None
        return value

    def get_strings(self, names: Sequence[bytes], now_ms: int) -> Sequence[bytes | None] | None:
        """Fast path: GET's reply for each key. None if one has expired, or is no inline string."""
        if self._expiries:
            expiries = [*filter(None, map(self._expiries.get, names))]
            # Expiries in Unix time are negative, so they are converted one by one.
            is_near = min(expiries, default=now_ms + 1) <= now_ms
            if is_near and min(map(self.context.to_cluster_ms, expiries)) <= now_ms:
                return None
        found: list[Any] = [*map(self._values.get, names)]
        types = {*map(type, found)}
        if str in types:
            return None
        misses = found.count(None) if NoneType in types else 0
        self.context.local.misses += misses
        self.context.local.hits += len(found) - misses
        return found

    def _all_fields_expired(self, value: Value) -> bool:
        """Whether this is a hash of which all fields have expired. Raises ExpiredKeysError."""
        return (
            type(value) is str
            and value[0] == _EXPIRING
            and not self._fields(value).has_live_fields()
        )

    def _fields(self, value: str) -> ExpiringFields:
        return ExpiringFields(self.blocks, self.context, *unpack(value))

    def parts(self, key: bytes, kind: ValueType) -> Sequence[bytes]:
        """The parts of a key's value, all empty if there is no such key. Raises WrongTypeError.

        A hash has one, or those of ``kvstore/data/engine/expiring_fields.py``.
        """
        value = self.get(key)
        if value is None:
            return kind.empty
        if type(value) is str and (value[0] == kind.letter or type_of(value).name == kind.name):
            return unpack(value)
        raise WrongTypeError

    def open(
        self, key: bytes, kind: ValueType, make: Callable[[Keyspace, Sequence[bytes]], _Collection]
    ) -> _Collection:
        """Open a key's collection: call ``make`` on the parts of its value.

        If all parts are in blocks, the value stays the same while they change, so the object is
        cached for the next commands. Raises WrongTypeError.
        """
        value, opened = self.get(key), self.blocks.open_collections
        if type(value) is not str or value[0] != kind.letter:
            return make(self, self.parts(key, kind))
        if opened and value in opened:
            found: _Collection = opened[value]
            return found
        parts = unpack(value)
        made = make(self, parts)
        if (
            opened is not None
            and parts[0][:1] != ELEMENT_MARK
            and all(map(is_collection_pointer, parts))
        ):
            if len(opened) == _OPEN_COLLECTIONS_MAX:
                opened.clear()
            opened[value] = made
        return made

    def version(self, key: bytes) -> int:
        """The version of a key that ``get`` found."""
        return self._versions[key]

    def expiry_of(self, key: bytes) -> ExpiryTime | None:
        """When a key that ``get`` found expires; None: never."""
        return self._expiries.get(key)

    def expiry_ms(self, key: bytes) -> int | None:
        """A key's expiry in cluster time; None: never."""
        expires_at = self._expiries.get(key)
        return None if expires_at is None else self.context.to_cluster_ms(expires_at)

    def is_alive(self, key: bytes) -> bool:
        """Whether a key is there and has not expired. Unlike ``get``, this never deletes it."""
        expires_at, value = self._expiries.get(key), self._values.get(key)
        if value is None or (expires_at is not None and self.context.has_passed(expires_at)):
            return False
        return not self._all_fields_expired(value)

    def count_lookups(self, *names: bytes) -> None:
        """Count a keyspace hit or miss for each key."""
        context, may_be_over = self.context, self._expiries or self._expiring_hashes
        for key in names:
            if key in self._values and (not may_be_over or self.is_alive(key)):
                context.local.hits += 1
            else:
                context.local.misses += 1

    def peek(self, key: bytes) -> Value:
        """The value of a key that ``is_alive``, without an expiry check."""
        return self._values[key]

    def scan_order(self) -> ScanOrder:
        """The keys in SCAN order. Buckets differ between nodes, so never ``get`` a key taken from it."""
        order = self._scan_order
        unsorted_count = len(self._values) if order is None else order.unsorted_count
        if self.context.is_on_loop and unsorted_count > SORTED_KEYS_MAX:
            raise WouldBlockError
        if self._scan_order is None:
            self._scan_order = ScanOrder(self._values)
        return self._scan_order

    def snapshot(self, names: Iterable[bytes]) -> Keyspace:
        """A snapshot of these keys, to be read while others change the store.

        Its clock is the log's latest timestamp, by which no reader has seen more fields expire.
        """
        values = {name: value for name in names if (value := self.get(name)) is not None}
        texts = [value for value in values.values() if isinstance(value, str)]
        blocks = self.blocks.snapshot(part for text in texts for part in unpack(text))
        keys = self._make_snapshot(values, blocks)
        keys._versions = {name: self._versions[name] for name in values}
        return keys

    def snapshot_all(self) -> Keyspace:
        """Like ``snapshot`` for all keys, without their versions. Takes about 20 ms per million."""
        gone = [key for key in self.expiry_candidates() if self.get(key) is None]
        values = self._values.copy()
        for key in gone:
            del values[key]
        return self._make_snapshot(values, self.blocks.snapshot_all())

    def _make_snapshot(self, values: dict[bytes, Value], blocks: Blocks) -> Keyspace:
        context = copy(self.context)
        context.now_ms = context.log_timestamp_ms
        keys = Keyspace(context, self.number, self.databases, blocks)
        keys._values = values
        return keys

    def stored_values(self, names: Iterable[bytes]) -> list[Value | None]:
        """What each of these keys holds, even if it has expired."""
        return [*map(self._values.get, names)]

    def expiry_candidates(self) -> set[bytes]:
        """A superset of the stored keys that have expired. Visits no other keys."""
        found = set()
        for heap, offset_ms in zip(self._heaps, (0, self.context.clock_offset_ms), strict=True):
            nodes = [0]
            while nodes:
                at = nodes.pop()
                if at < len(heap) and heap[at][0] <= self.context.now_ms + offset_ms:
                    found.add(heap[at][1])
                    nodes += (2 * at + 1, 2 * at + 2)
        return {key for key in found if key in self._values}

    def resolve_expiry(self, expiry: Expiry) -> ExpiryTime:
        """Convert a command's TTL or Unix time to an expiry; it may have passed already."""
        context = self.context
        if expiry.is_absolute and context.supports_unix_expiry:
            return ExpiryTime(-max(1, expiry.ms))
        return ExpiryTime(max(0, expiry.deadline_ms(context.now_ms, context.clock_offset_ms)))

    def report_expired(self, keys: Iterable[bytes]) -> None:
        """Raises ExpiredKeysError if one of ``keys`` expired after the log's latest timestamp."""
        if self.context.if_expired == "report" and (self._expiries or self._expiring_hashes):
            for key in keys:
                if key in self._expiries or key in self._expiring_hashes:
                    self.get(key)

    # ---- What commands change ----

    def put(
        self,
        key: bytes,
        value: Value,
        expires_at: ExpiryTime | None = None,
        event: str = "set",
        *,
        keeps_blocks: bool = False,
        keeps_version: bool = False,
    ) -> None:
        """Set a key. If the expiry has passed already, delete the key instead.

        The blocks of the former value are deleted, unless the new one is made of them
        (``keeps_blocks``). A key that ``keeps_version`` has not changed for those who watch it.
        """
        context = self.context
        keeps_version = keeps_version and key in self._values
        if key in self.watches and not keeps_version:
            self._touch_watches((key,))
        if expires_at is not None and context.has_passed(expires_at):
            self._delete_if_present(key, "del" if event == "expire" else "expired")
            return
        self.dirty.touch(key)
        version = self._versions[key] if keeps_version else context.next_revision
        if type(value) is bytes and len(value) > self._inline_bytes_max:
            value = pack(LONG_STRING, (self.blocks.new_string(value),))
        change = self._record_hash(key, value, version, expires_at or _NO_EXPIRY)
        old_value = self._values.get(key)
        old_deadline = None
        if old_value is None:
            self.memory_bytes += RECORD_OVERHEAD_BYTES + len(key) + _size_bytes(value)
            self._on_new_key(key)
        else:
            if key in self._expiries:
                old_deadline = self._expiries[key]
            self.memory_bytes += _size_bytes(value) - _size_bytes(old_value)
            change -= self._record_hash(
                key, old_value, self._versions[key], old_deadline or _NO_EXPIRY
            )
            if type(old_value) is str and old_value is not value and not keeps_blocks:
                self._drop_blocks(old_value)
        self.hash += change
        self._values[key] = value
        self._versions[key] = version
        context.revision = context.next_revision
        if expires_at is not None:
            self._set_expiry(key, expires_at)
        elif old_deadline is not None:
            self._clear_expiry(key)
        if self._expiring_hashes or (type(value) is str and value[0] == _EXPIRING):
            self._track_field_expiries(key, old_value, value)
        if context.events is not None:
            self.notify(event, key)

    def _on_new_key(self, key: bytes) -> None:
        if self._scan_order is not None and not self._scan_order.touch(key):
            self._scan_order = None
        if self._sampler is not None:
            self._sampler.add(key)
        if self.context.events is not None:
            self.notify("new", key)

    def put_all(self, names: Sequence[bytes], values: Sequence[bytes]) -> None:
        """``put`` each of these short strings in order, with one revision each."""
        # A few at a time, so that their rows stay in the processor's cache.
        for at in range(0, len(names), _PUT_BATCH_MAX):
            batch = names[at : at + _PUT_BATCH_MAX], values[at : at + _PUT_BATCH_MAX]
            if len(batch[0]) < _PUT_BATCH_MIN or not self._put_batch(*batch):
                for name, value in zip(*batch, strict=True):
                    self.context.next_revision = self.context.revision + 1
                    self.put(name, value)

    def _put_batch(self, names: Sequence[bytes], values: Sequence[bytes]) -> bool:
        """``put_all`` without a Python loop. Returns False, with nothing done, if that is impossible.

        For a repeated key only the last value counts.
        """
        context, new = self.context, dict(zip(names, values, strict=True))
        old: list[Any] = [*map(self._values.get, new)]
        types = {*map(type, old)}
        if str in types or context.events is not None:  # blocks to drop, or events to emit
            return False
        if self.watches:
            self._touch_watches(self.watches.keys() & new.keys())
        known: Collection[bytes] = new
        versions = dict(zip(names, itertools.count(context.revision + 1)))
        old_versions = [*map(self._versions.get, new, itertools.repeat(0))]
        # Cached rows must be invalidated on every change.
        since = context.revision if self.dirty.cached_rows else self._flushed_revision
        self.dirty.touch_all([n for n, v in zip(new, old_versions, strict=True) if v <= since])
        if NoneType in types:
            added = [name for name, value in zip(new, old, strict=True) if value is None]
            self.memory_bytes += len(added) * RECORD_OVERHEAD_BYTES + sum(map(len, added))
            if self._scan_order is not None and not all(map(self._scan_order.touch, added)):
                self._scan_order = None
            if self._sampler is not None:
                self._sampler.add_all(added)
            known = [name for name, value in zip(new, old, strict=True) if value is not None]
            old, old_versions = [v for v in old if v is not None], [v for v in old_versions if v]
        self.memory_bytes += sum(map(len, new.values())) - sum(map(len, old))
        self.hash += sum_string_record_hashes(new, new.values(), versions.values())
        self.hash -= sum_string_record_hashes(known, old, old_versions)
        for name in self._expiries.keys() & new.keys():
            self.hash -= self._expiries[name]
            self._clear_expiry(name)
        self._values.update(new)
        self._versions.update(versions)
        context.revision += len(names)
        return True

    def _delete_if_present(self, key: bytes, event: str) -> None:
        if key in self._values:
            self.delete(key, event)

    def update(
        self,
        key: bytes,
        kind: ValueType,
        parts: tuple[bytes, ...],
        event: str,
        *,
        keeps_version: bool = False,
    ) -> None:
        """Store the parts of a modified collection, and keep the key's expiry.

        If all parts are empty, the key is deleted.
        """
        old = self._values.get(key)
        if not any(parts):
            if old is not None:
                self.notify(event, key)
                self.delete(key, keeps_blocks=True)
        elif (
            type(old) is not str
            or len(old) <= len(parts[0])  # it has grown, as most often
            or old[0] != kind.letter
            or unpack(old) != parts
        ):
            value, expires_at = pack(kind, parts), self._expiries.get(key)
            self.put(key, value, expires_at, event, keeps_blocks=True, keeps_version=keeps_version)
        elif keeps_version:
            self.dirty.touch_blocks(key)
            self.context.revision = self.context.next_revision
            self.notify(event, key)
        else:
            self._bump_version(key, event)

    def _bump_version(self, key: bytes, event: str) -> None:
        """Give a key a new version when only its blocks have changed. Equivalent to ``put``."""
        if key in self.watches:
            self._touch_watches((key,))
        self.dirty.touch(key)
        context, old_version = self.context, self._versions[key]
        version = self._versions[key] = context.revision = context.next_revision
        self.hash += (version - old_version) * version_hash_multiplier(key)
        if context.events is not None:
            self.notify(event, key)

    def replace(self, key: bytes, kind: ValueType, parts: Sequence[bytes], event: str) -> None:
        """Set a key to a new value with these parts, or delete it if they are all empty."""
        if any(parts):
            self.put(key, pack(kind, parts), event=event)
        elif self.get(key) is not None:
            self.delete(key)

    def delete(self, key: bytes, event: str = "del", *, keeps_blocks: bool = False) -> None:
        """Delete a key that is there. The blocks stay if another key gets the pointer to them."""
        self.dirty.touch(key)
        self.context.revision = self.context.next_revision
        value, version = self._values.pop(key), self._versions.pop(key)
        if type(value) is str and not keeps_blocks:
            self._drop_blocks(value)
        expires_at = self._expiries.get(key)
        self.memory_bytes -= RECORD_OVERHEAD_BYTES + len(key) + _size_bytes(value)
        self.hash -= self._record_hash(key, value, version, expires_at or _NO_EXPIRY)
        if expires_at is not None:
            self._clear_expiry(key)
        if self._expiring_hashes:
            self._track_field_expiries(key, value, None)
        if event in self.context.local.removed_counts:
            self.context.local.removed_counts[event] += 1
        if self._scan_order is not None and not self._scan_order.touch(key):
            self._scan_order = None
        if self._sampler is not None:
            self._sampler.remove(key)
        if (key_access := self.context.local.key_access).is_lfu:
            key_access.forget_count(self.number, key)
        self.notify(event, key)

    def notify(self, event: str, key: bytes) -> None:
        """Emit a keyspace event, such as ``expire`` after ``set``.

        An empty event name emits nothing.
        """
        if event and self.context.events is not None:
            self.context.events.append(KeyspaceEvent(event, self.number, key))

    def clear(self) -> None:
        """Delete all keys. This takes a revision, even if there were none."""
        for value in self._values.values():
            if isinstance(value, str):
                self._drop_blocks(value)
        old = self._values
        # New dicts: a flush in flight continues with the old ones.
        self._values, self._versions, self._expiries, self._heaps = {}, {}, {}, ([], [])
        self._expiring_hashes = {}
        self._scan_order = self._sampler = self._expiring_sampler = None
        self.dirty.clear(old)
        key_access = self.context.local.key_access
        if key_access.is_lfu and not any(map(len, self.databases)):
            key_access.forget_all_counts()  # it can't tell the databases apart
        self.context.revision = self.context.next_revision
        self.hash = self.memory_bytes = 0

    def swap(self, other: Keyspace) -> None:
        """Exchange all keys with another database; they keep their versions."""
        for keys in (self, other):
            keys._touch_watches([k for k in keys.watches if self.is_alive(k) or other.is_alive(k)])
        # Copies: a flush in flight continues with the old dicts. They take some tens of
        # milliseconds per million keys.
        self._values, other._values = other._values.copy(), self._values.copy()
        self._versions, other._versions = other._versions.copy(), self._versions.copy()
        self._expiries, other._expiries = other._expiries.copy(), self._expiries.copy()
        self._expiring_hashes, other._expiring_hashes = (
            other._expiring_hashes,
            self._expiring_hashes,
        )
        self._heaps, other._heaps = other._heaps, self._heaps
        self.hash, other.hash = other.hash, self.hash
        self.memory_bytes, other.memory_bytes = other.memory_bytes, self.memory_bytes
        self.context.local.key_access.invalidate()  # it knows keys by their database
        for keys, old in ((self, other), (other, self)):
            keys._scan_order = keys._sampler = keys._expiring_sampler = None
            keys.dirty.replace(old._values, keys._values)
        self.context.revision = self.context.next_revision

    def attach_local_state(self, modified: ModifiedKeys | None) -> None:
        """Report changes to the node's watching and blocked clients, and to ``modified``."""
        local, dirty = self.context.local, self.dirty
        self.watches = local.watches[self.number]
        dirty.awaited, dirty.woken = local.awaited[self.number], local.ready_keys
        dirty.modified = modified

    def _touch_watches(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            for watched in self.watches[key]:
                watched.is_touched = True

    def _set_expiry(self, key: bytes, expires_at: ExpiryTime) -> None:
        if key not in self._expiries:
            self.memory_bytes += EXPIRY_OVERHEAD_BYTES
            self.context.local.new_expiries_count += 1
            if self._expiring_sampler is not None:
                self._expiring_sampler.add(key)
        self._expiries[key] = expires_at
        heapq.heappush(self._heaps[expires_at < 0], (abs(expires_at), key))
        self._trim_heaps()

    def _clear_expiry(self, key: bytes) -> None:
        del self._expiries[key]
        if self._expiring_sampler is not None:
            self._expiring_sampler.remove(key)
        self.memory_bytes -= EXPIRY_OVERHEAD_BYTES
        self._trim_heaps()

    def _track_field_expiries(self, key: bytes, old: Value | None, new: Value | None) -> None:
        """Update the heaps if a hash's next field expiries have changed."""
        before, after = next_field_expiries(old), next_field_expiries(new)
        if before == after:
            return
        if not after:
            self._expiring_hashes.pop(key, None)
            self.memory_bytes -= EXPIRY_OVERHEAD_BYTES
        elif not before:
            self._expiring_hashes[key] = None
            self.memory_bytes += EXPIRY_OVERHEAD_BYTES
        for expires_at in after:
            if expires_at not in before:
                heapq.heappush(self._heaps[expires_at < 0], (abs(expires_at), key))
        self._trim_heaps()

    def _trim_heaps(self) -> None:
        count = len(self._expiries) + 2 * len(self._expiring_hashes)
        if len(self._heaps[0]) + len(self._heaps[1]) > 2 * count + _HEAP_SLACK:
            self._rebuild_heaps()

    def _rebuild_heaps(self) -> None:
        self._heaps = ([], [])
        for key, expires_at in self._expiries.items():
            self._heaps[expires_at < 0].append((abs(expires_at), key))
        for key in self._expiring_hashes:
            for expires_at in next_field_expiries(self._values[key]):
                self._heaps[expires_at < 0].append((abs(expires_at), key))
        for heap in self._heaps:
            heapq.heapify(heap)

    # ---- Long strings ----

    def enable_string_blocks(self) -> None:
        """Store long strings in blocks from now on. Called when the cluster reaches level 6."""
        self._inline_bytes_max = STRING_BYTES_MAX
        # Sorted, because the order of a dict depends on how this node got its state.
        for key in sorted(k for k, v in self._values.items() if len(v) > STRING_BYTES_MAX):
            self.dirty.touch(key)
            value, version = self._values[key], self._versions[key]
            expires_at = self._expiries.get(key, _NO_EXPIRY)
            assert type(value) is bytes
            short = self._values[key] = pack(LONG_STRING, (self.blocks.new_string(value),))
            self.memory_bytes += _size_bytes(short) - len(value)
            self.hash += self._record_hash(key, short, version, expires_at)
            self.hash -= self._record_hash(key, value, version, expires_at)

    def put_string(
        self, key: bytes, chunks: Sequence[bytes], expires_at: ExpiryTime | None, event: str
    ) -> None:
        """``put`` the string that is made of these chunks, without joining a long one."""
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
        return pack(type_of(value), [*map(self.blocks.copy, unpack(value))])

    def _drop_blocks(self, value: str) -> None:
        """Delete the blocks of a value that is gone."""
        for part in unpack(value):
            self.blocks.drop(part)

    # ---- Expired keys ----

    def expired_keys(self, now_ms: int, limit: int) -> list[tuple[bytes, ExpiryTime]]:
        """The expired keys for one PURGE, with their expiries, the earliest first.

        A hash with an expired field comes with that field's expiry. There are at most ``limit``
        keys, and EXPIRED_KEYS_BYTES_MAX bytes of them unless the first one is longer.
        """
        if not any(self._heaps):  # the common case, ten times a second
            return []
        found: list[tuple[int, bytes, ExpiryTime]] = []
        for sign, ahead_ms in ((1, 0), (-1, self.context.clock_offset_ms)):
            pairs = self._expired_in_heap(self._heaps[sign < 0], sign, now_ms + ahead_ms, limit)
            found += ((ms - ahead_ms, key, ExpiryTime(sign * ms)) for ms, key in pairs)
        found.sort()
        return _fit_into_one_log_entry((key, expires_at) for _, key, expires_at in found[:limit])

    def _expired_in_heap(self, heap: Heap, sign: int, now_ms: int, limit: int) -> Heap:
        found: Heap = []
        while heap and heap[0][0] <= now_ms and len(found) < limit:
            pair = heapq.heappop(heap)
            time_ms, key = pair
            is_there = self._expiries.get(key) == sign * time_ms
            if key in self._expiring_hashes:
                is_there = is_there or sign * time_ms in next_field_expiries(self._values[key])
            # A pair that was pushed twice comes twice in a row.
            if is_there and (not found or found[-1] != pair):
                found.append(pair)
        # They stay until a PURGE is applied: the caller's proposal may fail.
        for pair in found:
            heapq.heappush(heap, pair)
        return found

    def purge_fields(self, key: bytes, count_max: int) -> int:
        """Remove the fields of a hash that have expired, but for those beyond ``count_max``.

        Returns how many. Does nothing to other keys.
        """
        if key not in self._expiring_hashes or not (value := self.get(key)):
            return 0
        fields = self._fields(str(value))
        names = fields.purge(count_max)
        if names:
            self.dirty.record_expired_fields(key, names)
            self.update(key, *fields.to_parts(), "hexpired")
        return len(names)

    def purge_unix_expiries(self) -> None:
        """Delete the keys and fields whose expiry in Unix time has passed."""
        has_passed = self.context.has_passed
        ended = [
            key
            for key, expires_at in self._expiries.items()
            if expires_at < 0 and has_passed(expires_at)
        ]
        for key in ended:
            self.delete(key, "expired")
        ended = [
            key
            for key in self._expiring_hashes
            if any(d < 0 and has_passed(d) for d in next_field_expiries(self._values[key]))
        ]
        # Sorted, because the order of a dict depends on how this node got its state.
        for key in sorted(ended):
            self.purge_fields(key, _ALL_FIELDS)

    # ---- Persistence ----

    def row(self, key: bytes) -> KeyRow | None:
        """The row of a key for the disk; None if there is no such key."""
        return _row(self._values, self._versions, self._expiries, key)

    def begin_flush(self) -> TableFlush[bytes]:
        """Start a flush of the dirty keys: see ``kvstore/data/engine/dirty_rows.py``."""
        self._flushed_revision = self.context.revision
        row = partial(_row, self._values, self._versions, self._expiries)
        return self.dirty.begin_flush(row)

    def load(self, rows: Iterable[KeyRow]) -> None:
        """Fill an empty keyspace with what ``row`` gave.

        Many rows at a time, without a loop in Python: it would take twice as long.
        """
        rows, size_bytes = iter(rows), 0
        while batch := list(itertools.islice(rows, _LOAD_BATCH)):
            names, versions, expiries, values = zip(*batch, strict=True)
            self._values.update(zip(names, values, strict=True))
            self._versions.update(zip(names, versions, strict=True))
            if any(expiries):
                pairs = zip(names, expiries, strict=True)
                self._expiries.update((name, ExpiryTime(ms)) for name, ms in pairs if ms)
            if self._record_hash is record_hash and {*map(type, values)} == {bytes}:
                self.hash += sum_string_record_hashes(names, values, versions) + sum(expiries)
                size_bytes += sum(map(len, values))
            else:
                self.hash += sum(map(self._record_hash, names, values, versions, expiries))
                size_bytes += sum(map(_size_bytes, values))
                hashes = (n for n, v in zip(names, values, strict=True) if next_field_expiries(v))
                self._expiring_hashes.update(dict.fromkeys(hashes))
            size_bytes += sum(map(len, names))
        self._flushed_revision = max(self._versions.values(), default=0)
        self.memory_bytes = (
            size_bytes
            + len(self._values) * RECORD_OVERHEAD_BYTES
            + (len(self._expiries) + len(self._expiring_hashes)) * EXPIRY_OVERHEAD_BYTES
        )
        self._rebuild_heaps()

    def enable_crc_hash(self) -> None:
        """Switch to the CRC record hash, at cluster level 4. Takes a second per million keys."""
        self._record_hash = record_hash
        self.hash = self.recompute_hash()

    def recompute_hash(self) -> int:
        """Compute ``hash`` from scratch, for hash checks; takes about a second per million keys."""
        versions, expiries, hash_of = self._versions, self._expiries, self._record_hash
        return sum(
            hash_of(key, value, versions[key], expiries.get(key, _NO_EXPIRY))
            for key, value in self._values.items()
        )


class SystemKeyspace(Keyspace):
    """The system keys, which clients can't name. It emits no keyspace events."""

    def __init__(
        self, context: ExecutionContext, databases: Databases[Keyspace], blocks: Blocks
    ) -> None:
        super().__init__(context, SYSTEM_TABLE, databases, blocks)
        self.dirty.table_number = SYSTEM_TABLE

    def notify(self, event: str, key: bytes) -> None:
        """Do nothing."""


def _size_bytes(value: Value) -> int:
    return len(value) if type(value) is bytes else len(value) + TEXT_OVERHEAD_BYTES


def _row(
    values: dict[bytes, Value],
    versions: dict[bytes, int],
    expiries: dict[bytes, ExpiryTime],
    key: bytes,
) -> KeyRow | None:
    value = values.get(key)
    if value is None:
        return None
    return key, versions[key], expiries.get(key, _NO_EXPIRY), value


def _fit_into_one_log_entry(
    pairs: Iterable[tuple[bytes, ExpiryTime]],
) -> list[tuple[bytes, ExpiryTime]]:
    """The leading pairs that fit into one log entry, but at least one."""
    taken: list[tuple[bytes, ExpiryTime]] = []
    budget_bytes = EXPIRED_KEYS_BYTES_MAX
    for pair in pairs:
        budget_bytes -= len(pair[0])
        if taken and budget_bytes < 0:
            break
        taken.append(pair)
    return taken
