"""Workloads whose sums must add up: counters of ``KVStoreClient``, and transfers under ``WATCH``."""

import time
from contextlib import suppress

import redis

from kvstore.errors import KVError
from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.workloads.base import Workload
from tests.support.linearizability import Kind, Operation, check_bank, check_counter

ACCOUNT_COUNT, BALANCE = 3, 100


class Counters(Workload):
    """``KVStoreClient`` retries an increment until it gets a reply. Each increment must count once."""

    chance = 0.25

    def start(self) -> None:
        self._operations: list[Operation] = []
        for _ in range(3):
            self.spawn(self._run, [Route.LIBRARY])

    def _run(self, client: Client) -> None:
        while self.is_running:
            login = self.site.users.login
            with client.open_own_client() as kv:
                # The client learns its cluster's id from this request.
                self._increment(client, kv)
                while self.think() and login == self.site.users.login:
                    self._increment(client, kv)

    def _increment(self, client: Client, kv) -> None:
        called_s = history.now_s
        try:
            value = kv.incr(self.name)
        except KVError as error:
            client.check_error("KVStoreClient.incr", error, called_s, called_s)
            if not error.definite:
                self._operations.append(Operation(0, Kind.INCREMENT, self.name, called_s, None))
        else:
            self._operations.append(
                Operation(0, Kind.INCREMENT, self.name, called_s, history.now_s, result=value)
            )

    def check(self) -> None:
        called_s, value = history.now_s, int(self.call("GET", self.name) or 0)
        last = Operation(0, Kind.READ, self.name, called_s, history.now_s, result=value)
        for wrong in check_counter([*self._operations, last])[:1]:
            history.fail("at most once", f"the counter of KVStoreClient is wrong: {wrong}")


class Transfers(Workload):
    """Each client moves money between two accounts under ``WATCH``. The total must never change."""

    chance = 0.25

    def start(self) -> None:
        self._accounts = [f"{self.name}:{number}" for number in range(ACCOUNT_COUNT)]
        self.call("MSET", *(each for account in self._accounts for each in (account, BALANCE)))
        for _ in range(4):
            self.spawn(self._run)

    def _run(self, client: Client) -> None:
        while self.think():
            if (answer := client.call("MGET", *self._accounts)).is_done:
                self._check_total(answer.value, str(client))
                # ``client.call`` above checks availability.
                with suppress(redis.RedisError):
                    self._transfer(client)

    def _transfer(self, client: Client) -> None:
        source, target = self.rng.sample(self._accounts, 2)
        with client.redis.pipeline() as pipeline:
            pipeline.watch(source, target)
            source_balance, target_balance = map(int, pipeline.mget(source, target))
            time.sleep(self.rng.choice((0, 0, 0.3)))
            pipeline.multi()
            pipeline.set(source, source_balance - 1).set(target, target_balance + 1).execute()

    def _check_total(self, balances: list[bytes], where: str) -> None:
        for wrong in check_bank([[*map(int, balances)]], ACCOUNT_COUNT * BALANCE):
            history.fail("atomicity", f"a read of all accounts {where} is wrong: {wrong}")

    def check(self) -> None:
        self._check_total(self.call("MGET", *self._accounts), "in the end")
