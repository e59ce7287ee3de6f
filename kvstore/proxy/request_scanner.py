"""``RequestScanner``: splits an application's bytes into requests, without decoding them. No I/O.

Rule 1: it accepts exactly what a node accepts, and finds the same boundaries. The proxy tells the
node in ONCE BATCH how many requests follow, so both must count alike.
Rule 2: memory is proportional to the bytes received, not to the sizes that headers announce. Time
is linear too, except that an incomplete line, of at most 64 KiB, is scanned again.
"""

import re
from typing import Final

from kvstore.failover.commands import Request, pack
from kvstore.protocol.inline import (
    LINE_BYTES_MAX,
    UNBALANCED_QUOTES,
    HangUpError,
    inline_arguments,
    is_http_request_line,
)
from kvstore.protocol.limits import BULK_BYTES_MAX

_ARGUMENTS_MAX: Final = 2**31 - 1
_NAME_BYTES_MAX: Final = 32  # longer than any command's name
_NUMBER: Final = re.compile(rb"0|-?[1-9]\d{0,18}")
_NAME_HEADER: Final = re.compile(rb"\*\d+\r\n\$(\d+)\r\n")
# Lookup tables for the common headers, which saves parsing and validating them.
_COUNTS: Final = {b"*%d" % count: count for count in range(1, 65)}
_LENGTHS: Final = {b"$%d" % length: length for length in range(1025)}
_HEADERS: Final = {length: header for header, length in _LENGTHS.items()}


class _MalformedError(Exception):
    """The input violates the protocol. The text is the error that Redis would give."""


def short_requests(data: bytes) -> list[Request] | None:
    """The fast path: return the requests in ``data``, or None unless all are short and complete."""
    parts = data.split(b"\r\n")
    # The common case: ``data`` is exactly one request, with a header line and two lines per
    # argument. Check each argument's length against its header, because the split also cuts any
    # argument that contains CRLF.
    if len(parts) == 2 * _COUNTS.get(parts[0], -1) + 2 and not parts[-1]:
        for at in range(2, len(parts), 2):
            if parts[at - 1] != _HEADERS.get(len(parts[at])):
                return None
        return [(parts[2][:_NAME_BYTES_MAX].upper(), data)]
    headers = [*map(_HEADERS.get, map(len, parts))]
    requests, start, last = [], 0, len(parts) - 1
    while count := _COUNTS.get(parts[start]):
        end = start + 1 + 2 * count
        if end > last or parts[start + 1 : end : 2] != headers[start + 2 : end : 2]:
            return None
        request = b"\r\n".join(parts[start:end]) + b"\r\n"
        requests.append((parts[start + 2][:_NAME_BYTES_MAX].upper(), request))
        start = end
    return requests if start == last and not parts[last] else None


class RequestScanner:
    """Incremental scanner of RESP and inline requests."""

    __slots__ = ("_begun", "_bulk_left_bytes", "_has_seen_inline", "_line", "_missing", "error")

    def __init__(self) -> None:
        # Set after a protocol error: the text of the error reply, or "" to close without a reply.
        self.error: str | None = None
        self._begun = bytearray()  # an incomplete request so far, except for its unfinished line
        self._line = b""  # an incomplete header or inline request
        self._missing = 0  # how many arguments of the current request are yet to begin
        self._bulk_left_bytes = 0  # the missing bytes of the current argument, with its CRLF
        self._has_seen_inline = False

    @property
    def has_rest(self) -> bool:
        """Whether an incomplete request or a protocol error follows the last complete request."""
        return bool(self._begun or self._line) or self.error is not None

    @property
    def announced_bytes(self) -> int:
        """The size of the incomplete request, as far as its headers tell; 0 if there is none."""
        return len(self._begun) + len(self._line) + self._bulk_left_bytes

    def feed(self, data: bytes) -> list[Request]:
        """Return the requests that ``data`` completes. A protocol error sets ``error``."""
        if not self.has_rest and (requests := short_requests(data)) is not None:
            return requests
        requests = []
        try:
            self._scan(self._line + data, requests)
        except _MalformedError as error:
            self.error = str(error)
        except HangUpError:
            self.error = ""
        return requests

    def _scan(self, data: bytes, requests: list[Request]) -> None:
        start, at, size, missing = 0, self._bulk_left_bytes, len(data), self._missing
        find, length_of = data.find, _LENGTHS.get
        while at <= size:
            if missing:
                if (end := find(b"\r\n", at)) < 0:
                    _check_header_size(size - at, "bulk count string")
                    break
                if (length := length_of(header := data[at:end])) is None:
                    length = _parse_length(header)
                at, missing = end + length + 4, missing - 1
                continue
            if at > start:
                requests.append(self._complete(data[start:at]))
                start = at
            if at == size or (end := self._find_line_end(data, at)) < 0:
                break
            if data[at] == 0x2A:  # "*"
                missing = _COUNTS.get(header := data[at:end]) or _parse_count(header)
                at = end + 2
            else:
                if not self._has_seen_inline and is_http_request_line(data[at:end]):
                    raise HangUpError
                self._has_seen_inline = True
                requests += _inline_request(data[at:end])
                at = end + 1
            if not missing:  # *0 and *-1 are empty requests, which get no reply
                start = at
        if at > start:
            self._begun += data[start:at]
        self._line, self._missing, self._bulk_left_bytes = data[at:], missing, max(at - size, 0)

    def _find_line_end(self, data: bytes, at: int) -> int:
        """Where the first line of a request ends; -1 if it is incomplete."""
        if data[at] == 0x2A:
            if (end := data.find(b"\r\n", at)) < 0:
                _check_header_size(len(data) - at, "mbulk count string")
            return end
        end = data.find(b"\n", at, at + LINE_BYTES_MAX + 1)
        if end < 0 and len(data) - at > LINE_BYTES_MAX:
            raise _MalformedError("Protocol error: too big inline request")
        return end

    def _complete(self, rest: bytes) -> Request:
        if self._begun:
            self._begun += rest
            rest, self._begun = bytes(self._begun), bytearray()
        header = _NAME_HEADER.match(rest)
        assert header is not None
        start = header.end()
        return rest[start : start + min(int(header[1]), _NAME_BYTES_MAX)].upper(), rest


def _check_header_size(size_bytes: int, what: str) -> None:
    if size_bytes >= LINE_BYTES_MAX + 2:
        raise _MalformedError(f"Protocol error: too big {what}")


def _parse_count(header: bytes) -> int:
    _check_header_size(len(header) + 1, "mbulk count string")
    if not (_NUMBER.fullmatch(header, 1) and -(2**63) <= int(header[1:]) <= _ARGUMENTS_MAX):
        raise _MalformedError("Protocol error: invalid multibulk length")
    return max(int(header[1:]), 0)


def _parse_length(header: bytes) -> int:
    _check_header_size(len(header) + 1, "bulk count string")
    if header[:1] != b"$":
        got = (header[:1] or b" ").decode("utf-8", "backslashreplace")
        raise _MalformedError(f"Protocol error: expected '$', got '{got}'")
    if not (_NUMBER.fullmatch(header, 1) and 0 <= int(header[1:]) <= BULK_BYTES_MAX):
        raise _MalformedError("Protocol error: invalid bulk length")
    return int(header[1:])


def _inline_request(line: bytes) -> list[Request]:
    """Parse an inline command. Return a list with its request, or [] for a blank line."""
    if (arguments := inline_arguments(line)) is None:
        raise _MalformedError(UNBALANCED_QUOTES)
    return [(arguments[0][:_NAME_BYTES_MAX].upper(), pack(*arguments))] if arguments else []
