"""The base class and helpers shared by the RESP and plain-text parsers.

A *parser* is fed the bytes from a socket as they arrive, and returns the requests or replies that
are complete. The result is the same however the network cut the bytes into pieces. A parser buffers
at most one incomplete request (or reply) and the last piece that it was fed.

This module does no I/O. Read on in ``kvstore/store/commands/request_parser.py``,
``kvstore/protocol/resp.py`` and ``kvstore/store/commands/text_protocol.py``.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.errors import KVError
from kvstore.protocol.inline import LINE_BYTES_MAX
from kvstore.protocol.limits import PARSED_ARGUMENT_BYTES

# A parsed request: its argv, or the error that replaces it.
ParsedRequest = list[bytes] | KVError


class Parser:
    """Base class of the incremental parsers: buffers the bytes that are not parsed yet.

    New pieces are joined to the buffer only when they may complete a request. So a value that
    arrives in a thousand pieces is copied twice, not a thousand times.
    """

    def __init__(self) -> None:
        # Set after an error from which the parser can't find the next request. Later bytes are
        # dropped.
        self.broken = False
        self._buffer = b""
        # New input that is not yet appended to ``_buffer``. ``_tail`` is used only while
        # ``_buffer`` has data; otherwise new input goes straight into ``_buffer``.
        self._tail = bytearray()
        self._tail_has_newline = False
        # An incomplete request is parsed again once this many bytes are buffered. If this is 0, it
        # is parsed again once a newline arrives or the buffer exceeds ``_line_bytes_max``.
        self._bytes_needed = 0
        self._line_bytes_max = LINE_BYTES_MAX

    @property
    def unread_bytes(self) -> int:
        """The number of bytes that were fed and are not parsed yet."""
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
        """Return all unparsed bytes, or b"" if too little has arrived to be worth parsing again."""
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


_SAMPLED_REQUESTS_MAX: Final = 16
_PARSED_REQUEST_BYTES: Final = 80  # the memory of a request's list, without its arguments


def measure_requests_bytes(requests: Sequence[ParsedRequest]) -> int:
    """Estimate the memory of parsed requests from a sample. Another thread may change the list."""
    count = len(requests)
    sample = requests[:: 1 + count // _SAMPLED_REQUESTS_MAX]
    sample_bytes = sum(
        _PARSED_REQUEST_BYTES + len(argv) * PARSED_ARGUMENT_BYTES + sum(map(len, argv))
        for argv in sample
        if isinstance(argv, list)
    )
    return sample_bytes * count // max(len(sample), 1)


_SHORT_ESCAPES: Final = {
    ord("\n"): b"\\n",
    ord("\r"): b"\\r",
    ord("\t"): b"\\t",
    ord("\a"): b"\\a",
    ord("\b"): b"\\b",
    ord('"'): b'\\"',
    ord("\\"): b"\\\\",
}
# The escaped form of each byte, for ``quoted``.
_BYTE_REPRS: Final = tuple(
    _SHORT_ESCAPES.get(byte) or (bytes([byte]) if 0x20 <= byte < 0x7F else b"\\x%02x" % byte)
    for byte in range(256)
)


def quoted(arg: bytes) -> bytes:
    """Quote an argument as Redis does, escaping unprintable bytes."""
    return b'"' + b"".join(map(_BYTE_REPRS.__getitem__, arg)) + b'"'
