"""Sends request histories to Redis or to this store, and returns the raw replies."""

import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, Self

import pytest

from kvstore.protocol.resp import encode_request
from kvstore.version import REDIS_VERSION
from raft.util.clock import REAL_CLOCK
from tests.compatibility.redis_replies.histories import History, Request
from tests.support.in_process.prompt_node import PromptNode, serving
from tests.support.processes.cluster import WAIT_TIMEOUT_S
from tests.support.real_redis import real_redis

Address = tuple[str, int]

CLOSED: Final = b"(closed)"


@contextmanager
def our_server(directory: Path) -> Iterator[Address]:
    """Run this store in the current process, and yield its address."""
    node = PromptNode()
    with serving(node, directory, "--data-dir", str(directory), clock=REAL_CLOCK) as server:
        host, port = server.socket.getsockname()
        yield host, port


@contextmanager
def redis_server(directory: Path) -> Iterator[Address]:
    """Start a Redis and yield its address. Raise FileNotFoundError if it is not installed."""
    with real_redis(directory) as port:
        yield "127.0.0.1", port


def has_reported_redis() -> bool:
    """Whether the ``redis-server`` on the path is of the release that this store reports."""
    try:
        done = subprocess.run(["redis-server", "--version"], capture_output=True, check=True)
    except FileNotFoundError:  # It is not installed, or the simulator has imported this module.
        return False
    return f" v={REDIS_VERSION.rpartition('.')[0]}.".encode() in done.stdout


needs_reported_redis = pytest.mark.skipif(
    not has_reported_redis(), reason=f"the redis-server on the path is not {REDIS_VERSION}"
)


class Connection:
    """A connection that returns each reply as raw bytes."""

    def __init__(self, address: Address, protocol: int) -> None:
        self._socket = socket.create_connection(address, timeout=WAIT_TIMEOUT_S)
        self._buffer = b""
        self.ask(encode_request([b"HELLO", b"%d" % protocol]))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def ask(self, data: bytes, count: int = 1) -> list[bytes]:
        """Send ``data`` and return ``count`` replies. Those lost to a disconnect are CLOSED."""
        with suppress(ConnectionError):  # The server may close the connection meanwhile.
            self._socket.sendall(data)
        return [self._next() for _ in range(count)]

    def _next(self) -> bytes:
        while not (end := reply_end(self._buffer, 0)):
            if not self._receive():
                return CLOSED
        reply, self._buffer = self._buffer[:end], self._buffer[end:]
        return reply

    def _receive(self) -> bool:
        try:
            data = self._socket.recv(65536)
        except ConnectionError:
            return False
        self._buffer += data
        return bool(data)

    def rest(self) -> bytes:
        """Read until the server closes the connection, and return the bytes plus CLOSED."""
        while self._receive():
            pass
        return self._buffer + CLOSED


def reply_end(data: bytes, at: int) -> int:
    """Return the end offset of the reply that starts at ``at``, or 0 if it is incomplete."""
    line_end = data.find(b"\r\n", at) + 2
    if line_end < 2:
        return 0
    kind = data[at : at + 1]
    if kind in b"$=!" and (length := int(data[at + 1 : line_end])) >= 0:
        end = line_end + length + 2
        return end if end <= len(data) else 0
    if kind in b"*~>%":
        for _ in range(int(data[at + 1 : line_end]) * (2 if kind == b"%" else 1)):
            if not (line_end := reply_end(data, line_end)):
                return 0
    return line_end


def play(history: History, address: Address) -> list[bytes]:
    """Flush the server, send the history, and return the reply to each request."""
    answers: list[bytes] = []
    with ExitStack() as stack:
        stack.enter_context(Connection(address, 2)).ask(encode_request([b"FLUSHALL"]))
        clients: dict[int, Connection] = {}
        for group in _groups(history.requests):
            number = group[0].client
            if number not in clients:
                protocol = history.protocols[number]
                clients[number] = stack.enter_context(Connection(address, protocol))
            client = clients[number]
            answers += client.ask(b"".join(request.data for request in group), len(group))
            if group[-1].name in {"", "QUIT"}:
                answers[-1] += client.rest()
                del clients[number]
    return answers


def _groups(requests: Sequence[Request]) -> Iterator[list[Request]]:
    """Split the requests into the groups that are sent as one pipeline."""
    group: list[Request] = []
    for request in requests:
        # A malformed request starts a new group, because it makes the server close the connection.
        if group and (
            not group[-1].with_next or request.client != group[-1].client or not request.name
        ):
            yield group
            group = []
        group.append(request)
    if group:
        yield group
