"""Parses one client's requests, in RESP or the plain-text protocol.

The first byte of a connection selects the protocol: ``*`` means RESP, and anything else plain text.
But three kinds of first line also select RESP if they end in CR LF. Two are ``PING`` and ``AUTH
...``, because health checks and redis-benchmark begin with them and expect Redis' replies. The
third is a line with an unclosed quote, which is an error in both protocols.

Rule 1: memory is allocated only for bytes that have arrived, never for a length that a header
claims.

Rule 2: parsing takes time linear in the number of bytes, whatever the sender does.

Rule 3: a malformed request becomes a KVError at its position among the requests. If the error makes
it impossible to find the next request, ``broken`` is set. The caller then answers the requests
parsed so far, and closes the connection.

Rule 4: requests have a small size limit until the client has logged in. The parser can't know
whether a pipelined login will succeed. So it pauses at a request that exceeds the small limit,
until the requests before it are answered.

This module does no I/O. ``kvstore/node/connections/connection.py`` uses it. Read on in
``kvstore/store/commands/registry.py``.
"""

from collections.abc import Callable, Sequence
from typing import Final, Literal

from kvstore.errors import BadRequestError, KVError
from kvstore.protocol.inline import LINE_BYTES_MAX, HangUpError, is_http_request_line
from kvstore.protocol.limits import BULK_BYTES_MAX, UNAUTHENTICATED_BYTES_MAX
from kvstore.protocol.parser import ParsedRequest, Parser
from kvstore.protocol.replies import without_traceback
from kvstore.protocol.resp import RequestScanner, scan_complete_requests
from kvstore.store.commands import registry
from kvstore.store.commands.ambiguous_lines import AmbiguousLineError
from kvstore.store.commands.text_protocol import LineScanner, split_line

ClientProtocol = Literal["resp", "lines"]


class RequestParser(Parser):
    """Incremental parser of one client's requests, which detects the protocol."""

    def __init__(
        self, request_bytes_max: int, find_room_bytes: Callable[[], int] = lambda: BULK_BYTES_MAX
    ) -> None:
        """``find_room_bytes`` returns the size of the largest request that fits into memory now."""
        super().__init__()
        self._find_room_bytes = find_room_bytes
        self.wire_protocol: ClientProtocol | None = None  # None until enough bytes have arrived
        # Set when parsing has stopped at a request that is too large for an unauthenticated client.
        # An earlier request in the pipeline may be an AUTH that raises the limit. So the caller
        # must execute the earlier requests, and then call ``take`` again.
        self.is_paused = False
        self._is_authenticated = True
        self._authenticated_bytes_max = request_bytes_max
        self._request_bytes_max, self._advice = request_bytes_max, ""
        # The scanner for ``wire_protocol``; None until the protocol is known.
        self._scanner: RequestScanner | LineScanner | None = None

    def set_authenticated(self, is_authenticated: bool) -> None:
        """Switch to the size limit for authenticated or for unauthenticated clients.

        The new limit also applies to a request that has partly arrived.
        """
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
        """Whether only a part of a request has arrived so far."""
        return bool(self._buffer) or (
            self._scanner is not None and self._scanner.has_partial_request
        )

    @property
    def held_bytes(self) -> int:
        """The memory of the partial request, parsed or not. Any thread may read this."""
        scanner = self._scanner
        return self.unread_bytes + (scanner.held_bytes if type(scanner) is RequestScanner else 0)

    def has_partial_within(self, bytes_max: int, argc_max: int) -> bool:
        """Return whether a RESP request is partly received, and is not too large so far.

        The lengths that the request has announced must not exceed ``bytes_max`` bytes or
        ``argc_max`` arguments.
        """
        scanner = self._scanner
        return type(scanner) is RequestScanner and scanner.has_partial_within(bytes_max, argc_max)

    def parse_resp_fast_path(self, data: bytes) -> Sequence[list[bytes]]:
        """Return the requests in ``data``, if all of them are complete, short and in RESP.

        Otherwise return an empty list and consume nothing; the caller must then use ``feed``. Most
        clients send data that qualifies, and this method parses it several times as fast.
        """
        scanner = self._scanner
        if type(scanner) is not RequestScanner or self._buffer or scanner.has_partial_request:
            return []
        return scan_complete_requests(data) if len(data) <= self._request_bytes_max else []

    def take(self) -> list[ParsedRequest]:
        """Return all complete requests that have arrived.

        If an error makes further parsing impossible, it is the last item, and ``broken`` is set.
        """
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
        if newline and is_short and is_http_request_line(line):
            self.wire_protocol = "lines"
            self._mark_broken()
            return None
        if buffer[:1] == b"*" or (newline and is_short and _is_inline_resp(line)):
            self.wire_protocol = "resp"
        elif newline or not is_short:
            self.wire_protocol = "lines"
        else:
            self._bytes_needed, self._line_bytes_max = 0, line_bytes_max
            return None
        scanner_type = RequestScanner if self.wire_protocol == "resp" else LineScanner
        self._scanner = scanner_type(self._request_bytes_max, self._advice)
        if isinstance(self._scanner, RequestScanner):  # a line is never that long
            self._scanner.find_room_bytes = self._find_room_bytes
        return self._scanner

    def take_at_eof(self) -> list[ParsedRequest]:
        """Return the last line as a request, if the client closed its side without a newline.

        ``printf 'GET x' | nc`` sends such a line. But so does an application that is killed in the
        middle of a line: ``SET balance 1000`` may be a truncated ``SET balance 1000000``. The two
        cases look the same, so a command that could change anything is replaced by an error.
        """
        if self.broken or self.wire_protocol == "resp" or not self._buffer:
            return []
        self.feed(b"\n")
        return [
            item if _is_read_only(item) else BadRequestError(_TRUNCATED_LINE_ERROR)
            for item in self.take()
        ]


def _is_inline_resp(line: bytes) -> bool:
    """Whether a connection's first line selects RESP although it has no leading ``*``.

    Only PING, AUTH and a line that can't be split into words do, and only if they end in CR LF. Any
    other line selects this server's plain-text protocol.
    """
    if line[-1:] != b"\r":
        return False
    try:
        split_line(line)
    except AmbiguousLineError:
        pass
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
