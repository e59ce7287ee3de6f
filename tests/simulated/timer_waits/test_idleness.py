"""An idle node slows down its periodic work, but still reacts in time."""

import time
from collections import Counter
from unittest.mock import patch

import pytest

from kv_store_server import Server
from kvstore.node.connections.cron import ServerCron
from kvstore.node.connections.listener import TCPServer
from kvstore.node.statistics.stats import RateMeter
from raft.apply.hash_check import HashCheck
from raft.core.consensus import RaftCore
from raft.driver.cron import Cron
from raft.transport.event_loop import EventLoop
from tests.raft.support.clock import SteppedClock
from tests.simulated.whole_system.cluster import Cluster, eventually
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

TICK_S = 0.11  # The period of the timer and the periodic tasks, including their own running time.
DEFAULT_TIMERS = "--heartbeat-interval=2", "--election-timeout=5-8"


class WatchedCluster:
    """Three nodes whose internals a test can inspect, since a request would end their idleness."""

    def __init__(self):
        servers, run = [], Server.run
        with patch.object(Server, "run", lambda server: servers.append(server) or run(server)):
            self.cluster = Cluster.found(*DEFAULT_TIMERS)
        self.primary = self.cluster.primary()
        self.secondaries = self.cluster.others(self.primary)
        by_name = {each._node.identity.node_id: each._service for each in servers}
        self.services = {node: by_name[node.name] for node in (self.primary, *self.secondaries)}
        self.runs = Counter()

    def count_runs(self, owner, name):
        run = getattr(owner, name)

        def counted(*args):
            self.runs[owner] += 1
            return run(*args)

        # Each simulation has its own process, so no undo is needed.
        setattr(owner, name, counted)

    def await_idleness(self):
        services = self.services.values()
        eventually(lambda: all(each.node.internal.is_idle for each in services), "all are idle")
        time.sleep(2 * TICK_S)


@simulated
def test_idle_cluster_slows_its_periodic_work_but_keeps_comparing_state_hashes():
    watched = WatchedCluster()
    primary = watched.services[watched.primary].node
    rates_max = {
        (ServerCron, "tick"): 1.1,
        (Cron, "_run_hash_check"): 1,
        (RaftCore, "monitor"): 3,
        (EventLoop, "run_steps"): 5,
        (TCPServer, "service_actions"): 0,
    }
    watched.await_idleness()
    for owner, name in rates_max:
        watched.count_runs(owner, name)
    watched.count_runs(HashCheck, "start_check")
    term = primary.term

    for _ in range(20):
        time.sleep(1)
        assert len(primary.driver.hash_check.prompt_members) == 3

    assert primary.is_leader
    assert primary.term == term
    assert watched.runs[HashCheck] >= 9  # One check is due per heartbeat interval of 2 s.
    for (owner, name), rate_max in rates_max.items():
        assert watched.runs[owner] / 3 / 20 <= rate_max, name


@simulated
def test_keys_of_an_idle_cluster_expire_within_a_tick():
    watched = WatchedCluster()
    service, ends_s = watched.services[watched.primary], []
    for ttl_ms in (10_000, 12_700, 15_400):
        watched.primary.call("SET", ttl_ms, "v", "PX", ttl_ms)
        ends_s.append(time.monotonic() + ttl_ms / 1000)
    watched.await_idleness()

    while ends_s:
        time.sleep(ends_s.pop(0) + 1.5 * TICK_S - time.monotonic())

        assert len(service.store) == len(ends_s)


@simulated
def test_any_activity_restarts_the_periodic_tasks_of_an_idle_node_within_a_tick():
    watched = WatchedCluster()
    node, ticks = watched.secondaries[0], []
    service = watched.services[node]
    service.reserve.cron = lambda: ticks.append(time.monotonic())
    for name, act in {
        "a read": lambda: node.call("GET", "k"),
        "a write elsewhere": lambda: watched.primary.call("SET", "k", "v"),
        "a wait for commits": service.node.driver.tracker.commit_subscriber.expect_commits,
        "a task's notice": service.node.internal.note_activity,
        "the primary's death": watched.primary.kill,
    }.items():
        watched.await_idleness()
        ticks.clear()
        eventually(lambda: ticks, "a long sleep begins")
        ticks.clear()

        act()
        time.sleep(TICK_S + 0.02)  # The primary may delay an entry to this follower by 10 ms.
        assert ticks, name
        time.sleep(2 * TICK_S)

        assert len(ticks) >= 2, name
        assert service.node.driver.applier._next_cron_s < service.clock.now_s() + TICK_S, name


@simulated
def test_frozen_primary_of_an_idle_cluster_is_replaced_within_the_election_timeout():
    watched = WatchedCluster()
    others = [watched.services[node].node for node in watched.secondaries]
    watched.await_idleness()

    with watched.primary.frozen():
        eventually(lambda: any(each.is_leader for each in others), "another leads", timeout_s=8.5)


@simulated
def test_idle_node_stops_without_waiting_for_a_sleeping_thread():
    watched = WatchedCluster()
    watched.await_idleness()
    began_s = time.monotonic()

    watched.secondaries[0].stop()

    assert time.monotonic() - began_s < 0.5


def test_rate_of_operations_per_second_ignores_an_earlier_idle_period():
    clock = SteppedClock()
    meter = RateMeter(clock)

    for count in [0] * 16 + [1000]:
        clock.skip(1)
        meter.sample(count)

    assert meter.per_second == 1000
