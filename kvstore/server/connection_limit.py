"""How many connections a port has, and which one yields.

If all are taken, the connection goes that has been there longest without a login. So a port never uses
more files and threads than it has places, and a crowd of strangers keeps no user out. The same happens
when the system's task limit is near (``kvstore/node/task_limit.py``).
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
LEAVE_S: Final = 1.0  # a thread whose connection was cut ends within milliseconds
ACCEPT_PAUSE_S: Final = 0.1
COMPLAINT_PAUSE_S: Final = 10.0


class Place:
    """That of one connection."""

    def __init__(self, sock: socket.socket) -> None:
        self.client: Client | None = None  # None: it has yet to say who it is
        self._sock = sock
        self._is_cut = False

    @property
    def has_user(self) -> bool:
        """Whether somebody has it who has logged in, or need not."""
        return self.client is not None and self.client.user is not None

    def encrypt(self, context: ssl.SSLContext) -> TlsSocket:
        """Speak TLS from now on. ``shake_hands`` has to follow. Raises OSError."""
        self._sock = encrypted = TlsSocket(self._sock, context)
        # ``cut`` writes _is_cut, then reads _sock. So one of the two cuts this socket.
        if self._is_cut:
            cut(encrypted)
        return encrypted

    def cut(self) -> None:
        """End the connection. From any thread."""
        self._is_cut = True
        cut(self._sock)

    def close(self) -> None:
        """With TLS the connection has another socket than the one that was accepted."""
        self._sock.close()


class Port(socketserver.ThreadingTCPServer):
    """Bound from its creation on, so that a port in use is known at once. It accepts when told to."""

    daemon_threads = True
    request_queue_size = LISTEN_BACKLOG
    task_reserve_share = 1.0  # how much of the reserve of threads its connections leave free

    def __init__(self, host: str, port: int) -> None:
        """Bind the address. Raises AddressError."""
        bound = bind(host, port)
        super().__init__((host, port), socketserver.BaseRequestHandler, bind_and_activate=False)
        self.socket.close()  # it can only be of IPv4
        self.socket = bound
        self._task_limit = TaskLimit()
        self._warned_s = -math.inf  # when the log last told of a lack of files or threads
        # Guards the following fields, and is notified when a place is free again.
        self._change = threading.Condition()
        self._taken: dict[object, Place] = {}  # by the sockets that were accepted
        # The same without those that were cut, or were seen to have a user. The oldest come first.
        self._strangers: dict[object, Place] = {}

    @property
    def places_max(self) -> int:
        """How many connections it has at a time."""
        return PLACES_MAX

    def place_of(self, request: object) -> Place:
        """The place of a connection, by the socket that was accepted."""
        return self._taken[request]

    def handle_error(self, request: object, client_address: object) -> None:
        """Mostly the other side is gone. A bug ends the connection that met it."""
        error = sys.exception()
        if isinstance(error, OSError):
            log.debug("connection ended client=%s: %r", client_address, error)
        else:
            log.error("connection failed client=%s", client_address, exc_info=error)

    # ---- The thread that accepts ----

    def get_request(self) -> tuple[socket.socket, object]:
        """Accept a connection."""
        return self.accept(self.socket)

    def accept(self, listening: socket.socket) -> tuple[socket.socket, object]:
        """If the system has no file left, rest for a moment; the client waits meanwhile."""
        try:
            return listening.accept()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                self._complain("can't accept a client: %s", error.strerror)
                time.sleep(ACCEPT_PAUSE_S)
            raise  # socketserver then goes on to the next client

    def _complain(self, text: str, *values: object) -> None:
        """Log it, but not for each client of a crowd."""
        if time.monotonic() > self._warned_s + COMPLAINT_PAUSE_S:
            self._warned_s = time.monotonic()
            log.warning(text, *values)

    def process_request(self, request: object, client_address: object) -> None:
        """Give a new connection its place and its thread, or refuse it."""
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
        """End a connection that there is no room for; ``why`` is for its client."""
        self.shutdown_request(request)

    def _take_place(self, sock: socket.socket, *, has_thread: bool) -> bool:
        """Whether there is one: users may have all of them. May wait for LEAVE_S."""
        with self._change:
            is_full = len(self._taken) >= self.places_max or not has_thread
            if is_full and not self._make_room():
                return False
            self._taken[sock] = self._strangers[sock] = Place(sock)
            return True

    def _make_room(self) -> bool:
        """Whether the oldest stranger has gone."""
        while self._strangers:
            oldest = next(iter(self._strangers))
            if not self._strangers.pop(oldest).has_user:
                break
        else:
            return False
        self._taken[oldest].cut()
        return self._change.wait_for(lambda: oldest not in self._taken, LEAVE_S)

    def close_request(self, request: object) -> None:
        """Called at the end of every connection, also of one that was refused."""
        super().close_request(request)  # type: ignore[arg-type]
        with self._change:
            self._strangers.pop(request, None)
            if (place := self._taken.pop(request, None)) is not None:
                place.close()
                self._change.notify()
