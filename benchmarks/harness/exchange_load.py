"""A load generator for what redis-benchmark cannot send: requests that depend on earlier replies.

An exchange is a generator. It yields the requests of one round trip, is sent their replies, and
counts as one request when it returns. Consumers (workers and subscribers) receive what the
exchanges produce. All connections share one thread.

Rule 1: an error reply, a closed connection or a stall raises LoadError.
Rule 2: a run ends when the consumers have received everything, not when it has been sent.
"""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing
from typing import Any, Final

from benchmarks.harness.workload import LoadError, Sample, percentile
from kvstore.protocol.resp import ReplyParser, encode_request

RECEIVE_BYTES: Final = 64 * 1024
STALL_S_MAX: Final = 20.0

Requests = Sequence[Sequence[bytes]]
Steps = Generator[Requests, list[Any], None]
Exchange = Callable[[], Steps]


class Connection:
    """A connection that runs one exchange at a time."""

    def __init__(self, sock: socket.socket, exchange: Exchange) -> None:
        self.socket = sock
        self.began_s = 0.0
        self._exchange = exchange
        self._parser = ReplyParser()
        self._replies: list[Any] = []
        self._replies_due = 0

    def begin(self) -> None:
        self._steps = self._exchange()
        self.began_s = time.perf_counter()
        self._send(next(self._steps))

    def receive(self) -> bool:
        """Read what has arrived, and send the next requests. True if the exchange has ended."""
        self._parser.feed(_read(self.socket))
        for reply in self._parser.take():
            if isinstance(reply, Exception):
                raise LoadError(f"error reply: {reply}")
            self._replies.append(reply)
        if len(self._replies) < self._replies_due:
            return False
        try:
            self._send(self._steps.send(self._replies))
        except StopIteration:
            return True
        return False

    def _send(self, requests: Requests) -> None:
        self._replies, self._replies_due = [], len(requests)
        self.socket.sendall(b"".join(map(encode_request, requests)))


class Worker:
    """A consumer that repeats an exchange, which takes one job."""

    def __init__(self, sock: socket.socket, exchange: Exchange) -> None:
        self.socket = sock
        self._connection = Connection(sock, exchange)
        self._connection.begin()

    def consume(self) -> int:
        """Read what has arrived, and return the number of jobs that it finishes."""
        if not self._connection.receive():
            return 0
        self._connection.begin()
        return 1


class Subscriber:
    """A consumer of equal messages. It counts bytes, because parsing would slow the load down."""

    def __init__(self, sock: socket.socket, channel: bytes, message: bytes) -> None:
        self.socket = sock
        self._message_bytes = len(encode_request([b"message", channel, message]))
        self._partial_bytes = 0
        _call(sock, [b"SUBSCRIBE", channel])

    def consume(self) -> int:
        """Read what has arrived, and return the number of messages that it completes."""
        received_bytes = self._partial_bytes + len(_read(self.socket))
        messages, self._partial_bytes = divmod(received_bytes, self._message_bytes)
        return messages


def connect(stack: ExitStack, port: int, count: int) -> list[socket.socket]:
    """Open connections that ``stack`` closes. Each has had a reply, so its setup is over."""
    sockets = []
    for _ in range(count):
        sock = stack.enter_context(socket.create_connection(("127.0.0.1", port), STALL_S_MAX))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _call(sock, [b"PING"])
        sockets.append(sock)
    return sockets


def run_exchanges(
    sockets: Sequence[socket.socket],
    exchange: Exchange,
    count: int,
    consumers: Sequence[Worker | Subscriber] = (),
    deliveries: int = 0,
) -> Sample:
    """Run ``count`` exchanges, and wait until the consumers have got ``deliveries`` in all."""
    connections = [Connection(sock, exchange) for sock in sockets[:count]]
    latencies_s: list[float] = []
    delivered = 0
    with closing(selectors.DefaultSelector()) as selector:
        for client in (*connections, *consumers):
            selector.register(client.socket, selectors.EVENT_READ, client)
        start_s = time.perf_counter()
        for connection in connections:
            connection.begin()
        while len(latencies_s) < count or delivered < deliveries:
            if not (events := selector.select(STALL_S_MAX)):
                raise LoadError(
                    f"stalled after {len(latencies_s)} of {count} requests "
                    f"and {delivered} of {deliveries} deliveries"
                )
            for client in (key.data for key, _ in events):
                if not isinstance(client, Connection):
                    delivered += client.consume()
                elif client.receive():
                    latencies_s.append(time.perf_counter() - client.began_s)
                    if len(latencies_s) + len(connections) <= count:
                        client.begin()
        took_s = time.perf_counter() - start_s
    if delivered != deliveries:
        raise LoadError(f"{delivered} deliveries instead of {deliveries}")
    p50_ms, p99_ms = (percentile(latencies_s, share) * 1000 for share in (0.50, 0.99))
    return Sample(count / took_s, p50_ms, p99_ms)


def _call(sock: socket.socket, request: Sequence[bytes]) -> None:
    """Send one request, and wait for its reply."""

    def exchange() -> Steps:
        yield [request]

    connection = Connection(sock, exchange)
    connection.begin()
    while not connection.receive():
        pass


def _read(sock: socket.socket) -> bytes:
    if not (data := sock.recv(RECEIVE_BYTES)):
        raise LoadError("the server closed the connection")
    return data
