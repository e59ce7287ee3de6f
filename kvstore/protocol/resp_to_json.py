"""Converts a RESP reply to JSON, for ``POST /command``.

The result is ``{"status": "OK", "value": ...}`` or ``{"status": "ERROR", "code": ..., "message":
...}``. An error within a list has the second form too.

Stored values become JSON strings, even if they are JSON themselves, because browsers would round
their numbers. No byte is lost: one that is not valid UTF-8 becomes a lone surrogate (PEP 383).

A reply may be gigabytes long, so it is converted piece by piece. This module does no I/O.
"""

import codecs
import json
from typing import Final

from kvstore.protocol.fast_path import BULK_HEADER
from kvstore.protocol.resp import decode_error

_JSON: Final = json.JSONEncoder()
_LENGTHS: Final = {header: length for length, header in BULK_HEADER.items()}
_new_decoder: Final = codecs.getincrementaldecoder("utf-8")


class RespToJsonConverter:
    """Converts a RESP2 reply to JSON incrementally. The input may be split anywhere."""

    def __init__(self) -> None:
        self._line = b""  # an incomplete line
        # How many elements each open list still lacks, with the innermost list last.
        self._missing: list[int] = []
        self._text_bytes = 0  # how many bytes of the current bulk string are still to come
        self._decoder = _new_decoder("surrogateescape")
        self._parts: list[str] = []

    def feed(self, data: bytes | memoryview) -> bytes:
        """Consume RESP bytes, and return the JSON that they add."""
        data, at = self._line + data, 0
        self._line = b""
        while at < len(data):
            if self._text_bytes:
                piece = data[at : at + self._text_bytes]
                self._continue_string(piece)
                at += len(piece)
                continue
            end = data.find(b"\r\n", at)
            if end < 0:
                self._line = data[at:]
                break
            if end > at:  # an empty line is the CRLF after a bulk string
                self._begin_value(data[at : at + 1], data[at + 1 : end])
            at = end + 2
            if self._missing and not self._text_bytes:
                at = self._consume_short_strings(data, at)
        text, self._parts = "".join(self._parts), []
        return text.encode()

    def _consume_short_strings(self, data: bytes, at: int) -> int:
        """Convert a run of complete short strings in the current list, and return the next offset.

        This is five times as fast as the general path. The list's last element is left to that
        path, which closes the list.
        """
        texts: list[str] = []
        for _ in range(self._missing[-1] - 1):
            end = data.find(b"\r\n", at)
            length = _LENGTHS.get(data[at:end]) if end > 0 else None
            if length is None or end + length + 4 > len(data):
                break
            texts.append(data[end + 2 : end + 2 + length].decode("utf-8", "surrogateescape"))
            at = end + length + 4
        if texts:
            self._missing[-1] -= len(texts)
            self._parts.append(f"{_JSON.encode(texts)[1:-1]}, ")
        return at

    def _begin_value(self, kind: bytes, line: bytes) -> None:
        if kind == b"-":
            error = decode_error(line.decode("utf-8", "backslashreplace"))
            fields = {"status": "ERROR", "code": error.code, "message": str(error)}
            self._parts.append(_JSON.encode(fields))
            if self._missing:
                self._end_value()
            return
        if not self._missing:
            self._parts.append('{"status": "OK", "value": ')
        if kind == b"+":
            self._parts.append(_JSON.encode(line.decode("utf-8", "backslashreplace")))
        elif kind == b":":
            self._parts.append(line.decode())
        elif line == b"-1":
            self._parts.append("null")
        elif kind == b"$":
            self._parts.append('"')
            self._text_bytes = int(line)
            if self._text_bytes:
                return
            self._parts.append('"')
        else:
            assert kind == b"*"
            self._parts.append("[")
            if count := int(line):
                self._missing.append(count)
                return
            self._parts.append("]")
        self._end_value()

    def _continue_string(self, piece: bytes) -> None:
        self._text_bytes -= len(piece)
        is_last = not self._text_bytes
        self._parts.append(_JSON.encode(self._decoder.decode(piece, is_last))[1:-1])
        if is_last:
            self._parts.append('"')
            self._end_value()

    def _end_value(self) -> None:
        """Finish a value, and close the lists that it completes."""
        while self._missing:
            self._missing[-1] -= 1
            if self._missing[-1]:
                self._parts.append(", ")
                return
            self._missing.pop()
            self._parts.append("]")
        self._parts.append("}")
