"""Watchers and a Redis replica that follow a cluster while its data is restored."""

from __future__ import annotations

import re
import shutil
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import pytest

from kvstore.client import Changes, KVStoreClient
from kvstore.errors import ChangesGoneError
from kvstore.manager.point_in_time import PointInTimeRestore
from kvstore.progress_reports import silent
from tests.differential.servers import redis_server
from tests.kvstore.feeds.psync.test_real_replica import connect, contents
from tests.support.clocked_server import CLOCKED_SERVER, clock_file
from tests.support.cluster import SHORT_TIMERS, Cluster, eventually

pytestmark = [
    *(pytest.mark.cluster, pytest.mark.proof),
    pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed"),
]

KEYS: Final = (
    *(f"SET s{number} {number}" for number in range(20)),
    *("HSET h a 1 b 2", "RPUSH l a b", "SADD m a b", "ZADD z 1 a", "XADD x 1-1 a 1"),
)


def known_to(kv: KVStoreClient, changes: Changes) -> dict[str, str]:
    """The types of the keys, as known to a watcher that has received all changes so far."""
    kv.delete("mark")
    kv.set("mark", mark := kv.incr("marks"))
    known = {}
    for change in changes:
        known[change.key] = change.type
        if change.key == "mark" and change.value == mark:
            break
    return {key: kind for key, kind in known.items() if kind != "none"}


def test_followers_when_data_is_restored_then_they_get_every_change_or_resync(
    tmp_path: Path,
) -> None:
    """Also if the clock is an hour behind, so that the time does not tell the two clusters apart."""
    with (
        Cluster(*SHORT_TIMERS, server_script=CLOCKED_SERVER) as cluster,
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
        cluster.manager.restore_keys("*", timestamp, report=silent)
        assert known_to(kv, changes) == kinds
        check_replica()

        # All data is restored, and what was written since the backup is lost.
        cluster.manager.stop(silent)
        for node in cluster.manager.nodes:
            clock_file(node.directory).write_text("-3600")
        cluster.manager.restore(tmp_path / "backup", force=True, report=silent)
        kv.execute_many([("SET", "new", str(number)) for number in range(200)])
        with pytest.raises(ChangesGoneError):
            next(changes)
        for node_id in cluster.node_ids:
            with cluster.resp(node_id) as asking:
                reply = asking.ask("FOLLOW", "*", "SINCE", str(changes.revision))
                assert isinstance(reply, ChangesGoneError)
        with kv.watch("*", since=0) as changes:
            assert known_to(kv, changes) == kinds | {"new": "string"}
        check_replica()
