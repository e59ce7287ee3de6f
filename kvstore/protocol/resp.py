"""RESP parsing and encoding, for servers and clients.

Request parsing follows Redis 7.0's ``readQueryFromClient``, including inline requests and the error
texts. Replies are encoded in RESP2 or RESP3, as the client chose with HELLO. The reply parser reads
both.

This module does no I/O. Servers use it through ``kvstore/store/commands/request_parser.py``, and the
client library uses it directly.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

from kvstore.errors import (
    AccessError,
    AnswerForgottenError,
    BadRequestError,
    BusyError,
    ChangesGoneError,
    ForbiddenError,
    KVError,
    MismatchError,
    NoPrimaryError,
    NoSessionError,
    NoSpaceError,
    NotPrimaryError,
    OutcomeUnknownError,
    OutOfMemoryError,
    ProtocolError,
    SerialReusedError,
    StrangerError,
    TooLargeError,
    WrongPasswordError,
    request_memory_error,
)
from kvstore.protocol.arguments import parse_canonical_int
from kvstore.protocol.fast_path import ARG_BYTES_MAX, BULK_HEADER, parse_fast_path
from kvstore.protocol.inline import LINE_BYTES_MAX, UNBALANCED_QUOTES, inline_arguments
from kvstore.protocol.limits import (
    BULK_BYTES_MAX,
    PARSED_ARGUMENT_BYTES,
    SMALL_REQUEST_BYTES,
    compute_room_bytes,
)
from kvstore.protocol.parser import ParsedRequest, Parser
from kvstore.protocol.replies import (
    ARRAY_TYPES,
    BULK_ITEMS_MIN,
    OK,
    QUEUED,
    REPLIES_BYTES_MAX,
    ChunkedBytes,
    ChunkedList,
    DeduplicatedReply,
    Double,
    EncodedReply,
    LazyReply,
    MapReply,
    NullArray,
    Pairs,
    Reply,
    SetReply,
    SimpleString,
    Verbatim,
    concatenated,
    format_doubles,
    reply_size_bytes,
    result_size_bytes,
)

_INT32_MAX: Final = 2**31 - 1
_CRLF: Final = b"\r\n"


def _find_header_end(buffer: bytes, at: int, what: str) -> int:
    """The offset of the CRLF that ends the header at ``at``; -1 if it has not arrived."""
    end = buffer.find(_CRLF, at, at + LINE_BYTES_MAX + 2)
    if end < 0 and len(buffer) - at >= LINE_BYTES_MAX + 2:
        raise ProtocolError(f"Protocol error: too big {what}")
    return end


# ---- Requests ----------------------------------------------------------------------------------

# A request may have this many arguments, however low the limit on its size is set.
_ARGC_ALWAYS_ALLOWED: Final = 1024
# The array headers that the fast scanner (``_scan_short_requests``) knows; see also BULK_HEADER.
_ARGC = {b"*%d" % argc: argc for argc in range(1, _ARGC_ALWAYS_ALLOWED + 1)}
_BULK_HEADERS: Final = tuple(BULK_HEADER.values())  # by length
_SPLIT_BYTES_MAX: Final = 2 * LINE_BYTES_MAX


SPLIT_REQUEST_ADVICE: Final = "send it in parts, and a value with APPEND"


class RequestScanner:
    """Incremental scanner of RESP requests. Keeps a partial request between calls."""

    def __init__(self, request_bytes_max: int, advice: str = "") -> None:
        self.set_limit(request_bytes_max, advice)
        # Returns the size of the largest request for which the node has memory now.
        self.find_room_bytes: Callable[[], int] = lambda: BULK_BYTES_MAX
        self._room_bytes = SMALL_REQUEST_BYTES  # what the current request is known to have room for
        # The error for a request that has no room. The rest of that request is skipped.
        self._refusal: KVError | None = None
        self.bytes_needed = 0
        self._request_start = 0  # the current request's offset in the scanned buffer
        # The state of a partial request: its arguments so far, how many are missing, the length of
        # the next one (-1 until its header has arrived), and the request's size on the wire so far.
        self._argv: list[bytes] = []
        self._missing = 0
        self._bulk_bytes = -1
        self._request_bytes = 0

    def set_limit(self, request_bytes_max: int, advice: str) -> None:
        """Change the size limit, also for a partial request. ``advice`` is added to the error text."""
        self._advice = advice or SPLIT_REQUEST_ADVICE
        self.line_bytes_max = min(LINE_BYTES_MAX, request_bytes_max)
        self._request_bytes_max = request_bytes_max
        # Limit the number of arguments too. A two-byte argument takes 8 bytes on the wire but 43 in
        # memory, so a request could otherwise use many times its size.
        self._argc_max = _ARGC_ALWAYS_ALLOWED + request_bytes_max // 32

    def rewind(self) -> int:
        """Discard the request at which ``scan`` raised, and return its offset in the buffer.

        The failed request must have begun in the current buffer. That is certain only if the same
        call of ``scan`` had already parsed a complete request.
        """
        self._argv, self._missing, self._bulk_bytes = [], 0, -1
        return self._request_start

    @property
    def has_partial_request(self) -> bool:
        return self._missing > 0

    @property
    def held_bytes(self) -> int:
        """The memory of the arguments that a partial request has so far."""
        if not (count := len(self._argv)):
            return 0
        # ``_request_bytes`` includes the announced length of the argument that is arriving.
        return self._request_bytes - max(self._bulk_bytes, 0) + count * PARSED_ARGUMENT_BYTES

    def has_partial_within(self, bytes_max: int, argc_max: int) -> bool:
        """Return whether there is a partial request whose announced size is within these limits."""
        argc = len(self._argv) + self._missing
        return self._missing > 0 and self._request_bytes <= bytes_max and argc <= argc_max

    def scan(self, buffer: bytes, items: list[ParsedRequest]) -> int:
        """Append the complete requests in ``buffer`` to ``items``, and return the bytes consumed.

        Raises KVError for an error after which the next request can't be found. Raises HangUpError
        if the input looks like HTTP.
        """
        self.bytes_needed = 0
        at = 0
        # ``_scan_short_requests`` is fast. It needs the rest of the buffer split at CRLF, and
        # parses until it meets an unusual request. Try it at most once for each buffer. Splitting
        # again after every unusual request would take quadratic time.
        may_split = len(buffer) <= min(_SPLIT_BYTES_MAX, self._request_bytes_max)
        while at < len(buffer):
            start = at
            if self._missing:
                at = self._scan_arguments(buffer, at, items)
            elif buffer[at] != 0x2A:  # "*"
                self._request_start = at
                at = self._scan_inline(buffer, at, items)
            elif may_split:
                may_split = False
                parts = buffer[at:].split(_CRLF)
                taken = _scan_short_requests(parts, items)
                at += sum(map(len, parts[:taken])) + 2 * taken
                continue
            else:
                self._request_start = at
                at = self._begin_request(buffer, at)
            if at == start:
                break
        return at

    def _begin_request(self, buffer: bytes, at: int) -> int:
        end = _find_header_end(buffer, at, "mbulk count string")
        if end < 0:
            return at
        argc = parse_canonical_int(buffer[at + 1 : end])
        if argc is None or argc > _INT32_MAX:
            raise ProtocolError("Protocol error: invalid multibulk length")
        if argc > self._argc_max:
            raise TooLargeError(f"a request may have {self._argc_max} arguments at most")
        self._missing = max(argc, 0)  # *0 and *-1 are empty requests, and are skipped
        self._request_bytes, self._room_bytes = end + 2 - at, SMALL_REQUEST_BYTES
        return end + 2

    def _scan_arguments(self, buffer: bytes, at: int, items: list[ParsedRequest]) -> int:
        while self._missing:
            if self._bulk_bytes < 0:
                end = _find_header_end(buffer, at, "bulk count string")
                if end < 0:
                    return at
                self._bulk_bytes = self._parse_bulk_header(buffer[at:end])
                at = end + 2
            if self._refusal is not None:
                skipped_bytes = min(self._bulk_bytes, len(buffer) - at)
                at, self._bulk_bytes = at + skipped_bytes, self._bulk_bytes - skipped_bytes
            end = at + self._bulk_bytes
            if len(buffer) < end + 2:
                self.bytes_needed = self._bulk_bytes + 2
                return at
            # As in Redis, the two bytes after a bulk string are skipped unchecked.
            if self._refusal is None:
                self._argv.append(buffer[at:end])
            at = end + 2
            self._bulk_bytes = -1
            self._missing -= 1
        items.append(self._refusal or self._argv)
        self._argv, self._refusal = [], None
        return at

    def _parse_bulk_header(self, header: bytes) -> int:
        if header[:1] != b"$":
            got = (header[:1] or b" ").decode("utf-8", "backslashreplace")
            raise ProtocolError(f"Protocol error: expected '$', got '{got}'")
        length = parse_canonical_int(header[1:])
        if length is None or not 0 <= length <= BULK_BYTES_MAX:
            raise ProtocolError("Protocol error: invalid bulk length")
        self._request_bytes += len(header) + length + 4
        if self._request_bytes > self._request_bytes_max:
            text = f"the request is larger than {self._request_bytes_max} bytes: {self._advice}"
            raise TooLargeError(text)
        if self._request_bytes > self._room_bytes and self._refusal is None:
            argc = len(self._argv) + self._missing
            self._room_bytes = compute_room_bytes(self.find_room_bytes(), argc)
            if self._request_bytes > self._room_bytes:
                self._argv, self._refusal = [], request_memory_error("a request", self._room_bytes)
        return length

    def _scan_inline(self, buffer: bytes, at: int, items: list[ParsedRequest]) -> int:
        end = buffer.find(b"\n", at, at + self.line_bytes_max + 1)
        if end < 0:
            if len(buffer) - at > self.line_bytes_max:
                raise ProtocolError("Protocol error: too big inline request")
            return at
        if argv := split_inline(buffer[at:end]):
            items.append(argv)
        return end + 1


def scan_complete_requests(buffer: bytes) -> Sequence[list[bytes]]:
    """The requests in ``buffer`` if all are short and complete; else an empty list."""
    if buffer[-2:] != _CRLF:
        return []  # the last request is incomplete
    parts = buffer.split(_CRLF)
    if (commands := parse_fast_path(buffer, parts)) is not None:
        return commands
    requests: list[list[bytes]] = []
    return requests if _scan_short_requests(parts, requests) == len(parts) - 1 else []


def _scan_short_requests(parts: list[bytes], items: list[ParsedRequest] | list[list[bytes]]) -> int:
    """Append the leading complete, well-formed requests to ``items``; return the parts consumed.

    ``parts`` is the buffer split at CRLF, which is faster than searching for each line end. A
    request is accepted only if each argument's length matches its header. The scan stops at the
    first request that fails this test, for example because an argument contains a CRLF, or that is
    incomplete. That request is left to the general parser, which alone reports errors.
    """
    last = len(parts) - 1  # the last part is the text after the last CRLF
    begin = 0
    while True:
        argc = _ARGC.get(parts[begin])
        if argc is None:
            break
        end = begin + 1 + 2 * argc
        if end > last:
            break
        argv = parts[begin + 2 : end : 2]
        at = begin + 1
        for arg in argv:
            size = len(arg)
            if parts[at] != (_BULK_HEADERS[size] if size <= ARG_BYTES_MAX else b"$%d" % size):
                return begin
            at += 2
        items.append(argv)
        begin = end
    return begin


def split_inline(line: bytes) -> list[bytes]:
    """Split an inline request into arguments. Raises ProtocolError."""
    if (argv := inline_arguments(line)) is None:
        raise ProtocolError(UNBALANCED_QUOTES)
    return argv


def encode_request(argv: Sequence[bytes]) -> bytes:
    parts = [b"*%d\r\n" % len(argv)]
    parts += [b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in argv]
    return b"".join(parts)


# ---- Replies -----------------------------------------------------------------------------------

OK_LINE: Final = b"+OK\r\n"
_SHORT_BYTES_MAX: Final = 64 * 1024
# A long list is encoded in chunks of this many items. Items above _SHORT_ITEM_BYTES_MAX may get
# chunks of their own, so that they are not copied.
_CHUNK_ITEMS: Final = 1000
_SHORT_ITEM_BYTES_MAX: Final = 1024
_NULLS: Final = {2: b"$-1\r\n", 3: b"_\r\n"}


def encode_reply(reply: Reply, protocol: int = 2, slot: int = 0) -> bytes:
    """Encode a reply in RESP2 or RESP3. ``slot`` is the hash slot to report in a MOVED error."""
    # The most frequent types come first.
    if reply is OK:
        return OK_LINE
    if isinstance(reply, bytes):
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if reply is None:
        return _NULLS[protocol]
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    if isinstance(reply, SimpleString):
        return b"+%b\r\n" % _one_line(reply)
    if type(reply) is list:
        return b"".join((b"*%d\r\n" % len(reply), *_encode_items(reply, protocol, slot)))
    if isinstance(reply, LazyReply):
        return encode_reply(reply.make(), protocol)
    parts: list[bytes] = []
    _encode_into(parts, reply, protocol, slot)
    return b"".join(parts)


def encode_short_replies(results: Sequence[tuple[Reply, int]], protocol: int) -> bytes:
    """Encode the replies of these results, if all are short and none is an error.

    Otherwise return b"", and the caller must encode them one by one.
    """
    if results[0][0] is OK and results.count(results[0]) == len(results):  # a pipeline of SETs
        return OK_LINE * len(results)
    parts: list[bytes] = []
    left_bytes = _SHORT_BYTES_MAX
    is_measured = False
    for reply, _ in results:
        if reply is OK:
            parts.append(OK_LINE)
        elif type(reply) is int:
            parts.append(b":%d\r\n" % reply)
        elif type(reply) is bytes and len(reply) <= left_bytes:
            left_bytes -= len(reply)
            parts.append(b"$%d\r\n%b\r\n" % (len(reply), reply))
        elif type(reply) is SimpleString:
            parts.append(b"+QUEUED\r\n" if reply is QUEUED else b"+%b\r\n" % reply.encode())
        elif reply is None:
            parts.append(_NULLS[protocol])
        elif type(reply) is EncodedReply and len(reply.data) <= left_bytes:
            left_bytes -= len(reply.data)
            parts.append(reply.data)
        # The few replies in a short array, such as that of EXEC, are encoded like those outside it.
        elif (
            type(reply) is list
            and 0 < len(reply) < BULK_ITEMS_MIN
            and 0
            < len(data := encode_short_replies([(each, 0) for each in reply], protocol))
            <= left_bytes
        ):
            left_bytes -= len(data)
            parts.append(b"*%d\r\n%b" % (len(reply), data))
        elif isinstance(reply, (list, dict)):
            # This function returns b"" if the replies are long in total, and the costly encoding of
            # an array or map would then be wasted. So check the total size before encoding the
            # first array or map.
            if not is_measured and sum(map(result_size_bytes, results)) > _SHORT_BYTES_MAX:
                return b""
            is_measured = True
            parts.append(encode_reply(reply, protocol))
        else:
            return b""
    return b"".join(parts)


def encode_strings(values: Sequence[bytes | None], protocol: int) -> bytes:
    """Encode replies that are bulk strings or nulls. Returns b"" if they are large."""
    if len(values) == 1 and (value := values[0]) is not None:  # the common case
        return b"$%d\r\n%b\r\n" % (len(value), value) if len(value) <= _SHORT_BYTES_MAX else b""
    if sum(map(len, filter(None, values))) > _SHORT_BYTES_MAX:
        return b""
    null = _NULLS[protocol]
    return b"".join(
        [null if each is None else b"$%d\r\n%b\r\n" % (len(each), each) for each in values]
    )


def encode_push(items: Sequence[Reply], protocol: int) -> bytes:
    """Encode a push message. RESP2 has no push type, so there it is an array."""
    parts = [b">%d\r\n" % len(items) if protocol == 3 else b"*%d\r\n" % len(items)]
    parts += [encode_reply(item, protocol) for item in items]
    return b"".join(parts)


def encode_chunked(reply: Reply, protocol: int = 2) -> ChunkedBytes:
    """Encode a reply as a list of chunks, so that large values are not copied."""
    if isinstance(reply, bytes):
        return ChunkedBytes((b"$%d\r\n" % len(reply), reply, _CRLF))
    if isinstance(reply, LazyReply):
        return encode_chunked(reply.make(), protocol)
    if isinstance(reply, DeduplicatedReply):
        return encode_chunked(reply.reply, protocol)
    if isinstance(reply, EncodedReply):
        return ChunkedBytes((reply.data,))
    if isinstance(reply, ChunkedBytes):
        return ChunkedBytes((b"$%d\r\n" % reply_size_bytes(reply), *reply, _CRLF))
    if isinstance(reply, ChunkedList):
        return _encode_chunked_list(reply.lists, protocol)
    if type(reply) is list:
        return _encode_list(reply, protocol)
    if isinstance(reply, list) and len(reply) > _CHUNK_ITEMS:
        starts = range(0, len(reply), _CHUNK_ITEMS)
        parts = (type(reply)(reply[start : start + _CHUNK_ITEMS]) for start in starts)
        return _encode_chunked_list(parts, protocol)
    return ChunkedBytes((encode_reply(reply, protocol),))


def _encode_list(reply: list[Reply], protocol: int) -> ChunkedBytes:
    """Encode a list in chunks: short items are joined, and long ones are not copied."""
    chunks = ChunkedBytes((b"*%d\r\n" % len(reply),))
    for start in range(0, len(reply), _CHUNK_ITEMS):
        items = reply[start : start + _CHUNK_ITEMS]
        if reply_size_bytes(items) <= REPLIES_BYTES_MAX:
            chunks.append(b"".join(_encode_items(items, protocol, 0)))
            continue
        for is_short, group in groupby(items, _is_short_string):
            if is_short:
                chunks.append(b"".join(_encode_items([*group], protocol, 0)))
            else:
                chunks += concatenated(encode_chunked(item, protocol) for item in group)
    return chunks


def _is_short_string(reply: Reply) -> bool:
    return isinstance(reply, bytes) and len(reply) < _SHORT_ITEM_BYTES_MAX


def _encode_chunked_list(parts: Iterator[Reply], protocol: int) -> ChunkedBytes:
    """Encode several lists as a single one, with one header for their total length."""
    chunks, count, kind = ChunkedBytes((b"",)), 0, b""
    for part in parts:
        data = encode_reply(part, protocol)
        end = data.index(_CRLF)
        kind, count = data[:1], count + int(data[1:end])
        chunks.append(data[end + 2 :])
    chunks[0] = b"%b%d\r\n" % (kind, count)
    return chunks


def _encode_into(parts: list[bytes], reply: Reply, protocol: int, slot: int) -> None:
    match reply:
        case Verbatim():
            text = _utf8(reply)
            head = b"=%d\r\ntxt:" % (len(text) + 4) if protocol == 3 else b"$%d\r\n" % len(text)
            parts += (head, text, _CRLF)
        case KVError():
            parts.append(b"-%b\r\n" % _one_line(error_text(reply, slot)))
        case dict():
            parts.append(
                b"%%%d\r\n" % len(reply) if protocol == 3 else b"*%d\r\n" % (2 * len(reply))
            )
            flat: list[Reply] = [None] * (2 * len(reply))
            flat[::2], flat[1::2] = reply, reply.values()
            parts += _encode_items(flat, protocol, slot, 2)
        case ChunkedBytes() | ChunkedList():
            parts += encode_chunked(reply, protocol)
        case list() | tuple():
            parts += _encode_aggregate(reply, protocol, slot)
        case Double():
            digits = reply.digits()
            parts.append(b",%b\r\n" % digits if protocol == 3 else encode_reply(digits))
        case NullArray():
            parts.append(b"_\r\n" if protocol == 3 else b"*-1\r\n")
        case DeduplicatedReply():
            parts.append(encode_reply(reply.reply, protocol, slot))
        case EncodedReply():
            parts.append(reply.data)
        case _:
            raise TypeError(f"{type(reply).__name__} is not a reply")


def _encode_aggregate(reply: Sequence[Any], protocol: int, slot: int) -> list[bytes]:
    if protocol == 2 and isinstance(reply, Pairs):
        return [b"*%d\r\n" % (2 * len(reply)), *_encode_items(reply.flat(), protocol, slot, 2)]
    if protocol == 3 and isinstance(reply, MapReply):
        return [b"%%%d\r\n" % len(reply), *_encode_items(concatenated(reply), protocol, slot, 2)]
    kind = b"~" if protocol == 3 and isinstance(reply, SetReply) else b"*"
    return [b"%b%d\r\n" % (kind, len(reply)), *_encode_items(reply, protocol, slot)]


# ---- The elements of wide replies, in bulk -------------------------------------------------------

# To encode many elements quickly, each part is built for all of them at once, by one pass in C. For
# bulk strings there are three such *columns*: the headers, the values and the CRLFs. A column has
# one item for each element, or is a single ``bytes`` if all items are the same.
_Column = bytes | Sequence[bytes]

_BULK_HEADER_LINES: Final = tuple(header + _CRLF for header in BULK_HEADER.values())  # by length
_TABLE_ROWS_MAX: Final = 500  # limits memory: ``bytes.join`` needs 80 bytes per cell
_ARRAY_COLUMNS_MAX: Final = 16  # longer nested arrays are faster to encode one by one


def _encode_items(items: Sequence[Any], protocol: int, slot: int, period: int = 1) -> list[bytes]:
    """Encode the elements of an array, set or map, and return the result in several pieces.

    Pass ``period=2`` if two types alternate in ``items``, as the keys and values of a map do. In
    general, every ``period``-th element should have the same type.
    """
    if len(items) < BULK_ITEMS_MIN * period:
        return _encode_each(items, protocol, slot)
    pieces = []
    for start in range(0, len(items), _TABLE_ROWS_MAX * period):
        some = items[start : start + _TABLE_ROWS_MAX * period]
        columns = _interleaved_columns(some, period, protocol, slot)
        cells = [_CRLF] * (len(columns) * (count := len(some) // period))
        for at, column in enumerate(columns):
            if column is not _CRLF:
                cells[at :: len(columns)] = (
                    [column] * count if isinstance(column, bytes) else column
                )
        pieces.append(b"".join(cells))
    return pieces


def _encode_each(items: Sequence[Any], protocol: int, slot: int) -> list[bytes]:
    null = _NULLS[protocol]
    return [
        b"$%d\r\n%b\r\n" % (len(item), item)
        if type(item) is bytes
        else null
        if item is None
        else encode_reply(item, protocol, slot)
        for item in items
    ]


def _interleaved_columns(
    items: Sequence[Any], period: int, protocol: int, slot: int
) -> list[_Column]:
    """Like ``_columns``, for a flat list of records that have ``period`` fields each.

    For a map, ``period`` is 2, and ``items`` is [key, value, key, value, ...]. The result is the
    keys' columns, followed by the values' columns.
    """
    columns = []
    for at in range(period):
        columns += _columns(items[at::period], protocol, slot)
    return columns


def _columns(items: Sequence[Any], protocol: int, slot: int) -> list[_Column]:
    """Encode ``items`` column by column: for example, all their headers, then all their values.

    Joining the n-th entry of every column gives the RESP encoding of the n-th item.
    """
    if len(items) < BULK_ITEMS_MIN:  # too few to gain from columns
        return [_encode_each(items, protocol, slot)]
    if type(items[0]) is bytes:
        return _string_columns(items) or [_encode_each(items, protocol, slot)]
    types = {*map(type, items)}
    if types == {int}:
        return [_format_all(b":%d", items), _CRLF]
    if types == {Double}:
        # Most scores are small whole numbers, which one call can format together.
        is_whole = all(map(float.is_integer, items)) and max(map(abs, items)) < 1e17
        digits = _format_all(b"%.17g", items) if is_whole else format_doubles(items)
        return [b",", digits, _CRLF] if protocol == 3 else _string_columns(digits)
    widths = {*map(len, items)} if types <= ARRAY_TYPES else set()
    if len(widths) == 1 and (width := widths.pop()) <= _ARRAY_COLUMNS_MAX:
        flat = concatenated(items)
        return [b"*%d\r\n" % width, *_interleaved_columns(flat, width, protocol, slot)]
    return [_encode_each(items, protocol, slot)]


def _string_columns(items: Sequence[Any]) -> list[_Column]:
    """Encode two or more bulk strings as three columns: their headers, their values and CRLF.

    Returns [] if an element is long or is not ``bytes``.
    """
    try:
        headers = itemgetter(*map(len, items))(_BULK_HEADER_LINES)
        b"".join(items)  # the fastest way to check that all these short items are bytes
    except IndexError, TypeError:
        return []
    return [headers, items, _CRLF]


def _format_all(template: bytes, numbers: Sequence[float]) -> list[bytes]:
    return ((template + b" ") * len(numbers) % tuple(numbers)).split()


def error_text(error: KVError, slot: int = 0) -> str:
    """The RESP line of an error, starting with its code."""
    match error:
        case NotPrimaryError():
            return f"{error.resp_code} {slot} {error.address_for_slot(slot)}"
        case MismatchError():
            return f"{error.resp_code} {error.version} {error}"
        case _:
            return f"{error.resp_code} {error}".lstrip()


def _one_line(text: str) -> bytes:
    return _utf8(text.replace("\r", " ").replace("\n", " "))


def _utf8(text: str) -> bytes:
    return text.encode("utf-8", "backslashreplace")  # never fails, not even for lone surrogates


# The error code that replaces CLUSTERDOWN and MOVED for clients without cluster support.
LOADING: Final = "LOADING"

# The exception that the client library raises, by error code; BadRequestError for any other.
_ERRORS: Final[dict[str, type[KVError]]] = {
    error.resp_code: error
    for error in (
        BadRequestError,
        NoPrimaryError,
        NoSpaceError,
        OutOfMemoryError,
        BusyError,
        NoSessionError,
        SerialReusedError,
        OutcomeUnknownError,
        AnswerForgottenError,
        ChangesGoneError,
        AccessError,
        WrongPasswordError,
        ForbiddenError,
        StrangerError,
    )
} | {LOADING: NoPrimaryError}


def decode_error(line: str) -> KVError:
    """Convert a RESP error line to an exception. For MOVED, its ``node_id`` is empty."""
    code, _, text = line.partition(" ")
    number, _, rest = text.partition(" ")
    if code == NotPrimaryError.resp_code:
        host, _, port = rest.rpartition(":")
        if port.isdecimal():
            return NotPrimaryError("", host, int(port))
    elif code == MismatchError.resp_code:
        if number.isdecimal():
            return MismatchError(rest, int(number))
    elif code in _ERRORS:
        return _ERRORS[code](text)
    error = BadRequestError(line)
    error.resp_code = ""  # the message already begins with the code
    return error


@dataclass(slots=True)
class _Aggregate:
    """An array, set, map, push or attribute whose last elements have not come yet."""

    kind: int
    missing: int
    items: list[Reply] = field(default_factory=list)


_DEPTH_MAX: Final = 64
_UNSPLIT_BYTES_MAX: Final = 256
_SHORT_LENGTHS: Final = {header: length for length, header in BULK_HEADER.items()}
_AGGREGATES: Final = b"*~%>|"
_BLOBS: Final = b"$=!"


class ReplyParser(Parser):
    """Incremental parser of RESP2 and RESP3 replies.

    Error replies are returned like other replies, not raised. Push messages and attributes are
    dropped, because they answer no request.
    """

    def __init__(self) -> None:
        super().__init__()
        self._open: list[_Aggregate] = []  # the incomplete aggregates, outermost first
        self._blob = (0, -1)  # the type and length of the string being received, if any
        self._fault = ""

    def take(self) -> list[Reply]:
        """Return all complete replies, and remove them from the buffer.

        After invalid RESP, the replies before it are still returned. Once none are left, it raises
        ProtocolError.
        """
        replies: list[Reply] = []
        buffer = self._join_buffer()
        if buffer:
            try:
                used = self._take_replies(buffer, replies)
            except (ProtocolError, ValueError) as error:
                self._fault = str(error)
                self._mark_broken()
            else:
                self._buffer = buffer[used:]
        if self.broken and not replies:
            raise ProtocolError(self._fault)
        return replies

    def _take_replies(self, buffer: bytes, replies: list[Reply]) -> int:
        self._bytes_needed = 0
        at = 0
        # Split the buffer at most once, because splitting it repeatedly would take quadratic time.
        # A short buffer is parsed faster without splitting.
        may_split = len(buffer) > _UNSPLIT_BYTES_MAX
        while at < len(buffer):
            kind, length = self._blob
            if length >= 0:
                end = at + length
                if len(buffer) < end + 2:
                    self._bytes_needed = length + 2
                    break
                self._blob = (0, -1)
                self._add_value(_parse_blob(kind, buffer[at:end]), replies)
            elif may_split:
                may_split = False
                at += self._parse_short_replies(buffer[at:].split(_CRLF), replies)
                continue
            else:
                end = _find_header_end(buffer, at, "line")
                if end < 0:
                    break
                self._take_header(buffer[at], buffer[at + 1 : end], replies)
            at = end + 2
        return at

    def _parse_short_replies(self, parts: list[bytes], replies: list[Reply]) -> int:
        """Parse leading short strings and one-line replies; returns the bytes consumed.

        Most replies are of these kinds. The general path takes five times as long.
        """
        items, missing = replies, len(parts)
        if self._open:
            inner = self._open[-1]
            # An array or map is incomplete, so the next values are its elements. Leave its last
            # element to the caller, because this method lacks the code that closes an array or map.
            items, missing = inner.items, inner.missing - 1
        full = len(items) + missing
        taken, last = 0, len(parts) - 1  # the last part has no CRLF
        while taken < last and len(items) < full:
            header = parts[taken]
            length = _SHORT_LENGTHS.get(header)
            if length is not None:
                # ``parts`` is the input split at each CRLF, so a string that contains CRLF has the
                # wrong length here. Stop at such a string, or an incomplete one.
                if taken + 1 == last or len(parts[taken + 1]) != length:
                    break
                items.append(parts[taken + 1])
                taken += 2
            elif header == b"+OK":
                items.append(OK)
                taken += 1
            elif header[:1] == b":":
                items.append(int(header[1:]))
                taken += 1
            elif header == b"$-1" or (header[:1] in (b"+", b"-") and len(header) < LINE_BYTES_MAX):
                items.append(_parse_scalar(header[0], header[1:]))
                taken += 1
            else:
                break
        if self._open:
            self._open[-1].missing = full + 1 - len(items)
        return sum(map(len, parts[:taken])) + 2 * taken

    def _take_header(self, kind: int, text: bytes, replies: list[Reply]) -> None:
        if kind in _BLOBS and text != b"-1":
            self._blob = (kind, _parse_length(text))
        elif kind in _AGGREGATES and text != b"-1":
            self._begin_aggregate(kind, _parse_length(text), replies)
        else:
            self._add_value(_parse_scalar(kind, text), replies)

    def _begin_aggregate(self, kind: int, length: int, replies: list[Reply]) -> None:
        if len(self._open) == _DEPTH_MAX:
            raise ProtocolError(f"nested more than {_DEPTH_MAX} deep")
        elements = 2 * length if kind in b"%|" else length
        self._open.append(_Aggregate(kind, elements))
        if not elements:
            self._close_aggregate(replies)

    def _add_value(self, value: Reply, replies: list[Reply]) -> None:
        """Put a value where it belongs: into the innermost open aggregate, or among the replies."""
        if not self._open:
            replies.append(value)
            return
        aggregate = self._open[-1]
        aggregate.items.append(value)
        aggregate.missing -= 1
        if not aggregate.missing:
            self._close_aggregate(replies)

    def _close_aggregate(self, replies: list[Reply]) -> None:
        aggregate = self._open.pop()
        if aggregate.kind in b">|":
            return
        items = aggregate.items
        value: Reply = items
        if aggregate.kind == 0x25:  # "%"
            value = {_map_key(key): item for key, item in zip(items[::2], items[1::2], strict=True)}
        self._add_value(value, replies)


def _map_key(key: Reply) -> bytes:
    if isinstance(key, bytes):
        return key
    if isinstance(key, str):
        return key.encode()
    raise ProtocolError("a map has a key that is no string")


def _parse_length(text: bytes) -> int:
    length = parse_canonical_int(text)
    if length is None or length < 0:
        raise ProtocolError(f"{text[:20]!r} is not a length")
    return length


def _parse_blob(kind: int, data: bytes) -> Reply:
    if kind == 0x24:  # "$"
        return data
    text = data.decode("utf-8", "backslashreplace")
    return decode_error(text) if kind == 0x21 else Verbatim(text[4:])  # 0x21 is "!"


def _parse_scalar(kind: int, text: bytes) -> Reply:
    """The reply that is complete with this line. Raises ProtocolError or ValueError."""
    match chr(kind):
        case "+":
            return OK if text == b"OK" else SimpleString(text.decode("utf-8", "backslashreplace"))
        case "-":
            return decode_error(text.decode("utf-8", "backslashreplace"))
        case ":" | "(":
            return int(text)
        case "_" | "$" | "*":
            return None
        case "#":
            return int(text == b"t")
        case ",":
            return text  # a double, as it was sent
        case other:
            raise ProtocolError(f"no reply begins with {other!r}")
