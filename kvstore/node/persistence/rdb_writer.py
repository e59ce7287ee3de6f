"""Converts a saved state to an RDB file, for SAVE and for the full sync of Redis replicas.

A separate low-priority process does the conversion, while the node keeps serving. It reads one key
at a time, and large values piece by piece. Only a hash with fields that expire, and a stream's
consumer groups, have to fit into memory whole. The file's layout is:

    header | function libraries | for each database its number, and for each key: expiry, type, key,
    value | end, no checksum

Redis 7.0 and later can read the file. But Redis 7.0 has no expiry of hash fields, so if a field has
one, the ``Dialect`` decides whether the file gets the format of Redis 7.4 or that of Valkey 9. Other
servers refuse such a file by its header, so no server loads the fields without their expiry.
"""

import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterable, Iterator
from enum import StrEnum
from itertools import chain, starmap
from pathlib import Path
from typing import BinaryIO, Final

from kvstore.node.persistence import state_loading, state_schema
from kvstore.node.persistence.snapshots import SnapshotReader, open_read_only
from kvstore.store.data.engine.blocks import (
    BlockDirectory,
    Blocks,
    block_info,
    block_key_range,
    is_pointer,
    value_id_of,
)
from kvstore.store.data.engine.databases import BLOCK_TABLE, SYSTEM_TABLE, Databases, database_of
from kvstore.store.data.engine.dirty_rows import KeyRow
from kvstore.store.data.engine.execution_context import ExecutionContext, ExpiryTime
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import EXPIRING_HASH, STREAM, type_of, unpack
from kvstore.store.data.rdb.file_format import (
    DATABASE,
    END,
    EXPIRES_MS,
    REDIS_7_0_HEADER,
    REDIS_7_4_HEADER,
    VALKEY_9_HEADER,
    write_active_times,
)
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    strip_active_times,
    write_length,
    write_string,
    write_value,
    write_value_for_valkey,
)
from kvstore.store.data.rdb_value_conversion import export_groups, export_value, write_value_pieces
from kvstore.store.state.function_libraries import decode_libraries, libraries_to_rdb_records
from kvstore.store.state.system_keys import LIBRARIES
from kvstore.system.background_process import in_background, start_module
from raft.storage.disk import create_owner_only_file
from raft.storage.large_files import await_freed, freed_in_steps

_NO_CHECKSUM: Final = bytes(8)
_BUFFER_BYTES: Final = 1 << 20
_URGENT: Final = "urgent"


class Dialect(StrEnum):
    """The RDB variant to write. The variants differ only in how they store hash fields' expiry."""

    REDIS_7_4 = "redis-7.4"
    VALKEY_9 = "valkey-9"


# If a hash field turns out to have an expiry, one of these overwrites the header of Redis 7.0.
_EXPIRY_HEADERS: Final = {Dialect.REDIS_7_4: REDIS_7_4_HEADER, Dialect.VALKEY_9: VALKEY_9_HEADER}


def start_rdb_writer(
    snapshot: SnapshotReader,
    path: Path,
    dialect: Dialect = Dialect.REDIS_7_4,
    is_urgent: bool = False,
) -> subprocess.Popen[bytes]:
    """Start a process that writes the keys of ``snapshot`` to the RDB file ``path``.

    The file exists once the process has exited with 0; otherwise its stderr says why. While it
    runs, it keeps two temporary files beside ``path``: a copy of the state, and the partial output.
    The caller may close ``snapshot`` as soon as this returns. The process has a low priority unless
    ``is_urgent`` is set. Raises OSError.
    """
    about = str(path.absolute()), str(os.getpid()), dialect, *[_URGENT] * is_urgent
    return start_module("kvstore.node.persistence.rdb_writer", about, stdin=snapshot.fileno())


def write_rdb(state: Path, file: BinaryIO, dialect: Dialect = Dialect.REDIS_7_4) -> None:
    """Write the keys of the state file ``state`` to ``file``, in the RDB format.

    No node may be using the state file. Raises StateDbError or OSError.
    """
    with open_read_only(state) as connection:
        state_schema.check_format(connection, state, state_schema.DAMAGED_COPY_ADVICE)
        saved = _RecordEncoder(connection, state, dialect)
        file.write(REDIS_7_0_HEADER)
        databases = state_loading.key_rows(connection)
        # Function libraries are stored in a system key, a replicated value outside all databases.
        for name, _, _, text in databases.get(SYSTEM_TABLE, ()):
            if name == LIBRARIES:
                assert isinstance(text, bytes)
                file.write(libraries_to_rdb_records(decode_libraries(text)))
        for number, rows in sorted(databases.items()):
            if (database := database_of(number)) is not None:
                file.write(bytes((DATABASE,)) + write_length(database))
                for row in rows:
                    file.writelines(saved.record(row))
        file.write(bytes((END,)) + _NO_CHECKSUM)
        if saved.has_field_expiry:
            file.seek(0)
            file.write(_EXPIRY_HEADERS[dialect])


class _RecordEncoder:
    """Encodes the keys of a saved state as RDB records.

    Whether a key has expired is judged by the time of the state's last log entry, not by the clock.
    """

    def __init__(self, connection: sqlite3.Connection, path: Path, dialect: Dialect) -> None:
        # Whether a hash was written in a format with field expiry, which needs a newer RDB header.
        self.has_field_expiry = False
        self._dialect = dialect
        header = state_schema.read_header(connection, path, state_schema.DAMAGED_COPY_ADVICE)
        connection.text_factory = state_loading.VALUES_AS_TEXT
        self._blocks = _SavedBlocks(connection)
        self._context = ExecutionContext()
        self._context.now_ms = header.last_stamp_ms
        self._context.set_cluster_settings(
            header.cluster_level.level, header.cluster_level.clock_offset_ms
        )
        self._keys = Databases(self._new_database)[0]

    def _new_database(self, number: int) -> Keyspace:
        return Keyspace(self._context, number, Databases(self._new_database), self._blocks)

    def record(self, row: KeyRow) -> Iterable[bytes | memoryview]:
        """Return the RDB record of a key, in pieces. It is empty if the key has expired."""
        key, _, number, value = row
        head, key_expiry = b"", ExpiryTime(number)
        if key_expiry:
            if self._context.has_passed(key_expiry):
                return ()
            unix_ms = self._context.to_cluster_ms(key_expiry) + self._context.clock_offset_ms
            head = bytes((EXPIRES_MS,)) + unix_ms.to_bytes(8, "little")
        if not isinstance(value, bytes) and type_of(value) is STREAM:
            head = write_active_times(key, export_groups(self._keys, value)) + head
        if not isinstance(value, bytes) and any(map(is_pointer, unpack(value))):
            self._blocks.directories.clear()
            if type_of(value) is not EXPIRING_HASH:
                pieces = write_value_pieces(self._keys, value)
                first = next(pieces)
                return chain((head, first[:1], write_string(key), first[1:]), pieces)
        content = strip_active_times(export_value(self._keys, value))
        if isinstance(content, list) and not content:  # all fields of a hash have expired
            return ()
        self.has_field_expiry |= isinstance(content, ExpiringHashValue)
        is_valkey = self._dialect is Dialect.VALKEY_9
        data = write_value_for_valkey(content) if is_valkey else write_value(content)
        return head, data[:1], write_string(key), memoryview(data)[1:]


class _SavedBlocks(Blocks):
    """Reads the blocks (the pieces of large values) from a state file, each when it is needed."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        super().__init__(BLOCK_TABLE)
        self._connection = connection
        # A large value is stored in blocks, and its key holds only a pointer to the list of those
        # blocks. This caches the lists, by pointer.
        self.directories: dict[bytes, BlockDirectory] = {}

    def _between(self, first: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for key, _, _, block in state_loading.rows_between(
            self._connection, BLOCK_TABLE, first, end
        ):
            assert isinstance(block, bytes)
            yield key, block

    def _block(self, key: bytes) -> bytes:
        ((_, block),) = self._between(key, key + b"\0")
        return block

    def directory(self, pointer: bytes) -> BlockDirectory:
        if pointer not in self.directories:
            infos = sorted(starmap(block_info, self._between(*block_key_range(pointer))))
            self.directories[pointer] = BlockDirectory(value_id_of(pointer[1:]), infos)
        return self.directories[pointer]

    def read(self, directory: BlockDirectory, at: int) -> bytes:
        return self._block(directory.keys[at])

    def string_chunks(self, pointer: bytes) -> Iterator[bytes]:
        return map(self._block, self.chunk_keys(pointer))


def _copy(source: int, path: Path) -> None:
    """Copy the open file ``source`` to ``path``.

    The copy gives a snapshot a file name. sqlite can open a database only by name, and the
    snapshot's own file is already unlinked.
    """
    with create_owner_only_file(path) as file:
        at = 0
        while data := os.pread(source, _BUFFER_BYTES, at):
            at += file.write(data)


def main() -> None:
    """Convert the snapshot on stdin to an RDB file, whose path is the first argument."""
    path = Path(sys.argv[1])
    dialect = Dialect(sys.argv[3])
    state, partial = (path.with_name(f"{path.name}.{part}") for part in ("state", "partial"))
    try:
        with in_background(int(sys.argv[2]), is_urgent=_URGENT in sys.argv[4:]):
            _copy(sys.stdin.fileno(), state)
            with create_owner_only_file(partial) as file:
                write_rdb(state, file, dialect)
        partial.replace(path)
    except (OSError, state_schema.StateDbError) as error:
        sys.exit(f"the state was not written for replicas: {error}")
    finally:
        partial.unlink(missing_ok=True)
        with freed_in_steps(state):
            state.unlink(missing_ok=True)
        await_freed()


if __name__ == "__main__":
    main()
