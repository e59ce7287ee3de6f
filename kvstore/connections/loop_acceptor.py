"""Accepting connections on the event loop, while that can't block.

``socketserver``'s thread accepts one connection at a time, and hands the interpreter lock back and
forth with the event loop for each. The loop accepts a whole burst, whose first requests then share
a batch. So the accepting thread lends it the listening socket for as long as there are free slots,
and client threads are idle or start in the background. It takes the socket back for the rest: to
start a thread, to evict a client, or to wait for file descriptors.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from typing import Final

from raft.transport.event_loop import EventLoop

ACCEPTS_MAX: Final = 64  # in one iteration


class LoopAcceptor:
    """Lends one listening socket to the event loop."""

    def __init__(
        self,
        loop: EventLoop,
        listening: socket.socket,
        can_accept: Callable[[int], bool],
        accept: Callable[[], None],
    ) -> None:
        """``accept`` serves one connection. It must not block if ``can_accept`` has returned True.

        That gets the number of connections which this iteration has accepted.
        """
        listening.setblocking(False)
        self._loop, self._fd = loop, listening.fileno()
        self._can_accept, self._accept = can_accept, accept
        self._returned = threading.Event()
        self._is_stopped = False

    def lend(self) -> None:
        """Let the event loop accept, and sleep until it can't go on. For the accepting thread."""
        self._returned.clear()
        if self._can_accept(0) and not self._is_stopped:
            self._loop.register(self._fd, self._on_readable, is_peer=True)  # not a client yet
            self._returned.wait()
            self._loop.unregister(self._fd)

    def stop(self) -> None:
        """Give the socket back to the accepting thread for good. Any thread."""
        self._is_stopped = True
        self._returned.set()

    def _on_readable(self) -> None:
        for accepted_count in range(ACCEPTS_MAX):
            if not self._can_accept(accepted_count):
                if not accepted_count:  # otherwise no further connection may be waiting
                    self._give_back()
                return
            try:
                self._accept()
            except BlockingIOError:
                return
            except OSError:
                self._give_back()
                return

    def _give_back(self) -> None:
        self._loop.unregister(self._fd)
        self._returned.set()
