"""Draws random keys for eviction, which a dict can't do.

Each node has its own samplers, so nothing in them may affect how a log entry is applied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

_GONE_SHARE: Final = 8  # about one in so many names may belong to a deleted key


class KeySampler:
    """A set of keys in which adding, removing and drawing take constant time on average.

    A deleted key stays in the list until a sweep or a draw meets it. An index of positions would
    take ten times the memory.
    """

    def __init__(self, keys: Iterable[bytes]) -> None:
        self._names = list(keys)  # invariant: none is there twice
        self._gone: dict[bytes, None] = {}  # those of them that were removed
        self._swept = 0  # where the next sweep begins

    @property
    def count(self) -> int:
        return len(self._names) - len(self._gone)

    def add(self, key: bytes) -> None:
        """Add a key that is not in the set."""
        if key in self._gone:
            del self._gone[key]
        else:
            self._names.append(key)

    def add_all(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.add(key)

    def remove(self, key: bytes) -> None:
        """Remove a key that is in the set."""
        names, gone = self._names, self._gone
        gone[key] = None
        if len(gone) * _GONE_SHARE > len(names):
            start = self._swept if self._swept < len(names) else 0
            self._swept = start + 2 * _GONE_SHARE
            for at in reversed(range(start, min(self._swept, len(names)))):
                if names[at] in gone:
                    self._drop(at)

    def draw(self, uniform: Callable[[], float]) -> bytes | None:
        """A random key; None if there is none. ``uniform`` gives random numbers in [0, 1)."""
        names = self._names
        while len(names) > len(self._gone):
            at = int(uniform() * len(names))
            if names[at] not in self._gone:
                return names[at]
            self._drop(at)
        return None

    def _drop(self, at: int) -> None:
        names = self._names
        del self._gone[names[at]]
        names[at] = names[-1]
        names.pop()
