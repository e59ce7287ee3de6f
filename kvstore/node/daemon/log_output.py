"""Logging to stderr, and to Redis' ``logfile`` or syslog.

A dedicated thread does all the writing, so slow output blocks no other thread. Each module logs to
``logging.getLogger(__name__)``. Thread ``main`` configures logging once.
"""

import json
import logging
import os
import re
import sys
import syslog
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from logging.handlers import QueueHandler
from pathlib import Path
from queue import Empty, Full, Queue
from typing import Final

from kvstore.settings.config import LOG_LEVELS, Settings
from kvstore.system.journal import JournalFormatter, is_stderr_the_journal
from kvstore.system.log_limit import INTERVAL_S, LogLimit
from raft.util.clock import REAL_CLOCK

log = logging.getLogger(__name__)

RECORDS_MAX: Final = 1000  # the most log records that may wait for the writer thread
FLUSH_S: Final = 1.0
_TEXT_FORMAT: Final = "%(levelname)s %(threadName)s %(message)s"

# A log destination: a function that takes the level and the formatted line, and may raise OSError.
Output = Callable[[int, bytes], None]


def configure_logging(settings: Settings) -> None:
    handler: logging.Handler = logging.NullHandler()
    others: list[Output] = []
    file_error = _add_log_file(others, settings.log_file)
    if settings.uses_syslog:
        facility = getattr(syslog, f"LOG_{settings.syslog_facility.upper()}")
        syslog.openlog(settings.syslog_ident, syslog.LOG_PID, facility)
        others.append(_send_to_syslog)
    # If the process was started with stderr closed, descriptor 2 may be reused for a data file. Log
    # nothing in that case, so that the file is not corrupted.
    if sys.stderr is not None:
        journal = _journal_formatter_for(settings) if is_stderr_the_journal() else None
        handler = LogQueue(sys.stderr.fileno(), others, journal)
    handler.setFormatter(formatter_for(settings))
    logging.basicConfig(level=LOG_LEVELS[settings.log_level], handlers=[handler], force=True)
    if file_error:
        log.warning("%s", file_error)


@contextmanager
def warnings_on_stderr() -> Iterator[None]:
    """Print the warnings as plain lines, and write no ``logfile``. For ``--check-config``."""
    handler = logging.StreamHandler()
    handler.setLevel(logging.WARNING)
    handler.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
    logging.getLogger().addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger().removeHandler(handler)


def _add_log_file(outputs: list[Output], path: Path | None) -> str:
    """Add the ``logfile`` to ``outputs``, unless it is a standard stream such as /dev/stdout.

    Returns a warning if the file can't be written, or else "".
    """
    if path is None or (
        path.parts[:2] in (("/", "dev"), ("/", "proc")) and not path.is_relative_to("/dev/shm")
    ):
        return ""
    try:
        _append(path, logging.INFO, b"")
    except OSError as error:
        return (
            f"can't write the logfile {path}: {error.strerror}. The log goes only to stderr. Name a "
            f"path where user {os.getuid()} may write, or remove it"
        )
    outputs.append(partial(_append, path))
    return ""


def _append(path: Path, level: int, line: bytes) -> None:
    """Append a line, reopening the file each time as Redis does, so logrotate needs no signal."""
    with path.open("ab") as file:
        file.write(line)


def _send_to_syslog(level: int, line: bytes) -> None:
    priorities = {logging.DEBUG: syslog.LOG_DEBUG, logging.INFO: syslog.LOG_NOTICE}
    syslog.syslog(priorities.get(level, syslog.LOG_WARNING), line.decode().replace("\0", ""))


class LogQueue(QueueHandler):
    """A log handler that queues records for the thread ``stderr-writer``.

    Stderr may be a pipe that nobody reads, or a file on a slow disk. A thread that blocked on
    either while holding a lock of the node would stall the node. If the queue is full, records are
    dropped; the next one that fits says how many.
    """

    def __init__(
        self, fd: int, others: Sequence[Output] = (), fd_formatter: logging.Formatter | None = None
    ) -> None:
        """``fd_formatter`` takes the place of the handler's formatter for ``fd`` alone."""
        self._records: Queue[logging.LogRecord] = Queue(RECORDS_MAX)
        super().__init__(self._records)
        # Write to the descriptor instead of sys.stderr. At exit the interpreter takes the lock of
        # sys.stderr, and would hang if the writer thread were blocked while holding it.
        self._fd = fd
        self._fd_formatter = fd_formatter
        self._others = others
        self._lost_count = 0  # guarded by the handler's lock
        self._limit = LogLimit(REAL_CLOCK.now_s)
        self.addFilter(self._limit)
        threading.Thread(target=self._run, name="stderr-writer", daemon=True).start()

    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        """Format the message before it is queued, because its arguments may change afterwards."""
        # If the arguments don't fit the format string, ``_write`` fails too and reports it.
        with suppress(Exception):
            record.msg, record.args = _sanitized_message(record), None
        return record

    def enqueue(self, record: logging.LogRecord) -> None:
        """Queue the record for ``stderr-writer``. Never blocks."""
        try:
            if self._lost_count:
                text = f"{self._lost_count} lines of the log are lost: the program that reads them is too slow"
                self._records.put_nowait(
                    log.makeRecord(log.name, logging.WARNING, "", 0, text, (), None)
                )
                self._lost_count = 0
            self._records.put_nowait(record)
        except Full:
            self._lost_count += 1

    def flush(self) -> None:
        """Wait up to FLUSH_S until the queue is written out. ``logging.shutdown`` calls this."""
        records = self._records
        with records.all_tasks_done:
            records.all_tasks_done.wait_for(lambda: not records.unfinished_tasks, FLUSH_S)

    # ---- Thread stderr-writer ----

    def _run(self) -> None:
        while True:
            with suppress(Empty):
                self._write(self._records.get(timeout=INTERVAL_S))
                self._records.task_done()
            self._limit.flush(self)

    def _write(self, record: logging.LogRecord) -> None:
        try:
            data = f"{self.format(record)}\n".encode(errors="backslashreplace")
            for output in self._others:
                with suppress(OSError):
                    output(record.levelno, data)
            if self._fd_formatter is not None:
                data = f"{self._fd_formatter.format(record)}\n".encode(errors="backslashreplace")
            while data:
                data = data[os.write(self._fd, data) :]
        except OSError:
            pass  # Stderr itself has failed, so there is nowhere to report the error.
        except Exception:  # noqa: BLE001  # The logging call had bad arguments.
            self.handleError(record)


# ---- Escaping ------------------------------------------------------------------------------------

_CONVERSION: Final = re.compile(r"=?%[^a-z]*[a-z]")


def _sanitized_message(record: logging.LogRecord) -> str:
    """Format the message as one line, escaping spaces and ``=`` in each value after ``key=``.

    An attacker may choose a value, such as a user name. Tools like fail2ban read the log and block
    the addresses in it, so a value must not be able to forge a field or a line.
    """
    if isinstance(record.args, tuple) and record.args:
        conversions = _CONVERSION.findall(record.msg.replace("%%", ""))
        record.args = tuple(
            _escaped(arg, " =\\") if conversion == "=%s" and isinstance(arg, str) else arg
            for conversion, arg in zip(conversions, record.args, strict=True)
        )
    return _escaped(record.getMessage())


def _escaped(text: str, others: str = "") -> str:
    r"""Escape unprintable characters, and those in ``others``, as ``\x0a`` and the like."""
    if text.isprintable() and not any(char in text for char in others):
        return text
    return "".join(
        char if char.isprintable() and char not in others else f"\\x{ord(char):02x}"
        for char in text
    )


# ---- Formats -------------------------------------------------------------------------------------


def formatter_for(settings: Settings) -> logging.Formatter:
    """The formatter that ``--log-format`` selects."""
    if settings.log_format == "json":
        return _JsonFormatter()
    return _TextFormatter(f"%(asctime)s {_TEXT_FORMAT}")


def _journal_formatter_for(settings: Settings) -> logging.Formatter:
    """Return the formatter for the journal. JSON keeps its field ``time``, which programs read."""
    if settings.log_format == "json":
        return JournalFormatter(_JsonFormatter())
    return JournalFormatter(logging.Formatter(_TEXT_FORMAT))


class _TextFormatter(logging.Formatter):
    """Formats times in ISO 8601 with the UTC offset, so that different hosts' logs line up."""

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:  # noqa: N802
        """Return the record's time in the form 2026-12-17T18:30:00.123+01:00."""
        time_of_record = datetime.fromtimestamp(record.created, UTC).astimezone()
        return time_of_record.isoformat(timespec="milliseconds")


class _JsonFormatter(_TextFormatter):
    """Formats each record as one line of JSON, for log collectors."""

    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "time": self.formatTime(record),
            "level": record.levelname,
            "thread": record.threadName,
            "message": record.getMessage(),
        }
        if record.exc_info:
            fields["traceback"] = self.formatException(record.exc_info)
        return json.dumps(fields)
