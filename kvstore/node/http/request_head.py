"""Reads the request line and the headers of an HTTP request (RFC 9112).

``http.server`` reads headers with the parser for e-mail. That takes longer than a command, and
silently ignores all headers after a malformed one. A proxy and this node could then disagree on
where the next request begins.
"""

import re
from io import BufferedIOBase
from typing import Final, NamedTuple

HEADER_LINE_BYTES_MAX: Final = 64 * 1024
HEADERS_MAX: Final = 100

_REQUEST_LINE: Final = re.compile(r"(\S+) +(\S+) +(HTTP/1\.\d)\s*")
_HEADER: Final = re.compile(r"([!-9;-~]+):([^\r\n]*)\r?\n")


class RequestHead(NamedTuple):
    """All of a request but its body."""

    method: str
    path: str  # with the query
    version: str  # such as "HTTP/1.1"
    # The names are in lower case. The values of a repeated header are joined by commas.
    headers: dict[str, str]

    @property
    def allows_keep_alive(self) -> bool:
        """Whether the client wants to send another request, and it is clear where that begins."""
        options = self.headers.get("connection", "").lower()
        if "close" in options or "transfer-encoding" in self.headers:
            return False
        return self.version != "HTTP/1.0" or "keep-alive" in options


def read_request_head(request_line: str, file: BufferedIOBase) -> RequestHead:
    """Read the headers that follow ``request_line``. Raises ValueError, or OSError."""
    start = _REQUEST_LINE.fullmatch(request_line)
    if start is None:
        raise ValueError("the request line is not that of HTTP/1.0 or HTTP/1.1")
    headers: dict[str, str] = {}
    for _ in range(HEADERS_MAX + 1):
        line = file.readline(HEADER_LINE_BYTES_MAX).decode("latin-1")
        if line in ("\r\n", "\n", ""):
            return RequestHead(start[1], start[2], start[3], headers)
        header = _HEADER.fullmatch(line)
        if header is None:
            raise ValueError("a header is malformed or too long")
        name, value = header[1].lower(), header[2].strip(" \t")
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    raise ValueError(f"the request has more than {HEADERS_MAX} headers")
