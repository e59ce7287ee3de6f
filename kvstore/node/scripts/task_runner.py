"""Runs a task on the event loop while it is quick, and on a thread from then on.

Handing a short script to a thread and back costs more than running it. But the loop must never
block, and a script may take seconds, or read the whole store. So the script scheduler's work is
written once, as a generator (a *task*), which yields what it needs next:

- A file descriptor: resume when that is readable. The task must cope with being resumed earlier.
  The loop serves others meanwhile.
- ``MAY_BLOCK``: what follows may block or take long. The task moves to the thread.

Rule 1: one task runs at a time. Once it is on the thread, it stays there.
Rule 2: the thread also takes over a task that has lasted for WATCH_S to twice that time. It resumes
the task at least every WATCH_S, so that the task can enforce its time limits.
Rule 3: the loop finishes an iteration between two tasks. So the writes that one task has held back
are appended before the next task can hold them back again.
"""

import select
import threading
from collections.abc import Callable, Generator
from typing import Final

from raft.transport.event_loop import EventLoop, Step
from raft.util.fatal import FatalErrorGuard

WATCH_S: Final = 0.02
MAY_BLOCK: Final = -1
# The most bytes of requests, or of one message from the worker, that a task handles on the loop.
QUICK_BYTES_MAX: Final = 64 * 1024

type Task[ResultT] = Generator[int, None, ResultT]


class TaskRunner:
    """Runs tasks one after another. ``step.schedule()`` makes it look for the next one."""

    def __init__(
        self,
        loop: EventLoop,
        next_task: Callable[[], Task[None] | None],
        on_end: Callable[[], None],
    ) -> None:
        """``next_task`` is called on the loop while no task runs, and ``on_end`` after each task."""
        self.step = Step(loop, self._advance)
        self._loop, self._next_task, self._on_end = loop, next_task, on_end
        self._registered_fd: int | None = None  # stays registered from one task to the next
        # Guards the fields below. The loop holds it while it runs the task.
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)  # wakes the thread
        self._task: Task[None] | None = None
        self._started_count = 0
        self._is_on_thread = False
        self._is_watching = False  # whether the thread wakes every WATCH_S
        self._is_stopping = False

    # ---- Any thread ----

    def start(self, on_stop: Callable[[], None], on_fatal: Callable[[BaseException], None]) -> None:
        """Start the thread. It calls ``on_stop`` last, and ``on_fatal`` if it dies."""
        run = FatalErrorGuard(on_fatal)(self._thread_main)
        threading.Thread(target=run, args=(on_stop,), name="script-scheduler", daemon=True).start()

    def stop(self) -> None:
        """Start no more tasks. The thread finishes the current one, even if the loop has ended."""
        with self._lock:
            self._is_stopping = True
            self._changed.notify()

    def _register(self, fd: int | None) -> None:
        """Have the loop watch only ``fd``. Called by the side that runs the task."""
        if self._registered_fd is not None:
            self._loop.unregister(self._registered_fd)
        self._registered_fd = fd
        if fd is not None:
            self._loop.register(fd, self.step.schedule)

    # ---- Thread raft-loop ----

    def _advance(self) -> None:
        """Run the current task, or else the next one, until it has to wait."""
        # A loop that is closing calls this under its own lock, which ``_register`` takes under ours.
        if self._is_stopping:
            return
        with self._lock:
            if self._is_on_thread or self._is_stopping:
                return
            if self._task is None:
                self._task = self._next_task()
                if self._task is None:
                    # The descriptor may have caused this call, and would stay readable.
                    self._register(None)
                    return
                self._started_count += 1
            need = next(self._task, None)
            if need is None:
                self._task = None
                self._on_end()
            elif need == MAY_BLOCK:
                self._is_on_thread = True
                self._register(None)
                self._changed.notify()
            else:
                if need != self._registered_fd:
                    self._register(need)
                if not self._is_watching:
                    self._changed.notify()

    # ---- The runner's thread ----

    def _thread_main(self, on_stop: Callable[[], None]) -> None:
        try:
            while (task := self._take_over()) is not None:
                for need in task:
                    if need != MAY_BLOCK:
                        readable = select.poll()
                        readable.register(need, select.POLLIN)
                        readable.poll(1000 * WATCH_S)
                with self._lock:
                    self._is_on_thread = False
                    if self._is_stopping:
                        return
                # The loop finds the task exhausted, and so starts no other at once (rule 3).
                self.step.schedule()
        finally:
            on_stop()

    def _take_over(self) -> Task[None] | None:
        """Wait until the current task needs this thread. Return None if stopped without a task."""
        with self._lock:
            seen_count = -1
            while not (self._is_on_thread or self._is_stopping):
                is_unchanged, seen_count = seen_count == self._started_count, self._started_count
                if is_unchanged and self._task is not None:
                    break
                self._is_watching = not is_unchanged
                self._changed.wait(WATCH_S if self._is_watching else None)
            self._is_on_thread = True
        self._register(None)
        return self._task
