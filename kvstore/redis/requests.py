"""Turns what redis-py sends into the requests of a ``Session``."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

from redis.client import NEVER_DECODE
from redis.exceptions import DataError

from kvstore.failover.commands import (
    BLOCKING_POPS,
    STREAM_READS,
    STREAMS_MAX,
    Request,
    find_new_entry_ids,
    parse_request,
)

# The options of ``execute_command`` for a reply that may hold any bytes.
UNDECODED: Final[dict[str, Any]] = {NEVER_DECODE: True}


class PackedRequests(list[bytes]):
    """The result of ``pack_commands``, with the command names, which saves parsing them again."""

    names: list[bytes]


@lru_cache(maxsize=1024)
def command_name(first_argument: str | bytes) -> bytes:
    """Return the command's name in upper case, such as ``b"CLIENT"`` for ``"client setname"``."""
    text = first_argument.encode() if isinstance(first_argument, str) else first_argument
    return b"".join(text.split()[:1]).upper()


def will_block(args: tuple[Any, ...]) -> bool:
    """Whether these arguments of ``execute_command`` make it wait for another client's write."""
    name = command_name(args[0])
    return name in BLOCKING_POPS or (name in STREAM_READS and any(map(_is_block_option, args)))


def _is_block_option(argument: object) -> bool:
    return argument == (b"BLOCK" if isinstance(argument, bytes) else "BLOCK")


def list_id_lookups(args: tuple[Any, ...]) -> list[tuple[int, tuple[Any, ...]]]:
    """For each ``$`` in a blocking XREAD, return its index and a request for the last entry.

    With that entry's id in place of ``$``, the XREAD skips nothing if a failover repeats it. The
    request's name is in bytes, so that redis-py neither caches nor converts the reply.
    """
    if command_name(args[0]) != b"XREAD":
        return []
    texts = [each.encode() if isinstance(each, str) else each for each in args]
    found = find_new_entry_ids([each if isinstance(each, bytes) else b"" for each in texts])
    lookups = [(at, (b"XREVRANGE", args[key_at], "+", "-", "COUNT", 1)) for key_at, at in found]
    return [*lookups] if len(lookups) <= STREAMS_MAX else []


def with_last_id(args: tuple[Any, ...], at: int, entries: list[Any]) -> tuple[Any, ...]:
    """Return XREAD's arguments with the ``$`` at index ``at`` replaced, given the last entry."""
    return *args[:at], entries[0][0] if entries else b"0-0", *args[at + 1 :]


def split_requests(packed: object) -> list[Request]:
    """The requests in an argument of ``send_packed_command``."""
    if isinstance(packed, PackedRequests) and len(packed) == len(packed.names):
        return list(zip(packed.names, packed, strict=True))
    pieces = [packed] if isinstance(packed, str | bytes) else packed
    data = b"".join(each.encode() if isinstance(each, str) else each for each in pieces)  # type: ignore[attr-defined]
    requests, start = [], 0
    while start < len(data):
        try:
            arguments, end = parse_request(data, start)
            requests.append((arguments[0].upper(), data[start:end]))
        except (ValueError, IndexError):
            raise DataError("send whole requests in RESP, as pack_command returns them") from None
        start = end
    return requests
