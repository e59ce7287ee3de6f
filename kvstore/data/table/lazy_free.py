"""``LazyFree``: frees the keys of a flushed database a slice at a time.

Python frees a container in one step, during which no other thread runs: half a second for two
million keys. So the parts of a table outlive it here.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final
from weakref import finalize

from kvstore.data.table.key_table import KeyTable

# One step frees about this many keys, index entries or blocks, in some 10 ms. At ten steps a second
# that is faster than clients can write.
STEP_ITEMS: Final = 50_000


class LazyFree:
    """Memory that nothing uses any more. Any thread may add to it, and one calls ``step``."""

    def __init__(self) -> None:
        # Lists of containers, which nobody else changes.
        self._lists: deque[list[Any]] = deque()
        # Nothing calls ``step`` in a script worker, an offline tool, or a node that is starting.
        self._is_stepped = False

    def add_when_unused(self, table: KeyTable) -> None:
        """Take over a table's parts when its last user, such as a save in flight, lets go of it."""
        if self._is_stepped and table.is_sharded:
            finalize(table, self._lists.extend, table.parts()).atexit = False

    def step(self) -> None:
        """Free about STEP_ITEMS items. Other threads can run after each container."""
        self._is_stepped, left = True, STEP_ITEMS
        while self._lists and left > 0:
            if self._lists[0]:
                left -= 1 + len(self._lists[0].pop())
            else:
                self._lists.popleft()
