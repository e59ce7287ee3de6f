"""The write gate: holds other writes back while a script batch runs, so they cause no conflict.

See rule 2 in ``kvstore/node/scripts/scheduler.py``.
"""

import threading
from collections.abc import Callable


class WriteGate:
    """Holds other clients' writes back while scripts run, and proposes them afterwards."""

    def __init__(self, wake_loop: Callable[[], None]) -> None:
        self._wake_loop = wake_loop
        # True while clients' writes must wait for running scripts. Writers read this without the
        # lock, for speed, so a write may slip through just as it becomes True. That is safe: the
        # conflict is detected, and the scripts run again.
        self.is_closed = False
        self._lock = threading.Lock()
        self._deferred: list[Callable[[], None]] = []

    def defer_if_closed(self, propose: Callable[[], None]) -> bool:
        """If running scripts are blocking writes, queue ``propose`` and return True.

        ``propose`` is called later, when ``WriteGate.open`` unblocks writes.
        """
        with self._lock:
            if self.is_closed:
                self._deferred.append(propose)
            return self.is_closed

    def holds_back_loop(self) -> bool:
        """Whether the event loop must hold its writes back, because scripts are running.

        If so, the loop will be woken when writes may go ahead again.
        """
        if not self.is_closed:
            return False
        with self._lock:
            if self.is_closed and self._wake_loop not in self._deferred:
                self._deferred.append(self._wake_loop)
            return self.is_closed

    def close(self) -> None:
        with self._lock:
            self.is_closed = True

    def open(self) -> None:
        """Unblock writes, and propose those that were queued while scripts ran.

        Does nothing if writes are not blocked.
        """
        if not self.is_closed:
            return
        with self._lock:
            self.is_closed = False
            deferred, self._deferred = self._deferred, []
        for propose in deferred:
            propose()
