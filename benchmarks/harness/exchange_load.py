"""A load generator for what redis-benchmark cannot send: requests that depend on earlier replies.

An exchange is a generator. It yields the requests of one round trip, is sent their replies, and
counts as one request when it returns. Consumers (workers and subscribers) receive what the
exchanges produce. All connections share one thread.

Rule 1: an error reply, a closed connection or a stall raises LoadError.
Rule 2: a run ends when the consumers have received everything, not when it has been sent.
"""

import math
import selectors
import socket
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing
from typing import Any, Final, Protocol

from benchmarks.harness.workload import LoadError, Sample, percentile
from kvstore.protocol.resp import ReplyParser, encode_request

RECEIVE_BYTES: Final = 64 * 1024
STALL_S_MAX: Final = 20.0

Requests = Sequence[Sequence[bytes]]
Steps = Generator[Requests, list[Any]]
Exchange = Callable[[], Steps]


class Codec(Protocol):
    """The protocol of one connection."""

    @property
    def greeting(self) -> Sequence[bytes]:
        """A request that a new connection sends before it is timed, or nothing."""

    def encode(self, requests: Requests) -> bytes: ...

    def decode(self, data: bytes) -> list[Any]:
        """Return the replies that ``data`` completes."""


class RespCodec:
    """The protocol of KV Store and Redis."""

    greeting = (b"PING",)

    def __init__(self) -> None:
        self._parser = ReplyParser()

    def encode(self, requests: Requests) -> bytes:
        return b"".join(map(encode_request, requests))

    def decode(self, data: bytes) -> list[Any]:
        self._parser.feed(data)
        return self._parser.take()


class Connection:
    """A connection that runs one exchange at a time."""

    def __init__(
        self, sock: socket.socket, exchange: Exchange, codec: type[Codec] = RespCodec
    ) -> None:
        self.socket = sock
        self.began_s = 0.0
        self._exchange = exchange
        self._codec = codec()
        self._replies: list[Any] = []
        self._replies_due = 0

    def begin(self) -> None:
        self._steps = self._exchange()
        self.began_s = time.perf_counter()
        self._send(next(self._steps))

    def receive(self) -> bool:
        """Read what has arrived, and send the next requests. True if the exchange has ended."""
        for reply in self._codec.decode(_read(self.socket)):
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
        self.socket.sendall(self._codec.encode(requests))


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


def connect(
    stack: ExitStack, port: int, count: int, codec: type[Codec] = RespCodec
) -> list[socket.socket]:
    """Open connections that ``stack`` closes. After the reply to its greeting, the setup of each is over."""
    sockets = []
    for _ in range(count):
        sock = stack.enter_context(socket.create_connection(("127.0.0.1", port), STALL_S_MAX))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if greeting := codec().greeting:
            _call(sock, greeting)
        sockets.append(sock)
    return sockets


def run_exchanges(
    sockets: Sequence[socket.socket],
    exchange: Exchange,
    count: int = sys.maxsize,
    consumers: Sequence[Worker | Subscriber] = (),
    deliveries: int = 0,
    *,
    seconds: float = math.inf,
    codec: type[Codec] = RespCodec,
) -> Sample:
    """Run ``count`` exchanges, and wait until the consumers have got ``deliveries`` in all.

    No exchange begins after ``seconds``.
    """
    connections = [Connection(sock, exchange, codec) for sock in sockets[:count]]
    latencies_s: list[float] = []
    begun, delivered = len(connections), 0
    with closing(selectors.DefaultSelector()) as selector:
        for client in (*connections, *consumers):
            selector.register(client.socket, selectors.EVENT_READ, client)
        start_s = time.perf_counter()
        for connection in connections:
            connection.begin()
        while len(latencies_s) < begun or delivered < deliveries:
            if not (events := selector.select(STALL_S_MAX)):
                raise LoadError(
                    f"stalled after {len(latencies_s)} of {begun} requests "
                    f"and {delivered} of {deliveries} deliveries"
                )
            for client in (key.data for key, _ in events):
                if not isinstance(client, Connection):
                    delivered += client.consume()
                elif client.receive():
                    now_s = time.perf_counter()
                    latencies_s.append(now_s - client.began_s)
                    if begun < count and now_s - start_s < seconds:
                        begun += 1
                        client.begin()
        took_s = time.perf_counter() - start_s
    if delivered != deliveries:
        raise LoadError(f"{delivered} deliveries instead of {deliveries}")
    p50_ms, p99_ms = (percentile(latencies_s, share) * 1000 for share in (0.50, 0.99))
    return Sample(begun / took_s, p50_ms, p99_ms)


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
