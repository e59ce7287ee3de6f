"""The listener for the client port, which also drives the server's periodic tasks.

Runs on the threads ``accept-clients`` and ``accept-local``. Each connection continues in
``kvstore/server/connection.py``.
"""

from __future__ import annotations

import logging
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.commands import text_protocol
from kvstore.errors import AccessError
from kvstore.handlers.discovery_commands import SwitchNews
from kvstore.protocol import resp
from kvstore.server.batch import ClientReader
from kvstore.server.connection import Connection, State, close_gently
from kvstore.server.connection_limit import Place, Port
from kvstore.server.unix_socket import UnixSocket
from kvstore.service.service import Service
from raft.transport.sockets import reason
from raft.transport.tls import HELLO_BYTE
from raft.util.fatal import Guard

log = logging.getLogger(__name__)

TLS_HANDSHAKE_S: Final = 10.0
LAST_ANSWERS_S: Final = 3.0  # how long a stopping node waits for the last replies
LOOK_S: Final = 0.1  # how often ``service_actions`` is called
IDLE_LOOK_S: Final = 1.0
COMPLAINT_PAUSE_S: Final = 1.0  # so that unauthenticated clients can't fill the disk with warnings


def _refuse_plain(sock: socket.socket, peer_port: int) -> None:
    """Tell a non-TLS client to use TLS, in its own protocol. A peer also learns the peer port."""
    error = AccessError("this port speaks TLS: use rediss://, or redis-cli --tls")
    error.peer_port = peer_port
    is_redis = sock.recv(1, socket.MSG_PEEK) == b"*"
    sock.sendall(resp.encode_reply(error) if is_redis else text_protocol.encode_reply([], error, 0))
    close_gently(sock)


class TCPServer(Port):
    """Accepts clients, once ``serve`` is called."""

    def __init__(self, host: str, port: int) -> None:
        super().__init__(host, port)
        # Set by ``serve``. ``service`` is needed as soon as the node runs: see ``close_clients``.
        self.service: Service
        self.reader: ClientReader
        self._news: SwitchNews
        self._local: UnixSocket | None = None
        self._connections: set[Connection] = set()
        self._is_shut = False  # set before ``close_clients`` iterates over the connections
        self._complained_s = 0.0  # when a failed handshake was last logged
        self._stands_still = False  # at the last ``service_actions``
        self._idle_looked_s = 0.0  # when idle clients were last checked

    def open_unix_socket(self, path: Path) -> None:
        """Also accept clients on a Unix socket, once ``serve`` is called. Raises AddressError."""
        self._local = UnixSocket(path, self)

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The listening sockets."""
        return (self.socket,) if self._local is None else (self.socket, self._local.socket)

    def remove_unix_socket(self) -> None:
        """Remove the Unix socket's file, if any."""
        if self._local is not None:
            self._local.remove_file()

    def serve(self, service: Service, on_fatal: Callable[[BaseException], None]) -> None:
        """Listen and accept. ``on_fatal`` is called if a thread that all clients need has died."""
        self.service = service
        self._news = SwitchNews(service)
        self.reader = ClientReader(service)
        service.scripts.start(on_fatal)
        service.all_nodes.start()
        self.server_activate()
        run = Guard(on_fatal)(self.serve_forever)
        threading.Thread(target=run, args=(LOOK_S,), name="accept-clients", daemon=True).start()
        if self._local is not None:
            run = Guard(on_fatal)(self._local.serve_forever)
            threading.Thread(target=run, args=(LOOK_S,), name="accept-local", daemon=True).start()

    def shutdown(self) -> None:
        """Stop accepting connections."""
        self._is_shut = True
        if self._local is not None:
            self._local.shutdown()
        super().shutdown()

    def server_close(self) -> None:
        """Close the listening sockets, and stop cluster queries and the script worker."""
        if self._local is not None:
            self._local.server_close()
        super().server_close()
        self.service.all_nodes.stop()
        self.service.scripts.stop()

    def close_clients(self) -> None:
        """Let every client look for the new primary: answer what has arrived, then close."""
        self.service.pause.end()
        for connection in self._connections.copy():
            connection.stop_reading()

    def await_clients(self) -> None:
        """After ``close_clients``, wait briefly for the outstanding replies."""
        with self._change:
            self._change.wait_for(lambda: not self._taken, LAST_ANSWERS_S)

    def step_down(self) -> None:
        """Close the clients that need the primary itself, now that another node leads."""
        if self.service.settings.witness:
            return  # no client took a witness for the primary
        if not self.service.serves_all:
            self.close_clients()
            return
        for connection in self._connections.copy():
            if not connection.client.is_served and connection.client.watcher is None:
                connection.stop_reading()

    # ---- Thread accept-clients ----

    @property
    def places_max(self) -> int:
        """The ``--max-clients`` limit, minus the clients on ``--http-port``."""
        return self.service.settings.max_clients - self.service.http_clients_count

    def refuse(self, request: socket.socket, why: str) -> None:
        """Refuse with a RESP error, as the client's protocol is not known yet."""
        self.service.statistics.refusals_count += 1
        with suppress(OSError):
            request.sendall(f"-ERR {why}\r\n".encode())
        super().refuse(request, why)

    def service_actions(self) -> None:
        """Run the periodic tasks. ``socketserver`` calls this between polls for new connections."""
        self.service.replies.make_room()
        if self.service.node.stands_still and not self._stands_still:
            self.close_clients()  # another node can answer them
        self._stands_still = bool(self.service.node.stands_still)
        self._end_idle()
        self.service.sample()
        self._news.look()

    def _end_idle(self) -> None:
        limit_s, now_s = self.service.live_settings.idle_s_max, time.monotonic()
        if not limit_s or now_s < self._idle_looked_s + IDLE_LOOK_S:
            return
        self._idle_looked_s = now_s
        for connection in self._connections.copy():
            idle_s = now_s - connection.client.last.at_s
            if connection.state is State.IDLE and idle_s > limit_s:
                connection.stop_reading()

    # ---- Threads client-N ----

    def finish_request(self, request: object, client_address: object) -> None:
        """Serve one client until its connection ends."""
        assert isinstance(request, socket.socket)
        assert isinstance(client_address, tuple)
        threading.current_thread().name = f"client-{self.service.statistics.connections_count + 1}"
        host, port = client_address[:2]
        place = self.place_of(request)
        sock = self._secured(request, f"{host}:{port}", place)
        if sock is None:
            return
        connection = Connection(sock, f"{host}:{port}", self.service, self.reader.register)
        place.client = connection.client
        self._connections.add(connection)
        if self._is_shut:  # the handshake took until now
            connection.stop_reading()
        try:
            connection.serve()
        finally:
            self._connections.remove(connection)

    def _secured(self, request: socket.socket, client: str, place: Place) -> socket.socket | None:
        """Return the socket, wrapped in TLS if needed, or None if the client fails the TLS requirements."""
        certificates, settings = self.service.certificates, self.service.settings
        if certificates is None or request.family == socket.AF_UNIX:
            return request
        encrypted = None
        try:
            request.settimeout(TLS_HANDSHAKE_S)
            if request.recv(1, socket.MSG_PEEK) == HELLO_BYTE:
                mode = ssl.CERT_REQUIRED if settings.tls_auth_clients else ssl.CERT_NONE
                context = certificates.for_callers(mode)
                encrypted = place.encrypt(context)
                encrypted.shake_hands(TLS_HANDSHAKE_S)
                encrypted.settimeout(None)
                return encrypted
            request.settimeout(None)
            if settings.access_optional:
                return request
            _refuse_plain(request, settings.advertise_peer_port)
        except OSError as error:
            if encrypted and time.monotonic() - self._complained_s > COMPLAINT_PAUSE_S:
                self._complained_s = time.monotonic()
                log.warning("no TLS with client=%s: %s", client, reason(error))
        return None
