"""Prefetching: predicts the keys that a script will need next.

A script waits for a round trip to the server for each undeclared key that is not cached (a *miss*).
But such keys seldom come alone: a script that drains a queue needs the keys of one job after
another, and their names differ in only one segment. That segment is a number, or an *element* of a
reply that the script has read, such as a list of ids. So the fetch for ``job:7`` also asks for
``job:8`` and ``job:9``.

Rule 1: a wrong guess is cheap. If the script used N of the keys prefetched last time, 2 * N keys
are prefetched next time. If it used none, prefetching stops until scripts access keys sequentially
again.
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

_WINDOW_MAX: Final = 256  # the most keys to prefetch at once from one series, such as ``job:<id>``
# How many keys to prefetch when a script first needs an uncached key of a series, such as
# ``job:<id>``.
_INITIAL_WINDOW: Final = 4
# To find N uncached keys to prefetch, look at no more than this many times N elements.
_SCAN_FACTOR: Final = 10

# A script often builds key names from ids that an earlier command returned. This many of its recent
# replies are remembered, to predict such names.
_REPLIES_MAX: Final = 4
# A script's replies are at first only appended to a list. They are processed once the list is this
# long, or when the script needs an uncached key. Most scripts never do, and so pay almost nothing
# for prefetching.
_PENDING_MAX: Final = 12
# The strings in a reply are indexed in steps, so that a long reply causes no long delay. Each cache
# miss indexes this many more strings of each remembered reply.
_INDEX_STEP: Final = 500
_PATTERNS_MAX: Final = 100
_RECENT_TEMPLATES_MAX: Final = 10

# To predict key names, the prefetcher must guess which part of a name is an id, such as ``7`` in
# ``job:7:lock``. These patterns find the possible starts and ends of that part: next to
# punctuation, or between digits and letters. A UUID contains many such boundaries, but the text
# around it has few. So only the first _BOUNDARIES_MAX starts and the last _BOUNDARIES_MAX ends are
# tried.
_START: Final = re.compile(rb"(?<![0-9A-Za-z\x80-\xff])|(?<=[A-Za-z\x80-\xff])(?=[0-9])")
_END: Final = re.compile(rb"(?![0-9A-Za-z\x80-\xff])|(?<=[0-9])(?=[A-Za-z\x80-\xff])")
_BOUNDARIES_MAX: Final = 8
_NAME_BYTES_MAX: Final = 500

_NUMBERED: Final = re.compile(rb"(|.*\D)([1-9]\d{0,17})(\D*)", re.DOTALL)

# The fixed text before and after the id in a key name: (b"job:", b":lock") for ``job:7:lock``.
KeyTemplate = tuple[bytes, bytes]


class AccessPattern:
    """Tracks a script's progress through a series of keys, such as ``job:7``, ``job:8``, ...

    The script may get the ids (7, 8, ...) by counting, or from a list that a command such as LRANGE
    has returned.
    """

    def __init__(self, index: int, step: int, window: int) -> None:
        # How far the script had got in the list of ids at its last cache miss. If the script
        # counts, this is the id itself.
        self.index = index
        self.step = step  # 1 if the script uses every id, 2 if every second, -1 if backwards
        self.window = window  # how many keys to prefetch
        self.prefetched = 0  # how many keys were prefetched at the last cache miss
        self.used = 0  # how many of the prefetched keys the script has used
        self.next: bytes | None = None  # the id that the script will probably use next

    @property
    def next_window(self) -> int:
        """How many keys to prefetch next: twice as many as were used of the last prefetch."""
        return min(2 * self.used, _WINDOW_MAX) if self.prefetched else self.window

    def record_miss(self, index: int) -> None:
        """Update the prediction after the script has needed a key that was not cached.

        ``index`` is the position of that key's id in the list of ids that the script is working
        through.
        """
        distance = index - self.index
        if not self.prefetched:
            self.window = int(distance == self.step)
            self.step = distance or self.step
        elif 0 < distance / (self.step * (self.prefetched + 1)) < 2:
            self.window = self.next_window
            # The script may use only every second or third id. Estimate its stride from how far it
            # has advanced, and how many keys it used on the way.
            self.step = round(distance / (self.used + 1)) or self.step
        # The script has gone far past the prefetched keys, or has turned back. Stop prefetching.
        else:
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
    """The strings in a reply that a script has received. It may use them as ids in key names.

    An index from string to position is built lazily: each cache miss adds some more strings.
    """

    def __init__(self, reply: Iterable[object], size: int) -> None:
        self.size = size
        # When this reply last helped to predict a key, as the number of that cache miss. 0 means
        # never. The reply with the lowest number is forgotten first.
        self.found_at = 0
        self.patterns: dict[KeyTemplate, AccessPattern] = {}
        self._rest = _flatten_strings(reply)
        self._strings: list[bytes] = []
        self._indexes: dict[bytes, int] = {}

    def index_more(self) -> bool:
        """Index up to _INDEX_STEP more of the reply's strings. Return False if none were left."""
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

        ``last`` is the tracker from the previous time that a script read such keys (``job:<id>``,
        for example), or None. The better its predictions were, the more keys are prefetched at
        first.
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
        # The newest replies that the script has received, each with its length. They are not
        # processed yet, because a script without cache misses needs no prefetching. A cache miss,
        # or a list of _PENDING_MAX items, moves them to ``_replies``.
        self._pending: list[tuple[Iterable[object], int]] = []
        self._numbers = _NumberSequence()
        # For each key template, such as ``job:<id>``: how the last script went through those keys.
        # The next script starts its prefetching from that.
        self._last_patterns: dict[KeyTemplate, AccessPattern] = {}
        self._miss_count = 0

    def observe_reply(self, reply: object) -> None:
        """Remember a list or map reply. Its elements help to predict the script's next keys.

        For example, a script that gets [7, 9] from LRANGE may read ``job:7`` and ``job:9`` next.
        """
        if (
            isinstance(reply, (list, dict))
            and len(reply) > 1
            and not isinstance(reply, ChunkedBytes)
        ):
            self._hold(reply, len(reply))

    def observe_pop(self, reply: object, others: Iterator[object]) -> None:
        """Remember a popped element and the elements behind it, to predict the script's next keys.

        For example, a script that pops 7 and reads ``job:7`` will probably do the same for the next
        id in the queue. ``others`` yields those next elements, and is read only on a cache miss.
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
        # If the list is full, drop one reply. Drop the newest if it has not helped to predict any
        # key, unless it is longer than the reply being added. Otherwise drop the reply that has
        # gone longest without helping.
        if len(read) == _REPLIES_MAX:
            last = read[-1]
            if last.found_at or last.size > elements.size:
                last = min(read, key=lambda each: (each.found_at, each.size))
            read.remove(last)
        read.append(elements)

    def end_script(self) -> None:
        """Forget the replies that the finished script received from its commands."""
        self._replies, self._pending = [], []

    def predict_keys(
        self, key: bytes, is_new: Callable[[bytes], bool]
    ) -> Mapping[bytes, AccessPattern]:
        """Return the keys that the script will probably need after ``key``, which was not cached.

        Each key maps to the ``AccessPattern`` that predicted it. The caller must increment that
        object's ``prefetched`` when it fetches the key, and its ``used`` when the script reads the
        key. ``is_new`` returns False for a key that need not be fetched.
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
                # If this guess yields no uncached key, try the next guess. For example, a script
                # has popped 7 and read ``job:7``. The queue is empty now and predicts nothing, but
                # counting up predicts ``job:8``.
                if ahead := dict.fromkeys(islice(filter(is_new, names), pattern.window), pattern):
                    return ahead
        return {}

    def _find_variable_segments(
        self, key: bytes
    ) -> Iterator[tuple[_ReplyElements | _NumberSequence, KeyTemplate, int]]:
        """Yield each guess at which part of a key name is an id, best guess first.

        A guess is (the list of ids, the text around the id, the id's position in the list). The
        order is:

        1. parts that occur in a recent reply, and fit a known template such as ``job:<id>``;
        2. other parts that occur in a recent reply, from longest to shortest;
        3. the last number in the name.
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
        """Record a cache miss for a key that fits ``template``, such as ``job:<id>``.

        The key's id is at position ``index`` in ``elements``. Return the template's
        ``AccessPattern``, which the first miss creates.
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
