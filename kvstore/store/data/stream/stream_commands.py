"""Stream commands, except those on consumer groups."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, wraps
from itertools import islice
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    iter_options,
    parse_int,
    parse_timeout_ms,
    syntax_error,
    wrong_arity,
)
from kvstore.protocol.replies import NULL_ARRAY, OK, Argv, MapReply, Reply
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.stream.delete_policies import DELETE_POLICIES, GroupReferences
from kvstore.store.data.stream.entries import StreamEntry
from kvstore.store.data.stream.ids import (
    ID_MAX,
    first_id_at,
    format_id,
    id_time_ms,
    parse_id,
    parse_range,
)
from kvstore.store.data.stream.stream_state import NODE_ENTRIES, Stream, open_stream
from kvstore.version import REDIS_7_4_LEVEL

commands: Final = CommandGroup("stream")

# Without LIMIT, an approximate trim removes at most this many entries, as in Redis.
_TRIMMED_MAX: Final = 100 * NODE_ENTRIES

# Limits for the caches of parsed XREAD and XREADGROUP requests: how many requests each holds, and
# the largest request that is cached. They keep each cache under 1 MiB.
_CACHED_REQUESTS_MAX: Final = 256
_CACHED_ARGS_MAX: Final = 20
_CACHED_BYTES_MAX: Final = 500


def entries_reply(entries: Iterable[StreamEntry]) -> list[Reply]:
    return [[format_id(entry_id), fields] for entry_id, fields in entries]


# ---- Adding ------------------------------------------------------------------------------------


@dataclass(slots=True)
class TrimOptions:
    """The trimming options of XADD and XTRIM."""

    count_max: int | None = None  # MAXLEN: how many entries to keep
    first_id: int | None = None  # MINID: the lowest id to keep
    is_approximate: bool = False
    limit: int | None = None  # LIMIT: the most entries to remove; 0 means no limit
    policy: bytes | None = None  # one of DELETE_POLICIES

    @property
    def is_given(self) -> bool:
        return self.count_max is not None or self.first_id is not None

    @property
    def max_entries_to_examine(self) -> int | None:
        """The most entries that one trim may examine, and so the most that it can remove.

        None means no limit. Only an approximate trim (``~``) has one.
        """
        if not self.is_approximate:
            return None
        return _TRIMMED_MAX if self.limit is None else self.limit or None


@dataclass(slots=True)
class XaddOptions:
    """The options of XADD, which precede the fields."""

    trimming: TrimOptions
    only_if_exists: bool = False  # NOMKSTREAM
    id_at: int = 2  # the id's index in argv


_WITHOUT_OPTIONS: Final = XaddOptions(TrimOptions())
_MAXLEN: Final = frozenset((b"MAXLEN", b"maxlen"))


@lru_cache(maxsize=64)  # applications use only a few different MAXLEN values
def _approximate_maxlen_options(threshold: bytes) -> XaddOptions:
    """Return the parsed options of an XADD with ``MAXLEN ~ threshold``. Raises BadRequestError.

    The result is cached and shared, so callers must not change it.
    """
    trimming = TrimOptions()
    return XaddOptions(
        trimming, id_at=2 + _parse_trimming((b"MAXLEN", b"~", threshold), 0, trimming)
    )


def parse_xadd(argv: Argv) -> XaddOptions:
    """Parse the options of XADD, and validate its id. Raises BadRequestError."""
    if argv[2] == b"*" and len(argv) % 2 and len(argv) > 4:  # the common case: no options
        return _WITHOUT_OPTIONS
    is_capped = len(argv) > 7 and argv[3] == b"~" and argv[5] == b"*" and argv[2] in _MAXLEN
    if is_capped and len(argv) % 2 == 0:
        return _approximate_maxlen_options(argv[4])
    options = XaddOptions(TrimOptions())
    at = 2
    while at < len(argv) and argv[at] != b"*":
        if used := _parse_trimming(argv, at, options.trimming):
            at += used
        elif argv[at].upper() == b"NOMKSTREAM":
            options.only_if_exists = True
            at += 1
        else:
            _parse_new_id(argv[at])
            break
    _check_trimming(options.trimming)
    options.id_at = at
    if len(argv) < at + 3 or (len(argv) - at) % 2 == 0:
        raise wrong_arity("xadd")
    if argv[at] != b"*" and _parse_new_id(argv[at]) == (0, False):
        raise BadRequestError("The ID specified in XADD must be greater than 0-0")
    return options


def _parse_new_id(text: bytes) -> tuple[int, bool]:
    """Parse XADD's id. Also return whether its sequence number is left open, as in ``5-*``."""
    has_auto_sequence = text.endswith(b"-*") and text.count(b"-") == 1
    return parse_id(text[:-2] if has_auto_sequence else text), has_auto_sequence


@commands.write(
    "XADD key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [<MAXLEN|MINID> <[=] threshold|~ threshold "
    "[LIMIT limit]>] id field value [field value ...]",
    "5.0.0 fast: RW update",
    parse_xadd,
)
def xadd(keys: Keyspace, key: bytes, argv: Argv, options: XaddOptions) -> Reply:
    """Adds an entry to a stream. Returns its id. With the id *, the store chooses one."""
    stream = open_stream(keys, key)
    if options.only_if_exists and not stream.exists:
        return None
    entry_id = _new_id(stream, argv[options.id_at])
    stream.entries.append(entry_id, argv[options.id_at + 1 :])
    stream.last_id = entry_id
    is_trimmed = options is not _WITHOUT_OPTIONS and _trim(keys, stream, options.trimming)
    stream.save("xadd")
    if is_trimmed:
        keys.notify("xtrim", key)
    return format_id(entry_id)


def _new_id(stream: Stream, text: bytes) -> int:
    """Return the id for a new entry. Raises BadRequestError unless it exceeds the last id."""
    last_id = stream.last_id
    if last_id == ID_MAX:
        raise BadRequestError(
            "The stream has exhausted the last possible ID, unable to add more items"
        )
    if text == b"*":
        return max(first_id_at(stream.now_ms), last_id + 1)
    entry_id, has_auto_sequence = _parse_new_id(text)
    if has_auto_sequence and id_time_ms(last_id + 1) == id_time_ms(entry_id):
        return last_id + 1
    if entry_id <= last_id:
        raise BadRequestError(
            "The ID specified in XADD is equal or smaller than the target stream top item"
        )
    return entry_id


# ---- Trimming ----------------------------------------------------------------------------------


def _parse_trimming(argv: Argv, at: int, trimming: TrimOptions) -> int:
    """Parse a trim option at ``at`` into ``trimming``, and return how many arguments it took.

    Return 0 if there is no trim option at that index. Raises BadRequestError.
    """
    option = argv[at].upper()
    if option in DELETE_POLICIES and trimming.policy is None:
        trimming.policy = option
        return 1
    args_left = len(argv) - at - 1
    if not args_left or option not in {b"MAXLEN", b"MINID", b"LIMIT"}:
        return 0
    if option == b"LIMIT":
        trimming.limit = parse_int(argv[at + 1])
        if trimming.limit < 0:
            raise BadRequestError("The LIMIT argument must be >= 0.")
        return 2
    if trimming.is_given:
        raise BadRequestError(
            "syntax error, MAXLEN and MINID options at the same time are not compatible"
        )
    has_sign = args_left > 1 and argv[at + 1] in {b"~", b"="}
    trimming.is_approximate = has_sign and argv[at + 1] == b"~"
    threshold = argv[at + 1 + has_sign]
    if option == b"MINID":
        trimming.first_id = parse_id(threshold)
    else:
        trimming.count_max = parse_int(threshold)
        if trimming.count_max < 0:
            raise BadRequestError("The MAXLEN argument must be >= 0.")
    return 2 + has_sign


def _check_trimming(trimming: TrimOptions) -> None:
    if trimming.limit and not trimming.is_given:
        raise BadRequestError(
            "syntax error, LIMIT cannot be used without specifying a trimming strategy"
        )
    if trimming.limit is not None and not trimming.is_approximate:
        raise BadRequestError("syntax error, LIMIT cannot be used without the special ~ option")


def _trim(keys: Keyspace, stream: Stream, trimming: TrimOptions) -> int:
    """Remove the oldest entries; returns how many."""
    entries = stream.entries
    if trimming.first_id is not None:
        count = entries.count_before(trimming.first_id)
    elif trimming.count_max is not None:
        count = len(entries) - trimming.count_max
    else:
        return 0
    if count <= 0:
        return 0
    if (limit := trimming.max_entries_to_examine) and count > limit:
        count = limit
    if trimming.policy in (b"DELREF", b"ACKED"):
        entry_ids = _trim_with_policy(stream, trimming, count)
        keys.dirty.record_trimmed(entry_ids)
        count = len(entry_ids)
    else:
        if trimming.is_approximate and (count := _round_trim_to_radix_nodes(stream, count)) <= 0:
            return 0
        entries.delete(0, count)
    stream.removed_count += count
    return count


def _trim_with_policy(stream: Stream, trimming: TrimOptions, count: int) -> list[int]:
    """Remove up to ``count`` entries under DELREF or ACKED. Returns their ids."""
    references = GroupReferences(stream)
    last_id = ID_MAX if trimming.first_id is None else trimming.first_id - 1
    if trimming.policy == b"ACKED":
        entry_ids = [
            *islice(references.acknowledged(last_id, trimming.max_entries_to_examine), count)
        ]
    else:
        entry_ids = [entry_id for entry_id, _ in islice(stream.entries.between(0, last_id), count)]
        references.remove(entry_ids)
    return stream.entries.discard(entry_ids)


def _round_trim_to_radix_nodes(stream: Stream, count: int) -> int:
    """Return how many of the ``count`` surplus entries an approximate trim (``~``) removes.

    Redis removes only whole nodes of its radix tree. To match that, entries are removed in batches
    of NODE_ENTRIES, so most commands remove none.
    """
    entries = stream.entries
    if count == len(entries) or entries.has_large_entries:
        return count
    gone = stream.removed_count
    return (gone + count) // NODE_ENTRIES * NODE_ENTRIES - gone


def parse_xtrim(argv: Argv) -> TrimOptions:
    """Parse the options of XTRIM. Raises BadRequestError."""
    if len(argv) == 5 and argv[3] == b"~" and argv[2] in _MAXLEN:  # the common case
        return _approximate_maxlen_options(argv[4]).trimming
    trimming = TrimOptions()
    at = 2
    while at < len(argv):
        used = _parse_trimming(argv, at, trimming)
        if not used:
            raise syntax_error()
        at += used
    if not trimming.is_given and not trimming.limit:
        raise BadRequestError("syntax error, XTRIM must be called with a trimming strategy")
    _check_trimming(trimming)
    return trimming


@commands.write(
    "XTRIM key MAXLEN|MINID <[=] threshold|~ threshold [LIMIT limit]> [KEEPREF|DELREF|ACKED]",
    "5.0.0 allow_oom: RW delete",
    parse_xtrim,
)
def xtrim(keys: Keyspace, key: bytes, trimming: TrimOptions) -> Reply:
    """Removes the oldest entries. Returns how many."""
    stream = open_stream(keys, key)
    count = _trim(keys, stream, trimming)
    if count:
        stream.save("xtrim")
    return count


# ---- Deleting ----------------------------------------------------------------------------------


def parse_xdel(argv: Argv) -> list[int]:
    """The ids that XDEL names. Raises BadRequestError."""
    return [*map(parse_id, argv[2:])]


@commands.write("XDEL key id [id ...]", "5.0.0 fast allow_oom: RW delete", parse_xdel)
def xdel(keys: Keyspace, key: bytes, entry_ids: list[int]) -> Reply:
    """Removes entries. Returns how many existed."""
    stream = open_stream(keys, key)
    deleted = stream.delete(entry_ids)
    if deleted:
        stream.save("xdel")
    return len(deleted)


# ---- Reading -----------------------------------------------------------------------------------


@commands.read("XLEN key", "5.0.0 fast: RO")
def xlen(keys: Keyspace, key: bytes) -> Reply:
    """Returns the number of entries."""
    return len(open_stream(keys, key).entries)


@commands.read("XRANGE key start end [COUNT count]", "5.0.0 brief")
@commands.read("XREVRANGE key end start [COUNT count]", "5.0.0 brief")
def xrange(keys: Keyspace, argv: Argv) -> Reply:
    """Returns the entries from one id to another. - is the lowest id, + the highest.

    XREVRANGE: Like XRANGE, latest entry first.
    """
    latest_first = argv[0].upper() == b"XREVRANGE"
    first, last = parse_range(*(reversed(argv[2:4]) if latest_first else argv[2:4]))
    count = None
    for at in range(4, len(argv), 2):
        if argv[at].upper() != b"COUNT" or at + 1 == len(argv):
            raise syntax_error()
        count = max(parse_int(argv[at + 1]), 0)
    stream = open_stream(keys, argv[1])
    if count == 0 and stream.exists:
        return NULL_ARRAY
    entries = islice(stream.entries.between(first, last, latest_first=latest_first), count)
    return keys.blocks.build_reply(_reply_chunks(entries, keys.blocks.reply_chunk_max))


def _reply_chunks(entries: Iterator[StreamEntry], count_max: int) -> Iterator[Reply]:
    """Yield the entries as reply chunks of ``count_max`` each. The last chunk may be empty."""
    while len(group := entries_reply(islice(entries, count_max))) == count_max:
        yield group
    yield group


@dataclass(slots=True)
class XreadOptions:
    """The parsed arguments of XREAD or XREADGROUP. ``streams`` holds (key, id) pairs."""

    count: int | None = None
    group: bytes | None = None
    consumer: bytes = b""
    no_ack: bool = False  # NOACK
    wait_ms: int | None = None
    claim_ms: int | None = None  # CLAIM: first deliver pending entries idle for this long
    streams: Sequence[tuple[bytes, bytes]] = ()


def _iter_xread_options(argv: Argv) -> Iterator[tuple[bytes, Argv]]:
    widths = {b"COUNT": 1, b"BLOCK": 1, b"CLAIM": 1, b"GROUP": 2, b"STREAMS": len(argv)}
    return iter_options(argv[1:], widths)


def _cached_if_short[T](read: Callable[[Argv], T]) -> Callable[[Argv], T]:
    """Decorator that caches a parser's results for short requests. The results are read-only.

    The cache pays off because a consumer sends the same request over and over. Each request is also
    parsed several times: when it arrives, when it blocks, and when it is executed.
    """
    cached = lru_cache(_CACHED_REQUESTS_MAX)(read)

    @wraps(read)
    def read_cached(argv: Argv) -> T:
        is_short = len(argv) <= _CACHED_ARGS_MAX and sum(map(len, argv)) <= _CACHED_BYTES_MAX
        return cached(tuple(argv)) if is_short else read(argv)

    return read_cached


@_cached_if_short
def xread_keys(argv: Argv) -> Argv:
    """The keys of XREAD or XREADGROUP."""
    rest = next((rest for option, rest in _iter_xread_options(argv) if option == b"STREAMS"), ())
    return rest[: len(rest) // 2]


@_cached_if_short
def block_ms(argv: Argv) -> int | None:
    """How long XREAD or XREADGROUP may wait. The last BLOCK counts. Raises BadRequestError."""
    blocks = [b"".join(rest) for option, rest in _iter_xread_options(argv) if option == b"BLOCK"]
    return parse_timeout_ms(blocks[-1]) if blocks else None


@_cached_if_short
def parse_xread(argv: Argv) -> XreadOptions:
    """The options of XREAD and XREADGROUP. Raises BadRequestError."""
    options = XreadOptions()
    for option, rest in _iter_xread_options(argv):
        _apply_read_option(argv, option, rest, options)
    if not options.streams:
        raise syntax_error()
    if _is_xreadgroup(argv) and options.group is None:
        raise BadRequestError("Missing GROUP option for XREADGROUP")
    return options


def _is_xreadgroup(argv: Argv) -> bool:
    return argv[0].upper() == b"XREADGROUP"


def _apply_read_option(argv: Argv, option: bytes, rest: Argv, options: XreadOptions) -> None:
    """Validate one option of XREAD or XREADGROUP, and set it in ``options``.

    Raises BadRequestError.
    """
    if option == b"STREAMS" and rest:
        if len(rest) % 2:
            name, newest = ("xreadgroup", ">") if _is_xreadgroup(argv) else ("xread", "$")
            raise BadRequestError(
                f"Unbalanced '{name}' list of streams: for each stream key an ID or '{newest}' must "
                "be specified."
            )
        middle = len(rest) // 2
        options.streams = [*zip(rest[:middle], rest[middle:], strict=True)]
    elif option == b"BLOCK" and rest:
        options.wait_ms = parse_timeout_ms(rest[0])
    elif option == b"COUNT" and rest:
        options.count = max(parse_int(rest[0]), 0) or None
    elif len(rest) != {b"NOACK": 0, b"CLAIM": 1, b"GROUP": 2}.get(option):
        raise syntax_error()
    elif not _is_xreadgroup(argv):
        raise BadRequestError(
            f"The {option.decode()} option is only supported by XREADGROUP. You called XREAD instead."
        )
    elif option == b"NOACK":
        options.no_ack = True
    elif option == b"CLAIM":
        options.claim_ms = parse_int(rest[0], "min-idle-time is not an integer or out of range")
        if options.claim_ms < 0:
            raise BadRequestError("min-idle-time must be a positive integer")
    else:
        options.group, options.consumer = rest


@commands.read(
    "XREAD [COUNT count] [BLOCK timeout-ms] STREAMS key [key ...] id [id ...]",
    "5.0.0 brief",
    parse_xread,
    more_keys=xread_keys,
    wait_ms=block_ms,
)
def xread(keys: Keyspace, options: XreadOptions) -> Reply:
    """Returns the entries after an id, from several streams. The id + asks for the last entry.

    This function never blocks. With BLOCK, the node runs it again when there is data.
    """
    cursors = []
    for key, text in options.streams:
        stream = open_stream(keys, key)
        cursors.append((key, stream, xread_start_id(stream, text)))
    found = MapReply()
    for key, stream, entry_id in cursors:
        entries = entries_reply(stream.entries.after(entry_id, options.count))
        if entries:
            found.append((key, entries))
    return found or NULL_ARRAY


def xread_start_id(stream: Stream, text: bytes) -> int:
    """The id after which XREAD begins. Raises BadRequestError."""
    if text == b"$":
        return stream.last_id
    if text == b"+" and stream.context.level >= REDIS_7_4_LEVEL:
        return stream.entries.last_id() - 1 if len(stream.entries) else stream.last_id
    if text == b">":
        raise BadRequestError(
            "The > ID can be specified only when calling XREADGROUP using the GROUP <group> "
            "<consumer> option."
        )
    return parse_id(text)


# ---- The last id -------------------------------------------------------------------------------


@dataclass(slots=True)
class XsetidOptions:
    """The arguments of XSETID. An option that is not given keeps its default, None or 0."""

    last_id: int
    added_count: int | None = None
    last_deleted_id: int = 0


def parse_xsetid(argv: Argv) -> XsetidOptions:
    """Parse the arguments of XSETID. Raises BadRequestError."""
    options = XsetidOptions(parse_id(argv[2]))
    for at in range(3, len(argv), 2):
        option = argv[at].upper()
        if at + 1 == len(argv) or option not in {b"ENTRIESADDED", b"MAXDELETEDID"}:
            raise syntax_error()
        if option == b"ENTRIESADDED":
            options.added_count = parse_int(argv[at + 1])
            if options.added_count < 0:
                raise BadRequestError("entries_added must be positive")
        else:
            options.last_deleted_id = parse_id(argv[at + 1])
            if options.last_id < options.last_deleted_id:
                raise BadRequestError(
                    "The ID specified in XSETID is smaller than the provided max_deleted_entry_id"
                )
    return options


@commands.write(
    "XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]", "5.0.0 fast: RW update", parse_xsetid
)
def xsetid(keys: Keyspace, key: bytes, options: XsetidOptions) -> Reply:
    """Sets the last id of a stream."""
    stream = open_stream(keys, key)
    if not stream.exists:
        raise BadRequestError("no such key")
    if options.last_id < stream.last_deleted_id and keys.context.level >= REDIS_7_4_LEVEL:
        raise BadRequestError(
            "The ID specified in XSETID is smaller than current max_deleted_entry_id"
        )
    last = stream.last()
    if last is not None:
        if options.last_id < last[0]:
            raise BadRequestError(
                "The ID specified in XSETID is smaller than the target stream top item"
            )
        if options.added_count is not None and options.added_count < len(stream.entries):
            raise BadRequestError(
                "The entries_added specified in XSETID is smaller than the target stream length"
            )
    stream.last_id = options.last_id
    if options.added_count is not None:
        stream.added_count = options.added_count
    stream.last_deleted_id = options.last_deleted_id or stream.last_deleted_id
    stream.save("xsetid")
    return OK
