"""The base class and helpers shared by the RESP and plain-text parsers.

A *parser* is fed whatever a socket gave, and hands out what is complete. The result is the same
however the network cut the bytes into pieces. It holds at most one request (or reply) and the last
piece fed.

No I/O. Read on in ``kvstore/commands/request_parser.py``, ``kvstore/protocol/resp.py`` and
``kvstore/commands/text_protocol.py``.
"""

from __future__ import annotations

from typing import Final

from kvstore.errors import KVError
from kvstore.protocol.inline import LINE_BYTES_MAX

# A parsed request: its argv, or the error that replaces it.
ParsedRequest = list[bytes] | KVError


class Parser:
    """Base class of the incremental parsers: buffers the bytes that are not parsed yet.

    They are joined only when that can complete something. So a value that arrives in a thousand
    pieces is copied twice, not a thousand times.
    """

    def __init__(self) -> None:
        # Set after a fault that leaves no way to find what comes next. Later bytes are dropped.
        self.broken = False
        self._buffer = b""
        self._tail = bytearray()  # fed after ``_buffer``; empty if that is
        self._tail_has_newline = False
        # When to retry an incomplete request: once this many bytes are buffered. 0 means: once they
        # hold a newline, or exceed ``_line_bytes_max``.
        self._bytes_needed = 0
        self._line_bytes_max = LINE_BYTES_MAX

    @property
    def unread_bytes(self) -> int:
        """How much was fed and is not parsed yet."""
        return len(self._buffer) + len(self._tail)

    @property
    def bytes_needed(self) -> int:
        """The size of the bulk string that is being received; 0 if none is."""
        return self._bytes_needed

    def feed(self, data: bytes) -> None:
        """Add bytes from the connection."""
        if self.broken:
            return
        if not self._buffer:
            self._buffer = data
        else:
            self._tail += data
            self._tail_has_newline = self._tail_has_newline or b"\n" in data

    def _join_buffer(self) -> bytes:
        """All bytes that are not parsed; none if parsing them again would lead nowhere yet."""
        if self._tail:
            unread = len(self._buffer) + len(self._tail)
            if self._bytes_needed:
                if unread < self._bytes_needed:
                    return b""
            elif not self._tail_has_newline and unread <= self._line_bytes_max:
                return b""
            self._buffer += self._tail
            self._tail = bytearray()
            self._tail_has_newline = False
        return self._buffer

    def _mark_broken(self) -> None:
        self.broken = True
        self._buffer = b""


_SHORT_ESCAPES: Final = {
    ord("\n"): b"\\n",
    ord("\r"): b"\\r",
    ord("\t"): b"\\t",
    ord("\a"): b"\\a",
    ord("\b"): b"\\b",
    ord('"'): b'\\"',
    ord("\\"): b"\\\\",
}
# How each byte is shown.
_BYTE_REPRS: Final = tuple(
    _SHORT_ESCAPES.get(byte) or (bytes([byte]) if 0x20 <= byte < 0x7F else b"\\x%02x" % byte)
    for byte in range(256)
)


def quoted(arg: bytes) -> bytes:
    """Quote an argument as Redis does, escaping unprintable bytes."""
    return b'"' + b"".join(map(_BYTE_REPRS.__getitem__, arg)) + b'"'
