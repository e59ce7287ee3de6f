"""``poll`` and a pipe, where the system has neither ``epoll`` nor ``eventfd``, as on macOS.

``raft/transport/event_loop.py`` takes what there is. With thousands of clients this is slower: each look names all
sockets to the kernel again.
"""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Callable
from typing import Final

from raft.transport.sockets import sends_no_more
from raft.util.libc import IS_LINUX

# What to watch a socket for: something to read, or the end of what comes.
READS: Final = select.POLLIN  # which is EPOLLIN too
ENDS: Final = select.EPOLLRDHUP if IS_LINUX else 0x2000

END_LOOK_S: Final = 0.05  # how often it is looked for ends, which ``poll`` tells of on Linux only


def open_alarm() -> tuple[int, int]:
    """Two files: as soon as eight bytes are written to the second, they can be read from the first."""
    if IS_LINUX:
        fd = os.eventfd(0, os.EFD_NONBLOCK)
        return fd, fd
    reads, writes = os.pipe()
    os.set_blocking(reads, False)
    os.set_blocking(writes, False)
    return reads, writes


class Poll:
    """Those methods of ``select.epoll`` that the loop uses. One thread at a time may ``poll``."""

    def __init__(self, ring: Callable[[], None]) -> None:
        """``ring`` has to end a call of ``poll`` that waits: that does not hear of new sockets."""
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
        """What has happened within this time, or less if it is looked for ends."""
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
        """As that of ``epoll``, which has a file to close."""


def _has_ended(fd: int) -> bool:
    try:
        sock = socket.socket(fileno=fd)
    except OSError:  # it has been forgotten and closed meanwhile
        return False
    try:
        return sends_no_more(sock)
    finally:
        sock.detach()  # it belongs to another object
