"""Writes the log on its own thread, with group commit.

The core hands out one Ready at a time (``RaftCore.ready``): entries, term and vote to write, and
messages that may be sent only afterwards. Whatever accumulates meanwhile forms the next Ready, so
one sync serves many clients. On a fast disk a follower mostly writes inline in the event loop
(``Driver.run_iteration``).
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

# How often free disk space is checked: during writes, and when idle.
LOOK_INTERVAL_S: Final = 0.1
IDLE_LOOK_S: Final = 1.0
QUICK_S: Final = 0.001
RETRY_S: Final = 0.2  # after the disk has refused a write


class LogWriter:
    """Persists each Ready, and then sends its messages."""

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
        self._is_quick = True
        self._flows = False  # since the last disk space check
        self.writes = Durations()  # including the syncs
        self._milestones = milestones
        # None only wakes the thread, to check whether to stop.
        self._handed: SimpleQueue[Ready | None] = SimpleQueue()
        # Held by the thread that changes the log on disk. It takes and waits for nothing else
        # meanwhile.
        self._changing_disk = threading.Lock()

    # ---- Thread raft-log-writer ----------------------------------------------------------------

    def run(self) -> None:
        """Write queued Readys and check the free disk space, until stopped."""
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
        """Write ``ready``, retrying while the disk refuses. Returns the next Ready, if any."""
        while not self._is_written(ready):
            if self._stopping:
                return None
            time.sleep(RETRY_S)
        return self._let_go(ready)

    def _let_go(self, ready: Ready) -> Ready | None:
        """Advance the core and send the messages of a durable Ready. Returns the next, if any."""
        with self._lock:
            links = self._on_durable(ready)
            gathered = self._core.ready()
        for link in links:
            link.send()
        return gathered

    def _is_written(self, ready: Ready) -> bool:
        """Write ``ready``. False if the disk refused: nothing was changed, so try again."""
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
        """Write the pending Ready on this thread if the disk is fast and idle."""
        if not self._is_quick or self._changing_disk.locked() or not self._core.has_ready:
            return
        with self._lock:
            ready = self._core.ready()
        if ready is not None and self._is_written(ready):
            ready = self._let_go(ready)
        if ready is not None:
            self._handed.put(ready)

    def hand_over(self, ready: Ready) -> None:
        """Queue ``ready`` for raft-log-writer. The core issues no other until it is written."""
        self._handed.put(ready)

    # ---- Any thread ----------------------------------------------------------------------------

    def drop_before(self, index: int) -> None:
        """Compact the log before ``index``, which a durable state covers."""
        with self._changing_disk:
            with self._lock:
                # Entries that others hold may be applied, and saved, before this disk is known to
                # have them.
                index = min(index, self._core.log.stable_index + 1)
            first_index = self._disk.drop_before(index)
        with self._lock:
            self._core.compacted_to(first_index)

    def stop_locked(self) -> None:
        """Make ``run`` return."""
        self._stopping = True
        self._handed.put(None)
