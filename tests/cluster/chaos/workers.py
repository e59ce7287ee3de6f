"""Chaos workload for a task queue, with one producer and one BLPOP worker per node.

Rule 1: like all ``PlainClients``, these clients notice only the faults of their own node.

Rule 2: each pushed task reaches a worker. It may reach a second one only if the first worker's node
failed before it could tell the cluster of the delivery. A node that acknowledges no push while
another node does also counts as failed, because a busy machine can stall it.

Rule 3: the test's proxy acknowledges a reply (in TCP) before the worker has it. So a pop that fails
because of an injected reset may lose one task.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar, Final, cast

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.client import KVStoreClient
from kvstore.settings.address import Address
from tests.cluster.chaos.redis_clients import ANSWER_S, Call, PlainClients
from tests.cluster.chaos.stage import ELECTION_TIMEOUT_S, ChaosCluster
from tests.cluster.chaos.workloads import Observations
from tests.support.processes.cluster import eventually

QUEUE: Final = "tasks"
WAIT_S: Final = 1.0
# With short timers, the tasks popped through an unreachable node are requeued within this time.
GIVEN_UP_S: Final = 3.0
# A node that acknowledges no push for this long may have its tasks requeued. That takes an election
# timeout of silence, but an earlier push may still complete during that time.
SILENT_S: Final = ELECTION_TIMEOUT_S / 2


class Workers(PlainClients):
    """Runs two clients per node: one pushes tasks, and the other pops them with BLPOP."""

    name = "workers"
    kinds: ClassVar[tuple[str, ...]] = ("push", "pop")

    def __init__(self, cluster: ChaosCluster, notes: Observations, seed: int) -> None:
        super().__init__(cluster, notes, seed, {})
        self.pushed: set[str] = set()  # The tasks whose push was acknowledged.
        # The deliveries of each task, as (node's port, start of the pop, end of the pop).
        self.got: defaultdict[str, list[tuple[int, float, float]]] = defaultdict(list)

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
        began_s = time.monotonic()
        found = client.blpop(QUEUE, timeout=WAIT_S)
        if not found:
            return None  # A timeout does not prove that the node can reach a majority.
        port = client.connection_pool.connection_kwargs["port"]
        self.got[found[1].decode()].append((port, began_s, time.monotonic()))
        return 0

    def check(self, final: KVStoreClient) -> list[str]:
        problems = self.wrong_errors(self._calls) + self.repeated()
        try:
            eventually(lambda: not self.lost(final), "dead nodes' tasks are back", ANSWER_S)
        except AssertionError:
            problems.append(f"these tasks are lost: {self.lost(final)}")
        return problems

    def lost(self, final: KVStoreClient) -> set[str]:
        """Return the tasks that were neither delivered, nor still queued, nor lost in a reset."""
        left = cast("list[bytes]", final.execute("LRANGE", QUEUE, 0, -1))
        lost = self.pushed - self.got.keys() - {task.decode() for task in left}
        pushed_s = {call.key: call.began_s for call in self._calls if call.way == "push"}
        for reset_s in sorted(self._resets_of_pops_s()):
            if earlier := [task for task in lost if pushed_s[task] <= reset_s]:
                lost.remove(earlier[0])
        return lost

    def _resets_of_pops_s(self) -> Iterator[float]:
        """Yield the time of each injected connection reset that made a pop fail."""
        for call in self._calls:
            if call.way == "pop" and call.error and not call.is_reply:
                resets_s = self._cluster.client_resets_s(_port_of(call))
                yield from [at_s for at_s in resets_s if call.began_s <= at_s <= call.ended_s][-1:]

    def repeated(self) -> list[str]:
        """Describe the tasks that were delivered twice although no fault explains it."""
        return [
            f"task {task} came again, though its first node lived: {pops}"
            for task, pops in self.got.items()
            if sum(not self._may_be_given_up(pops, index) for index in range(len(pops))) > 1
        ]

    def _may_be_given_up(self, pops: Sequence[tuple[int, float, float]], index: int) -> bool:
        """Return whether a fault of the node that served ``pops[index]`` explains a redelivery.

        The first delivery may end last, if its node hangs while it sends the reply.
        """
        port, began_s, ended_s = pops[index]
        again_s = max((pop[2] for pop in (*pops[:index], *pops[index + 1 :])), default=-math.inf)
        until_s = min(again_s, ended_s + GIVEN_UP_S)
        return began_s < again_s and (
            not self._cluster.was_reachable(port, ended_s - GIVEN_UP_S, ended_s + GIVEN_UP_S)
            or self._cluster.was_sick(port, began_s, until_s)
            or self._was_silent(port, began_s, until_s)
        )

    def _was_silent(self, port: int, since_s: float, until_s: float) -> bool:
        """Return whether only other nodes acknowledged pushes for a while in this interval."""
        acks = sorted(
            (call.ended_s, _port_of(call))
            for call in self._calls
            if call.way == "push" and not call.error
        )
        began_s = last_s = -math.inf  # The current streak of pushes at other nodes.
        for at_s, its_port in acks:
            if its_port == port:
                last_s = -math.inf
                continue
            began_s, last_s = began_s if at_s - last_s <= SILENT_S else at_s, at_s
            if at_s - began_s > SILENT_S and began_s <= until_s and since_s <= at_s:
                return True
        return False


def _port_of(call: Call) -> int:
    return Address.parse(call.address).port
