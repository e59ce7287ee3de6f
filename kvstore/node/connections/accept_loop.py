"""The loop of a thread that accepts connections.

The loop of ``socketserver`` wakes up regularly to check for ``shutdown``. This one sleeps until it
is woken, so an idle node uses no processor time for it.
"""

import os
import select
import socket
import socketserver
import threading

from raft.transport.event_loop import WAKEUP_BYTES
from raft.transport.poll import open_wakeup_fds


class AcceptLoopServer(socketserver.TCPServer):
    """A server whose accepting thread sleeps until a client connects, or until ``shutdown``."""

    def __init__(self, listening: socket.socket, address: tuple[str, int] = ("", 0)) -> None:
        """Serve on ``listening``, a socket that is already bound.

        The socket that ``socketserver`` creates by itself is closed, because it supports only IPv4.
        """
        super().__init__(address, socketserver.BaseRequestHandler, bind_and_activate=False)
        self.socket.close()
        self.socket = listening
        self._loop_ended = threading.Condition()  # It guards the next two fields.
        self._is_shutdown_requested = False
        self._wakeup_fd: int | None = None  # It is set only while the loop runs.

    def serve_forever(self, poll_interval: float = 0.5) -> None:
        """Accept clients until ``shutdown`` is called.

        ``service_actions`` runs after each accept, and once more if no client follows within
        ``poll_interval``.
        """
        with self._loop_ended:
            if self._is_shutdown_requested:
                return
            read_fd, self._wakeup_fd = fds = open_wakeup_fds()
        try:
            watch = select.poll()
            watch.register(self.socket, select.POLLIN)
            watch.register(read_fd, select.POLLIN)
            is_ready = True
            while True:
                ready_fds = dict(watch.poll(1000 * poll_interval if is_ready else None))
                if read_fd in ready_fds:
                    return
                if is_ready := bool(ready_fds):
                    self._handle_request_noblock()  # type: ignore[attr-defined]
                self.service_actions()
        finally:
            with self._loop_ended:
                for fd in {*fds}:
                    os.close(fd)
                self._wakeup_fd = None
                self._loop_ended.notify_all()

    def shutdown(self) -> None:
        """Stop ``serve_forever`` permanently, and wait until it has returned."""
        with self._loop_ended:
            self._is_shutdown_requested = True
            if self._wakeup_fd is not None:
                os.write(self._wakeup_fd, WAKEUP_BYTES)
            self._loop_ended.wait_for(lambda: self._wakeup_fd is None)
