"""``LazyFree``: frees the memory of FLUSHDB's keys, and of large deleted values, in small steps.

Python frees a container in one step, during which no other thread runs. That takes half a second
for two million keys. So this class keeps the inner containers of a deleted table or value alive,
and releases them a few at a time.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any, Final
from weakref import finalize

from kvstore.store.data.table.key_table import KeyTable

# Each call of ``LazyFree.step`` frees about this many keys, index entries or blocks, in about 10
# ms. At ten calls a second, that frees data faster than clients can write it.
STEP_ITEMS: Final = 50_000


class LazyFree:
    """A queue of unused memory to free. Any thread may add to it, and one thread calls ``step``."""

    def __init__(self) -> None:
        self._jobs: deque[Iterator[int]] = deque()
        # Until ``step`` is first called, memory is freed at once instead of being queued in
        # ``_jobs``. Nothing calls ``step`` in the script worker, in offline tools, or while a node
        # starts.
        self._is_stepped = False

    def add(self, job: Iterator[int]) -> None:
        """Queue a generator that frees memory gradually. It yields each count of freed items."""
        if self._is_stepped:
            self._jobs.append(job)

    def add_when_unused(self, table: KeyTable) -> None:
        """Free a table in steps, once the last reference to it is gone.

        A save that is in progress may still be reading the table.
        """
        if self._is_stepped and table.is_sharded:
            finalize(table, self._jobs.extend, [*map(release, table.parts())]).atexit = False

    @property
    def has_work(self) -> bool:
        return bool(self._jobs)

    def step(self) -> None:
        """Free about STEP_ITEMS items, in pieces, so that other threads can get the GIL."""
        self._is_stepped, left = True, STEP_ITEMS
        while self._jobs and left > 0:
            if (count := next(self._jobs[0], None)) is None:
                self._jobs.popleft()
            else:
                left -= 1 + count


def release(containers: list[Any]) -> Iterator[int]:
    """Free the containers one at a time, and yield how many items each one held.

    This only drops a reference to each container, so other code can safely go on using it.
    """
    while containers:
        yield len(containers.pop())
