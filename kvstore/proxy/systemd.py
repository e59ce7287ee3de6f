"""Socket activation: the listening sockets that systemd passes to the proxy, if any."""

from __future__ import annotations

import os
import socket
from typing import Final

from kvstore.proxy.server import ListenError

_FIRST_FD: Final = 3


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
