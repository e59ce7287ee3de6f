"""How each program parses node lists and TLS variables."""

import logging
from pathlib import Path

import pytest

from kvstore.cli import kubernetes_hooks
from kvstore.client.client import KVStoreClient
from kvstore.client.login import LOGIN_VARIABLES, Login, parse_endpoints
from kvstore.failover.nodes import parse_nodes
from kvstore.proxy import command_line as proxy
from kvstore.settings.address import Address

# Each letter stands for a parser of node lists: kv-cluster and kv-client (T), KVStoreClient (C),
# the Helm chart's hooks (H), the option ``nodes`` of kvstore.redis (R), and kv-proxy's flag (F) and
# environment variable (V).
READERS = "TCHRFV"
# Each row has the input, the nodes that it means, and the parsers that accept it.
TABLE = [
    ("a:1,10.0.0.1:2", "a:1 10.0.0.1:2", "TCHRFV"),
    (" a:1 , [::1]:2 ", "a:1 [::1]:2", "TCHRFV"),
    ("a_b.example.:00001", "a_b.example.:1", "TCHRFV"),
    ("a,[::1]", "a:6379 [::1]:6379", "TCHRFV"),
    ("::1,fd00::6380", "[::1]:6379 [fd00::6380]:6379", "TCHFV"),
    ("Db:1", "Db:1", "TCH"),
    ("Db:1", "db:1", "RFV"),
    ("[fe80::1%eth0]:1", "[fe80::1%eth0]:1", "TCHRFV"),
    ("[fe80::1%25eth0]:1", "[fe80::1%25eth0]:1", "TCH"),
    ("[fe80::1%25eth0]:1", "[fe80::1%eth0]:1", "RFV"),
    ("bücher.example:1", "bücher.example:1", "RFV"),
    ("a:,b:0", "a:6379 b:6379", "RFV"),
    ("2130706433", "2130706433:6379", "R"),
    (",a:1,,", "a:1", "FV"),
    ("rediss:///0,a:1", "a:1 TLS", "FV"),
    ("a:1/0,b/", "a:1 b:6379", "FV"),
    ("redis://A:1/0,redis://b/,c:2", "a:1 b:6379 c:2", "TCHFV"),
    ("redis://a:0,redis://[::1]:", "a:6379 [::1]:6379", "TCHFV"),
    ("rediss://a:1,b:2", "a:1 b:2 TLS", "TCHFV"),
    ("REDIS://a:1?x=y", "a:1", "TCHFV"),
    ("redis://a:1/3", "a:1", "TCHV"),
    ("rediss://ann:s3cret%2C@a:1,b:2", "a:1 b:2 TLS", "TCHV"),
    ("redis://ann:s3cret@a:1,redis://ann:s3cret@b:2", "a:1 b:2", "TCHV"),
    *(
        (text, "", "")
        for text in (
            *("a:b", "a:65536", ":1", "::1:6380", "http://a:1", "s3cret@a:1"),
            *("redis://a/x", "redis://ann:12,s3cret@a:1", "redis://s3cret:12#3@a"),
        )
    ),
]


class Captured(Exception):  # noqa: N818 - it is no error
    """Raised to stop a program as soon as it has parsed its settings."""


def capture(*values):
    raise Captured(*values)


@pytest.fixture(autouse=True)
def _stop_after_parsing(monkeypatch):
    for name in (*LOGIN_VARIABLES, "KV_ENDPOINTS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("POD", "kv-0")
    monkeypatch.setattr(logging, "basicConfig", lambda **_: None)
    monkeypatch.setattr(proxy, "Connector", lambda files: files and files.is_on and files)
    monkeypatch.setattr(proxy, "Shared", lambda cluster, _, files: capture(cluster.given, files))
    monkeypatch.setattr(
        "kvstore.client.client.ConnectionPool",
        lambda seeds, login, _: capture([*seeds], login.speaks_tls),
    )
    logins = []
    monkeypatch.setattr(kubernetes_hooks, "use_login", logins.append)
    monkeypatch.setattr(kubernetes_hooks, "before_stop", lambda status, *_, **__: status())

    class Operator(list):
        is_local_node_serving = None

        def status(self):
            capture(self, logins[-1].speaks_tls)

    monkeypatch.setattr(
        kubernetes_hooks, "PodCluster", lambda endpoints, *_, **__: Operator(endpoints)
    )


def run(reader: str, text: str) -> None:
    match reader:
        case "T":
            addresses, login = parse_endpoints(text, Login.from_environment())
            capture(addresses, login.speaks_tls)
        case "C":
            KVStoreClient(text)
        case "H":
            kubernetes_hooks.main(["before-stop"])
        case "R":
            capture([Address(*each) for each in parse_nodes(text)], False)
    proxy.main([f"--endpoints={text}"] * (reader == "F"))


@pytest.mark.slow
@pytest.mark.parametrize(("text", "meaning", "readers"), TABLE)
def test_each_tool_parses_its_forms_of_endpoint_lists(
    monkeypatch, capsys, caplog, text, meaning, readers
):
    monkeypatch.setenv("KV_ENDPOINTS", text)
    takers = "".join(row[2] for row in TABLE if row[0] == text)
    found = {}
    for reader in READERS:
        with pytest.raises((Captured, ValueError, SystemExit)) as caught:
            run(reader, text)
        if caught.type is Captured:
            addresses, has_tls = caught.value.args
            found[reader] = " ".join(map(str, addresses)) + " TLS" * bool(has_tls)
        else:
            assert "s3cret" not in str(caught.value)

    assert {each: found.get(each) for each in readers} == dict.fromkeys(readers, meaning)
    assert found.keys() == {*takers}
    assert "s3cret" not in capsys.readouterr().err + caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("reader", "TCHV")
@pytest.mark.parametrize("scheme", ["redis", "rediss"])
@pytest.mark.parametrize("names", ["", "CA", "CA CERT", "CA CERT KEY", "CA KEY", "CERT KEY", "KEY"])
def test_only_a_ca_file_or_a_rediss_url_enables_client_tls(monkeypatch, reader, scheme, names):
    monkeypatch.setenv("KV_ENDPOINTS", f"{scheme}://a:1")
    for name in ("CA", "CERT", "KEY"):
        monkeypatch.setenv(f"KV_TLS_{name}", name * (name in names))

    with pytest.raises(Captured) as caught:
        run(reader, f"{scheme}://a:1")

    assert bool(caught.value.args[1]) == ("CA" in names or scheme == "rediss")


def test_proxy_tls_cert_flag_overrides_the_environment_variable(monkeypatch):
    monkeypatch.setenv("KV_TLS_CERT", "other")
    monkeypatch.setenv("KV_TLS_KEY", "key")

    with pytest.raises(Captured) as caught:
        proxy.main(["--endpoints=a", "--tls-cert=cert"])

    assert caught.value.args[1] == proxy.TlsFiles(None, Path("cert"), Path("key"))


def test_proxy_warns_that_it_ignores_the_database_in_an_endpoint_url(monkeypatch, caplog):
    monkeypatch.setenv("KV_ENDPOINTS", "redis://a/3")

    with pytest.raises(Captured):
        proxy.main([])

    assert "ignored the login and the database in KV_ENDPOINTS" in caplog.text
