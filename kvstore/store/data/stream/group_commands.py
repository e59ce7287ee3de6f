"""Consumer group commands: XGROUP, XREADGROUP, XACK, XPENDING, XCLAIM and XAUTOCLAIM."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import islice
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    INT64_MAX,
    parse_int,
    parse_subcommand,
    printable,
    syntax_error,
    wrong_subcommand,
)
from kvstore.protocol.replies import NULL_ARRAY, OK, Argv, MapReply, Reply
from kvstore.protocol.subcommand_spec import Subcommand, SubcommandTable
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.execution_context import ExecutionContext
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.stream.consumer_groups import (
    NO_CONSUMER,
    ConsumerGroup,
    EntriesReadEstimator,
    PendingEntry,
    create_group,
    find_group,
)
from kvstore.store.data.stream.entries import StreamEntry
from kvstore.store.data.stream.ids import (
    ID_MAX,
    format_id,
    parse_id,
    parse_id_or_min_max,
    parse_range,
    parse_start,
)
from kvstore.store.data.stream.stream_commands import (
    XreadOptions,
    block_ms,
    entries_reply,
    parse_xread,
    xread_keys,
)
from kvstore.store.data.stream.stream_state import Stream, open_stream
from kvstore.version import REDIS_7_4_LEVEL, STREAM_CLAIMS_LEVEL

commands: Final = CommandGroup("stream")


class NoGroupError(BadRequestError):
    """There is no such consumer group."""

    resp_code = "NOGROUP"


def no_group_error(argv: Argv) -> NoGroupError:
    """Return the error for an XGROUP or XINFO whose consumer group does not exist."""
    return NoGroupError(
        f"No such consumer group '{printable(argv[3])}' for key name '{printable(argv[2])}'"
    )


class GroupExistsError(BadRequestError):
    """A consumer group with this name already exists."""

    resp_code = "BUSYGROUP"

    def __init__(self) -> None:
        super().__init__("Consumer Group name already exists")


IN_XREADGROUP: Final = " in XREADGROUP with GROUP option"  # a ``where`` for ``open_group``


def open_group(
    keys: Keyspace, key: bytes, name: bytes, where: str = ""
) -> tuple[Stream, ConsumerGroup]:
    """Return the stream at a key and its group ``name``. Raises WrongTypeError or NoGroupError."""
    stream = open_stream(keys, key)
    group = find_group(stream, name)
    if group is None:
        raise NoGroupError(
            f"No such key '{printable(key)}' or consumer group '{printable(name)}'{where}"
        )
    return stream, group


# ---- Groups ------------------------------------------------------------------------------------

_XGROUP_SUBCOMMANDS: Final = SubcommandTable(
    Subcommand(
        "CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
        "Creates a group that reads the entries after an id. $ is the last id.",
    ),
    Subcommand(
        "CREATECONSUMER <key> <group> <consumer>",
        "Creates a consumer, as its first XREADGROUP does.",
    ),
    Subcommand(
        "DELCONSUMER <key> <group> <consumer>",
        "Deletes a consumer. Returns how many pending entries it had.",
        flags="allow_oom",
    ),
    Subcommand("DESTROY <key> <group>", "Deletes a group.", flags="allow_oom"),
    Subcommand(
        "SETID <key> <group> <id|$> [ENTRIESREAD <count>]",
        "Makes a group continue after another id.",
        flags="allow_oom",
    ),
    Subcommand("HELP", "Print this help.", flags="allow_oom"),
)


@dataclass(slots=True)
class XgroupOptions:
    """The subcommand of XGROUP, and the options of CREATE and SETID."""

    subcommand: bytes
    last_id: int | None = None  # None stands for $, the stream's last id
    read_count: int | None = None
    makes_stream: bool = False


def parse_xgroup(argv: Argv) -> XgroupOptions:
    """Parse the subcommand and the options of XGROUP. Raises BadRequestError."""
    options = XgroupOptions(parse_subcommand(argv, _XGROUP_SUBCOMMANDS.arities))
    if options.subcommand not in {b"CREATE", b"SETID"}:
        return options
    rest = iter(argv[5:])
    for arg in rest:
        option = arg.upper()
        value = next(rest, None) if option == b"ENTRIESREAD" else None
        if value is not None:
            count = parse_int(value)
            if count < -1:
                raise BadRequestError("value for ENTRIESREAD must be positive or -1")
            options.read_count = None if count == -1 else count
        elif option == b"MKSTREAM" and options.subcommand == b"CREATE":
            options.makes_stream = True
        else:
            raise wrong_subcommand(argv)
    if len(argv) > 8:
        raise wrong_subcommand(argv)
    if argv[4] != b"$":
        parse = parse_id if options.subcommand == b"CREATE" else parse_id_or_min_max
        options.last_id = parse(argv[4])
    return options


@commands.write(
    "XGROUP subcommand [key [argument ...]]",
    "5.0.0: RW update",
    parse_xgroup,
    only_reads=lambda argv: argv[1].upper() == b"HELP",
    subcommands=_XGROUP_SUBCOMMANDS,
)
def xgroup(keys: Keyspace, argv: Argv, options: XgroupOptions) -> Reply:
    """Manages the consumer groups of a stream: CREATE, SETID, DESTROY, CREATECONSUMER or DELCONSUMER."""
    if options.subcommand == b"HELP":
        return _XGROUP_SUBCOMMANDS.help_reply("XGROUP")
    stream = open_stream(keys, argv[2])
    if not stream.exists and not options.makes_stream:
        raise BadRequestError(
            "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to "
            "use the MKSTREAM option to create an empty stream automatically."
        )
    group = find_group(stream, argv[3])
    if options.subcommand == b"CREATE":
        if group is not None:
            raise GroupExistsError
        last_id = stream.last_id if options.last_id is None else options.last_id
        create_group(stream, argv[3], last_id, options.read_count)
        stream.save("xgroup-create")
        return OK
    if group is not None:
        return _XGROUP_HANDLERS[options.subcommand](stream, group, argv, options)
    if options.subcommand == b"DESTROY":
        return 0
    raise no_group_error(argv)


def _set_id(stream: Stream, group: ConsumerGroup, argv: Argv, options: XgroupOptions) -> Reply:
    group.last_id = stream.last_id if options.last_id is None else options.last_id
    group.read_count = options.read_count
    group.save()
    stream.save("xgroup-setid")
    return OK


def _destroy(stream: Stream, group: ConsumerGroup, argv: Argv, options: XgroupOptions) -> Reply:
    group.destroy()
    stream.save("xgroup-destroy")
    return 1


def _create_consumer(
    stream: Stream, group: ConsumerGroup, argv: Argv, options: XgroupOptions
) -> Reply:
    if group.find_consumer(argv[4]) is not None:
        return 0
    group.touch_consumer(argv[4], stream.now_ms)
    stream.save("xgroup-createconsumer")
    return 1


def _delete_consumer(
    stream: Stream, group: ConsumerGroup, argv: Argv, options: XgroupOptions
) -> Reply:
    consumer = group.find_consumer(argv[4])
    if consumer is None:
        return 0
    count = group.remove_consumer(consumer)
    stream.save("xgroup-delconsumer")
    return count


_XGROUP_HANDLERS: Final[
    Mapping[bytes, Callable[[Stream, ConsumerGroup, Argv, XgroupOptions], Reply]]
] = {
    b"SETID": _set_id,
    b"DESTROY": _destroy,
    b"CREATECONSUMER": _create_consumer,
    b"DELCONSUMER": _delete_consumer,
}


def _touch_consumer(
    stream: Stream, group: ConsumerGroup, name: bytes, *, is_active: bool
) -> tuple[int, str]:
    """Mark a consumer as seen now, and create it if needed. It is active if it gets an entry.

    Return (the consumer's numeric id, the keyspace event to emit). The event is "" unless the
    consumer is new.
    """
    now_ms = stream.now_ms
    number, is_new = group.touch_consumer(name, now_ms, now_ms if is_active else None)
    return number, "xgroup-createconsumer" if is_new else ""


# ---- Polls that find nothing -------------------------------------------------------------------

# A blocking XREADGROUP or a script that finds nothing needs no log entry, except to record that its
# consumer was seen. So it does that only once in this time.
SEEN_REFRESH_MS: Final = 10_000


def is_seen_time_due(stream: Stream, group: ConsumerGroup, name: bytes) -> bool:
    """Whether a poll by this consumer is worth a log entry even if it finds nothing."""
    if stream.context.level < REDIS_7_4_LEVEL:
        return False
    consumer = group.find_consumer(name)
    return consumer is None or stream.now_ms - consumer.seen_ms >= SEEN_REFRESH_MS


def _record_empty_poll(
    context: ExecutionContext, polled: Sequence[tuple[Stream, ConsumerGroup]], name: bytes
) -> None:
    """Mark a consumer as seen in the groups that had nothing for it. Call this last in a command."""
    if context.level < REDIS_7_4_LEVEL:
        return
    is_logged = not context.is_in_script or context.revision
    if is_logged or any(is_seen_time_due(stream, group, name) for stream, group in polled):
        for stream, group in polled:
            stream.save(_touch_consumer(stream, group, name, is_active=False)[1])


# ---- Reading as a consumer ---------------------------------------------------------------------


def parse_xreadgroup(argv: Argv) -> XreadOptions:
    """Parse the options of XREADGROUP, and validate its ids. Raises BadRequestError."""
    options = parse_xread(argv)
    for _, text in options.streams:
        _parse_xreadgroup_start_id(text)
    return options


def _parse_xreadgroup_start_id(text: bytes) -> int:
    """Parse an id of XREADGROUP. Return ID_MAX for ``>``, which asks for new entries.

    Any other id asks for the consumer's pending entries after that id.
    """
    if text in {b"$", b"+"}:
        sign = text.decode()
        raise BadRequestError(
            f"The {sign} ID is meaningless in the context of XREADGROUP: you want to read the history "
            "of this consumer by specifying a proper ID, or use the > ID to get new messages. The "
            f"{sign} ID would just return an empty result set."
        )
    return ID_MAX if text == b">" else parse_id(text)


@commands.write(
    "XREADGROUP GROUP group consumer [COUNT count] [BLOCK timeout-ms] [CLAIM idle-ms] [NOACK] "
    "STREAMS key [key ...] id [id ...]",
    "5.0.0 allow_oom: RO access",
    parse_xreadgroup,
    more_keys=xread_keys,
    wait_ms=block_ms,
)
def xreadgroup(keys: Keyspace, options: XreadOptions) -> Reply:
    """Returns entries for a consumer of a group.

    The id > asks for new entries. With CLAIM, it also claims idle pending entries. BLOCK is handled
    outside this function, which the node calls again when there is data.
    """
    assert options.group is not None
    opened = {}
    for key, _ in options.streams:
        opened[key] = open_group(keys, key, options.group, IN_XREADGROUP)
    found, empty = MapReply(), []
    for key, text in options.streams:  # the same key may be named twice
        stream, group = opened[key]
        number = _parse_xreadgroup_start_id(text)
        if number < ID_MAX:
            found.append((key, _redeliver_pending(stream, group, options, number)))
        elif options.claim_ms is not None:
            if claimed := _read_with_claim(stream, group, options, options.claim_ms):
                found.append((key, claimed))
            else:
                empty.append((stream, group))
        elif entries := [*stream.entries.after(group.last_id, options.count)]:
            _deliver_new(stream, group, options, entries)
            found.append((key, entries_reply(entries)))
        else:
            empty.append((stream, group))
    if empty:
        _record_empty_poll(keys.context, empty, options.consumer)
    return found or NULL_ARRAY


def _deliver_new(
    stream: Stream, group: ConsumerGroup, options: XreadOptions, entries: Iterable[StreamEntry]
) -> None:
    """Deliver new entries to a consumer."""
    consumer, event = _touch_consumer(stream, group, options.consumer, is_active=not options.no_ack)
    counts, entry_ids = EntriesReadEstimator(stream), []
    for number, _ in entries:
        counts.advance(group, number)
        entry_ids.append(number)
    group.save()
    if not options.no_ack:
        group.deliver_new(entry_ids, consumer, stream.now_ms)
    stream.save(event)


def _read_with_claim(
    stream: Stream, group: ConsumerGroup, options: XreadOptions, idle_ms_min: int
) -> list[Reply]:
    """Run XREADGROUP CLAIM on one stream: deliver idle pending entries, then new entries.

    In the reply, each entry also has its idle time and its previous delivery count.
    """
    is_indexed_now = group.build_idle_index()
    entries: dict[int, StreamEntry] = {}
    deleted = []
    for number, delivered_ms in group.by_idle_time():
        if len(entries) == options.count or max(stream.now_ms - delivered_ms, 0) < idle_ms_min:
            break
        if entry := stream.entries.find(number):
            entries[number] = entry
        else:
            deleted.append(number)
    # Some pending entries were deleted from the stream. Remove them from the index of idle entries,
    # so that XREADGROUP CLAIM does not find them again. As in Redis, they stay pending.
    group.remove_from_idle_index(deleted)
    pending = {each.id: each for each in group.find_all_pending(entries)}
    former = [pending[number] for number in entries]
    event = ""
    if former:
        consumer, event = _touch_consumer(stream, group, options.consumer, is_active=True)
        claimed = [
            PendingEntry(each.id, consumer, stream.now_ms, _next_delivery_count(stream, each))
            for each in former
        ]
        group.deliver(claimed, former)
    if former or deleted or is_indexed_now:
        stream.save(event)
    count = options.count and options.count - len(former)
    if new := [*stream.entries.after(group.last_id, count)]:
        _deliver_new(stream, group, options, new)
    found: list[Reply] = [
        [format_id(number), entries[number][1], max(stream.now_ms - delivered_ms, 0), deliveries]
        for number, _, delivered_ms, deliveries in former
    ]
    for number, fields in new:
        found.append([format_id(number), fields, 0, 0])
    return found


def _next_delivery_count(stream: Stream, pending: PendingEntry) -> int:
    """Return the delivery count of an entry that is delivered again.

    The count stays at INT64_MAX if XNACK FATAL has set it to that.
    """
    is_highest = pending.deliveries == INT64_MAX and stream.context.level >= STREAM_CLAIMS_LEVEL
    return pending.deliveries + (not is_highest)


def _redeliver_pending(
    stream: Stream, group: ConsumerGroup, options: XreadOptions, after: int
) -> list[Reply]:
    """Redeliver the consumer's pending entries with ids above ``after``, and return the reply."""
    consumer, event = _touch_consumer(stream, group, options.consumer, is_active=False)
    owned = [*islice(group.pending_of(consumer, after + 1), options.count)]
    entries = [(pending, stream.entries.find(pending.id)) for pending in owned]
    again = [
        pending._replace(
            delivered_ms=stream.now_ms, deliveries=_next_delivery_count(stream, pending)
        )
        for pending, entry in entries
        if entry
    ]
    group.deliver(again, ())
    stream.save(event)
    return [
        [format_id(pending.id), entry[1] if entry else NULL_ARRAY] for pending, entry in entries
    ]


# ---- Pending entries ---------------------------------------------------------------------------


def parse_xack(argv: Argv) -> list[int]:
    """The ids that XACK names. Raises BadRequestError."""
    return [*map(parse_id, argv[3:])]


@commands.write("XACK key group id [id ...]", "5.0.0 fast allow_oom: RW update", parse_xack)
def xack(keys: Keyspace, key: bytes, group: bytes, entry_ids: list[int]) -> Reply:
    """Marks entries as processed by a group. Returns how many."""
    stream = open_stream(keys, key)
    found = find_group(stream, group)
    count = found.acknowledge(entry_ids) if found else 0
    if count:
        stream.save("")
    return count


@commands.read("XPENDING key group [[IDLE idle-ms] start end count [consumer]]", "5.0.0 brief")
def xpending(keys: Keyspace, argv: Argv) -> Reply:
    """Shows the entries that were delivered to a group's consumers, and not acknowledged yet."""
    if len(argv) == 3:
        return _pending_summary(open_group(keys, argv[1], argv[2])[1])
    if not 6 <= len(argv) <= 9:
        raise syntax_error()
    rest, idle_ms = argv[3:], 0
    if rest[0].upper() == b"IDLE":
        idle_ms = parse_int(rest[1])
        if len(argv) < 8:
            raise syntax_error()
        rest = rest[2:]
    count = max(parse_int(rest[2]), 0)
    first, last = parse_range(rest[0], rest[1])
    stream, group = open_group(keys, argv[1], argv[2])
    found = group.pending(first, last)
    if len(rest) > 3:
        consumer = group.find_consumer(rest[3])
        if consumer is None:
            return []
        found = group.pending_of(consumer.number, first, last)
    now_ms, name_of = stream.now_ms, cache(group.consumer_name)
    old = (
        each
        for each in found
        if not idle_ms or each.consumer == NO_CONSUMER or now_ms - each.delivered_ms >= idle_ms
    )
    return [
        [
            format_id(each.id),
            name_of(each.consumer),
            -1 if each.consumer == NO_CONSUMER else max(now_ms - each.delivered_ms, 0),
            each.deliveries,
        ]
        for each in islice(old, count)
    ]


def _pending_summary(group: ConsumerGroup) -> list[Reply]:
    count = group.pending_count
    if not count:
        return [0, None, None, NULL_ARRAY]
    counts = [(each.name, group.pending_count_of(each.number)) for each in group.consumers()]
    return [
        count,
        *map(format_id, group.pending_id_range()),
        [[name, b"%d" % owned] for name, owned in counts if owned],
    ]


# ---- Claiming ----------------------------------------------------------------------------------

# XAUTOCLAIM's default COUNT. One call examines at most COUNT * _AUTOCLAIM_ATTEMPTS_FACTOR pending
# entries.
_AUTOCLAIM_COUNT_DEFAULT: Final = 100
_AUTOCLAIM_ATTEMPTS_FACTOR: Final = 10
_COUNT_MAX: Final = INT64_MAX // 16


@dataclass(slots=True)
class ClaimOptions:
    """The options of XCLAIM and XAUTOCLAIM."""

    idle_ms_min: int
    delivered_ms: int | None = None  # TIME
    idle_ms: int | None = None  # IDLE
    deliveries: int | None = None  # RETRYCOUNT; None increments the delivery count
    last_id: int = 0
    is_forced: bool = False
    just_ids: bool = False  # JUSTID

    def delivery_time_ms(self, now_ms: int) -> int:
        """Return the delivery time for claimed entries: now, unless IDLE or TIME is given."""
        delivered_ms = self.delivered_ms
        if self.idle_ms is not None:
            delivered_ms = now_ms - self.idle_ms
        return now_ms if delivered_ms is None or not 0 <= delivered_ms <= now_ms else delivered_ms


def parse_xclaim(argv: Argv) -> tuple[list[int], ClaimOptions]:
    """The ids that XCLAIM names, and its options. Raises BadRequestError."""
    options = ClaimOptions(_parse_claim_int("min-idle-time", argv[4]))
    entry_ids, at = [], 5
    while at < len(argv) and (number := _id_or_none(argv[at])) is not None:
        entry_ids.append(number)
        at += 1
    while at < len(argv):
        at += _parse_claim_option(argv, at, options)
    return entry_ids, options


def _id_or_none(text: bytes) -> int | None:
    try:
        return parse_id(text)
    except BadRequestError:
        return None


def _parse_claim_int(what: str, text: bytes, command: str = "XCLAIM") -> int:
    return parse_int(text, f"Invalid {what} argument for {command}")


def _parse_claim_option(argv: Argv, at: int, options: ClaimOptions) -> int:
    """Parse the option at ``at`` into ``options``, and return how many arguments it took.

    Raises BadRequestError.
    """
    option, values = argv[at].upper(), argv[at + 1 : at + 2]
    if option == b"FORCE":
        options.is_forced = True
        return 1
    if option == b"JUSTID":
        options.just_ids = True
        return 1
    if not values or option not in {b"IDLE", b"TIME", b"RETRYCOUNT", b"LASTID"}:
        raise BadRequestError(f"Unrecognized XCLAIM option '{printable(argv[at])}'")
    if option == b"LASTID":
        options.last_id = parse_id(values[0])
        return 2
    number = _parse_claim_int(f"{option.decode()} option", values[0])
    if option == b"RETRYCOUNT":
        options.deliveries = number if number >= 0 else None
    else:
        options.idle_ms = number if option == b"IDLE" else None
        options.delivered_ms = number if option == b"TIME" else None
    return 2


@commands.write(
    "XCLAIM key group consumer idle-ms id [id ...] [IDLE idle-ms] [TIME unix-milliseconds] "
    "[RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]",
    "5.0.0 fast allow_oom: RW update",
    parse_xclaim,
)
def xclaim(
    keys: Keyspace,
    key: bytes,
    group: bytes,
    consumer: bytes,
    parsed: tuple[list[int], ClaimOptions],
) -> Reply:
    """Assigns pending entries to another consumer."""
    entry_ids, options = parsed
    stream, found = open_group(keys, key, group)
    claim = _Claim(stream, found, options)
    for number in entry_ids:
        claim.add(number, found.find_pending(number))
    if options.last_id > found.last_id:
        found.last_id = options.last_id
        found.save()
        claim.is_change = True
    return claim.assign_to(consumer)


class _Claim:
    """Collects the pending entries that XCLAIM or XAUTOCLAIM moves to another consumer."""

    def __init__(self, stream: Stream, group: ConsumerGroup, options: ClaimOptions) -> None:
        self.is_change = False
        self.gone: list[int] = []  # pending ids whose entries were deleted from the stream
        self._taken: list[tuple[PendingEntry, StreamEntry]] = []
        self._stream, self._group, self._options = stream, group, options

    def __len__(self) -> int:
        return len(self._taken) + len(self.gone)

    def add(self, number: int, pending: PendingEntry | None) -> None:
        """Claim the entry with the id ``number``, if it exists and has been idle for long enough.

        ``pending`` is None if the entry is not pending. Only FORCE claims such an entry.
        """
        idle_ms_min, now_ms = self._options.idle_ms_min, self._stream.now_ms
        if pending is None and not self._options.is_forced:
            return
        entry = self._stream.entries.find(number)
        if entry is None:
            if pending is not None:
                self.gone.append(number)
        elif pending is None:
            self._taken.append((PendingEntry(number, NO_CONSUMER, 0, 1), entry))
        elif idle_ms_min <= 0 or now_ms - pending.delivered_ms >= idle_ms_min:
            self._taken.append((pending, entry))

    def assign_to(self, name: bytes) -> list[Reply]:
        """Make consumer ``name`` the owner of the claimed entries, and return XCLAIM's reply."""
        options, event = self._options, ""
        if self._taken:
            consumer, event = _touch_consumer(self._stream, self._group, name, is_active=True)
            delivered_ms = options.delivery_time_ms(self._stream.now_ms)
            former = [pending for pending, _ in self._taken]
            taken = [
                PendingEntry(
                    pending.id,
                    consumer,
                    delivered_ms,
                    (
                        pending.deliveries
                        if options.just_ids
                        else _next_delivery_count(self._stream, pending)
                    )
                    if options.deliveries is None
                    else options.deliveries,
                )
                for pending in former
            ]
            self._group.deliver(taken, former)
        self._group.acknowledge(self.gone)
        if self or self.is_change:
            self._stream.save(event)
        if not self._taken:
            _record_empty_poll(self._stream.context, [(self._stream, self._group)], name)
        if options.just_ids:
            return [format_id(number) for _, (number, _) in self._taken]
        return entries_reply(entry for _, entry in self._taken)


def parse_xautoclaim(argv: Argv) -> tuple[int, int, ClaimOptions]:
    """Return the start id, the COUNT and the other options of XAUTOCLAIM. Raises BadRequestError."""
    options = ClaimOptions(_parse_claim_int("min-idle-time", argv[4], "XAUTOCLAIM"))
    start, count = parse_start(argv[5]), _AUTOCLAIM_COUNT_DEFAULT
    args = iter(argv[6:])
    for arg in args:
        option = arg.upper()
        value = next(args, None) if option == b"COUNT" else None
        if value is not None:
            count = parse_int(value, "COUNT must be > 0")
            if not 0 < count <= _COUNT_MAX:
                raise BadRequestError("COUNT must be > 0")
        elif option == b"JUSTID":
            options.just_ids = True
        else:
            raise syntax_error()
    return start, count, options


@commands.write(
    "XAUTOCLAIM key group consumer idle-ms start [COUNT count] [JUSTID]",
    "6.2.0 fast allow_oom: RW delete",
    parse_xautoclaim,
)
def xautoclaim(
    keys: Keyspace, key: bytes, group: bytes, consumer: bytes, parsed: tuple[int, int, ClaimOptions]
) -> Reply:
    """Assigns entries that have been pending for long to another consumer."""
    start, count, options = parsed
    stream, found = open_group(keys, key, group)
    claim = _Claim(stream, found, options)
    pending = found.pending(start)
    for each in islice(pending, count * _AUTOCLAIM_ATTEMPTS_FACTOR):
        claim.add(each.id, each)
        if len(claim) == count:
            break
    rest = next(pending, None)
    return [
        format_id(rest.id if rest else 0),
        claim.assign_to(consumer),
        [*map(format_id, claim.gone)],
    ]
