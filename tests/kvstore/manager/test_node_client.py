"""How the manager describes nodes that are running but don't answer STATUS normally."""

import json
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from kvstore.client.login import Login
from kvstore.manager import node_client
from kvstore.manager.node_client import OverloadedError, query_node
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.manager.status_table import health_summary
from kvstore.node.server_commands.admin_commands import unjoined_fields
from kvstore.settings.address import Address
from kvstore.settings.parsing import parse_settings
from raft.core.membership import Identity
from tests.raft.support.certificates import make_certificates

WAITING = unjoined_fields(Identity("", "m", "node1"), "waiting", parse_settings([], {}), 0.0)
NOT_JOINED = "Not healthy: no node that answers has joined a cluster yet."


@contextmanager
def answering(reply: Callable[[bytes], bytes]) -> Iterator[Address]:
    """Yield the address of a fake node that answers each request with ``reply(request)``."""

    def serve() -> None:
        while not done.is_set():
            with listener.accept()[0] as connection, suppress(OSError):
                while request := connection.recv(65536):
                    connection.sendall(reply(request))

    done = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address, thread = Address(*listener.getsockname()), threading.Thread(target=serve)
        thread.start()
        try:
            yield address
        finally:
            done.set()
            socket.create_connection(address).close()
            thread.join()


def as_waiting_node(request: bytes, **fields: object) -> bytes:
    refusal = {"status": "ERROR", "code": "NO_PRIMARY", "message": "not joined"}
    return json.dumps(WAITING | fields if request == b"CLUSTER\n" else refusal).encode() + b"\n"


def verdict(address: Address) -> str:
    return health_summary(ClusterOperator([address]).status()).plain


def test_manager_recognizes_an_unjoined_node_even_when_using_a_password(monkeypatch):
    monkeypatch.setattr(node_client, "_login", Login(password="secret"))
    with answering(as_waiting_node) as address:
        assert verdict(address) == NOT_JOINED


@pytest.mark.slow
def test_manager_distrusts_a_cluster_member_that_answers_without_tls(monkeypatch, tmp_path: Path):
    """The manager must never send the password over a connection without TLS."""
    authority = make_certificates(tmp_path).authority
    login = Login(password="secret", speaks_tls=True, authority=authority)
    monkeypatch.setattr(node_client, "_login", login)
    received, claims = [], {}

    def reply(request: bytes) -> bytes:
        received.append(request)
        return as_waiting_node(request, **claims)

    with answering(reply) as address:
        assert verdict(address) == NOT_JOINED
        claims.update(cluster_id="c", role="PRIMARY")
        assert verdict(address) == "Not known: the nodes answer, but refuse access."
    assert b"secret" not in b"".join(received)


def test_status_reports_a_node_that_has_reached_maxclients():
    with answering(lambda _: b"-ERR max number of clients reached\r\n") as address:
        status = ClusterOperator([address]).status()

    assert "it is full of clients" in status.nodes[0].problem
    assert health_summary(status).plain.startswith("Not known: the nodes that run are too busy")


def test_node_that_accepts_but_never_answers_is_reported_as_overloaded_or_hung():
    with answering(lambda _: b"") as address, pytest.raises(OverloadedError, match="or hangs"):
        query_node(address, "CLUSTER", 0.2)


@pytest.mark.slow
def test_manager_retries_an_unanswered_status_request():
    ignored = [b""]
    with answering(lambda line: ignored.pop() if ignored else as_waiting_node(line)) as address:
        assert verdict(address) == NOT_JOINED
