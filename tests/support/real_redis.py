"""Starts a real Redis or Valkey for a test."""

import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvstore.manager.ports import find_free_ports
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually


@contextmanager
def real_redis(
    directory: Path, *flags: str, program: str = "redis-server", port: int = 0
) -> Iterator[int]:
    """Start a server without automatic saves, and yield its port once it has loaded its data.

    It logs to ``redis.log`` in the directory, and is killed on exit. Raises FileNotFoundError if
    the program is not installed.
    """
    port = port or find_free_ports(1)[0]
    own = ("--port", str(port), "--bind", "127.0.0.1", "--dir", str(directory), "--save", "")
    path = shutil.which(program) or program  # DEBUG RESTART does not search PATH
    with (directory / "redis.log").open("wb") as log:
        process = subprocess.Popen([path, *own, *flags], stdout=log, stderr=log)
    try:
        eventually(lambda: _serves(port), f"{program} serves")
        yield port
    finally:
        process.kill()
        process.wait()


def _serves(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S) as sock:
        sock.sendall(b"PING\r\n")
        return sock.recv(100).startswith((b"+PONG", b"-NOAUTH"))
    return False
