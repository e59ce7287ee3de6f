"""The change feed behind FOLLOW: streams key changes to watchers.

Rule 1: a watcher starts at a *revision*, the store's counter of writes. It gets each later change
exactly once, in log order. Revisions are the same on all nodes, so it can resume on another node.
Rule 2: each node notifies its own watchers of what it has applied. The primary does no work for
other nodes' watchers.
Rule 3: nothing waits for a watcher. A watcher that does not accept a message immediately is
*behind*. As its output buffer drains, it is fed from the history of recent changes, so slow watchers
need no memory of their own. If the history has dropped a change that it needs, it is disconnected.
Rule 4: watchers get progress notifications even if their keys do not change, so that they can
resume from a recent revision.

The apply thread only records the changes, and checks whether any watcher may match. Everything else
runs on the thread ``change-feed``, which starts with the first watcher.
"""

import logging
import math
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from typing import Final

from kvstore.errors import ChangesGoneError, KVError
from kvstore.node.feeds.output_buffers import OutputBuffer
from kvstore.node.feeds.recent_changes import Item, RecentChanges, iter_changes_by_revision
from kvstore.node.feeds.watcher_index import WatchIndex, literal_prefix
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.glob_patterns import compile_glob, measure_pattern_bytes
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.commands.follow_messages import (
    DELETED_TYPE,
    Change,
    MessageFormat,
    encode_changes,
    encode_error,
)
from kvstore.store.data.engine.blocks import string_length
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import LONG_STRING, Value, type_of, unpack
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver

log = logging.getLogger(__name__)

CHANGE_OVERHEAD_BYTES: Final = 200
# A longer value is left out of a change message. The watcher can fetch it with GET.
WATCHED_VALUE_BYTES_MAX: Final = 1024 * 1024
# A flush or swap of a database is reported key by key, up to this many keys. If there are more, all
# recorded changes are discarded, and watchers must read all their keys again.
EMPTIED_MAX: Final = 10_000
PROGRESS_INTERVAL_S: Final = 5.0  # the time between progress notifications
# A stopping node sends each watcher its latest revision, from which the watcher can resume at
# another node. The node waits at most this long for that.
FINAL_PROGRESS_WAIT_S: Final = 1.0
LAG_CHECK_S: Final = 1.0  # how often to check whether a lagging watcher has missed changes
# The limits for one page of changes, which a lagging watcher gets at a time.
PAGE_ITEMS: Final = 500
PAGE_BYTES: Final = 64 * 1024
_INDEX_BYTES: Final = 550  # the memory of a watcher's pattern in ``WatchIndex``


class Watcher:
    """One client's subscription to key patterns in a database."""

    def __init__(
        self,
        output_buffer: OutputBuffer,
        form: MessageFormat,
        database: int,
        patterns: Sequence[bytes],
        *,
        may_read: Callable[[bytes], bool],
        disconnect: Callable[[], None],
    ) -> None:
        """Raises TooLargeError for a pattern that is too long."""
        self.output_buffer = output_buffer
        self.form = form
        self.database = database
        self.patterns = {pattern: compile_glob(pattern) for pattern in patterns}
        self._prefixes = [*map(literal_prefix, patterns)]
        self.held_bytes = sum(_INDEX_BYTES + len(p) + measure_pattern_bytes(p) for p in patterns)
        self.has_only_exact_keys = self._prefixes == [*patterns]  # no pattern has a wildcard
        self.may_read = may_read
        self.disconnect = disconnect
        # Held for each message, so that none is sent after ``close``.
        self._lock = threading.Lock()
        self.is_closed = False
        # After ``ChangeFeed.add_watcher``, only the thread named "change-feed" uses the next two
        # fields.
        self.is_behind = True
        # The watcher has been sent all changes up to this revision (the store's write counter).
        # Valid only while ``is_behind`` is true.
        self.revision = 0

    def wants_change(self, change: Change) -> bool:
        return change[0] == self.database and self.watches(change[1])

    def watches(self, key: bytes) -> bool:
        """Whether ``key`` matches one of this client's FOLLOW patterns, and its ACL allows it."""
        return any(matches(key) for matches in self.patterns.values()) and self.may_read(key)

    def may_match(self, item: Item) -> bool:
        """A quick filter: False means that ``item`` changes none of the watched keys.

        An ``item`` of type ``bytes`` holds raw SET commands. To avoid parsing them, this only
        searches the bytes for the literal prefix of each pattern.
        """
        return isinstance(item, tuple) or any(start in item for start in self._prefixes)

    def push(self, message: bytes) -> None:
        """Queue a message without blocking."""
        with self._lock:
            if not self.is_closed:
                self.output_buffer.push(message)

    def close(self) -> None:
        """Stop sending to the watcher."""
        with self._lock:
            self.is_closed = True


class ChangeFeed(ApplyObserver):
    """This node's watchers and recent changes."""

    def __init__(self, machine: StoreMachine, recent_bytes_max: int) -> None:
        self._machine = machine
        # Guards the next fields. It is taken under the store lock, so hold it only for in-memory
        # work.
        self._lock = threading.Lock()
        self._recent = RecentChanges(machine.store.revision, recent_bytes_max)
        # Only the thread named "change-feed" modifies this index, so that thread may read it
        # without the lock.
        self._index: defaultdict[int, WatchIndex[Watcher]] = defaultdict(WatchIndex)
        # The changes that are waiting to be sent to watchers. None means that this queue was
        # discarded, because it grew too long or ``_recent`` was cleared. All watchers must then
        # catch up from ``_recent``, the history of changes.
        self._pending: list[tuple[int, Item]] | None = []
        self._is_running = False
        # Watchers that have just been added or closed. Any thread may append, and the thread
        # ``change-feed`` then adds them to ``_index`` or removes them from it.
        self._index_updates: deque[Watcher] = deque()
        # The event on which ``send_final_progress`` waits, or None if no such call is waiting.
        # Guarded by the lock.
        self._final_progress: threading.Event | None = None
        self._wake = threading.Event()
        # ---- Thread that applies entries ----
        self._keeps_changes = machine.store.keeps_changes
        # the keys that the current write has changed
        self._touched: dict[tuple[int, bytes], None] = {}
        self._emptied: set[int] = set()
        # True if the current FLUSHDB, FLUSHALL or SWAPDB affects too many keys to report each one.
        self._has_overflowed = False
        # ---- Thread change-feed ----
        self._watchers: dict[Watcher, None] = {}
        self._behind: dict[Watcher, None] = {}
        # Changes up to this revision have been sent to all watchers, except those in ``_behind``.
        self._end = 0
        # When each watcher's next progress notification is due.
        self._progress_due: deque[tuple[float, Watcher]] = deque()
        machine.add_observer(self)

    # ---- Any thread ----

    def set_history_limit(self, recent_bytes_max: int) -> None:
        """Limit the size of the recent changes, starting with the next change."""
        self._recent.bytes_max = recent_bytes_max

    def start_revision(self, since: int | None) -> int:
        """Return the revision (value of the write counter) after which a FOLLOW starts.

        ``since`` is the client's SINCE argument, and is returned if given. The default is the
        current revision. 0 is special: the client first gets the current value of each key.

        Raises ChangesGoneError if this node lacks the changes after ``since``. The caller must
        first wait for a read barrier, so that this node is up to date.
        """
        with self._lock:
            if since is None:
                return self._recent.end
            if since and not self._recent.begin <= since <= self._recent.end:
                raise ChangesGoneError
            return since

    def initial_snapshot(self, watcher: Watcher, revision: int) -> Iterator[bytes]:
        """Yield messages with the current values of the watched keys.

        ``revision`` is the point in the store's history from which the watcher will get changes. A
        key that was written after that point is left out here, because the watcher gets it as a
        change. Expiry is judged by the log's time, so a key that is left out can't come back.
        """
        machine, number = self._machine, watcher.database
        names = [*watcher.patterns]
        if not watcher.has_only_exact_keys:
            with machine.lock:
                names = [*machine.store.databases[number]]
        names = [*filter(watcher.watches, names)]
        for at in range(0, len(names), PAGE_ITEMS):
            with machine.lock, machine.store.viewed_at(machine.store.last_stamp_ms):
                keys = machine.store.databases[number]
                found: list[Change] = [
                    (number, name, keys.version(name), *_type_and_value(keys, keys.peek(name)))
                    for name in names[at : at + PAGE_ITEMS]
                    if keys.is_alive(name) and keys.version(name) <= revision
                ]
            if found:
                yield b"".join(encode_changes(watcher.form, 0, [change]) for change in found)

    def add_watcher(self, watcher: Watcher, revision: int) -> None:
        """Start sending the watcher the changes after ``revision``. Raises ChangesGoneError."""
        self.start_revision(revision)
        with self._lock:
            if not self._is_running:
                threading.Thread(target=self._run, name="change-feed", daemon=True).start()
                self._is_running = True  # set last, because starting the thread may fail
        watcher.revision = revision
        watcher.output_buffer.on_empty = self._wake.set
        watcher.push(encode_changes(watcher.form, revision, ()))
        self._queue_index_update(watcher)

    @property
    def has_watchers(self) -> bool:
        """Whether this node has any watcher. A watcher that has just left may still be counted."""
        with self._lock:
            return bool(self._index_updates or self._watchers)

    def remove_watcher(self, watcher: Watcher) -> None:
        watcher.close()
        self._queue_index_update(watcher)

    def send_final_progress(self) -> None:
        """Tell all FOLLOW clients the latest revision, before this node stops.

        A client resumes at another node from the last revision that it was told. That revision must
        be recent: during a rolling restart, the other node may have only a few seconds of history.
        """
        done = threading.Event()
        with self._lock:
            if not self._is_running:
                return
            self._final_progress = done
        self._wake.set()
        done.wait(FINAL_PROGRESS_WAIT_S)

    def _queue_index_update(self, watcher: Watcher) -> None:
        self._index_updates.append(watcher)
        self._wake.set()

    # ---- The apply thread: see ``ApplyObserver`` ----

    def observes_writes(self) -> bool:
        """Whether this node must record key changes for the FOLLOW command.

        The first FOLLOW in the cluster turns recording on. It does so through the log, so all nodes
        start recording at the same entry.
        """
        if self._machine.store.keeps_changes and not self._keeps_changes:
            self._keeps_changes = True
            self.on_state_replaced()
        return self._keeps_changes

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        with self._lock:
            self._recent.add(revision, sets.data, len(sets.data) + CHANGE_OVERHEAD_BYTES // 2)
            if self._watchers and self._index[0].may_match(sets.keys):
                self._enqueue_change_locked(revision, sets.data)

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        self._touched.update(touched.keys)
        for number, names in touched.emptied.items():
            self._record_database_flush(number, names)

    def on_write_end(self) -> None:
        if not (self._touched or self._emptied):
            return
        # ``_emptied`` lists the databases that this write has flushed or swapped. Watchers must
        # hear of every key in them. ``on_command`` has already added the old keys to ``_touched``.
        # Add the new keys too, which come from SWAPDB or from a later command of the same
        # transaction.
        for number in [*self._emptied]:
            self._record_database_flush(number, self._machine.store.databases[number])
        touched, emptied, has_overflowed = self._touched, self._emptied, self._has_overflowed
        self._touched, self._emptied, self._has_overflowed = {}, set(), False
        if has_overflowed:
            self.on_state_replaced()
        else:
            self._record_changes(touched, emptied)

    def on_state_replaced(self) -> None:
        with self._lock:
            self._recent.restart(self._machine.store.revision)
            self._pending = None
        self._wake.set()

    def on_applied(self, changes: AppliedChanges) -> None:
        if not self._keeps_changes:
            return
        revision = self._machine.store.revision
        # Some writes increment the store's revision, but record no key change. Advance the end of
        # the history anyway, or a client could not start a FOLLOW from the current revision.
        if revision > self._recent.end:
            with self._lock:
                self._recent.end = revision
        if self._pending != []:
            self._wake.set()

    def _record_database_flush(self, number: int, names: Collection[bytes] | Keyspace) -> None:
        """Record that all keys of a database were removed or replaced."""
        self._emptied.add(number)
        if len(names) > EMPTIED_MAX:
            self._has_overflowed = True
        else:
            self._touched.update(((number, name), None) for name in names)

    def _record_changes(
        self, touched: Iterable[tuple[int, bytes]], emptied: Container[int]
    ) -> None:
        """Add the new values of these keys to the recent changes."""
        store, before, size_bytes = self._machine.store, self._recent.end, 0
        revision = store.revision
        changes: list[Change] = []
        for number, key in touched:
            keys = store.databases[number]
            row = keys.row(key)
            if row is None:
                changes.append((number, key, revision, DELETED_TYPE, None))
            # Report the key if this write has raised its version, ``row[1]``. XREADGROUP, for
            # example, does not raise it. Also report every key of a swapped database, because
            # SWAPDB replaces the values without raising their versions.
            elif row[1] > before or number in emptied:
                kind, value = _type_and_value(keys, row[3])
                changes.append((number, key, row[1], kind, value))
                size_bytes += len(value or b"")
            size_bytes += len(key) + CHANGE_OVERHEAD_BYTES
        if not changes:
            return
        # Each command of a transaction has its own revision. The last line must have the highest,
        # because a reader of lines may continue from that line's version. A swapped key keeps an
        # older version, and counts as changed at the end.
        changes.sort(key=lambda change: change[2] if change[2] > before else revision)
        with self._lock:
            item = tuple(changes)
            self._recent.add(revision, item, size_bytes)
            if self._watchers and any(
                self._index[number].may_match((key,)) for number, key, *_ in item
            ):
                self._enqueue_change_locked(revision, item)

    def _enqueue_change_locked(self, revision: int, item: Item) -> None:
        if self._pending is not None:
            self._pending.append((revision, item))
            # The send queue ``_pending`` must not grow without limit. Discard it once its oldest
            # change has dropped out of the bounded history, ``_recent``. Each watcher then catches
            # up from the history, or is disconnected if it needs older changes.
            if self._pending[0][0] <= self._recent.begin:
                self._pending = None

    # ---- Thread change-feed ----

    def _run(self) -> None:
        try:
            while True:
                self._wake.wait(self._dispatch())
                self._wake.clear()
        # Only a bug ends the loop. Disconnect the watchers, so that they don't wait forever.
        finally:
            with self._lock:
                self._is_running = False
            for watcher in self._watchers:
                watcher.disconnect()

    def _dispatch(self) -> float | None:
        """Send the pending changes and notifications. Returns the seconds until the next timer."""
        with self._lock:
            while self._index_updates:
                self._update_index_locked(self._index_updates.popleft())
            pending, self._pending = self._pending, []
            end = self._recent.end
            final_progress, self._final_progress = self._final_progress, None
        if pending is None:
            for watcher in self._watchers:
                self._mark_watcher_lagging(watcher, self._end)
        else:
            for revision, item in pending:
                for number, changes in iter_changes_by_revision(revision, item):
                    self._notify_watchers(number, changes)
        self._end = end
        has_more = [self._catch_up(watcher) for watcher in [*self._behind]]
        self._send_progress(math.inf if final_progress else self._machine.clock.now_s())
        if final_progress:
            final_progress.set()
        if any(has_more):
            return 0.0
        if self._behind:
            return LAG_CHECK_S
        return (
            max(0.0, self._progress_due[0][0] - self._machine.clock.now_s())
            if self._progress_due
            else None
        )

    def _update_index_locked(self, watcher: Watcher) -> None:
        index = self._index[watcher.database]
        if not watcher.is_closed:
            index.add(watcher, watcher.patterns)
            self._watchers[watcher] = self._behind[watcher] = None
            self._progress_due.append((self._machine.clock.now_s() + PROGRESS_INTERVAL_S, watcher))
        elif watcher in self._watchers:
            index.discard(watcher, watcher.patterns)
            del self._watchers[watcher]
            self._behind.pop(watcher, None)

    def _mark_watcher_lagging(self, watcher: Watcher, revision: int) -> None:
        """Mark a watcher as lagging. It gets the changes after ``revision`` from the history."""
        if not watcher.is_behind:
            watcher.is_behind, watcher.revision = True, revision
            self._behind[watcher] = None

    def _notify_watchers(self, revision: int, changes: Sequence[Change]) -> None:
        """Send one write's changes to the watchers of those keys.

        Watchers that are still catching up on older changes are skipped. They get these changes
        later.
        """
        matches: dict[Watcher, list[Change]] = {}
        for change in changes:
            for watcher in dict.fromkeys(self._index[change[0]].watchers(change[1])):
                if not watcher.is_behind:
                    matches.setdefault(watcher, []).append(change)
        messages: dict[tuple[object, ...], bytes] = {}  # most watchers get the same message
        for watcher, visible in matches.items():
            if not watcher.output_buffer.is_empty:
                self._mark_watcher_lagging(watcher, revision - 1)
                continue
            visible = [change for change in visible if watcher.may_read(change[1])]
            which = watcher.form, watcher.database, *(change[1] for change in visible)
            if visible and which not in messages:
                messages[which] = encode_changes(watcher.form, revision, visible)
            if visible:
                watcher.push(messages[which])

    def _catch_up(self, watcher: Watcher) -> bool:
        """Send a watcher the next batch of the changes that it has missed.

        Returns whether more can be sent immediately.
        """
        if not watcher.output_buffer.is_empty and watcher.revision >= self._recent.begin:
            return False
        with self._lock:
            is_gone = watcher.revision < self._recent.begin
            items = [] if is_gone else self._recent.after(watcher.revision, PAGE_ITEMS)
        if is_gone:
            self._disconnect_watcher(watcher, ChangesGoneError())
            return False
        messages: list[bytes] = []
        size_bytes = 0
        has_all = len(items) < PAGE_ITEMS
        for last, item in items:
            # The watcher has caught up with the other watchers, which are at ``_end``. Newer
            # changes go to all of them through the normal send queue, ``_pending``.
            if last > self._end:
                has_all = True
                break
            if size_bytes > PAGE_BYTES:
                has_all = False
                break
            for revision, changes in (
                iter_changes_by_revision(last, item) if watcher.may_match(item) else ()
            ):
                visible = [*filter(watcher.wants_change, changes)]
                if visible and revision > watcher.revision:
                    messages.append(encode_changes(watcher.form, revision, visible))
                    size_bytes += len(messages[-1])
            watcher.revision = last
        if messages:
            watcher.push(b"".join(messages))
        if has_all:
            watcher.is_behind = False
            del self._behind[watcher]
        return not has_all

    def _disconnect_watcher(self, watcher: Watcher, error: KVError) -> None:
        if watcher.output_buffer.is_empty:
            watcher.push(encode_error(watcher.form, error))
        else:
            log.warning("a watcher that does not read is cut off: it has missed changes")
        self.remove_watcher(watcher)
        watcher.disconnect()

    def _send_progress(self, due_s: float) -> None:
        """Tell each watcher the current revision, if its periodic update is due by ``due_s``."""
        next_s = self._machine.clock.now_s() + PROGRESS_INTERVAL_S
        messages: dict[MessageFormat, bytes] = {}
        for _ in range(len(self._progress_due)):
            if self._progress_due[0][0] > due_s:
                break
            _, watcher = self._progress_due.popleft()
            if watcher.is_closed:
                continue
            self._progress_due.append((next_s, watcher))
            if not watcher.is_behind and watcher.output_buffer.is_empty:
                progress = messages.get(watcher.form) or encode_changes(watcher.form, self._end, ())
                messages[watcher.form] = progress
                watcher.push(progress)


def _type_and_value(keys: Keyspace, value: Value) -> tuple[bytes, bytes | None]:
    """Return a value's TYPE name, and the value itself if it is a short enough string."""
    if isinstance(value, bytes):
        return b"string", value if len(value) <= WATCHED_VALUE_BYTES_MAX else None
    kind = type_of(value)
    if kind is LONG_STRING and string_length(*unpack(value)) <= WATCHED_VALUE_BYTES_MAX:
        return b"string", keys.string_bytes(value)
    return kind.name.encode(), None
