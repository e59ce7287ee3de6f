"""``OpenKey``: a key's collection, kept in decoded form for the next commands.

A queue's commands go to a few keys. ``Keyspace.open`` decodes each of them once, and
``Keyspace.update`` then writes its record without reading the old one.

Rule 1: nothing depends on which keys are open, as that differs between nodes. An open key counts only
while the table has the very record that it was made from, and while its collection has the parts of
that record. So a command need not report that it replaces a key, or leaves a change unsaved.
Rule 2: keys are closed when a collection gets or loses its blocks, and a command does not open its
key again before ``update``. So ``update`` of an open key changes no index.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final
from zlib import crc32

from kvstore.data.engine.execution_context import ExpiryTime
from kvstore.data.engine.value_types import ValueType, pack_bytes
from kvstore.data.table.records import (
    EXPIRES,
    EXPIRING_HEADER_BYTES,
    HEADER_BYTES,
    TEXT,
    pack_expiring_header,
    pack_header,
    unpack_expiring_header,
    unpack_header,
)

# Together they bound the memory of a store's open keys at a few megabytes.
OPEN_KEYS_MAX: Final = 100
OPEN_NAME_BYTES_MAX: Final = 1024

MISSING: Final = b""  # in place of the record of a key that has none


class OpenKey:
    """A key's record and the collection in it. The key may be missing: the collection is then empty."""

    __slots__ = (
        "_crc",
        "_data",
        "_version",
        "_weight",
        "collection",
        "expiry",
        "keyspace",
        "kind",
        "parts",
        "record",
        "shard_number",
    )

    def __init__(
        self,
        keyspace: object,
        shard_number: int,
        record: bytes,
        kind: ValueType,
        parts: Sequence[bytes],
        collection: Any,
    ) -> None:
        self.keyspace = keyspace  # the databases of a store share their open keys
        self.shard_number = shard_number  # in ``KeyTable.shard_at``
        self.record = record  # MISSING if there is none
        self.kind = kind
        self.parts = parts  # those in the record
        self.collection = collection
        self.expiry: ExpiryTime | None = None
        if record and record[0] & EXPIRES:
            self.expiry = unpack_expiring_header(record)[1]
        self._weight = 0  # of the key in ``record_hash``; 0 until a write needs the terms of that

    def _decode_hash_terms(self, key: bytes) -> None:
        record = self.record
        self._weight = weight = crc32(key, len(key)) | 1  # ``version_hash_multiplier``, inlined
        if not record:
            self._version, self._data, self._crc = 0, b"", 0
            return
        if self.expiry:
            self._version = unpack_expiring_header(record)[2]
            self._data = record[EXPIRING_HEADER_BYTES:]
        else:
            self._version, self._data = unpack_header(record)[1], record[HEADER_BYTES:]
        self._crc = crc32(self._data, weight)

    def rewrite(self, key: bytes, version: int | None, parts: Sequence[bytes] | None = None) -> int:
        """Make ``record`` the key's next one. Returns by how much its ``record_hash`` has grown.

        None keeps the version, or the parts.
        """
        if not self._weight:
            self._decode_hash_terms(key)
        version = version or self._version
        change = (version - self._version) * self._weight
        self._version = version
        if parts is not None:
            self.parts = parts
            self._data = data = pack_bytes(self.kind, parts)
            crc = crc32(data, self._weight)
            change += crc - self._crc
            self._crc = crc
        if self.expiry:
            self.record = pack_expiring_header(TEXT | EXPIRES, self.expiry, version) + self._data
        else:
            self.record = pack_header(TEXT, version) + self._data
        return change

    def mark_deleted(self) -> None:
        """Keep the key open as a missing one: a queue's lists are emptied and filled all the time."""
        self.record, self.expiry, self.parts = MISSING, None, self.kind.empty
        self._version = self._crc = 0
