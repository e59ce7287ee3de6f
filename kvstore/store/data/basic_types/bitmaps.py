"""Bitmap commands. Bit 0 is the highest bit of the first byte."""

import operator
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial, reduce
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import iter_options, parse_int, syntax_error
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.block_strings import (
    VALUE_BYTES_MAX,
    LongString,
    build_string,
    edit_string,
    find_string,
    save_string,
)
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.version import REDIS_7_4_LEVEL

commands: Final = CommandGroup("bitmap")

_BAD_OFFSET: Final = "bit offset is not an integer or out of range"


def parse_offset(text: bytes, bits: int = 1) -> int:
    """Parse the offset of a field that is ``bits`` wide; raises BadRequestError."""
    try:
        offset = parse_int(text)
    except BadRequestError:
        raise BadRequestError(_BAD_OFFSET) from None
    if not 0 <= offset <= 8 * VALUE_BYTES_MAX - bits:
        raise BadRequestError(_BAD_OFFSET)
    return offset


# ---- One bit -----------------------------------------------------------------------------------


def parse_getbit(argv: Argv) -> int:
    """The offset that GETBIT names. Raises BadRequestError."""
    return parse_offset(argv[2])


@commands.read("GETBIT key offset", "2.2.0 fast", parse_getbit)
def getbit(keys: Keyspace, key: bytes, offset: int) -> Reply:
    """Returns one bit of a value. Bit 0 is the highest of the first byte."""
    return _read_bitfield(find_string(keys, key) or b"", offset, 1)


def parse_setbit(argv: Argv) -> tuple[int, int]:
    """The offset and the bit of SETBIT; raises BadRequestError."""
    offset = parse_offset(argv[2])
    if argv[3] not in {b"0", b"1"}:
        raise BadRequestError("bit is not an integer or out of range")
    return offset, int(argv[3])


@commands.write("SETBIT key offset bit", "2.2.0 amplifies", parse_setbit)
def setbit(keys: Keyspace, key: bytes, parsed: tuple[int, int]) -> Reply:
    """Sets one bit of a value. Returns the old bit."""
    offset, bit = parsed
    value = edit_string(keys, key, offset // 8 + 1)
    old_bit = _read_bitfield(value, offset, 1)
    if bit != old_bit:
        _set_field(value, offset, 1, bit)
    _put_if_changed(keys, key, value)
    return old_bit


def _put_if_changed(keys: Keyspace, key: bytes, value: bytearray | LongString) -> None:
    if value.is_changed if isinstance(value, LongString) else bytes(value) != keys.get(key):
        save_string(keys, key, value, "setbit")


# ---- Ranges ------------------------------------------------------------------------------------


# the most bytes processed at once, so that other threads get the GIL
_CHUNK_BYTES: Final = 64 * 1024
_FIRST_SEARCH_BYTES: Final = 128  # BITPOS reads this much first, as it often finds its bit early
# The cost of a scan for ``Blocks.read_budget``, which limits how long a read holds the store lock.
# This many bytes cost one unit.
_ELEMENT_BYTES: Final = 256


def _chunks(
    keys: Keyspace, value: bytes | LongString, span: range, size_bytes: int = _CHUNK_BYTES
) -> Iterator[tuple[int, int, bytes]]:
    """Yield a range of bits in chunks: (first bit, end bit, the bytes that contain those bits).

    The first chunk has ``size_bytes``, and later ones grow up to _CHUNK_BYTES.
    """
    start = span.start
    while start < span.stop:
        stop = min(start + 8 * size_bytes, span.stop)
        keys.blocks.charge_read((stop - start) // (8 * _ELEMENT_BYTES))
        yield start, stop, value[start // 8 : (stop + 7) // 8]
        start, size_bytes = stop, min(8 * size_bytes, _CHUNK_BYTES)


def _parse_bit_range(value: bytes | LongString, args: Sequence[bytes]) -> range:
    """Return the bit positions that ``start end [BYTE|BIT]`` selects. Raises BadRequestError."""
    if len(args) > 3:
        raise syntax_error()
    start = parse_int(args[0]) if args else 0
    end = parse_int(args[1]) if len(args) > 1 else -1
    unit = args[2].upper() if len(args) > 2 else b"BYTE"
    if unit not in {b"BYTE", b"BIT"}:
        raise syntax_error()
    bits = 8 if unit == b"BYTE" else 1
    length = len(value) * 8 // bits
    start, end = (max(index + length if index < 0 else index, 0) for index in (start, end))
    end = min(end, length - 1)
    return range(start * bits, (end + 1) * bits)


def _check_bit_range(keys: Keyspace, args: Sequence[bytes]) -> None:
    """Reject a wrong range even if the key is missing. Below level 12, such a request succeeds."""
    if args and keys.context.level >= REDIS_7_4_LEVEL:
        _parse_bit_range(b"", args)


@commands.read("BITCOUNT key [start end [BYTE|BIT]]", "2.6.0 brief")
def bitcount(keys: Keyspace, key: bytes, args: Argv) -> Reply:
    """Counts the bits that are 1."""
    if len(args) == 1 and keys.context.level >= REDIS_7_4_LEVEL:
        raise syntax_error()
    _check_bit_range(keys, args)
    value = find_string(keys, key)
    if value is None:
        return 0
    if len(args) == 1:
        raise syntax_error()
    if len(args) in (2, 3) and parse_int(args[1]) < parse_int(args[0]) < 0:
        return 0  # Both indexes are negative, and the end is before the start.
    return sum(
        _read_bitfield(data, start % 8, stop - start).bit_count()
        for start, stop, data in _chunks(keys, value, _parse_bit_range(value, args))
    )


def parse_bitpos(argv: Argv) -> int:
    """The bit that BITPOS looks for; raises BadRequestError."""
    bit = parse_int(argv[2])
    if bit not in {0, 1}:
        raise BadRequestError("The bit argument must be 1 or 0.")
    return bit


@commands.read("BITPOS key bit [start [end [BYTE|BIT]]]", "2.8.7 brief", parse_bitpos)
def bitpos(keys: Keyspace, key: bytes, argv: Argv, bit: int) -> Reply:
    """Returns the position of the first bit that is 0 or 1, or -1."""
    _check_bit_range(keys, argv[3:])
    value = find_string(keys, key)
    if value is None:
        return -1 if bit else 0
    span = _parse_bit_range(value, argv[3:])
    if not span:
        return -1
    for start, stop, data in _chunks(keys, value, span, _FIRST_SEARCH_BYTES):
        # Skip a chunk without the wanted bit. Comparing bytes is much faster than converting them
        # to an int.
        if data == (b"\0" if bit else b"\xff") * len(data):
            continue
        bits = _read_bitfield(data, start % 8, stop - start)
        if found := bits if bit else bits ^ ((1 << stop - start) - 1):
            return stop - found.bit_length()
    # As in Redis, the string counts as padded with zeros, unless the range has an explicit end.
    return -1 if bit or len(argv) > 4 else 8 * len(value)


# ---- Several strings ---------------------------------------------------------------------------

_OPERATIONS: Final[Mapping[bytes, Callable[[int, int], int]]] = {
    b"AND": operator.and_,
    b"OR": operator.or_,
    b"XOR": operator.xor,
}


def parse_bitop(argv: Argv) -> bytes:
    """Parse BITOP's operation, and check its number of keys. Raises BadRequestError."""
    name = argv[1].upper()
    if name == b"NOT" and len(argv) != 4:
        raise BadRequestError("BITOP NOT must be called with a single source key.")
    if name != b"NOT" and name not in _OPERATIONS:
        raise syntax_error()
    return name


@commands.write(
    "BITOP operation key source [source ...]", "2.6.0 amplifies: OW update, RO access", parse_bitop
)
def bitop(keys: Keyspace, key: bytes, sources: Argv, name: bytes) -> Reply:
    """Combines values bit by bit (AND, OR, XOR or NOT), and stores the result in a key.

    Shorter strings are padded with zero bytes. The reply is the length of the result.
    """
    values = [find_string(keys, source) or b"" for source in sources]
    length = max(map(len, values))
    if not length:
        if keys.get(key) is not None:
            keys.delete(key)
        return 0
    build_string(keys, key, length, partial(_combine_chunk, name, values))
    return length


def _combine_chunk(
    name: bytes, values: Sequence[bytes | LongString], start: int, size_bytes: int
) -> bytes:
    numbers = (_read_bitfield(value, 8 * start, 8 * size_bytes) for value in values)
    if name == b"NOT":
        return (next(numbers) ^ ((1 << 8 * size_bytes) - 1)).to_bytes(size_bytes)
    return reduce(_OPERATIONS[name], numbers).to_bytes(size_bytes)


# ---- Fields of several bits --------------------------------------------------------------------

_TYPE: Final = re.compile(rb"([iu])([1-9][0-9]?)")


class _BitfieldOperation(NamedTuple):
    """One operation of BITFIELD."""

    name: bytes  # GET, SET or INCRBY
    is_signed: bool
    bits: int
    offset: int
    amount: int = 0
    overflow: bytes = b"WRAP"  # the OVERFLOW mode: WRAP, SAT or FAIL

    def apply_overflow(self, number: int) -> int | None:
        """Apply the overflow policy to ``number``; None if it overflows under FAIL."""
        low = -(1 << (self.bits - 1)) if self.is_signed else 0
        high = low + (1 << self.bits) - 1
        if low <= number <= high:
            return number
        match self.overflow:
            case b"WRAP":
                return (number - low) % (1 << self.bits) + low
            case b"SAT":
                return max(low, min(number, high))
        return None


def parse_bitfield(argv: Argv) -> Sequence[_BitfieldOperation]:
    """The operations of BITFIELD or BITFIELD_RO; raises BadRequestError."""
    operations = list(_parse_operations(argv[2:]))
    if argv[0].upper() == b"BITFIELD_RO" and any(each.name != b"GET" for each in operations):
        raise BadRequestError("BITFIELD_RO only supports the GET subcommand")
    return operations


_OPERAND_COUNTS: Final = {b"GET": 2, b"SET": 3, b"INCRBY": 3, b"OVERFLOW": 1}


def _parse_operations(args: Argv) -> Iterator[_BitfieldOperation]:
    overflow = b"WRAP"
    for name, rest in iter_options(args, _OPERAND_COUNTS):
        if len(rest) != _OPERAND_COUNTS.get(name):
            raise syntax_error()
        if name == b"OVERFLOW":
            overflow = rest[0].upper()
            if overflow not in {b"WRAP", b"SAT", b"FAIL"}:
                raise BadRequestError("Invalid OVERFLOW type specified")
        elif name == b"GET":
            yield _BitfieldOperation(name, *_parse_field(*rest))
        else:
            yield _BitfieldOperation(name, *_parse_field(*rest[:2]), parse_int(rest[2]), overflow)


def _only_reads(argv: Argv) -> bool:
    return all(
        name not in (b"SET", b"INCRBY") for name, _ in iter_options(argv[2:], _OPERAND_COUNTS)
    )


def _parse_field(kind: bytes, offset: bytes) -> tuple[bool, int, int]:
    """Parse a field's type and offset into (is_signed, bits, offset)."""
    found = _TYPE.fullmatch(kind)
    if found is None or (bits := int(found[2])) > (64 if found[1] == b"i" else 63):
        raise BadRequestError(
            "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but "
            "i64 is."
        )
    if offset.startswith(b"#"):  # "#n" means the n-th field of this width
        offset = b"%d" % (parse_offset(offset[1:]) * bits)
    return found[1] == b"i", bits, parse_offset(offset, bits)


@commands.write(
    "BITFIELD key [GET type offset|SET type offset n|INCRBY type offset n|OVERFLOW WRAP|OVERFLOW "
    "SAT|OVERFLOW FAIL ...]",
    "3.2.0 amplifies",
    parse_bitfield,
    only_reads=_only_reads,
)
@commands.read("BITFIELD_RO key [GET type offset ...]", "6.0.0 fast", parse_bitfield)
def bitfield(keys: Keyspace, key: bytes, operations: Sequence[_BitfieldOperation]) -> Reply:
    """Reads and changes integers of 1 to 64 bits within a value, such as u8 or i16.

    BITFIELD_RO: Like BITFIELD, but can only read.

    The value is extended to cover every SET and INCRBY, even one that OVERFLOW FAIL then skips.
    """
    ends = [(each.offset + each.bits + 7) // 8 for each in operations if each.name != b"GET"]
    value = edit_string(keys, key, max(ends, default=0))
    replies: list[Reply] = []
    for each in operations:
        number = _read_bitfield(value, each.offset, each.bits)
        if each.is_signed and number >> (each.bits - 1):
            number -= 1 << each.bits
        if each.name == b"GET":
            replies.append(number)
            continue
        # As in Redis, SET on an unsigned field reads a negative number as unsigned 64-bit.
        amount = each.amount if each.is_signed else each.amount % (1 << 64)
        new_number = each.apply_overflow(amount if each.name == b"SET" else number + each.amount)
        if new_number is None:
            replies.append(None)
            continue
        _set_field(value, each.offset, each.bits, new_number % (1 << each.bits))
        replies.append(number if each.name == b"SET" else new_number)
    if ends:
        _put_if_changed(keys, key, value)
    return replies


# ---- Bits of a string --------------------------------------------------------------------------


def _read_bitfield(value: bytes | bytearray | LongString, offset: int, bits: int) -> int:
    """Read a bit field as an unsigned integer. The string is padded with zeros."""
    first, end = offset // 8, (offset + bits + 7) // 8
    number = int.from_bytes(value[first:end].ljust(end - first, b"\0"))
    if bits == 8 * (end - first):
        return number
    return number >> (8 * end - offset - bits) & ((1 << bits) - 1)


def _set_field(value: bytearray | LongString, offset: int, bits: int, number: int) -> None:
    """Write a number into a bit field. The string must already be long enough."""
    first, end = offset // 8, (offset + bits + 7) // 8
    shift = 8 * end - offset - bits
    mask = ((1 << bits) - 1) << shift
    whole = int.from_bytes(value[first:end]) & ~mask | number << shift
    value[first:end] = whole.to_bytes(end - first)
