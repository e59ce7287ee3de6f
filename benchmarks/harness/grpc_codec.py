"""As much of gRPC as ``exchange_load.py`` needs to load etcd: small unary calls on one connection.

gRPC is Protocol Buffers in HTTP/2 (RFC 9113). The headers of a reply are not decoded: a call that
fails has no message, and that raises LoadError.
"""

import struct
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Final

from benchmarks.harness.workload import LoadError

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
FRAME_HEAD: Final = struct.Struct(">IBI")  # the length and the type, the flags, and the stream
MESSAGE_HEAD: Final = struct.Struct(">xI")
WINDOW_BYTES: Final = 2**30  # more than the replies of any run


class GrpcCodec:
    """A request is a method's path and a message. A reply is a message's fields, by number."""

    greeting = ()

    def __init__(self) -> None:
        window = _frame(WINDOW_UPDATE, 0, 0, WINDOW_BYTES.to_bytes(4))
        self._unsent = PREFACE + _frame(SETTINGS, 0, 0, b"") + window
        self._received = b""
        self._stream = -1
        self._bodies: dict[int, bytes] = {}  # of the open streams

    def encode(self, requests: Sequence[Sequence[bytes]]) -> bytes:
        frames, self._unsent = [self._unsent], b""
        for path, message in requests:
            self._stream += 2
            self._bodies[self._stream] = b""
            body = MESSAGE_HEAD.pack(len(message)) + message
            frames.append(_frame(HEADERS, END_HEADERS, self._stream, _encode_headers(path)))
            frames.append(_frame(DATA, END_STREAM, self._stream, body))
        return b"".join(frames)

    def decode(self, data: bytes) -> list[Any]:
        """Return the replies that ``data`` completes, in the order in which they end."""
        data, replies = self._received + data, []
        while len(data) >= FRAME_HEAD.size:
            length_and_kind, flags, stream = FRAME_HEAD.unpack_from(data)
            length, kind = divmod(length_and_kind, 256)
            if len(data) < (end := FRAME_HEAD.size + length):
                break
            payload, data = data[FRAME_HEAD.size : end], data[end:]
            if kind == DATA:
                self._bodies[stream] += payload
            elif kind == HEADERS and flags & END_STREAM:
                if not (body := self._bodies.pop(stream)):
                    raise LoadError(f"a gRPC call failed: {payload!r}")
                replies.append(_decode_message(body[MESSAGE_HEAD.size :]))
            elif kind in (SETTINGS, PING) and not flags & ACK:
                self._unsent += _frame(kind, ACK, 0, payload if kind == PING else b"")
            elif kind in (RST_STREAM, GOAWAY):
                raise LoadError(f"the gRPC server gave up: {payload!r}")
        self._received = data
        return replies


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return FRAME_HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


@cache
def _encode_headers(path: bytes) -> bytes:
    """Encode the headers of a call as literals of HPACK (RFC 7541)."""
    headers = {
        b":method": b"POST",
        b":scheme": b"http",
        b":path": path,
        b"content-type": b"application/grpc",
        b"te": b"trailers",
    }
    return b"".join(b"\0%c%b%c%b" % (len(n), n, len(v), v) for n, v in headers.items())


def encode_message(fields: Mapping[int, Any]) -> bytes:
    """Encode fields that are numbers, bytes or messages."""
    encoded = b""
    for number, field in fields.items():
        if isinstance(field, int):
            encoded += _encode_varint(number << 3) + _encode_varint(field)
        else:
            data = field if isinstance(field, bytes) else encode_message(field)
            encoded += _encode_varint(number << 3 | 2) + _encode_varint(len(data)) + data
    return encoded


def _decode_message(data: bytes) -> dict[int, int | bytes]:
    fields: dict[int, int | bytes] = {}
    while data:
        tag, data = _decode_varint(data)
        number, data = _decode_varint(data)
        if tag & 7 == 2:  # the number is the length of what follows
            fields[tag >> 3], data = data[:number], data[number:]
        else:
            fields[tag >> 3] = number
    return fields


def _encode_varint(number: int) -> bytes:
    encoded = b""
    while number > 0x7F:
        encoded += bytes([number & 0x7F | 0x80])
        number >>= 7
    return encoded + bytes([number])


def _decode_varint(data: bytes) -> tuple[int, bytes]:
    """Return the number at the start of ``data``, and the rest."""
    if data[0] < 0x80:
        return data[0], data[1:]
    high, rest = _decode_varint(data[1:])
    return high << 7 | data[0] & 0x7F, rest
