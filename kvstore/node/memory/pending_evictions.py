"""``PendingEvictions``: the memory that evictions will free once their log entries are applied.

An eviction frees nothing until it is committed. If the primary ignored those that are under way,
it would evict for the same excess again with every batch of writes, for as long as the secondaries
take to answer.

Evictions stop counting when the log is applied up to their position, whether or not they have
deleted anything. So those that were refused or lost are simply made up for.
"""

from collections import deque
from contextlib import suppress

from raft.node import RaftNode


class PendingEvictions:
    """The evictions that this node has chosen, and that are not applied yet."""

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        # The size of the cron's evictions. The cron has one batch at a time, and resets this itself.
        self.cron_bytes = 0
        # The size of each batch that accompanies writes, and is about to be proposed.
        self.unproposed: deque[int] = deque()
        # The (last log index, size) of each such batch that was proposed.
        self._proposed: deque[tuple[int, int]] = deque()
        # The term in which this node has last chosen evictions, and the log's end when it began to.
        self._term = self._inherited_index = 0

    def mark_proposed(self) -> None:
        """Record that the chosen evictions are in the log now, or never will be. Takes no lock."""
        with suppress(IndexError):  # ``popleft`` raises if another thread took the last one
            while self.unproposed:
                size_bytes = self.unproposed.popleft()
                self._proposed.append((self._node.internal.last_index, size_bytes))

    def size_bytes(self, applied_index: int) -> int | None:
        """Return how much the pending evictions will free. The caller holds the store lock.

        Return None while that is unknown, because a new primary has yet to apply the entries of the
        previous one. Those may have evictions, or a higher limit.
        """
        if self._term != self._node.term:
            self._term, self._inherited_index = self._node.term, self._node.internal.last_index
            self._proposed.clear()
        if applied_index < self._inherited_index:
            return None
        while self._proposed and self._proposed[0][0] <= applied_index:
            self._proposed.popleft()
        # Copy the queues, because ``mark_proposed`` may change them in another thread.
        proposed_bytes = sum(size_bytes for _, size_bytes in self._proposed.copy())
        return self.cron_bytes + proposed_bytes + sum(self.unproposed.copy())
