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

No I/O: ``kvstore/node/scripts/worker_store_cache.py`` does the fetching.
"""

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, count, islice
from typing import Final

from kvstore.protocol.replies import ChunkedBytes

# The most keys to prefetch at once for one key template, such as ``job:<id>``.
_WINDOW_MAX: Final = 256
# How many keys to prefetch when a script first needs an uncached key of a series, such as
# ``job:<id>``.
_INITIAL_WINDOW: Final = 4
# Predicted keys may be cached already. To find N that are not, try at most N times this many ids.
_SCAN_FACTOR: Final = 10

# A script often builds key names from ids that an earlier command returned. This many of its recent
# replies are remembered, to predict such names.
_REPLIES_MAX: Final = 4
# The replies that a script receives are a source of ids for prefetching. Most scripts never miss
# the cache, so a reply is at first only appended to a list. The list is examined at a cache miss,
# or when it reaches this length.
_PENDING_MAX: Final = 12
# To find a key's id in a recent reply, the prefetcher builds a dict of the reply's strings. It adds
# only this many strings each time a script needs an uncached key, so that a long reply causes no
# long delay.
_INDEX_STEP: Final = 500
_PATTERNS_MAX: Final = 100
_RECENT_TEMPLATES_MAX: Final = 10

# The prefetcher must guess which part of a key name is an id, such as ``7`` in ``job:7:lock``.
# These patterns find where an id may start and end: next to punctuation, or between digits and
# letters.
#
# Only the first _BOUNDARIES_MAX starts and the last _BOUNDARIES_MAX ends are tried. The ones in
# between are probably inside a long id, such as a UUID.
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
        # Where the script was in the series when it last needed an uncached key. For ids from a
        # reply, this is the position of that key's id in the reply. For numbered keys (``job:7``,
        # ``job:8``, ...), it is the number itself.
        self.index = index
        # The stride through the ids: 1 if the script uses each id, 2 if it skips every other, and
        # -1 if it goes backwards.
        self.step = step
        self.window = window  # how many keys to prefetch
        self.prefetched = 0  # how many keys were prefetched at the last cache miss
        self.used = 0  # how many of the prefetched keys the script has used
        self.next: bytes | None = None  # the id that the script will probably use next

    @property
    def next_window(self) -> int:
        """How many keys to prefetch next. If the script used N of the last ones, it is 2 * N."""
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
            # The script may be skipping ids, as in ``job:2``, ``job:4``. Estimate the stride:
            # divide how far the script has advanced since the last miss by how many keys it has
            # accessed on the way.
            self.step = round(distance / (self.used + 1)) or self.step
        # The prediction was wrong: the script has jumped far ahead, or changed direction. Stop
        # prefetching.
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
    """The strings in one command's reply, which a script may use as ids in key names.

    For example, after LRANGE returns [7, 9], the script may read ``job:7`` and ``job:9``. The dict
    from string to position is built a little at a time, by ``index_more``.
    """

    def __init__(self, reply: Iterable[object], size: int) -> None:
        self.size = size
        # When this reply was last useful, meaning that it contained the id of an uncached key. The
        # clock is the prefetcher's count of cache misses, and 0 means never. The reply that was
        # useful least recently is forgotten first.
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
        """Match ``name`` against recent key templates, and yield the id's (start, end) for each.

        For example, if ``job:<id>:lock`` was seen, then ``job:42:lock`` yields (4, 6).
        """
        for before, after in islice(reversed(self.patterns), _RECENT_TEMPLATES_MAX):
            if name.startswith(before) and name.endswith(after):
                yield len(before), len(name) - len(after)

    def start_pattern(self, index: int, last: AccessPattern | None) -> AccessPattern:
        """Return a first prediction of how a script will go through the ids in this reply.

        The script has just used the id at ``index``. ``last`` is the previous prediction for the
        same key template (``job:<id>``, for example), or None. The more accurate ``last`` was, the
        more keys are prefetched at first.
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
        # The script's newest replies, each with its length. Appending here is cheap, and most
        # scripts never need a prefetch. A cache miss moves them to ``_replies``, and so does
        # reaching _PENDING_MAX items.
        self._pending: list[tuple[Iterable[object], int]] = []
        self._numbers = _NumberSequence()
        # The latest prediction for each key template, such as ``job:<id>``. Its accuracy decides
        # how many keys are prefetched at first for the next script.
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
        """Note a popped element and the rest of its queue, to predict the script's next keys.

        For example, a script that pops 7 and reads ``job:7`` will probably do the same for the next
        id in the queue. ``others`` lazily yields the rest of the queue. It is read only if the
        script needs an uncached key.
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
        # Keep at most _REPLIES_MAX replies. A reply is useful when it contains the id of an
        # uncached key. Drop the newest reply if it has never been useful, and is at most as long as
        # the reply being added. Otherwise drop the reply that was useful least recently.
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
                # If these ids give no uncached key, try the next source of ids. For example, after
                # ``job:7`` the script's queue may have no more ids, but counting up still gives
                # ``job:8``.
                if ahead := dict.fromkeys(islice(filter(is_new, names), pattern.window), pattern):
                    return ahead
        return {}

    def _find_variable_segments(
        self, key: bytes
    ) -> Iterator[tuple[_ReplyElements | _NumberSequence, KeyTemplate, int]]:
        """Yield each guess at which part of a key name is an id, best guess first.

        A guess is (source, template, position). The source is a recent reply that contains the id,
        or the sequence of all numbers. The template is the text before and after the id. The
        position is the id's index in the source. The order is:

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
        """Record a cache miss for a key that fits ``template``, and return the new prediction.

        ``elements`` is the sequence of ids that the script is going through, and ``index`` is the
        position of this key's id in it.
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
    """Store a key template's prediction, evicting the least recently used one if needed."""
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
