"""A fallback for ``epoll`` and ``eventfd``, made of ``poll`` and a pipe, as on macOS.

``raft/transport/event_loop.py`` uses it where ``epoll`` is missing. It is slower with thousands of
clients, because each call passes all sockets to the kernel again.
"""

import os
import select
import socket
from collections.abc import Callable
from typing import Final

from raft.transport.sockets import has_hung_up
from raft.util.libc import IS_LINUX

# The events to watch a socket for: data to read, or the other side's end of sending.
READABLE: Final = select.POLLIN  # EPOLLIN has the same value
HANGUP: Final = select.EPOLLRDHUP if IS_LINUX else 0x2000

HANGUP_CHECK_S: Final = 0.05  # how often to check for hangups, which ``poll`` reports on Linux only


def open_wakeup_fds() -> tuple[int, int]:
    """Return a (read, write) pair of descriptors for waking the event loop.

    On Linux both are the same eventfd. Elsewhere they are the ends of a pipe.
    """
    if IS_LINUX:
        fd = os.eventfd(0, os.EFD_NONBLOCK)
        return fd, fd
    reads, writes = os.pipe()
    os.set_blocking(reads, False)
    os.set_blocking(writes, False)
    return reads, writes


class Poll:
    """The subset of ``select.epoll`` that the loop uses. One thread at a time may ``poll``."""

    def __init__(self, wake: Callable[[], None]) -> None:
        """``wake`` must interrupt a ``poll`` that is blocked.

        It is called when a socket is registered, because a running ``poll`` does not see new
        sockets.
        """
        self._wake = wake
        self._poll = select.poll()
        self._hangup_fds: set[int] = set()
        # True while ``poll`` may be blocked, which tells ``register`` to wake it. No lock is
        # needed, because of the order of the accesses:
        #
        # - ``register`` adds its socket, then reads this flag.
        # - ``poll`` sets this flag, then reads the sockets.
        #
        # So either ``poll`` sees the new socket, or ``register`` sees the flag.
        self._waits = False
        self._has_changed = False  # whether the watched sockets changed during ``poll``

    def register(self, fd: int, events: int) -> None:
        if events == HANGUP:
            self._hangup_fds.add(fd)
        else:
            self._poll.register(fd, events)
        self._has_changed = True
        if self._waits:
            self._wake()

    def unregister(self, fd: int) -> None:
        if fd in self._hangup_fds:
            self._hangup_fds.remove(fd)
        else:
            self._poll.unregister(fd)
        self._has_changed = True

    def poll(self, timeout_s: float | None, _events_max: int) -> list[tuple[int, int]]:
        """Wait for events for up to ``timeout_s``, and return them.

        While any socket is watched for a hangup, wait at most HANGUP_CHECK_S, because those sockets
        have to be checked one by one.
        """
        self._waits = True
        if self._hangup_fds:
            timeout_s = HANGUP_CHECK_S if timeout_s is None else min(timeout_s, HANGUP_CHECK_S)
        self._has_changed = False
        events = self._poll.poll(None if timeout_s is None else timeout_s * 1000)
        # If sockets were registered or unregistered during the wait, a reported descriptor may have
        # been closed and reused for another socket. So discard the events and poll again.
        while self._has_changed:
            self._has_changed = False
            events = self._poll.poll(0)
        self._waits = False
        return events + [(fd, HANGUP) for fd in self._hangup_fds.copy() if _has_hung_up(fd)]

    def close(self) -> None:
        """Do nothing. Unlike ``epoll``, this has no file to close."""


def _has_hung_up(fd: int) -> bool:
    try:
        sock = socket.socket(fileno=fd)
    except OSError:  # another thread has unregistered and closed it meanwhile
        return False
    try:
        return has_hung_up(sock)
    finally:
        sock.detach()  # the descriptor belongs to another socket object, so do not close it
