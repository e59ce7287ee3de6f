"""Listen queues are shortened during a storm of reconnects, and only then."""

import socket
from types import SimpleNamespace

import pytest

from kvstore.system.listen_queues import SHORT_BACKLOG, STORM_CLIENTS_MIN, STORM_S, ListenQueues

STORM = [SHORT_BACKLOG, 4096]


def spread(count, from_s, until_s):
    return [from_s + number * (until_s - from_s) / count for number in range(count)]


@pytest.mark.parametrize(
    ("times_s", "served_s", "expected"),
    [
        pytest.param(spread(10 * STORM_CLIENTS_MIN, 0, 5), 0, STORM, id="steady retries"),
        pytest.param([0] * 100 + [0.7] * 100 + [1.4] * 100, 0, STORM, id="retries in waves"),
        pytest.param(spread(2 * STORM_CLIENTS_MIN, 0, 5), 0, [], id="a trickle"),
        pytest.param(spread(1000, 0, 0.9), 0, [], id="one burst"),
        pytest.param(spread(50, 0, 5) + spread(1000, 2, 2.3), 0, [], id="a burst in a trickle"),
        pytest.param([0] * 100 + [3] * 100 + [6] * 100, 0, [], id="separate bursts"),
        pytest.param(spread(1000, 0, 5), 60, [], id="a rolling deploy"),
    ],
)
def test_listen_backlog_shrinks_only_during_a_retry_storm(times_s, served_s, expected):
    backlogs = []
    sock = SimpleNamespace(family=socket.AF_INET, listen=backlogs.append)
    queues = ListenQueues(lambda: [sock], 4096)

    for now_s in sorted(times_s):
        queues.cron(now_s)
        queues.on_timed_out(now_s, served_s=served_s)
    queues.cron(now_s + STORM_S)

    assert backlogs == expected


@pytest.mark.parametrize(
    ("left_within_s", "accepted_within_s", "expected"),
    [
        pytest.param(3, 0.1, [SHORT_BACKLOG], id="retries during a stall"),
        pytest.param(0.1, 3, [], id="one burst at a slow server"),
    ],
)
def test_tcp_backlog_shrinks_during_a_retry_storm_but_not_for_a_single_burst(
    left_within_s, accepted_within_s, expected
):
    backlogs = []
    sock = SimpleNamespace(family=socket.AF_INET, listen=backlogs.append)
    queues = ListenQueues(lambda: [sock], 4096)

    for part in spread(1000, 0, 1):
        now_s = left_within_s + part * accepted_within_s
        queues.on_timed_out(now_s, gone_s=now_s - part * left_within_s)

    assert backlogs == expected
