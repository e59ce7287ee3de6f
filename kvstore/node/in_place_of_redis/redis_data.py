"""What a starting node does about the dump and the append-only files (AOF) in Redis' directory.

Rule 1: at its first start, a single node loads the files that Redis would load. It builds the state
in memory, saves it, and only then creates its cluster. If it is interrupted before the cluster has
an id, the next start begins the load again.
Rule 2: the node never destroys Redis' files. ``rdb_saves.py`` and ``handover.py`` move them aside
before they write newer ones.
Rule 3: the node never ignores a file silently. If a dump has appeared or changed since the node
last ran, a single node refuses to start, and a node of a cluster logs a warning. The same holds for
an AOF, except that without ``appendonly yes`` it only causes a warning.

This runs on the thread ``main``. ``redis_replay.py`` reads the files. The reasons are in
docs/adr/0060.
"""

import gc
import logging
import os
import shlex
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvstore.health.long_steps import Step, StepProgress
from kvstore.node.in_place_of_redis.known_files import KnownFile, KnownFiles, Origin
from kvstore.node.in_place_of_redis.layout import FoundFiles, find_files
from kvstore.node.in_place_of_redis.redis_replay import Replay, ReplayError
from kvstore.node.in_place_of_redis.stale_marks import has_stale_mark
from kvstore.node.persistence.load_progress import LOG_INTERVAL_S
from kvstore.node.persistence.rdb_writer import Dialect
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_schema import StateHeader
from kvstore.settings.config import ConfigError, Settings
from kvstore.settings.redis_data_files import DUMP_NAME, KEEPS_DUMP_FILE, OWNER_FILE
from kvstore.store.data.engine.dirty_rows import RowSlice
from kvstore.store.data.rdb.aof_reader import AofError
from kvstore.store.data.rdb.rdb_file_reader import (
    check_dump_is_complete,
    has_keys,
    is_aborted_copy,
    is_written_by_this_store,
    is_written_by_valkey,
)
from kvstore.store.data.rdb.serialization import RdbError
from kvstore.store.state.memory_budget import data_bytes_max, release_freed_memory_to_os
from kvstore.store.state.store import KeyValueStore
from kvstore.system.open_files import is_open_for_writing
from kvstore.system.sd_notify import extend_start_timeout
from kvstore.text import manual_links
from raft.storage.disk import sync_directory, write_atomically
from raft.storage.wal import ReplicationLog
from raft.util.clock import Clock

log = logging.getLogger(__name__)

# A marker file in the data directory. While it exists, the state and the log may hold only a part
# of Redis' data.
_UNFINISHED: Final = "unfinished-load"
# A marker file in the data directory, which says that the node's first data came from Redis.
_LOADED: Final = "loaded-from-redis"
# A marker file in the data directory, which says that the node replaces a Valkey, and not a Redis.
_FROM_VALKEY: Final = "loaded-from-valkey"
_REDIS_SAVE_POINTS: Final = ((3600, 1), (300, 100), (60, 10000))  # Redis' default ``save``
_MEMORY_STEP_BYTES: Final = 16 << 20  # error messages round a suggested maxmemory up to this


class RedisDataError(Exception):
    """Redis' files keep this node from starting. The message says what to do."""


def _names(paths: Iterable[Path]) -> str:
    return ", ".join(map(str, paths))


# ---- Each start ----------------------------------------------------------------------------------


def discard_unfinished_load(settings: Settings, disk: ReplicationLog) -> None:
    """Discard the state and the log if the last start was interrupted while it loaded Redis' data.

    Call this only for a data directory that has no cluster id yet. Raises OSError.
    """
    if (settings.data_dir / _UNFINISHED).exists():
        log.info("the last start was interrupted while it loaded Redis' data: that is discarded")
        StateDb.remove(settings.data_dir)
        disk.reset(0, 0)
        finish_load(settings)


def check_redis_files(settings: Settings, *, has_cluster: bool, is_dry_run: bool = False) -> bool:
    """Check Redis' data files at a start, and return whether ``load_redis_data`` must load them.

    If a dump or AOF is there but won't be loaded, this may log a warning or raise an error. A dry
    run writes nothing. For a real run, the caller must have locked the data directory, and not yet
    opened the state file. Raises RedisDataError, ConfigError or OSError.
    """
    files = settings.redis_files
    found = find_files(files)
    has_dir = "data-dir" in settings.origins
    saves_apart = not has_dir and files.save_dir != files.dir
    is_shared = saves_apart and (has_cluster or not settings.redis.is_single_node)
    if is_shared and found.dump and is_written_by_this_store(found.dump):
        # Ignore this dump: another node that runs in the same directory has saved it.
        found = found._replace(dump=None)
    if has_cluster:
        with suppress(OSError):  # a node must be able to start on a full disk
            _check_for_changes(settings, found, is_dry_run=is_dry_run)
            _claim_store(settings, is_new=False, is_dry_run=is_dry_run)
        return False
    may_load = settings.redis.is_single_node and settings.restore_from is None
    # A node with a separate --data-dir may start although it won't load Redis' data files. Its
    # redis.conf may belong to a running Redis that still uses those files.
    is_elsewhere = has_dir and files.dir != files.data_dir
    if settings.redis.is_given and found.paths and not (may_load or is_elsewhere):
        raise ConfigError(
            f"a Redis has left data in {_names(found.paths)}, which only a single node loads. Start "
            "one node without --join, --bootstrap-expect and --restore-from, and let the others join "
            "it. If the cluster has this data, or does not need it, move it to another directory. "
            f"See {manual_links.REPLACING_REDIS}"
        )
    if may_load and not (is_dry_run or is_elsewhere or saves_apart or settings.in_memory):
        _refuse_running_redis(found)
    _claim_store(settings, is_new=True, is_dry_run=is_dry_run)
    if may_load and found.paths:
        if is_dry_run:
            _check_files_to_load(settings, found)
        else:
            (settings.data_dir / _LOADED).touch()
        return True
    if not is_dry_run:
        (settings.data_dir / _LOADED).unlink(missing_ok=True)  # a failed load may have left it
    _check_for_changes(settings, found, is_dry_run=is_dry_run)
    return False


def _refuse_running_redis(found: FoundFiles) -> None:
    """Raise ConfigError if a Redis still appends to the files that this node would take over."""
    for path in found.aof:
        if is_open_for_writing(path):
            raise ConfigError(
                f"another process, probably a running Redis, has {path} open for writing. To replace "
                "that Redis, stop it first. To try a node beside it, give the node its own --data-dir"
            )


def has_loaded_redis_data(settings: Settings) -> bool:
    return (settings.data_dir / _LOADED).exists()


def dump_dialect(settings: Settings) -> Dialect:
    """Return the RDB variant for this node's dumps: that of the server whose data it has loaded."""
    return Dialect.VALKEY_9 if (settings.data_dir / _FROM_VALKEY).exists() else Dialect.REDIS_7_4


def with_default_save_points(settings: Settings, *, will_load: bool = False) -> Settings:
    """Return the settings, with Redis' default ``save`` points if the data came from Redis.

    By default Redis rewrites ``dump.rdb`` regularly, and an existing backup job may rely on that.
    An explicit ``save`` directive is left as it is.
    """
    files = settings.redis_files
    is_unset = settings.redis.is_given and not (files.has_save_directive or settings.in_memory)
    if is_unset and (will_load or has_loaded_redis_data(settings)):
        return replace(settings, save_points=_REDIS_SAVE_POINTS)
    return settings


def _claim_store(settings: Settings, *, is_new: bool, is_dry_run: bool) -> None:
    """Record which ``dbfilename`` this data directory belongs to, unless that is already recorded.

    Several Redis servers may share a directory under different ``dbfilename``s, and each needs a
    data directory of its own.
    """
    files, owner = settings.redis_files, settings.data_dir / OWNER_FILE
    if owner.exists():
        return
    if is_new and (others := files.stores_of_other_names()):
        log.warning(
            "dbfilename %s gets a new store in %s, without the keys of %s. If you want those, start "
            "the node with their dbfilename: see %s",
            files.dbfilename,
            settings.data_dir,
            _names(others),
            manual_links.REPLACING_REDIS,
        )
    if is_dry_run or not settings.redis.is_given:
        return
    if not is_new and files.save_dir != files.dir:
        (settings.data_dir / KEEPS_DUMP_FILE).touch()
    write_atomically(owner, os.fsencode(files.dbfilename))
    if not is_new and files.dbfilename != DUMP_NAME:
        log.warning(
            "the store in %s now belongs to dbfilename %s: a configuration with another name gets "
            "its own",
            settings.data_dir,
            files.dbfilename,
        )
    old_dump = settings.data_dir / DUMP_NAME
    if not is_new and old_dump.exists() and old_dump.resolve() != files.saved_dump.resolve():
        log.warning("SAVE now writes %s, and no longer %s", files.saved_dump, old_dump)


def _check_for_changes(settings: Settings, found: FoundFiles, *, is_dry_run: bool) -> None:
    """Look for a dump or AOF that someone else has written, and update ``redis-files.json``.

    Redis might load such a file at a restart, but a node loads files only at its first start. A
    single node raises RedisDataError rather than ignore a file that Redis would load. All other
    cases only log a warning.
    """
    files, record = settings.redis_files, KnownFiles(settings.data_dir)
    # The manifest holds no keys, and nodes change it when they mark it as stale.
    paths = [path for path in found.paths if path != found.manifest]
    if files.save_dir != files.dir and files.saved_dump.is_file():
        paths.append(files.saved_dump)
    identify = record.recognize if is_dry_run else record.identify
    known = {path: identify(path) for path in paths}
    # A directory from below level 11 has no ``redis-files.json`` to list our dumps. Recognize them
    # by their header, so that they are not mistaken for files that someone else has written.
    if not record.exists:
        own = [path for path in paths if path not in found.aof and is_written_by_this_store(path)]
        known |= {path: known[path]._replace(origin=Origin.SAVED) for path in own}
    for path in known.keys() - {*found.aof}:
        if known[path].origin is Origin.NEW and is_aborted_copy(path):
            log.warning("%s is incomplete, and so no backup: make it again. It is not loaded", path)
            del known[path]
    new = [path for path, each in known.items() if each.origin is Origin.NEW]
    matters = found.dump in new or (new and files.appendonly)
    if matters and record.exists and settings.redis.is_single_node:
        raise RedisDataError(
            f"a Redis or somebody else has written {_names(new)} since the node last ran, and "
            f"the node has keys of its own. {_cure(settings, found, new)}"
        )
    known |= {path: known[path]._replace(origin=Origin.IGNORED) for path in new}
    _warn_of_ignored(settings, found, known)
    _warn_of_stale(settings, found, known)
    copied = [
        path
        for path, each in known.items()
        if record.exists and each not in record.files and each.origin is not Origin.IGNORED
    ]
    if copied:
        log.warning(
            "%s: this was copied or touched, or `redis-cli --rdb` wrote it. The node knows its content, "
            "and keeps its own keys. After a backup job, you need to do nothing. %s",
            _names(copied),
            _cure(settings, found, copied),
        )
    if not is_dry_run and (known or record.exists or settings.redis.is_given):
        record.replace([*known.values(), *record.sent_copies_among(known.values())])


def _warn_of_stale(settings: Settings, found: FoundFiles, known: Mapping[Path, KnownFile]) -> None:
    """Warn about files that Redis left, and that this node does not update while it runs.

    A backup job may still be copying them, and would then back up outdated data.
    """
    seen = {path for path, each in known.items() if each.origin is Origin.ORIGINAL}
    if not seen.isdisjoint(found.aof):
        log.warning(
            "%s keeps the keys from before this node's first start, because a running node writes "
            "no append-only file. Back up %s instead",
            _names(_aof_roots(settings, found)),
            settings.redis_files.saved_dump,
        )
    if found.dump in seen and found.dump != settings.redis_files.saved_dump:
        log.warning(
            "%s keeps the keys from before this node's first start, because saves write %s. Back "
            "that up instead",
            found.dump,
            settings.redis_files.saved_dump,
        )
    elif found.dump in seen and not with_default_save_points(settings).save_points:
        log.warning(
            "%s keeps the keys from before this node's first start, because no save point renews "
            "it before the node stops. If you back it up, add one, such as `save 3600 1`, or send BGSAVE first",
            found.dump,
        )


def _warn_of_ignored(
    settings: Settings, found: FoundFiles, known: Mapping[Path, KnownFile]
) -> None:
    if ignored := [path for path, each in known.items() if each.origin is Origin.IGNORED]:
        log.warning(
            "%s: this node has not loaded this data of a Redis. %s",
            _names(ignored),
            _cure(settings, found, ignored),
        )


def _cure(settings: Settings, found: FoundFiles, paths: Sequence[Path]) -> str:
    """Return advice for an operator about ``paths``, Redis data files that were not loaded.

    The advice offers two options: continue without the files, or load them. Loading comes second,
    because it may discard the node's own keys.
    """
    files = settings.redis_files
    if settings.redis.is_single_node:
        store = shlex.quote(str(files.separate_store))
        steps = [f"run `mkdir -p {store}`"]
        if settings.data_dir == files.separate_store:
            steps = [f"run `mv {store} {store}.$(date +%s) && mkdir {store}`"]
        wants_aof = not {*paths}.isdisjoint(found.aof)
        if wants_aof and not files.appendonly:
            steps.append("set appendonly yes")
        elif not wants_aof and found.aof and files.appendonly:
            steps.append(f"move the older {_names(_aof_roots(settings, found))} away")
        if wants_aof and _may_have_newer_dump(found):
            steps.append(f"move the node's own {found.dump} away")
        load = f"To replace the node's keys with that data, {', '.join(steps)}, and start the node anew"
    else:
        load = f"To add that data, use {manual_links.cluster_command('import', 'FILE')}"
    return (
        "To go on with the node's keys alone, move "
        f"{'that file' if len(paths) == 1 else 'those files'} to another directory. {load}. See "
        f"{manual_links.RESTORE_A_DUMP}"
    )


def _aof_roots(settings: Settings, found: FoundFiles) -> list[Path]:
    """Return the files and subdirectories of Redis' directory that hold its append-only files."""
    top = settings.redis_files.dir
    return [*dict.fromkeys(path if path.parent == top else path.parent for path in found.aof)]


# ---- The first start -----------------------------------------------------------------------------


def load_redis_data(
    settings: Settings,
    state: StateDb,
    clock: Clock,
    on_progress: Callable[[str, StepProgress], None],
) -> StateHeader:
    """Load Redis' data files, and save their keys as the state of a node without a cluster.

    ``on_progress`` is called often with a text and a ``StepProgress``. It may raise to abort the
    load. Raises RedisDataError, StateDbError or OSError.
    """
    load, store, known = _read_redis_data(settings, clock, on_progress)
    (settings.data_dir / _UNFINISHED).touch()
    if load.is_from_valkey:
        (settings.data_dir / _FROM_VALKEY).touch()
    sync_directory(settings.data_dir)
    header = load.save(store, state)
    KnownFiles(settings.data_dir).replace(known)
    # Free the keys now. The node loads the saved state next, and must not hold the keys twice.
    del load, store
    gc.collect()
    release_freed_memory_to_os()
    return header


def _read_redis_data(
    settings: Settings, clock: Clock, on_progress: Callable[[str, StepProgress], None]
) -> tuple[_Load, KeyValueStore, list[KnownFile]]:
    """Read Redis' data into memory, and change no file. Raises RedisDataError or OSError."""
    found, record = find_files(settings.redis_files), KnownFiles(settings.data_dir)
    try:
        # Hash the files before loading them. If a Redis is still writing to them, the next start
        # then notices that they have changed.
        known = {
            path: record.identify(path)._replace(origin=Origin.ORIGINAL)
            for path in found.paths
            if path != found.manifest
        }
        paths = _choose_current_files(settings, found)
        load = _Load(settings, paths, clock, on_progress)
        store = load.read(found.dump)
    except (ReplayError, PermissionError, FileNotFoundError) as error:
        raise _load_error(settings, found, error) from None
    if found.dump and found.dump not in paths:
        is_odd = not len(store) and has_keys(found.dump)
        known[found.dump] = known[found.dump]._replace(
            origin=Origin.IGNORED if is_odd else Origin.ORIGINAL
        )
        log.info(
            "with appendonly yes, Redis does not load %s, and neither does this node", found.dump
        )
    if not settings.redis_files.appendonly:
        unread = (path for path in found.aof if path in known)
        known |= {path: known[path]._replace(origin=Origin.IGNORED) for path in unread}
    _warn_of_ignored(settings, found, known)
    _warn_of_stale(settings, found, known)
    return load, store, [*known.values()]


def _check_files_to_load(settings: Settings, found: FoundFiles) -> None:
    """Raise RedisDataError if the files to load are unreadable, truncated or outdated.

    This is a quick check that does not read the keys, so the load may still fail.
    """
    try:
        for path in _choose_current_files(settings, found):
            path.open("rb").close()
            if path == found.dump:
                check_dump_is_complete(path)
    except RdbError as error:
        damage = ReplayError(f"{found.dump}: {error}. Replace it with a good copy")
        raise _load_error(settings, found, damage) from None
    except (ReplayError, PermissionError, FileNotFoundError) as error:
        raise _load_error(settings, found, error) from None


def _choose_current_files(settings: Settings, found: FoundFiles) -> list[Path]:
    """Return the Redis data files to load.

    Raises RedisDataError if they are an outdated AOF. Also raises ReplayError or OSError.
    """
    paths = _files_to_load(settings, found)
    if found.dump not in paths and paths:
        _check_aof_is_current(settings, found, paths)
    return paths


def _load_error(settings: Settings, found: FoundFiles, error: Exception) -> RedisDataError:
    cure = "" if isinstance(error, ReplayError) else ". Put it where this node's user can read it"
    files = filter(None, (found.dump, *_aof_roots(settings, found)))
    return RedisDataError(
        f"Redis' data was not loaded, and is unchanged. {error}{cure}. Then start this node "
        f"again. To start it empty, move {_names(files)} away. See {manual_links.REPLACING_REDIS}"
    )


def finish_load(settings: Settings) -> None:
    """Delete the marker file ``unfinished-load``, so that later starts keep the node's state.

    A node without a cluster discards its state if it finds that file at a start. Raises OSError.
    """
    if (unfinished := settings.data_dir / _UNFINISHED).exists():
        unfinished.unlink()
        sync_directory(settings.data_dir)


def _check_aof_is_current(settings: Settings, found: FoundFiles, paths: Sequence[Path]) -> None:
    """Raise RedisDataError if the AOF in ``paths`` may lack writes that a node has accepted.

    Nodes never append to an AOF. So an AOF is outdated once any node has loaded it, until that node
    replaces it at a clean stop.
    """
    aof = _names(_aof_roots(settings, found))
    for store in settings.redis_files.stores_of_other_names():
        record = KnownFiles(store)
        if all(record.recognize(path).origin is Origin.ORIGINAL for path in paths):
            raise RedisDataError(
                f"{aof} is out of date: the store in {store} has loaded it, under another dbfilename, "
                f"and has the later writes. To use that store, set the dbfilename that is in "
                f"{store / OWNER_FILE}. To start without its keys, move {aof} away. See "
                f"{manual_links.REPLACING_REDIS}"
            )
    files = settings.redis_files
    if found.manifest and has_stale_mark(found.manifest.read_bytes(), files.dbfilename):
        raise RedisDataError(
            f"{aof} is out of date: a node has served its keys since, and has not written them back. "
            f"That node's data directory has the later writes. To load {aof} without them, delete "
            f"the line about KV Store from {found.manifest}. To load a dump, move {aof} away. See "
            f"{manual_links.REPLACING_REDIS}"
        )
    if _may_have_newer_dump(found):
        raise RedisDataError(
            f"{aof} may be out of date: a node has saved {found.dump}, and a running node writes no "
            f"append-only file. To load the dump, move {aof} away. If a Redis has run here since that save, move "
            f"the dump away instead. See {manual_links.REPLACING_REDIS}"
        )


def _may_have_newer_dump(found: FoundFiles) -> bool:
    """Whether a node has saved a dump, which may have writes that the AOF lacks."""
    # An AOF that begins with a node's dump is from a clean stop, and Redis may have continued it.
    is_handed_over = any(map(is_written_by_this_store, found.aof_parts))
    return bool(found.dump and is_written_by_this_store(found.dump)) and not is_handed_over


def _files_to_load(settings: Settings, found: FoundFiles) -> list[Path]:
    """Return the files that Redis would load: the append-only files in order, or else the dump.

    Raises ReplayError or OSError.
    """
    if settings.redis_files.appendonly and found.aof:
        try:
            paths = found.aof_in_order()
        except AofError as error:
            raise ReplayError(f"{found.manifest}: {error}. Replace it with a good copy") from None
        if not paths:
            raise ReplayError(
                f"{_names(found.aof_parts)}: the manifest is missing, or this node's user may not "
                "read it. Correct that"
            )
        if found.single_aof and found.single_aof not in paths:
            log.warning(
                "%s is not loaded: as in Redis, %s counts", found.single_aof, found.manifest
            )
        return paths
    if settings.redis_files.appendonly and found.dump:
        log.warning(
            "appendonly is yes, but there is no append-only file: loading %s, where Redis would "
            "start empty",
            found.dump,
        )
    return [*filter(None, (found.dump,))]


class _Load:
    """One load of Redis' data: reads the files, saves the keys, and reports the progress."""

    def __init__(
        self,
        settings: Settings,
        paths: Sequence[Path],
        clock: Clock,
        on_progress: Callable[[str, StepProgress], None],
    ) -> None:
        self._settings = settings
        self._paths = paths
        self._clock = clock
        self._on_progress = on_progress
        self._began_s = self._logged_s = clock.now_s()
        self._total_bytes = sum(path.stat().st_size for path in paths)
        self._done_bytes = 0  # the total size of the files that are completely read
        self._is_dump = False
        self.is_from_valkey = any(map(is_written_by_valkey, paths))
        self._replay = Replay(time.time_ns(), settings.databases, self._on_read)

    def read(self, dump: Path | None) -> KeyValueStore:
        """Read all files into a new store, and return it. Raises ReplayError or OSError."""
        extend_start_timeout("loading Redis' data")
        for path in self._paths:
            log.info("loading Redis' data path=%s bytes=%d", path, path.stat().st_size)
            self._is_dump = path == dump
            if self._is_dump:
                self._replay.load_dump(path)
            else:
                is_tail = path == self._paths[-1] and self._settings.redis_files.aof_load_truncated
                self._replay.load_aof(path, may_be_cut_off=is_tail)
            self._done_bytes += path.stat().st_size
        store = self._replay.finish()
        self._check_memory(1.0)
        return store

    def save(self, store: KeyValueStore, state: StateDb) -> StateHeader:
        """Save ``store`` to the state file; return its header. Raises StateDbError or OSError."""
        rows_count, flush = store.dirty_count, store.begin_flush()
        header = StateHeader.of(flush, applied_term=1, membership=b"", membership_index=0)
        # Save once without keys. The first save to a new state file upgrades its format and
        # compacts it, which is slow unless the file is still empty.
        state.save(header, ())
        slices = self._reported(flush.slices(nullcontext()), rows_count)
        try:
            state.save(header, slices, flush.chunks, self._on_compaction_step)
        finally:
            # The progress callback aborts the load by raising, but sqlite swallows exceptions from
            # callbacks. So call it once more, outside sqlite, where its exception gets through.
            self._on_compaction_step()
        took_s = self._clock.now_s() - self._began_s
        log.info("loaded Redis' data keys=%d took=%.1f", header.keys, took_s)
        return header

    def _reported(self, slices: Iterable[RowSlice], rows_count: int) -> Iterator[RowSlice]:
        saved_count = 0
        for row_slice in slices:
            yield row_slice
            saved_count += len(row_slice.rows) + len(row_slice.deleted)
            self._report("saving", saved_count / max(rows_count, saved_count, 1))

    def _on_compaction_step(self) -> None:
        self._report("compacting")

    def _on_read(self, offset: int) -> None:
        share = (self._done_bytes + offset) / max(self._total_bytes, 1)
        # While reading a dump, fail as soon as it is clear that the keys won't fit into memory.
        # Don't do that for an AOF, whose later commands may delete keys again.
        if self._is_dump and len(self._replay.store):
            self._check_memory(share)
        self._report("reading", share)

    def _report(self, step: str, share: float | None = None) -> None:
        progress = step if share is None else f"{step}, {share:.0%}"
        named = StepProgress(Step.READING_REDIS if step == "reading" else Step.SAVING_REDIS, share)
        self._on_progress(f"this node is loading Redis' data ({progress})", named)
        if self._clock.now_s() - self._logged_s >= LOG_INTERVAL_S:
            self._logged_s = self._clock.now_s()
            log.info("loading Redis' data (%s) keys=%d", progress, len(self._replay.store))
            extend_start_timeout(f"loading Redis' data ({progress})")

    def _check_memory(self, share: float) -> None:
        """Raise ReplayError if the keys loaded so far do not fit into maxmemory.

        The node would otherwise evict keys or refuse writes as soon as it serves. ``share`` is how
        much of the files has been read, and is used to suggest a limit.
        """
        limit_bytes, used_bytes = self._settings.memory_bytes_max, self._replay.store.memory_bytes
        if not limit_bytes or used_bytes <= data_bytes_max(limit_bytes):
            return
        needed_bytes = _MEMORY_STEP_BYTES
        while data_bytes_max(needed_bytes) < used_bytes / share:
            needed_bytes += _MEMORY_STEP_BYTES
        raise ReplayError(
            f"Its keys do not fit into maxmemory, which here includes the process itself. Raise that "
            f"to about {needed_bytes >> 20}mb or more"
        )
