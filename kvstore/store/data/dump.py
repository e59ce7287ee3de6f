"""DUMP and RESTORE: values in Redis' format, followed by a checksum.

    type and value | version of the format (2 bytes) | CRC-64 (8 bytes)

``kvstore/store/data/rdb/serialization.py`` encodes the type and the value. The last two fields are the
*trailer*. This store compresses nothing, so its dumps may be longer than those of Redis, but Redis
can read them.
"""

from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, TooLargeError
from kvstore.protocol.arguments import INT64_MAX, Expiry, parse_expiry, parse_int, syntax_error
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.store.data.engine.blocks import string_length
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.memory_guard import read_bytes
from kvstore.store.data.engine.value_types import LONG_STRING, type_of, unpack
from kvstore.store.data.rdb.crc64 import crc64
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    RdbError,
    RdbReader,
    RdbValue,
    SortedSetValue,
    StreamValue,
    UnsupportedTypeError,
    read_value,
    write_value,
)
from kvstore.store.data.rdb_value_conversion import export_value, import_value
from kvstore.store.data.zset.sorted_set import require_sorted_set

commands: Final = CommandGroup("generic")

VERSION: Final = 10  # the RDB version that Redis 7.0 writes
_ACTIVE_TIMES_VERSION: Final = 11  # that of Redis 7.2, the first whose streams have active-times
# Dumps are limited, because every node stalls while it parses one: about 30 ms per MiB.
DUMP_BYTES_MAX: Final = 32 * 1024 * 1024
_MEMORY_FACTOR: Final = 4  # a stored value takes less than this many times the size of its dump
# Dumping this many bytes counts as one element in the read budget, which limits how long a read may
# hold the store lock.
_ELEMENT_BYTES: Final = 32
_TRAILER_BYTES: Final = 10
RESTORE_COMMANDS: Final = frozenset(("RESTORE", "RESTORE-ASKING"))
# KeyDB, a fork of Redis, adds a timestamp to its dumps: these bytes and a number, right after the
# value.
_KEYDB_STAMP: Final = b"\xfa\x0bmvcc-tstamp"
# The most bytes that follow the value in a KeyDB dump: the timestamp, the version and the checksum.
_KEYDB_TAIL_BYTES_MAX: Final = 64

# ---- Dumps ---------------------------------------------------------------------------------------


def encode_dump(content: RdbValue) -> bytes:
    """Encode a value as the payload that DUMP returns."""
    is_newer = isinstance(content, StreamValue) and content.has_active_times
    return with_trailer(write_value(content), _ACTIVE_TIMES_VERSION if is_newer else VERSION)


def with_trailer(data: bytes, version: int = VERSION) -> bytes:
    """Append the format version and the checksum."""
    data += version.to_bytes(2, "little")
    return data + crc64(data).to_bytes(8, "little")


def without_trailer(data: bytes) -> bytes:
    """Strip a dump's version and checksum. Raises BadRequestError if the checksum is wrong."""
    checksum = int.from_bytes(data[-8:], "little")
    if len(data) < _TRAILER_BYTES or crc64(data[:-8]) != checksum:
        raise BadRequestError("DUMP payload version or checksum are wrong")
    return data[:-_TRAILER_BYTES]


def check_dump(data: bytes) -> None:
    """Raise BadRequestError unless ``data`` is a dump that RESTORE can read."""
    if len(data) > DUMP_BYTES_MAX:
        raise _too_large("RESTORE")
    without_trailer(data)
    rest = data[_value_end(data) :]
    is_stamp = rest.startswith(_KEYDB_STAMP) and len(rest) <= _KEYDB_TAIL_BYTES_MAX
    if len(rest) != _TRAILER_BYTES and not is_stamp:
        raise BadRequestError("Bad data format")


def without_keydb_stamp(argv: Argv) -> Argv:
    """Return a RESTORE command without the timestamp that KeyDB, a Redis fork, adds to its dumps.

    The command must have been validated. The timestamp must not get into the log, because the
    parser that applies an entry does not accept it, and the nodes would halt there.
    """
    data = argv[3]
    if _KEYDB_STAMP not in data[-_KEYDB_TAIL_BYTES_MAX:]:
        return argv
    return [*argv[:3], with_trailer(data[: _value_end(data)]), *argv[4:]]


def _value_end(data: bytes) -> int:
    """The offset at which the value in a dump ends. Raises BadRequestError."""
    reader = _reader_of(data)
    reader.keeps_elements = False
    _read_value(reader)
    return reader.at


def decode_dump(data: bytes) -> RdbValue:
    """Decode the value in a dump. The caller has verified the checksum. Raises BadRequestError."""
    return _read_dump(_reader_of(data))


def _reader_of(data: bytes) -> RdbReader:
    return RdbReader(data[:-_TRAILER_BYTES], decompress_budget=DUMP_BYTES_MAX)


def _decode_if_it_fits(keys: Keyspace, data: bytes) -> RdbValue:
    """Decode a dump for RESTORE, within the memory limit.

    Raise OutOfMemoryError as soon as it is clear that the value would exceed the limit.
    """
    reader = _reader_of(data)
    reader.on_unpacked = lambda count, size_bytes: keys.require_memory(
        0, read_bytes(count, 2 * size_bytes)
    )
    content = _read_dump(reader)
    size_bytes = len(data) + DUMP_BYTES_MAX - reader.decompress_budget
    if isinstance(content, bytes):
        keys.require_memory(size_bytes, size_bytes)
    elif isinstance(content, SortedSetValue):
        require_sorted_set(keys, len(content), size_bytes)
    elif isinstance(content, StreamValue):
        keys.require_collection(sum(1 + len(items) for _, items in content.entries), size_bytes)
    else:
        is_hash = isinstance(content, HashValue | ExpiringHashValue)
        keys.require_collection((1 + is_hash) * len(content), size_bytes)
    return content


def _read_dump(reader: RdbReader) -> RdbValue:
    content = _read_value(reader)
    if not reader.is_at_end:
        raise BadRequestError("Bad data format")
    return content


def _read_value(reader: RdbReader) -> RdbValue:
    try:
        content = read_value(reader)
    except UnsupportedTypeError as error:
        raise BadRequestError(f"Bad data format: {error}") from None
    except RdbError:
        raise BadRequestError("Bad data format") from None
    if isinstance(content, list) and not content:
        raise BadRequestError("Bad data format")
    return content


def _too_large(command: str) -> TooLargeError:
    return TooLargeError(f"{command} is for dumps of {DUMP_BYTES_MAX} bytes at most")


# ---- The commands -------------------------------------------------------------------------------


class BusyKeyError(BadRequestError):
    """RESTORE without REPLACE found that the key already exists."""

    resp_code = "BUSYKEY"


@commands.read("DUMP key", "2.6.0 resp")
def dump(keys: Keyspace, key: bytes) -> Reply:
    """Returns a value in the form that RESTORE accepts, here and in Redis."""
    value = keys.get(key)
    if value is None:
        return None
    size_bytes = keys.memory_usage(key)
    if size_bytes > _MEMORY_FACTOR * DUMP_BYTES_MAX:
        raise _too_large("DUMP")
    if (
        isinstance(value, str)
        and type_of(value) is LONG_STRING
        and string_length(*unpack(value)) > DUMP_BYTES_MAX
    ):
        raise _too_large("DUMP")
    keys.blocks.charge_read(size_bytes // _ELEMENT_BYTES)
    data = encode_dump(export_value(keys, value))
    if len(data) > DUMP_BYTES_MAX:
        raise _too_large("DUMP")
    return data


class RestoreOptions(NamedTuple):
    """The options of RESTORE."""

    expiry: Expiry | None  # None: the key never expires
    replace: bool = False


def parse_restore(argv: Argv) -> RestoreOptions:
    """Parse the TTL and the options of RESTORE, but not the dump. Raises BadRequestError."""
    replace = is_absolute = False
    hint_option = b""
    rest = iter(argv[4:])
    for arg in rest:
        option = arg.upper()
        if option == b"REPLACE":
            replace = True
        elif option == b"ABSTTL":
            is_absolute = True
        elif (
            option in _EVICTION_HINT_MAX
            and hint_option in {b"", option}
            and (hint := next(rest, None)) is not None
        ):
            # IDLETIME and FREQ are validated but ignored: a restored key has no access history.
            hint_option = option
            _check_eviction_hint(option, parse_int(hint))
        else:
            raise syntax_error()
    ms = parse_int(argv[2])
    if ms < 0:
        raise BadRequestError("Invalid TTL value, must be >= 0")
    expiry = parse_expiry(argv[2], b"PXAT" if is_absolute else b"PX", b"RESTORE")
    return RestoreOptions(expiry if ms else None, replace)


_EVICTION_HINT_MAX: Final = {b"IDLETIME": INT64_MAX, b"FREQ": 255}


def _check_eviction_hint(option: bytes, hint: int) -> None:
    largest = _EVICTION_HINT_MAX[option]
    if not 0 <= hint <= largest:
        limit = f" and <= {largest}" if largest < INT64_MAX else ""
        raise BadRequestError(f"Invalid {option.decode()} value, must be >= 0{limit}")


def check_restore(argv: Argv) -> None:
    """Check the dump of RESTORE. Raises BadRequestError."""
    check_dump(argv[3])


@commands.write(
    "RESTORE key ttl dump [REPLACE|ABSTTL|IDLETIME seconds|FREQ frequency ...]",
    "2.6.0 resp amplifies: OW update",
    parse_restore,
    check=check_restore,
    # Assume the worst, because any dump may contain absolute expiries.
    has_absolute_expiry=lambda argv: True,
    extra_categories="dangerous",
)
@commands.write(
    "RESTORE-ASKING key ttl dump [REPLACE|ABSTTL|IDLETIME seconds|FREQ frequency ...]",
    "3.0.0 resp amplifies: OW update",
    parse_restore,
    check=check_restore,
    has_absolute_expiry=lambda argv: True,  # a dump may hold absolute expiries
    extra_categories="dangerous",
)
def restore(keys: Keyspace, key: bytes, dump: bytes, options: RestoreOptions) -> Reply:
    """Sets a key to what DUMP has returned. With ttl 0, the key never expires.

    RESTORE-ASKING: The same as RESTORE, for nodes of a Redis Cluster that move keys.
    """
    is_there = keys.get(key) is not None
    if is_there and not options.replace:
        raise BusyKeyError("Target key name already exists.")
    expiry = options.expiry
    expires_at = keys.resolve_expiry(expiry) if expiry else None
    if expires_at is None or not keys.context.has_passed(expires_at):
        keys.put(key, import_value(keys, _decode_if_it_fits(keys, dump)), expires_at, "restore")
    elif is_there:
        # The given expiry has already passed, so this ``put`` only deletes the old key. Without an
        # old key, ``put`` must not be called: it would trigger a WATCH although nothing changed.
        keys.put(key, b"", expires_at)
    if options.replace:
        keys.popped.discard(keys.number, key)
    return OK
