"""The plain-text protocol, for people with ``nc``.

    SET city {"name": "Berlin"}     {"status": "OK", "key": "city", "version": 1766000000000000}
    GET city                        {"status": "OK", "key": "city", "value": {"name": "Berlin"}, ...}

A *request* is arguments separated by blanks. Double quotes and the brackets of a JSON document may
contain blanks. SET and CAS take the rest of the line verbatim as their value.

A *reply* has ``"status"``: OK, NOT_FOUND, or ERROR with ``"code"`` and ``"message"``. A stored
value that is JSON stands in it as JSON, any other as text; bytes that are not UTF-8 as ``{"base64":
...}``.

No I/O. This module splits request lines and encodes reply lines, for
``kvstore/commands/request_parser.py`` and ``kvstore/server/connection.py``.
"""

from __future__ import annotations

import base64
import json
import math
import re
from collections.abc import Callable, Mapping
from typing import Final

from kvstore.commands import registry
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
from kvstore.protocol.json_values import read_json
from kvstore.protocol.parser import LINE_BYTES_MAX, Item, refuse_browser, skip_blanks, unescape
from kvstore.protocol.replies import (
    Argv,
    Double,
    Later,
    NullArray,
    Parts,
    Pieces,
    RepeatedReply,
    Reply,
    reply_size_bytes,
)
from kvstore.protocol.request_checks import SESSION_WORDS

Fields = Mapping[str, object]

# ---- Requests ------------------------------------------------------------------------------------

# The commands whose last argument is the rest of the line, with the number of arguments before it.
# They may be nested in SESSION DO.
_WORDS_BEFORE_REST: Final = {
    name.encode(): row.line_rest for name, row in registry.COMMANDS.items() if row.line_rest
}
_TAKES_REST = re.compile(
    rb"\s{0,8}(?:SESSION\s{1,8}DO\s{1,8}(?:\d{1,19}\s{1,8}){3})?"
    rb"(?:" + b"|".join(_WORDS_BEFORE_REST) + rb")\s",
    re.IGNORECASE,
)
_QUOTED: Final = rb'"((?:\\.|[^"\\])*+)"(?=\s|\Z)'
_WORD = re.compile(_QUOTED + rb'|[^\s"]\S*+', re.DOTALL)
# Like ``_ARG``, but also with single quotes, as in redis-cli or a shell.
TYPED_WORD: Final = re.compile(
    _QUOTED + rb"""|'((?:\\'|[^'])*+)'(?=\s|\Z)|[^\s"']\S*+""", re.DOTALL
)
# The prompt prints text as JSON, so it reads JSON's escapes too: a surrogate pair, a character, a form feed.
_JSON_ESCAPE: Final = re.compile(
    rb"(\\u(?i:d[89ab][0-9a-f]{2})\\u(?i:d[c-f][0-9a-f]{2})|\\u[0-9a-fA-F]{4}|\\f)|\\.", re.DOTALL
)
# The characters that a JSON document can begin with. A glob like [a-c]* or a key like {tag}x does
# not begin like this, or does not end as one.
_DOCUMENT_START = re.compile(rb'\{\s*+["}]|\[\s*+["\[{\]0-9tfn-]')
# A string is taken whole, and one that does not end to the end of the line. So no byte is looked at
# twice.
_STRING_OR_BRACKET = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|[\[\]{}]', re.DOTALL)


class LineScanner:
    """Incremental scanner of plain-text requests, the counterpart of ``RequestScanner``."""

    bytes_needed = 0  # always a newline
    is_amid_request = False  # a line is taken whole

    def __init__(self, request_bytes_max: int, advice: str = "") -> None:
        self.set_limit(request_bytes_max, advice)
        self._request_start = 0  # in the buffer of the last ``scan``

    def set_limit(self, request_bytes_max: int, advice: str) -> None:
        """Change the size limit. ``advice`` ends its error."""
        self._advice = advice and f": {advice}"
        self._request_bytes_max = request_bytes_max
        self._limit = min(LINE_BYTES_MAX, request_bytes_max)
        self.line_bytes_max = self._limit

    def rewind(self) -> int:
        """The offset of the line at which ``scan`` raised, in that call's buffer."""
        return self._request_start

    def scan(self, buffer: bytes, items: list[Item]) -> int:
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
            # If the value itself ends in "\r", that can't be told from the line's end.
            line = buffer[at:end].removesuffix(b"\r")
            at = end + 1
            try:
                argv = split_line(line)
            except BadRequestError as error:
                items.append(error)
            else:
                if argv:
                    items.append(argv)
        return at


def split_line(line: bytes, *, is_typed: bool = False) -> list[bytes]:
    """Split a request line into arguments; none for a blank line.

    The value of SET and CAS begins at the second byte after the preceding argument. Raises
    BadRequestError for unclosed quotes, and HangUpError. ``is_typed``: the line comes from the
    prompt.
    """
    refuse_browser(line)
    argv: list[bytes] = []
    words_before_rest = None
    may_hold_documents = True
    at = 0
    while len(argv) != words_before_rest:
        at = skip_blanks(line, at)
        if at == len(line):
            return argv
        word = (TYPED_WORD if is_typed else _WORD).match(line, at)
        if word is None:
            raise BadRequestError(
                "unbalanced quotes: a quoted argument must end with its closing quote"
            )
        end = word.end()
        if may_hold_documents and _DOCUMENT_START.match(line, at):
            document_end = _document_end(line, at)
            # After a token that only began like a document, stop looking for documents: the time
            # would not be linear.
            may_hold_documents = document_end is not None
            end = document_end or end
        argv.append(_meant(word, is_typed) if word.lastindex else line[at:end])
        at = end
        if len(argv) == 1:
            words_before_rest = _WORDS_BEFORE_REST.get(argv[0].upper())
        elif len(argv) == SESSION_WORDS + 1 and argv[0].upper() == b"SESSION":
            words = _WORDS_BEFORE_REST.get(argv[-1].upper())
            words_before_rest = words and SESSION_WORDS + words
    if at < len(line):
        argv.append(line[at + 1 :])
    return argv


def _meant(word: re.Match[bytes], is_typed: bool) -> bytes:
    """The text of a quoted argument. In single quotes only the quote can be escaped, as in Redis."""
    if word.lastindex == 2:
        return word[2].replace(rb"\'", b"'")
    return unescape(_JSON_ESCAPE.sub(_as_hex_escapes, word[1]) if is_typed else word[1])


def _as_hex_escapes(escape: re.Match[bytes]) -> bytes:
    """Rewrite a JSON-only escape as hex escapes of its bytes. Other escapes are kept."""
    if not escape[1]:
        return escape[0]
    char = json.loads(b'"%s"' % escape[1])
    errors = "surrogateescape" if "\udc80" <= char <= "\udcff" else "surrogatepass"
    return b"".join(b"\\x%02x" % byte for byte in char.encode("utf-8", errors))


def _document_end(line: bytes, at: int) -> int | None:
    """The end of the JSON document that opens at ``at``; None if an argument can't end there."""
    depth = 0
    for token in _STRING_OR_BRACKET.finditer(line, at):
        depth += {b"{": 1, b"[": 1, b"}": -1, b"]": -1}.get(token[0], 0)
        if not depth:
            end = token.end()
            return end if skip_blanks(line, end) > end or end == len(line) else None
    return None


# ---- Values --------------------------------------------------------------------------------------

# How much of one reply is parsed as JSON. Python's json holds the GIL for about 0.1 s a MiB: for a
# value of 64 MiB, longer than a leader may be silent.
JSON_BYTES_MAX: Final = 1024 * 1024


class JSONText(str):
    """Text that is already encoded as JSON."""

    __slots__ = ()


def line_value(reply: Reply) -> JSONText:
    """Encode a reply, or an element of one, as JSON.

    A stored value that is JSON stands there as it was stored; only line breaks between its parts
    become blanks. All others are text, and so is JSON in a reply of more than JSON_BYTES_MAX. A
    value that is not UTF-8 becomes ``{"base64": "..."}``. A document of just that form is shown as
    text, so the two can't be confused.
    """
    return JSONText(_line_value(reply, reads_json=reply_size_bytes(reply) <= JSON_BYTES_MAX))


def _line_value(reply: Reply, *, reads_json: bool) -> str:
    match reply:
        case bytes():
            return _line_bytes(reply, reads_json=reads_json)
        case Pieces():
            return _line_bytes(b"".join(reply), reads_json=reads_json)
        case Parts():
            texts = [_line_value(part, reads_json=reads_json) for part in reply.lists]
            inner = ", ".join([text[1:-1] for text in texts if len(text) > 2])
            return f"{texts[0][0]}{inner}{texts[0][-1]}"
        case KVError():
            return _JSON.encode({"code": reply.code, "message": str(reply)})
        case dict():
            items = (
                f"{_JSON.encode(str(line_key(key)))}: {_line_value(item, reads_json=reads_json)}"
                for key, item in reply.items()
            )
            return f"{{{', '.join(items)}}}"
        case list() | tuple():
            return f"[{', '.join(_line_value(item, reads_json=reads_json) for item in reply)}]"
        case NullArray():
            return "null"
        case Double() if math.isinf(reply):
            return _JSON.encode(reply.digits().decode())  # JSON has no such number
        case _:
            return _JSON.encode(reply)


def _line_bytes(value: bytes, *, reads_json: bool) -> str:
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return _JSON.encode(_base64(value))
    if reads_json and _stands_as_json(text):
        # Within a string of JSON a line break is escaped, so these stand between its parts.
        return text.replace("\r", " ").replace("\n", " ")
    return _JSON.encode(text)


def _stands_as_json(text: str) -> bool:
    try:
        found = read_json(text)
    except ValueError:
        return False
    return not (isinstance(found, dict) and found.keys() == {"base64"})


def line_key(key: bytes) -> object:
    """A key for a reply line: text, even if it looks like JSON; a base64 object if not UTF-8."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        return _base64(key)


def _base64(data: bytes) -> object:
    return {"base64": base64.b64encode(data).decode()}


def encode_line(fields: Fields) -> bytes:
    """One JSON object in one line."""
    members = [f"{_to_json(name)}: {_to_json(value)}" for name, value in fields.items()]
    # A lone surrogate is written as JSON escapes it: \ud800.
    return f"{{{', '.join(members)}}}\n".encode("utf-8", "backslashreplace")


def _to_json(value: object) -> str:
    if isinstance(value, JSONText):
        return value
    # Half of all fields are integers, for which the encoder takes ten times as long.
    return str(value) if type(value) is int else _JSON.encode(value)


# Made once: json.dumps with options makes an encoder for each call.
_JSON = json.JSONEncoder(ensure_ascii=False, allow_nan=False)


# ---- Replies -------------------------------------------------------------------------------------


def encode_reply(argv: Argv, reply: Reply, revision: int = 0) -> bytes:
    """The line that answers ``argv``; ``revision`` is that of a write."""
    if isinstance(reply, Later):
        reply = reply.make()
    return encode_line(_fields(argv, reply, revision))


def _fields(argv: Argv, reply: Reply, revision: int) -> Fields:
    name = argv[0].upper().decode(errors="replace") if argv else ""
    if isinstance(reply, KVError):
        return _error_fields(name, reply)
    if name in _REPLIES:
        return _REPLIES[name](argv, reply, revision)
    return {"status": "OK", "value": line_value(reply)}


def _error_fields(name: str, error: KVError) -> Fields:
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


def _set(argv: Argv, reply: Reply, revision: int) -> Fields:
    return {"status": "OK", "key": line_key(argv[1]), "version": revision}


def _get(argv: Argv, reply: Reply, revision: int) -> Fields:
    key = line_key(argv[1])
    if reply is None:
        return {"status": "NOT_FOUND", "key": key}
    assert isinstance(reply, list)
    value, version = reply
    return {"status": "OK", "key": key, "value": line_value(value), "version": version}


def _delete(argv: Argv, reply: Reply, revision: int) -> Fields:
    return {"status": "OK" if reply else "NOT_FOUND", "deleted": reply}


def _exists(argv: Argv, reply: Reply, revision: int) -> Fields:
    return {"status": "OK", "exists": bool(reply), "count": reply}


def _keys(argv: Argv, reply: Reply, revision: int) -> Fields:
    assert isinstance(reply, list)
    return {"status": "OK", "keys": [line_key(key) for key in reply], "count": len(reply)}


def _cas(argv: Argv, reply: Reply, revision: int) -> Fields:
    return {"status": "OK", "key": line_key(argv[1]), "version": reply}


def _session(argv: Argv, reply: Reply, revision: int) -> Fields:
    if isinstance(reply, RepeatedReply):
        return _session(argv, reply.reply, reply.revision)
    match argv[1].upper():
        case b"OPEN":
            return {"status": "OK", "session": reply}
        case b"CLOSE":
            return {"status": "OK", "closed": reply}
        case _:
            return _fields(registry.acting(argv), reply, revision)


def _json(argv: Argv, reply: Reply, revision: int) -> Fields:
    assert isinstance(reply, bytes)
    fields: dict[str, object] = {"status": "OK"}
    fields.update(json.loads(reply))
    return fields


def _help(argv: Argv, reply: Reply, revision: int) -> Fields:
    syntax = 'Blanks end a word, but not within "double quotes" or a JSON document.'
    if not reply:
        syntax = "Plain text has no such command. HELP lists those it has; redis-cli has more."
    return {"status": "OK", "commands": line_value(reply), "syntax": syntax}


# By command. All others answer {"status": "OK", "value": ...}.
_REPLIES: Final[Mapping[str, Callable[[Argv, Reply, int], Fields]]] = {
    "SET": _set,
    "GET": _get,  # executed as GETS, because the reply includes the version
    "GETS": _get,
    "DEL": _delete,
    "DELETE": _delete,
    "EXISTS": _exists,
    "KEYS": _keys,
    "CAS": _cas,
    "SESSION": _session,
    "STATUS": _json,
    "CLUSTER": _json,
    "MEMBER": _json,
    "FAILOVER": _json,
    "HELP": _help,
}
