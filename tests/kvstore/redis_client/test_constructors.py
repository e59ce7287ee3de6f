"""Every constructor of ``kvstore.redis`` returns a client with failover, or raises an error."""

import subprocess
import sys

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import kvstore.redis
from kvstore.failover.nodes import split_url
from kvstore.redis.requests import split_requests
from tests.support.program import ROOT


def nodes_of(client):
    """Return the node addresses that a new connection of this client would try."""
    connection = client.connection_pool.make_connection()
    return [str(node) for node in connection._cluster.nodes]


CONSTRUCTORS = {
    "from_url": lambda kv, library: kv.from_url("redis://a:1,b:2/0"),
    "query": lambda kv, library: kv.Redis.from_url("redis://a:1?nodes=b:2"),
    "host": lambda kv, library: kv.Redis(host="a", port=1, nodes=["b:2"]),
    "ssl": lambda kv, library: kv.Redis(host="a", port=1, nodes="b:2", ssl=True),
    "pool": lambda kv, library: kv.Redis.from_pool(
        kv.ConnectionPool(host="a", port=1, nodes="b:2")
    ),
    "blocking pool": lambda kv, library: library.Redis(
        connection_pool=kv.BlockingConnectionPool.from_url("rediss://a:1,b:2", timeout=1)
    ),
}


@pytest.mark.parametrize("name", CONSTRUCTORS)
def test_copied_connection_pool_keeps_all_node_addresses(connect, name):
    """RQ copies a client in this way."""
    client = CONSTRUCTORS[name](connect.module, connect.library)
    pool = client.connection_pool
    copied = connect.library.ConnectionPool(pool.connection_class, **pool.connection_kwargs)

    assert nodes_of(client) == nodes_of(type(client)(connection_pool=copied)) == ["a:1", "b:2"]
    has_tls = issubclass(pool.connection_class, connect.library.SSLConnection)
    assert has_tls == (name in ("ssl", "blocking pool"))


def test_client_constructor_takes_the_same_positional_arguments_as_redis_py():
    client = kvstore.redis.Redis("a", 1, 3, None, 7, nodes="b:2")

    assert nodes_of(client) == ["a:1", "b:2"]
    assert client.connection_pool.connection_kwargs["socket_timeout"] == 7
    assert client.auto_close_connection_pool


REFUSED = {
    "has no failover": lambda kv, library: kv.Redis(connection_pool=library.ConnectionPool()),
    "no failover: use": lambda kv, library: kv.Redis.from_pool(library.BlockingConnectionPool()),
    "Unix socket": lambda kv, library: kv.Redis(unix_socket_path="kv.sock"),
    "TCP addresses": lambda kv, library: kv.from_url("unix:///kv.sock"),
    "client-side caching": lambda kv, library: kv.Redis(protocol=3, cache_config=object()),
    "miss invalidations": lambda kv, library: kv.from_url("redis://a", cache_config=object()),
    "to the connection pool": lambda kv, library: kv.Redis(
        connection_pool=kv.ConnectionPool(), nodes="b"
    ),
    "with TLS": lambda kv, library: kv.from_url("rediss://a", connection_class=kv.Connection),
    "host:port": lambda kv, library: kv.from_url("redis://a,b:port"),
    "in one URL": lambda kv, library: kv.from_url("redis://a:1,redis://b:2"),
    "all nodes in one": lambda kv, library: kv.from_url("redis://a:1/2,b:2/2"),
    "positive number": lambda kv, library: kv.from_url("redis://a?silence_timeout=0"),
    "true or false": lambda kv, library: kv.from_url("redis://a?keep_watches=maybe"),
}


@pytest.mark.parametrize("message", REFUSED)
def test_client_rejects_options_that_are_invalid_or_defeat_failover(connect, message):
    with pytest.raises((TypeError, ValueError), match=message):
        REFUSED[message](connect.module, connect.library)


def test_url_parser_accepts_a_comma_in_the_password_and_ipv6_hosts():
    url = "redis://user:a,b@c@[::1]:1,[fe80::2],c:3/4?client_name=x,y"
    client = kvstore.redis.from_url(url)

    assert split_url(url)[0] == "redis://user:a,b@c@[::1]:1/4?client_name=x,y"
    assert nodes_of(client) == ["[::1]:1", "[fe80::2]:6379", "c:3"]
    assert client.connection_pool.connection_kwargs["password"] == "a,b@c"


def test_client_class_is_a_subclass_of_the_redis_py_class():
    assert isinstance(kvstore.redis.Redis(), redis.Redis)


@pytest.mark.slow
def test_importing_the_client_library_loads_no_server_code():
    code = "import sys, kvstore.redis.asyncio; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()

    ours = {name for name in modules if name.startswith(("kvstore", "raft"))}
    client = ("kvstore.redis", "kvstore.failover")
    shared = {"kvstore", "kvstore.startup", "kvstore.protocol", "kvstore.protocol.limits"}
    shared |= {"kvstore.settings", "kvstore.settings.address", "kvstore.settings.endpoints"}
    shared |= {"kvstore.protocol.timeouts", "kvstore.protocol.error_kinds"}
    assert {name for name in ours if not name.startswith(client)} == shared


@pytest.mark.slow
def test_import_error_says_what_to_install_if_redis_py_is_missing():
    command = [sys.executable, "-S", "-E", "-c", "import kvstore.redis"]
    result = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)

    assert "pip install 'kv-store-server[redis]'" in result.stderr


def test_custom_retry_policy_also_retries_the_errors_that_the_user_lists() -> None:
    connection = kvstore.redis.Connection(
        retry=Retry(NoBackoff(), 2), retry_on_error=[redis.ReadOnlyError]
    )
    failures: list[Exception] = []

    def refuse() -> None:
        raise redis.ReadOnlyError

    with pytest.raises(redis.ReadOnlyError):
        connection.retry.call_with_retry(refuse, failures.append)

    assert len(failures) == 3


@pytest.mark.parametrize("data", [b"PING\r\n", b"*1\r\n$4\r\nPI", b"*0\r\n", b"*1\r\n$-1\r\n"])
def test_client_refuses_to_send_a_request_that_is_not_valid_resp(data):
    with pytest.raises(redis.DataError):
        split_requests(data)
