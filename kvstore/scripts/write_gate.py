"""The gate that holds other writes during a script batch: rule 2 in ``kvstore/scripts/scheduler.py``."""

from __future__ import annotations

import threading
from collections.abc import Callable


class WriteGate:
    """Defers proposals while closed, and submits them when it opens."""

    def __init__(self, on_open: Callable[[], None]) -> None:
        self._on_open = on_open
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
        self._on_open()
