"""CONFIG: what can change while a node runs."""

import logging
import socket
from pathlib import Path

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of, connect, serving


def test_config_set_with_one_invalid_value_changes_nothing(server: TCPServer) -> None:
    with client_of(server) as client:
        assert client.config_set("maxmemory", "1gb", "maxclients", 7)
        assert client.config_get("MAXmemory", "maxc*") == {
            "MAXmemory": "1073741824",
            "maxclients": "7",
        }

        with pytest.raises(redis.ResponseError, match="must be between 1 and 4294967295"):
            client.config_set("maxmemory", 1, "maxclients", 0)

        assert client.config_get("maxmemory") == {"maxmemory": "1073741824"}


@pytest.mark.parametrize(
    ("line", "error"),
    [
        (
            "Daemonize yes",
            "(possibly related to argument 'Daemonize') - can't set immutable config",
        ),
        ("port 2", "(possibly related to argument 'port') - --port sets it when the node starts"),
        ("dir /tmp", "--data-dir sets it when the node starts"),
        ("min-replicas-to-write 1", "a write is answered when 0 others have it: for more use WAIT"),
        ("appendfsync sometimes", "must be one of the following: everysec, always, no"),
        ("maxmemory-clients 200%", "percentage argument must be less or equal to 100"),
        ("latency-tracking-info-percentiles 101", "should sit between [0.0,100.0]"),
        ("maxmemory-clients 5%", "Set maxmemory, which covers the clients' buffers too"),
        ("acllog-max-len 1000", "The node's log has the refusals too"),
        ("slave-priority 0", "use --preferred-primary, or --learner"),
        ("client-query-buffer-limit 1mb", "lower --max-request-bytes instead"),
        ("requirepass secret", "use ACL SETUSER default >PASSWORD, or --password-file"),
        ("protected-mode off", "argument must be 'yes' or 'no'"),
        ("client-output-buffer-limit pubsub", "arguments in buffer limit configuration."),
        ("proto-max-bulk-len 100gb", "bytes here (--max-request-bytes)"),
        ("lua-time-limit -1", "argument must be between 0 and 9223372036854775807 inclusive"),
        ("lua-time-limit soon", "argument couldn't be parsed into an integer"),
    ],
)
@pytest.mark.slow
def test_refused_config_set_explains_why(server: TCPServer, line: str, error: str) -> None:
    with client_of(server) as client, pytest.raises(redis.ResponseError) as caught:
        client.execute_command("CONFIG SET", *line.split())

    assert str(caught.value).endswith(error)


@pytest.mark.slow
def test_writable_replicas_are_refused_if_secondaries_do_not_serve(tmp_path: Path) -> None:
    with (
        serving(PromptNode(), tmp_path, "--secondaries=refuse") as server,
        client_of(server) as client,
        pytest.raises(redis.ResponseError, match="writes go to the primary"),
    ):
        client.config_set("replica-read-only", "no")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("tcp-keepalive", "60"),
        ("loglevel", "warning"),
        ("save", "900 1 60 10000"),
        ("save", ""),
        ("hash-max-listpack-entries", "100"),
        ("lazyfree-lazy-eviction", "yes"),
        ("latency-tracking-info-percentiles", "0 50 99.9"),
        ("maxmemory-clients", "0"),
        ("requirepass", ""),
        ("lua-time-limit", "10000"),
        ("busy-reply-threshold", "0"),
        ("protected-mode", "yes"),
        ("cluster-enabled", "no"),
        ("activedefrag", "yes"),
        ("acllog-max-len", "100"),
        ("replica-priority", "50"),
        ("client-output-buffer-limit", "normal 0 0 0 slave 0 0 0 pubsub 1000 100 5"),
    ],
)
@pytest.mark.slow
def test_config_get_returns_what_config_set_was_given(
    server: TCPServer, name: str, value: str
) -> None:
    root = logging.getLogger()
    level = root.level
    with client_of(server) as client:
        assert client.config_set(name, value)
        assert client.config_get(name) == {name: value}
    root.setLevel(level)


def test_config_set_refuses_an_output_limit_for_normal_clients(server: TCPServer) -> None:
    with client_of(server) as client, pytest.raises(redis.ResponseError, match="normal clients"):
        client.config_set("client-output-buffer-limit", "normal 1mb 0 0")


def test_config_set_maxmemory_above_host_memory_logs_a_warning(
    server: TCPServer, caplog: pytest.LogCaptureFixture
) -> None:
    with client_of(server) as client:
        assert client.config_set("maxmemory", "1000000gb")

    assert "may then kill the node" in caplog.text


def test_config_aliases_return_the_same_value(server: TCPServer) -> None:
    """ioBroker sets ``lua-time-limit``, an old alias, whenever it connects."""
    with client_of(server) as client:
        assert client.config_set("lua-time-limit", 10_000)
        assert client.config_set("hash-max-listpack-value", 7)
        found = client.config_get("busy-*") | client.config_get("hash-max-ziplist-value")

    assert found == {"busy-reply-threshold": "10000", "hash-max-ziplist-value": "7"}


def test_config_get_returns_each_name_once_as_the_client_spelled_it(
    server: TCPServer,
) -> None:
    with client_of(server) as client:
        found = client.config_get("SLAVEOF", "*of", "slaveof", "nosuch")

    assert found == {"SLAVEOF": "", "replicaof": ""}


def test_config_size_units_k_m_g_are_decimal_as_in_redis(server: TCPServer) -> None:
    with client_of(server) as client:
        assert client.config_set("maxmemory", "5g", "repl-backlog-size", "5gb")
        found = client.config_get("maxmemory", "repl-backlog-size")

    assert found == {"maxmemory": "5000000000", "repl-backlog-size": "5368709120"}


def test_config_set_treats_an_empty_size_as_0(server: TCPServer) -> None:
    with client_of(server) as client:
        client.config_set("maxmemory", "1gb")
        client.config_set("maxmemory", "")

        assert client.config_get("maxmemory") == {"maxmemory": "0"}


def test_size_of_the_replication_backlog_is_reported_in_bytes(
    server: TCPServer,
) -> None:
    with client_of(server) as client:
        assert client.config_set("repl-backlog-size", "10mb")
        assert client.config_get("repl-backlog-size") == {"repl-backlog-size": "10485760"}


def test_config_set_accepts_every_value_that_config_get_returns(server: TCPServer) -> None:
    """Tools read the settings of one server and write them to another."""
    with client_of(server) as client:
        for name, value in client.config_get("*").items():
            assert client.config_set(name, value), name


def test_config_set_accepts_but_ignores_weaker_durability_settings(server: TCPServer) -> None:
    with client_of(server) as client:
        assert client.config_set("appendonly", "no", "appendfsync", "everysec")
        found = client.config_get("appendonly", "appendfsync")
        assert found == {"appendonly": "yes", "appendfsync": "always"}


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="Linux has it")
def test_low_tcp_keepalive_setting_puts_no_time_limit_on_slow_readers(
    server: TCPServer,
) -> None:
    """Operators set a low keepalive because firewalls drop idle connections."""
    with client_of(server) as client:
        assert client.config_set("tcp-keepalive", 5)
    with connect(server):
        (connection,) = (
            each
            for each in server._list_connections()
            if each.client.last_request.command == "PING"
        )
        idle_s, read_ms = (
            connection._sock.getsockopt(socket.IPPROTO_TCP, option)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_USER_TIMEOUT)
        )
        assert idle_s <= 5
        assert read_ms == 0  # 0 means no limit


def test_idle_timeout_closes_ordinary_clients_but_not_subscribers(
    clock: SteppedClock, server: TCPServer
) -> None:
    idle, listener = RawClient(server), RawClient(server)
    listener.send_lines("SUBSCRIBE a")
    listener.expect("*3 $9 subscribe $1 a :1")
    with client_of(server) as client:
        assert client.config_set("timeout", 50)
        clock.advance(49)
        assert client.ping()
        assert not idle.has_reply()
        clock.advance(2)

        assert idle.sock.recv(1) == b""
        assert client.publish("a", "b") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("protected-mode", "no"),
        ("client-query-buffer-limit", "1gb"),
        ("slave-serve-stale-data", "yes"),
    ],
)
def test_changing_a_fixed_setting_such_as_protected_mode_succeeds_but_has_no_effect(
    server: TCPServer, name: str, value: str
) -> None:
    with client_of(server) as client:
        before = client.config_get("*")
        assert client.config_set(name, value)
        assert client.config_get("*") == before


def test_setting_one_class_of_output_buffer_limits_keeps_the_other_classes(
    server: TCPServer,
) -> None:
    name, both = "client-output-buffer-limit", "normal 0 0 0 slave 1 2 3 pubsub 1048576 1000 60"
    with client_of(server) as client:
        before = client.config_get(name)
        client.config_set(name, "PubSub 1mb 1k 60")
        client.config_set(name, "replica 1 2 3")
        for wrong in ("master 1 1 1", "pubsub x 1 1", "pubsub 1 1 -1", "normal 1 1 1 pubsub"):
            with pytest.raises(redis.ResponseError, match="buffer limit configuration"):
                client.config_set(name, wrong)

        assert client.config_get(name) == {name: both}
        assert server.service.runtime_config.cluster_values == {name: both.encode()}
        client.config_set(name, "default")
        assert client.config_get(name) == before
