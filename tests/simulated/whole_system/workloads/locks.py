"""A lock with a TTL and a fencing token, as in docs/LOCKS.md.

It must have one holder at a time, each with a higher token than the last. Once its TTL has passed,
it must be free, whatever the wall clocks do.
"""

import math
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import combinations, count

from kvstore import KVStoreClient
from kvstore.errors import KVError
from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.limits import Harm, Limit
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.workloads.base import Workload

TTL_S = 3.0
LONG_TTL_S = 86400
# The error that a stop of all nodes may add to a TTL, since time resumes from wall clocks.
CLOCK_ERROR_S = 0.25
# Allows for rounding, and for the delay until cluster time reaches a node.
ROUNDING_S = 0.02


@dataclass
class Tenure:
    """The time for which a client was entitled to believe that it held the lock."""

    began_s: float
    ended_s: float
    fence: int = 0  # The fencing token, or 0 if the client has not read it.


class Locks(Workload):
    """Redis clients take the lock with ``SET NX PX``, and ``KVStoreClient`` with ``lock``."""

    chance = 0.5

    @classmethod
    def fits(cls, setup: Setup) -> bool:
        return not setup.has("--max-memory-policy=volatile")

    def start(self) -> None:
        self.pause_s = 0.7
        self._tenures: dict[bytes, Tenure] = {}
        self._values = (b"holder-%d" % number for number in count())
        asked_s = history.now_s
        self.call("SET", f"{self.name}:long", 1, "EX", LONG_TTL_S)
        self._long_set_s = asked_s, history.now_s
        for _ in range(2):
            self.spawn(self._lock_by_commands)
        self.spawn(self._watch_long_ttl)
        self._own_client = self.spawn(self._lock_by_own_client, [Route.LIBRARY])

    def _lock_by_commands(self, client: Client) -> None:
        while self.think():
            value, asked_s = next(self._values), history.now_s
            answer = client.call("SET", self.name, value, "NX", "GET", "PX", int(1000 * TTL_S))
            if answer.is_done and answer.value is None:
                self._tenures[value] = Tenure(history.now_s, asked_s + TTL_S)
                self._hold(client, value)
            elif answer.is_done and (tenure := self._tenures.get(answer.value)):
                late_s = asked_s - tenure.began_s - TTL_S
                if late_s > self._find_clock_error_s(tenure.began_s - TTL_S):
                    text = (
                        f"a client {client} finds the lock taken, {late_s:.2f} s after its expiry"
                    )
                    client.report("expiry", text, tenure.began_s)

    def _hold(self, client: Client, value: bytes) -> None:
        """Read the fencing token. Then release the lock, or let it expire."""
        tenure, answer = self._tenures[value], client.call("GETS", self.name)
        if answer.is_done and answer.value and answer.value[0] == value:
            tenure.fence = answer.value[1]
        if self.rng.random() < 0.3 and self.think():
            tenure.ended_s = min(tenure.ended_s, history.now_s)
            client.call("DELEX", self.name, "IFEQ", value)

    def _lock_by_own_client(self, client: Client) -> None:
        while self.is_running:
            login = self.site.users.login
            with client.open_own_client() as kv:
                while login == self.site.users.login and self.is_running:
                    # The workload ``Counters`` checks this client's availability.
                    with suppress(KVError):
                        self._hold_and_renew(kv)
                    self.think()

    def _hold_and_renew(self, kv: KVStoreClient) -> None:
        with kv.lock(self.name, ttl_s=TTL_S, wait_s=0) as lock:
            tenure = Tenure(history.now_s, history.now_s, lock.fence)
            self._tenures[next(self._values)] = tenure
            while (
                lock.is_held()
                and self.site.active.is_set()
                and history.now_s < tenure.began_s + TTL_S + 1
            ):
                tenure.ended_s = history.now_s
                time.sleep(0.1)

    def _watch_long_ttl(self, client: Client) -> None:
        """Check that a long TTL counts down at the speed of real time."""
        while self.think():
            asked_s, answer = history.now_s, client.call("PTTL", f"{self.name}:long")
            if answer.is_done:
                passed_s, error_s = LONG_TTL_S - answer.value / 1000, self._find_clock_error_s(0)
                least_s, most_s = asked_s - self._long_set_s[1], history.now_s - self._long_set_s[0]
                if not least_s - error_s <= passed_s <= most_s + error_s:
                    text = f"in {most_s:.2f} s, a time to live {client} has lost {passed_s:.2f} s"
                    client.report("expiry", text, asked_s)

    def _find_clock_error_s(self, since_s: float) -> float:
        """Return the allowed error of a TTL.

        After a stop of all nodes, time resumes from the wall clocks (docs/MACHINES.md). Each loss
        of the majority may have been such a stop.
        """
        trouble = self.site.trouble
        stops = [
            each
            for each in trouble.list_excuses(since_s)
            if each.limit in (Limit.NO_MAJORITY, Limit.RESTORE) and Harm.HOLD in each.harms
        ]
        if any("wrong-clock" in trouble.name_faults(e.began_s, e.ended_s) for e in stops):
            return math.inf
        return ROUNDING_S + CLOCK_ERROR_S * len(stops)

    def check_history(self) -> None:
        tenures = [each for each in self._tenures.values() if each.began_s < each.ended_s]
        for first, second in combinations(tenures, 2):
            both = f"the holders of {first.began_s:.3f} s and {second.began_s:.3f} s"
            shared_s = first.ended_s - second.began_s
            if shared_s > 0 and shared_s > self._find_clock_error_s(first.began_s - TTL_S):
                history.fail(
                    "expiry", f"{both} have shared the lock for {shared_s:.2f} s", second.began_s
                )
            if 0 < second.fence <= first.fence:
                history.fail(
                    "order",
                    f"{both} have the tokens {first.fence} and {second.fence}",
                    second.began_s,
                )

    def check(self) -> None:
        """Check that the lock can still be acquired in the end, whoever has held it last."""
        if self._find_clock_error_s(0) < math.inf:
            with (
                self._own_client.open_own_client() as kv,
                kv.lock(self.name, wait_s=TTL_S + 1) as lock,
            ):
                self._tenures[b"last"] = Tenure(history.now_s, math.inf, lock.fence)
