"""Background work pauses so that it uses no more than its share of the time."""

from unittest import mock

import pytest

from kvstore.node.persistence import background_work
from kvstore.node.persistence.background_work import (
    COMPACTION_NOTICE_S,
    PAUSE_S_MAX,
    SHARE_MIN,
    BackgroundWork,
    Compactions,
    DutyCycle,
)
from raft.util.clock import Clock
from tests.raft.support.clock import SteppedClock


@pytest.mark.parametrize(("busy_s", "share"), [(0, 1), (0.2, 0.64), (0.9, 0.25), (1.2, 0.25)])
def test_background_work_gets_less_time_when_clients_keep_the_node_busy(busy_s, share):
    work = BackgroundWork(clock := SteppedClock())
    clock.skip(1)
    work.update(busy_s)
    assert work.share == pytest.approx(share)

    clock.skip(1)
    work.update(busy_s)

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
def test_background_work_sleeps_to_stay_within_its_share_of_time(share, took_s, can_wait, pauses_s):
    steps = 0
    work = BackgroundWork(Clock(lambda: steps * took_s))
    work.share, cycle = share, DutyCycle(work, lambda: can_wait)

    with mock.patch.object(background_work, "time") as time:
        steps += 1
        cycle.pause_if_due()

    assert [call.args[0] for call in time.sleep.call_args_list] == pytest.approx(pauses_s)


def test_node_tells_its_peers_that_it_is_compacting_its_data():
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
