"""Kills a machine with blocked workers. Each job that has not reached it must return to its queue."""

import time
from contextlib import suppress
from functools import partial
from itertools import product

import redis

from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.cluster import poll_until
from tests.simulated.whole_system.connections import Address, Connection, require
from tests.simulated.whole_system.faults.harmless import harmless_event
from tests.simulated.whole_system.faults.strike import Strike
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.limits import JOB_RETURN_S

REMOTE_PROXY = "behind a remote proxy"
ROUTES = Route.NODE, Route.PROXY, Route.LIBRARY, REMOTE_PROXY
# When a job is pushed, relative to the death of the workers' machine.
MOMENTS = BEFORE, SOON, LATER = "just before its death", "just after it", "seconds after it"
# The pause before the ``LATER`` jobs. A node notices a silent machine after two seconds.
SILENT_S = 3
# Short enough that a directly connected worker's job also returns within JOB_RETURN_S.
KEEPALIVE_S = 25


class _Workers:
    """A machine with one blocked worker and one queue for each route and push time."""

    def __init__(self, strike: Strike, remote_proxy: Address) -> None:
        self._site, self._rng, self._remote_proxy = strike.site, strike.rng, remote_proxy
        self.machine = self._site.add_machine("worker")
        self.queues = [self.name_queue(*each) for each in product(ROUTES, MOMENTS)]
        # These jobs may be lost: a local proxy or the library can acknowledge one just before the
        # worker dies (docs/QUEUES.md).
        self._received = {self.name_queue(route, BEFORE) for route in (Route.PROXY, Route.LIBRARY)}
        self._site.start_proxy(self.machine)
        for route, moment in product(ROUTES, MOMENTS):
            Program(
                self.machine, "worker", partial(self._pop, route, self.name_queue(route, moment))
            )

    def name_queue(self, route: str, moment: str) -> str:
        """Return a queue name unique to this machine. Older workers may still be blocked."""
        return f"{self.machine.name} {route}, pushed {moment}"

    def _pop(self, route: str, queue: str) -> None:
        if route == REMOTE_PROXY:
            call = Connection(self._remote_proxy, self._site.users.login, None).call
        else:
            call = Client(self._site, self._rng, self.machine, route, None).redis.execute_command
        with suppress(OSError, redis.RedisError):
            require(call("BLPOP", queue, 0))
            self._received.add(queue)

    def kill(self) -> None:
        del self._site.proxies[self.machine]
        for process in [*self.machine.processes]:
            process.kill()

    def list_missing(self) -> list[str]:
        """Return the queues whose job is gone, although no worker has received it."""
        with self._site.cluster.primary().connect() as connection:
            due = (queue for queue in self.queues if queue not in self._received)
            return [queue for queue in due if connection.call("LLEN", queue) != 1]


@harmless_event(3, lasts_s=(0.1,), needs=lambda s: not (s.is_brief or s.has("--secondaries")))
def death_of_a_worker(strike: Strike):
    site, rng = strike.site, strike.rng
    with (
        site.suspend_idle_timeout(),
        site.run_remote_proxy() as address,
        site.cluster.primary().connect() as producer,
    ):

        def push_jobs(moment: str) -> None:
            for route in ROUTES:
                producer.send("RPUSH", workers.name_queue(route, moment), "job")

        workers = _Workers(strike, address)
        time.sleep(rng.uniform(1, 2))
        push_jobs(BEFORE)
        time.sleep(rng.uniform(0, 0.005 * site.setup.slowdown))
        strike.tell(f"the machine {workers.machine.name} dies")
        with network.cut((workers.machine, None)):
            time.sleep(0.05)  # Let the workers read what has already reached their machine.
            workers.kill()
            for moment, pause_s in (SOON, rng.uniform(0, 2)), (LATER, SILENT_S):
                time.sleep(pause_s)
                push_jobs(moment)
            for _ in workers.queues:
                require(producer.read())
            site.become_idle()  # The wait is long, and an idle cluster is cheaper to simulate.
            if taken := [queue for queue in workers.list_missing() if queue.endswith(LATER)]:
                history.fail("durability", f"a silent worker was sent a job: {taken[0]}")
            _, usual_s = producer.call("CONFIG", "GET", "tcp-keepalive")
            require(producer.call("CONFIG", "SET", "tcp-keepalive", KEEPALIVE_S))
            poll_until(lambda: not workers.list_missing(), JOB_RETURN_S - SILENT_S, 3)
            require(producer.call("CONFIG", "SET", "tcp-keepalive", usual_s))
            if missing := "; ".join(workers.list_missing()):
                history.fail(
                    "durability", f"these jobs of dead workers have not returned: {missing}"
                )
            site.active.set()
        producer.call("DEL", *workers.queues)
    yield
