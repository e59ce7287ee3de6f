"""``Defragmenter``: compacts the data in memory, so that the memory of deleted values is released.

Python keeps small objects in *pools* of one object size, and pools in *arenas* of 1 MiB. A single
live object keeps its whole arena allocated, and large values can't use the free space in it. Like
Redis' ``activedefrag``, this module replaces each object by a copy, in short steps under the store
lock. The replicated state does not change.

A run copies all objects twice:

1. The first pass packs objects into fewer pools, because the copies fill the holes in partly used
   pools. The full pools may still be spread over all arenas.
2. The second pass packs pools into fewer arenas. It delays freeing the originals, so the copies
   need new pools. Python takes new pools from its fullest arenas, which empties the others.

For arenas that still can't be freed, ``free_pools.py`` returns most of the memory.

A run uses the thread ``defragmenter``, or a client's thread for MEMORY PURGE.
"""

import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Final

from kvstore.node.memory.free_pools import FreePools
from kvstore.node.memory.resident_memory import resident_bytes
from kvstore.node.persistence.background_work import DutyCycle
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.statistics.recent import RecentActivity
from kvstore.store.data.table.moved_objects import Originals
from kvstore.store.state import memory_budget
from kvstore.text.units import format_bytes

log = logging.getLogger(__name__)

# Two fractions of --max-memory that decide when to defragment. Both apply to the *projected size*:
# the process's current size, plus the room that is left for data.
# - The projected size must be within _NEAR_SHARE of ``memory_budget.peak_bytes``.
# - It must have risen by _GROWTH_SHARE from its lowest value since the last defragmentation.
_NEAR_SHARE: Final = 1 / 8
_GROWTH_SHARE: Final = 1 / 16
# The second pass of a defragmentation delays freeing the objects that it has copied. That forces
# the copies into new pools, which Python takes from its fullest arenas. The originals are freed
# once the process has grown by this fraction of its size.
_KEPT_SHARE: Final = 1 / 64
# The most time that one cron call spends on returning unused memory to the OS, or taking it back.
_BALANCE_S_MAX: Final = 0.1
_LOCK_HANDOVER_S: Final = 0.0001  # a pause that lets other threads get the store lock


class Defragmenter:
    """Defragments one node's memory when that is due, and reports what it can't free."""

    def __init__(
        self,
        machine: StoreMachine,
        activity: RecentActivity,
        measure: Callable[[], int] = resident_bytes,
    ) -> None:
        self._machine, self._activity, self._measure = machine, activity, measure
        self._running = threading.Lock()
        self._limit_bytes = 0
        # ``cron`` estimates how large the process would be if the data grew to its limit. This is
        # the lowest such estimate since the last defragmentation began. Another defragmentation
        # starts only when the estimate is well above this value.
        self._lowest_bytes = 0
        self._began_bytes = 0  # the size of the process when the last defragmentation began
        self._pools = FreePools()
        # The size of the process when we last found no unused memory to return to the OS. We don't
        # try again until the process has grown beyond this size.
        self._exhausted_bytes = 0
        self._problem = ""

    @property
    def is_running(self) -> bool:
        return self._running.locked()

    @property
    def _near_bytes(self) -> float:
        return memory_budget.peak_bytes(self._limit_bytes) - _NEAR_SHARE * self._limit_bytes

    # ---- Thread server-cron ----

    def cron(self, limit_bytes: int) -> str:
        """Start a defragmentation if one is due. ``limit_bytes`` is --max-memory.

        Returns a warning to show in the node's health report if defragmenting has not made the
        process small enough. Otherwise returns "".
        """
        self._limit_bytes = limit_bytes
        self._balance_pools()
        if not limit_bytes or self._machine.is_loading:
            return ""
        size_bytes = self._measure()
        room_bytes = memory_budget.data_bytes_max(limit_bytes) - self._machine.store.memory_bytes
        projected_bytes = size_bytes + max(0, room_bytes)
        self._lowest_bytes = min(self._lowest_bytes, projected_bytes)
        due_bytes = max(self._near_bytes, self._lowest_bytes + _GROWTH_SHARE * limit_bytes)
        if not self.is_running and projected_bytes > due_bytes:
            with suppress(RuntimeError):  # the system may refuse another thread
                threading.Thread(target=self.run, name="defragmenter", daemon=True).start()
                self._lowest_bytes = projected_bytes
        elif not self.is_running or self._problem:
            self._problem = _describe(size_bytes, limit_bytes)
        return self._problem

    def _balance_pools(self) -> None:
        """Return Python's unused memory to the OS if the process is getting too large.

        Too large means close to ``memory_budget.peak_bytes``. Once the process is below
        --max-memory again, let Python reuse that memory. ``FreePools`` does both.
        """
        limit_bytes, is_bounded = self._limit_bytes, memory_budget.covers_process(self._limit_bytes)
        until_s = self._machine.clock.now_s() + _BALANCE_S_MAX
        while self._machine.clock.now_s() < until_s:
            if not is_bounded or (size_bytes := self._measure()) < limit_bytes:
                self._exhausted_bytes = 0
                if not self._pools.give_back_batch():
                    return
            elif size_bytes < max(self._near_bytes, self._exhausted_bytes * (1 + _KEPT_SHARE)):
                return
            elif not self._pools.take_batch():
                self._exhausted_bytes = size_bytes
                return

    # ---- Thread defragmenter, or that of a client ----

    def run(self) -> None:
        """Defragment all data once. It waits for a run in progress first."""
        with self._running:
            began_s, self._began_bytes = self._machine.clock.now_s(), self._measure()
            self._move_all(keeps_originals=False)
            self._move_all(keeps_originals=True)
            self._exhausted_bytes = 0
            cycle = DutyCycle(self._machine.background, self._can_wait)
            for _ in self._pools.renew():
                cycle.pause_if_due()
            took_s = self._machine.clock.now_s() - began_s
            log.info(
                "defragmented bytes=%d before=%d took=%.1f",
                self._measure(),
                self._began_bytes,
                took_s,
            )

    def _move_all(self, *, keeps_originals: bool) -> None:
        cycle = DutyCycle(self._machine.background, self._can_wait)
        kept: list[Originals] = []
        kept_max = sys.maxsize if keeps_originals else 0
        limit_bytes = (1 + _KEPT_SHARE) * self._measure()
        others = self._activity, self._machine.slow_log, self._machine.key_access
        for originals in chain(*(each.defragment() for each in others), self._move_data()):
            kept.append(originals)
            # Keeping the original objects alive in ``kept`` costs memory. If the process has grown
            # too much, keep at most half as many from now on.
            if kept_max and self._measure() > limit_bytes:
                kept_max = len(kept) // 2
                limit_bytes = (1 + _KEPT_SHARE) * self._measure()
            if len(kept) > kept_max:
                _free(kept, cycle)
            cycle.pause_if_due()
        _free(kept, cycle)
        memory_budget.release_freed_memory_to_os()

    def _move_data(self) -> Iterator[Originals]:
        """Copy the store's objects, so that they move into the holes of fragmented memory.

        Copies a few objects at a time under the store lock, and yields their originals. Stops early
        if a snapshot replaces the store.
        """
        machine, store = self._machine, self._machine.store
        steps = chain(
            chain.from_iterable(keys.defragment() for keys in store.databases),
            store.keys.blocks.defragment(),
        )
        while not machine.is_loading:
            with machine.lock:
                originals = next(steps, None) if machine.store is store else None
            if originals is None:
                return
            yield originals
            time.sleep(_LOCK_HANDOVER_S)

    def _can_wait(self) -> bool:
        """Return whether defragmentation may pause in favor of clients.

        It may, unless --max-memory covers the whole process and one of these holds:

        - The process is close to its largest allowed size, ``memory_budget.peak_bytes``.
        - The process is above --max-memory, and has grown during this defragmentation.
        """
        if not (self._limit_bytes and memory_budget.covers_process(self._limit_bytes)):
            return True
        growing_bytes = max(self._limit_bytes, self._began_bytes) * (1 + 2 * _KEPT_SHARE)
        return self._measure() < min(self._near_bytes, growing_bytes)


def _free(kept: list[Originals], cycle: DutyCycle) -> None:
    while kept:
        kept.pop()
        cycle.pause_if_due()


def _describe(size_bytes: int, limit_bytes: int) -> str:
    """Return a warning if the process is larger than ``memory_budget.peak_bytes``; else "".

    A very small --max-memory gets no warning, because it is not meant to cover the whole process.
    """
    is_beyond = size_bytes > memory_budget.peak_bytes(limit_bytes)
    if not (is_beyond and memory_budget.covers_process(limit_bytes)):
        return ""
    return (
        f"the process has {format_bytes(size_bytes)}, or {size_bytes / limit_bytes:.2f} times "
        "--max-memory, and defragmentation frees no more"
    )
