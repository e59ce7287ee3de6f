"""Without ``--pool``, the proxy lends connections only to many or brief clients. Simulated nodes."""

import threading
import time

import pytest

from kvstore.proxy.lending import LENDING_S, OWN_CONNECTIONS_MAX, VISITS_MAX
from tests.simulated.whole_system.cluster import PROXY_ADDRESS, Cluster, eventually
from tests.simulated.whole_system.connections import Connection
from tests.simulated.whole_system.kernel.processes import own_program
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401

pytestmark = pytest.mark.proof


@simulated_fixture
def cluster() -> Cluster:
    cluster = Cluster.found()
    cluster.start_proxy(own_program().machine)
    eventually(lambda: connect().close() is None, "the proxy serves")
    return cluster


def connect() -> Connection:
    client = Connection(PROXY_ADDRESS)
    assert client.call("PING") == "PONG"
    return client


def has_own_connection(client: Connection) -> bool:
    fields = client.call("HELLO", 2)
    return fields[fields.index(b"id") + 1] != 0


@simulated
def test_only_the_first_clients_have_a_connection_of_their_own(cluster: Cluster) -> None:
    clients = [connect() for _ in range(3 * OWN_CONNECTIONS_MAX)]

    assert sum(map(has_own_connection, clients)) == OWN_CONNECTIONS_MAX
    assert cluster.primary().call("CLIENT", "LIST").count(b"\n") < OWN_CONNECTIONS_MAX + 10


@simulated
def test_clients_borrow_only_while_they_come_and_go_quickly(cluster: Cluster) -> None:
    def visit() -> bool:
        with connect() as client:
            return has_own_connection(client)

    assert VISITS_MAX - 2 <= sum(visit() for _ in range(200)) <= VISITS_MAX + 2
    time.sleep(LENDING_S + 1)
    assert visit()


@pytest.mark.parametrize("fault", ["kill", "hang"])
@simulated
def test_lending_begins_in_the_middle_of_a_failover(cluster: Cluster, fault: str) -> None:
    clients = [connect() for _ in range(OWN_CONNECTIONS_MAX - 5)]
    primary, replies = cluster.primary(), []

    def increment(client: Connection) -> None:
        replies.append(client.call("INCR", "n"))

    with primary.frozen():
        clients += [Connection(PROXY_ADDRESS) for _ in range(40)]
        threads = [threading.Thread(target=increment, args=[each]) for each in clients]
        for thread in threads:
            thread.start()
        if fault == "kill":
            primary.kill()
        for thread in threads:
            thread.join()

    assert sorted(replies) == [*range(1, len(clients) + 1)]
    assert sum(map(has_own_connection, clients)) == OWN_CONNECTIONS_MAX
