"""A fallback for ``epoll`` and ``eventfd``, made of ``poll`` and a pipe, as on macOS.

``raft/transport/event_loop.py`` uses whichever exists. With thousands of clients this is slower:
each call passes all sockets to the kernel again.
"""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Callable
from typing import Final

from raft.transport.sockets import sends_no_more
from raft.util.libc import IS_LINUX

# The events to watch a socket for: data to read, or the other side's end of sending.
READS: Final = select.POLLIN  # which is EPOLLIN too
ENDS: Final = select.EPOLLRDHUP if IS_LINUX else 0x2000

END_LOOK_S: Final = 0.05  # how often to check for hangups, which ``poll`` reports on Linux only


def open_alarm() -> tuple[int, int]:
    """A (read, write) pair of fds for waking the event loop: an eventfd, or a pipe."""
    if IS_LINUX:
        fd = os.eventfd(0, os.EFD_NONBLOCK)
        return fd, fd
    reads, writes = os.pipe()
    os.set_blocking(reads, False)
    os.set_blocking(writes, False)
    return reads, writes


class Poll:
    """The subset of ``select.epoll`` that the loop uses. One thread at a time may ``poll``."""

    def __init__(self, ring: Callable[[], None]) -> None:
        """``wake`` must interrupt a blocked ``poll``, which does not see new sockets."""
        self._ring = ring
        self._poll = select.poll()
        self._ends: set[int] = set()
        # ``register`` changes what is watched, then reads this; ``poll`` writes this, then reads what
        # is watched. So at least one of the two sees what the other did, without a lock.
        self._waits = False
        self._has_changed = False  # since ``poll`` has begun to look

    def register(self, fd: int, events: int) -> None:
        if events == ENDS:
            self._ends.add(fd)
        else:
            self._poll.register(fd, events)
        self._has_changed = True
        if self._waits:
            self._ring()

    def unregister(self, fd: int) -> None:
        if fd in self._ends:
            self._ends.remove(fd)
        else:
            self._poll.unregister(fd)
        self._has_changed = True

    def poll(self, timeout_s: float | None, _events_max: int) -> list[tuple[int, int]]:
        """Wait for events for up to ``timeout_s``; less while sockets are watched for hangups."""
        self._waits = True
        if self._ends:
            timeout_s = END_LOOK_S if timeout_s is None else min(timeout_s, END_LOOK_S)
        self._has_changed = False
        events = self._poll.poll(None if timeout_s is None else timeout_s * 1000)
        while self._has_changed:  # a number may stand for another socket by now
            self._has_changed = False
            events = self._poll.poll(0)
        self._waits = False
        return events + [(fd, ENDS) for fd in self._ends.copy() if _has_ended(fd)]

    def close(self) -> None:
        """Do nothing. Unlike ``epoll``, this has no file to close."""


def _has_ended(fd: int) -> bool:
    try:
        sock = socket.socket(fileno=fd)
    except OSError:  # it has been forgotten and closed meanwhile
        return False
    try:
        return sends_no_more(sock)
    finally:
        sock.detach()  # it belongs to another object
