"""Inline requests: a line of arguments with Redis' quotes and escapes.

It imports nothing of ours, because the client package ships it for ``kvstore.proxy``.
"""

import re
from typing import Final

# Redis' PROTO_INLINE_MAX_SIZE. It limits the length of RESP headers, of inline requests, and of
# requests in the plain-text protocol.
LINE_BYTES_MAX: Final = 64 * 1024
UNBALANCED_QUOTES: Final = "Protocol error: unbalanced quotes in request"


class HangUpError(Exception):
    """Close the connection without an answer."""


# A web page can make a browser send HTTP requests to a port on the user's machine. Like Redis, the
# server hangs up on them ("cross protocol scripting").
_HTTP = re.compile(
    rb"(?:POST |HOST:|(?:GET|HEAD|PUT|PATCH|DELETE|OPTIONS|CONNECT|TRACE) \S+ HTTP/\d)",
    re.IGNORECASE,
)
# HTTP allows any word as a method, also the name of a command, as in ``DEL /page HTTP/1.1``.
_HTTP_REQUEST_LINE = re.compile(rb"[A-Za-z]\S*+ (?:/|\*|https?://)\S*+ HTTP/\d\.\d\r?")
# As Redis' sdssplitargs: a quote may open inside a word and must close at its end.
_INLINE_ARG = re.compile(
    rb"""([^\s"']*+)(?:"((?:\\.|[^"\\])*+)"|'((?:\\'|[^'])*+)')?(?=\s|\Z)""", re.DOTALL
)
_BLANKS = re.compile(rb"\s*+")
_ESCAPE = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPED = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def inline_arguments(line: bytes) -> list[bytes] | None:
    """The arguments of an inline request; None if its quotes are unbalanced. Raises HangUpError."""
    reject_http_request(line)
    argv: list[bytes] = []
    at = skip_blanks(line, 0)
    while at < len(line):
        match = _INLINE_ARG.match(line, at)
        if match is None:
            return None
        bare, double, single = match.groups(b"")
        argv.append(bare + unescape(double) + single.replace(b"\\'", b"'"))
        at = skip_blanks(line, match.end())
    return argv


def reject_http_request(line: bytes) -> None:
    """Raise HangUpError if the line looks like HTTP."""
    if _HTTP.match(line):
        raise HangUpError


def is_http_request_line(line: bytes) -> bool:
    """Return whether a connection that begins with this line speaks HTTP, with any method."""
    return _HTTP_REQUEST_LINE.fullmatch(line) is not None


def skip_blanks(line: bytes, at: int) -> int:
    """The offset of the first non-blank at or after ``at``."""
    blanks = _BLANKS.match(line, at)
    return blanks.end() if blanks else at


def unescape(text: bytes) -> bytes:
    r"""Resolve the escapes of a double-quoted string: ``\n``, ``\"``, ``\x00`` ..."""
    return _ESCAPE.sub(_unescape_one, text) if b"\\" in text else text


def _unescape_one(escape: re.Match[bytes]) -> bytes:
    code, char = escape.groups()
    return bytes.fromhex(code.decode()) if code else _ESCAPED.get(char, char)
