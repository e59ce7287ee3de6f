"""Prefetching: predicts the keys that a script will need next.

A script waits for a round trip to the server for each undeclared key that is not cached (a *miss*).
But such keys seldom come alone: a script that drains a queue needs the keys of one job after
another, and their names differ in only one segment. That segment is a number, or an *element* of a
reply that the script has read, such as a list of ids. So the fetch for ``job:7`` also asks for
``job:8`` and ``job:9``.

Rule 1: a wrong guess is cheap. An access pattern prefetches twice as many keys as were used from
its previous prefetch. If none was used, it stops until scripts access keys sequentially again.
Rule 2: replies are indexed lazily. Nothing is indexed until a key misses, and each miss indexes
only a fixed number of elements, so even a long reply costs much less than the fetch.

No I/O: ``kvstore/scripts/worker_store_cache.py`` does the fetching.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, count, islice
from typing import Final

from kvstore.protocol.replies import ChunkedBytes

_WINDOW_MAX: Final = 256  # the most keys that one pattern prefetches at a time
_INITIAL_WINDOW: Final = 4  # keys to prefetch when a key template is first seen
# To find N uncached keys to prefetch, look at no more than this many times N elements.
_SCAN_FACTOR: Final = 10

_REPLIES_MAX: Final = 4  # recent replies searched for segments of a key name
# This many replies are collected before any is examined, because most scripts never miss a key.
_PENDING_MAX: Final = 12
_INDEX_STEP: Final = 500  # elements of a reply indexed per miss
_PATTERNS_MAX: Final = 100
_RECENT_TEMPLATES_MAX: Final = 10

# Where an element may start and end in a key name: next to a non-alphanumeric byte, or between
# digits and letters. An element such as a UUID contains many such boundaries, but the prefix and
# suffix around it have few. So only the first and last _BOUNDARIES_MAX are tried.
_START: Final = re.compile(rb"(?<![0-9A-Za-z\x80-\xff])|(?<=[A-Za-z\x80-\xff])(?=[0-9])")
_END: Final = re.compile(rb"(?![0-9A-Za-z\x80-\xff])|(?<=[0-9])(?=[A-Za-z\x80-\xff])")
_BOUNDARIES_MAX: Final = 8
_NAME_BYTES_MAX: Final = 500

_NUMBERED: Final = re.compile(rb"(|.*\D)([1-9]\d{0,17})(\D*)", re.DOTALL)

KeyTemplate = tuple[bytes, bytes]  # the prefix and suffix around the element in a key name


class AccessPattern:
    """Tracks a script that walks through keys whose names differ in one segment, such as an id."""

    def __init__(self, index: int, step: int, window: int) -> None:
        self.index = index  # the position of the last missed key's element in its sequence
        self.step = step  # the stride
        self.window = window  # how many keys to prefetch
        self.prefetched = 0  # keys prefetched with the last miss
        self.used = 0  # how many of those were used
        self.next: bytes | None = None  # the element expected next

    @property
    def next_window(self) -> int:
        """The number of keys to prefetch next: twice as many as were used of the last prefetch."""
        return min(2 * self.used, _WINDOW_MAX) if self.prefetched else self.window

    def record_miss(self, index: int) -> None:
        """Update the stride and the window after a miss at ``index``."""
        distance = index - self.index
        if not self.prefetched:
            self.window = int(distance == self.step)
            self.step = distance or self.step
        elif 0 < distance / (self.step * (self.prefetched + 1)) < 2:
            self.window = self.next_window
            # The script may skip elements.
            self.step = round(distance / (self.used + 1)) or self.step
        else:  # far from the prefetched keys
            self.window = 0
        self.index, self.prefetched, self.used = index, 0, 0


class _NumberSequence:
    """The positive integers, as a source of elements."""

    def __init__(self) -> None:
        self.patterns: dict[KeyTemplate, AccessPattern] = {}

    def start_pattern(self, index: int, last: AccessPattern | None) -> AccessPattern:
        return AccessPattern(index, 1, 0)

    def elements_after(self, index: int, step: int) -> Iterator[bytes]:
        while (index := index + step) > 0:
            yield b"%d" % index


class _ReplyElements:
    """The strings in one reply, indexed lazily."""

    def __init__(self, reply: Iterable[object], size: int) -> None:
        self.size = size
        # The prefetcher's miss count when a missed key's name last contained one of these strings.
        self.found_at = 0
        self.patterns: dict[KeyTemplate, AccessPattern] = {}
        self._rest = _flatten_strings(reply)
        self._strings: list[bytes] = []
        self._indexes: dict[bytes, int] = {}

    def index_more(self) -> bool:
        """Index the next elements. Returns False if there were none."""
        strings, start = [*islice(self._rest, _INDEX_STEP)], len(self._strings)
        self._strings += strings
        deque(map(self._indexes.setdefault, strings, count(start)), maxlen=0)
        return bool(strings)

    def index_of(self, element: bytes) -> int | None:
        return self._indexes.get(element)

    def template_spans(self, name: bytes) -> Iterator[tuple[int, int]]:
        """Yield the element's span in ``name`` for each recent template that matches."""
        for before, after in islice(reversed(self.patterns), _RECENT_TEMPLATES_MAX):
            if name.startswith(before) and name.endswith(after):
                yield len(before), len(name) - len(after)

    def start_pattern(self, index: int, last: AccessPattern | None) -> AccessPattern:
        """Start a pattern at ``index``.

        ``last`` is the pattern that the same key template had with an earlier reply, if any.
        """
        is_end = next(self.elements_after(index, 1), None) is None
        if last is None:
            window = _INITIAL_WINDOW
        else:
            window = last.next_window or int(last.next == self._strings[index])
        return AccessPattern(index, -1 if is_end else 1, window)

    def elements_after(self, index: int, step: int) -> Iterator[bytes]:
        index += step
        while index >= 0 and (index < len(self._strings) or self.index_more()):
            if index < len(self._strings):
                yield self._strings[index]
                index += step


class Prefetcher:
    """Observes the replies that scripts get, and predicts the keys that they need next."""

    def __init__(self) -> None:
        self._replies: list[_ReplyElements] = []  # the running script's replies, newest last
        # Further replies of the script that were not examined yet, each with its number of
        # elements.
        self._pending: list[tuple[Iterable[object], int]] = []
        self._numbers = _NumberSequence()
        # The latest pattern per template, across scripts.
        self._last_patterns: dict[KeyTemplate, AccessPattern] = {}
        self._miss_count = 0

    def observe_reply(self, reply: object) -> None:
        """Remember a multi-element reply as a source of key names."""
        if (
            isinstance(reply, (list, dict))
            and len(reply) > 1
            and not isinstance(reply, ChunkedBytes)
        ):
            self._hold(reply, len(reply))

    def observe_pop(self, reply: object, others: Iterator[object]) -> None:
        """Remember a popped element and the elements behind it in its queue, as a source of key
        names.

        ``others`` is a lazy iterator, and is read only if a key misses.
        """
        self._hold(chain((reply,), others), 1)

    def _hold(self, reply: Iterable[object], size: int) -> None:
        self._pending.append((reply, size))
        if len(self._pending) == _PENDING_MAX:
            self._add_pending()

    def _add_pending(self) -> None:
        for reply, size in self._pending:
            self._add_reply(_ReplyElements(reply, size))
        self._pending = []

    def _add_reply(self, elements: _ReplyElements) -> None:
        read = self._replies
        if len(read) == _REPLIES_MAX:  # evict a short reply that has not helped yet
            last = read[-1]
            if last.found_at or last.size > elements.size:
                last = min(read, key=lambda each: (each.found_at, each.size))
            read.remove(last)
        read.append(elements)

    def end_script(self) -> None:
        """Forget the script's replies."""
        self._replies, self._pending = [], []

    def predict_keys(
        self, key: bytes, is_new: Callable[[bytes], bool]
    ) -> Mapping[bytes, AccessPattern]:
        """Return the keys likely to be needed after this missed one, each with its pattern.

        The caller updates the pattern's ``prefetched`` and ``used`` counts. ``is_new`` filters out
        cached keys.
        """
        if len(key) > _NAME_BYTES_MAX:
            return {}
        self._add_pending()
        for elements, template, index in self._find_variable_segments(key):
            pattern = self._advance_pattern(elements, template, index)
            if pattern.window:
                before, after = template
                near = islice(
                    elements.elements_after(index, pattern.step), _SCAN_FACTOR * pattern.window
                )
                names = (b"%b%b%b" % (before, each, after) for each in near)
                # If this source yields no keys, try the next. For example, a queue may be empty
                # while its job ids are consecutive numbers.
                if ahead := dict.fromkeys(islice(filter(is_new, names), pattern.window), pattern):
                    return ahead
        return {}

    def _find_variable_segments(
        self, key: bytes
    ) -> Iterator[tuple[_ReplyElements | _NumberSequence, KeyTemplate, int]]:
        """Yield (source, template, index) for each segment of the key that may vary from key to
        key.

        Segments that occur in a recent reply come first: those that fit a known template, then the
        others from longest to shortest. The last number in the key comes at the end.
        """
        if self._replies:
            self._miss_count += 1
            for read in self._replies:
                read.index_more()
            parts = [part for read in self._replies for part in read.template_spans(key)]
            for start, end in dict.fromkeys([*parts, *_candidate_spans(key)]):
                for read in reversed(self._replies):
                    index = read.index_of(key[start:end])
                    if index is not None:
                        read.found_at = self._miss_count
                        yield read, (key[:start], key[end:]), index
        if numbered := _NUMBERED.fullmatch(key):
            before, digits, after = numbered.groups()
            yield self._numbers, (before, after), int(digits)

    def _advance_pattern(
        self, elements: _ReplyElements | _NumberSequence, template: KeyTemplate, index: int
    ) -> AccessPattern:
        """Return the template's pattern, started at or advanced to ``index``."""
        pattern = elements.patterns.get(template)
        if pattern is None:
            pattern = elements.start_pattern(index, self._last_patterns.get(template))
        else:
            pattern.record_miss(index)
        _remember_pattern(elements.patterns, template, pattern)
        if elements is not self._numbers:
            pattern.next = next(elements.elements_after(index, pattern.step), None)
            _remember_pattern(self._last_patterns, template, pattern)
        return pattern


def _remember_pattern(
    patterns: dict[KeyTemplate, AccessPattern], template: KeyTemplate, pattern: AccessPattern
) -> None:
    """Store a pattern, evicting the least recently used one if there are too many."""
    patterns.pop(template, None)
    patterns[template] = pattern
    if len(patterns) > _PATTERNS_MAX:
        del patterns[next(iter(patterns))]


def _candidate_spans(name: bytes) -> Sequence[tuple[int, int]]:
    """Return the spans of a name that could be an element, longest first."""
    starts = [found.start() for found in islice(_START.finditer(name), _BOUNDARIES_MAX)]
    ends = deque((found.start() for found in _END.finditer(name)), _BOUNDARIES_MAX)
    parts = [(start, end) for start in starts for end in ends if start < end]
    return sorted(parts, key=lambda part: part[0] - part[1])


def _flatten_strings(reply: Iterable[object]) -> Iterator[bytes]:
    """Yield the strings of a reply, at any depth."""
    for item in reply.items() if isinstance(reply, dict) else reply:
        if isinstance(item, bytes):
            if len(item) <= _NAME_BYTES_MAX:
                yield item
        elif isinstance(item, (list, tuple, dict)):
            yield from _flatten_strings(item)
