"""Client-side caching: a client gets an invalidation for each change, never before the value."""

from collections.abc import Sequence
from typing import Any

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds.tracking.tracker import Tracker
from kvstore.node.feeds.tracking.tracking_table import ClientCache, TrackingMode
from kvstore.protocol.replies import OK
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver
from tests.support.in_process.prompt_node import PromptNode, RawClient, blocked, client_of
from tests.support.processes.cluster import eventually
from tests.support.states import write


def id_of(client: RawClient) -> int:
    client.send_lines("CLIENT ID")
    return int(client.file.readline()[1:])


def invalidation(*keys: str) -> str:
    return " ".join(f">2 $10 invalidate *1 ${len(key)} {key}" for key in keys)


# Scenarios with the replies of Redis 7.0.15. A RESP3 client sends each request, except that another
# client sends those that begin with "<".
SCENES = {
    "a key is told once": [
        ("GET a", "_"),
        ("<SET a 1", invalidation("a")),
        ("<SET a 2", ""),
        ("GET a", "$1 2"),
        ("<DEL a", invalidation("a")),
    ],
    "the reply to an own write comes first": [
        ("GET a", "_"),
        ("SET a 1", "+OK " + invalidation("a")),
    ],
    "each key has its message": [("MGET a b", "*2 _ _"), ("<MSET a 1 b 1", invalidation("a", "b"))],
    "a transaction is one reply": [
        ("MULTI", "+OK"),
        ("GET a", "+QUEUED"),
        ("SET a 1", "+QUEUED"),
        ("EXEC", "*2 _ +OK " + invalidation("a")),
    ],
    "a deadline is a change": [
        ("SET a 1", "+OK"),
        ("GET a", "$1 1"),
        ("<EXPIRE a 100", invalidation("a")),
        ("TTL a", ":100"),
        ("<PERSIST a", invalidation("a")),
    ],
    "all is deleted": [("SET a 1", "+OK"), ("<FLUSHALL", ">2 $10 invalidate _")],
    "databases do not matter": [
        ("SELECT 3", "+OK"),
        ("GET a", "_"),
        ("<SET a 1", invalidation("a")),
    ],
    "it ends": [("GET a", "_"), ("CLIENT TRACKING OFF", "+OK"), ("<SET a 1", "")],
    "RESP2 has no pushes": [
        ("GET a", "_"),
        ("RESET", "+RESET"),
        ("<SET a 1", ""),
        ("GET a", "$1 1"),
    ],
    "OPTIN": [
        ("CLIENT TRACKING ON OPTIN", "+OK"),
        ("GET a", "_"),
        ("CLIENT CACHING YES", "+OK"),
        ("GET b", "_"),
        ("GET c", "_"),
        ("CLIENT CACHING YES", "+OK"),
        ("PING", "+PONG"),
        ("GET d", "_"),
        ("<MSET a 1 b 1 c 1 d 1", invalidation("b")),
    ],
    "OPTOUT": [
        ("CLIENT TRACKING ON OPTOUT", "+OK"),
        ("GET a", "_"),
        ("CLIENT CACHING NO", "+OK"),
        ("GET b", "_"),
        ("GET c", "_"),
        ("<MSET a 1 b 1 c 1", invalidation("a", "c")),
    ],
    "NOLOOP": [
        ("CLIENT TRACKING ON NOLOOP", "+OK"),
        ("GET a", "_"),
        ("SET a 1", "+OK"),
        ("<SET b 1", ""),
        ("GET a", "$1 1"),
        ("<SET a 2", invalidation("a")),
    ],
    "NOLOOP, by a request that may wait": [
        ("CLIENT TRACKING ON NOLOOP", "+OK"),
        ("<RPUSH a x", ""),
        ("MGET a b c", "*3 _ _ _"),
        ("BLMOVE a b LEFT LEFT 0", "$1 x"),
        ("<SET c 1", invalidation("c")),
    ],
    "BCAST": [
        ("CLIENT TRACKING OFF", "+OK"),
        ("CLIENT TRACKING ON BCAST PREFIX b PREFIX a", "+OK"),
        # Each prefix gets its own message, in the order of the prefixes.
        ("<MSET b1 1 a2 1 c 1 a1 1", ">2 $10 invalidate *2 $2 a1 $2 a2 " + invalidation("b1")),
        ("<SET a1 2", invalidation("a1")),
    ],
}


@pytest.mark.parametrize("scene", SCENES)
@pytest.mark.slow
def test_tracking_client_gets_the_same_invalidations_as_from_redis(
    server: TCPServer, scene: str
) -> None:
    reader, writer = RawClient(server, 3), RawClient(server)
    reader.send_lines("CLIENT TRACKING ON")
    reader.expect("+OK")
    for line, heard in SCENES[scene]:
        if line.startswith("<"):
            writer.send_lines(line[1:])
            assert writer.file.readline()[:1] in b"+:"
        else:
            reader.send_lines(line)
        if heard:
            reader.expect(heard)
    reader.send_lines("PING")
    reader.expect("+PONG")


def test_enabling_tracking_in_a_transaction_with_reads_invalidates_the_whole_cache(
    server: TCPServer,
) -> None:
    """The transaction's reads run before tracking is on, so their keys are not tracked."""
    reader = RawClient(server, 3)
    reader.send_lines("MULTI", "CLIENT TRACKING ON", "GET a", "EXEC")
    reader.expect("+OK +QUEUED +QUEUED *2 +OK _ >2 $10 invalidate _")


def test_reply_to_a_pipelined_read_arrives_before_the_key_is_invalidated(
    server: TCPServer,
) -> None:
    """The value is so long that another thread sends it in chunks."""
    reader = RawClient(server, 3)
    reader.send_lines("CLIENT TRACKING ON", f"SETRANGE a 300000 {'x' * 50}")
    reader.expect("+OK :300050")

    reader.send_lines("GET a", "GET b", "SET b 1", "DEL a")

    assert reader.file.readline() == b"$300050\r\n"
    assert len(reader.file.read(300052)) == 300052
    reader.expect(f"_ +OK :1 {invalidation('b', 'a')}")


def test_blocked_client_still_gets_invalidations(
    server: TCPServer,
) -> None:
    reader, writer = RawClient(server, 3), RawClient(server)
    reader.send_lines("CLIENT TRACKING ON", "GET a", "BLPOP list 0")
    reader.expect("+OK _")
    with client_of(server) as client:
        eventually(lambda: client.info("clients")["blocked_clients"] == 1, "it waits")

    writer.send_lines("SET a 1")
    reader.expect(invalidation("a"))
    writer.send_lines("RPUSH list x")
    reader.expect("*2 $4 list $1 x")


def test_noloop_client_still_gets_invalidations_for_another_clients_blmove(
    server: TCPServer,
) -> None:
    """Both BLMOVEs are proposed together, so each client's own write must be told apart."""
    one, two = RawClient(server, 3), RawClient(server, 3)
    for client, move in ((one, "a b"), (two, "c d")):
        client.send_lines("CLIENT TRACKING ON NOLOOP", "MGET b d", f"BLMOVE {move} LEFT LEFT 0")
        client.expect("+OK *2 _ _")
    eventually(lambda: blocked(server) == 2, "both wait")

    with client_of(server).pipeline() as pipe:
        pipe.rpush("a", "x")
        pipe.rpush("c", "y")
        pipe.execute()

    one.expect("$1 x " + invalidation("d"))
    two.send_lines("PING")
    two.expect(invalidation("b") + " $1 y +PONG")


def test_client_still_gets_invalidations_while_it_stays_blocked_in_blmove(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invalidations are held back during a pop, and must be released if the pop finds nothing."""
    raw = RawClient(server, 3)
    raw.send_lines("CLIENT TRACKING ON NOLOOP", "GET k", "BLMOVE a b LEFT LEFT 0")
    raw.expect("+OK _")
    eventually(lambda: blocked(server) == 1, "it waits")
    propose, taken = node.propose_later, []

    def take_first(*request: Any, **options: Any) -> None:
        monkeypatch.setattr(node, "propose_later", propose)
        taken.append(write(node.store, b"LPOP", b"a"))
        propose(*request, **options)

    monkeypatch.setattr(node, "propose_later", take_first)
    with node.machine.lock:  # The event loop may be reading the key.
        write(node.store, b"RPUSH", b"a", b"x")
    node.machine.apply([])  # notifies the observers
    eventually(lambda: taken == [b"x"], "another node was faster")

    with client_of(server) as client:
        client.set("k", "1")

    raw.expect(invalidation("k"))


@pytest.mark.parametrize(
    ("protocol", "first", "message"),
    [
        (2, "SUBSCRIBE __redis__:invalidate", "*3 $7 message $20 __redis__:invalidate *1 $1 a"),
        (3, "PING", invalidation("a")),
    ],
)
def test_tracking_redirect_sends_invalidations_to_the_target_connection(
    server: TCPServer, protocol: int, first: str, message: str
) -> None:
    """If the target leaves, a RESP3 reader is told at once, as an invalidation may be lost."""
    target, reader = RawClient(server, protocol), RawClient(server, 3)
    number = id_of(target)
    target.send_lines(first)
    target.expect("+PONG" if first == "PING" else "*3 $9 subscribe $20 __redis__:invalidate :1")

    reader.send_lines(
        f"CLIENT TRACKING ON REDIRECT {number}", "GET a", "SET a 1", "CLIENT GETREDIR"
    )
    reader.expect(f"+OK _ +OK :{number}")
    target.expect(message)

    reader.send_lines("GET a")
    reader.expect("$1 1")
    target.send_lines("QUIT")
    reader.expect(f">2 $21 tracking-redir-broken :{number}")
    reader.send_lines("DEL a", "GET a", "SET a 2")
    reader.expect(f":1 _ +OK >2 $21 tracking-redir-broken :{number}")
    with client_of(server) as client:
        flags = {row["flags"]: row["redir"] for row in client.client_list()}
        assert flags == {"tR": str(number), "N": "-1"}


def test_info_command_reports_statistics_on_client_tracking(server: TCPServer) -> None:
    one, two, all_keys = (RawClient(server, 3) for _ in range(3))
    for raw in (one, two):
        raw.send_lines("CLIENT TRACKING ON", "MGET a b")
        raw.expect("+OK *2 _ _")
    all_keys.send_lines("CLIENT TRACKING ON BCAST NOLOOP", "CLIENT TRACKINGINFO")
    all_keys.expect("+OK %3 $5 flags ~3 $2 on $5 bcast $6 noloop $8 redirect :0 $8 prefixes *1 $0 ")
    names = ("clients", "total_keys", "total_items", "total_prefixes")
    with client_of(server) as client:
        info = client.info()
        assert [info[f"tracking_{name}"] for name in names] == [3, 2, 4, 1]
        assert client.config_set("tracking-table-max-keys", 1)
        one.expect(invalidation("a"))
        two.expect(invalidation("a"))
        one.send_lines("GET c")
        one.expect("_ " + invalidation("b"))
        two.expect(invalidation("b"))

        for raw in (one, two, all_keys):
            raw.send_lines("QUIT")
        eventually(lambda: client.info()["tracking_clients"] == 0, "all have left")
        eventually(lambda: not server.service.feeds.tracking.table.tracked, "nothing is left")
        eventually(
            lambda: not server.service.machine.local.write_observers, "the store is not observed"
        )


def test_large_cut_in_the_limit_of_tracked_keys_invalidates_the_whole_cache(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invalidating a million keys one by one would delay applying the log for seconds."""
    monkeypatch.setattr("kvstore.node.feeds.tracking.tracker.KEYS_PER_LOCK_MAX", 2)
    reader = RawClient(server, 3)
    reader.send_lines("CLIENT TRACKING ON", "MGET a b c d")
    reader.expect("+OK *4 _ _ _ _")

    server.service.feeds.tracking.limit_keys(1)

    reader.expect(">2 $10 invalidate _")
    assert not server.service.feeds.tracking.table.tracked


ON = "CLIENT TRACKING ON"


@pytest.mark.parametrize(
    ("before", "line", "error"),
    [
        ("", f"{ON} PREFIX a", "PREFIX option requires BCAST mode to be enabled"),
        ("", f"{ON} BCAST OPTIN", "OPTIN and OPTOUT are not compatible with BCAST"),
        ("", f"{ON} OPTIN OPTOUT", "You can't specify both OPTIN mode and OPTOUT mode"),
        ("", f"{ON} REDIRECT 999", "The client ID you want redirect to does not exist"),
        ("", f"{ON} REDIRECT", "syntax error"),
        ("", "CLIENT TRACKING MAYBE", "syntax error"),
        (
            "",
            f"{ON} BCAST PREFIX a PREFIX ab",
            "Prefix 'a' overlaps with another provided prefix 'ab'",
        ),
        (f"{ON} BCAST PREFIX a", f"{ON} BCAST PREFIX ab", "Prefix 'ab' overlaps with an existing"),
        (f"{ON} BCAST", ON, "You can't switch BCAST mode on/off before disabling tracking"),
        (f"{ON} OPTIN", f"{ON} OPTOUT", "You can't switch OPTIN/OPTOUT mode before disabling"),
        ("", "CLIENT CACHING YES", "CLIENT CACHING can be called only when the client is in"),
        (ON, "CLIENT CACHING YES", "CLIENT CACHING YES is only valid when tracking is enabled in"),
        (ON, "CLIENT CACHING NO", "CLIENT CACHING NO is only valid when tracking is enabled in"),
    ],
)
@pytest.mark.slow
def test_invalid_client_tracking_options_get_the_same_errors_as_in_redis(
    server: TCPServer, before: str, line: str, error: str
) -> None:
    client = RawClient(server, 3)
    if before:
        client.send_lines(before)
        client.expect("+OK")
    client.send_lines(line)
    assert client.file.readline().startswith(f"-ERR {error}".encode())


def test_losing_the_primary_sends_tracking_clients_one_full_invalidation(
    server: TCPServer,
) -> None:
    """Without a primary, this node does not learn of writes, so cached values may be stale."""
    reader = RawClient(server, 3)
    reader.send_lines("CLIENT TRACKING ON", "GET a")
    reader.expect("+OK _")

    server.service.disconnect_waiting_clients()
    server.service.disconnect_waiting_clients()

    reader.send_lines("PING")
    reader.expect(">2 $10 invalidate _ +PONG")


# ---- Between a read and its reply ------------------------------------------------------------------


class State:
    """A fake state machine that keeps the list of its apply observers."""

    followers: Sequence[ApplyObserver] = ()

    def add_observer(self, observer: ApplyObserver) -> None:
        self.followers = (*self.followers, observer)

    def remove_observer(self, observer: ApplyObserver) -> None:
        self.followers = ()


class Reader:
    """A client that records what it is sent."""

    protocol, is_subscribed = 3, False
    cache: ClientCache | None = None

    def __init__(self) -> None:
        self.heard: list[bytes] = []

    def push(self, message: bytes) -> None:
        self.heard.append(message)


def test_invalidation_waits_for_the_in_flight_reply_with_the_old_value() -> None:
    """In the other order, the client would keep the old value permanently."""
    tracking, reader = Tracker(State(), PromptNode(), lambda _: None), Reader()
    tracking.start(reader, TrackingMode())
    cache = reader.cache
    assert cache is not None
    tracking.stop_holding_invalidations(cache)
    touched = ModifiedKeys()
    touched.keys[0, b"a"] = None

    tracking.begin_reply(cache, [b"a"])
    tracking.on_command(1, 0, [b"SET", b"a", b"1"], OK, touched)
    tracking.on_applied(AppliedChanges())

    assert not reader.heard
    tracking.stop_holding_invalidations(cache)
    assert reader.heard == [b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n"]


def test_snapshot_install_sends_tracking_clients_a_full_invalidation() -> None:
    tracking, reader = Tracker(State(), PromptNode(), lambda _: None), Reader()
    tracking.start(reader, TrackingMode())
    assert reader.cache is not None
    tracking.stop_holding_invalidations(reader.cache)

    tracking.on_state_replaced()

    assert reader.heard == [b">2\r\n$10\r\ninvalidate\r\n_\r\n"]
