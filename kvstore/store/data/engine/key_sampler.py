"""Draws random keys for eviction. A dict has no fast way to pick a random key.

Each node has its own samplers, so nothing in them may affect how a log entry is applied.
"""

from collections.abc import Callable, Collection
from typing import Final

from kvstore.store.data.table.key_table import KeyTable

# The sampler picks random keys from a list of some of the database's keys. That list has at least
# this many keys, unless the database is smaller.
_WINDOW_KEYS_MIN: Final = 256
# The sampler picks random keys from a list of some of the database's keys. A list of n keys is used
# for n / _KEYS_PER_DRAW picks, and is then replaced by a list of other keys. That is long enough to
# pay for building the list, and short enough that the list stays fresh.
_KEYS_PER_DRAW: Final = 16
# In a sharded table, a new key waits for its shard's turn anyway, so a list may be used for longer.
_SHARDED_KEYS_PER_DRAW: Final = 4


class KeySampler:
    """Draws random keys from a table, in amortized constant time and at no cost to writes.

    Keys are assigned to the table's shards by a hash, so each shard is already a random sample. The
    sampler lists the keys of a few shards, called the *window*, and draws from that list. From time
    to time it moves the window to a random shard. A fixed order would not do, because a sampler
    is often replaced, as by each step of a defragmentation: the first shards would lose all keys.
    """

    def __init__(self, table: KeyTable, *, only_expiring: bool) -> None:
        self._table = table
        self._only_expiring = only_expiring
        self._window: tuple[bytes, ...] = ()
        self._draws_left = 0  # how many picks are left until ``_window`` is rebuilt

    @property
    def count(self) -> int:
        return self._table.expiries.count if self._only_expiring else self._table.count

    def draw(
        self, count: int, uniform: Callable[[], float], excluded: Collection[bytes]
    ) -> list[bytes]:
        """Return about ``count`` random keys that are not in ``excluded``, a subset of the keys.

        A key may occur twice, and may have been deleted recently. ``uniform`` yields [0, 1).
        """
        left_count = self.count - len(excluded)
        if left_count <= count:
            keys = self._table.expiries if self._only_expiring else self._table
            return sorted((key for key in keys if key not in excluded), key=lambda _: uniform())
        count = count * self.count // left_count  # Some draws will hit excluded keys.
        if self._only_expiring:
            drawn = self._table.expiries.draw(count, uniform)
        else:
            drawn = []
            while len(drawn) < count:
                if not self._draws_left:
                    self._move_window(uniform)
                window, size = self._window, len(self._window)
                draws = min(count - len(drawn), self._draws_left)
                drawn += [window[int(uniform() * size)] for _ in range(draws)]
                self._draws_left -= draws
        return [key for key in drawn if key not in excluded] if excluded else drawn

    def _move_window(self, uniform: Callable[[], float]) -> None:
        shards, names = self._table.shards, list[bytes]()
        number = int(uniform() * len(shards))
        while len(names) < min(_WINDOW_KEYS_MIN, self._table.count):
            names += shards[number]
            number = (number + 1) % len(shards)
        keys_per_draw = _SHARDED_KEYS_PER_DRAW if self._table.is_sharded else _KEYS_PER_DRAW
        self._window, self._draws_left = tuple(names), len(names) // keys_per_draw + 1
