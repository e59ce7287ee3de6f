"""Redis-compatible ``daemonize``, ``pidfile`` and readiness signals, for scripts and systemd.

As in Redis, failing to write the pid file is only a warning.

Everything here runs on thread ``main``.
"""

import logging
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NoReturn

from kvstore.settings.config import Settings
from kvstore.system.sd_notify import notify

log = logging.getLogger(__name__)

READY: Final = "Ready to accept connections"  # Test tools wait for this exact line of Redis.
_STDOUT: Final = 1
_STDERR: Final = 2
# The daemon sends this byte down its log pipe to let the parent exit. No log line contains it.
_DONE: Final = b"\0"


def detach(settings: Settings) -> None:
    """If ``daemonize`` is set, fork and continue in a child that has no terminal.

    Call this before any thread starts. Scripts assume that Redis is ready as soon as the command
    returns. So for a single node, the parent stays and prints the child's log until the child
    serves clients. If the start fails, the parent exits with the child's status.
    """
    if not settings.is_daemon:
        return
    reading, writing = os.pipe()
    if child := os.fork():
        os.close(writing)
        _relay_until_done(reading, child)
    os.setsid()
    # Close the daemon's stdout now. If the command was run in a shell's $(...), the shell waits
    # until every process has closed that pipe.
    _redirect_to_null(0, _STDOUT)
    os.dup2(writing, _STDERR)
    os.close(reading)
    os.close(writing)
    if not settings.redis.is_single_node:
        # Let the parent exit now. A shell script may be starting the nodes one after another, and
        # this node can't serve until the next ones have started.
        _release_parent()


def _relay_until_done(log_fd: int, child: int) -> NoReturn:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    while data := os.read(log_fd, 65536):
        text, is_done, _ = data.partition(_DONE)
        with suppress(OSError):
            sys.stderr.buffer.write(text)
            sys.stderr.buffer.flush()
        if is_done:
            os._exit(0)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    os._exit(status if status >= 0 else 128 - status)


def _release_parent() -> None:
    for handler in logging.getLogger().handlers:
        handler.flush()
    with suppress(OSError):  # The parent may already have exited, after a Ctrl-C.
        os.write(_STDERR, _DONE)
    _redirect_to_null(_STDERR)


def _redirect_to_null(*fds: int) -> None:
    null = os.open(os.devnull, os.O_RDWR)
    for fd in fds:
        os.dup2(null, fd)
    os.close(null)


@contextmanager
def pid_file(settings: Settings) -> Iterator[None]:
    """Write this process's id to the configured ``pidfile``, if any, and remove it on exit."""
    path, text = settings.pid_file, f"{os.getpid()}\n"
    if path is None:
        yield
        return
    try:
        path.write_text(text)
        path.chmod(0o644)  # monitoring tools run as other users
    except OSError as error:
        log.warning(
            "can't write the pidfile %s: %s. Name a path where user %d may write, or remove it",
            path,
            error.strerror,
            os.getuid(),
        )
    try:
        yield
    finally:
        with suppress(OSError, ValueError):
            if path.read_text() == text:
                path.unlink()


def announce_ready(settings: Settings) -> None:
    """Announce readiness in the log, to systemd, and on stdout as Redis does."""
    is_logged = log.isEnabledFor(logging.INFO)
    log.info(READY)
    notify("READY=1")
    if settings.is_daemon:
        _release_parent()
    elif settings.redis.is_given:
        with suppress(OSError):
            if not (is_logged and os.path.sameopenfile(_STDOUT, _STDERR)):
                os.write(_STDOUT, f"{READY}\n".encode())
