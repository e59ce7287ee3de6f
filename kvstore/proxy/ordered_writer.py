"""``OrderedWriter``: delays a client's requests while another has left a write unanswered.

A library that times out reconnects and goes on. Its old write must not take effect after its later
requests.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from kvstore.failover.clock import now_s
from kvstore.failover.errors import GaveUpError
from kvstore.proxy import own_requests
from kvstore.proxy.shared import Shared
from kvstore.proxy.upstream import Upstream

log = logging.getLogger(__name__)


class OrderedWriter:
    """One client's interface to the ``WriteBarrier``.

    A client may disconnect before its write is answered, and go on using a new connection. Its old
    write must not take effect after its new requests. So all clients' reads and writes wait until
    that write has finished or been cancelled. This class makes its own client wait, and tells the
    barrier when its own client leaves a write behind.
    """

    __slots__ = ("_end", "_has_left", "_passed_at", "_shared", "_upstream", "held_s")

    def __init__(self, shared: Shared, upstream: Upstream, end: Callable[[], None]) -> None:
        """``end`` closes the application's connection."""
        self._shared, self._upstream = shared, upstream
        # Closes the application's connection. None once that connection is closed.
        self._end: Callable[[], None] | None = end
        # When ``WriteBarrier`` began to hold back this client's requests, or None if it does not
        # hold them.
        self.held_s: float | None = None
        # The session's ``sent_count`` when ``WriteBarrier`` last let this client through. While the
        # count is still the same, the client has not sent its requests yet, and need not wait
        # again.
        self._passed_at = -1
        self._has_left = False

    @property
    def is_at_barrier(self) -> bool:
        """Whether ``WriteBarrier`` holds this client's requests, or has only just released them.

        No further request may be queued until the released ones are sent. It would go out with
        them, and so overtake the write of any client that has disconnected in the meantime.
        """
        session = self._upstream.session
        is_passing = self._passed_at == session.sent_count and bool(session.queued)
        return is_passing or self.held_s is not None

    def must_wait(self) -> bool:
        """Whether the queued requests must wait until a disconnected client's write is settled.

        That client may be this one, on an earlier connection, so its write must come first. If the
        requests must wait, ``pass_barrier`` sends them later.
        """
        barrier, session = self._shared.barrier, self._upstream.session
        if self._passed_at == session.sent_count:
            barrier.notify()
        elif barrier.is_closed and self.held_s is None and session.needs_fence:
            self.held_s = now_s() if barrier.hold(self) else None
        return self.held_s is not None

    def on_left(self, waited_s: float) -> None:
        """Record that this client has disconnected before its write was answered.

        Other clients' requests then wait for that write, because the same application may have
        reconnected and must not overtake it.
        """
        if self._end is None:
            return
        self._shared.barrier.add_leaver(self)
        if not self._has_left:
            self._has_left = True
            self._shared.counters.abandoning_clients += 1
            log.warning(
                "a client left with a write in flight: if its library has timed out, raise the"
                " timeout, or it may write twice client=%.80r node_silent_s=%.1f total=%d",
                self._upstream.session.state.label or "unnamed",
                waited_s,
                self._shared.counters.abandoning_clients,
            )

    def on_reading(self) -> None:
        """Undo ``on_left``, because the client turns out to be still reading its replies.

        It has only half-closed the connection, so other clients need not wait for its writes.
        """
        self._shared.barrier.remove_leaver(self)

    def close(self) -> None:
        """Remove this client from ``WriteBarrier``, and have any unanswered write of it cancelled.

        Otherwise that write could still execute after later requests. Call this just before closing
        the client's connection to the node.
        """
        session, barrier = self._upstream.session, self._shared.barrier
        self._end = self.held_s = None
        barrier.remove(self)
        if session.has_write_in_flight:
            barrier.fence_soon(partial(own_requests.fence, self._shared, session.state.logins))

    def check(self, time_s: float) -> None:
        """Answer this client's requests with errors if ``WriteBarrier`` has held them too long."""
        waited_s = time_s - (time_s if self.held_s is None else self.held_s)
        if waited_s:
            self._shared.barrier.end_first_leaver_if_silent()
        if waited_s >= self._shared.options.failover_s:
            text = f"the write of a client that has left was not settled in {waited_s:.1f} s"
            self._upstream.give_up(GaveUpError(text))

    # ---- For the barrier ----

    def pass_barrier(self, *, is_fenced: bool) -> None:
        """Send the requests that ``WriteBarrier`` has held back.

        ONCE FENCE is sent first, which cancels the unanswered writes of closed connections. Set
        ``is_fenced`` to skip it if another client has already sent it.
        """
        session = self._upstream.session
        self.held_s, self._passed_at, session.is_fenced = None, session.sent_count, is_fenced
        self._upstream.send([])

    def end_if_silent(self) -> None:
        is_silent = self._upstream.silent_s(now_s()) >= self._shared.options.silence_s
        if is_silent and self.held_s is None and self._end is not None:
            self._end()
