"""The change feed behind FOLLOW: streams key changes to watchers.

Rule 1: a watcher gets each change after its *revision* exactly once, in log order. Revisions are
the same on all nodes, so it can resume on another node.
Rule 2: each node notifies its own watchers of what it has applied. The primary does no work for
other nodes' watchers.
Rule 3: nothing waits for a watcher. One that does not accept a message immediately is *behind*, and
is fed from the recent changes as its buffer drains. So slow watchers need no memory. If a change
that it needs has been dropped, its connection is closed.
Rule 4: watchers get progress notifications even if their keys do not change, so that they can
resume from a recent revision.

The apply thread only checks whether any watcher may match. Everything else runs on the thread
``change-feed``, which starts with the first watcher.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from typing import Final

from kvstore.commands.change_messages import GONE, Change, Form, encode, encode_error
from kvstore.data.engine.blocks import length_of
from kvstore.data.engine.dirty_rows import Touched
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.value_types import LONG_STRING, Value, type_of, unpack
from kvstore.errors import ChangesGoneError, KVError
from kvstore.feeds.output_buffers import Outbox
from kvstore.feeds.recent_changes import Item, RecentChanges, writes_in
from kvstore.feeds.watcher_index import WatchIndex, literal_start
from kvstore.protocol.fast_path import PlainSets
from kvstore.protocol.glob_patterns import compile_glob
from kvstore.protocol.replies import Argv, Reply
from kvstore.state.state_machine import StoreMachine

log = logging.getLogger(__name__)

CHANGE_OVERHEAD_BYTES: Final = 200
# A longer value is omitted: the watcher can read it.
VALUE_BYTES_MAX: Final = 1024 * 1024
# If a database with more keys is flushed, watchers must reload everything.
EMPTIED_MAX: Final = 10_000
MARK_S: Final = 5.0  # between progress notifications
LAST_MARKS_S: Final = 1.0  # how long a stopping node waits for the last ones
LOOK_S: Final = 1.0  # how often to check whether a lagging watcher has missed changes
# The size of one catch-up batch.
ITEMS_TOGETHER: Final = 500
BYTES_TOGETHER: Final = 64 * 1024


class Watcher:
    """One client's subscription to key patterns in a database."""

    def __init__(
        self,
        outbox: Outbox,
        form: Form,
        database: int,
        patterns: Sequence[bytes],
        *,
        may_read: Callable[[bytes], bool],
        cut_off: Callable[[], None],
    ) -> None:
        """Raises TooLargeError for a pattern that is too long."""
        self.outbox = outbox
        self.form = form
        self.database = database
        self.patterns = {pattern: compile_glob(pattern) for pattern in patterns}
        self._starts = [*map(literal_start, patterns)]
        self.knows_names = self._starts == [*patterns]  # no pattern has a wildcard
        self.may_read = may_read
        self.cut_off = cut_off
        # Held for each message, so that none is sent after ``close``.
        self._lock = threading.Lock()
        self.has_left = False
        # These belong to ``change-feed``.
        self.is_behind = True
        self.revision = 0  # while behind: the last revision that it has received

    def wishes(self, change: Change) -> bool:
        return change[0] == self.database and self.watches(change[1])

    def watches(self, key: bytes) -> bool:
        """Whether a key in its database matches a pattern and is readable by its user."""
        return any(matches(key) for matches in self.patterns.values()) and self.may_read(key)

    def may_wish(self, item: Item) -> bool:
        """A quick filter for raw SETs. False means that the item has nothing for this watcher."""
        return isinstance(item, tuple) or any(start in item for start in self._starts)

    def push(self, message: bytes) -> None:
        """Queue a message without blocking."""
        with self._lock:
            if not self.has_left:
                self.outbox.push(message)

    def leave(self) -> None:
        """Stop sending to the watcher."""
        with self._lock:
            self.has_left = True


class ChangeFeed:
    """This node's watchers and recent changes. It is an ``ApplyObserver`` of the store."""

    def __init__(self, machine: StoreMachine, recent_bytes_max: int) -> None:
        self._machine = machine
        # Guards the next fields. Taken under the store lock, so it covers in-memory work only.
        self._lock = threading.Lock()
        self._recent = RecentChanges(machine.store.revision, recent_bytes_max)
        # Changed by ``change-feed`` alone, which may therefore read it without the lock.
        self._index: defaultdict[int, WatchIndex[Watcher]] = defaultdict(WatchIndex)
        # Watched changes since the last iteration. None: they overflowed, so use ``_recent``.
        self._news: list[tuple[int, Item]] | None = []
        self._is_running = False
        # Watchers to add to the index, or to remove if closed. Any thread may append.
        self._moves: deque[Watcher] = deque()
        self._last_marks: threading.Event | None = (
            None  # see ``send_final_progress``; guarded by the lock
        )
        self._wake = threading.Event()
        # ---- Thread that applies entries ----
        self._depth = 0  # of nested transactions
        self._touched: dict[tuple[int, bytes], None] = {}  # by the current write
        self._emptied: set[int] = set()
        self._is_too_much = False  # too many keys were flushed to report them
        # ---- Thread change-feed ----
        self._watchers: dict[Watcher, None] = {}
        self._behind: dict[Watcher, None] = {}
        self._end = 0  # the revision that all other watchers have reached
        self._marks: deque[tuple[float, Watcher]] = (
            deque()
        )  # when each watcher's next progress notification is due
        with machine.lock:
            machine.store.let_keep_changes(self)

    # ---- Any thread ----

    def keep_within(self, recent_bytes_max: int) -> None:
        """Limit the size of the recent changes, starting with the next change."""
        self._recent.bytes_max = recent_bytes_max

    def begin(self, since: int | None) -> int:
        """Validate and return the revision that a watcher starts after. None means now.

        This node must have caught up. Raises ChangesGoneError.
        """
        with self._lock:
            if since is None:
                return self._recent.end
            if since and not self._recent.begin <= since <= self._recent.end:
                raise ChangesGoneError
            return since

    def present(self, watcher: Watcher, revision: int, now_ms: int) -> Iterator[bytes]:
        """Yield messages with the current values of the watched keys, except those changed after
        ``revision``.
        """
        machine, number = self._machine, watcher.database
        names = [*watcher.patterns]
        if not watcher.knows_names:
            with machine.lock:
                names = [*machine.store.databases[number]]
        names = [*filter(watcher.watches, names)]
        for at in range(0, len(names), ITEMS_TOGETHER):
            with machine.lock, machine.store.looking(now_ms):
                keys = machine.store.databases[number]
                found: list[Change] = [
                    (number, name, keys.version(name), *_shown(keys, keys.held(name)))
                    for name in names[at : at + ITEMS_TOGETHER]
                    if keys.is_alive(name) and keys.version(name) <= revision
                ]
            if found:
                yield b"".join(encode(watcher.form, 0, [change]) for change in found)

    def join(self, watcher: Watcher, revision: int) -> None:
        """Start sending the watcher the changes after ``revision``. Raises ChangesGoneError."""
        self.begin(revision)
        with self._lock:
            if not self._is_running:
                threading.Thread(target=self._run, name="change-feed", daemon=True).start()
                self._is_running = True  # only if the thread could start
        watcher.revision = revision
        watcher.outbox.on_empty = self._wake.set
        watcher.push(encode(watcher.form, revision, ()))
        self._move(watcher)

    def leave(self, watcher: Watcher) -> None:
        watcher.leave()
        self._move(watcher)

    def mark_all(self) -> None:
        """Send all watchers a progress notification before this node stops.

        Other nodes may lack older changes: in a rolling restart, each has only seconds of history.
        """
        done = threading.Event()
        with self._lock:
            if not self._is_running:
                return
            self._last_marks = done
        self._wake.set()
        done.wait(LAST_MARKS_S)

    def _move(self, watcher: Watcher) -> None:
        self._moves.append(watcher)
        self._wake.set()

    # ---- The apply thread: see ``ApplyObserver`` ----

    def on_sets(self, index: int, sets: PlainSets, revision: int) -> None:
        with self._lock:
            self._recent.add(revision, sets.data, len(sets.data) + CHANGE_OVERHEAD_BYTES // 2)
            if self._watchers and self._index[0].may_concern(sets.keys):
                self._note_locked(revision, sets.data)

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: Touched
    ) -> None:
        if not (self._depth or touched.emptied):
            self._keep(touched.keys)
            return
        self._touched.update(touched.keys)
        for number, names in touched.emptied.items():
            self._note_emptied(number, names)
        if not self._depth:
            self._end_write()

    def on_transaction(self, *, begins: bool) -> None:
        self._depth += 1 if begins else -1
        if not self._depth:
            self._end_write()

    def on_other_state(self) -> None:
        with self._lock:
            self._recent.restart(self._machine.store.revision)
            self._news = None
        self._wake.set()

    def applied(self, index: int) -> None:
        revision = self._machine.store.revision
        if revision > self._recent.end:  # advanced by a write that no watcher can see
            with self._lock:
                self._recent.end = revision
        if self._news != []:
            self._wake.set()

    def _note_emptied(self, number: int, names: Collection[bytes] | Keyspace) -> None:
        """Record that all keys of a database were removed or replaced."""
        self._emptied.add(number)
        if len(names) > EMPTIED_MAX:
            self._is_too_much = True
        else:
            self._touched.update(((number, name), None) for name in names)

    def _end_write(self) -> None:
        """Record the changes of a finished transaction, or of a command that emptied databases."""
        for number in [*self._emptied]:  # they may have new keys by now
            self._note_emptied(number, self._machine.store.databases[number])
        if self._is_too_much:
            self.on_other_state()
        else:
            self._keep(self._touched, self._emptied)
        self._touched, self._emptied, self._is_too_much = {}, set(), False

    def _keep(
        self, touched: Iterable[tuple[int, bytes]], emptied: Container[int] = frozenset()
    ) -> None:
        """Add the new values of these keys to the recent changes."""
        store, before, size_bytes = self._machine.store, self._recent.end, 0
        revision = store.revision
        changes: list[Change] = []
        for number, key in touched:
            keys = store.databases[number]
            row = keys.row(key)
            if row is None:
                changes.append((number, key, revision, GONE, None))
            # Stream consumer activity changes no version. A swapped key keeps its version.
            elif row[1] > before or number in emptied:
                kind, value = _shown(keys, row[3])
                changes.append((number, key, row[1], kind, value))
                size_bytes += len(value or b"")
            size_bytes += len(key) + CHANGE_OVERHEAD_BYTES
        if not changes:
            return
        with self._lock:
            item = tuple(changes)
            self._recent.add(revision, item, size_bytes)
            if self._watchers and any(
                self._index[number].may_concern((key,)) for number, key, *_ in item
            ):
                self._note_locked(revision, item)

    def _note_locked(self, revision: int, item: Item) -> None:
        if self._news is not None:
            self._news.append((revision, item))
            if self._news[0][0] <= self._recent.begin:  # don't retain what the history has dropped
                self._news = None

    # ---- Thread change-feed ----

    def _run(self) -> None:
        try:
            while True:
                self._wake.wait(self._turn())
                self._wake.clear()
        finally:  # a bug: don't leave watchers waiting
            with self._lock:
                self._is_running = False
            for watcher in self._watchers:
                watcher.cut_off()

    def _turn(self) -> float | None:
        """Send the pending changes and notifications. Returns the seconds until the next timer."""
        with self._lock:
            while self._moves:
                self._move_locked(self._moves.popleft())
            news, self._news = self._news, []
            end = self._recent.end
            last_marks, self._last_marks = self._last_marks, None
        if news is None:
            for watcher in self._watchers:
                self._fall_behind(watcher, self._end)
        else:
            for revision, item in news:
                for number, changes in writes_in(revision, item):
                    self._tell(number, changes)
        self._end = end
        has_more = [self._catch_up(watcher) for watcher in [*self._behind]]
        self._mark(math.inf if last_marks else time.monotonic())
        if last_marks:
            last_marks.set()
        if any(has_more):
            return 0.0
        if self._behind:
            return LOOK_S
        return max(0.0, self._marks[0][0] - time.monotonic()) if self._marks else None

    def _move_locked(self, watcher: Watcher) -> None:
        index = self._index[watcher.database]
        if not watcher.has_left:
            index.add(watcher, watcher.patterns)
            self._watchers[watcher] = self._behind[watcher] = None
            self._marks.append((time.monotonic() + MARK_S, watcher))
        elif watcher in self._watchers:
            index.discard(watcher, watcher.patterns)
            del self._watchers[watcher]
            self._behind.pop(watcher, None)

    def _fall_behind(self, watcher: Watcher, revision: int) -> None:
        """Mark a watcher as behind, having received everything up to ``revision``."""
        if not watcher.is_behind:
            watcher.is_behind, watcher.revision = True, revision
            self._behind[watcher] = None

    def _tell(self, revision: int, changes: Sequence[Change]) -> None:
        """Send one write's changes to the matching watchers that are not behind."""
        hearers: dict[Watcher, list[Change]] = {}
        for change in changes:
            for watcher in dict.fromkeys(self._index[change[0]].watchers(change[1])):
                if not watcher.is_behind:
                    hearers.setdefault(watcher, []).append(change)
        messages: dict[tuple[object, ...], bytes] = {}  # most watchers get the same message
        for watcher, its in hearers.items():
            if not watcher.outbox.is_empty:
                self._fall_behind(watcher, revision - 1)
                continue
            its = [change for change in its if watcher.may_read(change[1])]
            which = watcher.form, watcher.database, *(change[1] for change in its)
            if its and which not in messages:
                messages[which] = encode(watcher.form, revision, its)
            if its:
                watcher.push(messages[which])

    def _catch_up(self, watcher: Watcher) -> bool:
        """Send a lagging watcher its next batch. Returns whether more can be sent immediately."""
        if not watcher.outbox.is_empty and watcher.revision >= self._recent.begin:
            return False
        with self._lock:
            is_gone = watcher.revision < self._recent.begin
            items = [] if is_gone else self._recent.after(watcher.revision, ITEMS_TOGETHER)
        if is_gone:
            self._end_watcher(watcher, ChangesGoneError())
            return False
        messages: list[bytes] = []
        size_bytes = 0
        has_all = len(items) < ITEMS_TOGETHER
        for last, item in items:
            if last > self._end:  # it will arrive through ``_pending``
                has_all = True
                break
            if size_bytes > BYTES_TOGETHER:
                has_all = False
                break
            for revision, changes in writes_in(last, item) if watcher.may_wish(item) else ():
                its = [*filter(watcher.wishes, changes)]
                if its and revision > watcher.revision:
                    messages.append(encode(watcher.form, revision, its))
                    size_bytes += len(messages[-1])
            watcher.revision = last
        if messages:
            watcher.push(b"".join(messages))
        if has_all:
            watcher.is_behind = False
            del self._behind[watcher]
        return not has_all

    def _end_watcher(self, watcher: Watcher, error: KVError) -> None:
        if watcher.outbox.is_empty:
            watcher.push(encode_error(watcher.form, error))
        else:
            log.warning("a watcher that does not read is cut off: it has missed changes")
        self.leave(watcher)
        watcher.cut_off()

    def _mark(self, due_s: float) -> None:
        """Send the progress notifications that are due by ``due_s``."""
        next_s = time.monotonic() + MARK_S
        messages: dict[Form, bytes] = {}
        for _ in range(len(self._marks)):
            if self._marks[0][0] > due_s:
                break
            _, watcher = self._marks.popleft()
            if watcher.has_left:
                continue
            self._marks.append((next_s, watcher))
            if not watcher.is_behind and watcher.outbox.is_empty:
                mark = messages.get(watcher.form) or encode(watcher.form, self._end, ())
                messages[watcher.form] = mark
                watcher.push(mark)


def _shown(keys: Keyspace, value: Value) -> tuple[bytes, bytes | None]:
    """Return a value's TYPE name, and the value itself if it is a short enough string."""
    if isinstance(value, bytes):
        return b"string", value if len(value) <= VALUE_BYTES_MAX else None
    kind = type_of(value)
    if kind is LONG_STRING and length_of(*unpack(value)) <= VALUE_BYTES_MAX:
        return b"string", keys.whole(value)
    return kind.name.encode(), None
