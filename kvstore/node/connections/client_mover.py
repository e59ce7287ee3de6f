"""``ClientMover``: a node that is about to stop sends its clients to the others, a few at a time.

Only clients that reconnect and retry their requests by themselves are moved. Those are this
project's failover clients and kv-proxy, which identify themselves with ONCE HELLO.

Rule 1: a connection is moved if it subscribes, is blocked, or was active recently. The others stay
until the node stops. Connections for liveness checks, MONITOR or FOLLOW always stay.

Rule 2: the node answers what a connection has sent, and then closes it. To the client this looks
like a failure, not like CLIENT KILL. The node keeps running until those replies are out, because
clients check over a separate connection that it is alive. A client that finds the node dead stops
waiting for replies, and might send an administrative command twice.

Rule 3: a subscriber is not closed, because that could destroy messages still on their way to it. It
is told to continue at another node, if it can (``kvstore/node/feeds/subscribers.py``).

Rule 4: the move takes at most MOVE_S_MAX, and ends as soon as more waiting would help no client.

Rule 5: a client that subscribes during the move is either moved too, or is refused and subscribes
at the next node.

See docs/adr/0055. This runs on the thread ``main``.
"""

import logging
import threading
from collections.abc import Callable, Iterable
from typing import Final

from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import OPEN
from kvstore.node.connections.connection import ClientConnection
from kvstore.node.service.service import Service
from raft.status import Availability

log = logging.getLogger(__name__)

# How long a stopping node may spend moving its clients to other nodes. Docker and kv-cluster allow
# 10 s for a stop, and the last replies and the last save need time too.
MOVE_S_MAX: Final = 4.0
# A stopping node sends its clients to other nodes in steps that are this far apart. Each step moves
# one connection, or more if that is needed to finish within MOVE_S_MAX. At a faster pace, the
# clients' TLS handshakes would queue up at their new node.
STEP_S: Final = 0.02
# A client counts as active if it has sent a request within this time.
ACTIVE_S: Final = 10.0
# A stopping node can hand its subscribers over only if the other nodes form a majority without it.
# It waits at most this long for such a majority.
GRACE_S: Final = 1.0
SCAN_INTERVAL_S: Final = 0.5  # How often to search for connections that have become active.


class ClientMover:
    """Makes clients reconnect to other nodes before this node stops, at a limited rate.

    This is only for clients that reconnect and retry by themselves, such as kv-proxy.
    """

    def __init__(
        self, service: Service, connections: Callable[[], Iterable[ClientConnection]]
    ) -> None:
        self._service, self._connections = service, connections
        self._clock, self._subscribers = service.clock, service.feeds.subscribers
        self._deadline_s = self._clock.now_s() + MOVE_S_MAX
        self._due: list[ClientConnection] = []  # The connections to move, the most urgent one last.
        self._next_scan_s = 0.0
        self._moved: set[Client] = set()

    def run(self) -> bool:
        """Move the clients to other nodes, and block until that is done.

        Returns False if there was nothing to wait for.
        """
        never, has_waited = threading.Event(), False
        while self.step():
            self._clock.wait_until(self._clock.now_s() + STEP_S, never.wait)
            has_waited = True
        return has_waited

    def step(self) -> bool:
        """Move the next few clients to other nodes. Returns True if it should be called again."""
        now_s = self._clock.now_s()
        if obstacle := self._obstacle(now_s):
            self._scan(now_s)
            if self._may_outwait_obstacle(now_s):
                return True
            if self._due:
                log.info("not moving clients count=%d reason=%r", len(self._due), obstacle)
            return False
        if now_s >= self._next_scan_s:
            self._scan(now_s)
        steps_left = max(1, int((self._deadline_s - now_s) / STEP_S))
        self._move(max(1, round(len(self._due) / steps_left)))
        if not self._due and not any(map(self._is_leaving, self._moved)):
            self._scan(now_s)
            return bool(self._due)
        return True

    def _obstacle(self, now_s: float) -> str:
        """Return why clients can't be sent to other nodes now, or "" if they can."""
        if not self._service.stopping_nodes.can_others_serve():
            return "no majority would be left"
        if self._service.node.internal.availability() is Availability.UNAVAILABLE:
            return "this node can't serve"
        return "the time is up" if now_s >= self._deadline_s else ""

    def _may_outwait_obstacle(self, now_s: float) -> bool:
        """No other node can take our subscribers yet. Return whether to wait briefly for one.

        In a rolling restart, the previously restarted node may be just about to rejoin the cluster.
        """
        is_early = now_s < self._deadline_s - MOVE_S_MAX + GRACE_S
        has_subscribers = any(each.client.is_subscribed for each in self._due)
        return is_early and has_subscribers and bool(self._service.node.peers.other_nodes())

    def _scan(self, now_s: float) -> None:
        found = (each for each in self._connections() if self._should_move(each.client, now_s))
        self._due, self._next_scan_s = sorted(found, key=_urgency), now_s + SCAN_INTERVAL_S

    def _should_move(self, client: Client, now_s: float) -> bool:
        if client.session_mode is None or client.state is not OPEN or client.is_probing:
            return False
        if client in self._moved:
            return False
        if client.is_listening:
            return self._subscribers.can_resume(client) and _only_subscribes(client)
        return client.activity.is_executing() or now_s - client.last_request.at_s <= ACTIVE_S

    def _move(self, count: int) -> None:
        now_s, postponed = self._clock.now_s(), []
        while count and self._due:
            connection = self._due.pop()
            client = connection.client
            if client.id not in self._service.clients or not self._should_move(client, now_s):
                continue
            if client.is_subscribed:
                if not self._subscribers.release(client):
                    postponed.append(connection)
                    continue
            elif not self._try_end(connection):
                postponed.append(connection)
                continue
            self._moved.add(client)
            count -= 1
        self._due += reversed(postponed)
        self._service.pause.wake()

    def _try_end(self, connection: ClientConnection) -> bool:
        """Arrange for a connection to close after its pending replies, and return True.

        Returns False and does nothing if the client is in the middle of subscribing, because
        closing could lose its messages. Once this method has returned True, a SUBSCRIBE on the
        connection is refused (``prepare_for_pushes``).
        """
        client, tracking = connection.client, self._service.feeds.tracking
        with tracking.lock:
            is_tracking = client.cache is not None or tracking.is_target(client)
            if client.output_buffer is not None and not is_tracking:
                return False
            client.drain()
        connection.stop_reading()
        return True

    def _is_leaving(self, client: Client) -> bool:
        """Whether a client that we are moving to another node still waits for output from us.

        That output is its last replies. For a subscriber, it is the notice to continue at
        another node.
        """
        if client.id not in self._service.clients:
            return False
        # A proxy disconnects once it has read that notice, so wait until the proxy is gone. A client
        # library might leave its socket unread for a while, so wait only until the notice is sent.
        output = client.output_buffer
        return (
            client.state is not OPEN or client.is_proxied or not (output is None or output.is_empty)
        )


def _only_subscribes(client: Client) -> bool:
    """Whether pub/sub messages are the only push messages that the client gets.

    Another node can take over subscriptions, but not CLIENT TRACKING, MONITOR or FOLLOW.
    """
    feeds = client.service.feeds
    is_tracking = client.cache is not None or feeds.tracking.is_target(client)
    return not (is_tracking or client in feeds.monitors or client.watcher is not None)


def _urgency(connection: ClientConnection) -> tuple[bool, bool, float]:
    """Return a sort key: the connection with the highest key is sent to another node first.

    Subscribers and blocked clients come first, because they wait for this node to send.
    """
    client = connection.client
    return client.is_subscribed, client.is_blocked, client.last_request.at_s
