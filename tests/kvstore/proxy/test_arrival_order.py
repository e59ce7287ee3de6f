"""``kv-proxy`` sends requests to the node in the order of their arrival, and pipelines in one piece.

These tests run on the simulator, whose times are exact. The nodes are far away, so that a request
which waits for a reply inside the proxy is a whole round trip late.
"""

import time
from contextlib import ExitStack
from unittest import mock

import pytest

from kvstore.failover.commands import unpack
from kvstore.proxy.arrival_order import HOLD_S_MAX, ArrivalOrder
from kvstore.proxy.node_socket import NodeSocket
from kvstore.proxy.request_scanner import RequestScanner
from tests.kvstore.proxy.application import Application
from tests.kvstore.proxy.pooled_site import ANN, Site
from tests.simulated.whole_system.cluster import eventually
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import own_program
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401

pytestmark = pytest.mark.proof
both_modes = pytest.mark.parametrize("has_pool", [False, True], ids=["unpooled", "pooled"])

ROUND_TRIP_S = 0.02  # on average; a single one takes up to half as long again
GAP_S = 0.001  # enough for the proxy to read a request, and far less than a round trip


@simulated_fixture
def stack():
    with ExitStack() as exits:
        yield exits


@simulated_fixture
def sent():
    """Yield the list of all requests that the proxy has sent to nodes, as lines."""
    lines, write = [], NodeSocket.write

    def record(socket: NodeSocket, data: bytes) -> None:
        requests = RequestScanner().feed(data)
        lines.extend(b" ".join(unpack(each)).decode() for _, each in requests)
        write(socket, data)

    with mock.patch.object(NodeSocket, "write", record):
        yield lines


@simulated_fixture
def site(stack, has_pool):
    site = Site(stack, has_pool=has_pool)
    site.move_nodes_away(ROUND_TRIP_S)
    return site


def send_apart(app: Application, *lines: str) -> None:
    """Send requests one by one, without waiting for a reply."""
    for line in lines:
        app.send(line)
        time.sleep(GAP_S)


def count_round_trips(app: Application, *lines: str) -> float:
    """Send a pipeline, and return its duration in average round trips."""
    began_s = time.monotonic()
    replies = app.ask_all(*lines)
    assert not [each for each in replies if isinstance(each, str)]
    return (time.monotonic() - began_s) / ROUND_TRIP_S


def is_sent_at_once(app: Application, line: str, sent: list[str]) -> bool:
    send_apart(app, line)
    return line in sent


def connect_two(site: Site) -> tuple[Application, Application]:
    """Return two clients, for each of which the proxy has a connection to a node."""
    apps = site.connect("WATCH k"), site.connect("WATCH k")
    for app in apps:
        app.ask("UNWATCH")
    return apps


# ---- Requests of two clients ----

PAIRS = [
    ("SUBSCRIBE news", "PUBLISH news hi"),
    ("PSUBSCRIBE n*", "EVAL return(1) 0"),
    ("SUBSCRIBE answers", "RPUSH jobs one"),
    ("PUBLISH news hi", "SUBSCRIBE news"),
    ("SET k v", "GET k"),
    ("MSET j v k v", "EXISTS i k"),
    ("EVAL return(1) 1 k", "INCR k"),
    ("CLIENT TRACKING ON BCAST", "SET k v"),
    ("BLPOP tasks 0", "RPUSH tasks one"),
]


@both_modes
@pytest.mark.parametrize("obstacle", ["earlier write", "new connection"])
@simulated
def test_request_does_not_overtake_one_that_waits_in_the_proxy(site, sent, obstacle) -> None:
    for first, second in PAIRS:
        early, late = connect_two(site)
        sent.clear()
        if obstacle == "earlier write":
            send_apart(early, "SET other v")
        else:
            early = site.connect()

        send_apart(early, first)
        late.ask(second)

        assert first in sent[: sent.index(second)], first


@both_modes
@simulated
def test_read_does_not_overtake_a_write_behind_a_pipelined_login(site, sent) -> None:
    late, early = site.connect(ANN), site.connect()

    send_apart(early, ANN, "CLIENT ID", "SET k v")
    late.ask("GET k")

    assert "SET k v" in sent[: sent.index("GET k")]


@both_modes
@simulated
def test_read_does_not_overtake_the_exec_of_a_transaction_with_its_key(site, sent) -> None:
    early, late = connect_two(site)

    send_apart(early, "MULTI", "SET k v")
    assert [early.read(), early.read()] == [b"OK", b"QUEUED"]
    send_apart(early, "SET other v", "EXEC")
    late.ask("GET k")

    assert "EXEC" in sent[: sent.index("GET k")]


@pytest.mark.parametrize("has_pool", [True])
@simulated
def test_client_with_a_connection_does_not_overtake_one_that_waits_for_the_pool(site, sent) -> None:
    early, late = site.connect("PING"), site.connect("PING")
    site.take_idle_connections()
    late.ask("PING")

    send_apart(late, "PING")
    send_apart(early, "SET k v")
    send_apart(late, "GET k")
    late.read(), late.read()

    assert "SET k v" in sent[: sent.index("GET k")]


@both_modes
@simulated
def test_batch_ends_before_a_publish_that_must_follow_a_subscription(site, sent) -> None:
    """The subscription must follow the batch's first request, so the batch can't wait as a whole."""
    publisher, subscriber = connect_two(site)
    lines = ["PUBLISH news before", "SUBSCRIBE news", "PUBLISH news after"]

    send_apart(publisher, "SET other v")
    for app, line in zip([publisher, subscriber, publisher], lines, strict=True):
        send_apart(app, line)
    for _ in range(3):
        publisher.read()

    assert [each for each in sent if each in lines] == lines


# ---- What holds nobody back ----


@both_modes
@pytest.mark.parametrize("line", ["GET j", "SET j v EX 60", "EVAL return(1) 1 j k"])
@simulated
def test_request_for_another_key_does_not_wait(site, sent, line) -> None:
    early, late = connect_two(site)

    send_apart(early, "SET other v", "SET k v EX 60")

    assert is_sent_at_once(late, line, sent)


@both_modes
@simulated
def test_nobody_waits_for_a_write_behind_a_blocking_command(site, sent) -> None:
    early, late = connect_two(site)
    early.ask("CLIENT SETNAME worker")

    send_apart(early, "BLPOP jobs 0", "RPUSH jobs never")

    assert is_sent_at_once(late, "RPUSH jobs one", sent)


@both_modes
@simulated
def test_nobody_waits_for_the_end_of_a_long_pipeline(site, sent) -> None:
    early, late = connect_two(site)

    early.send(*["INCR other"] * 6000)
    time.sleep(GAP_S)
    send_apart(early, "SET k v")
    began_s = time.monotonic()
    late.ask("GET k")

    assert "SET k v" not in sent[: sent.index("GET k")]
    assert time.monotonic() - began_s < HOLD_S_MAX


@both_modes
@simulated
def test_nobody_waits_long_for_a_client_whose_request_takes_long(site) -> None:
    early, late = connect_two(site)
    site.admin.ask("CLIENT PAUSE 3000 WRITE")
    time.sleep(0.1)

    send_apart(early, "SET other v", "SET k v")
    waits_s = []
    for _ in range(3):
        send_apart(early, "SET k v")
        began_s = time.monotonic()
        assert late.ask("GET k") is None
        waits_s.append(time.monotonic() - began_s)

    assert HOLD_S_MAX / 2 < waits_s[0] < HOLD_S_MAX + 2 * ROUND_TRIP_S
    assert max(waits_s[1:]) < 2 * ROUND_TRIP_S


@both_modes
@simulated
def test_nobody_waits_for_a_client_that_has_not_logged_in(site, sent) -> None:
    late = site.connect(ANN)
    site.admin.ask("ACL SETUSER default resetpass >secret")
    time.sleep(0.5)
    stranger = site.connect()

    stranger.send(*["SUBSCRIBE news"] * 100)
    assert stranger.read().startswith("NOAUTH")

    assert is_sent_at_once(late, "SET k v", sent)


@both_modes
@simulated
def test_clients_that_take_turns_at_one_key_still_share_commits(site) -> None:
    apps = connect_two(site)

    for _ in range(50):
        for app in apps:
            send_apart(app, "INCR k")
    began_s = time.monotonic()

    assert sorted(app.read() for app in apps for _ in range(50)) == [*range(1, 101)]
    assert time.monotonic() - began_s < 5 * ROUND_TRIP_S


@both_modes
@simulated
def test_proxy_forgets_the_arrivals_of_clients_that_leave(stack, has_pool) -> None:
    order = ArrivalOrder()
    with mock.patch.object(ArrivalOrder, "__new__", return_value=order):
        site = Site(stack, has_pool=has_pool)
    site.move_nodes_away(ROUND_TRIP_S)
    early, late = connect_two(site)

    send_apart(early, "SET other v", "SET k v", "BLPOP jobs 0", "SET j v")
    send_apart(late, "SET k w")
    assert order.leading
    early.sock.close()

    assert late.read() == b"OK"
    eventually(lambda: not (order.leading or order._writers or order._unindexed), "it is empty")


# ---- Pipelines ----


@both_modes
@pytest.mark.parametrize(
    "mix",
    [
        "PING; SUBSCRIBE news",
        "PSUBSCRIBE n*; PING; PUNSUBSCRIBE",
        "CLIENT SETNAME ann; GET k; CLIENT GETNAME",
        "WATCH k; GET k; MULTI; SET k v; EXEC",
        "SET k v; WAIT 1 0",
    ],
)
@simulated
def test_pipeline_goes_to_the_node_in_one_piece(site, mix) -> None:
    app = site.connect("PING")

    assert count_round_trips(app, *mix.split("; ") * 30) < 15


@both_modes
@simulated
def test_subscription_does_not_wait_in_the_proxy_for_an_earlier_one(site, sent) -> None:
    app = site.connect("SUBSCRIBE first")

    send_apart(app, "UNSUBSCRIBE first", "PING", "SUBSCRIBE second")

    assert "SUBSCRIBE second" in sent
    assert [app.read() for _ in range(3)] == [
        [b"unsubscribe", b"first", 0],
        b"PONG",
        [b"subscribe", b"second", 1],
    ]


@both_modes
@pytest.mark.parametrize("protocol", [2, 3])
@simulated
def test_subscriptions_and_pings_are_answered_once_and_in_order_after_a_kill(
    site, protocol
) -> None:
    app = site.connect(f"HELLO {protocol}", "SUBSCRIBE first")

    expected = []
    for number in range(60):
        send_apart(app, f"SUBSCRIBE {number}", f"PING {number}", f"UNSUBSCRIBE {number}")
        name = b"%d" % number
        pong = [b"pong", name] if protocol == 2 else name
        expected += [[b"subscribe", name, 2], pong, [b"unsubscribe", name, 1]]
        if number == 30:
            site.primary.kill()

    assert [app.read() for _ in expected] == expected
    assert site.connect().ask_all("PUBLISH first x", "PUBLISH 30 x") == [1, 0]


@both_modes
@simulated
def test_writes_between_waits_take_effect_once_after_a_kill(site) -> None:
    """The node has executed the pipeline, but its replies are lost."""
    app = site.connect("PING")

    with network.cut((site.primary.machine, own_program().machine)):
        app.send(*["INCR n", "WAIT 1 0"] * 20)
        eventually(lambda: site.admin.ask("GET n") == b"20", "all writes are executed")
        site.primary.kill()

    replies = [app.read() for _ in range(40)]
    assert replies[::2] == [*range(1, 21)]
    assert min(replies[1::2]) >= 1
    assert app.ask("GET n") == b"20"
