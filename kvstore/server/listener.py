"""The listener for the client port.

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

from kvstore.aliases import SERVER_KEYWORDS, SERVER_MEMBERS
from kvstore.commands import text_protocol
from kvstore.errors import AccessError
from kvstore.protocol import resp
from kvstore.server.batch import ClientReader
from kvstore.server.connection import Connection, lingering_close
from kvstore.server.connection_limit import ConnectionSlot, LimitedTCPServer
from kvstore.server.cron import ServerCron
from kvstore.server.unix_socket import UnixSocketListener
from kvstore.service.service import Service
from raft.transport.sockets import describe_error
from raft.transport.tls import HELLO_BYTE
from raft.util.aliases import alias_members, old_keywords
from raft.util.fatal import FatalErrorGuard

log = logging.getLogger(__name__)

TLS_HANDSHAKE_S: Final = 10.0
SHUTDOWN_DRAIN_S: Final = 3.0  # how long a stopping node waits for the last replies
POLL_INTERVAL_S: Final = 0.1  # how soon an accepting thread notices ``shutdown``
WARNING_INTERVAL_S: Final = 1.0  # so that unauthenticated clients can't fill the disk with warnings


def _refuse_plaintext(sock: socket.socket, peer_port: int) -> None:
    """Tell a non-TLS client to use TLS, in its own protocol. A peer also learns the peer port."""
    error = AccessError("this port speaks TLS: use rediss://, or redis-cli --tls")
    error.peer_port = peer_port
    is_redis = sock.recv(1, socket.MSG_PEEK) == b"*"
    sock.sendall(resp.encode_reply(error) if is_redis else text_protocol.encode_reply([], error, 0))
    lingering_close(sock)


class TCPServer(LimitedTCPServer):
    """Accepts clients, once ``serve`` is called."""

    def __init__(self, host: str, port: int) -> None:
        super().__init__(host, port)
        # Set by ``serve``. ``service`` is needed as soon as the node runs: see ``close_clients``.
        self.service: Service
        self.reader: ClientReader
        self.cron: ServerCron
        self._unix_listener: UnixSocketListener | None = None
        self._connections: set[Connection] = set()
        self._is_shut = False  # set before ``close_clients`` iterates over the connections
        self._tls_warned_s = 0.0  # when a failed handshake was last logged

    def open_unix_socket(self, path: Path) -> None:
        """Also accept clients on a Unix socket, once ``serve`` is called. Raises AddressError."""
        self._unix_listener = UnixSocketListener(path, self)

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The listening sockets."""
        return (
            (self.socket,)
            if self._unix_listener is None
            else (self.socket, self._unix_listener.socket)
        )

    def remove_unix_socket(self) -> None:
        """Remove the Unix socket's file, if any."""
        if self._unix_listener is not None:
            self._unix_listener.remove_file()

    def serve(self, service: Service, on_fatal: Callable[[BaseException], None]) -> None:
        """Listen and accept. ``on_fatal`` is called if a thread that all clients need has died."""
        self.service = service
        self.cron = ServerCron(service, self._connections.copy, self.close_clients)
        self.reader = ClientReader(service)
        service.scripts.start(on_fatal)
        service.cluster_queries.start()
        self.cron.start(on_fatal)
        self.server_activate()
        run = FatalErrorGuard(on_fatal)(self.serve_forever)
        threading.Thread(
            target=run, args=(POLL_INTERVAL_S,), name="accept-clients", daemon=True
        ).start()
        if self._unix_listener is not None:
            run = FatalErrorGuard(on_fatal)(self._unix_listener.serve_forever)
            threading.Thread(
                target=run, args=(POLL_INTERVAL_S,), name="accept-local", daemon=True
            ).start()

    def shutdown(self) -> None:
        """Stop accepting connections, and stop the periodic tasks."""
        self._is_shut = True
        if self._unix_listener is not None:
            self._unix_listener.shutdown()
        super().shutdown()
        self.cron.stop()

    def server_close(self) -> None:
        """Close the listening sockets, and stop cluster queries and the script worker."""
        if self._unix_listener is not None:
            self._unix_listener.server_close()
        super().server_close()
        self.service.cluster_queries.stop()
        self.service.scripts.stop()

    def close_clients(self) -> None:
        """Let every client look for the new primary: answer what has arrived, then close."""
        self.service.pause.end()
        for connection in self._connections.copy():
            connection.stop_reading()

    def await_clients(self) -> None:
        """After ``close_clients``, wait briefly for the outstanding replies."""
        with self._slot_freed:
            self._slot_freed.wait_for(lambda: not self._slots, SHUTDOWN_DRAIN_S)

    def step_down(self) -> None:
        """Close the clients that need the primary itself, now that another node leads."""
        if self.service.settings.witness:
            return  # no client took a witness for the primary
        if not self.service.serves_as_secondary:
            self.close_clients()
            return
        for connection in self._connections.copy():
            if not connection.client.is_served_by_any_node and connection.client.watcher is None:
                connection.stop_reading()

    # ---- Thread accept-clients ----

    @property
    def slots_max(self) -> int:
        """The ``--max-clients`` limit, minus the clients on ``--http-port``."""
        return self.service.settings.max_clients - self.service.http_clients_count

    @old_keywords(SERVER_KEYWORDS)
    def refuse(self, request: socket.socket, reason: str) -> None:
        """Refuse with a RESP error, as the client's protocol is not known yet."""
        self.service.statistics.refusals_count += 1
        with suppress(OSError):
            request.sendall(f"-ERR {reason}\r\n".encode())
        super().refuse(request, reason)

    # ---- Threads client-N ----

    def finish_request(self, request: object, client_address: object) -> None:
        """Serve one client until its connection ends."""
        assert isinstance(request, socket.socket)
        assert isinstance(client_address, tuple)
        threading.current_thread().name = f"client-{self.service.statistics.connections_count + 1}"
        host, port = client_address[:2]
        slot = self.slot_of(request)
        sock = self._negotiate_tls(request, f"{host}:{port}", slot)
        if sock is None:
            return
        connection = Connection(sock, f"{host}:{port}", self.service, self.reader.register)
        slot.client = connection.client
        self._connections.add(connection)
        if self._is_shut:  # the handshake took until now
            connection.stop_reading()
        try:
            connection.serve()
        finally:
            self._connections.remove(connection)

    def _negotiate_tls(
        self, request: socket.socket, client: str, slot: ConnectionSlot
    ) -> socket.socket | None:
        """Return the socket, wrapped in TLS if needed, or None if the client fails the TLS requirements."""
        certificates, settings = self.service.certificates, self.service.settings
        if certificates is None or request.family == socket.AF_UNIX:
            return request
        encrypted = None
        try:
            request.settimeout(TLS_HANDSHAKE_S)
            if request.recv(1, socket.MSG_PEEK) == HELLO_BYTE:
                mode = ssl.CERT_REQUIRED if settings.tls_auth_clients else ssl.CERT_NONE
                context = certificates.server_context(mode)
                encrypted = slot.start_tls(context)
                encrypted.handshake(TLS_HANDSHAKE_S)
                encrypted.settimeout(None)
                return encrypted
            request.settimeout(None)
            if settings.access_optional:
                return request
            _refuse_plaintext(request, settings.advertise_peer_port)
        except OSError as error:
            if encrypted and time.monotonic() - self._tls_warned_s > WARNING_INTERVAL_S:
                self._tls_warned_s = time.monotonic()
                log.warning("no TLS with client=%s: %s", client, describe_error(error))
        return None


alias_members(TCPServer, SERVER_MEMBERS)
