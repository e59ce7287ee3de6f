"""A cache evicts for an excess once, however long its evictions take to commit."""

import time
from collections.abc import Sequence
from contextlib import ExitStack

import pytest

from tests.simulated.whole_system.cluster import Cluster, Node, eventually
from tests.simulated.whole_system.connections import Connection
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

LIMIT_BYTES = 2_000_000
VALUE = "v" * 5000
EXCESS_KEYS = 20
WRITES = {
    "SET": ("SET", "new", "v"),
    "HSET": ("HSET", "new", "f", "v"),
    "script": ("EVAL", "return redis.call('SET', 'new', 'v')", 0),
}


def info(node: Node, name: str) -> int:
    return int(node.call("INFO").decode().partition(f"\n{name}:")[2].split()[0])


def full_cache(policy: str) -> Cluster:
    """Return a cluster that is just below its limit, with keys in two databases."""
    cluster = Cluster.found(f"--max-memory={LIMIT_BYTES}", f"--max-memory-policy={policy}")
    with cluster.primary().connect() as client:
        for database in (0, 3):
            client.call("SELECT", database)
            client.pipeline([("SET", number, VALUE, "EX", 1000) for number in range(185)])
    assert info(cluster.primary(), "evicted_keys") == 0
    return cluster


def exceed_limit(primary: Node) -> None:
    room_bytes = LIMIT_BYTES - info(primary, "used_memory")
    assert primary.call("SET", "large", "v" * (room_bytes + EXCESS_KEYS * len(VALUE))) == "OK"


def send_one_by_one(clients: Sequence[Connection], command: Sequence[object]) -> None:
    for client in clients:
        client.send(*command)
        time.sleep(0.02)


def await_evictions(primary: Node) -> int:
    """Wait until the data fits, and return how many keys were evicted."""
    eventually(lambda: info(primary, "used_memory") <= LIMIT_BYTES, "the data fits")
    time.sleep(1)
    return info(primary, "evicted_keys")


@pytest.mark.parametrize(
    ("policy", "write"),
    [("allkeys-lru", "SET"), ("volatile-lfu", "HSET"), ("volatile-random", "script")],
)
@simulated
def test_writes_during_a_stall_do_not_evict_for_the_same_excess_again(policy: str, write: str):
    cluster = full_cache(policy)
    primary, secondaries = cluster.primary(), cluster.secondaries()
    clients = [primary.connect() for _ in range(20)]
    primary.call(*WRITES[write])

    exceed_limit(primary)
    with ExitStack() as stall:
        for node in secondaries:
            stall.enter_context(node.frozen())
        send_one_by_one(clients, WRITES[write])

    assert {client.read() for client in clients} <= {"OK", 0}
    assert await_evictions(primary) <= EXCESS_KEYS + 2


@simulated
def test_writes_do_not_repeat_the_evictions_of_the_cron():
    cluster = full_cache("allkeys-random")
    primary, secondaries = cluster.primary(), cluster.secondaries()
    clients = [primary.connect() for _ in range(5)]

    exceed_limit(primary)
    with secondaries[0].frozen(), secondaries[1].frozen():
        time.sleep(0.3)
        send_one_by_one(clients, WRITES["SET"])

    assert await_evictions(primary) <= EXCESS_KEYS + 2


@simulated
def test_new_primary_does_not_repeat_the_evictions_of_the_old_one():
    cluster = full_cache("allkeys-random")
    old, secondaries = cluster.primary(), cluster.secondaries()
    for node in secondaries:
        node.disk.sync_s = 0.3

    exceed_limit(old)
    time.sleep(0.15)  # The evictions have reached the secondaries, but are not committed.
    old.kill()

    primary = cluster.primary()
    assert primary.call("SET", "new", "v") == "OK"
    assert await_evictions(primary) <= EXCESS_KEYS + 2


@simulated
def test_cache_evicts_its_excess_once_after_a_stall_that_deposes_the_primary():
    cluster = full_cache("allkeys-lru")
    primary, secondaries = cluster.primary(), cluster.secondaries()
    client = primary.connect()

    exceed_limit(primary)
    with secondaries[0].frozen(), secondaries[1].frozen():
        client.send("SET", "new", "v")
        eventually(lambda: primary.status()["role"] != "PRIMARY", "the primary steps down")

    assert await_evictions(cluster.primary()) <= EXCESS_KEYS + 2
