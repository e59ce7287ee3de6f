"""``MessageBacklog``: buffers Pub/Sub messages, to replay them to subscribers that change nodes.

When a node stops, its subscribers reconnect to other nodes, and must miss nothing in between.

Each message has a *source* and a number. For PUBLISH, the source is the node process that got the
command, and it numbers its messages 1, 2, 3. For a keyspace event, the source is the Raft log, and
the number is the entry's index. All nodes get a source's messages in the same order. A node's
*position* maps each source to the number of the last message that the node has delivered from it.

Rule 1: ``since`` returns all messages after a position, or None. It never leaves one out.

No I/O and no lock. See docs/adr/0057.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Mapping
from itertools import takewhile
from typing import Final, NamedTuple

from kvstore.node.feeds.pubsub import Message

# Messages are grouped by the id of the process that published them. Keyspace events come from the
# Raft log instead, and are grouped under the id LOG.
LOG: Final = b"log"
MESSAGE_OVERHEAD_BYTES: Final = 300

Position = Mapping[bytes, int]


class _Record(NamedTuple):
    """A buffered Pub/Sub message. ``number`` is the sequence number that its publisher gave it."""

    arrival: int  # orders the messages of all sources by their arrival at this node
    number: int
    message: Message


class _Source:
    """The buffered messages of one publisher, numbered from ``floor + 1`` to ``last``."""

    def __init__(self, floor: int) -> None:
        self.floor = self.last = floor
        self.records: deque[_Record] = deque()


class MessageBacklog:
    """Recent Pub/Sub messages, kept for replay to subscribers that move here from a stopping node.

    The oldest are dropped at a size limit.
    """

    def __init__(self, bytes_max: int, log_index: int) -> None:
        """Start empty. Keyspace events are kept for the log entries after ``log_index``."""
        self._bytes_max, self._size_bytes, self._arrivals = bytes_max, 0, 0
        self._sources = {LOG: _Source(log_index)}

    def mark(self, name: bytes, number: int) -> None:
        """Note that the latest message of the publisher ``name`` has this sequence number.

        If that is not the last message that we received from it, we have missed some. All of that
        publisher's buffered messages are then dropped, so that no subscriber gets a replay with a
        gap.
        """
        source = self._sources.get(name)
        if source is None:
            self._sources[name] = _Source(number)
        elif number != source.last:
            self._size_bytes -= sum(_size_bytes(each.message) for each in source.records)
            self._sources[name] = _Source(max(number, source.last))

    def add(self, name: bytes, number: int, message: Message) -> None:
        """Buffer a message from the publisher ``name``. If the buffer is full, drop the oldest."""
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
        """Return how far this node has got in each publisher's sequence of messages.

        The result maps a publisher's id to the number of its last message delivered here. Keyspace
        events have the id LOG. Their number is ``log_index``, the last entry whose events the
        caller has published.
        """
        return {name: source.last for name, source in self._sources.items()} | {LOG: log_index}

    def since(self, position: Position) -> list[Message] | None:
        """Return the messages that a subscriber has missed, or None if some are not kept.

        ``position`` holds the last sequence number that the subscriber got from each publisher.
        This node must have reached ``position`` itself (see ``has_reached``). The messages are in
        order of arrival.
        """
        tails = []
        for name, source in self._sources.items():
            number = position.get(name, 0)
            if number < source.floor:
                return None
            tails.append(_records_after(source, number))
        return [record.message for record in heapq.merge(*tails)]


def has_reached(own: Position, other: Position) -> bool:
    """Whether ``own`` has at least as high a message number as ``other``, for every publisher."""
    return all(own.get(name, -1) >= number for name, number in other.items())


def _records_after(source: _Source, number: int) -> list[_Record]:
    return [*takewhile(lambda each: each.number > number, reversed(source.records))][::-1]


def _size_bytes(message: Message) -> int:
    return len(message[1]) + len(message[2]) + MESSAGE_OVERHEAD_BYTES
