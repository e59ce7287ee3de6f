"""An index from keys to the FOLLOW watchers whose patterns match.

Patterns are indexed by their literal prefix. So a change costs time only for patterns that may
match: a thousand watchers of other keys cost one dict lookup per distinct prefix length.

No lock. ``kvstore/node/feeds/change_feed.py`` uses it.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from kvstore.protocol.glob_patterns import Matcher

_SPECIAL: Final = re.compile(rb"[*?\[\\]")
# Patterns are indexed by their literal prefix, such as ``user:`` for ``user:*``. It is cut to this
# length, because each distinct prefix length costs a lookup for every written key.
PREFIX_BYTES_MAX: Final = 64


def literal_prefix(pattern: bytes) -> bytes:
    """Return the prefix shared by all matching keys: the whole pattern if it has no wildcard."""
    special = _SPECIAL.search(pattern)
    return pattern[: min(special.start(), PREFIX_BYTES_MAX)] if special else pattern


class WatchIndex[W]:
    """The watchers of one database."""

    def __init__(self) -> None:
        # ``_by_prefix[len(prefix)][prefix][pattern]`` holds the watchers of a pattern that starts
        # with the literal ``prefix``. No inner dict is empty.
        self._by_prefix: dict[int, dict[bytes, dict[bytes, dict[W, None]]]] = {}
        self._exact: dict[bytes, dict[W, None]] = {}
        self._matchers: dict[bytes, Matcher] = {}

    def add(self, watcher: W, patterns: Mapping[bytes, Matcher]) -> None:
        """Index a watcher under its patterns."""
        for pattern, matcher in patterns.items():
            start = literal_prefix(pattern)
            if start == pattern:
                self._exact.setdefault(pattern, {})[watcher] = None
                continue
            starts = self._by_prefix.setdefault(len(start), {})
            starts.setdefault(start, {}).setdefault(pattern, {})[watcher] = None
            self._matchers[pattern] = matcher

    def discard(self, watcher: W, patterns: Iterable[bytes]) -> None:
        """Remove a watcher that was added with these patterns."""
        for pattern in patterns:
            start = literal_prefix(pattern)
            if start == pattern:
                _remove_from_pattern_group(self._exact, pattern, watcher)
                continue
            starts = self._by_prefix[len(start)]
            _remove_from_pattern_group(starts[start], pattern, watcher)
            if pattern not in starts[start]:
                del self._matchers[pattern]
            if not starts[start]:
                del starts[start]
            if not starts:
                del self._by_prefix[len(start)]

    def __bool__(self) -> bool:
        return bool(self._exact or self._by_prefix)

    def may_match(self, keys: Sequence[bytes]) -> bool:
        """A quick filter. False means that no watcher matches any of these keys."""
        if not self._exact.keys().isdisjoint(keys):
            return True
        return any(
            not starts.keys().isdisjoint([key[:length] for key in keys])
            for length, starts in self._by_prefix.items()
        )

    def watchers(self, key: bytes) -> Iterator[W]:
        """Yield the watchers of a key, once per matching pattern."""
        yield from self._exact.get(key, ())
        for length, starts in self._by_prefix.items():
            for pattern, watchers in starts.get(key[:length], {}).items():
                if self._matchers[pattern](key):
                    yield from watchers


def _remove_from_pattern_group[W](
    groups: dict[bytes, dict[W, None]], pattern: bytes, watcher: W
) -> None:
    del groups[pattern][watcher]
    if not groups[pattern]:
        del groups[pattern]
