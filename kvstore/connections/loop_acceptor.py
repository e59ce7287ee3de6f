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
        """Make the listening socket non-blocking, and store the callbacks.

        ``can_accept(count)`` returns whether another connection can be accepted without blocking,
        when ``count`` have been accepted in this iteration of the event loop. ``accept()`` accepts
        and serves one connection.
        """
        listening.setblocking(False)
        self._loop, self._fd = loop, listening.fileno()
        self._can_accept, self._accept = can_accept, accept
        self._returned = threading.Event()
        self._is_stopped = False

    def lend(self) -> None:
        """Let the event loop accept connections, and sleep until it can't do so without blocking.

        Only the thread that otherwise accepts on this socket may call this.
        """
        self._returned.clear()
        if self._can_accept(0) and not self._is_stopped:
            # ``is_peer`` gives the socket the same priority as the links to other nodes. As a side
            # effect, the callback may be called when no connection is waiting.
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
                # The event loop can't accept without blocking. Wake the accepting thread only if
                # this call has accepted nothing yet. Otherwise the listen queue may be empty by
                # now, and if it is not, the event loop calls this method again.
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
