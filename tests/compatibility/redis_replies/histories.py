"""Generates the request sequences ("histories") that are sent to both this store and Redis.

A history is either fixed (``chosen.txt``) or random. A seed always gives the same history, unless
the command table changes. No reply depends on a server's speed: a TTL is either expired at once or
lasts about a month or longer, and blocking commands time out immediately.
"""

import random
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.errors import KVError
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.resp import encode_request
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import validate
from kvstore.store.data.dump import encode_dump
from kvstore.store.data.packed_values import pack_value
from kvstore.store.data.rdb.serialization import ListValue, SetValue
from kvstore.store.state.entry_payload import IN_DATABASE, Write
from tests.support.usages import alternatives, closing, of_keys

CHOSEN: Final = Path(__file__).with_name("chosen.txt")
CLIENTS: Final = 2
REQUESTS: Final = 100


class Request(NamedTuple):
    """One request from one client, which gets exactly one reply."""

    client: int
    name: str  # The command in upper case, or "" for malformed bytes.
    data: bytes
    with_next: bool = False  # Pipeline it with the next request, if that is from the same client.

    def __str__(self) -> str:
        return f"client {self.client}: {self.data!r}"


class History(NamedTuple):
    """The requests of several clients, in the order in which they are sent."""

    title: str
    protocols: Sequence[int]  # The RESP version of each client.
    requests: Sequence[Request]


# ---- Chosen requests -----------------------------------------------------------------------------


def chosen() -> Iterator[History]:
    """Yield each paragraph of ``chosen.txt`` as a history, once in RESP2 and once in RESP3."""
    for paragraph in re.split(r"\n\n+", CHOSEN.read_text().strip()):
        title, *lines = paragraph.splitlines()
        for protocol in (2, 3):
            requests = [_parse_line(line) for line in lines]
            yield History(f"{title}, in RESP{protocol}", [protocol] * CLIENTS, requests)


def _parse_line(line: str) -> Request:
    """Parse a line of ``chosen.txt``. The prefix ``2>`` marks a request of the second client."""
    client = 0
    if line.startswith("2> "):
        client, line = 1, line[3:]
    args = [arg.encode().decode("unicode_escape").encode("latin-1") for arg in shlex.split(line)]
    return Request(client, args[0].decode().upper(), encode_request(args))


# ---- Random requests -----------------------------------------------------------------------------

_GROUPS: Final = {"generic", "transactions", "connection"}
# The command groups and key names of each data type. A history uses two of the types.
_TYPES: Final = (
    ({"string", "bitmap"}, (b"a", b"b", b"c", b"n")),
    ({"hash"}, (b"hash", b"{hash}")),
    ({"list"}, (b"list", b"{list}")),
    ({"set"}, (b"set", b"{set}")),
    ({"sorted-set"}, (b"zset", b"{zset}")),
    ({"geo"}, (b"places", b"{places}")),
    ({"hyperloglog"}, (b"pf", b"{pf}")),
    ({"stream"}, (b"stream", b"{stream}")),
)
# Random histories leave out these commands. ``chosen.txt`` covers some of them.
_LEFT_OUT: Final = {
    *("CLIENT", "HELLO"),  # Their replies describe the server.
    *("READONLY", "READWRITE", "ASKING"),  # Redis has them only in cluster mode.
    *("AUTH", "QUIT"),  # They would leave few requests to compare.
    *("OBJECT", "DUMP", "MIGRATE", "WAIT"),
}
_NEWER_OPTIONS: Final = {  # Options that Redis 7.0 lacks. newer.py tests them.
    *("IFEQ", "IFNE", "IFDEQ", "IFDNE", "NOVALUES", "CLAIM", "KEEPREF", "DELREF", "ACKED"),
}
# For commands with a cursor or a time: the argument's index, and a deterministic replacement.
_NONDETERMINISTIC: Final = {
    b"SCAN": (1, b"0"),
    b"HSCAN": (2, b"0"),
    b"SSCAN": (2, b"0"),
    b"ZSCAN": (2, b"0"),
    **dict.fromkeys((b"BLPOP", b"BRPOP", b"BLMOVE", b"BRPOPLPUSH"), (-1, b"0.001")),
    **dict.fromkeys((b"BZPOPMIN", b"BZPOPMAX"), (-1, b"0.001")),
    **dict.fromkeys((b"BLMPOP", b"BZMPOP"), (1, b"0.001")),
    **dict.fromkeys((b"XCLAIM", b"XAUTOCLAIM", b"XPENDING"), (4, b"0")),
}
# Extra weights, so that transactions begin and end often, and collections get elements.
_WEIGHTS: Final = {
    "MULTI": 3,
    "EXEC": 6,
    "WATCH": 3,
    "SET": 6,
    "GET": 3,
    **dict.fromkeys(("HSET", "RPUSH", "LPUSH", "SADD", "ZADD", "GEOADD", "PFADD", "XADD"), 6),
    "XGROUP": 3,
    "XREADGROUP": 6,
}
_TIME_AT_TWO: Final = {
    *(b"SETEX", b"PSETEX", b"EXPIRE", b"PEXPIRE", b"RESTORE", b"RESTORE-ASKING"),
}
# Usage patterns that replace the less detailed ones in the command table.
_VARIANTS: Final = {
    "XGROUP": (  # DESTROY is left out, because WATCH in Redis does not notice it.
        *["XGROUP CREATE key group id [MKSTREAM] [ENTRIESREAD count]"] * 4,
        "XGROUP SETID key group id [ENTRIESREAD count]",
        "XGROUP CREATECONSUMER key group consumer",
        "XGROUP DELCONSUMER key group consumer",
    ),
    "XINFO": (
        "XINFO STREAM key [FULL [COUNT count]]",
        "XINFO GROUPS key",
        "XINFO CONSUMERS key group",
    ),
    # Other option combinations leave the order of equal elements unspecified.
    "SORT": (
        "SORT key [BY weights] [LIMIT offset count] [GET values ...] [ASC|DESC] [STORE key]",
        "SORT key [ALPHA] [LIMIT offset count] [GET values ...] [ASC|DESC] [STORE key]",
    ),
    "SORT_RO": ("SORT_RO key [BY weights] [LIMIT offset count] [GET values ...] [ASC|DESC]",),
    "ZRANGE": (
        "ZRANGE key start stop [REV] [WITHSCORES]",
        "ZRANGE key min max BYSCORE [LIMIT offset count] [REV] [WITHSCORES]",
        "ZRANGE equals min max BYLEX [LIMIT offset count] [REV]",
    ),
    "ZRANGESTORE": (
        "ZRANGESTORE destination source start stop [REV]",
        "ZRANGESTORE destination source min max BYSCORE [LIMIT offset count] [REV]",
        "ZRANGESTORE destination equals min max BYLEX [LIMIT offset count] [REV]",
    ),
    # Lexical ranges need equal scores, so they use the key "equals", where all scores are 0.
    "ZADD": (
        "ZADD key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]",
        "ZADD equals 0 member [0 member ...]",
    ),
    "ZLEXCOUNT": ("ZLEXCOUNT equals min max",),
    "ZRANGEBYLEX": ("ZRANGEBYLEX equals min max [LIMIT offset count]",),
    "ZREVRANGEBYLEX": ("ZREVRANGEBYLEX equals min max [LIMIT offset count]",),
    "ZREMRANGEBYLEX": ("ZREMRANGEBYLEX equals min max",),
}

# TTLs, in thousands of seconds or milliseconds. They outlast any test run, and are spread widely so
# that timing can't decide which of two expiry times is later.
_FAR_THOUSANDS: Final = range(2_500_000, 3_000_000)
_INTEGERS: Final = (
    *(b"0", b"1", b"-1", b"2", b"7", b"-3", b"100", b"9223372036854775807"),
    *(b"-9223372036854775808", b"9223372036854775808", b"4294967296"),
    *(b"", b"abc", b"1.5", b" 1", b"+1", b"01", b"-0", b"1e3"),
)
_FLOATS: Final = (
    *(b"0.1", b"0.2", b"1.5", b"-2.75", b"3", b"1e3", b"1e-20", b"1e17", b"-0.0", b".5", b"1."),
    *(b"nan", b"inf", b"-inf", b"1e4000", b" 1", b"1 ", b"", b"abc", b"1e"),
)
_KEYS: Final = (b"a", b"b", b"c", b"n", b"{a}b", b"", b"\x00\xff\r\n")
# Counts are mostly small. The long elements force a collection out of its compact encoding.
_COUNTS: Final = (b"0", b"1", b"2", b"3", b"5", b"100", b"-1", b"-2", b"-100")
_ELEMENTS: Final = (
    *(b"1", b"2", b"3", b"10", b"-7", b"3.5", b"a", b"b", b"c", b"hello", b"", b"\xfd\xfe\xff\x00"),
    *(letter * 1500 for letter in (b"a", b"b", b"x", b"\xfe")),
)
_SCORES: Final = (
    *(b"0", b"1", b"1", b"2", b"2", b"3", b"-1", b"1.5", b"0.1", b"1e3", b"-0", b"1e-7", b"1e21"),
    *(b"inf", b"-inf", b"+inf", b"3.1415926535897931", b"nan", b"abc", b"12345678901234567"),
)
_LIMITS: Final = (*_SCORES, b"(1", b"(2", b"(0", b"(inf", b"(abc")
_NAMES: Final = (b"-", b"+", b"[a", b"(a", b"[b", b"(c", b"[", b"(", b"[hello", b"a")
_IDS: Final = (
    *(b"1", b"2", b"2-1", b"2-2", b"3-0", b"3-1", b"4", b"5-*", b"7-7", b"9", b"0-1", b"0", b"0-0"),
    b"18446744073709551615-18446744073709551615",
)
_VALUES: Final = (
    *(b"", b"0", b"5", b"-12", b"3.5", b"abc", b"ABC", b"hello world", b"a\r\nb", b"\x00\xff"),
    *("é".encode(), b"x" * 100, b"x" * 4000, *_INTEGERS[7:11]),
)
_OPTIONS: Final = (
    *(b"NX", b"XX", b"GT", b"LT", b"GET", b"KEEPTTL", b"PERSIST", b"REPLACE", b"ASYNC", b"SYNC"),
    *(b"EX", b"PX", b"EXAT", b"PXAT", b"DB", b"MATCH", b"COUNT", b"BYTE", b"BIT", b"FOO"),
)
_PATTERNS: Final = (b"*", b"a*", b"?", b"[a-c]", b"[^a]", b"\\*", b"", b"[", b"*\xff*", b"{a}?")
_ARGUMENTS: Final = {
    **dict.fromkeys(("s", "ms", "seconds", "milliseconds"), (b"1", b"10", b"100", *_INTEGERS)),
    "unix-seconds": (b"4102444800", b"4102444801", *_INTEGERS),
    "unix-milliseconds": (b"4102444800000", b"4102444800001", *_INTEGERS),
    "pattern": _PATTERNS,
    "index": (b"0", b"1", b"2", b"15", b"16", b"-1", b"abc"),
    **dict.fromkeys(("value", "message"), _VALUES),
    "float": _FLOATS,
    "bit": (b"0", b"1", b"0", b"1", *_INTEGERS),
    "type": (b"u1", b"i2", b"u8", b"i16", b"i5", b"u63", b"i64", b"u64", b"i0", b"x8", b"u08"),
    **dict.fromkeys(("field", "element", "member", "pivot"), _ELEMENTS),
    **dict.fromkeys(("count", "rank", "length", "limit", "threshold"), _COUNTS),
    **dict.fromkeys(("score", "weight"), _SCORES),
    **dict.fromkeys(("start", "stop", "end"), (*_COUNTS, *_INTEGERS)),
    "increment": (*_INTEGERS, *_FLOATS),
    **dict.fromkeys(("longitude", "latitude"), (b"0", b"13.361389", b"38.115556", b"15.1", b"-85")),
    **dict.fromkeys(("radius", "width", "height"), (b"0", b"1", b"200", b"5000.5", b"1e7", b"-1")),
    "id": _IDS,
    "equals": (b"equals",),
    "group": (b"g", b"g", b"g", b"h"),
    "consumer": (b"x", b"y"),
    "weights": (b"*", b"a*", b"*->1", b"{hash}*->a"),  # BY without * would leave a set unsorted.
    "values": (b"#", b"*", b"a*", b"*->1", b"hash->a", b"n"),
    "timeout": (b"0", b"1", b"-1", b"abc"),
    "idle-ms": (b"0", b"0", b"1000000000"),
    "ttl": (b"0", b"0", b"100", b"-1", b"1.5"),
    "dump": (*map(encode_dump, (b"5", b"-129", b"hello", b"x" * 100)), b"", b"wrong" * 4),
    "packed-values": (
        pack_value(b"5", 0),
        pack_value(ListValue([b"a", b"b"]), 0),
        pack_value(SetValue([b"a"]), 1) + pack_value(b"hello", 4102444800000),
    ),
    "offset": (b"0", b"1", b"7", b"9", b"23", b"100", b"#0", b"#1", b"#3", *_INTEGERS),
}

# Commands to run on a watched key. Any TTL either expires at once or outlasts the test.
_TOUCHES: Final = (
    *(
        "SET {key} 1",
        "SET {key} 1",
        "SET {key} 1 PXAT 1",
        "SET {key} 1 NX",
        "SET {key} 1 EX 2500000",
    ),
    *("GET {key}", "GETDEL {key}", "GETEX {key} PERSIST", "GETEX {key} EXAT 1", "APPEND {key} 1"),
    *("SETRANGE {key} 0 1", "SETBIT {key} 0 0", "INCR {key}", "MSETNX {key} 1 {key} 1"),
    *("DEL {key}", "DEL {key}", "UNLINK {key}", "RENAME {key} {key}", "RENAMENX {key} {key}"),
    *("COPY {key} {key} REPLACE", "MOVE {key} {database}", "BITOP NOT {key} {key}"),
    *("EXPIRE {key} 0", "EXPIRE {key} 2500000", "PERSIST {key}", "TOUCH {key}"),
    *("RESTORE {key} 0 {dump} REPLACE", "RESTORE {key} 1 {dump} REPLACE ABSTTL"),
    *("SWAPDB 0 1", "SWAPDB 0 1", "SWAPDB 1 1", "FLUSHDB", "FLUSHALL", "SELECT {database}"),
    *("UNWATCH", "RESET"),
)
# Maps a command that creates a collection to commands to run while it is watched. Some are no-ops.
_TOUCHES_OF_COLLECTIONS: Final = {
    "HSET {key} f 1 g 2": (
        *("HSET {key} f 1", "HSET {key} f 2", "HSETNX {key} f 2", "HINCRBY {key} f 0"),
        *("HDEL {key} none", "HDEL {key} f", "HDEL {key} f g", "HGETALL {key}"),
    ),
    "RPUSH {key} 1 2": (
        *("RPUSH {key} 3", "LPUSHX {key} 3", "LPOP {key}", "RPOP {key} 2", "LPOP {key} 0"),
        *(
            "LSET {key} 0 1",
            "LTRIM {key} 0 0",
            "LTRIM {key} 9 9",
            "LREM {key} 0 9",
            "LREM {key} 0 1",
        ),
        *("LINSERT {key} BEFORE 9 0", "LMOVE {key} {key} LEFT LEFT", "SORT {key} STORE {key}"),
    ),
    "SADD {key} 1 2": (
        *("SADD {key} 1", "SADD {key} 3", "SREM {key} 9", "SREM {key} 1 2", "SPOP {key} 2"),
        *("SMOVE {key} {key} 1", "SMOVE {key} {key} 9", "SUNIONSTORE {key} {key}", "SINTER {key}"),
        *("SDIFFSTORE {key} {key} {key}", "SPOP {key} 0"),
    ),
    "ZADD {key} 1 a 2 b": (
        *("ZADD {key} 1 a", "ZADD {key} 3 a", "ZADD {key} XX 1 c", "ZADD {key} NX 9 a"),
        *(
            "ZINCRBY {key} 0 a",
            "ZREM {key} c",
            "ZREM {key} a b",
            "ZPOPMIN {key}",
            "ZPOPMAX {key} 0",
        ),
        *(
            "ZREMRANGEBYRANK {key} 5 6",
            "ZREMRANGEBYSCORE {key} 1 2",
            "ZRANGESTORE {key} {key} 0 -1",
        ),
    ),
    "XADD {key} 1 a b": (
        *(
            "XADD {key} 2 a b",
            "XADD {key} 1 a b",
            "XDEL {key} 9",
            "XDEL {key} 1",
        ),  # XSETID is left out, because WATCH in Redis does not notice it.
        *("XTRIM {key} MAXLEN 5", "XTRIM {key} MAXLEN 0"),
    ),
}
_FILLINGS: Final = {
    "{key}": (b"a", b"a", b"b"),
    "{database}": (b"0", b"0", b"1"),
    "{dump}": (encode_dump(b"1"),),
}


class HistoryGenerator:
    def __init__(self, seed: int, *, for_redis: bool = True) -> None:
        """If ``for_redis`` is false, use all data commands and types, even those Redis lacks."""
        self._random = random.Random(seed)
        self._seed = seed
        self._left_out_options = _NEWER_OPTIONS if for_redis else set()
        types = self._random.sample(_TYPES, 2) if for_redis else _TYPES
        self._keys = {group: keys for groups, keys in types for group in groups}
        self._usages = [
            (spec.group, usage)
            for spec in registry.COMMANDS.values()
            if spec.group in _GROUPS | self._keys.keys()
            if (
                spec.name not in _LEFT_OUT and _is_of_redis(spec)
                if for_redis
                else spec.is_for_store
            )
            for usage in _VARIANTS.get(spec.name, (spec.usage,)) * _WEIGHTS.get(spec.name, 1)
        ]
        self._entries = 0  # Counts XADDs, to generate increasing ids.
        self._group, self._usage = self._usages[0]  # Those of the current request.

    def history(self) -> History:
        protocols = [self._random.choice((2, 3)) for _ in range(CLIENTS)]
        requests = [self._request() for _ in range(REQUESTS)]
        return History(f"seed {self._seed}", protocols, requests)

    def rounds(self) -> History:
        """Return a history of rounds: WATCH keys, run commands on them, then MULTI and EXEC."""
        protocols = [self._random.choice((2, 3)) for _ in range(CLIENTS)]
        requests: list[Request] = []
        while len(requests) < REQUESTS:
            requests += self._round()
        return History(f"seed {self._seed}, rounds", protocols, requests)

    def _round(self) -> Iterator[Request]:
        # No key expires before WATCH, because Redis misses later writes to such a key.
        begin, touches = "SET {key} 1 EX 2500000", [*_TOUCHES]
        if self._with_probability(0.5):
            begin, of_type = self._random.choice([*_TOUCHES_OF_COLLECTIONS.items()])
            touches += 2 * of_type
        for line in ("FLUSHALL", "SELECT {database}", begin, "SET {key} 1", begin):
            yield self._filled(line)
        yield self._filled("WATCH {key} {key}", 0)
        for _ in range(self._random.randrange(5)):
            yield self._filled(self._random.choice(touches))
        for line in ("MULTI", self._random.choice(touches), "EXEC", "KEYS *"):
            yield self._filled(line, 0)

    def _filled(self, line: str, client: int | None = None) -> Request:
        """Build a request from a template, with random values for its placeholders."""
        args = [
            self._random.choice(_FILLINGS[arg]) if arg in _FILLINGS else arg.encode()
            for arg in line.split()
        ]
        client = self._random.randrange(CLIENTS) if client is None else client
        return Request(client, args[0].decode(), encode_request(args))

    def _request(self) -> Request:
        client = self._random.randrange(CLIENTS)
        if self._with_probability(0.005):
            return Request(client, "", self._random.choice(_MALFORMED_REQUESTS))
        args = self.mutate(self.random_args())
        name = args[0].decode().upper()
        if self._with_probability(0.2):
            args[0] = args[0].lower()
        args = _deterministic(self._with_long_times(args))
        data = _inline(args) if self._with_probability(0.05) else encode_request(args)
        if self._with_probability(0.02):
            data = self._random.choice((b"\r\n", b"*0\r\n", b"*-1\r\n", b"  \n")) + data
        return Request(client, name, data, with_next=self._with_probability(0.6))

    def random_args(self) -> list[bytes]:
        """Return the arguments of a random request, which is usually valid."""
        self._group, self._usage = self._random.choice(self._usages)
        return self._expanded(of_keys(self._usage, self._random.randint(1, 3)))

    def _expanded(self, usage: str) -> list[bytes]:
        """Expand a usage pattern into arguments, with random options and values."""
        args: list[bytes] = []
        while usage := usage.strip():
            if usage[0] == "[":
                end = closing(usage)
                choices, repeats = _choices(usage[1:end], self._left_out_options)
                for _ in range(self._random.randrange(4 if repeats else 2) if choices else 0):
                    args += self._expanded(self._random.choice(choices))
                usage = usage[end + 1 :]
            elif usage[0] == "<":
                end = closing(usage)
                args += self._expanded(self._random.choice(alternatives(usage[1:end])))
                usage = usage[end + 1 :]
            else:
                arg, _, usage = usage.partition(" ")
                arg = self._random.choice(arg.split("|"))
                args.append(self._value(arg) if arg.islower() else arg.encode())
        return args

    def _value(self, argument: str) -> bytes:
        if self._with_probability(0.05):
            return self._any()
        if "key" in argument or argument in {"source", "destination"}:
            return self._key()
        if argument == "id" and self._usage.startswith("XADD"):  # XADD needs increasing ids.
            self._entries += 1
            return b"%d-%d" % divmod(self._entries, 3)
        if argument in {"min", "max"}:
            return self._random.choice(_NAMES if "LEX" in self._usage else _LIMITS)
        return self._random.choice(_ARGUMENTS.get(argument, _INTEGERS))

    def _key(self) -> bytes:
        """Return a random key, usually one of the type that the current command expects."""
        if self._group in self._keys and self._with_probability(0.8):
            return self._random.choice(self._keys[self._group])
        if self._with_probability(0.8):
            return self._random.choice(self._random.choice([*self._keys.values()]))
        return self._random.choice(_KEYS)

    def _any(self) -> bytes:
        pools = (_KEYS, _VALUES, _INTEGERS, _FLOATS, _OPTIONS, _PATTERNS)
        return self._random.choice(self._random.choice(pools))

    def mutate(self, args: list[bytes]) -> list[bytes]:
        """Sometimes add, drop or misplace an argument."""
        if self._with_probability(0.06):
            args.insert(self._random.randint(1, len(args)), self._any())
        if self._with_probability(0.04) and len(args) > 1:
            del args[self._random.randrange(1, len(args))]
        if self._with_probability(0.03) and len(args) > 2:
            rest = args[1:]
            self._random.shuffle(rest)
            args[1:] = rest
        return args

    def _with_long_times(self, args: list[bytes]) -> list[bytes]:
        """Replace each short TTL with a very long one, so that no key expires during the test."""
        at_two = args[0].upper() in _TIME_AT_TWO
        return [
            b"%d000" % self._random.choice(_FAR_THOUSANDS)
            if (before.upper() in {b"EX", b"PX"} or (at == 2 and at_two))
            and arg.isdigit()
            and 0 < int(arg) < 10**10
            else arg
            for at, (before, arg) in enumerate(zip([b"", *args], args, strict=False))
        ]

    def _with_probability(self, share: float) -> bool:
        return self._random.random() < share


def random_writes(rng: random.Random, seed: int) -> Iterator[Write]:
    """Yield valid writes of all kinds forever, on a few keys in two databases."""
    writer = HistoryGenerator(seed, for_redis=False)
    while True:
        argv = writer.mutate(writer.random_args())
        with suppress(KVError):
            row = validate(argv)
            if "write" in row.flags and (not row.name.startswith("FLUSH") or rng.random() < 0.1):
                yield IN_DATABASE[rng.choice((0, 0, 0, 1))], argv


def _deterministic(args: list[bytes]) -> list[bytes]:
    """Adjust the request so that its reply depends neither on timing nor on an earlier reply.

    Scan cursors become 0, since cursors differ between servers. Block timeouts become 1 ms, and
    minimum idle times become 0.
    """
    name = args[0].upper()
    if name in {b"XREAD", b"XREADGROUP"}:
        positions, value = [at + 1 for at, arg in enumerate(args) if arg.upper() == b"BLOCK"], b"1"
    else:
        at, value = _NONDETERMINISTIC.get(name, (len(args), b""))
        positions = [at % len(args)] if at < len(args) else []
    for at in positions:
        if at < len(args) and re.fullmatch(rb"[+-]?([\d.]+(e\d+)?|inf)", args[at]):
            args[at] = value
    return args


def _is_of_redis(spec: CommandSpec) -> bool:
    """Return whether Redis 7.0 has this command."""
    return not spec.since.startswith("kv") and spec.since < "7.1"


def _choices(text: str, left_out: set[str]) -> tuple[list[str], bool]:
    """Return the alternatives of an optional argument, and whether it may be repeated."""
    choices = alternatives(text.removesuffix(" ..."))
    return [choice for choice in choices if choice.split()[0] not in left_out], text.endswith(
        " ..."
    )


def _inline(args: Sequence[bytes]) -> bytes:
    """Encode the request as an inline command."""
    quoted = ('"' + "".join(f"\\x{byte:02x}" for byte in arg) + '"' for arg in args[1:])
    return " ".join([args[0].decode(), *quoted]).encode() + b"\r\n"


# Each of these gets a protocol error, after which the server closes the connection.
_MALFORMED_REQUESTS: Final = (
    *(b"*abc\r\n", b"*+1\r\n", b"*01\r\n", b"*2147483648\r\n", b"*1\r\nPING\r\n", b"*1\r\n:4\r\n"),
    *(b"*1\r\n$abc\r\n", b"*1\r\n$-1\r\n", b"*1\r\n$04\r\n", b"*1\r\n$536870913\r\n"),
    *(b'GET "a\r\n', b'"a"b\r\n', b"'a'b\r\n"),
)
