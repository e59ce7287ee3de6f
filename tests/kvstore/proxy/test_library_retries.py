"""A library that times out and sends its pipeline again never writes twice behind ``kv-proxy``.

These tests run on the simulator. ``call_with_retries`` does what redis-py does by default.
"""

import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from kvstore.proxy import sent_writes
from kvstore.proxy.abandoned_writes import REMEMBER_S
from kvstore.system import keepalive
from tests.simulated.whole_system.cluster import PROXY_ADDRESS, Cluster, eventually
from tests.simulated.whole_system.connections import Address, Connection, Error, Login, encode
from tests.simulated.whole_system.kernel.processes import Program, own_program
from tests.simulated.whole_system.simulated import (  # noqa: F401
    simulated,
    simulated_fixture,
    simulator,
)

pytestmark = [pytest.mark.proof, pytest.mark.parametrize("has_pool", [False, True])]

TIMEOUT_S = 2.0
INCR = ("INCR", "n")
PIPELINES = {
    "alone": [INCR],
    "between reads": [("GET", "n"), INCR, ("GET", "n")],
    "transaction": [("MULTI",), INCR, ("EXPIRE", "n", 600), ("EXEC",)],
    "script": [("EVAL", "return redis.call('INCR', KEYS[1])", 1, "n")],
    "after SELECT": [("SELECT", 3), ("SELECT", 0), INCR],
}


def run_later(delay_s: float, action: Callable[[], object]) -> threading.Thread:
    (thread := threading.Thread(target=lambda: (time.sleep(delay_s), action()))).start()
    return thread


class Site(NamedTuple):
    cluster: Cluster
    proxy: Program
    addresses: dict[str, Address | str]

    def connect(self, family: str = "tcp") -> Connection:
        """Return a connection whose handshake is done, so that its next write reaches the log."""
        client = Connection(self.addresses[family], timeout_s=TIMEOUT_S)
        assert client.call("PING") == "PONG"
        return client

    def count(self) -> int:
        return int(self.cluster.primary().call("GET", "n") or 0)

    def hang_majority(self, duration_s: float) -> threading.Thread:
        """Freeze both secondaries. The primary logs what it is sent, and commits it afterwards."""
        stack = ExitStack()
        for node in self.cluster.secondaries():
            stack.enter_context(node.frozen())
        return run_later(duration_s, stack.close)

    def abandon(self, *commands: Sequence[object], client: Connection | None = None) -> None:
        """Give up on a pipeline that is executed, and don't send it again."""
        client, timer = client or self.connect(), self.hang_majority(TIMEOUT_S + 0.5)
        with client, pytest.raises(TimeoutError):
            client.pipeline(commands)
        timer.join()
        eventually(self.count, "it is executed")


@simulated_fixture
def site(has_pool) -> Site:
    cluster = Cluster.found()
    primary = cluster.primary()
    path = str(primary.disk.path / "proxy.sock")
    endpoints = ",".join("{}:{}".format(*n.address) for n in [primary, *cluster.others(primary)])
    flags = [f"--unix-socket={path}", *["--pool"] * has_pool]
    proxy = cluster.start_proxy(own_program().machine, *flags, endpoints=endpoints)
    eventually(lambda: Connection(PROXY_ADDRESS).call("EVAL", "return 1", 0) == 1, "it serves")
    return Site(cluster, proxy, {"tcp": PROXY_ADDRESS, "unix": path})


def call_with_retries(client: Connection, address: Address | str, commands: Sequence) -> list:
    while True:
        try:
            with client:
                replies = client.pipeline(commands)
            if not any(isinstance(each, Error) and each.code == "LOADING" for each in replies):
                return replies
        except OSError:
            time.sleep(0.02)
        client = Connection(address, timeout_s=TIMEOUT_S)


def count_refusals(replies: list) -> int:
    return sum(isinstance(each, Error) and each.code == "UNKNOWN" for each in replies)


@pytest.mark.parametrize(
    ("kind", "family"), [*((kind, "tcp") for kind in PIPELINES), ("alone", "unix")]
)
@simulated
def test_retry_of_an_executed_write_is_refused_once(site, kind, family) -> None:
    client = site.connect(family)
    site.hang_majority(TIMEOUT_S + 1)

    replies = call_with_retries(client, site.addresses[family], PIPELINES[kind])

    assert (site.count(), count_refusals(replies)) == (1, 1)
    assert count_refusals(site.connect().pipeline(PIPELINES[kind])) == 0
    assert site.count() == 2


@simulated
def test_retry_of_a_write_that_never_reached_the_log_is_executed(site) -> None:
    client = site.connect()

    with site.cluster.primary().cut_off():
        replies = call_with_retries_after_one_timeout(client, [INCR])

    assert (replies, site.count()) == ([1], 1)


def call_with_retries_after_one_timeout(client: Connection, commands: Sequence) -> list:
    client.sock.settimeout(0.3)
    with client, pytest.raises(TimeoutError):
        client.pipeline(commands)
    return call_with_retries(Connection(PROXY_ADDRESS), PROXY_ADDRESS, commands)


@simulated
def test_outage_that_outlasts_many_retries_causes_no_duplicate(site) -> None:
    client = site.connect()
    site.hang_majority(REMEMBER_S + 10)

    replies = call_with_retries(client, PROXY_ADDRESS, [INCR])

    assert site.count() == 1
    assert replies == [1] or count_refusals(replies) == 1


@pytest.mark.parametrize("writes_max", [sent_writes.PIPELINE_WRITES_MAX, 100])
@simulated
def test_answered_part_of_a_pipeline_is_not_executed_again(site, writes_max) -> None:
    """The writes are done, and the library times out on the WAIT behind them."""
    sent_writes.PIPELINE_WRITES_MAX = writes_max
    writes = [("HINCRBY", "h", field, 1) for field in range(2500)]
    with site.connect() as client, pytest.raises(TimeoutError):
        client.pipeline([*writes, ("WAIT", 9, 0)])

    replies = site.connect().pipeline(writes)

    assert count_refusals(replies) == len(writes)
    assert site.cluster.primary().call("HVALS", "h") == [b"1"] * len(writes)


@simulated
def test_retry_of_a_watched_transaction_is_refused_although_its_values_differ(site) -> None:
    client = site.connect()
    assert client.pipeline([("WATCH", "n"), ("GET", "n")]) == ["OK", None]
    site.abandon(("MULTI",), ("SET", "n", 1), ("EXEC",), client=client)

    client = site.connect()
    assert client.pipeline([("WATCH", "n"), ("GET", "n")]) == ["OK", b"1"]
    replies = client.pipeline([("MULTI",), ("SET", "n", 2), ("EXEC",), ("GET", "n")])

    assert (replies[2].code, replies[3]) == ("UNKNOWN", b"1")


@simulated
def test_counter_of_many_threads_lies_between_their_successes_and_their_calls(site) -> None:
    replies: list = []

    def increment(client: Connection) -> None:
        for _ in range(4):
            replies.extend(call_with_retries(client, PROXY_ADDRESS, [INCR]))
            client = Connection(PROXY_ADDRESS, timeout_s=TIMEOUT_S)

    threads = [threading.Thread(target=increment, args=[site.connect()]) for _ in range(20)]
    site.hang_majority(TIMEOUT_S + 1)
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert count_refusals(replies) > 0
    assert sum(isinstance(each, int) for each in replies) <= site.count() <= len(replies) == 80


@simulated
def test_only_an_equal_write_of_the_same_login_and_database_is_refused(site) -> None:
    site.cluster.primary().call("ACL", "SETUSER", "ann", "on", ">secret", "+@all", "~*")
    site.abandon(INCR)

    assert site.connect().pipeline([("INCR", "m"), ("SELECT", 1), INCR]) == [1, "OK", 1]
    assert Connection(PROXY_ADDRESS, Login("ann", "secret")).call(*INCR) == 2
    assert site.connect().pipeline([("MULTI",), INCR, ("EXEC",)])[-1] == [3]
    assert site.connect().call(*INCR).code == "UNKNOWN"


@simulated
def test_read_in_an_abandoned_pipeline_is_not_refused(site) -> None:
    reads = [("PFCOUNT", "h"), ("ZINTERCARD", 1, "z")]
    with site.connect() as client, pytest.raises(TimeoutError):
        client.pipeline([INCR, *reads, ("WAIT", 9, 0)])

    *counts, write = site.connect().pipeline([*reads, INCR])

    assert (counts, write.code) == ([0, 0], "UNKNOWN")


@simulated
def test_refusal_that_the_client_does_not_read_is_due_again(site) -> None:
    site.abandon(INCR)
    with site.connect() as client, pytest.raises(TimeoutError):
        client.pipeline([INCR, ("WAIT", 9, 0)])

    assert site.connect().call(*INCR).code == "UNKNOWN"
    assert site.count() == 1


@simulated
def test_multiplexing_client_leaves_no_refusal_for_replies_that_it_used_long_ago(site) -> None:
    client, wait = site.connect(), ("WAIT", 9, 100)
    client.sock.sendall(encode(INCR) + encode(wait))
    assert client.read() == 1
    for _ in range(40):  # One request is always unanswered.
        client.sock.sendall(encode(("INCR", "m")) + encode(wait))
        client.read(), client.read()
    with client, pytest.raises(TimeoutError):
        client.pipeline([("WAIT", 9, 0), wait])

    assert site.connect().call(*INCR) == 2


@simulated
def test_pipeline_that_the_proxy_holds_up_for_long_is_still_one_pipeline(site) -> None:
    writes = [("HSET", "h", field, "x" * 1000) for field in range(2000)]
    client = site.connect()
    with client, pytest.raises(TimeoutError):
        client.pipeline([INCR, *writes[:500], ("WAIT", 9, 1500), *writes[500:], ("WAIT", 9, 0)])

    assert site.connect().call(*INCR).code == "UNKNOWN"


@pytest.mark.parametrize(("count", "value_bytes"), [(10, 1), (60, 6000)])
@pytest.mark.parametrize("last", [INCR, ("GET", "n")])
@simulated
def test_pipeline_whose_first_pieces_were_answered_is_not_written_twice(
    site, count, value_bytes, last
) -> None:
    """A threaded program is interrupted between the pieces, and reads only after the last one."""
    pieces = [("RPUSH", "jobs", "x" * value_bytes)] * count
    with site.connect() as client:
        for piece in pieces:
            client.send(*piece)
            time.sleep(0.1)
        timer = site.hang_majority(8)
        client.send(*last)
        time.sleep(5)
    timer.join()

    with site.connect() as client:
        for piece in pieces:
            client.send(*piece)
            time.sleep(0.1)
        assert count_refusals([client.read() for _ in pieces]) == count
    assert site.cluster.primary().call("LLEN", "jobs") == count


@simulated
def test_client_in_a_loop_gets_few_refusals_after_a_stall(site) -> None:
    client = site.connect()
    for _ in range(200):
        client.call(*INCR)
    site.abandon(INCR, client=client)

    assert count_refusals(site.connect().pipeline([INCR] * 200)) == sent_writes.OLD_RUNS_MAX + 1


@simulated
def test_retry_of_the_last_write_alone_clears_the_writes_before_it(site) -> None:
    client = site.connect()
    assert client.call("INCR", "m") == 1
    site.abandon(INCR, client=client)

    assert site.connect().call(*INCR).code == "UNKNOWN"
    assert site.connect().call("INCR", "m") == 2


@pytest.mark.parametrize("wait", [("BLPOP", "jobs", 0), ("WAIT", 9, 0)])
@simulated
def test_earlier_pipelines_cause_no_refusal_while_nothing_fails(site, wait) -> None:
    writes = [("HINCRBY", "h", field, 1) for field in range(150)]
    with site.connect() as client:
        for _ in range(3):
            client.pipeline(writes)
        client.sock.sendall(encode(("SET", "worker", "alive")) + encode(wait))
        assert client.read() == "OK"
        time.sleep(1)

    assert count_refusals(site.connect().pipeline(writes)) == 0


@simulated
def test_copy_before_a_wait_is_refused_whole_even_without_a_handshake(site) -> None:
    pipeline = [("DEL", "l"), ("RPUSH", "l", "a"), ("BLPOP", "a", 0.1), ("BLPOP", "b", 0)]
    for _ in range(2):
        with Connection(PROXY_ADDRESS, timeout_s=1) as client, pytest.raises(TimeoutError):
            client.pipeline(pipeline)

    assert site.cluster.primary().call("LRANGE", "l", 0, -1) == [b"a"]
    assert site.connect().call("DEL", "l") == 1


WAITS = [("BLPOP", "jobs", 0), ("XREAD", "BLOCK", 0, "STREAMS", "events", "0")]


@pytest.mark.parametrize("wait", WAITS)
@simulated
def test_restarted_worker_gets_no_refusal_while_nothing_fails(site, wait) -> None:
    heartbeat = "SET", "worker", "alive", "EX", 30
    for write, reply in (heartbeat, "OK"), (heartbeat, "OK"), (INCR, 2):
        with site.connect() as worker:
            worker.call("INCR", "starts")
            worker.call("SET", "n", 1)
            worker.sock.sendall(encode(write) + encode(wait))
            assert worker.read() == reply
            time.sleep(1)

    assert site.connect().pipeline([("INCR", "starts"), INCR]) == [4, 3]


@pytest.mark.parametrize("wait", WAITS)
@simulated
def test_write_is_refused_if_a_library_resends_it_with_the_wait_that_timed_out(site, wait) -> None:
    replies = []
    for _ in range(3):
        with site.connect() as client:
            client.sock.sendall(encode(INCR) + encode(wait))
            replies.append(client.read())
            time.sleep(TIMEOUT_S)

    assert (count_refusals(replies), site.count()) == (2, 1)


@pytest.mark.parametrize("wait", [*WAITS, ("XREAD", "BLOCK", 0, "STREAMS", "events", "$")])
@simulated
def test_blocked_client_that_ends_its_side_is_closed_without_a_reply(site, wait) -> None:
    client = site.connect()
    client.send(*wait)
    time.sleep(1)

    client.sock.shutdown(socket.SHUT_WR)

    assert client.sock.recv(1000) == b""


@simulated
def test_abandoned_write_is_forgotten_after_a_short_time(site) -> None:
    site.abandon(INCR)

    time.sleep(REMEMBER_S + 3)

    assert site.connect().call(*INCR) == 2


@simulated
def test_client_that_closes_without_waiting_causes_no_refusal(site) -> None:
    timer = site.hang_majority(0.3)
    for _ in range(3):
        client = Connection(PROXY_ADDRESS)
        client.send(*INCR)
        client.sock.shutdown(socket.SHUT_WR)
    timer.join()

    assert client.read() == 3
    assert site.connect().call(*INCR) == 4


@simulated
def test_client_that_half_closes_late_and_reads_on_causes_no_refusal(site) -> None:
    client = site.connect("unix")
    site.hang_majority(0.4)
    client.send(*INCR)
    time.sleep(0.3)
    client.sock.shutdown(socket.SHUT_WR)

    assert client.read() == 1
    assert site.connect().call(*INCR) == 2


@simulated
def test_client_that_has_read_a_late_reply_causes_no_refusal(site) -> None:
    with site.connect() as client:
        site.hang_majority(0.5)
        assert client.call(*INCR) == 1

    assert site.connect().call(*INCR) == 2


@simulated
def test_client_that_closes_long_after_a_quick_reply_causes_no_refusal(site) -> None:
    """A request and its reply often fall into one tick of TCP's clock, which lasts up to 10 ms."""
    read_tcp_info = keepalive._read_tcp_info

    def read_coarsely(sock: socket.socket) -> keepalive._TcpInfo:
        info = read_tcp_info(sock)
        return info._replace(sent_ms=info.data_ms)

    keepalive._read_tcp_info = read_coarsely
    with site.connect() as client:
        assert client.call(*INCR) == 1
        time.sleep(0.5)

    assert site.connect().call(*INCR) == 2


@simulated
def test_retry_is_refused_if_the_proxy_itself_has_stalled(site) -> None:
    client = site.connect()
    site.proxy.freeze()
    run_later(TIMEOUT_S + 1, site.proxy.thaw)

    call_with_retries(client, PROXY_ADDRESS, [INCR])

    assert site.count() == 1
