"""The timers of an event loop.

Each component keeps one timer for its earliest deadline, and moves it as needed. So there are few
timers, and a dict serves better than a heap, in which each move would leave a stale entry.
"""

import math
import threading
from collections.abc import Callable


class Timer:
    """A callback that the event loop runs once at ``when_s``. Any thread may move or cancel it."""

    def __init__(self, timers: Timers, callback: Callable[[], object]) -> None:
        self._timers, self.callback = timers, callback
        self.when_s = math.inf  # when the timer fires; infinite while it is not set

    def reschedule(self, when_s: float) -> None:
        """Set the time at which the callback runs next; infinity means never.

        This also works on a timer that has already fired.
        """
        if when_s != self.when_s:
            self._timers.move(self, when_s)

    def cancel(self) -> None:
        """Cancel the callback. It still runs if the loop has already found it due."""
        self.reschedule(math.inf)


class Timers:
    """The pending timers of one loop."""

    def __init__(self, wake_loop: Callable[[], None]) -> None:
        self._wake_loop = wake_loop
        self._lock = threading.Lock()  # guards the fields below, and each timer's ``when_s``
        self._pending: dict[Timer, float] = {}
        self.next_s = math.inf  # when the earliest timer is due

    def move(self, timer: Timer, when_s: float) -> None:
        """Set a timer's time. If it is now the earliest, wake the loop, which may be sleeping."""
        with self._lock:
            is_earliest = when_s < self.next_s
            self._move_locked(timer, when_s)
        if is_earliest:
            self._wake_loop()

    def take_due(self, now_s: float) -> list[Timer]:
        """Remove and return the timers whose time has come, the earliest first."""
        with self._lock:
            due = [timer for timer, when_s in self._pending.items() if when_s <= now_s]
            due.sort(key=self._pending.__getitem__)
            for timer in due:
                self._move_locked(timer, math.inf)
        return due

    def _move_locked(self, timer: Timer, when_s: float) -> None:
        timer.when_s = when_s
        if when_s == math.inf:
            self._pending.pop(timer, None)
        else:
            self._pending[timer] = when_s
        self.next_s = min(self._pending.values(), default=math.inf)
