"""SAVE and BGSAVE: write all keys to ``dump.rdb``, for backup scripts that copy that file.

The node never reads the file, because its log has every write. Each save writes a new file, which
replaces the old one once it is complete and synced. After a failure, the old file and LASTSAVE are
unchanged.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.feeds.psync.full_sync import FullSyncError, temporary_rdb
from kvstore.state.rdb_writer import Dialect
from kvstore.state.snapshots import SnapshotReader
from kvstore.state.state_machine import StoreMachine
from raft.core.errors import StateError
from raft.storage.disk import sync, sync_directory
from raft.storage.large_files import freed_in_steps

log = logging.getLogger(__name__)

RETRY_S: Final = 60.0  # after a scheduled save has failed


class RdbSaver:
    """Writes ``dump.rdb``, and keeps the persistence fields of INFO."""

    def __init__(
        self,
        machine: StoreMachine,
        open_snapshot: Callable[[], SnapshotReader],
        path: Path,
        has_caught_up: Callable[[], bool],
    ) -> None:
        """``open_snapshot`` saves the state first. The file goes to ``path``.

        ``has_caught_up`` reports whether the node has applied everything committed before it
        started.
        """
        self._machine = machine
        self._open_snapshot = open_snapshot
        self._path = path
        self._lock = threading.Lock()  # guards _began_s, so that only one save runs at a time
        self._began_s: float | None = None  # None: no save is running
        self._tried_s = -RETRY_S
        self._has_caught_up = has_caught_up
        # The revision in the newest file or, before the first save, when this node caught up. It
        # can't default to 0, because a new cluster's first revision is a Unix time.
        self._revision: int | None = None
        # Unix time of the last save. As in Redis, it is the start time until the first one.
        self.last_save_s = int(time.time())
        self.took_s = -1  # the duration of the last save
        self.count = 0
        self._has_field_expiry = False  # at the last save
        self.last_error = ""  # why the last save failed
        # The (seconds, changes) pairs of CONFIG SET save.
        self.points: tuple[tuple[int, int], ...] = ()

    @property
    def current_save_duration_s(self) -> int:
        """The duration of the running save, or -1 if there is none."""
        began_s = self._began_s
        return -1 if began_s is None else int(self._machine.clock.now_s() - began_s)

    @property
    def unsaved_changes(self) -> int:
        """The number of changes since the last save."""
        if self._revision is None and self._has_caught_up():
            self._revision = self._machine.store.revision
        return 0 if self._revision is None else self._machine.store.revision - self._revision

    def save(self) -> None:
        """Save in the foreground. Raises BadRequestError on failure, or if a save is running."""
        self._mark_started()
        self._run_save()
        if self.last_error:
            raise BadRequestError(f"{self._path.name} was not written: {self.last_error}")

    def start_background_save(self) -> None:
        """Save on a new thread. Raises BadRequestError if a save is running."""
        self._mark_started()
        try:
            threading.Thread(target=self._run_save, name="dump-writer", daemon=True).start()
        except RuntimeError:
            self._began_s = None
            raise BadRequestError("the server has no thread left") from None

    def cron(self) -> None:
        """Start a background save if a save point has been reached."""
        age_s, changes = time.time() - self.last_save_s, self.unsaved_changes
        is_due = any(age_s > seconds and changes >= count for seconds, count in self.points)
        if is_due and self._machine.clock.now_s() >= self._tried_s + RETRY_S:
            with suppress(BadRequestError):  # a save is running, or the next call retries
                self.start_background_save()

    def _mark_started(self) -> None:
        with self._lock:
            if self._began_s is not None:
                raise BadRequestError("Background save already in progress")
            self._began_s = self._machine.clock.now_s()

    # ---- Thread dump-writer, or the client thread for SAVE ----

    def _run_save(self) -> None:
        assert self._began_s is not None
        try:
            self._revision = self._write_file()
            # Backup scripts wait for LASTSAVE to change, even within the same second.
            self.last_save_s = max(int(time.time()), self.last_save_s + 1)
            self.took_s = self.current_save_duration_s
            self.count += 1
            self.last_error = ""
            log.info("saved path=%s took=%d", self._path, self.took_s)
        except (OSError, StateError, FullSyncError) as error:
            self.last_error = str(error)
            self._tried_s = self._machine.clock.now_s()
            log.warning("%s was not written: %s", self._path.name, error)
        finally:
            self._began_s = None

    def _write_file(self) -> int:
        """Write and install the file. Returns its revision."""
        reader = self._open_snapshot()
        try:
            with temporary_rdb(reader, self._path.parent, Dialect.REDIS_7_0) as path:
                with path.open("rb") as file:
                    sync(file.fileno())
                with freed_in_steps(self._path):
                    path.replace(self._path)
                    sync_directory(self._path.parent)
            self._warn_of_field_expiry()
            return reader.header.revision
        finally:
            reader.close()

    def _warn_of_field_expiry(self) -> None:
        """Warn when the file begins to have expiry that Redis would not restore."""
        before = self._has_field_expiry
        with self._machine.lock:
            databases = self._machine.store.databases
            self._has_field_expiry = any(keys.expiring_hashes_count for keys in databases)
        if self._has_field_expiry and not before:
            log.warning(
                "%s has hash fields that expire: an import into this store restores their expiry, but "
                "Redis and Valkey load them without it. To keep it there, use a replica with Redis 8 "
                "or Valkey 9",
                self._path.name,
            )
