"""A key's share of the state hash. Members of two versions compare the sum, so it never changes."""

from __future__ import annotations

import struct
from collections.abc import Callable
from hashlib import blake2b
from typing import Any
from zlib import crc32

RecordHash = Callable[[bytes, bytes | str, int, int], int]  # of key, value, version and expiry


def record_hash(key: bytes, value: Any, version: int, expires_at: int) -> int:
    """The record hash above level 1. It detects bugs and bad memory, not attacks.

    The length of the key is in it: without it, ``ab`` + ``c`` and ``a`` + ``bc`` would look the
    same.
    """
    if type(value) is str:  # the version enters linearly, so that it is cheap to update
        weight = version_hash_multiplier(key)
        return crc32(value.encode("latin-1"), weight) + version * weight + expires_at
    return crc32(value, crc32(key, version + len(key) & 0xFFFFFFFF)) + version + expires_at


def version_hash_multiplier(key: bytes) -> int:
    """An odd number for each key, so that two versions that were mixed up show."""
    return crc32(key, len(key)) | 1


_pack_hash_header = struct.Struct(">IQQ").pack
_unpack_hash = struct.Struct(">Q").unpack


def legacy_record_hash(key: bytes, value: bytes | str, version: int, expires_at: int) -> int:
    """The hash at level 1, which takes five times as long."""
    hashed = blake2b(_pack_hash_header(len(key), version, expires_at) + key, digest_size=8)
    if isinstance(value, str):
        raise TypeError("there are no blocks before level 6")
    hashed.update(value)
    number: int = _unpack_hash(hashed.digest())[0]
    return number
