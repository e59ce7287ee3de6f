"""Listen queues are short during a retry storm, and only then."""

from __future__ import annotations

import socket
from types import SimpleNamespace

import pytest

from kvstore.listen_queues import SHORT_BACKLOG, STORM_CLIENTS_MIN, STORM_S, ListenQueues


@pytest.mark.parametrize(
    ("clients_per_storm_s", "expected"),
    [(STORM_CLIENTS_MIN // 2, []), (2 * STORM_CLIENTS_MIN, [SHORT_BACKLOG, 4096])],
)
def test_queue_is_shortened_by_a_storm_but_not_by_a_trickle(clients_per_storm_s, expected):
    backlogs = []
    sock = SimpleNamespace(family=socket.AF_INET, listen=backlogs.append)
    queues = ListenQueues(lambda: [sock], 4096)

    for number in range(5 * clients_per_storm_s):
        queues.on_timed_out(now_s := number * STORM_S / clients_per_storm_s)
        queues.cron(now_s)
    queues.cron(now_s + STORM_S)

    assert backlogs == expected
