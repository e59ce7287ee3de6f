"""Accepts connections on the event loop, as long as that can't block.

``socketserver`` accepts on a thread of its own, which must take the GIL from the event loop for
each connection. Accepting on the event loop is faster. The loop accepts a whole burst at once, and
executes the first requests of those connections together.

So the accepting thread lends the listening socket to the event loop, on two conditions. The
connection limit must not be near. And each connection must get its thread without waiting, because
one is idle or starts in the background.

The accepting thread takes the socket back for anything that may block: starting a thread, evicting
a client, or waiting for file descriptors.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from typing import Final

from raft.transport.event_loop import EventLoop

ACCEPTS_MAX: Final = 64  # The most connections that one iteration of the event loop accepts.


class LoopAcceptor:
    """Lets the event loop accept on a listening socket, in place of that socket's own thread."""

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
        """Let the event loop accept connections on this socket, while the calling thread sleeps.

        Returns when the next accept might block, so that the caller has to do it. Only the thread
        that otherwise accepts on this socket may call this.
        """
        self._returned.clear()
        if self._can_accept(0) and not self._is_stopped:
            # ``is_peer`` gives the socket the same priority as the links to other nodes. Under load
            # the loop tries such sockets without asking epoll, so the callback may run when no
            # connection is waiting.
            self._loop.register(self._fd, self._on_readable, is_peer=True)
            self._returned.wait()
            self._loop.unregister(self._fd)

    def stop(self) -> None:
        """Stop the event loop from accepting for good, and wake the thread that waits in ``lend``.

        Any thread may call this.
        """
        self._is_stopped = True
        self._returned.set()

    def _on_readable(self) -> None:
        for accepted_count in range(ACCEPTS_MAX):
            if not self._can_accept(accepted_count):
                # Another accept might block, so it would be a job for the accepting thread. But if
                # we have just accepted a connection, there may be no other one waiting. In that
                # case don't wake the thread yet: if one is waiting, the event loop calls this
                # method again.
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
