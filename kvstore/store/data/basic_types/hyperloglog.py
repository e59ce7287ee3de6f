"""HyperLogLog: estimates the number of distinct elements, in at most 12 KB.

An element's hash selects one of 16,384 registers. The rest of the hash ends in a run of zeros, and
the register keeps the longest run that it has seen. The value is a string in Redis' own format:

    HYLL  encoding  3 unused bytes  the last count (8 bytes, little-endian)  registers

    dense   6 bits for each register, the lowest bits first
    sparse  00nnnnnn           n+1 registers are 0
            01nnnnnn nnnnnnnn  n+1 registers are 0, with a 14-bit n (XZERO)
            1vvvvvnn           n+1 registers are v+1

The same registers can have several sparse encodings. This module edits them as Redis does, so that
both produce the same bytes, except in rare cases when many registers change at once.
"""

import re
import struct
from binascii import a2b_base64, b2a_base64
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import accumulate
from math import inf, sqrt
from string import ascii_lowercase, ascii_uppercase, digits
from typing import Final
from zlib import adler32

from kvstore.errors import BadRequestError, TooLargeError
from kvstore.protocol.arguments import printable
from kvstore.protocol.replies import OK, Argv, Reply, SimpleString
from kvstore.store.data.engine.block_strings import LongString, find_string
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace

commands: Final = CommandGroup("hyperloglog")

# Elements are limited in size, because every node hashes them in Python, under the store lock.
ELEMENT_BYTES_MAX: Final = 64 * 1024

_INDEX_BITS: Final = 14
_REGISTERS: Final = 1 << _INDEX_BITS
_HASH_BITS: Final = 64 - _INDEX_BITS  # the bits of a hash in which the run of zeros is counted
_HEADER_BYTES: Final = 16
_ENCODING_OFFSET: Final = 4
_DENSE: Final = 0
_SPARSE: Final = 1
_DENSE_BYTES: Final = _HEADER_BYTES + _REGISTERS * 6 // 8
_SPARSE_BYTES_MAX: Final = 3000  # Redis' hll-sparse-max-bytes
_SPARSE_VALUE_MAX: Final = 32
_SPARSE_VALUES: Final = bytes(range(_SPARSE_VALUE_MAX + 1))
# To add more elements than this, the sparse encoding is rebuilt rather than edited in place.
_SPARSE_EDITS_MAX: Final = 100
# Merging one HyperLogLog counts as this many elements in the read budget, which limits how long a
# read may hold the store lock.
_MERGE_COST: Final = 500
_EMPTY: Final = b"HYLL\x01" + bytes(11) + b"\x7f\xff"
# This bit in the last byte of the cached count means that the count is out of date.
_CACHE_STALE: Final = 0x80


class InvalidHyperLogLogError(BadRequestError):
    """The key holds a string that is not a HyperLogLog."""

    resp_code = "WRONGTYPE"

    def __init__(self) -> None:
        super().__init__("Key is not a valid HyperLogLog string value.")


class CorruptHyperLogLogError(BadRequestError):
    """The string has a HyperLogLog header, but the wrong number of registers."""

    resp_code = "INVALIDOBJ"

    def __init__(self) -> None:
        super().__init__("Corrupted HLL object detected")


# ---- Elements ------------------------------------------------------------------------------------

_MASK: Final = 2**64 - 1
_FACTOR: Final = 0xC6A4A7935BD1E995
_SEED: Final = 0xADC83B19
_LANE_BYTES: Final = 16
_LANES_MIN: Final = 8  # fewer elements than this are faster to hash one by one
_ONE_IN_A_LANE: Final = (1).to_bytes(_LANE_BYTES, "little")


def _murmur_hash(size: int, words: Iterable[int], ones: int = 1) -> int:
    """Return the MurmurHash64A of ``size`` bytes, which are given as 64-bit words.

    One call can also hash many elements of equal size side by side, as SIMD would. Each of
    ``words`` is then a big integer that holds one word of every element, in *lanes* of 128 bits.
    ``ones`` has the value 1 in each lane, and the result has each element's hash in its lane.
    """
    mask, number = ones * _MASK, ones * (_SEED ^ size * _FACTOR & _MASK)
    for word in words:
        if (size := size - 8) >= 0:
            word = word * _FACTOR & mask
            word = ((word ^ word >> 47) & mask) * _FACTOR & mask
        number = (number ^ word) * _FACTOR & mask
    number = ((number ^ number >> 47) & mask) * _FACTOR & mask
    return number ^ number >> 47


def _hash_element(element: bytes) -> int:
    words = struct.unpack_from(f"<{(len(element) + 7) // 8}Q", element + bytes(7))
    return _murmur_hash(len(element), words)


def _hash_in_lanes(elements: Sequence[bytes]) -> Sequence[int]:
    """Hash many elements of the same length at once, by packing them into big integers."""
    size, count = len(elements[0]), len(elements)
    gaps = ((at, bytes(_LANE_BYTES - min(size - at, 8))) for at in range(0, size, 8))
    columns = (gap.join([each[at : at + 8] for each in elements]) for at, gap in gaps)
    words = (int.from_bytes(column, "little") for column in columns)
    lanes = _murmur_hash(size, words, int.from_bytes(_ONE_IN_A_LANE * count, "little"))
    return struct.unpack(f"<{2 * count}Q", lanes.to_bytes(count * _LANE_BYTES, "little"))[::2]


def _hash_elements(elements: Sequence[bytes]) -> Iterable[int]:
    """The hash of each element, in order."""
    if len(elements) < _LANES_MIN:
        return map(_hash_element, elements)
    by_length: dict[int, list[bytes]] = {}
    for element in elements:
        by_length.setdefault(len(element), []).append(element)
    hashes = {
        size: map(_hash_element, each) if len(each) < _LANES_MIN else iter(_hash_in_lanes(each))
        for size, each in by_length.items()
    }
    return [next(hashes[len(element)]) for element in elements]


def _register_and_rank(number: int) -> tuple[int, int]:
    """Return the register that a hash selects, and the value to which it raises that register."""
    rest = number >> _INDEX_BITS | 1 << _HASH_BITS
    return number % _REGISTERS, (rest & -rest).bit_length()


# ---- All registers at once -----------------------------------------------------------------------
# These functions use one byte per register. They never loop over the registers in Python, but use
# ``translate`` and big-integer arithmetic, which run in C.

_LOW, _HIGH = 0x3F, 0xC0
_TOP_BITS: Final = int.from_bytes(b"\x80" * _REGISTERS)

# The dense encoding is converted with the base64 codec, which also packs 6-bit values. Base64 puts
# the highest bits first and Redis the lowest, so the data is reversed before and after.
_DIGITS: Final = (ascii_uppercase + ascii_lowercase + digits + "+/").encode()
_TO_DIGITS: Final = bytes.maketrans(bytes(range(64)), _DIGITS)
_FROM_DIGITS: Final = bytes.maketrans(_DIGITS, bytes(range(64)))


def _from_dense(packed: bytes) -> bytes:
    return b2a_base64(packed[::-1], newline=False)[::-1].translate(_FROM_DIGITS)


def _to_dense(registers: bytes) -> bytes:
    return a2b_base64(registers.translate(_TO_DIGITS)[::-1])[::-1]


def _sum_bytes(data: bytes) -> int:
    """Return the sum of the bytes. The result is correct only if that sum is below 65,521.

    This is fast because the low half of an Adler-32 checksum is that sum.
    """
    return adler32(data, 0) & 0xFFFF


def _merge_registers_by_max(arrays: Iterable[bytes]) -> bytes:
    """The element-wise maximum of register arrays."""
    numbers = map(int.from_bytes, arrays)
    highest = next(numbers, 0)
    for number in numbers:
        # Compare all bytes with one subtraction. Registers are below 128, so after setting the top
        # bit of each byte of ``number``, no byte borrows from its neighbour. The top bit survives
        # exactly in the bytes where ``number`` is at least ``highest``.
        is_higher = ((number | _TOP_BITS) - highest) & _TOP_BITS
        highest ^= (number ^ highest) & is_higher - (is_higher >> 7)
    return highest.to_bytes(_REGISTERS)


# ---- The sparse encoding -------------------------------------------------------------------------

_IS_VALUE: Final = 0x80
_ZEROS_MAX: Final = 64  # the longest run of zeros that a one-byte opcode can encode
_VALUES_MAX: Final = 4
# Matches a two-byte run of zeros (XZERO), or a sequence of one-byte opcodes.
_OPCODES: Final = re.compile(rb"[\x40-\x7f][\x00-\xff]|[^\x40-\x7f]{1,128}")
# Matches a sequence of one-byte opcodes together with the two-byte run of zeros (XZERO) after it.
# Searching with this needs half as many matches as with ``_OPCODES``, so it is faster.
_OPCODE_GROUPS: Final = re.compile(rb"([^\x40-\x7f]{0,128})([\x40-\x7f][\x00-\xff])?")
# For each one-byte opcode: how many registers it covers, and the values of those registers.
_SPANS: Final = bytes((byte & 3 if byte & _IS_VALUE else byte & _LOW) + 1 for byte in range(256))
_VALUES: Final = [
    bytes([(byte >> 2 & 31) + 1 if byte & _IS_VALUE else 0]) * _SPANS[byte] for byte in range(256)
]


def _is_xzero(opcode: int) -> bool:
    return opcode & _HIGH == 0x40


def _xzero_span(opcodes: bytes) -> int:
    return int.from_bytes(opcodes) - 0x4000 + 1


def _from_sparse(data: bytes) -> bytes:
    parts, size = [], 0
    for match in _OPCODES.finditer(data):
        opcodes = match[0]
        if _is_xzero(opcodes[0]):
            parts.append(bytes(_xzero_span(opcodes)))
        else:
            parts += map(_VALUES.__getitem__, opcodes)
        size += len(parts[-1])
        if size > _REGISTERS:
            break
    registers = b"".join(parts)
    if len(registers) != _REGISTERS:
        raise CorruptHyperLogLogError
    return registers


def _encode_run(value: int, count: int) -> bytes:
    """The opcode for ``count`` registers with this value."""
    if not count:
        return b""
    if value:
        return bytes([_IS_VALUE | value - 1 << 2 | count - 1])
    return bytes([count - 1]) if count <= _ZEROS_MAX else (0x4000 + count - 1).to_bytes(2)


_RUNS: Final = re.compile(rb"\0+|([^\0])\1{0,3}")


def _to_sparse(registers: bytes) -> bytes:
    """The shortest sparse encoding of the registers."""
    runs = (match[0] for match in _RUNS.finditer(registers))
    return b"".join([_encode_run(run[0], len(run)) for run in runs])


def _find_opcode(data: bytearray, index: int) -> tuple[int, int, int, int]:
    """Find the opcode that covers a register.

    Returns its offset, its first register, its span, and the offset of the previous opcode.
    """
    first, at, before = 0, _HEADER_BYTES, _HEADER_BYTES
    for short, xzero in map(re.Match.groups, _OPCODE_GROUPS.finditer(data, _HEADER_BYTES)):
        if short:
            spans = short.translate(_SPANS)
            if index < (end := first + _sum_bytes(spans)):
                starts = [*accumulate(spans, initial=first)]
                number = bisect_right(starts, index) - 1
                at += number
                return at, starts[number], spans[number], at - 1 if number else before
            first, at = end, at + len(short)
            before = at - 1
        if xzero:
            span = (xzero[0] - 0x40 << 8) + xzero[1] + 1  # inlines ``_xzero_span`` for speed
            if index < first + span:
                return at, first, span, before
            first, before, at = first + span, at, at + 2
    raise CorruptHyperLogLogError


def _merge_adjacent(data: bytearray, at: int) -> None:
    """Merge neighbouring runs of the same register value into one opcode.

    As in Redis, only about five opcodes from the offset ``at`` on are examined.
    """
    for _ in range(5):
        if at + 1 >= len(data):
            return
        opcode, following = data[at : at + 2]
        if not opcode & _IS_VALUE:
            at += 2 if _is_xzero(opcode) else 1
            continue
        count = _SPANS[opcode] + _SPANS[following]
        if opcode >> 2 == following >> 2 and count <= _VALUES_MAX:
            data[at : at + 2] = bytes([opcode & ~3 | count - 1])
        else:
            at += 1


# ---- One HyperLogLog -----------------------------------------------------------------------------


class HyperLogLog:
    """A mutable HyperLogLog in Redis' string format."""

    def __init__(self, data: bytes | None) -> None:
        """``data`` is the stored string, or None to create an empty HyperLogLog."""
        self._data = bytearray(data or _EMPTY)

    def to_bytes(self) -> bytes:
        """Return the string to store after a change. Its cached count is marked as stale."""
        self._data[_HEADER_BYTES - 1] |= _CACHE_STALE
        return bytes(self._data)

    def registers(self) -> bytes:
        return _decode_registers(bytes(self._data))

    def update_register_max(self, index: int, value: int) -> bool:
        """Raise a register to at least ``value``; returns whether it changed."""
        if self._data[_ENCODING_OFFSET] == _SPARSE:
            return self._update_sparse_register(index, value)
        byte, shift = divmod(index * 6, 8)
        byte += _HEADER_BYTES
        pair = int.from_bytes(self._data[byte : byte + 2], "little")
        old = pair >> shift & _LOW
        if old >= value:
            return False
        pair += value - old << shift
        size = min(2, len(self._data) - byte)
        self._data[byte : byte + size] = pair.to_bytes(size, "little")
        return True

    def _update_sparse_register(self, index: int, value: int) -> bool:
        data = self._data
        at, first, span, before = _find_opcode(data, index)
        old = _VALUES[data[at]][0] if data[at] & _IS_VALUE else 0
        if old >= value:
            return False
        if value <= _SPARSE_VALUE_MAX:
            end = first + span
            opcodes = (
                _encode_run(old, index - first)
                + _encode_run(value, 1)
                + _encode_run(old, end - index - 1)
            )
            size = 2 if _is_xzero(data[at]) else 1
            more_bytes = len(opcodes) - size
            if more_bytes <= 0 or len(data) + more_bytes <= _SPARSE_BYTES_MAX:
                data[at : at + size] = opcodes
                _merge_adjacent(data, before)
                return True
        self.fill(self.registers())
        return self.update_register_max(index, value)

    def add(self, elements: Sequence[bytes]) -> bool:
        """Add elements; returns whether any register changed."""
        updates = [*map(_register_and_rank, _hash_elements(elements))]
        if len(updates) <= _SPARSE_EDITS_MAX or self._data[_ENCODING_OFFSET] == _DENSE:
            return sum([self.update_register_max(index, value) for index, value in updates]) > 0
        registers = bytearray(_REGISTERS)
        for index, value in updates:
            registers[index] = max(registers[index], value)
        return self.merge(bytes(registers))

    def merge(self, registers: bytes) -> bool:
        """Raise each register to its value in ``registers``. Return whether any changed."""
        own = self.registers()
        highest = _merge_registers_by_max((own, registers))
        if self._data[_ENCODING_OFFSET] == _SPARSE and not highest.translate(None, _SPARSE_VALUES):
            opcodes = _to_sparse(highest)
            if _HEADER_BYTES + len(opcodes) <= _SPARSE_BYTES_MAX:
                self._data[_HEADER_BYTES:] = opcodes
                return highest != own
        self.fill(highest)
        return highest != own

    def make_dense(self) -> bytes:
        """Convert to the dense encoding and return the value. The cached count stays valid."""
        if self._data[_ENCODING_OFFSET] == _SPARSE:
            self.fill(self.registers())
        return bytes(self._data)

    def fill(self, registers: bytes) -> None:
        """Set all registers, and switch to the dense encoding."""
        self._data[_ENCODING_OFFSET] = _DENSE
        self._data[_HEADER_BYTES:] = _to_dense(registers)


def _decode_registers(data: bytes) -> bytes:
    """Decode a stored HyperLogLog into one byte per register. Raises CorruptHyperLogLogError."""
    opcodes = data[_HEADER_BYTES:]
    return _from_sparse(opcodes) if data[_ENCODING_OFFSET] == _SPARSE else _from_dense(opcodes)


def _union_registers(values: Iterable[bytes]) -> bytes:
    """The registers of the union of these HyperLogLogs."""
    return _merge_registers_by_max(map(_decode_registers, values))


# ---- The estimate --------------------------------------------------------------------------------
# Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches", arXiv:1702.01284.


# 1 / (2 ln 2). It is a literal because ``math.log`` may differ between machines.
_ERTL_FACTOR: Final = 0.7213475204444817


def _count_registers(registers: bytes, value: int) -> int:
    """How many registers have this value."""
    if value not in registers:
        return 0
    # ``bytes.count`` takes several times as long, because the processor can't predict its branches.
    return _sum_bytes(registers.translate(bytes(value) + b"\1" + bytes(255 - value)))


def _estimate(registers: bytes) -> int:
    """Estimate the cardinality from the registers. Raises CorruptHyperLogLogError."""
    counts = [_count_registers(registers, value) for value in range(_HASH_BITS + 2)]
    total = _REGISTERS * _tau(1 - counts[-1] / _REGISTERS)
    for value in range(_HASH_BITS, 0, -1):
        total = (total + counts[value]) / 2
    total += _REGISTERS * _sigma(counts[0] / _REGISTERS)
    if not total:  # only a forged value has all registers this high
        raise CorruptHyperLogLogError
    return int(_ERTL_FACTOR * _REGISTERS**2 / total + 0.5)


def _sigma(x: float) -> float:
    if x == 1:
        return inf
    total, before, factor = x, -1.0, 1.0
    while total != before:
        x *= x
        before = total
        total += x * factor
        factor *= 2
    return total


def _tau(x: float) -> float:
    if x in (0, 1):
        return 0
    total, before, factor = 1 - x, -1.0, 1.0
    while total != before:
        x = sqrt(x)
        before = total
        factor /= 2
        total -= (1 - x) * (1 - x) * factor
    return total / 3


@lru_cache(maxsize=256)
def _count(data: bytes) -> int:
    """Return the cardinality of a stored HyperLogLog.

    Redis writes the result back into the value. Here a read must not change the state, so the
    result is cached by ``lru_cache`` instead.
    """
    if not data[_HEADER_BYTES - 1] & _CACHE_STALE:
        return int.from_bytes(data[_HEADER_BYTES - 8 : _HEADER_BYTES], "little")
    return _estimate(_decode_registers(data))


# ---- Commands ------------------------------------------------------------------------------------


def _get_hll(keys: Keyspace, key: bytes) -> bytes | None:
    """The HyperLogLog that a key holds. Raises BadRequestError for anything else."""
    value = find_string(keys, key)
    if value is None:
        return None
    if (
        isinstance(value, LongString)
        or len(value) < _HEADER_BYTES
        or not value.startswith(b"HYLL")
        or value[_ENCODING_OFFSET] not in (_DENSE, _SPARSE)
        or (value[_ENCODING_OFFSET] == _DENSE and len(value) != _DENSE_BYTES)
    ):
        raise InvalidHyperLogLogError
    return value


def _get_hlls(keys: Keyspace, names: Sequence[bytes]) -> list[bytes]:
    keys.report_expired(names)
    return [value for name in dict.fromkeys(names) if (value := _get_hll(keys, name)) is not None]


def check_pfadd(argv: Argv) -> None:
    """Raise TooLargeError if an element of PFADD is too long."""
    if max(map(len, argv[2:]), default=0) > ELEMENT_BYTES_MAX:
        raise TooLargeError(f"an element may have {ELEMENT_BYTES_MAX} bytes at most")


@commands.write("PFADD key [element ...]", "2.8.9 fast: RW insert", check=check_pfadd)
def pfadd(keys: Keyspace, key: bytes, elements: Argv) -> Reply:
    """Adds elements to a HyperLogLog. Returns 1 if its estimate may have changed, else 0."""
    old = _get_hll(keys, key)
    counter = HyperLogLog(old)
    if not counter.add(elements) and old is not None:
        return 0
    keys.put(key, counter.to_bytes(), keys.expiry_of(key), "pfadd")
    return 1


@commands.read("PFCOUNT key [key ...]", "2.8.9 brief: RW access")
def pfcount(keys: Keyspace, names: Argv) -> Reply:
    """Estimates how many different elements were added."""
    values = _get_hlls(keys, names)
    if len(names) == 1:
        return _count(*values) if values else 0
    keys.blocks.charge_read(_MERGE_COST * len(values))
    return _estimate(_union_registers(values))


@commands.write("PFMERGE destination [source ...]", "2.8.9 amplifies: RW access insert, RO access")
def pfmerge(keys: Keyspace, argv: Argv) -> Reply:
    """Merges HyperLogLogs."""
    values = _get_hlls(keys, argv[1:])
    own = _get_hll(keys, argv[1])
    counter, registers = HyperLogLog(own), _union_registers(values)
    if any(value[_ENCODING_OFFSET] == _DENSE for value in values):
        counter.fill(registers)
    else:
        counter.merge(registers)
    merged = counter.to_bytes()
    keys.require_memory(len(merged) - len(own or b""))
    keys.put(argv[1], merged, keys.expiry_of(argv[1]), "pfadd")
    return OK


# ---- For tests -----------------------------------------------------------------------------------


@commands.write("PFDEBUG DECODE|ENCODING|GETREG|TODENSE key", "2.8.9 admin: RW access")
def pfdebug(keys: Keyspace, argv: Argv) -> Reply:
    """Shows the inside of a HyperLogLog.

    As in Redis, GETREG also converts the value to the dense encoding.
    """
    _, subcommand, key = argv
    value = _get_hll(keys, key)
    if value is None:
        raise BadRequestError("The specified key does not exist")
    is_sparse = value[_ENCODING_OFFSET] == _SPARSE
    match subcommand.upper():
        case b"ENCODING":
            return SimpleString("sparse" if is_sparse else "dense")
        case b"DECODE":
            if not is_sparse:
                raise BadRequestError("HLL encoding is not sparse")
            return _format_opcodes(value)
        case b"GETREG" | b"TODENSE" as name:
            if is_sparse:
                dense = HyperLogLog(value).make_dense()
                keys.put(key, dense, keys.expiry_of(key), "", keeps_version=True)
            return list(_decode_registers(value)) if name == b"GETREG" else int(is_sparse)
    raise BadRequestError(f"Unknown PFDEBUG subcommand '{printable(subcommand)}'")


def _format_opcodes(data: bytes) -> bytes:
    """The opcodes of the sparse encoding as text, such as ``Z:16383 v:1,1``."""
    shown = []
    for match in _OPCODES.finditer(data, _HEADER_BYTES):
        opcodes = match[0]
        if _is_xzero(opcodes[0]):
            shown.append(f"Z:{_xzero_span(opcodes)}")
            continue
        for opcode in opcodes:
            kind = f"v:{_VALUES[opcode][0]}," if opcode & _IS_VALUE else "z:"
            shown.append(f"{kind}{_SPANS[opcode]}")
    return " ".join(shown).encode()


_TESTED: Final = (1, 100, 1000)  # the cardinalities that PFSELFTEST tries
_ERROR_MAX: Final = 0.05  # the tolerated relative error; the standard error is 0.008


def self_test() -> Reply:
    """Run PFSELFTEST: check the dense encoding, and that estimates are close to the truth.

    Return OK, or raise BadRequestError.
    """
    registers = bytes(index * index % (_LOW + 1) for index in range(_REGISTERS))
    if _from_dense(_to_dense(registers)) != registers:
        raise BadRequestError("TESTFAILED registers do not come back as they were")
    for count in _TESTED:
        counter = HyperLogLog(None)
        counter.add([b"%d" % number for number in range(count)])
        found = _estimate(counter.registers())
        if abs(found - count) > count * _ERROR_MAX:
            raise BadRequestError(f"TESTFAILED {found} is too far from {count}")
    return OK
