"""Draws random keys for eviction. A dict has no fast way to pick a random key.

Each node has its own samplers, so nothing in them may affect how a log entry is applied.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.data.table.key_table import KeyTable

# The sampler picks random keys from a list of some of the database's keys. That list has at least
# this many keys, unless the database is smaller.
_WINDOW_KEYS_MIN: Final = 256
# The sampler picks random keys from a list of some of the database's keys. A list of n keys is used
# for n / _KEYS_PER_DRAW picks, and is then replaced by a list of other keys. That is long enough to
# pay for building the list, and short enough that the list stays fresh.
_KEYS_PER_DRAW: Final = 16


class KeySampler:
    """Draws random keys from a table, in amortized constant time and at no cost to writes.

    Keys are assigned to the table's shards by a hash, so each shard is already a random sample. The
    sampler lists the keys of a few shards, called the *window*, and draws from that list. From time
    to time it moves the window on to the next shards.
    """

    def __init__(self, table: KeyTable, *, only_expiring: bool) -> None:
        self._table = table
        self._only_expiring = only_expiring
        self._removed: set[bytes] = set()
        # The keys to pick from once ``remove`` has excluded most keys. See ``_draw_from_rest``.
        self._rest: list[bytes] | None = None
        self._window: tuple[bytes, ...] = ()
        self._draws_left = 0  # how many picks are left until ``_window`` is rebuilt
        self._next_shard = 0

    @property
    def count(self) -> int:
        table = self._table
        return (table.expiries.count if self._only_expiring else table.count) - len(self._removed)

    def remove(self, key: bytes) -> None:
        """Exclude a key from ``draw``. The caller must ``add`` it back before the data changes."""
        self._removed.add(key)

    def add(self, key: bytes) -> None:
        """Undo ``remove``."""
        self._removed.remove(key)
        self._rest = None

    def draw(self, uniform: Callable[[], float]) -> bytes | None:
        """Return a random key, or None if there is none. ``uniform`` returns numbers in [0, 1)."""
        if not self.count:
            return None
        if len(self._removed) > self.count:
            return self._draw_from_rest(uniform)
        draw = self._table.expiries.draw if self._only_expiring else self._draw_from_window
        while (key := draw(uniform)) in self._removed:
            pass
        return key

    def _draw_from_rest(self, uniform: Callable[[], float]) -> bytes:
        """Draw a key from an explicit list of the keys that are not excluded.

        This is used when most keys are excluded, because drawing from the whole table would then
        need many retries. The list starts with all keys, and an excluded key is dropped from it
        when a draw first hits it.
        """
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
