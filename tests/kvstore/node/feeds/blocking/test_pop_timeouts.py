"""No timeout loses a popped job or leaves a worker waiting for ever. These run on the simulator."""

import json
import signal
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial, partialmethod

import pytest
import redis

import kvstore.redis
from kvstore.store.state.batch_sessions import BatchSessions
from kvstore.store.state.unacked_pops import UnackedPopTable
from tests.kvstore.node.connections.test_gone_clients import EITHER_WAY, closes, serve
from tests.simulated.whole_system.cluster import Cluster, Node, add_machine, eventually
from tests.simulated.whole_system.connections import Address, Connection, encode
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.limits import GONE_CLIENT_S, JOB_RETURN_S
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

HTTP_PORT = 8080
PLAIN_WAYS = pytest.mark.parametrize("way", ["node", "proxy", "text", "http"])
# The larger job fills the socket buffers at both ends, so the node has to wait to send it.
EITHER_SIZE = pytest.mark.parametrize("size_bytes", [10, 1_000_000])
RETRANSMISSION_S_MAX = 120


def start_worker(address: Address, library_options: dict | None = None) -> tuple[Program, list]:
    """Start a blocked worker on its own machine. Return it and the list that gets its job."""
    jobs = []

    def work() -> None:
        if library_options is None:
            call = Connection(address, timeout_s=None).call
        else:
            url = "redis://{}:{}".format(*address)
            client = kvstore.redis.Redis.from_url(
                url, **{"socket_timeout": None, **library_options}
            )
            call = client.execute_command
        with suppress(OSError, redis.RedisError):
            jobs.append(call("BLPOP", "q", 0)[1])
        time.sleep(3600)

    worker = Program(add_machine("worker"), "worker", work)
    time.sleep(1)
    return worker, jobs


def start_plain_worker(way: str, keepalive_s: int = 300) -> tuple[Node, Program, bytearray]:
    """Start a node and a worker that blocks there. Return both, and the worker's received bytes."""
    network.buffer_bytes = 64 << 10
    request, received = b"BLPOP q 0\n" if way == "text" else encode(["BLPOP", "q", 0]), bytearray()
    if way == "http":
        (node,) = Cluster.found(f"--http-port={HTTP_PORT}", count=1).nodes
        address, body = (node.address[0], HTTP_PORT), json.dumps(["BLPOP", "q", "0"])
        head = f"POST /command HTTP/1.1\r\nHost: {address[0]}\r\nContent-Type: application/json"
        request = f"{head}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
    else:
        node, address, _ = serve("proxy" if way == "proxy" else "node")
    assert node.call("CONFIG", "SET", "tcp-keepalive", keepalive_s) == "OK"

    def work() -> None:
        with suppress(OSError), socket.create_connection(address) as sock:
            sock.sendall(request)
            for data in iter(partial(sock.recv, 1 << 20), b""):
                received.extend(data)
        time.sleep(3600)

    worker = Program(add_machine("worker"), "worker", work)
    time.sleep(1)
    return node, worker, received


def cut_off_at_ack(program: Program, node_program: Program) -> ExitStack:
    """Cut the link between the programs at the next ONCE ACK. Closing the result restores it."""
    outage, settle = ExitStack(), UnackedPopTable._settle_pop

    def cut_and_settle(*args):
        UnackedPopTable._settle_pop = settle
        machines = program.machine, node_program.machine
        outage.enter_context(network.cut(machines, machines[::-1]))
        return settle(*args)

    UnackedPopTable._settle_pop = cut_and_settle
    return outage


@PLAIN_WAYS
@EITHER_SIZE
@simulated
def test_blocked_worker_gets_its_job_after_minutes_without_network(way, size_bytes) -> None:
    node, worker, received = start_plain_worker(way)

    with network.cut((worker.machine, None)):
        node.call("RPUSH", "q", "x" * size_bytes + "end")
        time.sleep(130)

    eventually(lambda: b"end" in received, "it gets the job", RETRANSMISSION_S_MAX)
    time.sleep(3)
    assert (node.call("LLEN", "q"), closes()) == (0, [])


@PLAIN_WAYS
# Both sizes exceed the worker's socket buffer.
@pytest.mark.parametrize("size_bytes", [100_000, 1_000_000])
@simulated
def test_job_is_not_requeued_while_its_frozen_client_is_still_reachable(way, size_bytes) -> None:
    node, worker, received = start_plain_worker(way, keepalive_s=10)

    worker.freeze()
    node.call("RPUSH", "q", "x" * size_bytes + "end")
    time.sleep(70)
    worker.thaw()

    eventually(lambda: b"end" in received, "it gets the job")
    time.sleep(3)
    assert (node.call("LLEN", "q"), closes()) == (0, [])


@PLAIN_WAYS
@EITHER_SIZE
@simulated
def test_job_of_a_dead_worker_is_put_back_after_two_keepalive_periods(way, size_bytes) -> None:
    node, worker, received = start_plain_worker(way, keepalive_s=15)

    with network.cut((worker.machine, None)):
        node.call("RPUSH", "q", "x" * size_bytes)
        time.sleep(28)
        assert node.call("LLEN", "q") == 0
        eventually(lambda: node.call("LLEN", "q"), "the job is back", 6)
    time.sleep(5)

    assert (received, node.call("LLEN", "q")) == (b"", 1)
    assert "twice tcp-keepalive" in closes()[0]


@pytest.mark.parametrize("has_outage", [False, True])
@simulated
def test_proxy_eventually_requeues_the_job_of_an_unreachable_worker(has_outage) -> None:
    """During the outage, some of the proxy's session renewals are lost."""
    node, worker, _ = start_plain_worker("proxy", keepalive_s=330)

    with network.cut((worker.machine, None)):
        node.call("RPUSH", "q", "job")
        time.sleep(1)
        with network.cut(*[(node.program.machine, None)] * has_outage):
            time.sleep(200)
        time.sleep(GONE_CLIENT_S - 150)
        assert (
            node.call("SET", "clock", "goes on") == "OK"
        )  # Sessions expire only when a log entry is applied.
        assert node.call("LLEN", "q") == 0

        eventually(lambda: node.call("LLEN", "q"), "the job is back", 15)


@EITHER_WAY
@simulated
def test_keepalive_still_detects_a_dead_worker_after_an_earlier_network_stall(way) -> None:
    node, address, _ = serve(way)
    node.call("CONFIG", "SET", "tcp-keepalive", 10)

    def work() -> None:
        connection = Connection(address, timeout_s=None)
        while connection.call("BLPOP", "q", 0):
            pass

    worker = Program(add_machine("worker"), "worker", work)
    time.sleep(1)
    with network.cut((worker.machine, None)):
        node.call("RPUSH", "q", "job")
        time.sleep(3)
    time.sleep(6)

    with network.cut((worker.machine, None)):
        assert "twice tcp-keepalive" in eventually(closes, "it is closed", 22)[0]


@EITHER_SIZE
@simulated
def test_popped_job_is_requeued_within_a_minute_if_the_client_is_unreachable(
    size_bytes,
) -> None:
    network.buffer_bytes = 64 << 10
    node, address, _ = serve("node")
    worker, jobs = start_worker(address, {})

    with network.cut((worker.machine, None)):
        node.call("RPUSH", "q", "x" * size_bytes)
        time.sleep(0.5)
        assert node.call("LLEN", "q") == 0
        time.sleep(JOB_RETURN_S - 1)
        assert node.call("LLEN", "q") == 1
    assert jobs == []


@EITHER_WAY
@simulated
def test_slow_reader_is_not_disconnected_while_receiving_a_large_job(way) -> None:
    network.buffer_bytes = 64 << 10
    node, address, _ = serve(way)
    node.call("RPUSH", "q", "x" * 300_000 + "end")
    worker, received = Connection(address), b""

    worker.send("BLPOP", "q", 0)
    while not received.endswith(b"end\r\n"):
        time.sleep(20)
        received += worker.sock.recv(64 << 10)
        assert closes() == []

    assert node.call("LLEN", "q") == 0


@simulated
def test_frozen_client_never_gets_a_job_that_another_client_took() -> None:
    node, address, _ = serve("node")
    worker, jobs = start_worker(address, {})

    worker.freeze()
    node.call("RPUSH", "q", "first")
    time.sleep(JOB_RETURN_S)
    assert node.call("LPOP", "q") == b"first"
    worker.thaw()
    node.call("RPUSH", "q", "second")

    assert eventually(lambda: jobs, "it pops again") == [b"second"]
    assert closes() == []


@simulated
def test_client_requeues_a_job_if_its_blpop_timed_out_during_an_outage() -> None:
    node, address, _ = serve("node")
    worker, jobs = start_worker(address, {"failover_timeout": 5, "socket_timeout": 3})

    with cut_off_at_ack(worker, node.program):
        node.call("RPUSH", "q", "job")
        time.sleep(40)
        assert (jobs, node.call("LLEN", "q")) == ([], 0)

    eventually(lambda: node.call("LLEN", "q"), "the job is back")


@pytest.mark.parametrize("decodes", [False, True])
@simulated
def test_blpop_returns_its_job_even_if_the_network_fails_right_after_the_reply(decodes) -> None:
    node, address, _ = serve("node")
    options = {"failover_timeout": 2, "socket_timeout": None, "decode_responses": decodes}
    jobs = []

    def work() -> None:
        client = kvstore.redis.Redis(*address, **options)
        while job := client.blpop("q", 0)[1]:
            jobs.append(job if decodes else job.decode())
            time.sleep(5)

    worker = Program(add_machine("worker"), "worker", work)
    time.sleep(1)
    with cut_off_at_ack(worker, node.program):
        node.call("RPUSH", "q", "first")
        assert eventually(lambda: jobs, "it gives up") == ["first"]
    node.call("RPUSH", "q", "second")
    time.sleep(20)

    assert (jobs, node.call("LLEN", "q")) == (["first", "second"], 0)


@pytest.mark.parametrize("reason", ["no node serves", "the session is gone"])
@simulated
def test_proxy_delivers_a_popped_job_even_if_it_cannot_confirm_receipt_to_the_cluster(
    reason,
) -> None:
    node, address, proxy = serve("proxy")
    _, jobs = start_worker(address)

    with cut_off_at_ack(proxy, node.program):
        node.call("RPUSH", "q", "job")
        time.sleep(5)
        assert jobs == []
        if reason == "no node serves":
            time.sleep(30)
        else:
            BatchSessions.fence = partialmethod(drop_sessions_first, BatchSessions.fence)
    time.sleep(10)

    assert (jobs, node.call("LLEN", "q")) == ([b"job"], 0)


def drop_sessions_first(sessions: BatchSessions, fence: Callable, *args: int) -> None:
    sessions.drop_all()
    fence(sessions, *args)


@pytest.mark.parametrize("is_stopped", [False, True])
@simulated
def test_proxy_delivers_a_popped_job_once_a_long_partition_heals(
    is_stopped,
) -> None:
    node, address, proxy = serve("proxy")
    worker, jobs = start_worker(address)

    with cut_off_at_ack(proxy, node.program), network.cut((worker.machine, None)):
        node.call("RPUSH", "q", "job")
        time.sleep(35)
        if is_stopped:
            proxy.send_signal(signal.SIGTERM)
        time.sleep(70)

    assert eventually(lambda: jobs, "it gets the job", RETRANSMISSION_S_MAX) == [b"job"]


# With the outage of 25 s, the proxy's failover timeout expires before the proxy exits.
@pytest.mark.parametrize("outage_s", [1, 25])
@simulated
def test_proxy_delivers_a_popped_job_at_shutdown_even_if_the_cluster_is_unreachable(
    outage_s,
) -> None:
    node, address, proxy = serve("proxy")
    _, jobs = start_worker(address)

    with cut_off_at_ack(proxy, node.program):
        node.call("RPUSH", "q", "job")
        time.sleep(outage_s)
        assert jobs == []
        proxy.send_signal(signal.SIGTERM)
        time.sleep(11)

    assert (jobs, node.call("LLEN", "q")) == ([b"job"], 0)


@simulated
def test_proxy_delivers_a_popped_job_even_when_a_second_sigterm_forces_it_to_exit() -> None:
    node, address, proxy = serve("proxy")
    _, jobs = start_worker(address)

    with cut_off_at_ack(proxy, node.program):
        node.call("RPUSH", "q", "job")
        for _ in range(2):
            time.sleep(1)
            proxy.send_signal(signal.SIGTERM)
        time.sleep(1)

    assert jobs == [b"job"]


@simulated
def test_stopping_proxy_requeues_a_job_that_has_not_reached_its_worker() -> None:
    node, address, proxy = serve("proxy")
    worker, _ = start_worker(address)

    with network.cut((worker.machine, None)):
        node.call("RPUSH", "q", "job")
        time.sleep(1)
        proxy.send_signal(signal.SIGTERM)
        time.sleep(10)

    assert node.call("LLEN", "q") == 1
