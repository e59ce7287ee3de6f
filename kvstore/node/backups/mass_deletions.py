"""Finds the large deletions in a replayed log, so that a restore can suggest a time before each.

A FLUSHDB or FLUSHALL is a deletion by itself. Any other deletion may consist of many writes, among
the application's ordinary ones. It is found in three steps:

1. Deleted keys are counted for each database and prefix. Expiry, eviction and renames don't count.
2. A *run* is a period in which the keys of one prefix are deleted faster than usual. This is the
   CUSUM method of change detection.
3. Runs that begin together are joined, because a pattern may match several prefixes.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Final

from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.state.local.apply_observers import ApplyObserver
from kvstore.store.state.store import KeyValueStore

PAUSE_MS_MAX: Final = 60_000  # a longer pause ends a run
# A run must delete this many keys per second, plus _USUAL_FACTOR times the usual rate.
_RATE_MIN: Final = 0.2
_USUAL_FACTOR: Final = 2
_PERIODS: Final = 20  # the usual rate is the median of this many periods, of a second or more
_PERIODS_MIN: Final = 5  # a shorter log is padded, because one busy second shows nothing usual
_REPLACED_SHARE: Final = 0.9  # a run is ordinary if keys are created at this share of its rate
_JOIN_MS: Final = 1000  # runs that begin within this time of each other are one deletion
# A deletion is large if it has _LARGE_KEYS keys. In a small database, _LARGE_SHARE of the keys is
# enough, if that is at least _LARGE_KEYS_MIN.
_LARGE_KEYS: Final = 100
_LARGE_SHARE: Final = 0.1
_LARGE_KEYS_MIN: Final = 10
# These two limit the memory. Further prefixes are counted together with the keys that have none.
_PREFIXES_MAX: Final = 1000
_TICK_MS: Final = 100
_NOT_DELETIONS: Final = frozenset((b"PURGE", b"EVICT", b"RENAME", b"RENAMENX", b"MOVE", b"SWAPDB"))


@dataclass(slots=True)
class Deletion:
    """One or more writes that deleted keys. Times are Unix time."""

    first_ms: int
    last_ms: int
    command: str  # the command of the first write
    keys: int
    keys_before: int  # how many keys the database had before the first write
    database: int | None  # None means all databases.
    prefix: bytes = b""  # the start of all deleted names, up to the first colon; empty if unknown

    @property
    def is_flush(self) -> bool:
        return self.command in ("FLUSHDB", "FLUSHALL")

    @property
    def is_large(self) -> bool:
        return self.keys >= min(_LARGE_KEYS, max(_LARGE_KEYS_MIN, _LARGE_SHARE * self.keys_before))

    def absorb(self, later: Deletion) -> None:
        self.last_ms = max(self.last_ms, later.last_ms)
        self.keys += later.keys
        if later.prefix != self.prefix:
            self.prefix = b""


class _PrefixHistory:
    """When the keys with one prefix were created and deleted, in one database."""

    def __init__(self) -> None:
        self.created: Counter[int] = Counter()  # by the second of Unix time
        self.ticks: list[Deletion] = []  # Each has the deletions of up to _TICK_MS.

    def add_deletion(self, write: Deletion) -> None:
        if self.ticks and write.first_ms < self.ticks[-1].first_ms + _TICK_MS:
            self.ticks[-1].absorb(write)
        else:
            self.ticks.append(write)

    def estimate_usual_rate(self, first_s: int, last_s: int) -> float:
        """Return how many keys the application deletes per second in normal operation.

        An application also creates the keys that it deletes, so a period counts with the lower of
        the two numbers. Otherwise a slow mistake would pass for normal operation.
        """
        period_s = (last_s - first_s) // _PERIODS + 1
        created: Counter[int] = Counter()
        deleted: Counter[int] = Counter()
        for second, count in self.created.items():
            created[(second - first_s) // period_s] += count
        for tick in self.ticks:
            deleted[(tick.first_ms // 1000 - first_s) // period_s] += tick.keys
        periods = range(max(_PERIODS_MIN, (last_s - first_s) // period_s + 1))
        return median(min(created[each], deleted[each]) for each in periods) / period_s

    def is_replaced(self, run: Deletion) -> bool:
        """Return whether keys were created as fast as ``run`` deleted them, as in a busy queue."""
        # The first second is left out, because keys may have been loaded just before the run.
        seconds = range(run.first_ms // 1000 + 1, run.last_ms // 1000 + 1)
        if len(seconds) < 2:
            return False
        created_rate = sum(self.created[second] for second in seconds) / len(seconds)
        return created_rate >= _REPLACED_SHARE * run.keys / (len(seconds) + 1)

    def find_runs(self, rate: float) -> Iterator[Deletion]:
        """Yield the periods in which more than ``rate`` keys were deleted per second."""
        ticks, first = self.ticks, 0
        while first < len(ticks):
            # The excess is the number of deleted keys beyond ``rate``. A run ends at its peak.
            last, excess = first, float(ticks[first].keys)
            peak = excess
            for at in range(first + 1, len(ticks)):
                excess -= rate * (ticks[at].first_ms - ticks[at - 1].first_ms) / 1000
                if excess <= 0 or ticks[at].first_ms - ticks[last].last_ms > PAUSE_MS_MAX:
                    break
                excess += ticks[at].keys
                if excess > peak or ticks[at].is_large:
                    last, peak = at, excess
            run = replace(ticks[first])
            for tick in ticks[first + 1 : last + 1]:
                run.absorb(tick)
            yield run
            first = last + 1


class DeletionFinder(ApplyObserver):
    """Observes the writes that are applied to a store from now on."""

    def __init__(self, store: KeyValueStore) -> None:
        self._store = store
        self._sizes = Counter({keys.number: len(keys) for keys in store.databases})
        self._histories: dict[tuple[int, bytes], _PrefixHistory] = {}  # by database and prefix
        self._flushes: list[Deletion] = []
        self._first_ms = self._last_ms = 0  # the times of the first and the latest write
        store.local.observers = [*store.local.observers, self]
        store.update_observers()

    def close(self) -> None:
        """Stop observing, so that the store can be freed without the garbage collector."""
        local = self._store.local
        local.observers = [each for each in local.observers if each is not self]
        self._store.update_observers()

    def observes_writes(self) -> bool:
        return True

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        self._advance_time()
        self._record_writes(0, sets.keys, b"SET")

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        self._advance_time()
        command = argv[0].upper()
        if touched.emptied:
            self._record_flush(list(touched.emptied), command)
            return
        expired = set(touched.expired)
        for number in {number for number, _ in touched.keys}:
            names = [key for its, key in touched.keys if its == number]
            self._record_writes(number, names, command, expired)

    def list_large_deletions(self) -> list[Deletion]:
        """Return the large deletions, the latest first."""
        runs: list[Deletion] = []
        for history in self._histories.values():
            usual = history.estimate_usual_rate(self._first_ms // 1000, self._last_ms // 1000)
            for run in history.find_runs(_RATE_MIN + _USUAL_FACTOR * usual):
                # Where deletions are usual, a run must stand out from a second of them.
                stands_out = not usual or (run.is_large and run.keys > _USUAL_FACTOR * usual)
                if stands_out and not history.is_replaced(run):
                    runs.append(run)
        large = [each for each in _join_runs(runs) if each.is_large]
        return sorted([*large, *self._flushes], key=lambda each: -each.first_ms)

    def _advance_time(self) -> None:
        self._last_ms = self._store.last_stamp_ms + self._store.cluster_level.clock_offset_ms
        self._first_ms = self._first_ms or self._last_ms

    def _record_flush(self, numbers: Sequence[int], command: bytes) -> None:
        count = sum(self._sizes[number] for number in numbers)
        for number in numbers:
            self._sizes[number] = len(self._store.databases[number])
        if count and command not in _NOT_DELETIONS:
            database = numbers[0] if command == b"FLUSHDB" else None
            now_ms = self._last_ms
            self._flushes.append(Deletion(now_ms, now_ms, command.decode(), count, count, database))

    def _record_writes(
        self,
        database: int,
        names: Sequence[bytes],
        command: bytes,
        expired: Container[tuple[int, bytes]] = (),
    ) -> None:
        keys, now_ms = self._store.databases[database], self._last_ms
        before, self._sizes[database] = self._sizes[database], len(keys)
        if command in _NOT_DELETIONS:
            return
        if len(keys) >= before:
            # The store does not say which of the keys are new. Their number is enough for a rate.
            for prefix, count in _count_prefixes(names[: len(keys) - before]):
                self._find_history(database, prefix)[1].created[now_ms // 1000] += count
            return
        gone = (key for key in names if key not in keys and (database, key) not in expired)
        for its_prefix, count in _count_prefixes(gone):
            prefix, history = self._find_history(database, its_prefix)
            history.add_deletion(
                Deletion(now_ms, now_ms, command.decode(), count, before, database, prefix)
            )

    def _find_history(self, database: int, prefix: bytes) -> tuple[bytes, _PrefixHistory]:
        """Return the prefix under which ``prefix`` is counted, and its history."""
        if (database, prefix) not in self._histories:
            if len(self._histories) >= _PREFIXES_MAX:
                prefix = b""
            if (database, prefix) not in self._histories:
                self._histories[database, prefix] = _PrefixHistory()
        return prefix, self._histories[database, prefix]


def _count_prefixes(names: Iterable[bytes]) -> Iterable[tuple[bytes, int]]:
    counts: dict[bytes, int] = {}
    for name in names:
        prefix = name[: name.find(b":") + 1]
        counts[prefix] = counts.get(prefix, 0) + 1
    return counts.items()


def _join_runs(runs: Iterable[Deletion]) -> list[Deletion]:
    """Join the runs of one database and command that begin together.

    A small run also joins a deletion that is under way. A large one does not, because a slow
    cleanup would then hide a mistake that was made meanwhile.
    """
    joined: list[Deletion] = []
    # For each database and command: the latest deletion, and when its latest run began.
    latest: dict[tuple[int | None, str], tuple[Deletion, int]] = {}
    for run in sorted(runs, key=lambda each: each.first_ms):
        deletion, began_ms = latest.get((run.database, run.command), (None, 0))
        if deletion and run.first_ms <= (began_ms if run.is_large else deletion.last_ms) + _JOIN_MS:
            deletion.absorb(run)
        else:
            joined.append(deletion := run)
        latest[run.database, run.command] = deletion, run.first_ms
    return joined
