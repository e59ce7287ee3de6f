"""``LongOutput``: writes a long reply to an application's socket in slices.

asyncio copies what a socket does not accept at once. For a reply that the proxy had to buffer
whole, that would take its size in memory again, and the other clients would wait for the copy.

A slice is written only while the transport's buffer is empty, and at most one in each iteration of
the event loop.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

LONG_OUTPUT_BYTES_MIN: Final = 2 * 1024 * 1024
_SLICE_BYTES: Final = 256 * 1024


class LongOutput:
    """A long reply, and all output after it, that the transport has not been given yet."""

    def __init__(self, transport: asyncio.Transport, on_written: Callable[[], None]) -> None:
        """``on_written`` is called once the socket has accepted everything."""
        self._transport, self._on_written = transport, on_written
        self._slices: deque[memoryview] = deque()
        self.size_bytes = 0
        self._is_scheduled = False

    def add(self, data: bytes) -> None:
        view = memoryview(data)
        self._slices += (view[at : at + _SLICE_BYTES] for at in range(0, len(data), _SLICE_BYTES))
        self.size_bytes += len(data)

    def resume(self) -> None:
        """Go on writing soon. Call this at first, and whenever the transport's buffer has drained."""
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._write_slice)

    def _write_slice(self) -> None:
        transport, self._is_scheduled = self._transport, False
        if transport.is_closing() or transport.get_write_buffer_size():
            return
        if not self._slices:
            self._on_written()
            return
        self.size_bytes -= len(self._slices[0])
        transport.write(self._slices.popleft())
        if not transport.get_write_buffer_size():
            self.resume()
