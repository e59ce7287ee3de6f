"""``LogLimit``: the rate limit on a process's log, so that nothing that can be repeated fills it.

It filters the log's handler, so it covers every line. A *kind* of line is one format at one place in
the code. So a format must contain nothing that a client chose.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

# Each kind has a token bucket: so many lines at once, and then one in each interval.
BURST_LINES: Final = 50
INTERVAL_S: Final = 10.0


@dataclass(slots=True)
class _Kind:
    paid_until_s: float  # each line costs INTERVAL_S
    omitted_count: int = 0  # since the last line
    last_omitted: logging.LogRecord | None = None


class LogLimit(logging.Filter):
    """Omits lines that come too often. The next one of their kind has their count.

    Any thread may use it. Nothing is locked: a race costs a line or a count.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        super().__init__()
        self._now_s = now_s
        self._kinds: dict[tuple[str, int, object], _Kind] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether to log the record. Whoever has asked for debug lines gets them all."""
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
        """Log the last line of each flood that has ended, with its count. Call it now and then."""
        for kind in [*self._kinds.values()]:
            if (record := kind.last_omitted) is not None and _has_token(kind, self._now_s()):
                kind.omitted_count -= 1
                handler.handle(record)


def _has_token(kind: _Kind, now_s: float) -> bool:
    return kind.paid_until_s <= now_s + (BURST_LINES - 1) * INTERVAL_S
