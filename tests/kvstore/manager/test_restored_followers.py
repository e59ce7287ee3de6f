"""Watchers and a Redis replica that follow a cluster while its data is restored."""

import re
import shutil
from collections.abc import Iterable
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import pytest

from kvstore.client import Changes, KVStoreClient
from kvstore.errors import ChangesGoneError
from kvstore.manager.point_in_time import PointInTimeRestore
from kvstore.text.progress_reports import silent
from tests.compatibility.redis_replies.servers import redis_server
from tests.kvstore.node.feeds.psync.test_real_replica import connect, contents
from tests.simulated.whole_system.cluster import Cluster as SimulatedCluster
from tests.simulated.whole_system.kernel.disks import MOUNT_ROOT
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401
from tests.support.processes.cluster import SHORT_TIMERS, Cluster, RespConnection, eventually

pytestmark = pytest.mark.proof

KEYS: Final = (
    *(f"SET s{number} {number}" for number in range(20)),
    *("HSET h a 1 b 2", "RPUSH l a b", "SADD m a b", "ZADD z 1 a", "XADD x 1-1 a 1"),
)


def known_to(kv: KVStoreClient, changes: Changes) -> dict[str, str]:
    """Read the change feed up to the present, and return the type of each key that it reports."""
    kv.delete("mark")
    kv.set("mark", mark := kv.incr("marks"))
    known = {}
    for change in changes:
        known[change.key] = change.type
        if change.key == "mark" and change.value == mark:
            break
    return {key: kind for key, kind in known.items() if kind != "none"}


def check_watchers_start_anew(
    kv: KVStoreClient, changes: Changes, kinds: dict[str, str], addresses: Iterable[tuple[str, int]]
) -> None:
    """Check that no node resumes a feed from before the restore, and that a new feed has all keys."""
    kv.execute_many([("SET", "new", str(number)) for number in range(200)])
    with pytest.raises(ChangesGoneError):
        next(changes)
    for address in addresses:
        with RespConnection(address) as asking:
            reply = asking.ask("FOLLOW", "*", "SINCE", str(changes.revision))
            assert isinstance(reply, ChangesGoneError)
    with kv.watch("*", since=0) as new_changes:
        assert known_to(kv, new_changes) == kinds | {"new": "string"}


@pytest.mark.cluster
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_change_feeds_and_redis_replicas_resynchronize_after_a_restore(
    tmp_path: Path,
) -> None:
    with (
        Cluster(*SHORT_TIMERS) as cluster,
        cluster.client() as kv,
        redis_server(tmp_path) as address,
        closing(connect(address)) as replica,
    ):
        ours = cluster.address("node1")

        def check_replica() -> None:
            eventually(lambda: contents(address) == contents(ours), "the replica has the same data")

        kv.execute_many([line.split() for line in KEYS])
        replica.replicaof(*map(str, cluster.address("node2")))
        changes = kv.watch("*", since=0)
        kinds = known_to(kv, changes)
        check_replica()
        cluster.manager.backup(tmp_path / "backup", silent)

        # Keys are restored while the cluster runs.
        kv.flushall()
        output: list[str] = []
        now = datetime.now(UTC).isoformat()
        PointInTimeRestore(cluster.manager.restore_places, now, silent, silent).write_backup(
            tmp_path / "now", output.append
        )
        [timestamp] = re.findall("--at '(.*)'", "\n".join(output))
        cluster.manager.restore_keys("*", timestamp, report=silent, database="all")
        assert known_to(kv, changes) == kinds
        check_replica()

        # All data is restored, and what was written since the backup is lost.
        cluster.manager.stop(silent)
        cluster.manager.restore(tmp_path / "backup", force=True, report=silent)
        check_watchers_start_anew(kv, changes, kinds, cluster.manager.addresses)
        check_replica()


@simulated
def test_change_feeds_and_replicas_notice_a_restore_even_if_the_clock_was_set_back() -> None:
    """With the clock set back, time alone can't tell the restored cluster from the old one."""
    cluster, backup = SimulatedCluster.found(), MOUNT_ROOT / "backup"
    with KVStoreClient(cluster.endpoints.split(",")) as kv:
        kv.execute_many([line.split() for line in KEYS])
        changes = kv.watch("*", since=0)
        kinds = known_to(kv, changes)
        assert cluster.run_tool("backup", backup).status == 0
        known_to(kv, changes)
        with cluster.nodes[1].connect() as replica:
            _, replication_id, offset = replica.call("PSYNC", "?", -1).split()
            replica.read_file()
        resume = "PSYNC", replication_id, int(offset) + 1
        assert cluster.nodes[1].call(*resume).startswith("CONTINUE")

        cluster.nodes[0].flags.append(f"--restore-from={backup}")
        for node in cluster.nodes:
            node.kill()
            shutil.rmtree(node.data_dir)
            node.machine.wall_offset_s = -3600
        for node in cluster.nodes:
            node.start()
        cluster.await_ready()

        check_watchers_start_anew(kv, changes, kinds, [node.address for node in cluster.nodes])
        assert cluster.nodes[1].call(*resume).startswith("FULLRESYNC")
