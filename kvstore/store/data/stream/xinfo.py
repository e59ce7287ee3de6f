"""XINFO: describes a stream, its consumer groups and their consumers."""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import parse_int, parse_subcommand, wrong_subcommand
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.subcommand_spec import Subcommand, SubcommandTable
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.stream.consumer_groups import (
    NEVER_ACTIVE,
    Consumer,
    ConsumerGroup,
    EntriesReadEstimator,
    PendingEntry,
    all_groups,
    find_group,
)
from kvstore.store.data.stream.group_commands import no_group_error
from kvstore.store.data.stream.ids import ID_MAX, format_id
from kvstore.store.data.stream.stream_commands import entries_reply
from kvstore.store.data.stream.stream_state import Stream, open_stream
from kvstore.version import REDIS_7_4_LEVEL

commands: Final = CommandGroup("stream")

_XINFO_SUBCOMMANDS: Final = SubcommandTable(
    Subcommand("CONSUMERS <key> <group>", "Lists the consumers of a group."),
    Subcommand("GROUPS <key>", "Lists the consumer groups of a stream."),
    Subcommand(
        "STREAM <key> [FULL [COUNT <count>]]",
        "Describes a stream. FULL adds its first entries, and all about its groups.",
    ),
    Subcommand("HELP", "Print this help."),
)
_FULL_ENTRIES: Final = 10  # the default COUNT of XINFO STREAM FULL


def parse_xinfo(argv: Argv) -> bytes:
    """Return the subcommand of XINFO. Raises BadRequestError."""
    return parse_subcommand(argv, _XINFO_SUBCOMMANDS.arities)


@commands.read(
    "XINFO subcommand [key [argument ...]]",
    "5.0.0 brief",
    parse_xinfo,
    subcommands=_XINFO_SUBCOMMANDS,
)
def xinfo(keys: Keyspace, argv: Argv, subcommand: bytes) -> Reply:
    """Describes a stream: STREAM, GROUPS or CONSUMERS."""
    if subcommand == b"HELP":
        return _XINFO_SUBCOMMANDS.help_reply("XINFO")
    stream = open_stream(keys, argv[2])
    if not stream.exists:
        raise BadRequestError("no such key")
    if subcommand == b"STREAM":
        return _stream_info(stream, argv)
    if subcommand == b"GROUPS":
        counts = EntriesReadEstimator(stream)
        return [_group_info(group, counts) for group in all_groups(stream)]
    group = find_group(stream, argv[3])
    if group is None:
        raise no_group_error(argv)
    return [_consumer_info(group, consumer) for consumer in group.consumers()]


def _consumer_info(group: ConsumerGroup, consumer: Consumer) -> Reply:
    now_ms, active_ms = group.context.unix_ms, consumer.active_ms
    info: dict[bytes, Reply] = {
        b"name": consumer.name,
        b"pending": group.pending_count_of(consumer.number),
        b"idle": max(now_ms - consumer.seen_ms, 0),
    }
    if group.context.level >= REDIS_7_4_LEVEL:
        info[b"inactive"] = -1 if active_ms == NEVER_ACTIVE else max(now_ms - active_ms, 0)
    return info


def _group_info(group: ConsumerGroup, counts: EntriesReadEstimator) -> dict[bytes, Reply]:
    return {
        b"name": group.name,
        b"consumers": group.consumer_count,
        b"pending": group.pending_count,
        b"last-delivered-id": format_id(group.last_id),
        b"entries-read": group.read_count,
        b"lag": counts.lag(group),
    }


def _stream_info(stream: Stream, argv: Argv) -> Reply:
    count = _parse_full_option_count(argv)
    first = stream.first()
    nodes = stream.radix_node_count
    about: dict[bytes, Reply] = {
        b"length": len(stream.entries),
        b"radix-tree-keys": nodes,
        b"radix-tree-nodes": nodes + 1,
        b"last-generated-id": format_id(stream.last_id),
        b"max-deleted-entry-id": format_id(stream.last_deleted_id),
        b"entries-added": stream.added_count,
        b"recorded-first-entry-id": format_id(first[0] if first else 0),
    }
    groups = all_groups(stream)
    if count is None:
        first_entry, last_entry = (
            entries_reply([entry])[0] if entry else None for entry in (first, stream.last())
        )
        rest = {b"groups": len(groups), b"first-entry": first_entry, b"last-entry": last_entry}
        return {**about, **rest}
    counts = EntriesReadEstimator(stream)
    entries = entries_reply(islice(stream.entries.between(0, ID_MAX), count or None))
    return {
        **about,
        b"entries": entries,
        b"groups": [_full_group_info(group, counts, count or None) for group in groups],
    }


def _parse_full_option_count(argv: Argv) -> int | None:
    """Return the COUNT of XINFO STREAM FULL, where 0 means all; None if FULL is not given."""
    options = [arg.upper() for arg in argv[3:]]
    if not options:
        return None
    if options[0] != b"FULL" or len(options) not in {1, 3} or options[1:2] not in ([], [b"COUNT"]):
        raise wrong_subcommand(argv)
    count = parse_int(options[2]) if len(options) == 3 else _FULL_ENTRIES
    return count if count >= 0 else _FULL_ENTRIES


def _full_group_info(
    group: ConsumerGroup, counts: EntriesReadEstimator, count: int | None
) -> Reply:
    # nacked-count is shown only if XNACK has released entries, because clients written for Redis 7
    # reject unknown fields in this reply.
    nacked = group.pending_count - sum(group.pending_count_of(c.number) for c in group.consumers())
    has_active_times = group.context.level >= REDIS_7_4_LEVEL
    return {
        b"name": group.name,
        b"last-delivered-id": format_id(group.last_id),
        b"entries-read": group.read_count,
        b"lag": counts.lag(group),
        b"pel-count": group.pending_count,
        **({b"nacked-count": nacked} if nacked else {}),
        b"pending": [
            [
                format_id(each.id),
                group.consumer_name(each.consumer),
                each.delivered_ms,
                each.deliveries,
            ]
            for each in islice(group.pending(), count)
        ],
        b"consumers": [
            {
                b"name": consumer.name,
                b"seen-time": consumer.seen_ms,
                **({b"active-time": consumer.active_ms} if has_active_times else {}),
                b"pel-count": group.pending_count_of(consumer.number),
                b"pending": _consumer_pel_info(islice(group.pending_of(consumer.number), count)),
            }
            for consumer in group.consumers()
        ],
    }


def _consumer_pel_info(found: Iterable[PendingEntry]) -> Reply:
    return [[format_id(each.id), each.delivered_ms, each.deliveries] for each in found]
