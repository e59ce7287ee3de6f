"""Key access tracking (LRU and LFU), for OBJECT and for eviction.

Each node records its own clients' accesses, and gossips them to the others
(``kvstore/memory/access_gossip.py``). So all nodes agree within a second, and no node has to ask
another.

Rule 1: a key never appears to have been idle for longer than it really was. If no access is on
record, IDLETIME counts from the time since which the records are complete
(``KeyAccessTracker.since_ms``), as Redis counts from its start. So an application that deletes idle
keys never deletes one that is in use.

Rule 2: a write is an access too. Its time follows from the key's version (``RevisionTimes``), so it
is known for as long as the key exists.

Rule 3: other accesses are stored by *fingerprint*, the CRC-32 of database and key, because reads
may name keys that are long or missing. Each fingerprint takes about 80 bytes. They are kept in two
*generations*. When the recent generation is full, the older one is dropped and a new one begins. A
generation is full at as many fingerprints as there are keys, but at least FINGERPRINTS_MIN; under
LFU, also after that many accesses. So all keys in use are known, unless many other keys come and
go.

Rule 4: under ``--max-memory`` a generation is also full when it reaches its share of ``bytes_max``.
If the policy evicts by access, the dropped generation goes into an archive, which only eviction
reads (``kvstore/data/engine/access_archive.py``).

Rule 5: a dropped generation is archived and freed in steps, over many calls of ``flush``. Eviction
does not see its entries until they are archived. If the next generation fills up before that, a
single call does all the remaining steps.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, pairwise, repeat
from math import isqrt
from threading import Lock
from typing import Final
from zlib import crc32

from kvstore.data.engine.access_archive import AccessArchive
from kvstore.data.engine.access_generation import AccessGeneration
from kvstore.data.table.moved_objects import Originals
from kvstore.errors import BadRequestError

FINGERPRINTS_MIN: Final = 100_000
# Recording a key and gossiping it costs a tenth of a pipelined GET, so the rate is limited.
FLUSHED_KEYS_PER_S: Final = 10_000
FLUSH_INTERVAL_MS: Final = 500  # the minimum interval, because each flush wakes all nodes
UNFLUSHED_BYTES_MAX: Final = 32 << 20
# How many entries of a dropped generation one flush archives. That takes about 25 ms, and keeps
# ahead of the rate at which new accesses are recorded.
RETIRED_PER_FLUSH_MAX: Final = 20_000
_OVERHEAD_BYTES: Final = 100  # the memory of a buffered key, apart from its name
_FINGERPRINT_BYTES: Final = 80
# Divisors of ``bytes_max``. Each of the two generations may take a quarter, each of the two buffers
# an eighth, and the archive a quarter.
_GENERATION_SHARE: Final = 4
_PENDING_SHARE: Final = 8
_ARCHIVE_SHARE: Final = 4
_SLOTS_PER_KEY: Final = 16  # slots in the archive for each key in the store
# Archived access counts are halved after this many accesses per key.
_AGING_ACCESSES_PER_KEY: Final = 32
_OTHER_POLICY: Final = (
    "Please note that when switching between policies at runtime LRU and LFU data will take some time to "
    "adjust."
)
# Redis' LFU counter: its initial value, its maximum, and lfu-log-factor.
_FREQUENCY_MIN: Final = 5
_FREQUENCY_MAX: Final = 255
_LFU_LOG_FACTOR: Final = 10

# The keys accessed in one database: a set under LRU, and a Counter under LFU.
_Keys = set[bytes] | Counter[bytes]
_KeysByDatabase = defaultdict[int, _Keys]

JUST_NOW: Final = 2**63  # later than any time
# The time of a write may be overestimated by 1/_ERROR_SHARE of its age.
_ERROR_SHARE: Final = 50
# At this many samples they are thinned out, which leaves about half of them.
_POINTS_MAX: Final = 2000


class RevisionTimes:
    """Maps revisions, and so key versions, to the approximate time of the write.

    The state does not store the time of each write. Instead each node samples its current revision
    periodically, and thins out older samples. A resulting time is never too early. It may be too
    late by a fiftieth of its age, plus the sampling interval.

    One thread calls ``record``, and another may call ``merge``.
    """

    def __init__(self) -> None:
        # The samples, as parallel arrays of revisions and times. Invariant: both are ascending.
        self._points: tuple[array[int], array[int]] = array("q"), array("q")

    def record(self, revision: int, now_ms: int) -> None:
        """Record that the store had reached ``revision`` at ``now_ms``."""
        if len(self._points[0]) >= _POINTS_MAX:
            self.merge(())
        revisions, times_ms = self._points
        if not revisions or revision > revisions[-1]:
            # Append the time first, so that another thread never finds a revision without a time.
            times_ms.append(now_ms)
            revisions.append(revision)

    def time_of(self, revision: int) -> int:
        """Return the time of the first sample at or after ``revision``; JUST_NOW if there is none."""
        revisions, times_ms = self._points
        index = bisect_left(revisions, revision)
        return times_ms[index] if index < len(revisions) else JUST_NOW

    def points(self) -> list[tuple[int, int]]:
        """All samples, as (revision, time)."""
        return [*zip(*self._points, strict=False)]

    def merge(self, points: Iterable[tuple[int, int]]) -> None:
        """Merge another node's samples, and drop those that the error bound does not need."""
        every = sorted({*self.points(), *points}, reverse=True)
        kept = every[:1]
        for (revision, time_ms), (_, before_ms) in pairwise([*every[1:], (0, 0)]):
            # Without this sample, a write just after the previous sample would get the time of the
            # next kept sample. Keep this one if that error is too large for the write's age.
            next_ms = kept[-1][1]
            error_ms, age_ms = next_ms - before_ms, every[0][1] - next_ms
            if time_ms < next_ms and error_ms * _ERROR_SHARE > age_ms:
                kept.append((revision, time_ms))
        kept.reverse()
        self._points = array("q", [at for at, _ in kept]), array("q", [ms for _, ms in kept])


class KeyAccessTracker:
    """One node's record of when (LRU) or how often (LFU) each key was accessed.

    Any thread may call ``record``. One thread calls ``flush``, and another ``merge_recent`` and
    ``merge_history``.
    """

    def __init__(
        self, *, is_lfu: bool = False, revision_times: RevisionTimes | None = None
    ) -> None:
        self.is_lfu = is_lfu  # track how often keys are accessed, rather than when
        # The memory limit for all records and buffers together. The default is no limit.
        self.bytes_max = 1 << 62
        self.has_archive = False  # set only if the eviction policy is LRU or LFU
        self._archive: AccessArchive | None = None
        self._unaged_count = 0  # under LFU, accesses archived since the counts were last halved
        self.revision_times = revision_times or RevisionTimes()
        # All accesses since this time are on record. JUST_NOW means that no period is covered yet.
        self.since_ms = JUST_NOW
        self._began_ms = JUST_NOW  # when the recent generation began
        self._left = FINGERPRINTS_MIN  # under LFU, accesses until the next generation
        self._recent, self._older = AccessGeneration(), AccessGeneration()
        # The entries of the dropped generation that are not yet archived or freed.
        self._dropped: AccessGeneration | None = None
        self._new_key_set: Callable[[], _Keys] = Counter if is_lfu else set
        # Local accesses that are not flushed yet. ``record`` adds to ``_pending``. A flush turns
        # that into ``_closed``, and only the next flush reads it, because another thread may still
        # be adding to it.
        self._pending: _KeysByDatabase = defaultdict(self._new_key_set)
        self._closed: _KeysByDatabase = defaultdict(self._new_key_set)
        self._closed_ms = 0
        # ``flush`` holds this lock while it moves accesses from a buffer into a generation. Only
        # ``frequency`` waits for it, so as not to count those accesses twice.
        self._moving = Lock()

    def invalidate(self) -> None:
        """Stop relying on the accesses that were recorded so far."""
        self.since_ms = self._began_ms = JUST_NOW

    def defragment(self) -> Iterator[Originals]:
        """Copy the records to new memory, in steps. Any thread may call this."""
        yield from self._older.defragment()
        yield from self._recent.defragment()

    # ---- Recording ----

    def record(self, database: int, keys: Iterable[bytes]) -> None:
        """Record that this node has just accessed ``keys``."""
        self._pending[database].update(keys)

    def forget_count(self, database: int, key: bytes) -> None:
        """Under LFU, reset the access count of a deleted key, as Redis does.

        Otherwise a key that is evicted and recreated in each round of a cyclic access pattern would
        rank as high as a key that stays cached.
        """
        fingerprint = crc32(key, database)
        self._recent.forget(fingerprint)
        self._older.forget(fingerprint)
        if (dropped := self._dropped) is not None:
            dropped.forget(fingerprint)
        if (archive := self._archive) is not None:
            archive.forget(fingerprint)
        for keys in (self._pending.get(database), self._closed.get(database)):
            if isinstance(keys, Counter) and key in keys:
                # Set the count to 0 instead of deleting it, as ``flush`` may be iterating.
                keys[key] = 0

    def forget_all_counts(self) -> None:
        """Reset the access counts of all keys."""
        self._recent, self._older = AccessGeneration(), AccessGeneration()
        self._dropped = self._archive = None
        self._pending, self._closed = defaultdict(self._new_key_set), defaultdict(self._new_key_set)

    def flush(self, now_ms: int, revision: int, keys_count: int) -> Mapping[int, int]:
        """Move buffered accesses into the recent generation, and return them for gossiping.

        Call this several times a second. If very many keys are in use, they stay buffered for
        longer. Most of them are then accessed again meanwhile, which lowers the cost per access.
        """
        self.revision_times.record(revision, now_ms)
        if self.since_ms == JUST_NOW:
            self.since_ms = self._began_ms = now_ms
        used: dict[int, int] = {}
        for database, keys in [*self._closed.items()]:
            fingerprints = map(crc32, [*keys], repeat(database))
            if isinstance(keys, Counter):
                used.update(zip(fingerprints, [*keys.values()], strict=False))
            else:
                used.update(dict.fromkeys(fingerprints, now_ms))
        with self._moving:
            self.merge_recent(used)
            self._closed = defaultdict(self._new_key_set)
            if self._should_merge_pending(now_ms):
                self._closed, self._pending = self._pending, self._closed
                self._closed_ms = now_ms
        size = min(
            max(FINGERPRINTS_MIN, keys_count),
            self.bytes_max // (_GENERATION_SHARE * _FINGERPRINT_BYTES),
        )
        if len(self._recent) >= size or (self.is_lfu and self._left <= 0):
            self._end_generation(now_ms, keys_count)
        if (dropped := self._dropped) is not None:
            self._retire_step(dropped, keys_count)
        return used

    def _should_merge_pending(self, now_ms: int) -> bool:
        """Return whether to close the pending buffer now, so that the next ``flush`` merges it."""
        count = size_bytes = 0
        for keys in [*self._pending.values()]:
            try:
                some = [*map(len, islice(keys, 100))]
            except RuntimeError:  # another thread added a key during the iteration
                return False  # the next call tries again
            count += len(keys)
            size_bytes += len(keys) * (_OVERHEAD_BYTES + sum(some) // max(1, len(some)))
        passed_ms = now_ms - self._closed_ms
        is_due = passed_ms >= FLUSH_INTERVAL_MS and count * 1000 <= FLUSHED_KEYS_PER_S * passed_ms
        return is_due or size_bytes > min(UNFLUSHED_BYTES_MAX, self.bytes_max // _PENDING_SHARE)

    def _end_generation(self, now_ms: int, keys_count: int) -> None:
        # Finish retiring the previously dropped generation. Usually nothing is left of it by now.
        while (dropped := self._dropped) is not None:
            self._retire_step(dropped, keys_count)
        # Dropping the older generation loses the accesses from before the recent one began.
        if self._older:
            self.since_ms = max(self.since_ms, self._began_ms)
            self._dropped = self._older
        self._began_ms, self._left = now_ms, max(FINGERPRINTS_MIN, keys_count)
        self._recent, self._older = AccessGeneration(), self._recent
        is_aging_due = self._unaged_count >= max(1, _AGING_ACCESSES_PER_KEY * keys_count)
        if is_aging_due and (archive := self._archive) is not None:
            self._unaged_count = 0
            archive.halve_counts()

    def _retire_step(self, dropped: AccessGeneration, keys_count: int) -> None:
        """Free some entries of the dropped generation, and archive them if there is an archive."""
        part = dropped.take(RETIRED_PER_FLUSH_MAX)
        if not dropped:
            self._dropped = None
        if not self.has_archive:
            return
        archive = self._sized_archive(keys_count)
        if self.is_lfu:
            archive.add_counts(part)
            self._unaged_count += sum(part.values())
        else:
            archive.add_times(part)

    def _sized_archive(self, keys_count: int) -> AccessArchive:
        """Return the archive. Start an empty one if it is too small for the keys or over the limit."""
        slots_max = self.bytes_max // (
            _ARCHIVE_SHARE * AccessArchive.slot_bytes(is_lfu=self.is_lfu)
        )
        slots_count = min(_SLOTS_PER_KEY * max(FINGERPRINTS_MIN, keys_count), slots_max)
        archive = self._archive
        if archive is None or not slots_count // 2 < archive.slots_count <= slots_max:
            archive = self._archive = AccessArchive(slots_count, is_lfu=self.is_lfu)
        return archive

    def merge_recent(self, used: Mapping[int, int]) -> None:
        """Merge new accesses from any node. ``used`` maps fingerprints to times or to counts."""
        if self.is_lfu:
            self._recent.add_counts(used)
            self._left -= sum(used.values())
        else:
            self._recent.update(used)

    # ---- Catching up a peer ----

    def all_fingerprints(self) -> Iterator[int]:
        """Iterate over the fingerprints of both generations. Those that are in both come twice."""
        return chain(self._older, self._recent)

    def export_history(self, fingerprints: Iterable[int]) -> Sequence[int]:
        """The time or count of each fingerprint, for a peer's ``merge_history``."""
        return [
            *map(
                self._weighted_access_count if self.is_lfu else self._flushed_last_access_ms,
                fingerprints,
            )
        ]

    def merge_history(self, fingerprints: Iterable[int], known: Iterable[int]) -> None:
        """Merge the history of a peer that has the same policy (LRU or LFU)."""
        older = self._older  # no other thread adds to the older generation
        newer: dict[int, int] = {}
        for fingerprint, value in zip(fingerprints, known, strict=True):
            if self.is_lfu:
                value -= 2 * self._recent.get(fingerprint)
            if value > older.get(fingerprint):
                newer[fingerprint] = value
        older.update(newer)

    def extend_history_to(self, since_ms: int) -> None:
        """Record that a peer has sent all accesses since ``since_ms``."""
        self.since_ms = min(self.since_ms, since_ms)

    # ---- What is known of a key ----

    def _flushed_last_access_ms(self, fingerprint: int) -> int:
        return max(self._recent.get(fingerprint), self._older.get(fingerprint))

    def _weighted_access_count(self, fingerprint: int) -> int:
        """Return twice the recent generation's access count, plus the older generation's count."""
        return 2 * self._recent.get(fingerprint) + self._older.get(fingerprint)

    def _unflushed_access_count(self, database: int, key: bytes) -> int:
        """Return a key's number of buffered accesses. Under LRU, only zero or non-zero matters."""
        count = 0
        for keys in (self._pending.get(database), self._closed.get(database)):
            if keys and key in keys:
                count += keys[key] if isinstance(keys, Counter) else 1
        return count

    def _last_read_ms(self, database: int, key: bytes) -> int:
        if self._unflushed_access_count(database, key):
            return JUST_NOW
        return self._flushed_last_access_ms(crc32(key, database))

    def eviction_rank(self, database: int, key: bytes, version: int, now_ms: int) -> int:
        """Return a key's rank for eviction. The key with the lowest rank is evicted first."""
        fingerprint = crc32(key, database)
        archived = 0 if self._archive is None else self._archive.get(fingerprint)
        if self.is_lfu:
            count = self._recent.get(fingerprint) + self._older.get(fingerprint)
            return archived + count + self._unflushed_access_count(database, key)
        # Rank by the second of the last access, like Redis' LRU clock. Within the same second, a
        # key that was only written is evicted before a key that was read.
        read_s = max(min(self._last_read_ms(database, key), now_ms) // 1000, archived)
        written_s = min(self.revision_times.time_of(version), now_ms) // 1000
        return max(2 * read_s + 1, 2 * written_s)

    def idle_s(self, database: int, key: bytes, version: int, now_ms: int) -> int:
        """Return a key's OBJECT IDLETIME in seconds. Raises BadRequestError under LFU."""
        if self.is_lfu:
            raise BadRequestError(
                f"An LFU maxmemory policy is selected, idle time not tracked. {_OTHER_POLICY}"
            )
        last_ms = max(
            self._last_read_ms(database, key), self.revision_times.time_of(version), self.since_ms
        )
        return max(0, now_ms - last_ms) // 1000

    def frequency(self, database: int, key: bytes) -> int:
        """How often a key is used, on Redis' scale from 0 to 255. Raises BadRequestError."""
        if not self.is_lfu:
            raise BadRequestError(
                "An LFU maxmemory policy is not selected, access frequency not tracked. "
                + _OTHER_POLICY
            )
        # Redis increments its counter with a probability of 1 / (10 * steps + 1), so n steps take
        # 5n² - 4n accesses on average. Solve that for n. The first access created the key, and does
        # not count.
        with self._moving:
            flushed_count = self._weighted_access_count(crc32(key, database)) // 2
            uses = max(0, flushed_count + self._unflushed_access_count(database, key) - 1)
        steps = (4 + isqrt(16 + 2 * _LFU_LOG_FACTOR * uses)) // _LFU_LOG_FACTOR
        return min(_FREQUENCY_MIN + steps, _FREQUENCY_MAX)
