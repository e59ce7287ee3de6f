"""CLIENT LIST, KILL, UNBLOCK and TRACKING REDIRECT: all clients of a cluster can be seen and reached from any node."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from kvstore.errors import OutcomeUnknownError
from kvstore.protocol.resp import encode_push
from tests.support.processes.cluster import Cluster, RespConnection, eventually

pytestmark = pytest.mark.cluster


class Clients(NamedTuple):
    """One client for each of three nodes."""

    near: RespConnection
    far: RespConnection
    other: RespConnection


@pytest.fixture
def clients(trio: Cluster) -> Iterator[Clients]:
    """Yield one client for each node, named after that node."""
    with ExitStack() as stack:
        found = [stack.enter_context(trio.resp(node_id)) for node_id in trio.node_ids]
        for node_id, client in zip(trio.node_ids, found, strict=True):
            assert client.ask("CLIENT", "SETNAME", node_id) == "OK"
        eventually(lambda: client_count(found[0]) == 3, "those of earlier tests are gone")
        yield Clients(*found)


def rows(client: RespConnection, *args: str) -> list[dict[str, str]]:
    """Return the parsed lines of CLIENT LIST for the clients that have a name."""
    text = client.ask("CLIENT", "LIST", *args)
    assert isinstance(text, bytes), text
    found = [dict(f.split("=", 1) for f in row.split()) for row in text.decode().splitlines()]
    return [row for row in found if row["name"]]


def client_count(client: RespConnection) -> int:
    """Count the clients of all nodes."""
    return str(client.ask("CLIENT", "LIST")).count("id=")


def id_of(client: RespConnection) -> str:
    return str(client.ask("CLIENT", "ID"))


def address_of(client: RespConnection) -> str:
    host, port = client.sock.getsockname()
    return f"{host}:{port}"


def is_cut_off(client: RespConnection) -> bool:
    """Return whether the node closes this connection without sending anything more."""
    return not [*client.replies()]


def test_client_list_shows_the_clients_of_all_nodes(trio: Cluster, clients: Clients) -> None:
    listed = rows(clients.near)

    assert {row["name"]: row["laddr"] for row in listed} == {
        node_id: str(trio.address(node_id)) for node_id in trio.node_ids
    }
    assert listed[0]["cmd"] == "client|list"
    assert [row["name"] for row in rows(clients.near, "ID", id_of(clients.far))] == ["node2"]
    clients.other.ask("SUBSCRIBE", "news")
    assert [row["name"] for row in rows(clients.near, "TYPE", "pubsub")] == ["node3"]


def test_commands_aimed_at_a_client_of_a_hung_node_return_an_error(
    trio: Cluster, clients: Clients
) -> None:
    number = id_of(clients.other)
    trio.suspend("node3")

    assert {row["name"] for row in rows(clients.near)} == {"node1", "node2"}
    for args in (
        ("KILL", "ID", number),
        ("KILL", address_of(clients.other)),
        ("UNBLOCK", number),
        ("TRACKING", "ON", "REDIRECT", number),
    ):
        reply = clients.near.ask("CLIENT", *args)
        assert isinstance(reply, OutcomeUnknownError)
        assert "node3 did not answer" in str(reply)
    # A command for a client of a healthy node does not wait for the hung node.
    assert clients.near.ask("CLIENT", "UNBLOCK", id_of(clients.far)) == 0
    assert clients.near.ask("CLIENT", "KILL", "ID", id_of(clients.far)) == 1
    with trio.resp("node2") as victim:
        assert clients.near.ask("CLIENT", "KILL", "ADDR", address_of(victim)) == 1
    # Commands for this node's own clients involve no other node, even if the client is gone.
    assert clients.near.ask("CLIENT", "KILL", "ID", id_of(clients.near)) == 0
    with trio.resp("node1") as gone:
        number = id_of(gone)
    assert clients.near.ask("CLIENT", "UNBLOCK", number) == 0


def test_client_kill_finds_a_client_at_any_node(trio: Cluster, clients: Clients) -> None:
    assert clients.near.ask("CLIENT", "KILL", "ID", id_of(clients.far)) == 1
    assert is_cut_off(clients.far)
    assert clients.near.ask("CLIENT", "KILL", address_of(clients.other)) == "OK"
    assert is_cut_off(clients.other)
    eventually(lambda: len(rows(clients.near)) == 1, "they are gone")
    assert str(clients.near.ask("CLIENT", "KILL", address_of(clients.other))) == "No such client"


def test_client_kill_with_filters_counts_matches_on_all_nodes(
    trio: Cluster, clients: Clients
) -> None:
    with trio.resp("node2") as second:
        assert second.ask("CLIENT", "SETNAME", "second") == "OK"
        laddr = str(trio.address("node2"))
        assert clients.near.ask("CLIENT", "KILL", "LADDR", laddr, "MAXAGE", "1000") == 0
        assert clients.near.ask("CLIENT", "KILL", "LADDR", laddr, "USER", "default") == 2
        assert is_cut_off(second)
    assert is_cut_off(clients.far)

    eventually(lambda: client_count(clients.near) == 2, "they are gone")
    assert clients.near.ask("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "no") == 2
    assert is_cut_off(clients.near)
    assert is_cut_off(clients.other)


def test_blocked_client_can_be_unblocked_from_another_node(clients: Clients) -> None:
    number = id_of(clients.far)
    for args, reply in ((("BLPOP", "nothing", "0"), None), (("WAIT", "9", "0"), 2)):
        assert clients.near.ask("CLIENT", "UNBLOCK", number) == 0
        clients.far.send(*args)
        eventually(lambda: clients.near.ask("CLIENT", "UNBLOCK", number) == 1, "it waits")
        assert next(clients.far.replies()) == reply


def test_client_kill_in_a_transaction_reaches_other_nodes(clients: Clients) -> None:
    for args in (("MULTI",), ("CLIENT", "KILL", "ID", id_of(clients.far)), ("GET", "a")):
        clients.near.ask(*args)

    assert clients.near.ask("EXEC") == [1, None]
    assert is_cut_off(clients.far)


# ---- Caches whose invalidations come over a second connection ----------------------------------


def redirect(reader: RespConnection, listener: RespConnection) -> str:
    """Redirect the reader's invalidations to the listener, and return the listener's id."""
    number = id_of(listener)
    listener.ask("SUBSCRIBE", "__redis__:invalidate")
    assert reader.ask("CLIENT", "TRACKING", "ON", "REDIRECT", number) == "OK"
    assert reader.ask("CLIENT", "GETREDIR") == int(number)
    return number


def test_cache_invalidations_can_be_redirected_to_a_client_on_another_node(
    clients: Clients,
) -> None:
    redirect(clients.near, clients.far)
    assert clients.near.ask("MGET", "a", "b") == [None, None]

    clients.other.ask("SET", "a", "1")

    assert next(clients.far.replies()) == [b"message", b"__redis__:invalidate", [b"a"]]
    clients.other.ask("FLUSHALL")
    assert next(clients.far.replies()) == [b"message", b"__redis__:invalidate", None]


def test_client_is_disconnected_when_the_node_that_sends_its_invalidations_dies(
    trio: Cluster, clients: Clients
) -> None:
    """A client that stayed connected would keep stale values in its cache forever."""
    redirect(clients.near, clients.far)

    trio.kill("node1")

    assert is_cut_off(clients.far)


def test_tracking_client_is_notified_when_its_redirect_target_disconnects(
    clients: Clients,
) -> None:
    clients.near.ask("HELLO", "3")
    number = redirect(clients.near, clients.far)

    clients.far.close()

    assert clients.near.sock.recv(1000) == encode_push([b"tracking-redir-broken", int(number)], 3)
    (row,) = rows(clients.other, "ID", id_of(clients.near))
    assert (row["flags"], row["redir"]) == ("tR", number)
