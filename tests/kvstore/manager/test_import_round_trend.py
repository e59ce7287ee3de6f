"""When a following import gives up, judged by the durations of its rounds."""

import pytest

from kvstore.manager.migration.import_follower import RoundTrend


@pytest.mark.parametrize(
    ("rounds_s", "stalls_at"),
    [
        pytest.param([40, 39, 41, 38, 40], 3, id="the same keys keep changing"),
        pytest.param([1, 20, 30, 45, 70], 4, id="ever more keys change"),
        pytest.param([100 * 0.9**number for number in range(30)], None, id="a slow gain"),
        pytest.param([8] * 10, None, id="a large collection keeps changing"),
        pytest.param([1, 20, 60, 90, 1, 30, 60, 90, 1], None, id="two bursts"),
    ],
)
def test_import_stalls_only_if_long_rounds_stop_getting_shorter(
    rounds_s: list[float], stalls_at: int | None
) -> None:
    trend, stalled = RoundTrend(), []
    for number, round_s in enumerate(rounds_s):
        trend.record(round_s)
        if trend.is_stalled:
            stalled.append(number)

    assert min(stalled, default=None) == stalls_at
