"""``kv-proxy`` while nodes and links fail: on the simulator, and once with real processes."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.kvstore.proxy.application import CLOSED, Application
from tests.kvstore.redis_client.proxy import Proxy as FaultyLink
from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.proxy_process import SimulatedProxy
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401
from tests.support.processes.cluster import ANSWER_S, SHORT_TIMERS, eventually

pytestmark = pytest.mark.proof


def address_of(server):
    return f"{server.host}:{server.port}"


@simulated_fixture
def stack():
    with ExitStack() as exits:
        yield exits


@simulated_fixture
def cluster():
    return Cluster.found(*SHORT_TIMERS)


@simulated_fixture
def make_link():
    """Yield a factory of faulty links to nodes. The test fails if a fault was never triggered."""
    links = []
    yield lambda node: links.append(FaultyLink(node.port, node.host)) or links[-1]
    assert not [fault for link in links for fault in link.faults]


@simulated_fixture
def connect(stack):
    return lambda server: stack.enter_context(Application(server.port, server.host))


@simulated_fixture
def direct(cluster, connect):
    return connect(cluster.primary())


@simulated_fixture
def start_proxy(stack, pool_flags):
    return lambda nodes, *flags: stack.enter_context(
        SimulatedProxy(map(address_of, nodes), *pool_flags, *flags)
    )


@simulated_fixture
def app(proxy, direct, connect):
    return connect(proxy)


@simulated_fixture
def link(cluster, make_link):
    return make_link(cluster.secondaries()[0])


@simulated_fixture
def proxy(link, start_proxy):
    return start_proxy([link])


# ---- One link ----


@simulated
def test_xread_that_could_skip_entries_in_a_failover_gets_an_error(app, link, direct):
    direct.ask("ACL SETUSER ann on >secret ~* +xread")
    app.ask("AUTH ann secret")
    link.hold_request(b"XREAD")

    reply = app.ask("XREAD BLOCK 1000 STREAMS s $")

    assert "read from an id" in reply


@simulated
def test_proxy_restores_the_connection_state_after_a_reconnect(app, link, direct):
    direct.ask("ACL SETUSER ann on >secret ~* +@all")
    app.ask_all("HELLO 3 AUTH ann secret SETNAME worker", "SELECT 2", "WATCH n", "MULTI", "INCR n")

    link.break_connections()

    assert app.ask_all("EXEC", "ACL WHOAMI", "CLIENT GETNAME") == [[1], b"ann", b"worker"]
    assert b" db=2 " in (info := app.ask("CLIENT INFO")) and b" resp=3" in info


@simulated
def test_exec_fails_if_a_watched_key_changed_while_the_proxy_reconnected(app, link, direct):
    app.ask("WATCH n")
    link.break_connections()
    direct.ask("SET n 5")

    assert app.ask_all("MULTI", "INCR n", "EXEC")[2] is None


@simulated
def test_proxy_notices_a_watched_key_that_came_and_went_while_it_reconnected(app, link, direct):
    for key, reply in (("n", None), ("other", [1])):
        app.ask("WATCH n")
        link.break_connections()
        direct.ask_all(f"SET {key} 5", f"DEL {key}")

        assert app.ask_all("MULTI", "INCR n", "EXEC")[2] == reply


@simulated
def test_client_id_stays_valid_after_a_proxy_reconnect(app, link, direct, proxy, connect):
    own_id = app.ask("CLIENT ID")
    link.lose_reply(b"INCR")
    assert app.ask("INCR n") == 1
    assert app.ask(f"CLIENT LIST ID {own_id}").startswith(b"id=%d " % app.ask("CLIENT ID"))
    app.send("BLPOP queue 0")
    direct.await_blocked()

    assert connect(proxy).ask(f"CLIENT UNBLOCK {own_id}") == 1
    assert app.read() is None


@simulated
def test_idle_client_can_still_be_killed_after_the_proxy_reconnects(app, link, direct):
    first_id = app.ask_all("CLIENT SETNAME idle", "CLIENT ID")[1]
    link.break_connections()

    def moved_id():
        found = re.search(rb"id=(\d+) .* name=idle .* cmd=once", direct.ask("CLIENT LIST"))
        return found and int(found[1]) != first_id and int(found[1])

    def is_killed():
        return (own_id := moved_id()) and direct.ask(f"CLIENT KILL ID {own_id}")

    eventually(is_killed, "it is listed again")

    assert app.read() == CLOSED


@pytest.mark.parametrize("line", ["MONITOR", "FOLLOW *"])
@simulated
def test_proxy_closes_a_client_whose_pushes_no_other_node_can_continue(app, link, line):
    app.ask(line)

    link.break_connections()

    assert all(isinstance(each, bytes | list) for each in app.read_to_end())


@pytest.mark.parametrize("protocol", [2, 3])
@simulated
def test_long_message_that_a_failure_cuts_off_arrives_whole(app, link, direct, protocol):
    app.ask_all(f"HELLO {protocol}", "SUBSCRIBE news")
    text = "".join(map(str, range(600_000)))
    rests_bytes = [1_500_000, 500_000, 2_500_000]  # how much of it each connection delivers

    def cut(client, data):
        if rests_bytes and len(data) >= rests_bytes[0]:
            client.sendall(data[: rests_bytes.pop(0)])
            raise OSError
        if rests_bytes:
            rests_bytes[0] -= len(data)
        client.sendall(data)

    link.on_reply = cut
    direct.ask_all(f"PUBLISH news {text}", "PUBLISH news end")

    assert [app.read()[2] for _ in range(2)] == [text.encode(), b"end"]
    assert not rests_bytes


@simulated
def test_proxy_closes_a_subscriber_that_no_node_continues(app, link, direct):
    direct.ask("ACL SETUSER ann on >secret &news +subscribe")
    app.ask_all("AUTH ann secret", "SUBSCRIBE news")
    link.hold_request(b"RESUBSCRIBE", lambda: direct.ask("ACL SETUSER ann resetchannels"))

    link.break_connections()

    assert app.read_to_end() == []


@simulated
def test_proxy_sends_pending_replies_before_closing_a_tracking_client(app, link, direct):
    """The cache can't continue, because its target is not a client of the proxy."""
    app.send("HELLO 3", f"CLIENT TRACKING ON REDIRECT {direct.ask('CLIENT ID')}", "PING")
    while app.read() != b"PONG":
        pass
    link.lose_reply(b"INCR")

    app.send("INCR n", "INCR n", "GET n")

    assert [each for each in app.read_to_end() if type(each) is not list] == [1, 2, b"2"]


@simulated
def test_write_has_an_unknown_outcome_if_its_large_reply_is_lost(app, link, direct):
    direct.ask("SETRANGE long 3000000 x")
    app.ask("PING")
    link.lose_reply(b"GETDEL")

    assert app.ask("GETDEL long").startswith("UNKNOWN the request was executed once")
    assert app.ask("EXISTS long") == 0


@simulated
def test_proxy_does_not_resend_a_partly_forwarded_reply(app, link, direct):
    direct.ask("SETRANGE long 30000000 x")
    app.send("GET long")
    first = app.sock.recv(100)

    link.break_connections()

    rest = b"".join(iter(lambda: app.sock.recv(1 << 20), b""))
    assert (first + rest).count(b"$") == 1


@simulated
def test_proxy_errors_in_an_outage_say_which_requests_may_have_executed(
    make_link, start_proxy, connect
):
    alone = Cluster.found(count=1)
    link = make_link(alone.nodes[0])
    proxy = start_proxy([link], "--failover-timeout=0.5")
    app = connect(proxy)
    app.ask("PING")
    link.lose_reply(b"INCR", meanwhile=lambda: (alone.nodes[0].kill(), link.close()))

    app.send("GET a", "INCR n", "CLIENT REPLY ON", "INCR n")

    replies = app.read_to_end()
    other = connect(proxy).ask("INCR n")
    assert [reply.split()[0] for reply in (*replies, other)] == [*["UNKNOWN"] * 4, "LOADING"]
    assert ["did not execute" in reply for reply in replies] == [True, False, True, True]
    assert proxy.metric("unknown_requests_total") == 1
    eventually(lambda: proxy.get("/readyz")[0] == 503, "it is not ready")
    assert proxy.get("/livez")[0] == 200


@simulated
def test_proxy_sends_no_credentials_or_requests_to_a_different_cluster(
    make_link, start_proxy, connect
):
    own, other = (Cluster.found(count=1, name=name) for name in ("own", "other"))
    link = make_link(own.nodes[0])
    app = connect(start_proxy([link], "--failover-timeout=0.5"))
    assert app.ask_all("ACL SETUSER ann on >secret ~* +@all", "AUTH ann secret") == [b"OK"] * 2
    link.node_host = other.nodes[0].host
    own.nodes[0].kill()
    link.break_connections()  # so that no old connection to the dead node takes the request

    assert app.ask("GET stray").startswith("LOADING")

    assert b"stray" not in b"".join(link.received)
    assert "wrong password" not in other.nodes[0].log()


@simulated
def test_proxy_holds_a_request_until_the_cluster_has_started(start_proxy, connect):
    late = Cluster.found(count=1)
    late.nodes[0].kill()
    proxy = start_proxy(late.nodes)
    app = connect(proxy)
    app.send("INCR n")
    assert proxy.get("/readyz")[0] == 503

    late.nodes[0].start()

    assert app.read() == 1
    eventually(lambda: proxy.get("/readyz")[0] == 200, "it is ready")


# ---- Nodes that fail ----


@pytest.mark.parametrize("fault", ["kill", "freeze", "partition", "restart"])
@simulated
def test_proxy_clients_survive_the_failure_of_the_only_configured_node(
    cluster, direct, start_proxy, connect, stack, fault
):
    own = cluster.primary()
    faults = {
        "kill": own.kill,
        "freeze": lambda: stack.enter_context(own.frozen()),
        "partition": lambda: stack.enter_context(own.cut_off()),
        "restart": lambda: (own.kill(), own.start(), cluster.await_ready()),
    }
    check_failover(start_proxy([own], "--silence-timeout=1"), own, faults[fault], direct, connect)


@pytest.mark.cluster
def test_proxy_clients_survive_the_kill_of_a_real_node(cluster, direct, start_proxy, connect):
    """This test is not simulated, so its fixtures are those of ``conftest.py``."""
    own = cluster.primary()
    check_failover(start_proxy([own]), own, lambda: cluster.kill(own), direct, connect)
    cluster.restart(own)


def check_failover(proxy, own, fail, direct, connect):
    """Check that idle, blocked and writing clients notice nothing when the proxy's node fails."""
    idle, consumer, *writers = (connect(proxy) for _ in range(4))
    idle.ask("SELECT 1")
    consumer.send("BLPOP queue 0")
    direct.await_blocked()
    has_failed = threading.Event()

    def count(writer, key):
        value = 0
        while not has_failed.is_set():
            assert writer.ask(f"INCR {key}") == (value := value + 1)
        assert writer.ask(f"INCR {key}") == value + 1

    with ThreadPoolExecutor() as threads:
        counters = [threads.submit(count, *each) for each in zip(writers, "ab", strict=True)]
        try:
            eventually(lambda: direct.ask("EXISTS a b") == 2, "both write")
            fail()
            has_failed.set()
            assert [counter.result(ANSWER_S) for counter in counters] == [None, None]

            assert idle.ask_all("SET a 1", "SELECT 0", "RPUSH queue job") == [b"OK", b"OK", 1]
            assert consumer.read() == [b"queue", b"job"]
            assert f"moved from={address_of(own)} " in proxy.log()
        finally:
            has_failed.set()


# ---- SIGTERM ----


@simulated
def test_proxy_finishes_in_flight_writes_but_closes_blocked_clients_on_sigterm(
    cluster, direct, start_proxy, connect
):
    proxy = start_proxy(cluster.nodes)
    idle, consumer, writer = (connect(proxy) for _ in range(3))
    assert [each.ask("PING") for each in (idle, consumer, writer)] == [b"PONG"] * 3
    consumer.send("BLPOP queue 0")
    direct.await_blocked()
    direct.ask("CLIENT PAUSE 600000 WRITE")
    writer.send("INCR n", "INCR n")
    direct.await_blocked(2)

    proxy.terminate()

    assert [idle.read(), consumer.read()] == [CLOSED, CLOSED]
    direct.ask("CLIENT UNPAUSE")
    assert writer.read_to_end() == [1, 2]
    assert proxy.process.wait(ANSWER_S) == 0
