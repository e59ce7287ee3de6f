"""A single request overtakes the rest of other clients' pipelines.

All clients increment one counter, so each reply shows its position in the order of execution. The
nodes run on the simulator, because that order also depends on when each thread gets a core.
"""

import time
from unittest.mock import patch

import pytest

from kvstore.node.overload import fair_queue
from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.connections import encode
from tests.simulated.whole_system.simulated import (  # noqa: F401
    simulated,
    simulated_fixture,
    simulator,
)

pytestmark = pytest.mark.proof

PIPELINES, DEPTH = 8, 100
INCREMENT = "return redis.call('INCR', KEYS[1])"
# For each kind of request: its commands, and a function that gets the counter from the last reply.
STEPS = {
    "write": ([("INCR", "n")], int),
    "script": ([("EVAL", INCREMENT, "1", "n")], int),
    "transaction": ([("MULTI",), ("INCR", "n"), ("INCRBY", "n", "0"), ("EXEC",)], max),
    "write and read": ([("INCR", "n"), ("GET", "n")], int),
    "read": ([("GET", "n")], int),
    "long read": ([("SORT_RO", "keys", "BY", "nosort", "GET", "*")], lambda found: int(found[0])),
}


@simulated_fixture
def cluster():
    """Yield a cluster that cuts a pipeline into short turns, however many clients there are."""
    limits = {"QUANTUM_S": 0.0006, "LATENCIES_PER_QUANTUM": 0}
    with patch.multiple(fair_queue, **limits, EXPIRY_QUANTA=1e9, LONE_QUANTUM_S=0):
        yield Cluster.found()


def send_steps(client, step, count):
    client.sock.sendall(b"".join(map(encode, STEPS[step][0] * count)))


def read_places(client, step, count):
    commands, place = STEPS[step]
    return [place([client.read() for _ in commands][-1]) for _ in range(count)]


@pytest.mark.parametrize("role", ["primary", "secondary"])
@pytest.mark.parametrize(
    ("burst", "single"),
    [
        ("write", "script"),
        ("write", "long read"),
        pytest.param("script", "write", marks=pytest.mark.exhaustive),
        ("transaction", "read"),
        ("write and read", "transaction"),
        *(
            pytest.param(burst, burst, marks=pytest.mark.exhaustive)
            for burst in ("write", "script", "transaction")
        ),
    ],
)
@simulated
def test_single_request_overtakes_the_long_pipelines_of_other_clients(cluster, role, burst, single):
    node = cluster.primary() if role == "primary" else cluster.secondaries()[0]
    node.call("SADD", "keys", "n")
    node.call("SET", "n", "0")
    bystander, *clients = (node.connect() for _ in range(1 + PIPELINES))
    for client in (bystander, *clients):
        client.call("EVAL", INCREMENT, "1", "other")

    # Nothing commits until the node has read all requests, the single one last.
    first, second = cluster.others(node)
    with first.frozen(), second.frozen():
        for client in clients:
            send_steps(client, burst, DEPTH)
        time.sleep(0.1)
        send_steps(bystander, single, 1)
        time.sleep(0.1)
    (place,) = read_places(bystander, single, 1)
    places = [read_places(client, burst, DEPTH) for client in clients]

    assert place < PIPELINES * DEPTH / 2
    assert all(each == sorted({*each}) for each in places)
    assert int(node.call("GET", "n")) == PIPELINES * DEPTH + ("read" not in single)
