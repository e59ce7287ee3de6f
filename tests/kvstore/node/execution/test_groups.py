"""A pipeline shares one commit or one read barrier, whatever its mix of commands."""

from collections.abc import Iterator
from unittest.mock import Mock

import pytest
import redis

from kvstore.node.client_state.read_barrier import AGE_S_MAX
from kvstore.node.connections.listener import TCPServer
from kvstore.node.execution import logged_reads
from kvstore.store.state.entry_payload import decode_payload
from raft.core.errors import BusyError
from tests.support.in_process.prompt_node import PromptNode, RawClient, blocked, client_of
from tests.support.processes.cluster import eventually

ROUNDS = 20


@pytest.fixture
def client(server: TCPServer) -> Iterator[redis.Redis]:
    with client_of(server) as made:
        made.ping()
        yield made


@pytest.fixture
def barriers(node: PromptNode, monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(node, "read_later", spy := Mock(wraps=node.read_later))
    return spy


def ask(client: redis.Redis, *lines: str) -> list:
    """Send the commands in one piece, and return their replies."""
    connection = client.connection_pool.get_connection()
    connection.send_packed_command([b"".join(connection.pack_commands(map(str.split, lines)))])
    replies = []
    for _ in lines:
        try:
            replies.append(connection.read_response())
        except redis.ResponseError as error:
            replies.append(error)
    client.connection_pool.release(connection)
    return replies


def repeat(mix: str) -> list[str]:
    return [each.replace("#", str(i)) for i in range(ROUNDS) for each in mix.split(";")]


def logged_names(node: PromptNode) -> list[bytes]:
    return [argv[0] for data in node.entries for _, argv in decode_payload(data)[1]]


@pytest.mark.parametrize(
    "mix",
    [
        "SET k# v; TIME",
        "SET k# v; DBSIZE",
        "SET k# v; SCAN 0 COUNT 5",
        "SET k# v; KEYS k*",
        "SET k# v; MEMORY USAGE k#; OBJECT ENCODING k#",
        "HSET h# f v; HGETALL h#; HSCAN h# 0",
        "SET k# v; WAIT 0 0",
        "SET k# v; CLIENT SETNAME n#; CLIENT GETNAME",
        "SET k# v; SCRIPT EXISTS abc",
        "SET k# v; CONFIG GET maxmemory",
        "SELECT 1; SET k# v; SELECT 0; SET k# v",
        "WATCH k#; GET k#; MULTI; SET k# v; EXEC",
        "WATCH k#; GET k#; UNWATCH; SET k# v",
    ],
)
def test_writes_share_one_entry_with_the_commands_between_them(client, node, mix):
    replies = ask(client, *repeat(mix))

    assert not [each for each in replies if isinstance(each, redis.ResponseError)]
    assert len(node.entries) == 1


@pytest.mark.parametrize(
    "mix",
    [
        "GET k#; PING",
        "GET k#; INFO server",
        "SELECT 1; GET k#; SELECT 0; GET k#",
        "WATCH k#; GET k#; UNWATCH",
        "TYPE k#; MEMORY USAGE k#; TIME",
    ],
)
def test_reads_share_one_barrier_with_the_commands_between_them(client, node, barriers, mix):
    ask(client, *repeat(mix))

    assert barriers.call_count <= 2  # The client's thread begins anew if it takes over.
    assert not node.entries


def test_read_that_arrives_later_gets_a_barrier_of_its_own(client, barriers):
    ask(client, "GET a", "PING", "GET a")
    ask(client, "GET a", "PING", "GET a")

    assert barriers.call_count == 2


def test_script_exists_shares_its_barrier_at_a_secondary(client, node, monkeypatch):
    sha = client.script_load("return 1")
    monkeypatch.setattr(node, "is_leader", False)
    monkeypatch.setattr(node, "read_barrier", spy := Mock(wraps=node.read_barrier))

    assert ask(client, *repeat(f"SCRIPT EXISTS {sha}")) == [[1]] * ROUNDS
    assert spy.call_count == 1


def test_old_barrier_is_not_shared(client, node, barriers, monkeypatch):
    record = "kvstore.node.execution.request_stats.record_local_command"
    monkeypatch.setattr(record, lambda *_: node.clock.skip(AGE_S_MAX))

    ask(client, "GET a", "PING", "GET a")

    assert barriers.call_count == 2


def test_commands_after_a_pipelined_select_run_in_its_database(client):
    lines = "SET k a; SELECT 1; GET k; MULTI; SET k b; GET k; EXEC; SELECT 99; APPEND k c; SELECT 0"

    *replies, refused, appended, _, last = ask(client, *lines.split(";"), "GET k")

    assert replies == ["OK", "OK", None, "OK", "QUEUED", "QUEUED", ["OK", "b"]]
    assert isinstance(refused, redis.ResponseError)
    assert (appended, last) == (2, "a")


def test_select_takes_effect_although_the_client_has_left_before_its_reply(server, client):
    client.mset({"big": "x" * 5_000_000, "precious": "v"})
    leaving = RawClient(server)
    group = ["SET a 1", *["GET big"] * 3, "SELECT 1", "SET b 1"]

    leaving.send_lines(*group, "READWRITE", "DEL precious")
    leaving.file.close()
    leaving.sock.close()

    eventually(lambda: client.exists("a") and len(server.service.clients) == 1, "it has left")
    assert client.exists("precious")


def test_client_blocked_in_the_selected_database_gets_its_element_first(server, client):
    worker = RawClient(server)
    worker.send_lines("SELECT 1", "BLPOP q 0")
    eventually(lambda: blocked(server), "the worker is blocked")

    replies = ask(client, "RPUSH q a", "MOVE q 1", "SELECT 1", "LLEN q", "SET x 1", "SELECT 0")

    assert replies[3] == 0


@pytest.mark.parametrize(
    ("lines", "wanted"),
    [
        ("WATCH k; SET k own; MULTI; SET k v; EXEC", None),
        ("WATCH k; SET other 1; MULTI; SET k v; EXEC", ["OK"]),
        ("WATCH k; UNWATCH; SET k own; MULTI; SET k v; EXEC", ["OK"]),
        ("WATCH k; MULTI; SET k v; EXEC; SET k own; MULTI; SET k v; EXEC", ["OK"]),
    ],
)
def test_pipelined_watch_notices_the_clients_own_writes(client, lines, wanted):
    assert ask(client, "SET x 1", *lines.split(";"))[-1] == wanted


def test_watch_at_the_end_of_a_pipeline_of_writes_goes_on_watching(server, client):
    watcher = RawClient(server)
    watcher.send_lines("SET x 1", "WATCH k", "GET k")
    watcher.expect("+OK +OK $-1")

    client.set("k", "other")
    watcher.send_lines("MULTI", "SET k v", "EXEC")

    watcher.expect("+OK +QUEUED *-1")


def test_watch_fails_along_with_the_transaction_that_it_shares_a_request_with(
    client, node, monkeypatch
):
    """OK would say that the key is being watched."""
    monkeypatch.setattr(node, "propose_later", Mock(side_effect=BusyError("too many writes")))

    watch, *_, result = ask(client, "WATCH k", "MULTI", "SET k v", "EXEC")

    assert str(watch) == str(result) == "BUSY too many writes"


@pytest.mark.parametrize(
    ("before", "lines"),
    [
        (["HSET big f " + "v" * 3000], "SET x 1; HGETALL big; SET x 2"),
        (["HSET big f " + "v" * 3000], "RENAME big new; HGETALL new; SET x 2"),
        (["SADD s a"], "SET x 1; SRANDMEMBER s -1000; SET x 2"),
        (["HSET h f v"], "SET x 1; HRANDFIELD h -1000; SET x 2"),
        (["ZADD z 1 a"], "SET x 1; ZRANDMEMBER z -1000; SET x 2"),
        (
            ["SELECT 1", *(f"SET k{i} v" for i in range(40)), "SELECT 0"],
            "SWAPDB 0 1; KEYS *; SET x 2",
        ),
        ([], "SETRANGE s 5000 x; BITCOUNT s; SET x 2"),
        ([f"SET k{i} v" for i in range(40)], "SET x 1; KEYS *; SET x 2"),
    ],
)
def test_large_read_stays_out_of_the_log(client, node, monkeypatch, before, lines):
    monkeypatch.setattr(logged_reads, "LOGGED_READS_BYTES_MAX", 2000)
    ask(client, "PING", *before)

    ask(client, *lines.split(";"))

    assert lines.split(";")[1].split()[0].encode() not in logged_names(node)


def test_read_with_quadratic_time_enters_the_log_only_for_small_values(client, node):
    client.mset({"a": "x" * 3000, "b": "y" * 3000})

    ask(client, "SET x 1", "LCS a b LEN", "SET x 2")

    assert b"LCS" not in logged_names(node)


def test_wait_that_may_block_holds_back_the_writes_after_it(server, node):
    client = RawClient(server)

    client.send_lines("SET a 1", "WAIT 1 0", "SET b 2")
    eventually(lambda: server.service.blocked, "the client waits")

    assert logged_names(node) == [b"SET"]


def test_pings_between_subscriptions_share_their_entry_and_see_their_effect(server, node):
    client = RawClient(server)

    client.send_lines("SUBSCRIBE c", "PING", "UNSUBSCRIBE c", "PING", "SUBSCRIBE d")

    client.expect("*3 $9 subscribe $1 c :1 *2 $4 pong $0  *3 $11 unsubscribe $1 c :0 +PONG")
    client.expect("*3 $9 subscribe $1 d :1")
    assert len(node.entries) == 1


def test_commands_that_arrive_during_a_commit_wake_no_thread(server, node, monkeypatch):
    client = RawClient(server)
    propose_later = node.propose_later

    def receive_more(*args, **options):
        monkeypatch.setattr(node, "propose_later", propose_later)
        client.send_lines("INCR n", "GET n")
        node.loop.poll_now()
        propose_later(*args, **options)

    monkeypatch.setattr(node, "propose_later", receive_more)
    monkeypatch.setattr(server.reader.pacers.requests, "call", wake := Mock())
    client.send_lines("INCR n")

    client.expect(":1 :2 $1 2")
    wake.assert_not_called()
