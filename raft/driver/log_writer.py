"""Writes the log, on a thread of its own.

The core hands out one Ready at a time (``RaftCore.ready``): entries, term and vote to be written,
and messages that may leave only afterwards. What gathers meanwhile is the next Ready: so one sync of
the disk serves many clients. On a quick disk a follower mostly writes in the loop (``Driver.turn``).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Final

from raft.apply.write_latency import Milestones
from raft.core.consensus import RaftCore
from raft.core.ready import Ready
from raft.storage.disk import DiskRefusesError
from raft.storage.disk_health import DiskHealth
from raft.storage.wal import ReplicationLog
from raft.transport.links import PeerLink
from raft.util.histogram import Durations

# At the disk's room: while there are writes, and while there are none.
LOOK_INTERVAL_S: Final = 0.1
IDLE_LOOK_S: Final = 1.0
QUICK_S: Final = 0.001
RETRY_S: Final = 0.2  # where the disk refuses


class LogWriter:
    """Writes each Ready, and lets its messages go."""

    def __init__(
        self,
        lock: threading.Lock,
        core: RaftCore,
        disk: ReplicationLog,
        disk_health: DiskHealth,
        milestones: Milestones,
        *,
        on_durable: Callable[[Ready], Iterable[PeerLink]],
    ) -> None:
        """``on_durable(ready)`` is called with the lock held, when all of it is on the disk.

        It returns the links that have to send now.
        """
        self._lock = lock  # the node's, which guards the core
        self._core = core
        self._disk = disk
        self._disk_health = disk_health
        self._on_durable = on_durable
        self._stopping = False
        self._is_quick = True  # the last write of entries
        self._flows = False  # there were some since the last look at the room
        self.writes = Durations()  # to the disk, with their syncs
        self._milestones = milestones
        # None: nothing, look whether to stop.
        self._handed: SimpleQueue[Ready | None] = SimpleQueue()
        # Held by the thread that changes the log on disk. It takes and waits for nothing else
        # meanwhile.
        self._changing_disk = threading.Lock()

    # ---- Thread raft-log-writer ----------------------------------------------------------------

    def run(self) -> None:
        """Write what is due, until stopped. Look at the disk's room."""
        next_look_s = 0.0
        ready: Ready | None = None
        while not self._stopping:
            if ready is None:
                timeout_s = LOOK_INTERVAL_S if self._flows else IDLE_LOOK_S
                with suppress(Empty):
                    ready = self._handed.get(timeout=timeout_s)
            if ready is not None:
                ready = self._write(ready)
            if time.monotonic() >= next_look_s:
                next_look_s = time.monotonic() + LOOK_INTERVAL_S
                self._flows = False
                self._disk_health.look()

    def _write(self, ready: Ready) -> Ready | None:
        """Write it, and return what has gathered meanwhile."""
        while not self._is_written(ready):
            if self._stopping:
                return None
            time.sleep(RETRY_S)
        return self._let_go(ready)

    def _let_go(self, ready: Ready) -> Ready | None:
        """Send its messages, and return the next one if that is due."""
        with self._lock:
            links = self._on_durable(ready)
            gathered = self._core.ready()
        for link in links:
            link.send()
        return gathered

    def _is_written(self, ready: Ready) -> bool:
        """Write it. If the disk has no room, return False: nothing was changed, so try again."""
        began_s = time.monotonic()
        try:
            with self._changing_disk:
                hard_state = ready.hard_state
                if ready.log_base is not None:
                    # The term first: a log can't begin in one that the disk has not heard of.
                    self._disk.append(hard_state, ())
                    self._disk.reset(*ready.log_base)
                    hard_state = None
                self._disk.append(hard_state, ready.entries)
        except DiskRefusesError as error:
            self._disk_health.refused(error)
            return False
        self._disk_health.written()
        took_s = time.monotonic() - began_s
        self.writes.note(took_s)
        if ready.entries:
            self._is_quick, self._flows = took_s < QUICK_S, True
            self._milestones.written(ready.entries[-1].index, began_s)
        return True

    # ---- Thread raft-loop ----------------------------------------------------------------------

    def write_if_quick(self) -> None:
        """Write what is due, if that can't take long. Otherwise it is for raft-log-writer."""
        if not self._is_quick or self._changing_disk.locked() or not self._core.has_ready:
            return
        with self._lock:
            ready = self._core.ready()
        if ready is not None and self._is_written(ready):
            ready = self._let_go(ready)
        if ready is not None:
            self._handed.put(ready)

    def hand_over(self, ready: Ready) -> None:
        """Have raft-log-writer write this. Until that is done, there is no other."""
        self._handed.put(ready)

    # ---- Any thread ----------------------------------------------------------------------------

    def drop_before(self, index: int) -> None:
        """Let go of the entries before ``index``, which a durable state covers."""
        with self._changing_disk:
            with self._lock:
                # Entries that others hold may be applied, and saved, before this disk is known to
                # have them.
                index = min(index, self._core.log.stable_index + 1)
            first_index = self._disk.drop_before(index)
        with self._lock:
            self._core.compacted_to(first_index)

    def stop_locked(self) -> None:
        """Let ``run`` end."""
        self._stopping = True
        self._handed.put(None)
