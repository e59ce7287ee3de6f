"""TLS handshakes of new clients, on the event loop.

After a failover, hundreds of clients connect at once. A thread for each handshake would cost more
than the cryptography, and the threads would take the GIL from the established connections.

Rule 1: handshakes run last in an iteration, and for as long as the rest of it took, within limits.
So they neither hold up requests for long, nor starve under load.
Rule 2: one that has begun goes before a new one, and none begins if its client has left.
Rule 3: a client has TLS_HANDSHAKE_S for its first bytes, and as long again for the rest. The wait
for its first turn does not count.

``kvstore/connections/listener.py`` continues with each connection.
"""

from __future__ import annotations

import logging
import math
import socket
import ssl
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvstore.connections.connection_limit import ConnectionSlot, log_connection_error
from kvstore.service.service import Service
from kvstore.system.keepalive import has_timed_out, seconds_since_close
from kvstore.system.listen_queues import ListenQueues
from raft.core.limits import STEP_S_MAX
from raft.transport.event_loop import Step
from raft.transport.sockets import describe_error, is_closed_by_peer
from raft.transport.tls import HELLO_BYTE, TlsSocket

log = logging.getLogger(__name__)

TLS_HANDSHAKE_S: Final = 10.0
# The limits of rule 1. One step always runs, however long it takes.
TURN_S_MIN: Final = 0.002
TURN_S_MAX: Final = STEP_S_MAX / 2
TURN_STEPS_MAX: Final = 64


@dataclass(eq=False, slots=True)
class Handshake:
    """A connection from its accept to the end of its handshake, which calls one of the three."""

    slot: ConnectionSlot
    address: str
    on_done: Callable[[socket.socket], None]
    on_failed: Callable[[], None]
    on_blocking: Callable[[], None]  # it speaks no TLS, or sending would block: a thread goes on
    deadline_s: float = math.inf


class TlsHandshakes:
    """The handshakes in progress."""

    def __init__(self, service: Service, listen_queues: ListenQueues) -> None:
        self._service, self._listen_queues = service, listen_queues
        self._loop, self._clock = service.node.loop, service.clock
        self._unfinished: set[Handshake] = set()  # any thread may add
        # Those whose client has sent something. Owner: raft-loop.
        self._new: deque[Handshake] = deque()
        self._begun: deque[Handshake] = deque()
        self._waiting_since_s = 0.0  # the end of the last turn, or when the queues were last empty
        self.step = Step(self._loop, self._take_turn)

    # ---- Any thread ----

    def add(self, handshake: Handshake) -> None:
        """Wait for the first bytes of an accepted connection."""
        handshake.deadline_s = self._clock.now_s() + TLS_HANDSHAKE_S
        self._unfinished.add(handshake)
        self._await_client(handshake)

    def disconnect_overdue(self, now_s: float) -> None:
        """End the handshakes whose time is up by ``now_s``. Called periodically."""
        for handshake in self._unfinished.copy():
            if handshake.deadline_s <= now_s:
                text = "closed a client: it has not finished its TLS handshake from=%s"
                log.info(text, handshake.address)
                handshake.slot.disconnect()

    def start_tls(self, slot: ConnectionSlot) -> TlsSocket:
        """Wrap a socket whose first bytes are those of TLS. Raises OSError, also if the client has left."""
        certificates, settings = self._service.certificates, self._service.settings
        assert certificates is not None
        if is_closed_by_peer(slot.sock):
            raise ConnectionResetError("the client has left before the TLS handshake")
        mode = ssl.CERT_REQUIRED if settings.tls_auth_clients else ssl.CERT_NONE
        return slot.start_tls(certificates.loaded_server_context(mode))

    def log_failure(self, slot: ConnectionSlot, address: str, error: OSError) -> None:
        """Warn of a handshake that has begun and failed."""
        if isinstance(slot.sock, TlsSocket):
            log.warning("no TLS with client=%s: %s", address, describe_error(error))

    def _await_client(self, handshake: Handshake) -> None:
        self._loop.register(handshake.slot.sock.fileno(), partial(self._on_readable, handshake))

    # ---- Thread raft-loop ----

    def _on_readable(self, handshake: Handshake) -> None:
        self._loop.unregister(handshake.slot.sock.fileno())
        if not (self._new or self._begun):
            self._waiting_since_s = self._clock.now_s()
        if isinstance(handshake.slot.sock, TlsSocket):
            self._begun.append(handshake)
        else:
            handshake.deadline_s = math.inf
            self._new.append(handshake)
        self.step.schedule()

    def _take_turn(self) -> None:
        """Go on with the handshakes whose clients have sent something, for the time of rule 1."""
        now_s = self._clock.now_s()
        until_s = now_s + min(max(now_s - self._waiting_since_s, TURN_S_MIN), TURN_S_MAX)
        for _ in range(TURN_STEPS_MAX):
            self._step((self._begun or self._new).popleft())
            self._waiting_since_s = self._clock.now_s()
            if not (self._new or self._begun):
                return
            if self._waiting_since_s >= until_s:
                break
        self.step.schedule()

    def _step(self, handshake: Handshake) -> None:
        try:
            then = self._advance(handshake)
        except OSError as error:
            self.log_failure(handshake.slot, handshake.address, error)
            sock = handshake.slot.sock
            if not isinstance(sock, TlsSocket) and has_timed_out(sock):  # before its first turn
                self._listen_queues.on_timed_out(
                    self._clock.now_s(), gone_s=seconds_since_close(sock)
                )
            then = handshake.on_failed
        except Exception as error:  # noqa: BLE001  # a bug, which ends this connection only
            log_connection_error(handshake.address, error)
            then = handshake.on_failed
        if then is None:
            self._await_client(handshake)
        else:
            self._unfinished.remove(handshake)
            then()

    def _advance(self, handshake: Handshake) -> Callable[[], None] | None:
        """Process what has arrived. Returns the call that ends the handshake, if it is over here."""
        sock = handshake.slot.sock
        try:
            if not isinstance(sock, TlsSocket):
                first = sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
                if first != HELLO_BYTE:
                    return handshake.on_blocking if first else handshake.on_failed
                sock = self.start_tls(handshake.slot)
                handshake.deadline_s = self._clock.now_s() + TLS_HANDSHAKE_S
            return partial(handshake.on_done, sock) if sock.continue_handshake() else None
        except BlockingIOError:
            return handshake.on_blocking
