"""The event loop, on the thread ``raft-loop``: serves all sockets and does all quick work.

One ``epoll`` waits for the sockets of all peers and clients. Systems without ``epoll`` use
``raft/transport/poll.py``. Each iteration has two phases:

1. The callbacks of all ready sockets run, and then those of the timers that are due (``call_at``).
2. ``on_iteration`` does the work that those callbacks have caused (``Driver.run_iteration`` in
   ``raft/driver/driver.py``). That includes each ``Step`` that has been scheduled.

Handing work to another thread costs more than most work itself, so the loop does everything that is
quick. Any other thread that changes the core, under the node's lock, then calls ``wake``.

Rule: nothing here blocks on a disk, a peer or a client. Slow work goes to another thread. But it
can't always be known in advance what is slow: a short log entry may take seconds to apply. So the
loop marks such sections (``enter_blocking``). If one of them takes too long,
``replace_thread_if_blocked`` starts another thread, which takes over the loop. Any step that holds
the loop for SLOW_STEP_S is logged (``end_step``).
"""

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

EVENTS_MAX: Final = 256  # the most events per iteration, not counting the peers' sockets
# What is written to wake the loop: the number 1 in the 8 bytes that an eventfd requires.
WAKEUP_BYTES: Final = (1).to_bytes(8, sys.byteorder)
SLEEP_S_MAX: Final = 86_400.0  # epoll rejects timeouts as long as a month
# After a gap of LONG_GAP_S between two polls, the process may have hung. The loop then reads
# what its peers have sent before it serves other sockets, but for at most PEERS_FIRST_S. So the node
# does not answer clients in ignorance of news that has already arrived.
LONG_GAP_S: Final = 0.5
PEERS_FIRST_S: Final = 0.1
_is_due: Final = attrgetter("is_due")


class Step:
    """A recurring task that the event loop runs in those iterations for which it was scheduled.

    Unlike plain callbacks, steps always run in the order of ``EventLoop.steps``. A step that was
    scheduled several times runs only once.
    """

    def __init__(self, loop: EventLoop, run: Callable[[], None]) -> None:
        self._loop, self.run = loop, run
        self.is_due = False
        # To run the task at a later time, the owner sets this timer. It starts out disabled.
        self.timer = loop.call_at(math.inf, self.schedule)

    def schedule(self) -> None:
        """Have the event loop run this task soon. Any thread may call this.

        Each iteration runs the scheduled tasks once, in a fixed order. If the current iteration is
        already past this task, the next iteration runs it.
        """
        if not self.is_due:
            self.is_due = True
            self._loop.wake()


class EventLoop:
    """An epoll event loop. ``start`` it, then ``register`` sockets from any thread."""

    def __init__(self, on_fatal: Callable[[BaseException], None], clock: Clock) -> None:
        """If a callback raises, ``on_fatal`` is called with the exception, and the thread dies."""
        self.clock = clock
        # Called in each iteration, after the callbacks of sockets and timers. It returns the most
        # seconds that the loop may then sleep, or None to sleep until the next event.
        self.on_iteration: Callable[[], float | None] = _nothing_due
        self.steps: Sequence[Step] = ()  # the application's recurring tasks, in running order
        self._timers = Timers(self.wake)
        self._on_fatal = on_fatal
        self._wakeup_read_fd, self._wakeup_write_fd = open_wakeup_fds()
        self._epoll = select.epoll() if IS_LINUX else Poll(self._write_wakeup)
        self._epoll.register(self._wakeup_read_fd, READABLE)
        # Held while socket callbacks run, and while they are added or removed. So once
        # ``unregister`` has returned, the loop no longer reads that socket.
        self._dispatch_lock = threading.RLock()
        self._callbacks: dict[int, Callable[[], None]] = {}
        self._peers: set[int] = set()
        # ``wake`` writes _is_due, then reads _is_sleeping; the loop writes _is_sleeping, then reads
        # _is_due. So at least one of the two sees what the other did, without a lock.
        self._is_due = True
        self._is_sleeping = False
        self._polled_s = math.inf  # when this iteration began; infinite while the loop sleeps
        # When sockets were last served, and until when the peers' sockets go first (LONG_GAP_S).
        self._dispatched_s, self._peers_first_until_s = math.inf, 0.0
        self.iterations_s = 0.0  # the total duration of finished iterations
        # Held while the wakeup fd is written or closed: a closed fd's number may be reused.
        self._wakeup_lock = threading.Lock()
        self._is_closing = self._is_closed = False
        self._blocking_lock = threading.Lock()  # guards the next three fields
        self._blocking_since_s: float | None = None
        self._thread = threading.Thread(target=self._run, name="raft-loop", daemon=True)
        # ``threading.get_ident()`` of the loop's thread, once it runs
        self._ident: int | None = None

    # ---- Any thread ----------------------------------------------------------------------------

    def start(self) -> None:
        """Start the loop's thread."""
        self._thread.start()

    def wake(self) -> None:
        """Make the loop run another iteration. Costs a system call only if the loop is sleeping.

        On the loop's own thread this does nothing, because an iteration is already running.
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
        """Request one more iteration. Unlike ``wake``, this also works on the loop's own thread."""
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

        If ``events`` is HANGUP, call it only when the other side stops sending.

        ``is_peer`` marks a connection to another node. Under load, the loop calls the callbacks of
        such connections without polling first. So those callbacks must cope with having nothing to
        read.
        """
        with self._dispatch_lock:
            if self._is_closed:
                # The loop has ended, so it will never call ``callback``. Call it once here, as
                # ``_release_loop_resources`` does. The callback then finds its socket shut down,
                # and cleans up.
                callback()
                self.on_iteration()
                return
            self._callbacks[fd] = callback
            if is_peer:
                self._peers.add(fd)
            self._epoll.register(fd, events)

    def unregister(self, fd: int) -> bool:
        """Stop watching this socket. Return False if it was not registered.

        Call this before closing the socket.
        """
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
        """Whether this iteration has run for so long that data may be waiting unread in sockets."""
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
            # The current iteration will never be finished, so the replacement thread must begin one
            # at once.
            self._is_due = True
            # Assign ``_thread`` before starting it. A thread leaves the loop as soon as it sees
            # that it is not ``_thread``, and the new one must not do so.
            self._thread = threading.Thread(target=self._run, name="raft-loop", daemon=True)
            try:
                self._thread.start()
            except RuntimeError:  # the process can't start more threads
                self._thread, self._ident = blocked, blocked.ident
            else:
                self._blocking_since_s = None

    def close(self, timeout_s: float = 2.0) -> None:
        """Stop after one more iteration, and wait for that."""
        self._is_closing = True
        self.wake()
        # Read ``_thread`` under the lock. Otherwise ``replace_thread_if_blocked`` could have
        # assigned a new thread and not started it yet, and we would not wait for it.
        with self._blocking_lock:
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
                # Call each socket's callback once more, so that it notices that its connection has
                # been shut down, and cleans up.
                callback()
            self.on_iteration()
            self._callbacks.clear()
            # Take the wakeup lock only after the calls above. They take locks under which other
            # threads call ``wake``, so holding it earlier could deadlock.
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
                # After ``close``, run one more iteration to handle the events that came just before
                # it.
                is_last = self._is_closing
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
        """Run the tasks in ``steps`` that have been scheduled. Call this within an iteration.

        This also cancels the extra iteration that earlier calls of ``wake`` have requested. The
        rest of the current iteration does that work.
        """
        self._is_due = False
        for step in filter(_is_due, self.steps):
            step.is_due, began_s = False, self.clock.now_s()
            step.run()
            self.end_step(step.run, began_s)

    def enter_blocking(self) -> float:
        """Mark the start of work that may take long. Pass the result to ``exit_blocking``.

        If the work takes longer than STEP_S_MAX, a new thread takes over the loop.
        """
        with self._blocking_lock:
            self._blocking_since_s = since_s = self.clock.now_s()
            return since_s

    def exit_blocking(self, since_s: float) -> bool:
        """End the section begun by ``enter_blocking``. True if this thread still runs the loop.

        If the section took too long, a new thread has taken over the loop. The caller must then
        return at once, without finishing its iteration.
        """
        with self._blocking_lock:
            if self._blocking_since_s != since_s:
                return False
            self._blocking_since_s = None
            return True

    def end_step(self, step: str | Callable[[], object], began_s: float) -> float:
        """Log a line if the work that began at ``began_s`` was slow. Return the current time.

        ``step`` names the work in that line. It is a string, or the callback that ran.
        """
        now_s = self.clock.now_s()
        if now_s - began_s > SLOW_STEP_S:
            # This is not a warning, because a busy machine or a long command can make any step
            # slow.
            log.info("slow step=%s took=%.3f", _step_name(step), now_s - began_s)
        return now_s

    def poll_now(self) -> None:
        """Within an iteration: handle the sockets that have become ready, without blocking."""
        if not self._is_closed and (events := self._epoll.poll(0, EVENTS_MAX)):
            self._dispatch(events)

    def _dispatch(self, events: Sequence[tuple[int, int]]) -> None:
        with self._dispatch_lock:
            began_s = self.clock.now_s()
            gap_s, self._dispatched_s = began_s - self._dispatched_s, began_s
            if gap_s > LONG_GAP_S:
                self._peers_first_until_s = began_s + PEERS_FIRST_S
                events = self._epoll.poll(0, EVENTS_MAX)  # The hang may have followed the poll.
            if len(events) >= EVENTS_MAX:
                # Not all ready sockets fit into ``events``. Always try the peers' sockets first:
                # they could be queued behind thousands of clients, and a peer that seems silent is
                # presumed dead.
                events = [*(dict.fromkeys(self._peers, READABLE) | dict(events)).items()]
            if began_s < self._peers_first_until_s:
                # The next poll reports the other sockets again.
                if of_peers := [each for each in events if each[0] in self._peers]:
                    events = of_peers
                else:
                    self._peers_first_until_s = 0.0
            for fd, _ in events:
                if fd == self._wakeup_read_fd:
                    os.read(fd, len(WAKEUP_BYTES))
                elif (callback := self._callbacks.get(fd)) is not None:
                    callback()
                    began_s = self.end_step(callback, began_s)


def _step_name(step: str | Callable[[], object]) -> str:
    """Return a callback's name for logging, without bound arguments, which may hold users' data."""
    while isinstance(step, partial):
        step = step.func
    if isinstance(step, str):
        return step
    return getattr(step, "__qualname__", type(step).__qualname__)


def _nothing_due() -> None:
    return None
