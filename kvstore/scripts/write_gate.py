"""The gate that holds other writes during a script batch: rule 2 in ``kvstore/scripts/scheduler.py``."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue


class Gate:
    """Defers proposals while closed, and submits them when it opens."""

    def __init__(self, on_open: Callable[[], None]) -> None:
        self._on_open = on_open
        # Read without the lock, so an open gate costs the fast path nothing. A proposal that slips
        # through while the gate closes may cause a conflict, and the batch then reruns.
        self.is_closed = False
        self._lock = threading.Lock()
        self._kept: list[Callable[[], None]] = []

    def keep(self, propose: Callable[[], None]) -> bool:
        """If the gate is closed, queue ``propose`` to be called by ``open`` and return True."""
        with self._lock:
            if self.is_closed:
                self._kept.append(propose)
            return self.is_closed

    @property
    def has_kept(self) -> bool:
        """Whether any proposal is waiting for the gate to open."""
        return bool(self._kept)

    def wait(self) -> None:
        opened: SimpleQueue[None] = SimpleQueue()
        if self.keep(partial(opened.put, None)):
            opened.get()

    def close(self) -> None:
        with self._lock:
            self.is_closed = True

    def open(self) -> None:
        """Open the gate and submit the deferred proposals. Does nothing if it is already open."""
        if not self.is_closed:
            return
        with self._lock:
            self.is_closed = False
            kept, self._kept = self._kept, []
        for propose in kept:
            propose()
        self._on_open()
