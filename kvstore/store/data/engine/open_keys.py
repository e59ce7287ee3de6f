"""``OpenKey``: a key's collection, cached in decoded form for the next commands.

The commands of a job queue go to the same few keys again and again. ``Keyspace.open`` decodes such
a key once, and ``Keyspace.update`` then writes the new value without decoding the old one. A key in
this cache is *open*.

Rule 1: no result may depend on which keys are open, because that differs between nodes. So
``Keyspace.open`` validates a cache entry before each use. The key table must still hold the very
``bytes`` object that was decoded, and the collection must have no changes that were not written
back. A command that overwrites a key, or fails halfway, therefore need not invalidate the cache.

Rule 2: a command must not call ``open`` between changing a collection and calling ``update``.
Otherwise the index of large values (``KeyTable.keys_with_blocks``) could miss the change, because
``update`` maintains that index only for keys that are not open. To make ``update`` do so, the cache
is cleared whenever a collection is first split into blocks, or its blocks are deleted. A call of
``open`` would put the key back into the cache.
"""

from collections.abc import Sequence
from typing import Any, Final

from kvstore.store.data.engine.execution_context import ExpiryTime
from kvstore.store.data.engine.value_types import ValueType, pack_bytes
from kvstore.store.data.table.record_hashes import text_hash, version_hash_multiplier
from kvstore.store.data.table.records import (
    EXPIRES,
    EXPIRING_HEADER_BYTES,
    HEADER_BYTES,
    TEXT,
    pack_expiring_header,
    pack_header,
    unpack_expiring_header,
    unpack_header,
)

# The most collections that are cached in decoded form, and the longest key name that is cached.
# Together these limits keep the cache within a few megabytes.
OPEN_KEYS_MAX: Final = 100
OPEN_NAME_BYTES_MAX: Final = 1024

MISSING: Final = b""  # used in place of a key's stored bytes if the key does not exist


class OpenKey:
    """A cache entry: the bytes that are stored for a key, and the collection decoded from them.

    A key that does not exist can be cached too, with an empty collection.
    """

    __slots__ = (
        "_data",
        "_data_hash",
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
        # The key's database. It is needed because all databases share one cache of ``OpenKey``s.
        self.keyspace = keyspace
        self.shard_number = shard_number  # where in ``KeyTable.shard_at`` the key's dict is
        self.record = record  # the key's encoded version, expiry and value, or MISSING
        self.kind = kind
        self.parts = parts  # the encoded collection: the value in ``record``, split into its parts
        self.collection = collection
        self.expiry: ExpiryTime | None = None
        if record and record[0] & EXPIRES:
            self.expiry = unpack_expiring_header(record)[1]
        # The factor by which the key's version is multiplied in the key's checksum (see
        # ``version_hash_multiplier``). The factor is 0 until the first write computes it.
        self._weight = self._version = self._data_hash = 0

    def rewrite(self, key: bytes, version: int | None, parts: Sequence[bytes] | None = None) -> int:
        """Update this cache entry after a write. Return the change in the database's checksum.

        ``version`` is the key's new version, and ``parts`` its new encoded value. Pass None for
        either argument to leave that property of the key unchanged.
        """
        if not self._weight:
            self._weight, old = version_hash_multiplier(key), self.record
            if self.expiry:
                self._version = unpack_expiring_header(old)[2]
            else:
                self._version = unpack_header(old)[1] if old else 0
            self._data = old[EXPIRING_HEADER_BYTES if self.expiry else HEADER_BYTES :]
            self._data_hash = text_hash(self._data, self._weight) if old else 0
        version = version or self._version
        change = (version - self._version) * self._weight
        self._version = version
        if parts is not None:
            self.parts = parts
            self._data = data = pack_bytes(self.kind, parts)
            data_hash = text_hash(data, self._weight)
            change += data_hash - self._data_hash
            self._data_hash = data_hash
        if self.expiry:
            self.record = pack_expiring_header(TEXT | EXPIRES, self.expiry, version) + self._data
        else:
            self.record = pack_header(TEXT, version) + self._data
        return change

    def mark_deleted(self) -> None:
        """Record that the key was deleted, but keep it cached as an empty collection.

        A job queue's list is deleted whenever it runs empty. This way the next push still finds the
        list in the cache.
        """
        self.record, self.expiry, self.parts = MISSING, None, self.kind.empty
        self._version = self._data_hash = 0
