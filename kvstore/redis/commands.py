"""Requests in RESP, and what the client has to know about each command."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from redis.exceptions import DataError

# The command's name in upper case, and the packed request.
Request = tuple[bytes, bytes]


def _names(text: str) -> frozenset[bytes]:
    return frozenset(text.encode().split())


# Commands that change the connection: see ``connection_state.py``.
STATEFUL: Final = _names(
    "AUTH HELLO SELECT CLIENT READONLY READWRITE RESET WATCH UNWATCH MULTI EXEC DISCARD"
)
# Commands that never write, so they need no batch header and are simply sent again. A command that
# is missing here is still safe: it only costs a header.
REPEATABLE: Final = (STATEFUL - {b"EXEC"}) | _names(
    """
    PING ECHO INFO TIME DBSIZE KEYS SCAN RANDOMKEY EXISTS TYPE TTL PTTL EXPIRETIME PEXPIRETIME DUMP
    GET MGET STRLEN GETRANGE GETBIT BITCOUNT BITPOS
    HGET HMGET HGETALL HKEYS HVALS HLEN HEXISTS HSTRLEN HRANDFIELD HSCAN
    LINDEX LLEN LPOS LRANGE
    SCARD SISMEMBER SMISMEMBER SMEMBERS SRANDMEMBER SDIFF SINTER SINTERCARD SUNION SSCAN
    ZCARD ZCOUNT ZLEXCOUNT ZSCORE ZMSCORE ZRANK ZREVRANK ZRANDMEMBER ZDIFF ZINTER ZUNION ZSCAN
    ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE
    GEODIST GEOHASH GEOPOS GEOSEARCH XINFO XLEN XPENDING XRANGE XREAD XREVRANGE
    """
)
# The cluster requeues the element of these unless the client acknowledges it.
BLOCKING_POPS: Final = _names("BLPOP BRPOP BLMOVE BRPOPLPUSH BLMPOP BZPOPMIN BZPOPMAX BZMPOP")
BLOCKING: Final = BLOCKING_POPS | _names("XREAD XREADGROUP WAIT WAITAOF")
# After one of these, the connection gets messages instead of one reply for each request.
STREAMING: Final = _names(
    "SUBSCRIBE PSUBSCRIBE SSUBSCRIBE UNSUBSCRIBE PUNSUBSCRIBE SUNSUBSCRIBE MONITOR FOLLOW"
)


class PackedRequests(list[bytes]):
    """The result of ``pack_commands``. It carries the names, so that nothing is parsed again."""

    names: list[bytes]


@lru_cache(maxsize=1024)
def command_name(first_argument: str | bytes) -> bytes:
    """``b"CLIENT"`` for ``"client setname"``: redis-py splits the first argument at spaces."""
    text = first_argument.encode() if isinstance(first_argument, str) else first_argument
    return b"".join(text.split()[:1]).upper()


def is_unrepeatable_admin_command(request: Request) -> bool:
    """Whether no session covers the command, and a second execution would give a wrong reply."""
    name, data = request
    if name not in (b"FUNCTION", b"ACL"):
        return False
    subcommand, *options = [argument.upper() for argument in unpack(data)[1:]] or [b""]
    is_addition = subcommand in (b"LOAD", b"RESTORE") and not {b"REPLACE", b"FLUSH"} & {*options}
    return subcommand in (b"DELETE", b"DELUSER") or (name == b"FUNCTION" and is_addition)


def pack(*arguments: bytes) -> bytes:
    bulks = [b"$%d\r\n%b\r\n" % (len(argument), argument) for argument in arguments]
    return b"*%d\r\n%b" % (len(arguments), b"".join(bulks))


def unpack(request: bytes) -> list[bytes]:
    """The arguments of one packed request."""
    return _parse(request, 0)[0]


def split_requests(packed: object) -> list[Request]:
    """The requests in an argument of ``send_packed_command``."""
    if isinstance(packed, PackedRequests) and len(packed) == len(packed.names):
        return list(zip(packed.names, packed, strict=True))
    pieces = [packed] if isinstance(packed, str | bytes) else packed
    data = b"".join(each.encode() if isinstance(each, str) else each for each in pieces)  # type: ignore[attr-defined]
    requests, start = [], 0
    while start < len(data):
        try:
            arguments, end = _parse(data, start)
            requests.append((arguments[0].upper(), data[start:end]))
        except (ValueError, IndexError):
            raise DataError("send whole requests in RESP, as pack_command returns them") from None
        start = end
    return requests


def _parse(data: bytes, start: int) -> tuple[list[bytes], int]:
    """The arguments of the request at ``start``, and where it ends."""
    count, position = _parse_length(data, start, b"*")
    arguments = []
    for _ in range(count):
        length, position = _parse_length(data, position, b"$")
        arguments.append(data[position : position + length])
        position += length + 2
    if position > len(data):
        raise ValueError("incomplete request")
    return arguments, position


def _parse_length(data: bytes, start: int, marker: bytes) -> tuple[int, int]:
    end = data.index(b"\r\n", start)
    if not (data.startswith(marker, start) and data[start + 1 : end].isdigit()):
        raise ValueError("not a length")
    return int(data[start + 1 : end]), end + 2
