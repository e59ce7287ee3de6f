"""Registers that several clients read and write. Their history must be linearizable."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count

from tests.simulated.whole_system import clients
from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.cluster import Node
from tests.simulated.whole_system.connections import Error
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.workloads.base import Workload
from tests.support.linearizability import Kind, Operation, Outcome, check_registers

OPERATIONS_PER_KEY, UNKNOWNS_PER_KEY = 60, 3
_READ = "return redis.call('GET', KEYS[1])"
_SWAP = """if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], ARGV[2]) return 1"""


class Registers(Workload):
    chance = 0.6

    def start(self) -> None:
        # Keyed by serial number. An operation in flight is recorded with an unknown outcome.
        self._operations: dict[int, Operation] = {}
        self._serials = count()
        self._key_number = self._key_operation_count = self._key_unknown_count = 0
        for _ in range(self.rng.randint(3, 5)):
            self.spawn(self._run, timeout_s=self.rng.choice((None, None, 1.0)))
        for node in self.site.cluster.data_nodes:
            self.spawn(partial(self._read_at, node), [Route.NODE])

    def _read_at(self, node: Node, client: Client) -> None:
        """Look for stale reads at one node. A write would block if that node were cut off."""
        while self.pause(self.rng.uniform(0, 1)):
            if not self.site.trouble.is_ongoing:
                continue
            serial, key = next(self._serials), f"{self.name}:{self._key_number}"
            with suppress(OSError), node.connect(1) as connection:
                operation = Operation(-1, Kind.READ, key, history.now_s, None)
                if not isinstance(reply := connection.call("GET", key), Error):
                    self._operations[serial] = operation
                    self._finish(serial, reply)

    def _pick_key(self) -> str:
        """Return the current key. Switch to a new key before the history gets too hard to check."""
        if (
            self._key_operation_count >= OPERATIONS_PER_KEY
            or self._key_unknown_count >= UNKNOWNS_PER_KEY
        ):
            self._key_number += 1
            self._key_operation_count = self._key_unknown_count = 0
        self._key_operation_count += 1
        return f"{self.name}:{self._key_number}"

    def _run(self, client: Client) -> None:
        number, seen = [*self.clients].index(client), "none"
        while self.think():
            serial, key = next(self._serials), self._pick_key()
            value = f"v{serial}"
            kind, args, argument, expected = self.rng.choice(
                (
                    *[(Kind.READ, ("GET", key), None, None)] * 4,
                    (Kind.READ, ("EVAL_RO", _READ, 1, key), None, None),
                    *[(Kind.WRITE, ("SET", key, value), value, None)] * 3,
                    (Kind.CAS, ("SET", key, value, "IFEQ", seen), value, seen),
                    (Kind.CAS, ("EVAL", _SWAP, 1, key, seen, value), value, seen),
                    (Kind.DELETE, ("DEL", key), None, None),
                )
            )
            self._operations[serial] = Operation(
                number, kind, key, history.now_s, None, argument, None, expected
            )
            answer = client.call(*args)
            if answer.is_done:
                result = self._finish(serial, answer.value)
                seen = result if isinstance(result, str) else seen
            elif answer.outcome is clients.Outcome.REFUSED or kind is Kind.READ:
                del self._operations[serial]
            else:
                self._key_unknown_count += 1

    def _finish(self, serial: int, reply: object) -> str | bool | None:
        """Record an operation's reply, and return it in the linearizability checker's form."""
        operation = self._operations[serial]
        if operation.kind is Kind.READ:
            result = reply and reply.decode()
        else:
            result = None if operation.kind is Kind.WRITE else bool(reply)
        self._operations[serial] = replace(operation, ended_at=history.now_s, result=result)
        return result

    def check(self) -> None:
        with self.site.cluster.primary().connect() as connection:
            for number in range(self._key_number + 1):
                serial, key = next(self._serials), f"{self.name}:{number}"
                self._operations[serial] = Operation(-1, Kind.READ, key, history.now_s, None)
                self._finish(serial, connection.call("GET", key))

    def check_history(self) -> None:
        for key, verdict in check_registers(self._operations.values()).items():
            if verdict.outcome is not Outcome.LINEARIZABLE:
                ends_s = [
                    each.ended_at or 0
                    for each in self._operations.values()
                    if each.key == key and each.client >= 0
                ]
                history.fail(
                    "linearizability", f"{key} is {verdict.outcome}: {verdict.reason}", max(ends_s)
                )
