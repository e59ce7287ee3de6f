"""The rows of the limits matrix: commands, transactions, scripts, queue jobs, blocked clients.

Before a row runs, each key of ``_KEYS`` that its requests mention is created.
"""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from benchmarks.harness.recordings import load_recording
from kvstore.store.commands.registry import COMMANDS
from kvstore.store.data.packed_values import pack_value
from tests.cluster.limits.servers import Request
from tests.support.usages import requests


@dataclass(frozen=True, eq=False)
class Row:
    """The requests that one client sends while a resource limit is reached, and their setup."""

    name: str
    requests: Sequence[Request]
    setup: Sequence[Request]  # Sent first, on the operator's connection.
    before: Sequence[Request] = ()  # Sent by the same client before the limit is reached.
    waiter: Request = ()  # Blocks another client before the limit is reached.
    feed: Request = ()  # Unblocks ``requests`` after the limit is lifted.
    like: str = ""  # If Redis 7.0 lacks the command, the row whose recorded verdicts apply.
    has_stable_reply: bool = True

    @property
    def command_names(self) -> set[str]:
        return set(map(command_name, (*self.before, *self.requests)))


def decoded(arg: str | bytes) -> str:
    return arg if isinstance(arg, str) else arg.decode("latin-1")


def command_name(request: Request) -> str:
    return decoded(request[0]).upper()


def split(text: str) -> list[list[str]]:
    """Split text into requests at semicolons and line breaks."""
    return [line.split() for line in text.replace(";", "\n").splitlines() if line.strip()]


_KEYS: Final = {
    "string": "SET string 10",
    "volatile": "SET volatile 10 EX 100000",
    "hash": "HSET hash field 1",
    "list": "RPUSH list element second",
    "set": "SADD set member",
    "zset": "ZADD zset 1 member",
    "geo": "GEOADD geo 1 1 member",
    "hll": "PFADD hll element",
    "stream": """XADD stream 1-0 field 1; XADD stream 2-0 field 2; XGROUP CREATE stream group 0
        XREADGROUP GROUP group consumer COUNT 1 STREAMS stream >""",
    "drained": "XGROUP CREATE drained group 0 MKSTREAM",
}
_KEY_OF_GROUP: Final = {
    **{group: group for group in ("hash", "list", "set", "geo", "stream")},
    "sorted-set": "zset",
    "hyperloglog": "hll",
}


def _setup(commands: Sequence[Sequence[str]]) -> list[Request]:
    named = {arg for command in commands for arg in command[1:]}
    return [request for key, text in _KEYS.items() if key in named for request in split(text)]


# ---- Commands ------------------------------------------------------------------------------------

# One row per entry; "|" and line breaks separate the entries. Requests before a ";" are sent before
# the limit is reached. Rows for reads and for HELP are generated from the command table.
_COMMANDS: Final = """
SET new 1 | SETEX new 100000 1 | PSETEX new 100000000 1 | SETNX new 1 | CAS new 0 1 | MSET new 1
MSETNX new 1 | MSETEX 1 new 1 | GETSET string 1 | GETDEL string | DELEX string IFEQ 10
DELIFEQ string 10 | GETEX string EX 100000 | APPEND string 1 | SETRANGE string 5 x | INCR string
DECR string | INCRBY string 2 | DECRBY string 2 | INCRBYFLOAT string 0.5 | INCREX string
SETBIT string 100 1 | BITOP NOT new string | BITFIELD string SET u8 0 1 | BITFIELD string GET u8 0
RENAME string new | RENAMENX string new | COPY string new | MOVE string 1 | SWAPDB 0 1
DEL string | DELETE string | UNLINK string | FLUSHALL | FLUSHDB | PERSIST volatile
EXPIRE string 100000 | PEXPIRE string 100000000 | EXPIREAT string 4102444800
PEXPIREAT string 4102444800000 | RESTORE new 0 (dump) | RESTORE-ASKING new 0 (dump)
MRESTORE 1 new (packed) | SORT list ALPHA STORE new | SORT list ALPHA | SORT_RO list ALPHA
OBJECT ENCODING string | OBJECT FREQ string | OBJECT IDLETIME string | OBJECT REFCOUNT string
MEMORY DOCTOR | MEMORY MALLOC-STATS | MEMORY OVERVIEW | MEMORY PURGE | MEMORY SCAN 0 0
MEMORY STATS | MEMORY USAGE string

HSET hash new 1 | HMSET hash new 1 | HSETNX hash new 1 | HDEL hash field | HINCRBY hash field 1
HINCRBYFLOAT hash field 0.5 | HEXPIRE hash 0 FIELDS 1 field | HPEXPIRE hash 0 FIELDS 1 field
HEXPIREAT hash 4102444800 FIELDS 1 field | HPEXPIREAT hash 4102444800000 FIELDS 1 field
HEXPIREAT hash 4102444800 FIELDS 1 field; HPERSIST hash FIELDS 1 field
HGETDEL hash FIELDS 1 field | HGETEX hash EXAT 4102444800 FIELDS 1 field
HSETEX hash FIELDS 1 new 1

LPUSH list 1 | RPUSH list 1 | LPUSHX list 1 | RPUSHX list 1 | LINSERT list BEFORE element 1
LSET list 0 1 | LREM list 0 element | LTRIM list 0 0 | LPOP list | RPOP list | BLPOP list 0
BRPOP list 0 | LMPOP 1 list LEFT | BLMPOP 0 1 list LEFT | LMOVE list new LEFT LEFT
BLMOVE list new LEFT LEFT 0 | RPOPLPUSH list new | BRPOPLPUSH list new 0

SADD set 1 | SREM set member | SMOVE set new member | SPOP set | SINTERSTORE new set
SUNIONSTORE new set | SDIFFSTORE new set

ZADD zset 2 new | ZINCRBY zset 1 member | ZREM zset member | ZPOPMIN zset | ZPOPMAX zset
ZMPOP 1 zset MIN | BZMPOP 0 1 zset MIN | BZPOPMIN zset 0 | BZPOPMAX zset 0
ZRANGESTORE new zset 0 -1 | ZREMRANGEBYRANK zset 0 -1 | ZREMRANGEBYSCORE zset 0 1
ZREMRANGEBYLEX zset - + | ZUNIONSTORE new 1 zset | ZINTERSTORE new 1 zset | ZDIFFSTORE new 1 zset

GEOADD geo 2 2 new | GEOSEARCHSTORE new geo FROMMEMBER member BYRADIUS 1 KM
GEORADIUS geo 1 1 1 KM STORE new | GEORADIUS geo 1 1 1 KM
GEORADIUSBYMEMBER geo member 1 KM STORE new | GEORADIUSBYMEMBER geo member 1 KM
PFADD hll new | PFMERGE new hll | PFDEBUG TODENSE hll | PFSELFTEST

XADD stream 3-0 field 3 | XTRIM stream MAXLEN 0 | XDEL stream 1-0 | XSETID stream 9-0
XGROUP CREATE stream new 0 | XGROUP CREATECONSUMER stream group new | XGROUP SETID stream group 0
XGROUP DELCONSUMER stream group consumer | XGROUP DESTROY stream group
XREADGROUP GROUP group consumer STREAMS stream > | XACK stream group 1-0
XCLAIM stream group new 0 1-0 | XAUTOCLAIM stream group new 0 0 | XDELEX stream IDS 1 1-0
XACKDEL stream group IDS 1 1-0 | XNACK stream group FAIL IDS 1 1-0
XINFO CONSUMERS stream group | XINFO GROUPS stream | XINFO STREAM stream

SESSION OPEN | SESSION CLOSE 1 | SESSION DO 1 1 1 DEL string
ONCE HELLO | ONCE ACK 1 1 | ONCE NACK 1 1 | ONCE ID | ONCE NODES | ONCE FROM token
ONCE FENCE 1 1 | ONCE SCRIPT return | ONCE SCRIPTS (sha)
ONCE POSITIONS | ONCE RESUBSCRIBE position 0 1 SUBSCRIBE channel
ONCE PROBE LOCAL | ONCE PROXY | ONCE FAILWATCH | ONCE BATCH 1 1 0 | ONCE RESUME 1 1 1 0 0
MULTI | MULTI; EXEC | MULTI; DISCARD | WATCH string | UNWATCH

EVAL return 0 | EVAL_RO return 0 | SCRIPT LOAD return | SCRIPT EXISTS (sha) | SCRIPT FLUSH
SCRIPT LOAD return; EVALSHA (sha) 0 | SCRIPT LOAD return; EVALSHA_RO (sha) 0
SCRIPT LOAD return; SCRIPT SHOW (sha)
SCRIPT KILL | SCRIPT DEBUG NO | FUNCTION LOAD (library) | FUNCTION RESTORE (libraries)
FUNCTION LOAD (library); FCALL nothing 0 | FUNCTION LOAD (library); FCALL_RO nothing 0
FUNCTION LOAD (library); FUNCTION DELETE library | FUNCTION LOAD (library); FUNCTION FLUSH
FUNCTION DUMP | FUNCTION KILL | FUNCTION LIST | FUNCTION STATS

PING | ECHO text | HELLO 2 | AUTH default password | SELECT 1 | READONLY | READWRITE | ASKING
RESET | QUIT | CLIENT TRACKING ON OPTIN; CLIENT CACHING YES | CLIENT GETNAME | CLIENT GETREDIR
CLIENT ID | CLIENT INFO | CLIENT KILL ID 999999999 | CLIENT LIST | CLIENT NO-EVICT ON
CLIENT NO-TOUCH ON | CLIENT PAUSE 0 WRITE | CLIENT REPLY ON | CLIENT SETINFO LIB-NAME name
CLIENT SETNAME name | CLIENT TRACKING ON | CLIENT TRACKINGINFO | CLIENT UNBLOCK 999999999
CLIENT UNPAUSE

SUBSCRIBE channel | UNSUBSCRIBE | PSUBSCRIBE channel | PUNSUBSCRIBE | SSUBSCRIBE channel
SUNSUBSCRIBE | PUBLISH channel text | SPUBLISH channel text | PUBSUB CHANNELS | PUBSUB NUMPAT
PUBSUB NUMSUB | PUBSUB SHARDCHANNELS | PUBSUB SHARDNUMSUB | FOLLOW pattern

STATUS | TOP | HELP | INFO | ROLE | TIME | LASTSAVE | WAIT 0 0 | WAITAOF 0 0 0 | FAILOVER | MONITOR
SAVE | BGSAVE | BGREWRITEAOF | REPLCONF listening-port 1
COMMAND COUNT | COMMAND DOCS get | COMMAND GETKEYS GET key | COMMAND GETKEYSANDFLAGS GET key
COMMAND INFO get | COMMAND LIST | CONFIG GET port | CONFIG RESETSTAT
CONFIG SET maxclients 500; CONFIG REWRITE
CONFIG SET slowlog-max-len 100; CONFIG SET slowlog-max-len 128
ACL CAT | ACL SETUSER user; ACL DELUSER user | ACL DRYRUN default GET key | ACL GENPASS
ACL GETUSER default | ACL LIST | ACL LOAD | ACL LOG | ACL SAVE | ACL DELUSER user; ACL SETUSER user
ACL USERS | ACL WHOAMI | SLOWLOG GET | SLOWLOG LEN | SLOWLOG RESET | LATENCY DOCTOR
LATENCY GRAPH command | LATENCY HISTOGRAM get | LATENCY HISTORY command | LATENCY LATEST
LATENCY RESET | MODULE LIST | MODULE LOAD none | MODULE LOADEX none | MODULE UNLOAD none

CLUSTER | CLUSTER ADDSLOTS 1 | CLUSTER ADDSLOTSRANGE 1 2 | CLUSTER BUMPEPOCH
CLUSTER COUNT-FAILURE-REPORTS id | CLUSTER COUNTKEYSINSLOT 1 | CLUSTER DELSLOTS 1
CLUSTER DELSLOTSRANGE 1 2 | CLUSTER FAILOVER | CLUSTER FLUSHSLOTS | CLUSTER FORGET id
CLUSTER GETKEYSINSLOT 1 1 | CLUSTER INFO | CLUSTER KEYSLOT key | CLUSTER LINKS
CLUSTER MEET 127.0.0.1 0 | CLUSTER MYID | CLUSTER MYSHARDID | CLUSTER NODES | CLUSTER REPLICAS id
CLUSTER REPLICATE id | CLUSTER RESET | CLUSTER SAVECONFIG | CLUSTER SET-CONFIG-EPOCH 1
CLUSTER SETSLOT 1 STABLE | CLUSTER SHARDS | CLUSTER SLAVES id | CLUSTER SLOTS
SENTINEL CKQUORUM mymaster | SENTINEL GET-MASTER-ADDR-BY-NAME mymaster | SENTINEL MASTER mymaster
SENTINEL MASTERS | SENTINEL MYID | SENTINEL REPLICAS mymaster | SENTINEL SENTINELS mymaster
SENTINEL SLAVES mymaster | MEMBER LIST | MEMBER ADD | MEMBER JOIN | MEMBER REMOVE nobody
HANDOVER SHOW | HANDOVER SCAN 0 | HANDOVER READ string | HANDOVER MISSING string
HANDOVER CHANGED 0 | HANDOVER STOP 1 | HANDOVER FINISH 0 none | HANDOVER END | HANDOVER RETURN
"""

_LIBRARY: Final = """#!lua name=library
redis.register_function{function_name='nothing', callback=function() end, flags={'no-writes'}}"""
_LONG_ARGUMENTS: Final[Mapping[str, str | bytes]] = {
    "(dump)": bytes.fromhex("00c0010a002678e7b6d10111fc"),  # DUMP of the string "1"
    "(packed)": pack_value(b"1", 0),
    "(libraries)": bytes.fromhex(  # FUNCTION DUMP of one empty function
        "f53823216c7561206e616d653d6c0a72656469732e72656769737465725f66756e6374696f6e28276627"
        "2c66756e6374696f6e282920656e64290a00836d99faeb41497d"
    ),
    "(library)": _LIBRARY,
    "(sha)": hashlib.sha1(b"return").hexdigest(),
}

# Maps a row to the commands that should behave like it, but that Redis 7.0 lacks or disables.
_LIKE: Final = {
    "GET string": "DIGEST, GETS, VERSIONS, HTTL, HPTTL, HEXPIRETIME, HPEXPIRETIME",
    "SCRIPT LOAD return": "SCRIPT SHOW",
    "SET new 1": "CAS, MSETEX, MRESTORE, INCREX, HSETEX",
    "DEL string": """DELETE, DELEX, DELIFEQ, HGETDEL, XDELEX, XACKDEL, XNACK, SESSION, ONCE ACK,
        ONCE NACK""",
    "EXPIRE string 100000": "HEXPIRE, HPEXPIRE, HEXPIREAT, HPEXPIREAT, HPERSIST, HGETEX",
    "PING": """ONCE, FOLLOW, STATUS, TOP, HELP, WAITAOF, SENTINEL, MEMBER, HANDOVER, CLUSTER,
        CLIENT NO-TOUCH, CLIENT SETINFO, MEMORY OVERVIEW, MEMORY SCAN, MODULE""",
}
_LIKE_BY_COMMAND: Final = {
    name.strip(): row for row, names in _LIKE.items() for name in names.split(",")
}
# The replies of these commands vary between runs: they hold versions, ids, sizes or idle times.
_UNSTABLE: Final = frozenset(
    ("CAS", "GETS", "VERSIONS", "MRESTORE", "MEMORY", "OBJECT", "ONCE", "SESSION", "XINFO")
)


def _command_row(commands: Sequence[Sequence[str]]) -> Row:
    *before, request = ([_LONG_ARGUMENTS.get(arg, arg) for arg in each] for each in commands)
    name, *args = commands[-1]
    return Row(
        " ".join(commands[-1]),
        [request],
        _setup(commands),
        before,
        like=_LIKE_BY_COMMAND.get(" ".join([name, *args[:1]]), _LIKE_BY_COMMAND.get(name, "")),
        has_stable_reply=COMMANDS[name].is_for_store and name not in _UNSTABLE,
    )


def _command_rows() -> Iterator[Row]:
    listed = [split(text) for text in _COMMANDS.replace("|", "\n").splitlines() if text]
    yield from map(_command_row, listed)
    names = {commands[-1][0] for commands in listed}
    for spec in COMMANDS.values():
        if "read" in spec.flags and spec.name not in names:
            key = _KEY_OF_GROUP.get(spec.group, "string")
            yield _command_row([[key if arg == "k" else arg for arg in requests(spec.usage)[-1]]])
        if "HELP" in spec.subcommands:
            yield _command_row([[spec.name, "HELP"]])


# ---- Transactions and scripts --------------------------------------------------------------------

_BODIES: Final = {
    "delete, add": "LPOP list; RPUSH new element",
    "add, delete": "RPUSH new element; LPOP list",
    "delete": "LPOP list; DEL string",
    "read": "GET string; LLEN list",
    "read, add": "GET string; RPUSH new element",
    "delete nothing, add": "DEL missing; RPUSH new element",
    "delete, publish": "LPOP list; PUBLISH channel element",
}
# Commands that can create far more data than their request contains.
_CREATING: Final = (
    *("COPY hash new", "SETRANGE new 100000 x", "SETBIT new 800000 1", "SUNIONSTORE new set"),
    *("ZUNIONSTORE new 1 zset", "SORT list ALPHA STORE new", "PFMERGE new hll"),
)

Commands = Sequence[Sequence[str]]
Form = Callable[[str, Commands], Row]  # Builds a row from its name and its commands.


def lua(commands: Commands, call: str = "call") -> str:
    """Return a Lua script that runs the commands and returns their replies."""
    calls = (f"redis.{call}({', '.join(map(repr, command))})" for command in commands)
    return f"return {{{', '.join(calls)}}}"


def _transaction(name: str, commands: Commands) -> Row:
    return Row(name, [["MULTI"], *commands, ["EXEC"]], _setup(commands))


def _script(
    name: str, commands: Commands, shebang: str = "", call: str = "call", command: str = "EVAL"
) -> Row:
    return Row(name, [[command, f"{shebang}\n{lua(commands, call)}", "0"]], _setup(commands))


def _function(name: str, commands: Commands, flags: str = "") -> Row:
    fields = f"function_name='run', callback=function() {lua(commands)} end, flags={{{flags}}}"
    load = "FUNCTION", "LOAD", f"#!lua name=library\nredis.register_function{{{fields}}}"
    return Row(name, [["FCALL", "run", "0"]], [*_setup(commands), load])


def _script_in_transaction(name: str, commands: Commands, shebang: str = "") -> Row:
    script = _script(name, commands, shebang)
    return replace(script, requests=[["MULTI"], *script.requests, ["EXEC"]])


def _scripts_in_transaction(name: str, commands: Commands) -> Row:
    scripts = (["EVAL", lua([command]), "0"] for command in commands)
    return Row(name, [["MULTI"], *scripts, ["EXEC"]], _setup(commands))


def _command_and_script_in_transaction(name: str, commands: Commands) -> Row:
    first, *others = commands
    return Row(name, [["MULTI"], first, ["EVAL", lua(others), "0"], ["EXEC"]], _setup(commands))


FORMS: Final[Mapping[str, Form]] = {
    "MULTI": _transaction,
    "EVAL": _script,
    "EVAL pcall": partial(_script, call="pcall"),
    "EVAL shebang": partial(_script, shebang="#!lua"),
    "EVAL allow-oom": partial(_script, shebang="#!lua flags=allow-oom"),
    "FCALL": _function,
    "FCALL allow-oom": partial(_function, flags="'allow-oom'"),
    "MULTI EVAL": _script_in_transaction,
    "MULTI EVAL shebang": partial(_script_in_transaction, shebang="#!lua"),
    "MULTI EVAL EVAL": _scripts_in_transaction,
    "MULTI command EVAL": _command_and_script_in_transaction,
}
_READ_ONLY_FORMS: Final[Mapping[str, Form]] = {
    "EVAL_RO": partial(_script, command="EVAL_RO"),
    "EVAL no-writes": partial(_script, shebang="#!lua flags=no-writes"),
    "FCALL no-writes": partial(_function, flags="'no-writes'"),
}


def _atomic_rows() -> Iterator[Row]:
    for label, form in FORMS.items():
        for body, text in _BODIES.items():
            row = form(f"{label}: {body}", split(text))
            yield row
            if label.startswith("MULTI") and body in ("delete, add", "add, delete", "delete"):
                for count in range(2, len(row.requests)):
                    before, rest = row.requests[:count], row.requests[count:]
                    name = f"{row.name} ({count - 1} queued earlier)"
                    yield replace(row, name=name, before=before, requests=rest)
    for label, form in _READ_ONLY_FORMS.items():
        yield form(f"{label}: read", split(_BODIES["read"]))
    for label in ("MULTI", "EVAL"):
        for command in _CREATING:
            name = f"{label}: delete, {command.split()[0]}, delete"
            yield FORMS[label](name, split(f"DEL string; {command}; DEL list"))


# ---- Recorded jobs -------------------------------------------------------------------------------

# The steps of one job in each queue library, and the text that finds each step in a recording.
_JOB_STEPS: Final = {
    "BullMQ": {
        "add": b"Adds a job to the queue",
        "wake up": b"bzpopmin",
        "take": b"Move next job to be processed",
        "finish": b"Move job from active to a finished",
    },
    "Celery": {
        "add": b"LPUSH",
        "take": b"BRPOP",
        "reserve": b"ZADD unacked_index",
        "acknowledge": b"ZREM unacked_index",
        "store the result": b"SETEX celery-task-meta",
    },
    "Sidekiq": {
        "add": b"lpush",
        "heartbeat": b"sadd processes",
        "take": b"brpop",
        "count": b"incrby stat:processed",
    },
}


def _job_rows() -> Iterator[Row]:
    for library, markers in _JOB_STEPS.items():
        steps = [step.requests for step in load_recording(library).warm_up]
        earlier: list[Request] = []
        for name, marker in markers.items():
            sent = next(each for each in steps if any(marker in b" ".join(r) for r in each))
            if sent[-1][0].upper() == b"EVAL":  # Move the library's startup requests to the setup.
                *start, script = sent
                earlier, sent = [*earlier, *start], [script]
            yield Row(f"{library}: {name}", sent, earlier)
            earlier = [*earlier, *sent]


# ---- Blocked clients -----------------------------------------------------------------------------

# Maps each blocking request to a write that unblocks it and is allowed at full memory.
_BLOCKING: Final = {
    "BLPOP empty 10": "RENAME list empty",
    "BLMOVE empty new LEFT LEFT 10": "RENAME list empty",
    "BRPOPLPUSH empty new 10": "RENAME list empty",
    "BZPOPMIN empty 10": "RENAME zset empty",
    "XREAD BLOCK 10000 STREAMS empty 1-0": "RENAME stream empty",
    "XREADGROUP GROUP group consumer BLOCK 10000 STREAMS drained >": "RENAME stream drained",
}


def _blocking_rows() -> Iterator[Row]:
    for texts in _BLOCKING.items():
        request, feed = (text.split() for text in texts)
        setup = _setup([request, feed])
        yield Row(f"{request[0]}: blocks", [request], setup, feed=feed)
        yield Row(f"{request[0]}: blocked earlier", [feed], setup, waiter=request)


COMMAND_ROWS: Final = tuple(_command_rows())
ATOMIC_ROWS: Final = tuple(_atomic_rows())
JOB_ROWS: Final = tuple(_job_rows())
BLOCKING_ROWS: Final = tuple(_blocking_rows())
ROWS: Final = (*COMMAND_ROWS, *ATOMIC_ROWS, *JOB_ROWS, *BLOCKING_ROWS)
