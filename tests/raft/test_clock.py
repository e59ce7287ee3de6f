"""A node's timers follow its injected clock, while waits for the operating system use real time."""

import threading
import time
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from raft.core.errors import OutcomeUnknownError
from raft.core.limits import STEP_S_MAX
from raft.transport.event_loop import EventLoop
from raft.util.clock import REAL_CLOCK, Clock, RealDeadline
from tests.raft.support.clock import SteppedClock
from tests.raft.support.trio import ENDLESS, Server, Trio
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually, in_thread


def test_default_clock_calls_the_monotonic_system_clock_directly() -> None:
    """A wrapper function would add several Python calls to every request."""
    assert REAL_CLOCK.now_s is time.monotonic


@pytest.mark.parametrize(
    ("outcomes", "timeouts_s"), [([True], [3]), ([False, False, True], [3, 3, 1]), ([], [3, 3, 1])]
)
def test_clock_waits_until_a_condition_holds_or_the_deadline_passes(
    outcomes: list[bool], timeouts_s: list[float]
) -> None:
    times_s, asked_s = [0.0, 0.0, 2.0, 3.0], list[float]()

    def wait(timeout_s: float) -> bool:
        asked_s.append(timeout_s)
        return bool(outcomes) and outcomes[len(asked_s) - 1]

    assert Clock(lambda: times_s[len(asked_s)]).wait_until(3.0, wait) is bool(outcomes)
    assert asked_s == timeouts_s


def test_expired_deadline_has_zero_time_left() -> None:
    assert RealDeadline(-1.0).left_s == 0.0


def test_event_loop_switches_threads_only_after_being_blocked_too_long() -> None:
    clock, failures = SteppedClock(), list[BaseException]()
    with closing(EventLoop(failures.append, clock)) as loop:
        since_s = loop.enter_blocking()
        loop.replace_thread_if_blocked()
        assert loop.thread_id is None

        clock.advance(STEP_S_MAX)
        loop.replace_thread_if_blocked()

        assert not loop.exit_blocking(since_s)
        assert loop.thread_id is not None
    assert not failures


def test_event_loop_keeps_running_if_its_new_thread_starts_unusually_fast() -> None:
    clock, failures, iterations = SteppedClock(), list[BaseException](), threading.Semaphore(0)
    start = threading.Thread.start

    def start_and_await_two_iterations(thread: threading.Thread) -> None:
        start(thread)
        assert iterations.acquire(timeout=30)
        loop.schedule_iteration()
        assert iterations.acquire(timeout=30), "the thread has ended"

    with closing(EventLoop(failures.append, clock)) as loop:
        loop.on_iteration = iterations.release
        loop.enter_blocking()
        clock.advance(STEP_S_MAX)
        with patch.object(threading.Thread, "start", start_and_await_two_iterations):
            loop.replace_thread_if_blocked()
    assert not failures


@pytest.mark.slow
def test_elections_and_timeouts_follow_a_manually_advanced_clock(tmp_path: Path) -> None:
    trio, clock = Trio(tmp_path, ENDLESS), SteppedClock()
    trio.clock = clock

    def followed_by_all() -> list[Server]:
        leaders = [server.node.status().leader for server in trio.servers]
        is_agreed = leaders.count(leaders[0]) == len(leaders)
        return [server for server in trio.servers if is_agreed and server.node.is_leader]

    try:
        trio.start()
        clock.advance_until(followed_by_all, "one of them leads")
        (leader,) = followed_by_all()
        leader.set("k", "1")
        began_ms = leader.node.stamp_ms()
        leader.set("k", "2")
        assert leader.node.stamp_ms() == began_ms
        clock.advance(0.125)
        assert leader.node.stamp_ms() == began_ms + 125

        trio.isolate(leader)
        write = in_thread(lambda: leader.set("k", "3"))
        eventually(lambda: not leader.driver.tracker.is_empty, "the write waits")
        clock.advance(3 * ENDLESS.election_timeout_max_s)
        assert isinstance(write.exception(WAIT_TIMEOUT_S), OutcomeUnknownError)
    finally:
        trio.stop()
    assert not [error for server in trio.servers for error in server.fatal]
