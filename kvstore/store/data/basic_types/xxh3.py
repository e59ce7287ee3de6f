"""The hash function that DIGEST uses: 64-bit XXH3, with the default secret and the seed 0.

It follows the xxHash specification, which has a separate algorithm for each range of input lengths.
The tests compare each of them with Redis 8.8.
"""

from operator import mul
from struct import unpack, unpack_from
from typing import Final

from kvstore.store.data.engine.block_strings import LongString

_MASK: Final = 2**64 - 1
_PRIMES_32: Final = (0x9E3779B1, 0x85EBCA77, 0xC2B2AE3D)
_PRIMES_64: Final = (
    *(0x9E3779B185EBCA87, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9),
    *(0x85EBCA77C2B2AE63, 0x27D4EB2F165667C5),
)
_SECRET: Final = bytes.fromhex(
    "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671f"
    "cb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c"
    "3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
    "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364"
    "eac5ac8334d3ebc3c581a0fffa1363eb170ddd51b7f0da49d316552629d4689e"
    "2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e"
)

# XXH3 reads a long input in 64-byte *stripes*. Each of a stripe's eight 64-bit words (*lanes*) is
# added to an accumulator. After every 1024 bytes, the accumulators are scrambled.
_LANES: Final = 8
_STRIPE_BYTES: Final = 64
_BLOCK_BYTES: Final = 1024
_BLOCK_SECRET: Final = b"".join(_SECRET[at : at + _STRIPE_BYTES] for at in range(0, 128, 8))
_LAST_STRIPE_SECRET: Final = _SECRET[121:185]
_SCRAMBLE_SECRET: Final = unpack("<8Q", _SECRET[128:])


def xxh3_64(string: bytes | LongString) -> int:
    """The hash of ``string``. A MiB takes about 25 ms."""
    length = len(string)
    data = string[:240]  # a longer input is read from ``string`` directly
    if length <= 16:
        return _hash_short(data)
    total = length * _PRIMES_64[0]
    if length <= 128:
        for at in range(0, (length + 1) // 2, 16):
            total += _mix(data, at, 2 * at) + _mix(data, length - 16 - at, 2 * at + 16)
    elif length <= 240:
        total = _avalanche(total + sum(_mix(data, at, at) for at in range(0, 128, 16)))
        total += sum(_mix(data, at, at - 125) for at in range(128, length - 15, 16))
        total += _mix(data, length - 16, 119)
    else:
        lanes = b"".join(each.to_bytes(8, "little") for each in _accumulators(string))
        total += sum(_mix(lanes, at, at + 11) for at in range(0, _STRIPE_BYTES, 16))
    return _avalanche(total)


def _hash_short(data: bytes) -> int:
    """The hash of up to 16 bytes."""
    length = len(data)
    if length > 8:
        low = _int(data[:8]) ^ _int(_SECRET[24:32]) ^ _int(_SECRET[32:40])
        high = _int(data[-8:]) ^ _int(_SECRET[40:48]) ^ _int(_SECRET[48:56])
        swapped = _int(low.to_bytes(8, "big"))
        return _avalanche(length + swapped + high + _fold(low * high))
    if length > 3:
        value = _int(data[-4:] + data[:4]) ^ _int(_SECRET[8:16]) ^ _int(_SECRET[16:24])
        value ^= (value << 49 | value >> 15) ^ (value << 24 | value >> 40)
        value = value * 0x9FB21C651E98DF25 & _MASK
        value = (value ^ (value >> 35) + length) * 0x9FB21C651E98DF25 & _MASK
        return value ^ value >> 28
    if length:
        value = _int(bytes((data[-1], length, data[0], data[length // 2])))
        value ^= _int(_SECRET[:4]) ^ _int(_SECRET[4:8])
    else:
        value = _int(_SECRET[56:64]) ^ _int(_SECRET[64:72])
    value = (value ^ value >> 33) * _PRIMES_64[1] & _MASK
    value = (value ^ value >> 29) * _PRIMES_64[2] & _MASK
    return value ^ value >> 32


def _accumulators(data: bytes | LongString) -> list[int]:
    """Run XXH3's main loop over an input of more than 240 bytes. Return its eight accumulators."""
    first, second, third = _PRIMES_32
    lanes = [third, *_PRIMES_64[:4], second, _PRIMES_64[4], first]
    last_block = (len(data) - 1) // _BLOCK_BYTES * _BLOCK_BYTES
    for at in range(0, last_block, _BLOCK_BYTES):
        lanes = _accumulate(lanes, data[at : at + _BLOCK_BYTES], _BLOCK_SECRET)
        pairs = zip(lanes, _SCRAMBLE_SECRET, strict=True)
        lanes = [(lane ^ lane >> 47 ^ secret) * first & _MASK for lane, secret in pairs]
    stripes = data[last_block : (len(data) - 1) // _STRIPE_BYTES * _STRIPE_BYTES]
    lanes = _accumulate(lanes, stripes, _BLOCK_SECRET[: len(stripes)])
    return _accumulate(lanes, data[-_STRIPE_BYTES:], _LAST_STRIPE_SECRET)


def _accumulate(lanes: list[int], stripes: bytes, secret: bytes) -> list[int]:
    """Run XXH3's accumulate step over ``stripes``, and return the new accumulators.

    A *stripe* is 64 bytes of input, and each of the eight accumulators (*lanes*) takes 8 bytes of
    it. A lane is summed over all stripes at once, so that the inner loop runs in C.
    """
    count = len(stripes) // 8
    values = unpack(f"<{count}Q", stripes)
    keyed = (_int(stripes) ^ _int(secret)).to_bytes(len(stripes), "little")
    halves = unpack(f"<{2 * count}I", keyed)
    products = [*map(mul, halves[::2], halves[1::2])]
    return [
        lane + sum(values[at ^ 1 :: _LANES]) + sum(products[at::_LANES]) & _MASK
        for at, lane in enumerate(lanes)
    ]


def _mix(data: bytes, at: int, secret_at: int) -> int:
    """Sixteen bytes of ``data`` mixed with sixteen bytes of the secret."""
    low, high = unpack_from("<QQ", data, at)
    secret_low, secret_high = unpack_from("<QQ", _SECRET, secret_at)
    return _fold((low ^ secret_low) * (high ^ secret_high))


def _fold(product: int) -> int:
    return (product ^ product >> 64) & _MASK


def _avalanche(value: int) -> int:
    value &= _MASK
    value = (value ^ value >> 37) * 0x165667919E3779F9 & _MASK
    return value ^ value >> 32


def _int(data: bytes) -> int:
    return int.from_bytes(data, "little")
