"""Clients that disconnect, time out or become unreachable.

These tests run on the simulator, where minutes pass in a second.
"""

import re
import socket
import time
from contextlib import suppress

import pytest

from kvstore.node.overload.fair_queue import FairQueue
from kvstore.protocol.timeouts import KEEPALIVE_S
from kvstore.system.listen_queues import SHORT_BACKLOG
from kvstore.system.log_limit import BURST_LINES
from tests.simulated.whole_system.cluster import PROXY_PORT, Cluster, Node, add_machine, eventually
from tests.simulated.whole_system.connections import Address, Connection, Error, encode
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

EITHER_WAY = pytest.mark.parametrize("way", ["node", "proxy", "pool"])


def serve(way: str) -> tuple[Node, Address, Program]:
    """Start one node. Return it, the address for clients, and the process that listens there."""
    (node,) = (cluster := Cluster.found(count=1)).nodes
    if way == "node":
        return node, node.address, node.program
    address = (machine := add_machine("proxy")).address, PROXY_PORT
    proxy = cluster.start_proxy(machine, f"--host={machine.address}", *["--pool"] * (way == "pool"))
    eventually(lambda: Connection(address).call("PING") == "PONG", "the proxy serves")
    return node, address, proxy


def closes() -> list[str]:
    return [each.text for each in history.events if each.text.startswith("closed a client")]


def accepted_count(client: Connection) -> int:
    return int(re.search(rb"total_connections_received:(\d+)", client.call("INFO", "stats"))[1])


@pytest.mark.parametrize(
    ("way", "rest"), [("node", []), *[(way, [("INCR", "n")]) for way in ("node", "proxy", "pool")]]
)
@simulated
def test_half_closed_client_gets_a_pop_that_need_not_wait(way, rest) -> None:
    node, address, _ = serve(way)
    node.call("RPUSH", "q", "a")
    job = Connection(address)
    assert job.call("PING") == "PONG"

    job.sock.sendall(b"".join(map(encode, [("BLPOP", "q", 0), *rest])))
    job.sock.shutdown(socket.SHUT_WR)

    assert [job.read() for _ in range(1 + len(rest))] == [[b"q", b"a"], *[1] * len(rest)]
    time.sleep(30)
    assert node.call("LLEN", "q") == 0


@EITHER_WAY
@pytest.mark.parametrize("rest_count", [0, 1, 2])
@simulated
def test_pop_that_need_not_wait_goes_back_if_its_client_has_closed(way, rest_count) -> None:
    node, address, _ = serve(way)
    node.call("RPUSH", "q", "a", "b")
    job = Connection(address)
    assert job.call("PING") == "PONG"

    job.send("BLPOP", "q", 0)
    for _ in range(rest_count):
        time.sleep(0.0002)
        job.send("PING")
    job.close()

    time.sleep(5)
    assert node.call("LRANGE", "q", 0, -1) == [b"a", b"b"]


@EITHER_WAY
@simulated
def test_pop_of_a_half_closed_client_is_withdrawn_if_it_has_to_wait(way) -> None:
    node, address, _ = serve(way)
    job = Connection(address)
    assert job.call("PING") == "PONG"

    job.send("BLPOP", "q", 0)
    job.sock.shutdown(socket.SHUT_WR)
    time.sleep(0.02)

    node.call("RPUSH", "q", "a")
    time.sleep(0.1)
    assert node.call("LLEN", "q") == 1


@EITHER_WAY
@pytest.mark.parametrize("pause_s", [70, pytest.param(KEEPALIVE_S, marks=pytest.mark.exhaustive)])
@simulated
def test_blocked_client_pops_nothing_while_its_machine_is_unreachable(way, pause_s) -> None:
    """The longer pause makes Linux's counter of TCP keepalive probes wrap around."""
    node, address, _ = serve(way)
    machine, jobs = add_machine("paused"), []
    Program(
        machine,
        "worker",
        lambda: jobs.append(Connection(address, timeout_s=None).call("BLPOP", "q", 0)),
    )
    time.sleep(1)

    with network.cut((machine, None)):
        time.sleep(4)
        node.call("RPUSH", "q", "job")
        for _ in range(pause_s // 10):
            time.sleep(10)
            assert node.call("LLEN", "q") == 1

    assert eventually(lambda: jobs, "it gets the job", 5) == [[b"q", b"job"]]
    assert closes() == []


@EITHER_WAY
@simulated
def test_idle_timeout_spares_a_worker_whose_job_is_in_transit(way) -> None:
    node, address, _ = serve(way)
    assert node.call("CONFIG", "SET", "timeout", 2) == "OK"
    machine, heard = add_machine("cut off"), []

    def work() -> None:
        worker = Connection(address, timeout_s=None)
        heard.append(worker.call("BLPOP", "q", 0))
        heard.append(worker.sock.recv(1))

    Program(machine, "worker", work)
    time.sleep(0.5)

    with network.cut((machine, None)):
        node.call("RPUSH", "q", "job")
        time.sleep(20)

    eventually(lambda: len(heard) == 2, "it gets the job, and is closed as idle", 30)
    assert heard == [[b"q", b"job"], b""]
    assert node.call("LLEN", "q") == 0


@simulated
def test_blocked_client_on_a_dead_host_is_disconnected_after_two_keepalive_periods() -> None:
    node, address, _ = serve("node")
    assert node.call("CONFIG", "SET", "tcp-keepalive", 10) == "OK"
    machine = add_machine("dead")
    Program(machine, "worker", lambda: Connection(address, timeout_s=None).call("BLPOP", "q", 0))
    time.sleep(1)

    with network.cut((machine, None)):
        time.sleep(18)
        assert closes() == []
        assert "twice tcp-keepalive" in eventually(closes, "it is closed", 4)[0]


@EITHER_WAY
@simulated
def test_subscriber_that_is_behind_for_minutes_gets_every_message(way) -> None:
    network.buffer_bytes = 64 << 10
    node, address, _ = serve(way)
    subscriber = Connection(address)
    subscriber.call("SUBSCRIBE", "news")
    messages = [b"%d" % number * 100_000 for number in range(10)]

    with node.connect() as publisher:
        publisher.pipeline([("PUBLISH", "news", each) for each in messages])
    time.sleep(130)

    assert [subscriber.read()[2] for _ in messages] == messages


@simulated
def test_tracking_client_that_stops_reading_its_reply_is_disconnected() -> None:
    network.buffer_bytes = 64 << 10
    node, _, _ = serve("node")
    cache = node.connect()
    cache.pipeline([("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("SET", "k", "x" * 1_000_000)])

    cache.send("GET", "k")

    assert "stalled for 60 s" in eventually(closes, "it is closed", 62)[0]


@simulated
def test_listen_backlog_shrinks_temporarily_during_a_storm_of_client_timeouts() -> None:
    node, address, _ = serve("node")

    def count_connections() -> int:
        """Freeze the node, and return how many of 100 clients can still connect and send a write."""
        clients = []
        with node.frozen(), suppress(TimeoutError):
            while len(clients) < 100:
                clients.append(Connection(address, timeout_s=0.01))
                clients[-1].send("INCR", "n")
            time.sleep(0.2)
            for each in clients:
                each.close()
        time.sleep(0.1)
        return len(clients)

    counts = [count_connections()]
    while counts[-1] == 100 and len(counts) < 10:
        counts.append(count_connections())
    time.sleep(2)

    assert counts[:2] == [100, 100]  # a single burst of timeouts changes nothing
    assert [counts[-1], count_connections()] == [SHORT_BACKLOG + 1, 100]
    assert node.call("GET", "n") == b"%d" % (sum(counts) + 100)


# HGETALL runs on the event loop, and SORT on the client's thread.
@pytest.mark.parametrize("command", ["HGETALL", "SORT"])
@simulated
def test_overloaded_node_skips_a_queued_read_if_the_client_has_hung_up(command) -> None:
    _, address, _ = serve("node")
    clients = timed_out, patient = Connection(address), Connection(address)
    fits = FairQueue._fits_locked
    FairQueue._fits_locked = lambda *_: False

    for each in clients:
        each.sock.sendall(encode([command, "k"]) * 50)
    time.sleep(0.2)
    timed_out.sock.shutdown(socket.SHUT_WR)
    time.sleep(0.01)
    FairQueue._fits_locked = fits

    assert patient.read() == []
    assert timed_out.read().code == "BUSY"


@simulated
def test_node_skips_waiting_connections_that_only_logged_in_and_closed() -> None:
    node, address, _ = serve("node")
    observer = node.connect()
    count = accepted_count(observer)

    with node.frozen():
        logins, writer, half_closed = (
            [Connection(address) for _ in range(50)],
            *(Connection(address) for _ in range(2)),
        )
        for each in logins:
            each.send("AUTH", "password")
        writer.send("AUTH", "password")
        writer.send("INCR", "n")
        half_closed.send("SELECT", 1)
        half_closed.sock.shutdown(socket.SHUT_WR)
        time.sleep(0.25)
        for each in *logins, writer:
            each.close()
        time.sleep(0.1)

    assert half_closed.read() == "OK"
    assert eventually(lambda: observer.call("GET", "n"), "the write is executed") == b"1"
    assert accepted_count(observer) == count + 2


@simulated
def test_stalled_proxy_drops_a_write_whose_client_has_timed_out() -> None:
    node, address, proxy = serve("proxy")

    proxy.freeze()
    timed_out, only_sent = Connection(address), Connection(address)
    timed_out.send("RPUSH", "q", "timed out")
    only_sent.send("RPUSH", "q", "only sent")
    only_sent.close()
    time.sleep(1)
    timed_out.sock.shutdown(socket.SHUT_WR)
    time.sleep(0.1)
    proxy.thaw()
    time.sleep(1)

    assert timed_out.read().code == "LOADING"
    assert node.call("LRANGE", "q", 0, -1) == [b"only sent"]


@EITHER_WAY
@simulated
def test_log_lines_about_closed_clients_are_rate_limited(way) -> None:
    _, address, _ = serve(way)

    for pause_s in (*[0] * (BURST_LINES + 2), 11):
        time.sleep(pause_s)
        with Connection(address) as client:
            client.sock.sendall(b"*1\r\n$x\r\n")
            assert isinstance(client.read(), Error)
        time.sleep(0.1)

    first, *others, second = closes()
    assert len(others) == BURST_LINES - 1
    assert "violated the protocol" in first
    assert second.endswith("similar_lines_omitted=2")


@simulated
def test_no_node_accepts_a_password_right_after_it_is_revoked() -> None:
    """The primary reuses a read barrier for logins within 0.1 s, which could hide the change."""
    cluster = Cluster.found()

    for remover in cluster.nodes:
        for node in cluster.nodes:
            with remover.connect() as admin, node.connect() as first, node.connect() as second:
                assert admin.call("ACL", "SETUSER", "app", "on", ">secret") == "OK"
                assert first.call("AUTH", "app", "secret") == "OK"
                assert admin.call("ACL", "SETUSER", "app", "resetpass") == "OK"
                assert second.call("AUTH", "app", "secret").code == "WRONGPASS"
                time.sleep(2)  # Wait out the login throttle after a wrong password.
