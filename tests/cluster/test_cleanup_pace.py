"""A large backlog of expired or surplus keys, in a cluster with one slow secondary."""

import time

import pytest

from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

KEYS = 40_000


@pytest.mark.parametrize("kind", ["expiry", "eviction"])
@simulated
def test_cleanup_waits_for_a_slow_secondary_and_causes_no_election(kind):
    cluster = Cluster.found()
    primary, (slow, fast) = cluster.primary(), cluster.secondaries()
    at_s = round(time.time()) + 20
    script = "for n = 1, 1000 do redis.call('SET', ARGV[1] .. ':' .. n, 'v', 'EXAT', ARGV[2]) end"
    for batch in range(KEYS // 1000):
        primary.call("EVAL", script, 0, batch, at_s if kind == "expiry" else 2 * at_s)
    time.sleep(at_s - time.time())
    term, lags = primary.status()["term"], []
    primary.machine.slowdown, fast.machine.slowdown, slow.machine.slowdown = 8, 8, 40
    if kind == "eviction":
        primary.call("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", 1)

    while left := primary.status()["keys"]:
        lags.append(slow.status(timeout_s=10)["keys"] - left)
        assert len(lags) < 200, "the cleanup does not end"
        time.sleep(0.25)

    assert max(lags) < KEYS // 3
    assert cluster.await_in_sync()["term"] == term
