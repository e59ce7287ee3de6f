"""Applies committed entries to the state machine, on one thread at a time.

The event loop (the thread ``raft-loop``) applies quick entries itself. It must stay responsive,
because it also reads the peers' messages, and a peer that seems silent is presumed dead. So the
thread ``raft-applier`` takes over at a large or slow entry, or at one that must be read from disk.
That thread then applies all further entries until it has caught up with the commit index.
"""

import math
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Final

from raft.apply.cluster_clock import ClusterClock
from raft.apply.write_latency import LatencyTrace
from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryKind
from raft.core.errors import NewerProgramNeededError, StateError
from raft.core.limits import APPEND_BYTES_MAX, STEP_BYTES_MAX, STEP_ITEM_BYTES_MAX, STEP_S_MAX
from raft.core.state_machine import StateMachine
from raft.storage.wal import ReplicationLog
from raft.util.clock import Clock

_kind: Final = attrgetter("kind")


class Applier:
    """Feeds committed entries to the state machine, and reports the results to their proposers."""

    def __init__(
        self,
        lock: threading.Lock,
        core: RaftCore,
        disk: ReplicationLog,
        machine: StateMachine,
        cluster_clock: ClusterClock,
        clock: Clock,
        *,
        on_applied: Callable[[Sequence[Entry], Sequence[object]], None],
        on_restored: Callable[[int], None],
        on_halt: Callable[[str], None],
        on_save_overdue: Callable[[], None],
    ) -> None:
        """Store the callbacks. All but ``on_save_overdue`` are called with the node's lock held.

        ``on_applied(entries, results)`` is called after entries were applied, and
        ``on_restored(index)`` after a snapshot was loaded. ``on_halt(why)`` is called if this node
        can apply nothing more. ``on_save_overdue()`` is called if the state must be saved before
        more entries are applied.
        """
        self._clock = clock
        # The node's lock. It guards the core and the mutable fields below.
        self._lock = lock
        self._core = core
        self._disk = disk
        self._machine = machine
        self._cluster_clock = cluster_clock
        self._on_applied = on_applied
        self._on_restored = on_restored
        self._on_halt = on_halt
        self._on_save_overdue = on_save_overdue
        self.applied_index = machine.position.index
        self.latency_trace = LatencyTrace(clock)
        self.halt_reason = ""  # why no more entries can be applied; "" while they can
        self._stopping = self.is_aborted = False
        # Only one thread at a time may use the state machine. _is_taken says that a thread is using
        # it, and _is_wanted that another thread waits for it in ``exclusive``.
        self._is_taken = False
        self._is_wanted = False
        # If True, other threads leave all applying to the thread raft-applier, until that thread
        # has caught up.
        self._is_slow = False
        # The entry that ``apply`` may have left half done, if any. The state machine stays reserved
        # until the thread raft-applier has finished the entry, so that no save captures half of it.
        self._unfinished: Sequence[Entry] = ()
        # Notified when the thread raft-applier has work to do.
        self._work_available = threading.Condition(lock)
        # Notified when the state machine is handed to the thread that waits in ``exclusive``.
        self._handed_over = threading.Condition(lock)
        # ``_cron`` is the node's periodic task (``raft/driver/cron.py``). It is a no-op until
        # ``run`` is called. ``_next_cron_s`` is when the task is next due.
        self._cron: Callable[[], float] = lambda: math.inf
        self._next_cron_s = math.inf

    # ---- Threads raft-loop and raft-applier ----------------------------------------------------

    @property
    def has_work(self) -> bool:
        """Whether there are entries to apply and no thread is applying them."""
        is_free = not (self._is_taken or self._is_slow or self.halt_reason)
        return is_free and self.applied_index < self._core.log.commit_index

    @property
    def is_applying(self) -> bool:
        """Whether a thread is using the state machine, and some committed entries are unapplied."""
        return self._is_taken and self.applied_index < self._core.log.commit_index

    def apply_committed(self, *, may_take_long: bool = False) -> None:
        """Apply the committed entries, unless another thread is applying: it will pick them up."""
        until_s, bytes_max = 0.0, APPEND_BYTES_MAX if may_take_long else STEP_BYTES_MAX
        while self.applied_index < self._core.log.commit_index and not self._is_taken:
            until_s = until_s or self._clock.now_s() + STEP_S_MAX
            if may_take_long:
                self._await_overdue_save()
            is_busy = not may_take_long and self._machine.is_busy(STEP_S_MAX)
            with self._lock:
                if self._is_taken or self._stopping or self.halt_reason:
                    return
                first = self.applied_index + 1
                if first > self._core.log.commit_index:
                    return
                # None means that the entries are only on disk. Only raft-applier reads them from
                # there.
                entries = self._core.entries_to_apply(first, bytes_max)
                if not may_take_long and (
                    not entries
                    or len(entries[0].data) > STEP_ITEM_BYTES_MAX
                    or is_busy
                    or self._clock.now_s() > until_s
                ):
                    # Applying these entries could block the event loop, so leave them to the thread
                    # raft-applier. While ``_is_slow`` is set, the loop does not try again.
                    self._is_slow = True
                if not entries or (self._is_slow and not may_take_long):
                    self._work_available.notify()
                    return
                self._is_taken = True
            self.latency_trace.record_committed(entries[-1].index)
            if may_take_long:
                self._machine.throttle(entries)
            self._apply(entries)
            if may_take_long and not self._unfinished:
                # Run the periodic task here too, because under load this loop may not end for a
                # long time.
                self._run_cron_if_due()

    def _apply(self, entries: Sequence[Entry]) -> None:
        """Apply ``entries``. The caller has acquired the state machine; this releases it."""
        results: Sequence[object] = ()
        machine, halt = self._machine, ""
        until_s = self._clock.now_s() + STEP_S_MAX
        try:
            if EntryKind.CHUNK in map(_kind, entries):
                results = machine.parts.apply(entries, machine.apply, machine.stamped)
            else:
                results = machine.apply(entries)
        except NewerProgramNeededError as error:
            halt = str(error)
        with self._lock:
            self._is_slow = self._is_slow or self._clock.now_s() > until_s
            # If ``apply`` returned fewer results than entries, it may have stopped in the middle of
            # the next entry. Remember that entry, because it must be finished before anything else.
            self._unfinished = () if halt else entries[len(results) :][:1]
            entries = entries[: len(results)]
            if self._unfinished:
                self._work_available.notify()
            elif self._is_wanted:
                # Another thread is waiting to save or replace the state. Pass ownership of the
                # state machine straight to that thread. If we just cleared ``_is_taken``, this
                # thread would retake it first under load, and starve the waiter.
                self._is_wanted = False
                self._handed_over.notify()
            else:
                self._is_taken = False
                if self._stopping:
                    self._work_available.notify()
            self._sync_clock_locked()
            if entries:
                if (
                    not self._cluster_clock.is_synchronized
                    and self._core.is_serving_leader
                    and entries[-1].term == self._core.term
                ):
                    self._cluster_clock.become_authoritative(self._core.membership.full.voters)
                self.applied_index = entries[-1].index
                self._core.applied_to(self.applied_index)
                # The callback is ``RequestTracker.on_applied``, which answers the waiting requests.
                self._on_applied(entries, results)
            if halt:
                self._halt_locked(halt)

    def _sync_clock_locked(self) -> None:
        """Copy the last timestamp and the Unix time offset from the state machine to the clock."""
        self._cluster_clock.advance_to(self._machine.last_stamp_ms)
        self._cluster_clock.agreed_offset_ms = self._machine.clock_offset_ms

    def _halt_locked(self, why: str) -> None:
        self.halt_reason = why
        self._on_halt(why)

    def wake_cron_locked(self) -> None:
        """Have the thread raft-applier run the node's periodic task now.

        If the task is running at this moment, it runs again right afterwards.
        """
        self._next_cron_s = 0.0
        self._work_available.notify()

    def stop_locked(self) -> None:
        """Stop applying, and make ``run`` return."""
        self._stopping = True
        self._work_available.notify_all()

    def abort_locked(self) -> None:
        """Forbid all use of the state machine after a fatal error, which may have corrupted it."""
        self.is_aborted = True
        self._handed_over.notify_all()
        self._work_available.notify_all()

    # ---- Exclusive access to the state machine, to save or to replace its state ------------------

    @contextmanager
    def exclusive(self) -> Iterator[None]:
        """Acquire the state machine: no thread applies within this context. Raises StateError."""
        with self._lock:
            if self._is_taken:
                self._is_wanted = True
                while self._is_wanted and not self.is_aborted:
                    self._handed_over.wait()
            if self.is_aborted:
                raise StateError("the node has failed")
            self._is_taken = True
        try:
            yield
        finally:
            with self._lock:
                self._is_taken = False
                self._work_available.notify()  # entries may have been committed meanwhile

    def on_snapshot_restored_locked(self, index: int) -> None:
        """Record that the state machine has installed or loaded a snapshot at ``index``.

        If the snapshot needs a newer version of the application, stop applying entries for good.
        """
        self.applied_index = index
        self._sync_clock_locked()
        try:
            self._machine.require_program()
        except NewerProgramNeededError as error:
            self._halt_locked(str(error))
        else:
            self._on_restored(index)

    # ---- Thread raft-applier -------------------------------------------------------------------

    def run(self, cron: Callable[[], float]) -> None:
        """Run the thread raft-applier: apply the committed entries that no other thread applies.

        Also calls ``cron`` periodically, which returns the seconds until it is due again.
        """
        self._cron, self._next_cron_s = cron, 0.0
        while not self._is_done:
            if self._unfinished:
                self._apply(self._unfinished)
                continue
            self.apply_committed(may_take_long=True)
            with self._lock:
                first = self.applied_index + 1
                # Read from disk only up to stable_index. Beyond it, the disk may still hold old
                # entries whose replacements have not been written yet.
                last = min(self._core.log.commit_index, self._core.log.stable_index)
                on_disk = not (self._is_taken or self.halt_reason) and first <= last
                if on_disk:
                    self._is_taken = True
                else:
                    self._is_slow = False
                    if not (self._unfinished or self._is_done):
                        self._work_available.wait(max(0.0, self._next_cron_s - self._clock.now_s()))
            if on_disk:
                entries = self._disk.read(first, last, APPEND_BYTES_MAX)
                self._machine.throttle(entries)
                self._apply(entries)
            self._run_cron_if_due()

    @property
    def _is_done(self) -> bool:
        # Even after a stop request, raft-applier keeps running while another thread is using the
        # state machine. If the other thread leaves an entry half applied, raft-applier must finish
        # it.
        return self.is_aborted or (self._stopping and not self._is_taken)

    def _await_overdue_save(self) -> None:
        """Pause briefly if the state machine can't accept more entries until it is saved to disk.

        A save can't begin while entries are being applied, so the pause lets the save start.
        """
        machine = self._machine
        if (machine.wants_save or machine.wants_save_retry) and machine.is_busy(0):
            self._on_save_overdue()
            machine.throttle(())

    def _run_cron_if_due(self) -> None:
        if self._clock.now_s() >= self._next_cron_s:
            self._next_cron_s = math.inf
            wait_s = self._cron()
            with self._lock:
                self._next_cron_s = min(self._next_cron_s, self._clock.now_s() + wait_s)
