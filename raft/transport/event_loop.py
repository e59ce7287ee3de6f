"""The event loop, on the thread ``raft-loop``: serves all sockets and does all quick work.

One ``epoll`` waits for the sockets of all peers and clients, or ``raft/transport/poll.py`` where
there is none. Each iteration has two phases:

1. The callback of each ready socket runs, and that of each timer whose time has come (``call_at``).
2. ``on_iteration`` does the work that this made due (``Driver.run_iteration`` in
``raft/driver/driver.py``). That includes each ``Step`` that its part has scheduled.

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
from operator import attrgetter
from typing import Final

from raft.core.limits import SLOW_STEP_S, STEP_S_MAX
from raft.transport.poll import READABLE, Poll, open_wakeup_fds
from raft.transport.timers import Timer, Timers
from raft.util.clock import Clock
from raft.util.fatal import FatalErrorGuard
from raft.util.libc import IS_LINUX, write_without_blocking

log = logging.getLogger(__name__)

EVENTS_MAX: Final = 256  # handled in one iteration, besides the peers' sockets
WAKEUP_BYTES: Final = (1).to_bytes(8, sys.byteorder)  # what an eventfd takes
SLEEP_S_MAX: Final = 86_400.0  # epoll takes no timeout of a month
_is_due: Final = attrgetter("is_due")


class Step:
    """One part's work in an iteration. It runs only after the part has said that it has some.

    Unlike a plain callback, it has a fixed place among ``EventLoop.steps``, and runs once however
    often it was scheduled.
    """

    def __init__(self, loop: EventLoop, run: Callable[[], None]) -> None:
        self._loop, self.run = loop, run
        self.is_due = False
        self.timer = loop.call_at(math.inf, self.schedule)  # for the part's earliest deadline

    def schedule(self) -> None:
        """Run the step in this iteration, or in the next if its place has passed. Any thread."""
        if not self.is_due:
            self.is_due = True
            self._loop.wake()


class EventLoop:
    """An epoll event loop. ``start`` it, then ``register`` sockets from any thread."""

    def __init__(self, on_fatal: Callable[[BaseException], None], clock: Clock) -> None:
        """``on_fatal`` gets any exception from a callback, just before it kills the thread."""
        self.clock = clock
        # The second phase of an iteration. Returns the most seconds until the next one, or None to
        # wait for an event.
        self.on_iteration: Callable[[], float | None] = _nothing_due
        self.steps: Sequence[Step] = ()  # the application's, in the order in which they run
        self._timers = Timers(self.wake)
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
        self._blocking_lock = threading.Lock()  # guards the next three
        self._blocking_since_s: float | None = None
        self._thread = threading.Thread(target=self._run, name="raft-loop", daemon=True)
        self._ident: int | None = None  # of that thread, once it runs

    # ---- Any thread ----------------------------------------------------------------------------

    def start(self) -> None:
        """Start the loop's thread."""
        self._thread.start()

    def wake(self) -> None:
        """Request an iteration. Makes a system call only if the loop is sleeping.

        On the loop's own thread this does nothing: the current iteration does the work.
        """
        if threading.get_ident() == self._ident:
            return
        self._is_due = True
        if self._is_sleeping:
            self._is_sleeping = False
            self._write_wakeup()

    def _write_wakeup(self) -> None:
        with self._wakeup_lock:
            if not self._is_closed:
                write_without_blocking(self._wakeup_write_fd, WAKEUP_BYTES)

    def schedule_iteration(self) -> None:
        """Request a full further iteration, even from the loop's own thread."""
        self._is_due = True
        self.wake()

    def call_at(self, when_s: float, callback: Callable[[], object]) -> Timer:
        """Run ``callback`` on the loop once the clock has reached ``when_s``. It must not block."""
        timer = Timer(self._timers, callback)
        timer.reschedule(when_s)
        return timer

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

    def is_late(self, now_s: float) -> bool:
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
            blocked, self._ident = self._thread, None
            self._is_due = True  # the blocked thread leaves the rest of its iteration undone
            # Before its start: a thread that is not ``_thread`` ends after one iteration.
            self._thread = threading.Thread(target=self._run, name="raft-loop", daemon=True)
            try:
                self._thread.start()
            except RuntimeError:  # no thread is left
                self._thread, self._ident = blocked, blocked.ident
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
            thread, self._ident = threading.current_thread(), threading.get_ident()
            timeout_s: float | None = None
            is_last = False
            while not is_last and thread is self._thread:
                is_last = self._is_closing  # one more, for what came just before the end
                self._is_sleeping = True
                now_s, polled_s, self._polled_s = self.clock.now_s(), self._polled_s, math.inf
                self.iterations_s += max(0.0, now_s - polled_s)
                if self._is_due or is_last or any(map(_is_due, self.steps)):
                    timeout_s = 0
                elif timeout_s is None or self._timers.next_s < now_s + timeout_s:
                    timeout_s = min(max(0.0, self._timers.next_s - now_s), SLEEP_S_MAX)
                events = self._epoll.poll(timeout_s, EVENTS_MAX)
                self._polled_s = now_s = self.clock.now_s()
                self._is_sleeping = self._is_due = False
                self._dispatch(events)
                if self._timers.next_s <= now_s:
                    self._run_timers()
                timeout_s = self.on_iteration()

    def _run_timers(self) -> None:
        began_s = self.clock.now_s()
        for timer in self._timers.take_due(began_s):
            timer.callback()
            began_s = self.end_step(timer.callback, began_s)

    def run_steps(self) -> None:
        """Within an iteration: run the steps that are due. Its rest serves every ``wake`` so far."""
        self._is_due = False
        for step in filter(_is_due, self.steps):
            step.is_due, began_s = False, self.clock.now_s()
            step.run()
            self.end_step(step.run, began_s)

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
        if not self._is_closed and (events := self._epoll.poll(0, EVENTS_MAX)):
            self._dispatch(events)

    def _dispatch(self, events: Sequence[tuple[int, int]]) -> None:
        with self._dispatch_lock:
            began_s = self.clock.now_s()
            if len(events) >= EVENTS_MAX:
                # A peer may be behind thousands of clients, and one that seems silent is presumed dead.
                events = [*(dict.fromkeys(self._peers, READABLE) | dict(events)).items()]
            for fd, _ in events:
                if fd == self._wakeup_read_fd:
                    os.read(fd, len(WAKEUP_BYTES))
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
