"""Workers that block on a task queue, each at a node of its own.

Rule 1: like all ``PlainClients``, they notice only what happens to their own node.
Rule 2: each task that was pushed reaches a worker. It reaches two only if the first worker's node
exited, hung, was cut off or fell sick before it could notify the others that the task had arrived.
A busy machine can silence a node without a fault. Then that node acknowledges no push, while
another one does. In a failover none does, so that excuses nothing.
Rule 3: the test's network is a proxy, which acknowledges a reply before the worker has it. So a
pop that fails at a reset there may lose one task that was pushed before.
"""

from __future__ import annotations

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
# With short timers, a node that is cut off is given up within this time. Then its tasks come again.
GIVEN_UP_S: Final = 3.0
# A node is given up after an election timeout of silence, in which one earlier push may still end.
SILENT_S: Final = ELECTION_TIMEOUT_S / 2


class Workers(PlainClients):
    """For each node a client that pushes tasks, and one that waits for them."""

    name = "workers"
    kinds: ClassVar[tuple[str, ...]] = ("push", "pop")

    def __init__(self, cluster: ChaosCluster, notes: Observations, seed: int) -> None:
        super().__init__(cluster, notes, seed, {})
        self.pushed: set[str] = set()  # acknowledged
        # By task: the ports of the nodes that have brought it, and when each pop began and ended.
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
            return None  # its node says so by itself, whether there is a majority or not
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
        """The tasks that no worker has got, that wait no longer, and that no reset explains."""
        left = cast("list[bytes]", final.execute("LRANGE", QUEUE, 0, -1))
        lost = self.pushed - self.got.keys() - {task.decode() for task in left}
        pushed_s = {call.key: call.began_s for call in self._calls if call.way == "push"}
        for reset_s in sorted(self._resets_of_pops_s()):
            if earlier := [task for task in lost if pushed_s[task] <= reset_s]:
                lost.remove(earlier[0])
        return lost

    def _resets_of_pops_s(self) -> Iterator[float]:
        """For each pop that failed at a reset, the time of that reset."""
        for call in self._calls:
            if call.way == "pop" and call.error and not call.is_reply:
                resets_s = self._cluster.client_resets_s(_port_of(call))
                yield from [at_s for at_s in resets_s if call.began_s <= at_s <= call.ended_s][-1:]

    def repeated(self) -> list[str]:
        """The tasks that came again without a reason."""
        return [
            f"task {task} came again, though its first node lived: {pops}"
            for task, pops in self.got.items()
            if sum(not self._may_be_given_up(pops, index) for index in range(len(pops))) > 1
        ]

    def _may_be_given_up(self, pops: Sequence[tuple[int, float, float]], index: int) -> bool:
        """Whether the node of one pop of a task failed before another pop of it.

        A node that hangs while it sends the first reply delivers it last.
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
        """Whether the interval overlaps a long run of pushes that only other nodes acknowledged."""
        acks = sorted(
            (call.ended_s, _port_of(call))
            for call in self._calls
            if call.way == "push" and not call.error
        )
        began_s = last_s = -math.inf  # of the present run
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
