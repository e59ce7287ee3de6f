"""Connection limits for a listening port.

When all slots are taken, the oldest unauthenticated connection is evicted. So a port never uses
more files and threads than it has slots, and a flood of unauthenticated clients can't lock users
out. The same applies near the system's task limit (``kvstore/node/task_limit.py``).
"""

from __future__ import annotations

import errno
import logging
import math
import socket
import socketserver
import ssl
import sys
import threading
import time
from typing import Final

from kvstore.node.task_limit import TaskLimit
from kvstore.service.client import Client
from kvstore.settings.open_files import is_one_of_the_last
from raft.transport.sockets import LISTEN_BACKLOG, bind, cut
from raft.transport.tls import TlsSocket

log = logging.getLogger(__name__)

PLACES_MAX: Final = 64
LEAVE_S: Final = 1.0  # the thread of an evicted connection exits within milliseconds
ACCEPT_PAUSE_S: Final = 0.1
COMPLAINT_PAUSE_S: Final = 10.0


class Place:
    """One connection's slot in a port's limit."""

    def __init__(self, sock: socket.socket) -> None:
        self.client: Client | None = None  # None until the client is identified
        self._sock = sock
        self._is_cut = False

    @property
    def has_user(self) -> bool:
        """Whether the client has logged in, or does not need to."""
        return self.client is not None and self.client.user is not None

    def encrypt(self, context: ssl.SSLContext) -> TlsSocket:
        """Wrap the socket in TLS. The caller then runs the handshake. Raises OSError."""
        self._sock = encrypted = TlsSocket(self._sock, context)
        # ``disconnect`` sets the flag and then reads _sock, so one of the two shuts this socket
        # down.
        if self._is_cut:
            cut(encrypted)
        return encrypted

    def cut(self) -> None:
        """Shut the connection down. Any thread."""
        self._is_cut = True
        cut(self._sock)

    def close(self) -> None:
        """Close the current socket, which with TLS is not the one that was accepted."""
        self._sock.close()


class Port(socketserver.ThreadingTCPServer):
    """A TCP server with a connection limit. It binds on creation, so a port in use fails early."""

    daemon_threads = True
    request_queue_size = LISTEN_BACKLOG
    task_reserve_share = 1.0  # the share of the thread reserve that its connections leave free

    def __init__(self, host: str, port: int) -> None:
        """Bind the address. Raises AddressError."""
        bound = bind(host, port)
        super().__init__((host, port), socketserver.BaseRequestHandler, bind_and_activate=False)
        self.socket.close()  # socketserver's own socket is IPv4 only
        self.socket = bound
        self._task_limit = TaskLimit()
        self._warned_s = -math.inf  # when a lack of files or threads was last logged
        # Guards the following fields, and is notified when a slot is freed.
        self._change = threading.Condition()
        self._taken: dict[object, Place] = {}  # by accepted socket
        # The slots not yet evicted or seen to be authenticated, oldest first.
        self._strangers: dict[object, Place] = {}

    @property
    def places_max(self) -> int:
        """The maximum number of simultaneous connections."""
        return PLACES_MAX

    def place_of(self, request: object) -> Place:
        """Return the slot of an accepted socket."""
        return self._taken[request]

    def handle_error(self, request: object, client_address: object) -> None:
        """Log a connection's error: usually a disconnect. A bug closes only the connection that hit it."""
        error = sys.exception()
        if isinstance(error, OSError):
            log.debug("connection ended client=%s: %r", client_address, error)
        else:
            log.error("connection failed client=%s", client_address, exc_info=error)

    # ---- The accepting thread ----

    def get_request(self) -> tuple[socket.socket, object]:
        """Accept a connection."""
        return self.accept(self.socket)

    def accept(self, listening: socket.socket) -> tuple[socket.socket, object]:
        """Accept a connection. Pauses briefly if out of file descriptors; the client stays in the
        backlog.
        """
        try:
            return listening.accept()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                self._complain("can't accept a client: %s", error.strerror)
                time.sleep(ACCEPT_PAUSE_S)
            raise  # socketserver then goes on to the next client

    def _complain(self, text: str, *values: object) -> None:
        """Log a warning at most once per WARNING_INTERVAL_S."""
        if time.monotonic() > self._warned_s + COMPLAINT_PAUSE_S:
            self._warned_s = time.monotonic()
            log.warning(text, *values)

    def process_request(self, request: object, client_address: object) -> None:
        """Give a new connection a slot and a thread, or refuse it."""
        assert isinstance(request, socket.socket)
        if is_one_of_the_last(request.fileno()):
            self._complain("connection refused: the last open files are for the log (ulimit -n)")
            self.refuse(request, "max number of clients reached")
            return
        has_thread = self._task_limit.allows_thread(self.task_reserve_share)
        if not self._take_place(request, has_thread=has_thread):
            if not has_thread:
                self._complain(
                    "connection refused: the last threads are reserved for the node. Raise the task "
                    "limit (--pids-limit of a container, TasksMax of systemd, ulimit -u)"
                )
            self.refuse(request, "max number of clients reached")
            return
        try:
            super().process_request(request, client_address)
        except RuntimeError as error:
            self._complain("connection refused client=%s: %s", client_address, error)
            self.refuse(request, "the server has no thread left for another client")

    def refuse(self, request: socket.socket, why: str) -> None:
        """Close a connection that exceeds the limit. ``reason`` is for the client."""
        self.shutdown_request(request)

    def _take_place(self, sock: socket.socket, *, has_thread: bool) -> bool:
        """Take a slot, or return False if users hold them all. May wait for EVICTION_WAIT_S."""
        with self._change:
            is_full = len(self._taken) >= self.places_max or not has_thread
            if is_full and not self._make_room():
                return False
            self._taken[sock] = self._strangers[sock] = Place(sock)
            return True

    def _make_room(self) -> bool:
        """Evict the oldest unauthenticated connection. Returns whether its slot was freed."""
        while self._strangers:
            oldest = next(iter(self._strangers))
            if not self._strangers.pop(oldest).has_user:
                break
        else:
            return False
        self._taken[oldest].cut()
        return self._change.wait_for(lambda: oldest not in self._taken, LEAVE_S)

    def close_request(self, request: object) -> None:
        """Release the slot. Called for every connection, including refused ones."""
        super().close_request(request)  # type: ignore[arg-type]
        with self._change:
            self._strangers.pop(request, None)
            if (place := self._taken.pop(request, None)) is not None:
                place.close()
                self._change.notify()
