"""No job is lost to a timer, or waits for more than a minute. These run on the simulator."""

from __future__ import annotations

import signal
import time
from contextlib import ExitStack, suppress

import pytest
import redis

import kvstore.redis
from kvstore.state.unacked_pops import UnackedPopTable
from tests.kvstore.connections.test_gone_clients import EITHER_WAY, closes, serve
from tests.whole_system.cluster import add_machine, eventually
from tests.whole_system.connections import Address, Connection
from tests.whole_system.kernel.network import network
from tests.whole_system.kernel.processes import Program
from tests.whole_system.limits import JOB_RETURN_S
from tests.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof


def start_worker(address: Address, library_options: dict | None = None) -> tuple[Program, list]:
    """A blocked worker on a machine of its own, and the list that gets its job."""
    jobs = []

    def work() -> None:
        if library_options is None:
            call = Connection(address, timeout_s=None).call
        else:
            url = "redis://{}:{}".format(*address)
            client = kvstore.redis.Redis.from_url(url, socket_timeout=None, **library_options)
            call = client.execute_command
        with suppress(OSError, redis.RedisError):
            jobs.append(call("BLPOP", "q", 0)[1])
        time.sleep(3600)

    worker = Program(add_machine("worker"), "worker", work)
    time.sleep(1)
    return worker, jobs


def cut_off_at_ack(program: Program, node_program: Program) -> ExitStack:
    """Cut the link between the two when the next ONCE ACK is applied, until the result is closed."""
    outage, settle = ExitStack(), UnackedPopTable._settle_pop

    def cut_and_settle(*args):
        UnackedPopTable._settle_pop = settle
        machines = program.machine, node_program.machine
        outage.enter_context(network.cut(machines, machines[::-1]))
        return settle(*args)

    UnackedPopTable._settle_pop = cut_and_settle
    return outage


@pytest.mark.parametrize(
    ("way", "keepalive_s", "size_bytes"),
    [
        ("node", 0, 10),
        ("node", 1, 10),
        ("node", 2**31 - 1, 1_000_000),
        ("proxy", 300, 10),
        ("proxy", 0, 1_000_000),
        ("library", 0, 10),
    ],
)
@simulated
def test_job_for_a_silent_machine_returns_within_a_minute(way, keepalive_s, size_bytes) -> None:
    network.buffer_bytes = 64 << 10
    node, address, _ = serve("proxy" if way == "proxy" else "node")
    assert node.call("CONFIG", "SET", "tcp-keepalive", keepalive_s) == "OK"
    worker, jobs = start_worker(address, {} if way == "library" else None)

    with network.cut((worker.machine, None)):
        node.call("RPUSH", "q", "x" * size_bytes)
        time.sleep(0.5)
        assert node.call("LLEN", "q") == 0
        time.sleep(JOB_RETURN_S - 1)
        assert node.call("LLEN", "q") == 1
    assert jobs == []


@EITHER_WAY
@simulated
def test_worker_that_is_back_in_time_keeps_its_job_and_its_connection(way) -> None:
    node, address, _ = serve(way)
    worker, jobs = start_worker(address)

    with network.cut((worker.machine, None)):
        node.call("RPUSH", "q", "job")
        time.sleep(45)
    time.sleep(20)

    assert (jobs, node.call("LLEN", "q"), closes()) == ([b"job"], 0, [])


@EITHER_WAY
@simulated
def test_long_job_may_take_more_than_a_minute_to_arrive(way) -> None:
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
def test_job_of_a_stopped_library_goes_to_another_worker_and_not_to_both() -> None:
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
def test_library_returns_its_job_after_an_outage_of_many_failover_timeouts() -> None:
    node, address, _ = serve("node")
    worker, jobs = start_worker(address, {"failover_timeout": 1})

    with cut_off_at_ack(worker, node.program):
        node.call("RPUSH", "q", "job")
        time.sleep(20)
        assert (jobs, node.call("LLEN", "q")) == ([], 0)

    eventually(lambda: node.call("LLEN", "q"), "the job is back")


@pytest.mark.parametrize(
    "outage_s", [1, 25]
)  # after 25 s, the failover timeout comes before the exit
@simulated
def test_stopping_proxy_hands_out_a_job_whose_ack_is_unanswered(outage_s) -> None:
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
def test_proxy_hands_out_its_job_before_a_second_signal_ends_it() -> None:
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
def test_stopping_proxy_returns_a_job_that_has_not_reached_its_worker() -> None:
    node, address, proxy = serve("proxy")
    worker, _ = start_worker(address)

    with network.cut((worker.machine, None)):
        node.call("RPUSH", "q", "job")
        time.sleep(1)
        proxy.send_signal(signal.SIGTERM)
        time.sleep(10)

    assert node.call("LLEN", "q") == 1
