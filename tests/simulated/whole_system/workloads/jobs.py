"""A job queue with blocked workers. No accepted job may be lost, and no worker forgotten."""

import time
from collections import defaultdict
from contextlib import suppress
from copy import copy
from functools import partial

from tests.simulated.whole_system.clients import Client, Outcome, Route
from tests.simulated.whole_system.cluster import poll_until
from tests.simulated.whole_system.connections import Error
from tests.simulated.whole_system.faults.identities import RESTORE
from tests.simulated.whole_system.faults.links import DROPPED
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.limits import (
    REQUEUE_S,
    Harm,
    Limit,
)
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.trouble import can_move, is_plain
from tests.simulated.whole_system.workloads.base import (
    ALL_ROUTES,
    BARE_ROUTES,
    SILENCE_S_MAX,
    Workload,
)

WORKER_ROUTES = Route.NODE, Route.NODE, Route.PROXY, Route.PROXY, Route.LIBRARY
# The warning of a proxy or a library that gives up waiting for a pop's confirmation.
UNCONFIRMED = "handed out a popped element that no node has confirmed"
# The warning of a proxy that can't put back a job, because its worker's password was removed.
LOCKED_OUT = "the element of an abandoned blocking pop may be lost reply=b'-WRONGPASS"


class Jobs(Workload):
    """Each worker blocks on its own queue and, unless it uses BLMOVE, also on a shared queue."""

    WORKER_COUNTS, ROUTES = (2, 4), WORKER_ROUTES
    PRODUCER_ROUTES = ALL_ROUTES

    def start(self) -> None:
        self._command = self.rng.choice(("BLPOP", "BRPOP", "BLMOVE", "BLMPOP", "BZPOPMIN"))
        self._sent: dict[bytes, tuple[float, Outcome]] = {}
        self._stored_s: dict[bytes, float] = {}  # When each job's producer got its reply.
        self._takers: dict[bytes, list[Client]] = defaultdict(list)
        self._workers: dict[str, Client] = {}
        # For each pop that a restore interrupted: the worker's queue, and the time of the restore.
        self._restored_pops: list[tuple[str, float]] = []
        self._used_warnings_s: set[float] = set()  # See ``_excuse_by_old_password``.
        for number in range(self.rng.randint(*self.WORKER_COUNTS)):
            queue = f"{self.name}:{number}"
            self._workers[queue] = self.spawn(partial(self._work, queue), self.ROUTES, listens=True)
        for _ in range(2):
            self.spawn(self._produce, self.PRODUCER_ROUTES)
        # Only ``_come_and_go`` pops from this queue.
        self._slow_queue = f"{self.name}:slow"
        count = self.rng.randint(1, 3) if self._command != "BLMOVE" else 0
        self._leavers = [self.spawn(self._come_and_go, BARE_ROUTES) for _ in range(count)]

    def _push(self, queue: str) -> tuple[bytes, tuple]:
        job = f"{queue}/{len(self._sent)}".encode()
        self._sent[job] = history.now_s, Outcome.UNKNOWN
        return job, ("ZADD", queue, 0, job) if self._command == "BZPOPMIN" else (
            "RPUSH",
            queue,
            job,
        )

    def _produce(self, client: Client) -> None:
        weight = 0 if self._command == "BLMOVE" else max(2, len(self._workers) // 2)
        shared = [self.name, self._slow_queue] * weight
        while self.think():
            job, command = self._push(self.rng.choice([*self._workers, *shared]))
            self._sent[job] = history.now_s, client.call(*command).outcome
            self._stored_s[job] = history.now_s

    def _work(self, queue: str, client: Client) -> None:
        timeout_s = self.rng.choice((0, 0, 0, 5))
        args = {
            "BLMOVE": (queue, f"{self.name}:taken", "LEFT", "RIGHT", timeout_s),
            "BLMPOP": (timeout_s, 2, queue, self.name, "LEFT"),
        }.get(self._command, (queue, self.name, timeout_s))
        while True:
            self.site.active.wait()
            began_s = history.now_s
            answer = client.call(self._command, *args, may_block=True)
            if answer.outcome is Outcome.UNKNOWN:
                self._record_unanswered_pop(queue, client, began_s)
            if not answer.is_done:
                time.sleep(0.5)
            elif answer.value:
                self._on_job(client, answer.value, began_s)

    def _come_and_go(self, client: Client) -> None:
        """Run a worker that keeps disconnecting. A job that it has not read must be requeued."""
        args = (
            (0, 1, self._slow_queue, "LEFT") if self._command == "BLMPOP" else (self._slow_queue, 0)
        )
        setup = self.site.setup
        commit_s = setup.sync_s + 3 * setup.delay_s + 0.0005 * setup.slowdown
        while self.think():
            with suppress(OSError), client.connect_bare() as connection:
                # The wait begins only now, because TCP's backoff can delay a connect for seconds.
                began_s = history.now_s
                connection.send(self._command, *args)
                connection.sock.settimeout(
                    self.rng.uniform(0, self.rng.choice((3 * commit_s, 0.05)))
                )
                try:
                    if not isinstance(reply := connection.read(), Error | None):
                        self._on_job(client, reply, began_s)
                except TimeoutError:
                    self._record_unanswered_pop(self._slow_queue, client, began_s)

    def _record_unanswered_pop(self, queue: str, client: Client, began_s: float) -> None:
        """Remember the pop if a restore has interrupted it, because it may have taken a job."""
        if client.route.hides_failures:
            restores = [i for i in self.site.trouble.between(began_s) if i.name == RESTORE]
            self._restored_pops += [(queue, i.began_s) for i in restores if began_s < i.began_s]

    def _on_job(self, client: Client, reply: list | bytes, asked_s: float) -> None:
        job = reply if self._command == "BLMOVE" else reply[1]
        job = job[0] if self._command == "BLMPOP" else job
        due_s, outcome = self._sent[job]
        if self._takers[job] and not self._may_go_twice(job, client):
            text = f"the job {job.decode()} went to a worker {self._takers[job][0]}, and then to another"
            client.report("at most once", text, due_s - 1)
        # The copy keeps the client's current node.
        self._takers[job].append(copy(client))
        client.heard_s = history.now_s
        if outcome is Outcome.DONE:
            self._check_wait(client, job, max(self._stored_s[job], asked_s))

    def _check_wait(self, client: Client, job: bytes, due_s: float) -> None:
        """Check how long a worker has waited although its job was in the queue."""
        trouble, sent_s, takers = self.site.trouble, self._sent[job][0], self._list_takers(job)
        excuses = [each for taker in takers for each in taker.list_excuses(sent_s)]
        if any(each.limit is Limit.OWN_MACHINE for each in excuses):
            return
        is_requeued = any(each.harms & Harm.CLOSE for each in trouble.list_excuses(sent_s))
        if history.now_s > client.find_deadline_s(due_s) + REQUEUE_S * is_requeued:
            text = f"a worker {client} has waited {history.now_s - due_s:.2f} s beside its job"
            client.report("wait", text, due_s)

    def _list_takers(self, job: bytes) -> list[Client]:
        """Return the workers that pop from this job's queue."""
        queue = job.decode().partition("/")[0]
        if queue == self._slow_queue:
            return self._leavers
        return [worker for own, worker in self._workers.items() if queue in (own, self.name)]

    def _may_go_twice(self, job: bytes, second: Client) -> bool:
        """Return whether docs/QUEUES.md allows this job to be delivered twice.

        It does if a directly connected worker got the job around a failure, or if a proxy or a
        library gave up confirming the pop.
        """
        first, since_s = self._takers[job][0], self._sent[job][0] - 1
        if (can_move(first) or can_move(second)) and any(
            each.time_s > since_s and each.text.startswith(UNCONFIRMED) for each in history.events
        ):
            return True
        if is_plain(first) and first.may_suffer(Harm.CLOSE, since_s):
            return True
        return is_plain(second) and self._may_have_lost_replies(since_s)

    def _may_have_lost_replies(self, since_s: float) -> bool:
        excuses = self.site.trouble.list_excuses(since_s)
        return self._has_met_drops(since_s) or any(Harm.LOST_RESET in e.harms for e in excuses)

    def _has_met_drops(self, since_s: float) -> bool:
        return any(each.name == DROPPED for each in self.site.trouble.between(since_s))

    def check(self) -> None:
        last_jobs = {}
        for queue, client in self._workers.items():
            job, command = self._push(queue)
            self.call(*command)
            last_jobs[job] = client

        def list_deaf() -> list[Client]:
            return [client for job, client in last_jobs.items() if not self._takers[job]]

        poll_until(lambda: all(map(self.may_be_deaf, list_deaf())), SILENCE_S_MAX)
        for client in list_deaf():
            self.report_silence("a worker", client, "its job waits")
        poll_until(lambda: not self._list_lost(), REQUEUE_S, 1)
        self._check_each_job()

    def _may_have_met_a_reset(self, job: bytes, sent_s: float) -> bool:
        """Return whether the job may have been sent on a worker's dead direct connection."""
        takers = self._list_takers(job)
        if not any(map(is_plain, takers)):
            return False
        if takers is self._leavers:
            # An outage can hide a worker's close from its node, which then sends it a job.
            has_bounced = any(b"\n%b\r" % job in data for data in network.bounced)
            return has_bounced or self._may_have_lost_replies(sent_s - SILENCE_S_MAX)
        return self._has_met_drops(sent_s)

    def _excuse_by_restore(self, job: bytes, sent_s: float) -> bool:
        """Return whether a pop that a restore interrupted may have taken the job (docs/QUEUES.md).

        Each such pop can explain only one lost job.
        """
        queue = job.decode().partition("/")[0]
        for own, restored_s in self._restored_pops:
            # A blocked worker takes a job at once, but a job in the slow queue may be old.
            is_slow = own == self._slow_queue
            queues, since_s = ([own], 0.0) if is_slow else ([own, self.name], restored_s - 1)
            if queue in queues and since_s < sent_s < restored_s:
                self._restored_pops.remove((own, restored_s))
                return True
        return False

    def _excuse_by_old_password(self, job: bytes, sent_s: float) -> bool:
        """Return whether a worker that left with a removed password may have taken the job.

        Each warning of a proxy can explain only one lost job (docs/QUEUES.md).
        """
        if self._list_takers(job) is not self._leavers or len(self.site.users.admin_logins) == 1:
            return False
        warned_s = {each.time_s for each in history.events if each.text.startswith(LOCKED_OUT)}
        if unused_s := [each for each in warned_s - self._used_warnings_s if each > sent_s]:
            self._used_warnings_s.add(min(unused_s))
        return bool(unused_s)

    def _list_lost(self) -> list[bytes]:
        """Return the accepted jobs that no worker has received and no queue holds."""
        read = "ZRANGE" if self._command == "BZPOPMIN" else "LRANGE"
        queues = self.name, self._slow_queue, f"{self.name}:taken", *self._workers
        kept = {job for queue in queues for job in self.call(read, queue, 0, -1)}
        return [
            job
            for job, (sent_s, outcome) in self._sent.items()
            if outcome is Outcome.DONE
            and not (self._takers[job] or job in kept or self._may_have_met_a_reset(job, sent_s))
        ]

    def _check_each_job(self) -> None:
        lost = self._list_lost()
        for job, (sent_s, outcome) in self._sent.items():
            takers, name = self._takers[job], f"the job {job.decode()}, sent at {sent_s:.3f} s,"
            excuses = self._excuse_by_restore, self._excuse_by_old_password
            if job in lost and not any(excuse(job, sent_s) for excuse in excuses):
                history.fail(
                    "durability", f"{name} reached no worker of {self._command}", sent_s + 1
                )
            elif outcome is Outcome.REFUSED and takers:
                history.fail(
                    "at most once", f"{name} was refused, and reached a worker", sent_s + 1
                )


class Workers(Jobs):
    """Dozens of blocked workers behind the proxies, which all need a new connection in a failover.

    The producers must not wait behind them. In the end, each worker must still get a job.
    """

    chance = 0.15
    WORKER_COUNTS, ROUTES = (36, 60), (Route.PROXY,)
    PRODUCER_ROUTES = (Route.PROXY,)

    @classmethod
    def fits(cls, setup: Setup) -> bool:
        return not setup.has_slow_processors  # So many workers would saturate slow processors.

    def start(self) -> None:
        self.pause_s = 0.5
        super().start()
