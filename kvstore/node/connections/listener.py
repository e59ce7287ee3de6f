"""The listener for the client port.

The threads ``accept-clients`` and ``accept-extra`` accept connections. Whenever accepting can't
block, they let the event loop do it (``kvstore/node/connections/loop_acceptor.py``). Each connection
continues in ``kvstore/node/connections/connection.py``.
"""

import logging
import math
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from kvstore.errors import AccessError
from kvstore.node.client_state.client import Client
from kvstore.node.connections import reserved_connections
from kvstore.node.connections.client_mover import ClientMover
from kvstore.node.connections.client_threads import ClientThread, ClientThreadPool
from kvstore.node.connections.connection import ClientConnection, lingering_close
from kvstore.node.connections.connection_limit import (
    ConnectionSlot,
    LimitedTCPServer,
    accept_client,
)
from kvstore.node.connections.cron import ServerCron
from kvstore.node.connections.extra_listener import ExtraListener
from kvstore.node.connections.loop_acceptor import LoopAcceptor
from kvstore.node.connections.reader import ClientReader
from kvstore.node.connections.reserved_connections import ReservedConnection, ReservedSlot
from kvstore.node.connections.tls_handshakes import TLS_HANDSHAKE_S, Handshake
from kvstore.node.connections.unix_socket import UnixSocketListener
from kvstore.node.execution.admission import ScriptAdmission
from kvstore.node.execution.timed_out_clients import has_sent_only_a_handshake
from kvstore.node.feeds.client_sockets import wait_readable
from kvstore.node.server_commands.script_commands import ScriptCaller
from kvstore.node.service.service import Service
from kvstore.protocol import resp
from kvstore.settings.config import SOCKET_MODE
from kvstore.store.commands import text_protocol
from kvstore.system.keepalive import has_timed_out, seconds_since_close
from kvstore.system.listen_queues import ListenQueues
from raft.transport.sockets import AddressError, listen
from raft.transport.tls import HELLO_BYTE, TlsSocket
from raft.util.clock import REAL_CLOCK, Clock
from raft.util.fatal import FatalErrorGuard

log = logging.getLogger(__name__)

SHUTDOWN_DRAIN_S: Final = 3.0  # How long a stopping node waits for its last replies to be sent.
# Normally the event loop accepts new connections. When accepting might block, a separate thread
# does it instead. That thread tries to hand the job back to the event loop after each connection,
# and once more if no connection follows within this time.
POLL_INTERVAL_S: Final = 0.1
# The event loop stops accepting when it is within this many clients of the limit on connections or
# threads. The margin is needed because other threads accept at the same time.
SPARE_SLOTS: Final = 16
# In one iteration, the event loop accepts at most this many connections that need a new thread.
# More would make the iteration long, and so delay writes, which take several iterations each.
BURST_ACCEPTS_MAX: Final = 8


def _refuse_plaintext(sock: socket.socket, peer_port: int) -> None:
    """Answer a client that connected without TLS with an error that says to use TLS.

    The error is in RESP or in plain text, whichever the client speaks. It includes ``peer_port``,
    because another node may have connected just to learn that port.
    """
    error = AccessError("this port speaks TLS: use rediss://, or redis-cli --tls")
    error.peer_port = peer_port
    is_redis = sock.recv(1, socket.MSG_PEEK) == b"*"
    sock.sendall(resp.encode_reply(error) if is_redis else text_protocol.encode_reply([], error, 0))
    lingering_close(sock)


class TCPServer(LimitedTCPServer):
    """Accepts clients, once ``serve`` is called."""

    def __init__(
        self, host: str, port: int, *, clock: Clock = REAL_CLOCK, is_open: bool = True
    ) -> None:
        """Bind the port. If ``is_open`` is False it never listens, and clients use the Unix socket."""
        super().__init__(host, port, clock)
        self._is_open = is_open
        # ``serve`` sets the next four fields. ``service`` must be set earlier, as soon as the node
        # runs, because ``close_clients`` needs it.
        self.service: Service
        self.reader: ClientReader
        self.cron: ServerCron
        self._client_threads: ClientThreadPool
        self._unix_listener: UnixSocketListener | None = None
        self._extra_listeners: list[ExtraListener] = []  # This includes the Unix socket's listener.
        self._acceptors: list[LoopAcceptor] = []  # There is one for each of ``sockets``.
        self._listen_queues = ListenQueues(lambda: self.sockets, self.request_queue_size)
        self._connections: dict[int, ClientConnection] = {}  # The open connections, by client id.
        # The reserved slots in use, by accepted socket. They let operators connect beyond the
        # limit. Guarded by ``_slot_freed``.
        self._reserved: dict[object, ReservedSlot] = {}
        # If the system limits the number of threads, the last threads are off limits to regular
        # connections. This is True if an operator's connection beyond --max-clients has taken one
        # of those threads.
        self._uses_thread_reserve = False
        # True once accepting has stopped. It is set before ``close_clients`` goes through the
        # connections, so a connection that opens later closes itself.
        self._is_shut = False

    def open_unix_socket(self, path: Path, mode: int = SOCKET_MODE, group: str = "") -> None:
        """Also accept clients on a Unix socket, once ``serve`` is called. Raises AddressError."""
        self._unix_listener = UnixSocketListener(path, self, mode, group)
        self._extra_listeners.append(self._unix_listener)

    def open_address(self, host: str) -> None:
        """Also accept clients at this address. Raises AddressError.

        As in Redis' ``bind``, an address that begins with a dash is optional, and is skipped if it
        can't be bound.
        """
        try:
            listening = listen(host.removeprefix("-"), self.socket.getsockname()[1])
        except AddressError as error:
            if not host.startswith("-"):
                raise
            log.info("skipped an optional address: %s", error)
        else:
            self._extra_listeners.append(ExtraListener(listening, self))

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The listening sockets."""
        own = (self.socket,) if self._is_open else ()
        return (*own, *(each.socket for each in self._extra_listeners))

    def remove_unix_socket(self) -> None:
        """Remove the Unix socket's file, if any."""
        if self._unix_listener is not None:
            self._unix_listener.remove_file()

    def serve(self, service: Service, on_fatal: Callable[[BaseException], None]) -> None:
        """Listen and accept. ``on_fatal`` is called if a thread that all clients need has died."""
        self.service = service
        self.reader = ClientReader(service, self._listen_queues)
        self._client_threads = ClientThreadPool(service.node.loop, self.reader.pacers.exits)
        self.cron = ServerCron(
            service,
            self._connections,
            self.close_clients,
            self._listen_queues,
            self.reader.handshakes,
        )
        service.scripts.start(on_fatal, ScriptCaller(service).call, ScriptAdmission(service))
        service.cluster_queries.start()
        self.cron.start(on_fatal)
        if self._is_open:
            self.server_activate()
        self._acceptors = [
            LoopAcceptor(
                service.node.loop,
                each,
                self._can_accept_on_loop,
                partial(self._accept_on_loop, each),
            )
            for each in self.sockets
        ]
        guard = FatalErrorGuard(on_fatal)
        if self._is_open:
            run = partial(guard(self.serve_forever), POLL_INTERVAL_S)
            threading.Thread(target=run, name="accept-clients", daemon=True).start()
        for each in self._extra_listeners:
            each.between_accepts = partial(self._lend, self.sockets.index(each.socket))
            run = partial(guard(each.serve_forever), POLL_INTERVAL_S)
            threading.Thread(target=run, name="accept-extra", daemon=True).start()

    def _list_connections(self) -> list[ClientConnection]:
        return list(self._connections.values())

    def move_clients(self) -> bool:
        """Stop accepting, and move clients to other nodes if they support failover.

        This blocks until they have moved. Returns whether it had to wait for any of them.
        """
        self._stop_accepting()
        self._close_listening_sockets()
        return ClientMover(self.service, self._list_connections).run()

    def shutdown(self) -> None:
        """Stop accepting connections, and stop the periodic tasks."""
        self._stop_accepting()
        self.cron.stop()

    def _stop_accepting(self) -> None:
        self._is_shut = True
        for acceptor in self._acceptors:
            acceptor.stop()
        for each in self._extra_listeners:
            each.shutdown()
        if self._is_open:
            super().shutdown()

    def _close_listening_sockets(self) -> None:
        for each in self._extra_listeners:
            each.server_close()
        super().server_close()

    def server_close(self) -> None:
        """Close the listening sockets, and stop the workers that serve the clients."""
        self._close_listening_sockets()
        self.reader.pacers.close()
        self.service.fair_queue.close()
        self._client_threads.close()
        self.service.cluster_queries.stop()
        self.service.scripts.stop()

    def close_clients(self) -> None:
        """Answer pending requests and close all connections, so clients find the new primary."""
        for connection in self._list_connections():
            connection.stop_reading()
        if self._is_shut:
            self.reader.handshakes.disconnect_overdue(math.inf)
        self.service.pause.wake()

    def await_clients(self) -> None:
        """After ``close_clients``, wait briefly for the outstanding replies."""
        with self._slot_freed:
            self._slot_freed.wait_for(lambda: not self._slots, SHUTDOWN_DRAIN_S)

    def step_down(self) -> None:
        """After losing leadership, disconnect the clients that only the primary may serve."""
        if self.service.settings.witness:
            # A witness stores no keys and never serves as the primary, so none of its clients needs
            # the primary.
            return
        for connection in self._list_connections():
            if not self._may_stay_at_secondary(connection.client):
                connection.stop_reading()
        self.service.pause.wake()

    def _may_stay_at_secondary(self, client: Client) -> bool:
        if self.service.serves_as_secondary:
            return client.is_served_by_any_node or client.watcher is not None
        # Health probes stay open. Otherwise their client would take this node for dead, leave
        # before its last replies have arrived, and repeat an administrative command.
        return client.is_probing

    # ---- Thread accept-clients, or the event loop in its place ----

    def service_actions(self) -> None:
        """Let the event loop do the accepting. Returns when an accept might block the loop.

        ``socketserver`` calls this on its own thread after each accept.
        """
        self._lend(0)

    def _lend(self, index: int) -> None:
        """Sleep while the event loop accepts connections on ``sockets[index]``.

        Returns when the next accept might block. The calling thread then takes over again.

        Each new connection needs a client thread, and starting one would block the event loop. So
        if connections are pending and no client thread is idle, this method also switches to
        starting client threads in the background.
        """
        if not self._client_threads.has_idle_thread and wait_readable(self.sockets[index], 0):
            self._client_threads.starter.activate()
        self._acceptors[index].lend()

    def _can_accept_on_loop(self, accepted_count: int) -> bool:
        threads = self._client_threads
        may_defer = threads.starter.is_active and accepted_count < BURST_ACCEPTS_MAX
        return len(self._slots) + SPARE_SLOTS < self.slots_max and (
            self._may_reuse_thread() or (may_defer and self._allows(SPARE_SLOTS))
        )

    def _may_reuse_thread(self) -> bool:
        return self._client_threads.has_idle_thread and self._is_thread_reserve_free()

    def _is_thread_reserve_free(self) -> bool:
        """Whether all the threads that are reserved for operators are free.

        While a reserved thread is in use, regular connections must not reuse idle threads. A
        regular connection could get the reserved thread that way, and keep it for ever.
        """
        if self._uses_thread_reserve and self._allows(1):
            self._uses_thread_reserve = False
        return not self._uses_thread_reserve

    def _allows(self, threads_count: int) -> bool:
        """Whether the thread limit has room for ``threads_count`` more, plus all pending starts."""
        pending_count = self._client_threads.starter.pending_count
        return self._task_limit.allows_thread(count=pending_count + threads_count)

    def _accept_on_loop(self, listening: socket.socket) -> None:
        self.process_request(*accept_client(listening))

    def process_request(self, request: object, client_address: object) -> None:
        """Serve a new connection, unless that is pointless.

        It is pointless if the client has already timed out, and has sent only setup commands such
        as HELLO. Such a connection is closed.
        """
        assert isinstance(request, socket.socket)
        if has_timed_out(request):
            self._listen_queues.on_timed_out(
                self.clock.now_s(), gone_s=seconds_since_close(request)
            )
            if has_sent_only_a_handshake(request):
                request.close()
                return
        super().process_request(request, client_address)

    @property
    def slots_max(self) -> int:
        """How many connections this port may have at the moment.

        That is ``--max-clients``, minus the HTTP clients, plus the reserved slots that are in use.
        """
        service = self.service
        return service.settings.max_clients - service.http_clients_count + len(self._reserved)

    def _acquire_reserved_slot(self, sock: socket.socket, *, has_thread: bool) -> bool:
        """Admit a connection beyond ``--max-clients``, in one of the slots reserved for operators.

        If necessary, this evicts another such connection, and waits up to EVICTION_WAIT_S for it to
        close. Returns False if no slot can be freed.
        """
        may_run = self._client_threads.has_idle_thread or self._task_limit.allows_thread(
            reserved_connections.TASK_RESERVE_SHARE, self._client_threads.starter.pending_count + 1
        )
        with self._slot_freed:
            if not may_run and not self._evict_reserved():
                return False
            # If all reserved slots are taken, evict a connection from one. Loop, because another
            # accepting thread may take the freed slot before we do.
            while len(self._reserved) >= reserved_connections.RESERVED_SLOTS:
                if not self._evict_reserved():
                    return False
            self._uses_thread_reserve |= not has_thread
            slot = ReservedSlot(sock, self.service, partial(self._try_promote, sock))
            self._slots[sock] = self._reserved[sock] = slot
            return True

    def _evict_reserved(self) -> bool:
        if not self._reserved:
            return False
        request = reserved_connections.next_to_evict(self._reserved)
        self._reserved[request].refuse()
        return self._evict(request)

    def refuse(self, request: socket.socket, reason: str) -> None:
        """Refuse with a RESP error, as the client's protocol is not known yet."""
        self.service.statistics.record_refusal()
        log.info("refused a client: %s", reason)
        with suppress(OSError):
            request.sendall(f"-ERR {reason}\r\n".encode())
        super().refuse(request, reason)

    def has_thread_left(self) -> bool:
        """Whether a new connection can have a thread, new or reused."""
        return self._may_reuse_thread() or self._allows(1)

    def start_serving(self, request: socket.socket, client_address: object) -> None:
        """Assign a thread to a new connection, and set the connection up.

        The assigned thread is woken for the setup only if the setup may block.
        """
        assert isinstance(client_address, tuple)
        address = f"{client_address[0]}:{client_address[1]}"
        thread = self._client_threads.acquire(self.service.statistics.connections_count + 1)
        if request in self._reserved:
            self._open_on_thread(request, address, thread)
        elif self._may_speak_tls(request):
            handshake = Handshake(
                self.slot_of(request),
                address,
                on_done=lambda sock: self._open(request, sock, address, thread),
                on_failed=partial(self._release, request, thread),
                on_blocking=partial(self._open_on_thread, request, address, thread),
            )
            self.reader.handshakes.add(handshake)
        else:
            self._open(request, request, address, thread)

    # ---- Any thread ----

    def _open_on_thread(self, request: socket.socket, address: str, thread: ClientThread) -> None:
        task = partial(self._open_when_ready, request, address, thread)
        self.reader.pacers.requests.call(partial(thread.submit, task))

    def _may_speak_tls(self, request: socket.socket) -> bool:
        return self.service.certificates is not None and request.family != socket.AF_UNIX

    def _try_promote(self, request: object) -> bool:
        """Promote a connection beyond ``--max-clients`` to a regular one, if a slot is free.

        Returns whether the connection is now a regular one.
        """
        with self._slot_freed:
            if (slot := self._reserved.get(request)) is None:
                return True
            has_slot = len(self._slots) < self.slots_max and self._is_thread_reserve_free()
            if has_slot and not slot.is_refused:
                self._unauthenticated[request] = self._reserved.pop(request)
                slot.is_promoted = True
            return slot.is_promoted

    def close_request(self, request: object) -> None:
        """Free a closed connection's slot.

        If there are connections beyond ``--max-clients``, one of them is promoted to the free slot.
        Those that have sent admin commands go first.
        """
        if not self._reserved:
            super().close_request(request)
            return
        with self._slot_freed:
            super().close_request(request)
            self._reserved.pop(request, None)
            for each in sorted(self._reserved, key=lambda key: not self._reserved[key].is_operator):
                self._try_promote(each)

    def _open(
        self, request: socket.socket, sock: socket.socket, address: str, thread: ClientThread
    ) -> None:
        """Begin to serve a client on ``sock``, which is the accepted socket ``request`` or its TLS
        wrapper.
        """

        def on_closed(closed: ClientConnection) -> None:
            del self._connections[closed.client.id]
            self._release(request, thread)

        slot = self.slot_of(request)
        args = sock, address, self.service, self.reader, thread, on_closed
        connection = (
            ReservedConnection(slot, *args)
            if isinstance(slot, ReservedSlot)
            else ClientConnection(*args)
        )
        slot.client = connection.client
        self._connections[connection.client.id] = connection
        if self._is_shut:  # The server began to shut down during the TLS handshake.
            connection.stop_reading()
        connection.open()

    def _release(self, request: socket.socket, thread: ClientThread) -> None:
        # Release the thread first. Closing the connection lets a new client in, which may need that
        # thread.
        self._client_threads.release(thread)
        self.shutdown_request(request)

    # ---- Threads client-N ----

    def _open_when_ready(self, request: socket.socket, address: str, thread: ClientThread) -> None:
        """Do the TLS handshake if there is one, then start serving the client. This may block.

        A client that was admitted beyond ``--max-clients`` is refused unless it sends something
        soon.
        """
        slot = self.slot_of(request)
        sock = request if slot.await_client() else None
        if sock is not None and self._may_speak_tls(request):
            sock = self._negotiate_tls(slot.sock, address, slot)
            if sock is not None and not slot.await_client():
                sock = None
        if sock is None:
            self._release(request, thread)
        else:
            self._open(request, sock, address, thread)

    def _negotiate_tls(
        self, sock: socket.socket, client: str, slot: ConnectionSlot
    ) -> socket.socket | None:
        """Return the socket, wrapped in TLS if needed, or None if the client fails the TLS requirements."""
        handshakes, settings = self.reader.handshakes, self.service.settings
        try:
            sock.settimeout(TLS_HANDSHAKE_S)
            if not isinstance(sock, TlsSocket) and sock.recv(1, socket.MSG_PEEK) == HELLO_BYTE:
                sock = handshakes.start_tls(slot)
            if isinstance(sock, TlsSocket):
                sock.handshake(TLS_HANDSHAKE_S)
            sock.settimeout(None)
            if isinstance(sock, TlsSocket) or self.service.access.is_tls_optional:
                return sock
            _refuse_plaintext(sock, settings.advertise_peer_port)
        except OSError as error:
            handshakes.log_failure(slot, client, error)
        return None
