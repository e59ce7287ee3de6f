"""``kvstore.redis`` for asyncio: ``failover.py`` on redis-py's streams, with pools and a client.

from kvstore.redis.asyncio import Redis
r = Redis.from_url("redis://a:6379,b:6379,c:6379/0")
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar, Final, Self

import redis.asyncio
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from kvstore.redis.commands import Request, command_name, split_requests
from kvstore.redis.errors import (
    NoNodeError,
    NotExactlyOnceWarning,
    OutcomeUnknownError,
    ReplyLostError,
    ReplyTimeoutError,
    UnreachableError,
)
from kvstore.redis.failover import FailoverConnection
from kvstore.redis.failures import Deadline, forbids_retry
from kvstore.redis.options import ConnectionClasses, with_hostname_check
from kvstore.redis.session import PENDING, Session

__all__ = [
    "BlockingConnectionPool",
    "Connection",
    "ConnectionPool",
    "NoNodeError",
    "NotExactlyOnceWarning",
    "OutcomeUnknownError",
    "Redis",
    "ReplyLostError",
    "ReplyTimeoutError",
    "SSLConnection",
    "UnreachableError",
    "from_url",
]


class Connection(FailoverConnection, redis.asyncio.Connection):
    """A ``redis.asyncio.Connection`` with failover and exactly-once writes."""

    _no_retry: ClassVar[Any] = Retry(NoBackoff(), 0)
    _probe_class: ClassVar[Any] = redis.asyncio.Connection

    async def connect(self) -> None:
        if self._is_ready or self._is_plain:
            if self.is_connected:
                return
            self._on_disconnect()  # redis-py can close a connection without ``disconnect``
        if self._is_connector():
            await super().connect()
        elif self._cluster.has_sessions is False:
            await self.retry.call_with_retry(self._open, lambda error: asyncio.sleep(0))
        else:
            await self._open()

    async def disconnect(self, *args: Any, **options: Any) -> None:
        self._on_disconnect()
        probe, self._probe = self._probe, None
        if self._writer is not None and self._writer.transport.get_write_buffer_size():
            self._writer.transport.abort()  # closing would wait for a node that may be frozen
        try:
            await super().disconnect(*args, **options)
        finally:
            if probe is not None:
                await probe.disconnect(nowait=True)

    async def send_command(self, *args: Any, **options: Any) -> None:
        request = command_name(args[0]), b"".join(self.pack_command(*args))
        await self._send_requests([request], options.get("check_health", True))

    async def send_packed_command(self, command: Any, check_health: bool = True) -> None:
        if self._is_direct():
            await super().send_packed_command(command, check_health and self._is_plain)
        else:
            await self._send_requests(split_requests(command), check_health)

    async def _send_requests(self, requests: list[Request], check_health: bool) -> None:
        if not self._is_ready:
            if not (self.awaits_reply or self._is_direct()):
                await self.connect()
            if self._is_direct():
                await self.send_packed_command([data for _, data in requests], check_health)
                return
        if self.health_check_interval and check_health and not self.awaits_reply:
            await self.check_health()
        if not self._send_now(requests):
            await self._send_rest()

    async def read_response(
        self, disable_decoding: bool = False, timeout: float | None = None, **options: Any
    ) -> Any:
        session = self._session
        if options or timeout is not None or not (self._is_ready and session.in_flight):
            return await self._read_with_options(disable_decoding, timeout, options)
        started_s, failure = time.monotonic(), None
        try:
            async with asyncio.timeout(self._first_wait_s):
                reply = await super().read_response(disable_decoding, disconnect_on_error=False)
            reply = session.on_reply(reply)
            if reply is not PENDING and (session.in_flight or not session.queued):
                return reply
        except BaseException as error:  # noqa: BLE001 - ``_read`` handles or raises it
            reply, failure = PENDING, error
        read = partial(self._io_read, disable_decoding=disable_decoding)
        deadline = Deadline.after(self._options.reply_timeout_s, started_s=started_s)
        try:
            return await self._read(read, deadline, failure=failure, reply=reply)
        finally:
            del failure  # its traceback refers to this frame

    async def _read_with_options(
        self, disable_decoding: bool, timeout_s: float | None, options: dict[str, Any]
    ) -> Any:
        if self._is_direct():
            return await super().read_response(disable_decoding, timeout_s, **options)
        closes = options.pop("disconnect_on_error", True)
        read = partial(self._io_read, disable_decoding=disable_decoding, **options)
        if timeout_s is None:
            deadline = Deadline.after(self._options.reply_timeout_s, is_poll=not closes)
        else:
            deadline = Deadline.after(timeout_s, is_poll=True)
        if (reply := await self._read(read, deadline, closes=closes)) is not PENDING:
            return reply
        if timeout_s is None:
            raise self._timeout_error()
        return None  # as redis-py does at the end of an explicit timeout

    # ---- I/O for ``FailoverConnection`` ----

    def _io_caller(self) -> object:
        try:
            return asyncio.current_task()
        except RuntimeError:  # the garbage collector closes a coroutine after its loop
            return None

    @staticmethod
    def _io_guard_retry(retry: Any, session: Session) -> Callable[..., Any]:
        def call_with_retry(do: Any, fail: Any, *args: Any, **options: Any) -> Any:
            batch_count = session.batch_count

            async def on_failure(error: Exception, *details: Any) -> None:
                if batch_count == session.batch_count and not forbids_retry(error):
                    await fail(error, *details)
                    return
                # It cleans up, but its WatchError would claim that nothing was written.
                with suppress(redis.RedisError):
                    await fail(error, *details)
                raise error

            return type(retry).call_with_retry(retry, do, on_failure, *args, **options)

        return call_with_retry

    def _io_set_timeout(self, timeout_s: float | None) -> None:
        # In session mode this class times each read itself.
        self.socket_timeout = timeout_s if self._is_plain else None

    def _io_write(self, data: bytes | memoryview) -> int:
        if self._writer is None or self._writer.transport.is_closing():
            raise ConnectionError("the connection is closed")
        self._writer.write(data)  # no drain: the wait for the replies limits the buffer
        return len(data)

    async def _io_read(self, timeout_s: float, **options: Any) -> Any:
        async with asyncio.timeout(timeout_s):
            return await super().read_response(disconnect_on_error=False, **options)

    async def _io_connect(self) -> None:
        await super().connect()

    async def _io_disconnect(self) -> None:
        await self.disconnect(nowait=True)

    async def _io_probe(self, request: bytes, timeout_s: float) -> None:
        probe = self._probe or self._probe_class(
            host=self.host, port=self.port, **self._probe_options
        )
        self._probe = probe
        probe.socket_timeout = probe.socket_connect_timeout = timeout_s
        await probe.send_packed_command([request])
        await probe.read_response()

    async def _io_sleep(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)


class SSLConnection(Connection, redis.asyncio.SSLConnection):
    """A ``Connection`` with TLS. Each node's certificate must have that node's host name."""

    _probe_class: ClassVar[Any] = redis.asyncio.SSLConnection

    def __init__(self, **options: Any) -> None:
        super().__init__(**with_hostname_check(options))


_CLASSES: Final = ConnectionClasses(redis.asyncio, Connection, SSLConnection)


class ConnectionPool(redis.asyncio.ConnectionPool):
    """A pool of protected connections. Its URL may name several nodes."""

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


class BlockingConnectionPool(redis.asyncio.BlockingConnectionPool):
    """A pool of protected connections that waits for a free one. Its URL may name several nodes."""

    def __init__(
        self, max_connections: int = 50, timeout: float | None = 20, **options: Any
    ) -> None:
        super().__init__(max_connections, timeout, **_CLASSES.pool_options(options))

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        return cls(**_CLASSES.url_options(url, options))


class Redis(redis.asyncio.Redis):
    """A ``redis.asyncio.Redis`` whose connections are protected, whichever constructor made it."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**_CLASSES.client_options((), dict(options)))
        if options.get("connection_pool") is None:
            self.auto_close_connection_pool = options.get("auto_close_connection_pool") is not False

    @classmethod
    def from_url(
        cls,
        url: str,
        single_connection_client: bool = False,
        auto_close_connection_pool: bool | None = None,
        **options: Any,
    ) -> Self:
        pool = ConnectionPool.from_url(url, **options)
        client = cls(connection_pool=pool, single_connection_client=single_connection_client)
        client.auto_close_connection_pool = auto_close_connection_pool is not False
        return client


from_url: Final = Redis.from_url
