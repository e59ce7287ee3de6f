"""Registers that several clients read and write. Their history must be linearizable (G2)."""

from __future__ import annotations

from itertools import count

from tests.support.linearizability import Kind, Operation, Outcome, check_registers
from tests.whole_system import clients
from tests.whole_system.clients import Client
from tests.whole_system.history import history
from tests.whole_system.workloads.base import Workload

OPERATIONS_PER_KEY = 60
_SWAP = """if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], ARGV[2]) return 1"""


class Registers(Workload):
    chance = 0.6

    def start(self) -> None:
        self._operations: list[Operation] = []
        self._numbers = count()
        for _ in range(self.rng.randint(3, 5)):
            self.spawn(self._run, timeout_s=self.rng.choice((None, None, 1.0)))

    def _run(self, client: Client) -> None:
        number, last_seen = [*self.clients].index(client), "none"
        while self.think():
            serial = next(self._numbers)
            key, value = f"{self.name}:{serial // OPERATIONS_PER_KEY}", f"v{serial}"
            kind, args = self.rng.choice(
                (
                    *[(Kind.READ, ("GET", key))] * 4,
                    (Kind.READ, ("EVAL_RO", "return redis.call('GET', KEYS[1])", 1, key)),
                    *[(Kind.WRITE, ("SET", key, value))] * 3,
                    (Kind.CAS, ("SET", key, value, "IFEQ", last_seen)),
                    (Kind.CAS, ("EVAL", _SWAP, 1, key, last_seen, value)),
                    (Kind.DELETE, ("DEL", key)),
                )
            )
            called_s = history.now_s
            answer = client.call(*args)
            if answer.outcome is clients.Outcome.REFUSED:
                continue
            result = None
            if answer.is_done and kind is not Kind.WRITE:
                result = (
                    answer.value and answer.value.decode()
                    if kind is Kind.READ
                    else bool(answer.value)
                )
            ended_s = history.now_s if answer.is_done else None
            argument = value if kind in (Kind.WRITE, Kind.CAS) else None
            expected = last_seen if kind is Kind.CAS else None
            self._operations.append(
                Operation(number, kind, key, called_s, ended_s, argument, result, expected)
            )
            last_seen = result if isinstance(result, str) else last_seen

    def check(self) -> None:
        for key in sorted({operation.key for operation in self._operations}):
            called_s, value = history.now_s, self.call("GET", key)
            result = value and value.decode()
            self._operations.append(
                Operation(-1, Kind.READ, key, called_s, history.now_s, None, result)
            )
        for key, verdict in check_registers(self._operations).items():
            if verdict.outcome is not Outcome.LINEARIZABLE:
                history.fail("linearizability", f"{key} is {verdict.outcome}: {verdict.reason}")
