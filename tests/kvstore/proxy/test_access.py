"""Logins, TLS and a node's limits, as clients see them through ``kv-proxy``."""

import shutil
import subprocess
import sys

import pytest
from redis import RedisError

from kvstore.failover.errors import UPGRADE_STEP
from kvstore.redis import Redis
from kvstore.testing import Cluster
from tests.kvstore.proxy.application import CLOSED, Application, packed
from tests.raft.support.certificates import make_certificates
from tests.support.processes.cluster import ANSWER_S, STEADY_TIMERS, eventually
from tests.support.processes.cluster import Cluster as ProgramCluster
from tests.support.processes.older_server import older_program
from tests.support.processes.proxy import ProxyProcess
from tests.support.program import ROOT

pytestmark = pytest.mark.cluster

PASSWORD = "a-long-password"


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return make_certificates(tmp_path_factory.mktemp("tls"))


def tls_flags(files):
    return (
        f"--tls-ca={files.authority}",
        f"--tls-cert={files.certificate}",
        f"--tls-key={files.key}",
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, files):
    """Yield two nodes and a witness, which require a client certificate and a password."""
    password_file = tmp_path_factory.mktemp("login") / "password"
    password_file.touch(0o600)
    password_file.write_text(PASSWORD)
    args = [f"--password-file={password_file}", "--tls-auth-clients=yes", *tls_flags(files)]
    with Cluster(3, args=[*STEADY_TIMERS, *args], node_args={"node3": ["--witness"]}) as running:
        yield running


@pytest.fixture
def link(cluster, make_link):
    return make_link(cluster.nodes[0])


@pytest.fixture
def proxy(cluster, link, files, start_proxy):
    """Start a proxy whose list of nodes begins with the witness."""
    return start_proxy([cluster.nodes[2], link], *tls_flags(files))


@pytest.mark.parametrize("login", [f"AUTH {PASSWORD}", f"HELLO 3 AUTH default {PASSWORD}"])
def test_proxy_replays_only_the_successful_auth_after_a_reconnect(proxy, link, connect, login):
    app = connect(proxy)
    refused, wrong, *_ = app.ask_all("DEL n", "AUTH wrong", login, "DEL n", "AUTH other")
    assert (refused.split()[0], wrong.split()[0]) == ("NOAUTH", "WRONGPASS")

    link.break_connections()

    assert app.ask_all("INCR n", "GET n") == [1, b"1"]


def test_proxy_drops_a_client_with_a_revoked_password_after_a_link_failure(proxy, link, connect):
    operator, app = connect(proxy), connect(proxy)
    operator.ask_all(f"AUTH {PASSWORD}", "ACL SETUSER ann on >old ~* +get")
    assert app.ask("AUTH ann old") == b"OK"
    operator.ask("ACL SETUSER ann <old >new")

    link.break_connections()
    app.send("GET a")

    assert [reply.split()[0] for reply in app.read_to_end()] in ([], ["WRONGPASS"])


def test_proxy_accepts_a_long_request_only_after_authentication(proxy, connect):
    request = packed(f"SET long {'x' * 3_000_000}")
    anonymous, app = connect(proxy), connect(proxy)

    anonymous.sock.sendall(request)
    app.sock.sendall(packed(f"AUTH {PASSWORD}") + request)

    assert anonymous.read_to_end() == ["ERR the request is larger than 16384 bytes: log in first"]
    assert [app.read(), app.read()] == [b"OK", b"OK"]


def test_proxy_suggests_the_tls_ca_flag_if_the_cluster_requires_tls(cluster, start_proxy, connect):
    assert connect(start_proxy(cluster.nodes)).ask("PING").endswith("start kv-proxy with --tls-ca")


def test_certificate_in_environment_variables_makes_the_proxy_use_tls(
    cluster, files, start_proxy, connect, monkeypatch
):
    # Make the system's default trust store contain the test's CA.
    monkeypatch.setenv("SSL_CERT_FILE", str(files.authority))
    monkeypatch.setenv("KV_TLS_CERT", str(files.certificate))
    monkeypatch.setenv("KV_TLS_KEY", str(files.key))

    assert connect(start_proxy(cluster.nodes)).ask("PING") == b"PONG"


def test_proxy_recovers_from_a_wrong_ca_once_the_ca_file_is_replaced(
    cluster, files, start_proxy, connect, tmp_path
):
    authority = make_certificates(tmp_path).authority
    proxy = start_proxy(cluster.nodes, *tls_flags(files), f"--tls-ca={authority}")

    (error,) = connect(proxy).ask_all("PING")
    assert error.startswith("ERR kv-proxy") and "certificate verify failed" in error

    shutil.copyfile(files.authority, authority)
    eventually(lambda: proxy.get("/readyz")[0] == 200, "it has read the file again")
    assert connect(proxy).ask(f"AUTH {PASSWORD}") == b"OK"


# ---- Nodes without a password ----

# This program runs in a network namespace with a second address, so that the proxy sees a client as
# remote.
OTHER_HOST = """
import socket
from kvstore.testing import Cluster
from tests.kvstore.proxy.application import Application, address_of, packed
from tests.support.processes.cluster import STEADY_TIMERS
from tests.support.processes.proxy import ProxyProcess

with Cluster(1) as cluster, ProxyProcess(map(address_of, cluster.nodes), "--host=0.0.0.0") as proxy:
    with Application(proxy.port) as local:
        assert local.ask("ACL SETUSER ann on >secret ~* +@all") == b"OK"
        local.sock = socket.create_connection(proxy.address, 60, ("192.0.2.1", 0))
        for reply in local.ask_all("SET a 1", "AUTH default x", "RESET", "ONCE PROXY", "GET a"):
            print(reply if isinstance(reply, bytes) else reply.split()[0])
        print(local.ask_all("AUTH ann secret", "CLIENT INFO")[1].split()[1].split(b":")[0])
"""


def test_remote_client_does_not_inherit_localhost_trust_through_the_proxy():
    shell = ["unshare", "--net", "sh", "-c"]
    setup = "ip link set lo up && ip address add 192.0.2.1/32 dev lo"
    if (
        not shutil.which("unshare")
        or subprocess.run([*shell, setup], capture_output=True).returncode
    ):
        pytest.skip("needs ip, and the right to make a network namespace")
    command = [*shell, f'{setup} && exec "$0" -c "$1"', sys.executable, OTHER_HOST]

    output = subprocess.check_output(command, cwd=ROOT, text=True, timeout=2 * ANSWER_S)

    assert output.split() == [
        "DENIED",
        "WRONGPASS",
        "b'RESET'",
        "ERR",
        "DENIED",
        "b'addr=192.0.2.1'",
    ]


@pytest.fixture(scope="module")
def node():
    with Cluster(1, args=["--max-clients=8"]) as running:
        yield running.nodes[0]


def test_address_claimed_by_a_client_is_logged_beside_its_real_address(node, connect):
    client = connect(node)

    assert client.ask("ONCE PROXY 127.0.0.1:1\x1b").startswith("ERR give the client's address")
    assert client.ask("ONCE PROXY 127.0.0.1:1")[2] == 0
    assert client.ask("ONCE PROXY")[2] == 0
    assert client.ask("AUTH default guess").startswith("WRONGPASS")
    eventually(lambda: "from=127.0.0.1:1/via/127.0.0.1:" in node.log, "it is logged")


def test_idle_timeout_of_a_node_closes_the_proxied_client_too(node, start_proxy, connect):
    app = connect(start_proxy([node]))
    try:
        assert app.ask("CONFIG SET timeout 1") == b"OK"

        assert app.read() == CLOSED
    finally:
        connect(node).ask("CONFIG SET timeout 0")


def test_proxy_drops_an_unauthenticated_client_when_the_node_reaches_maxclients(
    start_proxy, connect
):
    with Cluster(1, args=["--max-clients=4"]) as full:
        assert connect(full.nodes[0]).ask("ACL SETUSER default >secret") == b"OK"
        anonymous = connect(start_proxy(full.nodes))
        assert anonymous.ask("GET a").startswith("NOAUTH")

        for _ in range(4):
            connect(full.nodes[0]).ask("AUTH secret")

        assert anonymous.read() == CLOSED


def test_proxy_disconnects_a_killed_client_even_if_the_node_is_at_maxclients(
    node, start_proxy, connect
):
    proxy = start_proxy([node])
    operator, victim = connect(proxy), connect(proxy)
    victim_id = victim.ask("CLIENT ID")
    try:
        assert operator.ask_all("CONFIG SET maxclients 1", f"CLIENT KILL ID {victim_id}") == [
            b"OK",
            1,
        ]

        assert victim.read() == CLOSED
    finally:
        operator.ask("CONFIG SET maxclients 8")


def test_unauthenticated_client_cannot_inspect_a_connection_by_guessing_its_id(node, connect):
    token, anonymous = connect(node).ask("ONCE PROXY")[0].decode(), connect(node)
    anonymous.ask("ONCE PROXY 192.0.2.1:1")

    known, guessed = anonymous.ask(f"ONCE PROBE READ {token} {token[:-1]}x")

    assert (len(known), guessed) == (4, [])
    assert anonymous.ask("ONCE NODES").startswith("DENIED")


def test_proxy_passes_on_the_maxclients_refusal_of_a_node(node, start_proxy, connect):
    proxy = start_proxy([node])
    while (reply := (app := connect(proxy)).ask("PING")) == b"PONG":
        pass

    assert (reply, app.read()) == ("ERR max number of clients reached", CLOSED)


@pytest.mark.proof
@pytest.mark.parametrize("version", ["0.8.0", "0.9.0"])
def test_proxy_and_client_refuse_a_node_below_level_11_and_name_the_step(tmp_path, version):
    with ProgramCluster(server_script=older_program(tmp_path, version), nodes=1) as older:
        address = f"127.0.0.1:{older.address('node1').port}"
        with ProxyProcess([address]) as proxy, Application(proxy.port) as app:
            assert UPGRADE_STEP in app.ask("INCR n")
        with (
            Redis.from_url(f"redis://{address}") as r,
            pytest.raises(RedisError, match=UPGRADE_STEP),
        ):
            r.incr("n")
