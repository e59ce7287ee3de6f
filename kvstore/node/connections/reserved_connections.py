"""Reserved connections: a few beyond ``--max-clients``, so that an operator can reach a full node.

PostgreSQL keeps such connections for superusers. Here applications and operators often share one
user, so an operator is recognized by the commands that the connection sends.

Rule 1: a reserved connection may send setup commands such as HELLO, the liveness check ONCE PROBE,
and the administration commands that its user may run. At any other command it gets Redis' error for
too many clients, and is closed. The same happens if it sends nothing for SILENCE_S after
connecting.

Rule 2: it never waits for a CLIENT PAUSE to end. A command that would have to wait is refused as in
rule 1.

Rule 3: if all reserved slots are taken, a new connection evicts another: see ``next_to_evict``.

Rule 4: a reserved connection is promoted to a regular one as soon as a regular slot is free.

``kvstore/node/connections/listener.py`` hands out the slots. Commands run on the client's thread.
"""

import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from kvstore.errors import KVError
from kvstore.node.client_state.client import Client
from kvstore.node.connections.client_threads import ClientThread
from kvstore.node.connections.connection import ClientConnection, Reader
from kvstore.node.connections.connection_limit import TOO_MANY_CLIENTS, ConnectionSlot
from kvstore.node.execution import admission
from kvstore.node.feeds.client_sockets import wait_readable
from kvstore.node.service.service import Service
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Argv
from kvstore.store.commands import registry
from kvstore.store.commands.handshake import Treatment, handshake_treatment
from raft.transport.sockets import SocketReader, send_nonblocking
from raft.transport.tls import TlsSocket

RESERVED_SLOTS: Final = 16
SILENCE_S: Final = 1.0
# If the system limits the number of threads, the node keeps some in reserve. This fraction of the
# reserve is off limits to connections beyond --max-clients, so that HTTP health checks can still
# get a thread.
TASK_RESERVE_SHARE: Final = 0.75

# A command name without a subcommand allows all of its subcommands.
_ADMINISTRATION_COMMANDS: Final = frozenset(
    (
        *("STATUS", "INFO", "ROLE", "TOP", "MEMORY", "SLOWLOG", "LATENCY", "HELP"),
        *("CONFIG", "ACL", "MEMBER", "FAILOVER", "SCRIPT|KILL", "FUNCTION|KILL"),
        *(f"CLIENT|{name}" for name in ("LIST", "INFO", "KILL", "UNBLOCK", "PAUSE", "UNPAUSE")),
    )
)


def is_administration(client: Client, argv: list[bytes]) -> bool:
    """Whether ``argv`` is an admin command that neither the ACL nor CLIENT PAUSE would stop."""
    name = registry.command_name(argv[0])
    is_listed = not _ADMINISTRATION_COMMANDS.isdisjoint((name, registry.full_command_name(argv)))
    # Only a bare CLUSTER is for operators. Applications use its subcommands to discover the nodes.
    if not (is_listed or (name == "CLUSTER" and len(argv) == 1)):
        return False
    client.refresh_user()
    is_denied = admission.permission_error(client, [(registry.COMMANDS[name], argv)])
    return not (is_denied or admission.is_paused(client, argv))


def _is_handshake_or_probe(argv: Argv) -> bool:
    # With ONCE PROBE, a client opens an extra connection to ask whether its other connections are
    # still being served. Answer that even at --max-clients, because those other connections were
    # admitted earlier.
    is_probe = [*argv[:2]] == [b"ONCE", b"PROBE"]
    return is_probe or Treatment.ALLOWED_WHEN_FULL in handshake_treatment(argv)


class ReservedSlot(ConnectionSlot):
    """Tracks a connection that was admitted beyond ``--max-clients``. It is thread-safe."""

    def __init__(
        self, sock: socket.socket, service: Service, try_promote: Callable[[], bool]
    ) -> None:
        """Track ``sock``, which was admitted beyond ``--max-clients``.

        ``try_promote`` tries to turn it into a regular connection, and returns whether it now is
        one.
        """
        super().__init__(sock)
        self.try_promote = try_promote
        self.is_promoted = False
        self.is_operator = False  # The client has sent an administration command.
        self.used_s = service.clock.now_s()  # When the client connected, or sent its last command.
        self._service = service
        # Guards setting the next three fields to True. Another thread may evict this connection,
        # and checks them first. That thread must not send its error in the middle of a command, a
        # reply or a TLS handshake.
        self._lock = threading.Lock()
        self.is_refused = False
        self._is_answering = False
        self._is_in_handshake = False

    def start_tls(self, context: ssl.SSLContext) -> TlsSocket:
        with self._lock:
            self._is_in_handshake = True
        return super().start_tls(context)

    def await_client(self) -> bool:
        """Wait until the client sends something, and return True.

        If the client stays silent for SILENCE_S, refuse it and return False. With TLS, this is
        called both before and after the handshake.
        """
        self._is_in_handshake = False
        has_sent = isinstance(self.sock, TlsSocket) and self.sock.has_buffered
        if not (has_sent or wait_readable(self.sock, SILENCE_S) or self.try_promote()):
            self.refuse()
        return not self.is_refused

    @contextmanager
    def answering(self) -> Iterator[bool]:
        """Mark the connection as busy with a command. Yields False if it was already refused.

        Another thread may evict this connection, and must not write its error into the reply.
        """
        with self._lock:
            self.used_s, self._is_answering = self._service.clock.now_s(), True
            may_run = not self.is_refused
        try:
            yield may_run
        finally:
            self._is_answering = False

    def refuse(self) -> None:
        """Run no further command of this client. Does not block.

        The client is sent an error, unless a reply or a TLS handshake is in progress.
        """
        with self._lock:
            if self.is_refused:
                return
            self.is_refused = True
            self._service.statistics.record_refusal()
            if not (self._is_answering or self._is_in_handshake):
                with suppress(OSError):
                    send_nonblocking(self.sock, f"-ERR {TOO_MANY_CLIENTS}\r\n".encode())


def next_to_evict(slots: Mapping[object, ReservedSlot]) -> object:
    """Choose which connection beyond ``--max-clients`` to close. Returns a key of ``slots``.

    Prefer one that is closing anyway, and then the least recently used one.

    Connections that have sent admin commands are spared, but only up to half of ``slots``. Some
    client libraries send INFO when they connect, and could otherwise occupy every slot.
    """
    by_use = sorted(slots, key=lambda key: (not slots[key].is_refused, slots[key].used_s))
    operators = [key for key in by_use if slots[key].is_operator and not slots[key].is_refused]
    exempt = operators[::-1][: len(slots) // 2]
    return next(key for key in by_use if key not in exempt)


class ReservedConnection(ClientConnection):
    """A connection beyond ``--max-clients``, limited to admin commands and the likes of AUTH.

    It becomes a normal connection once the number of clients drops below the limit.
    """

    def __init__(
        self,
        slot: ReservedSlot,
        sock: socket.socket,
        address: str,
        service: Service,
        reader: Reader,
        thread: ClientThread,
        on_closed: Callable[[ClientConnection], None],
    ) -> None:
        super().__init__(sock, address, service, reader, thread, on_closed)
        self._slot = slot

    @property
    def _may_run_on_loop(self) -> bool:
        return self._slot.is_promoted

    def read(
        self,
        receiver: SocketReader,
        dispatch: Callable[[ClientConnection, Sequence[list[bytes]]], bool],
    ) -> bool:
        """Read from the socket.

        Until this connection is promoted to a regular one, its commands never run on the event
        loop. The client's thread first checks whether they are allowed.
        """
        if self._may_run_on_loop:
            return super().read(receiver, dispatch)

        def keep(_: ClientConnection, commands: Sequence[list[bytes]]) -> bool:
            self.items += commands
            return False

        return super().read(receiver, keep)

    def _answer(self, items: Sequence[ParsedRequest]) -> None:
        slot = self._slot
        for position, item in enumerate(items):
            if slot.try_promote():
                super()._answer(items[position:])
                return
            if self.client.is_closing:
                return
            if not self._allows(item):
                slot.refuse()
            with slot.answering() as may_run:
                if not may_run:
                    # Close as after a protocol error: the remaining input is discarded first, so
                    # that the client can read the error.
                    self.client.socket.record_close("this node has reached --max-clients")
                    self._parser.broken = True
                    self.client.close_after_reply()
                    return
                super()._answer([item])

    def _allows(self, item: ParsedRequest) -> bool:
        if isinstance(item, KVError):
            return False
        if is_administration(self.client, item):
            self._slot.is_operator = True
            return True
        # Allow PING only if this connection has already sent an admin command. An application's
        # health check must fail, because this node is full and would refuse its other commands.
        is_operators_ping = self._slot.is_operator and item[0].upper() == b"PING"
        is_harmless = is_operators_ping or _is_handshake_or_probe(item)
        return is_harmless and not admission.is_paused(self.client, item)
