"""``MessageBacklog``: the latest pub/sub messages, for subscribers that come from a stopping node.

A *source* is a node process that publishes messages, or the log, which causes keyspace events. All
nodes get a source's messages in the same order. A process numbers its messages 1, 2, 3. A keyspace
event has the index of its log entry as its number. A node's *position* maps each source to the
number of the last message that the node has delivered from it.

Rule 1: ``since`` returns all messages after a position, or None. It never leaves one out.

No I/O and no lock. See docs/adr/0057.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Mapping
from itertools import takewhile
from typing import Final, NamedTuple

from kvstore.feeds.pubsub import Message

# Messages are kept by publisher. Keyspace events have no publishing process, and use this name.
LOG: Final = b"log"
MESSAGE_OVERHEAD_BYTES: Final = 300

Position = Mapping[bytes, int]


class _Record(NamedTuple):
    """A kept Pub/Sub message, with its number in its publisher's sequence."""

    arrival: int  # orders the messages of all sources by their arrival at this node
    number: int
    message: Message


class _Source:
    """The kept messages of one publisher: all those with ``floor < number <= last``."""

    def __init__(self, floor: int) -> None:
        self.floor = self.last = floor
        self.records: deque[_Record] = deque()


class MessageBacklog:
    """The Pub/Sub messages that this node has received since a node announced that it will stop.

    They are replayed to that node's subscribers. The oldest are dropped at a size limit.
    """

    def __init__(self, bytes_max: int, log_index: int) -> None:
        """Start empty. Keyspace events are kept for the log entries after ``log_index``."""
        self._bytes_max, self._size_bytes, self._arrivals = bytes_max, 0, 0
        self._sources = {LOG: _Source(log_index)}

    def mark(self, name: bytes, number: int) -> None:
        """Record that the publisher ``name`` has sent all its messages up to this number.

        If the last message received from it has another number, messages were lost. Its kept
        messages are then dropped, so that no subscriber gets a replay with a gap.
        """
        source = self._sources.get(name)
        if source is None:
            self._sources[name] = _Source(number)
        elif number != source.last:
            self._size_bytes -= sum(_size_bytes(each.message) for each in source.records)
            self._sources[name] = _Source(max(number, source.last))

    def add(self, name: bytes, number: int, message: Message) -> None:
        """Keep the next message of the publisher ``name``. Old messages may be dropped for it."""
        if name != LOG:
            self.mark(name, number - 1)
        source = self._sources[name]
        if number <= source.floor:
            return
        self._arrivals += 1
        source.last = number
        source.records.append(_Record(self._arrivals, number, message))
        self._size_bytes += _size_bytes(message)
        while self._size_bytes > self._bytes_max:
            filled = (each for each in self._sources.values() if each.records)
            oldest = min(filled, key=lambda each: each.records[0].arrival)
            _, oldest.floor, dropped = oldest.records.popleft()
            self._size_bytes -= _size_bytes(dropped)

    def position(self, log_index: int) -> Position:
        """Return, for each publisher, the number of the last message that this node has delivered.

        For keyspace events that is ``log_index``, the last entry whose events the caller has
        published.
        """
        return {name: source.last for name, source in self._sources.items()} | {LOG: log_index}

    def since(self, position: Position) -> list[Message] | None:
        """Return the messages that a subscriber at ``position`` has not got, in order of arrival.

        ``position`` has the number of the subscriber's last message from each publisher. This node
        must have received at least that much. Return None if any later message is not kept here.
        """
        tails = []
        for name, source in self._sources.items():
            number = position.get(name, 0)
            if number < source.floor:
                return None
            tails.append(_records_after(source, number))
        return [record.message for record in heapq.merge(*tails)]


def has_reached(own: Position, other: Position) -> bool:
    """Whether the position ``own`` is at or beyond ``other`` for every source."""
    return all(own.get(name, -1) >= number for name, number in other.items())


def _records_after(source: _Source, number: int) -> list[_Record]:
    return [*takewhile(lambda each: each.number > number, reversed(source.records))][::-1]


def _size_bytes(message: Message) -> int:
    return len(message[1]) + len(message[2]) + MESSAGE_OVERHEAD_BYTES
