"""The write gate: holds other writes back while a script batch runs, so they cause no conflict.

See rule 2 in ``kvstore/scripts/scheduler.py``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable


class WriteGate:
    """Holds other clients' writes back while scripts run, and proposes them afterwards."""

    def __init__(self, wake_loop: Callable[[], None]) -> None:
        self._wake_loop = wake_loop
        # Writers read this without the lock, so they pay nothing while the gate is open. A write
        # may therefore slip through just as the gate closes. That is safe: at worst the scripts run
        # again.
        self.is_closed = False
        self._lock = threading.Lock()
        self._deferred: list[Callable[[], None]] = []

    def defer_if_closed(self, propose: Callable[[], None]) -> bool:
        """If the gate is closed, queue ``propose`` to be called by ``open`` and return True."""
        with self._lock:
            if self.is_closed:
                self._deferred.append(propose)
            return self.is_closed

    def holds_back_loop(self) -> bool:
        """Whether the gate is closed, so that the event loop must hold its queued writes back.

        If so, ``open`` will wake the loop.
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
        """Open the gate and submit the deferred proposals. Does nothing if it is already open."""
        if not self.is_closed:
            return
        with self._lock:
            self.is_closed = False
            deferred, self._deferred = self._deferred, []
        for propose in deferred:
            propose()
