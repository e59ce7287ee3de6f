"""Reads and edits string values, whether they are stored whole or split into blocks.

A string of more than 64 KB is split into blocks, here called *chunks*. A command such as GETRANGE
or SETBIT then touches only the chunks of its range.
"""

from collections.abc import Callable
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.protocol.replies import ChunkedBytes, Reply
from kvstore.store.data.engine.block_constants import STRING_BYTES_MAX, STRING_CHUNK_BYTES
from kvstore.store.data.engine.blocks import (
    Blocks,
    chunk_key,
    pointer_with_length,
    split_into_chunks,
    string_length,
)
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import (
    LONG_STRING,
    Value,
    WrongTypeError,
    type_of,
    unpack,
)

# Redis' own limit for a string (proto-max-bulk-len).
VALUE_BYTES_MAX: Final = 512 * 1024 * 1024
_ZEROS: Final = bytes(STRING_CHUNK_BYTES)  # shared by all chunks of padding, to save memory


class LongString:
    """A string in blocks that can be sliced like bytes. Writes are buffered until ``save``."""

    def __init__(self, blocks: Blocks, pointer: bytes) -> None:
        self._blocks = blocks
        self._pointer = pointer
        self._size = string_length(pointer)
        self._changed: dict[int, bytes] = {}
        # Caches the pieces of the string that were read from ``blocks``, by their position.
        self._saved: dict[int, bytes] = {}

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice) -> bytes:
        start, end, _ = part.indices(self._size)
        if start >= end:
            return b""
        first, last = start // STRING_CHUNK_BYTES, (end - 1) // STRING_CHUNK_BYTES
        if first == last:
            offset = first * STRING_CHUNK_BYTES
            return self._chunk(first)[start - offset : end - offset]
        chunks = [*map(self._chunk, range(first, last + 1))]
        # Trim the end chunks before joining. Slicing the result would copy all the data a second
        # time, with the GIL held.
        chunks[-1] = chunks[-1][: end - last * STRING_CHUNK_BYTES]
        chunks[0] = chunks[0][start - first * STRING_CHUNK_BYTES :]
        return b"".join(chunks)

    def __setitem__(self, part: slice, data: bytes) -> None:
        """Overwrite from the slice's start on. The string grows if necessary."""
        start, at = part.start, 0
        while at < len(data):
            number, offset = divmod(start + at, STRING_CHUNK_BYTES)
            old, new = self._chunk(number), data[at : at + STRING_CHUNK_BYTES - offset]
            if not old.startswith(new, offset):
                self._changed[number] = old[:offset] + new + old[offset + len(new) :]
            at += len(new)
        self._size = max(self._size, start + at)

    def extend(self, data: bytes) -> None:
        self[self._size :] = data

    def pad(self, length: int) -> None:
        """Append zeros up to this length."""
        while self._size < length:
            self.extend(
                _ZEROS[
                    : min(length - self._size, STRING_CHUNK_BYTES - self._size % STRING_CHUNK_BYTES)
                ]
            )

    @property
    def is_changed(self) -> bool:
        """Whether the edits made through this object, not saved yet, change the stored string."""
        return any(block != self._saved_chunk(number) for number, block in self._changed.items())

    def save(self) -> bytes:
        """Store the edited blocks of the string, and return the new pointer for its key.

        The pointer changes because it includes the string's length.
        """
        pointer = pointer_with_length(self._pointer, self._size)
        for number, chunk in self._changed.items():
            self._blocks.put(chunk_key(pointer, number), chunk)
        return pointer

    def _chunk(self, number: int) -> bytes:
        changed = self._changed.get(number)
        return self._saved_chunk(number) if changed is None else changed

    def _saved_chunk(self, number: int) -> bytes:
        chunk = self._saved.get(number)
        if chunk is None:
            chunk = self._saved[number] = self._blocks.get(chunk_key(self._pointer, number)) or b""
        return chunk


class _NewLongString(LongString):
    """A short string that an edit is turning into a ``LongString``. It has no stored blocks yet."""

    def __init__(self, value: bytes) -> None:
        self._size = len(value)
        self._changed = dict(enumerate(split_into_chunks(value)))

    @property
    def chunks(self) -> list[bytes]:
        return [*self._changed.values()]

    def _saved_chunk(self, number: int) -> bytes:
        return b""


def find_string(keys: Keyspace, key: bytes) -> bytes | LongString | None:
    """Return a key's string in a form that can be sliced, or None. Raises WrongTypeError."""
    value = keys.get(key)
    return as_string(keys, value) if isinstance(value, str) else value


def as_string(keys: Keyspace, value: Value) -> bytes | LongString:
    """Return a result of ``Keyspace.get`` as a string that can be sliced. Raises WrongTypeError."""
    if isinstance(value, bytes):
        return value
    if type_of(value) is not LONG_STRING:
        raise WrongTypeError
    return LongString(keys.blocks, *unpack(value))


def string_reply(keys: Keyspace, value: Value | None) -> Reply:
    """Return a stored string value as a reply. Raises WrongTypeError.

    The reply shares the string's immutable chunks, so it needs no copy, and later writes do not
    affect it.
    """
    return ChunkedBytes(keys.string_chunks(value)) if isinstance(value, str) else value


# ---- Strings that change in part ---------------------------------------------------------------


def edit_string(keys: Keyspace, key: bytes, length_min: int = 0) -> bytearray | LongString:
    """Return a key's string for editing, padded with zeros to ``length_min``.

    A missing key counts as an empty string. Pass the result to ``save_string`` to store it. Raises
    OutOfMemoryError if the padding would exceed the memory limit.
    """
    value = find_string(keys, key) or b""
    keys.require_memory(length_min - len(value))
    if isinstance(value, bytes):
        if length_min <= max(STRING_BYTES_MAX, len(value)):
            return bytearray(value.ljust(length_min, b"\0"))
        value = _NewLongString(value)
    value.pad(length_min)
    return value


def save_string(keys: Keyspace, key: bytes, value: bytearray | LongString, event: str) -> None:
    """Store an edited string, and keep the key's expiry."""
    if isinstance(value, _NewLongString):
        keys.put_string(key, value.chunks, keys.expiry_of(key), event)
    elif isinstance(value, LongString):
        keys.update(key, LONG_STRING, (value.save(),), event)
    else:
        keys.put(key, bytes(value), keys.expiry_of(key), event)


def build_string(
    keys: Keyspace, key: bytes, length: int, chunk_at: Callable[[int, int], bytes]
) -> None:
    """Set a key to a new string of ``length`` bytes, which is built one chunk at a time.

    ``chunk_at(start, size)`` returns each chunk. Raises OutOfMemoryError if the string would exceed
    the memory limit.
    """
    keys.require_memory(length)
    starts = range(0, length, STRING_CHUNK_BYTES)
    chunks = [chunk_at(start, min(STRING_CHUNK_BYTES, length - start)) for start in starts]
    keys.put_string(key, chunks, None, "set")


def check_string_size_limit(length_bytes: int) -> None:
    """Raise BadRequestError if a string of this length exceeds Redis' size limit."""
    if length_bytes > VALUE_BYTES_MAX:
        raise BadRequestError("string exceeds maximum allowed size (proto-max-bulk-len)")
