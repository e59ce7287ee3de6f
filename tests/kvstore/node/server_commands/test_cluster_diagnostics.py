"""SLOWLOG, ACL LOG, FUNCTION STATS and CONFIG RESETSTAT at any node cover the whole cluster."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from kvstore.errors import ForbiddenError
from kvstore.node.scripts.script_cache import sha_of
from raft.util.clock import wall_ms
from tests.support.processes.cluster import Cluster, RespConnection, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def clients(trio: Cluster) -> Iterator[dict[str, RespConnection]]:
    """Yield one client for each node, the primary's first."""
    primary = trio.primary()
    connections = {each: trio.resp(each) for each in (primary, *trio.others(primary))}
    for connection in connections.values():
        connection.ask("SLOWLOG", "RESET")
    yield connections
    for connection in connections.values():
        connection.ask("CONFIG", "SET", "slowlog-log-slower-than", "10000")
        connection.close()


def log_everything(clients: dict[str, RespConnection]) -> None:
    for client in clients.values():
        client.ask("CONFIG", "SET", "slowlog-log-slower-than", "0")


def address_of(client: RespConnection) -> bytes:
    return "{}:{}".format(*client.sock.getsockname()).encode()


def slow(client: RespConnection, *args: str) -> list[Any]:
    """Return the slow log entries with these arguments, as this client's node reports them."""
    rows: Any = client.ask("SLOWLOG", "GET", "-1")
    return [row for row in rows if row[3] == [arg.encode() for arg in args]]


def test_slowlog_at_any_node_shows_each_command_once_with_its_client(
    clients: dict[str, RespConnection],
) -> None:
    """Every node applies each write, but only the client's node may report it."""
    log_everything(clients)
    for node_id, client in clients.items():
        client.ask("GET", node_id)
        client.ask("SET", node_id, "v")
        client.ask("MULTI")
        client.ask("APPEND", node_id, "v")
        client.ask("EXEC")
        client.ask("PING")  # earlier requests have been recorded by now

    for asked in clients.values():
        for node_id, client in clients.items():
            for args in (("GET", node_id), ("SET", node_id, "v"), ("APPEND", node_id, "v")):
                (row,) = slow(asked, *args)
                assert row[4] == address_of(client), args


def test_slowlog_commands_cover_the_whole_cluster(
    clients: dict[str, RespConnection],
) -> None:
    log_everything(clients)
    for number in range(6):
        for client in clients.values():
            client.ask("GET", f"k{number}")
    for client in clients.values():
        client.ask("CONFIG", "SET", "slowlog-log-slower-than", "-1")

    for client in clients.values():
        rows: Any = client.ask("SLOWLOG", "GET")
        every: Any = client.ask("SLOWLOG", "GET", "-1")
        assert len(rows) == 10
        assert rows == every[:10]
        ids = [row[0] for row in every]
        assert ids == sorted({*ids}, reverse=True)
        assert client.ask("SLOWLOG", "LEN") == len(every)

    *_, last = clients.values()
    assert last.ask("SLOWLOG", "RESET") == "OK"
    for client in clients.values():
        assert client.ask("SLOWLOG", "LEN") == 0
        assert client.ask("SLOWLOG", "GET") == []


def test_slowlog_still_shows_entries_from_healthy_nodes_while_one_node_hangs(
    trio: Cluster, clients: dict[str, RespConnection]
) -> None:
    log_everything(clients)
    for node_id, client in clients.items():
        client.ask("GET", node_id)
    first, second, hung = clients
    trio.suspend(hung)

    shown = [len(slow(clients[first], "GET", node_id)) for node_id in (first, second, hung)]

    trio.resume(hung)
    assert shown == [1, 1, 0]


def test_running_function_can_be_seen_and_killed_from_any_node(
    trio: Cluster, clients: dict[str, RespConnection]
) -> None:
    code = "#!lua name=endless\nredis.register_function('Turn', function() while true do end end)"
    assert clients[trio.primary()].ask("FUNCTION", "LOAD", "REPLACE", code) == b"endless"
    callers = [*clients]
    for caller, asked in zip(callers, [*callers[1:], callers[0]], strict=True):
        clients[caller].send("FCALL", "turn", "0")

        def running(asked: str = asked) -> Any:
            statistics: Any = clients[asked].ask("FUNCTION", "STATS")
            return statistics[1]

        shown = eventually(running, "it takes long")
        assert shown[:4] == [b"name", b"Turn", b"command", [b"FCALL", b"turn", b"0"]]
        assert clients[asked].ask("FUNCTION", "KILL") == "OK"
        assert "killed by user" in str(next(clients[caller].replies()))


def test_acl_log_at_any_node_shows_the_denials_of_all_nodes(
    trio: Cluster, clients: dict[str, RespConnection]
) -> None:
    first, *_, last = clients.values()
    first.ask("ACL", "LOG", "RESET")
    first.ask("CONFIG", "RESETSTAT")
    began_ms = wall_ms()
    first.ask("ACL", "SETUSER", "guest", "on", "nopass", "+get", "~own")
    with ExitStack() as stack:
        for node_id in clients:
            guest = stack.enter_context(trio.resp(node_id))
            assert guest.ask("AUTH", "guest", "x") == "OK"
            for _ in range(2):
                assert isinstance(guest.ask("GET", f"key of {node_id}"), ForbiddenError)

    for client in clients.values():
        rows: Any = client.ask("ACL", "LOG")
        shown = [dict(zip(row[::2], row[1::2], strict=True)) for row in rows]
        assert {row[b"object"] for row in shown} == {f"key of {each}".encode() for each in clients}
        ages_s = [float(row[b"age-seconds"]) for row in shown]
        assert ages_s == sorted(ages_s)
        assert {row[b"count"] for row in shown} == {2}
        assert len({row[b"entry-id"] for row in shown}) == 3
        for row in shown:
            assert began_ms <= row[b"timestamp-created"] <= row[b"timestamp-last-updated"]
        assert b"acl_access_denied_key:2\r\n" in client.ask("INFO", "stats")  # type: ignore[operator]
        assert len(client.ask("ACL", "LOG", "2")) == 2  # type: ignore[arg-type]
    assert last.ask("ACL", "LOG", "RESET") == "OK"
    assert [client.ask("ACL", "LOG") for client in clients.values()] == [[]] * 3
    first.ask("ACL", "DELUSER", "guest")


def test_config_resetstat_resets_all_nodes(
    clients: dict[str, RespConnection],
) -> None:
    def counted(client: RespConnection) -> bool:
        return b"cmdstat_echo" in client.ask("INFO", "commandstats")  # type: ignore[operator]

    for client in clients.values():
        client.ask("ECHO", "a")
    assert all(map(counted, clients.values()))

    *_, last = clients.values()
    assert last.ask("CONFIG", "RESETSTAT") == "OK"

    assert not any(map(counted, clients.values()))


def test_script_show_finds_a_script_that_was_sent_to_any_node(
    clients: dict[str, RespConnection],
) -> None:
    codes = [b"return 'shown %d'" % number for number in range(len(clients))]
    for client, code in zip(clients.values(), codes, strict=True):
        client.ask("EVAL", code, "0")
    first, loaded, long = next(iter(clients.values())), b"", b"return 1 --" + b"x" * 3_000_000
    first.ask("SCRIPT", "LOAD", loaded)
    first.ask("EVAL", long, "0")

    for client in clients.values():
        for code in (*codes, loaded, long):
            assert client.ask("SCRIPT", "SHOW", sha_of(code).upper()) == code
        assert "No matching script" in str(client.ask("SCRIPT", "SHOW", "0" * 40))


def test_all_nodes_have_the_same_shard_id(clients: dict[str, RespConnection]) -> None:
    (shard_id,) = {each.ask("CLUSTER", "MYSHARDID") for each in clients.values()}

    assert len(shard_id) == 40  # type: ignore[arg-type]
