"""The in-memory Raft log: a cache of the newest entries, and the terms of all.

The log runs from ``first_index`` to ``last_index``. Entries up to ``commit_index`` are committed,
and entries up to ``stable_index`` are on this server's disk. Either of those two may be the higher
one, because a majority of the other servers can commit an entry without this server.

Rule 1: ``append`` only adds after the last entry. Only ``truncate_from`` removes entries, and never
a committed one.
Rule 2: an entry leaves memory only when it is durable, and usually only when it is also applied.
The entries in memory are called the *window*. ``entries`` returns None for older ones, and the
driver reads them from disk, so that the core never touches a file.
Rule 3: ``term_at`` knows the term of every entry in the log, in memory or not. Equal terms come in
runs, so even a year of elections is a short list.
Rule 4: entries that a durable state covers may be dropped at the front (``compact``). The index
before the first entry is called the *base*; its term stays known (paper section 7).

No I/O. On disk the same log is ``raft/storage/wal.py``.
"""

from bisect import bisect_right
from collections.abc import Sequence

from raft.core.entries import ENTRY_OVERHEAD_BYTES, Entry
from raft.core.limits import WINDOW_BYTES_MAX

# The entry cache may grow to this many times its normal size to keep unapplied entries in memory.
# Beyond that, they are evicted and later read from disk. By default the enlarged cache fits all
# uncommitted entries, so it overflows only if applying is very slow or has halted.
UNAPPLIED_FACTOR = 8


def entry_bytes(entry: Entry) -> int:
    """The size of ``entry`` on the wire and on disk."""
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


class RaftLog:
    """Entries ``first_index..last_index``, the newest of them in memory."""

    def __init__(
        self,
        last_index: int = 0,
        term_runs: Sequence[tuple[int, int]] = (),
        tail: Sequence[Entry] = (),
        *,
        first_index: int = 1,
        base_term: int = 0,
        window_bytes_max: int = WINDOW_BYTES_MAX,
    ) -> None:
        assert first_index <= last_index + 1
        assert not tail or tail[-1].index == last_index
        self.first_index = first_index  # last_index + 1 if the log is empty
        self.last_index = last_index
        # Known to be committed up to here (paper figure 2, commitIndex). It only grows.
        self.commit_index = first_index - 1
        # Durable on this server's disk up to here; never above last_index.
        self.stable_index = last_index
        # The last index that has been handed to the driver for writing to disk. It lies between
        # stable_index and last_index.
        self._submitted_index = last_index
        # The terms of all entries, run-length encoded: the entries from _run_starts[i] up to the
        # next start have the term _run_terms[i]. The first run begins at first_index - 1.
        self._run_starts = [first_index - 1, *(start for start, _ in term_runs)]
        self._run_terms = [base_term, *(term for _, term in term_runs)]
        # Entries _window_first..last_index.
        self._window = list(tail)
        self._window_first = last_index - len(tail) + 1
        self._window_bytes = sum(map(entry_bytes, tail))
        self._window_bytes_max = window_bytes_max
        self._applied_index = 0  # the last applied index that ``trim`` was given

    @property
    def last_term(self) -> int:
        """The term of the last entry. If the log is empty, the term of the last compacted entry."""
        return self._run_terms[-1]

    def term_at(self, index: int) -> int:
        """Return the term of the entry at ``index``, which may be as low as first_index - 1.

        Raises IndexError for an index outside that range.
        """
        if not self.first_index - 1 <= index <= self.last_index:
            held = f"{self.first_index} to {self.last_index}"
            raise IndexError(f"no entry {index}: the log holds {held}")
        if index >= self._run_starts[-1]:
            return self._run_terms[-1]
        return self._run_terms[bisect_right(self._run_starts, index) - 1]

    def matches(self, index: int, term: int) -> bool:
        """Whether this log agrees with one that has ``term`` at ``index``.

        An index in the compacted part always matches: those entries are committed, so every leader
        has the same ones.
        """
        if index > self.last_index:
            return False
        return index < self.first_index - 1 or self.term_at(index) == term

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log with this last index and term is at least as up to date as ours.

        Source: paper 5.4.1.
        """
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def last_index_up_to_term(self, index: int, term: int) -> int:
        """The highest index <= ``index`` whose entry's term is <= ``term``.

        Leader and follower use it to find where their logs agree. Each step skips a whole term
        instead of a single entry (paper 5.3). A result below first_index - 1 is a guess, because
        the terms of compacted entries are not known.
        """
        index = min(index, self.last_index)
        while index >= self.first_index - 1 and self.term_at(index) > term:
            run = bisect_right(self._run_starts, index) - 1
            index = self._run_starts[run] - 1
        return index

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries directly after the last one."""
        for entry in entries:
            assert entry.index == self.last_index + 1
            if entry.term != self.last_term:
                assert entry.term > self.last_term
                self._run_starts.append(entry.index)
                self._run_terms.append(entry.term)
            self.last_index = entry.index
            self._window_bytes += entry_bytes(entry)
        self._window.extend(entries)

    def commit_to(self, index: int) -> None:
        """Advance the commit index to ``index``."""
        assert self.commit_index <= index <= self.last_index
        self.commit_index = index

    def truncate_from(self, index: int) -> None:
        """Drop the entries from ``index`` on, because they conflict with the leader's."""
        assert index > self.commit_index, "a committed entry must never be replaced"
        assert index <= self.last_index
        self.last_index = index - 1
        self.stable_index = min(self.stable_index, self.last_index)
        self._submitted_index = min(self._submitted_index, self.last_index)
        while self._run_starts[-1] >= index:
            self._run_starts.pop()
            self._run_terms.pop()
        if index < self._window_first:
            self._window_first = index
        del self._window[index - self._window_first :]
        self._window_bytes = sum(map(entry_bytes, self._window))

    def compact(self, first_index: int) -> None:
        """Forget the entries before ``first_index``, which a durable state covers."""
        if first_index <= self.first_index:
            return
        base = first_index - 1
        assert base <= self.stable_index
        assert base <= self.commit_index
        run = bisect_right(self._run_starts, base) - 1
        del self._run_starts[:run], self._run_terms[:run]
        self._run_starts[0] = base
        self.first_index = first_index
        if first_index > self._window_first:
            self._evict_cached_entries(first_index - self._window_first)

    def reset(self, index: int, term: int) -> None:
        """Empty the log, and continue it after ``index``, which a saved state covers."""
        self.first_index = self._window_first = index + 1
        self.last_index = self.commit_index = self.stable_index = self._submitted_index = index
        self._run_starts, self._run_terms = [index], [term]
        self._window, self._window_bytes = [], 0

    def entries(self, first: int, bytes_max: int) -> tuple[Entry, ...] | None:
        """Return entries from ``first`` on, up to ``bytes_max`` bytes but at least one.

        Return None if the entry at ``first`` is no longer in memory.
        """
        if first < self._window_first:
            return None
        start = first - self._window_first
        if self._window_bytes <= bytes_max:  # the usual case: everything fits
            return tuple(self._window[start:])
        total = 0
        for position in range(start, len(self._window)):
            total += entry_bytes(self._window[position])
            if total > bytes_max and position > start:
                return tuple(self._window[start:position])
        return tuple(self._window[start:])

    # ---- To the disk ----

    @property
    def has_unwritten(self) -> bool:
        """Whether there are entries that have not been handed to the driver for writing yet."""
        return self._submitted_index < self.last_index

    def take_unwritten(self) -> tuple[Entry, ...]:
        """Return the entries to write to disk next. Each entry is returned only once."""
        entries = tuple(self._window[self._submitted_index + 1 - self._window_first :])
        self._submitted_index = self.last_index
        return entries

    def stable_to(self, last: Entry) -> None:
        """Record that the entries up to ``last`` are on disk.

        Do nothing if ``last`` was truncated from the log while it was being written.
        """
        if self.matches(last.index, last.term):
            self.stable_index = max(self.stable_index, last.index)
            if self._window_bytes > UNAPPLIED_FACTOR * self._window_bytes_max:
                self.trim(self._applied_index)

    def trim(self, applied_index: int) -> None:
        """Evict old entries from memory if the cached entries exceed their size limit.

        Only entries that are on disk are evicted, and normally only applied ones. Unapplied entries
        go too if the cache exceeds UNAPPLIED_FACTOR times its limit. Eviction goes down to half the
        limit, so that the list has to be shifted only rarely.
        """
        self._applied_index = applied_index
        if self._window_bytes <= self._window_bytes_max:
            return
        last = self.stable_index
        if self._window_bytes <= UNAPPLIED_FACTOR * self._window_bytes_max:
            last = min(applied_index, last)
        droppable = last - self._window_first + 1
        drop, left_bytes = 0, self._window_bytes
        while drop < droppable and left_bytes > self._window_bytes_max // 2:
            left_bytes -= entry_bytes(self._window[drop])
            drop += 1
        self._evict_cached_entries(drop)

    @property
    def is_applying_behind(self) -> bool:
        """Whether the entry cache is over its limit while committed entries wait to be applied."""
        is_over = self._window_bytes > self._window_bytes_max
        return is_over and self._applied_index < self.commit_index

    def resize_window(self, bytes_max: int) -> None:
        """Change the size limit for the entries that are cached in memory."""
        self._window_bytes_max = bytes_max
        self.trim(self._applied_index)

    def _evict_cached_entries(self, count: int) -> None:
        self._window_bytes -= sum(map(entry_bytes, self._window[:count]))
        del self._window[:count]
        self._window_first += count
