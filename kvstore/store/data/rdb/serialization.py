"""RDB value serialization: the format of DUMP, and of the keys in a ``dump.rdb``.

Rule 1: this module reads every encoding that Redis 2 to 8 and Valkey up to 9 have written. It
writes the simplest encoding that Redis 7.0 reads, since Redis re-encodes what it loads anyway. Only
hashes with expiring fields need Redis 7.4, and streams with active-times Redis 7.2.

Rule 2: this module knows no keys and no commands. ``kvstore/store/data/dump.py`` puts values into the
store.

Rule 3: malformed data raises RdbError. Time and memory depend on the bytes that are really there,
never on a length that the data claims. All compressed data together may expand to at most
``decompress_budget`` bytes.

Source: the encodings were derived from dumps of Redis 6.2, 7.0, 8.6 and 8.8, and of Valkey 8.1 and
9.1. Those of Redis 8.10 were derived from descriptions. Tests exchange values with Redis 7.0.15.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import batched, chain, islice
from math import isnan
from mmap import mmap
from typing import Final, NamedTuple

from kvstore.protocol.arguments import parse_canonical_int
from kvstore.store.data.rdb.compact_encodings import (
    lzf_decompress,
    read_intset,
    read_listpack,
    read_ziplist,
    read_zipmap,
    write_listpack,
)


class RdbError(ValueError):
    """The data is malformed, or is a value that this version can't read."""


class UnsupportedTypeError(RdbError):
    """The value has a type that this store does not support. The reader has skipped the value."""

    def __init__(self, name: str) -> None:
        super().__init__(f"its type is {name}, which can't be stored here")


class UnknownTypeError(RdbError):
    """The type code is unknown, so the value can't even be skipped."""

    def __init__(self, kind: int) -> None:
        super().__init__(f"the type {kind} is unknown here")


# ---- Values --------------------------------------------------------------------------------------

# A string value needs no class of its own: it is plain ``bytes``.


class ListValue(list[bytes]):
    """The elements of a list."""


class SetValue(list[bytes]):
    """The members of a set, without duplicates."""


class HashValue(list[tuple[bytes, bytes]]):
    """The (field, value) pairs of a hash, without duplicate fields."""


class ExpiringHashValue(list[tuple[bytes, bytes, int]]):
    """The (field, value, expiry) triples of a hash. The expiry is in Unix ms, and 0 means never."""


class SortedSetValue(list[tuple[bytes, float]]):
    """The (member, score) pairs of a sorted set, in any order, without duplicates or NaN."""


# A stream id as one integer: milliseconds in the upper 64 bits, and the sequence number below.
StreamId = int
StreamEntry = tuple[StreamId, list[bytes]]  # an id, and alternating fields and values


class RdbPendingEntry(NamedTuple):
    """A stream entry that was delivered to a consumer, but not acknowledged."""

    id: StreamId
    delivered_ms: int  # Unix time
    deliveries: int
    consumer: bytes


class RdbConsumerGroup(NamedTuple):
    """A consumer group."""

    name: bytes
    last_id: StreamId  # the id of the last delivered entry
    entries_read: int | None  # None if unknown
    consumers: dict[bytes, int]  # each consumer's seen-time, in Unix ms
    pending: list[RdbPendingEntry]  # sorted by id
    # The active-times that differ from the consumer's seen-time, in Unix ms. -1 means never.
    active_times: Mapping[bytes, int] = {}


class StreamValue(NamedTuple):
    """A stream. It may have no entries."""

    entries: list[StreamEntry]
    last_id: StreamId
    deleted_id_max: StreamId
    entries_added: int
    groups: list[RdbConsumerGroup]

    @property
    def has_active_times(self) -> bool:
        return any(group.active_times for group in self.groups)


RdbValue = (
    bytes | ListValue | SetValue | HashValue | ExpiringHashValue | SortedSetValue | StreamValue
)


def canonical_form(content: RdbValue) -> RdbValue:
    """Normalize a value, so that two dumps of the same content compare equal.

    Unordered elements are sorted. An ``ExpiringHashValue`` without any expiry becomes a
    ``HashValue``: Redis still dumps a hash with the expiring type after its last expiry is removed.
    Active-times are dropped, because not every server keeps them.
    """
    if isinstance(content, ExpiringHashValue) and not any(end for _, _, end in content):
        content = HashValue((field, value) for field, value, _ in content)
    if isinstance(content, SetValue | HashValue | ExpiringHashValue | SortedSetValue):
        return type(content)(sorted(content))  # type: ignore[arg-type]
    return strip_active_times(content)


def strip_active_times(content: RdbValue) -> RdbValue:
    """The value without the active-times of consumers, which Redis 7.0 lacks."""
    if isinstance(content, StreamValue) and content.has_active_times:
        return content._replace(groups=[each._replace(active_times={}) for each in content.groups])
    return content


def strip_field_expiries(content: RdbValue) -> RdbValue:
    """The value without field expiries, which Redis 7.0 lacks."""
    if isinstance(content, ExpiringHashValue):
        return HashValue((field, value) for field, value, _ in content)
    return content


# ---- The parts of the format ---------------------------------------------------------------------

# The first two bits of a length tell its encoding: 6 bits, 14 bits, 32 or 64 bits in the next
# bytes, or "special", which marks an integer or a compressed string instead of a length.
_LENGTH_14, _LENGTH_32, _LENGTH_64, _SPECIAL = 0x40, 0x80, 0x81, 0xC0
# RDB can store a numeric string as an integer. These are the sizes in bytes of its three forms.
_INTEGER_BYTES: Final = (1, 2, 4)
_COMPRESSED: Final = 3
_SCORE_BYTES: Final = 8
_ID_BYTES: Final = 16
_HALF: Final = 2**64 - 1  # masks one half of a stream id
_UNKNOWN: Final = 2**64 - 1  # a group's entries-read if it is not known
# the highest counter accepted, which leaves room to increment it in 64 bits
_COUNT_MAX: Final = 2**63
NO_PRODUCER_IDS: Final = (
    "Streams come without the ids that producers gave their entries: XADD knows no IDMP here."
)


class RdbReader:
    """Reads RDB primitives in sequence. Raises IndexError if the data ends too early."""

    def __init__(self, data: bytes | mmap, decompress_budget: int) -> None:
        self.data = data
        self.at = 0
        self.decompress_budget = decompress_budget  # in bytes
        self.templates: dict[int, list[bytes]] = {}  # field names shared by hashes, by template id
        self.dropped: set[str] = set()  # warnings about unsupported data that was skipped
        # Set this to False to validate a value without keeping all of it. The elements of lists and
        # streams, which expand most when they are decompressed, are then discarded to save memory.
        self.keeps_elements = True
        # Called during decoding with the number of elements, and of decompressed bytes, so far. It
        # may raise an exception to abort, for example at the memory limit.
        self.on_unpacked: Callable[[int, int], None] = lambda count, size_bytes: None
        self._unpacked_count = self._unpacked_bytes = 0

    @property
    def is_at_end(self) -> bool:
        return self.at == len(self.data)

    def take(self, count: int) -> bytes:
        part = self.data[self.at : self.at + count]
        if len(part) < count:
            raise IndexError
        self.at += count
        return part

    def read_uint(self, size_bytes: int) -> int:
        """Read a little-endian unsigned integer."""
        return int.from_bytes(self.take(size_bytes), "little")

    def read_time(self) -> int:
        """Read a Unix time in milliseconds, or -1."""
        time_ms = self.read_uint(8)
        return -1 if time_ms == _UNKNOWN else time_ms

    def read_length(self) -> int:
        first = self.data[self.at]
        self.at += 1
        if first & _SPECIAL == 0:
            return first
        if first & _SPECIAL == _LENGTH_14:
            return (first & 0x3F) << 8 | self.take(1)[0]
        if first in (_LENGTH_32, _LENGTH_64):
            return int.from_bytes(self.take(4 if first == _LENGTH_32 else 8), "big")
        raise ValueError

    def read_string(self) -> bytes:
        first = self.data[self.at]
        if first < _LENGTH_14:
            self.at += 1
            return self.take(first)
        if first < _SPECIAL:
            return self.take(self.read_length())
        self.at += 1
        kind = first & 0x3F
        if kind < len(_INTEGER_BYTES):
            digits = self.take(_INTEGER_BYTES[kind])
            return b"%d" % int.from_bytes(digits, "little", signed=True)
        if kind != _COMPRESSED:
            raise ValueError
        compressed_bytes, size_bytes = self.read_length(), self.read_length()
        self.decompress_budget -= size_bytes
        if self.decompress_budget < 0:
            raise ValueError
        self._count_unpacked(0, size_bytes)
        return lzf_decompress(self.take(compressed_bytes), size_bytes)

    def read_packed(self, parse: Callable[[bytes], list[bytes]]) -> list[bytes]:
        """Read a string that contains a listpack or ziplist, and return its elements."""
        return self.unpack(parse, self.read_string())

    def unpack(self, parse: Callable[[bytes], list[bytes]], packed: bytes) -> list[bytes]:
        """Parse a listpack or ziplist, and report the element count to ``on_unpacked``."""
        elements = parse(packed)
        self._count_unpacked(len(elements), 0)
        return elements

    def _count_unpacked(self, count: int, size_bytes: int) -> None:
        self._unpacked_count += count
        self._unpacked_bytes += size_bytes
        self.on_unpacked(self._unpacked_count, self._unpacked_bytes)

    def read_strings(self, count: int, tail_bytes: int = 0) -> list[bytes]:
        """Read ``count`` strings, each with the ``tail_bytes`` after it, such as a score.

        For speed, short strings are decoded here without calling ``read_string``.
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
                found.append(self.read_string() + self.take(tail_bytes))
                at = self.at
        if at > len(data):
            raise IndexError
        self.at = at
        return found

    def read_raw_stream_id(self) -> StreamId:
        return int.from_bytes(self.take(_ID_BYTES), "big")

    def read_stream_id(self) -> StreamId:
        return self.read_length() << 64 | self.read_length()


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


def _write_string_or_int(value: bytes) -> bytes:
    """Encode a string, in RDB's shorter integer form if it is a number that fits 32 bits."""
    number = parse_canonical_int(value) if len(value) <= 11 else None
    if number is not None:
        for kind, size_bytes in enumerate(_INTEGER_BYTES):
            if -(1 << 8 * size_bytes - 1) <= number < 1 << 8 * size_bytes - 1:
                return bytes([_SPECIAL | kind]) + number.to_bytes(size_bytes, "little", signed=True)
    return write_string(value)


# ---- Reading -------------------------------------------------------------------------------------


def read_value(reader: RdbReader, kind: int | None = None) -> RdbValue:
    """Read a value, and its type code unless ``kind`` gives it. Raises RdbError.

    The result may be an empty collection, because old versions of Redis saved such keys.
    """
    try:
        number = reader.read_uint(1) if kind is None else kind
        if number == KEY_METADATA:
            skip_key_metadata(reader)
            number = reader.read_uint(1)
        if number not in _READERS:
            raise UnknownTypeError(number)
        return _READERS[number](reader)
    except (LookupError, ValueError, OverflowError, struct.error) as error:
        if isinstance(error, RdbError):
            raise
        raise RdbError("its value is damaged") from error


# In a module's value, each item begins with an opcode. 0 ends the value, 5 is a string, 3 and 4 are
# floats of 4 and 8 bytes, and the others are integers, which are encoded like lengths.
_MODULE_END, _MODULE_STRING = 0, 5
_MODULE_BYTES: Final = {3: 4, 4: 8}


def skip_module(reader: RdbReader) -> None:
    """Skip a module's serialized value."""
    while (part := reader.read_length()) != _MODULE_END:
        if part == _MODULE_STRING:
            reader.read_string()
        elif part in _MODULE_BYTES:
            reader.take(_MODULE_BYTES[part])
        else:
            reader.read_length()


# Redis 8.6 and later write this byte before a value's type if modules have attached metadata to the
# key.
KEY_METADATA: Final = 243


def skip_key_metadata(reader: RdbReader) -> None:
    """Skip the metadata that modules attach to a key."""
    for _ in range(reader.read_length()):
        reader.take(4)  # skip the id of the module's metadata class
        skip_module(reader)


_NAME_LETTERS: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
_NAME_LENGTH: Final = 9


def _reject_module_value(reader: RdbReader) -> RdbValue:
    number = reader.read_length() >> 10  # the low 10 bits are the module's encoding version
    name = [_NAME_LETTERS[number >> 6 * at & 63] for at in reversed(range(_NAME_LENGTH))]
    skip_module(reader)
    raise UnsupportedTypeError(bytes(name).decode())


# In the RDB encoding of Redis' array type, each element has a tag. These tags mean that a string
# follows, or that an 8-byte number does.
_STRINGS, _NUMBERS = (0, 3), (1, 2)


def _reject_array_type(reader: RdbReader) -> RdbValue:
    count = reader.read_length()
    if reader.read_length():
        reader.read_length()  # skip the array's index for the next insertion
    for _ in range(count):
        reader.read_length()  # skip the element's index
        if (mark := reader.read_length()) in _STRINGS:
            reader.read_string()
        elif mark in _NUMBERS:
            reader.take(8)
        else:
            raise ValueError
    raise UnsupportedTypeError("array")


def _pairs(items: Sequence[bytes]) -> Iterable[tuple[bytes, bytes]]:
    return zip(items[::2], items[1::2], strict=True)


def _make_list(values: Iterable[bytes]) -> ListValue:
    return ListValue(values)


def _make_set(members: Sequence[bytes]) -> SetValue:
    if len(set(members)) < len(members):
        raise ValueError
    return SetValue(members)


def _make_hash(items: Sequence[bytes]) -> HashValue:
    value = HashValue(_pairs(items))
    if len(dict(value)) < len(value):
        raise ValueError
    return value


_EXPIRY_MS_MAX: Final = 2**48  # Redis stores a field's expiry in 48 bits
_NEVER: Final = 2**64 - 1  # how Valkey 9 writes "no expiry"


def _make_expiring_hash(triples: Iterable[tuple[bytes, bytes, int]]) -> ExpiringHashValue:
    value = ExpiringHashValue(triples)
    if len({field for field, _, _ in value}) < len(value) or not all(
        0 <= expires_at_ms < _EXPIRY_MS_MAX for _, _, expires_at_ms in value
    ):
        raise ValueError
    return value


def _read_valkey_expiring_hash(reader: RdbReader) -> ExpiringHashValue:
    def triple() -> tuple[bytes, bytes, int]:
        field, value, expires_at_ms = (
            reader.read_string(),
            reader.read_string(),
            reader.read_uint(8),
        )
        return field, value, 0 if expires_at_ms == _NEVER else expires_at_ms

    return _make_expiring_hash(triple() for _ in range(reader.read_length()))


def _read_expiring_hash(reader: RdbReader) -> ExpiringHashValue:
    earliest_ms = reader.read_uint(8)

    def triple() -> tuple[bytes, bytes, int]:
        after_ms, field, value = reader.read_length(), reader.read_string(), reader.read_string()
        return field, value, earliest_ms + after_ms - 1 if after_ms else 0

    return _make_expiring_hash(triple() for _ in range(reader.read_length()))


def _read_expiring_hash_listpack(reader: RdbReader) -> ExpiringHashValue:
    reader.read_uint(8)  # skip the earliest expiry
    items = reader.read_packed(read_listpack)
    return _make_expiring_hash(zip(items[::3], items[1::3], map(int, items[2::3]), strict=True))


# Newer Redis versions can store a hash's field names (its *template*) apart from its values. These
# codes say whether the names follow in one listpack, or as separate strings.
_PACKED_NAMES, _SINGLE_NAMES = 0, 1


def _read_inline_template(reader: RdbReader) -> list[bytes]:
    form = reader.read_length()
    if form == _PACKED_NAMES:
        return reader.read_packed(read_listpack)
    if form == _SINGLE_NAMES:
        return reader.read_strings(reader.read_length())
    raise ValueError


def _hash_from_template(names: Sequence[bytes], values: Sequence[bytes]) -> HashValue:
    return _make_hash([*chain.from_iterable(zip(names, values, strict=True))])


def _read_inline_template_hash(reader: RdbReader, *, is_packed: bool) -> HashValue:
    names = _read_inline_template(reader)
    if is_packed:
        # Skip the first element, which is the template's id. We already have the template's names.
        _, *values = reader.read_packed(read_listpack)
        return _hash_from_template(names, values)
    return _hash_from_template(names, reader.read_strings(len(names)))


def _read_shared_template_hash(reader: RdbReader, *, is_packed: bool) -> HashValue:
    """Read a hash that stores only its values, and the id of its list of field names.

    Those lists, the *templates*, are shared by many hashes, and must already be in
    ``RdbReader.templates``. Only RDB files have such hashes, and DUMP payloads do not.
    """
    if is_packed:
        number, *values = reader.read_packed(read_listpack)
        return _hash_from_template(reader.templates[int(number)], values)
    names = reader.templates[reader.read_length()]
    return _hash_from_template(names, reader.read_strings(len(names)))


def _make_sorted_set(members: Sequence[bytes], scores: Sequence[float]) -> SortedSetValue:
    if len(set(members)) < len(members) or any(map(isnan, scores)):
        raise ValueError
    return SortedSetValue(zip(members, scores, strict=True))


def _sorted_set_from_flat(items: Sequence[bytes]) -> SortedSetValue:
    return _make_sorted_set(items[::2], [*map(float, items[1::2])])


_SPECIAL_SCORES: Final = {253: b"nan", 254: b"inf", 255: b"-inf"}


def _read_sorted_set_v1(reader: RdbReader) -> SortedSetValue:
    """Read a sorted set whose scores are text."""
    items = []
    for _ in range(reader.read_length()):
        items.append(reader.read_string())
        size_bytes = reader.read_uint(1)
        items.append(_SPECIAL_SCORES.get(size_bytes) or reader.take(size_bytes))
    return _sorted_set_from_flat(items)


def _read_sorted_set_v2(reader: RdbReader) -> SortedSetValue:
    count = reader.read_length()
    found = reader.read_strings(count, _SCORE_BYTES)
    scores = struct.unpack(f"<{count}d", b"".join([each[-_SCORE_BYTES:] for each in found]))
    return _make_sorted_set([each[:-_SCORE_BYTES] for each in found], scores)


def _read_quicklist(reader: RdbReader) -> ListValue:
    value = ListValue()
    for _ in range(reader.read_length()):
        value += reader.read_packed(read_ziplist)
        if not reader.keeps_elements:
            del value[1:]
    return value


_PLAIN, _PACKED = 1, 2


def _read_quicklist_v2(reader: RdbReader) -> ListValue:
    value = ListValue()
    for _ in range(reader.read_length()):
        kind, node = reader.read_length(), reader.read_string()
        if kind not in (_PLAIN, _PACKED):
            raise ValueError
        value += [node] if kind == _PLAIN else reader.unpack(read_listpack, node)
        if not reader.keeps_elements:
            del value[1:]
    return value


# ---- Streams -------------------------------------------------------------------------------------

# The flags of a stream entry. _SAME_FIELDS means that the entry omits its field names, because they
# equal those at the start of its listpack.
_DELETED, _SAME_FIELDS = 1, 2


def _read_stream(reader: RdbReader, version: int) -> StreamValue:
    entries: list[StreamEntry] = []
    for _ in range(reader.read_length()):
        first_id = int.from_bytes(reader.read_string(), "big")
        found = _stream_entries(first_id, iter(reader.read_packed(read_listpack)))
        entries += found if reader.keeps_elements else ((entry_id, []) for entry_id, _ in found)
    count, last_id = reader.read_length(), reader.read_stream_id()
    ids = [entry_id for entry_id, _ in entries]
    # The ids must be above 0, strictly ascending, and no higher than the stream's last id.
    if count != len(ids) or [0, *ids] != sorted({0, *ids}) or max(ids, default=0) > last_id:
        raise ValueError
    deleted_id_max, entries_added = 0, count
    if version >= 2:
        reader.read_stream_id()  # skip the id of the first entry
        deleted_id_max, entries_added = (
            reader.read_stream_id(),
            _check_counter_overflow(reader.read_length()),
        )
    groups = [_read_group(reader, version) for _ in range(reader.read_length())]
    if version == 1:
        groups = [
            each._replace(entries_read=_estimate_entries_read(ids, last_id, each))
            for each in groups
        ]
    if len({group.name for group in groups}) < len(groups):
        raise ValueError
    if version >= 4:
        _skip_idempotent_producers(reader)
    return StreamValue(entries, last_id, deleted_id_max, entries_added, groups)


def _skip_idempotent_producers(reader: RdbReader) -> None:
    """Skip the state with which Redis 8.6 detects repeated XADDs (IDMP)."""
    reader.read_length()  # skip IDMP-DURATION, the time for which message ids are remembered
    reader.read_length()  # skip IDMP-MAXSIZE, the number of message ids that are remembered
    producers_count = reader.read_length()
    for _ in range(producers_count):
        reader.read_string()
        for _ in range(reader.read_length()):
            reader.read_string()
            reader.read_stream_id()
    reader.read_length()  # skip the count of idempotent XADDs that ever added an entry
    reader.read_length()  # skip the count of duplicate XADDs that were detected
    if producers_count:
        reader.dropped.add(NO_PRODUCER_IDS)


def _estimate_entries_read(
    ids: Sequence[StreamId], last_id: StreamId, group: RdbConsumerGroup
) -> int | None:
    """Estimate a group's entries-read, as Redis 7 does for a stream saved by Redis 6."""
    if not ids or group.last_id == last_id:
        return len(ids)
    return int(group.last_id == ids[0]) if group.last_id <= ids[0] else None


def _stream_entries(first_id: StreamId, elements: Iterator[bytes]) -> Iterator[StreamEntry]:
    """Yield the entries in one listpack of a stream, except those marked as deleted."""

    def number() -> int:
        return int(next(elements, b""))

    def items(count: int) -> list[bytes]:
        found = [*islice(elements, count)]
        if len(found) < count:
            raise ValueError
        return found

    count = number() + number()  # live entries plus deleted entries
    fields = items(number())
    number()
    for _ in range(count):
        flags = number()
        # Both halves of the id are stored as deltas from the first id, and may wrap around.
        time, sequence = (first_id >> 64) + number() & _HALF, first_id + number() & _HALF
        if flags & _SAME_FIELDS:
            entry_items = [*chain.from_iterable(zip(fields, items(len(fields)), strict=True))]
        else:
            entry_items = items(2 * number())
        number()  # the element count, for backward traversal
        if not entry_items:
            raise ValueError
        if not flags & _DELETED:
            yield time << 64 | sequence, entry_items
    if next(elements, None) is not None:
        raise ValueError


def _check_counter_overflow(number: int) -> int:
    """Return ``number``, or raise ValueError if it is so large that increments could overflow."""
    if number > _COUNT_MAX:
        raise ValueError
    return number


# XNACK leaves pending entries without an owner. They get this consumer name, which is also what
# Redis' XPENDING shows for them.
NO_CONSUMER: Final = b""
# The highest delivery count that is imported for a pending entry. XNACK FATAL sets the count to the
# maximum of a signed 64-bit integer, which further deliveries could overflow.
_DELIVERIES_MAX: Final = 2**62


def _read_group(reader: RdbReader, version: int) -> RdbConsumerGroup:
    name, last_id = reader.read_string(), reader.read_stream_id()
    entries_read = reader.read_length() if version >= 2 else _UNKNOWN
    delivered: dict[StreamId, tuple[int, int]] = {}
    for _ in range(reader.read_length()):
        entry_id = reader.read_raw_stream_id()
        delivered[entry_id] = reader.read_uint(8), _check_counter_overflow(reader.read_length())
    consumers: dict[bytes, int] = {}
    pending, active_times = [], {}
    for number in range(1, reader.read_length() + 1):
        consumer = reader.read_string()
        consumers[consumer] = reader.read_uint(8)
        if len(consumers) < number:
            raise ValueError
        if version >= 3 and (active_ms := reader.read_time()) != consumers[consumer]:
            active_times[consumer] = active_ms
        for _ in range(reader.read_length()):
            entry_id = reader.read_raw_stream_id()
            pending.append(RdbPendingEntry(entry_id, *delivered.pop(entry_id), consumer))
    if version >= 5:
        for _ in range(reader.read_length()):
            entry_id = reader.read_raw_stream_id()
            consumers.setdefault(NO_CONSUMER, 0)
            pending.append(RdbPendingEntry(entry_id, *delivered.pop(entry_id), NO_CONSUMER))
        pending = [e._replace(deliveries=min(e.deliveries, _DELIVERIES_MAX)) for e in pending]
    if delivered:
        raise ValueError
    known = None if entries_read == _UNKNOWN else _check_counter_overflow(entries_read)
    return RdbConsumerGroup(name, last_id, known, consumers, sorted(pending), active_times)


# The reader for each RDB type code. Type 22 is Valkey 9's hash with expiring fields.
_READERS: Final[dict[int, Callable[[RdbReader], RdbValue]]] = {
    0: RdbReader.read_string,
    1: lambda reader: _make_list(reader.read_strings(reader.read_length())),
    2: lambda reader: _make_set(reader.read_strings(reader.read_length())),
    3: _read_sorted_set_v1,
    4: lambda reader: _make_hash(reader.read_strings(2 * reader.read_length())),
    5: _read_sorted_set_v2,
    7: _reject_module_value,
    9: lambda reader: _make_hash(read_zipmap(reader.read_string())),
    10: lambda reader: _make_list(reader.read_packed(read_ziplist)),
    11: lambda reader: _make_set(read_intset(reader.read_string())),
    12: lambda reader: _sorted_set_from_flat(reader.read_packed(read_ziplist)),
    13: lambda reader: _make_hash(reader.read_packed(read_ziplist)),
    14: _read_quicklist,
    15: lambda reader: _read_stream(reader, 1),
    16: lambda reader: _make_hash(reader.read_packed(read_listpack)),
    17: lambda reader: _sorted_set_from_flat(reader.read_packed(read_listpack)),
    18: _read_quicklist_v2,
    19: lambda reader: _read_stream(reader, 2),
    20: lambda reader: _make_set(reader.read_packed(read_listpack)),
    21: lambda reader: _read_stream(reader, 3),
    22: _read_valkey_expiring_hash,
    24: _read_expiring_hash,
    25: _read_expiring_hash_listpack,
    26: lambda reader: _read_stream(reader, 4),
    27: lambda reader: _read_stream(reader, 5),
    28: _reject_array_type,
    29: lambda reader: _read_inline_template_hash(reader, is_packed=True),
    30: lambda reader: _read_shared_template_hash(reader, is_packed=True),
    31: lambda reader: _read_inline_template_hash(reader, is_packed=False),
    32: lambda reader: _read_shared_template_hash(reader, is_packed=False),
}

# ---- Writing -------------------------------------------------------------------------------------

_pack_score: Final = struct.Struct("<d").pack


def write_value(value: RdbValue) -> bytes:
    """Encode a value in RDB format, beginning with its type code."""
    match value:
        case bytes():
            return b"\x00" + _write_string_or_int(value)
        case ListValue():
            return b"\x01" + _write_strings(len(value), value)
        case SetValue():
            return b"\x02" + _write_strings(len(value), value)
        case HashValue():
            return b"\x04" + _write_strings(len(value), chain.from_iterable(value))
        case ExpiringHashValue():
            return b"\x18" + b"".join(_serialize_expiring_hash(value))
        case SortedSetValue():
            pairs = [write_string(member) + _pack_score(score) for member, score in value]
            return b"\x05" + write_length(len(value)) + b"".join(pairs)
        case StreamValue():
            return b"".join(write_stream_pieces(value, len(value.entries), value.entries))


# The type codes of the values that are written as a count, followed by their elements.
PLAIN_TYPES: Final[dict[type, bytes]] = {
    bytes: b"\x00",
    ListValue: b"\x01",
    SetValue: b"\x02",
    HashValue: b"\x04",
    SortedSetValue: b"\x05",
}


def write_value_header(kind: type, length: int) -> bytes:
    """Encode the type code and the length of a value whose content is then written in pieces.

    ``kind`` must be the class for a string, list, set, hash or sorted set.
    """
    return PLAIN_TYPES[kind] + write_length(length)


def write_scored_member(member: bytes, score: float) -> bytes:
    """Encode one member of a sorted set, with its score."""
    return write_string(member) + _pack_score(score)


_JOINED_MAX: Final = 10_000  # strings per ``join``, which holds the GIL


def _write_strings(count: int, strings: Iterable[bytes]) -> bytes:
    left, parts = iter(strings), [write_length(count)]
    while part := [
        # ``write_string`` is inlined for short strings, which are the most common.
        _SHORT[len(s)] + s if len(s) < _LENGTH_14 else write_string(s)
        for s in islice(left, _JOINED_MAX)
    ]:
        parts.append(b"".join(part))
    return b"".join(parts)


def write_value_for_valkey(value: RdbValue) -> bytes:
    """Like ``write_value``, for Valkey 9, which has its own type for hashes with fields that expire."""
    if not isinstance(value, ExpiringHashValue):
        return write_value(value)
    fields = [
        write_string(field) + write_string(its_value) + (end_ms or _NEVER).to_bytes(8, "little")
        for field, its_value, end_ms in value
    ]
    return b"\x16" + write_length(len(value)) + b"".join(fields)


def _serialize_expiring_hash(value: ExpiringHashValue) -> Iterator[bytes]:
    earliest_ms = min([expires_at_ms for _, _, expires_at_ms in value if expires_at_ms], default=0)
    yield earliest_ms.to_bytes(8, "little") + write_length(len(value))
    for field, its_value, expires_at_ms in value:
        yield write_length(expires_at_ms - earliest_ms + 1 if expires_at_ms else 0)
        yield write_string(field) + write_string(its_value)


_NODE_ENTRIES: Final = 100  # as many as Redis puts into one listpack


def write_stream_pieces(
    stream: StreamValue, count: int, entries: Iterable[StreamEntry]
) -> Iterator[bytes]:
    """Yield the RDB encoding of a stream in pieces.

    ``stream.entries`` is ignored. The ``count`` entries come from ``entries`` instead, so that they
    need not all be in memory.
    """
    has_active_times = stream.has_active_times
    yield (b"\x15" if has_active_times else b"\x13") + write_length(-(-count // _NODE_ENTRIES))
    first_id = 0
    for node in batched(entries, _NODE_ENTRIES):
        first_id = first_id or node[0][0]
        yield write_string(_write_raw_stream_id(node[0][0])) + write_string(
            write_listpack(_stream_node_elements(node))
        )
    yield write_length(count)
    for entry_id in (stream.last_id, first_id, stream.deleted_id_max):
        yield _write_stream_id(entry_id)
    yield write_length(stream.entries_added) + write_length(len(stream.groups))
    for group in stream.groups:
        yield from _serialize_consumer_group(group, has_active_times)


def write_time(time_ms: int) -> bytes:
    """Encode a Unix time in milliseconds, or -1."""
    return (time_ms & _HALF).to_bytes(8, "little")


def _write_raw_stream_id(entry_id: StreamId) -> bytes:
    return entry_id.to_bytes(_ID_BYTES, "big")


def _write_stream_id(entry_id: StreamId) -> bytes:
    return write_length(entry_id >> 64) + write_length(entry_id & _HALF)


def _id_delta(start: int, end: int) -> int:
    """Return ``end - start`` as a signed 64-bit number, for one half of a stream id."""
    distance = end - start & _HALF
    return distance - (distance >> 63 << 64)


def _stream_node_elements(entries: Sequence[StreamEntry]) -> Iterator[bytes | int]:
    first_id, first_pairs = entries[0]
    fields = first_pairs[::2]
    yield from (len(entries), 0, len(fields))
    yield from fields
    yield 0
    for entry_id, items in entries:
        is_same = items[::2] == fields
        yield _SAME_FIELDS if is_same else 0
        yield _id_delta(first_id >> 64, entry_id >> 64)
        yield _id_delta(first_id & _HALF, entry_id & _HALF)
        elements: list[bytes | int] = [*items[1::2]] if is_same else [len(items) // 2, *items]
        yield from elements
        yield len(elements) + 3


def _serialize_consumer_group(group: RdbConsumerGroup, has_active_times: bool) -> Iterator[bytes]:
    yield write_string(group.name) + _write_stream_id(group.last_id)
    entries_read = _UNKNOWN if group.entries_read is None else group.entries_read
    yield write_length(entries_read) + write_length(len(group.pending))
    ids: dict[bytes, list[bytes]] = {consumer: [] for consumer in group.consumers}
    for pending in group.pending:
        ids[pending.consumer].append(_write_raw_stream_id(pending.id))
        yield _write_raw_stream_id(pending.id) + pending.delivered_ms.to_bytes(8, "little")
        yield write_length(pending.deliveries)
    yield write_length(len(ids))
    for consumer, its_ids in ids.items():
        seen_ms = group.consumers[consumer]
        yield write_string(consumer) + write_time(seen_ms)
        if has_active_times:
            yield write_time(group.active_times.get(consumer, seen_ms))
        yield write_length(len(its_ids)) + b"".join(its_ids)
