"""The layout of a ``dump.rdb``, Redis' snapshot file: its header and its opcodes.

    REDIS0010 | auxiliary fields, databases and keys, each behind an opcode | end | CRC-64

Valkey uses the same format. From version 9 on its files begin with VALKEY080, and some opcodes have
other meanings there.

This store writes the format of Redis 7.0, unless a hash field has an expiry, which that format
lacks. It then writes that of Redis 7.4 or Valkey 9. Nodes up to level 11 put those expiries
into an auxiliary field before the hash instead, which is read too:

    kvstore-field-expiry | the key; for each field that expires: its name, 8 bytes of Unix ms

``kvstore/node/persistence/rdb_writer.py`` writes such files, and ``rdb_file_reader.py`` reads them. The
values in them are encoded by ``serialization.py``.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from kvstore.store.data.rdb.serialization import (
    KEY_METADATA,
    ExpiringHashValue,
    HashValue,
    RdbConsumerGroup,
    RdbReader,
    RdbValue,
    StreamValue,
    write_string,
    write_time,
)

MAGIC: Final = b"REDIS0"
VALKEY_MAGIC: Final = b"VALKEY"
HEADER_BYTES: Final = 9
# The headers of the files that this store writes.
REDIS_7_0_HEADER, REDIS_7_4_HEADER, VALKEY_9_HEADER = b"REDIS0010", b"REDIS0012", b"VALKEY080"
FIELD_EXPIRY_HEADERS: Final = REDIS_7_4_HEADER, VALKEY_9_HEADER
OWN_HEADERS: Final = REDIS_7_0_HEADER, *FIELD_EXPIRY_HEADERS
CHECKSUM_BYTES: Final = 8

# Each item of an RDB file begins with one byte. From this number on, that byte is an opcode. A
# lower byte is the type of a key's value.
FIRST_OPCODE: Final = 200
TEMPLATE, SLOT, FUNCTIONS, MODULE, IDLE, FREQUENCY = 242, 244, 245, 247, 248, 249
AUX, RESIZE_DB, EXPIRES_MS, EXPIRES_S, DATABASE, END = 250, 251, 252, 253, 254, 255
SLOT_IMPORT: Final = KEY_METADATA  # in Valkey's files, this opcode describes a slot import instead
# The name of the RDB auxiliary field in which nodes up to level 11 save a hash's field expiries.
FIELD_EXPIRY: Final = b"kvstore-field-expiry"
# The name of the auxiliary field with the active-times of the next stream's consumers. Redis 7.0
# refuses the type of stream that holds them, but every server skips an unknown auxiliary field.
ACTIVE_TIMES: Final = b"kvstore-active-times"


def has_rdb_magic(data: bytes) -> bool:
    """Whether ``data`` begins like an RDB file."""
    return data.startswith((MAGIC, VALKEY_MAGIC))


def with_field_expiry(key: bytes, fields: HashValue, reader: RdbReader) -> RdbValue:
    """Return the hash ``fields``, with an expiry time added to each field.

    ``reader`` holds the times, in the AUX record ``kvstore-field-expiry``. If that record
    is for another key, the hash is returned unchanged. Raises ValueError if the record is
    incomplete.
    """
    ends_ms = {}
    try:
        # Ignore expiries that belong to another key. A tool that edits RDB files may have removed
        # that key, but left its expiries.
        if reader.read_string() != key:
            return fields
        while not reader.is_at_end:
            name = reader.read_string()
            ends_ms[name] = reader.read_uint(8)
    except IndexError:
        raise ValueError("the expiry of hash fields is incomplete") from None
    return ExpiringHashValue((name, value, ends_ms.get(name, 0)) for name, value in fields)


def write_active_times(key: bytes, groups: Sequence[RdbConsumerGroup]) -> bytes:
    """Return the AUX record that precedes a stream with these groups, or b"" if it needs none."""
    times = b"".join(
        write_string(group.name) + write_string(consumer) + write_time(active_ms)
        for group in groups
        for consumer, active_ms in group.active_times.items()
    )
    head = bytes((AUX,)) + write_string(ACTIVE_TIMES)
    return head + write_string(write_string(key) + times) if times else b""


def with_active_times(key: bytes, stream: StreamValue, reader: RdbReader) -> StreamValue:
    """Return the stream with the times that ``write_active_times`` wrote, if they are for its key.

    Raises ValueError if the record is incomplete.
    """
    times: defaultdict[bytes, dict[bytes, int]] = defaultdict(dict)
    try:
        if reader.read_string() != key:
            return stream
        while not reader.is_at_end:
            group, consumer = reader.read_string(), reader.read_string()
            times[group][consumer] = reader.read_time()
    except IndexError:
        raise ValueError("the active-times of consumers are incomplete") from None
    groups = [each._replace(active_times=times[each.name]) for each in stream.groups]
    return stream._replace(groups=groups)
