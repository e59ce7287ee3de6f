"""OBJECT ENCODING: the encoding that Redis 7.0 would use for a value, with default settings.

Here the answer depends only on the current value. In Redis it also depends on history: a hash that
was once large stays a hashtable.
"""

from __future__ import annotations

from typing import Final

from kvstore.protocol.arguments import parse_canonical_int
from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.blocks import Blocks
from kvstore.store.data.engine.value_types import (
    EXPIRING_HASH,
    HASH,
    LIST,
    LONG_STRING,
    SET,
    SORTED_SET,
    STREAM,
    Value,
    type_of,
    unpack,
)

_EMBEDDED_BYTES_MAX: Final = 44
_FIXED_ENCODINGS: Final = {LONG_STRING: b"raw", LIST: b"quicklist", STREAM: b"stream"}

# Redis uses a compact encoding (listpack or intset) for up to this many elements, each of up to
# this many bytes.
_NAMES_MAX: Final = {HASH: 512, EXPIRING_HASH: 512, SET: 512, SORTED_SET: 128}
_STRING_BYTES_MAX: Final = 64
# A collection that takes more memory than this is certainly too large for Redis' compact encodings.
# So its encoding is known without reading its elements.
_PACKED_BYTES_MAX: Final = 256 * 1024


def encoding_of(blocks: Blocks, value: Value) -> bytes:
    """Redis' name for the encoding of a value."""
    if isinstance(value, bytes):
        if parse_canonical_int(value) is not None:
            return b"int"
        return b"embstr" if len(value) <= _EMBEDDED_BYTES_MAX else b"raw"
    kind = type_of(value)
    if kind in _FIXED_ENCODINGS:
        return _FIXED_ENCODINGS[kind]
    # The stored value of a hash, set or sorted set begins with a map of all its fields or members.
    part = unpack(value)[0]
    names = BlockMap(blocks, part)
    is_small = len(names) <= _NAMES_MAX[kind] and blocks.size_bytes(part) <= _PACKED_BYTES_MAX
    if kind is SET:
        is_packed = is_small and None not in map(parse_canonical_int, names.names())
        return b"intset" if is_packed else b"hashtable"
    is_packed = is_small and max(map(len, names.flat_items())) <= _STRING_BYTES_MAX
    if is_packed:
        return b"listpack"
    return b"skiplist" if kind is SORTED_SET else b"hashtable"
