"""Prefetching: predicts the keys that a script will need next.

A script waits for a round trip for each undeclared key. But such keys seldom come alone: a script
that drains a queue needs the keys of one job after another, and their names differ in only one
segment. That segment is a number, or an *element* of a reply that the script has read, such as a
list of ids. So the fetch for one such key includes the next ones.

Rule 1: a wrong guess is cheap. An access pattern prefetches twice as many keys as were used from
its previous prefetch. If none was used, it stops until scripts access keys sequentially again.
Rule 2: a reply costs nothing until a key misses, and then only a fraction of the fetch, however
long it is.

No I/O: ``kvstore/scripts/worker_state.py`` does the fetching.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, count, islice
from typing import Final

from kvstore.protocol.replies import Pieces

_AHEAD_MAX: Final = 256  # keys that one pattern prefetches at a time
_FIRST: Final = 4  # for a key template seen for the first time
_NEAR: Final = 10  # elements to scan for each uncached key to prefetch

_READ_MAX: Final = 4  # recent replies searched for segments of a key name
_INDEXED: Final = 500  # elements of a reply indexed per miss
_WALKS_MAX: Final = 100
_USUAL_MAX: Final = 10

# Where an element may start and end in a key name: next to a non-alphanumeric byte, or between
# digits and letters. Few such boundaries precede or follow an element, but it may contain many.
_START: Final = re.compile(rb"(?<![0-9A-Za-z\x80-\xff])|(?<=[A-Za-z\x80-\xff])(?=[0-9])")
_END: Final = re.compile(rb"(?![0-9A-Za-z\x80-\xff])|(?<=[0-9])(?=[A-Za-z\x80-\xff])")
_PLACES_MAX: Final = 8
_NAME_BYTES_MAX: Final = 500

_NUMBERED: Final = re.compile(rb"(|.*\D)([1-9]\d{0,17})(\D*)", re.DOTALL)

Around = tuple[bytes, bytes]  # the prefix and suffix around the element in a key name


class Walk:
    """A strided scan over keys whose names differ in only one segment."""

    def __init__(self, place: int, step: int, trust: int) -> None:
        self.place = place  # of the last missed key, among the elements
        self.step = step  # the stride
        self.trust = trust  # how many keys to prefetch
        self.ahead = 0  # keys prefetched with the last miss
        self.used = 0  # how many of those were used
        self.next: bytes | None = None  # the element expected next

    @property
    def earned(self) -> int:
        """The prefetch window that the hits so far justify."""
        return min(2 * self.used, _AHEAD_MAX) if self.ahead else self.trust

    def go_to(self, place: int) -> None:
        """Update the stride and the window after a miss at ``index``."""
        way = place - self.place
        if not self.ahead:
            self.trust = int(way == self.step)
            self.step = way or self.step
        elif 0 < way / (self.step * (self.ahead + 1)) < 2:
            self.trust = self.earned
            self.step = round(way / (self.used + 1)) or self.step  # the script may skip elements
        else:  # far from the prefetched keys
            self.trust = 0
        self.place, self.ahead, self.used = place, 0, 0


class _Numbers:
    """The positive integers, as a source of elements."""

    def __init__(self) -> None:
        self.walks: dict[Around, Walk] = {}

    def begin(self, place: int, last: Walk | None) -> Walk:
        return Walk(place, 1, 0)

    def beyond(self, place: int, step: int) -> Iterator[bytes]:
        while (place := place + step) > 0:
            yield b"%d" % place


class _Elements:
    """The strings in one reply, indexed lazily."""

    def __init__(self, reply: Iterable[object], size: int) -> None:
        self.size = size
        self.found_at = 0  # the miss count when a key name last contained one of them
        self.walks: dict[Around, Walk] = {}
        self._rest = _words(reply)
        self._words: list[bytes] = []
        self._places: dict[bytes, int] = {}

    def look_further(self) -> bool:
        """Index the next elements. Returns False if there were none."""
        words, start = [*islice(self._rest, _INDEXED)], len(self._words)
        self._words += words
        deque(map(self._places.setdefault, words, count(start)), maxlen=0)
        return bool(words)

    def place(self, word: bytes) -> int | None:
        return self._places.get(word)

    def usual_parts(self, name: bytes) -> Iterator[tuple[int, int]]:
        """Yield the element's span in ``name`` for each recent template that matches."""
        for before, after in islice(reversed(self.walks), _USUAL_MAX):
            if name.startswith(before) and name.endswith(after):
                yield len(before), len(name) - len(after)

    def begin(self, place: int, last: Walk | None) -> Walk:
        """Start a pattern at ``index``. ``last`` is the same template's pattern from an earlier reply."""
        is_end = next(self.beyond(place, 1), None) is None
        if last is None:
            trust = _FIRST
        else:
            trust = last.earned or int(last.next == self._words[place])
        return Walk(place, -1 if is_end else 1, trust)

    def beyond(self, place: int, step: int) -> Iterator[bytes]:
        place += step
        while place >= 0 and (place < len(self._words) or self.look_further()):
            if place < len(self._words):
                yield self._words[place]
                place += step


class ReadAhead:
    """Observes the replies that scripts get, and predicts the keys that they need next."""

    def __init__(self) -> None:
        self._read: list[_Elements] = []  # of the running script, newest last
        self._numbers = _Numbers()
        self._habits: dict[Around, Walk] = {}  # the latest pattern per template, across scripts
        self._names_count = 0

    def note(self, reply: object) -> None:
        """Remember a multi-element reply as a source of key names."""
        if isinstance(reply, list | dict) and len(reply) > 1 and not isinstance(reply, Pieces):
            self._note(_Elements(reply, len(reply)))

    def note_popped(self, reply: object, others: Iterator[object]) -> None:
        """Remember a popped element and the queue's remaining ``others``, which are read only on a miss."""
        self._note(_Elements(chain((reply,), others), 1))

    def _note(self, elements: _Elements) -> None:
        read = self._read
        if len(read) == _READ_MAX:  # evict a short reply that has not helped yet
            last = read[-1]
            if last.found_at or last.size > elements.size:
                last = min(read, key=lambda each: (each.found_at, each.size))
            read.remove(last)
        read.append(elements)

    def end_script(self) -> None:
        """Forget the script's replies."""
        self._read = []

    def next_keys(self, key: bytes, is_new: Callable[[bytes], bool]) -> Mapping[bytes, Walk]:
        """Return the keys likely to be needed after this missed one, each with its pattern.

        The caller updates the pattern's ``prefetched`` and ``used`` counts. ``is_new`` filters out
        cached keys.
        """
        if len(key) > _NAME_BYTES_MAX:
            return {}
        for elements, around, place in self._elements_in(key):
            walk = self._walk(elements, around, place)
            if walk.trust:
                before, after = around
                near = islice(elements.beyond(place, walk.step), _NEAR * walk.trust)
                names = (b"%b%b%b" % (before, each, after) for each in near)
                return dict.fromkeys(islice(filter(is_new, names), walk.trust), walk)
        return {}

    def _elements_in(self, key: bytes) -> Iterator[tuple[_Elements | _Numbers, Around, int]]:
        """Yield the segments of a key that may vary: the longest match first, its last number at the end."""
        if self._read:
            self._names_count += 1
            for read in self._read:
                read.look_further()
            parts = [part for read in self._read for part in read.usual_parts(key)]
            for start, end in dict.fromkeys([*parts, *_parts(key)]):
                for read in reversed(self._read):
                    place = read.place(key[start:end])
                    if place is not None:
                        read.found_at = self._names_count
                        yield read, (key[:start], key[end:]), place
        if numbered := _NUMBERED.fullmatch(key):
            before, digits, after = numbered.groups()
            yield self._numbers, (before, after), int(digits)

    def _walk(self, elements: _Elements | _Numbers, around: Around, place: int) -> Walk:
        """Return the template's pattern, started at or advanced to ``index``."""
        walk = elements.walks.get(around)
        if walk is None:
            walk = elements.begin(place, self._habits.get(around))
        else:
            walk.go_to(place)
        _keep(elements.walks, around, walk)
        if elements is not self._numbers:
            walk.next = next(elements.beyond(place, walk.step), None)
            _keep(self._habits, around, walk)
        return walk


def _keep(walks: dict[Around, Walk], around: Around, walk: Walk) -> None:
    """Store a pattern, evicting the least recently used one if there are too many."""
    walks.pop(around, None)
    walks[around] = walk
    if len(walks) > _WALKS_MAX:
        del walks[next(iter(walks))]


def _parts(name: bytes) -> Sequence[tuple[int, int]]:
    """Return the spans of a name that could be an element, longest first."""
    starts = [found.start() for found in islice(_START.finditer(name), _PLACES_MAX)]
    ends = deque((found.start() for found in _END.finditer(name)), _PLACES_MAX)
    parts = [(start, end) for start in starts for end in ends if start < end]
    return sorted(parts, key=lambda part: part[0] - part[1])


def _words(reply: Iterable[object]) -> Iterator[bytes]:
    """Yield the strings of a reply, at any depth."""
    for item in reply.items() if isinstance(reply, dict) else reply:
        if isinstance(item, bytes):
            if len(item) <= _NAME_BYTES_MAX:
                yield item
        elif isinstance(item, list | tuple | dict):
            yield from _words(item)
