"""Connection limits for a listening port. Each connection takes one of a fixed number of *slots*.

When all slots are taken, a new connection evicts the oldest one that has not logged in. So a port
never uses more files and threads than it has slots, and a flood of unauthenticated clients can't
lock users out. Such connections are also evicted when the process nears the system's limit on
threads (``kvstore/system/thread_limit.py``).

Some clients keep an extra connection, which never logs in, to check that the node is alive. Those
connections are not evicted, as long as they take no more than PROBING_SHARE_MAX of the slots.
"""

import errno
import logging
import socket
import socketserver
import ssl
import sys
import threading
import time
from typing import Final

from kvstore.errors import ProtocolError
from kvstore.node.client_state.client import Client
from kvstore.node.connections.accept_loop import AcceptLoopServer
from kvstore.settings.fd_limit import is_reserved_fd
from kvstore.system.thread_limit import TaskLimit
from raft.transport.sockets import LISTEN_BACKLOG, bind, plain_host, shutdown_socket
from raft.transport.tls import TlsSocket
from raft.util.clock import Clock
from raft.util.libc import IS_LINUX

log = logging.getLogger(__name__)

TOO_MANY_CLIENTS: Final = "max number of clients reached"  # Redis uses the same text.
SLOTS_MAX: Final = 64
PROBING_SHARE_MAX: Final = 0.25
# How long a new connection waits for an evicted one to free its slot. That normally takes
# milliseconds.
EVICTION_WAIT_S: Final = 1.0
ACCEPT_PAUSE_S: Final = 0.1


def log_connection_error(client_address: object, error: BaseException | None) -> None:
    """Log the error that has ended a connection.

    A disconnect or a protocol error is routine. Anything else is a bug, and is logged with its
    traceback.
    """
    if isinstance(error, OSError | ProtocolError):
        log.debug("connection ended client=%s: %r", client_address, error)
    else:
        log.error("connection failed client=%s", client_address, exc_info=error)


def accept_client(listening: socket.socket) -> tuple[socket.socket, object]:
    """Accept a connection as a blocking socket, with the address that Redis shows for it."""
    sock, address = listening.accept()
    if not IS_LINUX:
        sock.setblocking(True)  # Other systems copy the listening socket's non-blocking mode.
    if not isinstance(address, tuple):
        return sock, (listening.getsockname(), 0)
    return sock, (plain_host(address[0]), address[1])


class ConnectionSlot:
    """An accepted connection, which counts toward its port's connection limit."""

    def __init__(self, sock: socket.socket) -> None:
        self.client: Client | None = None  # It is None until the connection has been opened.
        self.sock = sock  # The accepted socket, or its TLS wrapper after ``start_tls``.
        self._is_disconnected = False

    @property
    def is_authenticated(self) -> bool:
        """Whether the client has logged in, or does not need to."""
        return self.client is not None and self.client.user is not None

    def start_tls(self, context: ssl.SSLContext) -> TlsSocket:
        """Wrap the socket in TLS. The caller then runs the handshake. Raises OSError."""
        self.sock = encrypted = TlsSocket(self.sock, context)
        # A concurrent ``disconnect`` may have used the old socket object, and so missed the TLS
        # socket. That method sets ``_is_disconnected`` first, so check the flag and finish its job.
        if self._is_disconnected:
            shutdown_socket(encrypted)
        return encrypted

    def await_client(self) -> bool:
        """Return whether to serve the new connection.

        A subclass may first wait for the client to send something, and return False if it stays
        silent.
        """
        return True

    def disconnect(self) -> None:
        """Shut the connection down. Any thread may call this."""
        self._is_disconnected = True
        if self.client is not None:
            self.client.socket.is_closed_on_purpose = True
        shutdown_socket(self.sock)

    def close(self) -> None:
        """Close the current socket, which with TLS is not the one that was accepted."""
        self.sock.close()


class LimitedTCPServer(AcceptLoopServer, socketserver.ThreadingTCPServer):
    """A TCP server with a connection limit. It binds on creation, so a port in use fails early."""

    daemon_threads = True
    request_queue_size = LISTEN_BACKLOG
    # If the system limits the number of threads, the node keeps some in reserve for its own work.
    # Connections to this port must leave this fraction of the reserve free. With 1.0 they may use
    # none of the reserve, and with 0.5 half of it.
    task_reserve_share = 1.0

    def __init__(self, host: str, port: int, clock: Clock) -> None:
        """Bind the address. Raises AddressError."""
        self.clock = clock
        super().__init__(bind(host, port), (host, port))
        self._task_limit = TaskLimit(clock=clock)
        # Guards the following fields, and is notified when a slot is freed.
        self._slot_freed = threading.Condition()
        self._slots: dict[object, ConnectionSlot] = {}  # The slots in use, by accepted socket.
        # The connections that may be closed to make room for new ones, oldest first. A client stays
        # listed after it has logged in, until a search for a connection to close finds and removes
        # it.
        self._unauthenticated: dict[object, ConnectionSlot] = {}
        # The connections that eviction has spared, because clients use them only to check whether
        # this node is alive. They take at most PROBING_SHARE_MAX of the slots.
        self._spared: set[object] = set()

    @property
    def slots_max(self) -> int:
        """The maximum number of simultaneous connections."""
        return SLOTS_MAX

    def slot_of(self, request: object) -> ConnectionSlot:
        """Return the object that tracks an accepted socket against the connection limit."""
        return self._slots[request]

    def handle_error(self, request: object, client_address: object) -> None:
        """Log the error that has ended a connection."""
        log_connection_error(client_address, sys.exception())

    # ---- The accepting thread ----

    def get_request(self) -> tuple[socket.socket, object]:
        """Accept a connection."""
        return self.accept(self.socket)

    def accept(self, listening: socket.socket) -> tuple[socket.socket, object]:
        """Accept a connection.

        If the process is out of file descriptors, this pauses briefly and raises. The client stays
        in the listen backlog.
        """
        try:
            return accept_client(listening)
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                log.warning("can't accept a client: %s", error.strerror)
                time.sleep(ACCEPT_PAUSE_S)
            raise  # socketserver then goes on to the next client.

    def process_request(self, request: object, client_address: object) -> None:
        """Give a new connection a slot and a thread, or refuse it."""
        assert isinstance(request, socket.socket)
        if is_reserved_fd(request.fileno()):
            log.warning("connection refused: the last open files are for the log (ulimit -n)")
            self.refuse(request, TOO_MANY_CLIENTS)
            return
        has_thread = self.has_thread_left()
        if not self._acquire_slot(request, has_thread=has_thread):
            if not has_thread:
                log.warning(
                    "connection refused: the last threads are reserved for the node. Raise the task "
                    "limit (--pids-limit of a container, TasksMax of systemd, ulimit -u)"
                )
            if not self._acquire_reserved_slot(request, has_thread=has_thread):
                self.refuse(request, TOO_MANY_CLIENTS)
                return
        try:
            self.start_serving(request, client_address)
        except RuntimeError as error:
            log.warning("connection refused client=%s: %s", client_address, error)
            self.refuse(request, "the server has no thread left for another client")

    def has_thread_left(self) -> bool:
        """Whether a new connection can have a thread."""
        return self._task_limit.allows_thread(self.task_reserve_share)

    def start_serving(self, request: socket.socket, client_address: object) -> None:
        """Give a connection its thread. Raises RuntimeError if the system has none left."""
        super().process_request(request, client_address)

    def refuse(self, request: socket.socket, reason: str) -> None:
        """Close a connection that exceeds the limit. ``reason`` is for the client."""
        self.shutdown_request(request)

    def _acquire_slot(self, sock: socket.socket, *, has_thread: bool) -> bool:
        """Take a slot, and evict an unauthenticated connection for it if necessary.

        Returns False if no slot can be freed. May wait for EVICTION_WAIT_S.
        """
        with self._slot_freed:
            is_full = len(self._slots) >= self.slots_max or not has_thread
            if is_full and not self._evict_unauthenticated():
                return False
            self._slots[sock] = self._unauthenticated[sock] = ConnectionSlot(sock)
            return True

    def _acquire_reserved_slot(self, sock: socket.socket, *, has_thread: bool) -> bool:
        """Take a reserved slot beyond the limit, or return False. Only subclasses have such slots."""
        return False

    def _evict_unauthenticated(self) -> bool:
        """Evict the oldest unauthenticated connection. Returns whether its slot was freed."""
        while self._unauthenticated:
            oldest = next(iter(self._unauthenticated))
            slot = self._unauthenticated.pop(oldest)
            if slot.is_authenticated:
                continue
            is_probing = slot.client is not None and slot.client.is_probing
            if not is_probing or len(self._spared) + 1 > PROBING_SHARE_MAX * self.slots_max:
                break
            self._spared.add(oldest)
        else:
            return False
        return self._evict(oldest)

    def _evict(self, request: object) -> bool:
        """Disconnect a connection. Returns whether its slot was freed in time."""
        log.info("closed a client: it has not logged in, and all slots are taken")
        self._slots[request].disconnect()
        return self._slot_freed.wait_for(lambda: request not in self._slots, EVICTION_WAIT_S)

    def close_request(self, request: object) -> None:
        """Release the slot. Called for every connection, including refused ones."""
        super().close_request(request)  # type: ignore[arg-type]
        with self._slot_freed:
            self._unauthenticated.pop(request, None)
            self._spared.discard(request)
            if (slot := self._slots.pop(request, None)) is not None:
                slot.close()
                self._slot_freed.notify_all()
