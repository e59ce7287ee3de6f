"""Redis' compact encodings (listpack, ziplist, zipmap, intset), and LZF decompression.

| form | what it holds | written by |
|---|---|---|
| listpack | anything, from version 7.0 on; entries of streams | Redis 5 and later |
| ziplist | lists, hashes and sorted sets | Redis 2 to 6 |
| zipmap | hashes | Redis before 2.6 |
| intset | sets of integers | all |

The decoders raise IndexError, ValueError or struct.error for malformed data. Their time and memory
depend on the bytes that are really there, never on a length that the data claims.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

_END: Final = 0xFF
_HEADER: Final = struct.Struct("<IH")  # a listpack's size in bytes, and its element count
_SIZE: Final = struct.Struct("<I")
_UNCOUNTED: Final = 0xFFFF  # in the header: the listpack has this many elements or more


def _signed_bytes_to_decimal(data: bytes) -> bytes:
    return b"%d" % int.from_bytes(data, "little", signed=True)


def _slice_exactly(data: bytes, start: int, size_bytes: int) -> bytes:
    part = data[start : start + size_bytes]
    if len(part) < size_bytes:
        raise IndexError
    return part


# ---- Listpacks -----------------------------------------------------------------------------------

_INTEGER_BYTES: Final = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}


def read_listpack(data: bytes) -> list[bytes]:
    """The elements of a listpack. Integers are returned as decimal digits."""
    if _HEADER.unpack_from(data)[0] != len(data):
        raise ValueError
    at = _HEADER.size
    found = []
    while (first := data[at]) != _END:
        start = at
        if first < 0x80:
            found.append(b"%d" % first)
            at += 1
        elif first < 0xC0:
            at += 1 + (first & 0x3F)
            found.append(data[start + 1 : at])
        elif first < 0xE0:
            number = (first & 0x1F) << 8 | data[at + 1]
            found.append(b"%d" % (number - (number >> 12 << 13)))
            at += 2
        elif first < 0xF0:
            at += 2 + ((first & 0x0F) << 8 | data[at + 1])
            found.append(data[start + 2 : at])
        elif first == 0xF0:
            at += 5 + int.from_bytes(data[at + 1 : at + 5], "little")
            found.append(data[start + 5 : at])
        elif first in _INTEGER_BYTES:
            at += 1 + _INTEGER_BYTES[first]
            found.append(_signed_bytes_to_decimal(data[start + 1 : at]))
        else:
            raise ValueError
        if at - start < 0x80:
            at += 1
        else:
            # At three sizes, the backlen begins with a zero. Redis 8.8.0 to 8.10.2 omit it.
            at += _backlen_bytes(at - start) - (at - start in _LENGTH_STEPS[1:] and data[at] != 0)
    if at != len(data) - 1:
        raise ValueError
    return found


# A listpack element is followed by its own size, the *backlen*. At each of these sizes the backlen
# gets one byte longer. The ``- 1`` in the last three sizes is a quirk of Redis, which we must
# match.
_LENGTH_STEPS: Final = (1 << 7, (1 << 14) - 1, (1 << 21) - 1, (1 << 28) - 1)


def _backlen_bytes(size_bytes: int) -> int:
    """Return how many bytes the length field after a listpack element of this size takes."""
    return 1 + bisect_right(_LENGTH_STEPS, size_bytes)


def write_listpack(elements: Iterable[bytes | int]) -> bytes:
    """Encode a listpack. Numbers given as ``bytes`` are stored as strings, which Redis accepts."""
    parts = []
    for element in elements:
        if isinstance(element, bytes):
            size = len(element)
            part = (bytes([0x80 | size]) if size < 0x40 else b"\xf0" + _SIZE.pack(size)) + element
        elif 0 <= element < 0x80:
            part = bytes([element])
        else:
            part = b"\xf4" + element.to_bytes(8, "little", signed=True)
        parts.append(part + _encode_backlen(len(part)))
    body = b"".join(parts)
    size_bytes = _HEADER.size + len(body) + 1
    return _HEADER.pack(size_bytes, min(len(parts), _UNCOUNTED)) + body + bytes([_END])


def _encode_backlen(size_bytes: int) -> bytes:
    """Encode an element's size for the field after it, which lets Redis walk a listpack backwards.

    The field is read from its last byte to its first. Each byte has seven bits of the size, and its
    top bit is set if there is another byte to read.
    """
    first, *others = reversed(range(0, 7 * _backlen_bytes(size_bytes), 7))
    return bytes([size_bytes >> first, *(size_bytes >> at & 0x7F | 0x80 for at in others)])


# ---- Ziplists ------------------------------------------------------------------------------------

_ZIPLIST_HEADER_BYTES: Final = 10
_LONG_PREVIOUS: Final = 0xFE
_ZIPLIST_INTEGER_BYTES: Final = {0xC0: 2, 0xD0: 4, 0xE0: 8, 0xF0: 3, 0xFE: 1}


def read_ziplist(data: bytes) -> list[bytes]:
    """The elements of a ziplist. Integers are returned as decimal digits."""
    if int.from_bytes(data[:4], "little") != len(data):
        raise ValueError
    at = _ZIPLIST_HEADER_BYTES
    found = []
    while data[at] != _END:
        at += 5 if data[at] == _LONG_PREVIOUS else 1  # skip the length of the previous element
        first = data[at]
        if first < 0xC0:
            if first < 0x40:
                at, size_bytes = at + 1, first
            elif first < 0x80:
                at, size_bytes = at + 2, (first & 0x3F) << 8 | data[at + 1]
            else:
                at, size_bytes = at + 5, int.from_bytes(data[at + 1 : at + 5], "big")
            found.append(_slice_exactly(data, at, size_bytes))
            at += size_bytes
        elif first in _ZIPLIST_INTEGER_BYTES:
            size_bytes = _ZIPLIST_INTEGER_BYTES[first]
            found.append(_signed_bytes_to_decimal(_slice_exactly(data, at + 1, size_bytes)))
            at += 1 + size_bytes
        elif 0xF1 <= first <= 0xFD:
            found.append(b"%d" % (first - 0xF1))
            at += 1
        else:
            raise ValueError
    if at != len(data) - 1:
        raise ValueError
    return found


# ---- Zipmaps and intsets -------------------------------------------------------------------------


def read_zipmap(data: bytes) -> list[bytes]:
    """The names and values of a zipmap, alternating."""
    at = 1
    found = []
    while data[at] != _END:
        # Read a name, then a value. A value's length is followed by one more byte, which says how
        # many unused bytes come after the value.
        for free_bytes in (0, 1):
            size_bytes = data[at]
            at += 1
            if size_bytes == _LONG_PREVIOUS:
                size_bytes = int.from_bytes(data[at : at + 4], "little")
                at += 4
            unused = data[at] if free_bytes else 0
            at += free_bytes
            found.append(_slice_exactly(data, at, size_bytes))
            at += size_bytes + unused
    if at != len(data) - 1:
        raise ValueError
    return found


_INTSET_LETTERS: Final = {2: "h", 4: "i", 8: "q"}


def read_intset(data: bytes) -> list[bytes]:
    """Return the members of an intset as decimal strings, in ascending order."""
    size_bytes, count = struct.unpack_from("<II", data)
    if size_bytes not in _INTSET_LETTERS or len(data) != 8 + count * size_bytes:
        raise ValueError
    return [
        b"%d" % n for n in struct.unpack_from(f"<{count}{_INTSET_LETTERS[size_bytes]}", data, 8)
    ]


# ---- Compression ---------------------------------------------------------------------------------


def lzf_decompress(data: bytes, size_bytes: int) -> bytes:
    """Decompress LZF data to exactly ``size_bytes`` bytes.

    A control byte n below 32 is followed by n + 1 literal bytes. Any other control byte begins a
    back-reference into the output: 3 bits for the length minus 2, and 13 bits for the distance
    minus 1. If the 3 bits are all set, an extra byte is added to the length.
    """
    text = bytearray()
    at = 0
    while at < len(data):
        first = data[at]
        at += 1
        if first < 32:
            text += data[at : at + first + 1]
            at += first + 1
            continue
        length = first >> 5
        if length == 7:
            length += data[at]
            at += 1
        length += 2
        start = len(text) - ((first & 31) << 8 | data[at]) - 1
        at += 1
        if start < 0 or len(text) + length > size_bytes:
            raise ValueError
        pattern = text[start : start + length]
        # A reference may overlap the bytes that it produces. That is how repetitions are encoded.
        while len(pattern) < length:
            pattern += pattern[: length - len(pattern)]
        text += pattern
    if at != len(data) or len(text) != size_bytes:
        raise ValueError
    return bytes(text)
