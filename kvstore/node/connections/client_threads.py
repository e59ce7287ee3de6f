"""The client threads: one for each connection, reused when the connection ends.

Starting a thread costs more than serving a short connection. Most connections never wake their
thread, because the event loop answers them (``kvstore/node/connections/reader.py``). A ``Pacer`` limits
how many threads are woken or stopped at a time.
"""

import logging
import math
import threading
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final

from kvstore.node.overload.thread_starter import ThreadStarter
from raft.transport.event_loop import EventLoop
from raft.transport.pacer import Pacer

log = logging.getLogger(__name__)

IDLE_S_MAX: Final = 1.0  # A thread without a connection exits after this long.


class ClientThread:
    """A thread that sleeps until it is given a task."""

    def __init__(self, name: str, starter: ThreadStarter) -> None:
        """Start the thread, now or in the background. Raises RuntimeError if the system has none
        left.
        """
        self._tasks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self.thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._starter = starter
        starter.start(self._start)

    def _start(self) -> None:
        try:
            self.thread.start()
        # A Thread whose start has failed can't be started again, so replace it.
        except RuntimeError:
            self.thread = threading.Thread(target=self._run, name=self.thread.name, daemon=True)
            raise

    def cancel_start(self) -> bool:
        """Cancel this thread if it is still queued to be started. Returns whether it was canceled.

        The thread must not have been given a task.
        """
        return self.thread.ident is None and self._starter.cancel(self._start)

    def submit(self, task: Callable[[], None]) -> None:
        """Run ``task`` on this thread, after the earlier tasks. Any thread may call this."""
        self._tasks.put(task)
        if self.thread.ident is None:
            self._starter.hurry(self._start)

    def stop(self) -> None:
        """Exit after the submitted tasks."""
        self._tasks.put(None)

    def _run(self) -> None:
        while (task := self._tasks.get()) is not None:
            try:
                task()
            except Exception:  # This is a bug, but it must not leave a dead thread in the pool.
                log.exception("a client thread's task failed")
            del task  # The task would otherwise keep a closed connection in memory.


class ClientThreadPool:
    """A thread-safe pool of client threads. A released thread is kept briefly for reuse."""

    def __init__(self, loop: EventLoop, exits: Pacer) -> None:
        self._clock, self._exits = loop.clock, exits
        self._expiry = loop.call_at(math.inf, self._stop_idle_threads)
        self.starter = ThreadStarter()
        self._lock = threading.Lock()  # It guards the next two fields.
        # The idle threads, each with the time of its release. The most recent one is last.
        self._idle: deque[tuple[float, ClientThread]] = deque()
        self._is_closed = False

    @property
    def has_idle_thread(self) -> bool:
        """Whether ``acquire`` would need no new thread."""
        return bool(self._idle)

    def acquire(self, number: int) -> ClientThread:
        """Return a thread for connection ``number``. Raises RuntimeError if the system has none left."""
        with self._lock:
            idle = self._idle.pop()[1] if self._idle else None
        if idle is None:
            return ClientThread(name=f"client-{number}", starter=self.starter)
        idle.thread.name = f"client-{number}"
        return idle

    def release(self, released: ClientThread) -> None:
        """Return a closed connection's thread to the pool."""
        if released.cancel_start():
            return
        released.thread.name = "client-idle"
        with self._lock:
            if self._is_closed:
                released.stop()
            else:
                self._idle.append((self._clock.now_s(), released))
                if self._expiry.when_s == math.inf:
                    self._expiry.reschedule(self._idle[0][0] + IDLE_S_MAX)

    def _stop_idle_threads(self) -> None:
        """Stop the threads that have been idle for IDLE_S_MAX."""
        with self._lock:
            while self._idle and self._idle[0][0] + IDLE_S_MAX <= self._clock.now_s():
                self._exits.call(self._idle.popleft()[1].stop)
            if self._idle:
                self._expiry.reschedule(self._idle[0][0] + IDLE_S_MAX)

    def close(self) -> None:
        """Stop the idle threads now, and the others when they are released."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.pop()[1].stop()
