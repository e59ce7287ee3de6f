"""The value types, and how a value is packed in memory.

An inline string is ``bytes``. Any other value is a ``str``: a letter for its type, then its
*parts*, one character per byte. A part is either inline content or a pointer to blocks.

``str`` is used because Python's garbage collector skips dicts that hold only such objects. With a
dict or an instance for each hash, it would visit every key, which takes 60 ms for a million. On
disk, too, text versus bytes distinguishes a packed value from a string.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from kvstore.errors import BadRequestError

# The bytes of a string, or a packed str for anything else.
Value = bytes | str


class ValueType:
    """A type of value that is packed into a str."""

    __slots__ = ("code", "empty", "letter", "name", "parts", "prefix")

    def __init__(self, letter: str, name: str, parts: int = 1) -> None:
        self.letter = letter
        self.prefix, self.code = letter.encode(), ord(letter)  # the letter as bytes and as an int
        self.name = name  # the name that TYPE returns
        self.parts = parts
        self.empty = (b"",) * parts  # the parts of a value without content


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
# A packed value stores the lengths of all its parts but the last. These are the formats of those
# lengths, by the number of parts.
_LENGTHS: Final = {
    count: struct.Struct(f">{count - 1}I") for count in {kind.parts for kind in _TYPES.values()}
}


class WrongTypeError(BadRequestError):
    """The key holds a value of another type than the command is for."""

    resp_code = "WRONGTYPE"

    def __init__(self) -> None:
        super().__init__("Operation against a key holding the wrong kind of value")


def type_of(value: str) -> ValueType:
    """Return the type of a packed value. Raises KeyError for an unknown type letter."""
    return _TYPES[value[0]]


def type_name_of(value: Value) -> str:
    """A value's type, as TYPE answers it."""
    return "string" if isinstance(value, bytes) else type_of(value).name


def pack(kind: ValueType, parts: Sequence[bytes]) -> str:
    """Pack a type and its parts into a value."""
    return pack_bytes(kind, parts).decode("latin-1")


def pack_bytes(kind: ValueType, parts: Sequence[bytes]) -> bytes:
    """Like ``pack``, but return ``bytes``, the form in which a key's record holds the value."""
    if kind.parts == 1:
        return kind.prefix + parts[0]
    if kind.parts == 2:
        first, last = parts
        return b"".join((kind.prefix, _LENGTHS[2].pack(len(first)), first, last))
    return b"".join((kind.prefix, _LENGTHS[kind.parts].pack(*map(len, parts[:-1])), *parts))


def unpack(value: str) -> tuple[bytes, ...]:
    """Split a packed value into its parts, each either inline content or a pointer to blocks."""
    return unpack_bytes(_TYPES[value[0]], value.encode("latin-1"), 1)


def unpack_bytes(kind: ValueType, data: bytes, start: int) -> tuple[bytes, ...]:
    """Return the parts of a packed value in ``data``. ``start`` is just after its type letter."""
    if kind.parts == 1:
        return (data[start:],)
    lengths = _LENGTHS[kind.parts]
    at, parts = start + lengths.size, []
    for length in lengths.unpack_from(data, start):
        parts.append(data[at : at + length])
        at += length
    return (*parts, data[at:])
