"""Workloads that shape the load: large values, slow scripts, and a crowd of impatient clients."""

import threading
import time
from collections import deque

from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.connections import Error
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.scheduler import Machine, Process
from tests.simulated.whole_system.limits import (
    Harm,
    Limit,
)
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.trouble import Excuse, is_plain
from tests.simulated.whole_system.workloads.base import Workload

SESSION_BYTES = 20_000


class Sessions(Workload):
    """Keeps overwriting large values, which fills the log and so causes snapshots."""

    chance = 1.0

    @classmethod
    def fits(cls, setup: Setup) -> bool:
        return setup.data_bytes > 0

    def start(self) -> None:
        self._keys = [
            f"{self.name}:{n}" for n in range(self.site.setup.data_bytes // SESSION_BYTES)
        ]
        for at in range(0, len(self._keys), 10):
            self.call(
                "MSET", *(x for key in self._keys[at : at + 10] for x in (key, self._new_value()))
            )
            time.sleep(0.05)
        self.spawn(self._run)

    def _new_value(self) -> bytes:
        return self.rng.randbytes(SESSION_BYTES)

    def _run(self, client: Client) -> None:
        while self.pause(self.rng.uniform(0, 2)):
            keys = self.rng.sample(self._keys, 3)
            client.pipeline(
                [("GET", keys[0]), *(("SET", key, self._new_value()) for key in keys[1:])]
            )

    def check(self) -> None:
        if (count := self.call("EXISTS", *self._keys)) != len(self._keys):
            history.fail("durability", f"{count} of {len(self._keys)} sessions are left")


class Reports(Workload):
    """A slow script and a fast client increment one counter. No value may be returned twice."""

    chance = 0.2
    # The slow script may be interrupted, and so run up to three times.
    _DELAY_S_MAX = 1.5
    _SCRIPT = """local count, sum = redis.call('GET', KEYS[1]) or 0, 0
    for i = 1, ARGV[1] do sum = sum + i end
    redis.call('SET', KEYS[1], count + 1) return count + 1"""

    def start(self) -> None:
        self._counts: set[int] = set()
        self.spawn(self._report)
        self.spawn(self._increment)

    def _report(self, client: Client) -> None:
        while self.is_running:
            step_count = int(8e6 / self.site.setup.slowdown)
            with self.site.trouble.add(Excuse(Limit.SLOW_SCRIPT, wait_s=self._DELAY_S_MAX)):
                self._count(client, "EVAL", self._SCRIPT, 1, self.name, step_count)
            self.pause(self.rng.uniform(5, 20))

    def _increment(self, client: Client) -> None:
        while self.pause(self.rng.uniform(0, 2)):
            self._count(client, "INCR", self.name)

    def _count(self, client: Client, *args: object) -> None:
        if (answer := client.call(*args)).is_done:
            if answer.value in self._counts:
                history.fail("atomicity", f"two clients have counted {answer.value}")
            self._counts.add(answer.value)


class Crowd(Workload):
    """Many clients with a short timeout that reconnect at once. Their retries must not prolong an
    outage.

    Their requests use a seventh of a node's processor. At normal speed that takes over a thousand
    clients, so this workload runs only on slow processors.
    """

    chance = 0.35
    TIMEOUT_S, THINK_S, WINDOW_S = 0.25, 8.0, 5.0

    @classmethod
    def fits(cls, setup: Setup) -> bool:
        return setup.has_slow_processors and not setup.has("--secondaries")

    def start(self) -> None:
        self._results: deque[tuple[float, bool]] = deque(maxlen=200)
        self._size = int(1200 / self.site.setup.slowdown)
        self._node = self.site.crowded_node = self.rng.choice(self.site.cluster.data_nodes)
        self.spawn(self._run_all, [Route.NODE])
        network.on_dropped_syn = self._excuse_dropped_syn

    def _excuse_dropped_syn(self, caller: Process, target: Machine, retry_s: float) -> None:
        """Allow another client to wait for a resent SYN if the crowd fills the listen queue."""

        def is_caller(client: Client) -> bool:
            return client.machine is caller.machine and is_plain(client) and client.is_at(node)

        node = self._node
        if target is node.machine and caller.name != self.name:
            excuse = Excuse(Limit.RETRY_STORM, is_caller, Harm.HOLD)
            self.site.trouble.add(excuse).end(after_s=retry_s)

    def _run_all(self, client: Client) -> None:
        for _ in range(self._size):
            threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        connection = None
        self.pause(self.rng.uniform(0, self.THINK_S))
        while self.is_running:
            try:
                connection = connection or self._node.connect(self.TIMEOUT_S)
                is_served = not isinstance(connection.call("INCR", self.name), Error)
            except OSError:
                is_served = False
            self._results.append((history.now_s, is_served))
            if is_served:
                self.pause(self.rng.uniform(0, self.THINK_S))
            else:
                connection = connection and connection.close()
                self.pause(0.01)

    def is_served(self) -> bool:
        recent = [
            is_served for at_s, is_served in self._results if at_s > history.now_s - self.WINDOW_S
        ]
        return 2 * sum(recent) >= len(recent)
