"""``kvstore.redis`` with TLS, users and a witness, and with servers that have no sessions."""

import os
import shutil
import warnings

import pytest
import redis

from kvstore.redis import NotExactlyOnceWarning, Redis, UnreachableError
from kvstore.testing import Cluster
from tests.compatibility.redis_replies.servers import redis_server
from tests.raft.support.certificates import make_certificates
from tests.support.processes.cluster import STEADY_TIMERS

pytestmark = pytest.mark.cluster

PASSWORD = "a,long,password,with,commas"
FOREVER_S = 1e6


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return make_certificates(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, certificates):
    """Yield two nodes and a witness, with TLS and a password."""
    password_file = tmp_path_factory.mktemp("login") / "password"
    password_file.touch(0o600)
    password_file.write_text(PASSWORD)
    args = [
        *(f"--password-file={password_file}", f"--tls-ca={certificates.authority}"),
        *(f"--tls-cert={certificates.certificate}", f"--tls-key={certificates.key}"),
    ]
    with Cluster(3, args=[*STEADY_TIMERS, *args], node_args={"node3": ["--witness"]}) as running:
        with Redis.from_url(running.url) as r:
            rules = "on", ">secret", "~app:*", "+incrby", "+get"
            r.execute_command("ACL", "SETUSER", "app", *rules)
        yield running


@pytest.fixture
def addresses(cluster):
    """Empty the store, and return the nodes' addresses with the witness first."""
    with Redis.from_url(cluster.url) as r:
        r.flushall()
    return ",".join(f"127.0.0.1:{node.port}" for node in reversed(cluster.nodes))


@pytest.fixture
def tls(certificates):
    return {"ssl_ca_certs": str(certificates.authority)}


class Credentials(redis.CredentialProvider):
    def get_credentials(self):
        return "app", "secret"

    async def get_credentials_async(self):
        return self.get_credentials()


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("login", [f":{PASSWORD}@", "app:secret@", ""])
def test_client_logs_in_again_after_a_failover(
    connect, cluster, addresses, tls, make_proxy, login, protocol
):
    proxy = make_proxy(cluster.nodes[0].port)
    witness, second, _ = addresses.split(",")
    url = f"rediss://{login}{witness},{proxy.address},{second}"
    options = {} if login else {"credential_provider": Credentials()}
    r = connect(url, protocol=protocol, single_connection_client=True, **tls, **options)
    assert r.incr("app:n") == 1

    proxy.lose_reply(b"")
    assert r.incr("app:n") == 2


def test_ssl_argument_enables_tls(connect, addresses, tls):
    first, others = addresses.split(",", 1)
    host, port = first.split(":")
    options = {"host": host, "port": int(port), "nodes": others, "password": PASSWORD, **tls}

    assert connect.adopt(connect.module.Redis(ssl=True, **options)).incr("n") == 1


def test_connections_reuse_the_tls_context_and_session_until_the_ca_file_changes(
    connect, addresses, certificates, tmp_path
):
    authority = shutil.copy(certificates.authority, tmp_path)
    r = connect(f"rediss://:{PASSWORD}@{addresses}", ssl_ca_certs=authority)

    def new_tls_connection():
        connection = r.connection_pool.get_connection()
        if connect.is_asyncio:
            return connection._writer.get_extra_info("ssl_object")
        return connection._sock

    first, second = new_tls_connection(), new_tls_connection()
    os.utime(authority, ns=(0, 0))
    third = new_tls_connection()

    assert first.context is second.context is not third.context
    assert [each.session_reused for each in (first, second, third)] == [False, True, False]


def test_large_request_works_over_tls(connect, addresses, tls):
    r = connect(f"rediss://:{PASSWORD}@{addresses}", **tls)

    assert r.echo(b"x" * 900_000) == b"x" * 900_000


@pytest.mark.parametrize("login", [":wrong@", "app:wrong@", ""])
def test_wrong_password_fails_at_once(connect, addresses, tls, login):
    with pytest.raises(redis.AuthenticationError):
        connect(f"rediss://{login}{addresses}", failover_timeout=FOREVER_S, **tls).get("n")


def test_client_does_not_retry_after_selecting_an_invalid_database(connect, addresses, tls):
    with pytest.raises(redis.ResponseError, match="out of range"):
        connect(f"rediss://:{PASSWORD}@{addresses}/99999", failover_timeout=FOREVER_S, **tls).ping()


def test_client_does_not_retry_if_the_server_certificate_is_untrusted(connect, addresses):
    with pytest.raises(redis.ConnectionError, match=r"(?i)certificate.verify.failed"):
        connect(f"rediss://:{PASSWORD}@{addresses}", failover_timeout=FOREVER_S).ping()


def test_tls_hostname_is_verified_for_each_node_separately(connect, cluster, tls):
    """127.1 resolves to 127.0.0.1, but the certificate does not list that name."""
    witness, node = cluster.nodes[2].port, cluster.nodes[0].port
    url = f"rediss://:{PASSWORD}@127.0.0.1:{witness},127.1:{node}"

    with pytest.raises(redis.ConnectionError, match="mismatch"):
        connect(url, failover_timeout=FOREVER_S, **tls).ping()


# ---- Servers without sessions ----


@pytest.fixture(scope="module")
def plain_port(tmp_path_factory):
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    with redis_server(tmp_path_factory.mktemp("plain")) as (_, port):
        yield port


@pytest.fixture(scope="module")
def single_node():
    with Cluster(1) as running:
        yield running.nodes[0]


def test_client_warns_once_that_plain_redis_cannot_deduplicate_writes(connect, plain_port):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            r = connect(f"redis://127.0.0.1:{plain_port}/1")
            assert r.pipeline().set("n", 1).incr("n").execute() == [True, 2]
        pubsub = r.pubsub()
        pubsub.subscribe("news")

    assert pubsub.get_message(timeout=60)["type"] == "subscribe"
    assert [each.category for each in caught].count(NotExactlyOnceWarning) == 1


@pytest.mark.filterwarnings("ignore::kvstore.redis.NotExactlyOnceWarning")
def test_client_behaves_like_redis_py_when_connected_to_plain_redis(
    connect, plain_port, make_proxy
):
    proxy = make_proxy(plain_port)
    retry = {"retry": connect.retry(1), "retry_on_error": [redis.ConnectionError]}
    r = connect(
        f"redis://{proxy.address}", silence_timeout=0.3, failover_timeout=FOREVER_S, **retry
    )
    r.delete("n")
    proxy.lose_reply(b"INCRBY")

    assert r.incr("n") == 2  # the retry runs INCRBY a second time, as with redis-py
    assert r.blpop("queue", 0.4) is None
    proxy.close()
    with pytest.raises(redis.ConnectionError):
        r.ping()


def test_unanswered_write_is_never_resent_to_a_plain_redis_server(
    connect, single_node, plain_port, make_proxy
):
    proxy = make_proxy(single_node.port)
    r = connect(f"redis://{proxy.address},127.0.0.1:{plain_port}", failover_timeout=0.2)
    proxy.lose_reply(b"INCRBY", meanwhile=proxy.close)

    with pytest.raises(UnreachableError):
        r.incr("protected")
    with pytest.warns(NotExactlyOnceWarning):
        assert r.get("protected") is None
