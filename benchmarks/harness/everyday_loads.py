"""A session, a rate limit and a lock, as applications do them with Redis and with etcd.

Each is an exchange of ``exchange_load.py``, with random keys. It raises LoadError if a reply shows
that its work was not done.

etcd has a lease in place of a TTL. Each user's lease is granted before the runs and never renewed,
which favours etcd. One lease for all would be unfair: a put slows down with the keys of its lease.
"""

import hashlib
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from benchmarks.harness.exchange_load import (
    Codec,
    Exchange,
    RespCodec,
    Steps,
    connect,
    run_exchanges,
)
from benchmarks.harness.grpc_codec import GrpcCodec, encode_message
from benchmarks.harness.workload import (
    KEY_DIGITS,
    VALUE_BYTES,
    LoadError,
    Sample,
    Workload,
    make_key,
)

USERS: Final = 10_000  # each has a session, a counter and a lock
SESSION_BYTES: Final = 256
FILL_USERS: Final = 100  # in each round trip
LEASE_S: Final = 3600
UNLOCK: Final = (
    b"if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
)
UNLOCK_SHA: Final = hashlib.sha1(UNLOCK, usedforsecurity=False).hexdigest().encode()
# This has no timeout, so any reply says that a replica has the writes.
WAIT: Final = (b"WAIT", b"1", b"0")

Request = Sequence[bytes]


def random_key(prefix: str) -> bytes:
    return make_key(random.randrange(USERS), prefix)


def random_text(size: int) -> bytes:
    return random.randbytes(size // 2).hex().encode()


def count_request(key: bytes) -> list[Request]:
    """The commands with which a rate limit counts one request."""
    return [[b"MULTI"], [b"INCR", key], [b"EXPIRE", key, b"60"], [b"EXEC"]]


def _require(is_done: object, what: str) -> None:
    if not is_done:
        raise LoadError(f"the reply shows that {what}")


class Application(ABC):
    """What the application sends, in the protocol of one system."""

    codec: type[Codec]

    @abstractmethod
    def prepare(self, port: int) -> None:
        """Give each user a session, and set up what the requests need."""

    @abstractmethod
    def visit(self) -> Steps:
        """Read a session, and then write it with a new TTL."""

    @abstractmethod
    def limit_rate(self, pipeline: int) -> Steps:
        """Count this many requests in counters that expire, and learn each count."""

    @abstractmethod
    def lock(self) -> Steps:
        """Take a free lock that expires, and then release it if it still has our token."""

    @abstractmethod
    def set(self, keys: int) -> Steps:
        """Overwrite a key that has no TTL."""

    def _send_for_each_session(self, port: int, request: Callable[[bytes], Request]) -> None:
        def send_all() -> Steps:
            for first in range(0, USERS, FILL_USERS):
                users = range(first, first + FILL_USERS)
                yield [request(make_key(user, "session")) for user in users]

        with ExitStack() as stack:
            run_exchanges(connect(stack, port, 1, self.codec), send_all, 1, codec=self.codec)

    def measure(self, port: int, workload: Workload, keys: int, seconds: float) -> Sample:
        exchanges: dict[str, Exchange] = {
            "session": self.visit,
            "rate limit": partial(self.limit_rate, workload.pipeline),
            "lock": self.lock,
            "SET": partial(self.set, keys),
        }
        with ExitStack() as stack:
            sockets = connect(stack, port, workload.connections, self.codec)
            run = run_exchanges(sockets, exchanges[workload.op], seconds=seconds, codec=self.codec)
        return run._replace(rps=run.rps * workload.pipeline)


class RedisApplication(Application):
    """An application of KV Store or Redis. It sends ``after_writes`` in each round trip that writes."""

    codec: type[Codec] = RespCodec

    def __init__(self, *after_writes: Request) -> None:
        self._after_writes = after_writes

    def prepare(self, port: int) -> None:
        def load_script() -> Steps:
            yield [[b"SCRIPT", b"LOAD", UNLOCK]]

        self._send_for_each_session(port, self._save_session)
        with ExitStack() as stack:
            run_exchanges(connect(stack, port, 1), load_script, 1)

    def _save_session(self, key: bytes) -> Request:
        return [b"SET", key, random_text(SESSION_BYTES), b"EX", b"3600"]

    def visit(self) -> Steps:
        key = random_key("session")
        (session,) = yield [[b"GET", key]]
        _require(session, "a session is missing")
        yield [self._save_session(key), *self._after_writes]

    def limit_rate(self, pipeline: int) -> Steps:
        requests = [each for _ in range(pipeline) for each in count_request(random_key("rate"))]
        replies = yield [*requests, *self._after_writes]
        for count, has_ttl in replies[3::4]:
            _require(isinstance(count, int) and has_ttl == 1, "a request was not counted")

    def lock(self) -> Steps:
        token, is_taken = random_text(VALUE_BYTES), None
        while not is_taken:
            key = random_key("lock")
            is_taken, *_ = yield [[b"SET", key, token, b"NX", b"PX", b"30000"], *self._after_writes]
        is_released, *_ = yield [[b"EVALSHA", UNLOCK_SHA, b"1", key, token], *self._after_writes]
        _require(is_released, "a lock was lost")

    def set(self, keys: int) -> Steps:
        key = make_key(random.randrange(keys))
        yield [[b"SET", key, random_text(VALUE_BYTES)], *self._after_writes]


def _lease_of(key: bytes) -> int:
    """The ID of the lease of the key's user. etcd takes 0 for none."""
    return int(key[-KEY_DIGITS:]) + 1


class EtcdApplication(Application):
    """An application of etcd. The numbers of the fields are those of etcd's rpc.proto."""

    codec: type[Codec] = GrpcCodec

    def prepare(self, port: int) -> None:
        def grant_lease(key: bytes) -> Request:
            return [
                b"/etcdserverpb.Lease/LeaseGrant",
                encode_message({1: LEASE_S, 2: _lease_of(key)}),
            ]

        self._send_for_each_session(port, grant_lease)
        self._send_for_each_session(port, self._save_session)

    @staticmethod
    def _call(method: bytes, fields: dict[int, Any]) -> Request:
        return [b"/etcdserverpb.KV/" + method, encode_message(fields)]

    def _save_session(self, key: bytes) -> Request:
        return self._call(b"Put", {1: key, 2: random_text(SESSION_BYTES), 3: _lease_of(key)})

    def visit(self) -> Steps:
        key = random_key("session")
        (reply,) = yield [self._call(b"Range", {1: key})]
        _require(2 in reply, "a session is missing")  # kvs
        yield [self._save_session(key)]

    def limit_rate(self, pipeline: int) -> Steps:
        # etcd can't increment, but a key's version counts its writes, and prev_kv (4) returns it.
        keys = (random_key("rate") for _ in range(pipeline))
        yield [self._call(b"Put", {1: key, 3: _lease_of(key), 4: True}) for key in keys]

    def lock(self) -> Steps:
        token, reply = random_text(VALUE_BYTES), dict[int, object]()
        while not reply.get(2):  # succeeded
            key = random_key("lock")
            is_free, put = {2: 1, 3: key, 5: 0}, {2: {1: key, 2: token, 3: _lease_of(key)}}
            (reply,) = yield [self._call(b"Txn", {1: is_free, 2: put})]
        is_ours, delete = {2: 3, 3: key, 7: token}, {3: {1: key}}
        (reply,) = yield [self._call(b"Txn", {1: is_ours, 2: delete})]
        _require(reply.get(2), "a lock was lost")

    def set(self, keys: int) -> Steps:
        key = make_key(random.randrange(keys))
        yield [self._call(b"Put", {1: key, 2: random_text(VALUE_BYTES)})]
