"""A minimal RESP client for the simulation. It shares no code with the product, and never retries."""

import re
import socket
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Self

Address = tuple[str, int]


class Error(str):
    """An error reply."""

    @property
    def code(self) -> str:
        return self.partition(" ")[0]


class Push(list):
    """A push message of RESP3."""


class Login(NamedTuple):
    user: str = "default"
    password: str | None = None

    def __str__(self) -> str:
        return f"{self.user} with {self.password!r}" if self.password else "no login"


NO_LOGIN = Login()


class LoginRefusedError(ConnectionError):
    """The server has answered a login with an error."""


def require(reply):
    """Return the reply, or raise ConnectionError if it is an error reply."""
    if isinstance(reply, Error):
        raise ConnectionError(reply)
    return reply


def encode(args: Iterable[object]) -> bytes:
    parts = [each if isinstance(each, bytes) else str(each).encode() for each in args]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(p), p) for p in parts)


class _IncompleteError(Exception):
    pass


class Connection:
    """A RESP connection. Its methods raise OSError, and a read that has timed out can be repeated.

    Error replies are returned, not raised. A simple string is a ``str``, a bulk string is
    ``bytes``, and a map is a flat list, as in RESP2.
    """

    def __init__(
        self, address: Address | str, login: Login = NO_LOGIN, timeout_s: float | None = 30.0
    ) -> None:
        if isinstance(address, str):
            self.sock = socket.socket(socket.AF_UNIX)
            self.sock.connect(address)
        else:
            self.sock = socket.create_connection(address, timeout_s)
        self.sock.settimeout(timeout_s)
        self.pushes: list[Push] = []  # The push messages that arrived among the replies.
        self._buffer, self._at = bytearray(), 0
        try:
            if login.password and isinstance(reply := self.call("AUTH", *login), Error):
                raise LoginRefusedError(reply)
        except OSError:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        self.sock.close()

    def send(self, *args: object) -> None:
        self.sock.sendall(encode(args))

    def call(self, *args: object):
        return self.pipeline([args])[0]

    def pipeline(self, commands: Sequence[Sequence[object]]) -> list:
        """Send the commands at once, and return their replies."""
        self.sock.sendall(b"".join(map(encode, commands)))
        replies = []
        while len(replies) < len(commands):
            reply = self.read()
            (self.pushes if isinstance(reply, Push) else replies).append(reply)
        return replies

    def read(self):
        while True:
            self._at = 0
            try:
                reply = self._parse()
            except _IncompleteError:
                self._receive()
            else:
                del self._buffer[: self._at]
                return reply

    def read_file(self) -> bytes:
        """Read the RDB file of a full sync, which is a bulk string without the final CRLF."""
        while not (head := re.match(rb"\n*\$(\d+)\r\n", self._buffer)):
            self._receive()
        start, end = head.end(), head.end() + int(head[1])
        while len(self._buffer) < end:
            self._receive()
        data, self._buffer = bytes(self._buffer[start:end]), self._buffer[end:]
        return data

    def _receive(self) -> None:
        if not (data := self.sock.recv(max(4096, len(self._buffer)))):
            raise ConnectionError("closed by the server")
        self._buffer += data

    def _take(self, end: int) -> bytes:
        if not 0 <= end <= len(self._buffer) - 2:
            raise _IncompleteError
        data, self._at = bytes(self._buffer[self._at : end]), end + 2
        return data

    def _parse(self):
        line = self._take(self._buffer.find(b"\r\n", self._at)).lstrip(b"\n")
        kind, text = line[:1], line[1:].decode(errors="replace")
        if kind == b"_" or (kind in b"$*" and text == "-1"):
            return None
        if kind in b"$=":
            return self._take(self._at + int(text))
        if kind in b"*~%>":
            items = [self._parse() for _ in range(int(text) * (2 if kind == b"%" else 1))]
            return Push(items) if kind == b">" else items
        return {b"+": str, b"-": Error, b":": int, b"(": int, b",": float, b"#": str}[kind](text)
