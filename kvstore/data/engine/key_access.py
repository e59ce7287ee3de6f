"""When keys were used last, or how often: what OBJECT tells, and what a cache keeps.

A node notes what its own clients use, and the nodes tell each other (``kvstore/service/access_gossip.py``). So all
of them know the same within a second, and nobody has to be asked.

Rule 1: a key never looks idle for longer than it was. Where knowledge ends, IDLETIME counts from there, as Redis
counts from its start: see ``KeyUses.since_ms``. Whoever deletes what is idle deletes nothing that is in use.
Rule 2: a change is a use too. The version of a key tells it (``kvstore/data/engine/revision_times.py``), so it is known
as long as the key is there.
Rule 3: other uses are kept by the CRC-32 of database and key, as reads may name keys that are long, and not there.
There are two generations. One ends when it has as many marks as there are keys, and at least MARKS_MIN. A mark takes
about 80 bytes. So all keys that are in use are known, unless many others come and go.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice, repeat
from math import isqrt
from typing import Final
from zlib import crc32

from kvstore.data.engine.revision_times import JUST_NOW, RevisionTimes
from kvstore.errors import BadRequestError

MARKS_MIN: Final = 100_000
# To put a key to the rest, and to tell it to the others, costs a tenth of a GET in a pipeline. So this many do that.
SETTLED_PER_S: Final = 10_000
SETTLED_MS: Final = 500  # between two such times: each wakes all nodes
NEW_BYTES_MAX: Final = 32 << 20
_OVERHEAD_BYTES: Final = 100  # of a key that is new
_OTHER_POLICY: Final = (
    "Please note that when switching between policies at runtime LRU and LFU data will take some time to "
    "adjust."
)
# Redis' counter of uses: where it begins, its end, and how much slower it gets with each step.
_FREQUENCY_MIN: Final = 5
_FREQUENCY_MAX: Final = 255
_SLOWNESS: Final = 10

# Keys by their database, and how often each was used if uses are counted.
_Keys = set[bytes] | Counter[bytes]
_Noted = defaultdict[int, _Keys]


class KeyUses:
    """What one node knows of the uses of all keys.

    ``note`` may be called by any thread, ``settle`` by one, and ``hear`` and ``learn`` by another.
    """

    def __init__(self, *, counts: bool = False, changes: RevisionTimes | None = None) -> None:
        self.counts = counts  # how often keys are used, and not when
        self.changes = changes or RevisionTimes()
        # All uses since then are known. JUST_NOW: none are.
        self.since_ms = JUST_NOW
        self._began_ms = JUST_NOW  # the younger generation
        self._left = MARKS_MIN  # uses until the next one, if they are counted
        # By mark: the time of the last use in ms, or the number of uses.
        self._recent: dict[int, int] = {}
        self._older: dict[int, int] = {}
        # What was used at this node since ``settle``, and before it: another thread may be noting something there.
        self._new: _Noted = defaultdict(self._no_keys)
        self._closed: _Noted = defaultdict(self._no_keys)
        self._closed_ms = 0

    def _no_keys(self) -> _Keys:
        return Counter() if self.counts else set()

    def forget(self) -> None:
        """What was noted so far may be wrong."""
        self.since_ms = self._began_ms = JUST_NOW

    # ---- What is used ----

    def note(self, database: int, keys: Iterable[bytes]) -> None:
        """These were used just now, at this node."""
        self._new[database].update(keys)

    def settle(self, now_ms: int, revision: int, keys_count: int) -> Mapping[int, int]:
        """Put what was noted to the rest. Returns it for the other nodes, which have to ``hear`` the same.

        Call it several times a second. If very many keys are in use, it waits until most of them were used again:
        then it costs little for each use.
        """
        self.changes.note(revision, now_ms)
        if self.since_ms == JUST_NOW:
            self.since_ms = self._began_ms = now_ms
        used: dict[int, int] = {}
        for database, keys in [*self._closed.items()]:
            marks = map(crc32, [*keys], repeat(database))
            if isinstance(keys, Counter):
                used.update(zip(marks, [*keys.values()], strict=False))
            else:
                used.update(dict.fromkeys(marks, now_ms))
        self.hear(used)
        self._closed = defaultdict(self._no_keys)
        if self._may_close(now_ms):
            self._closed, self._new = self._new, self._closed
            self._closed_ms = now_ms
        if self._left <= 0 if self.counts else len(self._recent) >= max(MARKS_MIN, keys_count):
            self._end_generation(now_ms, keys_count)
        return used

    def _may_close(self, now_ms: int) -> bool:
        """Whether what is new is to be put to the rest at the next call of ``settle``."""
        count = size_bytes = 0
        for keys in [*self._new.values()]:
            try:
                some = [*map(len, islice(keys, 100))]
            except RuntimeError:  # another thread has added a key since the first step
                return False  # soon there is another look
            count += len(keys)
            size_bytes += len(keys) * (_OVERHEAD_BYTES + sum(some) // max(1, len(some)))
        passed_ms = now_ms - self._closed_ms
        is_due = passed_ms >= SETTLED_MS and count * 1000 <= SETTLED_PER_S * passed_ms
        return is_due or size_bytes > NEW_BYTES_MAX

    def _end_generation(self, now_ms: int, keys_count: int) -> None:
        if self._older:  # what is forgotten now was used before the others
            self.since_ms = max(self.since_ms, self._began_ms)
        self._began_ms, self._left = now_ms, max(MARKS_MIN, keys_count)
        self._recent, self._older = {}, self._recent

    def hear(self, used: Mapping[int, int]) -> None:
        """These marks were used just now, at this node or another. With each is the time, or how often."""
        recent = self._recent
        if not self.counts:
            recent.update(used)
            return
        for mark, count in used.items():
            recent[mark] = recent.get(mark, 0) + count
            self._left -= count

    # ---- For nodes that have missed something ----

    def marks(self) -> Sequence[int]:
        """All that are known, some twice."""
        return [*self._older, *self._recent]

    def known(self, marks: Iterable[int]) -> Sequence[int]:
        """What there is to ``learn`` of each of these."""
        return [*map(self._settled_count if self.counts else self._settled_ms, marks)]

    def learn(self, marks: Iterable[int], known: Iterable[int]) -> None:
        """Another node, which counts or not as this one does, knows this."""
        older = self._older  # which nobody else changes
        for mark, value in zip(marks, known, strict=True):
            if self.counts:
                value -= 2 * self._recent.get(mark, 0)
            if value > older.get(mark, 0):
                older[mark] = value

    def learn_since(self, since_ms: int) -> None:
        """Another node has told all that was used since then."""
        self.since_ms = min(self.since_ms, since_ms)

    # ---- What is known of a key ----

    def _settled_ms(self, mark: int) -> int:
        return max(self._recent.get(mark, 0), self._older.get(mark, 0))

    def _settled_count(self, mark: int) -> int:
        """Twice the number of uses. Those of the older generation count half."""
        return 2 * self._recent.get(mark, 0) + self._older.get(mark, 0)

    def _new_count(self, database: int, key: bytes) -> int:
        """The number of uses since ``settle``, if they are counted. Else it is above 0 if there were any."""
        noted = (self._new.get(database, ()), self._closed.get(database, ()))
        return sum(keys[key] if isinstance(keys, Counter) else key in keys for keys in noted)

    def worth(self, database: int, key: bytes, version: int) -> tuple[int, int]:
        """What is worth least to a cache goes first."""
        mark, new_count = crc32(key, database), self._new_count(database, key)
        if self.counts:
            return self._settled_count(mark) + 2 * new_count, 0
        last_ms = JUST_NOW if new_count else self._settled_ms(mark)
        # In a cache that changes quickly, many are used at the same time: then those stay that were read.
        return max(last_ms, self.changes.at(version)), last_ms

    def idle_s(self, database: int, key: bytes, version: int, now_ms: int) -> int:
        """For how long no client has used a key, as far as is known. Raises BadRequestError."""
        if self.counts:
            raise BadRequestError(
                f"An LFU maxmemory policy is selected, idle time not tracked. {_OTHER_POLICY}"
            )
        last_ms = max(self.worth(database, key, version)[0], self.since_ms)
        return max(0, now_ms - last_ms) // 1000

    def frequency(self, database: int, key: bytes) -> int:
        """How often a key is used, on Redis' scale from 0 to 255. Raises BadRequestError."""
        if not self.counts:
            raise BadRequestError(
                "An LFU maxmemory policy is not selected, access frequency not tracked. "
                + _OTHER_POLICY
            )
        # Redis' counter goes up with a chance of 1 / (10 * steps + 1). So n steps take 5n² - 4n uses.
        uses = max(0, self.worth(database, key, 0)[0] // 2 - 1)  # the first one has made the key
        steps = (4 + isqrt(16 + 2 * _SLOWNESS * uses)) // _SLOWNESS
        return min(_FREQUENCY_MIN + steps, _FREQUENCY_MAX)
