"""Encodes write commands, with their envelopes, as the payload of log entries.

An entry is stored and committed whole, but each of its commands succeeds or fails alone.

Each command has an *envelope*, which holds its database number and any ids by which a retry is
recognized. Those ids are a ``SessionTag`` for a command sent with SESSION DO, and a ``BatchTag``
for a command sent with ONCE BATCH.

There are four formats:

- Format 4 holds many commands. After the header comes one array (*column*) for each envelope field
  in use, and then the arguments. An entry with only ``SET key value`` commands may keep them in
  RESP instead. The flag constants below describe these variants, and the header's optional fields.
- Format 3 holds many commands, without columns. Logs below level 6 have it, and messages between
  nodes use it.
- Format 2 holds one command of a client session. It is only read, from logs of level 1.
- Format 1 holds one command. The servers use it for their internal entries.

In formats 1 and 3, the envelope is encoded as arguments in front of the command. Each of these
prefixes is optional:

    IN database
    TAG session batch attempt position flags
    SESSION DO session serial first-unanswered

All numbers are big-endian. Logs on disk hold these bytes, so a change needs a new format number. A
new column needs only a new cluster level, because a node refuses columns that it does not know.
"""

import struct
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from io import BytesIO
from itertools import accumulate, batched, chain, pairwise, repeat
from typing import Any, Final, NamedTuple

from kvstore.protocol.arguments import DATABASES_MAX, INT64_MAX
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.command import inner_command
from kvstore.protocol.fast_path import CRLF, SET_ARGC, FastPathSets, parse_fast_path_sets
from kvstore.protocol.keyless_command_checks import SESSION_PREFIX_ARGS
from kvstore.protocol.replies import Argv
from raft.core.limits import SHARED_ENTRY_BYTES_MAX

# Identifies a command in a client's exactly-once session: (the session's id, the command's sequence
# number, the lowest sequence number that the client has no reply for yet).
SessionTag = tuple[int, int, int]


# Says which client sent which SETs of a log entry. Each item describes one client's consecutive
# SETs: (the id of the first SET, the number of SETs).
TaggedRuns = Sequence[tuple[BatchTag, int]]


class Envelope(NamedTuple):
    """The context of a logged command: its database, and the ids by which a retry is recognized."""

    database: int = 0
    session_tag: SessionTag | None = None  # None if the command is not in a session
    # Identifies the command for exactly-once retries. It is None unless the client sent the command
    # with ``ONCE BATCH``.
    batch_tag: BatchTag | None = None


Write = tuple[Envelope, Argv]

# One shared ``Envelope`` per database, for commands that are not sent in an exactly-once session.
IN_DATABASE: Final = tuple(map(Envelope, range(DATABASES_MAX)))
NO_ENVELOPE: Final = IN_DATABASE[0]


_FORMAT_SINGLE: Final = 1
# Format 1: the format number, now_ms and argc. Then come the length of each arg, and the args.
_HEADER = struct.Struct(">BQI")
# Every payload has its timestamp right after the first byte, except a payload of format 2.
_TIMESTAMP = struct.Struct(">Q")
_FORMAT_SINGLE_IN_SESSION: Final = 2
# Format 2: the format number and a SessionTag, followed by a payload of format 1.
_SESSION_HEADER = struct.Struct(">BQQQBQI")
_FORMAT_COMMANDS: Final = 3
_FORMAT_ENVELOPES: Final = 4
# Formats 3 and 4: the format number, now_ms, the number of commands, and the total number of args.
# Then come each command's argc, the length of each arg, and the args.
_COMMANDS_HEADER = struct.Struct(">BQII")
# In format 4, a byte of flags (``which``) follows the header. These two flags each announce an
# array that precedes the commands, with one value per command:
#
# - _DATABASES: the database number, in one byte.
# - _SESSIONS: the ``SessionTag``, or zeros if the command has none.
_DATABASES, _SESSIONS = 1, 2
# This flag announces an array with each command's ``BatchTag``, or zeros if it has none.
_BATCH_TAGS: Final = 8
# This flag says that every command is ``SET key value`` in database 0, without a session. The rest
# of the payload is those commands in RESP, as the clients sent them.
_SETS: Final = 4
# These flags say that the payload holds only ``SET key value`` commands from exactly-once sessions.
# The layout is:
#
# 1. The number of runs. A run is one client's consecutive SETs.
# 2. For each run, the ``BatchTag`` of its first SET, and its number of SETs.
# 3. The SETs, in RESP.
_TAGGED_SETS: Final = 12
# This flag says that the next field is the version of the ACL that permitted the writes.
_HAS_ACL_REVISION: Final = 16
_WITH_ACL_REVISION = struct.Struct(">BQ")
# This flag says that the ACL version is followed by the name of the user who sent the writes, with
# a length prefix.
_HAS_USER: Final = 32
_USER_LENGTH_BYTES: Final = 4
# This flag says that a memory limit for the commands precedes the per-command arrays. Payloads that
# hold only SETs in RESP never have it.
_HAS_MEMORY_LIMIT: Final = 128
_MEMORY_LIMIT_BYTES: Final = 8
_WHICH_AT: Final = _COMMANDS_HEADER.size  # the offset of the byte of flags
_USER_AT: Final = _WHICH_AT + _WITH_ACL_REVISION.size
_SESSION_TAG = struct.Struct(">QQQ")
_NO_SESSION_TAG: Final = (0, 0, 0)
_BATCH_TAG = struct.Struct(">QQHHB")
_NO_BATCH_TAG: Final = BatchTag(0, 0, 0, 0, 0)
_TAG_PREFIX_ARGS: Final = 6
_RUNS_COUNT = struct.Struct(">I")
_RUN = struct.Struct(">QQHHBH")


# ---- Envelopes as args --------------------------------------------------------------------------


# A command's database and retry ids may be encoded as arguments in front of it, as in ``IN 3 SET k
# v``. Such a prefix starts with one of these words.
ENVELOPE_PREFIXES: Final = frozenset((b"IN", b"TAG", b"SESSION"))


def split_envelope(argv: Argv, database: int = 0) -> Write:
    """Split a logged command into its ``Envelope`` and the bare command.

    For example, ``IN 3 SET k v`` becomes (Envelope(database=3), ``SET k v``). The prefixes TAG and
    SESSION DO become the envelope's ``batch_tag`` and ``session_tag``. Raises ValueError for a
    malformed prefix.
    """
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
    """Put a command's database and retry ids in front of it, as in ``IN 3 SET k v``.

    This is the inverse of ``split_envelope``.
    """
    (database, session_tag, batch_tag), argv = write
    if session_tag is not None:
        argv = [b"SESSION", b"DO", *(b"%d" % number for number in session_tag), *argv]
    if batch_tag is not None:
        argv = [b"TAG", *(b"%d" % number for number in batch_tag), *argv]
    return [b"IN", b"%d" % database, *argv] if database else argv


def with_batch_tag(write: Write, tag: BatchTag | None) -> Write:
    (database, session_tag, _), argv = write
    return Envelope(database, session_tag, tag), argv


# ---- Encoding ----------------------------------------------------------------------------------


def encode_payload(now_ms: int, argv: Argv) -> bytes:
    """Encode a timestamp and one validated command as ``Entry.data``.

    Any database number or session must already be encoded in ``argv``, as ``inline_envelope`` does.
    For example, a SET in database 3 is ``IN 3 SET k v``.
    """
    argc = len(argv)
    header = _HEADER.pack(_FORMAT_SINGLE, now_ms, argc)
    return b"".join((header, struct.pack(f">{argc}I", *map(len, argv)), *argv))


def encode_argvs(now_ms: int, commands: Sequence[Argv]) -> bytes:
    """Encode a timestamp and a list of commands. ``decode_argvs`` is the inverse."""
    return _encode(_FORMAT_COMMANDS, now_ms, commands)


def encoded_argvs_bytes(commands: Sequence[Argv]) -> int:
    """Return the length of what ``encode_argvs`` would return."""
    sizes_count = len(commands) + sum(map(len, commands))
    return _COMMANDS_HEADER.size + 4 * sizes_count + sum(map(len, chain.from_iterable(commands)))


def encode_argvs_in_pieces(
    now_ms: int, commands: Sequence[Argv], piece_bytes: int
) -> Iterator[bytes]:
    """Yield the result of ``encode_argvs`` in pieces, without ever holding all of it in memory.

    A piece exceeds ``piece_bytes`` by at most one argument.
    """
    yield _COMMANDS_HEADER.pack(_FORMAT_COMMANDS, now_ms, len(commands), sum(map(len, commands)))
    sizes = map(len, chain(commands, chain.from_iterable(commands)))
    # While a size is packed, it takes about ten times its four bytes.
    for some in batched(sizes, piece_bytes // 40):
        yield struct.pack(f">{len(some)}I", *some)
    piece = bytearray()
    for arg in chain.from_iterable(commands):
        piece += arg
        if len(piece) >= piece_bytes:
            yield bytes(piece)
            piece.clear()
    yield bytes(piece)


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
    *,
    acl_revision: int | None = None,
    memory_limit: int = 0,
    user: bytes = b"",
) -> bytes:
    """Encode a timestamp and validated commands that are proposed together as ``Entry.data``.

    - ``acl_revision`` is the version of the ACL against which the writes were checked. The store
      refuses the writes if permissions have changed since.
    - ``memory_limit`` is the size up to which the writes may grow the data.
    - ``user`` is the user who sent all the writes, if there is just one. The store then ignores
      changes to other users' permissions.
    """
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
    """Encode a payload's flag byte ``which``, followed by ``acl_revision`` and ``user`` if given.

    This sets the flags _HAS_ACL_REVISION and _HAS_USER as needed.
    """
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
    *,
    acl_revision: int | None = None,
    memory_limit: int = 0,
    user: bytes = b"",
) -> Iterator[tuple[bytes, Sequence[Write]]]:
    """Encode ``writes`` into as few entries as possible, and yield each payload with its commands.

    An entry with several commands holds at most SHARED_ENTRY_BYTES_MAX.
    The other arguments are those of ``encode_batch``.
    """
    encode = partial(
        encode_batch, now_ms, acl_revision=acl_revision, memory_limit=memory_limit, user=user
    )
    payload = encode(writes)
    if len(payload) <= SHARED_ENTRY_BYTES_MAX or len(writes) == 1:  # the common case
        yield payload, writes
        return
    # The header counts too, because the node that proposes a larger entry has to decode it again.
    bytes_max = (
        SHARED_ENTRY_BYTES_MAX - _USER_AT - _USER_LENGTH_BYTES - len(user) - _MEMORY_LIMIT_BYTES
    )
    begin = size_bytes = 0
    for end, (_, argv) in enumerate(writes):
        command_bytes = 4 + 4 * len(argv) + sum(map(len, argv))
        size_bytes += command_bytes
        if size_bytes > bytes_max and end > begin:
            yield encode(writes[begin:end]), writes[begin:end]
            begin, size_bytes = end, command_bytes
    rest = writes[begin:]
    yield encode(rest), rest


def merge_fast_path_sets(groups: Sequence[FastPathSets]) -> Iterator[FastPathSets]:
    """Combine several clients' SETs into few log entries, and yield each entry's SETs.

    An entry holds at most SHARED_ENTRY_BYTES_MAX, unless a single item of ``groups`` is larger.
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
    """Combine SETs from several exactly-once sessions into few log entries.

    Each item of ``groups`` is one client's SETs, with the ``BatchTag`` of the first. Yield each
    entry's SETs, with the ``TaggedRuns`` that say which client sent which.
    """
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
    """Encode plain ``SET key value`` requests as ``Entry.data``, keeping their RESP bytes.

    For SETs from exactly-once sessions, ``runs`` says which client sent which SETs.
    """
    count = len(sets.keys)
    header = _COMMANDS_HEADER.pack(_FORMAT_ENVELOPES, now_ms, count, SET_ARGC * count)
    header += _encode_which(_TAGGED_SETS if runs else _SETS, acl_revision, user)
    if not runs:
        return header + sets.data
    packed = [_RUN.pack(*tag, run_count) for tag, run_count in runs]
    return b"".join((header, _RUNS_COUNT.pack(len(runs)), *packed, sets.data))


def with_timestamp(data: bytes, now_ms: int) -> bytes:
    """Replace a payload's timestamp.

    The payload must not be in format 2, which has its timestamp at another offset.
    """
    return b"".join((data[:1], _TIMESTAMP.pack(now_ms), data[1 + _TIMESTAMP.size :]))


def without_timestamp(data: bytes) -> bytes:
    """Return the payload with its timestamp set to 0.

    A secondary forwards writes in this form, and the primary fills in the time.
    """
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
    """Return the version of the ACL against which a log entry's writes were checked.

    The rest of the payload is not decoded. Returns None if the payload has no such version, as in
    the entries that the servers propose themselves.
    """
    is_whole = len(data) >= _USER_AT
    if is_whole and data[0] == _FORMAT_ENVELOPES and data[_WHICH_AT] & _HAS_ACL_REVISION:
        revision: int = _WITH_ACL_REVISION.unpack_from(data, _WHICH_AT)[1]
        return revision
    return None


def payload_user(data: bytes) -> bytes:
    """Return the name of the user who sent a log entry's writes, or b"" if it is not recorded.

    Call this only if ``payload_acl_revision`` is not None for the payload.
    """
    return data[_USER_AT + _USER_LENGTH_BYTES : _decode_which(data)[1]]


def payload_memory_limit(data: bytes) -> int:
    """Decode only the memory limit of a valid payload; 0 if there is none."""
    if data[0] != _FORMAT_ENVELOPES or not data[_WHICH_AT] & _HAS_MEMORY_LIMIT:
        return 0
    _, at = _decode_which(data)
    return int.from_bytes(data[at : at + _MEMORY_LIMIT_BYTES])


def _decode_which(data: bytes) -> tuple[int, int]:
    """Return the flags of a format 4 payload, and the offset at which its body starts.

    The body starts after the ACL version and user name, if the payload has them. The flags for
    these two skipped fields are cleared in the result.
    """
    if not (which := data[_WHICH_AT]) & _HAS_ACL_REVISION:
        return which, _WHICH_AT + 1
    if not which & _HAS_USER:
        return which ^ _HAS_ACL_REVISION, _USER_AT
    name_at = _USER_AT + _USER_LENGTH_BYTES
    return which ^ _HAS_ACL_REVISION ^ _HAS_USER, name_at + int.from_bytes(data[_USER_AT:name_at])


def decode_set_commands(
    data: bytes, known: dict[bytes, FastPathSets] | None = None
) -> tuple[int, FastPathSets, TaggedRuns] | None:
    """Decode the output of ``encode_set_commands``. Returns None for any other payload.

    ``known`` is a cache from RESP bytes to parsed SETs. A hit saves the parsing, and is removed
    from the cache.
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
    """Decode the (``BatchTag``, number of SETs) pairs at offset ``at``.

    Return the pairs, and the offset after them. There are no pairs if the data is truncated.
    """
    begin = at + _RUNS_COUNT.size
    end = begin + _RUN.size * int.from_bytes(data[at:begin])
    if end > len(data):
        return (), at
    return [(BatchTag(*row[:-1]), row[-1]) for row in _RUN.iter_unpack(data[begin:end])], end


def decode_payload(data: bytes) -> tuple[int, Sequence[Write]]:
    """Decode a log entry's payload into its timestamp and its commands.

    Each command comes with an ``Envelope``, which has its database and retry ids. Raises ValueError
    if the payload is malformed, or has a format or flag that this version does not know.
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
    """Unpack an array of ``count`` structs at offset ``at``. Return it, and its end offset."""
    end = at + field.size * count
    if len(data) < end:
        raise ValueError("a payload's columns are cut short")
    return [*field.iter_unpack(data[at:end])], end


def _decode_commands(data: bytes, at: int, count: int, args_count: int) -> list[list[bytes]]:
    """Decode ``count`` commands that start at offset ``at``."""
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
    # BytesIO does not copy ``data``, and its ``read`` is three times as fast as slicing.
    args = BytesIO(data)
    args.seek(start)
    return [*map(args.read, lengths)]


@lru_cache(maxsize=256)
def _lengths(count: int) -> struct.Struct:
    return struct.Struct(f">{count}I")
