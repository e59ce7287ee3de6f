"""Applications with a node on their own machine do not notice the failure of another machine."""

import threading
from collections.abc import Sequence

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.text.progress_reports import silent
from tests.support.processes.cluster import ANSWER_S, STEADY_TIMERS, WAIT_TIMEOUT_S, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


class Application:
    """Increments a counter in a loop, with a redis-py client that has one address and no retries."""

    def __init__(self, port: int, key: str) -> None:
        self.key = key
        self.count = 0
        self.trouble = ""
        self._client = redis.Redis(port=port, socket_timeout=ANSWER_S, retry=Retry(NoBackoff(), 0))
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        try:
            while not self._stopping.is_set():
                reply = self._client.incr(self.key)
                assert reply == self.count + 1
                self.count += 1
        except (AssertionError, redis.RedisError) as error:
            self.trouble = repr(error)

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join(WAIT_TIMEOUT_S)
        self._client.close()


def await_progress(cluster: Cluster, applications: Sequence[Application]) -> None:
    """Wait until each application has made five more increments, or has failed."""
    goals = [program.count + 5 for program in applications]

    def is_there() -> bool:
        pairs = zip(applications, goals, strict=True)
        return all(program.trouble or program.count >= goal for program, goal in pairs)

    cluster.eventually(is_there, "all programs count on")


def test_clients_connected_to_a_learner_see_no_error_when_the_primary_is_killed() -> None:
    with Cluster(*STEADY_TIMERS) as cluster:
        voters = cluster.node_ids
        learners = ["beside1", "beside2"]
        for name in learners:
            cluster.manager.add(name, learner=True, report=silent)
        ports = [cluster.node(name).port for name in learners]
        applications = [Application(port, f"count:{port}:{n}") for port in ports for n in range(2)]
        try:
            await_progress(cluster, applications)
            first = cluster.primary(among=voters)
            cluster.kill(first)
            await_progress(cluster, applications)
            cluster.start(first)
            cluster.manager.await_ready([first])
            cluster.kill(cluster.primary(among=voters))
            await_progress(cluster, applications)
        finally:
            for program in applications:
                program.stop()
        assert [program.trouble for program in applications] == [""] * len(applications)
        keys = [program.key for program in applications]
        for port in ports:
            with redis.Redis(port=port, decode_responses=True) as client:
                assert client.mget(keys) == [str(program.count) for program in applications]


@pytest.mark.parametrize("role", ["PRIMARY", "SECONDARY", "WITNESS"])
def test_clients_of_surviving_nodes_see_no_error_in_a_cluster_with_a_witness(
    role: str,
) -> None:
    """The clients of the killed node may see an error, but must lose no acknowledged increment."""
    with Cluster(witness=True) as cluster:
        primary = cluster.primary()
        secondary, witness = cluster.others(primary)
        victim = {"PRIMARY": primary, "SECONDARY": secondary, "WITNESS": witness}[role]
        at = {
            name: [Application(cluster.node(name).port, f"count:{name}:{n}") for n in range(12)]
            for name in (primary, secondary)
        }
        applications = [*at[primary], *at[secondary]]
        try:
            await_progress(cluster, applications)
            cluster.kill(victim)
            await_progress(cluster, applications)
            cluster.heal()
            await_progress(cluster, applications)
        finally:
            for program in applications:
                program.stop()
        with cluster.client() as client:
            for program in applications:
                unanswered = client.incr(program.key) - 1 - program.count
                if program in at.get(victim, ()):
                    assert unanswered in (0, 1)
                else:
                    assert (program.trouble, unanswered) == ("", 0)
