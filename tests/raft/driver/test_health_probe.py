"""The health probe tells the failure detector how busy the node is, and which links are down."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raft.core.failure_detector import LocalHealth
from raft.core.limits import STEP_S_MAX
from raft.driver.driver import Driver
from raft.driver.health_probe import (
    BUSY_BYTES_PER_S,
    BUSY_SHARE,
    LOAD_WINDOW_S,
    HealthProbe,
)
from raft.util.clock import Clock


class Node:
    """A health probe with a stub driver, a fake monotonic clock and a fake CPU clock."""

    def __init__(self) -> None:
        self.driver = Mock(long_work_count=0, unfit_voters_locked=set, clock=Clock(lambda: 0.0))
        self.driver.applier = SimpleNamespace(is_applying=False, applied_index=0)
        self.driver.links = Mock(items=list, versions={})
        self._now_s = self._cpu_s = 0.0
        self.cpu_clock = Mock(side_effect=lambda: self._cpu_s)
        self._probe = HealthProbe(self.driver, self.cpu_clock)

    def after(self, wall_s: float, cpu_s: float) -> LocalHealth:
        self._now_s += wall_s
        self._cpu_s += cpu_s
        return self._probe.measure_locked(self._now_s)


@pytest.fixture
def node() -> Node:
    return Node()


def test_node_reports_busy_when_its_recent_cpu_share_is_high(node: Node) -> None:
    enough_s = BUSY_SHARE * LOAD_WINDOW_S

    assert node.after(LOAD_WINDOW_S, 1.1 * enough_s).is_busy
    assert node.after(LOAD_WINDOW_S / 2, 0).is_busy
    assert not node.after(LOAD_WINDOW_S, enough_s).is_busy


def test_health_check_reads_the_cpu_clock_only_once_per_interval(node: Node) -> None:
    """Reading the CPU clock is costly, because the kernel sums it over all threads."""
    node.cpu_clock.reset_mock()

    for _ in range(64):
        node.after(LOAD_WINDOW_S / 64, 0)

    assert node.cpu_clock.call_count == 1


def test_node_counts_as_busy_while_its_outgoing_traffic_is_high(node: Node) -> None:
    """Pings queue behind the outgoing traffic, so their delay does not indicate a fault."""
    link = Mock(sent_bytes=2 * BUSY_BYTES_PER_S * LOAD_WINDOW_S)
    node.driver.links.items = {"b": link}.items

    assert node.after(1.1 * LOAD_WINDOW_S, 0).is_busy
    link.sent_bytes += BUSY_BYTES_PER_S * LOAD_WINDOW_S / 2
    assert not node.after(1.1 * LOAD_WINDOW_S, 0).is_busy


def test_node_reports_itself_as_busy_while_it_applies_an_expensive_entry(node: Node) -> None:
    applier = node.driver.applier
    applier.is_applying = True

    assert not node.after(0, 1).is_in_long_work
    assert not node.after(10, STEP_S_MAX / 2).is_in_long_work, "it is starved"
    assert node.after(0, STEP_S_MAX).is_in_long_work
    applier.applied_index += 1
    assert not node.after(0, 1).is_in_long_work, "the next batch"
    applier.is_applying = False
    assert not node.after(0, 1).is_in_long_work


def test_node_reports_itself_as_busy_when_its_state_machine_starts_long_work(node: Node) -> None:
    node.driver.long_work_count = 1

    assert node.after(0, 0).is_in_long_work


def test_health_check_lists_disconnected_peers(node: Node) -> None:
    node.driver.links.items = {"b": Mock(is_up=True), "c": Mock(is_up=False)}.items
    node.driver.down_links_locked = lambda: Driver.down_links_locked(node.driver)

    health = node.after(0, 0)

    assert health.down_links == ["c"]
