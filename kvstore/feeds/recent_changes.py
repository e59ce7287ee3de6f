"""A bounded history of key changes, from which FOLLOW watchers resume.

Once the cluster has had a watcher, every node keeps this history, because a watcher may move over
from another node. So it must be very cheap. Fast-path SETs stay as the log's bytes and are parsed
only on demand. Items contain no lists or objects, which the garbage collector would traverse
repeatedly.

No locks, clocks or sockets. ``kvstore/feeds/change_feed.py`` uses it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence

from kvstore.commands.follow_messages import Change
from kvstore.protocol.fast_path import CRLF, parse_fast_path_sets

# An item of the history is either the changes of one write, or the unparsed RESP bytes of several
# plain SET commands, as the log stores them. Those SETs are always in database 0, and each has its
# own revision.
Item = tuple[Change, ...] | bytes


class RecentChanges:
    """The changes after revision ``begin``, up to ``end``."""

    def __init__(self, revision: int, bytes_max: int) -> None:
        self.bytes_max = bytes_max  # a new value applies from the next change
        # For each item: its last revision (ascending), and its size.
        self._revisions: list[int] = []
        self._sizes: list[int] = []
        self._items: list[Item] = []
        self.restart(revision)

    def restart(self, revision: int) -> None:
        """Clear the history, and restart it at this revision."""
        self.begin = self.end = revision
        self._bytes = 0
        for column in (self._revisions, self._sizes, self._items):
            column.clear()

    def add(self, revision: int, item: Item, size_bytes: int) -> None:
        """Append the changes of one write, or of several SETs."""
        self._revisions.append(revision)
        self._sizes.append(size_bytes)
        self._items.append(item)
        self._bytes += size_bytes
        self.end = revision
        if self._bytes > self.bytes_max:
            self._trim()

    def _trim(self) -> None:
        """Drop the oldest items until a quarter of the limit is free.

        Many are dropped at once, because each trim moves all remaining items. The newest item
        always stays, however large, or no watcher could get past it.
        """
        count = 0
        while self._bytes > self.bytes_max * 3 // 4 and count < len(self._items) - 1:
            self._bytes -= self._sizes[count]
            self.begin = self._revisions[count]
            count += 1
        del self._revisions[:count], self._sizes[:count], self._items[:count]

    def after(self, revision: int, count_max: int) -> Sequence[tuple[int, Item]]:
        """Return up to ``count_max`` items after ``revision``, which must not precede ``begin``."""
        at = bisect_right(self._revisions, revision)
        end = at + count_max
        return [*zip(self._revisions[at:end], self._items[at:end], strict=True)]


def iter_changes_by_revision(revision: int, item: Item) -> Iterator[tuple[int, Sequence[Change]]]:
    """Yield (revision, changes) for each write in an item of the history.

    An item may hold several SETs with consecutive revisions. ``revision`` is that of the last.
    """
    if isinstance(item, tuple):
        yield revision, item
        return
    sets = parse_fast_path_sets(item, item.split(CRLF))
    assert sets is not None
    pairs = zip(sets.keys, sets.values, strict=True)
    for number, (key, value) in enumerate(pairs, revision - len(sets) + 1):
        yield number, ((0, key, number, b"string", value),)
