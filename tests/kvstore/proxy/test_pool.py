"""Clients of ``kv-proxy --pool`` share connections, and none of them can tell. These run on the simulator.

The other modules of this folder run both with and without the pool.
"""

import socket
import struct
import threading
import time
from contextlib import ExitStack
from random import Random

import pytest

from kvstore.proxy.pool_group import IDLE_S
from tests.kvstore.proxy.application import CLOSED, Application
from tests.kvstore.proxy.pooled_site import ANN, BOB, FEW, Site
from tests.simulated.whole_system.cluster import eventually
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401

pytestmark = pytest.mark.proof


@simulated_fixture
def stack():
    with ExitStack() as exits:
        yield exits


@simulated_fixture
def site(stack):
    return Site(stack)


# ---- Sharing ----


@simulated
def test_proxy_pool_serves_many_clients_over_a_few_connections(site):
    apps = [site.connect(ANN, "SELECT 1") for _ in range(50)]

    assert [app.ask("INCR n") for app in apps] == [*range(1, 51)]
    assert site.count_connections() <= FEW
    assert site.proxy.metric("clients") == 50
    assert 2 <= site.proxy.metric("pooled_connections") <= FEW


@pytest.mark.parametrize(
    "handshake",
    [
        [],
        [ANN, "SELECT 3"],
        ["HELLO 3 AUTH ann secret", "CLIENT SETINFO LIB-NAME x", "CLIENT SETINFO LIB-VER 1"],
    ],
    ids=["none", "phpredis", "redis-py"],
)
@simulated
def test_proxy_pool_opens_no_new_node_connection_for_short_lived_clients(site, handshake):
    def visit() -> None:
        with site.connect(*handshake) as app:
            assert app.ask("CLIENT MAINT_NOTIFICATIONS ON").startswith("ERR unknown subcommand")
            assert isinstance(app.ask("INCR n"), int)
        time.sleep(0.01)

    for _ in range(5):
        visit()
    before = site.count_accepted()
    for _ in range(30):
        visit()

    # The test itself and the proxy's monitor open a few connections.
    assert site.count_accepted() - before <= 3


@simulated
def test_burst_of_clients_does_not_make_the_proxy_open_one_connection_each(site):
    apps = [site.connect() for _ in range(100)]
    before = site.count_accepted()

    for app in apps:
        app.send(ANN, "ACL WHOAMI")

    assert {(app.read(), app.read()) for app in apps} == {(b"OK", b"ann")}
    assert site.count_accepted() - before <= 50


@simulated
def test_blocked_pops_do_not_starve_other_clients_of_the_proxy_pool(site):
    app, workers = site.connect("PING"), [site.connect("PING") for _ in range(30)]
    for worker in workers:
        worker.send("BLPOP jobs 3")
    site.admin.await_blocked(30)
    began_s = history.now_s

    assert app.ask("INCR n") == 1
    assert history.now_s - began_s < 0.1
    assert site.count_kept("blocked") == 30

    assert {worker.read() for worker in workers} == {None}
    time.sleep(IDLE_S + 1)
    assert site.count_connections() <= FEW
    assert {worker.ask("GET n") for worker in workers} == {b"1"}


@simulated
def test_proxy_pool_closes_its_connections_after_all_clients_have_left(site):
    for app in [site.connect(login, f"SELECT {n}") for login in (ANN, BOB) for n in (1, 1, 2)]:
        app.sock.close()

    time.sleep(IDLE_S + 1)

    assert site.proxy.metric("pooled_connections") == 0
    assert b" user=ann " not in site.admin.ask("CLIENT LIST")


@pytest.mark.parametrize("fault", ["kill", "hang"])
@simulated
def test_proxy_pool_reconnects_only_a_few_connections_in_a_failover(site, fault):
    apps = [site.connect(ANN, f"SET {number} 0") for number in range(60)]
    time.sleep(1)

    with ExitStack() as stack:
        site.primary.kill() if fault == "kill" else stack.enter_context(site.primary.frozen())
        assert [app.ask(f"INCR {number}") for number, app in enumerate(apps)] == [1] * len(apps)
        time.sleep(2)  # Without the pool, idle connections would move meanwhile.

        assert site.proxy.metric("resumed_connections_total") <= FEW
        assert site.proxy.metric("pooled_connections") <= FEW


@simulated
def test_pooled_clients_get_an_error_if_all_nodes_stay_down_too_long(stack):
    site = Site(stack, proxy_flags=["--failover-timeout=3"])
    apps = [site.connect("PING") for _ in range(8)]
    for node in site.cluster.nodes:
        node.kill()
    time.sleep(1)
    began_s = history.now_s

    for app in apps:
        app.send("INCR n")

    assert {app.read().split()[0] for app in apps} == {"LOADING"}
    assert 3 <= history.now_s - began_s < 4


# ---- Nothing of one client reaches another ----


@simulated
def test_proxy_pool_never_gives_a_disconnected_clients_reply_to_another_client(site):
    leaver, other = site.connect("SET mine secret"), site.connect("SET yours public")
    assert leaver.ask("PING") == b"PONG"
    site.admin.ask("CLIENT PAUSE 1000 ALL")
    leaver.send("GET mine")
    time.sleep(0.3)

    leaver.sock.close()
    time.sleep(0.6)

    assert other.ask_all("GET yours", "PING") == [b"public", b"PONG"]


@pytest.mark.parametrize("is_reset", [False, True], ids=["eof", "reset"])
@simulated
def test_blpop_of_a_disconnected_client_leaks_no_element_to_another_client(site, is_reset):
    """An EOF withdraws the pop first. After a reset, the client is closed with its reply due."""
    leaver, other = site.connect("PING"), site.connect("SET yours public")
    leaver.send("BLPOP mine 0")
    site.admin.await_blocked(1)
    leaver.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))

    leaver.sock.close()
    time.sleep(0.6)
    site.admin.ask("RPUSH mine secret")

    assert other.ask_all("GET yours", "LRANGE mine 0 -1") == [b"public", [b"secret"]]


@simulated
def test_hello_command_does_not_reveal_the_id_of_a_shared_connection(site):
    def ask_id(line: str) -> int:
        reply = site.connect().ask(line)
        return reply[reply.index(b"id") + 1]

    assert ask_id("HELLO 2") == 0
    assert site.connect().ask("CLIENT TRACKING ON REDIRECT 0").startswith("ERR")
    assert site.admin.ask(f"CLIENT KILL ID {ask_id('HELLO 2 SETNAME mine')}") == 1


@simulated
def test_client_that_leaves_the_pool_is_listed_with_its_own_library(site):
    setups = ((f"CLIENT SETINFO LIB-NAME l{n}", f"CLIENT SETINFO LIB-VER {n}") for n in range(9))
    apps = [site.connect(*each) for each in setups]

    for n, app in enumerate(apps):
        assert app.ask("CLIENT INFO").endswith(b" lib-name=l%d lib-ver=%d\n" % (n, n))


@simulated
def test_each_pooled_client_keeps_its_own_connection_settings(site):
    profiles = [
        (login, database, protocol)
        for login in ("AUTH default any", ANN, BOB)
        for database in (0, 1)
        for protocol in (2, 3)
    ]
    apps = [
        (site.connect(login, f"SELECT {database}", f"HELLO {protocol}"), login, database, protocol)
        for login, database, protocol in profiles * 2
    ]
    site.admin.ask_all("SET place 0", "SELECT 1", "SET place 1")

    for app, login, database, protocol in apps * 2:
        user, place, hello = app.ask_all("ACL WHOAMI", "GET place", "HELLO")
        assert (user, place) == (login.split()[1].encode(), b"%d" % database)
        # the test client does not decode RESP3 maps
        assert isinstance(hello, list) == (protocol == 2)


@pytest.mark.parametrize("is_pipelined", [False, True])
@simulated
def test_failed_auth_leaves_a_pooled_client_with_its_former_user(site, is_pipelined):
    """The pool still has connections that logged in with Ann's old password."""
    ann, bob = site.connect(ANN, "PING"), site.connect(BOB, "PING")
    site.admin.ask("ACL SETUSER ann <secret >new")
    time.sleep(0.5)

    bob.send(ANN)
    if is_pipelined:
        time.sleep(0.0002)
    else:
        assert bob.read().startswith("WRONGPASS")
    bob.send("ACL WHOAMI")

    assert [bob.read() for _ in range(1 + is_pipelined)][-1] == b"bob"
    assert ann.ask("ACL WHOAMI") == b"ann"


@simulated
def test_switching_databases_in_a_pipeline_does_not_affect_other_pooled_clients(site):
    site.admin.ask_all("SET place 0", "SELECT 1", "SET place 1")
    piped, queued, other = (site.connect("PING") for _ in range(3))

    assert piped.ask_all("SELECT 1", "GET place") == [b"OK", b"1"]
    assert other.ask("GET place") == b"0"
    assert queued.ask_all("MULTI", "SELECT 1", "EXEC")[2] == [b"OK"]

    assert [app.ask("GET place") for app in (other, piped, queued)] == [b"0", b"1", b"1"]


@pytest.mark.parametrize(("key", "outcome"), [("n", None), ("other", [1])])
@simulated
def test_watch_command_works_for_clients_that_share_pooled_connections(site, key, outcome):
    watcher, other = site.connect("WATCH n"), site.connect()

    assert other.ask_all("MULTI", f"SET {key} 5", "EXEC") == [b"OK", b"QUEUED", [b"OK"]]

    assert site.count_kept("transaction") == 1
    assert watcher.ask_all("MULTI", "INCR n", "EXEC")[2] == outcome
    assert site.count_kept("transaction") == 0


@pytest.mark.parametrize("line", ["MULTI", "WATCH n"])
@simulated
def test_abandoned_transaction_affects_no_other_pooled_client(site, line):
    other = site.connect("PING")
    site.connect(line).sock.close()
    time.sleep(0.1)

    assert other.ask("INCR n") == 1
    assert other.ask_all("MULTI", "INCR n", "EXEC")[2] == [2]


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("SUBSCRIBE news", "subscription"),
        ("MONITOR", "subscription"),
        ("CLIENT TRACKING ON", "tracking"),
        ("CLIENT SETNAME worker", "name"),
        ("HELLO 2 SETNAME worker", "name"),
        ("CLIENT ID", "client_id"),
        ("LPOP jobs", "worker"),
        ("BLPOP jobs 0", "worker"),
        ("READONLY", "other_command"),
        ("COMMANDOFTOMORROW", "other_command"),
    ],
)
@simulated
def test_proxy_pool_pins_a_connection_to_a_stateful_client(site, line, reason):
    app = site.connect("RPUSH jobs job")

    app.ask(line)

    assert (site.count_kept(reason), site.proxy.metric("idle_connections")) == (1, 0)
    app.sock.close()
    eventually(lambda: not site.count_kept(reason), "its connection is closed")
    assert site.proxy.metric("idle_connections") == 0


# ---- Logins ----


@simulated
def test_new_pooled_client_cannot_log_in_with_a_removed_password(site):
    apps = [site.connect(ANN, "PING") for _ in range(6)]
    site.admin.ask("ACL SETUSER ann <secret >new")
    time.sleep(IDLE_S + 1)

    newcomer = site.connect()
    assert newcomer.ask(ANN).startswith("WRONGPASS")
    assert newcomer.ask("ACL WHOAMI") == b"default"
    for _ in range(20):
        for app in apps:
            app.send("ACL WHOAMI")
        assert {app.read() for app in apps} == {b"ann"}
    assert site.proxy.log().count("the pool could not open a connection") <= 4


@simulated
def test_password_added_to_the_default_user_affects_only_new_pooled_clients(site):
    apps = [site.connect("PING") for _ in range(3)]
    site.admin.ask("ACL SETUSER default >secret")
    time.sleep(0.5)

    for line in ("GET k", "SELECT 0", "GET k"):
        assert site.connect().ask(line).startswith("NOAUTH")

    assert [app.ask("INCR n") for app in apps] == [1, 2, 3]
    assert site.connect("AUTH secret").ask("GET n") == b"3"


@simulated
def test_failed_login_through_the_proxy_is_not_counted_twice_in_the_acl_log(site):
    site.connect(ANN)

    assert site.connect().ask("AUTH ann wrong").startswith("WRONGPASS")

    (entry,) = site.primary.call("ACL", "LOG")
    assert entry[:2] == [b"count", 1]


@pytest.mark.parametrize("line", ["CLIENT KILL USER ann", "ACL DELUSER ann"])
@pytest.mark.parametrize("is_after_failover", [False, True])
@simulated
def test_killing_a_user_disconnects_all_pooled_clients_of_that_user(site, line, is_after_failover):
    anns = [site.connect(ANN, f"SELECT {number % 2}") for number in range(6)]
    bobs = [site.connect(BOB, "PING") for _ in range(2)]
    if is_after_failover:
        site.primary.kill()
        time.sleep(3)

    site.admin.ask(line)

    assert {app.read() for app in anns} == {CLOSED}
    assert {app.ask("PING") for app in bobs} == {b"PONG"}


@simulated
def test_client_kill_command_still_disconnects_a_pooled_client_after_a_long_outage(stack):
    site = Site(stack, proxy_flags=["--failover-timeout=3"])
    app = site.connect(ANN, "PING")
    time.sleep(1)
    for node in site.cluster.nodes:
        node.kill()
    time.sleep(8)
    for node in site.cluster.nodes:
        node.start()
    time.sleep(15)

    assert site.connect_to(site.cluster.primary()).ask("CLIENT KILL USER ann") == 1
    assert app.read() == CLOSED


@simulated
def test_idle_timeout_spares_an_active_pooled_client_that_watches_a_key(site):
    worker, idler = site.connect(ANN, "PING"), site.connect(ANN, "PING")
    site.admin.ask("CONFIG SET timeout 2")
    worker.ask("WATCH k")

    for _ in range(25):
        assert worker.ask("GET k") is None
        time.sleep(0.2)

    assert idler.read() == CLOSED


@pytest.mark.parametrize("obstacle", ["full nodes", "removed password"])
@simulated
def test_pooled_clients_wait_for_a_free_connection_if_the_pool_cannot_grow(stack, obstacle):
    site = Site(stack, "--max-clients=40")
    watcher, *others = (site.connect(ANN, "PING") for _ in range(6))
    time.sleep(IDLE_S + 2)
    if obstacle == "removed password":
        site.admin.ask("ACL SETUSER ann <secret >new")
        time.sleep(1)
    else:
        for node in site.cluster.nodes:
            while site.connect_to(node).ask("PING") == b"PONG":
                pass

    watcher.ask("WATCH k")
    for app in others:
        app.send("INCR n")
    time.sleep(0.35)
    watcher.ask("UNWATCH")

    assert {app.read() for app in others} == {1, 2, 3, 4, 5}


@simulated
def test_idle_timeout_disconnects_idle_pooled_clients_but_not_active_users(site):
    anns, bobs = ([site.connect(login, "PING") for _ in range(3)] for login in (ANN, BOB))
    site.admin.ask("CONFIG SET timeout 2")

    for _ in range(20):
        assert {app.ask("PING") for app in anns} == {b"PONG"}
        time.sleep(0.3)

    assert {app.read() for app in bobs} == {CLOSED}


@simulated
def test_pooled_clients_keep_working_when_the_nodes_reach_maxclients(stack):
    site = Site(stack, "--max-clients=40")
    apps = [site.connect(ANN, "PING") for _ in range(20)]
    for node in site.cluster.nodes:
        while site.connect_to(node).ask("PING") == b"PONG":
            pass

    for round_number in range(1, 31):
        for number, app in enumerate(apps):
            app.send(f"INCR {number}")
        assert {app.read() for app in apps} == {round_number}
        time.sleep(0.1)


# ---- What follows a client from one connection to the next ----


@simulated
def test_evalsha_of_a_pooled_client_works_after_a_failover(site):
    sha = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"
    app, other = site.connect(), site.connect("PING")
    app.sock.sendall(b"*3\r\n$4\r\nEVAL\r\n$8\r\nreturn 1\r\n$1\r\n0\r\n")
    assert app.read() == 1
    assert other.ask("PING") == b"PONG"

    site.primary.kill()
    assert other.ask("INCR n") == 1

    assert app.ask(f"EVALSHA {sha} 0") == 1


@pytest.mark.parametrize("is_in_transaction", [False, True])
@simulated
def test_wait_command_covers_a_write_sent_on_another_pooled_connection(site, is_in_transaction):
    app, lender = site.connect("PING"), site.connect("PING")
    lender.send("BLPOP never 0")
    site.admin.await_blocked(1)
    (blocked,) = (line for line in site.admin.ask("CLIENT LIST").splitlines() if b"flags=b" in line)
    with site.cluster.secondaries()[1].frozen():
        assert app.ask("SET k v") == b"OK"
        site.take_idle_connections()
        # The lender's connection will be the only idle one, and it has carried no write since the
        # freeze.
        assert site.primary.call("CLIENT", "UNBLOCK", blocked.split()[0].removeprefix(b"id=")) == 1
        lender.read()

        if is_in_transaction:
            assert app.ask("MULTI") == b"OK"
            assert app.ask_all("WAIT 2 300", "EXEC")[1] == [1]
        else:
            assert app.ask("WAIT 2 300") == 1


@simulated
def test_pooled_client_reads_its_own_writes_with_asynchronous_replication(stack):
    site = Site(stack, "--replication=async")
    app = site.connect()

    for number in range(5):
        assert app.ask(f"SET k {number}") == b"OK"
        site.take_idle_connections()
        assert app.ask("GET k") == b"%d" % number


@simulated
def test_first_request_of_a_pooled_client_may_be_large(site):
    site.connect("PING")
    value = "x" * 200_000

    assert site.connect().ask_all(f"SET k {value}", "STRLEN k") == [b"OK", len(value)]


# ---- All at once ----


class Visitor:
    """A client that keeps reconnecting with random settings, and checks every reply."""

    def __init__(self, site: Site, number: int, seed: int, until_s: float) -> None:
        self._site, self._rng, self._key = site, Random(f"{seed} {number}"), f"visitor{number}"
        self.checked_count, self.failure = 0, None
        self.thread = threading.Thread(target=self._run, args=(until_s,), daemon=True)
        self.thread.start()

    def _run(self, until_s: float) -> None:
        try:
            while history.now_s < until_s:
                with self._site.connect() as app:
                    self._visit(app)
        except AssertionError as failure:
            self.failure = failure

    def _visit(self, app: Application) -> None:
        rng, user, database = self._rng, b"default", 0
        for _ in range(rng.randrange(1, 12)):
            lines, replies = [], []
            for _ in range(rng.choice((1, 1, 1, 3))):
                if (kind := rng.randrange(7)) == 0:
                    lines.append(login := rng.choice((ANN, BOB)))
                    user = login.split()[1].encode()
                    replies.append(b"OK")
                elif kind == 1:
                    lines.append(f"SELECT {(database := rng.randrange(2))}")
                    replies.append(b"OK")
                else:
                    more_lines, more_replies = self._pick_check(kind, user, database)
                    lines, replies = lines + more_lines, replies + more_replies
            app.send(*lines)
            if rng.random() < 0.1:
                time.sleep(rng.choice((0, 0.0003, 0.002)))
                return
            assert [app.read() for _ in lines] == replies, lines
            self.checked_count += 1
            time.sleep(rng.choice((0, 0, 0.001, 0.2)))

    def _pick_check(self, kind: int, user: bytes, database: int) -> tuple[list[str], list]:
        """Return requests whose replies show the connection's user, database or order."""
        key, value = self._key, b"%d" % self._rng.randrange(10**9)
        write = f"SET {key} {value.decode()}"
        return {
            2: (["ACL WHOAMI"], [user]),
            3: (["GET place"], [b"%d" % database]),
            4: ([write, f"GET {key}"], [b"OK", value]),
            5: (["MULTI", write, "GET place", "EXEC"], [b"OK", *[b"QUEUED"] * 2, [b"OK", b"%d" % database]]),
            6: ([f"BLPOP {key}.empty 0.02"], [None]),
        }[kind]  # fmt: skip


@pytest.mark.parametrize(
    ("fault", "plan"),
    [
        *[("none", 0), ("kill", 1), ("hang", 2), ("stop", 3)],
        *(
            pytest.param(fault, seed, marks=pytest.mark.exhaustive)
            for seed in range(4, 10)
            for fault in ("kill", "hang", "stop")
        ),
    ],
)
@simulated
def test_each_pooled_client_gets_its_own_replies_despite_churn_and_failover(site, fault, plan):
    site.admin.ask_all("SET place 0", "SELECT 1", "SET place 1")
    visitors = [Visitor(site, number, plan, history.now_s + 4) for number in range(12)]
    time.sleep(1.5)

    with ExitStack() as stack:
        if fault == "hang":
            stack.enter_context(site.primary.frozen())
        elif fault != "none":
            site.primary.kill() if fault == "kill" else site.primary.stop()
        for visitor in visitors:
            visitor.thread.join()

    assert [each.failure for each in visitors if each.failure] == []
    assert min(each.checked_count for each in visitors) >= 5
