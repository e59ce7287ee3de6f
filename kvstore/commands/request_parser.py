"""Parses one client's requests, in RESP or the plain-text protocol.

The first byte of a connection picks the protocol: ``*`` is RESP, anything else is plain text. There
are exceptions, all ending in CR LF: ``PING`` and ``AUTH ...``, with which health checks and
redis-benchmark begin and expect Redis' replies, and a line with an unclosed quote, which is an
error anyway.

Rule 1: nothing is allocated because a header claims it. Memory follows the bytes that came.
Rule 2: the time is linear in the bytes, whatever the sender does.
Rule 3: a malformed request becomes a KVError at its position among the requests. After an error
that makes it impossible to find the next request, ``broken`` is set: answer what there is, then
close.
Rule 4: an unauthenticated client has a small size limit, which ends with its login. The parser
can't know whether a login succeeds. So it pauses at a request beyond that limit until the requests
before it are answered.

No I/O. Used by ``kvstore/connections/connection.py``. Read on in ``kvstore/commands/registry.py``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

from kvstore.commands import registry
from kvstore.commands.text_protocol import LineScanner, split_line
from kvstore.errors import BadRequestError, KVError
from kvstore.protocol.inline import LINE_BYTES_MAX, HangUpError
from kvstore.protocol.limits import UNAUTHENTICATED_BYTES_MAX
from kvstore.protocol.parser import ParsedRequest, Parser
from kvstore.protocol.replies import without_traceback
from kvstore.protocol.resp import RequestScanner, scan_complete_requests

ClientProtocol = Literal["resp", "lines"]


class RequestParser(Parser):
    """Incremental parser of one client's requests, which detects the protocol."""

    def __init__(self, request_bytes_max: int) -> None:
        super().__init__()
        self.wire_protocol: ClientProtocol | None = None  # None: too little has come to tell
        self.is_paused = False  # rule 4: answer the items, then call ``take`` again
        self._is_authenticated = True
        self._authenticated_bytes_max = request_bytes_max
        self._request_bytes_max, self._advice = request_bytes_max, ""
        self._scanner: RequestScanner | LineScanner | None = None  # for that protocol

    def set_authenticated(self, is_authenticated: bool) -> None:
        """Choose the size limit for all requests that are not complete yet."""
        if is_authenticated == self._is_authenticated:
            return
        self._is_authenticated = is_authenticated
        if is_authenticated:
            self._request_bytes_max, self._advice = self._authenticated_bytes_max, ""
        else:
            self._request_bytes_max = min(UNAUTHENTICATED_BYTES_MAX, self._authenticated_bytes_max)
            self._advice = "log in first"
        if self._scanner is not None:
            self._scanner.set_limit(self._request_bytes_max, self._advice)

    @property
    def has_partial(self) -> bool:
        """Whether a request has begun and not ended."""
        return bool(self._buffer) or (
            self._scanner is not None and self._scanner.has_partial_request
        )

    def has_partial_within(self, bytes_max: int, argc_max: int) -> bool:
        """Whether a RESP request has begun that is within these limits, as far as its headers tell."""
        scanner = self._scanner
        return type(scanner) is RequestScanner and scanner.has_partial_within(bytes_max, argc_max)

    def parse_resp_fast_path(self, data: bytes) -> Sequence[list[bytes]]:
        """Fast path: the requests in ``data``, if all are complete, short and in RESP.

        Otherwise returns none and consumes nothing: use ``feed``. Most clients send such data,
        which is parsed here in a fraction of the time.
        """
        scanner = self._scanner
        if type(scanner) is not RequestScanner or self._buffer or scanner.has_partial_request:
            return []
        return scan_complete_requests(data) if len(data) <= self._request_bytes_max else []

    def take(self) -> list[ParsedRequest]:
        """All requests that are complete. A fatal fault is the last item, and sets ``broken``."""
        items: list[ParsedRequest] = []
        self.is_paused = False
        buffer = self._join_buffer()
        if not buffer:
            return items
        scanner = self._scanner or self._detect_protocol(buffer)
        if scanner is None:
            return items
        try:
            used = scanner.scan(buffer, items)
        except KVError as error:
            if items and not self._is_authenticated:
                self._buffer, self._bytes_needed = buffer[scanner.rewind() :], 0
                self.is_paused = True
            else:
                items.append(without_traceback(error))
                self._mark_broken()
        except HangUpError:
            self._mark_broken()
        else:
            self._buffer = buffer[used:]
            self._bytes_needed = scanner.bytes_needed
            self._line_bytes_max = scanner.line_bytes_max
        return items

    def _detect_protocol(self, buffer: bytes) -> RequestScanner | LineScanner | None:
        line, newline, _ = buffer.partition(b"\n")
        line_bytes_max = min(LINE_BYTES_MAX, self._request_bytes_max)
        is_short = len(line) <= line_bytes_max
        if buffer[:1] == b"*" or (newline and is_short and _is_inline_resp(line)):
            self.wire_protocol = "resp"
        elif newline or not is_short:
            self.wire_protocol = "lines"
        else:
            self._bytes_needed, self._line_bytes_max = 0, line_bytes_max
            return None
        scanner_type = RequestScanner if self.wire_protocol == "resp" else LineScanner
        self._scanner = scanner_type(self._request_bytes_max, self._advice)
        return self._scanner

    def take_at_eof(self) -> list[ParsedRequest]:
        """The last request, when the client has closed its side: the last line may lack its newline.

        ``printf 'GET x' | nc`` sends such a line. So does an application that is killed in the
        middle of one. ``SET balance 1000`` may have been meant as ``SET balance 1000000``, and
        nothing tells the two cases apart. So such a line may only read.
        """
        if self.broken or self.wire_protocol == "resp" or not self._buffer:
            return []
        self.feed(b"\n")
        return [
            item if _is_read_only(item) else BadRequestError(_TRUNCATED_LINE_ERROR)
            for item in self.take()
        ]


def _is_inline_resp(line: bytes) -> bool:
    """Whether the first line selects RESP although it does not begin with ``*``."""
    if line[-1:] != b"\r":
        return False
    try:
        split_line(line)
    except BadRequestError:
        return True
    except HangUpError:
        return False
    return line == b"PING\r" or line.startswith(b"AUTH ")


_TRUNCATED_LINE_ERROR: Final = (
    "not done: the last line has no newline, so it may be cut. End it with one"
)


def _is_read_only(item: ParsedRequest) -> bool:
    spec = (
        None if isinstance(item, KVError) else registry.COMMANDS.get(registry.command_name(item[0]))
    )
    return spec is not None and bool(spec.flags & {"read", "no_effect"})
