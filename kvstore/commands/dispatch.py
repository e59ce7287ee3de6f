"""Which function does a command on keys, or checks it.

A new type of value is a module of such functions, their rows in ``kvstore/commands/server_table.py``,
and their lines here. The other commands are about the connection, the server or the cluster:
``kvstore/service/`` has their functions.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from kvstore.commands.look_ups import counting
from kvstore.commands.registry import COMMANDS, INTERNAL, keys_of, lookup
from kvstore.commands.server_table import INTERNAL_TABLE, TABLE
from kvstore.data import (
    bits,
    dump,
    geo,
    group_commands,
    hashes,
    hyperloglog,
    increx,
    keys,
    lcs,
    lists,
    scans,
    sets,
    sort,
    sorted_set_members,
    sorted_set_ranges,
    sorted_set_unions,
    stream_info,
    streams,
    strings,
    whole_values,
)
from kvstore.data.keyspace import Keyspace
from kvstore.errors import BadRequestError, KVError, TooLargeError
from kvstore.protocol import request_checks
from kvstore.protocol.arguments import fits, parse_pop_count, printable, wrong_arity
from kvstore.protocol.command import Command
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.request_checks import KEY_BYTES_MAX, SESSION_WORDS
from kvstore.version import PROGRAM
from raft.errors import NewerProgramNeededError

Function = Callable[[Keyspace, Argv], Reply]

_FUNCTIONS: Final[Mapping[str, Function]] = {
    "GET": strings.get,
    "GETS": whole_values.gets,
    "MGET": strings.mget,
    "STRLEN": strings.strlen,
    "GETRANGE": strings.getrange,
    "SUBSTR": strings.getrange,
    "SET": strings.set_,
    "CAS": strings.cas,
    "SETNX": strings.setnx,
    "SETEX": strings.setex,
    "PSETEX": strings.setex,
    "GETSET": strings.getset,
    "GETDEL": strings.getdel,
    "GETEX": strings.getex,
    "MSET": strings.mset,
    "MSETNX": strings.msetnx,
    "MSETEX": strings.msetex,
    "APPEND": strings.append,
    "SETRANGE": strings.setrange,
    "INCR": strings.increment,
    "DECR": strings.increment,
    "INCRBY": strings.increment,
    "DECRBY": strings.increment,
    "INCRBYFLOAT": strings.increment_by_float,
    "INCREX": increx.increx,
    "GETBIT": bits.getbit,
    "SETBIT": bits.setbit,
    "BITCOUNT": bits.bitcount,
    "BITPOS": bits.bitpos,
    "BITOP": bits.bitop,
    "BITFIELD": bits.bitfield,
    "BITFIELD_RO": bits.bitfield,
    "LCS": lcs.lcs,
    "HSET": hashes.hset,
    "HSETNX": hashes.hsetnx,
    "HMSET": hashes.hset,
    "HGET": hashes.hget,
    "HMGET": hashes.hmget,
    "HGETALL": hashes.hgetall,
    "HKEYS": hashes.hkeys,
    "HVALS": hashes.hvals,
    "HLEN": hashes.hlen,
    "HEXISTS": hashes.hexists,
    "HSTRLEN": hashes.hstrlen,
    "HDEL": hashes.hdel,
    "HINCRBY": hashes.hincrby,
    "LPUSH": lists.push,
    "RPUSH": lists.push,
    "LPUSHX": lists.push,
    "RPUSHX": lists.push,
    "LPOP": lists.pop,
    "RPOP": lists.pop,
    "LLEN": lists.llen,
    "LRANGE": lists.lrange,
    "LINDEX": lists.lindex,
    "LSET": lists.lset,
    "LINSERT": lists.linsert,
    "LREM": lists.lrem,
    "LTRIM": lists.ltrim,
    "LPOS": lists.lpos,
    "LMOVE": lists.lmove,
    "RPOPLPUSH": lists.rpoplpush,
    "LMPOP": lists.lmpop,
    "BLPOP": lists.bpop,
    "BRPOP": lists.bpop,
    "BLMOVE": lists.lmove,
    "BRPOPLPUSH": lists.rpoplpush,
    "BLMPOP": lists.blmpop,
    "HINCRBYFLOAT": hashes.hincrbyfloat,
    "HRANDFIELD": hashes.hrandfield,
    "HSCAN": hashes.hscan,
    "HEXPIRE": hashes.hexpire,
    "HPEXPIRE": hashes.hexpire,
    "HEXPIREAT": hashes.hexpire,
    "HPEXPIREAT": hashes.hexpire,
    "HPERSIST": hashes.hpersist,
    "HTTL": hashes.httl,
    "HPTTL": hashes.httl,
    "HEXPIRETIME": hashes.httl,
    "HPEXPIRETIME": hashes.httl,
    "HGETDEL": hashes.hgetdel,
    "HGETEX": hashes.hgetex,
    "HSETEX": hashes.hsetex,
    "SADD": sets.sadd,
    "SREM": sets.srem,
    "SCARD": sets.scard,
    "SMEMBERS": sets.smembers,
    "SISMEMBER": sets.sismember,
    "SMISMEMBER": sets.smismember,
    "SMOVE": sets.smove,
    "SPOP": sets.spop,
    "SRANDMEMBER": sets.srandmember,
    "SSCAN": sets.sscan,
    "SINTER": sets.sinter,
    "SINTERCARD": sets.sintercard,
    "SINTERSTORE": sets.sinterstore,
    "SUNION": sets.sunion,
    "SUNIONSTORE": sets.sunionstore,
    "SDIFF": sets.sdiff,
    "SDIFFSTORE": sets.sdiffstore,
    "ZADD": sorted_set_members.zadd,
    "ZINCRBY": sorted_set_members.zincrby,
    "ZREM": sorted_set_members.zrem,
    "ZCARD": sorted_set_members.zcard,
    "ZSCORE": sorted_set_members.zscore,
    "ZMSCORE": sorted_set_members.zmscore,
    "ZRANK": sorted_set_members.zrank,
    "ZREVRANK": sorted_set_members.zrevrank,
    "ZPOPMIN": sorted_set_members.zpop,
    "ZPOPMAX": sorted_set_members.zpop,
    "ZMPOP": sorted_set_members.zmpop,
    "BZPOPMIN": sorted_set_members.bzpop,
    "BZPOPMAX": sorted_set_members.bzpop,
    "BZMPOP": sorted_set_members.bzmpop,
    "ZRANDMEMBER": sorted_set_members.zrandmember,
    "ZSCAN": sorted_set_members.zscan,
    "ZCOUNT": sorted_set_ranges.zcount,
    "ZLEXCOUNT": sorted_set_ranges.zcount,
    "ZRANGE": sorted_set_ranges.zrange,
    "ZRANGESTORE": sorted_set_ranges.zrangestore,
    "ZREVRANGE": sorted_set_ranges.zrange,
    "ZRANGEBYSCORE": sorted_set_ranges.zrange,
    "ZREVRANGEBYSCORE": sorted_set_ranges.zrange,
    "ZRANGEBYLEX": sorted_set_ranges.zrange,
    "ZREVRANGEBYLEX": sorted_set_ranges.zrange,
    "ZREMRANGEBYRANK": sorted_set_ranges.zremrange,
    "ZREMRANGEBYSCORE": sorted_set_ranges.zremrange,
    "ZREMRANGEBYLEX": sorted_set_ranges.zremrange,
    "ZUNION": sorted_set_unions.zcombine,
    "ZUNIONSTORE": sorted_set_unions.zcombinestore,
    "ZINTER": sorted_set_unions.zcombine,
    "ZINTERSTORE": sorted_set_unions.zcombinestore,
    "ZINTERCARD": sorted_set_unions.zintercard,
    "ZDIFF": sorted_set_unions.zcombine,
    "ZDIFFSTORE": sorted_set_unions.zcombinestore,
    "XADD": streams.xadd,
    "XTRIM": streams.xtrim,
    "XDEL": streams.xdel,
    "XSETID": streams.xsetid,
    "XLEN": streams.xlen,
    "XRANGE": streams.xrange,
    "XREVRANGE": streams.xrange,
    "XREAD": streams.xread,
    "GEOADD": geo.geoadd,
    "GEOPOS": geo.geopos,
    "GEODIST": geo.geodist,
    "GEOHASH": geo.geohash_,
    "GEOSEARCH": geo.geosearch,
    "GEOSEARCHSTORE": geo.geosearch,
    "GEORADIUS": geo.georadius,
    "GEORADIUS_RO": geo.georadius,
    "GEORADIUSBYMEMBER": geo.georadiusbymember,
    "GEORADIUSBYMEMBER_RO": geo.georadiusbymember,
    "PFADD": hyperloglog.pfadd,
    "PFCOUNT": hyperloglog.pfcount,
    "PFMERGE": hyperloglog.pfmerge,
    "PFDEBUG": hyperloglog.pfdebug,
    "XINFO": stream_info.xinfo,
    "XGROUP": group_commands.xgroup,
    "XREADGROUP": group_commands.xreadgroup,
    "XACK": group_commands.xack,
    "XPENDING": group_commands.xpending,
    "XCLAIM": group_commands.xclaim,
    "XAUTOCLAIM": group_commands.xautoclaim,
    "SORT": sort.sort,
    "SORT_RO": sort.sort,
    "DEL": keys.delete,
    "DELETE": keys.delete,
    "UNLINK": keys.delete,
    "DELEX": keys.delex,
    "EXISTS": keys.exists,
    "TOUCH": keys.exists,
    "TYPE": keys.type_,
    "KEYS": keys.keys_,
    "SCAN": keys.scan,
    "RANDOMKEY": keys.randomkey,
    "OBJECT": keys.object_,
    "RENAME": keys.rename,
    "RENAMENX": keys.renamenx,
    "COPY": keys.copy,
    "MOVE": keys.move,
    "TTL": keys.ttl,
    "PTTL": keys.pttl,
    "EXPIRETIME": keys.expiretime,
    "PEXPIRETIME": keys.pexpiretime,
    "EXPIRE": keys.expire,
    "PEXPIRE": keys.expire,
    "EXPIREAT": keys.expire,
    "PEXPIREAT": keys.expire,
    "PERSIST": keys.persist,
    "MEMORY": keys.memory,
    "DBSIZE": keys.dbsize,
    "DUMP": dump.dump,
    "RESTORE": dump.restore,
    "RESTORE-ASKING": dump.restore,
    "FLUSHALL": keys.flushall,
    "FLUSHDB": keys.flushdb,
    "SWAPDB": keys.swapdb,
    "PURGE": keys.purge,
    "VERSION": keys.version,
    "EVICT": keys.evict,
}
FUNCTIONS: Final[Mapping[str, Function]] = {
    row.name: counting(row, _FUNCTIONS[row.name])
    for row in (*TABLE, *INTERNAL_TABLE)
    if row.name in _FUNCTIONS
}

# Each raises BadRequestError or TooLargeError. For a write it has to find every mistake that needs no
# state: the nodes that apply the entry take a request that it refuses for one of a newer program.
CHECKS: Final[Mapping[str, Callable[[Argv], object]]] = {
    "SET": strings.parse_set,
    "CAS": strings.parse_cas,
    "SETEX": strings.parse_setex,
    "PSETEX": strings.parse_setex,
    "GETEX": strings.parse_getex,
    "MSET": strings.check_mset,
    "MSETNX": strings.check_mset,
    "MSETEX": strings.parse_msetex,
    "SETRANGE": strings.parse_setrange,
    "INCRBY": strings.parse_increment,
    "DECRBY": strings.parse_increment,
    "INCRBYFLOAT": strings.parse_float_increment,
    "INCREX": increx.parse_increx,
    "GETBIT": bits.parse_getbit,
    "SETBIT": bits.parse_setbit,
    "BITPOS": bits.parse_bitpos,
    "BITOP": bits.check_bitop,
    "BITFIELD": bits.parse_bitfield,
    "BITFIELD_RO": bits.parse_bitfield,
    "LCS": lcs.parse_lcs,
    "HSET": hashes.check_hset,
    "HMSET": hashes.check_hset,
    "HINCRBY": hashes.parse_hincrby,
    "LPOP": lists.parse_pop,
    "RPOP": lists.parse_pop,
    "LRANGE": lists.parse_range,
    "LINSERT": lists.parse_linsert,
    "LREM": lists.parse_lrem,
    "LTRIM": lists.parse_range,
    "LPOS": lists.parse_lpos,
    "LMOVE": lists.parse_lmove,
    "LMPOP": lists.parse_lmpop,
    "BLPOP": lists.parse_bpop,
    "BRPOP": lists.parse_bpop,
    "BLMOVE": lists.parse_blmove,
    "BRPOPLPUSH": lists.parse_brpoplpush,
    "BLMPOP": lists.parse_blmpop,
    "HRANDFIELD": hashes.parse_hrandfield,
    "HINCRBYFLOAT": hashes.parse_hincrbyfloat,
    "HEXPIRE": hashes.parse_hexpire,
    "HPEXPIRE": hashes.parse_hexpire,
    "HEXPIREAT": hashes.parse_hexpire,
    "HPEXPIREAT": hashes.parse_hexpire,
    "HPERSIST": hashes.parse_names,
    "HTTL": hashes.parse_names,
    "HPTTL": hashes.parse_names,
    "HEXPIRETIME": hashes.parse_names,
    "HPEXPIRETIME": hashes.parse_names,
    "HGETDEL": hashes.parse_names,
    "HGETEX": hashes.parse_hgetex,
    "HSETEX": hashes.parse_hsetex,
    "SPOP": parse_pop_count,
    "SRANDMEMBER": sets.parse_srandmember,
    "SINTERCARD": sets.parse_sintercard,
    "ZADD": sorted_set_members.parse_zadd,
    "ZINCRBY": sorted_set_members.parse_zincrby,
    "ZPOPMIN": parse_pop_count,
    "ZPOPMAX": parse_pop_count,
    "ZMPOP": sorted_set_members.parse_zmpop,
    "BZPOPMIN": sorted_set_members.parse_bzpop,
    "BZPOPMAX": sorted_set_members.parse_bzpop,
    "BZMPOP": sorted_set_members.parse_bzmpop,
    "ZRANDMEMBER": sorted_set_members.parse_zrandmember,
    "ZCOUNT": sorted_set_ranges.parse_bounds,
    "ZLEXCOUNT": sorted_set_ranges.parse_bounds,
    "ZRANGE": sorted_set_ranges.parse_zrange,
    "ZRANGESTORE": sorted_set_ranges.parse_zrange,
    "ZREVRANGE": sorted_set_ranges.parse_zrange,
    "ZRANGEBYSCORE": sorted_set_ranges.parse_zrange,
    "ZREVRANGEBYSCORE": sorted_set_ranges.parse_zrange,
    "ZRANGEBYLEX": sorted_set_ranges.parse_zrange,
    "ZREVRANGEBYLEX": sorted_set_ranges.parse_zrange,
    "ZREMRANGEBYRANK": sorted_set_ranges.parse_bounds,
    "ZREMRANGEBYSCORE": sorted_set_ranges.parse_bounds,
    "ZREMRANGEBYLEX": sorted_set_ranges.parse_bounds,
    "ZUNION": sorted_set_unions.parse_operation,
    "ZUNIONSTORE": sorted_set_unions.parse_operation,
    "ZINTER": sorted_set_unions.parse_operation,
    "ZINTERSTORE": sorted_set_unions.parse_operation,
    "ZINTERCARD": sorted_set_unions.parse_operation,
    "ZDIFF": sorted_set_unions.parse_operation,
    "ZDIFFSTORE": sorted_set_unions.parse_operation,
    "XADD": streams.parse_xadd,
    "XTRIM": streams.parse_xtrim,
    "XDEL": streams.parse_xdel,
    "XREAD": streams.parse_xread,
    "XSETID": streams.parse_xsetid,
    "GEOADD": geo.parse_geoadd,
    "GEODIST": geo.parse_geodist,
    "GEOSEARCH": geo.parse_geosearch,
    "GEOSEARCHSTORE": geo.parse_geosearch,
    "GEORADIUS": geo.parse_georadius,
    "GEORADIUS_RO": geo.parse_georadius,
    "GEORADIUSBYMEMBER": geo.parse_georadiusbymember,
    "GEORADIUSBYMEMBER_RO": geo.parse_georadiusbymember,
    "PFADD": hyperloglog.check_pfadd,
    "XGROUP": group_commands.parse_xgroup,
    "XINFO": stream_info.parse_xinfo,
    "XREADGROUP": group_commands.parse_xreadgroup,
    "XACK": group_commands.parse_xack,
    "XCLAIM": group_commands.parse_xclaim,
    "XAUTOCLAIM": group_commands.parse_xautoclaim,
    "SORT": sort.parse_sort,
    "SORT_RO": sort.parse_sort,
    "HSCAN": scans.check_cursor,
    "SSCAN": scans.check_cursor,
    "ZSCAN": scans.check_cursor,
    "DELEX": keys.parse_delex,
    "KEYS": keys.check_keys,
    "COPY": keys.parse_copy,
    "MOVE": keys.parse_move,
    "EXPIRE": keys.parse_expire,
    "PEXPIRE": keys.parse_expire,
    "EXPIREAT": keys.parse_expire,
    "PEXPIREAT": keys.parse_expire,
    "SESSION": request_checks.check_session,
    "EVAL": request_checks.check_eval,
    "EVALSHA": request_checks.check_eval,
    "EVAL_RO": request_checks.check_eval,
    "EVALSHA_RO": request_checks.check_eval,
    "FCALL": request_checks.check_eval,
    "FCALL_RO": request_checks.check_eval,
    "PING": request_checks.check_ping,
    "SUBSCRIBE": request_checks.check_channels,
    "SSUBSCRIBE": request_checks.check_channels,
    "PUBLISH": request_checks.check_publish,
    "SPUBLISH": request_checks.check_channel,
    "BGSAVE": request_checks.check_bgsave,
    "RESTORE": dump.check_restore,
    "RESTORE-ASKING": dump.check_restore,
    "FLUSHALL": keys.check_flush,
    "FLUSHDB": keys.check_flush,
    "SWAPDB": keys.parse_swapdb,
}


# By word: how many words a command has, as in its row, and its function; None: it is about more than
# the keys of one database.
Doing = Mapping[bytes, tuple[int, Function | None]]


def _doing(*flags: str) -> dict[bytes, tuple[int, Function | None]]:
    return {
        word: (row.arity, FUNCTIONS.get(row.name))
        for row in (*TABLE, *INTERNAL_TABLE)
        if row.flags.intersection(flags)
        for word in (row.name.encode(), row.name.lower().encode())
    }


ENTRIES: Final = _doing("write")  # what an entry of the log may hold
PARTS: Final = _doing("read", "write")  # what may stand within another command


def function_of(argv: Argv, doing: Doing = PARTS) -> Function | None:
    """Raises BadRequestError for an unknown command, and for a wrong number of words."""
    found = doing.get(argv[0])
    if found is None:
        found = doing.get(argv[0].upper())
        if found is None:
            raise BadRequestError(f"unknown command '{printable(argv[0])}'")
    arity, function = found
    if len(argv) != arity and not fits(arity, argv):
        raise wrong_arity(printable(argv[0]))
    return function


def check(argv: Argv) -> Command:
    """The row of a request that has passed every check that needs no state. Raises BadRequestError."""
    command = lookup(argv)
    check_words(command, argv)
    return command


def check_words(command: Command, argv: Argv) -> None:
    """The same for a request of which ``lookup`` has found the row."""
    words = CHECKS.get(command.name)
    if words is not None:
        words(argv)
    if "write" in command.flags:
        for key in keys_of(command, argv):
            if len(key) > KEY_BYTES_MAX:
                raise TooLargeError(f"a key may have {KEY_BYTES_MAX} bytes at most")
        if command.name == "SESSION" and argv[1].upper() == b"DO":
            inner = check(argv[SESSION_WORDS:])
            if "write" not in inner.flags:
                raise BadRequestError(f"'{inner.name.lower()}' is no write, and needs no session")


def require_known(argv: Argv, error: KVError) -> None:
    """Raises NewerProgramNeededError if an entry's command failed because this program is too old.

    The primary checked the command before it proposed it. If ``check`` refuses it here, the primary
    knows more than this program, and ``error`` is not what the command came to there.
    """
    if not isinstance(error, BadRequestError) or argv[0] in INTERNAL:
        return
    try:
        check(argv)
    except TooLargeError:
        pass  # limits have changed, and may change again
    except BadRequestError as mistake:
        raise NewerProgramNeededError(
            f"the log holds a command that version {PROGRAM.version} does not know ({mistake}): start "
            "the version that the primary runs"
        ) from None


def is_blind(argv: Argv) -> bool:
    """Whether the reply to a write is OK whatever the store holds."""
    command = lookup(argv)
    if command.name == "SET":
        options = strings.parse_set(argv)
        return options.is_unconditional and not options.get
    return "blind" in command.flags


# ---- The shorter way ---------------------------------------------------------------------------


# Requests without an option, by their number of words: only their numbers are left to check.
_WITH_NUMBERS: Final = {
    "INCRBY": 3,
    "DECRBY": 3,
    "HINCRBY": 4,
    "ZADD": 4,
    "ZINCRBY": 4,
    "LMOVE": 5,
    "XADD": 5,
    "XACK": 4,
    "LRANGE": 4,
    "ZRANGE": 4,
}


def _plain_words(command: Command) -> int:
    """With how many words a request takes the shorter way; 0: none does."""
    if "write" not in command.flags and not command.is_brief_read:
        return 0
    words = command.plain_words or _WITH_NUMBERS.get(command.name, 0)
    return words or (0 if command.name in CHECKS else abs(command.arity))


def _check_xreadgroup(argv: Argv) -> None:
    """Raises BadRequestError also for one that may wait, whose way is another one."""
    if group_commands.parse_xreadgroup(argv).may_wait:
        raise BadRequestError("it may wait")


# Its way, to the log or to the store, and what is left to check.
_PLAIN: Final = {
    word: (
        _plain_words(command),
        "write" if "write" in command.flags else "read",
        CHECKS[name] if name in _WITH_NUMBERS else None,
    )
    for name, command in COMMANDS.items()
    for word in (name.encode(), name.lower().encode())
}
_PLAIN[b"XREADGROUP"] = 9, "write", _check_xreadgroup  # with COUNT
# A write with its place in a session is plain if the write itself is.
_IN_SESSION: Final = -1
_PLAIN[b"SESSION"] = _IN_SESSION, "write", request_checks.check_session
_NOT_PLAIN: Final = (0, "", None)


def plain_way(run: Sequence[Argv]) -> str:
    """The way of all these requests, if they are plain and go the same one; else ""."""
    way = ""
    for argv in run:
        words, its_way, check_numbers = _PLAIN.get(argv[0], _NOT_PLAIN)
        if words == _IN_SESSION and plain_way([argv[SESSION_WORDS:] or [b""]]) == "write":
            words = len(argv)
        if len(argv) != words or its_way != (way or its_way):
            return ""
        if check_numbers is not None:
            try:
                check_numbers(argv)
            except BadRequestError:
                return ""
        way = its_way
    return way
