"""RDB value serialization: the format of DUMP, and of the keys in a ``dump.rdb``.

Rule 1: this module reads every encoding that Redis 2 to 8 and Valkey up to 9 have written. It
writes the simplest one that 7.0 reads, as Redis re-encodes what it loads. Only expiring fields need
7.4.
Rule 2: it knows no keys and no commands. ``kvstore/data/dump.py`` puts values into the store.
Rule 3: malformed data raises RdbError. Time and memory follow from the bytes that are there, not
from what they claim. Compressed data may expand to ``decompress_budget`` bytes in all.

Source: the forms were found out from dumps of Redis 6.2, 7.0, 8.6 and 8.8 and of Valkey 8.1 and
9.1, and from
descriptions of the others, which are those of Redis 8.10. Tests exchange values with Redis 7.0.15.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from math import isnan
from mmap import mmap
from typing import Final, NamedTuple

from kvstore.data.rdb.listpack import (
    decompress,
    read_intset,
    read_listpack,
    read_ziplist,
    read_zipmap,
    write_listpack,
)
from kvstore.protocol.arguments import canonical_int


class RdbError(ValueError):
    """The data is malformed, or is a value that this version can't read."""


class ForeignTypeError(RdbError):
    """This store lacks the value's type. The reader has skipped the value."""

    def __init__(self, name: str) -> None:
        super().__init__(f"its type is {name}, which can't be stored here")


class UnknownTypeError(RdbError):
    """The type code is unknown, so the value can't even be skipped."""

    def __init__(self, kind: int) -> None:
        super().__init__(f"the type {kind} is unknown here")


# ---- Values --------------------------------------------------------------------------------------

# A string is ``bytes``.


class ListValue(list[bytes]):
    """The elements of a list."""


class SetValue(list[bytes]):
    """The members of a set, each once."""


class HashValue(list[tuple[bytes, bytes]]):
    """Fields with their values, each once."""


class ExpiringHashValue(list[tuple[bytes, bytes, int]]):
    """Fields with their values, and when they expire, in milliseconds of Unix time; 0: never."""


class SortedSetValue(list[tuple[bytes, float]]):
    """Members with their scores, each once, in any order. No score is NaN."""


# 64 bits of milliseconds, and 64 bits that tell entries of the same one apart.
StreamId = int
StreamEntry = tuple[StreamId, list[bytes]]  # with alternating fields and values


class Pending(NamedTuple):
    """An entry that a consumer has got, and not acknowledged."""

    id: StreamId
    delivered_ms: int  # Unix time
    deliveries: int
    consumer: bytes


class Group(NamedTuple):
    """A consumer group."""

    name: bytes
    last_id: StreamId  # the last one that was delivered
    entries_read: int | None  # None: Redis does not know
    consumers: dict[bytes, int]  # when each was last seen, in Unix time
    pending: list[Pending]  # the lowest id first


class StreamValue(NamedTuple):
    """A stream. It may have no entries."""

    entries: list[StreamEntry]
    last_id: StreamId
    deleted_id_max: StreamId
    entries_added: int
    groups: list[Group]


Content = (
    bytes | ListValue | SetValue | HashValue | ExpiringHashValue | SortedSetValue | StreamValue
)


def in_order(content: Content) -> Content:
    """Normalize a value, so that equal values compare equal.

    They may differ in the order of unordered elements, and in the type of a hash without expiring
    fields: Redis keeps writing one that had such a field as if it still had.
    """
    if isinstance(content, ExpiringHashValue) and not any(end for _, _, end in content):
        content = HashValue((field, value) for field, value, _ in content)
    if isinstance(content, SetValue | HashValue | ExpiringHashValue | SortedSetValue):
        return type(content)(sorted(content))  # type: ignore[arg-type]
    return content


def for_redis_7(content: Content) -> Content:
    """The value without field expiries, which Redis 7.0 lacks."""
    if isinstance(content, ExpiringHashValue):
        return HashValue((field, value) for field, value, _ in content)
    return content


# ---- The parts of the format ---------------------------------------------------------------------

# The first two bits of a length are its kind: 6 or 14 bits of length, a longer one, or no length.
_LENGTH_14, _LENGTH_32, _LENGTH_64, _SPECIAL = 0x40, 0x80, 0x81, 0xC0
_INTEGER_BYTES: Final = (1, 2, 4)  # by the kind of special string; kind 3 is a compressed one
_COMPRESSED: Final = 3
_SCORE_BYTES: Final = 8
_ID_BYTES: Final = 16
_HALF: Final = 2**64 - 1  # the bits of one half of an id
_UNKNOWN: Final = 2**64 - 1  # how many entries a group has read
_COUNT_MAX: Final = 2**63  # counting up from here never overflows 64 bits


class Reader:
    """Reads RDB primitives in sequence. Raises IndexError if the data ends too early."""

    def __init__(self, data: bytes | mmap, room_bytes: int) -> None:
        self.data = data
        self.at = 0
        self.room_bytes = room_bytes  # in bytes
        self.templates: dict[int, list[bytes]] = {}  # names of fields that many hashes share
        self.dropped: set[str] = set()  # warnings about data that this store drops

    @property
    def is_at_end(self) -> bool:
        return self.at == len(self.data)

    def take(self, count: int) -> bytes:
        part = self.data[self.at : self.at + count]
        if len(part) < count:
            raise IndexError
        self.at += count
        return part

    def number(self, size_bytes: int) -> int:
        """Read a little-endian unsigned integer."""
        return int.from_bytes(self.take(size_bytes), "little")

    def length(self) -> int:
        first = self.data[self.at]
        self.at += 1
        if first & _SPECIAL == 0:
            return first
        if first & _SPECIAL == _LENGTH_14:
            return (first & 0x3F) << 8 | self.take(1)[0]
        if first in (_LENGTH_32, _LENGTH_64):
            return int.from_bytes(self.take(4 if first == _LENGTH_32 else 8), "big")
        raise ValueError

    def string(self) -> bytes:
        first = self.data[self.at]
        if first & _SPECIAL != _SPECIAL:
            return self.take(self.length())
        self.at += 1
        kind = first & 0x3F
        if kind < len(_INTEGER_BYTES):
            digits = self.take(_INTEGER_BYTES[kind])
            return b"%d" % int.from_bytes(digits, "little", signed=True)
        if kind != _COMPRESSED:
            raise ValueError
        compressed_bytes, size_bytes = self.length(), self.length()
        self.room_bytes -= size_bytes
        if self.room_bytes < 0:
            raise ValueError
        return decompress(self.take(compressed_bytes), size_bytes)

    def strings(self, count: int, tail_bytes: int = 0) -> list[bytes]:
        """Read ``count`` strings, each with the ``tail_bytes`` bytes that follow it.

        Short strings, as most are, are read inline to save a call.
        """
        data, at = self.data, self.at
        found = []
        for _ in range(count):
            first = data[at]
            if first < _LENGTH_14:
                end = at + 1 + first + tail_bytes
                found.append(data[at + 1 : end])
                at = end
            else:
                self.at = at
                found.append(self.string() + self.take(tail_bytes))
                at = self.at
        if at > len(data):
            raise IndexError
        self.at = at
        return found

    def stream_id(self) -> StreamId:
        return int.from_bytes(self.take(_ID_BYTES), "big")

    def stream_id_in_parts(self) -> StreamId:
        return self.length() << 64 | self.length()


def write_length(length: int) -> bytes:
    if length < 1 << 6:
        return bytes([length])
    if length < 1 << 14:
        return (_LENGTH_14 << 8 | length).to_bytes(2, "big")
    if length < 1 << 32:
        return bytes([_LENGTH_32]) + length.to_bytes(4, "big")
    return bytes([_LENGTH_64]) + length.to_bytes(8, "big")


_SHORT: Final = [*map(write_length, range(_LENGTH_14))]


def write_string(value: bytes) -> bytes:
    length = len(value)
    return (_SHORT[length] if length < _LENGTH_14 else write_length(length)) + value


def _write_number(value: bytes) -> bytes:
    """A string, in a shorter form if it is a small integer."""
    number = canonical_int(value) if len(value) <= 11 else None
    if number is not None:
        for kind, size_bytes in enumerate(_INTEGER_BYTES):
            if -(1 << 8 * size_bytes - 1) <= number < 1 << 8 * size_bytes - 1:
                return bytes([_SPECIAL | kind]) + number.to_bytes(size_bytes, "little", signed=True)
    return write_string(value)


# ---- Reading -------------------------------------------------------------------------------------


def read_value(reader: Reader, kind: int | None = None) -> Content:
    """Read a value, and its type code unless ``kind`` gives it. Raises RdbError.

    Collections other than streams may be empty, as old versions of Redis left some.
    """
    try:
        number = reader.number(1) if kind is None else kind
        if number == ABOUT_KEY:
            skip_about_key(reader)
            number = reader.number(1)
        if number not in _READ:
            raise UnknownTypeError(number)
        return _READ[number](reader)
    except (LookupError, ValueError, OverflowError, struct.error) as error:
        if isinstance(error, RdbError):
            raise
        raise RdbError("its value is damaged") from error


# What stands before each part of a module's value, and how many bytes that has. Others are lengths.
_MODULE_END, _MODULE_STRING = 0, 5
_MODULE_BYTES: Final = {3: 4, 4: 8}


def skip_module(reader: Reader) -> None:
    """Skip a module's serialized value."""
    while (part := reader.length()) != _MODULE_END:
        if part == _MODULE_STRING:
            reader.string()
        elif part in _MODULE_BYTES:
            reader.take(_MODULE_BYTES[part])
        else:
            reader.length()


# Precedes the type if modules of Redis 8.6 or later attach metadata to the key.
ABOUT_KEY: Final = 243


def skip_about_key(reader: Reader) -> None:
    """Skip the metadata that modules attach to a key."""
    for _ in range(reader.length()):
        reader.take(4)  # whose it is
        skip_module(reader)


_NAME_LETTERS: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
_NAME_LENGTH: Final = 9


def _module(reader: Reader) -> Content:
    number = reader.length() >> 10  # the rest is a version
    name = [_NAME_LETTERS[number >> 6 * at & 63] for at in reversed(range(_NAME_LENGTH))]
    skip_module(reader)
    raise ForeignTypeError(bytes(name).decode())


# What marks the elements of an array that are strings, and those that are numbers.
_STRINGS, _NUMBERS = (0, 3), (1, 2)


def _array(reader: Reader) -> Content:
    count = reader.length()
    if reader.length():
        reader.length()  # where the next element goes
    for _ in range(count):
        reader.length()  # its index
        if (mark := reader.length()) in _STRINGS:
            reader.string()
        elif mark in _NUMBERS:
            reader.take(8)
        else:
            raise ValueError
    raise ForeignTypeError("array")


def _pairs(words: Sequence[bytes]) -> Iterable[tuple[bytes, bytes]]:
    return zip(words[::2], words[1::2], strict=True)


def _list(values: Iterable[bytes]) -> ListValue:
    return ListValue(values)


def _set(members: Sequence[bytes]) -> SetValue:
    if len(set(members)) < len(members):
        raise ValueError
    return SetValue(members)


def _hash(words: Sequence[bytes]) -> HashValue:
    value = HashValue(_pairs(words))
    if len(dict(value)) < len(value):
        raise ValueError
    return value


_DEADLINE_MS_MAX: Final = 2**48  # Redis keeps that many
_NEVER: Final = 2**64 - 1  # as Valkey 9 writes it


def _expiring_hash(triples: Iterable[tuple[bytes, bytes, int]]) -> ExpiringHashValue:
    value = ExpiringHashValue(triples)
    if len({field for field, _, _ in value}) < len(value) or not all(
        0 <= deadline_ms < _DEADLINE_MS_MAX for _, _, deadline_ms in value
    ):
        raise ValueError
    return value


def _expiring_hash_of_valkey(reader: Reader) -> ExpiringHashValue:
    def triple() -> tuple[bytes, bytes, int]:
        field, value, deadline_ms = reader.string(), reader.string(), reader.number(8)
        return field, value, 0 if deadline_ms == _NEVER else deadline_ms

    return _expiring_hash(triple() for _ in range(reader.length()))


def _expiring_hash_in_strings(reader: Reader) -> ExpiringHashValue:
    earliest_ms = reader.number(8)

    def triple() -> tuple[bytes, bytes, int]:
        after_ms, field, value = reader.length(), reader.string(), reader.string()
        return field, value, earliest_ms + after_ms - 1 if after_ms else 0

    return _expiring_hash(triple() for _ in range(reader.length()))


def _expiring_hash_in_listpack(reader: Reader) -> ExpiringHashValue:
    reader.number(8)  # the earliest expiry
    words = read_listpack(reader.string())
    return _expiring_hash(zip(words[::3], words[1::3], map(int, words[2::3]), strict=True))


# How the names of fields stand in a value that brings its own: in a listpack, or one by one.
_PACKED_NAMES, _SINGLE_NAMES = 0, 1


def _own_template(reader: Reader) -> list[bytes]:
    form = reader.length()
    if form == _PACKED_NAMES:
        return read_listpack(reader.string())
    if form == _SINGLE_NAMES:
        return reader.strings(reader.length())
    raise ValueError


def _by_template(names: Sequence[bytes], values: Sequence[bytes]) -> HashValue:
    return _hash([*chain.from_iterable(zip(names, values, strict=True))])


def _by_own_template(reader: Reader, *, is_packed: bool) -> HashValue:
    names = _own_template(reader)
    if is_packed:
        _, *values = read_listpack(reader.string())  # the template has a number in Redis
        return _by_template(names, values)
    return _by_template(names, reader.strings(len(names)))


def _by_shared_template(reader: Reader, *, is_packed: bool) -> HashValue:
    """Read a hash that uses a shared template. Only files have these: ``RdbReader.templates``."""
    if is_packed:
        number, *values = read_listpack(reader.string())
        return _by_template(reader.templates[int(number)], values)
    names = reader.templates[reader.length()]
    return _by_template(names, reader.strings(len(names)))


def _sorted_set(members: Sequence[bytes], scores: Sequence[float]) -> SortedSetValue:
    if len(set(members)) < len(members) or any(map(isnan, scores)):
        raise ValueError
    return SortedSetValue(zip(members, scores, strict=True))


def _scored(words: Sequence[bytes]) -> SortedSetValue:
    return _sorted_set(words[::2], [*map(float, words[1::2])])


_SPECIAL_SCORES: Final = {253: b"nan", 254: b"inf", 255: b"-inf"}


def _old_sorted_set(reader: Reader) -> SortedSetValue:
    """Read a sorted set whose scores are text."""
    words = []
    for _ in range(reader.length()):
        words.append(reader.string())
        size_bytes = reader.number(1)
        words.append(_SPECIAL_SCORES.get(size_bytes) or reader.take(size_bytes))
    return _scored(words)


def _new_sorted_set(reader: Reader) -> SortedSetValue:
    count = reader.length()
    found = reader.strings(count, _SCORE_BYTES)
    scores = struct.unpack(f"<{count}d", b"".join([each[-_SCORE_BYTES:] for each in found]))
    return _sorted_set([each[:-_SCORE_BYTES] for each in found], scores)


def _quicklist(reader: Reader) -> ListValue:
    nodes = (read_ziplist(reader.string()) for _ in range(reader.length()))
    return _list(chain.from_iterable(nodes))


_PLAIN, _PACKED = 1, 2


def _quicklist_2(reader: Reader) -> ListValue:
    value = ListValue()
    for _ in range(reader.length()):
        kind, node = reader.length(), reader.string()
        if kind not in (_PLAIN, _PACKED):
            raise ValueError
        value += [node] if kind == _PLAIN else read_listpack(node)
    return value


# ---- Streams -------------------------------------------------------------------------------------

# An entry has the fields of the first one in its listpack, or its own.
_DELETED, _SAME_FIELDS = 1, 2


def _stream(reader: Reader, version: int) -> StreamValue:
    entries: list[StreamEntry] = []
    for _ in range(reader.length()):
        first_id = int.from_bytes(reader.string(), "big")
        entries += _stream_entries(first_id, iter(read_listpack(reader.string())))
    count, last_id = reader.length(), reader.stream_id_in_parts()
    ids = [entry_id for entry_id, _ in entries]
    # They grow, from more than 0 to the last one that there ever was.
    if count != len(ids) or [0, *ids] != sorted({0, *ids}) or max(ids, default=0) > last_id:
        raise ValueError
    deleted_id_max, entries_added = 0, count
    if version >= 2:
        reader.stream_id_in_parts()  # that of the first entry
        deleted_id_max, entries_added = reader.stream_id_in_parts(), _count(reader.length())
    groups = [_group(reader, version) for _ in range(reader.length())]
    if version == 1:
        groups = [each._replace(entries_read=_estimate(ids, last_id, each)) for each in groups]
    if len({group.name for group in groups}) < len(groups):
        raise ValueError
    if version >= 4:
        _drop_producers(reader)
    return StreamValue(entries, last_id, deleted_id_max, entries_added, groups)


def _drop_producers(reader: Reader) -> None:
    """Skip the state with which Redis 8.6 detects repeated XADDs (IDMP)."""
    reader.length()  # how long it remembers them
    reader.length()  # how many
    producers_count = reader.length()
    for _ in range(producers_count):
        reader.string()
        for _ in range(reader.length()):
            reader.string()
            reader.stream_id_in_parts()
    reader.length()  # how many there were
    reader.length()  # and how many were repeated
    if producers_count:
        reader.dropped.add(
            "Streams come without the ids that producers gave their entries: XADD knows no IDMP here."
        )


def _estimate(ids: Sequence[StreamId], last_id: StreamId, group: Group) -> int | None:
    """Estimate a group's entries-read, as Redis 7 does for a stream saved by Redis 6."""
    if not ids or group.last_id == last_id:
        return len(ids)
    return int(group.last_id == ids[0]) if group.last_id <= ids[0] else None


def _stream_entries(first_id: StreamId, elements: Iterator[bytes]) -> Iterator[StreamEntry]:
    """The entries of a listpack, in which numbers stand between fields and values."""

    def number() -> int:
        return int(next(elements, b""))

    def words(count: int) -> list[bytes]:
        found = [*islice(elements, count)]
        if len(found) < count:
            raise ValueError
        return found

    count = number() + number()  # those that are there, and those that were deleted
    fields = words(number())
    number()
    for _ in range(count):
        flags = number()
        # Each half is a delta from that of the first id, and may wrap around.
        time, sequence = (first_id >> 64) + number() & _HALF, first_id + number() & _HALF
        if flags & _SAME_FIELDS:
            its_words = [*chain.from_iterable(zip(fields, words(len(fields)), strict=True))]
        else:
            its_words = words(2 * number())
        number()  # the element count, for backward traversal
        if not its_words:
            raise ValueError
        if not flags & _DELETED:
            yield time << 64 | sequence, its_words
    if next(elements, None) is not None:
        raise ValueError


def _count(number: int) -> int:
    """Return a counter that nodes will increment. Raises ValueError if it could overflow."""
    if number > _COUNT_MAX:
        raise ValueError
    return number


# XNACK leaves entries that nobody owns. Here their consumer has this name, as XPENDING shows it in Redis.
NOBODY: Final = b""
# XNACK FATAL sets the highest count that there is. This one leaves room for more deliveries.
_DELIVERIES_MAX: Final = 2**62


def _group(reader: Reader, version: int) -> Group:
    name, last_id = reader.string(), reader.stream_id_in_parts()
    entries_read = reader.length() if version >= 2 else _UNKNOWN
    delivered: dict[StreamId, tuple[int, int]] = {}
    for _ in range(reader.length()):
        entry_id = reader.stream_id()
        delivered[entry_id] = reader.number(8), _count(reader.length())
    consumers: dict[bytes, int] = {}
    pending = []
    for number in range(1, reader.length() + 1):
        consumer = reader.string()
        consumers[consumer] = reader.number(8)
        if len(consumers) < number:
            raise ValueError
        if version >= 3:
            reader.number(8)  # when it last got something
        for _ in range(reader.length()):
            entry_id = reader.stream_id()
            pending.append(Pending(entry_id, *delivered.pop(entry_id), consumer))
    if version >= 5:
        for _ in range(reader.length()):
            entry_id = reader.stream_id()
            consumers.setdefault(NOBODY, 0)
            pending.append(Pending(entry_id, *delivered.pop(entry_id), NOBODY))
        pending = [e._replace(deliveries=min(e.deliveries, _DELIVERIES_MAX)) for e in pending]
    if delivered:
        raise ValueError
    known = None if entries_read == _UNKNOWN else _count(entries_read)
    return Group(name, last_id, known, consumers, sorted(pending))


# By the number of the type. Valkey 9 has one of its own for hashes with fields that expire.
_READ: Final[dict[int, Callable[[Reader], Content]]] = {
    0: lambda reader: reader.string(),
    1: lambda reader: _list(reader.strings(reader.length())),
    2: lambda reader: _set(reader.strings(reader.length())),
    3: _old_sorted_set,
    4: lambda reader: _hash(reader.strings(2 * reader.length())),
    5: _new_sorted_set,
    7: _module,
    9: lambda reader: _hash(read_zipmap(reader.string())),
    10: lambda reader: _list(read_ziplist(reader.string())),
    11: lambda reader: _set(read_intset(reader.string())),
    12: lambda reader: _scored(read_ziplist(reader.string())),
    13: lambda reader: _hash(read_ziplist(reader.string())),
    14: _quicklist,
    15: lambda reader: _stream(reader, 1),
    16: lambda reader: _hash(read_listpack(reader.string())),
    17: lambda reader: _scored(read_listpack(reader.string())),
    18: _quicklist_2,
    19: lambda reader: _stream(reader, 2),
    20: lambda reader: _set(read_listpack(reader.string())),
    21: lambda reader: _stream(reader, 3),
    22: _expiring_hash_of_valkey,
    24: _expiring_hash_in_strings,
    25: _expiring_hash_in_listpack,
    26: lambda reader: _stream(reader, 4),
    27: lambda reader: _stream(reader, 5),
    28: _array,
    29: lambda reader: _by_own_template(reader, is_packed=True),
    30: lambda reader: _by_shared_template(reader, is_packed=True),
    31: lambda reader: _by_own_template(reader, is_packed=False),
    32: lambda reader: _by_shared_template(reader, is_packed=False),
}

# ---- Writing -------------------------------------------------------------------------------------

_pack_score: Final = struct.Struct("<d").pack


def write_value(value: Content) -> bytes:
    """A value with its type before it."""
    match value:
        case bytes():
            return b"\x00" + _write_number(value)
        case ListValue():
            return b"\x01" + _write_strings(len(value), value)
        case SetValue():
            return b"\x02" + _write_strings(len(value), value)
        case HashValue():
            return b"\x04" + _write_strings(len(value), chain.from_iterable(value))
        case ExpiringHashValue():
            return b"\x18" + b"".join(_expiring_hash_parts(value))
        case SortedSetValue():
            pairs = [write_string(member) + _pack_score(score) for member, score in value]
            return b"\x05" + write_length(len(value)) + b"".join(pairs)
        case StreamValue():
            return b"\x13" + b"".join(_stream_parts(value))


_JOINED: Final = 10_000  # a join holds the GIL


def _write_strings(count: int, strings: Iterable[bytes]) -> bytes:
    left, parts = iter(strings), [write_length(count)]
    while part := [
        # As ``write_string`` does. Most are short, and a call takes longer.
        _SHORT[len(s)] + s if len(s) < _LENGTH_14 else write_string(s)
        for s in islice(left, _JOINED)
    ]:
        parts.append(b"".join(part))
    return b"".join(parts)


def write_value_for_valkey(value: Content) -> bytes:
    """Like ``write_value``, for Valkey 9, which has its own type for hashes with fields that expire."""
    if not isinstance(value, ExpiringHashValue):
        return write_value(value)
    fields = [
        write_string(field) + write_string(its_value) + (end_ms or _NEVER).to_bytes(8, "little")
        for field, its_value, end_ms in value
    ]
    return b"\x16" + write_length(len(value)) + b"".join(fields)


def _expiring_hash_parts(value: ExpiringHashValue) -> Iterator[bytes]:
    earliest_ms = min([deadline_ms for _, _, deadline_ms in value if deadline_ms], default=0)
    yield earliest_ms.to_bytes(8, "little") + write_length(len(value))
    for field, its_value, deadline_ms in value:
        yield write_length(deadline_ms - earliest_ms + 1 if deadline_ms else 0)
        yield write_string(field) + write_string(its_value)


_NODE_ENTRIES: Final = 100  # as many as Redis puts into one listpack


def _stream_parts(stream: StreamValue) -> Iterator[bytes]:
    entries = stream.entries
    nodes = [entries[at : at + _NODE_ENTRIES] for at in range(0, len(entries), _NODE_ENTRIES)]
    yield write_length(len(nodes))
    for node in nodes:
        yield write_string(_id(node[0][0])) + write_string(write_listpack(_packed(node)))
    yield write_length(len(entries))
    for entry_id in (stream.last_id, entries[0][0] if entries else 0, stream.deleted_id_max):
        yield _id_in_parts(entry_id)
    yield write_length(stream.entries_added) + write_length(len(stream.groups))
    for group in stream.groups:
        yield from _group_parts(group)


def _id(entry_id: StreamId) -> bytes:
    return entry_id.to_bytes(_ID_BYTES, "big")


def _id_in_parts(entry_id: StreamId) -> bytes:
    return write_length(entry_id >> 64) + write_length(entry_id & _HALF)


def _distance(start: int, end: int) -> int:
    """What to add to one half of an id to get that of another, as a signed number of 64 bits."""
    distance = end - start & _HALF
    return distance - (distance >> 63 << 64)


def _packed(entries: Sequence[StreamEntry]) -> Iterator[bytes | int]:
    first_id, first_words = entries[0]
    fields = first_words[::2]
    yield from (len(entries), 0, len(fields))
    yield from fields
    yield 0
    for entry_id, words in entries:
        is_same = words[::2] == fields
        yield _SAME_FIELDS if is_same else 0
        yield _distance(first_id >> 64, entry_id >> 64)
        yield _distance(first_id & _HALF, entry_id & _HALF)
        elements: list[bytes | int] = [*words[1::2]] if is_same else [len(words) // 2, *words]
        yield from elements
        yield len(elements) + 3


def _group_parts(group: Group) -> Iterator[bytes]:
    yield write_string(group.name) + _id_in_parts(group.last_id)
    entries_read = _UNKNOWN if group.entries_read is None else group.entries_read
    yield write_length(entries_read) + write_length(len(group.pending))
    ids: dict[bytes, list[bytes]] = {consumer: [] for consumer in group.consumers}
    for pending in group.pending:
        ids[pending.consumer].append(_id(pending.id))
        yield _id(pending.id) + pending.delivered_ms.to_bytes(8, "little")
        yield write_length(pending.deliveries)
    yield write_length(len(ids))
    for consumer, its_ids in ids.items():
        yield write_string(consumer) + group.consumers[consumer].to_bytes(8, "little")
        yield write_length(len(its_ids)) + b"".join(its_ids)
