"""Conditions on the value of a string, for SET and DELEX: IFEQ, IFNE, IFDEQ and IFDNE."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvstore.data.basic_types.xxh3 import xxh3_64
from kvstore.data.engine.block_strings import LongString, as_string
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.value_types import Value
from kvstore.errors import BadRequestError

CONDITIONS: Final = frozenset((b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"))
NEW_CONDITIONS: Final = CONDITIONS - {b"IFEQ"}  # these need CONDITIONS_LEVEL
_DIGEST_CHARACTERS: Final = 16


class Condition(NamedTuple):
    """One of CONDITIONS, with the value or digest to compare."""

    name: bytes
    operand: bytes

    def holds(self, keys: Keyspace, value: Value | None) -> bool:
        """Whether a value meets the condition. A missing value differs from every operand.

        Raises WrongTypeError, or BadRequestError for a digest of the wrong length.
        """
        if value is None:
            is_equal = False
        elif self.name in (b"IFEQ", b"IFNE"):
            data = as_string(keys, value)
            is_equal = len(data) == len(self.operand) and data[:] == self.operand
        else:
            data = as_string(keys, value)
            if len(self.operand) != _DIGEST_CHARACTERS:
                raise BadRequestError(
                    f"must be exactly {_DIGEST_CHARACTERS} hexadecimal characters"
                )
            is_equal = hex_digest(data) == self.operand.lower()
        return is_equal == self.name.endswith(b"EQ")


def hex_digest(data: bytes | LongString) -> bytes:
    """The XXH3 hash of a string in hexadecimal, as DIGEST returns it."""
    return b"%016x" % xxh3_64(data)
