"""The listener for ``--unix-socket``.

Rule: a socket file is removed only if nobody listens on it, or if this process has created it.

``kvstore/node/connections/extra_listener.py`` accepts the clients.
"""

import fcntl
import grp
import os
import shutil
import socket
import stat
from contextlib import suppress
from pathlib import Path

from kvstore.node.connections.connection_limit import LimitedTCPServer
from kvstore.node.connections.extra_listener import ExtraListener
from kvstore.settings.config import SOCKET_MODE
from raft.transport.sockets import LISTEN_BACKLOG, AddressError


class SocketTakenError(AddressError):
    """Another process listens on the socket path. It may be about to exit."""


class UnixSocketListener(ExtraListener):
    """Accepts clients on a Unix socket, and removes its file at the end."""

    def __init__(
        self, path: Path, port: LimitedTCPServer, mode: int = SOCKET_MODE, group: str = ""
    ) -> None:
        """Listen on ``path``. Raises AddressError."""
        super().__init__(listen_at(path, mode, group), port)
        self._path = path.absolute()
        self._file = self._path.lstat()

    def remove_file(self) -> None:
        """Remove the socket file, unless another process has replaced it.

        Call this before closing the socket, or it does nothing. We recognize our file by its inode
        number, and after the close another file could have that number.
        """
        with suppress(OSError):
            if self.socket.fileno() >= 0 and os.path.samestat(self._path.lstat(), self._file):
                self._path.unlink()

    def server_close(self) -> None:
        """Remove the socket file and stop listening."""
        self.remove_file()
        super().server_close()


def _lock_if_possible(directory: int) -> None:
    """Lock a directory, if its file system can. Raises BlockingIOError if another process has the
    lock.
    """
    try:
        fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise
    except OSError:
        pass  # Some file systems, such as NFS, can't lock a directory.


def listen_at(path: Path, mode: int = SOCKET_MODE, group: str = "") -> socket.socket:
    """Return a Unix socket that listens on ``path``. Raises AddressError."""
    directory = None
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        directory = os.open(path.parent, os.O_RDONLY)
        # Lock the directory. Otherwise two nodes that start together could both find a stale socket
        # file, and the slower one would remove the socket that the faster one has just created.
        _lock_if_possible(directory)
        if _is_stale_socket(path):
            path.unlink()
        sock.bind(str(path))
        if group:
            _give_to_group(path, group)
        path.chmod(mode)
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


def check_socket_file(path: Path, group: str = "") -> None:
    """Raise AddressError if ``listen_at`` is certain to fail. This changes nothing."""
    if not path.parent.is_dir():
        raise AddressError(f"can't listen on {path}: there is no directory {path.parent}")
    if not os.access(path.parent, os.W_OK):
        raise AddressError(f"can't listen on {path}: this user can't write to {path.parent}")
    if group:
        try:
            grp.getgrnam(group)
        except KeyError as error:
            raise _group_error(path, group) from error
    _is_stale_socket(path)


def _give_to_group(path: Path, group: str) -> None:
    try:
        shutil.chown(path, group=group)
    except (LookupError, PermissionError) as error:
        raise _group_error(path, group) from error


def _group_error(path: Path, group: str) -> AddressError:
    return AddressError(
        f"unixsocketgroup: can't give {path} to the group {group}. Name a group of which user "
        f"{os.getuid()} is a member"
    )


def _is_stale_socket(path: Path) -> bool:
    """Whether a killed process has left its socket file. Raises AddressError if anything else is there."""
    try:
        is_socket = stat.S_ISSOCK(path.lstat().st_mode)
    except FileNotFoundError:
        return False
    if not is_socket:
        raise AddressError(f"can't listen on {path}: a file that is not a socket is in its place")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            return True
        except BlockingIOError:  # A process is listening, but its backlog is full.
            pass
    raise SocketTakenError(f"can't listen on {path}: another process does")
