"""What counts as a use of a key, and that eviction remembers it through the cluster's life."""

import shlex
import socket
import time

import pytest

from tests.simulated.whole_system.cluster import Cluster, Node, eventually
from tests.simulated.whole_system.connections import require
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

CREATE = {
    "string": "SET @ 5",
    "hash": "HSET @ f 1",
    "set": "SADD @ 1",
    "stream": "XGROUP CREATE @ g $ MKSTREAM",
}
GET = "redis.call('GET', KEYS[1])"
SORT = """EVAL "return redis.call('SORT', 'list', 'ALPHA', 'GET', ARGV[1])" 0 @*"""
# Each case is the type of the key ``@``, and commands. Redis 8 counts the same cases as uses.
USES = [
    *(f"string {line}" for line in ("GET @", "MGET no @", "GETEX @", "TOUCH @", "DUMP @")),
    *(f"string {line}" for line in ("SET @ v NX", "PERSIST @", "COPY @ @copy", "LLEN @")),
    "string GET no; GET @",
    "string SET other 1; GET @; SET other 2",
    "string MULTI; GET @; EXEC",
    "string MULTI; GET @; SET other 1; EXEC",
    "string READONLY; GET @",
    "string HELLO 3; CLIENT TRACKING ON; GET @",
    "string CLIENT NO-TOUCH ON; TOUCH @",
    f'string EVAL "return {GET}" 1 @',
    f'string READONLY; EVAL_RO "return {GET}" 1 @',
    f"""string EVAL "return redis.call('SET', 'other', {GET})" 1 @""",
    f"""string EVAL "{GET} error('failed')" 1 @""",
    "string SORT list BY @*",
    "string SORT_RO list ALPHA GET @*",
    "string SORT list ALPHA GET @* STORE other",
    f"string {SORT}",
    "hash SORT list ALPHA GET @*->f",
    "hash HGET @ f",
    "set SADD @ 1",
    "set SUNIONSTORE other no @",
    "stream XREAD STREAMS @ 0",
    "stream XREAD BLOCK 10 STREAMS @ $",
    "stream XREADGROUP GROUP g c BLOCK 10 STREAMS @ >",
]
INSPECTIONS = [
    *(f"string {line}" for line in ("EXISTS @", "TYPE @", "TTL @", "OBJECT ENCODING @")),
    *(f"string {line}" for line in ("SCAN 0 MATCH @ COUNT 1000", "MEMORY USAGE @", "WATCH @")),
    "string MULTI; GET @; DISCARD",
    """string EVAL "return redis.call('EXISTS', KEYS[1])" 1 @""",
    "string CLIENT NO-TOUCH ON; GET @",
    "string CLIENT NO-TOUCH ON; MULTI; GET @; EXEC",
    f'string CLIENT NO-TOUCH ON; EVAL "return {GET}" 1 @',
    f"string CLIENT NO-TOUCH ON; {SORT}",
]
IDLE_S = 30


@pytest.mark.parametrize("where", ["primary", "secondary"])
@simulated
def test_every_way_of_reading_a_key_counts_as_a_use_as_in_redis(where: str):
    cluster = Cluster.found()
    primary = cluster.primary()
    node = primary if where == "primary" else cluster.secondaries()[0]
    cases = [(case, is_pipelined) for case in USES + INSPECTIONS for is_pipelined in (False, True)]
    keys = {case: f"key{number}." for number, case in enumerate(cases)}
    require(primary.call("MSET", "plain", 1, "unread", 1))
    require(primary.call("RPUSH", "list", ""))
    for (case, _), key in keys.items():
        require(primary.call(*CREATE[case.split()[0]].replace("@", key).split()))
    time.sleep(IDLE_S)

    for (case, is_pipelined), key in keys.items():
        lines = case.partition(" ")[2].replace("@", key).split(";")
        commands = [*map(shlex.split, lines)]
        with node.connect() as client:
            for batch in [commands] if is_pipelined else [[each] for each in commands]:
                client.pipeline(batch)
    with socket.create_connection(primary.address) as plain_text:
        plain_text.sendall(b"GET plain\n")
        plain_text.recv(1000)
    time.sleep(2)

    def is_used(key: str) -> bool:
        return primary.call("OBJECT", "IDLETIME", key) < IDLE_S // 2

    assert [case for case, key in keys.items() if is_used(key) != (case[0] in USES)] == []
    assert is_used("plain")
    assert not is_used("unread")


def fail_over(cluster: Cluster) -> None:
    cluster.primary().kill()


def restart_each_node(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.restart()
        time.sleep(3)


def lead_after_a_snapshot(cluster: Cluster) -> None:
    primary, node = cluster.primary(), cluster.secondaries()[0]
    node.stop()
    for _ in range(50):
        primary.call("SET", "filler", "v" * 200_000)
        primary.call("DEL", "filler")
        time.sleep(0.3)
    node.start()
    cluster.await_ready()
    assert "snapshot" in node.log()
    time.sleep(3)
    require(primary.call("FAILOVER", "TO", node.name))
    eventually(lambda: cluster.primary() is node, "the node leads")


def swap_databases(cluster: Cluster) -> None:
    """Leave the keys in database 0, while their reads were recorded in database 1."""
    for pair in ((1, 2), (2, 0)):
        require(cluster.primary().call("SWAPDB", *pair))


def count_keys(node: Node, prefix: str) -> int:
    return len(node.call("KEYS", f"{prefix}*"))


EVENTS = {
    event.__name__: event
    for event in (fail_over, restart_each_node, lead_after_a_snapshot, swap_databases)
}


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-lfu"])
@pytest.mark.parametrize("event", EVENTS)
@simulated
def test_keys_that_were_read_at_a_secondary_are_spared_after(event: str, policy: str):
    cluster = Cluster.found("--max-memory=8MiB", f"--max-memory-policy={policy}", "--max-log=4MiB")
    used, unused = [f"used{n}" for n in range(100)], [f"unused{n}" for n in range(400)]
    with cluster.secondaries()[0].connect() as client:
        client.call("SELECT", int(event == "swap_databases"))
        client.pipeline([("SET", key, "v" * 1000, "EX", 10_000) for key in used + unused])
        time.sleep(3)
        client.pipeline([("MGET", *used)] * 3)
    time.sleep(3)

    EVENTS[event](cluster)
    primary = cluster.primary()
    require(primary.call("CONFIG", "SET", "maxmemory", 400_000))

    eventually(lambda: primary.call("DBSIZE") < 350, "keys are evicted")
    assert count_keys(primary, "used") >= 97
