"""What client libraries assume of a single Redis also holds behind ``kv-proxy``, on real nodes.

``test_cuts.py`` covers clients that time out. docs/PROXY.md says what a failover does to a
connection's state.
"""

import threading
from concurrent.futures import ThreadPoolExecutor
from socket import SHUT_WR

import pytest

from kvstore.failover.sent_scripts import CONNECTION_SCRIPTS_MAX
from kvstore.node.scripts.script_cache import sha_of
from kvstore.testing import Cluster
from tests.kvstore.proxy.application import CLOSED, packed
from tests.support.processes.cluster import ANSWER_S, STEADY_TIMERS, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

CODE = "return(7)"
SHA = sha_of(CODE.encode()).decode()


@pytest.fixture
def link(cluster, make_link):
    return make_link(cluster.nodes[1])


@pytest.fixture
def proxy(link, start_proxy, direct):
    return start_proxy([link], "--silence-timeout=20")


@pytest.fixture
def app(proxy, connect):
    return connect(proxy)


# ---- While the socket stays open ----

# For each kind of connection state: the commands that set it, the commands that show it, and a text
# that the last reply must contain.
STATES = {
    "user": (["AUTH ann x"], ["ACL WHOAMI"], "ann"),
    "protocol": (["HELLO 3"], ["CLIENT INFO"], " resp=3"),
    "database": (["SELECT 3"], ["CLIENT INFO"], " db=3 "),
    "name": (["CLIENT SETNAME a"], ["CLIENT GETNAME"], "b'a'"),
    "library": (["CLIENT SETINFO LIB-NAME a"], ["CLIENT INFO"], " lib-name=a "),
    "no-touch": (["CLIENT NO-TOUCH ON"], ["CLIENT INFO"], " flags=T "),
    "readonly": (["READONLY"], ["CLIENT INFO"], " flags=r "),
    "transaction": (["MULTI", "ECHO a"], ["EXEC"], "[b'a']"),
    "script": ([f"EVAL {CODE}+1 0"], [f"EVALSHA {sha_of(b'return(7)+1').decode()} 0"], "8"),
    "read-only script": ([f"EVAL_RO {CODE} 0"], [f"EVALSHA_RO {SHA} 0"], "7"),
    "script of a transaction": (
        ["MULTI", f"EVAL {CODE}+2 0", "EXEC"],
        ["MULTI", f"EVALSHA {sha_of(b'return(7)+2').decode().upper()} 0", "EXEC"],
        "[9]",
    ),
    "writing script": (
        ["EVAL return(redis.call('INCR','n')) 0"],
        ["EVALSHA " + sha_of(b"return(redis.call('INCR','n'))").decode() + " 0"],
        "2",
    ),
    "script exists": (
        [f"EVAL {CODE}+3 0"],
        [f"SCRIPT EXISTS {sha_of(b'return(7)+3').decode()}"],
        "[1]",
    ),
    "loaded script": (
        [f"SCRIPT LOAD {CODE}+4"],
        [f"EVALSHA {sha_of(b'return(7)+4').decode()} 0"],
        "11",
    ),
}


@pytest.mark.parametrize(
    "victim",
    [
        "its node, the primary",
        pytest.param("its node", marks=pytest.mark.exhaustive),
        "the primary",
    ],
)
def test_proxy_preserves_connection_state_when_a_node_dies(start_proxy, connect, victim):
    with Cluster(3, args=STEADY_TIMERS) as own:
        primary = own.primary()
        nodes = sorted(own.nodes, key=lambda each: (each is primary) != ("," in victim))
        connect(primary).ask("ACL SETUSER ann on nopass +@all ~*")
        proxy = start_proxy(nodes)
        apps = {name: connect(proxy) for name in STATES}
        for name, app in apps.items():
            assert not [each for each in app.ask_all(*STATES[name][0]) if isinstance(each, str)]

        own.kill((nodes[0] if "its node" in victim else primary).name)

        for name, app in apps.items():
            _, questions, expected = STATES[name]
            reply = app.ask_all(*questions)[-1]
            assert not isinstance(reply, str) and expected in repr(reply), (name, reply)


@pytest.mark.parametrize("is_in_flight", [False, True])
def test_proxy_disconnects_a_client_whose_script_was_lost_in_a_failover(
    app, link, direct, is_in_flight
):
    app.ask_all(f"EVAL {CODE} 0", *[f"EVAL return({n}.5) 0" for n in range(CONNECTION_SCRIPTS_MAX)])
    direct.ask("SCRIPT FLUSH")  # simulate a failover to a node that lacks the scripts
    transaction = "MULTI", "INCR n", f"EVALSHA {SHA} 0", "EXEC"
    if is_in_flight:
        link.hold_request(b"EXEC")
    else:
        link.lose_reply(b"ECHO")
        assert app.ask_all("ECHO a", f"EVALSHA {sha_of(b'return(1.5)').decode()} 0") == [b"a", 1]

    app.send(*transaction)

    assert [reply.split()[0] for reply in app.read_to_end()] == ["UNKNOWN"] * 4 * is_in_flight
    assert direct.ask("GET n") is None


@pytest.mark.parametrize("flush", ["SCRIPT FLUSH", "SCRIPT FLUSH refused"])
def test_proxy_does_not_reload_a_script_that_the_client_has_flushed(app, link, direct, flush):
    app.ask_all(f"EVAL {CODE} 0", flush, "EVAL return(8) 0")
    direct.ask("SCRIPT FLUSH")  # simulate a failover to a node that lacks the scripts
    link.lose_reply(b"ECHO")
    app.ask("ECHO move")

    before, after = app.ask_all(f"EVALSHA {SHA} 0", f"EVALSHA {sha_of(b'return(8)').decode()} 0")

    assert (before == 7, after) == (flush.endswith("refused"), 8)


@pytest.mark.parametrize(
    "lines", [["{}"], ["INCR n", "MULTI", "{}", "EXEC"]], ids=["alone", "MULTI"]
)
def test_one_client_cannot_evict_the_scripts_of_another_from_the_proxy(
    app, proxy, connect, direct, lines
):
    code, neighbor = f"return({len(lines)}+redis.call('INCR','calls'))", connect(proxy)
    app.ask(f"EVAL {code} 0")
    for number in range(17):
        assert neighbor.ask(f"EVAL return({number})--{len(lines)}{'x' * 4_000_000} 0") == number

    replies = app.ask_all(
        *[each.format(f"EVALSHA {sha_of(code.encode()).decode()} 0") for each in lines]
    )

    assert replies in ([3], [1, b"OK", b"QUEUED", [6]])
    assert neighbor.ask(f"EVALSHA {'0' * 40} 0").startswith("NOSCRIPT")


# ---- Clients that leave ----


@pytest.mark.parametrize("behind_count", [0, 5000], ids=["alone", "in a long pipeline"])
def test_delayed_write_of_a_disconnected_client_does_not_overwrite_a_later_write(
    app, link, proxy, direct, connect, behind_count
):
    app.ask_all("CLIENT SETINFO LIB-NAME hasty", "CLIENT SETNAME shop")
    has_arrived, has_left = threading.Event(), threading.Event()
    link.hold_request(b"unpaid", meanwhile=lambda: (has_arrived.set(), has_left.wait(ANSWER_S)))
    app.send("SET order unpaid", *["SET other " + "x" * 1000] * behind_count)
    assert has_arrived.wait(ANSWER_S)

    app.sock.close()
    eventually(lambda: proxy.metric("abandoning_clients_total") == 1, "it is counted")
    has_left.set()

    assert connect(proxy).ask("SET order paid") == b"OK"
    link.deliver_late()
    assert direct.ask("GET order") == b"paid"
    assert "left with a write in flight" in proxy.log()
    assert "client='shop hasty'" in proxy.log()


def test_proxy_keeps_the_write_order_of_clients_that_close_without_reading(proxy, direct, connect):
    direct.ask("CLIENT PAUSE 600000 WRITE")
    for number in range(1, 6):
        app = connect(proxy)
        app.send(f"RPUSH order {number}")
        app.sock.shutdown(SHUT_WR)
        eventually(lambda n=number: proxy.metric("abandoning_clients_total") == n, "it has left")
    assert direct.ask("CLIENT LIST").count(b"cmd=rpush") <= 1

    direct.ask("CLIENT UNPAUSE")

    assert app.read_to_end() == [5]
    assert direct.ask("LRANGE order 0 -1") == [b"1", b"2", b"3", b"4", b"5"]


def test_proxy_executes_concurrent_half_closed_pipelines_completely(proxy, direct, connect):
    def send_and_half_close(app):
        app.send(*["INCR n"] * 1500)
        app.sock.shutdown(SHUT_WR)
        return app.read_to_end()

    with ThreadPoolExecutor(4) as pool:
        replies = [*pool.map(send_and_half_close, [connect(proxy) for _ in range(12)])]

    assert sorted(reply for each in replies for reply in each) == [*range(1, 18_001)]


# ---- Nothing invites a repeat ----


def break_within_a_long_reply(link):
    """Break the connections to the node once, after 2 MB of replies."""
    sent_bytes, pass_on = 0, link.on_reply

    def break_within_the_reply(client, data):
        nonlocal sent_bytes
        if sent_bytes + len(data) < 2_000_000:
            sent_bytes += len(data)
            pass_on(client, data)
        else:
            pass_on(client, data[: 2_000_000 - sent_bytes])
            link.on_reply = pass_on
            link.break_connections()

    link.on_reply = break_within_the_reply
    return pass_on


@pytest.mark.parametrize(
    "pipelines",
    [
        [["MULTI", "GET long", "INCR n", "EXEC"]],
        [["MULTI", "INCR n"], ["GET long", "EXEC"]],
        [["INCR n"], ["MULTI", "SCRIPT LOAD return"], ["GET long", "EXEC"]],
        [["INCR n", *["PING"] * 2000, "MULTI", "GET long", "EXEC"]],
    ],
    ids=["in_it", "queued_earlier", "of_no_key", "in_an_earlier_batch"],
)
def test_long_reply_of_a_transaction_is_not_cut_beside_a_write(app, link, direct, pipelines):
    direct.ask("SETRANGE long 3000000 x")
    app.ask("PING")
    pass_on = break_within_a_long_reply(link)

    replies = [app.ask_all(*lines) for lines in pipelines]

    assert link.on_reply == pass_on
    assert replies[-1][-1] is not CLOSED
    assert direct.ask("GET n") == b"1"


@pytest.mark.parametrize("lines", [("GET long", "INCR n"), ("INCR n", "GET long")])
def test_long_reply_pipelined_with_a_write_survives_a_proxy_reconnect(app, link, direct, lines):
    direct.ask("SETRANGE long 3000000 x")
    app.ask("PING")
    pass_on = break_within_a_long_reply(link)
    replies = dict(zip(lines, app.ask_all(*lines), strict=True))

    assert link.on_reply == pass_on
    assert (len(replies["GET long"]), replies["INCR n"]) == (3_000_001, 1)


def test_proxy_does_not_retry_a_read_that_would_see_a_later_write(app, link, direct):
    direct.ask("SETRANGE long 3000000 x")
    app.ask("PING")
    link.lose_reply(b"APPEND", meanwhile=lambda: eventually(is_appended, "it is executed"))

    def is_appended():
        return direct.ask("STRLEN long") == 3_000_002

    read, length = app.ask_all("GET long", "APPEND long y")

    assert read.startswith("ERR the reply to this read was lost") and length == 3_000_002


def test_proxy_answers_every_request_of_a_long_pipeline_in_an_outage(
    make_link, start_proxy, connect
):
    with Cluster(1) as alone:
        link = make_link(alone.nodes[0])
        app = connect(start_proxy([link], "--failover-timeout=0.5"))
        app.ask("PING")
        link.lose_reply(b"INCR", meanwhile=lambda: (alone.kill("node1"), link.close()))
        lines = ["INCR n", *["SET a " + "x" * 1000] * 3000]

        app.sock.sendall(packed(*lines))

        assert {app.read().split()[0] for _ in lines} == {"UNKNOWN"}
        assert app.read() == CLOSED


def test_proxy_finishes_a_partly_received_write_before_shutting_down(app, proxy, connect):
    idle, data = connect(proxy), packed("INCR n", "INCR n")
    idle.ask("PING")
    app.sock.sendall(data[:-5])
    assert app.read() == 1
    proxy.terminate()
    assert idle.read() == CLOSED

    app.sock.sendall(data[-5:])

    assert app.read_to_end() == [2]


@pytest.mark.exhaustive  # slow, because it waits for the proxy's DRAIN_S
def test_proxy_reports_an_unknown_outcome_for_writes_pending_at_shutdown(app, proxy, direct):
    direct.ask("CLIENT PAUSE 600000 WRITE")
    app.send("INCR n")
    direct.await_blocked()

    proxy.terminate()

    try:
        assert [reply.split()[0] for reply in app.read_to_end()] == ["UNKNOWN"]
        assert proxy.process.wait(ANSWER_S) == 0
    finally:
        direct.ask("CLIENT UNPAUSE")
