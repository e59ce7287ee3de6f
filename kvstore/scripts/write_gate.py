"""Where the writes of others wait for a turn of scripts: see rule 2 in ``kvstore/scripts/scheduler.py``."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue


class Gate:
    """Lets proposals pass, or keeps them for a moment."""

    def __init__(self, on_open: Callable[[], None]) -> None:
        self._on_open = on_open
        # Read without the lock: to plain writes an open gate costs nothing. A proposal that slips
        # through while it closes may spoil a turn, which then runs again.
        self.is_closed = False
        self._lock = threading.Lock()
        self._kept: list[Callable[[], None]] = []

    def keep(self, propose: Callable[[], None]) -> bool:
        """Whether the gate is closed; then ``propose`` is called when it opens."""
        with self._lock:
            if self.is_closed:
                self._kept.append(propose)
            return self.is_closed

    @property
    def has_kept(self) -> bool:
        """Whether a proposal waits for the gate to open."""
        return bool(self._kept)

    def wait(self) -> None:
        """Return when the gate is open."""
        opened: SimpleQueue[None] = SimpleQueue()
        if self.keep(partial(opened.put, None)):
            opened.get()

    def close(self) -> None:
        with self._lock:
            self.is_closed = True

    def open(self) -> None:
        """Make the proposals that were kept. Does nothing if the gate is open."""
        if not self.is_closed:
            return
        with self._lock:
            self.is_closed = False
            kept, self._kept = self._kept, []
        for propose in kept:
            propose()
        self._on_open()
