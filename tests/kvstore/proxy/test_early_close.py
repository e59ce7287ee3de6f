"""The proxy serves a client that sends its requests and closes at once, fully or by half.

The proxy must not mistake that close for a timeout, however slow the proxy or the node is. These
tests run on the simulator, whose times are exact.
"""

import socket
import time
from collections.abc import Sequence
from typing import NamedTuple

import pytest

from kvstore.node.overload.fair_queue import FairQueue
from kvstore.proxy.client import LINGER_S
from kvstore.system.keepalive import PROMPT_S
from tests.simulated.whole_system.cluster import PROXY_ADDRESS, Cluster, Node, eventually
from tests.simulated.whole_system.connections import Address, Connection, encode
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import Program, own_program
from tests.simulated.whole_system.simulated import (  # noqa: F401
    simulated,
    simulated_fixture,
    simulator,
)

pytestmark = [pytest.mark.proof, pytest.mark.parametrize("has_pool", [False, True])]

EITHER_SOCKET = pytest.mark.parametrize("family", ["tcp", "unix"])
INCR = ("INCR", "n")


class Site(NamedTuple):
    """A node, a proxy in front of it, and the proxy's address for each kind of socket."""

    node: Node
    proxy: Program
    addresses: dict[str, Address | str]

    def send(self, *commands: Sequence[object], family: str = "tcp") -> Connection:
        client = Connection(self.addresses[family])
        client.sock.sendall(b"".join(map(encode, commands)))
        return client

    def pipe(self, *commands: Sequence[object], family: str = "tcp") -> Connection:
        """Send the commands and an EOF, as ``nc -N`` does."""
        client = self.send(*commands, family=family)
        client.sock.shutdown(socket.SHUT_WR)
        return client

    def close_barrier(self) -> None:
        """Make the proxy hold back all clients for 0.4 s, behind a disconnected client's write."""
        assert self.node.call("CLIENT", "PAUSE", 400, "WRITE") == "OK"
        self.send(("SET", "first", 1)).close()
        time.sleep(0.02)


@simulated_fixture
def site(has_pool) -> Site:
    (node,) = (cluster := Cluster.found(count=1)).nodes
    path = str(node.disk.path / "proxy.sock")
    flags = [f"--unix-socket={path}", *["--pool"] * has_pool]
    proxy = cluster.start_proxy(own_program().machine, *flags)
    eventually(lambda: Connection(PROXY_ADDRESS).call("PING") == "PONG", "the proxy serves")
    return Site(node, proxy, {"tcp": PROXY_ADDRESS, "unix": path})


@EITHER_SOCKET
@simulated
def test_proxy_that_reads_an_eof_late_executes_the_write_before_it(site, family) -> None:
    site.close_barrier()
    client = site.send(INCR, family=family)
    time.sleep(0.01)

    site.proxy.freeze()
    client.sock.shutdown(socket.SHUT_WR)
    time.sleep(2 * PROMPT_S)
    site.proxy.thaw()

    assert client.read() == 1


@simulated
def test_long_pipeline_is_executed_although_its_eof_has_waited_behind_it(site) -> None:
    """The proxy stops reading while it holds the pipeline back, so it sees the EOF late."""
    site.close_barrier()

    client = site.send(*[("APPEND", "log", "x" * 1000)] * 400)
    client.sock.shutdown(socket.SHUT_WR)

    assert [client.read() for _ in range(400)] == [*range(1000, 400_001, 1000)]


@simulated
def test_half_closed_client_keeps_its_place_at_the_barrier(site) -> None:
    clients = [Connection(PROXY_ADDRESS) for _ in range(5)]
    assert [each.call("GET", "n") for each in clients] == [None] * 5
    time.sleep(LINGER_S)
    site.close_barrier()

    for client in clients:
        client.send(*INCR)
        client.sock.shutdown(socket.SHUT_WR)

    assert {each.read() for each in clients} == {1, 2, 3, 4, 5}


@simulated
def test_half_closed_clients_keep_their_places_in_the_queue_for_handshakes(site) -> None:
    """The node has a long round trip, so the last handshakes begin only after seconds."""
    network.extra_delay_s[site.node.machine] = 0.1

    clients = [site.send(INCR) for _ in range(200)]
    for client in clients:
        client.sock.shutdown(socket.SHUT_WR)

    assert {each.read() for each in clients} == {*range(1, 201)}


@EITHER_SOCKET
@pytest.mark.parametrize("timeout_s", [0.12, 0.3])
@simulated
def test_write_of_a_client_that_times_out_at_the_barrier_is_dropped(
    site, family, timeout_s
) -> None:
    site.close_barrier()
    client = site.send(("CLIENT", "SETNAME", "hasty"), INCR, family=family)
    assert client.read() == "OK"

    time.sleep(timeout_s)
    client.close()

    assert site.send(INCR).read() == 1


@simulated
def test_write_of_a_client_that_times_out_while_the_proxy_is_paused_is_dropped(site) -> None:
    site.close_barrier()
    client = site.send(INCR)
    time.sleep(0.01)

    site.proxy.freeze()
    time.sleep(2 * PROMPT_S)
    client.close()
    time.sleep(0.01)
    site.proxy.thaw()

    assert site.send(INCR).read() == 1


@EITHER_SOCKET
@simulated
def test_write_behind_a_handshake_is_executed_after_a_full_close(site, family) -> None:
    """The proxy forwards these commands one at a time, and cannot deliver any of their replies."""
    assert site.node.call("ACL", "SETUSER", "ann", "on", ">secret", "~*", "+@all") == "OK"
    handshake = ("AUTH", "ann", "secret"), ("CLIENT", "SETNAME", "job"), ("SELECT", 0)

    site.send(*handshake, INCR, family=family).close()

    eventually(lambda: site.node.call("GET", "n") == b"1", "the write is executed")


# ---- A job that is piped in ----


@EITHER_SOCKET
@simulated
def test_others_wait_only_for_the_first_replies_of_a_half_closed_job(site, family) -> None:
    """The proxy forwards these commands one at a time, so the job takes many round trips."""
    other = site.send(("GET", "n"))
    assert other.read() is None
    network.extra_delay_s[site.node.machine] = 0.02

    job = site.pipe(*[INCR, ("CLIENT", "REPLY", "ON")] * 100, family=family)
    time.sleep(0.01)

    assert int(other.call("GET", "n")) < 20
    assert [job.read() for _ in range(200)][::2] == [*range(1, 101)]


@EITHER_SOCKET
@simulated
def test_others_wait_for_all_writes_of_a_client_that_has_closed_fully(site, family) -> None:
    other = site.send(("GET", "n"))
    assert other.read() is None
    network.extra_delay_s[site.node.machine] = 0.02

    site.send(*[INCR, ("CLIENT", "REPLY", "ON")] * 30, family=family).close()
    time.sleep(0.01)

    assert other.call("GET", "n") == b"30"


@simulated
def test_rest_of_a_timed_out_pipeline_never_lands_after_a_later_write(site) -> None:
    network.extra_delay_s[site.node.machine] = 0.15
    client, other = site.send(("GET", "k")), site.send(("GET", "k"))
    assert [client.read(), other.read()] == [None, None]
    client.sock.sendall((encode(("SET", "k", "old")) + encode(("CLIENT", "REPLY", "ON"))) * 9)
    time.sleep(PROMPT_S + 0.02)
    client.close()
    time.sleep(0.01)

    assert other.call("SET", "k", "new") == "OK"

    time.sleep(10)
    assert other.call("GET", "k") == b"new"


@pytest.mark.parametrize("eof_after_s", [0, 0.3])
@simulated
def test_half_closed_job_outlasts_a_busy_node(site, eof_after_s) -> None:
    other = site.send(("GET", "n"))
    assert other.read() is None
    fits, FairQueue._fits_locked = FairQueue._fits_locked, lambda *_: False
    job = site.send(*[INCR] * 100)
    time.sleep(eof_after_s)
    job.sock.shutdown(socket.SHUT_WR)
    time.sleep(0.01)

    other.send("GET", "n")
    time.sleep(1.5)
    FairQueue._fits_locked = fits

    assert [job.read() for _ in range(100)] == [*range(1, 101)]


@pytest.mark.parametrize("is_in_flight", [False, True])
@simulated
def test_half_closed_job_outlasts_an_outage(site, is_in_flight) -> None:
    job, other = site.send(INCR), site.send(("GET", "k"))
    assert [job.read(), other.read()] == [1, None]
    if not is_in_flight:
        site.node.kill()
        time.sleep(1)

    job.sock.sendall(encode(INCR) * 1500)
    job.sock.shutdown(socket.SHUT_WR)
    if is_in_flight:
        time.sleep(0.001)
        site.node.kill()
    other.send("GET", "k")
    time.sleep(5)
    site.node.start()

    assert [job.read() for _ in range(1500)] == [*range(2, 1502)]
    assert other.read() is None


@EITHER_SOCKET
@simulated
def test_client_that_waits_and_half_closes_in_an_outage_gets_an_error_for_each_request(
    site, family
) -> None:
    with site.node.frozen():
        time.sleep(5)
        job = site.send(*[INCR] * 1500, family=family)
        time.sleep(1)

        job.sock.shutdown(socket.SHUT_WR)

        assert {job.read().code for _ in range(1500)} == {"LOADING"}


@simulated
def test_paused_write_of_a_closed_client_gets_an_error_and_lets_reads_go_on(site) -> None:
    assert site.node.call("CLIENT", "PAUSE", 20_000, "WRITE") == "OK"
    job, began_s = site.pipe(INCR, INCR), history.now_s
    time.sleep(0.05)

    assert site.send(("GET", "n")).read() is None

    assert history.now_s - began_s < 2
    assert [job.read().code for _ in range(2)] == ["UNKNOWN"] * 2


@EITHER_SOCKET
@simulated
def test_half_closed_job_pops_what_is_there_and_gets_errors_once_it_blocks(site, family) -> None:
    pop = "BLPOP", "q", 0

    job = site.pipe(("RPUSH", "q", "a"), pop, INCR, pop, INCR, family=family)

    assert [job.read() for _ in range(3)] == [1, [b"q", b"a"], 1]
    assert [job.read().code for _ in range(2)] == ["UNKNOWN"] * 2
    time.sleep(15)
    assert (site.node.call("LLEN", "q"), site.node.call("GET", "n")) == (0, b"1")


@EITHER_SOCKET
@pytest.mark.parametrize("is_half_closed", [False, True])
@simulated
def test_element_returns_only_if_the_client_has_closed_fully(site, family, is_half_closed) -> None:
    assert site.node.call("RPUSH", "q", "a") == 1

    client = site.pipe(("BLPOP", "q", 0), family=family)
    if is_half_closed:
        assert client.read() == [b"q", b"a"]
    client.close()

    time.sleep(1)
    assert site.node.call("LLEN", "q") == (not is_half_closed)
