"""``Saves``: decides when a node saves its state early, and when log entries wait for a save.

A save writes the *rows* that have changed. A row is a key, or a part of a large value. Raft asks
for a save when the log has grown large. This module asks earlier if memory or disk space runs
short: the list of changed rows takes memory, and writing those rows will take disk space.

A save writes the state as it was when the save began. If a client changes a row that is not written
yet, the store must keep the old value in memory. When too many old values pile up, this module
slows down the applying of log entries.

Only one thread saves at a time. Any thread may read the properties.
"""

import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from kvstore.node.persistence.background_work import BackgroundWork, DutyCycle
from kvstore.node.persistence.data_disk import DataDisk
from kvstore.store.data.engine.dirty_rows import RowSlice
from kvstore.store.state.store import Flush, KeyValueStore
from raft.core.entries import Entry

# The estimated memory for tracking one changed row until it is saved: its entry in the set of
# changed rows and, if the row was deleted, its key.
DIRTY_ROW_BYTES: Final = 100
# If a key changes before the running save has written it, the store keeps its old value in memory.
# When those old values take too much memory, the node slows down writes to this rate, so that the
# save can catch up. The rate is not 0, because writes would time out.
THROTTLED_BYTES_PER_S: Final = 2 << 20
# The longest that ``throttle`` pauses for a running save. It can pause twice: once if disk space is
# short, and once if memory is short.
THROTTLE_S_MAX: Final = 0.5
# A save may sleep to leave time for clients, but only while it writes keys much faster than clients
# change them. For each key that clients have changed since the save began, the save must have
# written this many. Each block of a large value counts as a key.
LEAD_FACTOR: Final = 2
# A failed save is retried as soon as deletions have shrunk the data to this fraction of its former
# size. Log entries wait for that retry. Only a save frees the disk space of deleted keys, and new
# writes could make the save too large again.
RETRY_SHARE: Final = 7 / 8


class Saves:
    """Tracks the running save of the state, and decides whether the next one must begin early."""

    def __init__(
        self, store: Callable[[], KeyValueStore], disk: DataDisk, background: BackgroundWork
    ) -> None:
        """``store`` is a function, because installing a snapshot replaces the node's store."""
        self._store, self._disk, self._background = store, disk, background
        # A memory limit that applies separately to two things: the list of keys changed since the
        # last save, and the old values that are kept for a running save. See
        # ``memory_budget.save_bytes_max``.
        self.memory_bytes_max = sys.maxsize
        # The data that the running save writes, or None if no save is running.
        self._flush: Flush | None = None
        # The size of the data in memory when the last save began, if that save failed; otherwise
        # None.
        self._bytes_at_failure: int | None = None
        # Notified whenever the running save makes progress, and when it ends.
        self._progress = threading.Condition()

    # ---- The thread that saves ----

    def on_begun(self, flush: Flush) -> None:
        self._flush = flush

    def pace(self, slices: Iterable[RowSlice]) -> Iterator[RowSlice]:
        """Yield the pieces of data that a save writes, and sleep in between to favor clients.

        The save sleeps only while it writes keys much faster than clients change them (see
        LEAD_FACTOR).
        """
        saved_count = 0

        def can_wait() -> bool:
            return LEAD_FACTOR * self._store().dirty_count <= saved_count and self._can_wait()

        cycle = DutyCycle(self._background, can_wait)
        for row_slice in slices:
            yield row_slice
            self._notify()
            saved_count += len(row_slice.rows) + len(row_slice.deleted)
            cycle.pause_if_due()

    def pace_copy(self) -> Callable[[], None]:
        """Return a function that sleeps briefly, for a thread that copies the state file.

        The thread should call the function often, to leave time for clients. The function does not
        sleep while a save is urgent, because no save can run until the copy is done.
        """
        return DutyCycle(self._background, self._can_wait).pause_if_due

    def on_ended(self, bytes_at_failure: int | None = None) -> None:
        """Record that the save has ended, or that a snapshot has replaced the store.

        If the save has failed, ``bytes_at_failure`` is the store's memory use when the save began.
        A smaller save may fit on a full disk, so the save is retried early once the data has shrunk
        well below that size.
        """
        self._flush, self._bytes_at_failure = None, bytes_at_failure
        self._notify()

    def _notify(self) -> None:
        with self._progress:
            self._progress.notify()

    def _can_wait(self) -> bool:
        return self._disk.last.can_wait and not (self.is_behind or self.is_due)

    # ---- Any thread ----

    @property
    def is_behind(self) -> bool:
        """Whether the running save is so slow that old values take too much memory.

        A save writes the state as of its start. So if a key changes before it is saved, the store
        must keep its old value.
        """
        flush = self._flush
        return flush is not None and sum(t.copied_bytes for t in flush.keys) > self.memory_bytes_max

    @property
    def is_due(self) -> bool:
        """Whether so much data has changed that a save should begin now, for memory or disk."""
        names_bytes = self._store().dirty_count * DIRTY_ROW_BYTES
        return names_bytes > self.memory_bytes_max or (
            self._disk.is_tight and self._outgrows_disk(1)
        )

    @property
    def is_retry_due(self) -> bool:
        """Whether the last save failed, and the data has since shrunk so that a retry may fit."""
        size_bytes = self._bytes_at_failure
        return size_bytes is not None and self._store().memory_bytes < RETRY_SHARE * size_bytes

    @property
    def is_overdue(self) -> bool:
        """Whether the node must finish a save before it applies more log entries.

        More entries would add unsaved changes, until the save might not fit on the disk.
        """
        if self._bytes_at_failure is not None:
            return self.is_retry_due
        return self._disk.is_tight and self._outgrows_disk(2)

    def _outgrows_disk(self, factor: int) -> bool:
        return self._store().unsaved_bytes > factor * self._disk.last.unsaved_bytes_max

    def until_overdue(self, entries: Sequence[Entry]) -> Iterator[Entry]:
        """Yield ``entries`` one by one, and stop early if the node must save before going on.

        At least one entry is yielded.
        """
        for entry in entries:
            yield entry
            if self.is_overdue:
                return

    def throttle(self, entries: Sequence[Entry]) -> None:
        """Wait briefly before applying these entries, if saving has fallen behind the writes."""
        if self.is_overdue:
            with self._progress:
                self._progress.wait_for(lambda: not self.is_overdue, THROTTLE_S_MAX)
        if self.is_behind:
            wait_s = sum(len(entry.data) for entry in entries) / THROTTLED_BYTES_PER_S
            with self._progress:
                self._progress.wait_for(lambda: not self.is_behind, min(wait_s, THROTTLE_S_MAX))
