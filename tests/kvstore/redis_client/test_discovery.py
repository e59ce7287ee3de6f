"""The option ``discover``, and the URLs that name several nodes."""

import gc
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from unittest import mock

import pytest
import redis

import kvstore.redis
from kvstore import testing
from kvstore.failover.nodes import shared_node, split_url
from kvstore.redis import NoNodeError, NotExactlyOnceWarning, discovery
from kvstore.redis.options import login_options
from tests.compatibility.redis_replies.servers import redis_server
from tests.raft.support.certificates import make_certificates
from tests.raft.support.waits import eventually
from tests.support.processes.cluster import STEADY_TIMERS, Cluster
from tests.support.program import ROOT


@pytest.fixture(autouse=True)
def _quick_threads(monkeypatch):
    """Refresh quickly, and then end the refresh threads, so that they dial no later test's ports."""
    monkeypatch.setattr(discovery, "REFRESH_INTERVAL_S", 0.05)
    yield
    for cluster in discovery._clusters.values():
        cluster.connections.clear()
    discovery._clusters.clear()


def cluster_of(client):
    return client.connection_pool.make_connection()._cluster


def unconnected(url, **options):
    return cluster_of(kvstore.redis.from_url(url, **{"discover": True, **options}))


def addresses(cluster):
    return [str(node) for node in cluster.nodes]


# ---- URLs and options ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "url",
    [
        "rediss://:p;w@a:1/2?x=y;rediss://:p;w@b/2?x=y;rediss://:p;w@[::1]:3/2?x=y",
        "rediss://:p;w@a:1,b/2?x=y ; rediss://:p;w@[::1]:3/2?x=y;",
        "rediss://:p;w@a:1;b;[::1]:3/2?x=y",
    ],
)
def test_semicolon_separated_urls_list_several_nodes(url):
    assert split_url(url) == ("rediss://:p;w@a:1/2?x=y", ["b", "[::1]:3"])


@pytest.mark.parametrize(
    "url",
    [
        "rediss://:secret@a/0;redis://:secret@b/0",
        "redis://:secret@a/0;redis://b/0",
        "redis://:secret@a/0;redis://:secret@b/1",
        "redis://:secret@a/0?x=y;redis://:secret@b/0",
        "redis://:secret@a/0?x=y,redis://:secret@b/0?x=y",
        "redis://:secret@a/0 redis://:secret@b/0",
    ],
)
def test_malformed_or_inconsistent_list_of_urls_is_refused(url):
    with pytest.raises(ValueError, match="name all nodes in one URL") as refusal:
        kvstore.redis.from_url(url)

    assert "secret" not in str(refusal.value)


def test_url_option_for_node_discovery_must_be_true_or_false(connect):
    with pytest.raises(ValueError, match="discover must be true or false"):
        connect.module.from_url("redis://a?discover=maybe")


def test_node_discovery_cannot_be_combined_with_a_custom_way_of_connecting():
    """Discovery would send the password outside a custom transport, such as a tunnel."""

    class Tunnel(kvstore.redis.Connection):
        def _connect(self):
            raise NotImplementedError

    Tunnel()
    with pytest.raises(TypeError, match="the way in which Tunnel connects"):
        Tunnel(discover=True)


def test_node_discovery_uses_the_tls_settings_and_credentials_of_the_client(connect):
    class OnlyAsync(redis.CredentialProvider):
        async def get_credentials_async(self):
            return "app", "secret"

    client = connect.module.Redis(ssl=True, ssl_ca_certs="ca.pem", credential_provider=OnlyAsync())

    connection = redis.SSLConnection(**login_options(client.connection_pool.connection_kwargs))

    assert connection.ca_certs == "ca.pem"
    assert connection.credential_provider.get_credentials() == ("app", "secret")


# ---- The list ------------------------------------------------------------------------------------


def test_client_lists_configured_nodes_first_and_discovered_nodes_last():
    cluster = unconnected("redis://a:1,b:1")

    cluster.learn(cluster.given[0], [b"id", b"a:1", b"c:1", b"b:1", b"[fd00::4]:1"])
    assert addresses(cluster) == ["a:1", "b:1", "c:1", "[fd00::4]:1"]

    cluster.learn(shared_node(("e", 1)), [b"id", b"e:1", b"c:1"])
    assert addresses(cluster) == ["a:1", "b:1", "c:1", "e:1"]


def test_second_address_of_an_already_known_node_is_tried_last():
    cluster = unconnected("redis://name:1")

    cluster.learn(cluster.given[0], ["id", "a:1", "b:1", "c:1"])

    assert addresses(cluster) == ["name:1", "b:1", "c:1", "a:1"]


@pytest.mark.parametrize(
    ("given", "learned"),
    [("remote:1", ["b:2"]), ("localhost:1", ["127.0.0.1:2", "[::1]:2", "localhost:2", "b:2"])],
)
def test_discovery_ignores_wildcard_addresses_and_loopback_addresses_of_remote_nodes(
    given, learned
):
    cluster = unconnected(f"redis://{given}")
    named = ["0.0.0.0:2", "[::]:2", "127.0.0.1:2", "[::1]:2", "localhost:2", "b:2"]

    cluster.learn(cluster.given[0], ["id", given, *named])

    assert addresses(cluster) == [given, *learned]


@pytest.mark.parametrize(
    ("url", "options"),
    [
        ("rediss://app:secret@a", {"discover": False}),
        ("redis://app:secret@a", {}),
        ("rediss://other:secret@a", {}),
        ("rediss://app:other@a", {}),
        ("rediss://app:secret@a,c", {}),
        ("rediss://app:secret@a", {"ssl_cert_reqs": "none"}),
        ("rediss://app:secret@a", {"ssl_check_hostname": False}),
        ("rediss://app:secret@a", {"ssl_ca_certs": "other.pem"}),
    ],
)
def test_clients_share_discovered_nodes_only_with_the_same_credentials_and_tls(url, options):
    cluster = unconnected("rediss://app:secret@a")
    cluster.learn(cluster.given[0], ["id", "a:6379", "b:6379"])

    assert "b:6379" in addresses(unconnected("rediss://app:secret@a/1"))
    assert "b:6379" not in addresses(unconnected(url, **options))


def test_discovered_node_lists_of_closed_clients_do_not_pile_up(monkeypatch):
    monkeypatch.setattr(discovery, "CLUSTERS_MAX", 3)
    kept = kvstore.redis.Connection(discover=True)
    for number in range(10):
        unconnected(f"redis://:{number}@a").connections.clear()

    assert len(discovery._clusters) <= 3
    assert kvstore.redis.Connection(discover=True)._cluster is kept._cluster


# ---- With servers --------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """Yield three nodes with TLS, and a user who may run only INCRBY."""
    files = make_certificates(tmp_path_factory.mktemp("tls"))
    args = (
        f"--tls-ca={files.authority}",
        f"--tls-cert={files.certificate}",
        f"--tls-key={files.key}",
    )
    with testing.Cluster(3, args=args) as running:
        with kvstore.redis.from_url(running.url) as r:
            r.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+incrby")
        running.authority = files.authority
        yield running


@pytest.fixture
def three(secured):
    secured.reset()
    return secured


def url_of(cluster, port):
    return f"rediss://app:secret@localhost:{port}?discover=true&ssl_ca_certs={cluster.authority}"


@pytest.fixture(scope="module")
def single():
    with testing.Cluster(1) as running:
        yield running.nodes[0]


@pytest.mark.cluster
def test_client_given_one_address_fails_over_to_a_discovered_node(
    connect, three, make_proxy, monkeypatch
):
    monkeypatch.setattr(discovery.RefreshedCluster, "start_refresher", lambda self: None)
    proxy = make_proxy(three.nodes[0].port)
    client = connect(url_of(three, proxy.port), decode_responses=True)
    assert client.incr("n") == 1

    proxy.close()

    assert client.incr("n") == 2


@pytest.mark.cluster
def test_discovered_address_is_not_used_until_it_has_answered(three, caplog):
    """A frozen node stands in for an unreachable address, such as one behind NAT."""
    source = three.primary()
    silent = next(node for node in three.nodes if node is not source)
    address = f"127.0.0.1:{silent.port}"
    three.freeze(silent)
    with kvstore.redis.from_url(url_of(three, source.port)) as client:
        client.incr("n")
        cluster = cluster_of(client)
        eventually(lambda: len(cluster.is_reachable) == 3, "all addresses were tried")
        assert address not in addresses(cluster)
        assert caplog.text.count(f"no failover to the node at {address}") == 1

        three.heal()

        eventually(lambda: address in addresses(cluster), "the address is used")


@pytest.mark.cluster
def test_node_discovery_thread_ends_when_the_client_is_garbage_collected(single):
    client = kvstore.redis.from_url(single.url, discover=True)
    client.ping()
    cluster = cluster_of(client)
    eventually(lambda: cluster.refreshers, "the thread runs")

    del client
    gc.collect()

    eventually(lambda: not cluster.refreshers, "the thread has ended")
    with kvstore.redis.from_url(single.url, discover=True) as client:
        client.ping()
        eventually(lambda: cluster.refreshers, "the thread runs again")


@contextmanager
def stranger_at_a_learned_address(connect, single, make_proxy, port):
    """Yield a client whose configured node is down, and whose discovered one leads to ``port``."""
    given, learned = make_proxy(single.port), make_proxy(port)
    with mock.patch.object(discovery.RefreshedCluster, "start_refresher"):
        client = connect(f"redis://{given.address}", discover=True, failover_timeout=0.5)
        client.ping()
        cluster = cluster_of(client)
        cluster.learned = [shared_node(("127.0.0.1", learned.port))]
        cluster.set_reachable(cluster.learned[0], True)
        given.close()
        yield client
    assert learned.connection_count
    assert b"stray" not in b"".join(learned.received)


@pytest.mark.cluster
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_plain_redis_is_accepted_at_a_configured_address_but_not_a_discovered_one(
    connect, single, make_proxy, tmp_path
):
    with redis_server(tmp_path) as (_, port):
        with pytest.warns(NotExactlyOnceWarning):
            assert connect(f"redis://127.0.0.1:{port}", discover=True).ping()

        with stranger_at_a_learned_address(connect, single, make_proxy, port) as client:
            client.connection_pool.disconnect()
            with pytest.raises(NoNodeError):
                client.incr("stray")


@pytest.fixture(scope="module")
def stranger():
    """Yield a node of another cluster, which accepts the same login."""
    with testing.Cluster(1) as running:
        yield running.nodes[0]


@pytest.mark.cluster
def test_client_sends_no_request_to_a_discovered_node_of_another_cluster(
    connect, single, stranger, make_proxy
):
    with (
        stranger_at_a_learned_address(connect, single, make_proxy, stranger.port) as client,
        pytest.raises(redis.ConnectionError),
    ):
        client.incr("stray")


@pytest.mark.cluster
def test_client_switches_to_another_cluster_only_if_its_own_is_unreachable(
    connect, single, stranger, make_proxy
):
    """The cluster may have been rebuilt at the same addresses."""
    first, second = make_proxy(single.port), make_proxy(single.port)
    with mock.patch.object(discovery.RefreshedCluster, "start_refresher"):
        client = connect(f"redis://{first.address},{second.address}", discover=True)
        client.set("where", "old")
        cluster = cluster_of(client)
        cluster.given[1].failed_s = cluster.learned[0].failed_s = time.monotonic()
        first.node_port = stranger.port
        client.connection_pool.disconnect()
        assert client.get("where") == b"old"

        cluster.set_reachable(cluster.learned[0], False)
        second.close()
        assert client.get("where") is None


@pytest.mark.cluster
@pytest.mark.parametrize("discover", [False, True])
def test_client_does_not_write_to_another_cluster_at_a_reused_address(
    connect, single, stranger, make_proxy, discover
):
    links = [make_proxy(single.port) for _ in range(3)]
    url = "redis://" + ",".join(link.address for link in links)
    with mock.patch.object(discovery.RefreshedCluster, "start_refresher"):
        client = connect(url, discover=discover, failover_timeout=0.5)
        client.ping()
        cluster_of(client).nodes = cluster_of(client).given
        links[1].node_port = stranger.port
        links[0].close()
        links[2].close()

        with pytest.raises(redis.ConnectionError):
            client.incr("stray")

    assert links[1].connection_count
    assert b"stray" not in b"".join(links[1].received)


@pytest.mark.cluster
def test_node_lists_its_own_address_first_in_the_discovery_reply(three):
    for node in three.nodes:
        with redis.from_url(node.url) as r:
            assert r.execute_command("ONCE", "NODES")[1].decode() == f"127.0.0.1:{node.port}"


@contextmanager
def application(address, mode):
    module = "tests.kvstore.redis_client.discovering_application"
    with subprocess.Popen(
        [sys.executable, "-m", module, str(address), mode],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.cluster
@pytest.mark.proof
def test_running_applications_survive_the_replacement_of_every_machine():
    modes, users = ("threads", "gevent"), ("idle", "blocked", "subscribed", "asyncio")
    with Cluster(*STEADY_TIMERS) as cluster, ExitStack() as stack:
        first = cluster.address("node1")
        busy = stack.enter_context(kvstore.redis.from_url(f"redis://{first}?discover=true"))
        for user in users:
            busy.execute_command("ACL", "SETUSER", user, "on", ">secret", "~*", "&*", "+@all")
        cluster.await_in_sync()
        processes = {mode: stack.enter_context(application(first, mode)) for mode in modes}
        assert [each.stdout.readline() for each in processes.values()] == ["ready\n"] * 2
        is_replaced = threading.Event()

        def count():
            replies = []
            while not is_replaced.wait(0.02):
                replies.append(busy.incr("busy"))
            return replies

        counting = stack.enter_context(ThreadPoolExecutor()).submit(count)
        stack.callback(is_replaced.set)
        for number in (1, 2, 3):
            cluster.manager.add(f"new{number}", report=lambda line: None)
            if number == 1:
                for process in processes.values():
                    assert [process.stdout.readline() for _ in range(2)] == ["learned\n"] * 2
            old = cluster.address(f"node{number}")
            cluster.manager.remove(f"node{number}", report=lambda line: None)
            # Accept connections but never answer, so that the old machine seems to be gone.
            stack.enter_context(socket.create_server(old))
        is_replaced.set()

        assert counting.result() == list(range(1, len(counting.result()) + 1))
        current = {str(address) for address in cluster.manager.addresses}
        assert str(first) not in current
        eventually(lambda: {*addresses(cluster_of(busy))[1:]} == current, "the old are forgotten")
        for mode, process in processes.items():
            busy.rpush(f"{mode}:jobs", "job", "job")
            print(file=process.stdin, flush=True)
            eventually(partial(publish_until_exit, busy, mode, process), "the application exits")
            assert sorted(process.stdout.read().splitlines()) == [
                *("asyncio job", "blocked job", "forked 1", "idle 1", "subscribed news")
            ]


def publish_until_exit(client, mode, process):
    """Publish once more, since a reconnecting subscriber loses messages. Return whether it exited."""
    client.publish(f"{mode}:news", "news")
    return process.poll() is not None
