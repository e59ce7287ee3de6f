"""MULTI, EXEC and WATCH: queueing, the log entry of a transaction, and its results."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import KVError, MismatchError
from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.replies import Reply, SimpleString
from kvstore.protocol.resp import ReplyParser, encode_request
from kvstore.store.data.engine.local_key_state import WatchedKeys
from kvstore.store.state.entry_payload import IN_DATABASE, NO_ENVELOPE, Write, split_envelope
from kvstore.store.state.internal_entries import purge_request
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import (
    LoggedExec,
    ReadVersion,
    Watched,
    decode_exec,
    encode_exec,
)
from kvstore.version import EXACT_WATCH_LEVEL, PROGRAM
from tests.support.in_process.prompt_node import PromptNode, RawClient, agree_on, connect
from tests.support.processes.cluster import eventually
from tests.support.states import NOW, read_one, write, write_lines

ARGS = st.binary(max_size=20)
KEYS = st.tuples(st.integers(0, 15), ARGS)


@pytest.mark.slow
@given(
    st.lists(st.lists(ARGS, min_size=1, max_size=5), max_size=5),
    st.none()
    | st.builds(
        Watched,
        st.dictionaries(KEYS, st.integers(0, 2**70), min_size=1, max_size=4),
        st.none() | st.integers(0, 2**60),
    ),
    st.none() | st.builds(ReadVersion, st.integers(0, 2**60), st.integers(0, 2**60)),
)
def test_transaction_round_trips_through_its_log_encoding(
    run: list[list[bytes]], watched: Watched | None, read_version: ReadVersion | None
) -> None:
    writes = [(IN_DATABASE[number % 16], argv) for number, argv in enumerate(run)]

    assert decode_exec(encode_exec(writes, watched, read_version)) == LoggedExec(
        read_version, watched, writes
    )


# ---- In the store --------------------------------------------------------------------------------


@pytest.fixture
def store() -> KeyValueStore:
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    return store


def to_writes(*lines: str) -> list[Write]:
    return [split_envelope(line.encode().split()) for line in lines]


def test_failing_command_does_not_roll_back_its_transaction(store: KeyValueStore) -> None:
    run = to_writes("SET a x", "INCR a", "IN 3 SET a 1", "IN 3 INCR a", "GET a", "EXISTS b")

    replies = write(store, *encode_exec(run))

    assert isinstance(replies, list)
    assert str(replies.pop(1)) == "value is not an integer or out of range"
    assert replies == ["OK", "OK", 2, b"x", 0]


def test_each_write_of_a_transaction_gets_its_own_revision(store: KeyValueStore) -> None:
    before = store.revision

    replies = write(store, *encode_exec(to_writes("SET a 1", "GETS a", "SET a 2", "MSET b 1 c 1")))

    assert replies == ["OK", [b"1", before + 1], "OK", "OK"]
    assert [*map(store.keys.version, (b"a", b"b", b"c"))] == [before + 2, before + 3, before + 3]


def test_cas_of_a_session_and_the_set_of_its_expiry_share_a_revision(store: KeyValueStore) -> None:
    """The ``KVStoreClient.cas`` of level 11 sends this pair, and returns the reply to CAS as the key's version."""
    write(store, b"SESSION", b"OPEN", b"7")
    pair = "SESSION DO 7 1 1 CAS k 0 mark", "SESSION DO 7 2 1 SET k v IFEQ mark PX 99"

    replies = write(store, *encode_exec(to_writes(*pair, "SESSION DO 7 3 1 SET other v")))

    assert read_one(store, [b"GETS", b"k"], NOW) == [b"v", replies[0]]
    assert store.keys.version(b"other") == replies[0] + 1


def test_cas_fails_after_a_swap_with_a_key_of_the_same_transaction(store: KeyValueStore) -> None:
    write(store, *encode_exec(to_writes("SET k mine", "IN 1 SET k other")))
    version = store.keys.version(b"k")
    write(store, b"SWAPDB", b"0", b"1")

    assert isinstance(write(store, b"CAS", b"k", b"%d" % version, b"new"), MismatchError)


def test_cas_fails_if_a_field_has_expired_that_is_not_purged_yet(store: KeyValueStore) -> None:
    write_lines(store, "HSET h lease 1 other 1", "HPEXPIRE h 100 FIELDS 1 lease")
    cas = b"CAS", b"h", b"%d" % store.keys.version(b"h"), b"new"

    assert isinstance(write(store, *cas, stamp_ms=NOW + 100), MismatchError)


@pytest.mark.parametrize(
    ("between", "is_done"),
    [
        ("SET other 1", True),
        ("SET a 1", False),  # writing the same value counts as a change
        ("PEXPIRE a 100000", False),
        ("DEL a", False),
        ("FLUSHALL", False),
        ("DEL missing", True),
        ("SET missing 1", False),
        ("IN 3 SET a 1", True),
    ],
)
def test_exec_aborts_if_a_watched_key_has_changed(
    store: KeyValueStore, between: str, is_done: bool
) -> None:
    write(store, b"SET", b"a", b"1")
    watched = Watched({(0, b"a"): store.keys.version(b"a"), (0, b"missing"): 0}, None)
    write(store, *between.encode().split())

    reply = write(store, *encode_exec(to_writes("SET done 1"), watched))

    assert reply == (["OK"] if is_done else None)
    assert read_one(store, [b"EXISTS", b"done"], NOW) == is_done


def test_exec_aborts_if_a_watched_key_has_expired(store: KeyValueStore) -> None:
    """The timestamp of the transaction's own log entry decides whether the key has expired."""
    write(store, b"SET", b"a", b"1", b"PX", b"100")
    watched = Watched({(0, b"a"): store.keys.version(b"a")}, store.watch_position)
    transaction = encode_exec(to_writes("INCR n"), watched)

    assert write(store, *transaction, stamp_ms=NOW + 99) == [1]
    assert write(store, *transaction, stamp_ms=NOW + 100) is None


def test_transaction_aborts_if_the_data_changed_since_it_was_read(
    store: KeyValueStore,
) -> None:
    transaction = encode_exec(to_writes("SET a 1"), read_version=ReadVersion(store.revision, NOW))

    assert write(store, *transaction) == ["OK"]
    assert write(store, *transaction) is None


def test_optimistic_transaction_aborts_if_a_key_expired_since_its_reads(
    store: KeyValueStore,
) -> None:
    """An expiry does not change the revision until the key is deleted, so it needs its own check."""
    write(store, b"SET", b"a", b"7", b"PX", b"100")
    transaction = encode_exec(
        to_writes("INCR a"), read_version=ReadVersion(store.revision, NOW + 99)
    )
    write(store, b"DEL", b"missing", stamp_ms=NOW + 100)

    assert write(store, *transaction, stamp_ms=NOW + 99) is None


def test_keys_written_by_two_transactions_in_one_log_entry_get_different_versions(
    store: KeyValueStore,
) -> None:
    write(
        store, *encode_exec([(NO_ENVELOPE, encode_exec(to_writes(f"SET {key} 1"))) for key in "ab"])
    )

    assert store.keys.version(b"b") == store.keys.version(b"a") + 1 == store.revision


@pytest.mark.parametrize("line", ["GET a", "HGET h f", "VERSION a"])
def test_transaction_of_thousands_of_reads_returns_all_the_right_replies(
    store: KeyValueStore, line: str
) -> None:
    (read,) = to_writes(line)

    replies = read_one(store, encode_exec([read] * 2000), 0)

    assert replies == [read_one(store, read[1], 0)] * 2000


# ---- For a client --------------------------------------------------------------------------------

Ask = Callable[[str], Reply]


def comparable(reply: Reply) -> Reply:
    """Return the reply with each error replaced by its text."""
    if isinstance(reply, list):
        return [*map(comparable, reply)]
    return SimpleString(reply) if isinstance(reply, KVError) else reply


@pytest.fixture
def ask(server: TCPServer, node: PromptNode) -> Callable[[], Ask]:
    """Return a factory of clients. A client is a function that sends a line and returns the reply."""

    def make() -> Ask:
        sock, parser = connect(server), ReplyParser()

        def ask(line: str) -> Reply:
            sock.sendall(encode_request(line.encode().split()))
            while True:
                parser.feed(sock.recv(65536))
                if replies := parser.take():
                    return comparable(replies[0])

        return ask

    return make


def test_client_can_open_a_session_inside_a_transaction(ask: Callable[[], Ask]) -> None:
    one = ask()
    one("MULTI")
    one("SESSION OPEN")
    found = one("EXEC")
    assert isinstance(found, list)
    assert one(f"SESSION CLOSE {found[0]}") == 1


def test_transaction_in_a_session_runs_once_even_if_the_server_retries_it(
    server: TCPServer, node: PromptNode
) -> None:
    """The node refuses the first proposal. The server's retry must keep the SESSION wrapper."""
    client = RawClient(server)
    client.send_lines("MULTI", "SESSION OPEN", "EXEC")
    client.expect("+OK +QUEUED *1")
    session_id = client.file.readline()[1:-2].decode()
    node.refusals = 1

    for _ in range(2):
        client.send_lines("MULTI", f"SESSION DO {session_id} 1 1 INCR n", "EXEC")
        client.expect("+OK +QUEUED *1 :1")
    assert node.refusals == 0


def test_pipelined_nested_multi_is_rejected_without_ending_the_transaction(
    server: TCPServer,
) -> None:
    client = RawClient(server)
    client.send_lines("MULTI", "MULTI", "SET a 1", "EXEC", "SET a 2")
    client.expect("+OK")
    assert b"can not be nested" in client.file.readline()
    client.expect("+QUEUED *1 +OK +OK")


@pytest.mark.parametrize(
    ("command", "reply"),
    [
        ("SET a 2", "Transaction discarded because of: OOM command not allowed"),
        ("GET a", "[b'1']"),
        ("DEL a", "[1]"),
    ],
)
def test_exec_rejects_a_queued_write_if_maxmemory_has_since_been_reached(
    ask: Callable[[], Ask], server: TCPServer, command: str, reply: str
) -> None:
    client = ask()
    for line in ("SET a 1", "MULTI", command):
        client(line)

    server.service.apply_settings(replace(server.service.settings, memory_bytes_max=1))

    assert reply in str(client("EXEC"))


def test_exec_returns_null_after_another_client_writes_a_watched_key(
    ask: Callable[[], Ask],
) -> None:
    one, other = ask(), ask()
    one("WATCH a b")
    other("SET b 1")
    one("MULTI")
    one("SET a mine")

    assert one("EXEC") is None
    assert one("GET a") is None
    one("MULTI")
    one("SET a mine")
    assert one("EXEC") == ["OK"]


def test_watch_command_registers_its_keys_while_holding_the_store_lock(
    ask: Callable[[], Ask], node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the lock, a missing key could be created and deleted before WATCH has registered it."""
    was_locked: list[bool] = []
    watch = node.machine.watch_locked

    def record(watched: WatchedKeys, database: int, key: bytes, version: int) -> None:
        was_locked.append(node.machine.lock.locked())
        watch(watched, database, key, version)

    monkeypatch.setattr(node.machine, "watch_locked", record)
    ask()("WATCH a b")

    assert was_locked == [True, True]


def test_watching_an_already_expired_key_does_not_abort_the_transaction(
    ask: Callable[[], Ask], node: PromptNode
) -> None:
    one = ask()
    write(node.store, b"SET", b"a", b"1", b"PX", b"1", stamp_ms=1)
    one("WATCH a")
    assert b"a" in node.store.keys
    write(node.store, *purge_request(node.store.expired_keys(NOW, 1)))
    assert b"a" not in node.store.keys
    one("MULTI")

    assert one("EXEC") == []


@pytest.mark.parametrize("level", [EXACT_WATCH_LEVEL - 1])
def test_snapshot_install_aborts_watched_transactions_while_the_cluster_has_no_creation_log(
    server: TCPServer, node: PromptNode
) -> None:
    client = RawClient(server)
    client.send_lines("WATCH a")
    client.expect("+OK")
    snapshot = KeyValueStore()
    agree_on(snapshot, EXACT_WATCH_LEVEL)

    node.machine.replace_store(lambda: snapshot)

    client.send_lines("MULTI", "EXEC")
    client.expect("+OK *-1")


def test_unwatch_and_disconnect_release_all_watched_keys(
    ask: Callable[[], Ask], node: PromptNode
) -> None:
    one, other = ask(), ask()
    for line in ("WATCH a b", "WATCH b", "SELECT 3", "WATCH a"):
        one(line)
    other("WATCH b")
    one("UNWATCH")
    assert [list(keys.watches) for keys in node.store.databases if keys.watches] == [[b"b"]]

    other("QUIT")

    eventually(lambda: not node.store.keys.watches, "the connection has ended")


@pytest.mark.parametrize("request_", ["SET a {}", "PING {}", "SET a 1 EX {}"])
def test_oversized_transaction_is_rejected_while_queueing(
    ask: Callable[[], Ask], monkeypatch: pytest.MonkeyPatch, request_: str
) -> None:
    """The transaction would not fit into a log entry, and its queue takes memory until EXEC."""
    monkeypatch.setattr("kvstore.store.state.transactions.COMMANDS_BYTES_MAX", 200)
    one = ask()
    one("MULTI")
    assert one(request_.format("x" * 100)) == "QUEUED"

    assert "may have 200 bytes at most" in str(one(request_.format("x" * 100)))
    assert one("SET a 1") == "QUEUED"
    assert one("EXEC") == "EXECABORT Transaction discarded because of previous errors."
    assert one("EXISTS a") == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "reply"),
    [
        ("SET a 1", "EXECABORT Transaction discarded because of: OOM command not allowed"),
        ("SESSION DO 1 1 1 SET a 1", "EXECABORT Transaction discarded because of: OOM"),
        ("DEL a", "[0]"),
        ("GET a", "[None]"),
    ],
)
def test_queued_reads_and_deletes_still_run_after_maxmemory_is_reached(
    ask: Callable[[], Ask], line: str, reply: str
) -> None:
    one, other = ask(), ask()
    one("MULTI")
    assert one(line) == "QUEUED"
    other("SET b 1")
    other("CONFIG SET maxmemory 1")

    assert str(one("EXEC")).startswith(reply)


def test_total_size_of_watched_key_names_is_limited(
    ask: Callable[[], Ask], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.node.execution.multi.WATCHED_BYTES_MAX", 200)
    one = ask()
    assert one("WATCH " + "a" * 100) == "OK"
    assert one("WATCH " + "a" * 100) == "OK"

    assert "may have 200 bytes at most" in str(one("WATCH " + "b" * 100))


def test_read_only_transaction_appends_no_log_entry(
    ask: Callable[[], Ask], node: PromptNode
) -> None:
    """Many libraries send their reads in a transaction."""
    one = ask()
    one("SET a 1")
    entries = len(node.entries)
    for line in ("WATCH a", "MULTI", "GET a", "BITFIELD a GET u8 0", "DBSIZE"):
        one(line)

    assert one("EXEC") == [b"1", [49], 1]
    assert len(node.entries) == entries
