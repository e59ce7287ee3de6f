"""When ``kv-proxy`` opens connections to nodes, and which client goes first. These are simulated."""

import threading
import time
from contextlib import ExitStack, contextmanager

import pytest

from kvstore.proxy.pool_group import IDLE_S
from kvstore.proxy.pooled_upstream import HANDSHAKE_BATCHES_MAX
from tests.kvstore.proxy.application import CLOSED
from tests.kvstore.proxy.library_handshakes import HANDSHAKES
from tests.kvstore.proxy.pooled_site import ANN, BOB, FEW, Site
from tests.simulated.whole_system.cluster import eventually
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401

pytestmark = pytest.mark.proof

VISITS = 12
# A node may accept this many extra connections, from the test itself or the proxy's monitor.
NOISE = 3


@simulated_fixture
def stack():
    with ExitStack() as exits:
        yield exits


@simulated_fixture
def site(stack):
    return Site(stack)


@contextmanager
def failed(node, fault: str):
    if fault == "kill":
        node.kill()
        yield
    else:
        with node.frozen():
            yield


# ---- Handshakes ----


def visit(site: Site, packets: list[list[str]]):
    """Connect, send these packets one after the other, and return the last reply."""
    with site.connect() as app:
        replies = [app.ask_all(*packet) for packet in packets]
    time.sleep(0.01)
    return replies[-1][-1]


def set_pages(site: Site) -> None:
    site.admin.ask_all("SET page 0", "SELECT 3", "SET page 3")


@pytest.mark.parametrize(
    "library", ["redis-py", "ioredis", "node-redis", "valkey-glide", "phpredis"]
)
@simulated
def test_visitors_with_a_real_librarys_handshake_need_no_new_connection(site, library):
    set_pages(site)
    recorded = {name: each for name, each in HANDSHAKES.items() if name.startswith(library)}
    assert recorded

    for name, packets in recorded.items():
        for variant in packets, [[line for packet in packets for line in packet]]:
            for _ in range(3):
                visit(site, variant)
            before = site.count_accepted()

            pages = {visit(site, variant) for _ in range(VISITS)}

            assert pages == {b"3" if "login" in name else b"0"}, name
            assert site.count_accepted() - before <= NOISE, variant


@pytest.mark.parametrize(
    "lines",
    [
        ["PING", "SELECT 3", ANN, "HELLO 3", "GET page"],
        [
            "CLIENT SETINFO LIB-NAME x",
            ANN,
            "SELECT 1",
            "CLIENT NO-TOUCH ON",
            "SELECT 3",
            "GET page",
        ],
        ["GET page", "SELECT 0", "SELECT 3", "GET page"],
    ],
)
@simulated
def test_handshake_in_any_order_needs_no_new_connection(site, lines):
    set_pages(site)
    for _ in lines:
        visit(site, [lines])
    before = site.count_accepted()

    assert {visit(site, [lines]) for _ in range(VISITS)} == {b"3"}
    assert site.count_accepted() - before <= NOISE


@pytest.mark.parametrize(
    "packets",
    [
        [["HELLO 3"], [ANN, "SELECT 3", "GET page"]],
        [[ANN], ["MULTI", "SELECT 3", "EXEC", "GET page"]],
        [[ANN], *[["PING"]] * HANDSHAKE_BATCHES_MAX, ["SELECT 3", "GET page"]],
    ],
    ids=["late login", "transaction", "late pipeline"],
)
@simulated
def test_visitors_that_need_a_new_connection_do_not_leave_it_behind(site, packets):
    set_pages(site)
    site.admin.ask("ACL SETUSER default >secret")
    time.sleep(0.5)

    assert {visit(site, packets) for _ in range(30)} == {b"3"}
    assert site.proxy.metric("pooled_connections") <= 4


@simulated
def test_request_that_is_pipelined_behind_a_failed_login_runs_as_the_former_user(site):
    site.connect(ANN, "SELECT 3"), site.connect(ANN)
    site.remove_anns_password()

    refusal, _, user = site.connect(BOB).ask_all(ANN, "SELECT 3", "ACL WHOAMI")

    assert (refusal.split()[0], user) == ("WRONGPASS", b"bob")


@simulated
def test_workers_that_pipeline_their_handshakes_need_one_new_connection_each(site):
    handshake = ANN, "HELLO 3", "SELECT 3"
    for _ in range(2):
        site.connect().ask_all(*handshake, "PING")
    before = site.count_accepted()

    for worker in [site.connect("PING") for _ in range(50)]:
        worker.send(*handshake, "BLPOP jobs 0")
    site.admin.await_blocked(50)

    assert site.count_accepted() - before <= 50 + FEW + NOISE


# ---- Rule 1 ----


@pytest.mark.parametrize("fault", ["kill", "hang"])
@simulated
def test_clients_that_connect_during_a_failover_cause_only_a_few_dials(site, fault):
    handshake = [line for packet in HANDSHAKES["redis-py 8.2 with a login"][:-1] for line in packet]
    first = site.connect()
    first.ask_all(*handshake, "PING")
    site.move_nodes_away(0.01)

    with failed(site.primary, fault):
        first.send("INCR n")
        apps = [site.connect() for _ in range(24)]
        for app in apps:
            app.send(*handshake, "INCR n")
        counts = {[app.read() for _ in range(len(handshake) + 1)][-1] for app in apps}

        assert counts | {first.read()} == {*range(1, 26)}
        assert site.proxy.metric("pooled_connections") <= 2 * FEW


@pytest.mark.parametrize("fault", ["kill", "hang"])
@simulated
def test_writes_in_flight_at_a_failed_node_are_retried_once_on_a_few_connections(site, fault):
    apps = [site.connect(ANN, "WATCH n") for _ in range(30)]
    for app in apps:
        app.ask("UNWATCH")
    assert site.proxy.metric("idle_connections") >= 30
    site.move_nodes_away(0.01)

    for app in apps:
        app.send("INCR n")
    time.sleep(0.008)  # long enough for the primary to execute some of the writes
    with failed(site.primary, fault):
        assert {app.read() for app in apps} == {*range(1, 31)}
        assert site.proxy.metric("pooled_connections") <= 2 * FEW


@pytest.mark.parametrize("line", ["GET n", "LPOP jobs", "BLPOP jobs 0.1", "CLIENT SETNAME x"])
@simulated
def test_client_may_send_any_request_while_its_write_waits_for_a_retry(site, line):
    app = site.connect("PING")
    site.move_nodes_away(0.02)
    app.send("INCR n")
    time.sleep(0.005)
    site.primary.kill()
    while not site.proxy.metric("waiting_clients"):
        time.sleep(0.002)

    app.send(line)

    assert app.read() == 1
    assert app.read() in (b"1", b"OK", None)


@simulated
def test_busy_clients_of_a_distant_node_soon_get_a_connection_each(site):
    site.move_nodes_away(0.02)
    apps, is_done = [site.connect() for _ in range(60)], threading.Event()

    def keep_busy(app) -> None:
        while not is_done.is_set():
            app.ask("GET k")

    threads = [threading.Thread(target=keep_busy, args=(app,)) for app in apps]
    for thread in threads:
        thread.start()
    time.sleep(2.5)
    count = site.proxy.metric("pooled_connections")
    is_done.set()
    for thread in threads:
        thread.join()

    assert 55 <= count <= 65


@simulated
def test_bursts_that_keep_coming_back_get_their_connections(site):
    site.move_nodes_away(0.02)
    apps = [site.connect() for _ in range(8)]

    for _ in range(60):
        for app in apps:
            app.send("GET k")
        assert {app.read() for app in apps} == {None}
        time.sleep(0.1)

    assert site.proxy.metric("pooled_connections") >= len(apps)


@simulated
def test_read_does_not_wait_for_the_slow_requests_of_others(site):
    reader, *writers = (site.connect("PING") for _ in range(20))
    site.admin.ask("CLIENT PAUSE 5000 WRITE")
    for writer in writers:
        writer.send("INCR n")
    began_s = history.now_s

    assert reader.ask("GET n") is None
    assert history.now_s - began_s < 0.3


# ---- Workers ----


@simulated
def test_starting_workers_leave_a_connection_to_short_requests(site):
    web, *workers = (site.connect("PING") for _ in range(100))
    site.move_nodes_away(0.02)

    for worker in workers:
        worker.send("BLPOP jobs 0")
    time.sleep(0.001)
    assert web.ask("GET page") is None

    assert site.count_kept("blocked") == 0
    site.admin.await_blocked(len(workers))


@pytest.mark.parametrize("has_pool", [False, True])
@pytest.mark.parametrize("has_had_a_job", [False, True])
@pytest.mark.parametrize("fault", ["kill", "hang"])
@simulated
def test_push_and_the_longest_blocked_worker_reconnect_first(stack, fault, has_had_a_job, has_pool):
    site = Site(stack, has_pool=has_pool)
    producer, *workers = (site.connect("PING") for _ in range(200))
    for worker in reversed(workers):
        if has_had_a_job:
            worker.ask("LPOP jobs")
        worker.send("BLPOP first 0" if worker is workers[-1] else "BLPOP others 0")
        time.sleep(0.003)
    site.admin.await_blocked(len(workers))
    site.move_nodes_away(0.1)

    with failed(site.primary, fault):
        time.sleep(0.2)
        assert producer.ask("RPUSH first job") == 1
        assert workers[-1].read() == [b"first", b"job"]

        survivors = [node for node in site.cluster.nodes if node is not site.primary]
        assert sum(map(site.count_accepted, survivors)) < len(workers)
        site.admin.await_blocked(len(workers) - 1)


@pytest.mark.parametrize("line", ["BLPOP jobs 0", "XREAD BLOCK 0 STREAMS s 1-1", "SUBSCRIBE news"])
@simulated
def test_workers_do_not_take_the_last_connection_of_full_nodes(stack, line):
    site = Site(stack, "--max-clients=40")
    web, *workers = (site.connect(ANN, "PING") for _ in range(4))
    site.fill_nodes()

    for worker in workers:
        worker.ask("PING")
        worker.send(line)
        time.sleep(0.1)
    time.sleep(IDLE_S + 1)

    assert web.ask("INCR n") == 1


@pytest.mark.parametrize("line", ["BLPOP jobs 0", "CLIENT SETNAME worker"])
@pytest.mark.parametrize("first", ["waiting", "in flight", "admission"])
@simulated
def test_worker_with_an_earlier_request_does_not_take_the_last_connection(stack, first, line):
    site = Site(stack, "--max-clients=40")
    _, web = site.connect("PING"), site.connect("PING")
    worker = site.connect() if first == "admission" else site.connect("PING")
    time.sleep(IDLE_S + 2)
    site.fill_nodes()
    site.move_nodes_away(0.02)

    if first == "waiting":
        web.send("GET k")
        time.sleep(0.002)
    worker.send("GET k")
    time.sleep(0.002)
    worker.send(line, "BLPOP jobs 0")
    if first == "waiting":
        web.read()
    time.sleep(1)

    assert web.ask("INCR n") == 1


@pytest.mark.parametrize("line", ["BLPOP jobs 1", "SUBSCRIBE news"])
@simulated
def test_worker_whose_password_was_removed_learns_it_at_once_and_harms_nobody(site, line):
    web, worker = (site.connect(ANN, "PING") for _ in range(2))
    time.sleep(IDLE_S + 2)
    web.ask("PING")
    site.remove_anns_password()
    began_s = history.now_s

    assert worker.ask(line).startswith("WRONGPASS")

    assert history.now_s - began_s < 1
    assert web.ask("INCR n") == 1


@simulated
def test_worker_that_gets_no_connection_is_told_that_the_nodes_are_full(stack):
    site = Site(stack, "--max-clients=40", proxy_flags=["--failover-timeout=3"])
    _, worker = (site.connect(ANN, "PING") for _ in range(2))
    site.fill_nodes()

    assert "max number of clients reached" in worker.ask("BLPOP jobs 0")


@pytest.mark.parametrize("fault", ["kill", "hang"])
@simulated
def test_idle_client_has_a_connection_after_workers_have_filled_the_next_nodes(stack, fault):
    site = Site(stack, "--max-clients=40")
    web = site.connect(ANN, "SELECT 1")
    for worker in [site.connect(ANN, "LPOP jobs") for _ in range(25)]:
        worker.send("BLPOP jobs 0")
    for node in site.cluster.secondaries():
        others = []
        while others.append(app := site.connect_to(node)) or app.ask("PING") == b"PONG":
            pass
        for app in others[:8]:
            app.sock.close()

    with failed(site.primary, fault):
        time.sleep(5)
        began_s = history.now_s

        assert web.ask("INCR n") == 1
        assert history.now_s - began_s < 1


@simulated
def test_worker_gets_a_connection_while_short_requests_are_always_waiting(site):
    worker, *writers = (site.connect("PING") for _ in range(30))
    site.move_nodes_away(0.2)

    for writer in writers:
        writer.send("INCR n")
    worker.send("BLPOP jobs 0")
    eventually(lambda: site.count_kept("blocked"), "the worker blocks")

    assert site.proxy.metric("waiting_clients") > 10


# ---- A client that leaves with a write, while the pool can open no connection ----


def start_short_of_connections(stack: ExitStack, trouble: str):
    """Return a site, three clients of Ann that share one pooled connection, and a client of Bob."""
    site = Site(stack, "--max-clients=40")
    *anns, bob = (site.connect(login, "PING") for login in (ANN, ANN, ANN, BOB))
    time.sleep(IDLE_S + 2)
    anns[0].ask("PING")
    site.fill_nodes() if trouble == "full" else site.remove_anns_password()
    return site, anns, bob


@pytest.mark.parametrize("trouble", ["full", "password"])
@simulated
def test_client_at_the_barrier_gives_its_connection_to_the_one_that_it_waits_for(stack, trouble):
    site, (holder, waiter, leaver), _ = start_short_of_connections(stack, trouble)
    site.move_nodes_away(0.02)

    for app, line in (holder, "GET n"), (waiter, "GET n"), (leaver, "INCR n"):
        app.send(line)
        time.sleep(0.002)
    leaver.sock.close()

    assert waiter.read() == b"1"


@pytest.mark.parametrize("trouble", ["full", "password"])
@simulated
def test_client_that_has_left_without_a_connection_holds_up_others_only_briefly(stack, trouble):
    _, (holder, _, leaver), bob = start_short_of_connections(stack, trouble)
    holder.ask("WATCH k")
    leaver.send("INCR n")
    leaver.sock.close()
    time.sleep(0.05)
    began_s = history.now_s

    assert bob.ask("GET n") is None
    assert history.now_s - began_s < 2


# ---- What idle clients would do without the pool ----


@pytest.mark.parametrize("has_anchor", [False, True])
@simulated
def test_idle_timeout_never_closes_a_client_that_has_just_connected(site, has_anchor):
    """The clients connect at twelve different moments around the node's idle timeout."""
    site.admin.ask("CONFIG SET timeout 1")
    site.move_nodes_away(0.2)

    for number in range(12):
        if has_anchor:
            site.connect(ANN, "PING"), site.connect(ANN, "PING")
        time.sleep(1 + number / 12)
        with site.connect() as app:
            assert [app.ask(line) for line in (ANN, "INCR n")] == [b"OK", number + 1]
            time.sleep(0.4)
            assert app.ask("PING") == b"PONG"


@simulated
def test_idle_timeout_does_not_count_the_wait_for_a_reply(site):
    app = site.connect_to(site.primary)
    app.ask_all("CONFIG SET timeout 2", "CLIENT PAUSE 3500 WRITE")

    assert app.ask("INCR n") == 1

    time.sleep(1.5)
    assert app.ask("INCR n") == 2


@pytest.mark.parametrize("has_pool", [False, True])
@simulated
def test_idle_timeout_never_closes_a_client_whose_request_the_proxy_holds(stack, has_pool):
    """One client cancels an abandoned write for all, and must wait for the old primary's lease.

    Meanwhile the new primary sees nothing on the connections of the other clients.
    """
    site = Site(stack, "--read-mode=lease", has_pool=has_pool)
    leaver = site.connect("CONFIG SET timeout 1")

    with site.primary.frozen():
        leaver.send("INCR abandoned")
        time.sleep(1.5)
        leaver.sock.close()
        apps = [site.connect("SELECT 1") for _ in range(3)]
        for app in apps:
            app.send("INCR n")

        assert {app.read() for app in apps} == {1, 2, 3}


@simulated
def test_node_tells_a_proxy_whether_it_has_closed_a_connection_for_being_idle(site):
    idle, killed = site.connect_to(site.primary), site.connect_to(site.primary)
    tokens = [each.ask("ONCE PROXY")[0].decode() for each in (idle, killed)]

    site.admin.ask_all(f"CLIENT KILL ID {killed.ask('CLIENT ID')}", "CONFIG SET timeout 1")

    assert idle.read() == CLOSED
    probe = f"ONCE PROBE LOCAL {' '.join(tokens)}"
    assert site.connect_to(site.primary).ask(probe) == [b"IDLE", b"CLOSED"]


@simulated
def test_client_kill_command_closes_a_worker_on_a_borrowed_connection(site):
    site.connect("PING").sock.close()
    time.sleep(2)
    (worker := site.connect()).send("BLPOP jobs 0")
    site.admin.await_blocked(1)
    (line,) = (each for each in site.admin.ask("CLIENT LIST").splitlines() if b"flags=b" in each)

    site.primary.call("CLIENT", "KILL", "ID", line.split()[0].removeprefix(b"id="))

    assert worker.read() == CLOSED


SHA = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"
EVAL = b"*3\r\n$4\r\nEVAL\r\n$8\r\nreturn 1\r\n$1\r\n0\r\n"


@pytest.mark.parametrize("is_alone", [False, True])
@pytest.mark.parametrize("fault", ["kill", "hang"])
@simulated
def test_script_of_an_idle_client_is_there_for_others_after_a_failover(site, fault, is_alone):
    (app := site.connect()).sock.sendall(EVAL)
    assert app.read() == 1
    if not is_alone:
        site.connect("PING")

    with failed(site.primary, fault):
        time.sleep(4)

        assert site.connect().ask(f"EVALSHA {SHA} 0") == 1


@simulated
def test_script_reaches_a_distant_node_before_its_clients_first_call_there(site):
    (app := site.connect()).sock.sendall(EVAL)
    assert app.read() == 1
    site.take_idle_connections()
    # The pool's background connection loads the script too. The delay makes that load too late.
    site.move_nodes_away(0.1)

    site.primary.kill()

    assert app.ask(f"EVALSHA {SHA} 0") == 1


@simulated
def test_pool_does_not_bring_back_a_flushed_script(site):
    (app := site.connect()).sock.sendall(EVAL)
    assert app.read() == 1

    site.admin.ask("SCRIPT FLUSH")

    assert site.connect().ask(f"EVALSHA {SHA} 0").startswith("NOSCRIPT")
