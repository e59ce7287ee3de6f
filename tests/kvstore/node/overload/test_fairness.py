"""A node cuts a long pipeline into turns, which changes no reply, also in a failover."""

import math
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from kvstore.errors import KVError
from kvstore.node.overload import fair_queue
from tests.kvstore.node.execution.test_resume import Batch, Wire
from tests.support.in_process.local_cluster import Client, ClosedError, local_cluster

pytestmark = pytest.mark.slow

PIPELINES, DEPTH = 8, 100


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("fair"), nodes=3) as nodes:
        yield nodes


@pytest.fixture
def short_quantum(cluster):
    """Limit a turn to some dozens of commands, regardless of timing and of the number of clients."""
    limits = {"QUANTUM_S": 0.0006, "LATENCIES_PER_QUANTUM": 0}
    with patch.multiple(fair_queue, **limits, EXPIRY_QUANTA=1e9, LONE_QUANTUM_S=0):
        queues = [*map(queue_of, cluster.nodes)]
        cluster.eventually(lambda: all(q.quantum_s == 0.0006 for q in queues), "a cron has run")
        yield


def queue_of(node):
    return node.server._service.fair_queue


@contextmanager
def backlog(cluster, node):
    """Yield clients whose pipelines are queued at ``node``, which applies nothing meanwhile."""
    clients = [node.connect() for _ in range(PIPELINES)]
    node.call("SET", "n", "0")
    for client in clients:
        client.call("INCR", "other")
    with node.raft.driver.applier.exclusive():
        for client in clients:
            client.send_all(*[("INCR", "n")] * DEPTH)
        cluster.eventually(lambda: queue_of(node).waiting_count >= PIPELINES - 2, "they wait")
        yield clients


def test_pipeline_of_the_only_active_client_is_one_raft_proposal(cluster):
    node = cluster.settle()
    client, proposer = node.connect(), node.server._service.proposer
    with (
        patch.multiple(fair_queue, LONE_AFTER_S=0, LONE_QUANTUM_S=math.inf),
        patch.object(proposer, "propose_later", wraps=proposer.propose_later) as propose,
    ):
        client.ask_all(*[("SET", "k", "v", "EX", "99")] * 1000)

    assert [len(call.args[0]) for call in propose.call_args_list] == [1000]


def test_pipeline_of_commands_with_many_arguments_is_split_into_time_slices(cluster, short_quantum):
    node = cluster.settle()
    client, proposer = node.connect(), node.server._service.proposer
    node.call("DEL", "set")
    with patch.object(proposer, "propose_later", wraps=proposer.propose_later) as propose:
        client.ask_all(*[("SADD", "set", *map(str, range(700)))] * 5)

    assert [len(call.args[0]) for call in propose.call_args_list] == [1] * 5


@pytest.mark.parametrize(
    "lines",
    [
        ["GET n"] * 100 + ["INCR n"],
        ["INCR n"] * 100 + ["GET n"] * 100 + ["INCR n"],
        ["INCR n", "GET n"] * 50,
    ],
    ids=["reads first", "reads between", "alternating"],
)
def test_resent_pipeline_gets_its_original_replies_even_if_it_ran_in_several_parts(
    cluster, short_quantum, lines
):
    first, second = (Wire(node.address[1], "SET n 0") for node in cluster.nodes[:2])
    with first.sock, second.sock:
        batch = Batch(first, *lines)
        replies = batch.run(first)

        assert batch.resume(second) == replies
        assert second.ask("GET n") == [str(lines.count("INCR n"))]


def replies_until_closed(client: Client):
    for _ in range(DEPTH):
        if isinstance(reply := client.read(), ClosedError):
            return
        yield reply


def test_queued_writes_are_not_lost_or_repeated_in_a_failover(cluster, short_quantum):
    primary = cluster.settle()
    node = next(each for each in cluster.nodes if each is not primary)

    with backlog(cluster, node) as clients:
        primary.crash()
    primary.start()
    cluster.settle()
    replies = [[*replies_until_closed(client)] for client in clients]

    places = [[reply for reply in each if isinstance(reply, int)] for each in replies]
    unknown = sum(isinstance(r, KVError) and not r.definite for each in replies for r in each)
    acknowledged = [place for each in places for place in each]
    assert [*map(len, replies)] == [DEPTH] * PIPELINES
    assert all(each == sorted(each) for each in places)
    assert len({*acknowledged}) == len(acknowledged)
    assert len(acknowledged) <= int(node.call("GET", "n")) <= len(acknowledged) + unknown
    assert (queue_of(node).waiting_count, queue_of(node)._in_flight) == (0, {})
