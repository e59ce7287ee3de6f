"""Blocked workers whose host vanishes, or is unreachable for a while.

A socket filter drops all packets to a worker. TCP repair mode then closes its socket without
sending a packet, as a reboot does. That mode needs CAP_NET_ADMIN.
"""

import ctypes
import itertools
import socket
import ssl
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from kvstore.node.feeds.client_sockets import reset_on_close
from kvstore.protocol.replies import Reply
from kvstore.system.keepalive import PROBE_INTERVAL_S
from tests.raft.support.certificates import make_certificates
from tests.simulated.whole_system.connections import encode
from tests.support.processes.cluster import STEADY_TIMERS, WAIT_TIMEOUT_S, Cluster, RespConnection
from tests.support.processes.proxy import ProxyProcess

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.proof,
    pytest.mark.skipif(sys.platform != "linux", reason="it needs options of Linux' sockets"),
]

TCP_REPAIR, SO_ATTACH_FILTER, SO_DETACH_FILTER = 19, 26, 27
# A BPF program that drops every packet.
DROP_ALL: Final = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
OUTAGE_S: Final = 4 * PROBE_INTERVAL_S
WAYS: Final = ("primary", "secondary", "proxy")


class Kind(NamedTuple):
    """A blocking command, the command that adds a job for it, and one that counts the untaken jobs."""

    wait: str
    push: str = "RPUSH {key} job"
    count: str = "LLEN {key}"


KINDS: Final = (
    Kind("BLPOP {key} 0"),
    Kind("BRPOP other {key} 0"),
    Kind("BLMPOP 0 1 {key} LEFT"),
    Kind("BLMOVE {key} {key}:taken LEFT RIGHT 0"),
    Kind("BRPOPLPUSH {key} {key}:taken 0"),
    *(
        Kind(wait, "ZADD {key} 1 job", "ZCARD {key}")
        for wait in ("BZPOPMIN {key} 0", "BZPOPMAX {key} 0", "BZMPOP 0 1 {key} MIN")
    ),
    Kind(
        "XREADGROUP GROUP g me BLOCK 0 STREAMS {key} >",
        "XADD {key} * job 1",
        # the consumer group's lag
        "EVAL return(redis.call('XINFO','GROUPS',KEYS[1])[1][12]) 1 {key}",
    ),
)
POPS: Final = [kind for kind in KINDS if ":taken" not in kind.wait and "XADD" not in kind.push]
_numbers = itertools.count()


class Worker:
    """A client that blocks on its own key, and a second connection that pushes jobs to that key."""

    def __init__(self, kind: Kind, connection: RespConnection, operator: RespConnection) -> None:
        self.kind, self.connection, self._operator = kind, connection, operator
        self.key = f"jobs{next(_numbers)}"
        if "XADD" in kind.push:
            assert self._ask("XGROUP CREATE {key} g $ MKSTREAM") == "OK"
        connection.send(*kind.wait.format(key=self.key).split())

    def _ask(self, command: str) -> Reply:
        return self._operator.ask(*command.format(key=self.key).split())

    def push(self) -> None:
        assert isinstance(self._ask(self.kind.push), int | bytes)

    def jobs_count(self) -> Reply:
        return self._ask(self.kind.count)

    def go_deaf(self) -> None:
        program = struct.pack("HP", 1, ctypes.addressof(DROP_ALL))
        self.connection.sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)

    def hear_again(self) -> None:
        self.connection.sock.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)

    def vanish(self) -> None:
        try:
            self.connection.sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        except PermissionError:
            pytest.skip("a test may not drop a connection silently here")
        self.connection.close()

    def has_got_job(self) -> bool:
        return b"job'" in repr(next(self.connection.replies())).encode()


class Scene(NamedTuple):
    cluster: Cluster
    operator: RespConnection
    connect: Callable[[str], RespConnection]

    def blocked_count(self) -> int:
        """Return the number of blocked clients in the whole cluster."""
        clients = self.operator.ask("CLIENT", "LIST")
        assert isinstance(clients, bytes)
        return clients.count(b" flags=b ")

    def workers(self, kinds: tuple[Kind, ...] | list[Kind], *ways: str) -> list[Worker]:
        workers = [Worker(kind, self.connect(way), self.operator) for way in ways for kind in kinds]
        self.cluster.eventually(lambda: self.blocked_count() == len(workers), "all wait")
        return workers

    def await_counts(self, workers: list[Worker], count: int) -> None:
        self.cluster.eventually(
            lambda: all(worker.jobs_count() == count for worker in workers),
            f"each queue has {count} jobs",
        )


@pytest.fixture(scope="module")
def scene() -> Iterator[Scene]:
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(*STEADY_TIMERS))
        primary, secondary = cluster.primary(), cluster.secondaries()[0]
        proxy = stack.enter_context(ProxyProcess([cluster.address(primary)]))
        addresses = {
            "primary": cluster.address(primary),
            "secondary": cluster.address(secondary),
            "proxy": proxy.address,
        }

        def connect(way: str) -> RespConnection:
            return stack.enter_context(RespConnection(addresses[way], WAIT_TIMEOUT_S))

        yield Scene(cluster, connect("primary"), connect)


def test_new_jobs_are_not_given_to_blocked_workers_whose_host_has_vanished(scene: Scene) -> None:
    workers = scene.workers(KINDS, *WAYS)

    for worker in workers:
        worker.vanish()
    scene.cluster.eventually(lambda: not scene.blocked_count(), "probes have found out", 20)
    for worker in workers:
        worker.push()

    assert [worker.jobs_count() for worker in workers] == [1] * len(workers)


@pytest.mark.exhaustive
def test_job_is_put_back_if_the_host_of_its_worker_reboots_before_receiving_it(
    scene: Scene,
) -> None:
    """The machine is down when the job is sent, and comes back without its connections."""
    workers = scene.workers(POPS, *WAYS)

    for worker in workers:
        worker.go_deaf()
        worker.push()
    time.sleep(OUTAGE_S)
    for worker in workers:
        worker.vanish()

    scene.await_counts(workers, 1)


def test_blocked_workers_get_their_job_exactly_once_after_a_short_outage(scene: Scene) -> None:
    """An unreachable worker is given no job, and a reset after delivery does not requeue the job."""
    direct = scene.workers(KINDS, *(way for way in WAYS if way != "proxy"))
    proxied = Worker(KINDS[0], scene.connect("proxy"), scene.operator)
    scene.cluster.eventually(lambda: scene.blocked_count() > len(direct), "all wait")
    workers = [*direct, proxied]

    for worker in workers:
        worker.go_deaf()
    time.sleep(OUTAGE_S)
    for worker in workers:
        worker.push()
    assert [worker.jobs_count() for worker in direct] == [1] * len(direct)
    for worker in workers:
        worker.hear_again()

    for worker in workers:
        assert worker.has_got_job()
    for worker in direct:
        reset_on_close(worker.connection.sock)
        worker.connection.close()
    scene.cluster.eventually(lambda: not scene.blocked_count(), "nobody waits")
    scene.cluster.await_in_sync()
    assert [worker.jobs_count() for worker in workers] == [0] * len(workers)


@pytest.mark.exhaustive
def test_job_stays_queued_when_its_tls_worker_vanishes(
    tmp_path: Path,
) -> None:
    files = make_certificates(tmp_path)
    flags = f"--tls-cert={files.certificate}", f"--tls-key={files.key}"
    context = ssl.create_default_context(cafile=files.authority)
    with Cluster(*flags, f"--tls-ca={files.authority}", nodes=1) as cluster, ExitStack() as stack:

        def connect(node_id: str) -> RespConnection:
            connection = stack.enter_context(RespConnection(cluster.address(node_id)))
            connection.sock = context.wrap_socket(connection.sock, server_hostname="localhost")
            return connection

        scene = Scene(cluster, connect("node1"), connect)
        early, late = scene.workers(POPS[:2], "node1")
        pipelining = Worker(Kind("PING"), connect("node1"), scene.operator)
        assert next(pipelining.connection.replies()) == "PONG"
        pipelining.connection.sock.sendall(encode(["BLPOP", pipelining.key, 0]) + encode(["PING"]))
        cluster.eventually(lambda: scene.blocked_count() == 3, "all wait")

        early.vanish()
        for worker in late, pipelining:
            worker.go_deaf()
            worker.push()
        time.sleep(OUTAGE_S)
        late.vanish()
        pipelining.vanish()
        early.push()

        scene.await_counts([early, late, pipelining], 1)
