"""CLIENT PAUSE: which clients wait.

Only requests of clients wait. Elections, replication, and what other nodes ask go on.
"""

from __future__ import annotations

import threading
import time


class Pause:
    """The pause of a node, if there is one."""

    def __init__(self) -> None:
        # Read without the lock: while there is no pause, a request pays next to nothing.
        self.is_on = False
        self._only_writes = False
        self._until_s = 0.0
        self._changed = threading.Condition()  # notified at the end

    def begin(self, duration_s: float, *, only_writes: bool) -> None:
        """If there is a pause already, the longer time and the stricter kind count."""
        with self._changed:
            now_s = time.monotonic()
            until_s = now_s + duration_s
            # On an idle node no request has noticed that the last pause has expired.
            if self.is_on and self._until_s > now_s:
                only_writes &= self._only_writes
                until_s = max(until_s, self._until_s)
            self._only_writes, self._until_s, self.is_on = only_writes, until_s, True

    def end(self) -> None:
        """Let all go on."""
        with self._changed:
            self.is_on = False
            self._changed.notify_all()

    @property
    def stops_writes(self) -> bool:
        """Whether writes have to wait now."""
        return self.is_on and self.holds_up(writes=True, wait_s=0.0)

    @property
    def stops_all(self) -> bool:
        """Whether reads have to wait too."""
        return self.is_on and self.holds_up(writes=False, wait_s=0.0)

    def holds_up(self, *, writes: bool, wait_s: float) -> bool:
        """Whether a request has to wait; if so, it has done that for up to ``wait_s``."""
        with self._changed:
            left_s = self._until_s - time.monotonic()
            self.is_on &= left_s > 0
            if not self.is_on or (self._only_writes and not writes):
                return False
            self._changed.wait(min(left_s, wait_s))
            return True
