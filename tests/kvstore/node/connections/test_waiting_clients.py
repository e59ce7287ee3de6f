"""A request that waits, or that is refused, delays no other client.

The timeouts that would end such a delay are disabled here, so a delay shows as a hang.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Final

import pytest

from kvstore.node.overload import request_budget
from kvstore.node.service import runtime_config
from kvstore.node.service.service import Service
from kvstore.protocol.resp import encode_request
from tests.support.in_process.local_cluster import Client, Node, local_cluster
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually

pytestmark = pytest.mark.slow

Request = Sequence[str]

LIST_LENGTH: Final = 20_000
# Each of these requests can hold a resource that all clients share, such as a lock or memory.
REQUESTS: Final[dict[str, Request]] = {
    "config_set": ("CONFIG", "SET", "timeout", "0"),
    "large_request": ("SET", "large", "x" * 600_000),
    "short_write": ("INCR", "number"),
    "long_value": ("SET", "long", "x" * 2_000_000),
    "long_reply": ("LRANGE", "list", "0", "-1"),
}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with (
        pytest.MonkeyPatch.context() as patch,
        local_cluster(tmp_path_factory.mktemp("node"), nodes=1) as cluster,
    ):
        patch.setattr(runtime_config, "CONFIG_SET_WAIT_S_MAX", WAIT_TIMEOUT_S)
        # A memory reservation ends as soon as the node has to wait for its client.
        patch.setattr(request_budget, "LEASE_S", 0.0)
        patch.setattr(request_budget, "LEASE_S_MAX", math.inf)
        patch.setattr(request_budget, "SLOW_BYTES_PER_S", 1e-9)
        (node,) = cluster.nodes
        # Until the node has caught up, a new password for ``default`` disconnects that user's
        # clients.
        eventually(lambda: service_of(node).has_caught_up, "it has caught up")
        node.call("ACL", "SETUSER", "worker", "on", ">password", "~jobs", "+blpop", "+multi")
        node.call("RPUSH", "list", *["x"] * LIST_LENGTH)
        # The limit is so small that one reservation reaches it.
        service_of(node).request_budget.set_limit(2)
        yield node


def service_of(node: Node) -> Service:
    return node.server._service


def encoded(request: Request) -> bytes:
    return encode_request([arg.encode() for arg in request])


def await_blocked(node: Node) -> None:
    eventually(lambda: service_of(node).blocked, "it waits")


def behind_a_blocked_pop(node: Node, client: Client, request: Request) -> None:
    client.send("BLPOP", "jobs", "0")
    await_blocked(node)
    # The server is not reading, so send no more than the socket buffer holds.
    client.sock.sendall(encoded(request)[:10_000])


def behind_a_blocked_pop_without_permission(node: Node, client: Client, request: Request) -> None:
    client.call("AUTH", "worker", "password")
    assert client.ask(*request).resp_code == "NOPERM"
    behind_a_blocked_pop(node, client, request)


def before_a_blocked_pop(node: Node, client: Client, request: Request) -> None:
    client.send_all(request, ("BLPOP", "jobs", "0"))
    await_blocked(node)


def before_wait(node: Node, client: Client, request: Request) -> None:
    client.send_all(request, ("WAIT", "5", "0"))
    await_blocked(node)


def behind_wait(node: Node, client: Client, request: Request) -> None:
    client.send("WAIT", "5", "0")
    await_blocked(node)
    client.sock.sendall(encoded(request)[:10_000])


def in_an_open_transaction(node: Node, client: Client, request: Request) -> None:
    assert client.ask_all(("MULTI",), request) == ["OK", "QUEUED"]


def in_a_finished_transaction(node: Node, client: Client, request: Request) -> None:
    in_an_open_transaction(node, client, request)
    client.call("EXEC")


def in_a_transaction_that_came_in_parts(node: Node, client: Client, request: Request) -> None:
    """Split the request, so that the client's thread reads it but the event loop runs EXEC."""
    client.sock.sendall(encoded(["MULTI"]) + encoded(request)[:-3])
    assert client.read() == "OK"
    client.sock.sendall(encoded(request)[-3:])
    assert client.read() == "QUEUED"
    client.call("PING")
    client.call("EXEC")


def in_a_discarded_transaction(node: Node, client: Client, request: Request) -> None:
    in_an_open_transaction(node, client, request)
    client.call("DISCARD")


def without_permission(node: Node, client: Client, request: Request) -> None:
    client.call("AUTH", "worker", "password")
    assert client.ask_all(("MULTI",), request)[1].resp_code == "NOPERM"


def half_sent(node: Node, client: Client, request: Request) -> None:
    client.sock.sendall(encoded(request)[:-3][:10_000])


def half_sent_and_closed(node: Node, client: Client, request: Request) -> None:
    half_sent(node, client, request)
    client.close()


def reply_unread(node: Node, client: Client, request: Request) -> None:
    client.send(*request)


STATES: Final = (
    *(behind_a_blocked_pop, behind_a_blocked_pop_without_permission, before_a_blocked_pop),
    *(behind_wait, before_wait, without_permission, half_sent, half_sent_and_closed, reply_unread),
    *(in_an_open_transaction, in_a_finished_transaction, in_a_discarded_transaction),
    in_a_transaction_that_came_in_parts,
)


@pytest.fixture
def clients(node: Node) -> Iterator[tuple[Client, Client]]:
    with ExitStack() as stack:
        yield stack.enter_context(Client(node.address)), stack.enter_context(Client(node.address))
    eventually(lambda: not service_of(node).clients, "the connections are closed")


@pytest.mark.parametrize("name", REQUESTS)
@pytest.mark.parametrize("state", STATES)
def test_blocked_or_refused_request_does_not_delay_other_clients(
    node: Node,
    clients: tuple[Client, Client],
    state: Callable[[Node, Client, Request], None],
    name: str,
) -> None:
    client, other = clients
    state(node, client, REQUESTS[name])

    other.call("INFO", "server")
    for each in dict.fromkeys((name, "large_request")):
        other.call(*REQUESTS[each])
    other.call("INFO", "server")


@pytest.mark.parametrize("name", ["large_request", "long_value"])
def test_large_write_held_by_client_pause_does_not_delay_other_requests(
    node: Node, clients: tuple[Client, Client], name: str
) -> None:
    client, other = clients
    other.call("CLIENT", "PAUSE", "600000", "WRITE")
    client.send(*REQUESTS[name])
    await_blocked(node)

    assert other.call("ECHO", REQUESTS[name][-1])

    other.call("CLIENT", "UNPAUSE")
    assert client.read() == "OK"


def test_unauthenticated_client_reserves_no_request_memory(
    node: Node, clients: tuple[Client, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    anonymous, other = clients
    monkeypatch.setattr(request_budget, "LEASE_S", math.inf)
    other.call("ACL", "SETUSER", "default", ">password")
    anonymous.call("RESET")
    received = service_of(node).statistics.traffic.received
    for part in (b"*2\r\n$4\r\nAUTH\r\n$100\r\n", b"half"):
        before = received.totals()
        anonymous.sock.sendall(part)
        eventually(lambda before=before: received.totals() != before, "it is read")

    other.call(*REQUESTS["large_request"])

    other.call("ACL", "SETUSER", "default", "nopass")
