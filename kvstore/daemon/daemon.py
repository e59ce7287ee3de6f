"""What start scripts and service managers expect of a Redis: ``daemonize``, ``pidfile``, readiness.

Rule: as in Redis, a pid file that can't be written is only a warning.

All of it runs on the thread ``main``.
"""

from __future__ import annotations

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

READY: Final = "Ready to accept connections"  # test tools wait for Redis' words
_STDOUT: Final = 1
_STDERR: Final = 2
_DONE: Final = b"\0"  # releases the parent. No line of the log has it


def detach(settings: Settings) -> None:
    """With ``daemonize``, continue in a child without a terminal. Call before any thread starts.

    Scripts rely on Redis being ready within milliseconds. So for a single node the parent stays,
    and shows the log, until clients are served. If the start fails, it has the child's exit status.
    """
    if not settings.is_daemon:
        return
    reading, writing = os.pipe()
    if child := os.fork():
        os.close(writing)
        _relay_until_done(reading, child)
    os.setsid()
    # A shell's $(...) waits for every holder of its pipe, so not even a grandchild may keep that.
    _redirect_to_null(0, _STDOUT)
    os.dup2(writing, _STDERR)
    os.close(reading)
    os.close(writing)
    if not settings.redis.is_single_node:  # it may wait for nodes that the script starts next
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
    with suppress(OSError):  # the parent may have been interrupted
        os.write(_STDERR, _DONE)
    _redirect_to_null(_STDERR)


def _redirect_to_null(*fds: int) -> None:
    null = os.open(os.devnull, os.O_RDWR)
    for fd in fds:
        os.dup2(null, fd)
    os.close(null)


@contextmanager
def pid_file(settings: Settings) -> Iterator[None]:
    """Keep this process's id in the ``pidfile``, if there is one."""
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
    """Tell the log, systemd, and whoever reads Redis' standard output that clients are served."""
    is_logged = log.isEnabledFor(logging.INFO)
    log.info(READY)
    notify(f"READY=1\nSTATUS={READY}")
    if settings.is_daemon:
        _release_parent()
    elif settings.redis.is_given:
        with suppress(OSError):
            if not (is_logged and os.path.sameopenfile(_STDOUT, _STDERR)):
                os.write(_STDOUT, f"{READY}\n".encode())
