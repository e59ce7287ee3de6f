"""Who watches which keys.

A pattern stands under the text that it begins with. So a change costs what may match it, and not what
watches: a thousand watchers of other keys cost one look into a dict for each length of such a text.

No lock. ``kvstore/feeds/change_feed.py`` uses it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Generic, TypeVar

from kvstore.protocol.glob_patterns import Matcher

W = TypeVar("W")

_SPECIAL: Final = re.compile(rb"[*?\[\\]")
# Each length in use takes a look at every key that is written.
START_BYTES_MAX: Final = 64


def literal_start(pattern: bytes) -> bytes:
    """What each key begins with that matches; the pattern itself if it is no other than a key."""
    special = _SPECIAL.search(pattern)
    return pattern[: min(special.start(), START_BYTES_MAX)] if special else pattern


class WatchIndex(Generic[W]):
    """The watchers of one database."""

    def __init__(self) -> None:
        # By the length of the beginning, and by the beginning: the patterns with their watchers.
        # Invariant: nothing in here is empty.
        self._starts: dict[int, dict[bytes, dict[bytes, dict[W, None]]]] = {}
        self._exact: dict[bytes, dict[W, None]] = {}
        self._matchers: dict[bytes, Matcher] = {}

    def add(self, watcher: W, patterns: Mapping[bytes, Matcher]) -> None:
        """Let it watch the keys that match one of these."""
        for pattern, matcher in patterns.items():
            start = literal_start(pattern)
            if start == pattern:
                self._exact.setdefault(pattern, {})[watcher] = None
                continue
            starts = self._starts.setdefault(len(start), {})
            starts.setdefault(start, {}).setdefault(pattern, {})[watcher] = None
            self._matchers[pattern] = matcher

    def discard(self, watcher: W, patterns: Iterable[bytes]) -> None:
        """Forget a watcher that was added with these patterns."""
        for pattern in patterns:
            start = literal_start(pattern)
            if start == pattern:
                _drop(self._exact, pattern, watcher)
                continue
            starts = self._starts[len(start)]
            _drop(starts[start], pattern, watcher)
            if pattern not in starts[start]:
                del self._matchers[pattern]
            if not starts[start]:
                del starts[start]
            if not starts:
                del self._starts[len(start)]

    def __bool__(self) -> bool:
        return bool(self._exact or self._starts)

    def may_concern(self, keys: Sequence[bytes]) -> bool:
        """False: nobody watches any of these keys. This is quick."""
        if not self._exact.keys().isdisjoint(keys):
            return True
        return any(
            not starts.keys().isdisjoint([key[:length] for key in keys])
            for length, starts in self._starts.items()
        )

    def watchers(self, key: bytes) -> Iterator[W]:
        """Those who watch a key. One with several patterns may come more than once."""
        yield from self._exact.get(key, ())
        for length, starts in self._starts.items():
            for pattern, watchers in starts.get(key[:length], {}).items():
                if self._matchers[pattern](key):
                    yield from watchers


def _drop(groups: dict[bytes, dict[W, None]], pattern: bytes, watcher: W) -> None:
    del groups[pattern][watcher]
    if not groups[pattern]:
        del groups[pattern]
