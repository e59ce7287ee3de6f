"""The blocking (not asyncio) connection, pools and client of ``kvstore.redis``."""

import select
import socket
import sys
import threading
import time
from functools import partial
from typing import Any, ClassVar, Final, Self

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.failover.blocking import complete
from kvstore.failover.clock import now_s
from kvstore.failover.commands import Request
from kvstore.failover.link import TIMEOUT_MIN_S
from kvstore.failover.outage import Deadline
from kvstore.failover.session import PENDING
from kvstore.redis.connection import RedisPyConnection, raise_if_error
from kvstore.redis.interruptions import raise_if_swallowed, raise_interruption
from kvstore.redis.options import ConnectionClasses, with_hostname_check
from kvstore.redis.pops import CallPops, requeue
from kvstore.redis.requests import command_name, split_requests, will_block
from kvstore.redis.retry import GuardedRetry
from kvstore.redis.tls import SharingConnection


def _is_readable(sock: socket.socket, timeout_s: float) -> bool:
    """Wait until bytes have arrived, or the socket has failed."""
    if not hasattr(select, "poll"):  # Windows and eventlet have no ``poll``
        return bool(select.select([sock], [], [], timeout_s)[0])
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    return bool(poller.poll(timeout_s * 1000))


class Connection(RedisPyConnection, redis.Connection):
    """A ``redis.Connection`` with failover and exactly-once writes."""

    _is_blocking: ClassVar[bool] = True
    _no_retry: ClassVar[Any] = Retry(NoBackoff(), 0)
    _retry_class: ClassVar[Any] = GuardedRetry
    _sock: Any

    def connect(self) -> None:
        if self._is_ready or self._is_plain:
            return
        if self._is_connector():
            super().connect()
        elif self._cluster.has_sessions is False:
            self.retry.call_with_retry(lambda: complete(self._open()), lambda error: None)
        else:
            complete(self._open())

    def disconnect(self, *args: Any, **options: Any) -> None:
        self._on_disconnect()
        super().disconnect(*args, **options)
        raise_if_swallowed(sys.exception())

    def send_command(self, *args: Any, **options: Any) -> None:
        request = command_name(args[0]), b"".join(self.pack_command(*args))
        self._send_requests([request], options.get("check_health", True))

    def send_packed_command(self, command: Any, check_health: bool = True) -> None:
        if self._is_direct():
            super().send_packed_command(command, check_health and self._is_plain)
        else:
            self._send_requests(split_requests(command), check_health)

    def _send_requests(self, requests: list[Request], check_health: bool) -> None:
        if not self._is_ready:
            if self._must_defer(requests):
                return
            if not (self.awaits_reply or self._is_direct()):
                self.connect()
            if self._is_direct():
                self.send_packed_command([b"".join(data for _, data in requests)], check_health)
                return
        if self.health_check_interval and check_health and not self.awaits_reply:
            self.check_health()
        try:
            is_sent = self._send_now(requests)
        except redis.DataError:
            raise
        # An exception such as KeyboardInterrupt may have left a request half sent.
        except BaseException:
            self.disconnect()
            raise
        if not is_sent:
            complete(self._send_rest())

    def read_response(self, disable_decoding: bool = False, **options: Any) -> Any:
        session = self._session
        needs_bytes = self._decodes and (session.is_popping or session.is_looking_up)
        if options or needs_bytes or not (self._is_ready and session.in_flight) or self._unsent:
            return self._read_with_options(disable_decoding, options)
        started_s, failure, self._silence = now_s(), None, None
        closes = self._closes
        try:
            reply = super().read_response(disable_decoding, disconnect_on_error=False)
            if closes != self._closes:  # another thread closed the connection, dropping the request
                raise self._closed_error()
            self._node.detector.heard_s = now_s()
            reply = session.on_reply(reply)
            if reply is not PENDING and (session.in_flight or not session.queued):
                return reply
        except BaseException as error:  # noqa: BLE001 - ``_read`` handles or raises it
            reply, failure = PENDING, error
        read = partial(self._io_read, disable_decoding=disable_decoding)
        deadline = Deadline.after(self._reply_timeout_s, started_s=started_s)
        try:
            return complete(self._read(read, deadline, failure=failure, reply=reply))
        finally:
            del failure  # breaks a reference cycle through the traceback

    def _read_with_options(self, disable_decoding: bool, options: dict[str, Any]) -> Any:
        if self._is_direct():
            return super().read_response(disable_decoding, **options)
        if self._held:
            return raise_if_error(self._held.pop())
        closes = options.pop("disconnect_on_error", True)
        timeout_s = options.pop("timeout", PENDING)
        # The caller has given no timeout, or has passed redis-py's marker for the default.
        if not isinstance(timeout_s, int | float | None):
            timeout_s = self._reply_timeout_s
        read = partial(self._io_read, disable_decoding=disable_decoding, **options)
        deadline = Deadline.after(timeout_s, is_poll=not closes)
        is_decoded_pop = self._decodes and not disable_decoding and self._session.is_popping
        read_reply = self._read_pop if is_decoded_pop else self._read
        if (reply := complete(read_reply(read, deadline, closes=closes))) is PENDING:
            raise self._timeout_error()
        return reply

    def can_read(self, timeout: float | None = 0) -> bool:
        if self._skips_check():
            return False
        if not (self.awaits_reply or self._session.is_streaming) or self._is_direct():
            return bool(super().can_read(timeout))  # type: ignore[arg-type]
        deadline = Deadline.after(timeout, is_poll=True)
        if self._session.is_streaming:
            return self._hold_next_frame(deadline)
        wait = partial(self._receive, self._await_data, deadline)
        return complete(self._run(wait, deadline, closes=False)) is not PENDING

    def _hold_next_frame(self, deadline: Deadline) -> bool:
        """Read a subscriber's next frame for ``read_response``, and return whether there is one.

        It is not enough that the socket is readable. The bytes may be only a position, or the
        node's close, and ``read_response`` would then block until the next message.
        """
        if not self._held:
            read = partial(self._io_read, push_request=True)
            try:
                if (frame := complete(self._read(read, deadline, closes=False))) is not PENDING:
                    self._held.append(frame)
            except redis.ResponseError as error:
                self._held.append(error)
        return bool(self._held)

    async def _await_data(self, timeout_s: float) -> None:
        if not self._parser.can_read(timeout_s):
            raise redis.TimeoutError("no data")

    # ---- I/O for ``RedisPyConnection`` ----

    def _io_caller(self) -> object:
        return threading.get_ident()  # with gevent, this identifies the greenlet

    def _io_set_timeout(self, timeout_s: float | None) -> None:
        self.socket_timeout = timeout_s
        self._sock.settimeout(timeout_s)
        self._parser.on_connect(self)  # the parser keeps its own copy of the timeout

    def _io_write(self, data: bytes | memoryview) -> int:
        if (sock := self._sock) is None:
            return len(data)  # pretend success; the next read reports the failure
        return int(sock.send(data))

    async def _io_read(self, timeout_s: float, **options: Any) -> Any:
        sock = self._open_socket()
        # After a timed-out read, wait for new bytes before calling redis-py again. Each call makes
        # redis-py parse the incomplete reply from its start, which is wasted without new bytes.
        if self._silence is not None:
            if not _is_readable(sock, timeout_s):
                raise redis.TimeoutError("no data")
            self._on_heard()
        try:
            sock.settimeout(max(timeout_s, TIMEOUT_MIN_S))
            return super().read_response(disconnect_on_error=False, **options)
        finally:
            try:
                sock.settimeout(self.socket_timeout)
            except OSError as error:  # another thread may have closed the socket
                raise_interruption(error)

    def _open_socket(self) -> socket.socket:
        sock: socket.socket | None = self._sock
        if sock is None:
            raise redis.ConnectionError("another thread has closed the connection")
        return sock

    async def _io_connect(self) -> None:
        super().connect()

    async def _io_disconnect(self) -> None:
        self.disconnect()

    async def _io_sleep(self, duration_s: float) -> None:
        time.sleep(duration_s)


class SSLConnection(Connection, SharingConnection):
    """A ``Connection`` with TLS. Each node's certificate must have that node's host name."""

    _probe_class: ClassVar[Any] = SharingConnection
    _blocking_class_name: ClassVar[str] = "SSLConnection"

    def __init__(self, **options: Any) -> None:
        super().__init__(**with_hostname_check(options))

    async def _io_connect(self) -> None:
        await super()._io_connect()
        self._keep_tls_session()


_CLASSES: Final = ConnectionClasses(redis, Connection, SSLConnection)


class _CleanPool(redis.ConnectionPool):
    """A pool that closes a returned connection on which a reply is still due."""

    def release(self, connection: Any) -> None:
        if connection.awaits_reply:
            connection.disconnect()
        super().release(connection)


class ConnectionPool(_CleanPool):
    """A pool of connections with failover. Its URL may name several nodes."""

    def __init__(
        self,
        connection_class: type = Connection,
        max_connections: int | None = None,
        **options: Any,
    ) -> None:
        options = _CLASSES.pool_options({**options, "connection_class": connection_class})
        super().__init__(max_connections=max_connections, **options)

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        return cls(**_CLASSES.url_options(url, options))


class BlockingConnectionPool(_CleanPool, redis.BlockingConnectionPool):
    """Like ``ConnectionPool``, but it waits for a free connection when all are in use."""

    def __init__(
        self, max_connections: int = 50, timeout: float | None = 20, **options: Any
    ) -> None:
        super().__init__(max_connections, timeout, **_CLASSES.pool_options(options))

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        return cls(**_CLASSES.url_options(url, options))


class _Pipeline(redis.client.Pipeline):
    """A pipeline that puts elements from BLPOP and the like back if ``execute`` raises."""

    def execute(self, raise_on_error: bool = True) -> list[Any]:
        pops = CallPops()
        try:
            return super().execute(raise_on_error)
        except BaseException as error:
            requeue(pops, error)
            raise


class Redis(redis.Redis):
    """A ``redis.Redis`` with failover and exactly-once writes.

    Every way of creating it gives both: the constructor, ``from_url``, or a connection pool.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        arguments = _CLASSES.client_options(args, dict(options))
        super().__init__(**arguments)
        given = (*args, options.get("connection_pool"))
        self.auto_close_connection_pool = not any(each is self.connection_pool for each in given)
        if self.auto_close_connection_pool:
            # The pool was created by redis-py, so give it this package's class.
            self.connection_pool.__class__ = ConnectionPool

    def execute_command(self, *args: Any, **options: Any) -> Any:
        if not will_block(args):
            return super().execute_command(*args, **options)
        pops = CallPops(will_block=True)
        try:
            return super().execute_command(*args, **options)
        except BaseException as error:
            requeue(pops, error)
            raise

    def pipeline(self, *args: Any, **options: Any) -> redis.client.Pipeline:
        pipeline = super().pipeline(*args, **options)
        # If another base class has supplied its own pipeline class, leave that alone.
        if type(pipeline) is redis.client.Pipeline:
            pipeline.__class__ = _Pipeline
        return pipeline

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        is_single = options.pop("single_connection_client", False)
        pool = ConnectionPool.from_url(url, **options)
        client = cls(connection_pool=pool, single_connection_client=is_single)
        client.auto_close_connection_pool = True
        return client
