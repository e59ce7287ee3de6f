"""Draws random keys for eviction, which a dict can't do.

Each node has its own samplers, so nothing in them may affect how a log entry is applied.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.data.table.key_table import KeyTable

# A window has whole shards, and at least so many keys if there are.
_WINDOW_KEYS_MIN: Final = 256
# A window serves one draw for so many of its keys. That pays for listing them, and leaves few keys
# that were written since.
_KEYS_PER_DRAW: Final = 16


class KeySampler:
    """Draws from a table's keys in constant time on average. Writes need not tell it anything.

    A shard is a random sample of all keys already. So it draws from a *window*, the list of a few
    shards' keys, which moves through the table.
    """

    def __init__(self, table: KeyTable, *, only_expiring: bool) -> None:
        self._table = table
        self._only_expiring = only_expiring
        self._removed: set[bytes] = set()
        # While most keys are removed: all others, and some that were removed since.
        self._rest: list[bytes] | None = None
        self._window: tuple[bytes, ...] = ()
        self._draws_left = 0  # from this window
        self._next_shard = 0

    @property
    def count(self) -> int:
        table = self._table
        return (table.expiries.count if self._only_expiring else table.count) - len(self._removed)

    def remove(self, key: bytes) -> None:
        """Leave a key out of the draws. ``add`` it again before the table changes."""
        self._removed.add(key)

    def add(self, key: bytes) -> None:
        """Undo ``remove``."""
        self._removed.remove(key)
        self._rest = None

    def draw(self, uniform: Callable[[], float]) -> bytes | None:
        """A random key; None if there is none. ``uniform`` gives random numbers in [0, 1)."""
        if not self.count:
            return None
        if len(self._removed) > self.count:
            return self._draw_from_rest(uniform)
        draw = self._table.expiries.draw if self._only_expiring else self._draw_from_window
        while (key := draw(uniform)) in self._removed:
            pass
        return key

    def _draw_from_rest(self, uniform: Callable[[], float]) -> bytes:
        """Draw without meeting a removed key twice. The removals have paid for the list."""
        if self._rest is None:
            self._rest = [*(self._table.expiries if self._only_expiring else self._table)]
        rest = self._rest
        while rest[at := int(uniform() * len(rest))] in self._removed:
            rest[at] = rest[-1]
            rest.pop()
        return rest[at]

    def _draw_from_window(self, uniform: Callable[[], float]) -> bytes:
        while True:
            if not self._draws_left:
                self._move_window()
            self._draws_left -= 1
            key = self._window[int(uniform() * len(self._window))]
            if key in self._table:
                return key

    def _move_window(self) -> None:
        shards, names = self._table.shards, list[bytes]()
        while len(names) < min(_WINDOW_KEYS_MIN, self._table.count):
            self._next_shard = (self._next_shard + 1) % len(shards)
            names += shards[self._next_shard]
        self._window, self._draws_left = tuple(names), len(names) // _KEYS_PER_DRAW + 1
