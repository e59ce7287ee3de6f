"""Workers that block on a task queue, each at a node of its own.

Rule 1: like all ``PlainClients``, they notice only what happens to their own node.
Rule 2: each task that was pushed reaches a worker. It reaches two only if the first worker's node
exited, fell sick or was silent before it could notify the others that the task had arrived.
Rule 3: the test's network is a proxy, which acknowledges a reply before the worker has it. So a
reset there may lose the one task that is on its way to each worker.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any, ClassVar, Final, cast

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.client import KVStoreClient
from tests.chaos.redis_clients import ANSWER_S, PlainClients
from tests.chaos.stage import ChaosCluster
from tests.chaos.workloads import Observations
from tests.support.cluster import eventually

QUEUE: Final = "tasks"
WAIT_S: Final = 1.0
# With short timers, a node that is cut off is given up within this time. Then its tasks come again.
GIVEN_UP_S: Final = 3.0


class Workers(PlainClients):
    """For each node a client that pushes tasks, and one that waits for them."""

    name = "workers"
    kinds: ClassVar[tuple[str, ...]] = ("push", "pop")

    def __init__(self, cluster: ChaosCluster, notes: Observations, seed: int) -> None:
        super().__init__(cluster, notes, seed, {})
        self.pushed: set[str] = set()  # acknowledged
        # By task: the ports of the nodes that have brought it, and when.
        self.got: defaultdict[str, list[tuple[int, float]]] = defaultdict(list)

    def clients(self) -> list[Callable[[], None]]:
        options: dict[str, Any] = {"socket_timeout": ANSWER_S, "retry": Retry(NoBackoff(), 0)}
        return [
            self._client(redis.Redis(*address, **options), str(address), way)
            for address in self.addresses
            for way in self.kinds
        ]

    def _push(self, client: Any, task: str) -> int:
        client.rpush(QUEUE, task)
        self.pushed.add(task)
        return 0

    def _pop(self, client: Any, _: str) -> int | None:
        found = client.blpop(QUEUE, timeout=WAIT_S)
        if not found:
            return None  # its node says so by itself, whether there is a majority or not
        port = client.connection_pool.connection_kwargs["port"]
        self.got[found[1].decode()].append((port, time.monotonic()))
        return 0

    def check(self, final: KVStoreClient) -> list[str]:
        problems = self.wrong_errors(self._calls) + self.repeated()
        lost_max = self._cluster.client_resets_count
        try:
            eventually(lambda: len(self.lost(final)) <= lost_max, "the tasks are back", ANSWER_S)
        except AssertionError:
            problems.append(f"these tasks are lost: {self.lost(final)}")
        return problems

    def lost(self, final: KVStoreClient) -> set[str]:
        """The tasks that no worker has got, and that wait no longer."""
        left = cast("list[bytes]", final.execute("LRANGE", QUEUE, 0, -1))
        return self.pushed - self.got.keys() - {task.decode() for task in left}

    def repeated(self) -> list[str]:
        """The tasks that came again without a reason."""
        found = [
            f"task {task} came again, though its first node lived: {times}"
            for task, times in self.got.items()
            for port, at_s in times[:-1]
            if self._cluster.was_reachable(port, at_s - GIVEN_UP_S, at_s + GIVEN_UP_S)
            and not self._cluster.was_sick(port, at_s, at_s + GIVEN_UP_S)
        ]
        return found if len(found) > self._cluster.count_pops_of_silent_nodes() else []
