"""Which keys a script will probably need next.

A script waits for each key that it has not declared. But such keys seldom come alone: a script that
empties a queue needs the keys of one job after the other. Their names differ in one part only. That part
is an *element* of something that the script has read, such as a list of ids, or else a number. So the
question for one of these keys asks for the next ones too.

Rule 1: a wrong guess costs little. A *walk* through such keys asks for twice as many as were needed of
those that it asked for before. If none was needed, it stops, until scripts go on step by step.
Rule 2: a list costs nothing until a key is missing, and then no more than a part of the question does,
however long the list is.

No I/O. ``kvstore/scripts/worker_state.py`` asks the questions.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, count, islice
from typing import Final

from kvstore.protocol.replies import Pieces

_AHEAD_MAX: Final = 256  # keys of a walk in one question
_FIRST: Final = 4  # the same when scripts use an element in such a name for the first time
_NEAR: Final = 10  # it looks at so many elements for one whose key is not here

_READ_MAX: Final = 4  # replies in which it looks for the parts of a name
_INDEXED: Final = 500  # elements of a reply that it takes in for each key that is missing
_WALKS_MAX: Final = 100
_USUAL_MAX: Final = 10

# Where an element may begin and end in a name: beside anything but letters and digits, and where digits
# meet letters. Few such places are before an element, and few behind it. In itself it may have many.
_START: Final = re.compile(rb"(?<![0-9A-Za-z\x80-\xff])|(?<=[A-Za-z\x80-\xff])(?=[0-9])")
_END: Final = re.compile(rb"(?![0-9A-Za-z\x80-\xff])|(?<=[0-9])(?=[A-Za-z\x80-\xff])")
_PLACES_MAX: Final = 8
_NAME_BYTES_MAX: Final = 500

_NUMBERED: Final = re.compile(rb"(|.*\D)([1-9]\d{0,17})(\D*)", re.DOTALL)

Around = tuple[bytes, bytes]  # what stands before and behind the element in the names of keys


class Walk:
    """How scripts go through keys whose names differ in one part only."""

    def __init__(self, place: int, step: int, trust: int) -> None:
        self.place = place  # of the last key that was missing, among the elements
        self.step = step  # from there to the next one
        self.trust = trust  # how many keys are worth asking for
        self.ahead = 0  # how many came with the last one that was missing
        self.used = 0  # how many of these were needed since
        self.next: bytes | None = None  # the element that should come next

    @property
    def earned(self) -> int:
        """How many keys are worth asking for by now."""
        return min(2 * self.used, _AHEAD_MAX) if self.ahead else self.trust

    def go_to(self, place: int) -> None:
        """The key at this place is missing."""
        way = place - self.place
        if not self.ahead:
            self.trust = int(way == self.step)
            self.step = way or self.step
        elif 0 < way / (self.step * (self.ahead + 1)) < 2:
            self.trust = self.earned
            self.step = round(way / (self.used + 1)) or self.step  # it may leave some out
        else:  # far from those that came
            self.trust = 0
        self.place, self.ahead, self.used = place, 0, 0


class _Numbers:
    """All numbers, as elements."""

    def __init__(self) -> None:
        self.walks: dict[Around, Walk] = {}

    def begin(self, place: int, last: Walk | None) -> Walk:
        """A walk that begins here."""
        return Walk(place, 1, 0)

    def beyond(self, place: int, step: int) -> Iterator[bytes]:
        """The elements that follow."""
        while (place := place + step) > 0:
            yield b"%d" % place


class _Elements:
    """What a script has read at once, as far as it was looked at."""

    def __init__(self, reply: Iterable[object], size: int) -> None:
        self.size = size
        self.found_at = 0  # when a name had one of them
        self.walks: dict[Around, Walk] = {}
        self._rest = _words(reply)
        self._words: list[bytes] = []
        self._places: dict[bytes, int] = {}

    def look_further(self) -> bool:
        """Take in some more. False: that was all."""
        words, start = [*islice(self._rest, _INDEXED)], len(self._words)
        self._words += words
        deque(map(self._places.setdefault, words, count(start)), maxlen=0)
        return bool(words)

    def place(self, word: bytes) -> int | None:
        return self._places.get(word)

    def usual_parts(self, name: bytes) -> Iterator[tuple[int, int]]:
        """Where an element would begin and end in a name like the latest ones."""
        for before, after in islice(reversed(self.walks), _USUAL_MAX):
            if name.startswith(before) and name.endswith(after):
                yield len(before), len(name) - len(after)

    def begin(self, place: int, last: Walk | None) -> Walk:
        """A walk that begins here. ``last`` went through other elements with such keys."""
        is_end = next(self.beyond(place, 1), None) is None
        if last is None:
            trust = _FIRST
        else:
            trust = last.earned or int(last.next == self._words[place])
        return Walk(place, -1 if is_end else 1, trust)

    def beyond(self, place: int, step: int) -> Iterator[bytes]:
        """The elements that follow."""
        place += step
        while place >= 0 and (place < len(self._words) or self.look_further()):
            if place < len(self._words):
                yield self._words[place]
                place += step


class ReadAhead:
    """Follows what scripts read, and guesses what they need next."""

    def __init__(self) -> None:
        self._read: list[_Elements] = []  # by the script that runs, the last one at the end
        self._numbers = _Numbers()
        self._habits: dict[Around, Walk] = {}  # the last walks through elements, of any script
        self._names_count = 0

    def note(self, reply: object) -> None:
        """The script has got this."""
        if isinstance(reply, list | dict) and len(reply) > 1 and not isinstance(reply, Pieces):
            self._note(_Elements(reply, len(reply)))

    def note_popped(self, reply: object, others: Iterator[object]) -> None:
        """It has got this from a queue, which has the ``others`` now. They are read only if a key is missing."""
        self._note(_Elements(chain((reply,), others), 1))

    def _note(self, elements: _Elements) -> None:
        read = self._read
        if len(read) == _READ_MAX:  # a short one that was of no use yet has to go
            last = read[-1]
            if last.found_at or last.size > elements.size:
                last = min(read, key=lambda each: (each.found_at, each.size))
            read.remove(last)
        read.append(elements)

    def end_script(self) -> None:
        """Forget what it has read."""
        self._read = []

    def next_keys(self, key: bytes, is_new: Callable[[bytes], bool]) -> Mapping[bytes, Walk]:
        """The keys that scripts will probably need after this one, which is missing, each with its walk.

        The walk has to hear which of them came, and which were needed. Keys that are not ``new`` are here.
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
        """What may change from this name to the next one: the longest part first, and then its last number."""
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
        """The walk that has come to this place."""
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
    """Keep the latest walks."""
    walks.pop(around, None)
    walks[around] = walk
    if len(walks) > _WALKS_MAX:
        del walks[next(iter(walks))]


def _parts(name: bytes) -> Sequence[tuple[int, int]]:
    """Where each part of a name that may be an element begins and ends, the longest first."""
    starts = [found.start() for found in islice(_START.finditer(name), _PLACES_MAX)]
    ends = deque((found.start() for found in _END.finditer(name)), _PLACES_MAX)
    parts = [(start, end) for start in starts for end in ends if start < end]
    return sorted(parts, key=lambda part: part[0] - part[1])


def _words(reply: Iterable[object]) -> Iterator[bytes]:
    """The words of a reply, however they are nested."""
    for item in reply.items() if isinstance(reply, dict) else reply:
        if isinstance(item, bytes):
            if len(item) <= _NAME_BYTES_MAX:
                yield item
        elif isinstance(item, list | tuple | dict):
            yield from _words(item)
