"""``KeyCopy``: a key's value and expiry, as an import or a move copies and compares it."""

import sys
import time
from collections.abc import Iterable
from hashlib import blake2b
from itertools import islice
from typing import Final, NamedTuple, cast

from kvstore.client.value_to_commands import Request
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    RdbReader,
    RdbValue,
    UnsupportedTypeError,
    canonical_form,
    read_value,
    write_value,
)

NAMED_MAX: Final = 5
# Expiry times this close count as equal, because the two stores' clocks differ a little, and this
# cluster's clock may be corrected during the migration.
EXPIRY_TOLERANCE_MS: Final = 1000
_SET: Final = b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n"
# The RDB type bytes of hashes whose fields expire. Not every target can RESTORE such a dump, so
# these hashes are recreated with ordinary commands.
_EXPIRING_HASHES: Final = range(22, 26)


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

    @property
    def digest(self) -> bytes:
        """A short hash of the value. Two dumps of one collection may have different hashes."""
        data, kind = (self.dump, b"dump") if self.string is None else (self.string, b"string")
        return blake2b(data, digest_size=16, person=kind).digest()

    @property
    def has_expiring_fields(self) -> bool:
        return bool(self.dump) and self.dump[0] in _EXPIRING_HASHES

    def is_equivalent(self, other: KeyCopy) -> bool:
        """Return whether both copies have the same value and about the same expiry.

        A key or a hash field that is expiring right now also matches a missing one, because one
        store may have deleted it already. Raises RdbError if a dump can't be decoded.
        """
        if self == other:
            return True
        if NO_KEY in (self, other):
            present = other if self == NO_KEY else self
            return is_expiring(present.expires_ms) or (
                present.has_expiring_fields and not _drop_expiring(read_dump(present.dump), None)
            )
        if bool(self.expires_ms) != bool(other.expires_ms):
            return False
        if abs(self.expires_ms - other.expires_ms) > EXPIRY_TOLERANCE_MS:
            return False
        if self.dump and other.dump:
            try:
                ours, theirs = read_dump(self.dump), read_dump(other.dump)
            except UnsupportedTypeError:  # The target's value has a type that we don't have.
                return False
            return _encode(_drop_expiring(ours, theirs)) == _encode(_drop_expiring(theirs, ours))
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
        if not self.has_expiring_fields:
            return [("RESTORE", key, self.expires_ms, self.dump, "REPLACE", "ABSTTL")]
        fields = cast(ExpiringHashValue, read_dump(self.dump))
        requests: list[Request] = [("DEL", key)]
        requests.append(("HSET", key, *(arg for name, value, _ in fields for arg in (name, value))))
        requests += [
            ("HPEXPIREAT", key, ends_ms, "FIELDS", 1, name)
            for name, _, ends_ms in fields
            if ends_ms
        ]
        return [*requests, ("PEXPIREAT", key, self.expires_ms)] if self.expires_ms else requests


NO_KEY: Final = KeyCopy()


def is_expiring(expires_ms: int) -> bool:
    """Return whether this expiry may have passed, by the clock of either store. 0 is no expiry."""
    return 0 < expires_ms < time.time() * 1000 + EXPIRY_TOLERANCE_MS


def read_dump(data: bytes) -> RdbValue:
    """Decode the reply of DUMP. Raises RdbError."""
    return read_value(RdbReader(data, sys.maxsize))


def _drop_expiring(content: RdbValue, other: RdbValue | None) -> RdbValue:
    """Return ``content`` without the hash fields that are expiring, and that ``other`` lacks."""
    if not isinstance(content, ExpiringHashValue):
        return content
    names = {row[0] for row in other} if isinstance(other, ExpiringHashValue | HashValue) else ()
    return ExpiringHashValue(row for row in content if row[0] in names or not is_expiring(row[2]))


def _encode(content: RdbValue) -> bytes:
    return write_value(canonical_form(content))


def to_bytes(arg: bytes | str | int) -> bytes:
    """Encode an argument of a request."""
    return arg if isinstance(arg, bytes) else str(arg).encode()


def format_key_names(keys: Iterable[bytes]) -> str:
    """The names of the first few keys, for a message."""
    return ", ".join(repr(key.decode(errors="replace")) for key in islice(keys, NAMED_MAX))
