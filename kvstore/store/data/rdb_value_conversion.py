"""Converts stored values to and from the ``RdbValue`` types, for DUMP, RESTORE and exports."""

from collections.abc import Iterable, Iterator
from itertools import accumulate, pairwise, starmap

from kvstore.protocol.arguments import Expiry
from kvstore.store.data.engine import value_types
from kvstore.store.data.engine.block_list import BlockList
from kvstore.store.data.engine.block_map import BlockMap, Pair
from kvstore.store.data.engine.blocks import string_length
from kvstore.store.data.engine.execution_context import ExecutionContext
from kvstore.store.data.engine.expiring_fields import ExpiringFields
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import Value, ValueType, pack, type_of, unpack
from kvstore.store.data.rdb import serialization
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    ListValue,
    RdbValue,
    SetValue,
    SortedSetValue,
    StreamValue,
    write_string,
    write_value_header,
)
from kvstore.store.data.stream import consumer_groups
from kvstore.store.data.stream.consumer_groups import NO_CONSUMER
from kvstore.store.data.stream.ids import ID_MAX
from kvstore.store.data.stream.stream_state import Stream
from kvstore.store.data.zset.sorted_set import SortedSet
from kvstore.version import STREAM_CLAIMS_LEVEL


def export_value(keys: Keyspace, value: Value) -> RdbValue:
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
            flat = BlockMap(keys.blocks, *parts).flat_items()
            return HashValue(zip(flat[::2], flat[1::2], strict=True))
        case value_types.SORTED_SET:
            members = SortedSet(keys.blocks, parts)
            return SortedSetValue(members.slice(0, len(members)))
        case value_types.STREAM:
            stream = Stream(keys, b"", parts)
            return _export_stream(stream, [*stream.entries.between(0, ID_MAX)])
        case value_types.EXPIRING_HASH:
            return _export_expiring_hash(
                keys.context, ExpiringFields(keys.blocks, keys.context, *parts)
            )
    return keys.string_bytes(value)


def write_value_pieces(keys: Keyspace, value: str) -> Iterator[bytes]:
    """Yield the RDB encoding of a large value in pieces, decoding about one block at a time.

    The first piece begins with the RDB type. Hashes with expiring fields are not supported, and
    streams lack their active-times.
    """
    parts = unpack(value)
    match type_of(value):
        case value_types.LIST:
            elements = BlockList(keys.blocks, *parts)
            yield write_value_header(ListValue, len(elements))
            for start, stop in pairwise([0, *accumulate(keys.blocks.directory(*parts).counts)]):
                yield b"".join(map(write_string, elements.slice(start, stop)))
        case value_types.SET:
            names = BlockMap(keys.blocks, *parts)
            yield write_value_header(SetValue, len(names))
            yield from map(write_string, names.iter_names())
        case value_types.HASH:
            fields = BlockMap(keys.blocks, *parts)
            yield write_value_header(HashValue, len(fields))
            for flat in fields.flat_items_by_block():
                yield b"".join(map(write_string, flat))
        case value_types.SORTED_SET:
            members = SortedSet(keys.blocks, parts)
            yield write_value_header(SortedSetValue, len(members))
            yield from starmap(serialization.write_scored_member, members.pairs())
        case value_types.STREAM:
            stream = Stream(keys, b"", parts)
            outline = serialization.strip_active_times(_export_stream(stream, []))
            assert isinstance(outline, StreamValue)
            yield from serialization.write_stream_pieces(
                outline, len(stream.entries), stream.entries.between(0, ID_MAX)
            )
        case _:
            chunks = keys.string_chunks(value)
            yield write_value_header(bytes, string_length(*parts))
            yield from chunks


def import_value(keys: Keyspace, content: RdbValue) -> Value:
    """Convert an ``RdbValue`` to the form in which a key stores it.

    The elements of a large collection are written to ``keys.blocks`` right away, and the result
    only points to them. The caller must store the result under a key, or those blocks would leak.
    """
    match content:
        case bytes():
            return content
        case ListValue():
            elements = BlockList(keys.blocks)
            elements.fill(content)
            return pack(value_types.LIST, (elements.part,))
        case SetValue():
            return _import_map(keys, value_types.SET, ((member, b"") for member in content))
        case HashValue():
            return _import_map(keys, value_types.HASH, content)
        case ExpiringHashValue():
            return _import_expiring_hash(keys, content)
        case SortedSetValue():
            members = SortedSet(keys.blocks)
            members.fill(content)
            return pack(value_types.SORTED_SET, members.parts)
        case StreamValue():
            return pack(value_types.STREAM, _import_stream(keys, content).parts)


def _import_map(keys: Keyspace, kind: ValueType, pairs: Iterable[Pair]) -> Value:
    elements = BlockMap(keys.blocks)
    elements.fill(pairs)
    return pack(kind, (elements.part,))


# ---- Hashes with fields that expire --------------------------------------------------------------


def _export_expiring_hash(context: ExecutionContext, fields: ExpiringFields) -> RdbValue:
    flat = fields.flat_items()
    pairs = HashValue(zip(flat[::2], flat[1::2], strict=True))
    expiries = [*map(fields.expiry_of, flat[::2])]
    if not any(expiries):  # all fields that had an expiry have expired
        return pairs
    ends = [
        0 if d is None else context.to_cluster_ms(d) + context.clock_offset_ms for d in expiries
    ]
    return ExpiringHashValue((*pair, end) for pair, end in zip(pairs, ends, strict=True))


def _import_expiring_hash(keys: Keyspace, content: ExpiringHashValue) -> Value:
    fields = ExpiringFields(keys.blocks, keys.context)
    for field, value, expires_at_ms in content:
        fields.put(field, value)
        # An expiry in the past needs no special care: commands do not see the field, and the
        # regular cleanup of expired keys and fields removes it.
        if expires_at_ms:
            expires_at = keys.resolve_expiry(Expiry(expires_at_ms, is_absolute=True))
            fields.set_expiry(field, expires_at)
    return pack(*fields.to_parts())


# ---- Streams -------------------------------------------------------------------------------------


def _export_stream(stream: Stream, entries: list[serialization.StreamEntry]) -> StreamValue:
    return StreamValue(
        entries,
        stream.last_id,
        stream.last_deleted_id,
        stream.added_count,
        [*map(_export_group, consumer_groups.all_groups(stream))],
    )


def export_groups(keys: Keyspace, value: str) -> list[serialization.RdbConsumerGroup]:
    """The consumer groups of a stored stream."""
    return _export_stream(Stream(keys, b"", unpack(value)), []).groups


def _export_group(group: consumer_groups.ConsumerGroup) -> serialization.RdbConsumerGroup:
    consumers = [*group.consumers()]
    names = {consumer.number: consumer.name for consumer in consumers}
    seen = {consumer.name: consumer.seen_ms for consumer in consumers}
    pending = [*group.pending()]
    # Entries that XNACK released have no consumer, but Redis 7.0's format needs one. Give them to a
    # consumer with an empty name.
    if any(each.consumer == NO_CONSUMER for each in pending):
        names[NO_CONSUMER] = serialization.NO_CONSUMER
        # Put the consumer with the empty name first, because Redis dumps consumers sorted by name.
        seen = {serialization.NO_CONSUMER: 0, **seen}
    return serialization.RdbConsumerGroup(
        group.name,
        group.last_id,
        group.read_count,
        seen,
        [
            serialization.RdbPendingEntry(
                each.id, each.delivered_ms, each.deliveries, names[each.consumer]
            )
            for each in pending
        ],
        {each.name: each.active_ms for each in consumers if each.active_ms != each.seen_ms},
    )


def _import_stream(keys: Keyspace, content: StreamValue) -> Stream:
    stream = Stream(keys, b"", (b"", b"", b""))
    for number, flat in content.entries:
        stream.entries.append(number, flat)
    stream.last_id, stream.last_deleted_id = content.last_id, content.deleted_id_max
    stream.added_count = content.entries_added
    for name, last_id, read_count, consumers, pending, active_times in content.groups:
        group = consumer_groups.create_group(stream, name, last_id, read_count)
        has_released = (
            consumers.get(serialization.NO_CONSUMER) == 0
            and keys.context.level >= STREAM_CLAIMS_LEVEL
        )
        numbers = {
            its_name: NO_CONSUMER
            if has_released and not its_name
            else group.touch_consumer(its_name, ms, active_times.get(its_name, ms))[0]
            for its_name, ms in consumers.items()
        }
        group.deliver(
            [
                consumer_groups.PendingEntry(
                    each.id, numbers[each.consumer], each.delivered_ms, each.deliveries
                )
                for each in pending
            ],
            (),
        )
    return stream
