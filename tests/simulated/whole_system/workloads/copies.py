"""Clients that use ``ONCE`` and ``SESSION`` directly, and resend copies of their earlier requests.

A copy simulates a request that a hung node or a gateway has delayed, and it must have no effect.
Real faults produce such a request only in a narrow race, but these clients send one all the time.
"""

import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count

from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.cluster import Node
from tests.simulated.whole_system.connections import Connection, Error, encode, require
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.workloads.base import Workload

# How often ``_copy`` runs per round. It takes many tries until a copy shares a log entry with a new
# batch.
COPY_COUNT = 16
TURN_COUNT = 8  # The number of writes in one ``SESSION``.
_INCREMENT = "return redis.call('INCR', KEYS[1])"


class _BatchSession:
    """The client's side of a ``ONCE`` session: see ``kvstore/node/client_state/batch_session.py``."""

    def __init__(self, session_id: int) -> None:
        self.id, self.batch, self.hello_ns = session_id, 0, 0

    def pack(self, *commands: Sequence) -> bytes:
        """Encode the commands as the session's next batch."""
        self.batch = max(self.batch + 1, self.hello_ns)
        header = "ONCE", "BATCH", self.id, self.batch, len(commands)
        return b"".join(map(encode, (header, *commands)))

    def call(self, connection: Connection, *args: object):
        connection.sock.sendall(self.pack(args))
        return require(connection.read())


class Copies(Workload):
    chance = 0.3

    @classmethod
    def fits(cls, setup: Setup) -> bool:
        return not setup.has("--secondaries")

    def start(self) -> None:
        self._numbers = count(1)
        self._batches = [_BatchSession(self.rng.getrandbits(60)) for _ in range(3)]
        self._sent_batches: list[tuple[_BatchSession, bytes]] = []
        self._values: dict[str, int] = {}  # The last acknowledged value of each key.
        self._sent_writes: list[tuple[tuple, object]] = []
        # For each connection: the ``Client`` that decides which errors are allowed, and when it was
        # opened.
        self._openers: dict[Connection, tuple[Client, float]] = {}
        for take_turns in self._send_batches, self._send_in_a_session:
            self.spawn(partial(self._run, take_turns), [Route.NODE])

    def _run(self, take_turns, client: Client) -> None:
        while self.is_running:
            nodes = self.site.cluster.data_nodes
            # Sometimes use only one node, where a request and its copy can share a log entry.
            nodes = self.rng.choice((nodes, [self.rng.choice(nodes)]))
            with suppress(OSError), ExitStack() as stack:
                take_turns(partial(self._connect, client, nodes, stack))
            self.think()

    def _connect(self, client: Client, nodes: list[Node], stack: ExitStack) -> Connection:
        node = self.rng.choice(nodes)
        opened_s, connection = history.now_s, stack.enter_context(node.connect(client.timeout_s))
        self._openers[connection] = client.at_node(node), opened_s
        return connection

    def _pick_recent(self, requests: Sequence):
        return self.rng.choice(requests[-self.rng.choice((1, 4, len(requests))) :])

    # ---- ONCE ----

    def _begin_session_mode(self, connection: Connection) -> Connection:
        hello_ns = require(connection.call("ONCE", "HELLO"))
        for session in self._batches:
            session.hello_ns = hello_ns
        return connection

    def _send_batches(self, connect) -> None:
        def connect_for_batches() -> Connection:
            return self._begin_session_mode(connect())

        first, second = connect_for_batches(), connect_for_batches()
        # Resume one batch before the first fault, while any error still fails the run.
        if not self._sent_batches:
            self._resume(first, second)
        turns = *[self._copy] * COPY_COUNT, self._resume, self._race, self._fence, self._pop
        for turn in self.rng.sample(turns, len(turns)):
            if turn(first, second):
                first, second = connect_for_batches(), connect_for_batches()
            if turn != self._copy and not self.think():
                return

    # Each of the next scenarios returns whether it may have closed a connection.

    def _copy(self, first: Connection, second: Connection) -> bool:
        """Send a new batch, and at the same moment a copy of it or of an earlier one."""
        session, number = self.rng.choice(self._batches), next(self._numbers)
        key, is_set = f"{self.name}:{session.id}", self.rng.random() < 0.6
        args = ("SET", key, number) if is_set else ("RPUSH", self.name, number)
        self._sent_batches.append((session, session.pack(args)))
        copied_session, copy = self._pick_recent(self._sent_batches)
        first.sock.sendall(self._sent_batches[-1][1])
        second.sock.sendall(copy)
        if first.read() == "OK":
            self._values[key] = number
        is_refused = isinstance(second.read(), Error)
        self._check_value(first, f"{self.name}:{copied_session.id}")
        return is_refused

    def _check_value(self, connection: Connection, key: str) -> None:
        if (value := int(require(connection.call("GET", key)) or 0)) < self._values.get(key, 0):
            history.fail("at most once", f"a copy has set {self._values[key]} back to {value}")

    def _pack_twice(self, session: _BatchSession, commands: Sequence) -> tuple[bytes, bytes]:
        """Encode a new batch, and the ``ONCE RESUME`` that retries it."""
        batch = session.pack(*commands)
        header = "ONCE", "RESUME", session.id, session.batch, 1, 0, len(commands)
        return batch, b"".join(map(encode, (header, *commands)))

    def _resume(self, first: Connection, second: Connection) -> bool:
        """Resume a finished batch, and check that it gets the same replies again."""
        key = f"{self.name}:count"
        writes = ("INCR", key), ("EVAL", _INCREMENT, 1, key)
        commands = self.rng.choices((("GET", key), ("DBSIZE",), *writes), k=3)
        commands.append(self.rng.choice(writes))
        batch, second_attempt = self._pack_twice(self.rng.choice(self._batches), commands)
        first.sock.sendall(batch)
        replies = [require(first.read()) for _ in commands]
        began_s, (client, opened_s) = history.now_s, self._openers[second]
        try:
            second.sock.sendall(second_attempt)
            require(second.read())
            again = [self._read_resumed(second) for _ in commands]
        except OSError as error:
            client.check_error("ONCE RESUME", error, began_s, opened_s)
            raise
        if again != replies:
            history.fail("at most once", f"a batch got {replies}, and {again} when it was resumed")
        return False

    @staticmethod
    def _read_resumed(connection: Connection):
        """Return the next reply. Raises ConnectionError for any error reply whose code is not ERR."""
        reply = connection.read()
        return reply if isinstance(reply, Error) and reply.code == "ERR" else require(reply)

    def _race(self, first: Connection, second: Connection) -> bool:
        """Send a batch and its retry at the same time, and check that it is executed once."""
        session, key = self.rng.choice(self._batches), f"{self.name}:race:{next(self._numbers)}"
        command = self.rng.choice((("INCR", key), ("EVAL", _INCREMENT, 1, key)))
        batch, second_attempt = self._pack_twice(session, [command])
        second.sock.sendall(second_attempt)
        first.sock.sendall(batch)
        first.read()
        require(second.read())
        require(second.read())
        if (total := session.call(second, "GETDEL", key)) != b"1":
            history.fail("at most once", f"two attempts at one {command[0]} have counted {total}")
        return True

    def _fence(self, first: Connection, second: Connection) -> bool:
        """Fence a batch before sending it, and check that it has no effect."""
        key, (session, other, _) = f"{self.name}:fenced:{next(self._numbers)}", self._batches
        batch = session.pack(self.rng.choice((("INCR", key), ("EVAL", _INCREMENT, 1, key))))
        require(second.call("ONCE", "FENCE", session.id, session.batch))
        first.sock.sendall(batch)
        first.read()
        if other.call(second, "EXISTS", key):
            history.fail("order", "a batch has taken effect after its fence")
        return True

    def _pop(self, first: Connection, second: Connection) -> bool:
        """Pop an element, and ACK or NACK it. Either the client or the list must then have it."""
        key, (session, other, _) = f"{self.name}:list:{next(self._numbers)}", self._batches
        session.call(first, "RPUSH", key, "element")
        session.call(first, "BLPOP", key, 0)
        numbers = session.id, session.batch
        if is_late := self.rng.random() < 0.5:
            first.close()
            time.sleep(self.rng.uniform(0, 1))
        is_ours = session.call(second if is_late else first, "ONCE", "ACK", *numbers)
        for _ in range(self.rng.randint(0, 2)):
            is_ours -= other.call(second, "ONCE", "NACK", *numbers)
        if (length := require(second.call("LLEN", key))) + is_ours != 1 or is_ours < 0:
            text = f"after ONCE ACK and NACK, a client has {is_ours} and its list {length} elements"
            history.fail("at most once", text)
        return is_late

    # ---- SESSION ----

    def _send_in_a_session(self, connect) -> None:
        first, second = connect(), connect()
        session_id, flag = require(first.call("SESSION", "OPEN")), f"{self.name}:flag"
        for serial in range(1, TURN_COUNT + 1):
            args = self.rng.choice(
                (
                    ("RPUSH", self.name, next(self._numbers)),
                    ("SET", flag, self.rng.choice((1, "no number"))),
                    ("INCR", flag),
                )
            )
            request = "SESSION", "DO", session_id, serial, max(1, serial - 3), *args
            reply = first.call(*request)
            if not isinstance(reply, Error) or reply.code == "ERR":
                self._sent_writes.append((request, reply))
                self._check_copy(second, *self._pick_recent(self._sent_writes))
            if not self.think():
                return
        first.call("SESSION", "CLOSE", session_id)

    @staticmethod
    def _check_copy(connection: Connection, request: tuple, reply: object) -> None:
        """Resend a request, and check that it is not executed a second time."""
        again = connection.call(*request)
        if again != reply and (not isinstance(again, Error) or "not an integer" in again):
            history.fail("at most once", f"{request} got {reply!r}, and its copy {again!r}")

    def check(self) -> None:
        for number, times in Counter(self.call("LRANGE", self.name, 0, -1)).most_common(1):
            if times > 1:
                history.fail("at most once", f"copies have appended {int(number)} {times} times")
