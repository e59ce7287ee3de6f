"""A TCP proxy in front of one node, which breaks the connection at a chosen request."""

import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from tests.raft.support.waits import WAIT_TIMEOUT_S

HOST = "127.0.0.1"


@dataclass
class Fault:
    marker: bytes  # the fault hits the first request that contains these bytes
    is_delivered: bool
    meanwhile: Callable[[], object]  # runs before the client notices the fault
    reply: bytes = b""  # if set, the client gets this instead of the node's reply


class Proxy:
    """A TCP proxy that injects faults. Each fault happens once, in the order of ``faults``."""

    def __init__(self, node_port: int, node_host: str = HOST) -> None:
        # A test may change this address, to lead new connections to another node.
        self.node_host, self.node_port = node_host, node_port
        self.faults: deque[Fault] = deque()
        self.received: list[bytes] = []  # all chunks that clients have sent
        self.is_silent = False  # if true, the proxy behaves like a frozen node
        self.connection_count = 0
        self.on_reply: Callable[[socket.socket, bytes], object] = socket.socket.sendall
        self._dead: set[socket.socket] = set()
        self._held: list[tuple[socket.socket, bytes, threading.Event]] = []
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server((HOST, 0))
        self.host, self.port = self._listener.getsockname()
        self.address = f"{HOST}:{self.port}"
        threading.Thread(target=self._accept, daemon=True).start()

    def lose_reply(self, marker: bytes, meanwhile: Callable[[], object] = tuple) -> None:
        """Close the connection when the node begins to answer this request."""
        self.faults.append(Fault(marker, True, meanwhile))

    def hold_request(
        self, marker: bytes, meanwhile: Callable[[], object] = tuple, reply: bytes = b""
    ) -> None:
        """Close the client's connection, and keep this request for ``deliver_late``."""
        self.faults.append(Fault(marker, False, meanwhile, reply))

    def deliver_late(self) -> None:
        """Deliver the held requests, and wait until the node has answered them."""
        for node, data, has_answered in self._held:
            node.sendall(data)
            assert has_answered.wait(WAIT_TIMEOUT_S)

    def forget_connections(self) -> None:
        """Silently drop all traffic on the open connections, like a NAT that has lost its table."""
        self._dead.update(self._sockets)

    def break_connections(self) -> None:
        """Close the connections that are open now. The client can still reconnect."""
        for sock in self._sockets[::-1]:
            _close(sock)

    def close(self) -> None:
        _close(self._listener)
        self.break_connections()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                node = socket.create_connection((self.node_host, self.node_port))
                self.connection_count += 1
                # Set the option before another thread can close these sockets.
                for sock in client, node:
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._sockets += client, node
                shared = client, node, threading.Event(), threading.Event()
                for forward in self._to_node, self._to_client:
                    threading.Thread(target=forward, args=shared, daemon=True).start()

    def _to_node(
        self,
        client: socket.socket,
        node: socket.socket,
        is_muted: threading.Event,
        has_answered: threading.Event,
    ) -> None:
        with suppress(OSError):
            while data := client.recv(1 << 21):
                self.received.append(data)
                if self.faults and self.faults[0].marker in data:
                    fault = self.faults.popleft()
                    is_muted.set()
                    if fault.is_delivered:
                        node.sendall(data)
                        has_answered.wait(WAIT_TIMEOUT_S)
                    else:
                        self._held.append((node, data, has_answered))
                    fault.meanwhile()
                    client.sendall(fault.reply)
                    _close(client)
                    return
                if not (self.is_silent or client in self._dead):
                    node.sendall(data)
        if client not in self._dead:
            _close(node)

    def _to_client(
        self,
        client: socket.socket,
        node: socket.socket,
        is_muted: threading.Event,
        has_answered: threading.Event,
    ) -> None:
        with suppress(OSError):
            while data := node.recv(1 << 21):
                if is_muted.is_set():
                    has_answered.set()
                elif not (self.is_silent or client in self._dead):
                    self.on_reply(client, data)
        has_answered.set()
        if not (is_muted.is_set() or client in self._dead):
            _close(client)


def _close(sock: socket.socket) -> None:
    with suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
    sock.close()
