"""``--max-memory``: how far the data is from it, and what goes when it is reached.

Only the primary deletes for this, by entries of the log (``kvstore/state/eviction.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from kvstore.settings.config import MemoryPolicy
from kvstore.state.entry_payload import Write
from kvstore.state.eviction import Evictor, has_candidates
from kvstore.state.memory_budget import data_bytes_max
from kvstore.state.state_machine import StoreMachine
from raft.node import RaftNode

EVICTED_BYTES_MIN: Final = 1024 * 1024  # takes about 10 ms if the values are small
EVICT_WAIT_S: Final = 0.05  # for the store: all clients may wait meanwhile


class MemoryLimit:
    """The limit of a node. 0 bytes are none."""

    def __init__(
        self, node: RaftNode, machine: StoreMachine, has_caught_up: Callable[[], bool]
    ) -> None:
        """``has_caught_up`` says whether this node has learnt all that there was when it started."""
        self._node = node
        self._machine = machine
        self._bytes_max = 0
        self._has_caught_up = has_caught_up
        self._taken_bytes = 0  # from other nodes, for which there is room by now
        self.evictor = Evictor("noeviction", Random(), machine.uses)

    def change(self, bytes_max: int, policy: MemoryPolicy) -> None:
        """Keep to these from now on."""
        self._bytes_max = bytes_max
        if policy != self.evictor.policy:
            self._machine.note_uses(counts=policy.endswith("lfu"))
            self.evictor = Evictor(policy, Random(), self._machine.uses)

    @property
    def excess_bytes(self) -> int:
        """How far the data is beyond what the limit leaves for it.

        A node that starts may yet learn from the log that CONFIG SET has raised the limit. Until it has caught
        up, there is none: by its flag alone, it could delete keys for which there is room.
        """
        limit = self._bytes_max
        excess_bytes = self._machine.store.memory_bytes - data_bytes_max(limit) if limit else 0
        return excess_bytes if excess_bytes <= 0 or self._has_caught_up() else 0

    @property
    def used_bytes(self) -> int:
        """What the limit counts: the data, and with a limit what stands beside it."""
        limit = self._bytes_max
        return self._machine.store.memory_bytes + limit - data_bytes_max(limit)

    @property
    def is_used_up(self) -> bool:
        """Whether there is no room, and nothing will make any. Takes the store lock if so."""
        return self.excess_bytes > 0 and not self.may_evict and not self._will_shrink()

    @property
    def may_evict(self) -> bool:
        """Whether there is too much, and the policy names keys that may go."""
        store = self._machine.store
        return (
            self.excess_bytes > 0
            and store.agreement.level > 1
            and has_candidates(self.evictor.policy, store.databases)
        )

    def _will_shrink(self) -> bool:
        """Whether there is room as soon as the primary has deleted what has expired. Takes the lock.

        Where clients use deadlines, a few expired keys are always there: that alone makes too little room.
        """
        if not self._machine.lock.acquire(timeout=EVICT_WAIT_S):
            return True  # the next writes ask again
        try:
            excess_bytes, now_ms = self.excess_bytes, self._node.cluster_clock.now_ms()
            return self._machine.store.due_bytes(now_ms, excess_bytes) >= excess_bytes
        finally:
            self._machine.lock.release()

    def with_evictions(self, writes: Sequence[Write], others_bytes: int = 0) -> Sequence[Write]:
        """The same, and what makes room for them and others if the data has reached the limit."""
        if self.excess_bytes <= 0 or not self._node.is_leader:
            return writes
        added_bytes = others_bytes + sum(len(word) for _, argv in writes for word in argv)
        if not self._machine.lock.acquire(timeout=EVICT_WAIT_S):
            return writes  # the next ones make room
        try:
            return [*writes, *self._evictions(2 * added_bytes)]
        finally:
            self._machine.lock.release()

    def due_evictions(self) -> list[Write]:
        """What makes room for all that other nodes have brought since the last call. They evict nothing.

        The caller holds the store lock.
        """
        before, self._taken_bytes = self._taken_bytes, self._node.driver.callers.taken_bytes
        return self._evictions(2 * (self._taken_bytes - before))

    def _evictions(self, bytes_max: int) -> list[Write]:
        """Commands that bring the data back to the limit, or nearer; the policy may forbid all.

        They free up to ``bytes_max``, or EVICTED_BYTES_MIN if that is more. Writers ask for twice
        what they add: so even the fastest ones can't outrun this, and none waits for long. The
        caller holds the store lock. While all keys move to another store, none may go here.
        """
        store = self._machine.store
        wanted_bytes = min(self.excess_bytes, max(bytes_max, EVICTED_BYTES_MIN))
        if store.handover is not None or not self.may_evict:
            return []
        return list(self.evictor.choose(store.databases, wanted_bytes))
