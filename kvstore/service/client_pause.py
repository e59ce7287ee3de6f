"""CLIENT PAUSE.

Only client requests wait. Elections, replication and peer requests continue.
"""

from __future__ import annotations

import threading
import time


class ClientPause:
    """A node's CLIENT PAUSE state."""

    def __init__(self) -> None:
        # Read without the lock, so requests pay almost nothing when there is no pause.
        self.is_active = False
        self._only_writes = False
        self._until_s = 0.0
        self._changed = threading.Condition()  # notified when the pause ends

    def begin(self, duration_s: float, *, only_writes: bool) -> None:
        """Start a pause. If one is active, the later end and the stricter mode win."""
        with self._changed:
            now_s = time.monotonic()
            until_s = now_s + duration_s
            # On an idle node no request has noticed that the last pause has expired.
            if self.is_active and self._until_s > now_s:
                only_writes &= self._only_writes
                until_s = max(until_s, self._until_s)
            self._only_writes, self._until_s, self.is_active = only_writes, until_s, True

    def end(self) -> None:
        """End the pause and wake all paused clients."""
        with self._changed:
            self.is_active = False
            self._changed.notify_all()

    @property
    def pauses_writes(self) -> bool:
        return self.is_active and self.wait_if_paused(writes=True, wait_s=0.0)

    @property
    def pauses_all(self) -> bool:
        """Whether reads are paused too."""
        return self.is_active and self.wait_if_paused(writes=False, wait_s=0.0)

    def wait_if_paused(self, *, writes: bool, wait_s: float) -> bool:
        """Return whether the pause applies to a request. If so, wait up to ``wait_s`` first."""
        with self._changed:
            left_s = self._until_s - time.monotonic()
            self.is_active &= left_s > 0
            if not self.is_active or (self._only_writes and not writes):
                return False
            self._changed.wait(min(left_s, wait_s))
            return True
