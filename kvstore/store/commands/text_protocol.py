"""The plain-text protocol, for people with ``nc``.

    SET city {"name": "Berlin"}     {"status": "OK", "key": "city", "version": 1766000000000000}
    GET city                        {"status": "OK", "key": "city", "value": {"name": "Berlin"}, ...}

A *request* is one line of arguments, separated by blanks. An argument may contain blanks if it is
in double quotes, or is a JSON object or array. SET and CAS take the rest of the line verbatim as
their value. A line that Redis would read otherwise, with options after the value or with single
quotes, is refused.

A *reply* is one line with a JSON object. Its ``"status"`` is OK, NOT_FOUND or ERROR, and an error
also has ``"code"`` and ``"message"``. A stored value that is valid JSON is embedded in the reply as
JSON. Any other value appears as a string, or as ``{"base64": ...}`` if it is not UTF-8.

This module does no I/O. It splits request lines and encodes reply lines, for
``kvstore/store/commands/request_parser.py`` and ``kvstore/node/connections/connection.py``.
"""

import base64
import json
import math
import re
from collections.abc import Callable, Mapping
from json.encoder import encode_basestring
from typing import Final

from kvstore.errors import (
    AccessError,
    BadRequestError,
    KVError,
    MismatchError,
    MovedAwayError,
    NotPrimaryError,
    TooLargeError,
    WitnessError,
)
from kvstore.protocol.inline import LINE_BYTES_MAX, reject_http_request, skip_blanks, unescape
from kvstore.protocol.json_values import check_json
from kvstore.protocol.keyless_command_checks import SESSION_PREFIX_ARGS
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import (
    Argv,
    ChunkedBytes,
    ChunkedList,
    DeduplicatedReply,
    Double,
    LazyReply,
    NullArray,
    Reply,
    reply_size_bytes,
    without_traceback,
)
from kvstore.store.commands import registry
from kvstore.store.commands.ambiguous_lines import (
    AmbiguousLineError,
    ends_with_expiry,
    may_end_with_options,
)

Fields = Mapping[str, object]

# ---- Requests ------------------------------------------------------------------------------------

# Some commands, such as SET, take the rest of the line as their last argument. This maps their
# names to the number of arguments that come before it, counting the name.
_ARGC_BEFORE_REST: Final = {
    name.encode(): row.line_rest for name, row in registry.COMMANDS.items() if row.line_rest
}
# Matches the start of a command that takes the rest of the line as its value, such as SET or
# ``SESSION DO 1 2 3 SET``.
_TAKES_REST = re.compile(
    rb"\s{0,8}(?:SESSION\s{1,8}DO\s{1,8}(?:\d{1,19}\s{1,8}){3})?"
    rb"(?:" + b"|".join(_ARGC_BEFORE_REST) + rb")\s",
    re.IGNORECASE,
)
_QUOTED: Final = rb'"((?:\\.|[^"\\])*+)"(?=\s|\Z)'
_ARG = re.compile(_QUOTED + rb'|[^\s"]\S*+', re.DOTALL)
# An argument typed at the interactive prompt. Unlike ``_ARG``, it may also be in single quotes, as
# in redis-cli or a shell.
PROMPT_ARG: Final = re.compile(
    _QUOTED + rb"""|'((?:\\'|[^'])*+)'(?=\s|\Z)|[^\s"']\S*+""", re.DOTALL
)
# The interactive prompt prints text as JSON, so it also accepts the escapes that only JSON has.
# Group 1 matches them: a surrogate pair, a single \uXXXX, or \f.
_JSON_ESCAPE: Final = re.compile(
    rb"(\\u(?i:d[89ab][0-9a-f]{2})\\u(?i:d[c-f][0-9a-f]{2})|\\u[0-9a-fA-F]{4}|\\f)|\\.", re.DOTALL
)
# Matches the start of a JSON object or array. It does not match a glob like [a-c]* or a key like
# {tag}x. A glob like [0-9]* does match, and is ruled out by ``_document_end``.
_DOCUMENT_START = re.compile(rb'\{\s*+["}]|\[\s*+["\[{\]0-9tfn-]')
# Matches a bracket or a whole JSON string. An unclosed string matches up to the end of the line, so
# that no byte is scanned twice.
_STRING_OR_BRACKET = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|[\[\]{}]', re.DOTALL)
_SINGLE_QUOTE: Final = ord("'")
_WORD: Final = re.compile(rb"\S*+")

_AMBIGUOUS_SET: Final = (
    "not done: this line is ambiguous, because its end may be options of SET or part of the value. "
    'For options, use redis-cli, or a line like MSETEX 1 key "value" NX EX 60. To store all of it '
    'as text, write MSET key "the whole value"'
)
AMBIGUOUS_CAS: Final = (
    "not done: this line is ambiguous, because its value ends like an expiry of SET, which CAS lacks. "
    "For an expiry, send EXPIRE afterwards. To store all of it as a string, put it in double quotes"
)
_AMBIGUOUS_QUOTES: Final = (
    "not done: this line is ambiguous, because single quotes may enclose an argument or be part of "
    """it. Write "a b" for the former, and "'a b'" for the latter"""
)


class LineScanner:
    """Incremental scanner of plain-text requests, the counterpart of ``RequestScanner``."""

    # ``bytes_needed`` is always 0, because this scanner waits for a newline, not for a known number
    # of bytes.
    bytes_needed = 0
    # ``has_partial_request`` is always False, because an incomplete line stays in the caller's
    # buffer rather than in the scanner.
    has_partial_request = False

    def __init__(self, request_bytes_max: int, advice: str = "") -> None:
        self.set_limit(request_bytes_max, advice)
        self._request_start = 0  # where in the buffer the line being scanned begins

    def set_limit(self, request_bytes_max: int, advice: str) -> None:
        """Change the size limit of requests.

        ``advice``, such as "log in first", is added to the error for a request that is too large.
        """
        self._advice = advice and f": {advice}"
        self._request_bytes_max = request_bytes_max
        self._limit = min(LINE_BYTES_MAX, request_bytes_max)
        self.line_bytes_max = self._limit

    def rewind(self) -> int:
        """After ``scan`` has raised an error, return the buffer offset of the invalid line."""
        return self._request_start

    def scan(self, buffer: bytes, items: list[ParsedRequest]) -> int:
        at = 0
        while at < len(buffer):
            self._request_start = at
            end = buffer.find(b"\n", at)
            length = (end if end >= 0 else len(buffer)) - at
            limit = self._limit
            if length > limit and _TAKES_REST.match(buffer, at):
                limit = self._request_bytes_max
            if length > limit:
                raise TooLargeError(f"the request is larger than {limit} bytes{self._advice}")
            if end < 0:
                self.line_bytes_max = limit
                break
            # A final "\r" counts as part of the line ending, even if the client meant it as data.
            line = buffer[at:end].removesuffix(b"\r")
            at = end + 1
            try:
                argv = split_line(line)
            except BadRequestError as error:
                items.append(without_traceback(error))
            else:
                if argv:
                    items.append(argv)
        return at


def split_line(line: bytes, *, is_typed: bool = False) -> list[bytes]:
    """Split a request line into arguments. A blank line gives an empty list.

    SET and CAS take the whole rest of the line as their value, so ``SET a hello world`` has three
    arguments. With ``is_typed``, for the interactive prompt, single quotes and JSON escapes are
    accepted too.

    Raises BadRequestError for an unclosed quote, and HangUpError for an HTTP request. Without
    ``is_typed``, it also raises AmbiguousLineError.
    """
    reject_http_request(line)
    argv: list[bytes] = []
    argc_before_rest = None
    may_hold_documents = True
    at = 0
    while len(argv) != argc_before_rest:
        at = skip_blanks(line, at)
        if at == len(line):
            return argv
        token = (PROMPT_ARG if is_typed else _ARG).match(line, at)
        if token is None:
            raise BadRequestError(
                "unbalanced quotes: a quoted argument must end with its closing quote"
            )
        if not is_typed and line[at] == _SINGLE_QUOTE and PROMPT_ARG.match(line, at):
            raise AmbiguousLineError(_AMBIGUOUS_QUOTES)
        end = token.end()
        if may_hold_documents and _DOCUMENT_START.match(line, at):
            document_end = _document_end(line, at)
            # If this token looked like JSON but is not, stop looking for JSON in this line. Each
            # failed search may scan to the end of the line, so many of them would take quadratic
            # time.
            may_hold_documents = document_end is not None
            end = document_end or end
        argv.append(_unquote(token, is_typed) if token.lastindex else line[at:end])
        at = end
        if len(argv) == 1:
            argc_before_rest = _ARGC_BEFORE_REST.get(argv[0].upper())
        elif len(argv) == SESSION_PREFIX_ARGS + 1 and argv[0].upper() == b"SESSION":
            argc = _ARGC_BEFORE_REST.get(argv[-1].upper())
            argc_before_rest = argc and SESSION_PREFIX_ARGS + argc
    if at < len(line):
        argv.append(line[at + 1 :])
        if not is_typed:
            _refuse_options_in_value(registry.unwrap_session(argv))
    return argv


def _refuse_options_in_value(argv: Argv) -> None:
    """Raise AmbiguousLineError if the value of this SET or CAS may have been meant as options."""
    if argv[0].upper() == b"CAS":
        if ends_with_expiry(argv[-1]):
            raise AmbiguousLineError(AMBIGUOUS_CAS)
    elif has_option_like_end(argv[-1]):
        raise AmbiguousLineError(_AMBIGUOUS_SET)


def has_option_like_end(rest: bytes) -> bool:
    """Return whether the value of a SET line could also be a value and options."""
    return may_end_with_options(rest, _first_word_end)


def _first_word_end(text: bytes) -> int:
    """Return the offset just after the first word, quoted string or JSON document."""
    at = skip_blanks(text, 0)
    if _DOCUMENT_START.match(text, at) and (end := _document_end(text, at)):
        return end
    word = PROMPT_ARG.match(text, at) or _WORD.match(text, at)
    return word.end() if word else at


def _unquote(token: re.Match[bytes], is_typed: bool) -> bytes:
    """Return the unescaped text of a quoted argument.

    As in Redis, the only escape within single quotes is that of the single quote itself.
    """
    if token.lastindex == 2:
        return token[2].replace(rb"\'", b"'")
    return unescape(_JSON_ESCAPE.sub(_as_hex_escapes, token[1]) if is_typed else token[1])


def _as_hex_escapes(escape: re.Match[bytes]) -> bytes:
    """Rewrite a JSON-only escape as hex escapes of its bytes. Other escapes are kept."""
    if not escape[1]:
        return escape[0]
    char = json.loads(b'"%s"' % escape[1])
    errors = "surrogateescape" if "\udc80" <= char <= "\udcff" else "surrogatepass"
    return b"".join(b"\\x%02x" % byte for byte in char.encode("utf-8", errors))


def _document_end(line: bytes, at: int) -> int | None:
    """Return the offset just after the JSON object or array that opens at ``at``.

    Return None if the brackets never close, or if other text follows them without a space.
    """
    depth = 0
    for token in _STRING_OR_BRACKET.finditer(line, at):
        depth += {b"{": 1, b"[": 1, b"}": -1, b"]": -1}.get(token[0], 0)
        if not depth:
            end = token.end()
            return end if skip_blanks(line, end) > end or end == len(line) else None
    return None


# ---- Values --------------------------------------------------------------------------------------

# The values in a larger reply are not parsed as JSON, but sent as strings. Python's json holds the
# GIL for about 0.1 s per MiB, so a value of 64 MiB would delay heartbeats enough to cause an
# election.
JSON_BYTES_MAX: Final = 1024 * 1024


class JSONText(str):
    """Text that is already encoded as JSON."""

    __slots__ = ()


def value_to_json(reply: Reply) -> JSONText:
    """Encode a reply, or an element of a reply, as JSON.

    A stored value that is valid JSON is embedded as it is, with line breaks replaced by spaces. Any
    other text becomes a JSON string. In a reply larger than JSON_BYTES_MAX, all text becomes
    strings, because checking it for JSON would take too long.

    Binary data becomes ``{"base64": "..."}``. If a stored value itself looks like that, it is sent
    as a string, so that clients do not mistake it for binary data.
    """
    return JSONText(_value_to_json(reply, reads_json=reply_size_bytes(reply) <= JSON_BYTES_MAX))


def _value_to_json(reply: Reply, *, reads_json: bool) -> str:
    match reply:
        case bytes():
            return _bytes_to_json(reply, reads_json=reads_json)
        case ChunkedBytes():
            return _bytes_to_json(b"".join(reply), reads_json=reads_json)
        case ChunkedList():
            texts = [_value_to_json(part, reads_json=reads_json) for part in reply.lists]
            inner = ", ".join([text[1:-1] for text in texts if len(text) > 2])
            return f"{texts[0][0]}{inner}{texts[0][-1]}"
        case KVError():
            return _JSON.encode({"code": reply.code, "message": str(reply)})
        case dict():
            items = (
                f"{_JSON.encode(str(key_to_json(key)))}: {_value_to_json(item, reads_json=reads_json)}"
                for key, item in reply.items()
            )
            return f"{{{', '.join(items)}}}"
        case list() | tuple():
            return f"[{', '.join(_value_to_json(item, reads_json=reads_json) for item in reply)}]"
        case NullArray():
            return "null"
        case Double() if math.isinf(reply):
            # Send infinity as the string "inf" or "-inf", because JSON has no number for it.
            return _JSON.encode(reply.digits().decode())
        case _:
            return _JSON.encode(reply)


def _bytes_to_json(value: bytes, *, reads_json: bool) -> str:
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return _JSON.encode(_base64(value))
    if reads_json and _is_embeddable_json(text):
        # The reply must be a single line. Replacing line breaks is safe, because in valid JSON they
        # occur only as whitespace, never inside a string.
        return text.replace("\r", " ").replace("\n", " ")
    return _JSON.encode(text)


def _is_embeddable_json(text: str) -> bool:
    try:
        found = check_json(text)
    except ValueError:
        return False
    return not (isinstance(found, dict) and found.keys() == {"base64"})


def key_to_json(key: bytes) -> object:
    """Return a key as a string, even if it looks like JSON, or as a base64 object if not UTF-8."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        return _base64(key)


def _base64(data: bytes) -> object:
    return {"base64": base64.b64encode(data).decode()}


def encode_line(fields: Fields) -> bytes:
    """Encode the fields as a JSON object on a single line."""
    members = [f"{encode_basestring(name)}: {_to_json(value)}" for name, value in fields.items()]
    # UTF-8 can't encode a lone surrogate. "backslashreplace" writes it as a JSON escape, like
    # \ud800.
    return f"{{{', '.join(members)}}}\n".encode("utf-8", "backslashreplace")


def _to_json(value: object) -> str:
    if isinstance(value, str):
        return value if isinstance(value, JSONText) else encode_basestring(value)
    # Integers are common in replies, and ``str`` formats them ten times as fast as the JSON
    # encoder.
    return str(value) if type(value) is int else _JSON.encode(value)


# One shared encoder, because ``json.dumps`` with options would create a new one for each call.
_JSON = json.JSONEncoder(ensure_ascii=False, allow_nan=False)


# ---- Replies -------------------------------------------------------------------------------------


def encode_reply(argv: Argv, reply: Reply, revision: int = 0) -> bytes:
    """Encode the reply line for the request ``argv``.

    If the request was a write, ``revision`` is the store's revision after it. SET reports that as
    the key's new version.
    """
    if isinstance(reply, LazyReply):
        reply = reply.make()
    return encode_line(_build_json_reply(argv, reply, revision))


def _build_json_reply(argv: Argv, reply: Reply, revision: int) -> Fields:
    name = argv[0].upper().decode(errors="replace") if argv else ""
    if isinstance(reply, KVError):
        return _json_reply_for_error(name, reply)
    if name in _REPLY_FORMATTERS:
        return _REPLY_FORMATTERS[name](argv, reply, revision)
    return {"status": "OK", "value": value_to_json(reply)}


def _json_reply_for_error(name: str, error: KVError) -> Fields:
    fields: dict[str, object] = {"status": "ERROR", "code": error.code, "message": str(error)}
    if isinstance(error, NotPrimaryError) and not isinstance(error, MovedAwayError):
        command = registry.COMMANDS.get(name)
        kind = "Reads" if command is not None and "read" in command.flags else "Writes"
        if not isinstance(error, WitnessError):
            fields["message"] = f"This node is not primary. {kind} not allowed."
        fields["primary"] = {"node_id": error.node_id, "host": error.host, "port": error.port}
    elif isinstance(error, MismatchError):
        fields["version"] = error.version
    elif isinstance(error, AccessError) and error.peer_port:
        fields["peer_port"] = error.peer_port
    return fields


def _json_reply_for_set(argv: Argv, reply: Reply, revision: int) -> Fields:
    return {"status": "OK", "key": key_to_json(argv[1]), "version": revision}


def _json_reply_for_get(argv: Argv, reply: Reply, revision: int) -> Fields:
    key = key_to_json(argv[1])
    if reply is None:
        return {"status": "NOT_FOUND", "key": key}
    assert isinstance(reply, list)
    value, version = reply
    return {"status": "OK", "key": key, "value": value_to_json(value), "version": version}


def _json_reply_for_del(argv: Argv, reply: Reply, revision: int) -> Fields:
    return {"status": "OK" if reply else "NOT_FOUND", "deleted": reply}


def _json_reply_for_exists(argv: Argv, reply: Reply, revision: int) -> Fields:
    return {"status": "OK", "exists": bool(reply), "count": reply}


def _json_reply_for_keys(argv: Argv, reply: Reply, revision: int) -> Fields:
    assert isinstance(reply, list)
    return {"status": "OK", "keys": [key_to_json(key) for key in reply], "count": len(reply)}


def _json_reply_for_cas(argv: Argv, reply: Reply, revision: int) -> Fields:
    return {"status": "OK", "key": key_to_json(argv[1]), "version": reply}


def _json_reply_for_session(argv: Argv, reply: Reply, revision: int) -> Fields:
    if isinstance(reply, DeduplicatedReply):
        return _json_reply_for_session(argv, reply.reply, reply.revision)
    match argv[1].upper():
        case b"OPEN":
            return {"status": "OK", "session": reply}
        case b"CLOSE":
            return {"status": "OK", "closed": reply}
        case _:
            return _build_json_reply(registry.unwrap_session(argv), reply, revision)


def _json_reply_from_document(argv: Argv, reply: Reply, revision: int) -> Fields:
    assert isinstance(reply, bytes)
    fields: dict[str, object] = {"status": "OK"}
    fields.update(json.loads(reply))
    return fields


def _json_reply_for_help(argv: Argv, reply: Reply, revision: int) -> Fields:
    syntax = 'Blanks end a word, but not within "double quotes" or a JSON document.'
    if not reply:
        syntax = "Plain text has no such command. HELP lists those it has; redis-cli has more."
    return {"status": "OK", "commands": value_to_json(reply), "syntax": syntax}


# The commands whose replies have special fields. All others answer {"status": "OK", "value": ...}.
_REPLY_FORMATTERS: Final[Mapping[str, Callable[[Argv, Reply, int], Fields]]] = {
    "SET": _json_reply_for_set,
    # In the plain-text protocol, GET returns the key's version along with its value. It is
    # therefore executed as GETS, the command that returns both.
    "GET": _json_reply_for_get,
    "GETS": _json_reply_for_get,
    "DEL": _json_reply_for_del,
    "DELETE": _json_reply_for_del,
    "EXISTS": _json_reply_for_exists,
    "KEYS": _json_reply_for_keys,
    "CAS": _json_reply_for_cas,
    "SESSION": _json_reply_for_session,
    "STATUS": _json_reply_from_document,
    "CLUSTER": _json_reply_from_document,
    "TOP": _json_reply_from_document,
    "MEMBER": _json_reply_from_document,
    "FAILOVER": _json_reply_from_document,
    "HELP": _json_reply_for_help,
}
