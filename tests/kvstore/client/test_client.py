"""The client against fake nodes that redirect, hang, die and lose replies on demand."""

import math
import socket
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.client import JSONValue, KVStoreClient, Versioned
from kvstore.client.login import Login
from kvstore.errors import (
    AccessError,
    BadRequestError,
    BusyError,
    MismatchError,
    NoPrimaryError,
    OutcomeUnknownError,
)
from kvstore.protocol.replies import OK
from kvstore.store.state.entry_payload import encode_payload
from tests.support.in_process.fake_cluster import (
    FakeCluster,
    Fault,
    closed_address,
)
from tests.support.states import apply_one

Call = Callable[[KVStoreClient], object]

# Client calls, keyed by the command that they send.
WRITES: dict[str, Call] = {
    "INCRBY": lambda client: client.incr("n"),
    "DECRBY": lambda client: client.decr("n"),
    "APPEND": lambda client: client.append("k", "x"),
    "CAS": lambda client: client.cas("k", 1, 0),
    "EXEC": lambda client: client.incr("n", ttl_s=60),
    "DEL": lambda client: client.delete("k"),
    "PEXPIRE": lambda client: client.expire("k", 5),
    "PERSIST": lambda client: client.persist("k"),
    "SET": lambda client: client.set("k", 1, nx=True),
    "MSET": lambda client: client.mset({"k": 1}),
    "FLUSHALL": lambda client: client.flushall(),
}
READS: dict[str, Call] = {
    "GET": lambda client: client.get("k"),
    "GETS": lambda client: client.gets("k"),
    "MGET": lambda client: client.mget(["k"]),
    "EXISTS": lambda client: client.exists("k"),
    "KEYS": lambda client: client.keys(),
    "PTTL": lambda client: client.ttl("k"),
}


@pytest.fixture
def stopped_cluster_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Freeze the fake cluster's clock, so that TTLs are exact."""
    monkeypatch.setattr("tests.support.in_process.fake_cluster._now_ms", lambda: 1_800_000_000_000)


def params(calls: dict[str, Call]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("command", "call"), calls.items(), ids=list(calls))


# ---- Values --------------------------------------------------------------------------------------


def test_basic_key_methods_of_the_client_behave_like_the_redis_commands(
    client: KVStoreClient,
) -> None:
    assert client.set("a", {"x": [1, None]})
    client.mset({"b": 2, "c": "three"})

    assert client.get("a") == {"x": [1, None]}
    assert client.mget(["c", "nothing", "b"]) == ["three", None, 2]
    assert client.exists("a", "b", "nothing") == 2
    assert sorted(client.keys()) == ["a", "b", "c"]
    assert client.keys("[ab]?") == []
    assert client.dbsize() == 3
    assert client.delete("a", "nothing") == 1
    assert client.get("a") is None
    assert client.get("a", "default") == "default"
    client.flushall()
    assert client.dbsize() == 0


def test_client_returns_the_results_of_set_incr_decr_and_append(client: KVStoreClient) -> None:
    assert not client.set("k", 1, xx=True)
    assert client.set("k", 2, nx=True)
    assert not client.set("k", 3, nx=True)
    assert client.get("k") == 2
    assert client.incr("n", 9) == 9
    assert client.decr("n", 3) == 6
    assert client.append("s", "ab") == 2
    assert client.append("s", "ü") == 4


@pytest.mark.usefixtures("stopped_cluster_time")
def test_ttl_method_returns_infinity_for_a_key_that_never_expires(
    client: KVStoreClient,
) -> None:
    client.set("k", 1, ttl_s=math.inf)
    assert client.ttl("k") == math.inf
    assert client.expire("k", 100)
    assert client.ttl("k") == 100
    assert client.persist("k")
    assert not client.persist("k")
    assert client.ttl("nothing") is None
    assert not client.expire("nothing", 1)
    assert client.set("k", 1, ttl_s=1e-9)
    with pytest.raises(BadRequestError):
        client.set("k", 1, ttl_s=0)
    with pytest.raises(BadRequestError, match="persist"):
        client.expire("k", math.inf)


@pytest.mark.usefixtures("stopped_cluster_time")
def test_overwriting_a_key_clears_its_ttl_unless_keep_ttl_is_passed(
    client: KVStoreClient,
) -> None:
    client.set("session", 1, ttl_s=100)
    assert client.set("session", 2, keep_ttl=True)
    version = cast(Versioned, client.gets("session")).version
    keep: dict[str, Any] = {"keep_ttl": True}
    for options, left_s in ((keep, 100), ({"ttl_s": 50}, 50), ({}, math.inf), (keep, math.inf)):
        version = client.cas("session", 3, version, **options)
        assert client.gets("session") == Versioned(3, version)
        assert client.ttl("session") == left_s


@pytest.mark.parametrize("options", [{}, {"ttl_s": 5}, {"keep_ttl": True}, {"ttl_s": math.inf}])
@pytest.mark.usefixtures("stopped_cluster_time")
def test_cas_with_an_old_version_reports_the_current_one_and_changes_nothing(
    client: KVStoreClient, options: dict[str, Any]
) -> None:
    assert client.gets("k") is None
    client.set("k", "other", ttl_s=100)
    present = cast(Versioned, client.gets("k"))

    with pytest.raises(MismatchError) as raised:
        client.cas("k", "mine", present.version - 1, **options)

    assert raised.value.version == present.version
    assert client.gets("k") == present
    assert client.ttl("k") == 100


@pytest.mark.usefixtures("stopped_cluster_time")
def test_incr_and_append_methods_apply_a_ttl_only_to_a_new_key(
    client: KVStoreClient,
) -> None:
    """A rate limiter that died between a separate incr and expire would lock a user out forever."""
    assert client.incr("logins", ttl_s=100) == 1
    assert client.incr("logins", 2, ttl_s=500) == 3
    assert client.decr("left", ttl_s=100) == -1
    assert client.append("log", "ab", ttl_s=100) == 2
    for key in ("logins", "left", "log"):
        assert client.ttl(key) == 100

    client.set("visits", 5)
    assert client.incr("visits", ttl_s=100) == 6
    assert client.ttl("visits") == math.inf
    with pytest.raises(BadRequestError, match="not an integer"):
        client.incr("log", ttl_s=100)
    with pytest.raises(BadRequestError, match="invalid expire time"):
        client.incr("n", ttl_s=0)
    assert client.get("n") is None


def test_client_refuses_a_new_ttl_combined_with_keep_ttl(client: KVStoreClient) -> None:
    for call in (client.set, partial(client.cas, version=0)):
        with pytest.raises(BadRequestError, match="keep the old one"):
            call("k", 1, ttl_s=5, keep_ttl=True)


def test_client_sends_no_request_for_an_empty_list_of_keys(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    """Empty lists arise naturally, as in ``delete(*client.keys("old:*"))``."""
    assert (client.delete(), client.exists(), client.mget([])) == (0, 0, [])
    client.mset({})
    assert not cluster.received


def test_client_accepts_bytes_and_numbers_as_keys(client: KVStoreClient) -> None:
    """A key that is not valid UTF-8 can be listed and read too."""
    client.mset({"a": 1, "7": 2})
    client.execute("SET", b"\xff\x00", "v")

    assert client.mget([b"a", 7]) == [1, 2]  # type: ignore[list-item]
    assert client.mget(client.keys("[^a7]*")) == ["v"]


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (lambda client: client.delete(["a", "b"]), r"write delete\(\*keys\)"),
        (lambda client: client.exists(("a", "b")), r"exists\(\*keys\)"),
        (lambda client: client.get(["a"]), r"mget\(keys\)"),
        (lambda client: client.mget([["a"]]), r"mget\(keys\)"),
        (lambda client: client.mget("ab"), r"write mget\(\['ab'\]\)"),
        (lambda client: client.set({"a": 1}, 1), "not {'a': 1} "),
        (lambda client: client.get(None), "not None "),
        (lambda client: client.incr(True), "not True "),
        (lambda client: client.append("a", None), "not None "),
        (lambda client: client.execute(["GET", "a"]), "not "),
        (lambda client: client.execute_many(["GET a"]), r'as \["GET", "k"\], not \'GET a\''),
        # These values would not survive a round trip through JSON.
        (lambda client: client.set("k", math.nan), ""),
        (lambda client: client.set("k", b"bytes"), ""),
        (lambda client: client.set("k", {1, 2}), ""),
    ],
)
def test_client_refuses_an_argument_of_the_wrong_type_with_advice(
    cluster: FakeCluster, client: KVStoreClient, call: Callable[[Any], object], advice: str
) -> None:
    """Otherwise a list would silently become a key such as "['a', 'b']"."""
    with pytest.raises((TypeError, ValueError), match=advice or "."):
        call(client)

    assert not cluster.received


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**70), 2**70)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=8,
)


@pytest.mark.proof
def test_any_json_value_round_trips_with_its_type() -> None:
    with FakeCluster(1) as nodes, KVStoreClient(nodes.addresses) as client:

        @settings(deadline=None)
        @given(JSON | JSON.map(repr) | st.sampled_from(["1", "null", '"', "{}", " 1 ", "1e5"]))
        def check(value: JSONValue) -> None:
            client.set("k", value)
            assert repr(client.get("k", "missing")) == repr(value)

        check()


# ---- Finding the primary -------------------------------------------------------------------------


def test_client_follows_and_remembers_a_redirect(cluster: FakeCluster) -> None:
    cluster.primary = cluster.nodes[1]
    with KVStoreClient(cluster.addresses[1:2]) as client:
        client.set("k", 1)
        cluster.primary = cluster.nodes[2]
        client.set("k", 2)
        client.set("k", 3)

        assert client.last_node == cluster.addresses[2]
    assert cluster.received == {"node2": 2, "node3": 2}


def test_client_sends_requests_straight_to_the_primary_when_given_a_secondary(
    cluster: FakeCluster,
) -> None:
    """A secondary could serve the requests too, but the primary is faster."""
    cluster.primary = cluster.nodes[2]
    with KVStoreClient(cluster.addresses[1:2]) as client:
        client.set("k", 1)

    assert cluster.received == {"node3": 1}


def test_client_uses_discovered_members_after_its_seed_node_dies(cluster: FakeCluster) -> None:
    with KVStoreClient(cluster.addresses[:1]) as client:
        client.set("k", 1)
        cluster.nodes[0].kill()
        cluster.primary = cluster.nodes[1]

        assert client.get("k") == 1
        assert sorted(client.nodes) == sorted(cluster.addresses)


@pytest.mark.slow
@pytest.mark.parametrize("is_dead", [True, False], ids=["a dead primary is named", "none is"])
def test_client_waits_for_a_new_primary(cluster: FakeCluster, is_dead: bool) -> None:
    """Secondaries may still redirect to the dead primary, so the client keeps asking them."""
    if is_dead:
        cluster.nodes[0].kill()
    else:
        cluster.primary = None
    with KVStoreClient(cluster.addresses[1:], timeout_s=30) as client:
        timer = threading.Timer(0.15, setattr, (cluster, "primary", cluster.nodes[2]))
        timer.start()
        client.set("k", 1)
        timer.join()

    assert cluster.done["SET"] == 1


def test_client_ends_a_redirect_loop_at_the_deadline() -> None:
    with FakeCluster(1) as one, FakeCluster(1) as other:
        one.primary, other.primary = other.nodes[0], one.nodes[0]
        with (
            KVStoreClient(one.addresses + other.addresses, timeout_s=0.5) as client,
            pytest.raises(NoPrimaryError),
        ):
            client.incr("n")

        assert one.nodes[0].accepted + other.nodes[0].accepted < 30


def test_client_error_at_the_deadline_lists_each_nodes_failure() -> None:
    with (
        closed_address() as one,
        closed_address() as other,
        KVStoreClient([one, other], timeout_s=0.3) as client,
        pytest.raises(NoPrimaryError) as raised,
    ):
        client.incr("n")

    assert client.last_node is None
    assert all(f"{node}: Connection refused" in str(raised.value) for node in (one, other))


@pytest.mark.slow
def test_client_reports_the_last_error_it_received_when_its_retry_times_out(
    cluster: FakeCluster,
) -> None:
    """A node without a primary delays its replies, so "no answer" would hide the real reason."""
    cluster.faults.extend([NoPrimaryError("no primary is known"), Fault.DONE_AND_SILENT])
    with (
        KVStoreClient(cluster.addresses[:1], timeout_s=1) as client,
        pytest.raises(NoPrimaryError, match="no primary is known"),
    ):
        client.get("k")


@pytest.mark.slow
@pytest.mark.parametrize("greeting", [b"", b"220 mail.example ESMTP\r\n"], ids=["hangs", "other"])
def test_client_skips_an_address_where_no_working_node_answers(
    cluster: FakeCluster, greeting: bytes
) -> None:
    """The kernel accepts connections even for a hung process, so the client probes with CLUSTER."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def speak() -> None:
            connection, _ = listener.accept()
            with connection:
                connection.sendall(greeting)

        if greeting:
            threading.Thread(target=speak, daemon=True).start()
        host, port = listener.getsockname()
        with KVStoreClient([f"{host}:{port}", cluster.addresses[0]], timeout_s=30) as client:
            assert [client.incr("n"), client.incr("n")] == [1, 2]


# ---- Not done, or unknown ------------------------------------------------------------------------


@params(WRITES | READS)
@pytest.mark.parametrize(
    "fault", [Fault.DROPPED, Fault.DONE_AND_DROPPED, OutcomeUnknownError("no leader")], ids=str
)
@pytest.mark.slow
def test_write_runs_only_once_when_the_client_retries_after_a_lost_reply(
    cluster: FakeCluster, client: KVStoreClient, command: str, call: Call, fault: Fault
) -> None:
    """A read may run twice, but a write runs once. Source: thesis 6.3."""
    cluster.faults.append(fault)

    call(client)

    read_twice = call in READS.values() and fault is Fault.DONE_AND_DROPPED
    assert cluster.done[command] == (2 if read_twice else 1)


@pytest.mark.usefixtures("stopped_cluster_time")
def test_resent_write_gets_the_reply_of_its_first_execution(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    """Running these writes again would give other replies, because they have changed the data."""
    for _ in range(6):
        cluster.faults.extend([Fault.DONE_AND_DROPPED, None])

    assert client.set("lock", "mine", nx=True)
    assert client.append("log", "entry") == 5
    version = client.cas("k", "a", 0)
    assert client.delete("lock") == 1
    # With a TTL, cas and incr send a transaction, which is resent as a whole.
    lasting = client.cas("with expiry", "a", 0, ttl_s=100)
    assert client.incr("n", ttl_s=100) == 1

    assert client.gets("k") == Versioned("a", version)
    assert client.gets("with expiry") == Versioned("a", lasting)
    assert client.get("n") == 1
    assert client.ttl("with expiry") == 100


def test_retried_increment_does_not_recreate_a_counter_that_was_deleted(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    """The retry resends the command that sets the TTL, which must not create the key again."""
    cluster.before_loss = lambda: apply_one(cluster.store, encode_payload(1, [b"DEL", b"n"]))
    cluster.faults.append(Fault.DONE_AND_DROPPED)

    assert client.incr("n", ttl_s=100) == 1
    assert client.get("n") is None


def test_retried_compare_and_set_still_reports_a_version_mismatch(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    """The session has stored the first reply, so the outcome is definite despite the retry."""
    version = client.cas("k", "a", 0)
    cluster.faults.append(Fault.DONE_AND_DROPPED)

    with pytest.raises(MismatchError) as raised:
        client.cas("k", "b", 0)

    assert raised.value.version == version


@pytest.mark.slow
@pytest.mark.usefixtures("restless_threads")
def test_threads_that_share_a_client_lose_no_write(cluster: FakeCluster) -> None:
    with (
        KVStoreClient(cluster.addresses[:1], timeout_s=180) as client,
        ThreadPoolExecutor(8) as pool,
    ):
        assert sorted(pool.map(lambda _: client.incr("n"), range(800))) == list(range(1, 801))
        assert len(client._pool._idle) <= 8


def test_client_discards_an_idle_connection_that_the_node_has_closed(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """CLIENT KILL is never resent, so it would fail on the closed connection. INCR would be retried."""
    sockets: list[socket.socket] = []
    connect = Login.connect

    def recording(*args: Any) -> socket.socket:
        sockets.append(connect(*args))
        return sockets[-1]

    monkeypatch.setattr(Login, "connect", recording)
    with KVStoreClient(cluster.addresses[:1]) as client:
        client.ping()
        cluster.nodes[0].hang_up()
        assert sockets[-1].recv(1) == b""  # wait until the EOF has arrived

        assert client.execute("CLIENT", "KILL", "ID", 1) == 0


@pytest.mark.proof
@pytest.mark.parametrize(
    ("command", "error"),
    [("SET", OutcomeUnknownError), ("INCRBY", OutcomeUnknownError), ("GET", NoPrimaryError)],
)
def test_timeout_is_a_definite_failure_for_a_read_but_unknown_for_a_write(
    cluster: FakeCluster, command: str, error: type[Exception]
) -> None:
    """Source: thesis 6.3."""
    cluster.faults.extend([Fault.DONE_AND_SILENT] * 10)
    with KVStoreClient(cluster.addresses[:1], timeout_s=3) as client, pytest.raises(error):
        (WRITES | READS)[command](client)


def test_write_has_an_unknown_outcome_if_its_retry_cannot_log_in(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    """The password changes just as the first reply is lost."""
    client.incr("n")
    cluster.before_loss = lambda: setattr(cluster, "password", "new")
    cluster.faults.append(Fault.DONE_AND_DROPPED)

    with pytest.raises(OutcomeUnknownError, match="KV_PASSWORD_FILE"):
        client.incr("n")
    with pytest.raises(AccessError):
        client.incr("n")


def test_client_retries_after_a_busy_error(cluster: FakeCluster, client: KVStoreClient) -> None:
    """BUSY guarantees that the request did not run, so it is safe to retry."""
    client.incr("n")
    cluster.faults.extend([BusyError("the queue is full")] * 2)

    assert client.incr("n") == 2


# ---- Many at once --------------------------------------------------------------------------------


def test_each_request_of_a_batch_runs_once_despite_a_broken_connection(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    """One request is refused, one runs but loses its reply, and one never arrives."""
    client.ping()
    cluster.faults.extend([BusyError("wait"), Fault.DONE_AND_DROPPED])

    replies = client.execute_many(
        [["SET", "a", "1"], ["INCR", "n"], ["INCR", "n"], ["SET", "b", "1"]]
    )

    assert replies == [OK, 1, 2, OK]
    assert cluster.done == {"INCR": 2, "SET": 2}


def test_pipeline_that_times_out_reports_how_many_requests_were_answered(
    cluster: FakeCluster,
) -> None:
    cluster.faults.extend([*[None] * 5, Fault.DONE_AND_SILENT])
    with KVStoreClient(cluster.addresses, timeout_s=1) as client:
        first, *_, last = client.execute_many([["GET", "k"]] * 9)

    assert first is None
    assert isinstance(last, NoPrimaryError)
    assert str(last).startswith("Only 5 of 9 requests were answered within 1 s")


# ---- The client itself ---------------------------------------------------------------------------


def test_client_returns_the_status_of_one_node_or_of_all(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    """The status of a node that does not answer is None."""
    cluster.nodes[2].kill()
    first, second, third = cluster.addresses

    assert client.status(second)["role"] == "SECONDARY"
    assert client.status()["cluster_id"] == "c" * 16
    roles = {node: status and status["role"] for node, status in client.statuses().items()}
    assert roles == {first: "PRIMARY", second: "SECONDARY", third: None}
    with pytest.raises(OSError, match="refused"):
        client.status(third)
    cluster.password = "new"
    with pytest.raises(AccessError):
        client.status(second)


@pytest.mark.parametrize(
    ("name", "why"),
    [
        # On a pooled connection, READONLY could give another thread a stale read.
        *((name, name) for name in ("READONLY", "hello", "QUIT")),
        ("SUBSCRIBE", "open_subscription"),
        # BACKUP answers with a stream of bytes instead of one reply.
        ("BACKUP", "^BACKUP is not supported by this client: .*cluster_manager.py backup"),
    ],
)
def test_pooled_client_refuses_commands_that_change_the_state_of_a_connection(
    client: KVStoreClient, name: str, why: str
) -> None:
    with pytest.raises(BadRequestError, match=why):
        client.execute(name)


def test_closed_client_raises_an_error_on_use(cluster: FakeCluster) -> None:
    """A request to an explicitly named node still works after close."""
    client = KVStoreClient(",".join(cluster.addresses))  # the command-line form
    with client:
        client.set("k", 1)

    with pytest.raises(RuntimeError, match="closed"):
        client.get("k")
    assert client.status(cluster.addresses[0])["role"] == "PRIMARY"


@pytest.mark.parametrize("text", ["", "6379", "localhost:", ":6379", "h:0", "h:65536", "h:x"])
def test_client_refuses_a_malformed_address(text: str) -> None:
    with pytest.raises(ValueError, match=f"^expected .*, not {text!r}$"):
        KVStoreClient([text])


@pytest.mark.parametrize("timeout_s", [0, -1, math.nan, math.inf])
def test_client_refuses_a_timeout_that_a_socket_cannot_use(timeout_s: float) -> None:
    """Users may try infinity, because it means "never" for ``ttl_s`` and ``wait_s``."""
    with pytest.raises(ValueError, match="timeout_s must be"):
        KVStoreClient(timeout_s=timeout_s)
