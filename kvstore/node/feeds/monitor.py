"""MONITOR: streams the executed commands to clients.

1339518083.107412 [0 127.0.0.1:60866] "SET" "name" "value"

As in Redis, a command is shown once it has run or blocked, so a transaction's commands appear at
its EXEC. Admin commands and rejected commands are not shown. A script's calls have "lua" in place
of the client's address.
"""

import threading
import time
from collections.abc import Iterable
from typing import Final

from kvstore.node.feeds.pubsub import Subscriber
from kvstore.protocol.parser import quoted
from kvstore.protocol.replies import Argv
from kvstore.store.commands.registry import COMMANDS, command_name, redact_secrets

CHUNK_BYTES: Final = 16 * 1024


class Monitors:
    """The clients in MONITOR mode."""

    def __init__(self) -> None:
        # Guards the set, and makes all monitors see the lines in the same order.
        self._lock = threading.Lock()
        self.clients: set[Subscriber] = set()

    def __len__(self) -> int:
        return len(self.clients)

    def __contains__(self, client: Subscriber) -> bool:
        return client in self.clients

    def add(self, client: Subscriber) -> None:
        """Reply OK and start sending commands. A client that already monitors gets no reply."""
        with self._lock:
            if client not in self.clients:
                # Add the client before the OK is sent, so that it misses no command that follows
                # the OK.
                self.clients.add(client)
                client.push(b"+OK\r\n")

    def discard(self, client: Subscriber) -> None:
        with self._lock:
            self.clients.discard(client)

    def broadcast(self, requests: Iterable[Argv], database: int, address: str) -> None:
        """Send a client's executed commands to all monitors."""
        source = b"%.6f [%d %s] " % (time.time(), database, address.encode())
        lines = [
            b"+%s\r\n" % (source + b" ".join(map(_quote_in_chunks, redact_secrets(argv))))
            for argv in requests
            if not _is_admin_command(argv)
        ]
        message = b"".join(lines)
        with self._lock:
            for client in self.clients:
                client.push(message)


def _is_admin_command(argv: Argv) -> bool:
    spec = COMMANDS[command_name(argv[0])]
    subcommand = argv[1].upper().decode("latin-1") if len(argv) > 1 else ""
    return "admin" in spec.flags or subcommand in spec.admin_subcommands


def _quote_in_chunks(arg: bytes) -> bytes:
    """Like ``quoted``, but work in chunks, because one long call would hold the GIL throughout."""
    if len(arg) <= CHUNK_BYTES:
        return quoted(arg)
    parts = (quoted(arg[at : at + CHUNK_BYTES])[1:-1] for at in range(0, len(arg), CHUNK_BYTES))
    return b'"%b"' % b"".join(parts)
