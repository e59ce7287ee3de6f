"""Formats the log of a node or the proxy for systemd's journal.

The journal adds the time and the program's name itself. It takes a line's priority from a prefix
such as ``<4>``, and removes that prefix. Source: systemd.exec(5) and sd-daemon(3).
"""

import logging
import os
import sys
from typing import Final

_STDERR: Final = 2
# The priorities of syslog(3), for each level of ``logging``.
_PRIORITIES: Final = {
    logging.CRITICAL: 2,
    logging.ERROR: 3,
    logging.WARNING: 4,
    logging.INFO: 6,
    logging.DEBUG: 7,
}


def is_stderr_the_journal() -> bool:
    """Return whether stderr leads to the journal.

    The variable alone does not prove it, because a child whose stderr is a file inherits it too.
    """
    try:
        stat = os.fstat(_STDERR)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{stat.st_dev}:{stat.st_ino}"


def with_priority(level: int, text: str) -> str:
    """Prefix each line with its priority. The journal makes an entry of each line of a traceback."""
    return "\n".join(f"<{_PRIORITIES[level]}>{line}" for line in text.split("\n"))


class JournalFormatter(logging.Formatter):
    """Adds the priorities to the lines of another formatter."""

    def __init__(self, formatter: logging.Formatter) -> None:
        super().__init__()
        self._formatter = formatter

    def format(self, record: logging.LogRecord) -> str:
        return with_priority(record.levelno, self._formatter.format(record))


def print_fatal_error(text: str) -> None:
    """Write to stderr why the program can't start. In the journal, the line is marked as an error."""
    sys.stderr.write(f"{with_priority(logging.ERROR, text) if is_stderr_the_journal() else text}\n")
