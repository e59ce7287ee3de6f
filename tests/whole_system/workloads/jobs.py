"""A queue of jobs with blocked workers. Each accepted job is handed out (G12), and no worker goes deaf (G16)."""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import suppress
from functools import partial

from tests.whole_system.clients import FAILOVER_S_MAX, Client, Outcome, Route
from tests.whole_system.cluster import poll_until
from tests.whole_system.connections import Error
from tests.whole_system.faults.links import DROPPED
from tests.whole_system.history import history
from tests.whole_system.trouble import Incident
from tests.whole_system.workloads.base import BARE_ROUTES, SILENCE_S_MAX, Workload

RESTORE = "restore-under-clients"
WORKER_ROUTES = Route.NODE, Route.NODE, Route.PROXY, Route.PROXY, Route.LIBRARY


def _may_lose_replies(incident: Incident) -> bool:
    return incident.drops_resets or incident.name == DROPPED


class Jobs(Workload):
    """Each worker waits at a queue of its own and, unless it moves its jobs, at a shared one."""

    def start(self) -> None:
        self._command = self.rng.choice(("BLPOP", "BRPOP", "BLMOVE", "BLMPOP", "BZPOPMIN"))
        self._sent: dict[bytes, tuple[float, Outcome]] = {}
        self._takers: dict[bytes, list[Client]] = defaultdict(list)
        self._workers: dict[str, Client] = {}  # by their own queues
        self._restored_pops: list[tuple[str, float]] = []  # a worker's queue, and a restore's time
        for number in range(self.rng.randint(2, 4)):
            queue = f"{self.name}:{number}"
            self._workers[queue] = self.spawn(
                partial(self._work, queue), WORKER_ROUTES, listens=True
            )
        for _ in range(2):
            self.spawn(self._produce)
        self._slow_queue = f"{self.name}:slow"  # its jobs wait for workers that come and go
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
        shared = [] if self._command == "BLMOVE" else [self.name, self._slow_queue] * 2
        while self.think():
            job, command = self._push(self.rng.choice([*self._workers, *shared]))
            self._sent[job] = history.now_s, client.call(*command).outcome

    def _work(self, queue: str, client: Client) -> None:
        timeout_s = self.rng.choice((0, 0, 0, 5))
        args = {
            "BLMOVE": (queue, f"{self.name}:taken", "LEFT", "RIGHT", timeout_s),
            "BLMPOP": (timeout_s, 2, queue, self.name, "LEFT"),
        }.get(self._command, (queue, self.name, timeout_s))
        while True:
            began_s = history.now_s
            answer = client.call(self._command, *args, may_block=True)
            if answer.outcome is Outcome.UNKNOWN and client.route.hides_failures:
                restores = [i for i in self.site.trouble.between(began_s) if i.name == RESTORE]
                self._restored_pops += [(queue, i.began_s) for i in restores if began_s < i.began_s]
            if not answer.is_done:
                time.sleep(0.5)
            elif answer.value:
                self._on_job(client, answer.value, began_s)

    def _come_and_go(self, client: Client) -> None:
        """A worker that soon leaves. It takes what has reached its machine, and the rest must go back."""
        args = (
            (0, 1, self._slow_queue, "LEFT") if self._command == "BLMPOP" else (self._slow_queue, 0)
        )
        setup = self.site.setup
        commit_s = setup.sync_s + 3 * setup.delay_s + 0.0005 * setup.slowdown
        while self.think():
            began_s = history.now_s
            with suppress(OSError), client.connect_bare() as connection:
                connection.send(self._command, *args)
                connection.sock.settimeout(
                    self.rng.uniform(0, self.rng.choice((3 * commit_s, 0.05)))
                )
                if not isinstance(reply := connection.read(), Error | None):
                    self._on_job(client, reply, began_s)

    def _on_job(self, client: Client, reply: list | bytes, asked_s: float) -> None:
        job = reply if self._command == "BLMOVE" else reply[1]
        job = job[0] if self._command == "BLMPOP" else job
        due_s, outcome = self._sent[job]
        if self._takers[job] and not self._may_go_twice(job, client):
            text = f"the job {job.decode()} went to a worker {self._takers[job][0]}, and then to another"
            client.report("at most once", text, due_s - 1)
        self._takers[job].append(client)
        client.heard_s = history.now_s
        waited_s = history.now_s - max(due_s, asked_s)
        if waited_s > FAILOVER_S_MAX and outcome is Outcome.DONE and not client.is_excused(due_s):
            client.report(
                "silence", f"a worker {client} waited {waited_s:.0f} s beside its job", due_s
            )

    def _may_go_twice(self, job: bytes, second: Client) -> bool:
        """Only if a plain worker has got it just before a failure (docs/QUEUES.md).

        That worker is the first to get it, unless the network or its own machine has delayed the reply.
        """
        first, since_s = self._takers[job][0], self._sent[job][0] - 1
        if first.route is Route.NODE and first.is_excused(since_s):
            return True
        incidents = self.site.trouble.between(since_s)
        return second.route is Route.NODE and any(map(_may_lose_replies, incidents))

    def check(self) -> None:
        last_jobs = {}
        for queue, client in self._workers.items():
            job, command = self._push(queue)
            self.call(*command)
            last_jobs[job] = client
        poll_until(lambda: all(self._takers[job] for job in last_jobs), SILENCE_S_MAX, 1)
        deaf = [client for job, client in last_jobs.items() if not self._takers[job]]
        for client in deaf:
            self.report_silence("a worker", client, "its job waits")
        if not deaf:
            time.sleep(2)
            self._check_each_job()

    def _may_have_met_a_reset(self, job: bytes, sent_s: float) -> bool:
        """Whether a job may have gone to a plain worker whose connection was gone: see docs/QUEUES.md."""
        queue = job.decode().partition("/")[0]
        if queue == self._slow_queue:
            workers, incidents = self._leavers, self.site.trouble.between(sent_s - SILENCE_S_MAX)
        else:
            workers = [w for own, w in self._workers.items() if queue in (own, self.name)]
            incidents = [i for i in self.site.trouble.between(sent_s) if i.name == DROPPED]
        return any(map(_may_lose_replies, incidents)) and any(
            each.route is Route.NODE for each in workers
        )

    def _excuse_by_restore(self, job: bytes, sent_s: float) -> bool:
        """Whether a pop that a restore has left UNKNOWN may have taken the job. Each excuses one."""
        queue = job.decode().partition("/")[0]
        for own, restored_s in self._restored_pops:
            if queue in (own, self.name) and restored_s - 1 < sent_s < restored_s:
                self._restored_pops.remove((own, restored_s))
                return True
        return False

    def _check_each_job(self) -> None:
        kept = self.call("LRANGE", f"{self.name}:taken", 0, -1)
        kept += self.call(
            "ZRANGE" if self._command == "BZPOPMIN" else "LRANGE", self._slow_queue, 0, -1
        )
        for job, (sent_s, outcome) in self._sent.items():
            takers, name = self._takers[job], f"the job {job.decode()}, sent at {sent_s:.3f} s,"
            is_lost = outcome is Outcome.DONE and not takers and job not in kept
            if is_lost and not (
                self._may_have_met_a_reset(job, sent_s) or self._excuse_by_restore(job, sent_s)
            ):
                history.fail(
                    "durability", f"{name} reached no worker of {self._command}", sent_s + 1
                )
            elif outcome is Outcome.REFUSED and takers:
                history.fail(
                    "at most once", f"{name} was refused, and reached a worker", sent_s + 1
                )
