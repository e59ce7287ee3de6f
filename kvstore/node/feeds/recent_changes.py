"""A bounded history of key changes, from which a client of FOLLOW (a *watcher*) can resume.

A watcher may reconnect to any node. So once FOLLOW has been used, all nodes record every write,
even nodes without watchers. Recording therefore has to be very cheap. Pipelined plain SETs are kept
as the raw bytes of their log entry, and are parsed only on demand. Other changes are kept as
tuples, not as lists or class instances, which the garbage collector would traverse repeatedly.

No locks, clocks or sockets. ``kvstore/node/feeds/change_feed.py`` uses it.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence

from kvstore.protocol.fast_path import CRLF, parse_fast_path_sets
from kvstore.store.commands.follow_messages import Change

# An item of the history is either the changes of one write, or the unparsed RESP bytes of several
# plain SET commands, as the log stores them. Those SETs are always in database 0, and each has its
# own revision.
Item = tuple[Change, ...] | bytes


class RecentChanges:
    """The changes after revision ``begin``, up to ``end``."""

    def __init__(self, revision: int, bytes_max: int) -> None:
        self.bytes_max = bytes_max  # may be changed; the next ``add`` enforces the new limit
        # Three parallel lists, oldest first. ``_items[i]`` holds one or more writes,
        # ``_revisions[i]`` is the revision of the last of them, and ``_sizes[i]`` is their size.
        self._revisions: list[int] = []
        self._sizes: list[int] = []
        self._items: list[Item] = []
        self.restart(revision)

    def restart(self, revision: int) -> None:
        """Forget all recorded changes. Recording continues with the changes after ``revision``."""
        self.begin = self.end = revision
        self._bytes = 0
        for column in (self._revisions, self._sizes, self._items):
            column.clear()

    def add(self, revision: int, item: Item, size_bytes: int) -> None:
        """Append an item: the changes of one write, or the raw bytes of pipelined SETs."""
        self._revisions.append(revision)
        self._sizes.append(size_bytes)
        self._items.append(item)
        self._bytes += size_bytes
        self.end = revision
        if self._bytes > self.bytes_max:
            self._trim()

    def _trim(self) -> None:
        """Drop the oldest changes until the rest takes at most three quarters of ``bytes_max``.

        Many are dropped at once, because each trim shifts the whole list. The newest item is kept
        even if it is too large. Dropping it unsent would disconnect every watcher that has yet to
        get it.
        """
        count = 0
        while self._bytes > self.bytes_max * 3 // 4 and count < len(self._items) - 1:
            self._bytes -= self._sizes[count]
            self.begin = self._revisions[count]
            count += 1
        del self._revisions[:count], self._sizes[:count], self._items[:count]

    def after(self, revision: int, count_max: int) -> Sequence[tuple[int, Item]]:
        """Return up to ``count_max`` items that are newer than ``revision``.

        Requires ``revision >= self.begin``, because older items have been dropped.
        """
        at = bisect_right(self._revisions, revision)
        end = at + count_max
        return [*zip(self._revisions[at:end], self._items[at:end], strict=True)]


def iter_changes_by_revision(revision: int, item: Item) -> Iterator[tuple[int, Sequence[Change]]]:
    """Yield (revision, changes) for each write in one item of the ``RecentChanges`` history.

    ``item`` is either a tuple with the changes of one write, or the raw bytes of several SETs.
    ``revision`` is the revision of the item's last write.
    """
    if isinstance(item, tuple):
        yield revision, item
        return
    sets = parse_fast_path_sets(item, item.split(CRLF))
    assert sets is not None
    pairs = zip(sets.keys, sets.values, strict=True)
    for number, (key, value) in enumerate(pairs, revision - len(sets) + 1):
        yield number, ((0, key, number, b"string", value),)
