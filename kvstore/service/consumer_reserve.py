"""The consumer reserve: room that a full node keeps for the workers of a queue.

A worker must write to drain a queue: it registers, notes the job that it has popped, and stores a
result. If such a write is refused, Celery loses the job, and RQ exits. So while a list has a backlog,
a full node refuses pushes at once, and other writes only when the reserve is used up too.

Each node decides this from its own state, like all admission. Any thread.
"""

from __future__ import annotations

import sys
from typing import Final

from kvstore.service.memory_limit import MemoryLimit
from kvstore.state.state_machine import StoreMachine
from raft.node import RaftNode

# By how much the data may grow on an almost full disk. The log and the state file each get a copy.
DISK_RESERVE_BYTES: Final = 2 << 20


class ConsumerReserve:
    """Tracks whether a full node's reserve is open, and how much of it is left."""

    def __init__(self, machine: StoreMachine, memory: MemoryLimit, node: RaftNode) -> None:
        self._machine = machine
        self._memory = memory
        self._node = node
        # It stays open for as long as the node is full: the last jobs of the backlog need it too.
        self._is_open = False
        self._has_searched = False  # for a backlog, since the last ``cron``
        self._bytes_at_disk_alarm: int | None = None  # what the data took when that began

    def left_bytes(self) -> int:
        """How much writes other than pushes may add, while the node rejects writes."""
        store = self._machine.store
        if not (self._is_open or self._has_searched):
            self._is_open = any(keys.has_backlog() for keys in store.databases)
            self._has_searched = True
        if not self._is_open:
            return 0
        left_bytes = (
            self._memory.reserve_left_bytes if self._memory.is_out_of_memory else sys.maxsize
        )
        if self._node.driver.tracker.disk_space_alarm:
            used_bytes = store.keys.data_bytes
            began_bytes = self._bytes_at_disk_alarm
            if began_bytes is None:
                began_bytes = self._bytes_at_disk_alarm = used_bytes
            left_bytes = min(left_bytes, began_bytes + DISK_RESERVE_BYTES - used_bytes)
        return max(0, left_bytes)

    def cron(self) -> None:
        """Open the reserve before workers have popped the backlog, and close it once there is room."""
        self._has_searched = False
        has_disk_alarm = self._node.driver.tracker.disk_space_alarm
        if not has_disk_alarm:
            self._bytes_at_disk_alarm = None
        if not has_disk_alarm and self._memory.excess_bytes <= 0:
            self._is_open = False
        elif has_disk_alarm or not self._memory.may_evict:
            self.left_bytes()
