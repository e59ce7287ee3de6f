"""A blocking pop is retried if a concurrent ACL change makes the store refuse it."""

import time

import pytest

from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof


@simulated
def test_blpop_with_a_short_timeout_gets_its_element_despite_a_concurrent_acl_change():
    cluster = Cluster.found()
    for node in cluster.nodes:
        node.disk.sync_s = 0.05  # A slow disk keeps the ACL change in flight until the pop arrives.
    for node in cluster.nodes:
        with cluster.primary().connect() as admin, node.connect() as worker:
            for number in range(10):
                admin.call("RPUSH", "jobs", number)
                admin.send("ACL", "SETUSER", "default", "resetchannels", f"&{number}")
                time.sleep(0.01 * number)

                assert worker.call("BLPOP", "jobs", 0.001) == [b"jobs", b"%d" % number]
                assert admin.read() == "OK"
