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

from __future__ import annotations

from typing import Final

from kvstore.store.data.rdb.serialization import (
    KEY_METADATA,
    ExpiringHashValue,
    HashValue,
    RdbReader,
    RdbValue,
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
