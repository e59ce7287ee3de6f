"""Builds the requests that set a key to a value of any type."""

from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

from kvstore.errors import BadRequestError, ForbiddenError, KVError, TooLargeError
from kvstore.protocol.replies import Reply
from kvstore.store.data.dump import DUMP_BYTES_MAX, encode_dump
from kvstore.store.data.rdb.serialization import (
    HashValue,
    ListValue,
    RdbValue,
    SetValue,
    SortedSetValue,
    StreamValue,
    canonical_form,
)
from kvstore.store.data.stream.ids import format_id

Request = Sequence[bytes | str | int]

_CHUNK_BYTES: Final = DUMP_BYTES_MAX // 2
_ELEMENT_BYTES: Final = 16  # estimated overhead of an element, for its lengths and score
# The errors with which a node may refuse a request for many keys, although it would accept most of
# them one by one. For example, one key is too long, or the cluster is too old for the command.
BULK_REFUSALS: Final = (BadRequestError, ForbiddenError)


def requests_to_set(key: bytes, content: RdbValue, expires_ms: int = 0) -> list[Request]:
    """Return the commands that set ``key`` to ``content``, replacing any old value.

    A collection that is too large for one RESTORE needs several commands. Their order matters, so
    wait for each reply before sending the next. ``expires_ms`` is Unix time, or 0 if the key does
    not expire. Raises TooLargeError.
    """
    if isinstance(content, bytes):
        return [("SET", key, content, *(("PXAT", expires_ms) if expires_ms else ()))]
    data, others = split_restore_payload(key, content, expires_ms)
    return [("RESTORE", key, expires_ms, data, "REPLACE", "ABSTTL"), *others]


def request_to_set_all(packed: Mapping[bytes, bytes], *options: str | int) -> Request:
    """Return one request that sets many keys. Each key's value comes from ``pack_value``."""
    return "MRESTORE", len(packed), *packed, b"".join(packed.values()), *options


def without_replacing(request: Request) -> Request:
    """Change the first request of ``requests_to_set``, so that it leaves an existing key alone."""
    return (*request, "NX") if request[0] == "SET" else (*request[:4], "ABSTTL")


def is_key_taken(reply: Reply) -> bool:
    """Whether SET NX, or RESTORE without REPLACE, has found that its key exists."""
    return reply is None or (isinstance(reply, KVError) and "already exists" in str(reply))


def split_restore_payload(
    key: bytes, content: RdbValue, expires_ms: int
) -> tuple[bytes, list[Request]]:
    """Split a collection that may be too large for a single RESTORE. Raises TooLargeError.

    Return the RESTORE payload for the first part, and the requests, such as RPUSH, that add the
    remaining elements.
    """
    first: RdbValue
    if isinstance(content, StreamValue):
        first, requests = _stream_in_chunks(key, content)
    else:
        first, *others = [*_split_into_chunks(content)] or [content]
        # If there are several chunks, redo the split with the elements sorted. The server can then
        # append each chunk at the end, which is faster than inserting at scattered positions.
        if others:
            first, *others = _split_into_chunks(canonical_form(content))
        requests = [_request_to_add(key, chunk) for chunk in others]
    data = encode_dump(first)
    if len(data) > DUMP_BYTES_MAX:
        raise TooLargeError(f"it takes more than {DUMP_BYTES_MAX} bytes")
    # Set the expiry again at the end. The key may expire between two chunks, and the next chunk
    # would recreate it without a TTL.
    if requests and expires_ms:
        requests.append(("PEXPIREAT", key, expires_ms))
    return data, requests


def _request_to_add(key: bytes, chunk: RdbValue) -> Request:
    match chunk:
        case ListValue():
            return "RPUSH", key, *chunk
        case SetValue():
            return "SADD", key, *chunk
        case HashValue():
            return "HSET", key, *chain.from_iterable(chunk)
        case SortedSetValue():
            return "ZADD", key, *[arg for member, score in chunk for arg in (str(score), member)]
    raise TypeError("this has only one piece")


def _split_into_chunks(content: RdbValue) -> Iterator[RdbValue]:
    """Split a collection into chunks. A hash with expiring fields is never split."""
    match content:
        case ListValue() | SetValue():
            sizes = (len(element) for element in content)
        case HashValue():
            sizes = (len(name) + len(value) for name, value in content)
        case SortedSetValue():
            sizes = (len(member) for member, _ in content)
        case _:
            yield content
            return
    start = size_bytes = 0
    for end, size in enumerate(sizes, start=1):
        size_bytes += size + _ELEMENT_BYTES
        if size_bytes > _CHUNK_BYTES or end == len(content):
            yield type(content)(content[start:end])  # type: ignore[arg-type]
            start, size_bytes = end, 0


# ---- Large streams -------------------------------------------------------------------------------

# Runs many commands. In ARGV, each is preceded by its argument count.
_RUN_COMMANDS_SCRIPT: Final = """
local at = 1
while at <= #ARGV do
  local count = tonumber(ARGV[at])
  redis.call(unpack(ARGV, at + 1, at + count))
  at = at + 1 + count
end
"""
_SCRIPT_BYTES: Final = 256 * 1024  # keeps each script short, because it delays other clients


def _stream_in_chunks(key: bytes, stream: StreamValue) -> tuple[StreamValue, list[Request]]:
    """Split a large stream into a first part for RESTORE, and EVAL requests that add the rest."""
    size_bytes = count = 0
    for _, args in stream.entries:
        size_bytes += sum(map(len, args)) + _ELEMENT_BYTES * len(args)
        if size_bytes > _CHUNK_BYTES:
            break
        count += 1
    else:
        return stream, []
    last_id = stream.entries[count - 1][0] if count else 0
    # XCLAIM can't make an entry pending that was deleted, so such entries come with the RESTORE.
    ids = {number for number, _ in stream.entries}
    groups = [
        group._replace(pending=[each for each in group.pending if each.id not in ids])
        for group in stream.groups
    ]
    first = StreamValue(stream.entries[:count], last_id, 0, count, groups)
    requests: list[Request] = []
    script: list[bytes | str | int] = []
    size_bytes = 0
    for command in _stream_remainder_commands(key, stream, count, ids):
        script += (len(command), *command)
        size_bytes += sum(len(arg) for arg in command if isinstance(arg, bytes))
        if size_bytes > _SCRIPT_BYTES:
            requests.append(("EVAL", _RUN_COMMANDS_SCRIPT, 1, key, *script))
            script, size_bytes = [], 0
    return first, [*requests, ("EVAL", _RUN_COMMANDS_SCRIPT, 1, key, *script)]


def _stream_remainder_commands(
    key: bytes, stream: StreamValue, count: int, ids: Container[int]
) -> Iterator[Request]:
    """Yield the commands that complete a stream whose first ``count`` entries are stored already.

    They add the other entries, the metadata, and the pending entries that have one of the ``ids``.
    """
    for number, args in stream.entries[count:]:
        yield "XADD", key, format_id(number), *args
    deleted_id = format_id(stream.deleted_id_max)
    numbers = "ENTRIESADDED", stream.entries_added, "MAXDELETEDID", deleted_id
    yield "XSETID", key, format_id(stream.last_id), *numbers
    for group in stream.groups:
        for number, delivered_ms, deliveries, consumer in group.pending:
            if number in ids:
                state = "TIME", delivered_ms, "RETRYCOUNT", deliveries, "FORCE", "JUSTID"
                yield "XCLAIM", key, group.name, consumer, 0, format_id(number), *state
