"""``ClientTimeouts``: enforces the deadlines of clients, without visiting the idle ones.

A check visits a client for one of two reasons:

1. The client is active (``kvstore/node/service/active_clients.py``). It stays active while one of its
   requests is arriving or running, or while it has not acknowledged a popped element. An HTTP caller
   is a client only during its request, so it is always active.
2. The client may have been idle for longer than the setting ``timeout``. Idle connections are kept
   sorted by the time of their last request. They are sorted even while the setting is off, so turning
   it on needs no extra work.

The thread ``server-cron`` runs a check each second.
"""

from bisect import bisect_left, insort
from collections.abc import Mapping

from kvstore.node.client_state.client import local_clients
from kvstore.node.connections.connection import ClientConnection
from kvstore.node.connections.connection_states import IDLE
from kvstore.node.service.service import Service


class IdleQueue:
    """Client ids, sorted by the time of their last request. Unlike a heap, it can remove any id."""

    def __init__(self) -> None:
        self._entries: list[tuple[float, int]] = []
        # Each client's time in ``_entries``, by client id. ``discard`` needs it to find the entry.
        self._times_s: dict[int, float] = {}

    def add(self, client_id: int, at_s: float) -> None:
        """Add a client whose last request was at ``at_s``. Do nothing if it was added before."""
        if client_id not in self._times_s:
            self._times_s[client_id] = at_s
            insort(self._entries, (at_s, client_id))

    def discard(self, client_id: int) -> None:
        """Remove a client. Do nothing if it is not present."""
        if (at_s := self._times_s.pop(client_id, None)) is not None:
            del self._entries[bisect_left(self._entries, (at_s, client_id))]

    def take_older_than(self, time_s: float) -> list[int]:
        """Remove the clients whose recorded last request is before ``time_s``, and return their
        ids.
        """
        count = bisect_left(self._entries, (time_s,))
        taken = [client_id for _, client_id in self._entries[:count]]
        del self._entries[:count]
        for client_id in taken:
            del self._times_s[client_id]
        return taken


class ClientTimeouts:
    """Closes stalled and idle connections, and requeues popped elements that never arrive."""

    def __init__(self, service: Service, connections: Mapping[int, ClientConnection]) -> None:
        """``connections`` has the open connections by client id, and is kept up to date by its owner."""
        self._service, self._connections = service, connections
        # The clients, sorted by the time of their last request. The times are updated lazily: when
        # a client seems to have timed out, ``check`` looks up the real time, and adds the client
        # again.
        self._idle = IdleQueue()

    def check(self) -> None:
        """Visit each client that may have reached a deadline."""
        service = self._service
        now_s, limit_s = service.clock.now_s(), service.settings.idle_s_max
        due_ids = service.active_clients.take_ids()
        # This is the last chance to measure a client that has just become idle, or has left.
        service.client_memory.measure(due_ids)
        if limit_s:
            due_ids.update(self._idle.take_older_than(now_s - limit_s))
        for client_id in due_ids:
            if self._visit(client_id, now_s):
                service.active_clients.mark(client_id)

    def _visit(self, client_id: int, now_s: float) -> bool:
        """Enforce the timeouts of one client. Returns whether the next check must visit it too."""
        client = local_clients(self._service).get(client_id)
        connection = self._connections.get(client_id)
        if client is None:
            self._idle.discard(client_id)
            return False
        pops = client.unacked_pops
        pops.disconnect_if_gone(client.delivery, self._service.settings.dead_peer_timeout_s)
        if connection is None:
            # An HTTP client has no ``ClientConnection``, and is visited at every check.
            return True
        connection.disconnect_if_stalled(now_s)
        pops.requeue_if_overdue(now_s)
        self._close_if_idle(connection, now_s)
        # Read ``is_at_rest`` before ``needs_check``, because a pop may finish on another thread
        # between the two reads. In the opposite order, we could see no pop yet, and then a
        # connection with no request left. We would never check this client again, although its pop
        # is unconfirmed.
        return not connection.is_at_rest or pops.needs_check

    def _close_if_idle(self, connection: ClientConnection, now_s: float) -> None:
        """Close the connection if it has been idle for longer than the setting ``timeout``.

        A connection that is not in the state IDLE is skipped. When it returns to IDLE, it schedules
        itself for the next check.

        A subscriber is never idle. Nor is a client while a popped element is on its way to it. A
        close would have to reset the connection to requeue the element, and a client that is cut
        off would miss that reset.
        """
        client, limit_s = connection.client, self._service.settings.idle_s_max
        is_busy = client.receives_pushes or client.unacked_pops.has_reply_in_transit
        if connection.state is not IDLE or is_busy:
            return
        at_s = client.last_request.at_s
        self._idle.add(client.id, at_s)
        if 0 < limit_s < now_s - at_s:
            client.socket.record_idle_close()
            connection.stop_reading()
