"""``kvstore.redis`` during an upgrade to a version with batch sessions, and after a downgrade."""

from __future__ import annotations

import pytest

from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.redis import NotExactlyOnceWarning, Redis
from kvstore.version import PROGRAM
from tests.support.processes.cluster import SHORT_TIMERS, Cluster
from tests.support.processes.older_server import older_program

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def restart(cluster, node_id, program):
    """Stop a node cleanly, so that it saves its state, and start it with ``program``."""
    cluster.run_program(program)
    cluster.process(node_id).terminate()
    cluster.eventually(lambda: cluster.process(node_id) is None, "it has stopped")
    cluster.start(node_id)


def test_writes_are_not_duplicated_after_a_rolling_upgrade_from_0_6_0(tmp_path, make_proxy):
    older = older_program(tmp_path, "0.6.0")
    with Cluster(*SHORT_TIMERS, server_script=older) as cluster:
        proxy = make_proxy(cluster.address("node2").port)
        with Redis.from_url(f"redis://{proxy.address}", silence_timeout=20) as r:
            with pytest.warns(NotExactlyOnceWarning):
                assert r.incr("n") == 1
            for count, node_id in enumerate(("node2", "node3", "node1"), 2):
                restart(cluster, node_id, SERVER_SCRIPT)
                cluster.await_in_sync()
                assert r.incr("n") == count
            cluster.eventually(
                lambda: cluster.status("node2")["level"] == PROGRAM.level, "the level has risen"
            )

            r.connection_pool.disconnect()
            proxy.lose_reply(b"INCRBY")
            assert r.incr("n") == 5

        cluster.await_in_sync()
        restart(cluster, "node2", older)
        cluster.eventually(lambda: cluster.process("node2") is None, "the older program exits")
        last_line = cluster.node("node2").log.read_text().splitlines()[-1]
        assert "Start the version of the program that wrote it" in last_line
