"""MRESTORE, a command that Redis lacks: it sets many small keys of any type, for imports.

A request costs far more than a small key does. So the values of all keys come *packed* into one
argument, in the order of the keys. Each of them is:

    expiry in Unix ms, or 0 (8 bytes) | 1 for a collection, else 0 | size of the data (4 bytes) | data

Numbers are little-endian. A string's data is the string itself, and a collection's is its dump
without the trailer. Only the plain encodings of ``write_value`` are accepted, and no compression.
So, unlike RESTORE, the command can't create much more data than its request holds.
"""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, TooLargeError
from kvstore.protocol.arguments import INT64_MAX, Expiry, parse_int, syntax_error
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.dump import DUMP_BYTES_MAX
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.gets_command import read_versions
from kvstore.store.data.rdb.serialization import (
    PLAIN_TYPES,
    RdbError,
    RdbReader,
    RdbValue,
    read_value,
    write_value,
)
from kvstore.store.data.rdb_value_conversion import import_value
from kvstore.version import IMPORT_COMMANDS_LEVEL

commands: Final = CommandGroup("generic")

# A larger collection needs RESTORE, which checks that there is memory to build it.
COLLECTION_BYTES_MAX: Final = 32 * 1024
_HEADER: Final = struct.Struct("<Q?I")
_PLAIN_CODES: Final = b"".join(PLAIN_TYPES.values())


def pack_value(content: RdbValue, expires_ms: int) -> bytes:
    """Return one key's part of MRESTORE's argument, or b"" if MRESTORE can't take the value."""
    if isinstance(content, bytes):
        return _HEADER.pack(expires_ms, False, len(content)) + content
    # The count of elements rules out most large collections without encoding them.
    if type(content) not in PLAIN_TYPES or len(content) > COLLECTION_BYTES_MAX:
        return b""
    data = write_value(content)
    is_small = len(data) <= COLLECTION_BYTES_MAX
    return _HEADER.pack(expires_ms, True, len(data)) + data if is_small else b""


def _unpack_values(data: bytes) -> Iterator[tuple[RdbValue, int]]:
    """Yield each value with its expiry. Raises BadRequestError."""
    reader, end = RdbReader(data, decompress_budget=0), 0
    try:
        while end < len(data):
            expires_ms, is_collection, size_bytes = _HEADER.unpack_from(data, end)
            start = end + _HEADER.size
            end = start + size_bytes
            if end > len(data) or expires_ms > INT64_MAX:
                raise RdbError
            content = _read_collection(reader, start, end) if is_collection else data[start:end]
            yield content, expires_ms
    except RdbError, struct.error:
        raise BadRequestError("Bad data format") from None


def _read_collection(reader: RdbReader, start: int, end: int) -> RdbValue:
    if not 0 < end - start <= COLLECTION_BYTES_MAX or reader.data[start] not in _PLAIN_CODES:
        raise RdbError
    reader.at = start + 1
    content = read_value(reader, reader.data[start])
    if not content or reader.at != end:
        raise RdbError
    return content


class MrestoreArguments(NamedTuple):
    """The arguments of MRESTORE."""

    names: Argv
    packed: bytes
    versions: list[Reply] | None  # those that the keys must have, 0 for missing; None: any


def parse_mrestore(argv: Argv) -> MrestoreArguments:
    """Parse the arguments of MRESTORE, but not the packed values. Raises BadRequestError."""
    end = 2 + parse_int(argv[1])
    if not 2 < end < len(argv):
        raise syntax_error()
    names, packed = argv[2:end], argv[end]
    match argv[end + 1 :]:
        case []:
            return MrestoreArguments(names, packed, [0] * len(names))
        case [option] if option.upper() == b"REPLACE":
            return MrestoreArguments(names, packed, None)
        case [option, *versions] if option.upper() == b"VERSIONS" and len(versions) == len(names):
            return MrestoreArguments(names, packed, [*map(parse_int, versions)])
    raise syntax_error()


def check_mrestore(argv: Argv) -> None:
    """Check the packed values of MRESTORE. Raises BadRequestError."""
    names, packed, _ = parse_mrestore(argv)
    if len(packed) > DUMP_BYTES_MAX:
        raise TooLargeError(f"MRESTORE is for values of {DUMP_BYTES_MAX} bytes at most")
    if sum(1 for _ in _unpack_values(packed)) != len(names):
        raise BadRequestError("MRESTORE needs one value for each key")


@commands.write(
    "MRESTORE numkeys key [key ...] packed-values [REPLACE|VERSIONS version [version ...]]",
    "kv-0.15 resp: OW update",
    parse_mrestore,
    check=check_mrestore,
    has_absolute_expiry=lambda argv: True,
    extra_categories="dangerous",
    level=IMPORT_COMMANDS_LEVEL,
)
def mrestore(keys: Keyspace, arguments: MrestoreArguments) -> Reply:
    """Sets many small keys, for imports. Returns their new version. Without REPLACE, it sets none
    and returns 0 unless all are missing, or have the given versions."""
    names, packed, versions = arguments
    if versions is not None and versions != read_versions(keys, names):
        return 0
    is_replacing = versions is None or any(versions)
    for key, (content, expires_ms) in zip(names, _unpack_values(packed), strict=True):
        expires_at = keys.resolve_expiry(Expiry(expires_ms, True)) if expires_ms else None
        if isinstance(content, bytes):
            keys.put(key, content, expires_at)
        elif expires_at is not None and keys.context.has_passed(expires_at):
            keys.put(key, b"", expires_at)  # This only deletes an old key.
        else:
            keys.put(key, import_value(keys, content), expires_at, "restore")
        if is_replacing:
            keys.popped.discard(keys.number, key)
    return keys.context.next_revision
