"""Without ``--max-memory``, a cluster stays within its machines. These tests run on the simulator."""

import time

import pytest

from kvstore.store.state.memory_budget import (
    data_bytes_max,
    default_limit_bytes,
    peak_bytes,
    request_room_bytes,
)
from tests.simulated.whole_system.cluster import PROXY_ADDRESS, Cluster, Node, eventually
from tests.simulated.whole_system.connections import Connection
from tests.simulated.whole_system.kernel.processes import own_program
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

MIB = 1 << 20
VALUE = b"x" * (MIB // 2)


def add_node(cluster: Cluster, size_mib: int, *flags: str) -> Node:
    node = cluster.add_node(*flags)
    node.machine.memory_pools = {node.name: size_mib * MIB}
    return node


def found(*sizes_mib: int, flags: tuple[str, ...] = ()) -> Cluster:
    cluster = Cluster()
    for size_mib in sizes_mib:
        add_node(cluster, size_mib, f"--bootstrap-expect={len(sizes_mib)}", *flags)
    for node in cluster.nodes:
        node.start()
    cluster.await_ready()
    return cluster


def limit_mib(node: Node) -> int:
    return int(node.call("CONFIG", "GET", "maxmemory")[1]) // MIB


def await_limits(nodes: list[Node], expected_mib: list[int]) -> None:
    eventually(lambda: [*map(limit_mib, nodes)] == expected_mib, f"the limits are {expected_mib}")


def fill(node: Node, count: int) -> list:
    with node.connect() as client:
        return [client.call("SET", number, VALUE) for number in range(count)]


@pytest.mark.parametrize("host_mib", [96, 128, 200, 236, 240, 300, 1024, 65536])
def test_default_limit_leaves_room_for_load(host_mib) -> None:
    assert 0 < peak_bytes(default_limit_bytes(host_mib * MIB)) <= host_mib * MIB * 5 // 6


def test_full_cache_takes_the_largest_request_if_its_host_has_the_room() -> None:
    full = data_bytes_max(200 * MIB)

    assert request_room_bytes(200 * MIB, 8000 * MIB, full, is_cache=True) > 64 * MIB
    assert request_room_bytes(200 * MIB, 300 * MIB, full, is_cache=True) < 8 * MIB


@simulated
def test_smallest_voter_decides_also_after_it_has_grown() -> None:
    cluster = found(3000, 600, 3000)
    await_limits(cluster.nodes, [400] * 3)

    cluster.nodes[1].machine.memory_pools = {"node2": 900 * MIB}

    await_limits(cluster.nodes, [600] * 3)


@simulated
def test_nodes_divide_a_machine_that_they_share() -> None:
    cluster = found(1500, 1500, 1500)

    for node in cluster.nodes:
        node.machine.memory_pools = {"machine": 2700 * MIB, f"container {node}": 1500 * MIB}

    await_limits(cluster.nodes, [600] * 3)


@simulated
def test_small_witness_or_learner_does_not_limit_the_others() -> None:
    cluster = found(3000, 3000)
    add_node(cluster, 100, "--witness").start()
    add_node(cluster, 600, "--learner").start()
    cluster.await_ready()
    time.sleep(3)

    assert [*map(limit_mib, cluster.data_nodes)] == [2000, 2000, 400]


@simulated
def test_given_limit_replaces_the_default_until_it_is_undone() -> None:
    (node,) = found(600).nodes
    for value, expected_mib in ("0", 0), ("default", 400), ("400mb", 400):
        assert node.call("CONFIG", "SET", "maxmemory", value) == "OK"
        assert limit_mib(node) == expected_mib

    node.machine.memory_pools = {"larger": 3000 * MIB}
    node.restart()

    assert limit_mib(node) == 400


@simulated
def test_used_memory_is_small_in_an_empty_node_and_reaches_the_limit_in_a_full_one() -> None:
    (node,) = found(240).nodes

    def used_mib() -> int:
        return int(node.call("INFO", "memory").split(b"used_memory:")[1].split()[0]) // MIB

    assert used_mib() == 0
    assert fill(node, 200)[-1].code == "OOM"
    assert used_mib() == limit_mib(node) == 160


@simulated
def test_explicit_zero_means_no_limit() -> None:
    (node,) = found(96, flags=("--max-memory=0",)).nodes

    assert (limit_mib(node), node.call("SET", "k", b"x" * (9 * MIB))) == (0, "OK")


@simulated
def test_cluster_above_the_default_evicts_nothing_and_still_reads_and_deletes() -> None:
    (node,) = found(3000, flags=("--max-memory-policy=allkeys-lru",)).nodes
    assert fill(node, 40) == ["OK"] * 40

    node.machine.memory_pools = {"smaller": 96 * MIB}
    node.restart()
    time.sleep(3)

    assert node.call("SET", "new", 1).code == "OOM"
    assert (node.call("DBSIZE"), node.call("GET", 39)) == (40, VALUE)
    assert node.call("DEL", *range(35)) == 35
    assert node.call("SET", "new", 1) == "OK"


@pytest.mark.parametrize("route", ["secondary", "proxy"])
@simulated
def test_request_without_room_is_refused_whole_on_every_path(route) -> None:
    cluster = found(96, 96, 96)
    cluster.start_proxy(own_program().machine)
    address = PROXY_ADDRESS if route == "proxy" else cluster.secondaries()[0].address
    client, large = eventually(lambda: Connection(address), "it listens"), b"x" * (6 * MIB)
    script = "for i = 1, 12 do redis.call('SET', i, string.rep('x', 500000)) end"

    alone = client.pipeline([("INCR", "n"), ("SET", "k", large, "EX", 9), ("INCR", "n")])
    queued = client.pipeline([("MULTI",), ("INCR", "n"), ("SET", "k", large), ("EXEC",)])
    parts = client.pipeline([("MULTI",), *(("SET", n, VALUE) for n in range(12)), ("EXEC",)])

    assert (alone[0], alone[1].code, alone[2]) == (1, "OOM", 2)
    assert (queued[2].code, queued[3].code) == ("OOM", "EXECABORT")
    assert parts[-1].code == "EXECABORT"
    assert "room for a script's writes" in client.call("EVAL", script, 0)
    assert client.pipeline([("GET", "n"), ("DBSIZE",), ("SET", "k", VALUE)]) == [b"2", 1, "OK"]


@simulated
def test_retry_without_room_gets_the_reply_of_its_first_attempt() -> None:
    (node,) = found(3000).nodes
    first, second, request = node.connect(), node.connect(), ("APPEND", "k", b"x" * (5 * MIB))
    batch = first.call("ONCE", "HELLO")
    second.call("ONCE", "HELLO")
    first.send("ONCE", "BATCH", 1, batch, 1)
    assert first.call(*request) == 5 * MIB

    node.machine.memory_pools = {"smaller": 96 * MIB}
    await_limits([node], [8])

    replies = second.pipeline([("ONCE", "RESUME", 1, batch, 1, 0, 1), request])
    assert replies == ["OK", 5 * MIB]
