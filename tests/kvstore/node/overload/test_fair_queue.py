"""The fair queue: which client runs next, how much work is in flight, and that none starves."""

import random
from collections import Counter, deque

import pytest

from kvstore.node.overload import fair_queue
from kvstore.node.overload.fair_queue import DEPTH, EXPIRY_QUANTA, QUANTUM_S, FairQueue, Flow
from tests.raft.support.clock import ManualLoop, SteppedClock


class Node:
    """A fair queue in a fake node, where turns finish in the order in which they were granted."""

    def __init__(self):
        self.clock, self.has_leader = SteppedClock(), True
        self.loop = ManualLoop(self.clock)
        self.queue = FairQueue(self.loop, lambda: self.has_leader)
        self.running = deque()

    def send(self, flow, cost_s=QUANTUM_S, **options):
        if self.queue.try_take(flow, cost_s, lambda: self.running.append(flow), **options):
            self.running.append(flow)
        return flow

    def finish(self, took_s=None):
        """Finish the oldest turn after ``took_s``, or after its estimated cost. Return its flow."""
        flow = self.running.popleft()
        self.clock.skip(flow.turn.cost_s if took_s is None else took_s)
        self.queue.end_turn(flow)
        return flow

    def saturate(self, count=8, cost_s=QUANTUM_S):
        """Fill the queue with ``count`` clients that have been served before and keep sending."""
        for _ in range(count):
            self.send(Flow(), cost_s)
        for _ in range(3 * count):
            self.send(self.finish(), cost_s)


@pytest.fixture
def node():
    return Node()


@pytest.mark.parametrize("cost_s", [QUANTUM_S / 10, QUANTUM_S, 100 * QUANTUM_S])
def test_fair_queue_puts_a_new_client_ahead_of_clients_already_served(node, cost_s):
    node.saturate(200, cost_s)
    for _ in range(100):
        node.send(node.finish(), cost_s)

    newcomer = node.send(Flow(), QUANTUM_S / 10)
    while newcomer not in node.running:
        node.finish()

    assert node.queue.waiting_count > 170


def test_flood_of_new_connections_starves_nobody(node):
    steady = node.send(Flow())
    for _ in range(50):
        node.send(Flow())

    served = [node.send(steady if node.finish() is steady else Flow()) for _ in range(2000)]

    assert served.count(steady) >= 2000 / 51 / 4


@pytest.mark.parametrize("seed", range(5))
def test_fair_queue_gives_clients_equal_time_whatever_their_requests_cost(node, seed):
    rng = random.Random(seed)
    costs_s = {Flow(): rng.uniform(0.3, 1) * QUANTUM_S for _ in range(20)}
    served_s = Counter()
    for flow, cost_s in costs_s.items():
        node.send(flow, cost_s)

    for _ in range(3000):
        assert 0 < sum(map(costs_s.get, node.running)) <= DEPTH * QUANTUM_S * 1.0001
        flow = node.finish()
        served_s[flow] += costs_s[flow]
        node.send(flow, costs_s[flow])

    assert len(served_s) == 20
    assert min(served_s.values()) > 0.85 * max(served_s.values())


def test_scheduler_charges_a_client_only_for_the_time_its_request_really_took(node):
    flow = node.send(Flow(), 10 * QUANTUM_S)

    node.finish(took_s=QUANTUM_S)

    assert flow.finish_s == pytest.approx(QUANTUM_S)


def test_client_regains_its_priority_after_one_slow_read(node):
    flow = Flow()
    flow.read_s = 1.0

    for _ in range(15):
        node.send(flow)
        node.finish()

    assert flow.read_s < QUANTUM_S / 100


def test_client_cannot_save_up_scheduling_priority_by_being_idle(node):
    idle = node.send(Flow())
    node.finish()
    node.saturate()
    for _ in range(400):
        node.send(node.finish())

    node.send(idle)
    order = [node.send(node.finish()) for _ in range(27)]

    assert order.count(idle) <= 4


def test_scheduler_limits_the_number_of_threads_even_for_fast_requests(node):
    for _ in range(200):
        node.send(Flow(), 1e-6, is_on_thread=True)

    assert len(node.running) == int(DEPTH * QUANTUM_S / fair_queue.THREAD_S)


def test_stuck_request_frees_its_queue_slot_only_once(node):
    flows = [node.send(Flow()) for _ in range(8)]
    node.clock.skip(EXPIRY_QUANTA * QUANTUM_S / 2)
    node.loop.iterate()
    assert [*node.running] == flows[:2]

    node.clock.skip(EXPIRY_QUANTA * QUANTUM_S)
    node.loop.iterate()
    node.finish()
    node.finish()

    assert [*node.running] == flows[2:4]


@pytest.mark.parametrize("cause", ["no primary", "stop"])
def test_scheduler_stops_queuing_requests_during_shutdown_or_without_a_primary(node, cause):
    node.saturate()

    if cause == "stop":
        node.queue.close()
    else:
        node.has_leader = False
        node.loop.iterate()
    node.send(Flow())

    assert (len(node.running), node.queue.waiting_count) == (9, 0)


def test_pipeline_gets_shorter_turns_while_another_client_is_active(node):
    queue, pipeline, other = node.queue, Flow(), Flow()
    queue.record_served(pipeline)
    assert queue.quantum_for(pipeline) == fair_queue.LONE_QUANTUM_S
    assert queue.quantum_for(other) == QUANTUM_S

    queue.record_served(other)
    queue.record_served(pipeline)
    assert queue.quantum_for(pipeline) == QUANTUM_S

    node.clock.skip(fair_queue.LONE_AFTER_S + 0.1)
    queue.record_served(pipeline)
    assert queue.quantum_for(pipeline) == fair_queue.LONE_QUANTUM_S

    node.send(other)
    assert queue.quantum_for(pipeline) == QUANTUM_S


def test_scheduler_runs_more_requests_concurrently_when_latency_is_high(node):
    node.queue.set_latency(0.2)

    for _ in range(16):
        node.send(Flow(), 0.1)

    assert node.queue.waiting_count == 0
