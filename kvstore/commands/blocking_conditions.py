"""What a blocking command waits for, and when it can be served.

A client that finds nothing blocks on each of its keys. It joins a FIFO queue of the clients that
want the same thing: a list element, or a new entry for their group. When data arrives, the first
client gets it through a request for that key alone.

In the log, in transactions and in scripts these commands never block: they take what there is.
Blocked clients are not part of the replicated state
(``kvstore/feeds/blocking/blocked_clients.py``).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice, takewhile
from typing import Final, NamedTuple

from kvstore.commands.registry import command_name, keys_of, lookup
from kvstore.data.engine.block_list import BlockList
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.value_types import (
    LIST,
    SORTED_SET,
    STREAM,
    ValueType,
    WrongTypeError,
    type_of,
)
from kvstore.data.stream.consumer_groups import ConsumerGroup, find_group
from kvstore.data.stream.group_commands import NoGroupError
from kvstore.data.stream.ids import format_id
from kvstore.data.stream.stream_commands import XreadOptions, parse_xread, xread_start_id
from kvstore.data.stream.stream_state import Stream, open_stream
from kvstore.data.zset.sorted_set import open_sorted_set
from kvstore.errors import BadRequestError, KVError
from kvstore.protocol.replies import Argv

ENTRIES_MAX: Final = 1000  # stream entries examined for blocked clients
_ALL: Final = 2**62
_NEW: Final = b">"  # as the id: entries that no consumer of the group has got


class UnblockedError(BadRequestError):
    """A client was unblocked without data."""

    resp_code = "UNBLOCKED"


UNBLOCKED: Final = "client unblocked via CLIENT UNBLOCK"


class WaitCondition(NamedTuple):
    """What the blocked clients of one queue wait for."""

    kind: ValueType
    group: bytes | None = None  # whose new entries
    after: bytes = b""  # entries with a higher id than this
    claim_ms: int | None = None  # also the group's pending entries that are this idle


# By key: the condition, and the request that takes the data from that key.
WaitTargets = Mapping[bytes, tuple[WaitCondition, Argv]]


def would_block(keys: Keyspace, argv: Argv) -> bool:
    """Whether a validated request has to block. One that would fail does not."""
    if lookup(argv).group != "stream":
        return not any(map(keys.is_alive, _source_keys(argv)))
    try:
        options = parse_xread(argv)
        if options.group is not None and any(text != _NEW for _, text in options.streams):
            return False  # a consumer's own entries are there, or not
        return not any(
            count_servable_clients(keys, key, queue)
            for key, queue in _stream_conditions(keys, options)
        )
    except KVError:
        return False


def _source_keys(argv: Argv) -> list[bytes]:
    """The keys from which a request takes something: not where BLMOVE puts it."""
    return keys_of(lookup(argv), argv)[: None if destination_of(argv) is None else 1]


def destination_of(argv: Argv) -> bytes | None:
    """The list to which a request moves what it takes, if it does."""
    return argv[2] if lookup(argv).name in ("BLMOVE", "BRPOPLPUSH") else None


def list_pop_side(argv: Argv) -> bytes:
    """LEFT or RIGHT: the end that a single-key request pops from; b"" if it is no list pop."""
    match lookup(argv).name:
        case "BLPOP":
            return b"LEFT"
        case "BRPOP" | "BRPOPLPUSH":
            return b"RIGHT"
        case "BLMOVE":
            return argv[3].upper()
        case "BLMPOP":
            return argv[4].upper()
    return b""


def pushed_elements(argv: Argv) -> tuple[ValueType, int] | None:
    """The type of key that a write pushes to, and the elements that it is expected to add.

    None if it is none of the commands with which producers add jobs.
    """
    match command_name(argv[0]):
        case "LPUSH" | "RPUSH":
            return LIST, len(argv) - 2
        case "ZADD":
            return SORTED_SET, 1
        case "XADD":
            return STREAM, 1
    return None


def wait_targets(keys: Keyspace, argv: Argv) -> WaitTargets:
    """The keys and conditions that a blocked request waits on. Raises WrongTypeError."""
    spec = lookup(argv)
    if spec.group == "stream":
        return _stream_wait_targets(keys, argv)
    queue = WaitCondition(LIST if spec.group == "list" else SORTED_SET)
    sources = _source_keys(argv)
    if len(sources) == 1:
        return {sources[0]: (queue, argv)}
    if spec.more_keys:  # BLMPOP timeout numkeys key ... end
        rest = argv[3 + len(sources) :]
        return {key: (queue, [*argv[:2], b"1", key, *rest]) for key in sources}
    return {key: (queue, [argv[0], key, argv[-1]]) for key in sources}


def _stream_wait_targets(keys: Keyspace, argv: Argv) -> WaitTargets:
    options = parse_xread(argv)
    before = argv[: len(argv) - 2 * len(options.streams)]
    found: dict[bytes, tuple[WaitCondition, Argv]] = {}
    for key, queue in _stream_conditions(keys, options):  # a key that comes again counts once
        found.setdefault(key, (queue, [*before, key, queue.after or _NEW]))
    return found


def _stream_conditions(
    keys: Keyspace, options: XreadOptions
) -> Iterator[tuple[bytes, WaitCondition]]:
    """What a reader wants of each stream. Raises WrongTypeError."""
    for key, text in options.streams:
        if options.group is not None:
            yield key, WaitCondition(STREAM, options.group, claim_ms=options.claim_ms)
        else:  # $ is the last id as it is now
            yield (
                key,
                WaitCondition(
                    STREAM, after=format_id(xread_start_id(open_stream(keys, key), text))
                ),
            )


def count_servable_clients(
    keys: Keyspace, key: bytes, queue: WaitCondition, coming: int = 0
) -> int:
    """How many clients of a queue can be served, once ``coming`` more elements are pushed.

    Raises the error that unblocks all of them if their data can no longer arrive.
    """
    value = keys.get(key)
    if not isinstance(value, str) or type_of(value) is not queue.kind:
        if queue.group is not None:
            raise UnblockedError("the stream key no longer exists")
        return coming if value is None and queue.kind is LIST else 0
    if queue.kind is LIST:
        return len(BlockList(keys.blocks, *keys.parts(key, LIST))) + coming
    if queue.kind is SORTED_SET:
        return len(open_sorted_set(keys, key))
    stream = open_stream(keys, key)
    if queue.group is None:
        return _ALL if any(stream.entries.after(xread_start_id(stream, queue.after))) else 0
    group = find_group(stream, queue.group)
    if group is None:
        raise NoGroupError("the consumer group this client was blocked on no longer exists")
    new_count = 0
    if group.last_id < stream.last_id:
        new_count = sum(1 for _ in islice(stream.entries.after(group.last_id), ENTRIES_MAX))
    if queue.claim_ms is None:
        return new_count
    if group.sequence is None:
        return new_count + 1  # the first request builds the idle index
    waits_ms = islice(_claim_waits_ms(stream, group, queue.claim_ms), ENTRIES_MAX)
    return new_count + sum(1 for _ in takewhile(lambda wait_ms: wait_ms <= 0, waits_ms))


def ms_until_claimable(keys: Keyspace, key: bytes, queue: WaitCondition) -> int | None:
    """In how many milliseconds a pending entry is idle enough for a queue; None: there is none."""
    if queue.claim_ms is None or queue.group is None:
        return None
    with suppress(WrongTypeError):
        stream = open_stream(keys, key)
        if group := find_group(stream, queue.group):
            return next(_claim_waits_ms(stream, group, queue.claim_ms), None)
    return None


def _claim_waits_ms(stream: Stream, group: ConsumerGroup, claim_ms: int) -> Iterator[int]:
    return (claim_ms - max(stream.now_ms - since_ms, 0) for _, since_ms in group.by_idle_time())
