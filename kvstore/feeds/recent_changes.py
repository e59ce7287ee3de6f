"""The last changes of keys, for those who were away for a moment.

From the cluster's first watcher on, each node keeps them, even if nobody watches there: a watcher may
come from another node. So that has to cost next to nothing. Plain SETs stay the bytes that the log has,
and are looked into only when somebody asks. And there are no lists or objects in here, as the garbage
collector would look at each of them again and again.

No lock, clock or socket. ``kvstore/feeds/change_feed.py`` uses it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence

from kvstore.commands.change_messages import Change
from kvstore.protocol.fast_path import CRLF, plain_sets

# The changes of one write. Or plain SETs of database 0 as they were sent, with a revision for each.
Item = tuple[Change, ...] | bytes


class RecentChanges:
    """What has changed after the revision ``begin``, up to ``end``."""

    def __init__(self, revision: int, bytes_max: int) -> None:
        self.bytes_max = bytes_max  # a new value counts from the next change on
        # Of each item: its last revision, which ascend, and its size.
        self._revisions: list[int] = []
        self._sizes: list[int] = []
        self._items: list[Item] = []
        self.restart(revision)

    def restart(self, revision: int) -> None:
        """Begin anew here: what has led to this revision is not known."""
        self.begin = self.end = revision
        self._bytes = 0
        for column in (self._revisions, self._sizes, self._items):
            column.clear()

    def add(self, revision: int, item: Item, size_bytes: int) -> None:
        """Keep what a write has changed, or several SETs."""
        self._revisions.append(revision)
        self._sizes.append(size_bytes)
        self._items.append(item)
        self._bytes += size_bytes
        self.end = revision
        if self._bytes > self.bytes_max:
            self._forget_some()

    def _forget_some(self) -> None:
        """Forget a quarter at once: each time, all that is left has to move.

        The newest item always stays, however large it is. Otherwise no watcher could get past it.
        """
        count = 0
        while self._bytes > self.bytes_max * 3 // 4 and count < len(self._items) - 1:
            self._bytes -= self._sizes[count]
            self.begin = self._revisions[count]
            count += 1
        del self._revisions[:count], self._sizes[:count], self._items[:count]

    def after(self, revision: int, count_max: int) -> Sequence[tuple[int, Item]]:
        """The next items after this revision, which is not before ``begin``."""
        at = bisect_right(self._revisions, revision)
        end = at + count_max
        return [*zip(self._revisions[at:end], self._items[at:end], strict=True)]


def writes_in(revision: int, item: Item) -> Iterator[tuple[int, Sequence[Change]]]:
    """The writes of an item that has this revision, each with its own and with what it has changed."""
    if isinstance(item, tuple):
        yield revision, item
        return
    sets = plain_sets(item, item.split(CRLF))
    assert sets is not None
    pairs = zip(sets.keys, sets.values, strict=True)
    for number, (key, value) in enumerate(pairs, revision - len(sets) + 1):
        yield number, ((0, key, number, b"string", value),)
