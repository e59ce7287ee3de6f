"""``MessageBacklog``: the recent pub/sub messages, for subscribers that come from another node.

Rule: ``list_from`` returns all of a channel's messages from a log index on, or None.

No I/O and no lock. See docs/adr/0057.
"""

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile
from typing import Final

from kvstore.node.feeds.pubsub import Message
from kvstore.protocol.glob_patterns import Matcher

MESSAGE_OVERHEAD_BYTES: Final = 300


class MessageBacklog:
    """The messages of the latest log entries. The oldest are dropped at a size limit."""

    def __init__(self, bytes_max: int, first_index: int) -> None:
        self.bytes_max = bytes_max
        self.first_index = first_index  # Messages of earlier entries may be missing.
        self.added_count = self.added_bytes = 0  # These totals never decrease.
        self._entries: deque[tuple[int, Sequence[Message], int]] = (
            deque()
        )  # (index, messages, size)
        self._size_bytes = 0
        # After a node's failure, thousands of subscribers resume in one log entry. They share this
        # cache of the messages from ``_grouped_index`` on, by channel, as (index, number, message).
        self._groups: dict[bytes, list[tuple[int, int, Message]]] | None = None
        self._grouped_index = 0

    @property
    def quiet_index(self) -> int:
        """The index from which on no entry has had a message."""
        return self._entries[-1][0] + 1 if self._entries else self.first_index

    def add(self, index: int, messages: Sequence[Message]) -> None:
        """Append messages of the entry ``index``. A long entry may be added in several parts."""
        size_bytes = sum(
            [MESSAGE_OVERHEAD_BYTES + len(each[1]) + len(each[2]) for each in messages]
        )
        self._entries.append((index, messages, size_bytes))
        self._groups = None
        self._size_bytes += size_bytes
        self.added_count += len(messages)
        self.added_bytes += size_bytes
        while self._size_bytes > self.bytes_max:
            dropped_index, _, dropped_bytes = self._entries.popleft()
            self._size_bytes -= dropped_bytes
            self.first_index = max(self.first_index, dropped_index + 1)

    def clear(self, first_index: int) -> None:
        """Drop all messages, and go on with those of the entry ``first_index``."""
        self._entries.clear()
        self._size_bytes, self.first_index, self._groups = 0, first_index, None

    def list_from(
        self, index: int, channels: Iterable[bytes], patterns: Collection[Matcher]
    ) -> list[Message] | None:
        """Return the messages of the entry ``index`` and of all later ones, or None.

        Only those are returned whose channel is among ``channels``, or matches a pattern.
        """
        if index < self.first_index:
            return None
        groups = self._group_by_channel(index)
        names = groups.keys() & channels
        for matches in patterns:
            names.update(filter(matches, groups.keys() - names))
        found = sorted(each for name in names for each in groups[name] if each[0] >= index)
        return [message for _, _, message in found]

    def _group_by_channel(self, index: int) -> dict[bytes, list[tuple[int, int, Message]]]:
        if self._groups is None or index < self._grouped_index:
            self._groups, self._grouped_index = {}, index
            tail = [*takewhile(lambda entry: entry[0] >= index, reversed(self._entries))]
            pairs = ((at, message) for at, messages, _ in reversed(tail) for message in messages)
            for number, (at, message) in enumerate(pairs):
                self._groups.setdefault(message[1], []).append((at, number, message))
        return self._groups
