"""The client with addresses that are unreachable or now belong to another cluster."""

import json
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Address, KVStoreClient
from kvstore.client.known_nodes import ClusterView
from kvstore.client.login import Login
from kvstore.client.node_connection import NodeConnection
from kvstore.errors import BadRequestError, KVError, NoPrimaryError, OutcomeUnknownError
from kvstore.protocol.replies import OK
from kvstore.store.state.store import KeyValueStore
from tests.support.in_process.fake_cluster import (
    FakeCluster,
    Fault,
    closed_address,
    deaf_address,
)
from tests.support.processes.cluster import STEADY_TIMERS, WAIT_TIMEOUT_S, Cluster


@pytest.fixture
def other() -> Iterator[FakeCluster]:
    with FakeCluster(1, cluster_id="d" * 16) as nodes:
        yield nodes


# ---- Addresses that work for the members alone (NAT, Docker, Kubernetes) -------------------------


@pytest.mark.slow
def test_client_uses_its_seed_addresses_if_the_advertised_one_is_unreachable(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the unreachable address has failed, the client is no longer redirected to it."""
    dialled: Counter[Address] = Counter()
    connect = NodeConnection.__init__

    def noted(connection: NodeConnection, address: Address, timeout_s: float, login: Login) -> None:
        if threading.current_thread() is threading.main_thread():  # not the failure detector
            dialled[address] += 1
        connect(connection, address, timeout_s, login)

    monkeypatch.setattr(NodeConnection, "__init__", noted)
    with deaf_address() as deaf:
        for node in cluster.nodes:
            node.advertised = deaf
        with KVStoreClient(cluster.addresses, timeout_s=30) as client:
            for number, node in enumerate(cluster.nodes * 3, 1):
                cluster.primary = node
                assert client.incr("n") == number
                assert client.get("n") == number

    assert dialled[Address(*deaf)] < 3


def test_client_error_names_the_unreachable_primary_and_the_node_that_pointed_to_it(
    cluster: FakeCluster,
) -> None:
    cluster.primary = cluster.nodes[1]
    cluster.nodes[2].kill()
    with closed_address() as closed, KVStoreClient(cluster.addresses[:1], timeout_s=1) as client:
        cluster.nodes[1].advertised = Address.parse(closed)
        with pytest.raises(NoPrimaryError) as raised:
            client.get("k")

    assert f"the primary is node2 at {closed}" in str(raised.value)
    assert f"{closed}: Connection refused" in str(raised.value)


@pytest.mark.filterwarnings("error")
def test_client_closes_the_connection_to_a_node_that_hangs_at_login() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as hanging,
        KVStoreClient(
            "{}:{}".format(*hanging.getsockname()), timeout_s=0.1, login=Login(password="secret")
        ) as client,
        pytest.raises(NoPrimaryError, match="no answer"),
    ):
        client.get("k")


@pytest.mark.parametrize(
    "refusal",
    [
        NoPrimaryError("this node is loading its data"),
        BadRequestError("max number of clients reached"),
        BadRequestError("the server has no thread left for another client"),
    ],
    ids=str,
)
def test_client_skips_a_node_that_cannot_process_logins(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, refusal: KVError
) -> None:
    usual_answer = cluster.answer

    def answer(node, argv):
        if node is cluster.nodes[0]:
            return refusal
        return OK if argv[0] == b"SELECT" else usual_answer(node, argv)

    monkeypatch.setattr(cluster, "answer", answer)
    cluster.primary = cluster.nodes[1]

    with KVStoreClient(cluster.addresses, login=Login(database=3)) as client:
        assert client.incr("n") == 1


# ---- Addresses that belong to another cluster ----------------------------------------------------


def test_client_skips_a_node_of_another_cluster_at_a_known_address(
    cluster: FakeCluster, other: FakeCluster
) -> None:
    """The foreign node would accept the write, which would then be lost to our cluster."""
    with KVStoreClient(cluster.addresses) as client:
        assert client.incr("n") == 1
        cluster.nodes[0].move_to(other)
        cluster.primary = cluster.nodes[1]

        assert client.incr("n") == 2
        assert client.get("n") == 2

    assert not other.received


def rebootstrap(cluster: FakeCluster) -> None:
    """Replace the cluster with a new, empty one at the same addresses."""
    cluster.cluster_id = "e" * 16
    cluster.store = KeyValueStore()
    for node in cluster.nodes:
        node.hang_up()


def test_clients_continue_after_the_cluster_is_bootstrapped_again(cluster: FakeCluster) -> None:
    with KVStoreClient(cluster.addresses) as one, KVStoreClient(cluster.addresses) as two:
        one.set("x", 1)
        two.set("x", 1)
        rebootstrap(cluster)

        assert two.incr("b", 100) == 100
        assert one.incr("a", 5) == 5
        assert two.incr("b", 100) == 200
        assert one.mget(["a", "b", "x"]) == [5, 200, None]


def test_client_accepts_a_new_cluster_id_only_once_most_known_nodes_report_it(
    cluster: FakeCluster, other: FakeCluster
) -> None:
    """The nodes of a restored cluster start one after the other, and one old node still runs."""
    with KVStoreClient(cluster.addresses, timeout_s=1) as client:
        client.incr("n")
        first, second, forgotten = cluster.nodes
        cluster.primary = None
        first.move_to(other)
        with pytest.raises(NoPrimaryError, match=r"belongs to another cluster \(dddd"):
            client.incr("n")
        assert not other.received

        second.move_to(other)

        assert client.incr("n") == 1
        first.hang_up()
        client.execute_many([["INCRBY", "n", 1]] * 3)
        other.primary = forgotten  # a redirect to the old cluster must not be followed
        with pytest.raises(NoPrimaryError):
            client.get("n")
        other.primary = second
        assert client.incr("n") == 5
    assert cluster.done == {"INCRBY": 1}


def test_write_outcome_is_unknown_if_the_cluster_is_replaced_before_the_reply(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    """The old cluster may have executed the write, so a retry at the new one could repeat it."""
    client.incr("n")
    cluster.before_loss = lambda: rebootstrap(cluster)
    cluster.faults.append(Fault.DONE_AND_DROPPED)

    with pytest.raises(OutcomeUnknownError):
        client.incr("n")
    assert client.get("n") is None
    assert client.incr("n") == 1


def test_client_skips_a_node_that_has_joined_no_cluster(
    cluster: FakeCluster, other: FakeCluster
) -> None:
    other.cluster_id = ""
    with KVStoreClient([*other.addresses, *cluster.addresses]) as client:
        assert client.incr("n") == 1

    assert not other.received


def test_client_error_suggests_that_an_incompatible_server_may_be_plain_redis(
    other: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Redis and KV Store have the same default port."""
    refusal = BadRequestError("wrong number of arguments for 'cluster' command")
    monkeypatch.setattr(other, "answer", lambda *_: refusal)
    with (
        KVStoreClient(other.addresses, timeout_s=1) as client,
        pytest.raises(NoPrimaryError, match="no node of KV Store, maybe Redis"),
    ):
        client.get("k")


def test_client_leaves_permanent_learners_out_of_its_list_of_nodes() -> None:
    members = [{"host": "10.0.0.1", "port": 6379, "voter": True}]
    members += [{"host": "10.0.0.2", "port": 6379, "voter": False}]
    members += [{"host": "10.0.0.9", "port": 6379, "voter": False, "stays_learner": True}]

    view = ClusterView.parse(
        json.dumps({"cluster_id": "c", "primary": None, "members": members}).encode()
    )

    assert view.members == (("10.0.0.1", 6379), ("10.0.0.2", 6379))


@pytest.mark.cluster
def test_running_clients_keep_working_after_the_cluster_is_restored(tmp_path: Path) -> None:
    silent: dict[str, Any] = {"report": lambda line: None, "progress": lambda line: None}
    with Cluster(*STEADY_TIMERS) as cluster:
        addresses = [":".join(map(str, cluster.address(node))) for node in cluster.node_ids]
        with (
            KVStoreClient(addresses, timeout_s=WAIT_TIMEOUT_S) as one,
            KVStoreClient(addresses, timeout_s=WAIT_TIMEOUT_S) as two,
        ):
            assert one.incr("n", 5) == 5
            cluster.manager.backup(tmp_path / "backup.kv", **silent)
            assert two.incr("n", 100) == 105

            cluster.manager.stop(silent["report"])
            cluster.manager.restore(tmp_path / "backup.kv", True, **silent)

            assert two.incr("n", 100) == 105
            assert one.incr("n", 5) == 110
            assert two.incr("n", 100) == 210
            assert one.get("n") == 210
