"""Reads the keys of a ``dump.rdb``, Redis' snapshot file.

``file_format.py`` has the format. The file is memory-mapped and read sequentially, so it may be
larger than memory. Only one value at a time has to fit.
"""

import json
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.protocol.arguments import printable
from kvstore.protocol.hash_slot import crc16_slot
from kvstore.store.data.rdb import file_format as rdb
from kvstore.store.data.rdb.crc64 import crc64
from kvstore.store.data.rdb.serialization import (
    KEY_METADATA,
    HashValue,
    RdbError,
    RdbReader,
    RdbValue,
    StreamValue,
    UnknownTypeError,
    UnsupportedTypeError,
    read_value,
    skip_key_metadata,
    skip_module,
)

AOF_IMPORT_ADVICE: Final = (
    "import from the running Redis. If none runs, start one with a copy of that folder "
    "(redis-server --appendonly yes --dir FOLDER)"
)
# Why a key is skipped if its value is an empty collection, which this store can't hold.
EMPTY: Final = "it is empty, as old versions of Redis left some"
_CHUNK_BYTES: Final = 1 << 20
_EOF_MARK_BYTES: Final = 40
_VALKEY_VERSION: Final = b"\xfa\x0avalkey-ver"  # the first auxiliary field of Valkey's dumps
_MARKED_END: Final = re.compile(rb"\xff.{8}[0-9a-f]{40}", re.DOTALL)


class LibraryCode(NamedTuple):
    """The source of a function library, stored among the keys."""

    code: bytes


class Record(NamedTuple):
    """One key of an RDB file, with the offset at which it ends."""

    end: int
    database: int
    key: bytes
    content: RdbValue | LibraryCode | str  # a ``str`` says why the key can't be stored
    expires_ms: int = 0  # Unix time; 0: never
    dropped: frozenset[str] = frozenset()  # warnings about parts of the value that were left out


def verify_checksum(
    data: mmap, size_bytes: int | None = None, on_chunk: Callable[[], None] = lambda: None
) -> None:
    """Raise RdbError if the checksum at the end of an RDB file is wrong.

    For an RDB snapshot at the beginning of an append-only file, pass its size as ``size_bytes``.
    """
    size_bytes = size_bytes or _dump_size_bytes(data)
    end = size_bytes - rdb.CHECKSUM_BYTES
    checksum = 0
    for start in range(0, end, _CHUNK_BYTES):
        checksum = crc64(data[start : min(start + _CHUNK_BYTES, end)], checksum)
        on_chunk()
    written = int.from_bytes(data[max(end, 0) : size_bytes], "little")
    # Redis writes 0 if checksums are turned off. Before Redis 2.6 (format 5), files had no
    # checksum.
    is_wrong = written not in (0, checksum) or size_bytes > len(data)
    if is_wrong and data[: rdb.HEADER_BYTES] >= b"REDIS0005":
        raise RdbError("it is damaged or cut off: its checksum is wrong")


def check_dump_is_complete(path: Path) -> None:
    """Check quickly that a dump is not cut off, by reading only its first and last bytes.

    Raises RdbError or OSError.
    """
    with path.open("rb") as file:
        header = file.read(rdb.HEADER_BYTES)
        if not rdb.has_rdb_magic(header):
            raise RdbError("it is no dump of Redis" if header else "it is empty")
        with mmap(file.fileno(), 0, access=ACCESS_READ) as data:
            end = _dump_size_bytes(data) - rdb.CHECKSUM_BYTES - 1
            # A dump ends with an end marker and then a checksum. Check that the marker is there.
            # Dumps from before Redis 2.6 have no checksum, and are not checked.
            if header >= b"REDIS0005" and data[max(end, 0)] != rdb.END:
                raise RdbError("it is damaged or cut off: its end is missing")


def _dump_size_bytes(data: mmap) -> int:
    """Return the size of a dump, without any 40-byte end mark of a diskless sync.

    ``redis-cli --rdb -`` leaves that mark at the end of its output.
    """
    has_mark = _MARKED_END.fullmatch(data[-(1 + rdb.CHECKSUM_BYTES + _EOF_MARK_BYTES) :])
    return len(data) - _EOF_MARK_BYTES if has_mark else len(data)


def is_written_by_this_store(path: Path) -> bool:
    """Whether a node of this store wrote the dump at ``path``, rather than a Redis.

    Redis, Valkey and similar servers begin a dump with a field that holds the server's version. The
    dumps of this store lack that field.
    """
    with suppress(OSError), path.open("rb") as file:
        header, first = file.read(rdb.HEADER_BYTES), file.read(2 + len(rdb.FIELD_EXPIRY))
        has_version = first[:1] == bytes((rdb.AUX,)) and first[2:] != rdb.FIELD_EXPIRY
        return header in rdb.OWN_HEADERS and not has_version
    return False


def is_readable_by_redis_6(path: Path) -> bool:
    """Whether there is a dump at ``path`` whose format is older than that of Redis 7.0."""
    with suppress(OSError), path.open("rb") as file:
        return rdb.MAGIC < file.read(rdb.HEADER_BYTES) < rdb.REDIS_7_0_HEADER
    return False


def is_written_by_valkey(path: Path) -> bool:
    """Whether Valkey wrote the dump at ``path``, or the file has Valkey's own format."""
    with suppress(OSError), path.open("rb") as file:
        header, first = file.read(rdb.HEADER_BYTES), file.read(len(_VALKEY_VERSION))
        return header.startswith(rdb.VALKEY_MAGIC) or first == _VALKEY_VERSION
    return False


def is_aborted_copy(path: Path) -> bool:
    """Whether a file is empty, or is a truncated dump of this store.

    An aborted ``redis-cli --rdb`` leaves such a file.
    """
    trailer = bytes((rdb.END,)) + bytes(8)
    with suppress(OSError), path.open("rb") as file:
        size_bytes = file.seek(0, os.SEEK_END)
        file.seek(max(0, size_bytes - len(trailer)))
        return not size_bytes or (is_written_by_this_store(path) and file.read() != trailer)
    return False


def has_keys(path: Path) -> bool:
    """Whether a dump has any key or function library. True also if the dump can't be read."""
    with (
        suppress(OSError, ValueError),
        path.open("rb") as file,
        mmap(file.fileno(), 0, access=ACCESS_READ) as data,
    ):
        return any(read_records(data, 0, 0))
    return True


def creation_time_s(data: mmap) -> int:
    """When Redis began to write the file, in Unix time; 0 if it does not say so."""
    reader = RdbReader(data, sys.maxsize)
    reader.at = rdb.HEADER_BYTES
    with suppress(IndexError, ValueError):
        while reader.read_uint(1) == rdb.AUX:
            name, value = reader.read_strings(2)
            if name == b"ctime":
                return int(value)
    return 0


def read_records(data: mmap, start: int, database: int) -> Iterator[Record]:
    """Yield the keys and function libraries of an RDB file. Raises RdbError.

    ``start`` is 0 to read from the beginning. To resume, it is the ``end`` of a record, and
    ``database`` is that record's database.
    """
    return RdbParser(data).records(start, database)


class RdbParser:
    """Parses one RDB file, key by key."""

    def __init__(self, data: mmap) -> None:
        self._reader = RdbReader(data, sys.maxsize)
        self._reader.at = rdb.HEADER_BYTES
        self._is_valkey = data[: len(rdb.MAGIC)] == rdb.VALKEY_MAGIC
        # Set the highest value type that may be read. Other servers, such as Dragonfly, use higher
        # numbers for types of their own, which must not be mistaken for those of a newer Redis.
        is_new = data[: rdb.HEADER_BYTES] >= b"REDIS0015"
        self._last_type = 22 if self._is_valkey else 255 if is_new else 28
        # The hash slot ranges (first, last) that a Valkey server was importing from another shard
        # when it wrote the file.
        self._importing_slots: list[tuple[int, int]] = []
        self._field_expiry = b""  # the expiries of the next key's hash fields, if it has any
        self._active_times = b""  # likewise for the consumers of a stream

    @property
    def offset(self) -> int:
        """How many bytes have been read. After the last record, this is the checksum's offset."""
        return self._reader.at

    def records(self, start: int = 0, database: int = 0) -> Iterator[Record]:
        """Yield the file's keys and function libraries, as ``read_records`` describes."""
        reader, number, expires_ms, key = self._reader, 0, 0, b""
        try:
            while (code := reader.read_uint(1)) != rdb.END:
                if code < rdb.FIRST_OPCODE and reader.at <= start:
                    # We have read the metadata before the first key, which is needed even when
                    # resuming. Now skip ahead to ``start``, the offset at which the caller wants to
                    # resume.
                    reader.at, number, expires_ms = start, database, 0
                    self._field_expiry = self._active_times = b""
                elif code < rdb.FIRST_OPCODE:
                    key = reader.read_string()
                    content = self._read_content(code, key)
                    dropped = frozenset(reader.dropped)
                    reader.dropped.clear()
                    yield Record(reader.at, number, key, content, expires_ms, dropped)
                    expires_ms, self._field_expiry, self._active_times = 0, b"", b""
                elif code == rdb.DATABASE:
                    number = reader.read_length()
                elif code == rdb.EXPIRES_MS:
                    expires_ms = reader.read_uint(8)
                elif code == rdb.EXPIRES_S:
                    expires_ms = 1000 * reader.read_uint(4)
                elif code == rdb.FUNCTIONS:
                    library = LibraryCode(reader.read_string())
                    if reader.at > start:
                        yield Record(reader.at, number, b"", library)
                else:
                    self._skip_opcode(code)
        except IndexError as error:
            raise RdbError("it is cut off") from error
        except UnknownTypeError as error:
            position = "at" if code < rdb.FIRST_OPCODE else "after"
            raise RdbError(
                f"reading stopped {position} {json.dumps(printable(key))}: {error}, so there is no way to find where the next "
                "key begins. Import from the running server, which sends each key separately"
            ) from error
        except ValueError as error:
            raise RdbError(f"it is damaged before byte {reader.at:,}: {error}") from error

    def _read_content(self, kind: int, key: bytes) -> RdbValue | str:
        """Read a key's value, or return the reason why it can't be stored. Raises RdbError."""
        try:
            if kind > self._last_type:
                raise UnknownTypeError(kind)
            content = read_value(self._reader, kind)
        except UnsupportedTypeError as error:
            return str(error)
        if self._importing_slots and self._is_in_importing_slot(key):
            return "its slot was being imported from another shard, whose file has it"
        if self._field_expiry and isinstance(content, HashValue):
            expiries = RdbReader(self._field_expiry, sys.maxsize)
            content = rdb.with_field_expiry(key, content, expiries)
        if self._active_times and isinstance(content, StreamValue):
            times = RdbReader(self._active_times, sys.maxsize)
            content = rdb.with_active_times(key, content, times)
        is_empty = isinstance(content, list) and not content
        return EMPTY if is_empty else content

    def _is_in_importing_slot(self, key: bytes) -> bool:
        return any(first <= crc16_slot(key) <= last for first, last in self._importing_slots)

    def _skip_opcode(self, code: int) -> None:
        """Read past an RDB opcode that is not a key.

        Keep any data in it that affects the following keys, such as the TTLs of hash fields.
        """
        reader = self._reader
        if code == rdb.FREQUENCY:
            reader.take(1)
        elif code == rdb.AUX:
            name, value = reader.read_strings(2)
            if name == rdb.FIELD_EXPIRY:
                self._field_expiry = value
            elif name == rdb.ACTIVE_TIMES:
                self._active_times = value
        elif code == rdb.MODULE:
            reader.read_length()
            skip_module(reader)
        elif code == rdb.SLOT_IMPORT and self._is_valkey:
            reader.read_string()  # skip the name of Valkey's slot migration job
            self._importing_slots += [
                (reader.read_length(), reader.read_length()) for _ in range(reader.read_length())
            ]
        elif code == KEY_METADATA:
            skip_key_metadata(reader)
        elif code == rdb.TEMPLATE and not self._is_valkey:
            number, count = reader.read_length(), reader.read_length()
            reader.templates[number] = reader.read_strings(count)
        elif code in _LENGTHS:
            for _ in range(_LENGTHS[code]):
                reader.read_length()
        else:
            raise UnknownTypeError(code)


# Opcodes whose payload consists only of length fields, with the number of those fields.
_LENGTHS: Final = {rdb.SLOT: 3, rdb.IDLE: 1, rdb.RESIZE_DB: 2}
