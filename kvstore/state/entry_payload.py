"""Encodes write commands, with their envelopes, as the payload of log entries.

An entry is stored and committed whole, but each of its commands succeeds or fails alone. Each has
an *envelope*: its database, and its position in the client's session or batch session.

    format 4    a header, a column for each field of the envelopes that any of them has, the args;
                or the header, the tags of any batches, and fast-path SETs as they were sent.
                From level 9 on, the header of clients' writes ends with their ACL revision,
                which from level 10 on their user may follow
    format 3    the same without envelopes: before level 6 they are encoded as args
    format 1    one command, with its envelope as args: for the servers' internal entries
    format 2    one command of a client session, at level 1

    IN database                                       these args may precede a command,
    TAG session batch attempt position flags          and these,
    SESSION DO session serial first-unanswered        and these

All numbers are big-endian. Logs on disk hold these bytes, so a change needs a new format number. A
new column needs only a new level: a node refuses columns that it does not know.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from functools import lru_cache
from io import BytesIO
from itertools import accumulate, chain, pairwise, repeat
from typing import Any, Final, NamedTuple

from kvstore.protocol.arguments import DATABASES_MAX, INT64_MAX
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.command import inner_command
from kvstore.protocol.fast_path import CRLF, SET_ARGC, FastPathSets, parse_fast_path_sets
from kvstore.protocol.keyless_command_checks import SESSION_PREFIX_ARGS
from kvstore.protocol.replies import Argv
from kvstore.version import ENVELOPES_LEVEL
from raft.core.limits import SHARED_ENTRY_BYTES_MAX

# The session, the serial of a command in it, and the first serial whose answer the client has not
# seen yet.
SessionTag = tuple[int, int, int]


# Batches of fast-path SETs: the tag of each batch's first SET, and the number of its SETs.
TaggedRuns = Sequence[tuple[BatchTag, int]]


class Envelope(NamedTuple):
    """A logged command's database and tags."""

    database: int = 0
    session_tag: SessionTag | None = None  # None: it belongs to no session
    batch_tag: BatchTag | None = None  # None: it belongs to no batch session


Write = tuple[Envelope, Argv]

# The envelopes that have nothing but a database. Most writes have the first one.
IN_DATABASE: Final = tuple(map(Envelope, range(DATABASES_MAX)))
NO_ENVELOPE: Final = IN_DATABASE[0]


_FORMAT_SINGLE: Final = 1
_HEADER = struct.Struct(">BQI")  # format, now_ms, argc; the length of each arg; the args
_TIMESTAMP = struct.Struct(">Q")  # follows the format in all but the next one
_FORMAT_SINGLE_IN_SESSION: Final = 2
_SESSION_HEADER = struct.Struct(">BQQQBQI")  # format and a SessionTag; then a payload of format 1
_FORMAT_COMMANDS: Final = 3
_FORMAT_ENVELOPES: Final = 4
# Format, now_ms, the number of commands, the total number of args. Then each command's argc, the
# length of each arg, and the args.
_COMMANDS_HEADER = struct.Struct(">BQII")
# In format 4 a byte follows that says which columns are there, and then these.
_DATABASES, _SESSIONS = 1, 2  # a byte for each command; a SessionTag for each, 0 0 0 for none
_BATCH_TAGS: Final = 8  # from level 8 on: a BatchTag for each, all 0 for none
# Instead of columns: all commands are SETs without an envelope, and the rest is RESP.
_SETS: Final = 4
# Likewise with tags: the number of TaggedRuns, and these, precede the RESP.
_TAGGED_SETS: Final = 12
# From level 9 on, beside any of those: an ACL revision follows that byte, and precedes the rest.
_HAS_ACL_REVISION: Final = 16
_WITH_ACL_REVISION = struct.Struct(">BQ")
# From level 10 on, beside an ACL revision: the length and the name of a user follow it.
_HAS_USER: Final = 32
_USER_LENGTH_BYTES: Final = 4
# From level 9 on, beside columns or none: a memory limit precedes them.
_HAS_MEMORY_LIMIT: Final = 128
_MEMORY_LIMIT_BYTES: Final = 8
_WHICH_AT: Final = _COMMANDS_HEADER.size  # the index of the byte that says which columns are there
_USER_AT: Final = _WHICH_AT + _WITH_ACL_REVISION.size
_SESSION_TAG = struct.Struct(">QQQ")
_NO_SESSION_TAG: Final = (0, 0, 0)
_BATCH_TAG = struct.Struct(">QQHHB")
_NO_BATCH_TAG: Final = BatchTag(0, 0, 0, 0, 0)
_TAG_PREFIX_ARGS: Final = 6
_RUNS_COUNT = struct.Struct(">I")
_RUN = struct.Struct(">QQHHBH")


# ---- Envelopes as args --------------------------------------------------------------------------


ENVELOPE_PREFIXES: Final = frozenset((b"IN", b"TAG", b"SESSION"))  # how such args may begin


def split_envelope(argv: Argv, database: int = 0) -> Write:
    """Split the IN, TAG and SESSION DO prefixes off a command, as its envelope. Raises ValueError."""
    if argv[0] == b"IN":
        database, argv = int(argv[1]), argv[2:]
        if not 0 <= database < DATABASES_MAX:
            raise ValueError(f"there is no database {database}")
    if argv[0] == b"TAG" and len(argv) > _TAG_PREFIX_ARGS:
        batch_tag = BatchTag(*map(int, argv[1:_TAG_PREFIX_ARGS]))
        (_, session_tag, _), argv = split_envelope(argv[_TAG_PREFIX_ARGS:])
        return Envelope(database, session_tag, batch_tag), argv
    if len(argv) > SESSION_PREFIX_ARGS and argv[0].upper() == b"SESSION":
        session_tag = int(argv[2]), int(argv[3]), int(argv[4])
        return Envelope(database, session_tag), inner_command(argv)
    return IN_DATABASE[database], argv


def inline_envelope(write: Write) -> Argv:
    """The command with its envelope as prefix args: the inverse of ``split_envelope``."""
    (database, session_tag, batch_tag), argv = write
    if session_tag is not None:
        argv = [b"SESSION", b"DO", *(b"%d" % number for number in session_tag), *argv]
    if batch_tag is not None:
        argv = [b"TAG", *(b"%d" % number for number in batch_tag), *argv]
    return [b"IN", b"%d" % database, *argv] if database else argv


def with_batch_tag(write: Write, tag: BatchTag | None) -> Write:
    """The command with this tag in its envelope."""
    (database, session_tag, _), argv = write
    return Envelope(database, session_tag, tag), argv


# ---- Encoding ----------------------------------------------------------------------------------


def encode_payload(now_ms: int, argv: Argv) -> bytes:
    """Encode one validated command, envelope inline, and its timestamp as ``Entry.data``."""
    argc = len(argv)
    if argc > SESSION_PREFIX_ARGS and argv[0].upper() == b"SESSION" and argv[1].upper() == b"DO":
        (_, session_tag, _), argv = split_envelope(argv)
        assert session_tag is not None
        argc = len(argv)
        header = _SESSION_HEADER.pack(
            _FORMAT_SINGLE_IN_SESSION, *session_tag, _FORMAT_SINGLE, now_ms, argc
        )
    else:
        header = _HEADER.pack(_FORMAT_SINGLE, now_ms, argc)
    return b"".join((header, struct.pack(f">{argc}I", *map(len, argv)), *argv))


def encode_argvs(now_ms: int, commands: Sequence[Argv]) -> bytes:
    """Encode argument lists and their timestamp, in format 3."""
    return _encode(_FORMAT_COMMANDS, now_ms, commands)


def _encode(
    payload_format: int, now_ms: int, commands: Sequence[Argv], columns: bytes = b""
) -> bytes:
    args = [*chain.from_iterable(commands)]
    sizes = [*map(len, commands), *map(len, args)]
    header = _COMMANDS_HEADER.pack(payload_format, now_ms, len(commands), len(args))
    return b"".join((header, columns, struct.pack(f">{len(sizes)}I", *sizes), *args))


def encode_batch(
    now_ms: int,
    writes: Sequence[Write],
    level: int,
    acl_revision: int | None = None,
    memory_limit: int = 0,
    user: bytes = b"",
) -> bytes:
    """Encode validated commands that are proposed together, and a timestamp, as ``Entry.data``.

    ``acl_revision`` is the one under which clients' writes were admitted. ``memory_limit`` bounds
    what they create (``kvstore/data/engine/memory_guard.py``). Both need level 9. ``user`` is
    the one who has sent all the writes, and needs level 10.
    """
    if level < ENVELOPES_LEVEL:
        return encode_argvs(now_ms, [*map(inline_envelope, writes)])
    envelopes, commands = zip(*writes, strict=True)
    has_none = envelopes.count(NO_ENVELOPE) == len(writes)
    which, columns = (0, b"") if has_none else _encode_columns(envelopes)
    if memory_limit:
        which |= _HAS_MEMORY_LIMIT
        columns = min(memory_limit, INT64_MAX).to_bytes(_MEMORY_LIMIT_BYTES) + columns
    return _encode(
        _FORMAT_ENVELOPES, now_ms, commands, _encode_which(which, acl_revision, user) + columns
    )


def _encode_which(which: int, acl_revision: int | None, user: bytes) -> bytes:
    """Encode the byte that says which columns follow, and any ACL revision with its user."""
    if acl_revision is None:
        return bytes((which,))
    if not user:
        return _WITH_ACL_REVISION.pack(which | _HAS_ACL_REVISION, acl_revision)
    head = _WITH_ACL_REVISION.pack(which | _HAS_ACL_REVISION | _HAS_USER, acl_revision)
    return head + len(user).to_bytes(_USER_LENGTH_BYTES) + user


def _encode_columns(envelopes: Sequence[Envelope]) -> tuple[int, bytes]:
    databases, sessions, tags = zip(*envelopes, strict=True)
    which = _DATABASES * any(databases) | _SESSIONS * any(sessions) | _BATCH_TAGS * any(tags)
    columns = []
    if which & _DATABASES:
        columns.append(bytes(databases))
    if which & _SESSIONS:
        numbers = chain.from_iterable(session_tag or _NO_SESSION_TAG for session_tag in sessions)
        columns.append(struct.pack(f">{3 * len(sessions)}Q", *numbers))
    if which & _BATCH_TAGS:
        columns += [_BATCH_TAG.pack(*(tag or _NO_BATCH_TAG)) for tag in tags]
    return which, b"".join(columns)


def pack_into_entries(
    now_ms: int,
    writes: Sequence[Write],
    level: int,
    acl_revision: int | None = None,
    memory_limit: int = 0,
    user: bytes = b"",
) -> Iterator[tuple[bytes, Sequence[Write]]]:
    """Encode ``writes`` as few entries, and yield each payload with its commands.

    The commands of an entry take SHARED_ENTRY_BYTES_MAX at most, unless it has a single one. At level 1
    each command is an entry.
    """
    if level == 1:
        yield from ((encode_payload(now_ms, inline_envelope(write)), [write]) for write in writes)
        return
    payload = encode_batch(now_ms, writes, level, acl_revision, memory_limit, user)
    if len(payload) <= SHARED_ENTRY_BYTES_MAX or len(writes) == 1:  # the common case
        yield payload, writes
        return
    begin = size_bytes = 0
    for end, (_, argv) in enumerate(writes):
        command_bytes = 4 + 4 * len(argv) + sum(map(len, argv))
        size_bytes += command_bytes
        if size_bytes > SHARED_ENTRY_BYTES_MAX and end > begin:
            yield (
                encode_batch(now_ms, writes[begin:end], level, acl_revision, memory_limit, user),
                writes[begin:end],
            )
            begin, size_bytes = end, command_bytes
    rest = writes[begin:]
    yield encode_batch(now_ms, rest, level, acl_revision, memory_limit, user), rest


def merge_fast_path_sets(groups: Sequence[FastPathSets]) -> Iterator[FastPathSets]:
    """Merge fast-path SETs that are proposed together into one group per entry.

    Needs ENVELOPES_LEVEL. An entry has SHARED_ENTRY_BYTES_MAX at most, unless it is a single input group.
    """
    begin = size_bytes = 0
    for end, group in enumerate(groups):
        size_bytes += len(group.data)
        if size_bytes > SHARED_ENTRY_BYTES_MAX and end > begin:
            yield FastPathSets.concat(groups[begin:end])
            begin, size_bytes = end, len(group.data)
    if groups:
        yield FastPathSets.concat(groups[begin:])


def merge_tagged_sets(
    groups: Sequence[tuple[BatchTag, FastPathSets]],
) -> Iterator[tuple[FastPathSets, TaggedRuns]]:
    """Like ``merge_fast_path_sets``, for the batches of sessions, each with its first tag."""
    rest = iter(groups)
    for merged in merge_fast_path_sets([sets for _, sets in groups]):
        runs, left_count = [], len(merged)
        while left_count:
            tag, sets = next(rest)
            runs.append((tag, len(sets)))
            left_count -= len(sets)
        yield merged, runs


def encode_set_commands(
    now_ms: int,
    sets: FastPathSets,
    runs: TaggedRuns = (),
    acl_revision: int | None = None,
    user: bytes = b"",
) -> bytes:
    """Encode a group of fast-path SETs as ``Entry.data``. ``runs`` cover all of them, or none."""
    count = len(sets.keys)
    header = _COMMANDS_HEADER.pack(_FORMAT_ENVELOPES, now_ms, count, SET_ARGC * count)
    header += _encode_which(_TAGGED_SETS if runs else _SETS, acl_revision, user)
    if not runs:
        return header + sets.data
    packed = [_RUN.pack(*tag, run_count) for tag, run_count in runs]
    return b"".join((header, _RUNS_COUNT.pack(len(runs)), *packed, sets.data))


def with_timestamp(data: bytes, now_ms: int) -> bytes:
    """Replace a payload's timestamp. Not for format 2 (a client session at level 1)."""
    return b"".join((data[:1], _TIMESTAMP.pack(now_ms), data[1 + _TIMESTAMP.size :]))


def without_timestamp(data: bytes) -> bytes:
    """A payload as the secondary that forwarded it has encoded it."""
    return with_timestamp(data, 0) if data[:1] != b"\x02" else data


# ---- Decoding ----------------------------------------------------------------------------------


def payload_timestamp(data: bytes) -> int:
    """Decode only the timestamp. Raises ValueError if there is none."""
    at = _SESSION_HEADER.size - _HEADER.size + 1 if data[:1] == b"\x02" else 1
    if len(data) < at + _TIMESTAMP.size:
        raise ValueError("a payload's header is cut short")
    (now_ms,) = _TIMESTAMP.unpack_from(data, at)
    return int(now_ms)


def payload_acl_revision(data: bytes) -> int | None:
    """Decode only the ACL revision; None if there is none, as in the servers' own entries."""
    is_whole = len(data) >= _USER_AT
    if is_whole and data[0] == _FORMAT_ENVELOPES and data[_WHICH_AT] & _HAS_ACL_REVISION:
        revision: int = _WITH_ACL_REVISION.unpack_from(data, _WHICH_AT)[1]
        return revision
    return None


def payload_user(data: bytes) -> bytes:
    """Decode only the user of a payload that has an ACL revision; empty if it names none."""
    return data[_USER_AT + _USER_LENGTH_BYTES : _decode_which(data)[1]]


def payload_memory_limit(data: bytes) -> int:
    """Decode only the memory limit of a valid payload; 0 if there is none."""
    if data[0] != _FORMAT_ENVELOPES or not data[_WHICH_AT] & _HAS_MEMORY_LIMIT:
        return 0
    _, at = _decode_which(data)
    return int.from_bytes(data[at : at + _MEMORY_LIMIT_BYTES])


def _decode_which(data: bytes) -> tuple[int, int]:
    """Decode which columns a payload of format 4 has, and where they begin."""
    if not (which := data[_WHICH_AT]) & _HAS_ACL_REVISION:
        return which, _WHICH_AT + 1
    if not which & _HAS_USER:
        return which ^ _HAS_ACL_REVISION, _USER_AT
    name_at = _USER_AT + _USER_LENGTH_BYTES
    return which ^ _HAS_ACL_REVISION ^ _HAS_USER, name_at + int.from_bytes(data[_USER_AT:name_at])


def decode_set_commands(
    data: bytes, known: dict[bytes, FastPathSets] | None = None
) -> tuple[int, FastPathSets, TaggedRuns] | None:
    """The inverse of ``encode_set_commands``; None for any other payload.

    ``known`` has SETs that are parsed already, by their bytes. A match is used, and removed from
    it.
    """
    if len(data) <= _WHICH_AT or data[0] != _FORMAT_ENVELOPES or not data[_WHICH_AT] & _SETS:
        return None
    kind, at = _decode_which(data)
    if kind != _SETS and kind != _TAGGED_SETS:
        return None
    now_ms, count, args_count = _commands_header(data)
    runs: TaggedRuns = ()
    if kind == _TAGGED_SETS:
        runs, at = _decode_runs(data, at)
        if sum([run_count for _, run_count in runs]) != count:
            return None
    body = data[at:]
    sets = known.pop(body, None) if known else None
    if sets is None:
        sets = parse_fast_path_sets(body, body.split(CRLF))
    if sets is None or not 0 < len(sets.keys) == count or args_count != SET_ARGC * count:
        return None
    return now_ms, sets, runs


def _decode_runs(data: bytes, at: int) -> tuple[TaggedRuns, int]:
    """Decode the runs whose count is at ``at``, and return where they end. None if cut short."""
    begin = at + _RUNS_COUNT.size
    end = begin + _RUN.size * int.from_bytes(data[at:begin])
    if end > len(data):
        return (), at
    return [(BatchTag(*row[:-1]), row[-1]) for row in _RUN.iter_unpack(data[begin:end])], end


def decode_payload(data: bytes) -> tuple[int, Sequence[Write]]:
    """Decode a payload into its timestamp, and the commands with their envelopes.

    Raises ValueError for bytes that no function here makes.
    """
    if len(data) <= _WHICH_AT or data[0] != _FORMAT_ENVELOPES:
        now_ms, commands = decode_argvs(data)
        return now_ms, [*map(split_envelope, commands)]
    if data[_WHICH_AT] & _SETS and (found := decode_set_commands(data)):
        now_ms, sets, runs = found
        tagged = [
            Envelope(batch_tag=tag._replace(position=tag.position + offset))
            for tag, count in runs
            for offset in range(count)
        ]
        return now_ms, [*zip(tagged or repeat(NO_ENVELOPE), sets, strict=False)]
    return _decode_envelopes(data)


def decode_argvs(data: bytes) -> tuple[int, Sequence[Argv]]:
    """Decode a payload of formats 1 to 3 into timestamp and argument lists. Raises ValueError."""
    if data[:1] == b"\x03":
        now_ms, count, args_count = _commands_header(data)
        return now_ms, _decode_commands(data, _COMMANDS_HEADER.size, count, args_count)
    session: list[bytes] = []
    start = _HEADER.size
    if len(data) < start:
        raise ValueError("a payload's header is cut short")
    payload_format, now_ms, argc = _HEADER.unpack_from(data)
    if payload_format == _FORMAT_SINGLE_IN_SESSION:
        start = _SESSION_HEADER.size
        if len(data) < start:
            raise ValueError("a payload's header is cut short")
        _, *session_tag, payload_format, now_ms, argc = _SESSION_HEADER.unpack_from(data)
        session = [b"SESSION", b"DO", *(b"%d" % number for number in session_tag)]
    if payload_format != _FORMAT_SINGLE:
        raise ValueError(f"unknown payload format {payload_format}")
    if not argc:
        raise ValueError("a command without arguments")
    return now_ms, [session + _decode_args(data, start, argc)]


def _commands_header(data: bytes) -> tuple[int, int, int]:
    if len(data) <= _COMMANDS_HEADER.size:
        raise ValueError("a payload's header is cut short")
    _, now_ms, count, args_count = _COMMANDS_HEADER.unpack_from(data)
    return now_ms, count, args_count


def _decode_envelopes(data: bytes) -> tuple[int, list[Write]]:
    _, now_ms, count, args_count = _COMMANDS_HEADER.unpack_from(data)
    which, at = _decode_which(data)
    if which & _HAS_MEMORY_LIMIT:
        which, at = which ^ _HAS_MEMORY_LIMIT, at + _MEMORY_LIMIT_BYTES
    if not which:
        commands = _decode_commands(data, at, count, args_count)
        if count == 1:
            return now_ms, [(NO_ENVELOPE, commands[0])]
        return now_ms, [*zip(repeat(NO_ENVELOPE), commands)]
    if which & ~(_DATABASES | _SESSIONS | _BATCH_TAGS):
        raise ValueError(f"columns {which:#b} of a payload are unknown")
    if len(data) < count:
        raise ValueError("a payload's columns are cut short")
    databases = bytes(count)
    sessions = [_NO_SESSION_TAG] * count
    if which & _DATABASES:
        databases = data[at : at + count]
        at += count
    if which & _SESSIONS:
        sessions, at = _decode_column(data, at, count, _SESSION_TAG)
    if not which & _BATCH_TAGS:
        commands = _decode_commands(data, at, count, args_count)
        return now_ms, [
            (Envelope(database, session_tag) if session_tag[1] else IN_DATABASE[database], argv)
            for database, session_tag, argv in zip(databases, sessions, commands, strict=True)
        ]
    tags, at = _decode_column(data, at, count, _BATCH_TAG)
    commands = _decode_commands(data, at, count, args_count)
    return now_ms, [
        (
            Envelope(database, serial if serial[1] else None, BatchTag(*tag) if tag[0] else None),
            argv,
        )
        for database, serial, tag, argv in zip(databases, sessions, tags, commands, strict=True)
    ]


def _decode_column(data: bytes, at: int, count: int, field: struct.Struct) -> tuple[list[Any], int]:
    """Decode ``count`` fields that begin at ``at``, and return where they end."""
    end = at + field.size * count
    if len(data) < end:
        raise ValueError("a payload's columns are cut short")
    return [*field.iter_unpack(data[at:end])], end


def _decode_commands(data: bytes, at: int, count: int, args_count: int) -> list[list[bytes]]:
    """Decode ``count`` commands, whose argument counts begin at ``at``."""
    lengths_at = at + 4 * count
    if len(data) < lengths_at:
        raise ValueError("a payload's header is cut short")
    argcs = _lengths(count).unpack_from(data, at)
    if not count or 0 in argcs or sum(argcs) != args_count:
        raise ValueError(f"{count} commands of {args_count} arguments do not fit together")
    args = _decode_args(data, lengths_at, args_count)
    if count == 1:
        return [args]
    return [args[begin:end] for begin, end in pairwise(accumulate(argcs, initial=0))]


def _decode_args(data: bytes, at: int, count: int) -> list[bytes]:
    """Decode ``count`` args, whose lengths begin at ``at``. They fill the rest of ``data``."""
    start = at + 4 * count
    if len(data) < start:
        raise ValueError(f"a payload's {count} lengths are cut short")
    lengths = _lengths(count).unpack_from(data, at)
    if (end := sum(lengths, start)) != len(data):
        raise ValueError(f"a payload of {len(data)} bytes says that it has {end}")
    # It shares the bytes of ``data``, and ``read`` takes a third of the time of a slice.
    args = BytesIO(data)
    args.seek(start)
    return [*map(args.read, lengths)]


@lru_cache(maxsize=256)
def _lengths(count: int) -> struct.Struct:
    return struct.Struct(f">{count}I")
