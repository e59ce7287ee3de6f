"""TLS handshakes of new clients, on the event loop.

After a failover, hundreds of clients connect at once. A thread for each handshake would cost more
than the cryptography, and the threads would take the GIL from the established connections.

Rule 1: in each iteration of the event loop, handshakes run after the requests. They get as much time
as the rest of the iteration took, within limits. So they neither delay requests for long, nor starve.
Rule 2: a handshake that has begun goes before a new one, and none begins if its client has left.
Rule 3: a client has TLS_HANDSHAKE_S to send its first bytes, and as long again for the rest. The time
until the node starts on its handshake does not count.

``kvstore/node/connections/listener.py`` continues with each connection.
"""

import logging
import math
import socket
import ssl
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvstore.node.connections.connection_limit import ConnectionSlot, log_connection_error
from kvstore.node.service.service import Service
from kvstore.system.keepalive import has_timed_out, seconds_since_close
from kvstore.system.listen_queues import ListenQueues
from raft.core.limits import STEP_S_MAX
from raft.transport.event_loop import Step
from raft.transport.sockets import describe_error, is_closed_by_peer
from raft.transport.tls import HELLO_BYTE, TlsSocket

log = logging.getLogger(__name__)

TLS_HANDSHAKE_S: Final = 10.0
# Limits on the TLS handshake work in one iteration of the event loop. Handshakes get as much time
# as they have just waited, but at least TURN_S_MIN and at most TURN_S_MAX. They advance by at most
# TURN_STEPS_MAX steps in total.
TURN_S_MIN: Final = 0.002
TURN_S_MAX: Final = STEP_S_MAX / 2
TURN_STEPS_MAX: Final = 64


@dataclass(eq=False, slots=True)
class Handshake:
    """A connection between its accept and the end of its TLS handshake.

    Exactly one of the three callbacks is called at the end.
    """

    slot: ConnectionSlot
    address: str
    on_done: Callable[[socket.socket], None]
    on_failed: Callable[[], None]
    # Called to move the connection from the event loop to a thread. That is needed if the client
    # does not speak TLS, or if a send would block.
    on_blocking: Callable[[], None]
    deadline_s: float = math.inf


class TlsHandshakes:
    """The handshakes in progress."""

    def __init__(self, service: Service, listen_queues: ListenQueues) -> None:
        self._service, self._listen_queues = service, listen_queues
        self._loop, self._clock = service.node.loop, service.clock
        self._unfinished: set[Handshake] = set()  # Any thread may add to this set.
        # The handshakes with input to process. ``_new`` has those that this node has not started
        # on, and ``_begun`` those that are under way. Only the event loop uses these queues.
        self._new: deque[Handshake] = deque()
        self._begun: deque[Handshake] = deque()
        # Since when the queued handshakes have been waiting for the event loop.
        self._waiting_since_s = 0.0
        self.step = Step(self._loop, self._take_turn)

    # ---- Any thread ----

    def add(self, handshake: Handshake) -> None:
        """Register an accepted connection, whose handshake starts when its first bytes arrive."""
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
        """Wrap the socket of a client that has begun a TLS handshake.

        Raises OSError if that fails, or if the client has already left.
        """
        certificates, settings = self._service.certificates, self._service.settings
        assert certificates is not None
        if is_closed_by_peer(slot.sock):
            raise ConnectionResetError("the client has left before the TLS handshake")
        mode = ssl.CERT_REQUIRED if settings.tls_auth_clients else ssl.CERT_NONE
        return slot.start_tls(certificates.loaded_server_context(mode))

    def log_failure(self, slot: ConnectionSlot, address: str, error: OSError) -> None:
        """Log a warning for a failed connection, but only if its TLS handshake had begun."""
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
        """Advance the handshakes that have input, for a limited time.

        Handshakes get up to half of the event loop's time. For example, if they have waited 5 ms
        for other work, they now get about 5 ms. At least one handshake always advances.
        """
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
            # The client may have timed out before this node started on its handshake. Count that,
            # because many such timeouts indicate a retry storm.
            if not isinstance(sock, TlsSocket) and has_timed_out(sock):
                self._listen_queues.on_timed_out(
                    self._clock.now_s(), gone_s=seconds_since_close(sock)
                )
            then = handshake.on_failed
        except Exception as error:  # noqa: BLE001  # A bug must end only this connection.
            log_connection_error(handshake.address, error)
            then = handshake.on_failed
        if then is None:
            self._await_client(handshake)
        else:
            self._unfinished.remove(handshake)
            then()

    def _advance(self, handshake: Handshake) -> Callable[[], None] | None:
        """Process the input of one handshake.

        Returns None if the handshake needs more input. Otherwise returns the callback for its
        outcome, which the caller must call: ``on_done``, ``on_failed`` or ``on_blocking``.
        """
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
