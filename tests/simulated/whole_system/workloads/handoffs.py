"""Checks that a push and a blocking pop of one element are ordered as in Redis."""

import time
from contextlib import suppress
from functools import partial
from itertools import count

from tests.simulated.whole_system.clients import Client
from tests.simulated.whole_system.cluster import Node
from tests.simulated.whole_system.connections import require
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.workloads.base import HIDING_ROUTES, Workload

_PUSH = "return redis.call('RPUSH', KEYS[1], 1)"


class Handoffs(Workload):
    chance = 0.2

    @classmethod
    def fits(cls, setup: Setup) -> bool:
        return not setup.has("--secondaries")

    def start(self) -> None:
        self._numbers = count()
        for node in self.site.cluster.data_nodes:
            self.spawn(partial(self._run, node), HIDING_ROUTES)

    def _run(self, node: Node, client: Client) -> None:
        # A new client stays with the first cluster that it reaches, so connect before any fault.
        client.call("PING")
        while self.pause(self.rng.uniform(0, 1 if self.site.trouble.is_ongoing else 3)):
            hand_off = self.rng.choice((self._pop_after_a_push, self._look_after_a_push))
            with suppress(OSError):
                hand_off(node, client, f"{self.name}:{next(self._numbers)}")

    @staticmethod
    def _pop_after_a_push(node: Node, client: Client, key: str) -> None:
        """Check that BLPOP gets an acknowledged element, however short its timeout is."""
        with node.connect(1) as worker:
            if client.call("RPUSH", key, 1).is_done and worker.call("BLPOP", key, 0.001) is None:
                history.fail("linearizability", f"BLPOP at {node} has missed an element")

    def _look_after_a_push(self, node: Node, client: Client, key: str) -> None:
        """Check that a blocked worker gets a pushed element before LLEN can see it."""
        began_s = history.now_s
        with node.connect(1) as worker, node.connect(1) as producer:
            worker.send("BLPOP", key, 0)
            time.sleep(0.3)
            require(producer.call(*self.rng.choice((("RPUSH", key, 1), ("EVAL", _PUSH, 1, key)))))
            length = require(producer.call("LLEN", key))
            require(worker.read())
        # On a slow machine, the worker may block only after the push.
        setup = self.site.setup
        is_slow = setup.stall_chance or setup.has_slow_processors
        if length and not (is_slow or client.at_node(node).list_excuses(began_s)):
            history.fail("order", f"LLEN at {node} sees an element for which a worker has waited")
