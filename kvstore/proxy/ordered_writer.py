"""``OrderedWriter``: one application's connection at the ``WriteBarrier``."""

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
    """One client's side of the write barrier.

    It holds this client's reads and writes until the writes of disconnected clients are settled. If
    this client disconnects with a write in flight, it makes the others wait.
    """

    __slots__ = ("_end", "_has_left", "_passed_at", "_shared", "_upstream", "held_s")

    def __init__(self, shared: Shared, upstream: Upstream, end: Callable[[], None]) -> None:
        """``end`` closes the application's connection."""
        self._shared, self._upstream = shared, upstream
        self._end: Callable[[], None] | None = end  # None once the client is closed
        self.held_s: float | None = None  # since when the barrier has held this client, if it does
        self._passed_at = -1  # the session's ``sent_count`` when it last passed the barrier
        self._has_left = False

    @property
    def is_at_barrier(self) -> bool:
        """Whether the client is held, or has passed the barrier but not yet sent its batch.

        No further request may be queued then, because it would slip through with that batch.
        """
        session = self._upstream.session
        is_passing = self._passed_at == session.sent_count and bool(session.queued)
        return is_passing or self.held_s is not None

    def must_wait(self) -> bool:
        """Whether the next batch must wait. If so, the barrier has it sent later."""
        barrier, session = self._shared.barrier, self._upstream.session
        if self._passed_at == session.sent_count:
            barrier.notify()
        elif barrier.is_closed and self.held_s is None and session.needs_fence:
            self.held_s = now_s() if barrier.hold(self) else None
        return self.held_s is not None

    def on_left(self, waited_s: float) -> None:
        """Make others wait, because the application has closed its side with a write unanswered."""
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
        """Leave the barrier, and have any write in flight fenced.

        Call this just before closing the upstream.
        """
        session, barrier = self._upstream.session, self._shared.barrier
        self._end = self.held_s = None
        barrier.remove(self)
        if session.has_write_in_flight:
            barrier.fence_soon(partial(own_requests.fence, self._shared, session.state.logins))

    def check(self, time_s: float) -> None:
        """Fail the client's requests if the barrier has held them for the failover timeout."""
        waited_s = time_s - (time_s if self.held_s is None else self.held_s)
        if waited_s:
            self._shared.barrier.end_first_leaver_if_silent()
        if waited_s >= self._shared.options.failover_s:
            text = f"the write of a client that has left was not settled in {waited_s:.1f} s"
            self._upstream.give_up(GaveUpError(text))

    # ---- For the barrier ----

    def pass_barrier(self, *, is_fenced: bool) -> None:
        """Send the batch. Unless ``is_fenced``, the session first sends a fence."""
        session = self._upstream.session
        self.held_s, self._passed_at, session.is_fenced = None, session.sent_count, is_fenced
        self._upstream.send([])

    def end_if_silent(self) -> None:
        is_silent = self._upstream.silent_s(now_s()) >= self._shared.options.silence_s
        if is_silent and self.held_s is None and self._end is not None:
            self._end()
