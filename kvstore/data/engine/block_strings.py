"""Access to string values, whether they are inline or in blocks.

A command on a range of a long string reads and writes only the blocks of that range.
"""

from __future__ import annotations

from typing import Final

from kvstore.data.engine.block_constants import STRING_CHUNK_BYTES
from kvstore.data.engine.blocks import Blocks, chunk_key, pointer_with_length, string_length
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.value_types import LONG_STRING, Value
from kvstore.errors import BadRequestError
from kvstore.protocol.replies import ChunkedBytes, Reply

# Redis' own limit for a string (proto-max-bulk-len).
VALUE_BYTES_MAX: Final = 512 * 1024 * 1024


class LongString:
    """A string in blocks that can be sliced like bytes. Writes are buffered until ``save``."""

    def __init__(self, blocks: Blocks, pointer: bytes) -> None:
        self._blocks = blocks
        self._pointer = pointer
        self._size = string_length(pointer)
        self._changed: dict[int, bytes] = {}

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice) -> bytes:
        start, end, _ = part.indices(self._size)
        first = start // STRING_CHUNK_BYTES
        data = b"".join(map(self._chunk, range(first, -(-end // STRING_CHUNK_BYTES))))
        return data[start - first * STRING_CHUNK_BYTES : max(end - first * STRING_CHUNK_BYTES, 0)]

    def __setitem__(self, part: slice, data: bytes) -> None:
        """Overwrite from the slice's start on. The string grows if necessary."""
        start, at = part.start, 0
        while at < len(data):
            number, offset = divmod(start + at, STRING_CHUNK_BYTES)
            old, new = self._chunk(number), data[at : at + STRING_CHUNK_BYTES - offset]
            self._changed[number] = old[:offset] + new + old[offset + len(new) :]
            at += len(new)
        self._size = max(self._size, start + at)

    def extend(self, data: bytes) -> None:
        self[self._size :] = data

    @property
    def is_changed(self) -> bool:
        """Whether there is something to save."""
        return any(block != self._saved_chunk(number) for number, block in self._changed.items())

    def save(self) -> bytes:
        """Write the changed chunks. Returns the value's new pointer."""
        pointer = pointer_with_length(self._pointer, self._size)
        for number, chunk in self._changed.items():
            self._blocks.put(chunk_key(pointer, number), chunk)
        return pointer

    def _chunk(self, number: int) -> bytes:
        changed = self._changed.get(number)
        return self._saved_chunk(number) if changed is None else changed

    def _saved_chunk(self, number: int) -> bytes:
        return self._blocks.get(chunk_key(self._pointer, number)) or b""


def find_string(keys: Keyspace, key: bytes) -> bytes | LongString | None:
    """The string that a key holds, to read parts of it. Raises WrongTypeError."""
    value = keys.get(key)
    if not isinstance(value, str):
        return value
    return LongString(keys.blocks, *keys.parts(key, LONG_STRING))


def string_reply(keys: Keyspace, value: Value | None) -> Reply:
    """The string that a key holds, for the client. Raises WrongTypeError.

    Nothing is copied, and no later change shows.
    """
    return ChunkedBytes(keys.string_chunks(value)) if isinstance(value, str) else value


# ---- Strings that change in part ---------------------------------------------------------------


def edit_string(keys: Keyspace, key: bytes) -> bytearray | LongString:
    """A key's string, or an empty one, for editing. ``save_string`` stores it."""
    value = find_string(keys, key)
    return value if isinstance(value, LongString) else bytearray(value or b"")


def save_string(keys: Keyspace, key: bytes, value: bytearray | LongString, event: str) -> None:
    """Store an edited string, and keep the key's expiry."""
    if isinstance(value, LongString):
        keys.update(key, LONG_STRING, (value.save(),), event)
    else:
        keys.put(key, bytes(value), keys.expiry_of(key), event)


def check_string_size_limit(length_bytes: int) -> None:
    """Raises BadRequestError if no value may be this long."""
    if length_bytes > VALUE_BYTES_MAX:
        raise BadRequestError("string exceeds maximum allowed size (proto-max-bulk-len)")
