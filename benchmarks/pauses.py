"""Measures how long others wait while one client works on a collection of a million elements.

For each command: how long Redis takes, and of our store the longest time in which no other thread
can have the store, or Python's interpreter. All in processor time, so that other programs hardly
matter.

    python -m benchmarks.pauses PORT [WORD ...]

PORT is that of a Redis that may be emptied, or 0 for none. Only commands that contain a WORD are
measured.
"""

import gc
import re
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import count as count_from
from itertools import repeat
from typing import Final

import redis

from benchmarks.blocks import MILLION, new_store, write
from kvstore.protocol.resp import encode_chunked
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import KeyValueStore

_STEP: Final = 1000  # elements that one request adds
_REPEATS: Final = 3
_TICK_S: Final = 0.0005

# In a request, ``s*1000`` is that argument a thousand times, and ``names:1000`` stands for so many
# of the elements, spread over the collection, ``new:1000`` for others between them. ``pairs`` have
# values, and ``scores`` come before the names. ``ids`` are those of the first entries of a stream,
# and ``gets`` are ``GET #``.
READS: Final = """
HGETALL h; HKEYS h; HVALS h; HRANDFIELD h 1000; HSCAN h 0; SMEMBERS s; HMGET h names:10000
SRANDMEMBER s 1000; SRANDMEMBER s 10000; SMISMEMBER s names:10000; SINTER s s2; SINTER s*1000 s3
SINTERCARD 2 s s2; SDIFF s2 s; SUNION s2; SUNION s3*5000; LRANGE l 0 -1; LPOS l x
LPOS l element:0999999; LINDEX l 500000; ZRANGE z 0 -1; ZRANGE z 0 -1 WITHSCORES
ZRANGE z 0 -1 REV; ZCOUNT z 10 900000; ZRANDMEMBER z 1000; ZMSCORE z names:10000; ZINTER 2 z s2
ZDIFF 2 s2 z; ZUNION 1 s2; ZUNION 5000 s3*5000; GEOSEARCH g FROMLONLAT 15 37 BYRADIUS 500 km ASC
SORT l BY nosort LIMIT 500000 10; SORT z BY nosort LIMIT 0 10; SORT s2 ALPHA
SORT s2 BY t:* GET # GET t:*; SORT s3 ALPHA gets:5000; SORT s2 BY t:* gets:20; MGET t*50000
EXISTS h*50000; XRANGE q - +; XPENDING q g - + 10000; DUMP l; DUMP h; MEMORY USAGE h
OBJECT ENCODING h
"""
# Each of them gets collections of its own, which are copies.
WRITES: Final = """
UNLINK h; UNLINK l; UNLINK s; UNLINK z; DEL h; DEL l; DEL s; DEL z; SET z x; HSET h pairs:10000
HSET d pairs:50000; HDEL h names:10000; LTRIM l 500000 -1; LREM l 0 x; LPOP l 1000; LPOP l 100000
LINSERT l BEFORE x x; RPUSH l names:50000; SADD d names:50000; SADD s names:10000 x; SADD s new:10000
SREM s names:10000; SPOP s 1000; SPOP s 10000; SPOP s 500000; SINTERSTORE d s s2; SUNIONSTORE d s
SUNIONSTORE d s2; SDIFFSTORE d s2 s3; SORT s2 ALPHA STORE d; ZADD d scores:50000
ZADD z scores:10000; ZADD z GT scores:10000; ZREM z names:10000; ZPOPMIN z 1000; ZPOPMIN z 50000
ZREMRANGEBYRANK z 0 9999; ZREMRANGEBYRANK z 0 99999; ZREMRANGEBYRANK z 0 499999
ZREMRANGEBYSCORE z 0 499999; ZREMRANGEBYRANK y 0 9999; ZPOPMIN y 1000
ZREM y names:1000; ZRANGESTORE d z 0 9999; ZRANGESTORE d z 0 99999; ZINTERSTORE d 2 z s2
ZUNIONSTORE d 1 s2; ZUNIONSTORE d 1 z; COPY h d; COPY l d; COPY s d; COPY z d
XTRIM q MAXLEN 900000; XTRIM q MAXLEN 0; XAUTOCLAIM q g c 0 0 COUNT 1000
XREADGROUP GROUP g c COUNT 10000 STREAMS q >; XACK q g ids:10000; XDEL q ids:10000
PFMERGE d p*1000; BITOP AND d t*1000; FLUSHALL ASYNC
"""

_Requests = Iterator[Sequence[bytes]]


def _names(start: int, stop: int, step: int = 1) -> list[bytes]:
    return [b"element:%07d" % number for number in range(start, stop, step)]


def _interleave(one: Iterable[bytes], other: Iterable[bytes]) -> list[bytes]:
    return [arg for pair in zip(one, other, strict=False) for arg in pair]


def _elements(*command: bytes, value: bytes = b"") -> _Requests:
    """Add a million elements, with a value or without."""
    for start in range(0, MILLION, _STEP):
        names = _names(start, start + _STEP)
        yield [*command, *(_interleave(names, repeat(value)) if value else names)]


def _scores(key: bytes, factor: int, limit: int = 2**52) -> _Requests:
    for start in range(0, MILLION, _STEP):
        scores = (b"%d" % (number * factor % limit) for number in range(start, start + _STEP))
        yield [b"ZADD", key, *_interleave(scores, _names(start, start + _STEP))]


def _stream() -> _Requests:
    for number in range(1, 1 + MILLION):
        yield b"XADD", b"q", b"%d-1" % number, b"field", b"value"
    yield b"XGROUP", b"CREATE", b"q", b"g", b"0"
    yield b"XREADGROUP", b"GROUP", b"g", b"c", b"COUNT", b"100000", b"STREAMS", b"q", b">"


def _strings() -> _Requests:
    """For SORT, a key for each element of ``s2``."""
    yield b"SET", b"t", b"text" * 10
    yield b"MSET", *_interleave([b"t:" + name for name in _names(0, MILLION, 100)], repeat(b"7"))


# The requests that make each collection.
_FILLS: Final[Mapping[str, Callable[[], _Requests]]] = {
    "h": lambda: _elements(b"HSET", b"h", value=b"value"),
    "l": lambda: _elements(b"RPUSH", b"l"),
    "s": lambda: _elements(b"SADD", b"s"),
    "s2": lambda: iter([[b"SADD", b"s2", *_names(0, MILLION, 100)]]),
    "s3": lambda: iter([[b"SADD", b"s3", *_names(0, 10)]]),
    "z": lambda: _scores(b"z", 1),
    "y": lambda: _scores(b"y", 7919, MILLION),  # the same scores, in no order
    "g": lambda: _scores(b"g", 2**52 // MILLION),  # as points all over the world
    "q": _stream,
    "t": _strings,
    "p": lambda: iter([[b"PFADD", b"p", *_names(0, 10_000)]]),
}
_COPIED: Final = ("h", "l", "s", "z", "y", "q")  # before each write


def _expand(arg: str) -> list[bytes]:
    """Expand one argument of a request into the arguments that it stands for."""
    if repeated := re.fullmatch(r"(.+)\*(\d+)", arg):
        return [repeated[1].encode()] * int(repeated[2])
    kind, _, count = arg.partition(":")
    if kind not in ("names", "new", "pairs", "scores", "ids", "gets"):
        return [arg.encode()]
    names = _names(0, MILLION, MILLION // int(count))
    match kind:
        case "new":
            return [name + b"+" for name in names]
        case "pairs":
            return _interleave(names, repeat(b"changed"))
        case "scores":
            return _interleave(map(b"%d".__mod__, count_from(7)), names)
        case "ids":
            return [b"%d-1" % number for number in range(1, 1 + int(count))]
        case "gets":
            return [b"GET", b"#"] * int(count)
    return names


def _argv(request: str) -> list[bytes]:
    return [made for arg in request.split() for made in _expand(arg)]


def _keys(request: str) -> set[str]:
    """The collections that a request is about."""
    return {re.split(r"[*:]", arg)[0] for arg in request.split()} & {*_FILLS}


class _Ticker:
    """Measures the longest time for which a thread holds the GIL."""

    def __init__(self) -> None:
        self._clock = time.pthread_getcpuclockid(threading.get_ident())
        self._last_s = self._worst_s = 0.0
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while True:
            time.sleep(_TICK_S)
            self._sample()

    def _sample(self) -> None:
        now_s = time.clock_gettime(self._clock)
        self._worst_s = max(self._worst_s, now_s - self._last_s)
        self._last_s = now_s

    def longest_ms(self, work: Callable[[], object]) -> float:
        self._last_s, self._worst_s = time.clock_gettime(self._clock), 0.0
        work()
        self._sample()
        return 1000 * self._worst_s


def _thread_time_ms(work: Callable[[], object]) -> float:
    began_s = time.thread_time()
    work()
    return 1000 * (time.thread_time() - began_s)


def _measure_read(store: KeyValueStore, ticker: _Ticker, argv: list[bytes]) -> tuple[float, float]:
    """How long the store is held, and then the interpreter, to make the reply."""
    results: list[tuple[object, int]] = []
    held_ms = _thread_time_ms(lambda: store.read_commands([argv], 0, results))  # type: ignore[arg-type]
    reply = results[0][0]
    return held_ms, ticker.longest_ms(lambda: [len(x) for x in encode_chunked(reply)])  # type: ignore[arg-type]


def _redis_ms(server: redis.Redis, argv: list[bytes]) -> float:
    """Return a command's duration in Redis, by Redis' own statistics."""
    server.config_resetstat()
    server.execute_command(*argv)  # type: ignore[no-untyped-call]
    stats = server.info("commandstats")
    name = argv[0].decode().lower()
    return max(float(v["usec"]) for k, v in stats.items() if k.startswith(f"cmdstat_{name}")) / 1000


def _measure_write(store: KeyValueStore, copied: Iterable[str], argv: list[bytes]) -> float:
    """How long the store is held."""
    write(store, b"DEL", b"d")
    for name in copied:
        write(store, b"COPY", name.encode() + b"0", name.encode(), b"REPLACE")
    data = encode_payload(0, argv)
    return _thread_time_ms(lambda: store.apply(store.applied_index + 1, data))


def _fill(store: KeyValueStore, server: redis.Redis | None, name: str) -> None:
    pipe = server.pipeline(transaction=False) if server else None
    for at, argv in enumerate(_FILLS[name]()):
        write(store, *argv)
        if pipe:
            pipe.execute_command(*argv)  # type: ignore[no-untyped-call]
            if not at % _STEP:
                pipe.execute()
    if pipe:
        pipe.execute()


def main() -> None:
    """Print a table of all commands, or of those that match one of the filters."""
    port, *filters = sys.argv[1:]
    server = redis.Redis(port=int(port)) if int(port) else None
    sys.setswitchinterval(_TICK_S)
    ticker = _Ticker()
    store = new_store()
    if server:
        server.flushall()

    def is_asked(request: str) -> bool:
        return not filters or any(arg in request for arg in filters)

    reads, writes = (
        [*filter(is_asked, re.split(r"; |\n", text.strip()))] for text in (READS, WRITES)
    )
    for name in sorted({name for request in (*reads, *writes) for name in _keys(request)}):
        _fill(store, server, name)
    gc.freeze()
    print("| milliseconds | Redis | store | interpreter |\n|---|--:|--:|--:|")
    for request in reads:
        argv = _argv(request)
        theirs = min(_redis_ms(server, argv) for _ in range(_REPEATS)) if server else 0
        ours = [_measure_read(store, ticker, argv) for _ in range(_REPEATS)]
        held, made = map(min, zip(*ours, strict=True))
        print(f"| {request} | {theirs:.1f} | {held:.1f} | {made:.1f} |", flush=True)
    for key in filter(store.keys.__contains__, map(str.encode, _COPIED)):
        write(store, b"RENAME", key, key + b"0")
        if server:
            server.rename(key, key + b"0")
    for request in writes:
        argv, copied = _argv(request), sorted(_keys(request) & {*_COPIED})
        theirs = 0.0
        if server:
            server.delete("d")
            for copy in copied:
                server.copy(copy + "0", copy, replace=True)
            theirs = _redis_ms(server, argv)
        ours_ms = min(_measure_write(store, copied, argv) for _ in range(_REPEATS))
        print(f"| {request} | {theirs:.1f} | {ours_ms:.1f} | |", flush=True)


if __name__ == "__main__":
    main()
