"""Random batches that are interrupted and resumed give the same results as an ordinary run.

Each seed generates a program of commands. It runs once without a session, and once in batches whose
attempts go to random nodes. An abandoned attempt arrives before its retry, at the same time, later,
or never.
"""

import random
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest

from kvstore.protocol.resp import ReplyParser, encode_request
from kvstore.testing import Cluster
from tests.kvstore.node.execution.test_resume import INCR_SCRIPT, Batch, Wire
from tests.support.processes.cluster import STEADY_TIMERS

pytestmark = pytest.mark.cluster

SEEDS = range(6)
PARTS = 25  # groups of commands in each random program
ABANDONED_MAX = 3  # the most abandoned attempts for one batch

Command = list[str]


def commands(text: str) -> list[Command]:
    return [line.split() for line in text.split(";")]


LIBRARY = """#!lua name=model
redis.register_function('add', function(keys) return redis.call('INCR', keys[1]) end)"""
SETUP = [
    *commands("FLUSHALL; SET w 0; SET n 0; RPUSH q 1 2 3 4; ZADD z 1 a 2 b; HSET h f 1"),
    *commands("XGROUP CREATE s g 0 MKSTREAM; XADD s 1-* f 1; XADD s 1-* f 2"),
    ["FUNCTION", "LOAD", "REPLACE", LIBRARY],
]
WRITES = commands(
    "INCR n; INCR n; INCR w; APPEND a x; GETDEL a; SET a y GET; DEL n; RPUSH q x; LPOP q; "
    "HINCRBY h f 1; ZINCRBY z 1.5 a; XADD s 1-* f v; XREADGROUP GROUP g c COUNT 1 STREAMS s >; "
    "MOVE a 1; SORT q ALPHA STORE sorted"
)
READS = commands(
    "GET n; GET n; GET a; MGET n w; LRANGE q 0 -1; HGETALL h; ZSCORE z a; DBSIZE; XLEN s; "
    "EXISTS a; SORT q ALPHA; XREAD COUNT 9 STREAMS s 0"
)
SCRIPTS = commands(
    "EVAL return(redis.call('INCR',KEYS[1])) 1 n; EVAL return(redis.call('GET',KEYS[1])) 1 n; "
    "EVAL return(redis.call('LPOP','q')) 0; EVAL_RO return(redis.call('GET',KEYS[1])) 1 n; "
    "EVAL redis.call('INCR','n')error('late') 0; FCALL add 1 n; FCALL missing 0; "
    f"EVALSHA {'0' * 40} 0"
)
ERRORS = commands("LPUSH w x; HGET w f; NONSENSE; GET; SET a b EX never; INCRBY n x")
LOCAL = commands("PING; ECHO x; SELECT 1; SELECT 0; SELECT 0")
ANY = [*WRITES, *WRITES, *READS, *SCRIPTS, *ERRORS, *LOCAL]
POPS = commands("BLPOP q 0.01; BRPOP none q 0.01; BZPOPMIN z 0.01; BLMOVE q done LEFT RIGHT 0.01")
(GROUP_READ,) = commands("XREADGROUP GROUP g c COUNT 1 BLOCK 10 STREAMS s >")
# The server keeps no replies to these commands for retries, so each must end its batch.
UNKEPT = commands("XREAD BLOCK 10 STREAMS s 0; XREADGROUP GROUP missing c BLOCK 10 STREAMS s >")
MULTI, EXEC, DISCARD, WATCH, UNWATCH = commands("MULTI; EXEC; DISCARD; WATCH w; UNWATCH")
CONTENTS = commands(
    "DBSIZE; MGET n w a k0 k1 k2; LRANGE q 0 -1; LRANGE done 0 -1; LRANGE sorted 0 -1; HGETALL h; "
    "ZRANGE z 0 -1 WITHSCORES; XRANGE s - +; XPENDING s g"
)


def draw_batches(rng: random.Random) -> list[list[Command]]:
    """Return a random program, split into batches. A batch may end inside a transaction."""
    batches: list[list[Command]] = [[]]

    def add(*part: Command, ends_batch: bool = False) -> None:
        for command in part:
            if rng.random() < 0.1:
                batches.append([])
            batches[-1].append(command)
        if ends_batch:
            batches.append([])

    for _ in range(PARTS):
        match rng.choice(("any",) * 4 + ("multi", "multi", "watch", "pop", "stream", "sets")):
            case "any":
                add(*rng.choices(ANY, k=rng.randint(1, 4)))
            case "multi":
                queued = rng.choices(rng.choice((ANY, READS, WRITES)), k=rng.randint(0, 3))
                add(MULTI, *queued, rng.choice((EXEC, EXEC, EXEC, DISCARD)))
            # A WATCH that is retried makes the next EXEC fail, so WATCH ends its batch.
            case "watch":
                add(["SELECT", "0"], WATCH, ends_batch=True)
                add(*rng.choices([["INCR", "w"], ["GET", "w"], UNWATCH], k=rng.randint(0, 1)))
                add(MULTI, *rng.choices(WRITES + READS + SCRIPTS, k=rng.randint(1, 2)), EXEC)
            case "pop":
                add(rng.choice(POPS + UNKEPT), ends_batch=True)
            case "stream":  # The consumer group exists only in database 0.
                add(["SELECT", "0"], GROUP_READ)
            case _:  # A batch of only SETs takes the server's fast path.
                sets = [["SET", f"k{n}", str(rng.random())] for n in range(rng.randint(1, 3))]
                batches += [sets, []]
    return [batch for batch in batches if batch]


class PlainWire(Wire):
    """A raw connection without a session."""

    def __init__(self, port: int) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port), timeout=30)
        self._parser, self._replies = ReplyParser(), []


class ResumingClient:
    """A client that abandons its connection at random, and follows the protocol of ONCE."""

    def __init__(
        self, rng: random.Random, ports: Sequence[int], hello: Command, *, pauses: bool
    ) -> None:
        self._rng, self._ports, self._hello, self._pauses = rng, ports, hello, pauses
        self._session, self._number = rng.randrange(1, 2**62), 0
        self.history: list[str] = []  # for the report of a failure
        # The connection's state after the last request that was answered.
        self._select = ["SELECT", "0"]
        self._watch_token: str | None = None
        self._queued: list[Command] = []  # the commands of the open transaction, including MULTI
        # Connections of abandoned attempts, with the bytes that have yet to arrive.
        self._abandoned: list[tuple[Wire, bytes]] = []
        self._wire = self._connect()

    def _connect(self) -> Wire:
        self._port = self._rng.choice(self._ports)
        wire = Wire(self._port, self._hello)
        if self._watch_token is not None and wire.ask(WATCH) != [self._watch_token]:
            wire.ask("ONCE FAILWATCH")
        wire.ask(self._select)
        if self._queued:
            wire.send(f"ONCE BATCH 1 1 {len(self._queued)}", *self._queued)
            wire.read(len(self._queued))
        return wire

    def run(self, batch: Sequence[Command]) -> list[Any]:
        """Run a batch and return its replies. Acknowledge the element of a blocking pop."""
        replies = self._run_attempts(batch)
        while batch[-1] in POPS and replies[-1] is not None and str(replies[-1])[0] != "-":
            if self._run_attempts([["ONCE", "ACK", str(self._session), str(self._number)]]) == [1]:
                break
            replies[-1:] = self._run_attempts(batch[-1:])
        if self._rng.random() < 0.5:
            self._deliver_late_attempts()
        return replies

    def _run_attempts(self, batch: Sequence[Command]) -> list[Any]:
        rng, replies = self._rng, []
        self._number = max(self._number + 1, self._wire.lowest_batch)
        for attempt in range(100):
            rest = batch[len(replies) :]
            numbers = [attempt, len(replies)] if attempt else []
            header = ["ONCE", "RESUME" if attempt else "BATCH", self._session, self._number]
            argvs = [[*header, *numbers, len(rest)], *rest]
            data = b"".join(encode_request([str(arg).encode() for arg in argv]) for argv in argvs)
            fate = rng.choice(("answered", "answered", "before", "during", "after"))
            fate = fate if attempt < ABANDONED_MAX else "answered"
            count = len(rest) if fate == "answered" else rng.randrange(len(rest))
            self.history.append(f"{fate} at {self._port}, {count} read: {argvs}")
            if self._pauses and rng.random() < 0.3:
                ask(self._port, f"CLIENT PAUSE 20 {rng.choice(('WRITE', 'ALL'))}")
            sent = rng.choice((0, rng.randrange(len(data)))) if fate == "after" else len(data)
            self._wire.sock.sendall(data[:sent])
            if fate != "after" and (not attempt or self._wire.read(1) == ["OK"]):
                found = self._wire.read(len(rest) if fate == "before" else count)[:count]
                found = found[: found.index("-RESUME")] if "-RESUME" in found else found
                replies += map(self._follow, rest, found)
            if len(replies) == len(batch):
                return replies
            if rng.random() < 0.3:
                self._wire.sock.close()
            else:
                self._abandoned.append((self._wire, data[sent:]))
            self._wire = self._connect()
        raise AssertionError("\n".join(["no attempt succeeds", *self.history[-103:-95]]))

    def _follow(self, command: Command, reply: Any) -> Any:
        """Update the connection's state, and return the reply as a client without a session sees
        it.
        """
        if command in (EXEC, DISCARD):
            if isinstance(reply, list):
                selects = [each for each in self._queued if each[0] == "SELECT"]
                self._select = [self._select, *selects][-1]
            self._queued, self._watch_token = [], None
        elif self._queued or command == MULTI:
            self._queued.append(command)
        elif command[0] == "SELECT":
            self._select = command
        elif command == UNWATCH:
            self._watch_token = None
        elif command == WATCH:
            self._watch_token, reply = reply, reply.split()[0]
        return reply

    def _deliver_late_attempts(self) -> None:
        """Let all abandoned attempts arrive, and wait until their nodes are done with them."""
        while self._abandoned:
            wire, rest = self._abandoned.pop()
            with wire.sock, suppress(ConnectionError):
                wire.sock.sendall(rest + encode_request([b"QUIT"]))
                while wire.sock.recv(65536):
                    pass

    def close(self) -> None:
        self._deliver_late_attempts()
        self._wire.sock.close()


def ask(port: int, *lines: str | Command) -> list[Any]:
    wire = PlainWire(port)
    with wire.sock:
        return wire.ask(*lines)


@contextmanager
def full_memory(ports: Sequence[int]) -> Iterator[None]:
    for port in ports:
        assert ask(port, "CONFIG SET maxmemory 1") == ["OK"]
    try:
        yield
    finally:
        for port in ports:
            ask(port, "CONFIG SET maxmemory 0")


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    # An election would disturb the reference run, which has no retries.
    with Cluster(3, args=[f"--replication={request.param}", *STEADY_TIMERS]) as running:
        yield running


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("cluster", "condition"),
    [("quorum", "normal"), ("quorum", "full memory"), ("quorum", "pauses"), ("async", "normal")],
    indirect=["cluster"],
    scope="module",
)
def test_randomly_interrupted_and_retried_batches_match_an_uninterrupted_run(
    cluster: Cluster, condition: str, seed: int
):
    rng = random.Random(f"{condition}/{seed}")
    batches, hello = draw_batches(rng), ["HELLO", rng.choice("23")]
    program = [command for batch in batches for command in batch]
    ports, primary = [node.port for node in cluster.nodes], cluster.primary().port

    @contextmanager
    def fresh_data() -> Iterator[list[Any]]:
        """Reset the data, and yield a list that gets the final data when the context ends."""
        contents: list[Any] = []
        ask(primary, *SETUP)
        with full_memory(ports) if condition == "full memory" else ExitStack():
            yield contents
        contents += ask(primary, *CONTENTS, "SELECT 1", *CONTENTS)

    with fresh_data() as expected_data:
        expected = iter(ask(primary, hello, *program)[1:])
    with fresh_data() as data, ExitStack() as stack:
        client = ResumingClient(rng, ports, hello, pauses=condition == "pauses")
        stack.callback(client.close)
        for batch in batches:
            wanted = [next(expected) for _ in batch]
            assert client.run(batch) == wanted, "\n".join(client.history[-6:])

    assert data == expected_data


@pytest.mark.parametrize("cluster", ["quorum"], indirect=True)
def test_retried_blocking_xread_fails_instead_of_blocking_again(cluster: Cluster):
    first, second = (Wire(node.port) for node in cluster.nodes[:2])
    with first.sock, second.sock:
        Batch(first, "FLUSHALL", "XADD s 1-1 f v").run(first)
        batch = Batch(first, "XREAD BLOCK 0 STREAMS s 0", "DEL s")
        assert batch.run(first) == [[["s", [["1-1", ["f", "v"]]]]], 1]

        assert batch.resume(second) == ["-REPLYLOST", 1]


@pytest.mark.parametrize("cluster", ["quorum"], indirect=True)
def test_script_runs_only_once_if_its_request_arrives_twice(cluster: Cluster):
    """Both copies queue behind a slow script, so that they run in the same batch."""
    slow, first, second = (Wire(cluster.primary().port) for _ in range(3))
    with slow.sock, first.sock, second.sock:
        Batch(first, "FLUSHALL").run(first)
        batch = Batch(first, INCR_SCRIPT)
        Batch(slow, ["EVAL", "for i = 1, 2e7 do end", "0"]).send(slow)
        batch.send(first)
        batch.send(second)

        assert {*first.read(1), *second.read(1)} == {1, "-RESUME"}
        assert ask(cluster.primary().port, "GET n") == ["1"]
