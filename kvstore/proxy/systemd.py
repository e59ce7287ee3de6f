"""The two protocols of systemd that the proxy speaks: socket activation and sd_notify.

Without their environment variables, neither does anything.
"""

from __future__ import annotations

import logging
import os
import socket
from typing import Final

from kvstore.proxy.server import ListenError

log = logging.getLogger(__name__)

_FIRST_FD: Final = 3
_NOTIFY_TIMEOUT_S: Final = 1.0


def inherited_sockets() -> list[socket.socket]:
    """The listening sockets that systemd holds for this process. Raises ListenError."""
    count = os.environ.get("LISTEN_FDS", "")
    if os.environ.get("LISTEN_PID") != str(os.getpid()) or not count.isdecimal():
        return []  # they may be meant for a parent
    sockets = []
    for fd in range(_FIRST_FD, _FIRST_FD + int(count)):
        try:
            sockets.append(sock := socket.socket(fileno=fd))
            if sock.type != socket.SOCK_STREAM:
                raise OSError("it is no stream socket")
            sock.listen(socket.SOMAXCONN)  # fails for a connection
        except OSError as error:
            raise ListenError(
                f"can't listen on the inherited descriptor {fd}: {error.strerror or error}."
                " The socket unit needs ListenStream= and Accept=no"
            ) from None
    return sockets


def notify(state: str) -> None:
    """Tell systemd a state, such as ``READY=1``. A failure is only logged."""
    if not (path := os.environ.get("NOTIFY_SOCKET")):
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(_NOTIFY_TIMEOUT_S)
            sock.sendto(state.encode(), f"\0{path[1:]}" if path[0] == "@" else path)
    except OSError as error:
        log.warning("can't send %s to NOTIFY_SOCKET=%s: %s", state, path, error)
