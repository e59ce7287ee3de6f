"""``Application``: a Redis client without retries, which sees every reply and the disconnect."""

import socket
from collections import deque

from kvstore.failover.commands import pack
from kvstore.failover.errors import ReplyError
from kvstore.proxy.reply_scanner import ReplyScanner, decode
from tests.support.processes.cluster import ANSWER_S, eventually

CLOSED = "(closed)"


def address_of(server) -> str:
    return f"127.0.0.1:{server.port}"


def packed(*lines: str) -> bytes:
    return b"".join(pack(*line.encode().split()) for line in lines)


class Application:
    """A minimal Redis client. It returns bytes, integers, None or lists, and an error as a str."""

    def __init__(self, port: int | str, host: str = "127.0.0.1") -> None:
        """``port`` may be the path of a socket file."""
        self.sock = socket.socket(socket.AF_UNIX if isinstance(port, str) else socket.AF_INET)
        self.sock.settimeout(ANSWER_S)
        self.sock.connect(port if isinstance(port, str) else (host, port))
        self._scanner, self._frames = ReplyScanner(), deque()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.sock.close()

    def send(self, *lines: str) -> None:
        self.sock.sendall(packed(*lines))

    def read(self):
        """Return the next reply, or CLOSED if the connection has ended."""
        while not self._frames:
            try:
                data = self.sock.recv(1 << 20)
            except ConnectionError:
                data = b""
            if not data:
                return CLOSED
            self._frames += self._scanner.feed(data)
        value = decode(self._frames.popleft())
        return str(value) if isinstance(value, ReplyError) else value

    def ask(self, line: str):
        self.send(line)
        return self.read()

    def ask_all(self, *lines: str) -> list:
        self.send(*lines)
        return [self.read() for _ in lines]

    def read_to_end(self) -> list:
        return [*iter(self.read, CLOSED)]

    def await_blocked(self, count: int = 1) -> None:
        """Wait until exactly ``count`` clients of the cluster are blocked."""
        eventually(lambda: self.ask("CLIENT LIST").count(b" flags=b ") == count, "they block")
