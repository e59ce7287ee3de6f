"""The state on disk: one sqlite database for each member.

Rule 1: one transaction holds the rows that changed, their index in the log, the membership and the
state's hash. A crash leaves the state of one index or of another, nothing between.
Rule 2: when ``save`` or ``load`` returns, the state is synced in ``state.db`` itself. Only then may
the log behind it be dropped. ``state.db-wal`` holds nothing but an unfinished transaction.
Rule 3: no disk and no peer is trusted. The hash of every loaded state is recomputed. If it differs
from the saved one, the state is refused, with a message that says what to do.
Rule 4: ``state.db`` is created and replaced whole, by renaming a file that is complete and synced.

The files in a member's data directory, beside the log:

    state.db        sqlite: the header, the cluster level, rows for keys and sessions, changes of keys,
                    chunks of long commands
    new.db          the same, while it is created or compacted
    incoming.db     a snapshot that is being received
    outgoing.db     a snapshot in progress; it is unlinked once complete, and read while open

One thread at a time works with the database, and the others wait. ``state-flusher`` saves; it also
opens snapshots for followers and installs those that arrive. docs/adr/0003 explains the choice of
sqlite.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from kvstore.data.engine.dirty_rows import RowSlice
from kvstore.persistence import snapshots, state_schema
from kvstore.persistence.background_work import Compactions
from kvstore.persistence.data_disk import DataDisk
from kvstore.persistence.disk_budget import Disk, Purpose
from kvstore.persistence.in_place_compaction import InPlaceCompaction
from kvstore.persistence.snapshots import SnapshotReader, SnapshotWriter, StateCopy
from kvstore.persistence.state_schema import LoadProgress, StateDbError, StateHeader
from kvstore.state.memory_budget import CACHE_BYTES_MAX, release_freed_memory_to_os
from kvstore.state.store import KeyValueStore
from kvstore.version import RANGE_TOMBSTONES_LEVEL
from raft.storage.disk import DirectorySyncHandle, bytes_free, is_gone, sync
from raft.storage.large_files import WRITE_STEP_BYTES, freed_in_steps, written_back_in_steps
from raft.util.clock import REAL_CLOCK
from raft.util.libc import write_back

# A state file is compacted when changes have made it this many times larger, and larger than this.
_COMPACT_FACTOR: Final = 1.5
_COMPACT_BYTES_MIN: Final = 4 << 20
_OVERDUE_FACTOR: Final = 2.0  # from here on it does not wait for another node's compaction
# sqlite's cache for work that needs few pages twice. A larger one would only cost page faults.
_SMALL_CACHE_BYTES: Final = 2 << 20
# A transaction's cache is at most this fraction of the free space, which its commit then needs.
_CACHE_FREE_SPACE_DIVISOR: Final = 16
# A snapshot's cache is at most this fraction of the state, so that a backup adds little memory.
_SNAPSHOT_CACHE_SHARE: Final = 16
# A copy may pause after this many steps of sqlite's virtual machine, which take about a millisecond.
_PAUSE_CHECK_STEPS: Final = 2000
# A compacted file is written to the disk in steps of this size. Clients wait for the log, whose
# syncs come in between: with steps of 256 KiB they take twice as long, and with 1 MiB four times.
_COMPACTION_STEP_BYTES: Final = 64 << 10


class StateDb:
    """The saved state of one member. It is created if there is none."""

    def __init__(
        self, directory: Path, *, fsync: bool = True, cache_bytes: int = CACHE_BYTES_MAX
    ) -> None:
        """``directory`` must exist, and its log be open: that keeps other processes away.

        ``fsync=False`` waits for no disk. At most ``cache_bytes`` of the file stay in memory. Raises
        StateDbError or OSError.
        """
        self._directory = directory
        self._path = directory / "state.db"
        self._fsync = fsync
        self.cache_bytes = cache_bytes  # a new value counts from the next save on
        self.used_bytes = 0  # of the file, without the pages that are free
        self._compacted_bytes = 0  # the same without the changes
        # This is set only while a save moves its rows from the -wal into the file.
        self._file_bytes_before_save: int | None = None
        self._wal_path = _wal_of(self._path)
        # The keys that a restore has loaded in order to check them. ``load`` returns them instead of
        # reading the same rows again.
        self.restored_store: KeyValueStore | None = None
        self.disk = DataDisk(directory, self._add_to_measurement)
        self.compactions = Compactions(REAL_CLOCK)  # a node sets its own
        self._synchronous = f"PRAGMA synchronous = {'NORMAL' if fsync else 'OFF'}"
        # Guards the connection. It is held for seconds, while the disk works. ``save`` also takes
        # the store's lock meanwhile, to get rows. So a thread that holds the store's lock may call
        # this class only while no save can run, as during the installation of a snapshot.
        self._lock = threading.Lock()
        self._opened_directory = DirectorySyncHandle(directory)
        for name in ("new.db", "incoming.db", "outgoing.db"):
            _remove(directory / name)
        if not self._path.exists():
            self._create()
        self._sync_directory()  # a crash may have come just before the last sync
        self._connection: sqlite3.Connection
        # False: no file could be opened when the state was replaced, so the next use tries again.
        self._is_open = False
        with state_schema.translate_sqlite_errors(self._path):
            self._open()
        self.disk.measure()

    @staticmethod
    def remove(directory: Path) -> None:
        """Delete the saved state of a directory, which must not be open. Raises OSError."""
        _remove(directory / "state.db")

    # ---- Any thread; one works, the others wait ----

    def load(self, progress: LoadProgress | None = None) -> tuple[StateHeader, KeyValueStore]:
        """The state as it was last saved; in a new directory, the state before the first entry.

        Raises StateDbError if it is damaged, or OSError.
        """
        with self._locked() as connection:
            # A process that was killed after a commit has left it in the -wal, perhaps not synced.
            self._checkpoint()
            if (store := self.restored_store) is None:
                return state_schema.load(connection, self._path, progress=progress)
            self.restored_store = None
            return self._read_header(), store

    def reload(self, progress: LoadProgress | None = None) -> KeyValueStore:
        """Load the saved keys again, without the integrity check that the file has already passed.

        This needs no new file descriptor or thread. Raises StateDbError or OSError.
        """
        with self._locked() as connection:
            advice = state_schema.DAMAGED_STATE_ADVICE
            return state_schema.load_rows(
                connection, self._read_header(), self._path, advice, progress
            )

    def bytes_free(self) -> int:
        """How much the state's file may still grow, on its disk and under ``ulimit -f``."""
        return self.disk.measure().free_bytes

    def _add_to_measurement(self, disk: Disk) -> Disk:
        """Count what a save in progress has written as free, because its rows count as unsaved."""
        free_bytes = disk.free_bytes + self._wal_bytes()
        if (before_bytes := self._file_bytes_before_save) is not None:
            with suppress(FileNotFoundError):  # ``missing_file`` reports that.
                free_bytes += max(0, self._path.stat().st_size - before_bytes)
        return disk._replace(free_bytes=free_bytes, state_bytes=self.used_bytes)

    def _wal_bytes(self) -> int:
        try:
            return self._wal_path.stat().st_size
        except FileNotFoundError:
            return 0

    def missing_file(self) -> Path | None:
        """``state.db`` if it was deleted, or replaced by another file, while this process uses it.

        None while the state is written to, because installing a snapshot replaces the file.
        """
        if not self._lock.acquire(blocking=False):
            return None
        try:
            return self._path if is_gone(self._path, self._opened) else None
        finally:
            self._lock.release()

    def saved_index(self) -> int:
        """The log index of the saved state. Raises StateDbError or OSError."""
        with self._locked():
            return self._read_header().applied_index

    def save(
        self,
        header: StateHeader,
        slices: Iterable[RowSlice],
        chunks: Iterable[bytes] = (),
        pause: Callable[[], None] | None = None,
        on_saved: Callable[[], None] = lambda: None,
    ) -> None:
        """Save these rows, and all ``chunks`` of long commands, in one transaction.

        They are on the disk when ``on_saved`` is called. If the file is then compacted, ``pause``
        is called often, and may sleep.

        Raises OSError, StateDbError, and whatever ``slices`` raises. Then the old state is still
        there, or the new one is but may not be synced. Either way it can be tried again.
        """
        with self._locked() as connection:
            saved = self._read_header().applied_index
            assert header.applied_index >= saved, (header.applied_index, saved)
            has_changes = state_schema.has_change_table(connection)
            in_place = not has_changes or self._is_short_of_space()
            self._limit_write_cache(_SMALL_CACHE_BYTES if has_changes else self.cache_bytes)
            # A statement keeps a copy of the pages that it overwrites: by default in a temporary
            # file, which sqlite then uses, with all its space, until the connection closes. Only an
            # upgrade of a large file of the first format is too long to keep that in memory.
            fits_in_memory = has_changes or self.used_bytes <= _SMALL_CACHE_BYTES
            connection.execute(f"PRAGMA temp_store = {'MEMORY' if fits_in_memory else 'DEFAULT'}")
            snapshots.failpoint("save-begun")
            try:
                with self._transaction():
                    self._write(header, slices, chunks, in_place=in_place)
            except BaseException:
                # The -wal would keep all the space that it took. The log needs that on a full disk.
                with suppress(sqlite3.Error, OSError):
                    self._checkpoint()
                raise
            snapshots.failpoint("save-committed")
            with suppress(FileNotFoundError):
                self._file_bytes_before_save = self._path.stat().st_size
            try:
                self._checkpoint()
                snapshots.failpoint("save-synced")
                on_saved()
            finally:
                self._file_bytes_before_save = None
            if in_place and state_schema.has_change_table(connection):
                self._compact_in_place(pause)
                self._compacted_bytes = self.used_bytes
                return
            has_shrunk = self.used_bytes < self._compacted_bytes  # as after a FLUSHALL
            if has_shrunk or not state_schema.change_count(connection):
                self._compacted_bytes = self.used_bytes
                return
            factor = _OVERDUE_FACTOR if self.compactions.is_another_running else _COMPACT_FACTOR
            if self.used_bytes > max(factor * self._compacted_bytes, _COMPACT_BYTES_MIN):
                self._install_compacted(pause)

    def open_snapshot(self, pause: Callable[[], None] | None = None) -> SnapshotReader:
        """A copy of the saved state, with ``pause`` as in ``save``. Raises OSError or StateDbError.

        A transaction that reads for as long as a follower takes would need no copy, but then the
        -wal would grow with every save meanwhile.
        """
        path = self._directory / "outgoing.db"
        with self._locked(), self.disk.grant(self.used_bytes, Purpose.SNAPSHOT):
            header = self._read_header()
            fd = self._open_copy(path, pause)
            snapshots.failpoint("snapshot-copied")
        try:
            if self._fsync:  # otherwise the kernel writes it all at once, some seconds later
                write_back(fd, WRITE_STEP_BYTES)
            return SnapshotReader(header, fd, pause)
        except BaseException:
            os.close(fd)
            raise

    @contextmanager
    def pause_saves(self) -> Iterator[StateCopy]:
        """Leave ``state.db`` as it is during the block, in which another process copies it.

        Raises OSError or StateDbError.
        """
        path = self._directory / "outgoing.db"
        with self._locked():
            self._checkpoint()  # a save that failed may have left a part of its commit in the -wal
            try:
                yield StateCopy(self._path, path, self._snapshot_cache_bytes())
            finally:
                _remove(path)

    def receive_snapshot(self) -> SnapshotWriter:
        """Start receiving a snapshot, one at a time. Raises OSError."""
        return SnapshotWriter(
            self._directory / "incoming.db",
            self._sync,
            self._install,
            writes_back=self._fsync,
            cache_bytes=self.cache_bytes,
        )

    def install_backup(
        self, backup: Path, progress: LoadProgress | None = None
    ) -> tuple[StateHeader, KeyValueStore]:
        """Load a backup and, if it is intact, make it the saved state.

        Raises StateDbError or OSError.
        """
        writer = self.receive_snapshot()
        try:
            with backup.open("rb") as file:
                writer.write_file(file)
            header = writer.finish()
            store = writer.load(progress)
            writer.install()
            return header, store
        finally:
            writer.abort()

    def close(self) -> None:
        """Close the files."""
        with self._lock:
            self._connection.close()

    # ---- Caller holds the lock, or is alone ----

    def _read_header(self) -> StateHeader:
        advice = state_schema.DAMAGED_STATE_ADVICE
        return state_schema.read_header(self._connection, self._path, advice)

    def _replace_with(self, path: Path) -> None:
        # sqlite would take what is left in the -wal for a part of the new file.
        self._checkpoint()
        self._connection.close()
        self._is_open = False
        try:
            self._wal_path.unlink(missing_ok=True)
            snapshots.failpoint("install-closed")
            with freed_in_steps(self._path):
                os.replace(path, self._path)
                snapshots.failpoint("install-renamed")
                self._sync_directory()
            snapshots.failpoint("install-synced")
        finally:
            self._opened = self._path.stat()
            with suppress(sqlite3.OperationalError):
                self._open()

    def _write_copy(self, path: Path, cache_bytes: int, pause: Callable[[], None] | None) -> None:
        """Write a compacted copy. The state is read in order, so the copy gets the cache."""
        self._limit_cache(self._connection, _SMALL_CACHE_BYTES)
        self._connection.execute("PRAGMA temp_store = DEFAULT")
        self._connection.set_progress_handler(pause, _PAUSE_CHECK_STEPS)
        try:
            with written_back_in_steps(path) if self._fsync else nullcontext():
                state_schema.write_compacted_copy(self._connection, path, cache_bytes)
        finally:
            self._connection.set_progress_handler(None, 0)

    def _open_copy(self, path: Path, pause: Callable[[], None] | None) -> int:
        """A copy of the state as an open file, which has no name any more."""
        try:
            self._write_copy(path, self._snapshot_cache_bytes(), pause)
            return os.open(path, os.O_RDWR)
        finally:
            _remove(path)

    def _snapshot_cache_bytes(self) -> int:
        share_bytes = max(self.used_bytes // _SNAPSHOT_CACHE_SHARE, _SMALL_CACHE_BYTES)
        return min(self.cache_bytes, share_bytes)

    def _write(
        self,
        header: StateHeader,
        slices: Iterable[RowSlice],
        chunks: Iterable[bytes],
        *,
        in_place: bool,
    ) -> None:
        connection = self._connection
        state_schema.upgrade_format(connection, state_schema.common_format_version(header))
        is_known = header.cluster_level.level >= RANGE_TOMBSTONES_LEVEL
        writer = state_schema.RowWriter(connection, defers_clears=in_place and is_known)
        for row_slice in state_schema.coalesce_slices(slices):
            writer.write(row_slice)
            snapshots.failpoint("save-rows-written")
        state_schema.write_chunks(connection, chunks)
        state_schema.write_header(connection, header)
        snapshots.failpoint("save-header-written")

    def _is_short_of_space(self) -> bool:
        """Whether the disk is filling up, or has no space for a copy of the state."""
        return not self.disk.measure().has_room_to_compact

    def _compact_in_place(self, pause: Callable[[], None] | None) -> None:
        """Merge the changes. If the disk is filling up, shrink the file too."""

        def checkpoint() -> int:
            wal_bytes = self._wal_bytes()
            self._checkpoint()
            snapshots.failpoint("compaction-step")
            if pause is not None:
                pause()
            return wal_bytes

        connection = self._connection
        self._limit_write_cache(self.cache_bytes)
        # sqlite would keep a statement's temporary file open, and so its space, until the node stops.
        connection.execute("PRAGMA temp_store = MEMORY")
        wanted_bytes = self.disk.last.spare_bytes
        compaction = InPlaceCompaction(
            connection, self.bytes_free, wanted_bytes, self._transaction, checkpoint
        )
        try:
            compaction.run()
        except BaseException:
            with suppress(sqlite3.Error, OSError):  # as in ``save``
                self._checkpoint()
            raise
        copy_fits = 2 * self.used_bytes < self.bytes_free() < wanted_bytes
        if copy_fits and not compaction.can_shrink:
            self._install_compacted()  # the copy can

    def _install_compacted(self, pause: Callable[[], None] | None = None) -> None:
        """Replace the state file by a compacted copy."""
        path = self._directory / "new.db"
        try:
            with self.disk.grant(self.used_bytes, Purpose.SNAPSHOT), self.compactions.running():
                self._write_copy(path, self.cache_bytes, pause)
            with path.open("rb") as file:
                if self._fsync:
                    write_back(file.fileno(), _COMPACTION_STEP_BYTES)
                self._sync(file.fileno())
            snapshots.failpoint("fold-synced")
            self._replace_with(path)
        finally:
            _remove(path)

    @contextmanager
    def _locked(self) -> Iterator[sqlite3.Connection]:
        with self._lock, state_schema.translate_sqlite_errors(self._path):
            if not self._is_open:
                self._open()
            yield self._connection
            # Nobody needs its pages until the next save: with a million keys, 150 MB.
            if self._is_open:
                self._connection.execute("PRAGMA shrink_memory")
            release_freed_memory_to_os()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """A transaction that is rolled back, with OSError, if its checkpoint would not fit.

        That checkpoint would take the last byte of the disk and never end, and the log could take
        no deletion any more.
        """
        with (
            state_schema.translate_sqlite_errors(self._path),
            state_schema.transaction(self._connection),
        ):
            yield
            size_bytes, cache_kib = self._connection.execute(
                "SELECT page_count * page_size, -cache_size "
                "FROM pragma_page_count, pragma_page_size, pragma_cache_size"
            ).fetchone()
            growth_bytes = size_bytes - self._path.stat().st_size
            # The commit writes what is in the cache. As much again is left for the log.
            needed_bytes = growth_bytes + 2 * (cache_kib << 10)
            if growth_bytes > 0 and needed_bytes > bytes_free(self._directory):
                raise OSError(errno.ENOSPC, "the disk is too full for this save", str(self._path))

    def _limit_write_cache(self, bytes_max: int) -> None:
        share_bytes = bytes_free(self._directory) // _CACHE_FREE_SPACE_DIVISOR
        self._limit_cache(self._connection, min(bytes_max, share_bytes))

    def _limit_cache(self, connection: sqlite3.Connection, bytes_max: int) -> None:
        connection.execute(f"PRAGMA cache_size = -{min(self.cache_bytes, bytes_max) >> 10}")

    def _open(self) -> None:
        connection = state_schema.connect(self._path, "mode=rw")
        self._opened = self._path.stat()
        try:
            connection.execute("PRAGMA locking_mode = EXCLUSIVE")  # so no -shm file either
            connection.execute("PRAGMA cell_size_check = ON")
            self._limit_cache(connection, self.cache_bytes)
            connection.execute("PRAGMA secure_delete = OFF")
            state_schema.check_format(connection, self._path, state_schema.DAMAGED_STATE_ADVICE)
            if connection.execute("PRAGMA journal_mode = WAL").fetchone() != (b"wal",):
                raise OSError(errno.ENOTSUP, "sqlite can't use a -wal here", str(self._path))
            # NORMAL syncs the -wal before a checkpoint, and the database after it. Every save ends
            # with a checkpoint, so FULL would only sync the -wal twice.
            connection.execute(self._synchronous)
            # On macOS, as ``sync`` of ``raft/storage/disk.py``.
            connection.execute("PRAGMA fullfsync = ON")
            connection.execute("PRAGMA wal_autocheckpoint = 0")
            self._update_used_bytes(connection)
            self._compacted_bytes = self.used_bytes - state_schema.change_table_bytes(connection)
        except BaseException:
            connection.close()
            raise
        self._connection, self._is_open = connection, True

    def _checkpoint(self) -> None:
        """Move everything from the -wal into the database, sync that, and empty the -wal."""
        (busy, _frames, _moved) = self._connection.execute(
            "PRAGMA wal_checkpoint(TRUNCATE)"
        ).fetchone()
        if busy:
            raise OSError(errno.EBUSY, "the -wal could not be moved to the state", str(self._path))
        self._update_used_bytes(self._connection)

    def _update_used_bytes(self, connection: sqlite3.Connection) -> None:
        """Measure how much of the file the state takes. Deleted keys leave free pages in it."""
        pages = "(SELECT * FROM pragma_page_count) - (SELECT * FROM pragma_freelist_count)"
        (self.used_bytes,) = connection.execute(
            f"SELECT ({pages}) * page_size FROM pragma_page_size"
        ).fetchone()

    def _create(self) -> None:
        """Save the state before the first entry."""
        wal = self._wal_path
        if wal.exists() and wal.stat().st_size > 0:
            # sqlite would take it for the -wal of the new file.
            raise StateDbError(self._path, f"it is missing, though there is {wal.name}")
        path = self._directory / "new.db"
        with closing(state_schema.connect(path, "mode=rwc")) as connection:
            state_schema.initialise(connection)
        with path.open("rb") as file:
            self._sync(file.fileno())
        snapshots.failpoint("create-synced")
        os.replace(path, self._path)
        snapshots.failpoint("create-renamed")

    # ---- For incoming snapshots ----

    def _sync(self, fd: int) -> None:
        """Sync this file, unless ``fsync`` is off."""
        if self._fsync:
            sync(fd)

    def _install(self, path: Path) -> None:
        with self._locked():
            self._replace_with(path)

    def _sync_directory(self) -> None:
        self._opened_directory.sync(self._sync)


def _wal_of(path: Path) -> Path:
    return path.with_name(f"{path.name}-wal")


def _remove(path: Path) -> None:
    """Remove a database that is no longer needed, if it is there."""
    for suffix in ("", "-wal", "-journal"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)
