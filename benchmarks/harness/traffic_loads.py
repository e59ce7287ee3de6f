"""The loads of ``benchmarks/traffic.py``: what applications send, and how each run is verified.

A load is a context manager. Entering it prepares keys and connections, it yields the function that
is timed, and leaving it raises LoadError unless the work was done. Single commands are sent by
redis-benchmark, and the rest by ``exchange_load.py``. Both fail on an error reply.
"""

import math
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import redis

from benchmarks.harness.everyday_loads import USERS, count_request, random_key, random_text
from benchmarks.harness.exchange_load import (
    Requests,
    Steps,
    Subscriber,
    Worker,
    connect,
    run_exchanges,
)
from benchmarks.harness.systems import HOST, check_by_resp, fill_by_resp, run_redis_benchmark
from benchmarks.harness.workload import (
    KEY_DIGITS,
    KEY_PREFIX,
    VALUE_BYTES,
    LoadError,
    Sample,
    make_key,
)

RANDOM: Final = "__rand_int__"  # redis-benchmark replaces each one by a random number
KEYS: Final = 10_000
BLOCK_BYTES: Final = 2048
MESSAGE: Final = b"m" * 100
JOB: Final = b"j" * 200
SUBSCRIBERS: Final = 100
PRODUCERS: Final = 5
WORKERS: Final = 20
RATE_LIMITER: Final = """\
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return count"""
READER: Final = "return redis.call('GET', KEYS[1])"
CACHED_BYTES: Final = 100

Send = Callable[[], Sample]


class Load(NamedTuple):
    """One row of the table."""

    name: str  # for --only
    title: str
    run: Callable[[int, int], AbstractContextManager[Send]]  # takes the port and the requests
    requests_max: int = 1_000_000  # in one run
    causes_saves: bool = False  # it writes so much that nodes save their state soon after


def _call(port: int, *args: str | bytes) -> Any:
    with redis.Redis(host=HOST, port=port) as client:
        return client.execute_command(*args)


def _unique(prefix: str) -> str:
    """A name for one run, so that nothing of an earlier run counts."""
    return f"{prefix}:{random.randbytes(4).hex()}:"


def _require_count(what: str, found: int, expected: int) -> None:
    if found != expected:
        raise LoadError(f"{found} {what} instead of {expected}")


# ---- Single commands -----------------------------------------------------------------------------


@contextmanager
def _command(args: Sequence[str], port: int, requests: int) -> Iterator[Send]:
    """A command that leaves nothing to check but its replies."""
    yield partial(run_redis_benchmark, port, args, 50, requests, KEYS)


@contextmanager
def _get(options: Sequence[str], connections: int, port: int, requests: int) -> Iterator[Send]:
    fill_by_resp(port, KEYS)
    args = [*options, "GET", KEY_PREFIX + RANDOM]
    yield partial(run_redis_benchmark, port, args, connections, requests, KEYS)
    check_by_resp(port, KEYS, b"." * VALUE_BYTES, requests)


@contextmanager
def _set(port: int, requests: int) -> Iterator[Send]:
    value = random.randbytes(VALUE_BYTES // 2).hex()
    args = ["SET", KEY_PREFIX + RANDOM, value]
    yield partial(run_redis_benchmark, port, args, 50, requests, KEYS)
    check_by_resp(port, KEYS, value.encode(), requests)


@contextmanager
def _set_ex(
    value_bytes: int, keys: int, connections: int, port: int, requests: int
) -> Iterator[Send]:
    # SQLite does not write a page that stays the same, so each block of each value differs.
    text = random.randbytes((BLOCK_BYTES - KEY_DIGITS) // 2).hex()
    value = (text + RANDOM) * (value_bytes // BLOCK_BYTES)
    prefix = f"value{value_bytes}:"
    args = ["SET", prefix + RANDOM, value, "EX", "3600"]
    yield partial(run_redis_benchmark, port, args, connections, requests, keys)
    check_by_resp(port, keys, text.encode(), requests, prefix)


@contextmanager
def _read_by_script(port: int, requests: int) -> Iterator[Send]:
    _fill_cache(port)
    args = ["EVALSHA", _call(port, "SCRIPT LOAD", READER), "1", "cached" + RANDOM]
    yield partial(run_redis_benchmark, port, args, 1, requests, USERS)


# ---- Keys with a TTL -----------------------------------------------------------------------------


def _cache(key: bytes) -> Requests:
    return [[b"SET", key, random_text(CACHED_BYTES), b"EX", b"3600"]]


def _fill_cache(port: int) -> None:
    """Write the keys that the loads read, unless an earlier run has."""
    keys = [make_key(number, "cached") for number in range(USERS)]
    if _call(port, "EXISTS", *keys) < USERS:
        with redis.Redis(host=HOST, port=port) as client, client.pipeline(False) as pipeline:
            for key in keys:
                pipeline.execute_command(*_cache(key)[0])
            pipeline.execute()


# The commands of one request, by the name and the title of its load.
TTL_REQUESTS: Final[dict[tuple[str, str], Callable[[bytes], Requests]]] = {
    ("set", "SET EX"): _cache,
    ("setex", "SETEX"): lambda key: [[b"SETEX", key, b"3600", random_text(CACHED_BYTES)]],
    ("mix", "nine GETs for each SET EX"): (
        lambda key: _cache(key) if random.random() < 0.1 else [[b"GET", key]]
    ),
    ("multi", "MULTI, INCR, EXPIRE, EXEC"): lambda key: count_request(b"rate:" + key),
    ("touch", "GET, EXPIRE"): lambda key: [[b"GET", key], [b"EXPIRE", key, b"3600"]],
}


@contextmanager
def _with_ttl(
    request: Callable[[bytes], Requests], pipeline: int, port: int, requests: int
) -> Iterator[Send]:
    def exchange() -> Steps:
        replies = yield [each for _ in range(pipeline) for each in request(random_key("cached"))]
        if not all(replies):
            raise LoadError("a key is missing")

    def send() -> Sample:
        sample = run_exchanges(sockets, exchange, math.ceil(requests / pipeline))
        return sample._replace(rps=sample.rps * pipeline)

    _fill_cache(port)
    with ExitStack() as stack:
        sockets = connect(stack, port, 50)
        yield send


# ---- Counters ------------------------------------------------------------------------------------


@contextmanager
def _counters(port: int, total: int) -> Iterator[str]:
    """Yield the prefix of new counters, which must add up to ``total`` afterwards."""
    prefix = _unique("count")
    yield prefix
    keys = _call(port, "KEYS", f"{prefix}*")
    counts = _call(port, "MGET", *keys) if keys else []
    _require_count("increments", sum(map(int, counts)), total)
    _call(port, "DEL", *keys)


@contextmanager
def _rate_limit(connections: int, port: int, requests: int) -> Iterator[Send]:
    sha = _call(port, "SCRIPT LOAD", RATE_LIMITER)
    with _counters(port, requests) as prefix:
        args = ["EVALSHA", sha, "1", prefix + RANDOM, "600000"]
        yield partial(run_redis_benchmark, port, args, connections, requests, KEYS)


@contextmanager
def _watch(port: int, requests: int) -> Iterator[Send]:
    def increment() -> Steps:
        key, results = make_key(random.randrange(KEYS), prefix), None
        while not isinstance(results, list):  # EXEC is aborted if another client wrote the key
            yield [[b"WATCH", key]]
            (count,) = yield [[b"GET", key]]
            write = [b"SET", key, b"%d" % (int(count or 0) + 1)]
            *_, results = yield [[b"MULTI"], write, [b"EXEC"]]

    with _counters(port, requests) as prefix, ExitStack() as stack:
        yield partial(run_exchanges, connect(stack, port, 20), increment, requests)


# ---- Pub/sub and queues --------------------------------------------------------------------------


@contextmanager
def _publish(port: int, requests: int) -> Iterator[Send]:
    channel = _unique("news").encode()

    def publish() -> Steps:
        yield [[b"PUBLISH", channel, MESSAGE]]

    with ExitStack() as stack:
        subscribers = [Subscriber(s, channel, MESSAGE) for s in connect(stack, port, SUBSCRIBERS)]
        sockets = connect(stack, port, 20)
        yield partial(
            run_exchanges, sockets, publish, requests, subscribers, requests * SUBSCRIBERS
        )


@contextmanager
def _queue(
    port: int, requests: int, add: Sequence[bytes], take: Callable[[], Steps]
) -> Iterator[Send]:
    """Producers send ``add``, and workers must ``take`` as many jobs."""

    def produce() -> Steps:
        yield [add]

    with ExitStack() as stack:
        workers = [Worker(sock, take) for sock in connect(stack, port, WORKERS)]
        sockets = connect(stack, port, PRODUCERS)
        yield partial(run_exchanges, sockets, produce, requests, workers, requests)


@contextmanager
def _list_queue(port: int, requests: int) -> Iterator[Send]:
    key = _unique("jobs").encode()

    def take() -> Steps:
        (popped,) = yield [[b"BRPOP", key, b"0"]]
        if popped != [key, JOB]:
            raise LoadError(f"BRPOP returned {popped!r}")

    with _queue(port, requests, [b"LPUSH", key, JOB], take) as send:
        yield send
    _require_count("jobs left", _call(port, "LLEN", key), 0)


@contextmanager
def _stream_queue(port: int, requests: int) -> Iterator[Send]:
    key = _unique("events").encode()
    read = [*b"XREADGROUP GROUP workers worker COUNT 1 BLOCK 0 STREAMS".split(), key, b">"]

    def take() -> Steps:
        (streams,) = yield [read]
        ((_, ((entry_id, _),)),) = streams
        (acknowledged,) = yield [[b"XACK", key, b"workers", entry_id]]
        _require_count("acknowledged jobs", acknowledged, 1)

    _call(port, "XGROUP", "CREATE", key, "workers", "$", "MKSTREAM")
    with _queue(port, requests, [b"XADD", key, b"*", b"data", JOB], take) as send:
        yield send
    _require_count("entries", _call(port, "XLEN", key), requests)
    _call(port, "DEL", key)


LOADS: Final = (
    Load("set", "SET, 16 bytes", _set),
    Load("get", "GET, 16 bytes", partial(_get, [], 50)),
    *(
        Load(f"ttl-{name}{suffix}", title + remark, partial(_with_ttl, request, pipeline))
        for pipeline, suffix, remark in ((1, "", ""), (16, "-p16", ", 16 pipelined"))
        for (name, title), request in TTL_REQUESTS.items()
    ),
    Load("ping", "PING", partial(_command, ["PING"])),
    Load("connect", "a new connection for each GET", partial(_get, ["-k", "0"], 10), 10_000),
    Load("script-1c", "rate-limit script, 1 connection", partial(_rate_limit, 1)),
    Load("script-read-1c", "a script with one GET, 1 connection", _read_by_script),
    Load("script-50c", "rate-limit script", partial(_rate_limit, 50)),
    Load("watch", "WATCH, GET, transaction", _watch),
    Load(
        "publish-nobody",
        "PUBLISH to nobody",
        partial(_command, ["PUBLISH", "news", MESSAGE.decode()]),
    ),
    Load("publish-100", f"PUBLISH to {SUBSCRIBERS} subscribers", _publish),
    Load("queue-list", "job queue: LPUSH, BRPOP", _list_queue),
    Load("queue-stream", "job queue: XADD, XREADGROUP, XACK", _stream_queue),
    # These come last, or later loads would pay for saves of their values. The limits bound
    # Redis' append-only files, which are never rewritten here.
    Load("session", "session: SET EX, 2 KiB", partial(_set_ex, 2048, KEYS, 50), 20_000, True),
    Load("page", "cached page: SET EX, 64 KiB", partial(_set_ex, 65536, 500, 20), 1000, True),
)
