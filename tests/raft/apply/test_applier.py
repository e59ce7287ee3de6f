"""Tests of the applier. No other thread may see the state machine with a half-applied entry."""

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from types import SimpleNamespace
from typing import cast

import pytest

from raft.apply.applier import Applier
from raft.apply.cluster_clock import ClusterClock
from raft.core.entries import Entry
from raft.core.limits import STEP_BYTES_MAX, STEP_ITEM_BYTES_MAX
from raft.core.membership import Membership, Snapshot
from raft.core.state_machine import SnapshotReader, SnapshotWriter, StateMachine
from raft.driver.cron import INTERVAL_S
from raft.requests.pending import PendingRequest
from raft.requests.pending_writes import PendingWrites
from raft.storage.wal import ReplicationLog
from tests.raft.support.clock import SteppedClock
from tests.raft.support.raft_servers import flush, lead, server
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually, in_thread


class SteppedMachine(StateMachine):
    """A state machine that needs several steps for each entry, and returns the entry's index."""

    def __init__(self, first: int, steps: Sequence[int]) -> None:
        self.position = Snapshot(first - 1, 1, Membership(), 0)
        self._left = dict(enumerate(steps, first))
        self.is_halfway = False
        self.on_apply: Callable[[], object] = lambda: None

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        self.on_apply()
        results = []
        for entry in entries:
            self._left[entry.index] -= 1
            self.is_halfway = self._left[entry.index] > 0
            if self.is_halfway:
                break
            results.append(entry.index)
        return results

    def begin_save(self, position: Snapshot) -> Callable[[], None]:
        raise NotImplementedError

    def open_snapshot(self) -> SnapshotReader:
        raise NotImplementedError

    def receive_snapshot(self) -> SnapshotWriter:
        raise NotImplementedError


def finish_all(done: Sequence[PendingRequest]) -> None:
    for pending in done:
        pending.finish()


class ApplierHarness:
    """An applier with one committed entry for each number in ``steps``.

    The number says how many steps the state machine needs to apply that entry.
    """

    def __init__(self, *steps: int, data: bytes = b"x") -> None:
        core = lead(server("a", "a"))
        self.first = core.propose([data] * len(steps))
        flush(core)
        self.last = core.log.commit_index
        assert self.last == self.first + len(steps) - 1
        self.machine = SteppedMachine(self.first, steps)
        self.lock = threading.Lock()
        writes, self.ended = PendingWrites(), threading.Event()
        commands = [data] * len(steps)
        self.pending = PendingRequest(core.term, 1e9, lambda _: self.ended.set(), commands)
        writes.record_appended(self.pending, self.first, core.term)
        self.clock = SteppedClock()
        # The applier thread may read entries from disk, so this fake disk serves the core's log.
        disk = SimpleNamespace(read=lambda first, _, size: core.entries_to_apply(first, size))
        self.save_is_overdue = threading.Event()
        self.applier = Applier(
            self.lock,
            core,
            cast(ReplicationLog, disk),
            self.machine,
            ClusterClock("a", 0, 0),
            self.clock,
            on_applied=lambda entries, results: finish_all(
                writes.on_applied(entries, results, b"mark")
            ),
            on_restored=lambda _: None,
            on_halt=lambda _: None,
            on_save_overdue=self.save_is_overdue.set,
        )
        self.polled = threading.Event()  # set once the applier thread has polled for work
        self.thread = threading.Thread(target=self.applier.run, args=(self._poll,))

    def _poll(self) -> float:
        self.polled.set()
        return INTERVAL_S

    def stop(self) -> None:
        with self.lock:
            self.applier.stop_locked()

    @contextmanager
    def running(self) -> Iterator[None]:
        self.thread.start()
        try:
            yield
        finally:
            self.stop()
            self.thread.join(WAIT_TIMEOUT_S)
            assert not self.thread.is_alive()


def test_event_loop_applies_a_medium_sized_entry_without_a_helper_thread() -> None:
    applying = ApplierHarness(1, data=bytes(257 * 1024))

    applying.applier.apply_committed()

    assert applying.applier.applied_index == applying.last


def test_event_loop_does_not_spin_while_another_thread_applies_a_large_entry() -> None:
    applying = ApplierHarness(1, data=bytes(STEP_ITEM_BYTES_MAX + 1))

    applying.applier.apply_committed()

    assert applying.applier.applied_index < applying.last
    assert not applying.applier.has_work
    with applying.running():
        assert applying.ended.wait(WAIT_TIMEOUT_S)


def test_proposer_gets_all_results_of_entries_applied_in_several_steps() -> None:
    applying = ApplierHarness(1, 5, 1, 3)

    with applying.running():
        applying.applier.apply_committed()
        assert applying.ended.wait(WAIT_TIMEOUT_S)

    assert applying.pending.results == [*range(applying.first, applying.last + 1)]
    assert applying.applier.applied_index == applying.last


@pytest.mark.parametrize("goes", [(3,), (1, 3), (1, 1, 3, 1)])
def test_snapshot_waits_for_a_half_applied_entry_to_finish(
    goes: tuple[int, ...],
) -> None:
    """A snapshot of a half-applied entry would make a restart apply that half twice."""
    applying = ApplierHarness(*goes)
    applier, machine = applying.applier, applying.machine
    saved: list[Future[bool]] = []

    def save() -> bool:
        with applier.exclusive():
            return machine.is_halfway

    def ask() -> None:
        machine.on_apply = lambda: None
        saved.append(in_thread(save))
        eventually(lambda: applier._is_wanted, "it asks to be alone")

    machine.on_apply = ask
    with applying.running():
        applier.apply_committed()
        assert applying.ended.wait(WAIT_TIMEOUT_S)

        assert saved[0].result(WAIT_TIMEOUT_S) is False


def test_node_finishes_applying_the_current_entry_before_it_shuts_down() -> None:
    """A state with a half-applied entry could not be saved at shutdown."""
    applying = ApplierHarness(3)
    begun, go_on = threading.Event(), threading.Event()

    def hold() -> None:
        begun.set()
        assert go_on.wait(WAIT_TIMEOUT_S)

    applying.machine.on_apply = hold
    other = in_thread(applying.applier.apply_committed)
    assert begun.wait(WAIT_TIMEOUT_S)
    applying.stop()

    applying.thread.start()
    eventually(lambda: applying.polled.is_set() or not applying.thread.is_alive(), "it has looked")
    go_on.set()

    other.result(WAIT_TIMEOUT_S)
    applying.thread.join(WAIT_TIMEOUT_S)
    assert not applying.thread.is_alive()
    assert not applying.machine.is_halfway
    with applying.applier.exclusive():
        assert applying.applier.applied_index == applying.last


def test_periodic_tasks_keep_running_while_a_backlog_is_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Periodic tasks evict and expire keys, which is most urgent under load."""
    applying, calls = ApplierHarness(1, 1, 1), list[str]()
    monkeypatch.setattr("raft.apply.applier.APPEND_BYTES_MAX", 1)
    applying.machine.on_apply = lambda: calls.append("apply")
    monkeypatch.setattr(applying.machine, "throttle", lambda _: calls.append("throttle"))

    def cron() -> float:
        calls.append("cron")
        return 0

    applying.thread = threading.Thread(target=applying.applier.run, args=(cron,))
    with applying.running():
        assert applying.ended.wait(WAIT_TIMEOUT_S)

    assert calls[:6] == ["throttle", "apply", "cron"] * 2


@pytest.mark.parametrize("begins_in_loop", [False, True])
@pytest.mark.parametrize("wish", ["wants_save", "wants_save_retry"])
def test_overdue_snapshot_starts_before_more_entries_are_applied(
    monkeypatch: pytest.MonkeyPatch, wish: str, begins_in_loop: bool
) -> None:
    """After another batch of entries, the snapshot might no longer fit on the disk."""
    applying, saved = ApplierHarness(1, 1, data=bytes(STEP_BYTES_MAX)), threading.Event()
    applier, machine = applying.applier, applying.machine
    monkeypatch.setattr("raft.apply.applier.APPEND_BYTES_MAX", STEP_BYTES_MAX)

    def is_overdue(*_: object) -> bool:
        return applier.applied_index >= applying.first and not saved.is_set()

    monkeypatch.setattr(SteppedMachine, wish, property(is_overdue))
    monkeypatch.setattr(machine, "is_busy", is_overdue)
    monkeypatch.setattr(machine, "throttle", lambda _: is_overdue() and saved.wait(WAIT_TIMEOUT_S))
    if begins_in_loop:
        applier.apply_committed()

    with applying.running():
        assert applying.save_is_overdue.wait(WAIT_TIMEOUT_S)
        with applier.exclusive():
            assert applier.applied_index == applying.first
        saved.set()
        assert applying.ended.wait(WAIT_TIMEOUT_S)
