"""``LazyFree``: frees the keys of a flushed database, and large deleted values, a slice at a time.

Python frees a container in one step, during which no other thread runs: half a second for two
million keys. So the parts of a table or value outlive it here.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, Final
from weakref import finalize

from kvstore.data.table.key_table import KeyTable

# One step frees about this many keys, index entries or blocks, in some 10 ms. At ten steps a second
# that is faster than clients can write.
STEP_ITEMS: Final = 50_000


class LazyFree:
    """Memory that nothing uses any more. Any thread may add to it, and one calls ``step``."""

    def __init__(self) -> None:
        self._jobs: deque[Iterator[int]] = deque()
        # Nothing calls ``step`` in a script worker, an offline tool, or a node that is starting.
        self._is_stepped = False

    def add(self, job: Iterator[int]) -> None:
        """Take over a generator that frees some memory for each item count that it yields."""
        if self._is_stepped:
            self._jobs.append(job)

    def add_when_unused(self, table: KeyTable) -> None:
        """Take over a table's parts when its last user, such as a save in flight, lets go of it."""
        if self._is_stepped and table.is_sharded:
            finalize(table, self._jobs.extend, [*map(release, table.parts())]).atexit = False

    @property
    def has_work(self) -> bool:
        return bool(self._jobs)

    def step(self) -> None:
        """Free about STEP_ITEMS items. Other threads can run after each container."""
        self._is_stepped, left = True, STEP_ITEMS
        while self._jobs and left > 0:
            if (count := next(self._jobs[0], None)) is None:
                self._jobs.popleft()
            else:
                left -= 1 + count


def release(containers: list[Any]) -> Iterator[int]:
    """Empty a list, and yield the length of each container that it had. Those are not changed."""
    while containers:
        yield len(containers.pop())
