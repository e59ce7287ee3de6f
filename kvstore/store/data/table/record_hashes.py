"""The hash of one key, with its value, version and expiry.

Nodes check that their data is identical by comparing the sum of these hashes. During an upgrade,
nodes of different releases do so too, so these functions must never change.
"""

import struct
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final
from zlib import crc32

# The term of ``record_hash`` for a ``str`` value, from its bytes and its key's multiplier.
text_hash: Final = crc32

RecordHash = Callable[[bytes, bytes | str, int, int], int]  # (key, value, version, expiry) -> hash


def record_hash(key: bytes, value: Any, version: int, expires_at: int) -> int:
    """Hash a key with its value, version and expiry, at cluster level 2 and above.

    The hash detects bugs and bad memory, not attacks. It includes the key's length, because
    otherwise the key ``ab`` with the value ``c`` would hash like ``a`` with ``bc``.
    """
    # Collections and very long strings are stored as ``str``. Such a value may be just a pointer to
    # its blocks, and a write to those blocks often leaves the pointer unchanged. The version is
    # added outside the CRC, so that such a write need not compute the CRC again.
    if type(value) is str:
        weight = version_hash_multiplier(key)
        return text_hash(value.encode("latin-1"), weight) + version * weight + expires_at
    return crc32(value, crc32(key, version + len(key) & 0xFFFFFFFF)) + version + expires_at


def text_hash_change(key: bytes, version_change: int, expiry_change: int) -> int:
    """Return how ``record_hash`` changes for a key whose ``str`` value stays the same."""
    return version_change * version_hash_multiplier(key) + expiry_change


def version_hash_multiplier(key: bytes) -> int:
    """Return the odd number by which ``record_hash`` multiplies this key's version.

    Each key has its own multiplier. With a common one, the sum of all keys' hashes would stay the
    same if two keys swapped their versions.
    """
    return crc32(key, len(key)) | 1


_pack_hash_header = struct.Struct(">IQQ").pack
_unpack_hash = struct.Struct(">Q").unpack


def legacy_record_hash(key: bytes, value: bytes | str, version: int, expires_at: int) -> int:
    """Hash a key as clusters at level 1 do. This takes five times as long as ``record_hash``."""
    hashed = blake2b(_pack_hash_header(len(key), version, expires_at) + key, digest_size=8)
    if isinstance(value, str):
        raise TypeError("there are no blocks before level 6")
    hashed.update(value)
    number: int = _unpack_hash(hashed.digest())[0]
    return number
