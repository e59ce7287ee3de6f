"""Where the time of a slow write went."""

from __future__ import annotations

from raft.apply.write_latency import TRACED_BATCHES_MAX, LatencyTrace, WritePhases
from raft.util.clock import Clock
from tests.raft.support.clock import SteppedClock


def test_phases_when_asked_for_then_they_add_up() -> None:
    now_s = 0.0
    trace = LatencyTrace(Clock(lambda: now_s))
    now_s = 3.0
    trace.record_written(7, began_s=1.0)
    now_s = 7.0
    trace.record_committed(9)
    assert trace.phases(6, began_s=0.5, ended_s=8.0) == WritePhases(0.5, 2.0, 4.0, 1.0)
    assert trace.phases(8, began_s=0.5, ended_s=8.0) == WritePhases(0.0, 0.0, 6.5, 1.0)  # unwritten
    assert trace.phases(10, began_s=0.5, ended_s=8.0) is None


def test_phases_when_answered_before_the_commit_then_they_end_with_the_disk() -> None:
    trace = LatencyTrace(Clock(lambda: 3.0))
    trace.record_written(7, began_s=1.0)
    assert trace.phases(7, began_s=0.5, ended_s=3.0) == WritePhases(0.5, 2.0, 0.0, 0.0)


def test_phases_when_a_majority_was_faster_than_this_disk_then_none_is_negative() -> None:
    trace = LatencyTrace(SteppedClock())
    trace.record_committed(3)
    trace.record_written(3, began_s=0.0)
    phases = trace.phases(3, began_s=0.0, ended_s=1e9)
    assert phases is not None
    assert min(phases) >= 0


def test_phases_when_the_entry_is_from_before_the_write_then_there_are_none() -> None:
    """A write that was refused has no entry. Its client may have written before, or never (index 0)."""
    trace = LatencyTrace(SteppedClock())
    trace.record_written(3, began_s=1.0)
    trace.record_committed(3)

    assert trace.phases(3, began_s=2.0, ended_s=9.0) is None
    assert trace.phases(0, began_s=2.0, ended_s=9.0) is None


def test_phases_when_long_ago_then_they_are_forgotten() -> None:
    trace = LatencyTrace(SteppedClock())
    for index in range(2 * TRACED_BATCHES_MAX):
        trace.record_written(index, 0.0)
        trace.record_committed(index)
    assert len(trace._written) == TRACED_BATCHES_MAX
