"""The certificate authority (CA) and the certificates that ``kv-cluster certs`` creates."""

import itertools
import re
import shutil
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from cluster_manager import main
from kvstore import manager
from kvstore.client.login import Login
from kvstore.manager import certificates, node_client
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError
from raft.transport.tls import Certificates, TlsFiles, TlsSocket

# For each certificate: its issuer, and the number of days for which it is valid.
ENDS = {
    "company": ("company", 3650),
    "for clients": ("company", 100),
    "department": ("company", 200),
    "node": ("department", 3650),
}


def files(directory: Path, name: str = "10.0.0.1") -> TlsFiles:
    stem = "client" if name == "client" else "node"
    folder = directory / name
    return TlsFiles(folder / f"{stem}.pem", folder / f"{stem}-key.pem", folder / "ca.pem")


def test_generated_node_and_client_certificates_trust_each_other(tmp_path: Path) -> None:
    output: list[str] = []
    certificates.write_certificates(tmp_path, ["10.0.0.1", "db2.example"], output.append)
    assert len(output) == 5
    assert output[1].startswith(f"Keep {tmp_path}/ca-key.pem in a safe place")
    secrets = {
        (tmp_path / name / "cluster-secret").read_text() for name in ("10.0.0.1", "db2.example")
    }
    assert len(secrets) == 1
    assert_mutual_trust(files(tmp_path), files(tmp_path, "client"))


def assert_mutual_trust(listener: TlsFiles, caller: TlsFiles) -> None:
    ours, theirs = socket.socketpair()
    server = TlsSocket(ours, Certificates(listener).server_context())
    context = Certificates(caller).client_context()
    context.check_hostname = True
    client = TlsSocket(theirs, context, hostname="10.0.0.1")
    with closing(server), closing(client):
        thread = threading.Thread(target=server.handshake, args=(30.0,))
        thread.start()
        client.handshake(30.0)
        thread.join()
        assert server.has_certificate


@pytest.mark.slow
def test_nodes_with_old_and_new_certificates_can_connect_after_ca_renewal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as short:
        short.setattr(certificates, "AUTHORITY_DAYS", 3)
        certificates.write_certificates(tmp_path, ["10.0.0.1"], lambda _: None)
    old = files(Path(shutil.copytree(tmp_path, tmp_path / "old")))
    soon_s = time.time() + 2.8 * 86400
    assert "the CA certificate expires at" in Certificates(old).alarm(soon_s)
    output: list[str] = []

    certificates.write_certificates(tmp_path, ["10.0.0.1"], output.append)

    assert "all nodes and clients need the new one" in output[0]
    new = files(tmp_path)
    reminder = Certificates(new).alarm(time.time())
    assert reminder.startswith("the old CA certificate expires at")
    assert not Certificates(new).alarm(time.time() + 4 * 86400)
    for listener, caller in itertools.product((old, new), repeat=2):
        assert_mutual_trust(listener, caller)
    signed = x509.load_pem_x509_certificate(old.certificate.read_bytes())
    assert signed.not_valid_after_utc < datetime.now(UTC) + timedelta(days=3)


def test_node_warns_before_an_intermediate_ca_expires(
    tmp_path: Path,
) -> None:
    """A root CA signs two intermediate CAs, for nodes and for clients, which expire before it."""
    keys = {name: ec.generate_private_key(ec.SECP256R1()) for name in ENDS}
    pems = {
        name: certificates._certificate_builder(
            certificates._common_name(name), certificates._common_name(issuer), keys[name], days
        )
        .add_extension(x509.BasicConstraints(ca=name != "node", path_length=None), critical=True)
        .sign(keys[issuer], SHA256())
        .public_bytes(Encoding.PEM)
        for name, (issuer, days) in ENDS.items()
    }
    found = TlsFiles(tmp_path / "node.pem", tmp_path / "node-key.pem", tmp_path / "ca.pem")
    found.certificate.write_bytes(pems["node"] + pems["department"])
    found.key.write_bytes(certificates._pem_of(keys["node"]))
    (tmp_path / "ca.pem").write_bytes(pems["company"] + pems["for clients"])

    def alarms(days: float) -> list[str]:
        text = Certificates(found).alarm(time.time() + days * 86400)
        return re.findall(r"certificate expires at [^(]* \((.*?)\)", text)

    assert alarms(0) == []
    assert alarms(95) == ["for clients"]
    assert alarms(150) == [], "nobody can need it any more"
    assert alarms(195) == ["department"]
    assert alarms(250) == ["department"], "the node can't work"


def test_ca_created_with_a_clock_a_year_ahead_is_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a CA is not valid yet, so the certificates that it signs would be rejected."""
    with monkeypatch.context() as wrong:
        ahead = Mock(now=lambda zone: datetime.now(zone) + timedelta(days=366))
        wrong.setattr(certificates, "datetime", ahead)
        certificates.write_certificates(tmp_path, ["10.0.0.1"], lambda _: None)
    assert Certificates(files(tmp_path)).alarm(time.time())
    output: list[str] = []

    certificates.write_certificates(tmp_path, ["10.0.0.1"], output.append)

    assert "The old one is valid only from" in output[0]
    assert not Certificates(files(tmp_path)).alarm(time.time())


def test_node_warns_about_a_certificate_that_is_for_servers_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ExtendedKeyUsageOID, "CLIENT_AUTH", ExtendedKeyUsageOID.SERVER_AUTH)
    certificates.write_certificates(tmp_path, ["10.0.0.1"], lambda _: None)

    assert "for servers only" in Certificates(files(tmp_path)).alarm(time.time())


def test_renewing_node_certificates_keeps_the_ca(tmp_path: Path) -> None:
    """Without a list of hosts, the command renews the certificates of all existing hosts."""
    hosts = "10.0.0.1", "db2.example"
    certificates.write_certificates(tmp_path, hosts, lambda _: None)
    authority = (tmp_path / "ca.pem").read_bytes()
    before = [files(tmp_path, host).certificate.read_bytes() for host in hosts]

    certificates.write_certificates(tmp_path, [], lambda _: None)

    assert (tmp_path / "ca.pem").read_bytes() == authority
    for host, old in zip(hosts, before, strict=True):
        assert files(tmp_path, host).certificate.read_bytes() != old
    assert not (tmp_path / "localhost").exists()


def test_certs_command_says_why_the_ca_key_is_unusable(
    tmp_path: Path,
) -> None:
    certificates.write_certificates(tmp_path, [], lambda _: None)
    key = tmp_path / "ca-key.pem"
    key.unlink()
    of_rsa = certificates._pem_of(rsa.generate_private_key(65537, 2048))
    reasons = {
        b"": "its key is missing",
        b"no key": "Unable to load PEM",
        of_rsa: "elliptic curves only",
    }
    for content, reason in reasons.items():
        if content:
            key.write_bytes(content)
        with pytest.raises(ManagerError, match=reason):
            certificates.write_certificates(tmp_path, [], lambda _: None)


def test_certs_command_reports_an_incompatible_cryptography_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The package is installed but too old, so advice to install it would not help."""
    old = ModuleType("cryptography")
    old.__spec__ = find_spec("cryptography")
    monkeypatch.setitem(sys.modules, "cryptography", old)
    monkeypatch.delitem(sys.modules, "cryptography.x509")
    monkeypatch.delitem(sys.modules, "kvstore.manager.certificates")
    monkeypatch.delattr(manager, "certificates")

    assert main(["--action", "certs", str(tmp_path / "certs")]) == 1
    assert "cannot import name 'x509' from 'cryptography'" in capsys.readouterr().err


@pytest.mark.parametrize("hosts", ["10.0.0.1,", "10.0.0.1:6379", "a b", "../a", "münchen.de"])
def test_certs_command_refuses_invalid_host_names(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], hosts: str
) -> None:
    with pytest.raises(SystemExit):
        main(["--action", "certs", str(tmp_path / "certs"), "--hosts", hosts])
    assert "expected names or addresses without ports" in capsys.readouterr().err
    assert not (tmp_path / "certs").exists()


def test_certs_command_ignores_spaces_in_the_host_list(tmp_path: Path) -> None:
    assert main(["--action", "certs", str(tmp_path), "--hosts", "10.0.0.1, ::1,a-b.c"]) == 0
    assert all((tmp_path / host / "node.pem").exists() for host in ("10.0.0.1", "::1", "a-b.c"))


def test_tls_client_is_told_when_a_node_is_still_waiting_for_its_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that has not joined a cluster answers a TLS handshake with a plain-text error."""
    certificates.write_certificates(tmp_path, [], lambda _: None)
    monkeypatch.setenv("KV_TLS_CA", str(tmp_path / "ca.pem"))
    monkeypatch.setattr(node_client, "_login", Login.from_environment())
    with socket.create_server(("127.0.0.1", 0)) as waiting, ThreadPoolExecutor(1) as pool:
        asked = pool.submit(node_client.query_node, waiting.getsockname(), "STATUS")
        caller, _ = waiting.accept()
        with caller:
            caller.recv(1)
            caller.sendall(b"-CLUSTERDOWN node1 has not joined a cluster yet\r\n")
            with pytest.raises(
                node_client.LoginError, match=r"waiting for its cluster. Its log says why$"
            ):
                asked.result()


def test_status_says_how_to_fix_a_certificate_issued_for_another_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens when a machine moves to a new address."""
    certificates.write_certificates(tmp_path, ["10.0.0.1"], lambda _: None)
    monkeypatch.setenv("KV_TLS_CA", str(tmp_path / "ca.pem"))
    monkeypatch.setattr(node_client, "_login", Login.from_environment())
    with socket.create_server(("127.0.0.2", 0)) as moved, ThreadPoolExecutor(1) as pool:
        asked = pool.submit(node_client.query_node, Address(*moved.getsockname()), "STATUS")
        caller, _ = moved.accept()
        server = TlsSocket(caller, Certificates(files(tmp_path)).server_context())
        with closing(server):
            with suppress(OSError):
                server.handshake(30.0)
            with pytest.raises(node_client.LoginError, match=r"--hosts 127\.0\.0\.2$"):
                asked.result()


def test_regenerating_certificates_never_replaces_the_ca_key_or_cluster_secret(
    tmp_path: Path,
) -> None:
    certificates.write_certificates(tmp_path, [], lambda _: None)
    kept = tmp_path / "ca-key.pem", tmp_path / "localhost/cluster-secret"
    before = [path.read_bytes() for path in kept]

    (tmp_path / "cluster-secret").unlink()
    certificates.write_certificates(tmp_path, [], lambda _: None)
    (tmp_path / "ca.pem").unlink()
    with pytest.raises(ManagerError, match="Copy that file back"):
        certificates.write_certificates(tmp_path, [], lambda _: None)

    assert [path.read_bytes() for path in kept] == before
