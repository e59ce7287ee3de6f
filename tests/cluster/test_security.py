"""Clusters with passwords, TLS and secrets, on real nodes: who gets in, and who does not."""

import shutil
import socket
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.sentinel import Sentinel

from kvstore import KVStoreClient
from kvstore.client.login import Login
from kvstore.errors import NoPrimaryError
from kvstore.manager import certificates
from kvstore.version import PROGRAM
from raft.core.membership import new_id
from raft.core.messages import VoteRequest
from raft.transport.frames import Hello, encode_handshake, encode_message
from raft.transport.handshake import receive_handshake
from tests.raft.support.certificates import make_certificates
from tests.support.processes.cluster import STEADY_TIMERS, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


@pytest.fixture
def flags(tmp_path: Path) -> tuple[str, ...]:
    """Return the server flags that enable a password and TLS."""
    files = make_certificates(tmp_path)
    (tmp_path / "passwords").write_text("open sesame\n")
    return (
        f"--tls-cert={files.certificate}",
        f"--tls-key={files.key}",
        f"--tls-ca={files.authority}",
        f"--password-file={tmp_path / 'passwords'}",
    )


def test_clients_and_tools_work_through_a_failover_with_a_password_and_tls(
    flags: tuple[str, ...], tmp_path: Path
) -> None:
    with Cluster(*STEADY_TIMERS, *flags) as cluster:
        manager = cluster.manager
        primary = manager.status().primary
        assert primary is not None
        authority = tmp_path / "ca.pem"
        login = Login(password="open sesame", speaks_tls=True, authority=authority)
        addresses = [f"{host}:{port}" for host, port in manager.addresses]
        untrusting = replace(login, authority=None)
        with (
            KVStoreClient(addresses, login=untrusting, timeout_s=0.5) as client,
            pytest.raises(NoPrimaryError, match="see KV_TLS_CA"),
        ):
            client.get("k")
        with KVStoreClient(addresses, login=login, timeout_s=30) as client:
            client.set("k", 1)
            tls: dict[str, Any] = {"ssl": True, "ssl_ca_certs": str(authority)}
            sentinel = Sentinel(manager.addresses, sentinel_kwargs=tls, **tls)
            with sentinel.master_for("mymaster", password="open sesame") as unmodified:
                assert unmodified.get("k") == b"1"
            cluster.kill(primary)
            assert client.incr("k") == 2
            cluster.heal()
            manager.add("node4", learner=False, report=lambda _: None)  # Joining needs no password.
            assert client.incr("k") == 3


def test_acl_user_survives_a_failover_a_restart_and_a_restore(
    tmp_path: Path,
) -> None:
    def check(cluster: Cluster, name: str) -> None:
        port = cluster.node(name).port
        client = redis.Redis(port=port, username="ann", password="pw")
        assert client.get("a:1") == b"x"
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.get("b")

    with Cluster(*STEADY_TIMERS) as cluster:
        primary = cluster.primary()
        with cluster.resp(primary) as operator:
            operator.ask("SET", "a:1", "x")
            operator.ask("ACL", "SETUSER", "ann", "on", ">pw", "~a:*", "+get")
        cluster.kill(primary)
        check(cluster, cluster.primary(among=cluster.others(primary)))
        cluster.kill(*cluster.others(primary))
        cluster.heal()
        check(cluster, cluster.primary())
        cluster.manager.backup(tmp_path / "a.backup", report=lambda _: None)
        cluster.kill(*cluster.node_ids)
        cluster.manager.restore(tmp_path / "a.backup", force=True, report=lambda _: None)
        check(cluster, cluster.primary())


def test_node_with_a_different_cluster_secret_cannot_join(tmp_path: Path) -> None:
    for name in ("ours", "theirs"):
        (tmp_path / name).write_text(f"{name}: a secret of its own\n")
    with Cluster(*STEADY_TIMERS, f"--cluster-secret-file={tmp_path / 'ours'}") as cluster:
        node = cluster.node(cluster.secondaries()[0])
        cluster.kill(node.node_id)
        shutil.rmtree(node.directory)
        flags = [f"--cluster-secret-file={tmp_path / 'theirs'}"]
        manager = type(cluster.manager)(None, None, cluster.manager.data_dir, flags)
        manager.start_node(node.node_id)
        cluster.eventually(
            lambda: "has another cluster secret" in node.log.read_text(), "its log says why"
        )


def test_rolling_restart_can_change_the_password(
    tmp_path: Path,
) -> None:
    for name in ("old", "new"):
        (tmp_path / name).write_text(f"the {name} password\n")
    with Cluster(*STEADY_TIMERS, f"--password-file={tmp_path / 'old'}") as cluster:
        flags = [f"--password-file={tmp_path / 'new'}"]
        manager = type(cluster.manager)(None, None, cluster.manager.data_dir, flags)
        manager.restart(lambda _: None)
        # Poll, because with these timers a slow machine may start an election at any moment.
        cluster.eventually(lambda: manager.status().failures_tolerated == 1, "all three are back")
        for node_id in cluster.node_ids:
            with redis.Redis(
                port=cluster.node(node_id).port, password="the new password"
            ) as client:
                assert client.ping()


@pytest.mark.parametrize("has_crashed", [False, True], ids=["serving", "after a crash"])
def test_peer_port_ignores_a_vote_request_from_an_unauthenticated_peer(
    has_crashed: bool,
) -> None:
    """Otherwise anyone who knows the member ids could depose the primary without the secret.

    A restarted node must require authentication even before it has applied its log.
    """
    with Cluster(*STEADY_TIMERS) as cluster:
        target, other = cluster.secondaries()
        reported, them = cluster.status(target), cluster.status(other)
        assert reported is not None
        assert them is not None
        if has_crashed:
            cluster.kill(*cluster.node_ids)
            cluster.start(target)
            cluster.eventually(lambda: cluster.status(target), "it answers, without a primary")
        before = reported["term"]
        ids = (reported["cluster_id"], them["member_id"], reported["member_id"], new_id())
        hello = Hello(*ids, lease_reads=False, node_id=other, peer_version=PROGRAM)
        address = ("127.0.0.1", cluster.node(target).peer_port)
        # Greet without a nonce, and then with one. The proof is wrong both times.
        for number in ("", "ab" * 16):
            with (
                closing(socket.create_connection(address)) as sock,
                suppress(ConnectionError),  # The node may close the connection at any point.
            ):
                sock.settimeout(30.0)
                sock.sendall(encode_handshake(replace(hello, nonce=number)))
                receive_handshake(sock, 10.0)
                sock.sendall(encode_handshake(replace(hello, proof="cd" * 32)))
                term = before + 1000
                request = VoteRequest(hello.sender, hello.to, term, 10**9, before, False, True)
                sock.sendall(encode_message(hello.cluster_id, request))
                assert sock.recv(100) == b""
        after = cluster.status(target)
        assert after is not None
        assert after["term"] < before + 1000


def test_cluster_keeps_serving_with_an_expired_certificate_and_loads_the_renewed_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def make(days: float) -> None:
        monkeypatch.setattr(certificates, "CERTIFICATE_DAYS", days)
        certificates.write_certificates(tmp_path, [], report=lambda _: None)

    make(397)
    own = tmp_path / "localhost"
    flags = (f"--tls-cert={own}/node.pem", f"--tls-key={own}/node-key.pem")
    with Cluster(*STEADY_TIMERS, *flags, f"--tls-ca={own}/ca.pem") as cluster:
        primary = cluster.manager.status().primary
        assert primary is not None
        port = cluster.node(primary).port
        client: Any = redis.Redis(port=port, ssl=True, ssl_cert_reqs="none")
        make(-0.5)
        restarted = cluster.others(primary)[0]
        cluster.kill(restarted)
        cluster.start(restarted)

        def has_alarm() -> bool:
            assert client.set("k", "v")
            return "certificate has expired" in str(client.execute_command("STATUS"))

        cluster.eventually(lambda: has_alarm() or None, "the primary's STATUS says what is wrong")
        make(397)
        cluster.heal()
        assert client.get("k") == b"v"
