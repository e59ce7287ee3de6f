"""The data and the requests of a web application, for ``benchmarks/operations.py``.

Of N keys, 60 % are sessions of 128 bytes with a TTL of one to two days, and 40 % hashes of five
fields. There are also four sorted sets of N/20 members, and a stream of N/10 entries.
"""

import socket
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from random import Random
from typing import Final

from benchmarks.harness.systems import HOST
from benchmarks.harness.workload import LoadError
from kvstore.protocol.resp import encode_request

DAY_S: Final = 86_400
BOARDS: Final = 4
MEMBERS_MAX: Final = 100  # in one command
PIPELINE: Final = 500

Command = tuple[str | int, ...]


def encode(command: Command) -> bytes:
    return encode_request([str(argument).encode() for argument in command])


def session_key(number: int) -> str:
    """A session's name. They are scattered, as random tokens are."""
    return f"session:{number * 0x9E3779B97F4A7C15 % 2**64:016x}"


def add_in_batches(
    name: str, key: str, count: int, arguments: Callable[[int], Command]
) -> Iterator[Command]:
    """Commands that add ``count`` elements to one collection."""
    for first in range(0, count, MEMBERS_MAX):
        numbers = range(first, min(first + MEMBERS_MAX, count))
        yield name, key, *(each for number in numbers for each in arguments(number))


class ApplicationMix:
    """Generates the data set of ``keys`` keys, and requests to it."""

    def __init__(self, keys: int, seed: int = 0) -> None:
        self._keys = keys
        self._sessions, self._users = keys * 6 // 10, keys * 4 // 10
        self._players, self._events = keys // 20, keys // 10
        self._random = Random(seed)
        self.idle_sessions = keys // 3  # the first ones, which are only read

    def data_set(self) -> Iterator[Command]:
        yield from map(self._set_session, range(self._sessions))
        for n in range(self._users):
            profile = "name", f"User {n}", "email", f"user{n}@example.com", "plan", "free"
            yield "HSET", f"user:{n}", *profile, "visits", n % 100, "seen", 1_700_000_000 + n
        for board in range(BOARDS):
            yield from add_in_batches("ZADD", f"board:{board}", self._players, self._scored)
        for n in range(self._events):
            yield "XADD", "events", "*", "user", n, "did", "login"

    def next_request(self) -> Command:
        """A random request. Half of them write, and the data keeps its size."""
        percent, draw = self._random.random() * 100, self._random.randrange
        if percent < 15:
            return self._set_session(draw(self.idle_sessions, self._sessions))
        if percent < 30:
            return "EXPIRE", session_key(draw(self.idle_sessions, self._sessions)), self._ttl_s()
        if percent < 40:
            return "HINCRBY", f"user:{draw(self._users)}", "visits", 1
        if percent < 45:
            return "ZINCRBY", f"board:{draw(BOARDS)}", 1, f"player:{draw(self._players)}"
        if percent < 50:
            event = "user", draw(self._users), "did", "login"
            return "XADD", "events", "MAXLEN", "~", self._events, "*", *event
        if percent < 80:
            return "GET", session_key(draw(self._sessions))
        if percent < 95:
            return "HGETALL", f"user:{draw(self._users)}"
        return "ZREVRANGE", f"board:{draw(BOARDS)}", 0, 9

    def next_request_of_growth(self) -> Command:
        """Like ``next_request``, but in place of each ``EXPIRE`` a new session begins."""
        request = self.next_request()
        if request[0] == "EXPIRE":
            return self._set_session(self._random.randrange(self._keys, 2**60))
        return request

    def _set_session(self, number: int) -> Command:
        return "SET", session_key(number), self._random.randbytes(64).hex(), "EX", self._ttl_s()

    def _ttl_s(self) -> int:
        return DAY_S + self._random.randrange(DAY_S)

    def _scored(self, number: int) -> Command:
        return self._random.randrange(10**6), f"player:{number}"


def send_pipelined(port: int, commands: Iterable[Command]) -> int:
    """Send commands whose replies are no arrays. Returns how many were answered with 1."""
    left, ones, in_flight = iter(commands), 0, 0
    with socket.create_connection((HOST, port)) as sock, sock.makefile("rb") as replies:
        while (batch := [*map(encode, islice(left, PIPELINE))]) or in_flight:
            sock.sendall(b"".join(batch))  # before the last one's replies: the server stays busy
            for _ in range(in_flight):
                line = replies.readline()
                if line[:1] in (b"", b"-"):
                    raise LoadError(f"a pipelined command failed: {line!r}")
                if line[:1] == b"$" and line[1:2] != b"-":
                    replies.readline()
                ones += line == b":1\r\n"
            in_flight = len(batch)
    return ones
