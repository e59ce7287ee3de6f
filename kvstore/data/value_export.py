"""Converts stored values to and from the ``RdbValue`` types, for DUMP, RESTORE and exports."""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.data.engine import value_types
from kvstore.data.engine.block_list import BlockList
from kvstore.data.engine.block_map import BlockMap, Pair
from kvstore.data.engine.execution_context import Moment
from kvstore.data.engine.expiring_fields import ExpiringFields
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.value_types import Value, ValueType, pack, type_of, unpack
from kvstore.data.rdb import serialization
from kvstore.data.rdb.serialization import (
    Content,
    ExpiringHashValue,
    HashValue,
    ListValue,
    SetValue,
    SortedSetValue,
    StreamValue,
)
from kvstore.data.stream import consumer_groups
from kvstore.data.stream.consumer_groups import NO_CONSUMER
from kvstore.data.stream.ids import ID_MAX
from kvstore.data.stream.stream_state import Stream
from kvstore.data.zset.sorted_set import SortedSet
from kvstore.protocol.arguments import Expiry
from kvstore.version import STREAM_CLAIMS_LEVEL


def read_content(keys: Keyspace, value: Value) -> Content:
    """A stored value with all its elements, as an ``RdbValue``."""
    if isinstance(value, bytes):
        return value
    parts = unpack(value)
    match type_of(value):
        case value_types.LIST:
            elements = BlockList(keys.blocks, *parts)
            return ListValue(elements.slice(0, len(elements)))
        case value_types.SET:
            return SetValue(BlockMap(keys.blocks, *parts).names())
        case value_types.HASH:
            words = BlockMap(keys.blocks, *parts).words()
            return HashValue(zip(words[::2], words[1::2], strict=True))
        case value_types.SORTED_SET:
            members = SortedSet(keys.blocks, parts)
            return SortedSetValue(members.slice(0, len(members)))
        case value_types.STREAM:
            return _read_stream(Stream(keys, b"", parts))
        case value_types.EXPIRING_HASH:
            return _read_expiring_hash(
                keys.moment, ExpiringFields(keys.blocks, keys.moment, *parts)
            )
    return keys.whole(value)


def write_content(keys: Keyspace, content: Content) -> Value:
    """Build a value to store from an ``RdbValue``. It gets its own blocks."""
    match content:
        case bytes():
            return content
        case ListValue():
            elements = BlockList(keys.blocks)
            elements.fill(content)
            return pack(value_types.LIST, (elements.part,))
        case SetValue():
            return _map(keys, value_types.SET, ((member, b"") for member in content))
        case HashValue():
            return _map(keys, value_types.HASH, content)
        case ExpiringHashValue():
            return _expiring_hash(keys, content)
        case SortedSetValue():
            members = SortedSet(keys.blocks)
            members.fill(content)
            return pack(value_types.SORTED_SET, members.parts)
        case StreamValue():
            return pack(value_types.STREAM, _written_stream(keys, content).parts)


def _map(keys: Keyspace, kind: ValueType, pairs: Iterable[Pair]) -> Value:
    elements = BlockMap(keys.blocks)
    elements.fill(pairs)
    return pack(kind, (elements.part,))


# ---- Hashes with fields that expire --------------------------------------------------------------


def _read_expiring_hash(moment: Moment, fields: ExpiringFields) -> Content:
    words = fields.words()
    pairs = HashValue(zip(words[::2], words[1::2], strict=True))
    deadlines = [*map(fields.deadline, words[::2])]
    if not any(deadlines):  # those that had one have expired
        return pairs
    ends = [0 if d is None else moment.deadline_ms(d) + moment.clock_offset_ms for d in deadlines]
    return ExpiringHashValue((*pair, end) for pair, end in zip(pairs, ends, strict=True))


def _expiring_hash(keys: Keyspace, content: ExpiringHashValue) -> Value:
    fields = ExpiringFields(keys.blocks, keys.moment)
    for field, value, deadline_ms in content:
        fields.put(field, value)
        if deadline_ms:  # if it has passed, nobody sees the field, and a PURGE removes it
            deadline = keys.deadline_after(Expiry(deadline_ms, is_absolute=True))
            fields.set_deadline(field, deadline)
    return pack(*fields.kept())


# ---- Streams -------------------------------------------------------------------------------------


def _read_stream(stream: Stream) -> StreamValue:
    return StreamValue(
        [*stream.entries.between(0, ID_MAX)],
        stream.last_id,
        stream.last_deleted_id,
        stream.added_count,
        [*map(_read_group, consumer_groups.all_groups(stream))],
    )


def _read_group(group: consumer_groups.Group) -> serialization.Group:
    consumers = [*group.consumers()]
    names = {consumer.number: consumer.name for consumer in consumers}
    seen = {consumer.name: consumer.seen_ms for consumer in consumers}
    pending = [*group.pending()]
    if any(each.consumer == NO_CONSUMER for each in pending):  # Redis 7.0 needs an owner
        names[NO_CONSUMER] = serialization.NOBODY
        seen = {serialization.NOBODY: 0, **seen}  # in the order of names, as Redis dumps them
    return serialization.Group(
        group.name,
        group.last_id,
        group.read_count,
        seen,
        [
            serialization.Pending(each.id, each.delivered_ms, each.deliveries, names[each.consumer])
            for each in pending
        ],
    )


def _written_stream(keys: Keyspace, content: StreamValue) -> Stream:
    stream = Stream(keys, b"", (b"", b"", b""))
    for number, words in content.entries:
        stream.entries.append(number, words)
    stream.last_id, stream.last_deleted_id = content.last_id, content.deleted_id_max
    stream.added_count = content.entries_added
    for name, last_id, read_count, consumers, pending in content.groups:
        group = consumer_groups.create_group(stream, name, last_id, read_count)
        has_released = (
            consumers.get(serialization.NOBODY) == 0 and keys.moment.level >= STREAM_CLAIMS_LEVEL
        )
        numbers = {
            its_name: NO_CONSUMER if has_released and not its_name else group.see(its_name, ms)[0]
            for its_name, ms in consumers.items()
        }
        group.deliver(
            [
                consumer_groups.Pending(
                    each.id, numbers[each.consumer], each.delivered_ms, each.deliveries
                )
                for each in pending
            ],
            (),
        )
    return stream
