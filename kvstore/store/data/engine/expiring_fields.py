"""Hashes with expiring fields.

Most hashes have no such fields, and are just one ``BlockMap``. When a field first gets an expiry,
the hash gets the type EXPIRING_HASH, which consists of three maps and a summary:

- ``values`` maps each field to its value.
- ``expiries`` maps each expiring field to its expiry.
- ``order`` has the sorted (expiry, field) pairs, for finding the expired fields.
- ``next`` has the earliest expiry that was set as a TTL, and the earliest set in Unix time.

Rule 1: an expired field stays stored until the primary logs the internal command PURGE for it
(``kvstore/store/state/internal_entries.py``). Until then commands do not see the field, and writing to it
creates a new field. So no command has to remove a million fields at once.

Rule 2: an expired field never comes back, even if the next primary's clock is behind. So a read may
hide a field only if its expiry is no later than the last log entry's timestamp. For a more recent
expiry, the read raises ExpiredKeysError. The server then appends the current time to the Raft log,
and reads again. A script's command goes into the log instead, which logs its time too. Keys work
the same way: see rule 2 of ``kvstore/store/data/engine/keyspace.py``.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvstore.store.data.engine.block_map import BlockMap, Pair
from kvstore.store.data.engine.blocks import NO_LIMIT, Blocks
from kvstore.store.data.engine.execution_context import ExecutionContext, ExpiryTime
from kvstore.store.data.engine.value_types import EXPIRING_HASH, HASH, Value, ValueType, unpack

_EXPIRY: Final = struct.Struct(">?Q")  # (whether the time is Unix time, the time in ms)
# The first byte of an encoded expiry: 0 if it was set as a TTL, and 1 if it was set as a Unix time.
# TTLs count on the cluster's own clock, which setting a system clock does not affect.
_KINDS: Final = (b"\0", b"\1")


def next_field_expiries(value: Value | None) -> Sequence[ExpiryTime]:
    """Return a hash's earliest field expiries; nothing if the value has no expiring fields.

    There are up to two: the earliest one set as a TTL (HEXPIRE), and the earliest one set as a Unix
    time (HEXPIREAT). They are kept apart because they count on different clocks.
    """
    if type(value) is not str or value[0] != EXPIRING_HASH.letter:
        return ()
    return _parse_next_expiries(unpack(value)[-1])


def _parse_next_expiries(part: bytes) -> Sequence[ExpiryTime]:
    return [ExpiryTime(int(item)) for item in part.split()]


def _encode_expiry(expires_at: int) -> bytes:
    return _EXPIRY.pack(expires_at < 0, abs(expires_at))


def _decode_expiry(data: bytes) -> ExpiryTime:
    is_unix_time, time_ms = _EXPIRY.unpack_from(data)
    return ExpiryTime(-time_ms if is_unix_time else time_ms)


class ExpiringFields:
    """A hash with expiring fields, as the running command sees it.

    It can be used in place of a ``BlockMap``, and hides the fields that have expired.
    """

    def __init__(
        self,
        blocks: Blocks,
        context: ExecutionContext,
        values: bytes = b"",
        expiries: bytes = b"",
        order: bytes = b"",
        next_: bytes = b"",
    ) -> None:
        """Open a hash from its stored form. For a hash without expiries, pass only ``values``."""
        self.values = BlockMap(blocks, values)
        self._expiries = BlockMap(blocks, expiries)
        self._order = BlockMap(blocks, order)
        # The hash's earliest field expiries, encoded for storing. Changing any field's expiry sets
        # this to None, so that ``to_parts`` computes it again.
        self._next_part: bytes | None = next_
        # The earliest field expiries when the hash was opened: one among the TTLs, and one among
        # the Unix times. If neither has passed, no field has expired.
        self._next = _parse_next_expiries(next_)
        self._blocks = blocks
        self._context = context

    def to_parts(self) -> tuple[ValueType, tuple[bytes, ...]]:
        """Return the hash's type and stored form. The type is HASH if no expiry is left."""
        if not len(self._expiries):
            return HASH, (self.values.part,)
        if self._next_part is None:
            pairs = [next(self._order.pairs(kind, kind + b"\xff"), None) for kind in _KINDS]
            self._next_part = b" ".join([b"%d" % _decode_expiry(pair[0]) for pair in pairs if pair])
        parts = self.values.part, self._expiries.part, self._order.part, self._next_part
        return EXPIRING_HASH, parts

    @property
    def expiries_count(self) -> int:
        """How many stored fields have an expiry, including those that have expired."""
        return len(self._expiries)

    # ---- Expired fields ----

    def _expired_ranks(self, now_ms: int) -> Sequence[range]:
        """Return the index ranges in ``_order`` of the fields that have expired by ``now_ms``.

        There are two ranges, because ``_order`` has all expiries that were set as TTLs first, and
        then all that were set in Unix time.
        """
        if not any(map(self._context.has_passed, self._next)):
            return ()
        rank, unix_ms = self._order.rank, now_ms + self._context.clock_offset_ms
        return (
            range(rank(_encode_expiry(now_ms + 1))),
            range(rank(_KINDS[1]), rank(_encode_expiry(-unix_ms - 1))),
        )

    def count_expired(self) -> int:
        """Return the number of expired fields.

        May raise ExpiredKeysError: see ``ExecutionContext.note_unlogged_expiry``.
        """
        context = self._context
        count = sum(map(len, self._expired_ranks(context.now_ms)))
        if count and count > sum(map(len, self._expired_ranks(context.log_timestamp_ms))):
            context.note_unlogged_expiry()
        return count

    def _expired_names(self) -> list[bytes]:
        """The names of the expired fields. May raise ExpiredKeysError."""
        if not self.count_expired():
            return []
        ranks = self._expired_ranks(self._context.now_ms)
        return [name for part in ranks for name in self._names(part.start, part.stop)]

    def _names(self, start: int, stop: int) -> list[bytes]:
        """Return the fields from index ``start`` to ``stop`` in ``_order``, the index by expiry."""
        return [name[_EXPIRY.size :] for name, _ in self._order.slice(start, stop)]

    def has_live_fields(self) -> bool:
        """Return whether at least one field has not expired.

        If all fields have expired, this may raise ExpiredKeysError, as ``count_expired`` does.
        """
        # Turn off ``read_budget``, which aborts a long read so that it can be retried on a snapshot
        # of its keys. KEYS and SCAN call this method, and can't be retried that way because they
        # name no keys.
        blocks = self._blocks
        budget, blocks.read_budget = blocks.read_budget, NO_LIMIT
        try:
            expired_count = sum(map(len, self._expired_ranks(self._context.now_ms)))
            return len(self.values) > expired_count or len(self) > 0
        finally:
            blocks.read_budget = budget

    def purge(self, count_max: int) -> Sequence[bytes]:
        """Remove up to ``count_max`` expired fields, and return their names."""
        names: list[bytes] = []
        # Delete the later range first, so that the ranks of the earlier range stay valid.
        for ranks in reversed(self._expired_ranks(self._context.now_ms)):
            stop = min(ranks.stop, ranks.start + count_max - len(names))
            names += self._names(ranks.start, stop)
            self._order.delete(ranks.start, stop)
        self._expiries.remove_all(names)
        self._next_part = None
        self.values.remove_all(names)
        return names

    # ---- What commands see ----

    def __len__(self) -> int:
        return len(self.values) - self.count_expired()

    def __contains__(self, name: bytes) -> bool:
        return name in self.values and not self._is_expired(name)

    def get(self, name: bytes) -> bytes | None:
        return None if self._is_expired(name) else self.values.get(name)

    def values_of(self, names: Sequence[bytes]) -> list[bytes | None]:
        return [*map(self.get, names)]

    def _is_expired(self, name: bytes) -> bool:
        expires_at = self.expiry_of(name)
        return expires_at is not None and self._context.check_expired(expires_at)

    def expiry_of(self, name: bytes) -> ExpiryTime | None:
        """Return when a field expires, or None if it has no expiry."""
        data = self._expiries.get(name)
        return None if data is None else _decode_expiry(data)

    def flat_items(self) -> list[bytes]:
        return [item for flat in self.flat_item_chunks() for item in flat]

    def flat_item_chunks(self) -> Iterator[list[bytes]]:
        gone = {*self._expired_names()}
        for flat in self.values.flat_item_chunks():
            if gone:
                pairs = zip(flat[::2], flat[1::2], strict=True)
                yield [item for pair in pairs if pair[0] not in gone for item in pair]
            else:
                yield flat

    def sample(self, ranks: Iterable[int]) -> list[Pair]:
        gone = sorted(map(self.values.rank, self._expired_names()))
        # Convert each index among the live fields to an index into ``values``, which also holds the
        # expired fields. To do so, add the number of expired fields that come earlier.
        #
        # ``left[i]`` is the number of live fields before the i-th expired field.
        left = [rank - at for at, rank in enumerate(gone)]
        return self.values.at_ranks(rank + bisect_right(left, rank) for rank in ranks)

    def scan(self, position: int, count: int) -> tuple[list[Pair], int]:
        pairs, position = self.values.scan(position, count)
        return [pair for pair in pairs if not self._is_expired(pair[0])], position

    # ---- What commands change ----

    def put(self, name: bytes, value: bytes) -> bool:
        """Set a field and clear its expiry; returns whether it is new."""
        is_new = name not in self
        self.set_expiry(name, None)
        self.values.put(name, value)
        return is_new

    def put_all(self, pairs: Iterable[Pair]) -> int:
        return sum([self.put(*pair) for pair in pairs])

    def remove_all(self, names: Iterable[bytes]) -> int:
        return sum([self.remove(name) for name in names])

    def remove(self, name: bytes) -> bool:
        if name not in self:
            return False
        self.set_expiry(name, None)
        return self.values.remove(name)

    def set_expiry(self, name: bytes, expires_at: ExpiryTime | None) -> None:
        """Set a field's expiry, or remove it if ``expires_at`` is None.

        If ``expires_at`` is in the past, do not read from this object afterwards. It remembers the
        earliest expiry from when it was opened, and so may not notice that this field has expired.
        """
        old, new = (
            self._expiries.get(name),
            None if expires_at is None else _encode_expiry(expires_at),
        )
        if old == new:
            return
        self._next_part = None
        if old is None:
            self._context.local.new_expiries_count += 1
        else:
            self._order.remove(old + name)
        if new is None:
            self._expiries.remove(name)
        else:
            self._expiries.put(name, new)
            self._order.put(new + name)
