"""Generates random pipelines of commands, scripts and transactions.

The replies must be the same whether the requests arrive all at once, in pieces, or one at a time.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from random import Random
from typing import Final, NamedTuple

from kvstore.protocol.resp import encode_request
from tests.compatibility.redis_replies.servers import Address, Connection

Args = tuple[str | int, ...]

LIBRARY: Final = """#!lua name=lib
redis.register_function('add', function(keys, args) return redis.call('INCRBY', keys[1], args[1]) end)
redis.register_function{function_name='show', flags={'no-writes'},
    callback=function(keys, args) return redis.call('TYPE', keys[1]) end}"""

# Each script takes one key and one argument.
SCRIPTS: Final = (
    "return redis.call('INCR', KEYS[1])",
    "return redis.call('GET', KEYS[1])",
    "redis.call('RPUSH', KEYS[1], ARGV[1]) return redis.call('LRANGE', KEYS[1], 0, -1)",
    # The SET must remain even if the INCR fails.
    "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('INCR', KEYS[1])",
    "redis.call('DEL', KEYS[1]) error('no more')",
    "return redis.error_reply('MINE ' .. ARGV[1])",
    "local found = redis.pcall('HGET', KEYS[1], ARGV[1]) return {type(found), found}",
    "redis.call('SELECT', 1) return redis.call('SET', KEYS[1], ARGV[1])",
    "return redis.call('PUBLISH', 'news', ARGV[1])",
    "return {1, 'two', false, true, {ok = 'FINE'}, {err = 'LATE'}, 3.7}",
    "redis.setresp(3) return redis.call('HGETALL', KEYS[1])",
)
SHAS: Final = [hashlib.sha1(code.encode()).hexdigest() for code in SCRIPTS]
REQUESTS: Final = 40  # The number of requests per client.
KEYS: Final = ("text", "count", "list", "hash", "zset", "any")
_VALUES: Final = ("1", "7", "-3", "word", "", "a b\r\nc")


class PipelineGenerator:
    """Generates the requests of one client, whose keys begin with ``prefix``."""

    def __init__(self, random: Random, prefix: str) -> None:
        self._random = random
        self._prefix = prefix

    def requests(self, count: int) -> Iterator[Args]:
        """Yield at least ``count`` requests, then leave MULTI and turn replies back on."""
        is_queued = False
        while count > 0:
            for args in self._some():
                # Skip CLIENT REPLY inside MULTI, where the missing replies can't be predicted.
                if args[:2] == ("CLIENT", "REPLY") and is_queued:
                    continue
                is_queued = args[0] == "MULTI" or (is_queued and args[0] not in ("EXEC", "DISCARD"))
                count -= 1
                yield args
        yield ("DISCARD",)
        yield "CLIENT", "REPLY", "ON"

    def _some(self) -> Iterator[Args]:
        rng = self._random.random()
        if rng < 0.45:
            yield self._plain()
        elif rng < 0.65:
            yield self._script()
        elif rng < 0.8:
            yield from self._transaction()
        elif rng < 0.9:
            yield self._local_command()
        else:
            yield self._other()

    def _key(self, name: str = "") -> str:
        is_of_its_type = name and self._random.random() < 0.9
        return self._prefix + (name if is_of_its_type else self._random.choice(KEYS))

    def _value(self) -> str:
        return self._random.choice(_VALUES)

    def _plain(self) -> Args:
        key, value = self._key, self._value()
        return self._random.choice(
            (
                *(("SET", key("text"), value), ("GET", key("text")), ("INCR", key("count"))),
                *(("SET", key("text"), value), ("GET", key("count")), ("INCR", key("count"))),
                *(("HSET", key("hash"), value, "1"), ("HGETALL", key("hash"))),
                *(
                    ("LPUSH", key("list"), value),
                    ("LPOP", key("list")),
                    ("RPUSH", key("list"), value),
                ),
                *(("LRANGE", key("list"), 0, -1), ("LLEN", key("list"))),
                *(("ZADD", key("zset"), "1.5", value), ("ZSCORE", key("zset"), value)),
                *(("DEL", key()), ("EXISTS", key()), ("TYPE", key()), ("MGET", key(), key("text"))),
                *(("SET", key(), value, "EX", 100_000), ("PERSIST", key())),
                *(("RENAME", key(), key()), ("COPY", key(), key(), "REPLACE")),
                *(("SET", key("text"), value, "NX", "GET"), ("SORT", key("list"), "ALPHA")),
            )
        )

    def _script(self) -> Args:
        number = self._random.randrange(len(SCRIPTS))
        key, value = self._key(), self._value()
        return self._random.choice(
            (
                *[("EVALSHA", SHAS[number], 1, key, value)] * 6,
                ("EVALSHA", SHAS[number].upper(), 1, key, value),
                ("EVALSHA_RO", SHAS[number], 1, key, value),
                ("EVAL", SCRIPTS[number], 1, key, value),
                ("EVAL", "this is not Lua", 1, key, value),
                ("EVALSHA", "0" * 40, 1, key),
                ("FCALL", "add", 1, self._key("count"), 5),
                ("FCALL", "add", 1, key, value),
                ("FCALL", "show", 1, key),
                ("FCALL_RO", "show", 1, key),
                ("FCALL_RO", "add", 1, key, 1),
                ("FCALL", "none", 0),
                ("EVALSHA", SHAS[number], 2, key),  # This request declares two keys but passes one.
            )
        )

    def _local_command(self) -> Args:
        return self._random.choice(
            (("PING",), ("PING", self._value()), ("ECHO", self._value()), ("PUBLISH", "news", "x"))
        )

    def _other(self) -> Args:
        key = self._key
        return self._random.choice(
            (
                *(("SELECT", 0), ("SELECT", 0), ("SELECT", 1), ("SELECT", 99)),
                *(("NOSUCH", "x"), ("GET",), ("SET", key()), ("INCRBY", key(), "x")),
                *(
                    ("CLIENT", "REPLY", "SKIP"),
                    ("CLIENT", "REPLY", "OFF"),
                    ("CLIENT", "REPLY", "ON"),
                ),
                *(
                    ("BLPOP", key("list"), "0.001"),
                    ("BLMOVE", key("list"), key("list"), "LEFT", "RIGHT", "0.001"),
                ),
                *(("WATCH", key()), ("UNWATCH",), ("EXEC",), ("DISCARD",)),
                *(
                    ("SCRIPT", "EXISTS", *SHAS[:2]),
                    ("CLIENT", "GETNAME"),
                    ("CLIENT", "SETNAME", "me"),
                ),
            )
        )

    def _transaction(self) -> Iterator[Args]:
        """Yield a random transaction. A few are discarded or left open."""
        if self._random.random() < 0.1:
            yield "WATCH", self._key()
        yield ("MULTI",)
        for _ in range(self._random.choice((0, 1, 1, 2, 3, 5))):
            rng = self._random.random()
            if rng < 0.6:
                yield self._plain()
            elif rng < 0.85:
                yield self._script()
            elif rng < 0.95:
                yield self._local_command()
            else:
                yield self._random.choice((("MULTI",), self._other()))
        if self._random.random() < 0.95:
            yield self._random.choice((*[("EXEC",)] * 9, ("DISCARD",)))


def in_rounds(requests: Iterable[Args]) -> Iterator[list[Args]]:
    """Split requests into groups that get one reply each. CLIENT REPLY silences the others."""
    together: list[Args] = []
    is_off = is_skipped = False
    for args in requests:
        together.append(args)
        if args[:2] == ("CLIENT", "REPLY"):
            is_off = args[2] == "OFF" or (is_off and args[2] == "SKIP")
            is_skipped = args[2] == "SKIP"
            is_answered = args[2] == "ON"
        else:
            is_answered = not (is_off or is_skipped)
            is_skipped = False
        if is_answered:
            yield together
            together = []


def encoded(requests: Iterable[Args]) -> bytes:
    return b"".join(encode_request([str(value).encode() for value in args]) for args in requests)


class PipelineResult(NamedTuple):
    """The replies that a client got, and the final contents of its keys."""

    answers: Sequence[bytes]
    state: Sequence[bytes]


def begin(address: Address) -> None:
    """Empty the store, and load the scripts and functions."""
    _ask(
        address,
        ("FLUSHALL",),
        ("SCRIPT", "FLUSH"),
        ("FUNCTION", "LOAD", "REPLACE", LIBRARY),
        *(("SCRIPT", "LOAD", code) for code in SCRIPTS),
    )


def play(address: Address, seed: int, client: int = 0, *, together: bool) -> PipelineResult:
    """Send a seed's requests: pipelined if ``together`` is true, or else one at a time."""
    protocol, prefix = 2 + (seed + client) % 2, f"{client}:"
    random = Random(f"{seed} {client}")
    requests = [*PipelineGenerator(random, prefix).requests(REQUESTS)]
    rounds = [*in_rounds(requests)]
    with Connection(address, protocol) as connection:
        if together:
            data = encoded(requests)
            cuts = sorted(random.sample(range(len(data)), random.choice((0, 0, 1, 5))))
            for begin, end in pairwise([0, *cuts, len(data)]):
                connection.ask(data[begin:end], 0)
            answers = connection.ask(b"", len(rounds))
        else:
            answers = [connection.ask(encoded(each))[0] for each in rounds]
    reads: list[Args] = []
    for key in KEYS:  # A key may have any type, so try a read for each type.
        reads += (("GET", prefix + key), ("LRANGE", prefix + key, 0, -1))
        reads += (("HGETALL", prefix + key), ("ZRANGE", prefix + key, 0, -1, "WITHSCORES"))
    return PipelineResult(answers, _ask(address, *reads, ("SELECT", 1), *reads))


def _ask(address: Address, *requests: Args) -> list[bytes]:
    with Connection(address, 2) as connection:
        return connection.ask(encoded(requests), len(requests))


def compare(seed: int, one_by_one: Address, together: Address) -> str:
    """Run a seed singly on one server and pipelined on another. Describe any difference."""
    begin(one_by_one)
    wanted = play(one_by_one, seed, together=False)
    begin(together)
    return difference(seed, 0, wanted, play(together, seed, together=True))


def difference(seed: int, client: int, wanted: PipelineResult, found: PipelineResult) -> str:
    """Describe the first differing reply and the requests before it, or return ""."""
    if wanted == found:
        return ""
    requests = PipelineGenerator(Random(f"{seed} {client}"), f"{client}:").requests(REQUESTS)
    lines = [f"seed {seed}, client {client}"]
    for sent, *answers in zip(in_rounds(requests), wanted.answers, found.answers, strict=True):
        lines += (f"    {sent}", f"        {answers[0]!r}")
        if answers[0] != answers[1]:
            return "\n".join([*lines[-30:], f"    but {answers[1]!r}"])
    return "\n".join([*lines, f"{wanted.state}", f"    but {found.state}"])
