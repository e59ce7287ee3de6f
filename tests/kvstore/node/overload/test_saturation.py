"""When a node reports that it is saturated, and which clients it names as the cause."""

from types import SimpleNamespace

import pytest

from kvstore.node.overload.saturation import WINDOW_S, SaturationMonitor, Work
from tests.raft.support.clock import SteppedClock

BATCH = [Work("10.0.0.5 named import", "ZADD", 0.012)] * 8
WEB = [Work(f"10.0.1.{number}", "GET", 0.00003) for number in range(50)]


class Node:
    def __init__(self, work):
        self.loop = SimpleNamespace(clock=SteppedClock(), busy_s=0.0)
        self.queue = SimpleNamespace(waiting_count=0)
        self.monitor = SaturationMonitor(self.loop, self.queue, lambda: work)

    def run(self, seconds, *, waiting=0, loop_share=0.0, tick_s=0.1):
        """Simulate ``seconds`` of the given load, and return the problem's text at each tick."""
        self.queue.waiting_count, texts = waiting, []
        for _ in range(round(seconds / tick_s)):
            self.loop.clock.skip(tick_s)
            self.loop.busy_s += tick_s * loop_share
            texts.append(self.monitor.cron())
        return texts


@pytest.mark.parametrize("load", [{"waiting": 6}, {"loop_share": 0.95}])
def test_overload_warning_names_the_client_that_causes_the_most_load(load):
    node = Node(BATCH + WEB)

    assert not any(node.run(WINDOW_S * 0.5, **load))
    assert node.run(WINDOW_S * 0.2, **load)[-1].endswith("ZADD from 10.0.0.5 named import (98%)")


def test_overload_warning_names_the_command_if_no_single_client_dominates():
    assert Node(WEB).run(WINDOW_S, loop_share=1)[-1].endswith("GET from many clients (100%)")


def test_overload_warning_blames_new_connections_if_clients_send_no_commands():
    node = Node([Work("10.0.0.5", "", 0.00003)])

    assert node.run(WINDOW_S, loop_share=1)[-1].endswith("is new connections from 10.0.0.5 (100%)")


def test_saturation_warning_outlasts_a_short_lull_but_not_a_long_one():
    node = Node(BATCH)
    node.run(WINDOW_S, waiting=6)

    assert all(node.run(WINDOW_S * 0.3))
    assert not node.run(WINDOW_S * 0.4)[-1]


def test_short_bursts_and_moderate_load_raise_no_saturation_warning():
    node = Node(BATCH)

    for _ in range(20):
        assert not any(node.run(1, waiting=6) + node.run(1, loop_share=0.8))


def test_frozen_process_is_not_reported_as_saturated():
    assert not any(Node(BATCH).run(60, loop_share=1, tick_s=60))
