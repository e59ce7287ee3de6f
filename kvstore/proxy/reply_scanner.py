"""``ReplyScanner``: splits a node's output into frames, without decoding them. No I/O.

A *frame* is one whole reply or push, in RESP2 or RESP3. The proxy passes most frames on as they
are.
"""

from io import BytesIO
from operator import eq
from typing import Any, Final

from kvstore.failover.errors import LinkError, ReplyError

ERROR: Final = ord("-")
PUSH: Final = ord(">")
NULLS: Final = (b"$-1\r\n", b"*-1\r\n", b"_\r\n")
_LINES: Final = b"+-:_,#("
_BULKS: Final = b"$=!"
# An aggregate's header has a count. This is how many values follow per counted item, by type: a map
# has two, a key and a value. RESP3's attribute type is left out, because nodes never send it.
_AGGREGATES: Final = {ord("*"): 1, ord("~"): 1, PUSH: 1, ord("%"): 2}
_HEADER_BYTES_MAX: Final = 24
# Maps the header of a short bulk string to the size of the whole value: 9 for "$3" with its CRLF.
_BULK_SIZES: Final = {
    header: len(header) + length + 2 for length in range(1025) for header in [b"$%d\r\n" % length]
} | {null: len(null) for null in NULLS}
_BULK_HEADERS: Final = {length: b"$%d" % length for length in range(1025)}
# For speed, a reply with many short strings is scanned with one ``split`` per this many bytes, and
# not element by element.
_SPLIT_BYTES: Final = 16 * 1024
_SPLIT_VALUES_MIN: Final = 16


class ReplyScanner:
    """Splits a node's byte stream into replies and pushed messages, in linear time."""

    __slots__ = ("_begun", "_bulk_left_bytes", "_header", "_is_in_line", "_missing", "begun_bytes")

    def __init__(self) -> None:
        # The bytes received so far of an incomplete reply or push. Unlike a bytearray, a BytesIO
        # turns into bytes without a copy.
        self._begun = BytesIO()
        self.begun_bytes = 0
        self._header = b""  # a header line such as "$12" whose end has not arrived yet
        # How many more values the current frame needs, nested ones included. A value stops counting
        # once its first line is complete. For a bulk string, that line is the header.
        self._missing = 0
        self._bulk_left_bytes = 0
        self._is_in_line = False  # inside a one-line value, such as a long simple string

    @property
    def has_rest(self) -> bool:
        """Whether the input so far ends in the middle of a reply or push.

        This stays True even if the caller has taken the received part with ``take_begun``.
        """
        return bool(self._missing or self._bulk_left_bytes)

    def peek_begun(self, size_bytes: int) -> bytes:
        """Return the first bytes of the incomplete frame."""
        with self._begun.getbuffer() as view:
            return bytes(view[:size_bytes])

    def take_begun(self) -> bytes:
        """Remove and return what has arrived of a frame. ``feed`` later returns only its rest."""
        begun, self._begun, self.begun_bytes = self._begun, BytesIO(), 0
        return begun.getvalue()

    def feed(self, data: bytes) -> list[bytes]:
        """The frames that ``data`` completes. Raises a LinkError if it is not RESP."""
        frames: list[bytes] = []
        # The fast path handles frames that are a single line or a short bulk string.
        if not (self._missing or self._bulk_left_bytes):
            at, size = 0, len(data)
            while end := data.find(b"\n", at) + 1:
                if data[at] not in _LINES:
                    end = at + _BULK_SIZES.get(data[at:end], size + 1)
                    if end > size:
                        break
                frames.append(data[at:end])
                if (at := end) == size:
                    return frames
            data = data[at:]
        self._scan(self._header + data, frames)
        return frames

    def _scan(self, data: bytes, frames: list[bytes]) -> None:
        start, at, size, missing = 0, self._bulk_left_bytes, len(data), self._missing
        is_in_line, next_split = self._is_in_line, 0
        while at <= size:
            if not missing and at > start:
                frame = data[start:at]
                frames.append(self._complete(frame) if self.begun_bytes else frame)
                start = at
            if at == size:
                break
            missing, kind, end = missing or 1, data[at], data.find(b"\n", at)
            if is_in_line or kind in _LINES:
                is_in_line = end < 0
                at, missing = (size, missing) if is_in_line else (end + 1, missing - 1)
            elif end < 0:
                if size - at > _HEADER_BYTES_MAX:
                    raise _not_resp(data[at:])
                break
            elif (
                missing >= _SPLIT_VALUES_MIN
                and at >= next_split
                and data[at : end + 1] in _BULK_SIZES
            ):
                count, size_bytes, is_regular = _short_strings(
                    data[at : at + _SPLIT_BYTES], missing
                )
                # ``_short_strings`` has stopped at a value that is not a short string. Scan the
                # next _SPLIT_BYTES of input one value at a time, before trying that function again.
                if not is_regular:
                    next_split = at + _SPLIT_BYTES
                at, missing = at + size_bytes, missing - count
            elif kind in _BULKS:
                length = _parse_length(data, at, end)
                at, missing = end + 1 if length < 0 else end + length + 3, missing - 1
            elif kind in _AGGREGATES:
                missing += max(_parse_length(data, at, end), 0) * _AGGREGATES[kind] - 1
                at = end + 1
            else:
                raise _not_resp(data[at:])
        if at > start:
            self.begun_bytes += self._begun.write(data[start:at])
        self._header, self._bulk_left_bytes = data[at:], max(at - size, 0)
        self._missing, self._is_in_line = missing, is_in_line

    def _complete(self, rest: bytes) -> bytes:
        self._begun.write(rest)
        return self.take_begun()


def _short_strings(data: bytes, count_max: int) -> tuple[int, int, bool]:
    """Measure the run of short bulk strings at the start of ``data``, up to ``count_max`` of them.

    Returns (count, total size, is_regular). ``is_regular`` is False if there was no such string, or
    if the run ended at some other kind of value.
    """
    parts = data.split(b"\r\n", min(2 * count_max, len(data)))
    count = (len(parts) - 1) // 2
    # Splitting at CRLF also cuts any string that contains CRLF. Detect that by comparing each
    # part's length with its header.
    headers = parts[: 2 * count : 2]
    expected = [*map(_BULK_HEADERS.get, map(len, parts[1 : 2 * count : 2]))]
    if not (is_regular := headers == expected):
        count = [*map(eq, headers, expected)].index(False)
    return count, sum(map(len, parts[: 2 * count])) + 4 * count, is_regular and count > 0


def _parse_length(data: bytes, at: int, end: int) -> int:
    text = data[at + 1 : end - 1]
    if end - at > _HEADER_BYTES_MAX or not (text.isdigit() or text == b"-1"):
        raise _not_resp(data[at:])
    return int(text)


def _not_resp(data: bytes) -> LinkError:
    return LinkError(f"the server does not speak Redis' protocol: it sent {data[:20]!r}")


def decode(frame: bytes, depth: int = 2) -> Any:
    """Decode a reply into None, an integer, bytes, a ReplyError or a list.

    Other types, and lists that are nested deeper than ``depth``, are left as RESP bytes.
    """
    if frame in NULLS:
        return None
    line, _, rest = frame.partition(b"\r\n")
    match line[:1]:
        case b"-":
            return ReplyError(line[1:].decode("utf-8", "backslashreplace"))
        case b"+":
            return line[1:]
        case b":" if line[1:].removeprefix(b"-").isdigit() and len(line) <= _HEADER_BYTES_MAX:
            return int(line[1:])
        case b"$":
            return rest[:-2]
        case b"*" | b">" if depth:
            return [decode(each, depth - 1) for each in ReplyScanner().feed(rest)]
    return frame


def decode_errors(array: bytes) -> list[ReplyError | None]:
    """Decode only the errors among an array's elements, without copying the whole array."""
    scanner = ReplyScanner()
    return [
        decode(element) if element[0] == ERROR else None
        for at in range(array.index(b"\n") + 1, len(array), _SPLIT_BYTES)
        for element in scanner.feed(array[at : at + _SPLIT_BYTES])
    ]


def encode_error(text: str) -> bytes:
    """An error reply. The text begins with its code."""
    line = text.replace("\r", " ").replace("\n", " ")
    return b"-%b\r\n" % line.encode("utf-8", "backslashreplace")
