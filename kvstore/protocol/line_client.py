"""``LineClient``: sends a request to a node's client port, and reads the reply line by line.

The manager, the test cluster, the container's health check and a joining node all use it. Each of
them needs different TLS settings, so the caller opens the connection. ``LineClient`` never retries,
and follows no redirect.

For commands on data, use the full client library instead. The server's own code may not import that
library.
"""

import socket
from typing import Final

from kvstore.protocol.parser import quoted
from kvstore.protocol.replies import Argv
from raft.util.clock import RealDeadline

REPLY_BYTES_MAX: Final = 1024**2
_RECEIVE_BYTES: Final = 65536


class LineClient:
    """Sends one request at a time on a connected socket, and reads the reply line by line.

    The caller closes the socket. The socket's timeout applies to each reply as a whole. All methods
    may raise OSError, or ValueError if a reply is too long.
    """

    def __init__(self, sock: socket.socket, reply_bytes_max: int = REPLY_BYTES_MAX) -> None:
        timeout_s = sock.gettimeout()
        assert timeout_s, "a node that hangs would block the caller forever"
        self._socket = sock
        self._timeout_s = timeout_s
        self._reply_bytes_max = reply_bytes_max
        self._deadline = RealDeadline(timeout_s)
        self._reply_bytes = 0  # received since the last request
        self._unread = b""

    @property
    def has_unread_bytes(self) -> bool:
        """Whether bytes have been received beyond the lines that were read."""
        return bool(self._unread)

    def ask(self, command: str) -> bytes:
        """Send a command in the plain-text protocol. A node answers with one line of JSON."""
        return self.request(command.encode() + b"\n")

    def log_in(self, auth: Argv) -> bytes:
        """Send this AUTH command in the plain-text protocol, and return the reply."""
        return self.request(b" ".join(map(quoted, auth)) + b"\n")

    def request(self, encoded: bytes) -> bytes:
        """Send a request in either protocol, and return the first line of its reply."""
        self._deadline = RealDeadline(self._timeout_s)
        self._reply_bytes = 0
        self._socket.sendall(encoded)
        return self.read_line()

    def read_line(self) -> bytes:
        """The next line of the reply. It lacks its newline if the node has closed the connection."""
        while b"\n" not in self._unread and (received := self._receive()):
            self._unread += received
        line, newline, self._unread = self._unread.partition(b"\n")
        return line + newline

    def _receive(self) -> bytes:
        self._socket.settimeout(max(0.001, self._deadline.left_s))
        received = self._socket.recv(_RECEIVE_BYTES)
        self._socket.settimeout(self._timeout_s)
        self._reply_bytes += len(received)
        if self._reply_bytes > self._reply_bytes_max:
            raise ValueError("its answer is too long")
        return received
