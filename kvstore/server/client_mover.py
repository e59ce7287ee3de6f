"""``ClientMover``: a node that is about to stop sends its clients to the others, a few at a time.

Only connections in session mode are moved: their clients reconnect and resume by themselves.

Rule 1: a connection is moved if it is blocked or was active lately. Listeners and probing
connections stay until the end, like idle ones and those of plain clients.
Rule 2: the node answers what a connection has sent, and then closes it. That does not count as a
close on purpose.
Rule 3: it takes MOVE_S_MAX at most, and ends as soon as waiting helps nobody.

See docs/adr/0055. Runs on the thread ``main``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import Final

from kvstore.server.connection import Connection
from kvstore.service.service import Service
from raft.status import Availability

# With the wait for the last replies and the last save, this fits into the 10 s of Docker and kv-cluster.
MOVE_S_MAX: Final = 4.0
# One connection in each step, or as many as MOVE_S_MAX demands. Any faster, and their TLS handshakes
# would queue at the next node.
STEP_S: Final = 0.02
ACTIVE_S: Final = 10.0


class ClientMover:
    """Closes a stopping node's session connections at a pace."""

    def __init__(self, service: Service, connections: Callable[[], Iterable[Connection]]) -> None:
        self._service, self._connections = service, connections
        self._clock = service.clock
        self._deadline_s = self._clock.now_s() + MOVE_S_MAX

    def run(self) -> bool:
        """Move the clients. Blocks until that is over, and returns whether it had to wait."""
        never, has_waited = threading.Event(), False
        while self.step():
            self._clock.wait_until(self._clock.now_s() + STEP_S, never.wait)
            has_waited = True
        return has_waited

    def step(self) -> bool:
        """Close the connections that are due. Returns whether another step is to follow."""
        service, now_s = self._service, self._clock.now_s()
        left = [each for each in self._connections() if _should_move(each, now_s)]
        if not left or now_s >= self._deadline_s or not service.stopping_nodes.can_others_serve():
            return False
        if service.node._availability() is Availability.UNAVAILABLE:
            return False
        steps_left = max(1, int((self._deadline_s - now_s) / STEP_S))
        count = max(1, round(len(left) / steps_left))
        left.sort(key=_urgency, reverse=True)
        for connection in left[:count]:
            connection.stop_reading()
        service.pause.wake()
        return len(left) > count


def _should_move(connection: Connection, now_s: float) -> bool:
    client = connection.client
    if client.session_mode is None or client.is_draining:
        return False
    is_active = client.activity.is_executing() or now_s - client.last_request.at_s <= ACTIVE_S
    return is_active and not (client.is_probing or client.is_listening)


def _urgency(connection: Connection) -> tuple[bool, float]:
    return connection.client.is_blocked, connection.client.last_request.at_s
