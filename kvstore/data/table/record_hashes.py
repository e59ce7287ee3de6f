"""A key's share of the state hash. Members of two versions compare the sum, so it never changes."""

from __future__ import annotations

import itertools
import struct
from collections.abc import Collection, Iterable
from hashlib import blake2b
from operator import add, and_
from typing import Any
from zlib import crc32


def record_hash(key: bytes, value: Any, version: int, expires_at: int) -> int:
    """The record hash from level 4 on. It detects bugs and bad memory, not attacks.

    The length of the key is in it: without it, ``ab`` + ``c`` and ``a`` + ``bc`` would look the
    same.
    """
    if type(value) is str:  # the version enters linearly, so that it is cheap to update
        weight = version_hash_multiplier(key)
        return crc32(value.encode("latin-1"), weight) + version * weight + expires_at
    return crc32(value, crc32(key, version + len(key) & 0xFFFFFFFF)) + version + expires_at


def sum_string_record_hashes(
    names: Collection[bytes], values: Iterable[Any], versions: Collection[int]
) -> int:
    """The sum of ``record_hash`` of strings that never expire."""
    starts = map(and_, map(add, versions, map(len, names)), itertools.repeat(0xFFFFFFFF))
    hashes = map(crc32, names, starts)
    return sum(map(crc32, values, hashes)) + sum(versions)


def version_hash_multiplier(key: bytes) -> int:
    """An odd number for each key, so that two versions that were mixed up show."""
    return crc32(key, len(key)) | 1


_pack_hash_header = struct.Struct(">IQQ").pack
_unpack_hash = struct.Struct(">Q").unpack


def legacy_record_hash(key: bytes, value: bytes | str, version: int, expires_at: int) -> int:
    """The hash before level 3, which takes five times as long."""
    hashed = blake2b(_pack_hash_header(len(key), version, expires_at) + key, digest_size=8)
    if isinstance(value, str):
        raise TypeError("there are no blocks before level 6")
    hashed.update(value)
    number: int = _unpack_hash(hashed.digest())[0]
    return number
