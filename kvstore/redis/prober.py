"""``RedisPyProber``: the failure detector's I/O, for both blocking and asyncio clients."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from kvstore.failover.blocking import ThreadProber, address_count
from kvstore.failover.errors import RefusedError
from kvstore.failover.link import FailoverOptions
from kvstore.failover.nodes import KnownNode
from kvstore.redis.failures import failure_of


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


class RedisPyProber(ThreadProber):
    """Connects the detector to a node, with the TLS options of one connection."""

    def __init__(self, make_connection: Callable[..., Any], options: FailoverOptions) -> None:
        super().__init__(options)
        self._make_connection = make_connection

    async def open(self, node: KnownNode, timeout_s: float) -> _Probe:
        each_s = timeout_s / address_count(node)
        timeouts = {"socket_timeout": timeout_s, "socket_connect_timeout": each_s}
        with _as_link_errors():
            return _Probe(self._make_connection(host=node.host, port=node.port, **timeouts))
