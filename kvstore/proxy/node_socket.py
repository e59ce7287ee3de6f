"""``NodeSocket``: one asyncio connection to a node, and ``Connector``, which opens it."""

import asyncio
import logging
import ssl
from asyncio import sslproto
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, Protocol

from kvstore.failover.errors import (
    LinkError,
    ReplyError,
    SilenceError,
    failure_of_os_error,
    failure_of_reply,
)
from kvstore.failover.nodes import KnownNode
from kvstore.failover.tls_sessions import SharedContext
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.proxy.reply_scanner import ReplyScanner, decode

log = logging.getLogger(__name__)

# The size of the buffer that asyncio allocates for each read. Its default is 256 KiB.
READ_BYTES: Final = 64 * 1024
_TLS_READ_BYTES: Final = 17 * 1024  # one TLS record; asyncio keeps such a buffer per connection
# The limit for a reply to one of the proxy's own requests. It is far more than any node sends.
_OWN_REPLY_BYTES_MAX: Final = 16 * 1024 * 1024


class FrameHandler(Protocol):
    """Gets the replies and pushed messages of a ``NodeSocket`` as they arrive."""

    def on_frames(self, frames: list[bytes], scanner: ReplyScanner) -> None: ...
    def on_link_lost(self, failure: LinkError) -> None: ...


class NodeSocket(asyncio.Protocol):
    """A connection to a node. Its replies are queued for ``read``, or passed to a handler."""

    def __init__(self, node: KnownNode, connector: Connector) -> None:
        self.node, self._connector = node, connector
        self._transport: asyncio.Transport | None = None
        self._handler: FrameHandler | None = None
        self._scanner = ReplyScanner()
        self._frames: deque[bytes] | None = deque()
        # Returns True if a frame is a pushed message, such as a pub/sub message, and not a reply.
        # ``read`` skips such messages. They wait in ``_messages`` until ``hand_to`` passes them on.
        self.is_message: Callable[[bytes], bool] | None = None
        self._messages: list[bytes] = []
        self._failure: LinkError | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._connecting: asyncio.Timeout | None = None
        # The TLS connection, kept until the first reply has arrived and its session can be saved.
        self._tls: ssl.SSLObject | None = None

    @property
    def is_new(self) -> bool:
        return self._transport is None

    @property
    def has_partial_frame(self) -> bool:
        return self._scanner.has_rest

    async def connect(self, timeout_s: float) -> None:
        """Connect to the node. Raises a LinkError."""
        try:
            async with asyncio.timeout(timeout_s) as self._connecting:
                self._transport = await self._connector.connect(self.node, lambda: self)
                self._tls = self._transport.get_extra_info("ssl_object")
        except (OSError, UnicodeError) as error:  # UnicodeError: an invalid host name
            raise self._failure or self._failure_of(error) from None
        finally:
            self._connecting = None

    def interrupt(self, failure: LinkError) -> None:
        """Make a pending ``connect`` or ``read`` raise ``failure`` at once."""
        if self._connecting is not None and not self._connecting.expired():
            self._connecting.reschedule(0)
        self._fail(failure)

    def _failure_of(self, error: BaseException) -> LinkError:
        text = "connection refused" if isinstance(error, ConnectionRefusedError) else str(error)
        return failure_of_os_error(error)(f"{self.node}: {text or 'no answer'}")

    def write(self, data: bytes | memoryview) -> None:
        """Send all of ``data``. A connection error is raised by the next read, not here."""
        if self._transport is not None and self._failure is None:
            # If the socket takes only part of the data, asyncio slices off the rest. A memoryview
            # avoids a copy there.
            self._transport.write(data if len(data) <= READ_BYTES else memoryview(data))

    async def read(self, timeout_s: float) -> Any:
        """Return the next reply, decoded. Raises a LinkError on a failure or an error reply."""
        assert self._frames is not None
        loop = asyncio.get_running_loop()
        # Use a timer instead of ``asyncio.timeout``. After the process has been suspended,
        # ``asyncio.timeout`` would raise even if the reply is already waiting in the socket.
        if not self._frames and self._failure is None:
            self._waiter = loop.create_future()
            timer = loop.call_later(timeout_s, self._wake)
            try:
                await self._waiter
            finally:
                timer.cancel()
        if not self._frames:
            raise self._failure or SilenceError(f"{self.node}: no answer")
        if self._tls is not None:
            self._connector.keep_session(self.node, self._tls)
            self._tls = None
        reply = decode(self._frames.popleft())
        if isinstance(reply, ReplyError):
            if error_kind(reply) is ErrorKind.TLS_REQUIRED and self._connector.on_tls_demanded():
                raise LinkError(f"{self.node} demands TLS")
            raise failure_of_reply(str(reply))
        return reply

    async def ask(self, request: bytes, timeout_s: float) -> Any:
        """Connect if need be, send a request, and return its reply. Raises a LinkError."""
        if self.is_new:
            await self.connect(timeout_s)
        self.write(request)
        return await self.read(timeout_s)

    def hand_to(self, handler: FrameHandler) -> None:
        """Pass all replies and messages to ``handler.on_frames``, starting with queued ones."""
        frames = [*self._messages, *(self._frames or ())]
        self._messages, self._frames, self._handler = [], None, handler
        handler.on_frames(frames, self._scanner)
        if self._failure is not None and self._handler is handler:
            handler.on_link_lost(self._failure)

    def set_handler(self, handler: FrameHandler) -> None:
        """Pass all further replies and messages to ``handler``.

        Call this only when all requests have been answered.
        """
        self._frames, self._handler = None, handler

    def take_back(self) -> None:
        """Remove the handler, so that replies are queued for ``read`` again."""
        self._frames, self._handler = deque(), None

    def set_reading(self, is_reading: bool) -> None:
        if self._transport is not None and not self._transport.is_closing():
            (self._transport.resume_reading if is_reading else self._transport.pause_reading)()

    def close(self) -> None:
        """Close without flushing, because a frozen node would never accept the unsent data."""
        self._handler = None
        if self._transport is not None:
            self._transport.abort()

    # ---- From asyncio ----

    def data_received(self, data: bytes) -> None:
        try:
            frames = self._scanner.feed(data)
        except LinkError as failure:
            self._fail(failure)
            return
        if self._handler is not None:
            self._handler.on_frames(frames, self._scanner)
        elif self._scanner.begun_bytes > _OWN_REPLY_BYTES_MAX:
            self._fail(LinkError(f"{self.node}: the reply is too long"))
        elif self._frames is not None:
            for frame in frames:
                is_message = self.is_message is not None and self.is_message(frame)
                (self._messages if is_message else self._frames).append(frame)
            if self._frames:
                self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(self._failure_of(exc or ConnectionError("the connection was closed")))

    def _fail(self, failure: LinkError) -> None:
        if self._failure is None:
            self._failure, handler = failure, self._handler
            self.close()
            self._wake()
            if handler is not None:
                handler.on_link_lost(failure)

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


@dataclass(frozen=True)
class TlsFiles:
    """The TLS files for connections to nodes. Without ``authority``, the system's CAs apply."""

    authority: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    is_on: bool = True  # if False, TLS is used only after a node has demanded it

    def load(self) -> ssl.SSLContext:
        """Build the TLS context. Raises ValueError, which names the file and its problem."""
        for path in filter(None, (self.authority, self.certificate, self.key)):
            try:
                path.open("rb").close()
            except OSError as error:
                raise ValueError(f"can't read {path}: {error.strerror}") from None
        try:
            context = ssl.create_default_context(cafile=self.authority)
        except OSError:
            raise ValueError(f"{self.authority} has no certificate in PEM format") from None
        # Python enables strict X.509 checks by default. They reject a CA made with a plain
        # `openssl req`, which the nodes accept.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        try:
            if self.certificate is not None:
                context.load_cert_chain(self.certificate, self.key, password=b"")
        except OSError:
            raise ValueError(
                f"{self.certificate} and {self.key or 'the key in it'} must be a certificate and its"
                " own key, in PEM format and without a passphrase"
            ) from None
        return context

    def versions(self) -> list[int]:
        """Return the files' modification times, to detect changes. Raises OSError."""
        paths = filter(None, (self.authority, self.certificate, self.key))
        return [path.stat().st_mtime_ns for path in paths]


class Connector:
    """Opens connections to nodes, with TLS if configured. Unusable ``files`` raise ValueError."""

    def __init__(self, files: TlsFiles | None = None) -> None:
        self._files = files
        self._context: SharedContext | None = None
        self._versions: list[int] = []
        if files is not None and files.is_on:
            self._context, self._versions = SharedContext(files.load()), files.versions()
        sslproto.SSLProtocol.max_size = _TLS_READ_BYTES

    def on_tls_demanded(self) -> bool:
        """Turn TLS on if possible, as a node has demanded it. Return whether it is on."""
        if self._files is not None and not self._files.is_on:
            self._files = replace(self._files, is_on=True)
            log.warning("using TLS, since a node demands it: set KV_TLS_CA, or use rediss://")
            self.reload_files()
        return self._context is not None

    def reload_files(self) -> None:
        """Reload the TLS files if they have changed. If they are unusable, warn once."""
        if self._files is None or not self._files.is_on:
            return
        try:
            if (versions := self._files.versions()) != self._versions:
                self._versions = versions
                self._context = SharedContext(self._files.load())
                log.info("loaded the changed TLS files")
        except ValueError as error:
            log.warning("keeping the old TLS files: %s", error)
        except OSError:
            return  # a TLS file is probably being replaced, so try again next time

    async def connect(
        self, node: KnownNode, make: Callable[[], asyncio.Protocol]
    ) -> asyncio.Transport:
        """Open a connection to the node. Raises OSError."""
        loop = asyncio.get_running_loop()
        context: Any = self._context and self._context.towards(node.host, node.port)
        transport, _ = await loop.create_connection(make, node.host, node.port, ssl=context)
        limit_reads(transport)
        return transport

    def keep_session(self, node: KnownNode, connection: ssl.SSLObject) -> None:
        """Let later connections to the node resume this one's TLS session."""
        assert self._context is not None
        self._context.towards(node.host, node.port).keep_session(connection)


def limit_reads(transport: asyncio.BaseTransport) -> None:
    """Shrink the buffer that asyncio allocates for each read.

    The default buffer is so large that malloc makes a system call to get it.
    """
    if hasattr(transport, "max_size"):
        transport.max_size = READ_BYTES
