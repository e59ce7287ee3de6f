"""The event loop, on the thread ``raft-loop``: serves all sockets and does all quick work.

One ``epoll`` waits for the sockets of all peers and clients, or ``raft/transport/poll.py`` where
there is none. Each iteration has two phases:

1. The callback of each ready socket runs.
2. ``on_iteration`` does the work that this made due (``Driver.run_iteration`` in
``raft/driver/driver.py``).

Handing work between threads costs more than most work. So the loop does all that is quick. Another
thread that changes the core, under its lock, calls ``wake``.

Rule: nothing here blocks on a disk, a peer or a client. Slow work gets another thread. Sometimes
that can't be known in advance: a short log entry may take seconds to apply. So the thread marks
such sections (``enter_blocking``). If one lasts, ``replace_thread_if_blocked`` starts another thread,
which takes over the loop. A step that holds the loop for SLOW_STEP_S is logged (``end_step``).
"""

from __future__ import annotations

import logging
import math
import os
import select
import sys
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raft.core.limits import SLOW_STEP_S, STEP_S_MAX
from raft.transport.poll import READABLE, Poll, open_wakeup_fds
from raft.util.clock import Clock
from raft.util.fatal import FatalErrorGuard
from raft.util.libc import IS_LINUX, write_without_blocking

log = logging.getLogger(__name__)

EVENTS_MAX: Final = 256  # handled in one iteration, besides the peers' sockets
_WAKEUP_BYTES: Final = (1).to_bytes(8, sys.byteorder)  # what an eventfd takes


class EventLoop:
    """An epoll event loop. ``start`` it, then ``register`` sockets from any thread."""

    def __init__(self, on_fatal: Callable[[BaseException], None], clock: Clock) -> None:
        """``on_fatal`` gets any exception from a callback, just before it kills the thread."""
        self.clock = clock
        # The second phase of an iteration. Returns the most seconds until the next one, or None to
        # wait for an event.
        self.on_iteration: Callable[[], float | None] = _nothing_due
        self._on_fatal = on_fatal
        self._wakeup_read_fd, self._wakeup_write_fd = open_wakeup_fds()
        self._epoll = select.epoll() if IS_LINUX else Poll(self._write_wakeup)
        self._epoll.register(self._wakeup_read_fd, READABLE)
        # Held while callbacks are called, and to change them. So after ``unregister`` has returned, nobody
        # reads that socket here.
        self._dispatch_lock = threading.RLock()
        self._callbacks: dict[int, Callable[[], None]] = {}
        self._peers: set[int] = set()
        # ``wake`` writes _is_due, then reads _is_sleeping; the loop writes _is_sleeping, then reads
        # _is_due. So at least one of the two sees what the other did, without a lock.
        self._is_due = True
        self._is_sleeping = False
        self._polled_s = math.inf  # when the present iteration began; infinite between two
        self.iterations_s = 0.0  # the total time of the earlier ones; it never decreases
        # Held while the wakeup fd is written or closed: a closed fd's number may be reused.
        self._wakeup_lock = threading.Lock()
        self._is_closing = self._is_closed = False
        self._blocking_lock = threading.Lock()  # guards the next two
        self._blocking_since_s: float | None = None
        self._thread = threading.Thread(target=self._run, name="raft-loop", daemon=True)

    # ---- Any thread ----------------------------------------------------------------------------

    def start(self) -> None:
        """Start the loop's thread."""
        self._thread.start()

    def wake(self) -> None:
        """Request an iteration. Makes a system call only if the loop is sleeping.

        On the loop's own thread this does nothing: the current iteration does the work.
        """
        if threading.get_ident() == self._thread.ident:
            return
        self._is_due = True
        if self._is_sleeping:
            self._is_sleeping = False
            self._write_wakeup()

    def _write_wakeup(self) -> None:
        with self._wakeup_lock:
            if not self._is_closed:
                write_without_blocking(self._wakeup_write_fd, _WAKEUP_BYTES)

    def schedule_iteration(self) -> None:
        """Request a full further iteration, even from the loop's own thread."""
        self._is_due = True
        self.wake()

    def register(
        self,
        fd: int,
        callback: Callable[[], None],
        *,
        is_peer: bool = False,
        events: int = READABLE,
    ) -> None:
        """Call ``callback`` whenever this socket has something to read, until ``unregister``.

        With HANGUP for ``events``, only when the other side stops sending. With ``is_peer``, it may
        also be called when there is nothing to read.
        """
        with self._dispatch_lock:
            if self._is_closed:
                callback()  # as ``_release_loop_resources`` does
                self.on_iteration()
                return
            self._callbacks[fd] = callback
            if is_peer:
                self._peers.add(fd)
            self._epoll.register(fd, events)

    def unregister(self, fd: int) -> bool:
        """Stop watching this socket; call it before closing. False if it was not registered."""
        with self._dispatch_lock:
            if self._callbacks.pop(fd, None) is None:
                return False
            self._peers.discard(fd)
            self._epoll.unregister(fd)
            return True

    @property
    def thread_id(self) -> int | None:
        """The native id of the loop's thread; None before the start."""
        return self._thread.native_id

    @property
    def busy_s(self) -> float:
        """The time that the loop has spent in iterations, and not waiting for an event."""
        return self.iterations_s + max(0.0, self.clock.now_s() - self._polled_s)

    def _is_late(self, now_s: float) -> bool:
        """Whether the present iteration has taken long, so that sockets may be waiting to be read."""
        return now_s - self._polled_s > STEP_S_MAX

    def replace_thread_if_blocked(self) -> None:
        """Start a new loop thread if the current one has been blocked too long. Called periodically."""
        with self._blocking_lock:
            if (
                self._blocking_since_s is None
                or self.clock.now_s() < self._blocking_since_s + STEP_S_MAX
            ):
                return
            blocked = self._thread
            self._is_due = True  # the blocked thread leaves the rest of its iteration undone
            # Before its start: a thread that is not ``_thread`` ends after one iteration.
            self._thread = threading.Thread(target=self._run, name="raft-loop", daemon=True)
            try:
                self._thread.start()
            except RuntimeError:  # no thread is left
                self._thread = blocked
            else:
                self._blocking_since_s = None

    def close(self, timeout_s: float = 2.0) -> None:
        """Stop after one more iteration, and wait for that."""
        self._is_closing = True
        self.wake()
        with self._blocking_lock:  # or it might be one that is about to start
            thread = self._thread
        if thread.ident is not None and thread is not threading.current_thread():
            thread.join(timeout_s)
        if not self._thread.is_alive():
            self._release_loop_resources()

    def _release_loop_resources(self) -> None:
        with self._dispatch_lock:
            if self._is_closed:
                return
            for callback in [*self._callbacks.values()]:
                callback()  # its connection may have been shut down without it noticing yet
            self.on_iteration()
            self._callbacks.clear()
            # Only now: the calls above take locks under which other threads call ``wake``.
            with self._wakeup_lock:
                self._is_closed = True
                for fd in {self._wakeup_read_fd, self._wakeup_write_fd}:
                    os.close(fd)
            self._epoll.close()

    # ---- Thread raft-loop ----------------------------------------------------------------------

    def _run(self) -> None:
        with FatalErrorGuard(self._on_fatal):
            timeout_s: float | None = None
            is_last = False
            while not is_last:
                is_last = self._is_closing  # one more, for what came just before the end
                self._is_sleeping = True
                is_due = self._is_due or is_last
                polled_s, self._polled_s = self._polled_s, math.inf
                if polled_s != math.inf:
                    self.iterations_s += self.clock.now_s() - polled_s
                events = self._epoll.poll(0 if is_due else timeout_s, EVENTS_MAX)
                self._polled_s = self.clock.now_s()
                self._is_sleeping = self._is_due = False
                self._dispatch(events)
                timeout_s = self.on_iteration()
                if threading.current_thread() is not self._thread:
                    return

    def cancel_scheduled_iteration(self) -> None:
        """Within an iteration: declare that its rest does all that was requested until now."""
        self._is_due = False

    def enter_blocking(self) -> float:
        """Mark the start of work that may block the loop. Pass the result to ``exit_blocking``."""
        with self._blocking_lock:
            self._blocking_since_s = since_s = self.clock.now_s()
            return since_s

    def exit_blocking(self, since_s: float) -> bool:
        """Mark its end. False if another thread has taken over: then leave the iteration at once."""
        with self._blocking_lock:
            if self._blocking_since_s != since_s:
                return False
            self._blocking_since_s = None
            return True

    def end_step(self, step: str | Callable[[], object], began_s: float) -> float:
        """Log a step, given by name or as its callback, if it was slow. Returns the time now."""
        now_s = self.clock.now_s()
        if now_s - began_s > SLOW_STEP_S:
            # No warning: a busy machine makes any step slow, and so do an application's long commands.
            log.info("slow step=%s took=%.3f", _step_name(step), now_s - began_s)
        return now_s

    def poll_now(self) -> None:
        """Within an iteration: handle the sockets that have become ready, without blocking."""
        if not self._is_closed:
            self._dispatch(self._epoll.poll(0, EVENTS_MAX))

    def _dispatch(self, events: Sequence[tuple[int, int]]) -> None:
        with self._dispatch_lock:
            began_s = self.clock.now_s()
            if len(events) >= EVENTS_MAX:
                # A peer may be behind thousands of clients, and one that seems silent is presumed dead.
                events = [*(dict.fromkeys(self._peers, READABLE) | dict(events)).items()]
            for fd, _ in events:
                if fd == self._wakeup_read_fd:
                    os.read(fd, len(_WAKEUP_BYTES))
                elif (callback := self._callbacks.get(fd)) is not None:
                    callback()
                    began_s = self.end_step(callback, began_s)


def _step_name(step: str | Callable[[], object]) -> str:
    """A step's name for the log. A callback's arguments stay out: they may be users' data."""
    while isinstance(step, partial):
        step = step.func
    if isinstance(step, str):
        return step
    return getattr(step, "__qualname__", type(step).__qualname__)


def _nothing_due() -> None:
    return None


def earliest_timeout(*times_s: float | None) -> float | None:
    """The smallest of several timeouts, ignoring None; None if all are."""
    first_s = None
    for each in times_s:  # runs twice in each iteration, and ``min`` takes five times as long
        if each is not None and (first_s is None or each < first_s):
            first_s = each
    return first_s
