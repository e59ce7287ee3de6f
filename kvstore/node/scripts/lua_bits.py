"""The Lua libraries ``bit`` and ``struct``, and float packing for ``cmsgpack``.

Lua 5.1 has no bitwise operators, so these are in Python. No exception may reach Lua (rule 1 of
``kvstore/node/scripts/lua_sandbox.py``). Instead a function returns False, the position of the bad
argument (0 for none), and the reason.

The results match Redis, including C's behavior on overflow.
"""

import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import wraps
from typing import Any, Final


class _ArgumentError(Exception):
    """A Lua function got an invalid argument."""

    def __init__(self, at: int, reason: str) -> None:
        self.parts = False, at, reason.encode()


def _returning_errors(call: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate a function that Lua calls, so that a bad argument raises no Python exception.

    The function returns (False, the argument's position, the reason) instead.
    """

    @wraps(call)
    def checked(*arguments: object) -> object:
        try:
            return call(*arguments)
        except _ArgumentError as error:
            return error.parts

    return checked


def _number_argument(arguments: tuple[object, ...], at: int) -> float:
    """Return argument ``at`` (from 1) as a number. Numeric strings are converted."""
    value = arguments[at - 1] if at <= len(arguments) else None
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value
    if isinstance(value, bytes) and b"_" not in value:
        is_hex = value.strip().lstrip(b"+-")[:2].lower() == b"0x"
        with suppress(ValueError):
            return float.fromhex(value.decode("latin-1")) if is_hex else float(value)
    raise _ArgumentError(at, "number")


def _string_argument(arguments: tuple[object, ...], at: int) -> bytes:
    value = arguments[at - 1] if at <= len(arguments) else None
    if isinstance(value, int | float) and not isinstance(value, bool):
        return b"%.14g" % value
    if not isinstance(value, bytes):
        raise _ArgumentError(at, "string")
    return value


# ---- cmsgpack --------------------------------------------------------------------------------------


def _pack_float(number: float) -> bytes:
    """Pack a float in four bytes if that is lossless, otherwise in eight."""
    try:
        short = struct.pack(">f", number)
        if struct.unpack(">f", short)[0] == number:
            return b"\xca" + short
    except OverflowError:
        pass
    return b"\xcb" + struct.pack(">d", number)


def _unpack_float(data: bytes) -> float:
    number: float = struct.unpack(">f" if len(data) == 4 else ">d", data)[0]
    return number


# ---- bit -------------------------------------------------------------------------------------------

_BITS: Final = 0xFFFFFFFF
_MAGIC: Final = 2.0**52 + 2.0**51


def _bits_argument(arguments: tuple[object, ...], at: int) -> int:
    """Return the low 32 bits of an argument.

    As in LuaBitOp, adding ``_MAGIC`` rounds the number and moves it to the low bits of a double.
    """
    total = struct.pack("<d", _number_argument(arguments, at) + _MAGIC)
    return int.from_bytes(total[:4], "little")


@_returning_errors
def _call_bit_function(name: bytes, *arguments: object) -> object:
    """Run the ``bit`` function called ``name``."""
    bits = _bits_argument(arguments, 1)
    match name:
        case b"band" | b"bor" | b"bxor":
            for at in range(len(arguments), 1, -1):
                other = _bits_argument(arguments, at)
                bits = {b"band": bits & other, b"bor": bits | other, b"bxor": bits ^ other}[name]
        case b"bnot":
            bits ^= _BITS
        case b"bswap":
            bits = int.from_bytes(bits.to_bytes(4, "little"))
        case b"tohex":
            return _hex(bits, _signed(_bits_argument(arguments, 2)) if len(arguments) > 1 else 8)
        case b"lshift" | b"rshift" | b"arshift" | b"rol" | b"ror":
            bits = _shifted(name, bits, _bits_argument(arguments, 2) & 31)
    return _signed(bits)


def _shifted(name: bytes, bits: int, count: int) -> int:
    match name:
        case b"lshift":
            return bits << count & _BITS
        case b"rshift":
            return bits >> count
        case b"arshift":
            return _signed(bits) >> count & _BITS
        case b"ror":
            count = 32 - count
    return (bits << count | bits >> 32 - count) & _BITS


def _signed(bits: int) -> int:
    return bits - (bits >> 31 << 32)


def _hex(bits: int, digits: int) -> bytes:
    """Format the low hex digits, in upper case if ``digits`` is negative."""
    count = min(abs(digits), 8)
    text = b"%08x" % bits
    return (text.upper() if digits < 0 else text)[8 - count :]


# ---- struct ----------------------------------------------------------------------------------------

_SIZES: Final = {"b": 1, "B": 1, "h": 2, "H": 2, "l": 8, "L": 8, "T": 8, "f": 4, "d": 8, "x": 1}
_INTEGERS: Final = frozenset("bBhHlLTiI")
_INTEGER_BYTES_MAX: Final = 32
_RESULTS_MAX: Final = 7000  # Lua's stack holds at most 8,000 values


class _StructFormat:
    """A ``struct`` format string: its options, byte order and alignment."""

    def __init__(self, arguments: tuple[object, ...]) -> None:
        self.is_little = True
        self._text = _string_argument(arguments, 1).partition(b"\0")[0].decode("latin-1")
        self._at = 0
        self._align = 1

    def _parse_count(self, default: int) -> int:
        """Parse the optional number after a format letter, such as the 4 in ``i4``."""
        start = self._at
        while self._text[self._at : self._at + 1] in set("0123456789"):
            self._at += 1
        digits = self._text[start : self._at].lstrip("0") or "0"
        if len(digits) > 10 or int(digits) > 2**31 - 1:
            raise _ArgumentError(0, "integral size overflow")
        return int(digits) if self._at > start else default

    def options(self) -> Iterator[tuple[str, int]]:
        """Yield each field of the ``struct`` format string, as (format letter, size in bytes)."""
        while self._at < len(self._text):
            option = self._text[self._at]
            self._at += 1
            match option:
                case " ":
                    pass
                case ">" | "<":
                    self.is_little = option == "<"
                case "!":
                    self._align = self._parse_count(8)
                    if self._align.bit_count() != 1:
                        reason = f"alignment {self._align} is not a power of 2"
                        raise _ArgumentError(0, reason)
                case "c":
                    yield option, self._parse_count(1)
                case "i" | "I":
                    yield option, self._integer_size()
                case _:
                    yield option, _SIZES.get(option, 0)

    def _integer_size(self) -> int:
        size = self._parse_count(4)
        if size > _INTEGER_BYTES_MAX:
            limit = _INTEGER_BYTES_MAX
            reason = f"integral size {size} is larger than limit of {limit}"
            raise _ArgumentError(0, reason)
        return size

    def padding(self, option: str, size: int, position: int) -> int:
        """Return how many padding bytes must precede a field of this type at ``position``."""
        if not size or option == "c":
            return 0
        size = min(size, self._align)
        return size - (position & size - 1) & size - 1


@_returning_errors
def _struct_pack(*arguments: object) -> bytes:
    layout, at, data = _StructFormat(arguments), 2, bytearray()
    for option, size in layout.options():
        data += bytes(layout.padding(option, size, len(data)))
        if option == "x":
            data += b"\0"
            continue
        if option in _INTEGERS:
            packed = _c_integer(_number_argument(arguments, at)).to_bytes(max(size, 8), "little")[
                :size
            ]
        elif option in "fd":
            packed = _pack_c_float(option, _number_argument(arguments, at))
        elif option in "cs":
            packed = _string_argument(arguments, at)
            if len(packed) < size:
                raise _ArgumentError(at + 1, "string too short")
            data += packed[: size or None] + (b"\0" if option == "s" else b"")
            at += 1
            continue
        else:
            raise _ArgumentError(1, f"invalid format option '{option}'")
        data += packed if layout.is_little else packed[::-1]
        at += 1
    return bytes(data)


def _c_integer(number: float) -> int:
    """Convert a number to an unsigned 64-bit integer, as C does."""
    if not -(2.0**63) <= number < 2.0**64:
        return 0 if number > 0 else 2**63
    return int(number) & 2**64 - 1


def _pack_c_float(option: str, number: float) -> bytes:
    try:
        return struct.pack("<" + option, number)
    except OverflowError:
        return struct.pack("<f", float("inf") if number > 0 else float("-inf"))


@_returning_errors
def _struct_unpack(*arguments: object) -> tuple[object, ...]:
    layout, data = _StructFormat(arguments), _string_argument(arguments, 2)
    position = int(_number_argument(arguments, 3)) if arguments[2:] not in ((), (None,)) else 1
    if position < 1:
        raise _ArgumentError(3, "offset must be 1 or greater")
    position -= 1
    found: list[float | bytes] = []
    for option, size in layout.options():
        position += layout.padding(option, size, position)
        if option == "c" and not size:
            size = _pop_string_size(found)
        if not 0 <= size <= len(data) - position:
            raise _ArgumentError(2, "data string too short")
        part = data[position : position + size]
        ordered = part if layout.is_little else part[::-1]
        if option in _INTEGERS:
            found.append(_read_integer(ordered, is_signed=option.islower()))
        elif option in "fd":
            found.append(struct.unpack("<" + option, ordered)[0])
        elif option == "c":
            found.append(part)
        elif option == "s":
            size = data.find(b"\0", position) + 1 - position
            if size <= 0:
                raise _ArgumentError(0, "unfinished string in data")
            found.append(data[position : position + size - 1])
        elif option != "x":
            raise _ArgumentError(1, f"invalid format option '{option}'")
        if len(found) > _RESULTS_MAX:
            raise _ArgumentError(0, "stack overflow (too many results)")
        position += size
    return (*found, position + 1)


def _pop_string_size(found: list[float | bytes]) -> int:
    """Remove and return the last unpacked value, which the format ``c0`` uses as its length."""
    try:
        return int(_number_argument((found.pop(),), 1))
    except IndexError, _ArgumentError:
        raise _ArgumentError(0, "format 'c0' needs a previous size") from None


def _read_integer(data: bytes, *, is_signed: bool) -> float:
    """Read a little-endian integer, with the quirks of Redis' C code.

    That code keeps only the low eight bytes. For a longer integer, it tests the wrong bit for the
    sign.
    """
    number = int.from_bytes(data[:8], "little")
    signs = -1 << (8 * len(data) - 1 & 63)
    return float(number | signs if is_signed and number & signs else number)


@_returning_errors
def _struct_size(*arguments: object) -> int:
    layout, position = _StructFormat(arguments), 0
    for option, size in layout.options():
        position += layout.padding(option, size, position) + size
        if option == "s" or (option == "c" and not size):
            name = "s" if option == "s" else "c0"
            raise _ArgumentError(1, f"option '{name}' has no fixed size")
        if not option.isalnum():
            raise _ArgumentError(1, f"invalid format option '{option}'")
    return position


# The functions that are passed to libraries.lua, in the order in which it expects them.
FUNCTIONS: Final = (
    _pack_float,
    _unpack_float,
    _call_bit_function,
    _struct_pack,
    _struct_unpack,
    _struct_size,
)
