"""Pipelined scripts and transactions across a change of primary: each write runs once, in order."""

import threading
from collections.abc import Callable, Iterator
from itertools import count
from typing import Final, Self

import pytest

from kvstore.errors import KVError
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from tests.support.processes.cluster import STEADY_TIMERS, Cluster, RespConnection

PUSH: Final = "return redis.call('RPUSH', KEYS[1], ARGV[1])"
# Different ways to push the number {n} onto a list.
FORMS: Final = (
    ["RPUSH {key} {n}"],
    ["EVAL {push} 1 {key} {n}"],
    ["GET none", "EVAL {push} 1 {key} {n}", "PING"],
    ["MULTI", "RPUSH {key} {n}", "EXEC"],
    ["MULTI", "GET none", "EVAL {push} 1 {key} {n}", "EXEC"],
)

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


class Pusher:
    """A client that sends pipelines to one node nonstop during a ``with`` block."""

    def __init__(self, cluster: Cluster, node_id: str) -> None:
        self._cluster, self._node_id = cluster, node_id
        self.key = f"numbers of {node_id}".replace(" ", "-")
        self._numbers = count()
        self.done: set[int] = set()
        self.refused: set[int] = set()
        self.rounds = 0
        self._is_ending = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._is_ending.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._is_ending.is_set():
            try:
                with self._cluster.resp(self._node_id) as client:
                    while not self._is_ending.is_set():
                        self._push(client, client.replies())
                        self.rounds += 1
            except OSError, StopIteration:  # the node has closed the connection
                self._is_ending.wait(0.05)

    def _push(self, client: RespConnection, replies: Iterator[Reply]) -> None:
        """Send one pipeline, and record its replies."""
        data, sent = [], []
        for form in FORMS * 10:
            number = next(self._numbers)
            sent.append((number, len(form)))
            for line in form:
                args = [arg.format(key=self.key, n=number, push=PUSH) for arg in line.split()]
                data.append(encode_request([arg.encode() for arg in args]))
        client.sock.sendall(b"".join(data))
        for number, replies_count in sent:
            found = [next(replies) for _ in range(replies_count)]
            reply = found[-1] if replies_count != 3 or found[0] == "OK" else found[1]
            last = reply[-1] if isinstance(reply, list) else reply
            if isinstance(last, int):
                self.done.add(number)
            elif isinstance(last, KVError) and last.resp_code != "UNKNOWN":
                self.refused.add(number)

    def check(self) -> None:
        with self._cluster.client() as client:
            numbers = client.execute("LRANGE", self.key, "0", "-1")
        assert isinstance(numbers, list)
        found = [int(number) for number in numbers]
        assert found == sorted({*found}), "twice, or in another order"
        assert self.done <= {*found}
        assert not self.refused & {*found}


def kill(cluster: Cluster) -> None:
    primary = cluster.primary()
    cluster.kill(primary)
    cluster.primary(cluster.others(primary))
    cluster.heal()


def stop(cluster: Cluster) -> None:
    primary = cluster.primary()
    process = cluster.process(primary)
    assert process is not None
    process.terminate()
    process.wait()
    cluster.heal()


def transfer_leadership(cluster: Cluster) -> None:
    cluster.ask(cluster.primary(), "FAILOVER")


@pytest.mark.parametrize("fault", [kill, stop, transfer_leadership])
def test_pipelined_writes_run_once_and_in_order_across_a_failover(
    fault: Callable[[Cluster], None],
) -> None:
    with Cluster(*STEADY_TIMERS) as cluster:
        pushers = [Pusher(cluster, node_id) for node_id in cluster.node_ids]

        def go_on() -> None:
            before = [pusher.rounds for pusher in pushers]
            cluster.eventually(
                lambda: all(p.rounds > b for p, b in zip(pushers, before, strict=True)),
                "every client is served",
            )

        with pushers[0], pushers[1], pushers[2]:
            for _ in range(3):
                go_on()
                fault(cluster)
            go_on()
        for pusher in pushers:
            pusher.check()
