"""Recorded requests of clients: their file format, and a player that sends them to a server again.

A recording is a sequence of steps. In each, one connection sends requests, and some connections get
replies: an LPUSH also answers another connection's BRPOP. The player waits for these replies before
the next step, so every replay has the same order. Only a pop that blocks may race the next step.

``benchmarks/record_jobs.py`` writes the files in ``benchmarks/recordings/``.
"""

import json
import socket
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple, Self

from benchmarks.harness.systems import HOST
from benchmarks.harness.workload import LoadError
from kvstore.errors import KVError
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.resp import ReplyParser, encode_request

RECORDINGS: Final = Path(__file__).parents[1] / "recordings"
RECEIVE_BYTES: Final = 64 * 1024
REPLY_S_MAX: Final = 30.0
ANY_REPLY: Final = "?"

# Called before each read of a socket.
AwaitInput = Callable[[socket.socket], None]


class Step(NamedTuple):
    """The requests that a connection sends at once, and the replies that follow."""

    connection: int
    requests: Sequence[Argv]
    replies: Sequence[tuple[int, str]]  # each one's connection, and its ``reply_shape``


class Recording(NamedTuple):
    """The steps of some equal operations, such as jobs, and those that must precede them."""

    title: str
    operations: int  # in ``counted``
    warm_up: Sequence[Step]
    counted: Sequence[Step]

    def to_json(self) -> str:
        """Encode it with a line for each step. Arguments are Latin-1, as some are binary."""

        def lines(steps: Sequence[Step]) -> str:
            rows = (json.dumps(step, separators=(",", ":"), default=_latin_1) for step in steps)
            return ",\n".join(rows)

        return (
            f'{{"title": {json.dumps(self.title)}, "operations": {self.operations},\n'
            f'"warm_up": [\n{lines(self.warm_up)}\n],\n"counted": [\n{lines(self.counted)}\n]}}\n'
        )

    @classmethod
    def from_json(cls, text: str) -> Self:
        fields = json.loads(text)
        for part in ("warm_up", "counted"):
            fields[part] = [
                Step(
                    number, [[arg.encode("latin-1") for arg in argv] for argv in requests], replies
                )
                for number, requests, replies in fields[part]
            ]
        return cls(**fields)


def _latin_1(arg: bytes) -> str:
    return arg.decode("latin-1")


def recording_path(library: str) -> Path:
    return RECORDINGS / f"{library.lower()}.json"


def load_recording(library: str) -> Recording:
    return Recording.from_json(recording_path(library).read_text(encoding="ascii"))


def reply_shape(reply: Reply) -> str:
    """Describe a reply by what is the same in each replay: its nesting, integers, nulls and errors."""
    if isinstance(reply, list):
        return f"[{''.join(map(reply_shape, reply))}]"
    if isinstance(reply, int):
        return f":{reply}"
    if isinstance(reply, KVError):
        return "-"
    return "_" if reply is None else "$"


class ReplyAndPushParser(ReplyParser):
    """Parses RESP3 pushes as replies, so that a replay waits for a SUBSCRIBE to take effect."""

    def _begin_aggregate(self, kind: int, length: int, replies: list[Reply]) -> None:
        super()._begin_aggregate(ord("*") if kind == ord(">") else kind, length, replies)


class Connection:
    """A connection to the server, with the replies that were not asked for yet."""

    def __init__(self, port: int, await_input: AwaitInput | None = None) -> None:
        self._await_input = await_input
        self.socket = socket.create_connection((HOST, port), REPLY_S_MAX)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._parser = ReplyAndPushParser()
        self._replies: deque[Reply] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def receive(self) -> Reply:
        while not self._replies:
            if self._await_input is not None:
                self._await_input(self.socket)
            if not (data := self.socket.recv(RECEIVE_BYTES)):
                raise LoadError("the server closed a connection")
            self._parser.feed(data)
            self._replies += self._parser.take()
        return self._replies.popleft()


class Player:
    """Sends steps to a server. It keeps their connections until the end of its ``with`` block."""

    def __init__(self, port: int, await_input: AwaitInput | None = None) -> None:
        self._port, self._await_input = port, await_input
        self._connections: dict[int, Connection] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for connection in self._connections.values():
            connection.socket.close()

    def play(self, steps: Iterable[Step]) -> None:
        """Raises LoadError if a reply differs from the recorded one, or OSError."""
        for sender, requests, replies in steps:
            if sender not in self._connections:
                self._connections[sender] = Connection(self._port, self._await_input)
            self._connections[sender].socket.sendall(b"".join(map(encode_request, requests)))
            for receiver, shape in replies:
                reply = self._connections[receiver].receive()
                if shape not in (ANY_REPLY, reply_shape(reply)):
                    sent = f"{requests!r:.200}"
                    raise LoadError(f"after {sent} came {reply!r:.200}, but {shape} was recorded")
