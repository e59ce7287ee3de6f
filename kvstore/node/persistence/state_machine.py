"""Adapts the store and its state file to Raft's ``StateMachine``.

This module implements the interface of ``raft/core/state_machine.py`` with the in-memory store and
its state file. It also owns the store lock. Entries are applied under that lock, and every reader
takes it, because one entry may write several keys.

Rule: a node never has two states in memory. To install a snapshot, it drops its keys and then loads
the new ones. It holds the store lock meanwhile, so nobody sees that the keys are gone. Work that
reads no keys, such as STATUS, takes ``metadata_lock`` instead, and so does not wait for the load.
The old state file stays until the snapshot is loaded, so that the node can reload its old state if
the snapshot is damaged.
"""

import gc
import itertools
import logging
import re
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Final
from weakref import finalize

from kvstore.errors import StaleAdmissionError, from_raft
from kvstore.health.long_steps import Step, StepProgress, share_done
from kvstore.node.persistence.background_work import BackgroundWork, Compactions
from kvstore.node.persistence.compaction import Erase
from kvstore.node.persistence.disk_budget import SAVE_COPIES
from kvstore.node.persistence.saves import Saves
from kvstore.node.persistence.snapshots import SnapshotReader, StateCopy
from kvstore.node.persistence.state_db import Reload, StateDb
from kvstore.node.persistence.state_loading import LoadProgress
from kvstore.node.persistence.state_schema import StateHeader
from kvstore.protocol.replies import OK, Argv
from kvstore.store.data.engine.local_key_state import WatchedKeys
from kvstore.store.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.store.state.entry_payload import decode_payload, encode_payload, with_timestamp
from kvstore.store.state.internal_entries import purge_request
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver
from kvstore.store.state.local.local_state import LocalState
from kvstore.store.state.memory_budget import release_freed_memory_to_os
from kvstore.store.state.migration import MIGRATION_KEY
from kvstore.store.state.pause import PAUSE_KEY
from kvstore.store.state.store import Flush, KeyValueStore, Result
from kvstore.store.state.system_keys import SETTINGS, USER
from kvstore.store.state.transactions import Watched, watched_key_size_bound
from raft.core.chunks import ChunkAssembler
from raft.core.entries import Entry, EntryKind
from raft.core.errors import NewerProgramNeededError, SnapshotRefusedError, StateError
from raft.core.limits import STEP_S_MAX
from raft.core.membership import Membership, Snapshot
from raft.core.state_machine import StateMachine
from raft.core.version import CHUNKS_PROTOCOL
from raft.requests.pending import PendingRequest
from raft.util.clock import REAL_CLOCK, Clock

log = logging.getLogger(__name__)

# Matches a log entry that may cause later writes to be refused: one that starts a migration, pauses
# clients or changes an ACL user. Each is logged as the internal command SYSTEM, directly followed
# by the name of the value that it sets.
_REFUSING_COMMAND: Final = re.compile(b"SYSTEM(?:%b|%b|%b)" % (MIGRATION_KEY, PAUSE_KEY, USER))
# A write in flight fails with StaleAdmissionError if an ACL user changes or a CLIENT PAUSE begins.
# The node tries the write up to this many times before the client gets that error.
STALE_ATTEMPTS_MAX: Final = 250
LOADING_TEXT: Final = "this node is loading a snapshot: use another node, or try again"


def commands_in(data: bytes) -> Sequence[Argv]:
    """The commands of an entry, for the slow log."""
    return [argv for _, argv in decode_payload(data)[1]]


class _EntryInProgress:
    """An entry that is being applied, possibly over several calls."""

    def __init__(self, index: int, steps: Iterator[Result]) -> None:
        self.results: list[Result] = []
        self._index = index
        self._steps = steps

    def resume(self, until_s: float, local: LocalState) -> bool:
        """Execute the entry's remaining commands until ``until_s``, but at least one of them.

        Returns True if the entry is finished, and False if the time ran out first.
        """
        slow_log = local.slow_log
        read_clock, latest_s = slow_log.clock.now_s, slow_log.command_times.latest_s
        now_s, slow_s = read_clock(), slow_log.slower_than_s
        # After each command, the loop must check whether the command was slow, and whether
        # ``until_s`` has passed. ``next_check_s`` is the earliest time at which either can happen.
        # Until then, the loop skips both checks.
        next_check_s = min(until_s, now_s + slow_s)
        for result in self._steps:
            self.results.append(result)
            before_s, now_s = now_s, read_clock()
            latest_s[local.applied_command[0]].append(took_s := now_s - before_s)
            if now_s >= next_check_s:
                if took_s >= slow_s:
                    slow_log.record(took_s, [local.applied_command], index=self._index)
                if now_s > until_s:
                    return False
                next_check_s = min(until_s, now_s + slow_s)
        return True


class StoreMachine(StateMachine):
    """Raft's state machine for this node: the in-memory store, its lock and its state file."""

    def __init__(
        self, file: StateDb, clock: Clock = REAL_CLOCK, progress: LoadProgress | None = None
    ) -> None:
        """Load the saved state. Raises StateDbError or OSError."""
        self.clock = clock
        self._file = file
        # Guards the content of ``store``, and also the attribute itself, which a snapshot replaces.
        self.lock = threading.Lock()
        # True while a snapshot is being loaded. During that time ``lock`` stays held, and ``store``
        # has no keys.
        self.is_loading = False
        self._loading_lock = threading.Lock()  # guards ``is_loading``; see ``metadata_lock``
        # Held while a received snapshot is checked and loaded, and for good once the node stops.
        self.install_lock = threading.Lock()
        self.snapshot_progress: StepProgress | None = None  # Any thread may read it.
        self.has_refused_snapshot = False  # The last snapshot that arrived could not be loaded.
        header, self.store = file.load(progress)  # replaced when a snapshot is installed
        self.position = snapshot_position(header)
        # No entry from this index up to the loaded state has a pub/sub message.
        self.quiet_index = file.quiet_index_file.read(header)
        # Called before each save. It returns the quiet index to save, or 0 if nobody needs one.
        self.before_save: Callable[[], int] = lambda: 0
        # This node's own, unreplicated state, such as observers and WATCHes. It is kept when a
        # snapshot replaces the store.
        self.local = self.store.local
        self.slow_log = self.local.slow_log
        self.slow_log.clock = clock
        self._in_progress: _EntryInProgress | None = None
        self._applied_term = 0
        # The observers have been notified of all log entries up to this index.
        self.notified_index = self.store.applied_index
        # The keys that clients have stopped watching, for example with UNWATCH. They wait here
        # until a thread gets ``lock`` and can remove them from the store's watch lists.
        self._unwatched: deque[WatchedKeys] = deque()
        self._has_deleted = False  # as of the last ``begin_save``
        self.erasures_count = 0
        self.background = BackgroundWork(clock)
        self.compactions = file.compactions = Compactions(clock)
        self.disk = file.disk
        self.disk.count_unsaved = lambda: self.store.unsaved_bytes
        self.saves = Saves(lambda: self.store, self.disk, self.background)

    # ---- By one thread at a time ----

    def apply(self, entries: Sequence[Entry]) -> list[Sequence[Result]]:
        """Apply log entries, and return a list for each one, with the results of its commands.

        This may stop before the last entry: see ``StateMachine.apply``.
        """
        changes = self.local.changes
        with self.lock:
            changes.event_classes = self.local.event_classes
            self.store.context.events = changes.events if changes.event_classes else None
            due = self.saves.until_overdue(entries) if self.disk.is_tight else entries
            applied = self._apply_locked(changes.track(due))
            self.slow_log.command_times.settle_latest()
        if applied:
            changes.term = entries[len(applied) - 1].term
            changes.is_new_term = changes.term > self._applied_term
            self._applied_term = changes.term
        self.local.notify_applied(self.local.take_changes())
        self.notified_index = self.store.applied_index
        return applied

    def _apply_locked(self, entries: Iterable[Entry]) -> list[Sequence[Result]]:
        applied: list[Sequence[Result]] = []
        until_s = self.clock.now_s() + STEP_S_MAX
        for index, _, kind, data in entries:
            if kind is not EntryKind.COMMAND:
                self.store.skip(index)
                applied.append(())
                continue
            if self._in_progress is None:
                began_s = self.clock.now_s()
                if results := self.store.apply_fast_path_sets(index, data):
                    applied.append(results)
                    busy_s = self.clock.now_s() - began_s
                    times = self.slow_log.command_times
                    times.applied_s[b"SET"] += busy_s
                    times.counts[b"SET"] += len(results)
                    if busy_s >= self.slow_log.slower_than_s * len(results):
                        self.slow_log.record(busy_s, commands_in(data), index=index)
                    continue
                self._in_progress = _EntryInProgress(index, self.store.apply_steps(index, data))
            try:
                if not self._in_progress.resume(until_s, self.local):
                    break
            except NewerProgramNeededError as error:
                if self._in_progress.results:
                    raise StateError(f"half of entry {index} was applied: {error}") from error
                self._in_progress = None
                if applied:
                    # Return the results of the earlier entries first, so that they are not lost.
                    # Raft's next call begins with this entry, and gets the NewerProgramNeededError.
                    break
                raise
            applied.append(self._in_progress.results)
            self._in_progress = None
            if SETTINGS in self.local.changes.system_keys:
                # The entry may have changed ``notify-keyspace-events``. Stop here, so that the next
                # call of ``apply`` reads the new value before it applies the remaining entries.
                break
        return applied

    def begin_save(self, position: Snapshot) -> Callable[[], None]:
        assert self._in_progress is None, "half of an entry must not be saved"
        quiet_index = self.before_save()
        with self.lock:
            flush = self.store.begin_flush()
            self.saves.on_begun(flush)
            self._has_deleted |= self.store.take_has_deleted()
        membership = position.membership.encode()
        header = StateHeader.of(flush, position.term, membership, position.membership_index)
        return partial(self._save, self.store, header, flush, quiet_index)

    def _save(
        self, store: KeyValueStore, header: StateHeader, flush: Flush, quiet_index: int
    ) -> None:
        is_saved = False

        # Called as soon as the state is durable. If applying log entries was paused for this save,
        # it can resume now, without waiting for a compaction that may follow.
        def on_saved() -> None:
            nonlocal is_saved
            is_saved = True
            if quiet_index:
                self._file.quiet_index_file.write(header, quiet_index)
            with self.lock:
                store.end_flush(saved=True)
            self.saves.on_ended()

        try:
            self.disk.reclaim()
            slices = self.saves.pace(flush.slices(self.lock))
            self._file.save(
                header,
                slices,
                flush.chunks,
                self.saves.pace_copy(),
                on_saved,
                cleared=flush.cleared,
                data_bytes=flush.data_bytes,
            )
            self.disk.measure()
        finally:
            if not is_saved:
                with self.lock:
                    store.end_flush(saved=False)
                self.saves.on_ended(flush.data_bytes)

    @property
    def erases(self) -> bool:
        return True

    def take_has_deleted(self) -> bool:
        has_deleted, self._has_deleted = self._has_deleted, False
        return has_deleted

    @property
    def should_postpone_erasure(self) -> bool:
        return self.compactions.is_another_running

    def erase(self) -> bool:
        if (stream := self.store.stream) is not None:
            stream.stop_saving_backlog()
        is_complete = self._file.erase(self.saves.pace_copy())
        self.erasures_count += 1
        return is_complete

    def erase_if_quick(self) -> None:
        self._file.compact_if_small()

    def throttle(self, entries: Sequence[Entry]) -> None:
        self.saves.throttle(entries)

    def replace_store(self, load: Callable[[], KeyValueStore]) -> None:
        """Free all keys, then call ``load`` and switch to the store that it returns.

        A save writes only changes, so the caller must make the state file match the new store
        before the next save. If ``load`` raises, the store lock stays held: the node has no state,
        and must exit.
        """
        assert self._in_progress is None, "the rest of an entry would be lost"
        # The old store's databases form a reference cycle. Break it by hand once the store is
        # unused. The garbage collector can't be relied on: the node calls ``gc.freeze`` at startup,
        # which exempts all objects that exist by then.
        finalize(self.store, self.store.databases.clear)
        with self._loading_lock:
            self.lock.acquire()
            self.is_loading = True
            position = self.store.watch_position
            free_keys = self.store.unload()
        free_keys()
        release_freed_memory_to_os()
        store = load()
        with self._loading_lock:
            store.attach(self.local)
            self.store = store
            self.saves.on_ended()
            for watched in self.local.all_watches():
                # This node has not seen the writes that the snapshot stands for.
                watched.is_touched |= position is None
                self.touch_if_changed_locked(watched, Watched(watched.versions, position))
            store.restart_observers()
            self.is_loading = False
            self.lock.release()
        self.local.notify_applied(AppliedChanges(is_snapshot=True))
        self.notified_index = store.applied_index

    # ---- Any thread ----

    @contextmanager
    def metadata_lock(self) -> Iterator[None]:
        """Lock the store for work that reads no keys, without waiting for a snapshot to load.

        Normally this takes the store lock. But loading a snapshot holds that lock for a long time.
        During a load, this takes only ``_loading_lock``, which keeps the store from being replaced.
        """
        with self._loading_lock, nullcontext() if self.is_loading else self.lock:
            yield

    @property
    def key_access(self) -> KeyAccessTracker:
        """How recently or often each key was used (LRU or LFU), by the clients of all nodes."""
        return self.local.key_access

    @property
    def last_stamp_ms(self) -> int:
        return self.store.last_stamp_ms

    def stamp(self, now_ms: int) -> bytes:
        return encode_payload(now_ms, purge_request(()))

    def stamped(self, command: bytes, now_ms: int) -> bytes:
        return with_timestamp(command, now_ms)

    def may_refuse_others(self, command: bytes) -> bool:
        # _REFUSING_COMMAND can also match by chance, inside a value. That costs only latency. Until
        # this entry is applied, Raft does not acknowledge later writes early, but waits until they
        # are applied too.
        return _REFUSING_COMMAND.search(command) is not None

    def may_refuse(self, command: bytes) -> bool:
        return self.store.migration is not None or self.store.is_admission_stale(command)

    @property
    def clock_offset_ms(self) -> int:
        return self.store.cluster_level.clock_offset_ms

    @property
    def level(self) -> int:
        return self.store.cluster_level.level

    @property
    def protocol(self) -> int:
        # Writes wait until the level has reached that of OLDEST_PEER, which includes chunks.
        return CHUNKS_PROTOCOL

    @property
    def parts(self) -> ChunkAssembler:
        return self.store.parts

    def is_busy(self, wait_s: float) -> bool:
        if self.saves.is_behind or self.saves.is_overdue:
            return True
        is_free = self.try_lock(wait_s)
        if is_free:
            self.lock.release()
        return not is_free

    @property
    def wants_save(self) -> bool:
        return self.saves.is_due

    @property
    def wants_save_retry(self) -> bool:
        return self.saves.is_retry_due

    def hash_at(self, index: int) -> int | None:
        with self.metadata_lock():
            return self.store.hash_at(index)

    def add_observer(self, observer: ApplyObserver) -> None:
        """Register an observer of the changes that log entries make.

        Observers are notified in the order of registration, but those with ``answers_writes`` set
        come last. See also ``LocalState.set_subscribed``.
        """
        with self.metadata_lock():
            observers = *self.local.observers, observer
            self.local.observers = sorted(observers, key=attrgetter("answers_writes"))
            self.store.update_observers()

    def remove_observer(self, observer: ApplyObserver) -> None:
        with self.metadata_lock():
            self.local.observers = [each for each in self.local.observers if each is not observer]
            self.store.update_observers()

    def watch_locked(self, watched: WatchedKeys, database: int, key: bytes, version: int) -> None:
        """Add a key to a client's WATCH.

        The caller must have held the store lock ever since it read the key's ``version``. Otherwise
        a write in between would go unnoticed.
        """
        watched.read_ms = self.store.context.now_ms
        if (database, key) not in watched.versions:
            watched.versions[database, key] = version
            watched.size_bytes += watched_key_size_bound(key)
        self.local.watches[database].setdefault(key, set()).add(watched)

    def touch_if_changed_locked(self, local: WatchedKeys, watched: Watched) -> None:
        """Set ``local.is_touched`` if the applied entries have changed a key of ``watched``."""
        with self.store.viewed_at(local.read_ms):
            local.is_touched |= self.store.has_watched_key_changed(watched)

    def unwatch(self, watched: WatchedKeys) -> None:
        """Unregister a client's WATCH, now or once the lock is free. Never blocks."""
        self._unwatched.append(watched)
        self.drop_unwatched()

    def drop_unwatched(self) -> None:
        """Unregister the WATCHes that ``unwatch`` has queued for removal.

        Does nothing if the store lock is busy. A periodic call then removes them later.
        """
        if not (self._unwatched and self.lock.acquire(blocking=False)):
            return
        try:
            while self._unwatched:
                watched = self._unwatched.popleft()
                for number, key in watched.versions:
                    watches = self.local.watches[number]
                    watches.get(key, set()).discard(watched)
                    if not watches.get(key):
                        watches.pop(key, None)
        finally:
            self.lock.release()

    def set_access_tracking(self, *, is_lfu: bool) -> None:
        """Track key access frequency (LFU) if ``is_lfu``, otherwise recency (LRU)."""
        with self.metadata_lock():
            if is_lfu != self.key_access.is_lfu:
                self.local.key_access = KeyAccessTracker(
                    is_lfu=is_lfu, revision_times=self.key_access.revision_times
                )

    def try_lock(self, timeout_s: float) -> bool:
        """Acquire ``lock``. False if another thread holds it for longer than ``timeout_s``."""
        if self.lock.acquire(False):
            return True
        return not self.is_loading and self.clock.wait_until(
            self.clock.now_s() + timeout_s, lambda left_s: self.lock.acquire(timeout=left_s)
        )

    def require_program(self) -> None:
        self.store.check_version_supported()

    @property
    def refused_when_short(self) -> str:
        return "all but deletions"

    def is_urgent(self, command: bytes) -> bool:
        """Whether ``command`` is a CLIENT UNPAUSE, which Raft must log even on an almost full disk.

        If it were refused like other writes, a pause that also blocks reads could not be ended.
        """
        return PAUSE_KEY in command and any(
            argv[0] == b"SYSTEM" and argv[1] == PAUSE_KEY and not argv[3]
            for _, argv in decode_payload(command)[1]
        )

    def bytes_free(self) -> int:
        """Return the free disk space, minus the space that the next save will need.

        If the disk is almost full, first delete archived log segments. That delays writes briefly,
        but otherwise Raft would refuse them for lack of space.
        """
        disk = self.disk.measure()
        if disk.is_almost_full:
            self.disk.reclaim()
            disk = self.disk.measure()
        return max(0, disk.free_bytes - SAVE_COPIES * disk.unsaved_bytes)

    def forbid_installs(self) -> bool:
        """Refuse all later snapshots, because the node stops. False if one is being installed."""
        return self.install_lock.acquire(blocking=False)

    def set_cache_bytes(self, cache_bytes: int) -> None:
        """Limit sqlite's page cache for the state file. This takes effect at the next save."""
        self._file.cache_bytes = cache_bytes

    def file_bytes(self) -> int:
        """The size of the saved state on disk."""
        return self._file.used_bytes

    def open_snapshot(self) -> SnapshotReader:
        return self._file.open_snapshot(self.saves.pace_copy())

    def open_backup(self) -> SnapshotReader:
        """Open a snapshot that has no trace of deleted values. Raises OSError or StateDbError."""
        return self._file.open_snapshot(self.saves.pace_copy(), Erase.ROWS_AND_BACKLOG)

    def pause_saves(self) -> AbstractContextManager[StateCopy]:
        """Return a context manager that keeps the state file unchanged while a child copies it."""
        return self._file.pause_saves()

    def receive_snapshot(self) -> _IncomingSnapshot:
        return _IncomingSnapshot(self, self._file)


class _IncomingSnapshot:
    """A snapshot being received from another node. Its rows are checked by loading them."""

    def __init__(self, machine: StoreMachine, saved: StateDb) -> None:
        self._machine = machine
        self._saved = saved
        self._file = saved.receive_snapshot()
        self._damage = ""  # This says why the snapshot could not be loaded.

    @property
    def received_bytes(self) -> int:
        return self._file.received_bytes

    def write(self, data: bytes) -> None:
        self._file.write(data)

    def finish(self) -> Snapshot:
        self._begin_step(Step.CHECKING)
        return snapshot_position(self._file.finish())

    def install(self) -> None:
        """Replace the node's state by the snapshot, in memory and on disk.

        Raises SnapshotRefusedError if the snapshot can't be loaded, or if the node is stopping. The
        node then has its old state.
        """
        if not self._machine.install_lock.acquire(blocking=False):
            raise SnapshotRefusedError("this node is stopping")
        try:
            self._replace_state()
        finally:
            self._machine.install_lock.release()

    def _replace_state(self) -> None:
        machine = self._machine
        # The snapshot may be damaged. If the old state is fully saved, just try to load the
        # snapshot, and reload the old state if that fails. Otherwise verify the snapshot first,
        # which is slower.
        #
        # Also verify first if the last snapshot was damaged. This one probably comes from the same
        # file, and a failed load plus a reload would block clients twice as long.
        with ExitStack() as stack:
            reload = None if machine.has_refused_snapshot else self._prepare_reload(stack)
            if reload is not None:
                machine.replace_store(partial(self._load_or_go_back, reload))
            elif self._verify():
                machine.replace_store(lambda: self._file.load(self._begin_step(Step.LOADING)))
        machine.has_refused_snapshot = bool(self._damage)
        if self._damage:
            raise SnapshotRefusedError(self._damage)
        # Replace the state file last, after the store lock is released: taking the file's lock
        # under the store lock could deadlock. Until the file is replaced, the node applies no
        # entries and saves nothing. So a crash before this line leaves the old state and log
        # unchanged on disk.
        self._file.install()

    def _prepare_reload(self, stack: ExitStack) -> Reload | None:
        """Return a function that reloads the node's current state from its state file.

        Returns None if the file lacks the latest changes, or can't be opened.
        """
        try:
            saved_index, reload = stack.enter_context(self._saved.open_for_reload())
        except OSError, StateError:
            return None
        return reload if saved_index == self._machine.store.applied_index else None

    def _verify(self) -> bool:
        """Return whether the snapshot is intact. The data in memory is not touched."""
        try:
            self._file.verify(self._begin_step(Step.CHECKING))
        except (OSError, StateError) as error:
            self._damage = str(error)
        return not self._damage

    def _load_or_go_back(self, reload: Reload) -> KeyValueStore:
        """Load the snapshot. If that fails, note why, and call ``reload`` to get the old state."""
        try:
            return self._file.load(self._begin_step(Step.LOADING))
        except (OSError, StateError) as error:
            self._damage = str(error)
        gc.collect()  # free the keys of the partly loaded snapshot
        return reload(self._begin_step(Step.LOADING))

    def _begin_step(self, step: Step) -> LoadProgress:
        """Report that a task such as loading is 0 % done. Return a callback to report progress."""

        def publish(done: int, total: int) -> None:
            self._machine.snapshot_progress = StepProgress(step, share_done(done, total))

        publish(0, 1)
        return publish

    def abort(self) -> None:
        self._machine.snapshot_progress = None
        self._file.abort()


def write_results(pending: PendingRequest, count: int) -> Sequence[Result]:
    """The results of ``count`` writes that were proposed together."""
    if pending.error is not None:
        return [(from_raft(pending.error), 0)] * count
    # There are no results yet if the writes were acknowledged before being applied. Only writes
    # that always reply OK are acknowledged so early.
    if not pending.results:
        return [(OK, 0)] * count
    # ``pending.results`` has one list for each log entry. The node may have appended its own
    # eviction commands to the writes, so keep only the first ``count`` results.
    return list(itertools.chain.from_iterable(pending.results))[:count]


def needs_new_admission(results: Sequence[Result]) -> bool:
    """Whether all these writes were refused as stale.

    A write is stale if ACL users changed, or CLIENT PAUSE began, between its permission check and
    its execution. None of the writes was executed, so they can be checked again and retried.
    """
    first, last = results[0][0], results[-1][0]
    return isinstance(first, StaleAdmissionError) and isinstance(last, StaleAdmissionError)


def snapshot_position(header: StateHeader) -> Snapshot:
    """The log position and membership of a saved state."""
    membership = Membership.decode(header.membership) if header.membership else Membership()
    return Snapshot(header.applied_index, header.applied_term, membership, header.membership_index)


def restore_backup(path: Path, file: StateDb, progress: LoadProgress | None = None) -> StateHeader:
    """Install the backup at ``path`` as the saved state of a node that is in no cluster yet.

    Raises StateDbError or OSError.
    """
    header, store = file.install_backup(path, progress)
    # Drop the backup's membership, or a follower that gets this state would connect to the members
    # of the old cluster. Drop the replication stream for Redis replicas too: they have followed the
    # old cluster, which may have written more since the backup.
    header = header._replace(membership=b"", membership_index=0, stream=None)
    file.save(header, ())
    # Make the store match the file that was just saved. The file has no replication stream, and no
    # pieces of unfinished long commands.
    store.stream, store.parts = None, ChunkAssembler()
    file.restored_store = store
    return header
