"""Requests in RESP, and what the client has to know about each command."""

import math
import re
import sys
from typing import Final

# The command's name in upper case, and the packed request.
Request = tuple[bytes, bytes]


def parse_names(text: str) -> frozenset[bytes]:
    return frozenset(text.encode().split())


# Commands that change the connection's state, which ``connection_state.py`` records.
STATEFUL: Final = parse_names(
    "AUTH HELLO SELECT CLIENT READONLY READWRITE RESET WATCH UNWATCH MULTI EXEC DISCARD"
)
SUBSCRIBING: Final = parse_names(
    "SUBSCRIBE PSUBSCRIBE SSUBSCRIBE UNSUBSCRIBE PUNSUBSCRIBE SUNSUBSCRIBE"
)
# After one of these, the connection gets messages instead of one reply for each request.
STREAMING: Final = SUBSCRIBING | parse_names("MONITOR FOLLOW")
KEY_READS: Final = parse_names(
    """
    DBSIZE KEYS SCAN RANDOMKEY EXISTS TYPE TTL PTTL EXPIRETIME PEXPIRETIME DUMP
    GET MGET STRLEN GETRANGE GETBIT BITCOUNT BITPOS
    HGET HMGET HGETALL HKEYS HVALS HLEN HEXISTS HSTRLEN HRANDFIELD HSCAN
    LINDEX LLEN LPOS LRANGE
    SCARD SISMEMBER SMISMEMBER SMEMBERS SRANDMEMBER SDIFF SINTER SINTERCARD SUNION SSCAN
    ZCARD ZCOUNT ZLEXCOUNT ZSCORE ZMSCORE ZRANK ZREVRANK ZRANDMEMBER ZDIFF ZINTER ZUNION ZSCAN
    ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE
    GEODIST GEOHASH GEOPOS GEOSEARCH XINFO XLEN XPENDING XRANGE XREAD XREVRANGE
    GETS VERSIONS SUBSTR DIGEST LCS BITFIELD_RO OBJECT SORT_RO PFCOUNT ZINTERCARD
    HTTL HPTTL HEXPIRETIME HPEXPIRETIME GEORADIUS_RO GEORADIUSBYMEMBER_RO
    """
)
# Commands that never write, so after a failure they can simply be sent again. They need no ONCE
# BATCH header, by which the cluster recognizes a retry. Leaving a read-only command out of this set
# is safe: it is then merely sent with that header.
REPEATABLE: Final = (
    (STATEFUL - {b"EXEC"}) | STREAMING | KEY_READS | parse_names("PING ECHO INFO TIME")
)
# Commands that change no key.
NON_WRITING: Final = REPEATABLE | parse_names("ACL COMMAND CONFIG FUNCTION PUBSUB QUIT SCRIPT")
# Commands that neither read nor write keys. Unlike other commands, they need not wait until the
# unanswered writes of closed connections have been cancelled.
KEYLESS: Final = NON_WRITING - KEY_READS
# Commands without exactly-once protection. If one is resent after a failover, it may be executed
# twice.
_UNPROTECTED: Final = parse_names(
    "ACL CONFIG FUNCTION BGREWRITEAOF BGSAVE SAVE CLUSTER FAILOVER HANDOVER MEMBER SENTINEL"
)
# Subcommands of CLIENT and SCRIPT for which the cluster does not detect a retry. Resending one
# after a failover risks executing it twice.
_UNPROTECTED_SUBCOMMANDS: Final = parse_names("flush kill pause unblock")
# The cluster puts a popped element back unless the client confirms its receipt with ONCE ACK.
BLOCKING_POPS: Final = parse_names("BLPOP BRPOP BLMOVE BRPOPLPUSH BLMPOP BZPOPMIN BZPOPMAX BZMPOP")
STREAM_READS: Final = parse_names("XREAD XREADGROUP")
BLOCKING: Final = BLOCKING_POPS | STREAM_READS | parse_names("WAIT WAITAOF")
# When a blocking command is resent, its timeout is reduced by the time that it has waited. A
# timeout of this size or more is left as it is, because the node may have to refuse it as out of
# range.
_TIMEOUT_S_MAX: Final = 1e9


def is_unrepeatable_admin_command(request: Request) -> bool:
    """Whether this ACL or FUNCTION command would give a wrong reply if it ran twice.

    The cluster does not detect a retry of these commands. A second FUNCTION DELETE, for example,
    would report that the library does not exist.
    """
    name, data = request
    if name not in (b"FUNCTION", b"ACL"):
        return False
    subcommand, *options = [argument.upper() for argument in unpack(data)[1:]] or [b""]
    is_addition = subcommand in (b"LOAD", b"RESTORE") and not {b"REPLACE", b"FLUSH"} & {*options}
    return subcommand in (b"DELETE", b"DELUSER") or (name == b"FUNCTION" and is_addition)


def is_harmed_by_a_move(request: Request) -> bool:
    """Whether it is unsafe to send this request again to another node.

    A command such as FAILOVER could be executed twice. An XREAD with ``$`` would skip the entries
    that were added between the two attempts.
    """
    name, data = request
    if name in (b"CLIENT", b"SCRIPT"):
        return first_argument(data) in _UNPROTECTED_SUBCOMMANDS
    return name in _UNPROTECTED or (name == b"XREAD" and b"$" in unpack(data))


def find_new_entry_ids(arguments: list[bytes]) -> list[tuple[int, int]]:
    """For each id ``$`` in the arguments of XREAD, return the index of its key and its own."""
    start = next((at + 1 for at, each in enumerate(arguments) if each.upper() == b"STREAMS"), 0)
    count, is_odd = divmod(len(arguments) - start, 2)
    ids = range(start + count, len(arguments)) if start and not is_odd else ()
    return [(at - count, at) for at in ids if arguments[at] == b"$"]


def count_new_entry_ids(request: Request) -> int:
    """Return how many ids are ``$`` if the request is a blocking XREAD, or else 0."""
    if request[0] != b"XREAD" or b"\n$\r" not in request[1] or not may_block(request):
        return 0
    return len(find_new_entry_ids(unpack(request[1])))


def may_block(request: Request) -> bool:
    """Whether a healthy node may take long to answer this request, if it is outside MULTI."""
    name, data = request
    return name in BLOCKING and (name not in STREAM_READS or b"\nBLOCK\r" in data.upper())


def ends_batch(request: Request) -> bool:
    """Whether this request may block, so that no other may follow it in its batch.

    A WAIT for at most one replica is exempt, because the commit normally satisfies it. If it does
    block, it is still safe to repeat, but its timeout then starts again after a failover.
    """
    name, data = request
    return may_block(request) and not (name == b"WAIT" and first_argument(data) in (b"0", b"1"))


def waits_for_data(request: Request) -> bool:
    """Whether this request, if it is outside MULTI, may wait for another client's write."""
    return not request[0].startswith(b"WAIT") and may_block(request)


def with_rest_of_timeout(request: Request, waited_s: float) -> bytes:
    """Return a blocking request with its timeout reduced by the time it has already waited."""
    name, data = request
    arguments = unpack(data)
    try:
        at, units_per_s = _timeout_position(name, arguments)
        timeout_s = float(arguments[at]) / units_per_s
    except ValueError, IndexError:  # malformed: let the node report the error
        return data
    if not 0 < timeout_s < _TIMEOUT_S_MAX:
        return data
    rest_ms = max(1, math.ceil((timeout_s - waited_s) * 1000))  # 0 would mean for ever
    if units_per_s == 1:
        arguments[at] = b"%d.%03d" % divmod(rest_ms, 1000)
    elif arguments[at].isdigit():
        arguments[at] = b"%d" % rest_ms
    return pack(*arguments)


def _timeout_position(name: bytes, arguments: list[bytes]) -> tuple[int, int]:
    """Return the index of a blocking command's timeout argument, and its unit.

    The unit is 1 for seconds, and 1000 for milliseconds.
    """
    if name in STREAM_READS:
        options = [argument.upper() for argument in arguments]
        start = 4 if name == b"XREADGROUP" else 1
        return options.index(b"BLOCK", start, options.index(b"STREAMS", start)) + 1, 1000
    if name in BLOCKING_POPS:
        return 1 if name in (b"BLMPOP", b"BZMPOP") else -1, 1
    return -1, 1000


def pack(*arguments: bytes) -> bytes:
    bulks = [b"$%d\r\n%b\r\n" % (len(argument), argument) for argument in arguments]
    return b"*%d\r\n%b" % (len(arguments), b"".join(bulks))


UP_TO_FIRST_ARGUMENT: Final = re.compile(rb"\*\d+\r\n\$\d+\r\n[^\r]*\r\n\$(\d+)\r\n")


def unpack(request: bytes) -> list[bytes]:
    """The arguments of one packed request."""
    return parse_request(request, 0)[0]


def first_argument(request: bytes) -> bytes:
    """Return the first argument, such as a subcommand or SHA-1, in lower case, or else b""."""
    head = UP_TO_FIRST_ARGUMENT.match(request)
    return request[head.end() : head.end() + int(head[1])].lower() if head else b""


def parse_request(data: bytes, start: int, count_max: int = sys.maxsize) -> tuple[list[bytes], int]:
    """Parse up to ``count_max`` arguments of the request at ``start``.

    Returns the arguments and the offset after them. Raises ValueError.
    """
    count, position = _parse_length(data, start, b"*")
    arguments = []
    for _ in range(min(count, count_max)):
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
