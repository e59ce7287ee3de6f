"""CRC-64 with the Jones polynomial: the checksum of Redis' dumps.

An integer stands for a polynomial over GF(2): bit n is the coefficient of x**n, and ^ is addition.
So Python's big integers do the work, thirty times as fast as a loop over the bytes.
"""

from typing import Final

_GENERATOR: Final = 1 << 64 | 0xAD93D23594C935A9
_REVERSED_BYTES: Final = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))

# These are the exponents of x**6953 + x**3171 + ... + 1. That polynomial was found by a search: it
# has few terms, and is a multiple of the CRC's generator. So x**6953 can be replaced with the sum
# of the other terms, which shortens a number without changing its CRC. The same works with all
# exponents doubled (the polynomial's square), which removes twice as many bits per step.
_TOP_EXPONENT: Final = 6953
_OTHER_EXPONENTS: Final = (3171, 2341, 1203, 716, 497, 329, 0)
_SQUARES: Final = 6
_CHUNK_BYTES: Final = 32 * 1024  # fits into the processor's cache


def crc64(data: bytes, before: int = 0) -> int:
    """Return the checksum of ``data``. To continue an earlier checksum, pass it as ``before``."""
    number = _reverse_bits(before)
    for start in range(0, len(data), _CHUNK_BYTES):
        # This CRC is reflected: it takes the lowest bit of each byte first.
        chunk = data[start : start + _CHUNK_BYTES].translate(_REVERSED_BYTES)
        # To compute a CRC, append 64 zero bits to the data, divide by the generator polynomial, and
        # keep the remainder.
        bits = int.from_bytes(chunk, "big") << 64
        number = _fold(number << 8 * len(chunk) ^ bits, _SQUARES)
    for squares in reversed(range(_SQUARES)):
        number = _fold(number, squares)
    return _reverse_bits(_remainder(number))


def _fold(number: int, squares: int) -> int:
    """Shorten ``number`` to at most ``_TOP_EXPONENT * 2**squares`` bits, keeping its CRC."""
    top = _TOP_EXPONENT << squares
    while high := number >> top:
        number ^= high << top
        for exponent in _OTHER_EXPONENTS:
            number ^= high << (exponent << squares)
    return number


def _remainder(number: int) -> int:
    remainder = 0
    for byte in number.to_bytes(-(-number.bit_length() // 8), "big"):
        remainder = (remainder << 8 & 0xFFFFFFFFFFFFFFFF | byte) ^ _REMAINDERS[remainder >> 56]
    return remainder


def _remainder_of_byte(byte: int) -> int:
    number = byte << 64
    while number >> 64:
        number ^= _GENERATOR << number.bit_length() - 65
    return number


_REMAINDERS: Final = tuple(map(_remainder_of_byte, range(256)))


def _reverse_bits(number: int) -> int:
    return int(f"{number:064b}"[::-1], 2)
