"""Turns what redis-py sends into the requests of a ``Session``."""

from functools import lru_cache
from typing import Any

from redis.exceptions import DataError

from kvstore.failover.commands import BLOCKING_POPS, STREAM_READS, Request, parse_request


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
        except ValueError, IndexError:
            raise DataError("send whole requests in RESP, as pack_command returns them") from None
        start = end
    return requests
