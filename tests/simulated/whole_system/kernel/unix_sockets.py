"""Unix stream sockets of the simulated kernel. What is sent arrives at once."""

import errno
import os
import socket
import stat
from collections import deque
from collections.abc import Callable
from select import POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDHUP

from tests.simulated.whole_system.kernel.descriptors import File, fail
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.scheduler import Machine, kernel, wait_until

BUFFER_BYTES = 208 << 10  # The default of net.core.wmem_default on Linux.

_listeners: dict[tuple[int, int], UnixSocket] = {}


class UnixSocket(File):
    """A listening socket, or one end of a connection."""

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self.machine = machine
        self.options: dict[tuple[int, int], int | bytes] = {}
        self.address = ""
        self.peer_address: str | None = None
        self.error = 0
        self.inbox = bytearray()
        self._peer: UnixSocket | None = None
        self._listen_queue: deque[UnixSocket] | None = None
        self._listen_queue_max = 0
        self._is_read_shut = self._is_write_shut = False

    def pair_with(self, peer: UnixSocket) -> None:
        self._peer, peer._peer = peer, self
        self.peer_address, peer.peer_address = peer.address, self.address

    def events(self) -> int:
        if self._peer is None and self._listen_queue is None:
            return POLLOUT | POLLHUP
        found = POLLIN if self.inbox or self._listen_queue else 0
        if self._is_read_shut:
            found |= POLLIN | POLLRDHUP | (POLLHUP if self._is_write_shut else 0)
        if self._peer is not None and 4 * len(self._peer.inbox) <= BUFFER_BYTES:
            found |= POLLOUT
        return found | POLLERR if self.error else found

    def bind(self, path: str) -> None:
        try:
            os.mknod(path, stat.S_IFSOCK | 0o777)
        except FileExistsError:
            fail(errno.EADDRINUSE)
        self.address = os.fsdecode(path)
        _listeners[_identify(path)] = self

    def listen(self, backlog: int) -> None:
        self._listen_queue = self._listen_queue or deque()
        self._listen_queue_max = min(backlog, network.listen_queue_max)

    def accept(self) -> UnixSocket:
        if self._listen_queue:
            self.notify()  # Wake the clients that wait for room in the listen queue.
            return self._listen_queue.popleft()
        fail(errno.EINVAL if self._listen_queue is None or self._is_read_shut else errno.EAGAIN)

    def connect(self, path: str) -> None:
        listener = _listeners.get(_identify(path))
        if listener is None or listener._listen_queue is None:
            fail(errno.ECONNREFUSED)
        if not wait_until(
            listener._can_answer, [listener.watchers], None if self.is_blocking else 0
        ):
            fail(errno.EAGAIN)
        if listener._is_read_shut:
            fail(errno.ECONNREFUSED)
        peer = UnixSocket(listener.machine)
        peer.address = listener.address
        self.pair_with(peer)
        listener._listen_queue.append(peer)
        listener.notify()

    def _can_answer(self) -> bool:
        return self._is_read_shut or len(self._listen_queue) <= self._listen_queue_max

    def call_when_ready(self, events: int, timeout_s: float | None, call: Callable, *args: object):
        """Give a writer ECONNRESET only if the reset comes while it waits, and otherwise EPIPE."""
        had_error = self.error
        try:
            return super().call_when_ready(events, timeout_s, call, *args)
        except BrokenPipeError:
            fail(errno.EPIPE if had_error or not self.error else self.take_error())

    def read(self, size: int, *, is_peek: bool = False) -> bytes:
        if not self.inbox:
            if self.error:
                fail(self.take_error())
            return b"" if self._is_read_shut else fail(errno.EAGAIN if self._peer else errno.EINVAL)
        data = bytes(self.inbox[:size])
        if not is_peek:
            del self.inbox[:size]
            self._peer.notify()
        return data

    def write(self, data: bytes | memoryview) -> int:
        peer = self._peer or fail(errno.ENOTCONN)
        if self._is_write_shut:
            fail(errno.EPIPE)
        part = data[: BUFFER_BYTES - len(peer.inbox)]
        if data and not part:
            fail(errno.EAGAIN)
        kernel.trace.update(part)
        peer.inbox += part
        peer.notify()
        return len(part)

    def shutdown(self, how: int) -> None:
        self._is_read_shut |= how != socket.SHUT_WR
        self._is_write_shut |= how != socket.SHUT_RD
        self.notify()
        if (peer := self._peer) is not None:
            peer._is_write_shut |= how != socket.SHUT_WR
            peer._is_read_shut |= how != socket.SHUT_RD
            peer.notify()

    def close(self) -> None:
        if self.inbox:
            self.inbox.clear()
            self._peer.error = errno.ECONNRESET
        self.shutdown(socket.SHUT_RDWR)
        while self._listen_queue:
            waiting = self._listen_queue.popleft()
            waiting._peer.error = errno.ECONNRESET
            waiting.close()

    def set_option(self, level: int, name: int, value: int | bytes) -> None:
        if level != socket.SOL_SOCKET:
            fail(errno.EOPNOTSUPP)
        self.options[level, name] = value

    def take_error(self) -> int:
        error, self.error = self.error, 0
        return error

    def unacked_bytes(self) -> int:
        """Return the value of SIOCOUTQ: the bytes that the peer has not read."""
        return len(self._peer.inbox) if self._peer else 0


def _identify(path: str) -> tuple[int, int]:
    status = os.stat(path)
    return status.st_dev, status.st_ino
