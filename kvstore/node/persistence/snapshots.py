"""Snapshots: a saved state as a byte stream, for other nodes and for backups.

A snapshot is a compacted copy of the sqlite state file, followed by a trailer. The trailer holds a
magic number, the format version, the size of the database, and the BLAKE2b checksum of the
database. Its numbers are big-endian.
"""

import errno
import os
import sqlite3
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from kvstore.node.persistence import compaction, state_loading, state_schema
from kvstore.node.persistence.state_loading import LoadProgress
from kvstore.node.persistence.state_schema import (
    StateDbError,
    StateHeader,
    UnknownStateVersionError,
)
from kvstore.store.data.engine.databases import SYSTEM_TABLE
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import PEER_AUTH_REQUIRED
from kvstore.version import USERS_LEVEL
from raft.storage.large_files import (
    WRITE_STEP_BYTES,
    close_in_steps,
    create_with_write_back,
    freed_in_steps,
    written_back_in_steps,
)
from raft.util.libc import write_back

_COPY_BYTES: Final = 1 << 20
# During a copy, signal handlers get to run after this many steps of sqlite's virtual machine.
_SIGNAL_CHECK_STEPS: Final = 100_000


def failpoint(name: str) -> None:
    """Do nothing. Tests replace this function to crash the process at the point called ``name``.

    A crash at any such point must lose no data.
    """


# A snapshot's trailer: magic number, format version, size of the database, and its BLAKE2b
# checksum.
_TRAILER = struct.Struct(">4sIQ16s")
_TRAILER_MAGIC: Final = b"KVSS"
_NO_STATE: Final = "it holds no state of this store, or was cut short"


def _digest(fd: int, size_bytes: int, pause: Callable[[], None] | None = None) -> bytes:
    """Return the BLAKE2b checksum of the first ``size_bytes`` of a file."""
    digest = blake2b(digest_size=16)
    offset = 0
    while data := os.pread(fd, min(_COPY_BYTES, size_bytes - offset), offset):
        digest.update(data)
        offset += len(data)
        if pause is not None:
            pause()
    return digest.digest()


def _check_trailer(fd: int, path: Path, *, reads_data: bool = True) -> int:
    """Verify a snapshot's trailer, and return the size of its database. Raises StateDbError."""
    size_bytes = os.fstat(fd).st_size - _TRAILER.size
    if size_bytes < 0:
        raise StateDbError(path, _NO_STATE, state_schema.DAMAGED_COPY_ADVICE)
    magic, version, sealed_bytes, digest = _TRAILER.unpack(os.pread(fd, _TRAILER.size, size_bytes))
    if magic != _TRAILER_MAGIC:
        raise StateDbError(path, _NO_STATE, state_schema.DAMAGED_COPY_ADVICE)
    if version not in state_schema.FORMATS:
        raise UnknownStateVersionError(path, version)
    if sealed_bytes != size_bytes or (reads_data and digest != _digest(fd, size_bytes)):
        raise StateDbError(path, "its checksum is wrong", state_schema.DAMAGED_COPY_ADVICE)
    return size_bytes


@contextmanager
def open_read_only(path: Path) -> Iterator[sqlite3.Connection]:
    with (
        state_schema.translate_sqlite_errors(path, state_schema.DAMAGED_COPY_ADVICE),
        closing(state_schema.connect(path, "mode=ro&immutable=1")) as connection,
    ):
        yield connection


def load_state_from_db_file(path: Path) -> tuple[StateHeader, KeyValueStore]:
    """Load the state from a database that no node uses. The file is not changed."""
    with open_read_only(path) as connection:
        return state_loading.load(connection, path, state_schema.DAMAGED_COPY_ADVICE)


def read_header(path: Path) -> StateHeader:
    """Read only the header of a state file that no node has open, such as a backup."""
    with open_read_only(path) as connection:
        state_schema.check_format(connection, path, state_schema.DAMAGED_COPY_ADVICE)
        return state_schema.read_header(connection, path, state_schema.DAMAGED_COPY_ADVICE)


def read_origin(path: Path) -> int:
    """Return a number that identifies the cluster from which a backup's data first came.

    This is the version of the system key PEER_AUTH_REQUIRED, which is set once, when a cluster is
    created, and which restores keep. Revisions start from the clock, so it differs between clusters.
    It is 0 for data of level 1, which has no system keys. Raises StateDbError.
    """
    if read_header(path).cluster_level.level < USERS_LEVEL:
        return 0
    with open_read_only(path) as connection:
        # Reading the table ``key`` is enough. The table ``change``, which normally holds recent
        # updates, is empty in a backup.
        query = "SELECT version FROM key WHERE database = ? AND key = ?"
        row = connection.execute(query, (SYSTEM_TABLE, PEER_AUTH_REQUIRED)).fetchone()
        return int(row[0]) if row else 0


def read_system_value(path: Path, name: bytes) -> bytes | None:
    """Return a system key's value in a state file, or None if it is not set. Raises StateDbError."""
    if read_header(path).cluster_level.level < USERS_LEVEL:
        return None
    with open_read_only(path) as connection:
        for table in ("change", "key") if state_schema.has_change_table(connection) else ("key",):
            query = f"SELECT version, value FROM {table} WHERE database = ? AND key = ?"
            if rows := connection.execute(
                f"{query} ORDER BY rowid", (SYSTEM_TABLE, name)
            ).fetchall():
                version, value = rows[-1]
                is_set = version != state_schema.TOMBSTONE and isinstance(value, bytes)
                return value if is_set else None
        return None


def read_backup_header(path: Path) -> StateHeader | None:
    """Return the header of a backup, or None if the file does not begin like a backup.

    Raises StateDbError if it is a backup but can't be used, or OSError.
    """
    if not path.is_file():  # opening a named pipe could block for ever
        return None
    with path.open("rb") as file:
        if not state_schema.has_state_db_magic(file.read(state_schema.FILE_HEADER_BYTES)):
            return None
        file.seek(-_TRAILER.size, os.SEEK_END)
        if not file.read().startswith(_TRAILER_MAGIC):
            raise StateDbError(path, _NO_STATE, state_schema.DAMAGED_COPY_ADVICE)
    return read_header(path)


def check_backup_is_complete(path: Path) -> None:
    """Check that a backup is not truncated and has a known format, by reading only its trailer.

    Raises StateDbError or OSError.
    """
    with path.open("rb") as file:
        _check_trailer(file.fileno(), path, reads_data=False)


def verify_backup(path: Path, progress: LoadProgress | None = None) -> StateHeader:
    """Check a backup to its last byte, and return its header.

    This takes as long as loading it, but little memory. Raises StateDbError or OSError.
    """
    verify_backup_checksum(path)
    with open_read_only(path) as connection:
        return state_loading.verify(connection, path, state_schema.DAMAGED_COPY_ADVICE, progress)


def verify_backup_checksum(path: Path) -> None:
    """Check that no byte of a backup has changed since it was written, without decoding its rows.

    Raises StateDbError or OSError.
    """
    with path.open("rb") as file:
        _check_trailer(file.fileno(), path)


class StateCopy(NamedTuple):
    """A job for a child process: copy the state file. The node does not save until it is done.

    ``StateDb.pause_saves`` creates the job.
    """

    source: Path
    # Where to write the copy. The node unlinks this path when it resumes saving, so the child
    # process must keep the file open.
    target: Path
    cache_bytes: int

    def write(self) -> tuple[StateHeader, int]:
        """Write a compacted copy to ``target``, and return its header and file descriptor.

        Raises OSError or StateDbError.
        """
        with (
            state_schema.translate_sqlite_errors(self.source),
            closing(state_schema.connect(self.source, "mode=ro&immutable=1")) as connection,
            written_back_in_steps(self.target),
        ):
            # Python runs signal handlers only while it executes Python code, and one SQL statement
            # may take a minute. This empty callback gives them a chance to run meanwhile.
            connection.set_progress_handler(lambda: 0, _SIGNAL_CHECK_STEPS)
            compaction.write_compacted_copy(connection, self.target, self.cache_bytes)
        header, fd = read_header(self.target), os.open(self.target, os.O_RDWR)
        write_back(fd, WRITE_STEP_BYTES)
        return header, fd


class SnapshotReader:
    """Reads a snapshot: a copy of the saved state that later saves do not change. Thread-safe."""

    def __init__(
        self, header: StateHeader, fd: int, pause: Callable[[], None] | None = None
    ) -> None:
        """Take ownership of ``fd``, a copy of the state file, and append the checksum trailer.

        ``pause`` is called often while the checksum is computed, and later by ``chunks``. It may
        sleep, to leave time for clients.
        """
        self._pause = pause
        self.header = header
        self.index = header.applied_index
        # Guards ``_fd``, so that no thread reads from it after ``close``. By then the same
        # descriptor number may belong to another file.
        self._lock = threading.Lock()
        self._fd = fd
        database_bytes = os.fstat(fd).st_size
        digest = _digest(fd, database_bytes, pause)
        trailer = _TRAILER.pack(
            _TRAILER_MAGIC, state_schema.common_format_version(header), database_bytes, digest
        )
        os.pwrite(fd, trailer, database_bytes)
        self.size_bytes = database_bytes + len(trailer)

    def read(self, offset: int, bytes_max: int) -> bytes:
        """Return up to ``bytes_max`` bytes from ``offset`` on; b"" at the end of the snapshot.

        Raises OSError, also after ``close``.
        """
        with self._lock:
            return os.pread(self._fd, bytes_max, offset)

    def fileno(self) -> int:
        """Return the file descriptor, for a child process. Raises OSError after ``close``."""
        with self._lock:
            if self._fd < 0:
                raise OSError(errno.EBADF, "the snapshot was closed")
            return self._fd

    def chunks(self) -> Iterator[bytes]:
        """Yield the whole snapshot in chunks. Raises OSError."""
        offset = 0
        while data := self.read(offset, _COPY_BYTES):
            yield data
            offset += len(data)
            if self._pause is not None:
                self._pause()

    def close(self) -> None:
        """Close the snapshot's file. It is already unlinked, so this frees its disk space."""
        with self._lock:
            fd, self._fd = self._fd, -1
        if fd >= 0:
            close_in_steps(fd)


class SnapshotWriter:
    """Receives a snapshot into a file, checks it, and makes it the saved state.

    Call ``write`` for all its bytes, then ``finish``, ``load`` and ``install``. Always call
    ``abort`` at the end, even after a success, to clean up.
    """

    def __init__(
        self,
        path: Path,
        sync: Callable[[int], None],
        replace: Callable[[Path], None],
        *,
        writes_back: bool,
        cache_bytes: int,
    ) -> None:
        """Create the file ``path`` for the incoming snapshot.

        ``sync`` syncs a file descriptor to the disk. ``replace`` makes a synced file the saved
        state.

        With ``writes_back``, the bytes go to the disk as they arrive. Otherwise the one sync at the
        end would have to write them all, and would hold up the log's syncs meanwhile.
        """
        self._path, self._sync, self._replace = path, sync, replace
        self._cache_bytes = cache_bytes
        path.unlink(missing_ok=True)
        self._file: BinaryIO = create_with_write_back(path) if writes_back else path.open("wb")
        self.received_bytes = 0

    def write(self, data: bytes) -> None:
        """Add the next bytes. Raises OSError."""
        self._file.write(data)
        self._file.flush()
        self.received_bytes += len(data)

    def write_file(self, file: BinaryIO) -> None:
        """Append the whole content of ``file`` to the snapshot."""
        while data := file.read(_COPY_BYTES):
            self.write(data)

    def finish(self) -> StateHeader:
        """Verify the received snapshot's checksum, sync the file, and return the state's header.

        The checksum finds only damage that happened in transit. If the sender's own file was
        damaged, ``load`` or ``verify`` finds that. Raises StateDbError or OSError.
        """
        with self._file as file, self._path.open("rb") as received:
            failpoint("snapshot-received")
            file.truncate(_check_trailer(received.fileno(), self._path))
            self._sync(file.fileno())
        failpoint("snapshot-synced")
        header = read_header(self._path)
        failpoint("snapshot-verified")
        return header

    def verify(self, progress: LoadProgress | None = None) -> None:
        """Check the received state as thoroughly as ``load`` does, but without keeping its keys.

        Raises StateDbError if it is damaged, or OSError.
        """
        with open_read_only(self._path) as connection:
            state_loading.verify(connection, self._path, state_schema.DAMAGED_COPY_ADVICE, progress)

    def load(self, progress: LoadProgress | None = None) -> KeyValueStore:
        """Load the received state, which also checks it. Raises StateDbError or OSError."""
        failpoint("snapshot-loading")
        with open_read_only(self._path) as connection:
            connection.execute(f"PRAGMA cache_size = -{self._cache_bytes >> 10}")
            advice = state_schema.DAMAGED_COPY_ADVICE
            _, store = state_loading.load(connection, self._path, advice, progress)
        failpoint("snapshot-loaded")
        return store

    def install(self) -> None:
        """Make the received snapshot the saved state. Call ``load`` first. Raises OSError."""
        self._replace(self._path)

    def abort(self) -> None:
        """Close and delete the received file. After ``install``, nothing is left to delete."""
        # Closing flushes the buffer, which fails again if a write has failed on a full disk.
        with suppress(OSError):
            self._file.close()
        with freed_in_steps(self._path):
            self._path.unlink(missing_ok=True)
