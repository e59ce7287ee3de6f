"""Groups keys by prefix for the memory report, and chooses the prefixes worth reporting.

A key's *prefix* is the part of its name before the first id: ``bull:mail:`` for
``bull:mail:123:logs``. An id such as ``alice`` looks like an ordinary word, which results in many
tiny prefixes. So a prefix with little memory is *rolled up* into its parent, for example
``user:alice:`` into ``user:``. The root is the empty prefix.

In the literature, the prefixes that remain are called hierarchical heavy hitters.
"""

import re
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import reduce
from itertools import pairwise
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


def _roll_up(prefixes: UsageTable, is_kept: Callable[[str, Usage], bool]) -> UsageTable:
    """Return a new table in which each prefix that fails ``is_kept`` is merged into its parent.

    For example, ``user:alice:`` and ``user:bob:`` become ``user:``. If all of a parent's keys come
    from one child, the entry keeps the child's name. This empties ``prefixes``.
    """
    by_length: defaultdict[int, list[str]] = defaultdict(list)
    for prefix in prefixes:
        by_length[len(prefix)].append(prefix)
    kept, child_names = UsageTable(), dict[str, str]()
    for length in range(PREFIX_CHARS_MAX, 0, -1):
        for prefix in by_length.pop(length, ()):
            name, usage = child_names.pop(prefix, prefix), prefixes.pop(prefix)
            if is_kept(prefix, usage):
                kept.add(name, usage)
                continue
            parent = _parent(prefix)
            if parent in prefixes:
                child_names.pop(parent, None)
            else:
                child_names[parent] = name
                by_length[len(parent)].append(parent)
            prefixes.add(parent, usage)
    if "" in prefixes:
        kept.add("", prefixes.pop(""))
    return kept


def compact(prefixes: UsageTable, count_max: int) -> UsageTable:
    """Merge small prefixes into their parents, and return the result. Empties ``prefixes``.

    At most ``count_max`` prefixes remain, not counting the empty prefix.
    """
    bytes_min = prefixes.total.bytes / count_max
    return _roll_up(prefixes, lambda _, usage: usage.bytes >= bytes_min)


def take_significant(prefixes: UsageTable, count_max: int) -> UsageTable:
    """Return a table of at most ``count_max`` key prefixes that use a notable share of memory.

    The other prefixes are merged into their parents. The empty prefix "" collects what is left, and
    does not count toward ``count_max``. This empties ``prefixes``.
    """
    total_bytes = prefixes.total.bytes

    def is_significant(prefix: str, usage: Usage) -> bool:
        if not _parent(prefix):
            return usage.bytes >= _TOP_LEVEL_SHARE_MIN * total_bytes
        return usage.bytes >= _NESTED_SHARE_MIN * total_bytes and (
            usage.keys >= _NESTED_KEYS_MIN or usage.bytes >= _NESTED_MEAN_BYTES_MIN * usage.keys
        )

    rows = _roll_up(prefixes, is_significant)
    while len(rows.keys() - {""}) > count_max:
        smallest = min(_leaves(rows), key=lambda prefix: rows[prefix].bytes)
        rows.add(_parent(smallest), rows.pop(smallest))
    return rows


def _leaves(prefixes: UsageTable) -> Iterator[str]:
    """Return the prefixes that are not the beginning of another prefix in the table."""
    pairs = pairwise([*sorted(prefixes), ""])
    return (prefix for prefix, following in pairs if not following.startswith(prefix))
