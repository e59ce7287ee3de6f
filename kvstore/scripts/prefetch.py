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
# How many keys to prefetch at the first miss of a new kind of key name, such as ``job:<id>``.
_INITIAL_WINDOW: Final = 4
# To find N uncached keys to prefetch, look at no more than this many times N elements.
_SCAN_FACTOR: Final = 10

# How many of a script's recent replies are searched for the id in a missed key's name.
_REPLIES_MAX: Final = 4
# Replies are only put in a list until this many have gathered, or until a key is not in the cache.
# Most scripts find all their keys cached, and so pay almost nothing for prefetching.
_PENDING_MAX: Final = 12
# Each cache miss adds this many more strings of each recent reply to that reply's lookup table.
_INDEX_STEP: Final = 500
_PATTERNS_MAX: Final = 100
_RECENT_TEMPLATES_MAX: Final = 10

# These find where an id may start and end within a key name: next to a non-alphanumeric byte, or
# between digits and letters. An id such as a UUID contains many such boundaries, but the text
# before and after it has few. So only the first _BOUNDARIES_MAX starts and the last _BOUNDARIES_MAX
# ends are tried.
_START: Final = re.compile(rb"(?<![0-9A-Za-z\x80-\xff])|(?<=[A-Za-z\x80-\xff])(?=[0-9])")
_END: Final = re.compile(rb"(?![0-9A-Za-z\x80-\xff])|(?<=[0-9])(?=[A-Za-z\x80-\xff])")
_BOUNDARIES_MAX: Final = 8
_NAME_BYTES_MAX: Final = 500

_NUMBERED: Final = re.compile(rb"(|.*\D)([1-9]\d{0,17})(\D*)", re.DOTALL)

# The fixed text before and after the id in a key name: (b"job:", b":lock") for ``job:7:lock``.
KeyTemplate = tuple[bytes, bytes]


class AccessPattern:
    """Tracks a script's progress through a series of keys, such as ``job:7``, ``job:8``, ...

    The ids in the key names come from a sequence: the integers, or the strings of a reply that the
    script has read.
    """

    def __init__(self, index: int, step: int, window: int) -> None:
        # The position in that sequence of the id in the last key that was not in the cache.
        self.index = index
        self.step = step  # how many positions the script advances from one key to the next
        self.window = window  # how many keys to prefetch
        self.prefetched = 0  # keys prefetched with the last miss
        self.used = 0  # how many of those were used
        self.next: bytes | None = None  # the id expected in the next key name

    @property
    def next_window(self) -> int:
        """How many keys to prefetch next: twice as many as were used of the last prefetch."""
        return min(2 * self.used, _WINDOW_MAX) if self.prefetched else self.window

    def record_miss(self, index: int) -> None:
        """Adapt the step and the number of keys to prefetch, after a key was not in the cache.

        ``index`` is the position of that key's id in the sequence of ids.
        """
        distance = index - self.index
        if not self.prefetched:
            self.window = int(distance == self.step)
            self.step = distance or self.step
        elif 0 < distance / (self.step * (self.prefetched + 1)) < 2:
            self.window = self.next_window
            # Estimate the step anew, because the script may use only every second or third id.
            self.step = round(distance / (self.used + 1)) or self.step
        else:  # the script has jumped away from the prefetched keys, so stop prefetching
            self.window = 0
        self.index, self.prefetched, self.used = index, 0, 0


class _NumberSequence:
    """The ids 1, 2, 3, ..., for predicting key names that contain a counter."""

    def __init__(self) -> None:
        self.patterns: dict[KeyTemplate, AccessPattern] = {}

    def start_pattern(self, index: int, last: AccessPattern | None) -> AccessPattern:
        return AccessPattern(index, 1, 0)

    def elements_after(self, index: int, step: int) -> Iterator[bytes]:
        while (index := index + step) > 0:
            yield b"%d" % index


class _ReplyElements:
    """The strings in one reply, which a script may use as ids in key names.

    The table for looking them up is built bit by bit, and only when keys are not in the cache.
    """

    def __init__(self, reply: Iterable[object], size: int) -> None:
        self.size = size
        # When one of these strings was last found in the name of an uncached key, measured by the
        # prefetcher's count of cache misses. 0 means never. The least useful reply is forgotten
        # first.
        self.found_at = 0
        self.patterns: dict[KeyTemplate, AccessPattern] = {}
        self._rest = _flatten_strings(reply)
        self._strings: list[bytes] = []
        self._indexes: dict[bytes, int] = {}

    def index_more(self) -> bool:
        """Add the reply's next strings to the lookup table. Return False if none were left."""
        strings, start = [*islice(self._rest, _INDEX_STEP)], len(self._strings)
        self._strings += strings
        deque(map(self._indexes.setdefault, strings, count(start)), maxlen=0)
        return bool(strings)

    def index_of(self, element: bytes) -> int | None:
        return self._indexes.get(element)

    def template_spans(self, name: bytes) -> Iterator[tuple[int, int]]:
        """Yield the (start, end) of the id in ``name``, for each recently seen key form that fits.

        For example, if ``job:<id>:lock`` was seen, then ``job:42:lock`` yields (4, 6).
        """
        for before, after in islice(reversed(self.patterns), _RECENT_TEMPLATES_MAX):
            if name.startswith(before) and name.endswith(after):
                yield len(before), len(name) - len(after)

    def start_pattern(self, index: int, last: AccessPattern | None) -> AccessPattern:
        """Start tracking a script that uses this reply's strings as ids, beginning at ``index``.

        ``last`` tracked keys of the same form, such as ``job:<id>``, for an earlier reply. If there
        is one, its success decides how many keys are prefetched at first.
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
    """Predicts the keys that a script will need next, from the replies that it has got so far."""

    def __init__(self) -> None:
        self._replies: list[_ReplyElements] = []  # the running script's replies, newest last
        # The script's newest replies, each with its length. They are moved to ``_replies`` only
        # when a key is not in the cache, or when too many have gathered.
        self._pending: list[tuple[Iterable[object], int]] = []
        self._numbers = _NumberSequence()
        # The latest access pattern for each form of key name, such as ``job:<id>``. It outlives the
        # script, so that the next script starts with what was learned.
        self._last_patterns: dict[KeyTemplate, AccessPattern] = {}
        self._miss_count = 0

    def observe_reply(self, reply: object) -> None:
        """Remember a multi-element reply, because the script may build key names from it."""
        if (
            isinstance(reply, (list, dict))
            and len(reply) > 1
            and not isinstance(reply, ChunkedBytes)
        ):
            self._hold(reply, len(reply))

    def observe_pop(self, reply: object, others: Iterator[object]) -> None:
        """Remember a popped element and those next in its queue, as they may be ids in key names.

        ``others`` yields the next elements. It is read only if the script needs a key that is not
        cached.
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
        # Make room. Forget the newest reply if it has never predicted a key and is no longer than
        # the new one. Otherwise forget the reply that was useful least recently.
        if len(read) == _REPLIES_MAX:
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
        """Return the keys that the script will probably need after ``key``, which was not cached.

        Each key maps to the access pattern that predicted it. The caller must count in the pattern
        how many of its keys were ``prefetched`` and ``used``. ``is_new`` returns False for a key
        that need not be fetched.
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
                # If this sequence of ids predicts no uncached key, try the next sequence. For
                # example, the queue that the id was popped from may be empty, but counting up from
                # the id still finds the next jobs.
                if ahead := dict.fromkeys(islice(filter(is_new, names), pattern.window), pattern):
                    return ahead
        return {}

    def _find_variable_segments(
        self, key: bytes
    ) -> Iterator[tuple[_ReplyElements | _NumberSequence, KeyTemplate, int]]:
        """Yield each guess at which part of a key name is an id, best guess first.

        A guess is (the sequence that has the id, the text around the id, the id's position in the
        sequence). Parts that occur in a recent reply come first: those in a form of key name that
        was seen before, then the others from longest to shortest. The final guess is the last
        number in the name.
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
        """Record a cache miss, and return the access pattern for this form of key name.

        ``index`` is the position of the key's id in ``elements``. The first miss creates the
        pattern.
        """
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
    """Return the (start, end) of each part of a key name that could be an id, longest first."""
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
