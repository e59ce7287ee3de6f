"""Key access tracking (LRU and LFU), for OBJECT and for eviction.

Each node records its own clients' accesses, and gossips them to the others
(``kvstore/node/memory/access_gossip.py``). So all nodes agree within a second, and no node has to ask
another.

Rule 1: a key never appears to have been idle for longer than it really was. So an application that
deletes idle keys never deletes one that is in use. If no access to a key is known, OBJECT IDLETIME
counts from the start of the known history (``KeyAccessTracker.since_ms``). Likewise, Redis counts
from its own start.

Rule 2: a write is an access too, but needs no record of its own. Each key stores the revision of
its last write, and ``RevisionTimes`` maps a revision to a time.

Rule 3: other accesses are stored by *fingerprint*, the CRC-32 of database and key, because reads
may name keys that are long or missing. Each fingerprint takes about 80 bytes. They are kept in two
*generations*, the recent one and the older one. When the recent generation is full, it becomes the
older one, and the former older one is dropped.

A generation's capacity is the number of keys in the store, but at least FINGERPRINTS_MIN. So one
generation can hold all stored keys, and a key in use is forgotten only if many short-lived keys
crowd it out. Under LFU, the capacity counts accesses rather than distinct keys.

Rule 4: under ``--max-memory`` a generation is also full when it takes a quarter of ``bytes_max``.
If the eviction policy is LRU or LFU, the dropped generation goes into a compact archive, which only
eviction reads (``kvstore/store/data/engine/access_archive.py``).

Rule 5: a dropped generation is archived and freed in steps, over many calls of ``flush``. If the next
generation fills up before that, a single call does all the remaining steps.

Rule 6: SWAPDB gives keys another database, and so other fingerprints. For some time afterwards,
eviction also looks a key up under its former database.
"""

from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, pairwise, repeat
from math import isqrt
from operator import add
from threading import Lock
from typing import Final
from zlib import crc32

from kvstore.errors import BadRequestError
from kvstore.store.data.engine.access_archive import AccessArchive
from kvstore.store.data.engine.access_generation import AccessGeneration
from kvstore.store.data.table.moved_objects import Originals

FINGERPRINTS_MIN: Final = 100_000
# At most this many keys per second get their accesses recorded for LRU or LFU, and sent to the
# other nodes. Accesses to further keys stay buffered for longer. Handling one key takes about a
# tenth as long as a pipelined GET.
FLUSHED_KEYS_PER_S: Final = 10_000
# A node tells the other nodes which keys its clients have accessed. It does so at most this often,
# because each message wakes all nodes.
FLUSH_INTERVAL_MS: Final = 500
UNFLUSHED_BYTES_MAX: Final = 32 << 20
_REPORTED_MS: Final = 60_000  # by then, even a busy node has reported an access to the others
# Each call of ``KeyAccessTracker.flush`` cleans up this many old access records, in about 25 ms.
# Fewer new records arrive between two calls, so the cleanup keeps up.
RETIRED_PER_FLUSH_MAX: Final = 20_000
_OVERHEAD_BYTES: Final = 100  # the memory for buffering an access, apart from the key's name
_FINGERPRINT_BYTES: Final = 80
# How the memory for tracking key accesses is divided, as divisors:
#
# - The recent and the older half of the history get 1/4 each.
# - The two buffers for accesses that are not in the history yet get 1/8 each.
# - The lossy archive of still older accesses gets 1/4.
_GENERATION_SHARE: Final = 4
_PENDING_SHARE: Final = 8
_ARCHIVE_SHARE: Final = 4
_ARCHIVE_SLACK: Final = 1.42  # just over the square root of 2
# The hash table for old accesses (``AccessArchive``) gets this many slots per stored key.
_SLOTS_PER_KEY: Final = 16
# The LFU counts in ``AccessArchive`` are halved from time to time, so that old popularity fades.
# That happens after every (this number * number of keys) archived accesses.
_AGING_ACCESSES_PER_KEY: Final = 32
# For this long after a SWAPDB, eviction considers the accesses from before it.
SWAP_REMEMBERED_MS: Final = 3_600_000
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

# A timestamp that means "just now". It compares as later than any real time.
JUST_NOW: Final = 2**63
# ``RevisionTimes`` estimates when a write happened. The estimate may be too recent by up to
# 1/_ERROR_SHARE of the write's age.
_ERROR_SHARE: Final = 50
# When ``RevisionTimes`` has this many samples, it discards about half of them.
_POINTS_MAX: Final = 2000


class RevisionTimes:
    """Estimates when a key was last written, from its version.

    A key's version is the store's revision (its write counter) at that write. The time of the write
    is not stored. Instead each node periodically samples (revision, time), and thins out older
    samples. An estimate is never too early. It may be too late by a fiftieth of the write's age,
    plus the sampling interval.

    One thread calls ``record``, and another may call ``merge``.
    """

    def __init__(self) -> None:
        # At the time ``_points[1][i]``, the store had reached the revision ``_points[0][i]``.
        # Invariant: both arrays are ascending.
        self._points: tuple[array[int], array[int]] = array("q"), array("q")

    def record(self, revision: int, now_ms: int) -> None:
        """Record that the store's write counter had reached ``revision`` at ``now_ms``."""
        if len(self._points[0]) >= _POINTS_MAX:
            self.merge(())
        revisions, times_ms = self._points
        if not revisions or revision > revisions[-1]:
            # Append to ``times_ms`` first. Other threads search ``revisions`` without a lock, and
            # then use the same index in ``times_ms``.
            times_ms.append(now_ms)
            revisions.append(revision)

    def time_of(self, revision: int) -> int:
        """Return the latest time at which the write with this revision can have happened.

        Return the special value JUST_NOW if the revision is newer than all recorded ones.
        """
        revisions, times_ms = self._points
        index = bisect_left(revisions, revision)
        return times_ms[index] if index < len(revisions) else JUST_NOW

    def times_of(self, wanted: Iterable[int], now_ms: int) -> list[int]:
        """Return ``time_of`` for each of these revisions, but ``now_ms`` at the latest."""
        revisions, times_ms = self._points
        count = bisect_left(times_ms, now_ms)
        indexes = map(bisect_left, repeat(revisions), wanted)
        return [times_ms[index] if index < count else now_ms for index in indexes]

    def revision_at(self, time_ms: int) -> int:
        """Return the revision that the store had at this time, or else the earliest known one."""
        revisions, times_ms = self._points
        count = bisect_left(times_ms, time_ms, hi=len(revisions))
        return revisions[max(0, count - 1)] if revisions else 0

    def points(self) -> list[tuple[int, int]]:
        """Return all (revision, time) pairs. Each says when the store had that revision."""
        return [*zip(*self._points, strict=False)]

    def merge(self, points: Iterable[tuple[int, int]]) -> None:
        """Add another node's samples of when the store reached each revision.

        Each sample is a (revision, time) pair. To save memory, a sample is dropped if ``time_of``
        stays accurate enough without it.
        """
        every = sorted({*self.points(), *points}, reverse=True)
        kept = every[:1]
        for (revision, time_ms), (_, before_ms) in pairwise([*every[1:], (0, 0)]):
            # Without the sample (``revision``, ``time_ms``), a write made as early as ``before_ms``
            # would be dated ``next_ms``. Keep the sample if that error is too large for the write's
            # age.
            next_ms = kept[-1][1]
            error_ms, age_ms = next_ms - before_ms, every[0][1] - next_ms
            if time_ms < next_ms and error_ms * _ERROR_SHARE > age_ms:
                kept.append((revision, time_ms))
        kept.reverse()
        self._points = array("q", [at for at, _ in kept]), array("q", [ms for _, ms in kept])


class KeyAccessTracker:
    """One node's data on when (LRU) or how often (LFU) each key was accessed.

    Any thread may call ``record``. One thread calls ``flush``. Another adds what other nodes
    report, with ``merge_recent`` and ``merge_history``.
    """

    def __init__(
        self, *, is_lfu: bool = False, revision_times: RevisionTimes | None = None
    ) -> None:
        self.is_lfu = is_lfu  # track how often keys are accessed, rather than when
        # The memory limit for everything that this tracker holds. The default is no limit.
        self.bytes_max = 1 << 62
        # Whether old accesses are kept in a compact, lossy table (``AccessArchive``) rather than
        # forgotten. Only LRU or LFU eviction needs that.
        self.has_archive = False
        self._archive: AccessArchive | None = None
        # Under LFU: how many accesses were added to ``_archive`` since its counts were last halved.
        self._unaged_count = 0
        self.revision_times = revision_times or RevisionTimes()
        # The tracker knows of all key accesses since this time. Until tracking starts, this is
        # JUST_NOW, a placeholder that is later than any real time.
        self.since_ms = JUST_NOW
        self._began_ms = JUST_NOW  # when ``_recent`` began to collect accesses
        # Under LFU: how many more accesses fit into ``_recent`` before it is full.
        self._left = FINGERPRINTS_MIN
        self._recent, self._older = AccessGeneration(), AccessGeneration()
        # The former ``_older``. Its entries are freed a little at a time. If ``has_archive`` is
        # set, they are added to the archive first.
        self._dropped: AccessGeneration | None = None
        self._new_key_set: Callable[[], _Keys] = Counter if is_lfu else set
        # Two buffers for new key accesses. ``record`` adds to ``_pending`` without a lock, and
        # ``flush`` turns ``_pending`` into ``_closed``.
        #
        # Another thread may still be in the middle of ``record`` at that moment. So ``_closed`` is
        # not processed until the following ``flush``.
        self._pending: _KeysByDatabase = defaultdict(self._new_key_set)
        self._closed: _KeysByDatabase = defaultdict(self._new_key_set)
        self._closed_ms = 0
        # ``flush`` holds this lock while it moves accesses from ``_closed`` to ``_recent``.
        # ``frequency`` adds up both, and takes the lock so that it does not count an access twice.
        self._moving = Lock()
        # ``_swapped_ms[database][former]`` is when the database's keys left the database ``former``.
        # The store lock guards it.
        self._swapped_ms: dict[int, dict[int, int]] = {}

    def invalidate(self) -> None:
        """Restart the known history, so that OBJECT IDLETIME starts again from 0 for every key."""
        self.since_ms = self._began_ms = JUST_NOW

    def record_swap(self, one: int, other: int, now_ms: int) -> None:
        """Record that two databases have exchanged their keys. The caller holds the store lock."""
        self.invalidate()
        swapped_ms = self._swapped_ms
        swapped_ms[other], swapped_ms[one] = (
            self._former_databases(one, now_ms) | {one: now_ms},
            self._former_databases(other, now_ms) | {other: now_ms},
        )

    def _former_databases(self, database: int, now_ms: int) -> dict[int, int]:
        """Return the other databases in which this one's keys have lately been, and until when."""
        return {
            former: until_ms
            for former, until_ms in self._swapped_ms.get(database, {}).items()
            if former != database and now_ms < until_ms + SWAP_REMEMBERED_MS
        }

    def defragment(self) -> Iterator[Originals]:
        """Defragment the recorded accesses, and yield after each small piece of that work.

        Any thread may call this.
        """
        yield from self._older.defragment()
        yield from self._recent.defragment()

    # ---- Recording ----

    def record(self, database: int, keys: Iterable[bytes]) -> None:
        """Record that a client of this node has just accessed ``keys``."""
        self._pending[database].update(keys)

    def record_lookup(self, database: int, key: bytes) -> None:
        """Record an access to a key that the request does not name, as by a pattern of SORT.

        One command can make millions of these, so they are dropped while the buffer is full.
        """
        keys = self._pending[database]
        if len(keys) * (_OVERHEAD_BYTES + len(key)) < self._pending_bytes_max:
            keys.update((key,))

    @property
    def _pending_bytes_max(self) -> int:
        return min(UNFLUSHED_BYTES_MAX, self.bytes_max // _PENDING_SHARE)

    def forget_count(self, database: int, key: bytes) -> None:
        """Under LFU, reset the access count of a deleted key, as Redis does.

        Suppose that clients cycle through more keys than fit into memory. Without the reset, a key
        that is evicted and recreated in every round would rank as high as a key that stays cached.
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
                # Set the count to 0 instead of deleting the entry, because ``flush`` may be
                # iterating over this Counter in another thread.
                keys[key] = 0

    def copy_count(self, database: int, key: bytes, new_database: int, new_key: bytes) -> None:
        """Under LFU, let a key keep its access count through RENAME or MOVE, as in Redis."""
        if self.is_lfu:
            (count,) = self._ranks_in(database, {key: 0}, 0)
            self._recent.update({crc32(new_key, new_database): count})

    def forget_all_counts(self) -> None:
        """Reset the access counts of all keys."""
        self._recent, self._older = AccessGeneration(), AccessGeneration()
        self._dropped = self._archive = None
        self._pending, self._closed = defaultdict(self._new_key_set), defaultdict(self._new_key_set)

    def flush(self, now_ms: int, revision: int, keys_count: int) -> Mapping[int, int]:
        """Move this node's buffered key accesses into the LRU or LFU data, and return them.

        The caller sends the result to the other nodes.

        Call this several times a second. If very many keys are in use, accesses stay buffered for
        several calls. Repeated accesses to a key then share one entry, which lowers the cost per
        access.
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
        """Return whether it is time to process the accesses in ``_pending``.

        The more keys there are, the longer they wait, unless they take too much memory.
        """
        count = size_bytes = 0
        for keys in [*self._pending.values()]:
            try:
                some = [*map(len, islice(keys, 100))]
            except RuntimeError:  # another thread added a key during the iteration
                return False  # the next ``flush`` checks again
            count += len(keys)
            size_bytes += len(keys) * (_OVERHEAD_BYTES + sum(some) // max(1, len(some)))
        passed_ms = now_ms - self._closed_ms
        is_due = passed_ms >= FLUSH_INTERVAL_MS and count * 1000 <= FLUSHED_KEYS_PER_S * passed_ms
        return is_due or size_bytes > self._pending_bytes_max

    def _end_generation(self, now_ms: int, keys_count: int) -> None:
        # ``_dropped`` is overwritten below, so finish archiving its entries first. Usually none are
        # left.
        while (dropped := self._dropped) is not None:
            self._retire_step(dropped, keys_count)
        # ``_older`` is discarded, so the known history (``since_ms``) now starts where ``_recent``
        # starts.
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
        """Remove one batch of old accesses from the discarded generation ``dropped``.

        If ``has_archive`` is set, the batch is added to the lossy ``AccessArchive``.
        """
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
        """Return the archive of old accesses.

        It is first resized if it is far too small for ``keys_count`` keys, or too large for the
        memory limit.
        """
        slots_max = self.bytes_max // (
            _ARCHIVE_SHARE * AccessArchive.slot_bytes(is_lfu=self.is_lfu)
        )
        slots_count = min(_SLOTS_PER_KEY * max(FINGERPRINTS_MIN, keys_count), slots_max)
        archive = self._archive or AccessArchive(slots_count, is_lfu=self.is_lfu)
        # The size can only double or halve, so it may be off by a factor of _ARCHIVE_SLACK.
        while archive.slots_count * _ARCHIVE_SLACK < slots_count:
            archive = archive.doubled()
        while archive.slots_count > slots_max * _ARCHIVE_SLACK:
            archive = archive.halved()
        self._archive = archive
        return archive

    def merge_recent(self, used: Mapping[int, int]) -> None:
        """Add new accesses, from this node or another, to the history.

        ``used`` maps each key's CRC-32 to its access time (LRU) or its number of accesses (LFU).
        """
        if self.is_lfu:
            self._recent.add_counts(used)
            self._left -= sum(used.values())
        else:
            self._recent.update(used)

    # ---- Catching up a peer ----

    def all_fingerprints(self) -> Iterator[int]:
        """Iterate over the CRC-32s of all keys with known accesses. A key may occur twice."""
        return chain(self._older, self._recent)

    def export_history(self, fingerprints: Iterable[int]) -> Sequence[int]:
        """Return the last access time (LRU) or the access count (LFU) of each given key.

        The keys are given by their CRC-32. The result is sent to a node that is catching up, which
        passes it to ``merge_history``.
        """
        return [
            *map(
                self._weighted_access_count if self.is_lfu else self._flushed_last_access_ms,
                fingerprints,
            )
        ]

    def merge_history(self, fingerprints: Iterable[int], known: Iterable[int]) -> None:
        """Add the access times or counts that another node's ``export_history`` returned.

        Both nodes must track the same thing, LRU or LFU.
        """
        # Merge into ``_older`` and not into ``_recent``, because other threads add to ``_recent``.
        older = self._older
        newer: dict[int, int] = {}
        for fingerprint, value in zip(fingerprints, known, strict=True):
            if self.is_lfu:
                value -= 2 * self._recent.get(fingerprint)
            if value > older.get(fingerprint):
                newer[fingerprint] = value
        older.update(newer)

    def extend_history_to(self, since_ms: int) -> None:
        """Record that a peer has sent us the history of key accesses back to ``since_ms``."""
        self.since_ms = min(self.since_ms, since_ms)

    # ---- What is known of a key ----

    def _flushed_last_access_ms(self, fingerprint: int) -> int:
        return max(self._recent.get(fingerprint), self._older.get(fingerprint))

    def _weighted_access_count(self, fingerprint: int) -> int:
        """Return a key's LFU count, in which recent accesses weigh twice as much as older ones."""
        return 2 * self._recent.get(fingerprint) + self._older.get(fingerprint)

    def _unflushed_access_count(self, database: int, key: bytes) -> int:
        """Return how many accesses to a key have been recorded, but not yet processed by ``flush``.

        Under LRU, repeated accesses are not counted, so only zero versus non-zero is meaningful.
        """
        count = 0
        for keys in (self._pending.get(database), self._closed.get(database)):
            if keys and key in keys:
                count += keys[key] if isinstance(keys, Counter) else 1
        return count

    def _last_read_ms(self, database: int, key: bytes) -> int:
        if self._unflushed_access_count(database, key):
            return JUST_NOW
        return self._flushed_last_access_ms(crc32(key, database))

    def eviction_ranks(
        self, database: int, versions: Mapping[bytes, int], now_ms: int
    ) -> list[int]:
        """Return the rank of each key in ``versions``. The lowest rank is evicted first.

        The caller holds the store lock.
        """
        ranks = self._ranks_in(database, versions, now_ms)
        if database in self._swapped_ms:
            for former, until_ms in self._former_databases(database, now_ms).items():
                ranks = [*map(max, ranks, self._ranks_in(former, versions, until_ms))]
        if self.is_lfu and 0 in ranks:
            # A write at another node is counted only when that node reports it. Until then, the
            # new key must not look less used than all others.
            old = self.revision_times.revision_at(now_ms - _REPORTED_MS)
            ranks = [
                rank or int(at > old) for rank, at in zip(ranks, versions.values(), strict=True)
            ]
        return ranks

    def _ranks_in(self, database: int, versions: Mapping[bytes, int], now_ms: int) -> list[int]:
        """Rank keys by the accesses under one database number. Later times count as ``now_ms``."""
        # Take the buffers first, because ``flush`` may move their accesses into ``_recent`` meanwhile.
        unflushed = [keys for each in (self._pending, self._closed) if (keys := each.get(database))]
        fingerprints = [*map(crc32, versions, repeat(database))]
        recent, older = self._recent.get_all(fingerprints), self._older.get_all(fingerprints)
        if (dropped := self._dropped) is not None:
            older = [*map(add if self.is_lfu else max, older, dropped.get_all(fingerprints))]
        archive = self._archive
        archived = repeat(0) if archive is None else map(archive.get, fingerprints)
        if self.is_lfu:
            counts = (
                map(keys.get, versions, repeat(0))
                for keys in unflushed
                if isinstance(keys, Counter)
            )
            return [*map(sum, zip(recent, older, archived, *counts, strict=False))]
        # Rank by the time of the last access in whole seconds, like Redis' LRU clock. Within the
        # same second, a read counts as later than a write.
        just_read = {key for keys in unflushed for key in versions if key in keys}
        written = self.revision_times.times_of(versions.values(), now_ms)
        ranks = []
        for key, read_ms, older_ms, archived_s, written_ms in zip(
            versions, recent, older, archived, written, strict=False
        ):
            rank = 2 * (written_ms // 1000)
            if read_ms or older_ms or archived_s or key in just_read:
                read_ms = now_ms if key in just_read else min(max(read_ms, older_ms), now_ms)
                rank = max(rank, 2 * max(read_ms // 1000, archived_s) + 1)
            ranks.append(rank)
        return ranks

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
        # Convert the access count to Redis' logarithmic LFU counter. When that counter is n above
        # its initial value, an access raises it with a probability of 1 / (10n + 1). So raising it
        # by n in total takes 5n² - 4n accesses on average.
        #
        # ``steps`` is the solution n of 5n² - 4n = ``uses``. The first access created the key, and
        # does not count.
        with self._moving:
            flushed_count = self._weighted_access_count(crc32(key, database)) // 2
            uses = max(0, flushed_count + self._unflushed_access_count(database, key) - 1)
        steps = (4 + isqrt(16 + 2 * _LFU_LOG_FACTOR * uses)) // _LFU_LOG_FACTOR
        return min(_FREQUENCY_MIN + steps, _FREQUENCY_MAX)
