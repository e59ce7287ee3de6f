"""Accepts connections on the event loop, as long as that can't block.

``socketserver`` accepts on a thread of its own, which must take the GIL from the event loop for
each connection. Accepting on the event loop is faster. The loop accepts a whole burst at once, and
executes the first requests of those connections together.

So the accepting thread sleeps, and lets the event loop use the listening socket (``lend``). That
requires two things:

- The connection limit is not near.
- The loop need not wait for a client thread. Either one is idle, or threads are being started in
  the background.

The accepting thread takes over again for anything that may block: starting a thread, evicting a
client, or waiting for file descriptors.
"""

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
        """Sleep while the event loop accepts connections on this socket.

        Returns when the next accept might block. The caller, which must be this socket's accepting
        thread, then takes over again.
        """
        self._returned.clear()
        if self._can_accept(0) and not self._is_stopped:
            # ``is_peer`` gives the socket the same priority as the links to other nodes. As a side
            # effect, the event loop may call ``_on_readable`` when no connection is waiting.
            self._loop.register(self._fd, self._on_readable, is_peer=True)
            self._returned.wait()
            self._loop.unregister(self._fd)

    def stop(self) -> None:
        """Permanently stop accepting on the event loop, and make ``lend`` return.

        Any thread may call this.
        """
        self._is_stopped = True
        self._returned.set()

    def _on_readable(self) -> None:
        for accepted_count in range(ACCEPTS_MAX):
            if not self._can_accept(accepted_count):
                # The next accept might block, so it is left to the accepting thread. Wake that
                # thread only if this call has accepted nothing. Otherwise there may be no
                # connection left to accept. If one is left, the event loop calls this method again.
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
