"""``OpenKey``: a key's collection, cached in decoded form for the next commands.

The commands of a job queue go to the same few keys again and again. ``Keyspace.open`` decodes such
a key once, and ``Keyspace.update`` then writes its new record without decoding the old one. A key
in this cache is *open*.

Rule 1: no result may depend on which keys are open, because that differs between nodes. A cache
entry is valid only while the table still holds the identical record object, and the collection's
parts still equal those in the record. So a command that replaces a key, or abandons a change, need
not invalidate the cache.

Rule 2: the cache is cleared whenever a collection gets or loses its blocks, and a command does not
open its key again before it calls ``update``. So ``update`` of an open key never has to change the
index of keys with blocks.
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

# These two limits keep a store's cache of open keys within a few megabytes.
OPEN_KEYS_MAX: Final = 100
OPEN_NAME_BYTES_MAX: Final = 1024

MISSING: Final = b""  # stands for the record of a key that does not exist


class OpenKey:
    """A cached key: its stored record, and the decoded collection.

    A key that does not exist can be cached too, with an empty collection.
    """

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
        self.keyspace = keyspace  # needed because all databases share one cache
        self.shard_number = shard_number  # the key's index in ``KeyTable.shard_at``
        self.record = record  # MISSING if the key does not exist
        self.kind = kind
        self.parts = parts  # the value's parts as they are in ``record``
        self.collection = collection
        self.expiry: ExpiryTime | None = None
        if record and record[0] & EXPIRES:
            self.expiry = unpack_expiring_header(record)[1]
        # The key's multiplier in ``record_hash``. It is 0 until the first write computes it.
        self._weight = 0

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
        """Rebuild ``record`` with a new version and new parts. Return the change of its hash.

        If ``version`` or ``parts`` is None, the old value is kept.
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
        """Record that the key was deleted, but keep it cached.

        The list of a job queue is emptied and refilled all the time, so it will soon be needed
        again.
        """
        self.record, self.expiry, self.parts = MISSING, None, self.kind.empty
        self._version = self._crc = 0
