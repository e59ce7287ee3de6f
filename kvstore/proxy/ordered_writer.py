"""``OrderedWriter``: delays a client's requests until disconnected clients' writes have ended.

When a write times out, a Redis library closes the connection and goes on with a new one. The
timed-out write must not take effect after the requests on the new connection.
"""

import logging
from functools import partial

from kvstore.failover.clock import now_s
from kvstore.failover.errors import AbandonedError, GaveUpError
from kvstore.proxy import own_requests
from kvstore.proxy.shared import Shared
from kvstore.proxy.upstream import Upstream

log = logging.getLogger(__name__)


class OrderedWriter:
    """Keeps one client's requests from overtaking the writes of disconnected clients.

    An application may disconnect before its write is answered, and go on with a new connection. So
    all clients' reads and writes wait until that write has finished or been cancelled.

    The shared ``WriteBarrier`` tracks those writes. This class makes one client wait for them, and
    reports when that client itself disconnects with a write unanswered.
    """

    __slots__ = ("_has_left", "_passed_at", "_shared", "_upstream", "held_s")

    def __init__(self, shared: Shared, upstream: Upstream) -> None:
        self._shared, self._upstream = shared, upstream
        # The time since which this client's requests have been held back by ``WriteBarrier``. None
        # if the requests are not held back.
        self.held_s: float | None = None
        # Keeps requests that have finished waiting from being held back again. ``pass_barrier``
        # stores the session's ``sent_count`` here. While that count is unchanged, the requests that
        # it has let through are not sent yet.
        self._passed_at = -1
        self._has_left = False

    @property
    def is_at_barrier(self) -> bool:
        """Whether requests are waiting at the ``WriteBarrier``, or have passed it but are unsent.

        The caller must not queue another request while this is True. The new request would be sent
        along with the earlier ones, without waiting for the clients that have disconnected since.
        """
        session = self._upstream.session
        is_passing = self._passed_at == session.sent_count and bool(session.queued)
        return is_passing or self.held_s is not None

    def must_wait(self) -> bool:
        """Whether the queued requests must wait for a disconnected client's unanswered write.

        That write must come first, because it may be from the same application, before a reconnect.
        If the requests must wait, ``pass_barrier`` sends them later.
        """
        barrier, session = self._shared.barrier, self._upstream.session
        if self._passed_at == session.sent_count:
            barrier.notify()
        elif barrier.is_closed and self.held_s is None and session.needs_fence:
            self.held_s = now_s() if barrier.hold(self) else None
        return self.held_s is not None

    def on_left(self, waited_s: float) -> None:
        """Record that this client has disconnected before its write was answered.

        All other clients then wait for that write. Any of them may be the same application after a
        reconnect, and its requests must stay in order.
        """
        self._shared.barrier.add_leaver(self)
        if not self._has_left:
            self._has_left = True
            self._shared.counters.abandoning_clients += 1
            log.warning(
                "a client left with a write in flight: if its library has timed out, raise the"
                " timeout to avoid errors client=%.80r node_silent_s=%.1f total=%d",
                self._upstream.session.state.label or "unnamed",
                waited_s,
                self._shared.counters.abandoning_clients,
            )

    def on_reading(self) -> None:
        """Undo ``on_left``, because this client has only half-closed and still reads its replies.

        ``on_left`` has made the other clients wait for this client's writes. They can go on now.
        """
        self._shared.barrier.remove_leaver(self)

    def close(self) -> None:
        """Stop tracking this client, and arrange to cancel its unanswered write, if it has one.

        Otherwise that write could still execute after later requests. Call this just before closing
        the client's connection to the node.
        """
        session, barrier = self._upstream.session, self._shared.barrier
        self.held_s = None
        barrier.remove(self)
        if session.has_write_in_flight:
            barrier.fence_soon(partial(own_requests.fence, self._shared, session.state.logins))

    def check(self, time_s: float) -> None:
        """Fail this client's requests if they have waited too long for another client's write."""
        waited_s = time_s - (time_s if self.held_s is None else self.held_s)
        if waited_s:
            self._shared.barrier.end_first_leaver_if_blocked()
        if waited_s >= self._shared.options.failover_s:
            text = f"the write of a client that has left was not settled in {waited_s:.1f} s"
            self._upstream.give_up(GaveUpError(text))

    # ---- For the barrier ----

    def pass_barrier(self, *, is_fenced: bool) -> None:
        """Send the requests that ``WriteBarrier`` has held back, now that their wait is over.

        The unanswered writes of closed connections must not execute after these requests. So the
        command ONCE FENCE, which cancels such writes, is sent first. ``is_fenced`` means that this
        is not needed, for example because another client has sent it.
        """
        session = self._upstream.session
        self.held_s, self._passed_at, session.is_fenced = None, session.sent_count, is_fenced
        self._upstream.send([])

    def end_if_blocked(self) -> None:
        """Fail this client's requests if the others would wait for them although a node serves."""
        if self.held_s is None and self._upstream.is_blocked_by_node:
            self._upstream.give_up(AbandonedError())
