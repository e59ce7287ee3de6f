"""While no node fails, ``kv-proxy`` looks like one standalone Redis to an application."""

import socket
import struct
import subprocess
from contextlib import closing
from shutil import which

import pytest

from kvstore.failover.detector import TOKENS_MAX
from kvstore.manager.node_client import parse_reply
from kvstore.redis import NotExactlyOnceWarning, Redis
from tests.kvstore.proxy.application import CLOSED, packed
from tests.kvstore.redis_client.proxy import Proxy as FaultyLink
from tests.support.processes.cluster import eventually
from tests.support.processes.proxy import ProxyProcess

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def link(cluster):
    """Yield a link to a secondary, into which a test can inject faults."""
    with closing(FaultyLink(cluster.nodes[1].port)) as opened:
        yield opened


@pytest.fixture(scope="module")
def proxy(link, pool_flags):
    with ProxyProcess([link.address], *pool_flags) as started:
        yield started


@pytest.fixture
def app(proxy, direct, connect):
    return connect(proxy)


def test_proxy_presents_a_secondary_as_a_master_without_replicas(app):
    assert app.ask("ROLE")[::2] == [b"master", []]
    assert b"role:master\r\nconnected_slaves:0\r\n" in app.ask("INFO replication")
    assert app.ask("HELLO 2")[8:12] == [b"mode", b"standalone", b"role", b"master"]
    assert app.ask("CONFIG GET slaveof") == [b"slaveof", b""]
    assert app.ask_all("MULTI", "ROLE", "EXEC")[2][0][0] == b"master"
    assert app.ask("CLUSTER SLOTS") == "ERR This instance has cluster support disabled"
    assert app.ask("SENTINEL MASTERS").startswith("ERR unknown command 'SENTINEL'")


@pytest.mark.parametrize("line", ["once hello", "PSYNC ? -1", "SYNC", "REPLCONF ACK 1", "BACKUP"])
def test_command_that_the_proxy_refuses_aborts_the_transaction(app, line):
    first, refusal, last = app.ask_all("INCR n", line, "INCR n")
    *_, queued, aborted = app.ask_all("MULTI", "INCR n", line, "EXEC")

    assert (first, last, app.ask("GET n")) == (1, 2, b"2")
    assert "kv-proxy" in refusal
    assert (queued, aborted.split()[0]) == (refusal, "EXECABORT")


def test_cluster_manager_explains_that_a_proxy_address_is_not_a_node_address(app):
    app.sock.sendall(b"STATUS\n")

    with pytest.raises(ValueError, match="kv-proxy or Redis: give the address of a node"):
        parse_reply(app.sock.recv(100))


def test_client_library_treats_the_proxy_as_plain_redis(proxy, direct):
    with Redis(host="localhost", port=proxy.port) as client, pytest.warns(NotExactlyOnceWarning):
        assert client.incr("n") == 1


@pytest.mark.parametrize(
    "data",
    [
        b'PING\r\nSET a "x y"\r\n\r\nGET a\n*0\r\n' + packed("GET a"),
        packed(
            "CLIENT REPLY OFF", "INCR n", "NOSUCH", "CLIENT REPLY SKIP", "CLIENT REPLY ON", "GET n"
        ),
        packed(
            "CLIENT REPLY SKIP", "INCR n", "INCR n", "CLIENT REPLY SKIP", "CLIENT GETNAME", "GET n"
        ),
        packed("CLIENT REPLY OFF", "INCR n", "RESET", "GET n", "CLIENT REPLY NO", "CLIENT"),
        packed("MULTI", "CLIENT REPLY OFF", "INCR n", "EXEC", "GET n"),
        packed("INCR n", "QUIT", "INCR n"),
        packed("INCR n") + b"*1\r\n$x\r\n" + packed("INCR n"),
        packed("INCR n") + b"POST / HTTP/1.1\r\n" + packed("INCR n"),
        packed("INCR n") + packed("INCR n")[:-3],
        packed("INCR n") + b"*2\r\n$3\r\nGET\r\n$70000000\r\n",
        packed("WATCH n", "INCR n", "MULTI", "WATCH n", "INCR n", "EXEC", "EXEC", "DISCARD"),
        packed(
            "MULTI", "SELECT 1", "BLPOP q 0", "SUBSCRIBE a", "DISCARD", "MULTI", "BLPOP q 0", "EXEC"
        ),
        packed(
            "INCR n",
            "SUBSCRIBE a b",
            "PSUBSCRIBE p*",
            "PING",
            "UNSUBSCRIBE",
            "UNSUBSCRIBE",
            "SUBSCRIBE",
        )
        + packed(
            "SSUBSCRIBE s", "PUNSUBSCRIBE", "SUNSUBSCRIBE", "RPUSH l message a b", "LRANGE l 0 9"
        ),
        packed("MULTI", "DISCARD x", "BLPOP q 1", "EXEC", "MULTI", "EXEC x", "BLPOP q", "PING"),
        packed("CLIENT REPLY OFF", "SUBSCRIBE", "CLIENT REPLY ON"),
        packed("SUBSCRIBE a", "RESET", "INCR n", "UNSUBSCRIBE x y", "INCR n"),
        packed("EVAL return{err='REPLYLOST\\32x'} 0", "EVAL return{err='RESUME\\32x'} 0", "INCR n"),
    ],
    ids=lambda data: repr(data[:60]),
)
def test_half_closed_client_gets_the_same_replies_from_the_proxy_as_from_a_node(
    cluster, proxy, direct, connect, data
):
    def outcome(server):
        client = connect(server)
        client.sock.sendall(data)
        client.sock.shutdown(socket.SHUT_WR)
        return repr(client.read_to_end()), direct.ask_all("GET n", "FLUSHALL")

    assert outcome(proxy) == outcome(cluster.nodes[0])


def test_resp3_client_can_run_commands_while_it_is_subscribed(app, direct):
    app.ask("HELLO 3")
    assert app.ask("SUBSCRIBE news") == [b"subscribe", b"news", 1]
    app.send("INCR n", "BLPOP queue 0", "INCR n")
    assert app.read() == 1

    direct.ask("PUBLISH news hello")
    assert app.read() == [b"message", b"news", b"hello"]
    direct.ask("RPUSH queue job")

    assert [app.read(), app.read()] == [[b"queue", b"job"], 2]


@pytest.mark.parametrize("protocol", [2, 3])
def test_blocking_xread_for_new_entries_works_through_the_proxy(app, direct, protocol):
    direct.ask_all("XADD old 5-1 f old", "XADD $ 1-1 f old", "SET text x")
    app.ask(f"HELLO {protocol}")
    assert app.ask("XREAD BLOCK 0 STREAMS old text $ $").startswith("WRONGTYPE")
    assert app.ask("XREAD BLOCK 0 STREAMS old $ $").startswith("ERR Unbalanced")
    assert app.ask_all("MULTI", "XREAD BLOCK 0 STREAMS old $", "EXEC")[2] == [None]
    app.send("INCR n", "XREAD BLOCK 0 STREAMS old new $ $ $ $", "INCR n")
    direct.await_blocked()

    direct.ask("XADD new 1-1 f fresh")

    first, entries, last = (app.read() for _ in range(3))
    assert (first, "fresh" in str(entries), "old" in str(entries), last) == (1, True, False, 2)


def test_proxy_answers_quit_only_after_a_long_pubsub_message_is_complete(app, direct):
    message = "x" * 16_000_000
    app.ask("SUBSCRIBE news")
    direct.ask(f"PUBLISH news {message}")
    app.sock.recv(1, socket.MSG_PEEK)

    app.send("QUIT")

    assert app.read_to_end() == [[b"message", b"news", message.encode()], b"OK"]


@pytest.mark.skipif(not which("redis-cli"), reason="apt-get install redis-tools")
def test_redis_cli_pipe_mode_works_through_the_proxy(proxy, direct):
    command = ["redis-cli", "-p", str(proxy.port), "--pipe"]

    output = subprocess.run(
        command, input=packed(*["INCR n"] * 5000), capture_output=True, check=True
    )

    assert b"errors: 0, replies: 5000" in output.stdout
    assert direct.ask("GET n") == b"5000"


def test_proxy_reuses_the_session_of_a_closed_client_for_the_next_client(
    proxy, link, direct, connect
):
    link.received.clear()
    for count in range(1, 4):
        assert connect(proxy).ask_all("INCR n", "QUIT") == [count, b"OK"]

    assert len({data.split()[6] for data in link.received if b"BATCH" in data}) == 1


# ---- Closed on purpose ----


def kill_by_name(direct, name):
    line = next(each for each in direct.ask("CLIENT LIST").split(b"\n") if name in each)
    assert direct.ask(f"CLIENT KILL ID {line.split()[0][3:].decode()}") == 1


CLOSERS = {
    "kill": lambda direct: kill_by_name(direct, b" name=victim "),
    "kill by user": lambda direct: direct.ask("CLIENT KILL USER ann"),
    "delete the user": lambda direct: direct.ask("ACL DELUSER ann"),
}


@pytest.mark.parametrize("doing", ["", "BLPOP queue 0"])
@pytest.mark.parametrize("how", CLOSERS)
def test_proxy_does_not_reconnect_a_client_that_an_operator_has_killed(app, direct, how, doing):
    direct.ask("ACL SETUSER ann on >secret ~* +@all")
    eventually(
        lambda: app.ask_all("AUTH ann secret", "CLIENT SETNAME victim") == [b"OK"] * 2, "login"
    )
    if doing:
        app.send(doing)
        direct.await_blocked()

    CLOSERS[how](direct)

    assert app.read() == CLOSED


def test_killing_a_user_disconnects_even_a_large_number_of_clients_at_the_proxy(
    proxy, direct, connect, pool_flags
):
    direct.ask("ACL SETUSER many on >secret +ping +client|setname")
    apps = [connect(proxy) for _ in range(TOKENS_MAX + 20)]
    # With so many clients, only those with a name have a connection of their own.
    request, reply = ("PING", b"PONG") if pool_flags else ("CLIENT SETNAME app", b"OK")
    assert all(app.ask_all("AUTH many secret", request)[1] == reply for app in apps)

    killed_count = direct.ask("CLIENT KILL USER many")

    assert 0 < killed_count - (0 if pool_flags else len(apps) - 1) < 10

    assert {app.read() for app in apps} == {CLOSED}


def test_client_that_kills_itself_gets_no_further_request_executed(app, direct):
    own_id = app.ask("CLIENT ID")

    app.send(f"CLIENT KILL ID {own_id} SKIPME no", "INCR n")

    assert app.read_to_end() == [1]
    assert direct.ask("GET n") is None


# ---- Pops whose client leaves ----


@pytest.mark.parametrize("is_reset", [False, True])
def test_proxy_client_that_disconnects_during_blpop_consumes_no_element(app, direct, is_reset):
    app.send("BLPOP queue 0")
    direct.await_blocked()
    app.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))

    app.sock.close()
    direct.ask("RPUSH queue job")

    assert direct.ask("BLPOP queue 0") == [b"queue", b"job"]


def test_element_delivered_by_blpop_is_not_put_back_after_a_tcp_reset(proxy, direct, connect):
    """Jedis closes its connections with a TCP reset."""
    direct.ask("RPUSH queue a b c")
    for element in (b"a", b"b", b"c"):
        app = connect(proxy)
        app.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        assert app.ask("BLPOP queue 0") == [b"queue", element]
        app.sock.close()
        eventually(lambda: not proxy.metric("clients"), "it has gone")

    assert direct.ask("LLEN queue") == 0


def test_blpop_puts_its_element_back_if_the_client_disconnects_mid_reply(app, direct):
    direct.ask(f"RPUSH queue {'x' * 16_000_000}")
    app.send("BLPOP queue 0")
    app.sock.recv(1)

    app.sock.close()

    eventually(lambda: direct.ask("LLEN queue") == 1, "it is back")
