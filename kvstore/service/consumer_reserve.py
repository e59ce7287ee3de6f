"""The consumer reserve: room that a full node keeps for the workers of a queue.

A worker must write to drain a queue: it registers, notes the job that it has popped, and stores a
result. If such a write is refused, Celery loses the job, and RQ exits. So while a list has a backlog,
a full node refuses pushes at once, and other writes only when the reserve is used up too.

Each node decides this from its own state, like all admission. Any thread.
"""

from __future__ import annotations

import sys
from typing import Final

from kvstore.scripts.script_batch import Ceilings
from kvstore.service.memory_limit import MemoryLimit
from kvstore.state.state_machine import StoreMachine
from raft.node import RaftNode

# By how much the data may grow on an almost full disk. The log and the state file each get a copy.
DISK_GROWTH_BYTES: Final = 2 << 20


class ConsumerReserve:
    """Tracks whether a full node's reserve is open, and how much of it is left."""

    def __init__(self, machine: StoreMachine, memory: MemoryLimit, node: RaftNode) -> None:
        self._machine = machine
        self._memory = memory
        self._node = node
        # It stays open for as long as the node is full: the last jobs of the backlog need it too.
        self._is_open = False
        self._has_searched = False  # for a backlog, since the last ``cron``
        # Where the reserve begins. One admitted request may have gone far beyond the limit.
        self._bytes_at_disk_alarm: int | None = None  # of the data
        self._least_excess_bytes = sys.maxsize  # since the memory has been full

    def left_bytes(self) -> int:
        """How much writes other than pushes may add, while the node rejects writes."""
        if not self._has_backlog():
            return 0
        left_bytes = sys.maxsize
        if self._memory.is_out_of_memory:
            left_bytes = self._memory_end_bytes() - self._memory.excess_bytes
        if end_bytes := self._disk_end_bytes():
            left_bytes = min(left_bytes, end_bytes - self._machine.store.keys.data_bytes)
        return max(0, left_bytes)

    def script_ceilings(self) -> Ceilings:
        """What the data may take after a script. Admission alone does not bound that."""
        memory, disk_bytes = self._memory, self._disk_end_bytes()
        producer_bytes = consumer_bytes = memory.command_bytes_max(self._machine.level)
        if producer_bytes and memory.excess_bytes > 0 and self._has_backlog():
            consumer_bytes += self._memory_end_bytes()
        return Ceilings(
            *(producer_bytes, consumer_bytes),
            *(disk_bytes, disk_bytes and disk_bytes + DISK_GROWTH_BYTES),
        )

    def cron(self) -> None:
        """Open the reserve before workers have popped the backlog, and close it once there is room."""
        self._has_searched = False
        has_disk_alarm = self._disk_end_bytes() > 0
        if self._memory.excess_bytes <= 0:
            self._least_excess_bytes = sys.maxsize
            self._is_open &= has_disk_alarm
        if has_disk_alarm or (self._memory.excess_bytes > 0 and not self._memory.may_evict):
            self.left_bytes()

    def _has_backlog(self) -> bool:
        if not (self._is_open or self._has_searched):
            self._is_open = any(keys.has_backlog() for keys in self._machine.store.databases)
            self._has_searched = True
        return self._is_open

    def _memory_end_bytes(self) -> int:
        """The excess over the memory limit at which the reserve ends."""
        self._least_excess_bytes = max(0, min(self._least_excess_bytes, self._memory.excess_bytes))
        return self._least_excess_bytes + self._memory.reserve_bytes

    def _disk_end_bytes(self) -> int:
        """The size of the data at which the reserve ends; 0 while the disk has space."""
        began_bytes = self._bytes_at_disk_alarm
        if not self._node.driver.tracker.disk_space_alarm:
            began_bytes = None
        elif began_bytes is None:
            began_bytes = self._machine.store.keys.data_bytes
        self._bytes_at_disk_alarm = began_bytes
        return 0 if began_bytes is None else began_bytes + DISK_GROWTH_BYTES
