"""OBJECT ENCODING: the encoding that Redis would use for a value, with default settings.

Here the answer depends only on the current value. In Redis it also depends on history: a hash that
was once large stays a hashtable.
"""

from typing import Final

from kvstore.protocol.arguments import parse_canonical_int
from kvstore.store.data.engine.block_list import BlockList
from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.blocks import Blocks
from kvstore.store.data.engine.keyspace import Keyspace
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
from kvstore.store.data.rdb.compact_encodings import write_listpack
from kvstore.version import REDIS_7_4_LEVEL

_EMBEDDED_BYTES_MAX: Final = 44
_FIXED_ENCODINGS: Final = {LONG_STRING: b"raw", STREAM: b"stream"}

# Redis uses a compact encoding (listpack or intset) for up to this many elements, each of up to
# this many bytes.
_NAMES_MAX: Final = {HASH: 512, EXPIRING_HASH: 512, SET: 512, SORTED_SET: 128}
_STRING_BYTES_MAX: Final = 64
_SET_STRINGS_MAX: Final = 128  # the lower limit for a set whose members are not all integers
_LIST_BYTES_MAX: Final = 8192  # a list is one listpack up to this size
# A collection that takes more memory than this is certainly too large for Redis' compact encodings.
# So its encoding is known without reading its elements.
_PACKED_BYTES_MAX: Final = 256 * 1024


def encoding_of(keys: Keyspace, value: Value) -> bytes:
    """Redis' name for the encoding of a value."""
    if isinstance(value, bytes):
        if parse_canonical_int(value) is not None:
            return b"int"
        return b"embstr" if len(value) <= _EMBEDDED_BYTES_MAX else b"raw"
    kind = type_of(value)
    if kind in _FIXED_ENCODINGS:
        return _FIXED_ENCODINGS[kind]
    # Below level 12, no list or set is a listpack, and hashes have only one kind of listpack.
    is_redis_7_4 = keys.context.level >= REDIS_7_4_LEVEL
    blocks, part = keys.blocks, unpack(value)[0]
    if kind is LIST:
        return b"listpack" if is_redis_7_4 and _fits_listpack(blocks, part) else b"quicklist"
    # The stored value of a hash, set or sorted set begins with a map of all its fields or members.
    names = BlockMap(blocks, part)
    is_small = len(names) <= _NAMES_MAX[kind] and blocks.size_bytes(part) <= _PACKED_BYTES_MAX
    if kind is SET:
        if is_small and None not in map(parse_canonical_int, names.names()):
            return b"intset"
        is_small = is_small and is_redis_7_4 and len(names) <= _SET_STRINGS_MAX
    if is_small and max(map(len, names.flat_items())) <= _STRING_BYTES_MAX:
        return b"listpackex" if kind is EXPIRING_HASH and is_redis_7_4 else b"listpack"
    return b"skiplist" if kind is SORTED_SET else b"hashtable"


def _fits_listpack(blocks: Blocks, part: bytes) -> bool:
    elements = BlockList(blocks, part)
    # Each element of a listpack takes two bytes or more.
    if 2 * len(elements) > _LIST_BYTES_MAX or blocks.size_bytes(part) > _PACKED_BYTES_MAX:
        return False
    return len(write_listpack(elements.slice(0, len(elements)))) <= _LIST_BYTES_MAX
