"""The proxy executes the writes of a client that sends them and closes at once.

The proxy must not mistake that close for a timeout, however slow the proxy is. These tests run on
the simulator, whose times are exact.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from typing import NamedTuple

import pytest

from kvstore.proxy.client import LINGER_S
from kvstore.system.keepalive import PROMPT_S
from tests.simulated.whole_system.cluster import PROXY_ADDRESS, Cluster, Node, eventually
from tests.simulated.whole_system.connections import Address, Connection, encode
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
