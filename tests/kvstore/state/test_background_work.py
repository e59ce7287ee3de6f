"""The share of background work, and the pauses that keep to it."""

from unittest import mock

import pytest

from kvstore.state import background_work
from kvstore.state.background_process import ChildPacer
from kvstore.state.background_work import (
    COMPACTION_NOTICE_S,
    PAUSE_S_MAX,
    QUEUE_NOTICE_S,
    SHARE_MIN,
    BackgroundWork,
    Compactions,
    DutyCycle,
)
from raft.util.clock import Clock
from tests.raft.support.clock import SteppedClock


@pytest.mark.parametrize(
    ("busy_s", "longest_s", "share"),
    [
        (0, 0, 1),
        (0.5, 0.01, 0.25),
        (0.9, 0.01, SHARE_MIN),
        (1.2, 0, SHARE_MIN),
        (0, 0.1, SHARE_MIN),
    ],
)
def test_share_is_what_the_clients_have_left_in_the_last_tick(busy_s, longest_s, share):
    work = BackgroundWork(clock := SteppedClock())
    work.longest_request_s = longest_s
    clock.skip(1)
    work.update(busy_s, prompt_s=0.015)
    assert work.share == pytest.approx(share)

    clock.skip(1)
    work.update(busy_s, prompt_s=0.015)

    assert work.share == 1


@pytest.mark.parametrize(
    ("share", "took_s", "can_wait", "pauses_s"),
    [
        pytest.param(1, 0.01, True, [], id="idle"),
        pytest.param(0.25, 0.01, True, [0.03], id="a quarter"),
        pytest.param(0.25, 0.001, True, [], id="within a step"),
        pytest.param(SHARE_MIN, 5, True, [PAUSE_S_MAX], id="a slow disk"),
        pytest.param(SHARE_MIN, 0.01, False, [], id="urgent"),
    ],
)
def test_pause_after_a_step(share, took_s, can_wait, pauses_s):
    steps = 0
    work = BackgroundWork(Clock(lambda: steps * took_s))
    work.share, cycle = share, DutyCycle(work, lambda: can_wait)

    with mock.patch.object(background_work, "time") as time:
        steps += 1
        cycle.pause_if_due()

    assert [call.args[0] for call in time.sleep.call_args_list] == pytest.approx(pauses_s)


def test_others_know_of_a_compaction_from_its_start_until_soon_after_its_end():
    clock = SteppedClock()
    own, other = Compactions(clock), Compactions(clock)
    own.notify_others = other.on_notice

    with own.running():
        assert other.is_another_running
        clock.skip(COMPACTION_NOTICE_S)
        own.cron()
        assert other.is_another_running
    clock.skip(COMPACTION_NOTICE_S)
    own.cron()

    assert not other.is_another_running


def test_requests_that_queue_at_one_node_lower_the_share_of_the_others_for_a_moment():
    clock = SteppedClock()
    own, other = BackgroundWork(clock), BackgroundWork(clock)
    own.notify_others, own.longest_request_s = other.on_notice, 1
    shares = []

    for step_s in (0.1, QUEUE_NOTICE_S):
        clock.skip(step_s)
        own.update(0, prompt_s=0.015)
        other.update(0, prompt_s=0.015)
        shares.append(other.share)

    assert shares == [SHARE_MIN, 1]


@pytest.mark.parametrize(("share", "pauses_count"), [(1, 0), (0.5, 50), (0.125, 87)])
def test_child_pauses_for_the_rest_of_its_time(share, pauses_count):
    pacer = ChildPacer(child := mock.Mock(), lambda: share)

    for _ in range(100):
        pacer.tick()

    assert child.send_signal.call_count == pauses_count
