"""An event loop with virtual time, and in-memory TCP connections that can be cut at any byte.

A ``Transport`` behaves like asyncio's: data arrives in a later loop iteration, ``connection_lost``
comes by ``call_soon``, and a full socket calls ``pause_writing``.

A send of n bytes can be cut at n + 1 positions. A ``Cutter`` numbers the positions of all its
links, in both directions, in the order of the sends.
"""

import asyncio
import errno
import selectors
import socket
import struct
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any, Final, NamedTuple
from unittest.mock import patch

LATENCY_S: Final = 0.001
SEND_BUFFER_BYTES: Final = 64 * 1024
_START_S: Final = 1024.0  # not 0, which stands for "never" in some fields


class _SkippingSelector(selectors.SelectSelector):
    """A selector that advances the virtual time instead of waiting."""

    now_s = _START_S
    on_skip: Callable[[float], None]

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "the event loop would wait for ever"
        self.now_s += timeout
        self.on_skip(timeout)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that jumps to its next timer when idle, and collects exceptions in ``errors``."""

    def __init__(self, on_skip: Callable[[float], None]) -> None:
        """``on_skip`` is called with the length of each jump, in seconds."""
        self._clock = _SkippingSelector()
        super().__init__(self._clock)
        self.set_debug(False)
        self._clock.on_skip = on_skip
        self.errors: list[dict[str, Any]] = []
        self.set_exception_handler(lambda _, context: self.errors.append(context))

    def time(self) -> float:
        return self._clock.now_s


@contextmanager
def virtual_system(loop: VirtualLoop | None = None) -> Iterator[None]:
    """Patch the proxy to use the loop's virtual time, and the send queues of fake transports."""

    def now_s() -> float:
        return (loop or asyncio.get_running_loop()).time()

    def ioctl(transport: Transport, *_: object) -> bytes:
        return struct.pack("i", transport.unacknowledged_bytes)

    with ExitStack() as stack:
        for name, module in [*sys.modules.items()]:
            if name.startswith(("kvstore.proxy.", "kvstore.failover.")):
                for attribute, value in (("now_s", now_s), ("fcntl", SimpleNamespace(ioctl=ioctl))):
                    if hasattr(module, attribute):
                        stack.enter_context(patch.object(module, attribute, value))
        yield


class Cut(NamedTuple):
    """Where and how a link fails."""

    position: int  # counted from the previous cut
    kind: str


class Cutter:
    """Counts the byte positions of all sends while it is armed, and triggers the planned cuts."""

    def __init__(self, cuts: Sequence[Cut], on_cut: Callable[[Transport, str], None]) -> None:
        self.cuts, self.on_cut = deque(cuts), on_cut
        self.is_armed = False
        self.before_send: Callable[[], None] = lambda: None
        self._position = 0
        # The sender and the byte positions of each send since the last cut.
        self.sends: list[tuple[Transport, range]] = []

    def count(self, sender: Transport, data: bytes) -> tuple[int, str]:
        """Return how many of these bytes get through, and the kind of cut after them, if any."""
        if not self.is_armed:
            return len(data), ""
        self.before_send()
        start, self._position = self._position, self._position + len(data) + 1
        self.sends.append((sender, range(start, self._position)))
        if not self.cuts or self.cuts[0].position >= self._position:
            return len(data), ""
        cut, self._position, self.sends = self.cuts.popleft(), 0, []
        return cut.position - start, cut.kind


class Transport(asyncio.Transport):
    """One end of an in-memory TCP connection. It also stands in for its own socket."""

    family = socket.AF_INET
    peer: Transport

    def __init__(self, cutter: Cutter, send_buffer_bytes: int = SEND_BUFFER_BYTES) -> None:
        address = ("127.0.0.1", 1)
        super().__init__({"socket": self, "peername": address, "sockname": address})
        self._loop, self._cutter = asyncio.get_running_loop(), cutter
        self._protocol: Any = None
        self._send_buffer_bytes, self._high_water_bytes = send_buffer_bytes, SEND_BUFFER_BYTES
        self._buffer = b""  # written bytes that do not fit into the send buffer yet
        # The data on its way to this end. An empty item is a FIN.
        self._in_flight: deque[bytes | OSError] = deque()
        self._arrived: deque[bytes | OSError] = deque()
        self._is_closing = self._is_writing_paused = self._is_reading_paused = False
        self._wants_eof = self._has_sent_eof = self._is_read_due = False
        self.is_closed = False
        self.is_cut = False  # if true, nothing that this end sends arrives
        self.cut_off = b""  # the bytes that this end has sent since the cut
        self.unacknowledged_bytes = self.received_bytes = 0

    # ---- As a transport ----

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water_bytes = high or 0

    def get_write_buffer_size(self) -> int:
        return len(self._buffer)

    def is_closing(self) -> bool:
        return self._is_closing

    def is_reading(self) -> bool:
        return not (self._is_reading_paused or self._is_closing)

    def pause_reading(self) -> None:
        self._is_reading_paused = True

    def resume_reading(self) -> None:
        if self._is_reading_paused:
            self._is_reading_paused = False
            self._poll()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._wants_eof:
            raise RuntimeError("Cannot call write() after write_eof()")
        if self.is_closed:
            return
        is_waiting, self._buffer = bool(self._buffer), self._buffer + data
        if not is_waiting:
            self._send()
        if len(self._buffer) > self._high_water_bytes and not self._is_writing_paused:
            self._is_writing_paused = True
            self._protocol.pause_writing()

    def write_eof(self) -> None:
        self._wants_eof = True
        if not self._buffer:
            self._send_eof()

    def close(self) -> None:
        self._is_closing = True
        if not self._buffer:
            self._end(None)

    def abort(self) -> None:
        self._end(None)

    # ---- As a socket ----

    def fileno(self) -> Transport:
        """Return the transport itself, for the fake ``ioctl`` of ``virtual_system``."""
        return self

    def getsockopt(self, _level: int, _option: int, size_bytes: int = 0) -> int | bytes:
        """Answer macOS' SO_NWRITE, or, if a size is given, TCP_INFO without retransmissions."""
        return bytes(size_bytes) if size_bytes else self.unacknowledged_bytes

    def getpeername(self) -> tuple[str, int]:
        return self.get_extra_info("peername")

    def setsockopt(self, *_: object) -> None:
        """Ignore the option."""

    # ---- The network ----

    def cut(self) -> None:
        """Let nothing more pass in either direction, except what is in flight."""
        self.is_cut = self.peer.is_cut = True

    def receive(self, item: bytes | OSError) -> None:
        """Deliver data, a FIN or an error after the data in flight, even if the link is cut."""
        self._in_flight.append(item)
        self._loop.call_later(LATENCY_S, self._arrive)

    def receive_reset(self) -> None:
        self.receive(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))

    def receive_late(self) -> None:
        """Deliver the bytes that the peer has sent since the cut."""
        data, self.peer.cut_off = self.peer.cut_off, b""
        if data:
            self.receive(data)

    def _send(self) -> None:
        free_bytes = self._send_buffer_bytes - self.unacknowledged_bytes
        data, self._buffer = self._buffer[:free_bytes], self._buffer[free_bytes:]
        if not data:
            return
        self.unacknowledged_bytes += len(data)
        passed_bytes, kind = (0, "") if self.is_cut else self._cutter.count(self, data)
        self.cut_off += data[passed_bytes:]
        if passed_bytes:
            self.peer.receive(data[:passed_bytes])
        if kind:
            self._cutter.on_cut(self, kind)

    def _send_eof(self) -> None:
        if not (self._has_sent_eof or self.is_cut):
            self._has_sent_eof = True
            self.peer.receive(b"")

    def _arrive(self) -> None:
        item = self._in_flight.popleft()
        self._arrived.append(item)
        # With data to write, asyncio polls the socket, and so sees the error at once.
        if isinstance(item, OSError) and self._buffer:
            self._end(item)
        elif isinstance(item, bytes):
            self.received_bytes += len(item)
            self.peer.unacknowledged_bytes -= len(item)
            if self.peer._buffer:
                self._loop.call_soon(self.peer._on_writable)
        self._poll()

    def _on_writable(self) -> None:
        if not self._buffer:
            return
        self._send()
        if self._is_writing_paused and len(self._buffer) <= self._high_water_bytes // 4:
            self._is_writing_paused = False
            self._protocol.resume_writing()
        if not self._buffer and self._is_closing:
            self._end(None)
        elif not self._buffer and self._wants_eof:
            self._send_eof()

    def _poll(self) -> None:
        if self._arrived and not self._is_read_due:
            self._is_read_due = True
            self._loop.call_soon(self._read)

    def _read(self) -> None:
        self._is_read_due = False
        if not self._arrived or self._is_reading_paused or self._is_closing:
            return
        item = self._arrived.popleft()
        if isinstance(item, OSError):
            self._end(item)
        elif item:
            self._protocol.data_received(item)
        elif not self._protocol.eof_received():
            self.close()
        self._poll()

    def _end(self, error: OSError | None) -> None:
        if not self.is_closed:
            self.is_closed = self._is_closing = True
            self._buffer = b""
            self._loop.call_soon(self._protocol.connection_lost, error)
            self._loop.call_soon(self._send_eof)


def link(cutter: Cutter, send_buffer_bytes: int = SEND_BUFFER_BYTES) -> tuple[Transport, Transport]:
    """Return the two ends of a new link. ``send_buffer_bytes`` applies to the first end."""
    near, far = Transport(cutter, send_buffer_bytes), Transport(cutter)
    near.peer, far.peer = far, near
    return near, far
