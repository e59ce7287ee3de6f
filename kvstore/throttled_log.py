"""``ThrottledLog``: a logger for the lines that clients can cause at any rate."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Final

INTERVAL_S: Final = 10.0


class ThrottledLog:
    """Logs each kind of line once in INTERVAL_S at most. The next one counts those left out.

    Any thread may use it. Nothing is locked: a race costs a line or a count.
    """

    def __init__(self, log: logging.Logger, now_s: Callable[[], float]) -> None:
        self._log, self._now_s = log, now_s
        # By format: when it was last logged, and how often it was left out since.
        self._kinds: dict[str, tuple[float, int]] = {}

    def warning(self, text: str, *values: object) -> None:
        self.log(logging.WARNING, text, *values)

    def log(self, level: int, text: str, *values: object) -> None:
        """Log a line. Its kind is the format ``text``, which must contain nothing that a client chose."""
        logged_s, count = self._kinds.get(text, (-math.inf, 0))
        if (now_s := self._now_s()) < logged_s + INTERVAL_S:
            self._kinds[text] = logged_s, count + 1
        else:
            self._kinds[text] = now_s, 0
            self._log.log(
                level, text + (f" similar_lines_omitted={count}" if count else ""), *values
            )
