"""Clients that speak ``ONCE`` and ``SESSION`` themselves, and send copies of their earlier requests.

A copy stands for a request that a hung node or a gateway has held for any time. It must do nothing
(G4). Faults make such a request only in a narrow race, and these clients make one at each turn.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count

from tests.whole_system.clients import Client, Route
from tests.whole_system.connections import Connection, Error, encode, require
from tests.whole_system.history import history
from tests.whole_system.setups import Setup
from tests.whole_system.workloads.base import Workload

TURN_COUNT = 8  # on the same connections
_INCREMENT = "return redis.call('INCR', KEYS[1])"


class _BatchSession:
    """The numbers of one session: see ``kvstore/service/batch_session.py``."""

    def __init__(self, session_id: int) -> None:
        self.id, self.batch, self.hello_ns = session_id, 0, 0

    def pack(self, *commands: Sequence) -> bytes:
        """The next batch."""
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
        self._values: dict[str, int] = {}  # the last that each key has got for certain
        self._sent_writes: list[tuple[tuple, object]] = []  # of SESSION DO, with the first reply
        for take_turns in self._send_batches, self._send_in_a_session:
            self.spawn(partial(self._run, take_turns), [Route.NODE])

    def _run(self, take_turns, client: Client) -> None:
        while self.think():
            with suppress(OSError), ExitStack() as stack:
                take_turns(lambda: stack.enter_context(client.connect_bare()))

    def _pick_recent(self, requests: Sequence):
        return self.rng.choice(requests[-self.rng.choice((1, 4, len(requests))) :])

    # ---- ONCE ----

    def _begin_session_mode(self, connection: Connection) -> Connection:
        hello_ns = require(connection.call("ONCE", "HELLO"))
        for session in self._batches:
            session.hello_ns = hello_ns
        return connection

    def _send_batches(self, connect) -> None:
        first, second = (self._begin_session_mode(connect()) for _ in range(2))
        for _ in range(TURN_COUNT):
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
            if not self.think():
                return
            if is_refused:  # which ends its connection
                second = self._begin_session_mode(connect())
            self._resume(first, second)
        self._pop(connect, first)

    def _check_value(self, connection: Connection, key: str) -> None:
        if (value := int(require(connection.call("GET", key)) or 0)) < self._values.get(key, 0):
            history.fail("at most once", f"a copy has set {self._values[key]} back to {value}")

    def _resume(self, first: Connection, second: Connection) -> None:
        """A batch that is resumed as if its replies were lost gets the same replies."""
        session, key = self.rng.choice(self._batches), f"{self.name}:count"
        kinds = ("GET", key), ("DBSIZE",), ("INCR", key), ("EVAL", _INCREMENT, 1, key)
        commands = [*self.rng.choices(kinds, k=3), self.rng.choice(kinds[2:])]
        first.sock.sendall(session.pack(*commands))
        replies = [require(first.read()) for _ in commands]
        header = "ONCE", "RESUME", session.id, session.batch, 1, 0, len(commands)
        _, *again = outcome = second.pipeline([header, *commands])
        is_unavailable = any(isinstance(each, Error) and each.code != "ERR" for each in outcome)
        if again != replies and not is_unavailable:
            history.fail("at most once", f"a batch got {replies}, and {again} when it was resumed")

    def _pop(self, connect, connection: Connection) -> None:
        """Pop an element, and acknowledge it early or late. It is the client's, or in its list once."""
        key, (session, other, _) = f"{self.name}:list:{next(self._numbers)}", self._batches
        session.call(connection, "RPUSH", key, "element")
        session.call(connection, "BLPOP", key, 0)
        numbers = session.id, session.batch
        if self.rng.random() < 0.5:
            connection.close()
            time.sleep(self.rng.uniform(0, 1))
            connection = self._begin_session_mode(connect())
        is_ours = session.call(connection, "ONCE", "ACK", *numbers)
        for _ in range(self.rng.randint(0, 2)):
            is_ours -= other.call(connection, "ONCE", "NACK", *numbers)
        if (length := require(connection.call("LLEN", key))) + is_ours != 1 or is_ours < 0:
            text = f"after ONCE ACK and NACK, a client has {is_ours} and its list {length} elements"
            history.fail("at most once", text)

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
        """It gets the first reply, unless the session has forgotten that or the node can't serve."""
        again = connection.call(*request)
        if again != reply and (not isinstance(again, Error) or "not an integer" in again):
            history.fail("at most once", f"{request} got {reply!r}, and its copy {again!r}")

    def check(self) -> None:
        for number, times in Counter(self.call("LRANGE", self.name, 0, -1)).most_common(1):
            if times > 1:
                history.fail("at most once", f"copies have appended {int(number)} {times} times")
