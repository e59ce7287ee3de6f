"""SAVE and BGSAVE: write all keys to ``dump.rdb``, for backup scripts that copy that file.

The node does not need this file for durability, because its log has every write. It loads a dump
only at its first start. Each save writes a new file, which replaces the old one once it is complete
and synced. After a failure, the old file and LASTSAVE are unchanged. The save at a stop also lets a
Redis take over the directory: see ``handover.py``.

Rule: what a save does with an existing ``dump.rdb`` depends on where that file came from.

- A dump that this node has saved is overwritten. So is the truncated file that an aborted
  ``redis-cli --rdb`` leaves.
- A dump that ``redis-cli --rdb`` has downloaded from this node is kept as ``dump.rdb.fetched``. It
  replaces any older file of that name.
- Any other dump is kept under a new name.
"""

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
from kvstore.node.feeds.psync.full_sync import FullSyncError, temporary_rdb
from kvstore.node.in_place_of_redis.disposable_store import keep_store, mark_disposable
from kvstore.node.in_place_of_redis.handover import Handover
from kvstore.node.in_place_of_redis.known_files import KnownFile, KnownFiles, Origin
from kvstore.node.in_place_of_redis.redis_data import RedisDataError, dump_dialect
from kvstore.node.persistence.rdb_writer import Dialect
from kvstore.node.persistence.snapshots import SnapshotReader
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.settings.config import Settings
from kvstore.store.data.rdb.rdb_file_reader import is_aborted_copy
from kvstore.system.file_owner import copy_owner
from kvstore.text import manual_links
from raft.core.errors import StateError
from raft.core.membership import Identity
from raft.storage.disk import sync, sync_directory
from raft.storage.large_files import freed_in_steps

log = logging.getLogger(__name__)

RETRY_S: Final = 60.0  # after a failed save, no automatic save starts for this long


class RdbSaver:
    """Writes ``dump.rdb``, and tracks the figures for the persistence section of INFO."""

    def __init__(
        self,
        machine: StoreMachine,
        open_snapshot: Callable[[], SnapshotReader],
        settings: Settings,
        has_caught_up: Callable[[], bool],
    ) -> None:
        """Prepare to write dumps where ``settings`` say.

        ``open_snapshot`` saves the node's state, and returns a snapshot of it. ``has_caught_up``
        reports whether the node has applied everything that was committed before it started.
        """
        self._machine = machine
        self._open_snapshot = open_snapshot
        self._path = settings.redis_files.saved_dump
        self._settings, self._data_dir = settings, settings.data_dir
        self.dialect = dump_dialect(settings)
        self.handover = Handover(settings)
        # Guards _began_s, so that only one save runs at a time. Notified when one has ended.
        self._idle = threading.Condition()
        # Held while the record of known dump files (``KnownFiles``) is read and rewritten.
        self._record_lock = threading.Lock()
        self._is_stopping = False
        self._began_s: float | None = None  # when the running save began; None if none is running
        self._tried_s = -RETRY_S
        self._has_caught_up = has_caught_up
        # The store's revision (its write counter) at the last dump, from which ``unsaved_changes``
        # counts. It is first set once the node has caught up with the log. 0 would not do as a
        # start, because even a new cluster's revision is a huge number.
        self._revision: int | None = None
        # The Unix time of the last save. Before the first save it is the node's start time, as in
        # Redis.
        self.last_save_s = int(time.time())
        self.took_s = -1  # the duration of the last save
        self.count = 0
        self._erasures_count = 0  # the machine's count when the last successful save began
        self._has_field_expiry = False  # whether any hash field had an expiry at the last save
        self.last_error = ""  # why the last save failed; "" if it succeeded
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
            # The node has just caught up with the log, so start counting the changes that
            # ``dump.rdb`` lacks. Clients may have written since the node started. As an estimate,
            # count one change for each key that the node has not yet written to its own state file.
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
        self.handover.retry_mark()
        age_s, changes = time.time() - self.last_save_s, self.unsaved_changes
        is_due = any(age_s > seconds and changes >= count for seconds, count in self.points)
        is_due |= self.handover.has_redis_6_dump and not self.count
        if self._machine.erasures_count > self._erasures_count:
            # A dump that the node renews by itself must not keep deleted values either. Any other
            # dump is somebody's backup.
            is_due |= bool(self.points or self.handover.is_due) and self._path.exists()
        if is_due and self._machine.clock.now_s() >= self._tried_s + RETRY_S:
            # A save may be running already, or the OS may refuse a thread. The next call retries.
            with suppress(BadRequestError):
                self.start_background_save()

    def save_at_shutdown(self, explain_missing_writes: Callable[[], str]) -> None:
        """Write a final dump if ``save`` points are set, or if a Redis may take over.

        ``explain_missing_writes`` returns why that dump may lack writes, or "" if it will have all.
        A failure is only logged.
        """
        # Remove the dump that a client last downloaded from ``redis-files.json``. While it is
        # listed there, a start takes it for a dump that this node has saved, and passes over it.
        # But someone who copies it to ``dump.rdb`` while the node is stopped wants to restore it,
        # so the next start must treat it as a new file.
        self.record_sent_copy(None)
        obstacle = explain_missing_writes()
        if self.points or (self.handover.is_due and not obstacle):
            self._save_last_dump()
        if not self.handover.is_due:
            return
        if not (obstacle := obstacle or self.last_error):
            try:
                self.handover.finish()
                return
            except (OSError, RedisDataError) as error:
                obstacle = str(error)
        log.warning(
            "a Redis will refuse to start in this directory, because %s. This node has lost nothing. "
            "To go back to Redis, correct that, and start and stop the node again: see %s",
            obstacle,
            manual_links.BACK_IN_PLACE,
        )

    def make_store_disposable(self, identity: Identity) -> None:
        """Move the keys of an existing store into the dump, so that the store may be deleted.

        The node must have applied its log. If anything fails, the store is kept as before.
        """
        files = self._settings.redis_files
        try:
            if files.save_dir != files.dir:
                raise RedisDataError("no start would load its dump")
            self.save()
            self.handover.finish_for_good()
            mark_disposable(self._settings, identity)
        except (BadRequestError, RedisDataError, OSError) as error:
            log.warning('despite `save ""`, this node keeps the store that it has: %s', error)
        else:
            log.warning(
                "this node keeps nothing from now on. Its present keys are in %s, which each start "
                "loads. To start empty, delete that file",
                self._path,
            )

    def _save_last_dump(self) -> None:
        # Write this dump at normal priority, because a service manager waits only seconds for the
        # exit.
        self._is_stopping = True
        with self._idle:
            self._idle.wait_for(lambda: self._began_s is None)
        log.info("saving %s before the node exits", self._path)
        self.last_error = "another save was running"  # Only a successful save clears this.
        with suppress(BadRequestError):
            self.save()

    def record_sent_copy(self, copy: Path | None) -> None:
        """Remember the checksum of ``copy``, a dump that a client is about to download.

        The client may save it as this node's ``dump.rdb``, and the node must not mistake it for a
        file that Redis has written.

        Earlier downloads are forgotten, except one that is now ``dump.rdb``. Pass None to forget
        them without adding a new one.
        """
        path = self._path
        # Updating ``redis-files.json`` fails on a full disk. Ignore that, so that the client still
        # gets its dump.
        with self._record_lock, suppress(OSError):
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
            erasures_count = self._machine.erasures_count
            self._revision = self._write_file()
            self._erasures_count = erasures_count
            # Backup scripts wait for LASTSAVE to change, so it must grow even if two saves end
            # within the same second.
            self.last_save_s = max(int(time.time()), self.last_save_s + 1)
            self.took_s = self.current_save_duration_s
            self.count += 1
            self.last_error = ""
            if self._path.parent != self._settings.redis_files.dir:
                # No start loads a dump from here, so the store itself has to keep the saved keys.
                keep_store(self._data_dir)
            log.info("saved path=%s took=%d", self._path, self.took_s)
        except (OSError, StateError, FullSyncError) as error:
            self.last_error = str(error)
            self._tried_s = self._machine.clock.now_s()
            log.warning("%s was not written: %s", self._path.name, error)
        finally:
            self._mark_ended()

    def _write_file(self) -> int:
        """Write a new ``dump.rdb``, and return the store's revision at the time of the dump."""
        reader = self._open_snapshot()
        try:
            with (
                temporary_rdb(reader, self._machine, self.dialect, self._is_stopping) as path,
                self._record_lock,
            ):
                self.handover.mark_new_dump()
                self._install(path)
            self._warn_of_field_expiry()
            return reader.header.revision
        finally:
            reader.close()

    def _install(self, written: Path) -> None:
        """Move the finished file ``written`` into place as ``dump.rdb``.

        A crash may leave either the old or the new dump, and the next start must not take either
        for a foreign file. So ``redis-files.json`` lists both until the rename is durable.
        """
        path, record = self._path, KnownFiles(self._data_dir)
        draft = path.with_name(f"{path.name}.new")
        try:
            shutil.move(written, draft)  # a copy, if the data directory is on another file system
            with draft.open("rb") as file:
                sync(file.fileno())
            new = record.identify(draft, path.name)._replace(origin=Origin.SAVED)
            old = record.identify(path) if path.is_file() else None
            if old is not None:
                _copy_access(path, draft)
                # The existing ``dump.rdb`` is identical to a dump that a client has downloaded from
                # this node (``redis-cli --rdb``). An operator may have copied that download here
                # for a restore, so keep the file under another name.
                if record.sent_copies_among([old]):
                    self._keep_as(path.with_name(f"{path.name}.fetched"))
                elif old.origin is not Origin.SAVED and not is_aborted_copy(path):
                    self._set_aside(old)
            record.replace([*(each for each in record.files if each != new), new])
            with freed_in_steps(path):
                draft.replace(path)
                sync_directory(path.parent)
        finally:
            draft.unlink(missing_ok=True)
        # Drop the replaced dump from ``redis-files.json``. Matching by file name is not enough,
        # because Redis' original ``dump.rdb`` may still exist in another directory and must stay
        # listed.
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
            # Link instead of renaming, so that ``dump.rdb`` still exists if we crash before
            # replacing it.
            os.link(self._path, kept)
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
        """Warn if any hash field has a TTL, because older servers refuse such a dump.

        The warning is not repeated if the previous dump had such fields too.
        """
        before = self._has_field_expiry
        with self._machine.lock:
            databases = self._machine.store.databases
            self._has_field_expiry = any(keys.expiring_hashes_count for keys in databases)
        if self._has_field_expiry and not before:
            log.warning(
                "%s has hash fields that expire, so only this store and %s can load it. For another "
                "server, remove those expiries with HPERSIST",
                self._path.name,
                "Valkey 9" if self.dialect is Dialect.VALKEY_9 else "Redis 7.4 or later",
            )


def _copy_access(old: Path, new: Path) -> None:
    """Let the owner and the group of the old dump read the new one, but no other user.

    Redis or a backup job may be that owner, or in that group.
    """
    status = old.stat()
    with suppress(OSError):  # Some disks have no modes or owners.
        new.chmod(status.st_mode & 0o770)
        copy_owner(old, new)
