"""``Saves``: when a node saves its state early, and when entries wait for a save.

Raft saves by the size of the log. Memory and disk add their reasons here: the names of unsaved rows
and the old values that a save holds take memory, and the rows need room on the disk.

One thread at a time saves. Any thread may ask.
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

DIRTY_ROW_BYTES: Final = 100  # its place among the dirty rows, and its name if it was deleted
# Entries are applied at this rate while a save holds too many old values. They never stop: writes
# would time out.
THROTTLED_BYTES_PER_S: Final = 2 << 20
THROTTLE_S_MAX: Final = 0.5  # for one call of ``throttle``
# A save pauses for clients only while it has saved this many rows for each that has changed since
# it began.
LEAD_FACTOR: Final = 2
# A save that has failed is repeated once the data has shrunk to this share, and entries wait for it.
# Only a save frees the space of deleted keys, and with the writes that follow them it might never fit.
RETRY_SHARE: Final = 7 / 8


class Saves:
    """The save in progress, and the need for the next."""

    def __init__(
        self, store: Callable[[], KeyValueStore], disk: DataDisk, background: BackgroundWork
    ) -> None:
        """``store`` returns the current store."""
        self._store, self._disk, self._background = store, disk, background
        self.memory_bytes_max = sys.maxsize  # see ``memory_budget.save_bytes_max``
        self._flush: Flush | None = None  # of the save in progress
        self._bytes_at_failure: int | None = None  # of the data; None if the last save succeeded
        self._progress = threading.Condition()  # notified when that save has freed old values

    # ---- The thread that saves ----

    def on_begun(self, flush: Flush) -> None:
        self._flush = flush

    def pace(self, slices: Iterable[RowSlice]) -> Iterator[RowSlice]:
        """Yield the rows of the save, with pauses while it is well ahead of the writes."""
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
        """Return the function that pauses this thread's copy of the state file, which holds up saves."""
        return DutyCycle(self._background, self._can_wait).pause_if_due

    def on_ended(self, bytes_at_failure: int | None = None) -> None:
        """The save is over, or the store was replaced. A failure has the size of the data."""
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
        """Whether the save in progress holds too many values that were overwritten or deleted."""
        flush = self._flush
        return flush is not None and sum(t.copied_bytes for t in flush.keys) > self.memory_bytes_max

    @property
    def is_due(self) -> bool:
        """Whether memory or disk want a save, however short the log is."""
        names_bytes = self._store().dirty_count * DIRTY_ROW_BYTES
        return names_bytes > self.memory_bytes_max or (
            self._disk.is_tight and self._outgrows_disk(1)
        )

    @property
    def is_retry_due(self) -> bool:
        """Whether a save has failed, and enough was deleted since to try again."""
        size_bytes = self._bytes_at_failure
        return size_bytes is not None and self._store().memory_bytes < RETRY_SHARE * size_bytes

    @property
    def is_overdue(self) -> bool:
        """Whether the next save might not fit on the disk if more were applied first."""
        if self._bytes_at_failure is not None:
            return self.is_retry_due
        return self._disk.is_tight and self._outgrows_disk(2)

    def _outgrows_disk(self, factor: int) -> bool:
        return self._store().unsaved_bytes > factor * self._disk.last.unsaved_bytes_max

    def until_overdue(self, entries: Sequence[Entry]) -> Iterator[Entry]:
        """Yield entries to apply while the next save fits."""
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
