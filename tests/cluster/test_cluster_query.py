"""Queries that ask all nodes, such as PUBSUB NUMSUB, when one node hangs."""

import time
from contextlib import ExitStack
from functools import partial

import pytest

from tests.support.processes.cluster import NO_ELECTIONS, Cluster, RespConnection

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def _listen_at_each(cluster: Cluster, stack: ExitStack) -> None:
    for name in cluster.node_ids:
        listener = stack.enter_context(cluster.resp(name))
        assert listener.ask("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]
        assert listener.ask("PSUBSCRIBE", f"{name}*") == [b"psubscribe", name.encode() + b"*", 2]


def _counts(asking: RespConnection) -> list[object]:
    found = asking.ask("PUBSUB", "NUMSUB", "news")
    assert isinstance(found, list)
    return [found[1], asking.ask("PUBSUB", "NUMPAT")]


def _are_counted(asking: RespConnection) -> bool:
    return _counts(asking) == [3, 3]


def test_cluster_wide_queries_skip_a_hung_node_after_the_first_timeout() -> None:
    with Cluster(*NO_ELECTIONS) as cluster, ExitStack() as stack:
        _listen_at_each(cluster, stack)
        hung = cluster.secondaries()[0]
        asking = [stack.enter_context(cluster.resp(name)) for name in cluster.others(hung)]
        for each in asking:
            cluster.eventually(partial(_are_counted, each), "all nodes are counted")

        cluster.suspend(hung)
        for each in asking:
            assert _counts(each) == [2, 2]
        began_s = time.monotonic()
        for _ in range(100):
            assert _counts(asking[0]) == [2, 2]
        assert time.monotonic() - began_s < 100  # 200 timeouts of 1 s would take twice as long.

        cluster.resume(hung)
        cluster.eventually(lambda: _counts(asking[0]) == [3, 3], "it is asked again")
