"""The listener for ``--unix-socket``.

Rule: a file is removed only if it is a socket that nobody listens on, or this process's own.

Runs on the thread ``accept-local``. Its clients share the connection slots of the ``TCPServer``.
"""

from __future__ import annotations

import fcntl
import os
import socket
import socketserver
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from kvstore.server.connection_limit import LimitedTCPServer
from kvstore.settings.config import SOCKET_MODE
from raft.transport.sockets import LISTEN_BACKLOG, AddressError


class SocketTakenError(AddressError):
    """Another process listens on the socket path. It may be about to exit."""


class UnixSocketListener(socketserver.UnixStreamServer):
    """Accepts clients on a Unix socket. Those that connect early wait in the backlog."""

    def __init__(self, path: Path, port: LimitedTCPServer) -> None:
        """Listen on ``path``. Raises AddressError."""
        listening = listen_at(path)
        super().__init__(str(path), socketserver.BaseRequestHandler, bind_and_activate=False)
        self.socket.close()
        self.socket = listening
        self._path = path.absolute()
        self._file = self._path.lstat()
        self._port = port
        self.between_accepts: Callable[[], None] = lambda: None

    def get_request(self) -> tuple[socket.socket, object]:
        """Accept a client."""
        return self._port.accept(self.socket)

    def service_actions(self) -> None:
        """Run between two accepts."""
        self.between_accepts()

    def process_request(self, request: object, client_address: object) -> None:
        """Hand the connection to the TCP server, which assigns its slot."""
        self._port.process_request(request, client_address)

    def remove_file(self) -> None:
        """Remove the socket file, unless another process has replaced it, or the socket is closed.

        A later file can reuse an inode number, but not while the old file is open.
        """
        with suppress(OSError):
            if self.socket.fileno() >= 0 and os.path.samestat(self._path.lstat(), self._file):
                self._path.unlink()

    def server_close(self) -> None:
        """Remove the socket file and stop listening."""
        self.remove_file()
        super().server_close()


def listen_at(path: Path) -> socket.socket:
    """Return a Unix socket that listens on ``path``. Raises AddressError."""
    directory = None
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        directory = os.open(path.parent, os.O_RDONLY)
        # Otherwise two nodes starting together could both find a stale file, and one would remove
        # the other's new socket.
        fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        _remove_stale_socket(path)
        sock.bind(str(path))
        path.chmod(SOCKET_MODE)
        sock.listen(LISTEN_BACKLOG)
    except BlockingIOError as error:
        sock.close()
        raise SocketTakenError(f"can't listen on {path}: its directory is locked") from error
    except OSError as error:
        sock.close()
        why = f"there is no directory {path.parent}" if directory is None else error.strerror
        raise AddressError(f"can't listen on {path}: {why}") from error
    except AddressError:
        sock.close()
        raise
    finally:
        if directory is not None:
            os.close(directory)
    return sock


def _remove_stale_socket(path: Path) -> None:
    """Remove a socket file left by a killed process. Raises AddressError if anything else is there."""
    try:
        is_socket = stat.S_ISSOCK(path.lstat().st_mode)
    except FileNotFoundError:
        return
    if not is_socket:
        raise AddressError(f"can't listen on {path}: a file that is not a socket is in its place")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink()
            return
        except BlockingIOError:  # the listener's backlog is full
            pass
    raise SocketTakenError(f"can't listen on {path}: another process does")
