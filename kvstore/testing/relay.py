"""TCP relays between the nodes, which partition a cluster without root.

Rule 1: a partition behaves like a cut cable. Bytes wait, and arrive when it heals.
Rule 2: a relay listens only while its node runs, so connections to a dead node are refused.

The supervisor's main thread calls ``Relays``. Each connection has a thread for each direction.
"""

import socket
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

HOST: Final = "127.0.0.1"
RECEIVE_BYTES: Final = 64 * 1024


class Relays:
    """One relay in front of each node's peer port."""

    def __init__(self) -> None:
        # Maps each relay's listening socket to the name and the real peer port of its node.
        self.listeners: dict[socket.socket, tuple[str, int]] = {}
        # Guards _isolated, and is notified when that changes.
        self._changed = threading.Condition()
        self._isolated: frozenset[str] = frozenset()

    # ---- Main thread ----

    def open(self, name: str, relay_port: int, peer_port: int) -> None:
        """Start a relay that forwards ``relay_port`` to a node's ``peer_port``. Raises OSError."""
        listener = socket.create_server((HOST, relay_port))
        listener.setblocking(False)
        self.listeners[listener] = name, peer_port

    def close(self, name: str) -> None:
        """Refuse new connections to a node."""
        for listener in [each for each, (owner, _) in self.listeners.items() if owner == name]:
            del self.listeners[listener]
            listener.close()

    def isolate(self, names: Iterable[str]) -> None:
        """Cut off each of these nodes from all others, and reconnect the rest."""
        with self._changed:
            self._isolated = frozenset(names)
            self._changed.notify_all()

    def accept(self, listener: socket.socket) -> None:
        """Relay the connection that waits at one of the ``listeners``."""
        with suppress(OSError):
            args = (listener.accept()[0], *self.listeners[listener])
            threading.Thread(target=self._relay, args=args, name="relay", daemon=True).start()

    # ---- A connection's threads ----

    def _relay(self, caller: socket.socket, name: str, peer_port: int) -> None:
        with suppress(OSError), caller:
            caller.setblocking(True)
            # The connecting node first sends its name on a line of its own (see launcher.py). That
            # tells the relay which two nodes this connection links.
            with caller.makefile("rb", buffering=0) as stream:
                ends = {name, stream.readline().decode(errors="replace").strip()}
            with socket.create_connection((HOST, peer_port)) as callee:
                back = threading.Thread(
                    target=self._forward, args=(callee, caller, ends), name="relay", daemon=True
                )
                back.start()
                self._forward(caller, callee, ends)
                back.join()

    def _forward(self, source: socket.socket, target: socket.socket, ends: set[str]) -> None:
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError):
            while data := source.recv(RECEIVE_BYTES):
                self._await_link(ends)
                target.sendall(data)
        self._await_link(ends)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def _await_link(self, ends: set[str]) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._isolated.isdisjoint(ends))
