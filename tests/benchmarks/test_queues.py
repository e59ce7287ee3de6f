"""``benchmarks/queues.py``: what follows from the times at which tasks were done."""

from __future__ import annotations

from benchmarks.queues import CompletedTask, longest_pause_s

DONE = [CompletedTask(at_s, number) for number, at_s in enumerate([1.0, 2.0, 7.0, 8.0])]


def test_pause_is_the_longest_time_in_which_nothing_was_done() -> None:
    """It begins with the first task that the producer was given after the last one was done."""
    assert longest_pause_s(DONE, [0.5, 1.5, 2.5, 6.0, 7.5], end_s=9.0) == 4.5


def test_time_without_new_tasks_is_no_pause() -> None:
    """Workers that have nothing to do may rest, and so may those that have done the last one."""
    assert longest_pause_s(DONE, [0.5, 1.5, 6.5, 7.5], end_s=99.0) == 0.5


def test_pause_of_workers_that_never_go_on_lasts_to_the_end() -> None:
    assert longest_pause_s(DONE, [0.5, 1.5, 6.5, 7.5, 8.5], end_s=99.0) == 90.5
