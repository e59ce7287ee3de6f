"""Client-side caching: no client keeps a stale value, at any node, through a failover."""

import select
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from random import Random
from typing import Final

import pytest

from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import ReplyParser, encode_request
from tests.support.processes.cluster import STEADY_TIMERS, Cluster, RespConnection

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

KEYS: Final = [b"k%d" % number for number in range(8)]
ROUNDS: Final = 4
WRITES: Final = 100  # The number of writes per writer and round.
PADDING: Final = b"." * 100_000  # Makes some replies so long that they are sent in chunks.


class PushParser(ReplyParser):
    """A reply parser that returns RESP3 push messages as ordinary lists."""

    def _close_aggregate(self, replies: list[Reply]) -> None:
        if self._open[-1].kind == ord(">"):
            self._open[-1].kind = ord("*")
        super()._close_aggregate(replies)


class CachingReader:
    """A client that caches every value it reads until the value is invalidated."""

    def __init__(self, connection: RespConnection, random: Random) -> None:
        self.cache: dict[bytes, Reply] = {}
        self._sock = connection.sock
        self._parser = PushParser()
        self._random = random
        # One callback for each outstanding reply, in order.
        self._awaited: deque[Callable[[Reply], None]] = deque()
        self.invalidations = 0
        self.ask("HELLO 3", "CLIENT TRACKING ON")

    def ask(self, *lines: str) -> None:
        """Send requests whose replies do not matter, unless they are errors."""
        self._awaited += [self._skip] * len(lines)
        self._sock.sendall(b"".join(encode_request(line.encode().split()) for line in lines))
        self._take_replies()

    def get(self, key: bytes) -> None:
        """Read a key into the cache."""
        self._sock.sendall(self._get([key]))
        self._take_replies()

    def read_for_a_while(self, is_over: Callable[[], bool]) -> None:
        """Send random pipelines of reads, transactions, scripts and writes until ``is_over()``."""
        while not is_over():
            requests = b""
            for _ in range(self._random.randint(1, 8)):
                keys = self._random.sample(KEYS, self._random.randint(1, 3))
                requests += self._random.choice(
                    [self._get, self._get, self._get_many, self._transact, self._run, self._write]
                )(keys)
            self._sock.sendall(requests)
            self._take_replies()

    def _take_replies(self) -> None:
        while self._awaited:
            self._take()

    def catch_up(self) -> CachingReader:
        """Process the messages that have already arrived, without blocking."""
        while select.select([self._sock], [], [], 0)[0]:
            self._take()
        return self

    def _take(self) -> None:
        data = self._sock.recv(1 << 20)
        assert data, "its node has ended the connection"
        self._parser.feed(data)
        for reply in self._parser.take():
            if isinstance(reply, list) and reply[:1] == [b"invalidate"]:
                self.invalidations += 1
                for key in reply[1] or [*self.cache]:
                    self.cache.pop(key, None)
            else:
                self._awaited.popleft()(reply)

    def _skip(self, reply: Reply) -> None:
        assert not isinstance(reply, Exception), reply

    def _keep(self, keys: Sequence[bytes], values: Reply) -> None:
        assert isinstance(values, list), values
        self.cache.update(zip(keys, values[-len(keys) :], strict=True))

    def _get(self, keys: Sequence[bytes]) -> bytes:
        self._awaited += [partial(self.cache.__setitem__, key) for key in keys]
        return b"".join(encode_request([b"GET", key]) for key in keys)

    def _get_many(self, keys: Sequence[bytes]) -> bytes:
        self._awaited.append(partial(self._keep, keys))
        return encode_request([b"MGET", *keys])

    def _transact(self, keys: Sequence[bytes]) -> bytes:
        """Read the keys in a transaction whose INCR makes the reads go through the Raft log."""
        self._awaited += [self._skip] * (len(keys) + 2)
        self._awaited.append(partial(self._keep, keys))
        requests = [[b"MULTI"], [b"INCR", b"n"], *([b"GET", key] for key in keys), [b"EXEC"]]
        return b"".join(map(encode_request, requests))

    def _run(self, keys: Sequence[bytes]) -> bytes:
        self._awaited.append(partial(self._keep, keys))
        script = b"return redis.call('MGET', unpack(KEYS))"
        return encode_request([b"EVAL", script, b"%d" % len(keys), *keys])

    def _write(self, keys: Sequence[bytes]) -> bytes:
        self._awaited.append(self._skip)
        return encode_request([b"SET", keys[0], b"mine %d" % self._random.randrange(10**9)])


def write_at(connection: RespConnection, random: Random) -> None:
    for _ in range(WRITES):
        key, value = random.choice(KEYS), b"%d" % random.randrange(10**9)
        request: list[str | bytes] = random.choice(
            [
                ["SET", key, value],
                ["SET", key, value + PADDING * (key == KEYS[0])],
                ["MSET", key, value, random.choice(KEYS), value],
                ["SET", key, value, "PX", "5"],
                ["DEL", key],
                ["EVAL", "return redis.call('SET', KEYS[1], ARGV[1])", "1", key, value],
            ]
        )
        assert not isinstance(reply := connection.ask(*request), Exception), reply


class Readers:
    """The caching readers of all nodes that stay alive."""

    def __init__(self, readers: Sequence[CachingReader], asked: RespConnection) -> None:
        self.all = readers
        self._asked = asked  # Used to read the current values.

    def read_while(self, writes: Sequence[Future[None]], threads: ThreadPoolExecutor) -> None:
        """Keep all readers reading until the writes have finished."""
        reads = [
            threads.submit(reader.read_for_a_while, lambda: all(write.done() for write in writes))
            for reader in self.all
        ]
        for each in (*writes, *reads):
            each.result()

    def old_values(self) -> list[tuple[bytes, Reply]]:
        """Return the cached (key, value) pairs that differ from the store's current values."""
        for reader in self.all:
            reader.catch_up()
        values = self._asked.ask("MGET", *KEYS)
        assert isinstance(values, list)
        present = dict(zip(KEYS, values, strict=True))
        return [
            (key, value)
            for reader in self.all
            for key, value in reader.cache.items()
            if present[key] != value
        ]


def test_client_side_caches_keep_no_stale_value_across_a_failover() -> None:
    random = Random(2511)
    with Cluster(*STEADY_TIMERS) as cluster, ExitStack() as stack, ThreadPoolExecutor(8) as threads:
        first = cluster.primary()
        nodes = cluster.others(first)
        writers = [stack.enter_context(cluster.resp(node)) for node in nodes]
        connections = [stack.enter_context(cluster.resp(node)) for node in 2 * nodes]
        readers = Readers(
            [CachingReader(c, Random(random.random())) for c in connections], writers[0]
        )
        for number in range(ROUNDS):
            writes = [threads.submit(write_at, w, Random(random.random())) for w in writers]
            if number == 2:
                threads.submit(cluster.kill, first)
            readers.read_while(writes, threads)

            cluster.eventually(lambda: not readers.old_values(), "nobody keeps an old value")
        assert all(reader.invalidations > ROUNDS for reader in readers.all)


def test_noloop_option_hides_a_clients_own_writes_at_a_secondary(trio: Cluster) -> None:
    primary = trio.primary()
    with trio.resp(primary) as writer, trio.resp(trio.others(primary)[0]) as connection:
        reader = CachingReader(connection, Random(1))
        reader.ask("CLIENT TRACKING ON NOLOOP")
        reader.get(b"mine")
        reader.ask("SET mine 1", "MULTI", "INCR mine", "EXEC", "PING")
        assert not reader.invalidations

        assert writer.ask("SET", "mine", "3") == "OK"
        trio.eventually(lambda: reader.catch_up().invalidations, "it hears of that")


def test_noloop_option_hides_only_a_clients_own_scripts(trio: Cluster) -> None:
    """Scripts that arrive together normally share a log entry."""
    primary, increment = trio.primary(), "return(redis.call('INCR',KEYS[1]))"
    library = f"#!lua name=noloop\nredis.register_function('up', function(KEYS) {increment} end)"
    own = f"EVAL {increment} 1 mine"
    for node_id in (primary, trio.others(primary)[0]):
        with trio.resp(node_id) as writer, trio.resp(node_id) as connection:
            assert writer.ask("FUNCTION", "LOAD", "REPLACE", library) == b"noloop"
            reader = CachingReader(connection, Random(1))
            reader.ask("CLIENT TRACKING ON NOLOOP")
            reader.get(b"mine")
            reader.ask(own, "INCR mine", "FCALL up 1 mine", "MULTI", own, "EXEC", "PING")
            assert not reader.catch_up().invalidations

            with ThreadPoolExecutor(1) as pool:
                for _ in range(50):
                    reader.get(b"mine")
                    reader.get(b"theirs")
                    other = pool.submit(writer.ask, "EVAL", increment, "1", "theirs")
                    reader.ask(own, "EVAL return 0")
                    other.result()
                    reader.ask("PING")  # All invalidations that are due come with its reply.
                    assert {b"mine", b"theirs"} & {*reader.catch_up().cache} == {b"mine"}


def test_noloop_client_hears_of_an_expired_key_that_its_script_has_met(trio: Cluster) -> None:
    """The script's read deletes the key, in the script's own log entry."""
    with trio.resp(trio.primary()) as connection:
        reader = CachingReader(connection, Random(1))
        reader.ask("CLIENT TRACKING ON NOLOOP", "SET brief 1 PX 100")
        reader.get(b"brief")

        def is_forgotten() -> bool:
            reader.ask("EVAL return(redis.call('get','brief')) 0")
            return b"brief" not in reader.cache

        trio.eventually(is_forgotten, "the key is invalidated")


def test_node_without_a_majority_invalidates_all_client_side_caches(trio: Cluster) -> None:
    """The other nodes may have a new primary whose writes this node would never hear of."""
    alone = trio.secondaries()[0]
    with trio.resp(alone) as connection:
        reader = CachingReader(connection, Random(1))
        reader.get(b"a")
        assert reader.cache

        trio.leave_alone(alone)

        trio.eventually(lambda: not reader.catch_up().cache, "it has dropped everything")
        reader.ask("PING")
