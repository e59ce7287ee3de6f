"""``ThreadStarter``: starts threads in the background, during a burst of connections.

``Thread.start`` waits until the new thread has run, which takes milliseconds on a busy node. If
each accept waited for that, a client behind thousands of others would wait for seconds. Instead,
the event loop serves a new connection at once, and the connection's own thread is started later.
Most requests don't need that thread.
"""

import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from typing import Final

log = logging.getLogger(__name__)

# LINGER_S and RETRY_S use the real clock, not an injected one, because they wait for the OS.
LINGER_S: Final = 0.1  # the background thread exits after this long without work
RETRY_S: Final = 0.1

Start = Callable[[], None]  # starts one thread, or raises RuntimeError


class ThreadStarter:
    """Starts the threads of new connections in the background, one by one. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()  # guards the fields below
        self._deferred = OrderedDict[Start, None]()
        self._urgent = OrderedDict[Start, None]()
        self._is_running = self._is_failing = False

    @property
    def is_active(self) -> bool:
        """Whether new threads are currently started in the background, not by the caller.

        That is so during a burst of connections, unless the OS has just refused a thread.
        """
        return self._is_running and not self._is_failing

    @property
    def pending_count(self) -> int:
        """The number of threads that have yet to start."""
        return len(self._deferred) + len(self._urgent)

    def activate(self) -> None:
        """Switch to starting threads in the background, by launching a helper thread for that.

        Does nothing if the system refuses another thread. This may block.
        """
        with self._changed, suppress(RuntimeError):
            if not self._is_running:
                threading.Thread(target=self._run, name="thread-starter", daemon=True).start()
                self._is_running = True

    def start(self, start: Start) -> None:
        """Start a thread now, or defer it during a burst of connections. Raises RuntimeError."""
        with self._changed:
            if self.is_active:
                self._deferred[start] = None
                self._changed.notify()
                return
        start()

    def hurry(self, start: Start) -> None:
        """If this thread has yet to be started, start it before the others: it has work to do."""
        with self._changed:
            if start in self._deferred:
                self._urgent[start] = self._deferred.pop(start)

    def cancel(self, start: Start) -> bool:
        """Cancel the start of a thread, and return whether that succeeded.

        It is too late if the thread has started, or if ``hurry`` has marked it as urgently needed.
        """
        with self._changed:
            if start not in self._deferred:
                return False
            del self._deferred[start]
            return True

    def _run(self) -> None:
        while (start := self._take()) is not None:
            while not self._try_start(start):
                time.sleep(RETRY_S)

    def _take(self) -> Start | None:
        with self._changed:
            if self._changed.wait_for(lambda: self.pending_count, LINGER_S):
                return (self._urgent or self._deferred).popitem(last=False)[0]
            self._is_running = False
            return None

    def _try_start(self, start: Start) -> bool:
        try:
            start()
        except RuntimeError as error:
            if not self._is_failing:
                log.warning("clients wait for a thread: %s. Raise the task limit", error)
            self._is_failing = True
        else:
            self._is_failing = False
        return not self._is_failing
