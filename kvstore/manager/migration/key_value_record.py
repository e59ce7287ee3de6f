"""``KeyCopy``: a key's value and expiry, and the requests that recreate it in another store."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple, cast

from kvstore.client.value_to_commands import Request
from kvstore.manager.migration.redis_connection import value_digest
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    RdbReader,
    UnsupportedTypeError,
    read_value,
)

NAMED_MAX: Final = 5
# Expiry times this close count as equal, because the two stores' clocks differ a little, and this
# cluster's clock may be corrected during the migration.
EXPIRY_TOLERANCE_MS: Final = 1000
_SET: Final = b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n"
# The RDB type bytes of hashes whose fields expire. Not every target can RESTORE such a dump, so
# these hashes are recreated with ordinary commands.
_EXPIRING_HASHES: Final = (24, 25)


class KeyCopy(NamedTuple):
    """A key's value and expiry. ``KeyCopy()`` stands for a missing key."""

    string: bytes | None = None
    dump: bytes = b""  # the DUMP payload, if the value is not a string
    expires_ms: int = 0  # Unix time; 0: never

    @classmethod
    def from_reply(cls, value: Reply, expires_ms: int) -> KeyCopy:
        """Build a ``KeyCopy`` from a reply with the value, and the reply of PEXPIRETIME.

        ``value`` is bytes for a string, a list with one DUMP payload for any other type, and None
        for a missing key.
        """
        if value is None:
            return NO_KEY
        ends_ms = max(expires_ms, 0)
        if isinstance(value, list):
            return cls(None, cast(bytes, value[0]), ends_ms)
        return cls(cast(bytes, value), b"", ends_ms)

    def is_equivalent(self, other: KeyCopy) -> bool:
        """Return whether both copies have the same value and about the same expiry.

        A key that is expiring right now also matches a missing key, because one store may have
        deleted it already. Raises RdbError if a dump can't be decoded.
        """
        if self == other:
            return True
        if NO_KEY in (self, other):
            ends_ms = max(self.expires_ms, other.expires_ms)
            return 0 < ends_ms < time.time() * 1000 + EXPIRY_TOLERANCE_MS
        if bool(self.expires_ms) != bool(other.expires_ms):
            return False
        if abs(self.expires_ms - other.expires_ms) > EXPIRY_TOLERANCE_MS:
            return False
        if self.dump and other.dump:
            try:
                return _digest(self.dump) == _digest(other.dump)
            except UnsupportedTypeError:  # The target's value has a type that we don't have.
                return False
        return self[:2] == other[:2]

    def requests(self, key: bytes) -> list[bytes]:
        """Return the RESP requests that recreate the key.

        Don't pipeline them: a failed request is retried alone, and would then run out of order.
        """
        if self.string is not None and not self.expires_ms:  # Fast path for the most common case.
            return [_SET % (len(key), key, len(self.string), self.string)]
        return [encode_request([*map(to_bytes, argv)]) for argv in self._commands(key)]

    def _commands(self, key: bytes) -> list[Request]:
        if self.string is not None:
            return [("SET", key, self.string, "PXAT", self.expires_ms)]
        if not self.dump:
            return [("DEL", key)]
        if self.dump[0] not in _EXPIRING_HASHES:
            return [("RESTORE", key, self.expires_ms, self.dump, "REPLACE", "ABSTTL")]
        fields = cast(ExpiringHashValue, read_value(RdbReader(self.dump, sys.maxsize)))
        requests: list[Request] = [("DEL", key)]
        requests.append(("HSET", key, *(arg for name, value, _ in fields for arg in (name, value))))
        requests += [
            ("HPEXPIREAT", key, ends_ms, "FIELDS", 1, name)
            for name, _, ends_ms in fields
            if ends_ms
        ]
        return [*requests, ("PEXPIREAT", key, self.expires_ms)] if self.expires_ms else requests


NO_KEY: Final = KeyCopy()


def _digest(dump: bytes) -> bytes:
    return value_digest(read_value(RdbReader(dump, sys.maxsize)))


def to_bytes(arg: bytes | str | int) -> bytes:
    """Encode an argument of a request."""
    return arg if isinstance(arg, bytes) else str(arg).encode()


def format_key_names(keys: Iterable[bytes]) -> str:
    """The names of the first few keys, for a message."""
    return ", ".join(repr(key.decode(errors="replace")) for key in islice(keys, NAMED_MAX))
