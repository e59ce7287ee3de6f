"""The consumer groups of a stream, stored in one sorted map (a ``BlockMap``).

An element of that map is called a *row* here. A row's name begins with a letter for its kind, and
is followed by the fields shown:

    letter  rest of the name         value
    g       group name               group number, last delivered id, entries read
    c       group, consumer name     consumer number, seen-time, and active-time if it differs
    n       number                   the name of the group or consumer with that number
    p       group, id                a pending entry: its consumer, delivery time and count
    o       consumer, id             nothing: an index of each consumer's pending entries
    t       group, time, sequence    the id of a pending entry: an index by delivery time

The ``t`` rows are the *idle index*, in which XREADGROUP CLAIM finds idle entries without a scan. A
group gets the index with its first CLAIM or XNACK, so other groups do not pay for it.

A group with that index also numbers its deliveries, to order those in the same millisecond. An
entry's ``p`` row stores its sequence number, and the ``g`` row stores the latest one.

An entry that XNACK has released belongs to NO_CONSUMER, and has the delivery time 0.

Rows refer to groups and consumers by number rather than by name, which saves memory when there are
a million pending entries. No counters are stored, because the map can quickly count the rows in a
range. ``kvstore/store/data/stream/group_commands.py`` has the commands.

Commands take and return Unix time, as in Redis. But times are stored in *cluster time*, which does
not jump when a system clock is set, so that idle times stay correct. Rows that were last written
below cluster level 7 (``kvstore/version.py``) hold Unix time instead: see _CLUSTER_TIME_BASE.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple

from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.execution_context import ExecutionContext
from kvstore.store.data.stream.ids import (
    ID_MAX,
    first_id_at,
    pack_id,
    pack_int,
    unpack_id,
    unpack_ints,
)
from kvstore.store.data.stream.stream_state import Stream
from kvstore.version import REDIS_7_4_LEVEL, REDIS_8_8_LEVEL, STREAM_CLAIMS_LEVEL

_GROUP_ROW: Final = b"g"
_CONSUMER_ROW: Final = b"c"
_NUMBER_ROW: Final = b"n"
_PENDING_ROW: Final = b"p"
_OWNED_ROW: Final = b"o"
_IDLE_ROW: Final = b"t"

# The owner of the pending entries that XNACK has released. Real consumers are numbered from 1.
NO_CONSUMER: Final = 0
NEVER_ACTIVE: Final = -1  # the active-time of a consumer that has got no entry yet; stored as 0

# This offset is added to a cluster time before it is stored, to tell it from the Unix times in
# older data. Those fit in 64 bits, and a time with this offset never does.
_CLUSTER_TIME_BASE: Final = 2**65
_TIME_MAX: Final = 2**64 - 1


class Consumer(NamedTuple):
    """A consumer of a group."""

    name: bytes
    number: int
    seen_ms: int  # when the consumer last tried to read or claim, in Unix time
    active_ms: int  # when it last got a pending entry, or NEVER_ACTIVE


class PendingEntry(NamedTuple):
    """An entry of the pending entries list (PEL): delivered, but not acknowledged."""

    id: int
    consumer: int  # the consumer's number
    delivered_ms: int
    deliveries: int


@dataclass(slots=True)
class ConsumerGroup:
    """A consumer group, while a command works on it."""

    rows: BlockMap
    context: ExecutionContext
    name: bytes
    number: int
    last_id: int  # the id of the last delivered entry
    # The entries-read of XINFO GROUPS: how many entries, including deleted ones, were ever added
    # with ids up to ``last_id``. None if unknown.
    read_count: int | None
    # The number of the latest delivery. These numbers order the entries that were delivered in the
    # same millisecond. A group starts numbering its deliveries at its first XREADGROUP CLAIM or
    # XNACK, and has None here until then.
    sequence: int | None = None

    def save(self) -> None:
        """Store ``last_id``, ``read_count`` and ``sequence``."""
        count = 0 if self.read_count is None else self.read_count + 1
        value = pack_int(self.number) + pack_id(self.last_id) + pack_int(count)
        if self.sequence is not None:
            value += pack_int(self.sequence)
        self.rows.exchange(_GROUP_ROW + self.name, value)

    def destroy(self) -> None:
        """Remove the group, and all that belongs to it."""
        for consumer in [*self.consumers()]:
            _delete_rows(self.rows, _OWNED_ROW, consumer.number)
            self.rows.remove(_NUMBER_ROW + pack_int(consumer.number))
        _delete_rows(self.rows, _CONSUMER_ROW, self.number)
        _delete_rows(self.rows, _PENDING_ROW, self.number)
        _delete_rows(self.rows, _IDLE_ROW, self.number)
        self.rows.remove(_NUMBER_ROW + pack_int(self.number))
        self.rows.remove(_GROUP_ROW + self.name)

    # ---- Consumers -----------------------------------------------------------------------------

    def consumers(self) -> Iterator[Consumer]:
        """The group's consumers, sorted by name."""
        prefix = _CONSUMER_ROW + pack_int(self.number)
        for name, value in self.rows.pairs(*_row_range(_CONSUMER_ROW, self.number)):
            yield self._decode_consumer(name[len(prefix) :], value)

    @property
    def consumer_count(self) -> int:
        return _count_rows(self.rows, _CONSUMER_ROW, self.number)

    def find_consumer(self, name: bytes) -> Consumer | None:
        value = self.rows.get(self._consumer_row_key(name))
        return None if value is None else self._decode_consumer(name, value)

    def _decode_consumer(self, name: bytes, value: bytes) -> Consumer:
        number, seen, *active = unpack_ints(value)
        seen_ms = self._unix_ms(seen)
        if not active:
            return Consumer(name, number, seen_ms, seen_ms)
        return Consumer(
            name, number, seen_ms, self._unix_ms(*active) if active[0] else NEVER_ACTIVE
        )

    def consumer_name(self, consumer: int) -> bytes:
        """The name of the consumer with this number."""
        return self.rows.get(_NUMBER_ROW + pack_int(consumer)) or b""

    def touch_consumer(
        self, name: bytes, seen_ms: int, active_ms: int | None = None
    ) -> tuple[int, bool]:
        """Record when a consumer was last seen, and create the consumer if needed.

        Without ``active_ms``, its active-time stays. Below level 12, it has none but its seen-time.
        Return its number, and whether it is new.
        """
        row = self._consumer_row_key(name)
        known = self.rows.get(row)
        if known is None:
            number = _allocate_group_or_consumer_id(self.rows, name)
        else:
            (number,) = unpack_ints(_first_int(known))
        value = pack_int(number) + self._pack_time(seen_ms)
        if active_ms != seen_ms and self.context.level >= REDIS_7_4_LEVEL:
            if active_ms is None:
                active_ms = self._decode_consumer(name, known).active_ms if known else NEVER_ACTIVE
            value += pack_int(0) if active_ms == NEVER_ACTIVE else self._pack_time(active_ms)
        self.rows.exchange(row, value)
        return number, known is None

    def remove_consumer(self, consumer: Consumer) -> int:
        """Remove a consumer and its pending entries; returns their count."""
        count = self.pending_count_of(consumer.number)
        # Nodes compare hashes of their storage blocks, so all must lay out the data identically.
        # The faster branches below give a different layout than a log below level 8 was applied
        # with. So replay such a log the slow way.
        if self.context.level < STREAM_CLAIMS_LEVEL:
            self.acknowledge([pending.id for pending in self.pending_of(consumer.number)])
        elif count == self.pending_count:
            _delete_rows(self.rows, _PENDING_ROW, self.number)
            _delete_rows(self.rows, _IDLE_ROW, self.number)
            _delete_rows(self.rows, _OWNED_ROW, consumer.number)
        else:
            start, stop = map(self.rows.rank, _row_range(_OWNED_ROW, consumer.number))
            owned, prefix = (
                _OWNED_ROW + pack_int(consumer.number),
                _PENDING_ROW + pack_int(self.number),
            )
            names = self.rows.names_between(start, stop)
            self.rows.delete(start, stop)
            names = [name.replace(owned, prefix, 1) for name in names]
            if self.sequence is None:
                self.rows.remove_existing(names)
            else:
                self._unindex(self.rows.pop_all(names).values())
        self.rows.remove(_NUMBER_ROW + pack_int(consumer.number))
        self.rows.remove(self._consumer_row_key(consumer.name))
        return count

    def _consumer_row_key(self, name: bytes) -> bytes:
        return _CONSUMER_ROW + pack_int(self.number) + name

    # ---- Pending entries -----------------------------------------------------------------------

    def pending(self, first: int = 0, last: int = ID_MAX) -> Iterator[PendingEntry]:
        """The pending entries with ids in [first, last]."""
        for number, value in self._rows_by_id(_PENDING_ROW + pack_int(self.number), first, last):
            yield self._decode_pending(number, value)

    def pending_of(
        self, consumer: int, first: int = 0, last: int = ID_MAX
    ) -> Iterator[PendingEntry]:
        """One consumer's pending entries with ids in [first, last]."""
        for number, _ in self._rows_by_id(_OWNED_ROW + pack_int(consumer), first, last):
            pending = self.find_pending(number)
            assert pending is not None, "a consumer owns an entry that is not pending"
            yield pending

    def _rows_by_id(self, prefix: bytes, first: int, last: int) -> Iterator[tuple[int, bytes]]:
        for name, value in self.rows.pairs(prefix + pack_id(first), prefix + pack_id(last) + b"\0"):
            yield unpack_id(name[len(prefix) :]), value

    @property
    def pending_count(self) -> int:
        return _count_rows(self.rows, _PENDING_ROW, self.number)

    def pending_id_range(self) -> tuple[int, int]:
        """Return the lowest and the highest pending id. At least one entry must be pending."""
        start, stop = map(self.rows.rank, _row_range(_PENDING_ROW, self.number))
        names = [name for name, _ in self.rows.at_ranks((start, stop - 1))]
        first, last = (
            unpack_id(name[len(_PENDING_ROW + pack_int(self.number)) :]) for name in names
        )
        return first, last

    def pending_count_of(self, consumer: int) -> int:
        return _count_rows(self.rows, _OWNED_ROW, consumer)

    def find_pending(self, number: int) -> PendingEntry | None:
        """The pending entry with this id."""
        value = self.rows.get(self._pending_row_key(number))
        return None if value is None else self._decode_pending(number, value)

    def find_all_pending(self, entry_ids: Iterable[int]) -> list[PendingEntry]:
        """The pending entries among these ids."""
        prefix = _PENDING_ROW + pack_int(self.number)
        found = self.rows.get_all([prefix + pack_id(number) for number in entry_ids])
        return [
            self._decode_pending(unpack_id(row[len(prefix) :]), value)
            for row, value in found.items()
        ]

    def _decode_pending(self, number: int, value: bytes) -> PendingEntry:
        consumer, time, deliveries, *_ = unpack_ints(value)
        return PendingEntry(number, consumer, self._unix_ms(time), deliveries)

    def deliver(self, delivered: Sequence[PendingEntry], former: Sequence[PendingEntry]) -> None:
        """Add the entries in ``delivered`` to the pending lists of their consumers.

        ``former`` holds the old records of the entries that were pending already. Those entries are
        taken away from their previous consumers.
        """
        if former:
            owners = {pending.id: pending.consumer for pending in delivered}
            moved = [old for old in former if owners.get(old.id, old.consumer) != old.consumer]
            self.rows.remove_all([*map(_consumer_pel_row_key, moved)])
        prefix = _PENDING_ROW + pack_int(self.number)
        rows: dict[bytes, bytes] = {}
        for number, consumer, delivered_ms, deliveries in delivered:
            name, owner = pack_id(number), pack_int(consumer)
            time = pack_int(0) if consumer == NO_CONSUMER else self._pack_time(delivered_ms)
            rows[prefix + name] = owner + time + pack_int(deliveries)
            if consumer != NO_CONSUMER:
                rows[_OWNED_ROW + owner + name] = b""
        if self.sequence is None:
            self.rows.put_all_returning_old(rows)
            return
        for number in dict.fromkeys(pending.id for pending in delivered):
            self.sequence += 1
            name = pack_id(number)
            rows[prefix + name] += pack_int(self.sequence)
            rows[self._idle_index_row_key(rows[prefix + name])] = name
        replaced = self.rows.put_all_returning_old(rows)
        self._unindex(value for row, value in replaced.items() if row.startswith(prefix))
        self.save()

    def deliver_new(self, entry_ids: Sequence[int], consumer: int, now_ms: int) -> None:
        """Store entries as pending, with a delivery count of 1.

        Some may already be pending, if XGROUP SETID has moved the group back.
        """
        # The common case: a consumer reads a single entry.
        if len(entry_ids) == 1 and self.sequence is None:
            name, owner = pack_id(entry_ids[0]), pack_int(consumer)
            row = _PENDING_ROW + pack_int(self.number) + name
            if self.rows.get(row) is None:
                self.rows.add(row, owner + self._pack_time(now_ms) + pack_int(1))
                self.rows.exchange(_OWNED_ROW + owner + name, b"")
                return
        delivered = [PendingEntry(number, consumer, now_ms, 1) for number in entry_ids]
        self.deliver(delivered, self.find_all_pending(entry_ids))

    def acknowledge(self, entry_ids: Sequence[int]) -> int:
        """Remove entries from the PEL; returns how many were pending."""
        prefix = _PENDING_ROW + pack_int(self.number)
        if len(entry_ids) == 1:  # the common case
            name = pack_id(entry_ids[0])
            if (value := self.rows.pop(prefix + name)) is None:
                return 0
            self.rows.pop(_OWNED_ROW + _first_int(value) + name)
            found = {name: value}
        else:
            found = self.rows.pop_all([prefix + pack_id(number) for number in entry_ids])
            self.rows.remove_all(
                [
                    _OWNED_ROW + _first_int(value) + row[len(prefix) :]
                    for row, value in found.items()
                ]
            )
        if self.sequence is not None:
            self._unindex(found.values())
        return len(found)

    def _pending_row_key(self, number: int) -> bytes:
        return _PENDING_ROW + pack_int(self.number) + pack_id(number)

    # ---- The idle index ------------------------------------------------------------------------

    def build_idle_index(self) -> bool:
        """Start indexing the pending entries by delivery time. Return False if they already are."""
        if self.sequence is not None:
            return False
        self.sequence = 0
        self.deliver([*self.pending()], ())
        return True

    def by_idle_time(self) -> Iterator[tuple[int, int]]:
        """Yield (id, delivery time) of the pending entries, the longest idle first.

        ``build_idle_index`` must have been called.
        """
        for row, name in self.rows.pairs(*_row_range(_IDLE_ROW, self.number)):
            _, time, _ = unpack_ints(row[len(_IDLE_ROW) :])
            yield unpack_id(name), self._unix_ms(time)

    def remove_from_idle_index(self, entry_ids: Iterable[int]) -> None:
        """Make XREADGROUP CLAIM skip these pending entries, which are gone from the stream."""
        self._unindex(self.rows.get_all(map(self._pending_row_key, entry_ids)).values())

    def _unindex(self, values: Iterable[bytes]) -> None:
        self.rows.remove_all([*map(self._idle_index_row_key, values)])

    def _idle_index_row_key(self, value: bytes) -> bytes:
        """Return a pending entry's key in the index by delivery time.

        ``value`` is the entry's encoded consumer, delivery time, delivery count and sequence
        number.
        """
        _, time, _, *sequence = unpack_ints(value)
        return _IDLE_ROW + b"".join(map(pack_int, (self.number, time, *sequence)))

    # ---- Times ---------------------------------------------------------------------------------

    def _pack_time(self, unix_ms: int) -> bytes:
        if not self.context.supports_idle_times:
            return pack_int(unix_ms)
        return pack_int(_CLUSTER_TIME_BASE + unix_ms - self.context.clock_offset_ms)

    def _unix_ms(self, time: int) -> int:
        if time <= _TIME_MAX:
            return time
        return min(max(time - _CLUSTER_TIME_BASE + self.context.clock_offset_ms, 0), _TIME_MAX)


def _first_int(value: bytes) -> bytes:
    """Return the first packed integer in ``value``, still encoded: a length byte and its bytes."""
    return value[: 1 + value[0]]


def _consumer_pel_row_key(pending: PendingEntry) -> bytes:
    return _OWNED_ROW + pack_int(pending.consumer) + pack_id(pending.id)


# ---- Groups ------------------------------------------------------------------------------------


def create_group(
    stream: Stream, name: bytes, last_id: int, read_count: int | None
) -> ConsumerGroup:
    """Add a group that is not there yet."""
    number = _allocate_group_or_consumer_id(stream.groups, name)
    group = ConsumerGroup(stream.groups, stream.context, name, number, last_id, read_count)
    group.save()
    return group


def find_group(stream: Stream, name: bytes) -> ConsumerGroup | None:
    value = stream.groups.get(_GROUP_ROW + name)
    return None if value is None else _decode_group(stream, name, value)


def all_groups(stream: Stream) -> list[ConsumerGroup]:
    """The stream's groups, sorted by name."""
    pairs = stream.groups.pairs(_GROUP_ROW, _row_kind_upper_bound(_GROUP_ROW))
    return [_decode_group(stream, name[len(_GROUP_ROW) :], value) for name, value in pairs]


def _decode_group(stream: Stream, name: bytes, value: bytes) -> ConsumerGroup:
    number, last_id, read_count, sequence = _decode_group_row(value)
    return ConsumerGroup(stream.groups, stream.context, name, number, last_id, read_count, sequence)


# Cached, because many commands, such as XACK, read a group without changing it.
@lru_cache(maxsize=100)
def _decode_group_row(value: bytes) -> tuple[int, int, int | None, int | None]:
    number, time, sequence, count, *index = unpack_ints(value)
    last_id = first_id_at(time) | sequence
    return number, last_id, count - 1 if count else None, index[0] if index else None


def _allocate_group_or_consumer_id(rows: BlockMap, name: bytes) -> int:
    """Give a new group or consumer the next free number, record its name, and return the number."""
    end = rows.rank(_row_kind_upper_bound(_NUMBER_ROW))
    ((last, _),) = rows.slice(end - 1, end) or [(b"", b"")]
    number = 1 + (unpack_ints(last[len(_NUMBER_ROW) :])[0] if last.startswith(_NUMBER_ROW) else 0)
    rows.put(_NUMBER_ROW + pack_int(number), name)
    return number


# ---- How many entries a group has read ---------------------------------------------------------


class EntriesReadEstimator:
    """Computes the entries-read and lag of XINFO GROUPS, in the cases in which Redis can too.

    XDEL leaves gaps in a stream, and only the highest deleted id is remembered. So the counts are
    unknown if a gap may lie in the range to be counted.
    """

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._added = stream.added_count
        self._first_id = stream.entries.first_id()
        has_gap = self._first_id is not None and self._first_id <= stream.last_deleted_id
        self._gap_id = stream.last_deleted_id if has_gap else 0

    def _entries_up_to(self, number: int) -> int | None:
        """Count the entries ever added whose id is at most ``number``. Return None if unknown."""
        if not self._added:
            return 0
        last_id = self._stream.last_id
        if number == last_id or (self._first_id is None and number < last_id):
            return self._added
        if self._first_id is None or self._gap_id or number > self._first_id:
            return None
        return self._stream.removed_count + (number == self._first_id)

    def _is_behind_all(self, group: ConsumerGroup) -> bool:
        return self._first_id is not None and group.last_id < self._first_id

    def _has_gap_ahead(self, group: ConsumerGroup) -> bool:
        return 0 < self._gap_id >= group.last_id

    def advance(self, group: ConsumerGroup, number: int) -> None:
        """Update the group's last id and entries-read after it has read the entry ``number``."""
        if self._stream.context.level >= REDIS_8_8_LEVEL:
            may_skip = self._is_behind_all(group) or self._has_gap_ahead(group)
        else:
            # In a log below level 9, update ``read_count`` as Redis 7.0 does. Redis 7.0
            # simply adds 1, even if entries that the group never read were trimmed or deleted just
            # before this one.
            may_skip = number <= self._gap_id
        if group.read_count is not None and not may_skip:
            group.read_count += 1
        elif self._added:
            group.read_count = self._entries_up_to(number)
        group.last_id = number

    def lag(self, group: ConsumerGroup) -> int | None:
        """Return how many entries the group has yet to read, or None if that is unknown."""
        if self._first_id is None or (self._is_behind_all(group) and not self._gap_id):
            return len(self._stream.entries)
        count = group.read_count
        if count is None or self._has_gap_ahead(group):
            count = self._entries_up_to(group.last_id)
        return None if count is None else self._added - count


# ---- Rows --------------------------------------------------------------------------------------


def _row_kind_upper_bound(kind: bytes) -> bytes:
    """Return the byte after the one-byte prefix ``kind``, as the end of a range: b"p" -> b"q"."""
    return bytes((kind[0] + 1,))


def _row_range(kind: bytes, number: int) -> tuple[bytes, bytes]:
    """Return the [start, stop) range of the map keys with the prefix ``kind + pack_int(number)``.

    For example, ``_row_range(_PENDING_ROW, 3)`` covers all pending entries of group 3.
    """
    return kind + pack_int(number), kind + pack_int(number + 1)


def _count_rows(rows: BlockMap, kind: bytes, number: int) -> int:
    return rows.count_between(*_row_range(kind, number))


def _delete_rows(rows: BlockMap, kind: bytes, number: int) -> None:
    start, stop = _row_range(kind, number)
    rows.delete(rows.rank(start), rows.rank(stop))
