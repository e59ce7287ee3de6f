"""Clients that append unique orders to a list, over every request path. No attempt may count twice.

After a timeout, a client gives up, resends the order, or checks whether the order is in the list.
"""

import math
import time
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial

from tests.simulated.whole_system.clients import Answer, Client, Outcome, Route
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.limits import (
    EXIT_FAILOVER_S,
    SILENT_FAILOVER_S,
    Harm,
    Limit,
)
from tests.simulated.whole_system.workloads.base import Workload

_SCRIPT = "return redis.call('RPUSH', KEYS[1], ARGV[1])"
_LIBRARY = """#!lua name={0}
redis.register_function('{0}', function(keys, args) return redis.call('RPUSH', keys[1], args[1]) end)"""
PATHS = (
    "alone",
    "alone",
    "in a pipeline",
    "in MULTI",
    "in a script",
    "in a function",
    "in a pipeline of scripts",
)
# A client's timeout, and its reaction to it. redis-rb and Rails resend after one second.
HABITS = (None, "gives up"), (1.0, "resends"), (0.8, "checks"), (3.0, "gives up")


@dataclass
class Order:
    name: bytes
    client: Client
    path: str
    sent_s: float
    ended_s: float = math.inf
    outcomes: list[Outcome] = field(default_factory=list)  # One outcome for each attempt.
    position: int = 0  # The position in the list according to the reply, counted from 1.
    # True if the client has looked for the order and not found it.
    was_absent: bool = False

    def __str__(self) -> str:
        outcomes = " and ".join(outcome.name.lower() for outcome in self.outcomes)
        return f"{self.name.decode()}, sent at {self.sent_s:.3f} s {self.path} {self.client} (outcome: {outcomes}),"


class Orders(Workload):
    chance = 0.75

    def start(self) -> None:
        self._orders: list[Order] = []
        self.call("FUNCTION", "LOAD", _LIBRARY.format(self.name))
        self._paths = self.rng.sample(PATHS, 3)
        for _ in range(self.rng.randint(3, 6)):
            timeout_s, habit = self.rng.choice(HABITS)
            self.spawn(partial(self._run, habit), timeout_s=timeout_s)

    def _run(self, habit: str, client: Client) -> None:
        while self.think():
            path, first = self.rng.choice(self._paths), len(self._orders)
            count = (
                self.rng.randint(2, 4)
                if path in ("in a pipeline", "in MULTI", "in a pipeline of scripts")
                else 1
            )
            names = [b"order-%d" % (first + each) for each in range(count)]
            orders = [Order(name, client, path, history.now_s) for name in names]
            self._orders += orders
            if not self._send(orders) and habit == "resends":
                self._send(orders)
            elif habit == "checks" and Outcome.UNKNOWN in orders[0].outcomes:
                self._look_for(orders[0])

    def _send(self, orders: list[Order]) -> bool:
        """Send the orders. Return False if the outcome of any is unknown."""
        client, path = orders[0].client, orders[0].path
        prefix = {
            "in a script": ("EVAL", _SCRIPT, 1),
            "in a pipeline of scripts": ("EVAL", _SCRIPT, 1),
            "in a function": ("FCALL", self.name, 1),
        }.get(path, ("RPUSH",))
        commands = [(*prefix, self.name, order.name) for order in orders]
        has_reads = path in ("in a pipeline", "in a pipeline of scripts")
        if has_reads:  # Add reads, each of which must see the writes before it and none after it.
            commands.insert(1, ("LLEN", self.name))
            commands.insert(0, ("LLEN", self.name))
        history.note(f"sends {b' '.join(each.name for each in orders).decode()} {path} {client}", 2)
        answers = client.pipeline(commands, is_transaction=path == "in MULTI")
        if has_reads:
            self._check_lengths(orders[0], answers[:4])
            del answers[2], answers[0]
        for order, answer in zip(orders, answers, strict=True):
            order.outcomes.append(answer.outcome)
            order.position, order.ended_s = answer.value if answer.is_done else 0, history.now_s
        return all(answer.outcome is not Outcome.UNKNOWN for answer in answers)

    @staticmethod
    def _check_lengths(order: Order, answers: list[Answer]) -> None:
        values = first, pushed, second, pushed_again = [answer.value for answer in answers]
        if {*map(type, values)} == {int} and not first < pushed <= second < pushed_again:
            history.fail("order", f"LLEN, {order} LLEN and the next order got {values}")

    def _look_for(self, order: Order) -> None:
        """Look for an order whose outcome is unknown, as docs/REDIS_PY.md advises."""
        while not (answer := order.client.call("LPOS", self.name, order.name)).is_done:
            time.sleep(0.2)
        order.was_absent = answer.value is None
        self.pause(self.site.setup.shorten(self.rng.uniform(0, 15), 3))

    def check(self) -> None:
        positions: dict[bytes, list[int]] = defaultdict(list)
        for position, name in enumerate(self.call("LRANGE", self.name, 0, -1), 1):
            positions[name].append(position)
        last_positions: dict[Client, int] = defaultdict(int)
        for order in self._orders:
            if wrong := self._find_wrong(
                order, positions[order.name], last_positions[order.client]
            ):
                history.fail(wrong[0], f"{order} {wrong[1]}", order.ended_s)
            if order.client.route.hides_failures and len(order.outcomes) == 1:
                last_positions[order.client] = max(
                    [last_positions[order.client], *positions[order.name]]
                )

    def _may_be_late(self, order: Order) -> bool:
        """Return whether the faults may make a resent order take effect twice.

        The proxy refuses the second copy, unless it was restarted (docs/PROXY.md). With
        ``kvstore.redis``, only the application itself resends, if a request outlasts its timeout of
        one second. A failover after an exit is faster than that. On fast machines any failover is,
        unless the primary has just survived another hang (ADR 63).
        """
        setup, excuses = self.site.setup, order.client.list_excuses(order.sent_s, order.ended_s)
        if order.client.route is Route.PROXY:
            return any(each.limit is Limit.PROXY_RESTART for each in excuses)
        if setup.has_slow_processors or any(e.harms & (Harm.HOLD | Harm.ERROR) for e in excuses):
            return True  # ``Client`` has already checked that the wait was allowed.
        delays = [each for each in excuses if each.wait_s]
        was_late = any(each.incident and each.incident.has_repeated_silence for each in delays)
        is_prompt = setup.slowdown == 1 and not setup.stall_chance and not was_late
        quick_s = SILENT_FAILOVER_S if is_prompt else EXIT_FAILOVER_S
        is_one_fault = len({each.incident for each in delays}) <= 1
        return not (
            is_one_fault and all(e.limit is Limit.FAILOVER and e.wait_s <= quick_s for e in delays)
        )

    def _find_wrong(self, order: Order, positions: list[int], last: int) -> tuple[str, str] | None:
        """Return the name of the check that an order fails and the reason, or None.

        ``last`` is the highest position among the earlier orders of the same client.
        """
        client, count = order.client, len(positions)
        if order.position and order.position not in positions:
            return "durability", f"was told position {order.position}, but is at {positions}"
        if count > sum(outcome is not Outcome.REFUSED for outcome in order.outcomes):
            return "at most once", f"is in the list {count} times"
        if not client.route.hides_failures:
            return None
        during = f"(during: {self.site.trouble.name_faults(order.sent_s, order.ended_s)})"
        if count > 1 and not self._may_be_late(order):
            return "resend", f"was sent again and took effect twice {during}"
        if count and order.was_absent:
            return (
                "at most once",
                f"took effect after its client had checked that it had not {during}",
            )
        if order.position and order.position < last:
            return "order", "was overtaken by an earlier write that its client had given up"
        return None
