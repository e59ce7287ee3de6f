"""Tests of the pacer, which limits the calls in each event loop iteration and defers the rest."""

from functools import partial

import pytest

from raft.transport.pacer import ITERATION_TOKENS_MIN, PAUSE_S, TOKENS_MAX, TOKENS_PER_S, Pacer
from tests.raft.support.clock import ManualLoop, SteppedClock

CALLS = 1000


def _after_burst() -> tuple[ManualLoop, Pacer, list[int]]:
    loop, called = ManualLoop(SteppedClock()), list[int]()
    pacer = Pacer(loop)
    loop.steps = [pacer.step]
    for number in range(CALLS):
        pacer.call(partial(called.append, number))
    return loop, pacer, called


def test_rate_limiter_defers_excess_calls_and_keeps_their_order() -> None:
    loop, pacer, called = _after_burst()
    assert len(called) == TOKENS_MAX

    loop.iterate()
    pacer.call(partial(called.append, CALLS))
    for _ in range(CALLS // ITERATION_TOKENS_MIN):
        loop.clock.skip(PAUSE_S)
        loop.iterate()

    assert called == [*range(CALLS + 1)]


@pytest.mark.parametrize(
    ("passed_s", "count"),
    [(0, ITERATION_TOKENS_MIN), (20.5 / TOKENS_PER_S, 20), (60, TOKENS_MAX)],
)
def test_rate_limiter_refills_over_time_up_to_a_maximum(passed_s: float, count: int) -> None:
    loop, _, called = _after_burst()
    called.clear()
    loop.clock.skip(passed_s)

    loop.iterate()

    assert len(called) == count


def test_closing_the_rate_limiter_runs_all_queued_calls_immediately() -> None:
    _, pacer, called = _after_burst()

    pacer.close()
    pacer.call(partial(called.append, CALLS))

    assert called == [*range(CALLS + 1)]
