"""``StateDb``: manages a node's state file, the sqlite database ``state.db``.

Rule 1: a save is one transaction, with the changed rows, the last applied log index, the membership
and the state's hash. So after a crash the file has either the old state or the new one.
Rule 2: when ``save`` or ``load`` returns, the whole state is synced in ``state.db`` itself, and
nothing is left in sqlite's write-ahead log, ``state.db-wal``. Only then may Raft delete the log
entries that the state includes.
Rule 3: no disk and no peer is trusted. The hash of every loaded state is recomputed. If it differs
from the saved one, the state is refused, with a message that says what to do.
Rule 4: ``state.db`` is created or replaced only by renaming a file that is complete and synced.
Rule 5: after a flush (FLUSHALL, FLUSHDB or SWAPDB), a save deletes the flushed rows or copies the
others into a new file, whichever writes less. So it writes a small multiple of the remaining data at
most, provided that the disk has room for that copy.

The files in a node's data directory, beside the log:

    state.db        the saved state; ``state_schema.py`` has its tables
    state.db.quiet  an optional note for subscribers: see ``quiet_index.py``
    new.db          the next ``state.db``, while it is created, compacted or copied after a flush
    incoming.db     a snapshot that is being received
    outgoing.db     a snapshot that is being written; it is then unlinked, and read while still open

One thread at a time works with the database, and the others wait. The thread ``state-flusher``
saves, opens snapshots for followers, and installs the snapshots that arrive.
"""

import errno
import os
import sqlite3
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from kvstore.node.persistence import compaction, row_writer, snapshots, state_loading, state_schema
from kvstore.node.persistence.background_work import Compactions
from kvstore.node.persistence.compaction import Erase
from kvstore.node.persistence.data_disk import DataDisk
from kvstore.node.persistence.disk_budget import Disk, Purpose
from kvstore.node.persistence.in_place_compaction import InPlaceCompaction
from kvstore.node.persistence.quiet_index import QuietIndexFile
from kvstore.node.persistence.snapshots import SnapshotReader, SnapshotWriter, StateCopy
from kvstore.node.persistence.state_loading import LoadProgress
from kvstore.node.persistence.state_schema import StateDbError, StateHeader
from kvstore.store.data.engine.dirty_rows import RowSlice
from kvstore.store.state.memory_budget import CACHE_BYTES_MAX, release_freed_memory_to_os
from kvstore.store.state.store import KeyValueStore
from kvstore.version import RANGE_TOMBSTONES_LEVEL
from raft.storage.disk import DirectorySyncHandle, bytes_free, is_gone, sync
from raft.storage.large_files import WRITE_STEP_BYTES, freed_in_steps, written_back_in_steps
from raft.util.clock import REAL_CLOCK
from raft.util.libc import write_back

# The state file is compacted when it has grown to this many times its size after the last
# compaction, provided that it is larger than _COMPACT_BYTES_MIN.
_COMPACT_FACTOR: Final = 1.5
_COMPACT_BYTES_MIN: Final = 4 << 20
# While another node is compacting, this node's state file may grow to this many times its compacted
# size, instead of _COMPACT_FACTOR times. So nodes seldom compact at the same time.
_OVERDUE_FACTOR: Final = 2.0
# The size of sqlite's page cache for work that rarely reads a page twice, such as appending rows. A
# larger cache would not help there, and would cost page faults.
_SMALL_CACHE_BYTES: Final = 2 << 20
# During a transaction, sqlite's page cache is limited to the free disk space divided by this
# number, because the commit has to write all cached pages to the disk.
_CACHE_FREE_SPACE_DIVISOR: Final = 16
# While a snapshot or backup is written, sqlite's page cache is limited to the state's size divided
# by this number, so that the copy adds little memory.
_SNAPSHOT_CACHE_SHARE: Final = 16
# While the state file is copied, the ``pause`` callback is called after this many steps of sqlite's
# virtual machine, which is about every millisecond.
_PAUSE_CHECK_STEPS: Final = 2000
# A compacted file is flushed to the disk in steps of this size, so that the Raft log's syncs, which
# clients wait for, can come in between. With steps of 256 KiB those syncs take twice as long, and
# with 1 MiB four times as long.
_COMPACTION_STEP_BYTES: Final = 64 << 10

Reload = Callable[[LoadProgress], KeyValueStore]


class StateDb:
    """A node's state file: saves the state, loads it, and copies it for snapshots."""

    def __init__(
        self, directory: Path, *, fsync: bool = True, cache_bytes: int = CACHE_BYTES_MAX
    ) -> None:
        """Open ``state.db`` in ``directory``, and create the file if it is missing.

        The directory must exist. The caller must already have opened the Raft log in it, because
        the log's lock keeps other processes out. With ``fsync=False``, the file's content is never
        synced. ``cache_bytes`` limits sqlite's page cache. Raises StateDbError or OSError.
        """
        self._directory = directory
        self._path = directory / "state.db"
        self.quiet_index_file = QuietIndexFile(directory)
        self._fsync = fsync
        self.cache_bytes = cache_bytes  # if it is changed, that takes effect at the next save
        self.used_bytes = 0  # the size of the state file without its free pages
        # An estimate of ``used_bytes`` that leaves out sqlite's table ``change``, where saves
        # append updates until the next compaction.
        self._compacted_bytes = 0
        # The file's size before the current save's checkpoint, which moves the saved rows from
        # sqlite's -wal file into it. None at all other times.
        self._file_bytes_before_save: int | None = None
        self._wal_path = _wal_of(self._path)
        # After a restore from a backup, this is the store that was loaded to check the backup.
        # ``load`` returns it instead of reading the same rows again.
        self.restored_store: KeyValueStore | None = None
        self.disk = DataDisk(directory, self._add_to_measurement)
        self.compactions = Compactions(REAL_CLOCK)  # ``StoreMachine`` replaces it, to use its clock
        self._synchronous = f"PRAGMA synchronous = {'NORMAL' if fsync else 'OFF'}"
        # Guards the connection, and may be held for seconds during disk I/O. ``save`` takes the
        # store's lock while it holds this one. So, to avoid a deadlock, never call this class with
        # the store's lock held.
        self._lock = threading.Lock()
        self._opened_directory = DirectorySyncHandle(directory)
        for name in ("new.db", "incoming.db", "outgoing.db"):
            _remove(directory / name)
        if not self._path.exists():
            self._create()
        # An earlier process may have crashed after renaming ``state.db`` into place, but before
        # syncing the directory.
        self._sync_directory()
        self._connection: sqlite3.Connection
        # False if reopening the file has failed after it was replaced. The next use then tries
        # again.
        self._is_open = False
        with state_schema.translate_sqlite_errors(self._path):
            self._open()
        self.disk.measure()

    @staticmethod
    def remove(directory: Path) -> None:
        """Delete the state file in ``directory``. The file must not be open. Raises OSError."""
        _remove(directory / "state.db")

    # ---- Any thread; one works, the others wait ----

    def load(self, progress: LoadProgress | None = None) -> tuple[StateHeader, KeyValueStore]:
        """Load the last saved state. In a new directory, that is the empty state.

        Raises StateDbError if it is damaged, or OSError.
        """
        with self._locked() as connection:
            # If the last process was killed just after a commit, that commit is still in sqlite's
            # -wal file, and may not be synced. Move it into the state file first.
            self._checkpoint()
            if (store := self.restored_store) is None:
                return state_loading.load(connection, self._path, progress=progress)
            self.restored_store = None
            return self._read_header(), store

    @contextmanager
    def open_for_reload(self) -> Iterator[tuple[int, Reload]]:
        """Prepare to load the saved state again, in case a snapshot turns out to be damaged.

        Yields the saved state's log index, and a function that loads the state. The node has no
        data in memory when it calls that function, so the function must not fail for lack of
        resources. It needs no lock, no new file descriptor and no thread. It skips the integrity
        check, which the file has already passed.

        No save may run during the ``with`` block. Raises StateDbError or OSError.
        """
        with self._locked():
            self._checkpoint()  # A save that failed may have left its commit in the -wal.
            header = self._read_header()
            connection = state_schema.connect(self._path, "mode=ro&immutable=1")

        def reload(progress: LoadProgress) -> KeyValueStore:
            advice = state_schema.DAMAGED_STATE_ADVICE
            with state_schema.translate_sqlite_errors(self._path):
                return state_loading.load_rows(connection, header, self._path, advice, progress)

        with closing(connection):
            yield header.applied_index, reload

    def bytes_free(self) -> int:
        """How much the state's file may still grow, on its disk and under ``ulimit -f``."""
        return self.disk.measure().free_bytes

    def _add_to_measurement(self, disk: Disk) -> Disk:
        """Return a copy of ``disk`` with the size of the state, and with corrected free space.

        Bytes that a running save has already written are counted as free. Callers subtract the
        save's whole size themselves, and would otherwise count those bytes twice.
        """
        free_bytes = disk.free_bytes + self._wal_bytes()
        if (before_bytes := self._file_bytes_before_save) is not None:
            with suppress(FileNotFoundError):  # ``missing_file()`` checks for that separately
                free_bytes += max(0, self._path.stat().st_size - before_bytes)
        appended_bytes = max(0, self.used_bytes - self._compacted_bytes)
        return disk._replace(
            free_bytes=free_bytes, state_bytes=self.used_bytes, appended_bytes=appended_bytes
        )

    def _wal_bytes(self) -> int:
        try:
            return self._wal_path.stat().st_size
        except FileNotFoundError:
            return 0

    def missing_file(self) -> Path | None:
        """Return the path of ``state.db`` if someone else has deleted or replaced it; else None.

        Also returns None while another thread uses the database, because that thread may be
        replacing the file with a snapshot or a compacted copy.
        """
        if not self._lock.acquire(blocking=False):
            return None
        try:
            return self._path if is_gone(self._path, self._opened) else None
        finally:
            self._lock.release()

    def saved_index(self) -> int:
        """Return the index of the last entry in the saved state. Raises StateDbError or OSError."""
        with self._locked():
            return self._read_header().applied_index

    def save(
        self,
        header: StateHeader,
        slices: Iterable[RowSlice],
        chunks: Iterable[bytes] = (),
        pause: Callable[[], None] | None = None,
        on_saved: Callable[[], None] = lambda: None,
        *,
        cleared: Collection[int] = (),
        data_bytes: int = 0,
    ) -> None:
        """Write the changed data and the metadata in one transaction. Then compact if due.

        - ``header`` is the state's metadata.
        - ``slices`` yields the changed keys and other records, in batches.
        - ``chunks`` are all pieces received so far of unfinished commands that are too long for one
          log entry. They replace the saved chunks.
        - ``pause`` is called often during a compaction, and may sleep.
        - ``on_saved`` is called once the state is durable, before any compaction.
        - ``cleared`` has the numbers of the tables that ``slices`` will empty, as after FLUSHDB, and
          ``data_bytes`` is the size of all data that remains. They decide rule 5.

        Raises OSError or StateDbError, and passes on any error from iterating ``slices``. After an
        error the file has either the old state, or the new one, which may not be synced. Either way
        the save can be retried.
        """
        with self._locked() as connection:
            saved = self._read_header().applied_index
            assert header.applied_index >= saved, (header.applied_index, saved)
            if row_writer.estimate_clear_bytes(connection, cleared) > data_bytes:
                with self._new_file() as path:
                    if self._copy_remaining(path, cleared, data_bytes, pause):
                        self._write_to_copy(path, header, slices, chunks)
                        self._sync_and_install(path)
                        on_saved()
                        return
            has_changes = state_schema.has_change_table(connection)
            in_place = not has_changes or self._is_short_of_space()
            self._limit_write_cache(_SMALL_CACHE_BYTES if has_changes else self.cache_bytes)
            # Keep sqlite's temporary data in memory, because a temporary file would hold its disk
            # space until the connection closes. Make an exception if ``state.db`` is large and
            # still in format 1, which lacks the table ``change``. Upgrading that format rewrites
            # all rows in one statement, which would take too much memory.
            fits_in_memory = has_changes or self.used_bytes <= _SMALL_CACHE_BYTES
            connection.execute(f"PRAGMA temp_store = {'MEMORY' if fits_in_memory else 'DEFAULT'}")
            snapshots.failpoint("save-begun")
            try:
                with self._transaction():
                    _write(connection, header, slices, chunks, is_short_of_space=in_place)
            except BaseException:
                # Empty sqlite's -wal file. It would otherwise keep the space that the failed save
                # took, which the Raft log needs if the disk is full.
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

    def erase(self, pause: Callable[[], None] | None = None) -> bool:
        """Rewrite the state file without deleted data. Raises OSError or StateDbError.

        If the disk has no room for a copy, do so in place, and return False: that way can leave
        fragments.
        """
        with self._locked() as connection, self.compactions.running():
            with self._new_file() as path:
                if self._copy_remaining(
                    path, (), self.used_bytes, pause, erase=Erase.ROWS_AND_BACKLOG
                ):
                    self._sync_and_install(path)
                    return True
            if state_schema.has_change_table(connection):
                connection.execute("PRAGMA secure_delete = ON")
                try:
                    with self._transaction():
                        state_schema.write_stream_without_tail(connection, "main")
                    self._compact_in_place(pause, erases=True)
                finally:
                    if self._is_open:
                        self._connection.execute("PRAGMA secure_delete = OFF")
            return False

    def compact_if_small(self) -> None:
        """Compact the state file if that takes only a moment. Raises OSError or StateDbError."""
        with self._locked(), self._new_file() as path:
            is_small = self._path.stat().st_size <= _COMPACT_BYTES_MIN
            if is_small and self._copy_remaining(path, (), self.used_bytes, None, Erase.ROWS):
                self._sync_and_install(path)

    def open_snapshot(
        self, pause: Callable[[], None] | None = None, erase: Erase = Erase.NOTHING
    ) -> SnapshotReader:
        """Copy the saved state into a new snapshot. Raises OSError or StateDbError.

        ``pause`` is called often during the copy, and may sleep. Sending the state from one long
        read transaction would need no copy, but sqlite's -wal file would then grow with every save
        until the follower had received everything.
        """
        path = self._directory / "outgoing.db"
        with self._locked(), self.disk.grant(self.used_bytes, Purpose.SNAPSHOT):
            header = self._read_header()
            fd = self._open_copy(path, pause, erase)
            snapshots.failpoint("snapshot-copied")
        try:
            # Flush the copy in small steps. Otherwise the kernel would write it all at once some
            # seconds later, and hold up the Raft log's syncs.
            if self._fsync:
                write_back(fd, WRITE_STEP_BYTES)
            return SnapshotReader(header, fd, pause)
        except BaseException:
            os.close(fd)
            raise

    @contextmanager
    def pause_saves(self) -> Iterator[StateCopy]:
        """Keep ``state.db`` unchanged during the ``with`` block, while a child process copies it.

        Raises OSError or StateDbError.
        """
        path = self._directory / "outgoing.db"
        with self._locked():
            # Only ``state.db`` will be copied, so move everything from sqlite's -wal file into it.
            # The -wal file holds a part of the last save if that save's checkpoint failed.
            self._checkpoint()
            try:
                yield StateCopy(self._path, path, self._snapshot_cache_bytes())
            finally:
                _remove(path)

    def receive_snapshot(self) -> SnapshotWriter:
        """Start receiving a snapshot. Only one may be in progress at a time. Raises OSError."""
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
        with self._lock:
            self._connection.close()

    # ---- Caller holds the lock, or is alone ----

    def _read_header(self) -> StateHeader:
        advice = state_schema.DAMAGED_STATE_ADVICE
        return state_schema.read_header(self._connection, self._path, advice)

    def _replace_with(self, path: Path) -> None:
        # Empty the old file's -wal first. sqlite would apply any pages left in it to the new file.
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

    def _write_copy(
        self,
        path: Path,
        cache_bytes: int,
        pause: Callable[[], None] | None,
        left_out: Collection[int] = (),
        bytes_max: int = 0,
        erase: Erase = Erase.NOTHING,
    ) -> None:
        """Write a compacted copy of the state file to ``path``: see ``write_compacted_copy``.

        The source is read sequentially and needs little cache, so ``cache_bytes`` is for the copy.
        """
        self._limit_cache(self._connection, _SMALL_CACHE_BYTES)
        self._connection.execute("PRAGMA temp_store = DEFAULT")
        self._connection.set_progress_handler(pause, _PAUSE_CHECK_STEPS)
        try:
            with written_back_in_steps(path) if self._fsync else nullcontext():
                compaction.write_compacted_copy(
                    self._connection,
                    path,
                    cache_bytes,
                    left_out,
                    bytes_max,
                    erase,
                )
        finally:
            self._connection.set_progress_handler(None, 0)

    def _open_copy(self, path: Path, pause: Callable[[], None] | None, erase: Erase) -> int:
        """Write a compacted copy of the state file, and return it open but already unlinked."""
        try:
            self._write_copy(path, self._snapshot_cache_bytes(), pause, erase=erase)
            return os.open(path, os.O_RDWR)
        finally:
            _remove(path)

    def _snapshot_cache_bytes(self) -> int:
        share_bytes = max(self.used_bytes // _SNAPSHOT_CACHE_SHARE, _SMALL_CACHE_BYTES)
        return min(self.cache_bytes, share_bytes)

    def _copy_remaining(
        self,
        path: Path,
        cleared: Collection[int],
        data_bytes: int,
        pause: Callable[[], None] | None,
        erase: Erase = Erase.NOTHING,
    ) -> bool:
        """Copy the state file to ``path`` without the tables in ``cleared``. False if it doesn't fit.

        The copy is optional, so it leaves the space that clients' writes need. No archived log is
        deleted to make room, because a restore may need it to undo a flush.
        """
        disk = self.disk.measure()
        # sqlite sorts the remaining rows of the table ``change`` in temporary files.
        sort_bytes = min(data_bytes, compaction.change_table_bytes(self._connection))
        bytes_max = disk.free_bytes - disk.needed_bytes - sort_bytes
        if data_bytes >= bytes_max:
            return False
        try:
            with state_schema.translate_sqlite_errors(path):
                self._write_copy(path, self.cache_bytes, pause, cleared, bytes_max, erase)
        except OSError as error:
            # Rows can take more space in the file than in memory, for example if keys are long.
            if error.errno != errno.ENOSPC:
                raise
            return False
        return True

    def _write_to_copy(
        self, path: Path, header: StateHeader, slices: Iterable[RowSlice], chunks: Iterable[bytes]
    ) -> None:
        """Write a save into the copy at ``path``, which is not the state file yet."""
        with (
            closing(state_schema.connect(path, "mode=rw")) as connection,
            written_back_in_steps(path) if self._fsync else nullcontext(),
        ):
            # The copy needs no journal, because it is deleted if anything fails.
            connection.execute("PRAGMA journal_mode = OFF")
            connection.execute("PRAGMA synchronous = OFF")
            self._limit_cache(connection, _SMALL_CACHE_BYTES)
            with state_schema.transaction(connection):
                _write(connection, header, slices, chunks, is_short_of_space=False)

    def _is_short_of_space(self) -> bool:
        """Whether the disk is filling up, or has no space for a copy of the state."""
        return not self.disk.measure().has_room_to_compact

    def _compact_in_place(self, pause: Callable[[], None] | None, *, erases: bool = False) -> None:
        """Compact the state file without copying it, and shrink it if the disk is filling up.

        With ``erases``, also rewrite all its rows, and give all free pages back.
        """

        def checkpoint() -> int:
            wal_bytes = self._wal_bytes()
            self._checkpoint()
            snapshots.failpoint("compaction-step")
            if pause is not None:
                pause()
            return wal_bytes

        connection = self._connection
        self._limit_write_cache(self.cache_bytes)
        # Use no temporary files: sqlite would keep them open, and so keep their disk space, until
        # the node stops.
        connection.execute("PRAGMA temp_store = MEMORY")
        wanted_bytes = sys.maxsize if erases else self.disk.last.spare_bytes
        in_place = InPlaceCompaction(
            connection, self.bytes_free, wanted_bytes, self._transaction, checkpoint
        )
        try:
            in_place.run()
            if erases:
                in_place.erase()
        except BaseException:
            # Empty sqlite's -wal file, to free the space that the failed transaction took.
            with suppress(sqlite3.Error, OSError):
                self._checkpoint()
            raise
        copy_fits = 2 * self.used_bytes < self.bytes_free() < wanted_bytes
        if copy_fits and not (in_place.can_shrink or erases):
            # A file without auto_vacuum can't shrink in place. Replace this one by a compacted
            # copy, which is smaller and can shrink in the future.
            self._install_compacted()

    def _install_compacted(self, pause: Callable[[], None] | None = None) -> None:
        with self._new_file() as path:
            with self.disk.grant(self.used_bytes, Purpose.SNAPSHOT), self.compactions.running():
                self._write_copy(path, self.cache_bytes, pause)
            self._sync_and_install(path)

    @contextmanager
    def _new_file(self) -> Iterator[Path]:
        """Yield the path for the next state file, and delete that file unless it was installed."""
        path = self._directory / "new.db"
        try:
            yield path
        finally:
            _remove(path)

    def _sync_and_install(self, path: Path) -> None:
        with path.open("rb") as file:
            if self._fsync:
                write_back(file.fileno(), _COMPACTION_STEP_BYTES)
            self._sync(file.fileno())
        snapshots.failpoint("fold-synced")
        self._replace_with(path)

    @contextmanager
    def _locked(self) -> Iterator[sqlite3.Connection]:
        with self._lock, state_schema.translate_sqlite_errors(self._path):
            if not self._is_open:
                self._open()
            yield self._connection
            # Free sqlite's page cache, which is not needed until the next save. With a million keys
            # it takes 150 MB.
            if self._is_open:
                self._connection.execute("PRAGMA shrink_memory")
            release_freed_memory_to_os()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Run the ``with`` block in a transaction, but commit only if the disk has room for it.

        Otherwise roll back and raise OSError. A commit is followed by a checkpoint, which copies
        the new pages from sqlite's -wal file into the state file. A checkpoint that does not fit
        would fill the disk and never finish. Then the Raft log could not even record the deletions
        that would free space.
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
            # The commit still has to write sqlite's cached pages. Require twice the cache size, so
            # that some space is left for the Raft log.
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
            # With exclusive locking, no other process can open the file, and sqlite needs no -shm
            # file.
            connection.execute("PRAGMA locking_mode = EXCLUSIVE")
            connection.execute("PRAGMA cell_size_check = ON")
            self._limit_cache(connection, self.cache_bytes)
            connection.execute("PRAGMA secure_delete = OFF")
            state_schema.check_format(connection, self._path, state_schema.DAMAGED_STATE_ADVICE)
            if connection.execute("PRAGMA journal_mode = WAL").fetchone() != (b"wal",):
                raise OSError(errno.ENOTSUP, "sqlite can't use a -wal here", str(self._path))
            # With ``synchronous = NORMAL``, sqlite syncs the -wal file before a checkpoint, and the
            # database after it. Every save ends with a checkpoint, so FULL would only add a
            # needless sync.
            connection.execute(self._synchronous)
            # On macOS, a plain fsync does not flush the drive's cache. F_FULLFSYNC does.
            connection.execute("PRAGMA fullfsync = ON")
            connection.execute("PRAGMA wal_autocheckpoint = 0")
            self._update_used_bytes(connection)
            self._compacted_bytes = self.used_bytes - compaction.change_table_bytes(connection)
        except BaseException:
            connection.close()
            raise
        self._connection, self._is_open = connection, True

    def _checkpoint(self) -> None:
        """Move all pages from sqlite's -wal file into the state file, and sync that file."""
        (busy, _frames, _moved) = self._connection.execute(
            "PRAGMA wal_checkpoint(TRUNCATE)"
        ).fetchone()
        if busy:
            raise OSError(errno.EBUSY, "the -wal could not be moved to the state", str(self._path))
        self._update_used_bytes(self._connection)

    def _update_used_bytes(self, connection: sqlite3.Connection) -> None:
        self.used_bytes = compaction.measure_used_bytes(connection)

    def _create(self) -> None:
        """Create ``state.db`` with the empty state."""
        wal = self._wal_path
        if wal.exists() and wal.stat().st_size > 0:
            # A -wal file without its database means that ``state.db`` was lost. sqlite would apply
            # the pages in that -wal to a new file, and so corrupt it.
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


def _write(
    connection: sqlite3.Connection,
    header: StateHeader,
    slices: Iterable[RowSlice],
    chunks: Iterable[bytes],
    *,
    is_short_of_space: bool,
) -> None:
    """Write the rows, chunks and header of one save, in the caller's transaction."""
    state_schema.upgrade_format(connection, state_schema.common_format_version(header))
    is_known = header.cluster_level.level >= RANGE_TOMBSTONES_LEVEL
    writer = row_writer.RowWriter(connection, defers_clears=is_short_of_space and is_known)
    for row_slice in row_writer.coalesce_slices(slices):
        writer.write(row_slice)
        snapshots.failpoint("save-rows-written")
    state_schema.write_chunks(connection, chunks)
    state_schema.write_header(connection, header)
    snapshots.failpoint("save-header-written")


def _wal_of(path: Path) -> Path:
    return path.with_name(f"{path.name}-wal")


def _remove(path: Path) -> None:
    """Delete a sqlite database with its -wal and journal files, as far as they exist."""
    for suffix in ("", "-wal", "-journal"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)
