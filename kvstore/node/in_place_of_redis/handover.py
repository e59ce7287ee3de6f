"""Keeps Redis' directory in a state from which a Redis starts with every write, or not at all.

Rule 1: before a node takes a write, it puts a stale mark into the manifest of the append-only files
(AOF). No Redis starts while that mark is there: see ``stale_marks.py``.
Rule 2: only a clean stop removes the mark, after the last dump is on disk. With ``appendonly yes``,
a copy of that dump becomes the AOF. Replacing the manifest is the last step, and is atomic. So a
kill or an error at any earlier moment leaves the mark.
Rule 3: files that the node has not written are moved aside, and never deleted.
Rule 4: a node that saves into a data directory of its own changes nothing in Redis' directory. It may
be a trial beside a Redis that is still running.
Rule 5: a node that keeps nothing sets no mark, because a Redis would forget those writes too.

``rdb_saves.py`` calls this. The reasons are in docs/adr/0060.
"""

import errno
import fcntl
import logging
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from kvstore.node.in_place_of_redis.disposable_store import is_disposable
from kvstore.node.in_place_of_redis.known_files import KnownFiles, Origin
from kvstore.node.in_place_of_redis.layout import FoundFiles, find_files
from kvstore.node.in_place_of_redis.redis_data import RedisDataError, has_loaded_redis_data
from kvstore.node.in_place_of_redis.stale_marks import (
    REDIS_6_STUB,
    has_stale_mark,
    split_marks,
    stale_mark,
)
from kvstore.settings.config import Settings
from kvstore.store.data.rdb.rdb_file_reader import is_readable_by_redis_6
from kvstore.system.file_owner import copy_owner
from kvstore.text import manual_links
from raft.storage.disk import RECOVERABLE_DISK_ERRORS, sync, sync_directory, write_new_file

log = logging.getLogger(__name__)

# Redis takes a manifest that it can't reach for a missing one, and may run as another user. A
# manifest holds no keys, so everybody may read it.
_DIRECTORY_MODE: Final = 0o755
_MANIFEST_MODE: Final = 0o644


class Handover:
    """Marks Redis' files as stale while the node runs, and renews them when it stops."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._files = files = settings.redis_files
        self._manifest = files.manifest
        self._saves_apart = files.dir.resolve() != files.save_dir.resolve()
        # Whether this node works in the directory of the Redis that it replaces.
        self._is_in_place = (
            not settings.in_memory
            and not self._saves_apart
            and not is_disposable(settings)
            and (settings.redis.is_single_node or has_loaded_redis_data(settings))
        )
        # Whether a Redis would look for data here, so that the node's stop must provide it.
        self.is_due = False
        self._is_marked = False
        self._is_finished = False  # guarded by ``_locked``
        # Redis 6 reads no manifest, but refuses a node's dump. So such a dump is saved at once.
        self.has_redis_6_dump = False

    # ---- While the node runs ----

    def begin(self) -> None:
        """Mark Redis' files as stale, before the node takes writes. Raises RedisDataError."""
        files, settings = self._files, self._settings
        has_files = bool(find_files(files).paths)
        is_persistent = files.appendonly or settings.save_points or not files.has_save_directive
        self.is_due = self._is_in_place and bool(has_files or is_persistent or self._has_mark())
        self.has_redis_6_dump = self.is_due and is_readable_by_redis_6(files.saved_dump)
        self.is_due |= self._saves_apart and has_files and has_loaded_redis_data(settings)
        try:
            self._mark()
        except OSError as error:
            # A node must be able to start on a full disk, and ``retry_mark`` follows.
            if error.errno in RECOVERABLE_DISK_ERRORS and error.errno != errno.EROFS:
                log.warning("%s can't be written yet: %s", self._manifest, error)
            elif has_files:
                raise RedisDataError(
                    f"{self._manifest} can't be written ({error.strerror}), so a Redis could later "
                    f"start here without this node's writes. Let user {os.getuid()} write there"
                ) from None
            else:
                self.is_due = False  # Nothing can be saved here, and nothing can be outdated.

    def mark_new_dump(self) -> None:
        """Mark the dump that a save is about to install, because later writes outdate it."""
        if self._is_in_place:
            self.is_due, self._is_marked = True, False
            self.retry_mark()

    def retry_mark(self) -> None:
        """Set the mark if that has failed, or if the manifest is gone. Ignore a failure."""
        with suppress(OSError):
            self._mark()

    def _has_mark(self) -> bool:
        with suppress(OSError):
            return has_stale_mark(self._manifest.read_bytes(), self._files.dbfilename)
        return False

    def _mark(self) -> None:
        if not (self.is_due and self._is_in_place) or (self._is_marked and self._manifest.exists()):
            return
        files = self._files
        with self._locked():
            if self._is_finished:
                return
            if not self._manifest.parent.is_dir():
                self._manifest.parent.mkdir()
                self._set_access(self._manifest.parent, _DIRECTORY_MODE)
                sync_directory(files.dir)
            if not self._has_mark():
                self._replace(self._manifest, stale_mark(files.dbfilename) + self._read_manifest())
            if files.appendonly and (single := find_files(files).single_aof):
                self._keep_single_aof(single)
        self._is_marked = True

    def _keep_single_aof(self, path: Path) -> None:
        """Give Redis 6's AOF another name, and leave a file that Redis 6 refuses."""
        kept = path.with_name(f"{path.name}.kept-{path.stat().st_mtime_ns}")
        if not kept.exists():
            try:
                # Link instead of renaming, because Redis 6 starts empty if the file is missing.
                os.link(path, kept)
            except OSError:  # the file system has no hard links, or it is another user's file
                path.rename(kept)
        self._replace(path, REDIS_6_STUB)
        log.info("Redis' %s is now %s: delete it when you no longer need it", path.name, kept)

    # ---- At a clean stop ----

    def finish(self) -> None:
        """Let a Redis start with the dump, which must have every write.

        Raises OSError or RedisDataError, and the mark then stays.
        """
        if self._saves_apart:
            log.warning(
                "the files in %s lack this node's writes. To go back with them, start Redis from %s: "
                "see %s",
                self._files.dir,
                self._files.saved_dump,
                manual_links.BACK_IN_PLACE,
            )
            return
        with self._locked():
            marks, entries = split_marks(self._read_manifest(), without=self._files.dbfilename)
            if self._files.appendonly or self._must_renew_aof():
                entries = self._make_dump_the_aof(entries)
            if marks + entries:
                self._replace(self._manifest, marks + entries)
            else:
                self._manifest.unlink(missing_ok=True)
                sync_directory(self._manifest.parent)
                with suppress(OSError):  # The directory stays if it holds other files.
                    self._manifest.parent.rmdir()
            self._is_finished = True

    def finish_for_good(self) -> None:
        """Like ``finish``, for a running node that keeps nothing from now on."""
        if self.is_due:
            self.finish()
        self.is_due = self._is_in_place = False

    def _must_renew_aof(self) -> bool:
        """Whether this node has outdated an AOF, although it runs with ``appendonly no``.

        Redis may come back with ``appendonly yes``. Raises RedisDataError if the node has never
        loaded that AOF, because then neither the AOF nor the dump has every write.
        """
        found = find_files(self._files)
        paths = [path for path in found.aof if path != found.manifest]
        if not paths or any(_owns(each, paths) for each in self._files.stores_of_other_names()):
            return False
        if not _owns(self._settings.data_dir, paths):
            raise RedisDataError(
                f"this node has not loaded {paths[0]}, which lacks its writes. With appendonly yes, "
                "a stop moves the append-only files aside, and writes new ones"
            )
        return True

    def _make_dump_the_aof(self, old_entries: bytes) -> bytes:
        """Replace the AOF's files with a copy of the dump, and return the manifest for that."""
        files, record = self._files, KnownFiles(self._settings.data_dir)
        self._clear_aof(find_files(files), record, old_entries)
        base = self._manifest.with_name(f"{files.appendfilename}.1.base.rdb")
        with self._replacing(base, files.saved_dump.stat().st_mode) as draft:
            # A hard link would save space, but `cp backup dump.rdb` would then change the AOF too.
            shutil.copyfile(files.saved_dump, draft)
            with draft.open("rb") as file:
                sync(file.fileno())
            saved = record.identify(draft, base.name)._replace(origin=Origin.SAVED)
            record.replace([*(each for each in record.files if each.name != base.name), saved])
        return b"file %b seq 1 type b\n" % _quote(base.name)

    def _clear_aof(self, found: FoundFiles, record: KnownFiles, entries: bytes) -> None:
        """Delete the AOF's files if they are all this node's, and else move them aside."""
        origins = {path: record.identify(path).origin for path in found.aof_parts}
        if new := [path for path, origin in origins.items() if origin is Origin.NEW]:
            raise RedisDataError(f"a Redis or somebody else has written {new[0]} meanwhile")
        if all(origin is Origin.SAVED for origin in origins.values()):
            for path in origins:
                path.unlink()
            return
        directory = self._manifest.parent
        prefix = f"{directory.name}.kept-{time.strftime('%Y%m%d')}-"
        kept = Path(mkdtemp(prefix=prefix, dir=self._files.dir))
        self._set_access(kept, directory.stat().st_mode)
        if entries:
            self._replace(kept / self._manifest.name, entries)
        for path in origins:
            shutil.move(path, kept / path.name)
        sync_directory(kept)
        sync_directory(kept.parent)
        log.info(
            "Redis' append-only files are now in %s: delete it when you no longer need it", kept
        )

    # ---- Files ----

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep other nodes that share the directory, and other threads, from changing the manifest."""
        fd = os.open(self._files.dir, os.O_RDONLY)
        try:
            with suppress(OSError):  # Some network file systems can't lock a directory.
                fcntl.flock(fd, fcntl.LOCK_EX)
            yield
        finally:
            os.close(fd)

    def _read_manifest(self) -> bytes:
        try:
            return self._manifest.read_bytes()
        except FileNotFoundError:
            return b""

    def _replace(self, path: Path, content: bytes) -> None:
        with self._replacing(path, _MANIFEST_MODE) as draft:
            write_new_file(draft, [content])

    @contextmanager
    def _replacing(self, path: Path, mode: int) -> Iterator[Path]:
        """Yield a path for a file, which then replaces ``path`` atomically and durably."""
        draft = path.with_name(f"temp-kv-store-{path.name}")
        try:
            yield draft
            self._set_access(draft, mode)
            draft.replace(path)
            sync_directory(path.parent)
        finally:
            draft.unlink(missing_ok=True)

    def _set_access(self, path: Path, mode: int) -> None:
        """Set the mode of a new file, and if possible give it to the owner of Redis' directory."""
        with suppress(OSError):  # Some disks have no modes or owners.
            path.chmod(mode)
            copy_owner(self._files.dir, path)


def _owns(data_dir: Path, paths: list[Path]) -> bool:
    """Whether the node in ``data_dir`` has loaded or written all these files."""
    record = KnownFiles(data_dir)
    return all(record.recognize(path).origin in (Origin.ORIGINAL, Origin.SAVED) for path in paths)


def _quote(name: str) -> bytes:
    """Encode a file name for a manifest, in which a name with special characters needs quotes."""
    raw = os.fsencode(name)
    if all(0x20 < byte < 0x7F and byte not in b"\"'\\" for byte in raw):
        return raw
    return b'"%b"' % b"".join(b"\\x%02x" % byte for byte in raw)
