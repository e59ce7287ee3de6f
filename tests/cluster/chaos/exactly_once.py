"""Chaos workload for ``kvstore.redis`` clients, which know all nodes and must notice no fault.

Rule 1: no client gets an error. Each has its own key, so it knows which reply to expect.

Rule 2: each pushed task reaches the worker once and in order, or is still in the queue.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, ClassVar, Final, cast

from redis import RedisError

from kvstore.client import KVStoreClient
from kvstore.redis import Redis
from kvstore.settings.address import Address
from tests.cluster.chaos.workloads import Observations, Workload

FAILOVER_S: Final = 120.0  # longer than any outage
WAIT_S: Final = 1.0
PAUSE_S: Final = 0.02
QUEUE: Final = "once:queue"
SCRIPT: Final = "return redis.call('INCR', KEYS[1])"
COUNTERS: Final = ("increment", "pipeline", "transaction", "script")


class ExactlyOnce(Workload):
    """Runs one client per request kind. Each client's n-th request must return n."""

    name = "exactly once"
    kinds: ClassVar[tuple[str, ...]] = (*COUNTERS, "push", "pop")

    def __init__(self, addresses: Sequence[Address], notes: Observations, seed: int) -> None:
        super().__init__(addresses, notes, seed)
        self.counts = dict.fromkeys(self.kinds, 0)
        self._failed: set[str] = set()  # Only the first problem of each request kind is reported.

    def clients(self) -> list[Callable[[], None]]:
        return [partial(self._step, self._connect(), kind) for kind in self.kinds]

    def _connect(self) -> Any:
        nodes = ",".join(map(str, self.rng.sample(self.addresses, len(self.addresses))))
        client = Redis.from_url(f"redis://{nodes}", failover_timeout=FAILOVER_S)
        self._closers.append(client.close)
        return client

    def _step(self, client: Any, kind: str) -> None:
        due = self.counts[kind] + 1
        try:
            found = getattr(self, f"_{kind}")(client, f"once:{kind}")
        except RedisError as error:
            found = error
        if found is None:
            return
        if found != due and kind not in self._failed:
            self._failed.add(kind)
            self.notes.report_problem(f"{self.name}: {kind} number {due} returned {found!r}")
        self.counts[kind] = due
        self.count_reply(kind)
        self.stop.wait(PAUSE_S)

    @staticmethod
    def _increment(client: Any, key: str) -> object:
        return client.incr(key)

    @staticmethod
    def _pipeline(client: Any, key: str, *, transaction: bool = False) -> object:
        """Send GET, INCR, GET. Even after a retry, the first GET must not see the increment."""
        replies = client.pipeline(transaction).get(key).incr(key).get(key).execute()
        before, count, after = replies
        return count if int(before or 0) + 1 == count == int(after) else replies

    def _transaction(self, client: Any, key: str) -> object:
        return self._pipeline(client, key, transaction=True)

    @staticmethod
    def _script(client: Any, key: str) -> object:
        return client.eval(SCRIPT, 1, key)

    def _push(self, client: Any, _: str) -> object:
        task = self.counts["push"] + 1
        client.rpush(QUEUE, task)
        return task

    @staticmethod
    def _pop(client: Any, _: str) -> object:
        found = client.blpop(QUEUE, timeout=WAIT_S)
        return int(found[1]) if found else None

    def check(self, final: KVStoreClient) -> list[str]:
        found = {kind: final.get(f"once:{kind}") or 0 for kind in COUNTERS}
        problems = [
            f"{self.counts[kind]} were done by {kind}, but the count is {count!r}"
            for kind, count in found.items()
            if count != self.counts[kind]
        ]
        left = [*map(int, cast("list[bytes]", final.execute("LRANGE", QUEUE, 0, -1)))]
        due = range(self.counts["pop"] + 1, self.counts["push"] + 1)
        if left != [*due]:
            problems.append(f"the queue has {left}, not the tasks of {due}")
        return problems
