"""Tests of the trace that breaks a slow write's latency down into phases."""

import pytest

from raft.apply.write_latency import TRACED_EVENTS_MAX, LatencyTrace, WritePhases
from raft.util.clock import Clock
from tests.raft.support.clock import SteppedClock


def traced(*events):
    """Return a trace of events such as ``(1.0, "write_began", 7)``: time, kind and log index."""
    now_s = 0.0
    trace = LatencyTrace(Clock(lambda: now_s))
    for now_s, kind, *index in events:  # noqa: B007  # the clock reads it
        getattr(trace, f"record_{kind}")(*index)
    return trace


BEGAN, WRITTEN = (1.0, "write_began", 7), (3.0, "written")


def test_write_latency_phases_sum_to_the_total_latency() -> None:
    trace = traced(BEGAN, WRITTEN, (7.0, "committed", 9))

    assert trace.phases(6, began_s=0.5, ended_s=8.0) == WritePhases(0.5, 2.0, 4.0, 1.0)
    assert trace.phases(10, began_s=0.5, ended_s=8.0) is None


def test_latency_breakdown_shows_no_replication_time_for_an_async_write() -> None:
    trace = traced(BEGAN, WRITTEN)

    assert trace.phases(7, began_s=0.5, ended_s=3.0) == WritePhases(0.5, 2.0, 0.0, 0.0)


@pytest.mark.parametrize("later", [[], [WRITTEN]], ids=["still writing", "written"])
def test_write_committed_before_the_local_fsync_shows_no_replication_delay(later):
    trace = traced(BEGAN, (2.0, "committed", 7), *later)

    assert trace.phases(7, began_s=0.5, ended_s=4.0) == WritePhases(0.5, 1.0, 0.0, 2.0)


@pytest.mark.parametrize("later", [[], [BEGAN], [BEGAN, WRITTEN]], ids=len)
def test_wait_for_an_already_committed_entry_is_reported_as_queueing_delay(later):
    """After a long script, a follower can learn of an entry and of its commit at the same time."""
    trace = traced((0.75, "committed", 7), *later)

    assert trace.phases(7, began_s=0.25, ended_s=4.0) == WritePhases(0.5, 0.0, 0.0, 3.25)


def test_refused_write_has_no_latency_statistics() -> None:
    """A refused write has no entry. The index is that of the client's previous write, or 0."""
    trace = traced(BEGAN, WRITTEN, (3.0, "committed", 7))

    assert trace.phases(7, began_s=2.0, ended_s=9.0) is None
    assert trace.phases(0, began_s=2.0, ended_s=9.0) is None


def test_latency_trace_keeps_a_bounded_number_of_events() -> None:
    trace = LatencyTrace(SteppedClock())
    for index in range(2 * TRACED_EVENTS_MAX):
        trace.record_write_began(index)
        trace.record_written()
        trace.record_committed(index)
    assert len(trace._written) == TRACED_EVENTS_MAX
