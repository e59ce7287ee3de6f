"""SAVE and BGSAVE: write all keys to ``dump.rdb``, for backup scripts that copy that file.

The node reads such a file only at its first start, because its log has every write. Each save writes
a new file, which replaces the old one once it is complete and synced. After a failure, the old file
and LASTSAVE are unchanged.

Rule: a save overwrites only what this node has saved. Any other dump is renamed, and stays. Of those
that ``redis-cli --rdb`` has fetched from this node, only the last stays.
"""

from __future__ import annotations

import logging
import os
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.feeds.psync.full_sync import FullSyncError, temporary_rdb
from kvstore.in_place_of_redis.known_files import KnownFile, KnownFiles, Origin
from kvstore.in_place_of_redis.readers.rdb_file_reader import is_aborted_copy
from kvstore.persistence.rdb_writer import Dialect
from kvstore.persistence.snapshots import SnapshotReader
from kvstore.persistence.state_machine import StoreMachine
from kvstore.text import manual_links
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
        data_dir: Path,
        has_caught_up: Callable[[], bool],
    ) -> None:
        """``open_snapshot`` saves the state first. The file goes to ``path``.

        ``has_caught_up`` reports whether the node has applied everything committed before it
        started.
        """
        self._machine = machine
        self._open_snapshot = open_snapshot
        self._path = path
        self._data_dir = data_dir
        # Guards _began_s, so that only one save runs at a time. Notified when one has ended.
        self._idle = threading.Condition()
        self._record_lock = threading.Lock()  # held while ``KnownFiles`` is read and replaced
        self._is_stopping = False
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
        store = self._machine.store
        if self._revision is None and self._has_caught_up():
            # Clients may have written already. Keys that the state file lacks are such changes.
            self._revision = store.revision - min(store.dirty_count, len(store))
        return 0 if self._revision is None else store.revision - self._revision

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
            self._mark_ended()
            raise BadRequestError("the server has no thread left") from None

    def cron(self) -> None:
        """Start a background save if a save point has been reached."""
        age_s, changes = time.time() - self.last_save_s, self.unsaved_changes
        is_due = any(age_s > seconds and changes >= count for seconds, count in self.points)
        if is_due and self._machine.clock.now_s() >= self._tried_s + RETRY_S:
            with suppress(BadRequestError):  # a save is running, or the next call retries
                self.start_background_save()

    def save_at_shutdown(self) -> None:
        """With save points, write the last dump, as Redis does. A failure is only logged."""
        self.record_sent_copy(None)  # whoever brings it back from now on wants to restore it
        if not self.points:
            return
        self._is_stopping = True  # a service manager waits only for seconds
        with self._idle:
            self._idle.wait_for(lambda: self._began_s is None)
        log.info("saving %s before the node exits", self._path)
        with suppress(BadRequestError):
            self.save()

    def record_sent_copy(self, copy: Path | None) -> None:
        """Remember the file that a client is about to get: a backup job may put it in the dump's place.

        The last one is forgotten, unless it is the dump by now.
        """
        path = self._path
        with self._record_lock, suppress(OSError):  # the client gets its copy on a full disk too
            record = KnownFiles(self._data_dir)
            if not record.exists or not (copy or any(each.is_sent_copy for each in record.files)):
                return
            files = record.without_sent_copies([record.identify(path)] if path.is_file() else [])
            if copy is not None:
                sent = record.identify(copy, path.name)._replace(modified_ns=0, origin=Origin.SAVED)
                files = [*dict.fromkeys((*files, sent))]
            record.replace(files)

    def _mark_ended(self) -> None:
        with self._idle:
            self._began_s = None
            self._idle.notify_all()

    def _mark_started(self) -> None:
        with self._idle:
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
            self._mark_ended()

    def _write_file(self) -> int:
        """Write and install the file. Returns its revision."""
        reader = self._open_snapshot()
        try:
            with (
                temporary_rdb(reader, self._machine, Dialect.REDIS_7_0, self._is_stopping) as path,
                self._record_lock,
            ):
                self._install(path)
            self._warn_of_field_expiry()
            return reader.header.revision
        finally:
            reader.close()

    def _install(self, written: Path) -> None:
        """Make a complete file the dump. The record knows both dumps until that is durable."""
        path, record = self._path, KnownFiles(self._data_dir)
        draft = path.with_name(f"{path.name}.new")
        try:
            shutil.move(written, draft)  # a copy, if the data directory is on another file system
            with draft.open("rb") as file:
                sync(file.fileno())
            new = record.identify(draft, path.name)._replace(origin=Origin.SAVED)
            old = record.identify(path) if path.is_file() else None
            if old is not None:
                with suppress(OSError):  # a backup job may read it as another user
                    shutil.copymode(path, draft)
                if record.sent_copies_among([old]):  # it may have been put there to restore it
                    self._keep_as(path.with_name(f"{path.name}.fetched"))
                elif old.origin is not Origin.SAVED and not is_aborted_copy(path):
                    self._set_aside(old)
            record.replace([*(each for each in record.files if each != new), new])
            with freed_in_steps(path):
                draft.replace(path)
                sync_directory(path.parent)
        finally:
            draft.unlink(missing_ok=True)
        # Redis' directory may be another one, with a dump of the same name that stays.
        others = (
            each
            for each in record.files
            if each.name != path.name
            or each.is_sent_copy
            or not (each.origin is Origin.SAVED or (old and old.digest == each.digest))
        )
        record.replace([*others, new])

    def _keep_as(self, kept: Path) -> None:
        kept.unlink(missing_ok=True)
        try:
            os.link(self._path, kept)  # so that a crash leaves a dump under the usual name
        except OSError:  # the file system has no hard links, or it is another user's file
            self._path.replace(kept)

    def _set_aside(self, old: KnownFile) -> None:
        kept = self._path.with_name(f"{old.name}.kept-{old.digest[:12] or old.modified_ns}")
        self._keep_as(kept)
        if old.origin is Origin.ORIGINAL:
            log.info(
                "the dump that Redis left is now %s: delete it when you no longer need it", kept
            )
        else:
            log.warning(
                "%s has data that this node has neither written nor loaded, so the save has renamed "
                "it to %s. To load it, see %s",
                self._path,
                kept,
                manual_links.RESTORE_A_DUMP,
            )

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
