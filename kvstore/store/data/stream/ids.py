"""The ids of stream entries, such as ``1526919030474-55``: Unix time in ms, and a sequence number.

Here an id is one integer, with the time in its upper 64 bits. So ids compare as integers, and the
successor of an id is ``id + 1``.
"""

import re
from functools import lru_cache
from typing import Final

from kvstore.errors import BadRequestError

ID_MAX: Final = 2**128 - 1
_PART_BITS: Final = 64
_PART_MAX: Final = 2**_PART_BITS - 1
# Redis parses each half of an id with C's strtoull, which allows leading blanks and a plus sign.
_PART: Final = re.compile(rb"\s*\+?[0-9]+")
_TEXT_BYTES_MAX: Final = 127
# In an id of up to this length, neither half has more than 19 digits, so both fit into 64 bits.
_SAFE_BYTES_MAX: Final = 21
# An alias for speed. Without it, the attribute lookup would add half to the time of each call.
_int_from_bytes: Final = int.from_bytes


def first_id_at(unix_ms: int) -> int:
    """The lowest id that has this time."""
    return unix_ms << _PART_BITS


def id_time_ms(number: int) -> int:
    """The time in an id."""
    return number >> _PART_BITS


def format_id(number: int) -> bytes:
    return b"%d-%d" % (number >> _PART_BITS, number & _PART_MAX)


# ---- Parsing ------------------------------------------------------------------------


def parse_id(text: bytes, missing: int = 0) -> int:
    """Parse an id; ``missing`` is the default sequence number. Raises BadRequestError."""
    if len(text) > _TEXT_BYTES_MAX:
        raise _invalid_id()
    time, dash, number = text.partition(b"-")
    # The common case: two plain numbers that can't overflow.
    if len(text) <= _SAFE_BYTES_MAX and time.isdigit() and number.isdigit():
        return int(time) << _PART_BITS | int(number)
    return (_parse_part(time) << _PART_BITS) + (_parse_part(number) if dash else missing)


def parse_id_or_min_max(text: bytes, missing: int = 0) -> int:
    """Like ``parse_id``, and accept ``-`` and ``+`` for the lowest and the highest id."""
    if text in {b"-", b"+"}:
        return 0 if text == b"-" else ID_MAX
    return parse_id(text, missing)


def _parse_part(text: bytes) -> int:
    if not _PART.fullmatch(text) or (part := int(text)) > _PART_MAX:
        raise _invalid_id()
    return part


def _invalid_id() -> BadRequestError:
    return BadRequestError("Invalid stream ID specified as stream command argument")


def parse_range(start: bytes, end: bytes) -> tuple[int, int]:
    """Parse the two ends of an id range, such as ``-`` or ``(5-0``, into inclusive bounds."""
    return parse_start(start), _parse_end(end)


def parse_start(text: bytes) -> int:
    """Return the lowest id that a range with this start includes. Raises BadRequestError."""
    number, is_exclusive = _parse_bound(text, 0)
    if is_exclusive and number == ID_MAX:
        raise BadRequestError("invalid start ID for the interval")
    return number + is_exclusive


def _parse_end(text: bytes) -> int:
    number, is_exclusive = _parse_bound(text, _PART_MAX)
    if is_exclusive and not number:
        raise BadRequestError("invalid end ID for the interval")
    return number - is_exclusive


def _parse_bound(text: bytes, missing: int) -> tuple[int, bool]:
    """Parse a range bound into its id, and whether it is exclusive."""
    if text.startswith(b"(") and len(text) > 1:
        return parse_id(text[1:], missing), True
    return parse_id_or_min_max(text, missing), False


# ---- In names of a ``BlockMap`` ----------------------------------------------------------------


def pack_id(number: int) -> bytes:
    """Encode an id compactly, preserving its order."""
    return pack_int(number >> _PART_BITS) + pack_int(number & _PART_MAX)


def unpack_id(name: bytes) -> int:
    end = name[0] + 1
    return _int_from_bytes(name[1:end]) << _PART_BITS | _int_from_bytes(name[end + 1 :])


@lru_cache(maxsize=1000)  # a command packs the same group, consumer and time repeatedly
def pack_int(number: int) -> bytes:
    """Encode a non-negative integer as a length byte and its big-endian bytes."""
    length = (number.bit_length() + 7) // 8
    return length.to_bytes() + number.to_bytes(length)


def unpack_ints(data: bytes) -> list[int]:
    """Decode a sequence of integers that ``pack_int`` has encoded."""
    found, at = [], 0
    while at < len(data):
        end = at + 1 + data[at]
        found.append(data[at + 1] if data[at] == 1 else _int_from_bytes(data[at + 1 : end]))
        at = end
    return found
