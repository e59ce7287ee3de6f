"""CLIENT subcommands that list, kill, pause and unblock clients, and turn their replies off."""

import socket

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from kvstore.node.execution.executor import answer_admin_request
from kvstore.node.server_commands.connection_commands import NAME_BYTES_MAX
from kvstore.protocol.resp import encode_request
from kvstore.store.state.pause import Pause
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of, connect
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually

# The fields of CLIENT LIST in Redis 7.0.15.
FIELDS = """id addr laddr fd name age idle flags db sub psub ssub multi watch qbuf qbuf-free argv-mem
    multi-mem rbs rbp obl oll omem tot-mem events cmd user redir resp lib-name lib-ver"""


def test_client_list_shows_the_redis_fields_for_each_client(
    clock: SteppedClock, server: TCPServer
) -> None:
    listener = RawClient(server)
    listener.send_lines("SUBSCRIBE news")
    listener.expect("*3 $9 subscribe $4 news :1")

    with client_of(server) as client:
        client.client_setname("me")
        client.select(3)
        mine, other = sorted(client.client_list(), key=lambda row: row["name"], reverse=True)

        assert list(mine) == FIELDS.split()
        assert (mine["name"], mine["db"], mine["flags"]) == ("me", "3", "N")
        assert (mine["cmd"], mine["qbuf"], mine["argv-mem"]) == ("client|list", "26", "10")
        assert mine["laddr"] == f"127.0.0.1:{server.socket.getsockname()[1]}"
        assert (other["cmd"], other["flags"], other["sub"]) == ("subscribe", "P", "1")
        assert client.client_list(_type="pubsub") == [other | {"idle": "0", "age": "0"}]
        clock.advance(3)
        assert client.client_list(_type="pubsub") == [other | {"idle": "3", "age": "3"}]
        assert [row["name"] for row in client.client_list(client_id=[mine["id"]])] == ["me"]


def test_client_info_shows_the_library_and_the_watched_keys(server: TCPServer) -> None:
    client = RawClient(server)
    client.send_lines("CLIENT SETINFO lib-name mine", "CLIENT SETINFO LIB-VER 1.2", "RESET")
    client.send_lines("WATCH a b")
    client.expect("+OK +OK +RESET +OK")

    with client_of(server) as other:
        (row,) = [each for each in other.client_list() if each["lib-name"] == "mine"]
        assert (row["lib-ver"], row["watch"]) == ("1.2", "2")
        with pytest.raises(redis.ResponseError, match="lib-ver cannot contain spaces"):
            other.client_setinfo("lib-ver", "1 id=7")
        with pytest.raises(redis.ResponseError, match="Unrecognized option 'colour'"):
            other.client_setinfo("colour", "red")


def test_unknown_subcommand_cannot_inject_a_line_into_client_list(server: TCPServer) -> None:
    with connect(server) as sock, client_of(server) as client:
        sock.sendall(encode_request([b"CLIENT", b"x\nid=7 addr=10.0.0.1:1 name=forged"]))
        assert sock.recv(1000).startswith(b"-ERR")

        assert sorted(row["cmd"] for row in client.client_list()) == ["client", "client|list"]


def test_client_kill_closes_clients_by_address_or_type(server: TCPServer) -> None:
    victim, bystander = connect(server), connect(server)
    host, port = victim.getsockname()
    with client_of(server) as client:
        assert client.client_kill(f"{host}:{port}")
        assert victim.recv(1) == b""
        eventually(lambda: len(client.client_list()) == 2, "it is gone from the list")

        assert client.client_kill_filter(_type="normal") == 1
        assert bystander.recv(1) == b""

    eventually(lambda: not server.service.clients, "all are gone")
    raw = RawClient(server)
    raw.send_lines("CLIENT KILL TYPE normal SKIPME no")
    raw.expect(":1")
    assert raw.sock.recv(1) == b""


def test_client_kill_filters_by_user_maxage_and_laddr(server: TCPServer) -> None:
    victim = connect(server)
    host, port = server.socket.getsockname()
    with client_of(server) as client:
        for none in ("LADDR 127.0.0.1:1", "MAXAGE 1000", "USER default ID 99999"):
            assert client.execute_command("CLIENT KILL", *none.split()) == 0
        for line, says in (
            ("USER nobody", "No such user 'nobody'"),
            ("MAXAGE x", "maxage is not an integer or out of range"),
            ("MAXAGE 0", "maxage should be greater than 0"),
        ):
            with pytest.raises(redis.ResponseError, match=says):
                client.execute_command("CLIENT KILL", *line.split())

        assert client.execute_command("CLIENT KILL", "LADDR", f"{host}:{port}") == 1
        assert victim.recv(1) == b""
        # A killed client is removed by its own thread. Until then, another KILL would count it too.
        eventually(lambda: len(client.client_list()) == 1, "it is gone from the list")
        victim = connect(server)
        assert client.execute_command("CLIENT KILL", "USER", "default") == 1
        assert victim.recv(1) == b""


@pytest.mark.parametrize(
    ("lines", "at_once", "later"),
    [
        (["GET n", "INCR n"], "$-1", ":1"),
        (
            ["MULTI", "GET n", "EXEC", "MULTI", "DEL n", "EXEC"],
            "+OK +QUEUED *1 $-1 +OK",
            "+QUEUED *1 :0",
        ),
        (["PUBLISH a b"], "", ":0"),
    ],
)
def test_pausing_writes_does_not_block_reads(
    server: TCPServer, lines: list[str], at_once: str, later: str
) -> None:
    with client_of(server) as operator:
        assert operator.execute_command("CLIENT PAUSE 100000 WRITE") == "OK"
        assert operator.execute_command("CLIENT PAUSE 1 WRITE") == "OK"
        writer = RawClient(server)
        writer.send_lines(*lines)
        if at_once:
            writer.expect(at_once)
        eventually(lambda: operator.info("clients")["blocked_clients"] == 1, "it waits")
        assert operator.get("n") is None
        waiting = next(row["id"] for row in operator.client_list() if "b" in row["flags"])
        assert operator.client_unblock(waiting) == 0  # CLIENT UNBLOCK does not end a pause.

        assert operator.client_unpause()
        writer.expect(later)


def test_user_cannot_be_created_through_the_peer_port(server):
    """An attacker at a member's address could relay a node's handshake to reach this port."""
    assert b'"commands"' in answer_admin_request(server.service, b"ACL SETUSER eve on nopass +@all")

    assert server.service.access.find_user("eve") is None


def test_operator_can_still_check_status_and_unpause_while_clients_are_paused(
    server: TCPServer,
) -> None:
    with client_of(server) as operator:
        operator.execute_command("CLIENT PAUSE 100000")
        reader = RawClient.__new__(RawClient)
        reader.sock = socket.create_connection(server.socket.getsockname(), timeout=WAIT_TIMEOUT_S)
        reader.file = reader.sock.makefile("rb")
        reader.send_lines("PING")
        eventually(lambda: any(c.is_blocked for c in list(server.service.clients.values())), "wait")
        assert b"node1" in operator.execute_command("STATUS").encode()
        assert answer_admin_request(server.service, b"STATUS")

        assert operator.client_unpause()
        reader.expect("+PONG")


def test_paused_write_of_a_killed_client_is_not_executed(
    server: TCPServer,
) -> None:
    """An operator may pause writes precisely in order to kill a client before its write runs."""
    with client_of(server) as operator:
        operator.execute_command("CLIENT PAUSE 100000 WRITE")
        writer = RawClient(server)
        writer.send_lines("INCR n")
        eventually(lambda: operator.info("clients")["blocked_clients"] == 1, "it waits")
        host, port = writer.sock.getsockname()
        assert operator.client_kill(f"{host}:{port}")
        assert operator.client_unpause()

        eventually(lambda: len(operator.client_list()) == 1, "it is gone")
        assert operator.get("n") is None


def test_paused_writes_are_refused_when_the_node_shuts_down(
    server: TCPServer, node: PromptNode
) -> None:
    """The pause applies to the whole cluster, so a shutdown must not release the waiting writes."""
    client = RawClient(server)
    client.send_lines("CLIENT PAUSE 100000 WRITE", "INCR n", "INCR n")
    client.expect("+OK")

    server.close_clients()

    assert [line.split()[0] for line in client.file] == [b"-LOADING"] * 2
    assert b"n" not in node.store.keys


def test_client_unblock_ends_a_blocked_wait_command(server: TCPServer) -> None:
    waiter = RawClient(server)
    with client_of(server) as client:
        number = next(c.id for c in server.service.clients.values())
        assert client.client_unblock(number) == 0

        for line, answer in (("", ":0"), (" ERROR", "-UNBLOCKED")):
            waiter.send_lines("WAIT 5 0")
            eventually(lambda: client.info("clients")["blocked_clients"] == 1, "it waits")
            assert client.execute_command(f"CLIENT UNBLOCK {number}{line}") == 1
            assert waiter.file.readline().decode().startswith(answer)


def test_requests_still_run_while_replies_are_turned_off(server: TCPServer) -> None:
    client = RawClient(server)
    client.send_lines(
        "CLIENT REPLY OFF", "INCR n", "GET n", "NOSUCH", "INCR n", "CLIENT REPLY ON", "GET n"
    )
    client.expect("+OK $1 2")

    client.send_lines("CLIENT REPLY OFF")
    client.send_lines("INCR n")
    client.send_lines("CLIENT REPLY ON")
    client.expect("+OK")
    client.send_lines("GET n")
    client.expect("$1 3")


def test_client_can_skip_the_reply_to_its_next_request(server: TCPServer) -> None:
    client = RawClient(server)
    client.send_lines("CLIENT REPLY SKIP", "INCR n", "INCR n")
    client.expect(":2")
    client.send_lines("CLIENT REPLY SKIP")
    client.sock.sendall(encode_request([b"INCR", b"n"]))
    client.send_lines("INCR n")
    client.expect(":4")


def test_client_reply_skip_command_has_no_effect_while_replies_are_off(
    server: TCPServer, node: PromptNode
) -> None:
    client = RawClient(server)
    client.send_lines(
        "CLIENT REPLY OFF", "CLIENT REPLY SKIP", "PING", "PING", "CLIENT REPLY ON", "ECHO end"
    )

    client.expect("+OK $3 end")


def test_client_setname_rejects_an_overlong_name(server: TCPServer) -> None:
    """ACL LOG and the slow log keep copies of the name, so its length must be bounded."""
    with connect(server) as sock:
        sock.sendall(encode_request([b"CLIENT", b"SETNAME", b"n" * (NAME_BYTES_MAX + 1)]))
        assert sock.recv(1000).startswith(b"-ERR Client names may have")


def test_expired_client_pause_does_not_affect_a_new_one() -> None:
    pause = Pause().extended(5, 0, only_writes=False)

    assert pause.extended(5, 1000, only_writes=True) == Pause(1005, only_writes=True)


@pytest.mark.parametrize("mode", ["SKIP", "OFF"])
def test_replies_cannot_be_turned_off_inside_a_transaction(server: TCPServer, mode: str) -> None:
    client = RawClient(server)

    client.send_lines("MULTI", f"CLIENT REPLY {mode}", "SET a 1", "EXEC", "GET a")

    client.expect("+OK +QUEUED +QUEUED *2")
    assert b"not allowed inside a transaction" in client.file.readline()
    client.expect("+OK $1 1")
