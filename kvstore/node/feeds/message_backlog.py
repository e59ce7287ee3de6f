"""``MessageBacklog``: the recent pub/sub messages, for subscribers that come from another node.

Rule: ``list_from`` returns all messages from a log index on, or None. It never leaves one out.

No I/O and no lock. See docs/adr/0057.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import takewhile
from typing import Final

from kvstore.node.feeds.pubsub import Message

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

    def add(self, index: int, messages: Sequence[Message]) -> None:
        """Append messages of the entry ``index``. A long entry may be added in several parts."""
        size_bytes = sum(
            [MESSAGE_OVERHEAD_BYTES + len(each[1]) + len(each[2]) for each in messages]
        )
        self._entries.append((index, messages, size_bytes))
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
        self._size_bytes, self.first_index = 0, first_index

    def list_from(self, index: int) -> list[Message] | None:
        """Return the messages of the entry ``index`` and of all later ones, or None."""
        if index < self.first_index:
            return None
        tail = [*takewhile(lambda entry: entry[0] >= index, reversed(self._entries))]
        return [message for _, messages, _ in reversed(tail) for message in messages]
