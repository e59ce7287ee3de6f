"""The write gate: holds other writes back while a script batch runs, so they cause no conflict.

See rule 2 in ``kvstore/scripts/scheduler.py``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable


class WriteGate:
    """Defers proposals while closed, and submits them when it opens."""

    def __init__(self, wake_loop: Callable[[], None]) -> None:
        self._wake_loop = wake_loop
        # Read without the lock, so an open gate costs the fast path nothing. A proposal that slips
        # through while the gate closes may cause a conflict, and the batch then reruns.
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
        """Whether the event loop must hold back its queued writes. If so, ``open`` will wake the
        loop.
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
