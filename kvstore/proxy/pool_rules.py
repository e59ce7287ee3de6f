"""Decides after which requests a pooled client can still share connections.

After a command that is not listed here, the client keeps its connection to the node for itself. So
a newer node's commands are safe with an older proxy. No I/O.
"""

from contextlib import suppress
from enum import StrEnum, auto
from typing import Final, NamedTuple

from kvstore.failover.commands import (
    BLOCKING_POPS,
    KEY_READS,
    STREAMING,
    Request,
    first_argument,
    parse_names,
    unpack,
)
from kvstore.failover.connection_state import ConnectionState

# Commands that leave no per-connection state at the node.
STATELESS: Final = KEY_READS | parse_names(
    """
    APPEND BITFIELD BITOP CAS COPY DECR DECRBY DEL DELETE DELEX DELIFEQ EVAL EVALSHA EVALSHA_RO
    EVAL_RO EXPIRE EXPIREAT FCALL FCALL_RO FLUSHALL FLUSHDB GEOADD GEORADIUS GEORADIUSBYMEMBER
    GEOSEARCHSTORE GETDEL GETEX GETSET HDEL HEXPIRE HEXPIREAT HGETDEL HGETEX HINCRBY HINCRBYFLOAT
    HMSET HPERSIST HPEXPIRE HPEXPIREAT HSET HSETEX HSETNX INCR INCRBY INCRBYFLOAT INCREX LINSERT
    LPUSH LPUSHX LREM LSET LTRIM MEMORY MOVE MSET MSETEX MSETNX PERSIST PEXPIRE PEXPIREAT PFADD
    PFDEBUG PFMERGE PSETEX RENAME RENAMENX RESTORE RESTORE-ASKING RPUSH RPUSHX SADD SDIFFSTORE SET
    SETBIT SETEX SETNX SETRANGE SINTERSTORE SMOVE SORT SREM SUNIONSTORE SWAPDB TOUCH UNLINK XACK
    XACKDEL XADD XAUTOCLAIM XCLAIM XDEL XDELEX XGROUP XNACK XREADGROUP XSETID XTRIM ZADD
    ZDIFFSTORE ZINCRBY ZINTERSTORE ZRANGESTORE ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK
    ZREMRANGEBYSCORE ZUNIONSTORE MRESTORE

    ACL BGREWRITEAOF BGSAVE COMMAND CONFIG ECHO FUNCTION INFO LASTSAVE LATENCY MODULE PING PUBLISH
    PUBSUB ROLE SAVE SCRIPT SLOWLOG SPUBLISH TIME
    """
)
# The next two sets are the commands, and the CLIENT subcommands, that change a connection's login,
# database or options. After one of them, a client shares connections with the clients that have its
# new settings.
_SETTINGS: Final = parse_names("AUTH HELLO SELECT")
_CLIENT_SETTINGS: Final = parse_names("no-evict no-touch")
# The subcommands of CLIENT that leave no state on the connection. MAINT_NOTIFICATIONS, which
# redis-py sends on each connection, is among them because the node refuses it. SETINFO is among
# them because it only labels the connection.
_STATELESS_CLIENT_SUBCOMMANDS: Final = parse_names("getname list maint_notifications setinfo")
# These commands leave state on the connection only for a while. The connection can be shared again
# once the transaction or WATCH has ended.
_TRANSACTIONS: Final = parse_names("WATCH UNWATCH MULTI EXEC DISCARD")
WAITS: Final = parse_names("WAIT WAITAOF")
_POPS: Final = parse_names("LPOP RPOP LMPOP LMOVE RPOPLPUSH SPOP ZPOPMIN ZPOPMAX ZMPOP")


class KeepReason(StrEnum):
    """Why a client can't share its connection to a node. The values are labels in /metrics."""

    # Temporary reasons: the connection returns to the pool when the request or transaction ends.
    REQUEST = auto()
    BLOCKED = auto()
    TRANSACTION = auto()
    # Permanent reasons: the connection never returns to the pool.
    SUBSCRIPTION = auto()  # pub/sub, MONITOR or FOLLOW
    TRACKING = auto()
    NAME = auto()
    CLIENT_ID = auto()
    # The client has popped an element, so it is probably a queue worker. After a pop, a node that
    # is out of memory still accepts a few writes, so that workers can drain their queues (ADR 51).
    # It accepts them only on the connection that did the pop, so the client must keep that one.
    WORKER = auto()
    OTHER_COMMAND = auto()


_CLIENT_KEEP_REASONS: Final = {
    b"tracking": KeepReason.TRACKING,
    b"setname": KeepReason.NAME,
    b"id": KeepReason.CLIENT_ID,
    b"info": KeepReason.CLIENT_ID,
}


def find_keep_reason(request: Request, *, may_be_in_transaction: bool) -> KeepReason | None:
    """Return why this request stops the client from sharing connections for good, or None.

    A blocking pop outside a transaction returns None, because it may time out. The client leaves
    the pool later, if the pop does return an element.
    """
    name, data = request
    if name in BLOCKING_POPS:
        return KeepReason.WORKER if may_be_in_transaction else None
    if name == b"CLIENT":
        subcommand = first_argument(data)
        if subcommand in _CLIENT_SETTINGS or subcommand in _STATELESS_CLIENT_SUBCOMMANDS:
            return None
        return _CLIENT_KEEP_REASONS.get(subcommand, KeepReason.OTHER_COMMAND)
    if name == b"HELLO" and b"SETNAME" in map(bytes.upper, unpack(data)):
        return KeepReason.NAME
    if name in STATELESS or name in _SETTINGS or name in _TRANSACTIONS or name in WAITS:
        return None
    if name in STREAMING:
        return KeepReason.SUBSCRIPTION
    return KeepReason.WORKER if name in _POPS else KeepReason.OTHER_COMMAND


class Profile(NamedTuple):
    """A client's host and connection settings. Clients with equal profiles share connections."""

    # The application's host, or "" if it is local. Clients on different hosts can't share a
    # connection, because a node trusts a remote client less than a local one.
    host: str
    logins: tuple[bytes, ...]
    settings: tuple[bytes, ...]  # the setup requests, such as AUTH, HELLO and CLIENT NO-TOUCH
    database: int

    @classmethod
    def of(cls, host: str, state: ConnectionState) -> Profile:
        return cls(host, (*state.logins,), state.shared_settings, state.database)


def changes_profile(request: Request) -> bool:
    """Whether this request sets a connection's login, database or options."""
    name, data = request
    return name in _SETTINGS or (name == b"CLIENT" and first_argument(data) in _CLIENT_SETTINGS)


def predict_state(state: ConnectionState, request: Request) -> ConnectionState | None:
    """Return the connection's state after this request, such as AUTH or SELECT, has succeeded.

    Returns None for a request that changes no login, database or option.
    """
    if changes_profile(request):
        predicted = state.copy_shared_settings()
        # A malformed request gives None. The node will answer it with an error.
        with suppress(ValueError, IndexError, StopIteration):
            predicted.record(request, b"OK")
            return predicted
    return None
