"""Groups keys by prefix for the memory report, and chooses the prefixes worth reporting.

A key's *prefix* is the part of its name before the first id: ``bull:mail:`` for
``bull:mail:123:logs``. An id such as ``alice`` looks like an ordinary word, which results in many
tiny prefixes. So a prefix with little memory is *rolled up* into its parent, for example
``user:alice:`` into ``user:``. The root is the empty prefix.

A ``UsageTable`` of prefixes counts each key once. The report's rows overlap instead (``nest``): each
counts all keys that begin with its prefix.
"""

import re
import struct
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import reduce
from typing import Final, NamedTuple

PREFIX_CHARS_MAX: Final = 128
_SEPARATORS: Final = r"-:./_|#@= "
# Matches a key's prefix: its leading words, each with the separator after it. For
# ``user:4711:cart`` that is ``user:``. A segment with more than two digits is taken for an id and
# ends the prefix, so v2, oauth2 and Django's ``:1:`` are still words.
#
# If that finds no prefix, the letters before a number are used: ``user`` for ``user123``.
_PREFIX: Final = re.compile(
    rf"(?:[^{_SEPARATORS}0-9]*(?:[0-9][^{_SEPARATORS}0-9]*){{0,2}}[{_SEPARATORS}])+"
    rf"|[A-Za-z]+(?=[0-9]+(?:[{_SEPARATORS}]|$))|"
)

# A prefix is reported only if it has at least this fraction of all bytes.
_TOP_LEVEL_SHARE_MIN: Final = 0.001
_NESTED_SHARE_MIN: Final = 0.01
# A nested prefix also needs this fraction of its parent's bytes. Otherwise it is probably one of
# many alike, such as the shards of a cache.
_PARENT_SHARE_MIN: Final = 0.05
# A nested prefix such as ``user:alice:`` is reported only if it has many keys or large keys. A few
# small keys probably describe a single object, which is not worth its own line in the report.
_NESTED_KEYS_MIN: Final = 10
_NESTED_MEAN_BYTES_MIN: Final = 32 * 1024


class Usage(NamedTuple):
    """The key count and memory of a group of keys. They are floats because they may be estimates."""

    keys: float = 0
    bytes: float = 0
    keys_without_ttl: float = 0
    bytes_without_ttl: float = 0

    def plus(self, other: Usage, factor: float = 1) -> Usage:
        """Return ``self + factor * other``, field by field."""
        return Usage(
            self.keys + factor * other.keys,
            self.bytes + factor * other.bytes,
            self.keys_without_ttl + factor * other.keys_without_ttl,
            self.bytes_without_ttl + factor * other.bytes_without_ttl,
        )


_PACKED_USAGE: Final = struct.Struct("4d")


class UsageTable(Mapping[str, Usage]):
    """A mapping from names, such as prefixes or types, to their ``Usage``.

    Each value is stored as packed bytes, which the garbage collector ignores. Thousands of tuples
    would trigger full collections, and on a node that stores long lists each of those takes more
    than 50 ms.
    """

    def __init__(self) -> None:
        self._packed: dict[str, bytes] = {}

    def __len__(self) -> int:
        return len(self._packed)

    def __iter__(self) -> Iterator[str]:
        return iter(self._packed)

    def __contains__(self, name: object) -> bool:
        return name in self._packed

    def __getitem__(self, name: str) -> Usage:
        return Usage(*_PACKED_USAGE.unpack(self._packed[name]))

    @property
    def total(self) -> Usage:
        return reduce(Usage.plus, self.values(), Usage())

    def add(self, name: str, usage: Usage) -> None:
        """Add ``usage`` to the entry for ``name``, creating the entry if necessary."""
        total = self[name].plus(usage) if name in self._packed else usage
        self._packed[name] = _PACKED_USAGE.pack(*total)

    def add_all(self, other: Mapping[str, Usage], factor: float = 1) -> None:
        """Add all entries of ``other`` to this table, each multiplied by ``factor``."""
        for name, usage in other.items():
            self.add(name, Usage().plus(usage, factor))

    def pop(self, name: str) -> Usage:
        """Remove the entry for ``name``, and return its key count and memory."""
        return Usage(*_PACKED_USAGE.unpack(self._packed.pop(name)))


def prefix_of(name: str) -> str:
    """Return a key's prefix, such as ``user:`` for ``user:123:cart``, or "" if it has none."""
    found = _PREFIX.match(name, 0, PREFIX_CHARS_MAX)
    assert found is not None
    return found[0]


def _parent(prefix: str) -> str:
    return prefix_of(prefix[:-1])


def ends_in_separator(prefix: str) -> bool:
    """Return whether ``prefix_of`` keeps this prefix for every key that begins with it.

    That is not so for ``user``: the key ``username`` has no prefix.
    """
    return prefix_of(prefix) == prefix


def longest_match(name: str, prefixes: Iterable[str]) -> str:
    """Return the longest of ``prefixes`` that ``name`` begins with, or "" if there is none."""
    return max(filter(name.startswith, prefixes), key=len, default="")


def _children_first(prefixes: UsageTable) -> Iterator[tuple[str, str]]:
    """Yield each prefix but the root with its parent, the longest first.

    Parents that the caller adds to the table meanwhile are yielded too.
    """
    by_length: defaultdict[int, set[str]] = defaultdict(set)
    for prefix in prefixes:
        by_length[len(prefix)].add(prefix)
    for length in range(PREFIX_CHARS_MAX, 0, -1):
        for prefix in sorted(by_length.pop(length, ())):
            yield prefix, (parent := _parent(prefix))
            if parent in prefixes:
                by_length[len(parent)].add(parent)


def compact(prefixes: UsageTable, count_max: int) -> None:
    """Roll up small prefixes until at most ``count_max`` remain, not counting the root.

    A prefix that is rolled up and comes again later has lost its earlier keys. So the table is
    still good for choosing the rows of a report, but no longer for their figures.
    """
    bytes_min = prefixes.total.bytes / count_max
    for prefix, parent in _children_first(prefixes):
        if prefixes[prefix].bytes < bytes_min:
            prefixes.add(parent, prefixes.pop(prefix))


def choose_significant(prefixes: UsageTable, count_max: int) -> list[str]:
    """Return at most ``count_max`` prefixes whose keys use a notable share of memory.

    If all keys of a prefix belong to one child, the child stands for both.
    """
    totals, children_counts = UsageTable(), Counter[str]()
    totals.add_all(prefixes)
    for prefix, parent in _children_first(totals):
        totals.add(parent, totals[prefix])
        children_counts[parent] += 1

    def is_significant(prefix: str) -> bool:
        usage, parent = totals[prefix], _parent(prefix)
        if not parent:
            return usage.bytes >= _TOP_LEVEL_SHARE_MIN * totals[""].bytes
        if is_only_a_path(parent):
            return is_significant(parent)
        return (
            usage.bytes >= _NESTED_SHARE_MIN * totals[""].bytes
            and usage.bytes >= _PARENT_SHARE_MIN * totals[parent].bytes
            and (
                usage.keys >= _NESTED_KEYS_MIN or usage.bytes >= _NESTED_MEAN_BYTES_MIN * usage.keys
            )
            and is_significant(parent)
        )

    def is_only_a_path(prefix: str) -> bool:
        return prefix not in prefixes and children_counts[prefix] == 1

    found = (each for each in totals if each and not is_only_a_path(each) and is_significant(each))
    return sorted(found, key=lambda prefix: (-totals[prefix].bytes, prefix))[:count_max]


class Row(NamedTuple):
    """A row of the report's table of prefixes."""

    prefix: str
    depth: int  # the number of rows that include this one
    usage: Usage


def nest(prefixes: UsageTable, chosen: list[str]) -> list[Row]:
    """Return a row for each chosen prefix, with the usage of all prefixes that begin with it.

    The largest row comes first, and each is followed by the rows that it includes. A row with the
    prefix "" has the keys that are in no other row.
    """
    totals = UsageTable()
    for prefix, usage in prefixes.items():
        for row in [*filter(prefix.startswith, chosen)] or [""]:
            totals.add(row, usage)

    def rows_of(names: list[str], depth: int) -> Iterator[Row]:
        for name in names:
            if not name or not longest_match(name[:-1], names):
                yield Row(name, depth, totals[name])
                included = [each for each in names if name and each[:-1].startswith(name)]
                yield from rows_of(included, depth + 1)

    return [*rows_of(sorted(totals, key=lambda name: (-totals[name].bytes, name)), 0)]
