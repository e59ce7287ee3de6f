"""``ThreadProber``: the failure detector's I/O, for both blocking and asyncio clients.

The detector gets a thread of its own, which runs only while a connection waits for a probe. So a
probe finishes even if the caller gives up or the event loop stops. An idle application has no
thread, and sends no probes.
"""

from __future__ import annotations

import _thread
import socket
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from kvstore.failover.errors import LinkError, RefusedError
from kvstore.failover.link import FailoverOptions
from kvstore.failover.nodes import KnownNode
from kvstore.redis.blocking import complete
from kvstore.redis.failures import failure_of


def address_count(node: KnownNode) -> int:
    """Return how many IP addresses the host has. A blocking connect tries each in turn."""
    try:
        return len(socket.getaddrinfo(node.host, node.port, type=socket.SOCK_STREAM)) or 1
    except (socket.gaierror, UnicodeError):
        return 1


@contextmanager
def _as_link_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - a credential provider may raise anything
        raise failure_of(error) or RefusedError(str(error)) from None


class _Probe:
    """A connection that the failure detector uses to check whether a node is alive.

    It skips redis-py's handshake, because a probe needs no login.
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        connection.redis_connect_func = lambda each: each._parser.on_connect(each)
        connection.connect()

    def write(self, data: bytes) -> None:
        with suppress(OSError):  # the next read reports the failure
            self._connection._sock.sendall(data)

    async def read(self, timeout_s: float) -> Any:
        with _as_link_errors():
            self._connection._sock.settimeout(timeout_s)
            return self._connection.read_response(disconnect_on_error=False)

    def close(self) -> None:
        self._connection.disconnect()


class ThreadProber:
    """Runs the detector in a thread, with the TLS options of one connection."""

    def __init__(self, make_connection: Callable[..., Any], options: FailoverOptions) -> None:
        self._make_connection = make_connection
        self.silence_s, self.is_adaptive = options.silence_s, options.is_adaptive

    def start(self, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            # Avoid ``Thread.start``, which waits for the new thread and so would block an event
            # loop.
            _thread.start_new_thread(lambda: complete(run()), ())
        except RuntimeError:  # the interpreter is exiting, or the process may have no more threads
            complete(run())

    async def open(self, node: KnownNode, timeout_s: float) -> _Probe:
        each_s = timeout_s / address_count(node)
        timeouts = {"socket_timeout": timeout_s, "socket_connect_timeout": each_s}
        with _as_link_errors():
            return _Probe(self._make_connection(host=node.host, port=node.port, **timeouts))

    async def sleep(self, duration_s: float) -> None:
        threading.Event().wait(duration_s)  # a mock of ``time.sleep`` would make the detector spin

    def on_verdict(self, node: KnownNode, failure: LinkError) -> None:
        """Do nothing, because waiting connections poll the failure detector for its result."""
