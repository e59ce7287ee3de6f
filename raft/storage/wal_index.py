"""The in-memory index of the write-ahead log: maps entries to file positions.

Each append writes consecutive entries as one *record*. If a new leader overwrites the end of the
log, a new record is appended that begins at the first overwritten index. The old bytes stay in
their file, so the index tells which entries of each record are still valid.

No I/O. The thread that writes to the log changes the index; any thread may query it.
"""

import threading
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from raft.core.entries import Entry, HardState


class ContiguousRecords(NamedTuple):
    """The positions of consecutive records (appends) in one segment file, to be read at once."""

    sequence: int  # the segment's sequence number
    offsets: array[int]
    # For each record: read only its entries whose index is below this bound. The others were
    # overwritten later, or were not requested.
    bounds: array[int]
    end: int  # offset at which the last record ends


class WalIndex:
    """Maps log indexes to the file positions of their records, and to their terms.

    Four parallel arrays hold one row of 24 bytes for each record. Invariant: the rows are sorted
    both by first index and by file position.

    A later record overrides an earlier one. If one record holds entries 5 to 9 and the next begins
    at 8, only 5 to 7 of the first are valid.
    """

    def __init__(self) -> None:
        self.hard_state = HardState(0, None)
        self.base_term = 0  # the term of the entry before the first; 0 if there never was one
        # The terms of all entries, run-length encoded: (first index, term) for each term in the
        # log.
        self.term_runs: list[tuple[int, int]] = []
        # Guards the following fields. For memory work only: never held during disk I/O.
        self._lock = threading.Lock()
        self.first = 1
        self.last = 0  # first - 1 if the log is empty
        self._firsts = array("Q")
        self._sequences = array("I")
        self._offsets = array("Q")
        self._sizes = array("I")

    def validate_record(self, hard_state: HardState, entries: Sequence[Entry]) -> str | None:
        """Return why this hard state and these entries can't be appended next, or None."""
        if hard_state is not self.hard_state:
            term, voted_for = self.hard_state
            if hard_state.term < term:
                return f"the hard state's term falls from {term} to {hard_state.term}"
            if hard_state.term == term and voted_for not in (None, hard_state.voted_for):
                return f"a second vote in term {term}"
        if not entries:
            return None
        index = entries[0].index
        if not self.first <= index <= self.last + 1:
            return f"entry {index} cannot follow a log that ends at {self.last}"
        term = self.term_at(index - 1)
        for expected, entry in enumerate(entries, index):
            if entry.index != expected:
                return f"entry {entry.index} stands where {expected} belongs"
            if entry.term < term:
                return f"entry {entry.index} of term {entry.term} follows one of term {term}"
            term = entry.term
        if term > hard_state.term:
            return f"an entry of term {term} under a hard state of term {hard_state.term}"
        return None

    def add(
        self,
        hard_state: HardState,
        entries: Sequence[Entry],
        sequence: int,
        offset: int,
        size_bytes: int,
    ) -> None:
        """Add a newly written record to the index.

        The record lies at ``offset`` in the segment file numbered ``sequence``. Its entries replace
        any indexed entries from ``entries[0].index`` on.
        """
        self.hard_state = hard_state
        if not entries:
            return
        first, runs = entries[0].index, self.term_runs
        while runs and runs[-1][0] >= first:
            runs.pop()
        for entry in entries:
            if not runs or entry.term != runs[-1][1]:
                runs.append((entry.index, entry.term))
        with self._lock:
            if first <= self.last:
                keep = bisect_left(self._firsts, first)
                for column in (self._firsts, self._sequences, self._offsets, self._sizes):
                    del column[keep:]
            self._firsts.append(first)
            self._sequences.append(sequence)
            self._offsets.append(offset)
            self._sizes.append(size_bytes)
            self.last = entries[-1].index

    def reset(self, first: int, base_term: int) -> None:
        """Empty the index. The log continues at ``first``, after an entry of term ``base_term``."""
        self.base_term = base_term
        self.term_runs.clear()
        with self._lock:
            for column in (self._firsts, self._sequences, self._offsets, self._sizes):
                del column[:]
            self.first, self.last = first, first - 1

    def drop_before(self, index: int, last_sequence: int) -> int:
        """Forget the segments that hold only entries before ``index``, but never the last segment.

        Return the sequence number of the first segment that is left.
        """
        with self._lock:
            if index > self.last or not self._firsts:
                sequence = last_sequence
            else:
                sequence = self._sequences[max(0, bisect_right(self._firsts, index) - 1)]
            keep = bisect_left(self._sequences, sequence)
            for column in (self._firsts, self._sequences, self._offsets, self._sizes):
                del column[:keep]
            self.first = first = self._firsts[0] if self._firsts else self.last + 1
        self.base_term = self.term_at(first - 1)
        ends = [start for start, _term in self.term_runs[1:]] + [self.last + 1]
        self.term_runs = [
            (max(start, first), term)
            for (start, term), end in zip(self.term_runs, ends, strict=False)
            if end > first
        ]
        return sequence

    def segment_span(self, sequence: int) -> tuple[int, int]:
        """Return the first valid index in a segment, and the index after its last valid entry."""
        with self._lock:
            begin = bisect_left(self._sequences, sequence)
            end = bisect_right(self._sequences, sequence)
            firsts = (*self._firsts[begin : end + 1], self.last + 1)
            return firsts[0], firsts[end - begin]

    def term_at(self, index: int) -> int:
        """The term of an entry in the log, or of the one before the first."""
        for first, term in reversed(self.term_runs):
            if first <= index:
                return term
        return self.base_term

    # ---- Any thread ----

    def locate(self, first: int, last: int, bytes_max: int) -> list[ContiguousRecords]:
        """Return the file positions of the records that hold the entries ``first`` to ``last``.

        The result covers the first record and about ``bytes_max`` further bytes, so it may end
        before ``last``. Raises IndexError if the log does not hold the whole range.
        """
        runs = []
        # Hold the lock for the whole lookup. Otherwise a concurrent append could overwrite entries
        # halfway through, and the result would mix old and new ones.
        with self._lock:
            if not self.first <= first <= last <= self.last:
                held = f"{self.first} to {self.last}"
                raise IndexError(f"entries {first} to {last} are not in the log, which has {held}")
            row = bisect_right(self._firsts, first) - 1
            stop = bisect_right(self._firsts, last)
            budget_bytes = self._sizes[row] + bytes_max
            while row < stop and budget_bytes > 0:
                offset, sequence = self._offsets[row], self._sequences[row]
                end = bisect_right(self._sequences, sequence, row, stop)
                end = bisect_left(self._offsets, offset + budget_bytes, row + 1, end)
                bounds = self._firsts[row + 1 : end + 1]
                if end == stop:
                    bounds = self._firsts[row + 1 : end]
                    bounds.append(last + 1)
                size_bytes = self._offsets[end - 1] + self._sizes[end - 1] - offset
                runs.append(
                    ContiguousRecords(sequence, self._offsets[row:end], bounds, offset + size_bytes)
                )
                budget_bytes -= size_bytes
                row = end
        return runs

    def tail_start(self, bytes_max: int) -> int:
        """Return roughly the log index at which the log's last ``bytes_max`` bytes begin.

        Sizes are known only for whole records (batches written together), so the result is the
        first index of a record.
        """
        with self._lock:
            row = len(self._sizes)
            while row > 0 and bytes_max > 0:
                row -= 1
                bytes_max -= self._sizes[row]
            return self._firsts[row] if self._firsts else self.last + 1
