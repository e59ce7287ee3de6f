"""Generates pipelines that mix all kinds of commands, including those that change the connection.

Each seed uses only a few kinds, so that any two of them often stand next to each other ("swarm
testing"). ``mix_comparison.py`` sends the pipelines.

Each client has two databases and some channels of its own. Several clients can therefore run at
once, and still compare DBSIZE, KEYS and the counts of PUBLISH.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from random import Random
from typing import Final

from tests.compatibility.redis_replies.pipelines import Args

SUBSCRIPTIONS: Final = frozenset(
    prefix + name for prefix in ("", "P", "S") for name in ("SUBSCRIBE", "UNSUBSCRIBE")
)
KEYS: Final = ("text", "count", "list", "hash", "set", "set2", "zset", "any")
# The scripts that are loaded before a pipeline. Each takes one key and one argument.
SCRIPTS: Final = (
    "return redis.call('INCR', KEYS[1])",
    "return redis.call('GET', KEYS[1])",
    "redis.call('RPUSH', KEYS[1], ARGV[1]) return redis.call('LRANGE', KEYS[1], 0, -1)",
    "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('INCR', KEYS[1])",
    "return {redis.call('DEL', KEYS[1]), redis.call('DBSIZE')}",
    "return redis.error_reply('MINE ' .. ARGV[1])",
    "return {1, 'two', false, true, {ok = 'FINE'}}",
)
# The last length exceeds the number of commands in one request of the store.
_LENGTHS: Final = (*(4, 10, 25, 25, 60, 60, 150) * 8, 1200)


def databases_of(client: int) -> tuple[int, int]:
    return 2 * client, 2 * client + 1


def generate(random: Random, client: int) -> list[Args]:
    """Return a pipeline for a connection that has selected the client's first database."""
    return without_known_differences(_Generator(random, client).commands())


def without_known_differences(commands: Iterable[Args]) -> list[Args]:
    """Leave out the commands whose effect is known to differ from Redis."""
    kept, is_queued = [], False
    called_shas, queued_args, subscribed_by = set(), set(), set()
    for args in commands:
        # Inside MULTI, this store refuses a subscription, and queues an unknown subcommand.
        if is_queued and (args[0] in SUBSCRIPTIONS or args == ("CLIENT", "NOSUCH")):
            continue
        # Redis 7.0 puts a client's message to itself in the middle of the reply to EXEC.
        if is_queued and subscribed_by and args[0] == "PUBLISH":
            continue
        if args[0] in ("SUBSCRIBE", "PSUBSCRIBE"):
            subscribed_by.add(args[0])
        elif args in (("UNSUBSCRIBE",), ("PUNSUBSCRIBE",)):
            subscribed_by.discard(str(args[0]).replace("UN", ""))
        # EVALSHA may find a script that only a later EVAL of its pipeline brings. Inside MULTI,
        # all commands may find a script that only a later command brings.
        code = args[1] if args[0] == "EVAL" else args[2] if args[:2] == ("SCRIPT", "LOAD") else ""
        sha = _sha(str(code)) if code and code not in SCRIPTS else None
        if sha in queued_args or (args[0] == "EVAL" and sha in called_shas):
            continue
        if args[0] == "EVALSHA":
            called_shas.add(args[1])
        queued_args = {*queued_args, *args} if is_queued else set()
        kept.append(args)
        is_queued = args == ("MULTI",) or (is_queued and args not in (("EXEC",), ("DISCARD",)))
    return kept


def _sha(code: str) -> str:
    return hashlib.sha1(code.encode()).hexdigest()


class _Generator:
    """Each method below ``commands`` yields the commands of one step of a pipeline."""

    def __init__(self, random: Random, client: int) -> None:
        self._random, self._client = random, client
        self._values_count = 0
        single = (
            *(self._plain_set, self._plain_get, self._write, self._fast_read, self._slow_read),
            *(self._script, self._script_cache, self._select, self._local, self._client_name),
            *(self._wait, self._publish, self._pop, self._invalid, self._whole_database),
        )
        compound = self._transaction, self._watch, self._stray, self._subscriptions
        chosen = random.sample((*single, *compound, *compound), random.choice((1, 2, 2, 3, 5, 12)))
        # Without a write, the order of execution would not show in the replies.
        self._steps = [*chosen, random.choice((self._write, self._write, self._plain_set))]
        self._single_steps = [step for step in self._steps if step in single]
        # With few keys, a command more often depends on the one before it.
        self._keys = random.sample(KEYS, random.choice((2, 4, len(KEYS))))

    def commands(self) -> list[Args]:
        length, commands = self._random.choice(_LENGTHS), []
        while len(commands) < length:
            step = self._random.choice(self._steps)
            for _ in range(self._random.choice((*[1] * 12, 2, 3, 13))):
                commands += step()
        return commands

    def _one_of(self, *choices: Args) -> Iterator[Args]:
        yield self._random.choice(choices)

    def _on_keys(self, *choices: Args) -> Iterator[Args]:
        """Yield a command that names one of this pipeline's keys. A few get a key of any type."""
        fitting = [args for args in choices if any(key in args for key in self._keys)]
        args = self._random.choice(fitting or choices)
        if self._random.random() < 0.07:
            args = tuple(self._key() if arg in KEYS else arg for arg in args)
        yield args

    def _some(self, steps: Sequence[Callable[[], Iterator[Args]]], *counts: int) -> Iterator[Args]:
        for _ in range(self._random.choice(counts)):
            yield from self._random.choice(steps)()

    def _key(self) -> str:
        return self._random.choice(self._keys)

    def _value(self) -> int:
        """Return a new value, so that a read shows which write it has seen."""
        self._values_count += 1
        return self._values_count

    def _member(self) -> str:
        return self._random.choice("abc")

    def _channel(self) -> str:
        return f"{self._client}:{self._member()}"

    # ---- Reads and writes ----

    def _plain_set(self) -> Iterator[Args]:
        yield "SET", self._key(), self._value()

    def _plain_get(self) -> Iterator[Args]:
        yield "GET", self._key()

    def _write(self) -> Iterator[Args]:
        value, member = self._value(), self._member()
        return self._on_keys(
            *(("SET", "text", value, "EX", 100_000), ("SET", "text", value, "NX", "GET")),
            *(("APPEND", "text", member), ("GETDEL", "text"), ("INCR", "count")),
            *(("INCRBY", "count", value), ("MSET", "text", value, "any", value)),
            *(("RPUSH", "list", member), ("LPUSH", "list", value), ("LPOP", "list")),
            *(("HSET", "hash", member, value), ("HDEL", "hash", member)),
            *(("SADD", "set", member), ("SREM", "set", member), ("SADD", "set2", member)),
            *(("SMOVE", "set", "set2", member), ("SUNIONSTORE", "any", "set", "set2")),
            *(("ZADD", "zset", value, member), ("ZPOPMIN", "zset"), ("DEL", self._key())),
            *(("EXPIRE", self._key(), 100_000), ("PERSIST", self._key())),
            *(("RENAME", self._key(), "any"), ("COPY", self._key(), "any", "REPLACE")),
        )

    def _fast_read(self) -> Iterator[Args]:
        key, member = self._key(), self._member()
        return self._on_keys(
            *(("GET", "text"), ("GET", "count"), ("STRLEN", "text"), ("MGET", "any", key)),
            *(("LLEN", "list"), ("HGET", "hash", member), ("SISMEMBER", "set", member)),
            *(("SCARD", "set2"), ("ZSCORE", "zset", member)),
            *(("EXISTS", key), ("TYPE", key), ("TTL", key)),
        )

    def _slow_read(self) -> Iterator[Args]:
        key = self._key()
        return self._on_keys(
            *(("HGETALL", "hash"), ("HSCAN", "hash", 0, "COUNT", 1000), ("SMEMBERS", "set2")),
            *(("SINTER", "set", "set2"), ("SSCAN", "set", 0, "COUNT", 1000)),
            *(("LPOS", "list", self._member()), ("LRANGE", "list", 0, -1)),
            *(("SORT_RO", "list", "ALPHA"), ("ZRANGE", "zset", 0, -1, "WITHSCORES")),
            *(("GETRANGE", "text", 0, -1), ("BITCOUNT", "count")),
            *(("OBJECT", "ENCODING", key), ("OBJECT", "REFCOUNT", key), ("MEMORY", "USAGE", key)),
        )

    def _whole_database(self) -> Iterator[Args]:
        reads = ("DBSIZE",), ("KEYS", "*"), ("SCAN", 0, "COUNT", 1000), ("RANDOMKEY",)
        first, second = databases_of(self._client)
        return self._one_of(
            *reads * 3, ("FLUSHDB",), ("MOVE", self._key(), second), ("SWAPDB", first, second)
        )

    def _pop(self) -> Iterator[Args]:
        """Yield a blocking command. Nearly always it finds an element, or fails, at once."""
        if self._random.random() < 0.97:
            yield "RPUSH", "list", self._value()
        yield from self._one_of(
            *(("BLPOP", "list", "0.01"), ("BRPOP", "none", "list", "0.01")),
            ("BLMPOP", "0.01", 1, "list", "LEFT", "COUNT", 2),
        )

    # ---- Scripts ----

    def _script(self) -> Iterator[Args]:
        code = self._random.choice(SCRIPTS)
        rest = 1, self._key(), self._value()
        return self._one_of(
            *[("EVALSHA", _sha(code), *rest)] * 4,
            *(("EVAL", code, *rest), ("EVALSHA_RO", _sha(code), *rest)),
            *(("FCALL", "add", *rest), ("FCALL_RO", "show", *rest)),
        )

    def _script_cache(self) -> Iterator[Args]:
        """Yield a command about a script that only this pipeline can load."""
        code = f"return redis.call('APPEND', KEYS[1], '{self._channel()}')"
        return self._one_of(
            *[("SCRIPT", "EXISTS", _sha(code), _sha(SCRIPTS[0]))] * 2,
            *[("EVALSHA", _sha(code), 1, self._key())] * 2,
            *(("SCRIPT", "LOAD", code), ("EVAL", code, 1, self._key())),
        )

    # ---- The connection ----

    def _select(self) -> Iterator[Args]:
        yield "SELECT", self._random.choice((*databases_of(self._client) * 4, 9999, -1))

    def _local(self) -> Iterator[Args]:
        return self._one_of(("PING",), ("PING", self._value()), ("ECHO", self._value()), ("TIME",))

    def _client_name(self) -> Iterator[Args]:
        return self._one_of(
            *[("CLIENT", "GETNAME"), ("CLIENT", "SETNAME", f"name{self._value()}")] * 3,
            ("CLIENT", "SETNAME", "a blank"),
        )

    def _wait(self) -> Iterator[Args]:
        yield "WAIT", 0, 0

    def _invalid(self) -> Iterator[Args]:
        key = self._key()
        return self._one_of(
            *(("NOSUCH", "x"), ("GET",), ("SET", key), ("SET", key, 1, "EX", 0), ("SELECT",)),
            *(("INCRBY", key, "x"), ("ECHO",), ("TIME", 1), ("WATCH",), ("SUBSCRIBE",)),
            *(("CLIENT", "NOSUCH"), ("EVALSHA", "0" * 40, 0), ("EVAL", "return 1", 2, key)),
            *(("BLPOP", key, -1), ("WAIT", "x", 0), ("SCAN", "x")),
        )

    # ---- Transactions ----

    def _transaction(self) -> Iterator[Args]:
        yield ("MULTI",)
        yield from self._some((*self._single_steps, self._write), 0, 1, 1, 2, 3, 6)
        yield from self._one_of(*[("EXEC",)] * 7, ("DISCARD",))

    def _watch(self) -> Iterator[Args]:
        """Yield WATCH and a transaction. The client's own writes between them may abort it."""
        reads = self._fast_read, self._slow_read, self._plain_get
        for _ in range(self._random.choice((1, 1, 1, 2))):
            yield "WATCH", *self._random.sample(self._keys, self._random.choice((1, 2)))
            yield from self._some(self._random.choice((reads, self._single_steps)), 0, 0, 1, 3)
        if self._random.random() < 0.2:
            yield ("UNWATCH",)
            yield from self._some(self._single_steps, 0, 1)
        yield from self._some([self._transaction], 1, 1, 1, 1, 0)

    def _stray(self) -> Iterator[Args]:
        """Yield commands of transactions in places where they may be errors."""
        strays = ("EXEC",), ("DISCARD",), ("UNWATCH",), ("WATCH", self._key())
        if self._random.random() < 0.7:
            yield from self._one_of(*strays)
            return
        yield ("MULTI",)
        yield from self._write()
        yield from self._one_of(("MULTI",), *strays)
        yield ("EXEC",)

    # ---- Pub/sub ----

    def _publish(self) -> Iterator[Args]:
        yield "PUBLISH", self._channel(), self._value()

    def _subscription(self) -> Iterator[Args]:
        channel, pattern = self._channel(), self._channel() + "*"
        return self._one_of(
            *(("SUBSCRIBE", channel), ("SUBSCRIBE", channel, self._channel())) * 2,
            *(("UNSUBSCRIBE", channel), ("UNSUBSCRIBE", channel, self._channel())),
            *(("PSUBSCRIBE", pattern), ("PUNSUBSCRIBE", pattern)),
            *(("PING",), ("PING", self._value())) * 2,
        )

    def _subscriptions(self) -> Iterator[Args]:
        """Yield a run of subscriptions. In RESP2, most other commands fail until it has ended."""
        others = self._random.choice(((), (self._publish, self._random.choice(self._single_steps))))
        yield from self._some((*[self._subscription] * 4, *others), 1, 3, 8, 20)
        if self._random.random() < 0.9:
            yield from self._random.sample((("UNSUBSCRIBE",), ("PUNSUBSCRIBE",)), 2)
