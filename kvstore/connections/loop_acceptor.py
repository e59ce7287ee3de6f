"""Accepts connections on the event loop, as long as that can't block.

The thread of ``socketserver`` accepts one connection at a time, and trades the GIL with the event
loop for each. The event loop can accept a whole burst, whose first requests then share a batch.

So the accepting thread lends the listening socket to the event loop while there are free slots, and
client threads are idle or start in the background. It takes the socket back for anything that may
block: starting a thread, evicting a client, or waiting for file descriptors.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from typing import Final

from raft.transport.event_loop import EventLoop

ACCEPTS_MAX: Final = 64  # The most connections that one iteration of the event loop accepts.


class LoopAcceptor:
    """Lends one listening socket to the event loop."""

    def __init__(
        self,
        loop: EventLoop,
        listening: socket.socket,
        can_accept: Callable[[int], bool],
        accept: Callable[[], None],
    ) -> None:
        """``accept`` accepts and serves one connection. It must not block if ``can_accept``
        returned True.

        The argument of ``can_accept`` is the number of connections accepted in this iteration so
        far.
        """
        listening.setblocking(False)
        self._loop, self._fd = loop, listening.fileno()
        self._can_accept, self._accept = can_accept, accept
        self._returned = threading.Event()
        self._is_stopped = False

    def lend(self) -> None:
        """Let the event loop accept, and sleep until it gives the socket back. Accepting thread
        only.
        """
        self._returned.clear()
        if self._can_accept(0) and not self._is_stopped:
            # With ``is_peer``, the event loop treats the socket like a peer's, and not like a
            # client's. It may then call back even if no connection is waiting.
            self._loop.register(self._fd, self._on_readable, is_peer=True)
            self._returned.wait()
            self._loop.unregister(self._fd)

    def stop(self) -> None:
        """Give the socket back to the accepting thread for good. Any thread."""
        self._is_stopped = True
        self._returned.set()

    def _on_readable(self) -> None:
        for accepted_count in range(ACCEPTS_MAX):
            if not self._can_accept(accepted_count):
                # Give the socket back only if a connection is certainly waiting. After an accept
                # there may be none, and if there is one, this method is called again.
                if not accepted_count:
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
