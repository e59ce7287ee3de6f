"""``Saves``: decides when a node saves its state early, and when log entries wait for a save.

Raft asks for a save when the log has grown large. This module asks earlier if memory or disk space
runs short: the list of changed rows takes memory, and writing those rows will take disk space. It
also slows down the applying of entries when a running save falls behind, because the store keeps
the old value of each row that changes before the save has written it.

Only one thread saves at a time. Any thread may read the properties.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from kvstore.data.engine.dirty_rows import RowSlice
from kvstore.persistence.background_work import BackgroundWork, DutyCycle
from kvstore.persistence.data_disk import DataDisk
from kvstore.state.store import Flush, KeyValueStore
from raft.core.entries import Entry

# The estimated memory for tracking one changed row until it is saved: its entry in the set of
# changed rows and, if the row was deleted, its key.
DIRTY_ROW_BYTES: Final = 100
# While a running save keeps too many overwritten values in memory, log entries are applied at only
# this rate. Applying never stops altogether for this reason, because writes would time out.
THROTTLED_BYTES_PER_S: Final = 2 << 20
THROTTLE_S_MAX: Final = 0.5  # the longest that ``throttle`` waits for each of its two conditions
# A save pauses in favor of clients only while it is well ahead of them: it must have written this
# many rows for each row that clients have changed since it began.
LEAD_FACTOR: Final = 2
# A failed save is retried as soon as deletions have shrunk the data to this share of its size at
# the failure. Log entries wait for that retry. Only a save frees the disk space of deleted keys,
# and if new writes were applied first, the save might never fit.
RETRY_SHARE: Final = 7 / 8


class Saves:
    """Tracks the running save of the state, and decides whether the next one must begin early."""

    def __init__(
        self, store: Callable[[], KeyValueStore], disk: DataDisk, background: BackgroundWork
    ) -> None:
        """``store`` is a function, because installing a snapshot replaces the node's store."""
        self._store, self._disk, self._background = store, disk, background
        # The memory limit for the list of changed rows, and separately for the old values that a
        # running save keeps. See ``memory_budget.save_bytes_max``.
        self.memory_bytes_max = sys.maxsize
        self._flush: Flush | None = None  # the rows that the running save writes; None if none runs
        # The size of the data in memory when the last save began, if that save failed; otherwise
        # None.
        self._bytes_at_failure: int | None = None
        # Notified when the running save has written more rows, and so freed their old values, or
        # ends.
        self._progress = threading.Condition()

    # ---- The thread that saves ----

    def on_begun(self, flush: Flush) -> None:
        self._flush = flush

    def pace(self, slices: Iterable[RowSlice]) -> Iterator[RowSlice]:
        """Yield a save's ``slices`` of rows, and sleep between them to leave time for clients.

        The save sleeps only while it writes rows much faster than clients change them.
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
        """Return a function that slows down a copy of the state file, to leave time for clients.

        The copying thread calls it often. No save can run during the copy, so the function does not
        sleep while a save is urgent.
        """
        return DutyCycle(self._background, self._can_wait).pause_if_due

    def on_ended(self, bytes_at_failure: int | None = None) -> None:
        """Record that the save has ended, or that a snapshot has replaced the store.

        If the save has failed, ``bytes_at_failure`` is the size of the data in memory when it
        began.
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
        """Whether the running save keeps too many old values in memory.

        The store keeps the old value of each row that changes before the save has written it.
        """
        flush = self._flush
        return flush is not None and sum(t.copied_bytes for t in flush.keys) > self.memory_bytes_max

    @property
    def is_due(self) -> bool:
        """Whether the unsaved rows need so much memory or disk that a save should begin now."""
        names_bytes = self._store().dirty_count * DIRTY_ROW_BYTES
        return names_bytes > self.memory_bytes_max or (
            self._disk.is_tight and self._outgrows_disk(1)
        )

    @property
    def is_retry_due(self) -> bool:
        """Whether the last save failed, and enough data was deleted since to try again."""
        size_bytes = self._bytes_at_failure
        return size_bytes is not None and self._store().memory_bytes < RETRY_SHARE * size_bytes

    @property
    def is_overdue(self) -> bool:
        """Whether log entries must wait, or else the next save might not fit on the disk."""
        if self._bytes_at_failure is not None:
            return self.is_retry_due
        return self._disk.is_tight and self._outgrows_disk(2)

    def _outgrows_disk(self, factor: int) -> bool:
        return self._store().unsaved_bytes > factor * self._disk.last.unsaved_bytes_max

    def until_overdue(self, entries: Sequence[Entry]) -> Iterator[Entry]:
        """Yield ``entries`` to be applied, but stop as soon as the rest must wait for a save.

        At least one entry is yielded.
        """
        for entry in entries:
            yield entry
            if self.is_overdue:
                return

    def throttle(self, entries: Sequence[Entry]) -> None:
        """Wait briefly before these entries are applied, if a save has to catch up."""
        if self.is_overdue:
            with self._progress:
                self._progress.wait_for(lambda: not self.is_overdue, THROTTLE_S_MAX)
        if self.is_behind:
            wait_s = sum(len(entry.data) for entry in entries) / THROTTLED_BYTES_PER_S
            with self._progress:
                self._progress.wait_for(lambda: not self.is_behind, min(wait_s, THROTTLE_S_MAX))
