"""``OrderedWriter``: keeps a client's requests from overtaking a disconnected client's write."""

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

    If another client has disconnected with a write unanswered, this client's reads and writes are
    held back until that write has finished or been cancelled. If this client disconnects in that
    way, it makes the others wait.
    """

    __slots__ = ("_end", "_has_left", "_passed_at", "_shared", "_upstream", "held_s")

    def __init__(self, shared: Shared, upstream: Upstream, end: Callable[[], None]) -> None:
        """``end`` closes the application's connection."""
        self._shared, self._upstream = shared, upstream
        self._end: Callable[[], None] | None = end  # None once the client is closed
        # Since when this client has waited for a disconnected client's write, or None if it does
        # not wait.
        self.held_s: float | None = None
        # The session's ``sent_count`` when this client was last allowed to stop waiting. The
        # permission holds until the client sends, which changes the count.
        self._passed_at = -1
        self._has_left = False

    @property
    def is_at_barrier(self) -> bool:
        """Whether the client waits for another's write, or has stopped waiting but not sent.

        No further request may be queued then. It would be sent along with the earlier ones, without
        waiting for the clients that have disconnected since.
        """
        session = self._upstream.session
        is_passing = self._passed_at == session.sent_count and bool(session.queued)
        return is_passing or self.held_s is not None

    def must_wait(self) -> bool:
        """Whether the queued requests must wait for the write of a client that has disconnected.

        If so, ``pass_barrier`` sends them later.
        """
        barrier, session = self._shared.barrier, self._upstream.session
        if self._passed_at == session.sent_count:
            barrier.notify()
        elif barrier.is_closed and self.held_s is None and session.needs_fence:
            self.held_s = now_s() if barrier.hold(self) else None
        return self.held_s is not None

    def on_left(self, waited_s: float) -> None:
        """Make other clients wait, because this one has disconnected with a write unanswered."""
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
        """Stop treating the client as gone, because its socket still accepts replies.

        It has only half-closed the connection. A fully closed socket would have sent a reset.
        """
        self._shared.barrier.remove_leaver(self)

    def close(self) -> None:
        """Stop waiting, and arrange that an unanswered write of this client cannot execute late.

        Call this just before closing the client's connection to the node.
        """
        session, barrier = self._upstream.session, self._shared.barrier
        self._end = self.held_s = None
        barrier.remove(self)
        if session.has_write_in_flight:
            barrier.fence_soon(partial(own_requests.fence, self._shared, session.state.logins))

    def check(self, time_s: float) -> None:
        """Fail the requests if they have waited too long for a disconnected client's write."""
        waited_s = time_s - (time_s if self.held_s is None else self.held_s)
        if waited_s:
            self._shared.barrier.end_first_leaver_if_silent()
        if waited_s >= self._shared.options.failover_s:
            text = f"the write of a client that has left was not settled in {waited_s:.1f} s"
            self._upstream.give_up(GaveUpError(text))

    # ---- For the barrier ----

    def pass_barrier(self, *, is_fenced: bool) -> None:
        """Send the requests that were held back.

        Unless ``is_fenced``, they are preceded by ONCE FENCE, which keeps the unanswered writes of
        closed connections from executing later.
        """
        session = self._upstream.session
        self.held_s, self._passed_at, session.is_fenced = None, session.sent_count, is_fenced
        self._upstream.send([])

    def end_if_silent(self) -> None:
        is_silent = self._upstream.silent_s(now_s()) >= self._shared.options.silence_s
        if is_silent and self.held_s is None and self._end is not None:
            self._end()
