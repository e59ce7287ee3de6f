"""Optimistic transactions lose no update while a cluster is upgraded."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import pytest
from redis import WatchError

from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.redis import Redis
from kvstore.version import PROGRAM
from tests.raft.support.released import LAST_RELEASE, RELEASED, sampled
from tests.support.processes.cluster import STEADY_TIMERS, Cluster
from tests.support.processes.older_server import LAST_OF_THE_LEVEL_BEFORE, older_program

VERSIONS: Final = [*dict.fromkeys((LAST_OF_THE_LEVEL_BEFORE, LAST_RELEASE))]
FAILOVER_S: Final = 120.0  # This is longer than any outage.
PAUSE_S: Final = 0.01  # A client pauses between its requests, so that the others also get a turn.
SCRIPT: Final = "return redis.call('SET', KEYS[1], ARGV[1])"
OTHER_KEYS: Final = [f"other {number}" for number in range(100)]


def increment(client: Redis, *, in_script: bool, committed: list[int]) -> None:
    """Try once to increment the counter. If EXEC succeeds, add the new value to ``committed``."""
    with suppress(WatchError), client.pipeline() as transaction:
        transaction.watch("counter", "never written")
        value = int(transaction.get("counter") or 0) + 1
        transaction.multi()
        if in_script:
            transaction.eval(SCRIPT, 1, "counter", value)
        else:
            transaction.set("counter", value)
        transaction.incr("executed")
        transaction.execute()
        committed.append(value)


def delete_other_keys(client: Redis) -> None:
    client.mset(dict.fromkeys(OTHER_KEYS, 1))
    assert client.delete(*OTHER_KEYS) == len(OTHER_KEYS)


class Incrementers:
    """Clients that increment one counter with WATCH, while another client deletes other keys."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._are_done = threading.Event()
        self._running: list[Future[None]] = []
        # The values that each client has committed, by its first node and whether it uses a script.
        self._committed: dict[tuple[str, bool], list[int]] = {
            (node_id, in_script): [] for node_id in cluster.node_ids for in_script in (False, True)
        }

    @contextmanager
    def run(self) -> Iterator[None]:
        """Run the clients during a ``with`` block, and raise any error that one of them got."""
        self._are_done.clear()
        with ThreadPoolExecutor(len(self._committed) + 1) as pool:
            self._running = [pool.submit(self._repeat, delete_other_keys, "node1")]
            for (node_id, in_script), values in self._committed.items():
                step = partial(increment, in_script=in_script, committed=values)
                self._running.append(pool.submit(self._repeat, step, node_id))
            try:
                yield
            finally:
                self._are_done.set()
        for future in self._running:
            future.result()

    def await_more(self) -> None:
        """Wait until each client has committed two more transactions."""
        goals = [(values, len(values) + 2) for values in self._committed.values()]

        def have_committed() -> bool:
            for future in self._running:
                if future.done():
                    future.result()
            return all(len(values) >= goal for values, goal in goals)

        self._cluster.eventually(have_committed, "every client commits")

    def check(self) -> None:
        """Assert that each successful EXEC has added one, and that no other EXEC has."""
        values = sorted(value for each in self._committed.values() for value in each)
        assert values == [*range(1, len(values) + 1)]
        for node_id in self._cluster.node_ids:
            with self._cluster.resp(node_id) as client:
                assert client.ask("MGET", "counter", "executed") == [b"%d" % len(values)] * 2

    def _repeat(self, step: Callable[[Redis], None], first_node: str) -> None:
        node_ids = first_node, *self._cluster.others(first_node)
        nodes = ",".join(str(self._cluster.address(node_id)) for node_id in node_ids)
        with Redis.from_url(f"redis://{nodes}", failover_timeout=FAILOVER_S) as client:
            while not self._are_done.wait(PAUSE_S):
                step(client)


def await_level(cluster: Cluster, level: int) -> None:
    cluster.eventually(
        lambda: all((cluster.status(n) or {}).get("level") == level for n in cluster.node_ids),
        f"all members are at level {level}",
    )


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("version", sampled(VERSIONS, in_ci=VERSIONS[:1]))
def test_watched_increments_count_once_each_during_a_rolling_upgrade(
    tmp_path: Path, version: str
) -> None:
    """Clients use every node, under primaries of both versions, and while the level rises."""
    older = older_program(tmp_path / "older", version)
    with Cluster(*STEADY_TIMERS, server_script=older) as cluster:
        clients = Incrementers(cluster)
        cluster.run_program(SERVER_SCRIPT)
        for node_id in cluster.node_ids:
            is_last = node_id == cluster.node_ids[-1]
            level = PROGRAM.level if is_last else RELEASED[version].level
            with clients.run():
                clients.await_more()
                cluster.kill(node_id)
                clients.await_more()
                cluster.heal()
                await_level(cluster, level)
                clients.await_more()
            # The clients that had left the killed node start there again.
            with clients.run():
                for leader in ("node1", "node3"):  # node1 is upgraded first, and node3 last.
                    if cluster.primary() != leader:
                        cluster.ask(cluster.primary(), f"FAILOVER TO {leader}")
                    cluster.primary([leader])
                    clients.await_more()
            cluster.await_in_sync()  # This also compares the state hashes.
            clients.check()
