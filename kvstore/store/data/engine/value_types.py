"""The value types, and how a value is *packed* into one object in memory.

A short Redis string is stored as ``bytes``. Any other value is a ``str`` with one character per
byte: a letter for its type, followed by its *parts*. A list has one part, for example, and a sorted
set has two. A part holds either the content itself, or a pointer to the blocks into which large
content is split.

Using ``str`` tells these values from Redis strings, in memory and on disk, without a wrapper
object. Python's garbage collector ignores ``str`` and ``bytes``. With a dict or an instance for
each value it would visit every key, which takes 60 ms for a million.
"""

import struct
from collections.abc import Sequence
from typing import Final

from kvstore.errors import BadRequestError

# A stored value: ``bytes`` for a short Redis string, and a ``str`` made by ``pack`` for all others.
Value = bytes | str


class ValueType:
    """The type of a collection or of a very long string, and how such a value is encoded."""

    __slots__ = ("code", "empty", "letter", "name", "parts", "prefix")

    def __init__(self, letter: str, name: str, parts: int = 1) -> None:
        self.letter = letter
        # An encoded value begins with the letter of its type, such as "l" for a list.
        self.prefix, self.code = letter.encode(), ord(letter)
        self.name = name  # the name that TYPE returns
        self.parts = parts
        self.empty = (b"",) * parts  # the parts of an empty value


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
# An encoded value with n parts begins with the lengths of the first n - 1, so that it can be split
# again. ``_LENGTHS[n]`` is the format of those lengths.
_LENGTHS: Final = {
    count: struct.Struct(f">{count - 1}I") for count in {kind.parts for kind in _TYPES.values()}
}


class WrongTypeError(BadRequestError):
    """The key holds a value of another type than the command is for."""

    resp_code = "WRONGTYPE"

    def __init__(self) -> None:
        super().__init__("Operation against a key holding the wrong kind of value")


def type_of(value: str) -> ValueType:
    """Return the type of a value that ``pack`` has encoded. Raises KeyError for an unknown type."""
    return _TYPES[value[0]]


def type_name_of(value: Value) -> str:
    """A value's type, as TYPE answers it."""
    return "string" if isinstance(value, bytes) else type_of(value).name


def pack(kind: ValueType, parts: Sequence[bytes]) -> str:
    """Encode a value as one ``str``: a one-letter type tag, and then the byte strings ``parts``."""
    return pack_bytes(kind, parts).decode("latin-1")


def pack_bytes(kind: ValueType, parts: Sequence[bytes]) -> bytes:
    """Encode a value as the key table stores it: a one-letter type tag, and then ``parts``."""
    if kind.parts == 1:
        return kind.prefix + parts[0]
    if kind.parts == 2:
        first, last = parts
        return b"".join((kind.prefix, _LENGTHS[2].pack(len(first)), first, last))
    return b"".join((kind.prefix, _LENGTHS[kind.parts].pack(*map(len, parts[:-1])), *parts))


def unpack(value: str) -> tuple[bytes, ...]:
    """Undo ``pack``: return a value's parts, each either content or a pointer to blocks."""
    return unpack_bytes(_TYPES[value[0]], value.encode("latin-1"), 1)


def unpack_bytes(kind: ValueType, data: bytes, start: int) -> tuple[bytes, ...]:
    """Like ``unpack``, for a value in ``data``. ``start`` is the offset after its type letter."""
    if kind.parts == 1:
        return (data[start:],)
    lengths = _LENGTHS[kind.parts]
    at, parts = start + lengths.size, []
    for length in lengths.unpack_from(data, start):
        parts.append(data[at : at + length])
        at += length
    return (*parts, data[at:])
