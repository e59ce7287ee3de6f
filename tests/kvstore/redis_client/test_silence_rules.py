"""When ``kvstore.redis`` gives up on a silent connection, and how it queues handshakes."""

from unittest import mock

import pytest

from kvstore.failover import handshakes, nodes, outage, silence
from kvstore.failover.errors import LinkError
from kvstore.failover.handshakes import HANDSHAKES_MAX, HANDSHAKES_MIN
from kvstore.failover.outage import Outage
from kvstore.failover.silence import Silence

IDLE, BUSY, GONE = [0, 10, 10, -1], [1, 10, 10, -1], []


class Clock:
    """A fake ``now_s``, whose time the test sets."""

    def __init__(self):
        self.time_s = 0.0

    def __call__(self):
        return self.time_s


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(silence, "now_s", clock)
    monkeypatch.setattr(outage, "now_s", clock)
    return clock


@pytest.mark.parametrize(
    ("awaits_reply", "reports", "is_dead"),
    [
        (True, [IDLE], False),  # the reply may be in flight
        (True, [IDLE, IDLE], True),
        (True, [GONE, GONE], True),
        (True, [BUSY, BUSY, BUSY], False),
        (True, [BUSY, [0, 10, 20, -1], [0, 10, 20, -1]], True),
        (True, [IDLE, BUSY, IDLE], False),
        (True, [IDLE, [0, 20, 10, -1], [0, 30, 10, -1]], False),  # a long request is arriving
        (True, [None, None, None], False),  # the probes reach another node behind a load balancer
        (False, [IDLE, IDLE, IDLE], False),  # a subscriber without messages
        # The subscriber has received the last message that the node sent.
        (False, [[0, 10, 20, 1500], [0, 10, 20, 2500]], False),
        (False, [[0, 10, 20, 500], [0, 10, 20, 1500]], True),
        (False, [GONE, GONE], True),
    ],
)
def test_client_gives_up_on_a_connection_that_keeps_losing_data(
    clock, awaits_reply, reports, is_dead
):
    watched = Silence(0, timeout_s=2, awaits_reply=awaits_reply)
    for report in reports:
        clock.time_s += 1
        watched.add(report, clock())

    assert watched.is_dead is is_dead


def test_time_that_the_client_was_suspended_does_not_count_as_an_outage(clock):
    outage = Outage(nodes.KnownCluster([]))
    for took_s in (1, 3600, 1):
        outage.begin_wait(1)
        clock.time_s += took_s

    assert 3 <= outage.elapsed_s < 3.5


@pytest.mark.parametrize("silent_count", [1, 2])
def test_nodes_take_turns_again_once_the_silent_ones_answer(clock, monkeypatch, silent_count):
    """The node that got all attempts meanwhile may be the only one that can serve now."""
    cluster = nodes.KnownCluster([nodes.KnownNode("host", port) for port in range(3)])
    outage, silent = Outage(cluster), cluster.nodes[:silent_count]
    is_silent = property(lambda detector: any(detector is each.detector for each in silent))
    monkeypatch.setattr(nodes.Detector, "is_silent", is_silent)

    def try_next_node():
        node = cluster.best_node(outage.rounds)
        outage.add(node, LinkError("refused"), is_refusal=True)
        return node.port

    assert {try_next_node() for _ in range(100)} == {*range(silent_count, 3)}
    silent.clear()

    assert {try_next_node() for _ in range(5)} == {0, 1, 2}


def begun(turns):
    return [number for number, turn in enumerate(turns) if turn.began_s is not None]


def test_connections_with_a_pending_request_reconnect_before_idle_connections():
    queue = handshakes.Handshakes()
    turns = [handshakes.Turn(queue) for _ in range(200)]
    for number, turn in enumerate(turns):
        queue.join(turn, has_request=number >= 10)
    assert begun(turns) == [0, 1, 2, 3]

    queue.leave(turns[0])
    assert begun(turns) == [0, 1, 2, 3, 10, 11]
    queue.on_request(turns[7])
    for turn in turns[10:100]:
        queue.leave(turn)
    assert len(begun(turns)) == 91 + HANDSHAKES_MAX
    for turn in turns[100:172]:
        queue.leave(turn)
    assert begun(turns)[:6] == [0, 1, 2, 3, 7, 10]


def join_full_queue(blocked_since_s: list[float | None]):
    """Fill all handshake slots, and queue one more handshake for each item of ``blocked_since_s``.

    Returns the queue, the running handshakes and the waiting ones.
    """
    queue = handshakes.Handshakes()
    turns = [handshakes.Turn(queue) for _ in range(HANDSHAKES_MIN + len(blocked_since_s))]
    for turn, since_s in zip(turns, [None] * HANDSHAKES_MIN + blocked_since_s, strict=True):
        queue.join(turn, has_request=True, blocked_since_s=since_s)
    return queue, turns[:HANDSHAKES_MIN], turns[HANDSHAKES_MIN:]


def test_short_request_connects_before_the_workers_that_came_earlier():
    queue, running, turns = join_full_queue([*range(100), None])

    queue.leave(running[0])

    assert begun(turns) == [0, 100]


def test_worker_that_has_been_blocked_longest_connects_first():
    queue, running, turns = join_full_queue([5, 3, 9, 1, 7])

    queue.leave(running[0])

    assert begun(turns) == [1, 3]


def test_workers_connect_one_after_the_other_while_short_requests_are_waiting():
    queue, running, turns = join_full_queue([None] * 100 + [*range(5)])
    queue.leave(running[0])

    for worker in turns[100:]:
        assert worker.began_s is not None
        queue.leave(worker)

    assert len(begun(turns[:100])) < 20


def test_thread_that_opens_many_connections_never_waits_for_itself():
    cluster = nodes.KnownCluster([])
    queue = cluster.handshakes(is_blocking=True)
    turns = [handshakes.Turn(queue) for _ in range(2 * HANDSHAKES_MIN)]
    for turn in turns:
        queue.join(turn, has_request=True, is_blocking=True)

    assert len(begun(turns)) == len(turns)
    assert cluster.handshakes(is_blocking=False) is not queue
    with mock.patch("os.getpid", return_value=-1):
        assert cluster.handshakes(is_blocking=True) is not queue


def test_one_stuck_connection_attempt_does_not_block_the_others_forever(clock, monkeypatch):
    monkeypatch.setattr(handshakes, "now_s", clock)
    queue = handshakes.Handshakes()
    turns = [handshakes.Turn(queue) for _ in range(HANDSHAKES_MIN + 1)]
    for turn in turns:
        queue.join(turn, has_request=True)

    queue.end_overdue()
    clock.time_s = handshakes.TURN_S_MAX + 1
    queue.end_overdue()

    assert turns[-1].began_s == clock()
