"""The value types, and how a value is packed in memory.

An inline string is ``bytes``. Any other value is a ``str``: a letter for its type, then its
*parts*, one character per byte. A part is inline content, or a pointer to blocks: see
``kvstore/data/engine/blocks.py``.

``str`` is used because Python's garbage collector skips dicts of such objects. A dict or an
instance for each hash would make it visit every key: 60 ms for a million. On disk, too, the type
tells a packed value from a string.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError

# The bytes of a string, or a packed str for anything else.
Value = bytes | str


class ValueType(NamedTuple):
    """A type of value that is packed into a str."""

    letter: str
    name: str  # as TYPE answers it
    parts: int = 1

    @property
    def empty(self) -> Sequence[bytes]:
        """The parts of a value without content."""
        return (b"",) * self.parts


LONG_STRING: Final = ValueType("b", "string")
HASH: Final = ValueType("h", "hash")
EXPIRING_HASH: Final = ValueType("e", "hash", parts=4)  # a hash with fields that expire
LIST: Final = ValueType("l", "list")
SET: Final = ValueType("s", "set")
SORTED_SET: Final = ValueType("z", "zset", parts=2)
STREAM: Final = ValueType("x", "stream", parts=3)

_TYPES: Final = {
    each.letter: each for each in (LONG_STRING, HASH, EXPIRING_HASH, LIST, SET, SORTED_SET, STREAM)
}
# The lengths of all parts but the last one, by the number of parts.
_LENGTHS: Final = {
    count: struct.Struct(f">{count - 1}I") for count in {kind.parts for kind in _TYPES.values()}
}


class WrongTypeError(BadRequestError):
    """The key holds a value of another type than the command is for."""

    resp_code = "WRONGTYPE"

    def __init__(self) -> None:
        super().__init__("Operation against a key holding the wrong kind of value")


def type_of(value: str) -> ValueType:
    """Raises KeyError for a letter that no type has."""
    return _TYPES[value[0]]


def pack(kind: ValueType, parts: Sequence[bytes]) -> str:
    """Pack a type and its parts into a value."""
    if len(parts) == 1:
        return kind.letter + parts[0].decode("latin-1")
    lengths = _LENGTHS[len(parts)].pack(*map(len, parts[:-1]))
    return kind.letter + (lengths + b"".join(parts)).decode("latin-1")


def unpack(value: str) -> tuple[bytes, ...]:
    """The parts of a value."""
    # Cached: the short values that point to blocks are unpacked again and again.
    return _unpack_short(value) if len(value) <= _SHORT_MAX else _unpack(value)


def _unpack(value: str) -> tuple[bytes, ...]:
    kind, data = _TYPES[value[0]], value[1:].encode("latin-1")
    if kind.parts == 1:
        return (data,)
    lengths = _LENGTHS[kind.parts]
    start, parts = lengths.size, []
    for length in lengths.unpack_from(data):
        parts.append(data[start : start + length])
        start += length
    return (*parts, data[start:])


_SHORT_MAX: Final = 256
_unpack_short: Final = lru_cache(maxsize=1000)(_unpack)
