"""What a blocking command waits for, and when it can be served.

A client that finds no data blocks on each of its keys. At each key it joins a FIFO queue of the
clients that wait for the same thing, such as a list element or a new entry for their consumer
group. When data arrives, the node serves the first client by running its command on that key alone.

In the log, in transactions and in scripts these commands never block: they return the data that is
there, or null. Blocked clients are not part of the replicated state
(``kvstore/node/feeds/blocking/blocked_clients.py``).
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice, takewhile
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, KVError
from kvstore.protocol.replies import Argv
from kvstore.store.commands.registry import command_name, keys_of, lookup
from kvstore.store.data.engine.block_list import BlockList
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import (
    LIST,
    SORTED_SET,
    STREAM,
    ValueType,
    WrongTypeError,
    type_name_of,
    type_of,
)
from kvstore.store.data.stream.consumer_groups import ConsumerGroup, find_group
from kvstore.store.data.stream.group_commands import (
    IN_XREADGROUP,
    is_seen_time_due,
    open_group,
)
from kvstore.store.data.stream.ids import format_id
from kvstore.store.data.stream.stream_commands import XreadOptions, parse_xread, xread_start_id
from kvstore.store.data.stream.stream_state import Stream, open_stream
from kvstore.store.data.zset.sorted_set import open_sorted_set

# When counting the blocked clients that a stream can serve, examine at most this many entries.
ENTRIES_MAX: Final = 1000
_ALL: Final = 2**62
_NEW: Final = b">"  # the id with which XREADGROUP asks for undelivered entries


class UnblockedError(BadRequestError):
    """A blocking command was ended early, for example by CLIENT UNBLOCK."""

    resp_code = "UNBLOCKED"


UNBLOCKED: Final = "client unblocked via CLIENT UNBLOCK"


class WaitCondition(NamedTuple):
    """What a blocked client waits for at a key. Clients with equal conditions share a queue."""

    kind: ValueType
    group: bytes | None = None  # XREADGROUP: the consumer group that waits for new entries
    after: bytes = b""  # XREAD: wait for entries with a higher id than this
    # XREADGROUP CLAIM: also wait for pending entries that have been idle for this long.
    claim_ms: int | None = None


# Maps each key that a client is blocked on to a pair: the condition it waits for, and its command
# rewritten for that key alone. For ``BLPOP a b 0``, key ``b`` gets ``BLPOP b 0``.
WaitTargets = Mapping[bytes, tuple[WaitCondition, Argv]]


def would_block(keys: Keyspace, argv: Argv) -> bool:
    """Return whether a validated request finds no data, and so has to block.

    A request that would fail does not block, so that the client gets its error at once.
    """
    if lookup(argv).group != "stream":
        # A key that has expired by this node's clock counts as data. The pop then deletes it through
        # the log, so that it can't reappear under a primary with a slower clock.
        return not any(key in keys for key in _source_keys(argv))
    try:
        options = parse_xread(argv)
        if options.group is not None and any(text != _NEW for _, text in options.streams):
            # An explicit id reads the consumer's own pending entries, which never blocks.
            return False
        return not any(
            count_servable_clients(keys, key, queue)
            for key, queue in _stream_conditions(keys, options)
        )
    except KVError:
        return False


def must_record_poll(keys: Keyspace, argv: Argv) -> bool:
    """Return whether a request that would block must first run once, to mark its consumer as seen."""
    if lookup(argv).name != "XREADGROUP":
        return False
    options = parse_xread(argv)
    assert options.group is not None
    return any(
        is_seen_time_due(*open_group(keys, key, options.group), options.consumer)
        for key, _ in options.streams
    )


def _source_keys(argv: Argv) -> list[bytes]:
    """Return the keys that a request pops from. The destination of BLMOVE is not among them."""
    return keys_of(lookup(argv), argv)[: None if destination_of(argv) is None else 1]


def destination_of(argv: Argv) -> bytes | None:
    """Return the destination list of BLMOVE or BRPOPLPUSH, and None for any other command."""
    return argv[2] if lookup(argv).name in ("BLMOVE", "BRPOPLPUSH") else None


def has_wrong_destination(keys: Keyspace, argv: Argv) -> bool:
    """Return whether a BLMOVE or BRPOPLPUSH would fail because its destination is not a list."""
    destination = destination_of(argv)
    value = None if destination is None else keys.get(destination)
    return value is not None and type_name_of(value) != LIST.name


def list_pop_side(argv: Argv) -> bytes:
    """Return LEFT or RIGHT: the end of the list from which this blocking command pops.

    Returns b"" if the command does not pop from a list. ``argv`` must wait on a single key.
    """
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
    """Return the key type and the number of elements that an LPUSH, RPUSH, ZADD or XADD adds.

    ZADD is always counted as one element. Return None for any other command.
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
    """Map each key of a blocking command to (wake-up condition, command to run on wake-up).

    The command to run names only that key: for ``BLPOP a b 0``, key ``a`` gets ``BLPOP a 0``.
    Raises WrongTypeError.
    """
    spec = lookup(argv)
    if spec.group == "stream":
        return _stream_wait_targets(keys, argv)
    queue = WaitCondition(LIST if spec.group == "list" else SORTED_SET)
    sources = _source_keys(argv)
    if len(sources) == 1:
        return {sources[0]: (queue, argv)}
    if spec.more_keys:  # BLMPOP or BZMPOP: the arguments are timeout numkeys key [key ...] ...
        rest = argv[3 + len(sources) :]
        return {key: (queue, [*argv[:2], b"1", key, *rest]) for key in sources}
    return {key: (queue, [argv[0], key, argv[-1]]) for key in sources}


def _stream_wait_targets(keys: Keyspace, argv: Argv) -> WaitTargets:
    options = parse_xread(argv)
    before = argv[: len(argv) - 2 * len(options.streams)]
    found: dict[bytes, tuple[WaitCondition, Argv]] = {}
    # If the request names a key twice, keep the first occurrence.
    for key, queue in _stream_conditions(keys, options):
        found.setdefault(key, (queue, [*before, key, queue.after or _NEW]))
    return found


def _stream_conditions(
    keys: Keyspace, options: XreadOptions
) -> Iterator[tuple[bytes, WaitCondition]]:
    """Yield each key of an XREAD or XREADGROUP with its wait condition. Raises WrongTypeError."""
    for key, text in options.streams:
        if options.group is not None:
            yield key, WaitCondition(STREAM, options.group, claim_ms=options.claim_ms)
        else:
            # The id $ is the last id at this moment, but + is the last entry at the wake-up.
            start_id = xread_start_id(open_stream(keys, key), text)
            yield key, WaitCondition(STREAM, after=text if text == b"+" else format_id(start_id))


def count_servable_clients(
    keys: Keyspace, key: bytes, queue: WaitCondition, coming: int = 0
) -> int:
    """Return how many of the clients that are blocked on ``key`` could get a reply now.

    ``queue`` is the condition that the clients wait for. ``coming`` is the number of elements that
    are about to be pushed. If the clients wait for a list, those elements are counted too.

    If the clients wait in XREADGROUP, and their stream or group was deleted, this raises an error.
    The caller sends that error to the clients.
    """
    if queue.group is not None:
        return _count_servable_consumers(*open_group(keys, key, queue.group, IN_XREADGROUP), queue)
    value = keys.get(key)
    if not isinstance(value, str) or type_of(value) is not queue.kind:
        return coming if value is None and queue.kind is LIST else 0
    if queue.kind is LIST:
        return len(BlockList(keys.blocks, *keys.parts(key, LIST))) + coming
    if queue.kind is SORTED_SET:
        return len(open_sorted_set(keys, key))
    stream = open_stream(keys, key)
    return _ALL if any(stream.entries.after(xread_start_id(stream, queue.after))) else 0


def _count_servable_consumers(stream: Stream, group: ConsumerGroup, queue: WaitCondition) -> int:
    new_count = 0
    if group.last_id < stream.last_id:
        new_count = sum(1 for _ in islice(stream.entries.after(group.last_id), ENTRIES_MAX))
    if queue.claim_ms is None:
        return new_count
    if group.sequence is None:
        # With CLAIM, idle pending entries can serve a client too. We can't count them yet, because
        # the group has no index of them. Running XREADGROUP CLAIM builds that index, so wake one
        # extra client.
        return new_count + 1
    waits_ms = islice(_claim_waits_ms(stream, group, queue.claim_ms), ENTRIES_MAX)
    return new_count + sum(1 for _ in takewhile(lambda wait_ms: wait_ms <= 0, waits_ms))


def ms_until_claimable(keys: Keyspace, key: bytes, queue: WaitCondition) -> int | None:
    """Return the milliseconds until a pending entry is idle enough for XREADGROUP CLAIM.

    Return None if the blocked clients did not ask for CLAIM, or if there is no entry to claim.
    """
    if queue.claim_ms is None or queue.group is None:
        return None
    with suppress(WrongTypeError):
        stream = open_stream(keys, key)
        if group := find_group(stream, queue.group):
            return next(_claim_waits_ms(stream, group, queue.claim_ms), None)
    return None


def _claim_waits_ms(stream: Stream, group: ConsumerGroup, claim_ms: int) -> Iterator[int]:
    return (claim_ms - max(stream.now_ms - since_ms, 0) for _, since_ms in group.by_idle_time())
