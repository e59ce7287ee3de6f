"""``LogLimit``: a rate limit on the process's log, so that no repeated event can flood it.

It filters the log's handler, so it covers every line. The limit applies to each *kind* of line,
which is one format string at one place in the code. So a format string must not contain any text
that a client chose.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

# Each kind of line has a token bucket. It allows BURST_LINES at once, and then one per INTERVAL_S.
BURST_LINES: Final = 50
INTERVAL_S: Final = 10.0


@dataclass(slots=True)
class _Kind:
    # A token bucket, stored as one timestamp. Logging a line adds INTERVAL_S to ``paid_until_s``.
    # Lines are dropped once ``paid_until_s`` is about BURST_LINES * INTERVAL_S in the future.
    paid_until_s: float
    omitted_count: int = 0  # how many lines of this kind were dropped since one was last logged
    last_omitted: logging.LogRecord | None = None


class LogLimit(logging.Filter):
    """Drops a log message that repeats too often.

    When the message is next let through, it says how many repeats were dropped.

    Any thread may use this filter. There is no lock, because a race costs at most a line or a
    count.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        super().__init__()
        self._now_s = now_s
        self._kinds: dict[tuple[str, int, object], _Kind] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log the record. Debug lines are never dropped."""
        if record.levelno <= logging.DEBUG:
            return True
        now_s = self._now_s()
        kind = self._kinds.setdefault((record.pathname, record.lineno, record.msg), _Kind(now_s))
        if not _has_token(kind, now_s):
            kind.omitted_count, kind.last_omitted = kind.omitted_count + 1, record
            return False
        if kind.omitted_count:
            record.msg = f"{record.msg} similar_lines_omitted={kind.omitted_count}"
        kind.paid_until_s = max(kind.paid_until_s, now_s) + INTERVAL_S
        kind.omitted_count, kind.last_omitted = 0, None
        return True

    def flush(self, handler: logging.Handler) -> None:
        """Report dropped lines as soon as the rate limit allows it. Call this periodically.

        For each kind of line, the last dropped line is logged, with the number of the others.
        """
        for kind in [*self._kinds.values()]:
            if (record := kind.last_omitted) is not None and _has_token(kind, self._now_s()):
                kind.omitted_count -= 1
                handler.handle(record)


def _has_token(kind: _Kind, now_s: float) -> bool:
    return kind.paid_until_s <= now_s + (BURST_LINES - 1) * INTERVAL_S
