"""WATCH is exact, also if other clients write between a node's check and the transaction."""

import zlib

import pytest

from kvstore.node.client_state.client import Client
from kvstore.node.execution.multi import WATCH_ATTEMPTS_MAX
from kvstore.store.data.engine.creation_log import CREATIONS_KEPT, SWAPPED_KEYS_MAX
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.processes.cluster import RespConnection
from tests.support.states import flush, load, open_db, write

# The key "plumless" has the same CRC as the watched key.
KEY = "buckeroo"
assert zlib.crc32(b"plumless") == zlib.crc32(KEY.encode())

TRANSACTIONS = [
    pytest.param(["INCR n"], id="write"),
    pytest.param(["GET n"], id="read"),
    pytest.param([], id="empty"),
    pytest.param(["INCR n", "CLIENT LIST"], id="on the client's thread"),
    pytest.param(["EVAL return(redis.call('INCR','n')) 0"], id="script", marks=pytest.mark.slow),
]


def mset(count):
    return "MSET " + " ".join(f"other{number} v" for number in range(count))


# Each case is what precedes WATCH, and what another client does before the transaction executes.
CHANGES = {
    "set and deleted": ("", "SET $ 1; DEL $"),
    "pushed and popped": ("", "RPUSH $ x; LPOP $"),
    "renamed to and fro": ("SET a 1", "RENAME a $; RENAME $ a"),
    "moved to and fro": ("IN 1 SET $ 1", "IN 1 MOVE $ 0; MOVE $ 1"),
    "set and flushed": ("", "SADD $ x; FLUSHALL"),
    "set with a past expiry": ("", "SET $ 1 PXAT 1"),
    "swapped in and out": ("IN 1 SET $ 1", "SWAPDB 0 1; SWAPDB 0 1"),
    "swapped out and in": ("SET $ 1", "SWAPDB 0 1; SWAPDB 0 1"),
    "swapped in and out with many keys": (
        f"IN 1 SET $ 1; IN 1 {mset(SWAPPED_KEYS_MAX)}",
        "SWAPDB 0 1; SWAPDB 0 1",
    ),
    "deleted": ("SET $ 1", "DEL $"),
}
OTHER_CHANGES = {
    "another key": ("", "SET a 1; DEL a"),
    "another database": ("", "IN 1 SET $ 1; IN 1 DEL $"),
    "a key with the same fingerprint": ("", "SET plumless 1; DEL plumless"),
    "a flush without the key": ("SET a 1", "FLUSHALL"),
    "a swap without the key": ("SET a 1", "SWAPDB 0 1"),
    "a swap of many keys": (mset(SWAPPED_KEYS_MAX + 1), "SWAPDB 0 1"),
    "a swap of other databases": ("SET $ 1; IN 1 SET a 1", "SWAPDB 1 2"),
    "a deletion of the missing key": ("", "DEL $"),
}


def apply_lines(node, lines):
    """Commit the commands in ``lines`` as if another node had proposed them."""
    for line in filter(None, lines.replace("$", KEY).split("; ")):
        node.propose([encode_payload(node.stamp_ms(), line.encode().split())])


def race(node, monkeypatch, lines, times=1):
    """Commit ``lines`` after the node's own check, just before the store gets a transaction."""
    left = [lines] * times

    def hold(name):
        original = getattr(node, name)

        def held(*args, **options):
            if left:
                apply_lines(node, left.pop())
            return original(*args, **options)

        monkeypatch.setattr(node, name, held)

    for name in ("propose_later", "read_later", "get_term_if_applied"):
        hold(name)
    return left


@pytest.fixture
def client(server):
    with RespConnection(server.socket.getsockname()) as connection:
        yield connection


def begin(client, commands=("INCR n",)):
    for line in (f"WATCH {KEY}", "MULTI", *commands):
        client.ask(*line.split())


@pytest.mark.parametrize("commands", TRANSACTIONS)
@pytest.mark.parametrize("case", CHANGES)
def test_exec_fails_if_a_watched_key_changes_while_it_is_on_its_way(
    client, node, monkeypatch, case, commands
):
    before, meanwhile = CHANGES[case]
    apply_lines(node, before)
    begin(client, commands)
    left = race(node, monkeypatch, meanwhile)

    assert client.ask("EXEC") is None
    assert not left
    assert client.ask("GET", "n") is None


@pytest.mark.parametrize("commands", TRANSACTIONS)
@pytest.mark.parametrize("case", OTHER_CHANGES)
def test_exec_runs_once_if_only_other_keys_change_while_it_is_on_its_way(
    client, node, monkeypatch, case, commands
):
    before, meanwhile = OTHER_CHANGES[case]
    apply_lines(node, before)
    begin(client, commands)
    left = race(node, monkeypatch, meanwhile)

    replies = client.ask("EXEC")

    assert replies is not None
    assert len(replies) == len(commands)
    assert not left
    assert client.ask("GET", "n") == (b"1" if "INCR" in str(commands) else None)


@pytest.mark.slow
@pytest.mark.parametrize("is_changed", [False, True])
def test_exec_is_exact_after_more_creations_than_the_log_keeps(
    client, node, monkeypatch, is_changed
):
    begin(client)
    race(node, monkeypatch, "SET $ 1; DEL $; " * is_changed + mset(2 * CREATIONS_KEPT))

    assert client.ask("EXEC") == (None if is_changed else [1])


def test_exec_that_is_tried_again_in_a_batch_session_runs_once(client, node, monkeypatch):
    batch = client.ask("ONCE", "HELLO")
    begin(client, ())
    race(node, monkeypatch, "SET plumless 1")

    replies = ask_in_batch(client, batch, "INCR n", "EXEC")

    assert replies == ["QUEUED", [1]]


def ask_in_batch(client, batch, *lines):
    client.send("ONCE", "BATCH", "7", str(batch), str(len(lines)))
    for line in lines:
        client.send(*line.split())
    replies = client.replies()
    return [next(replies) for _ in lines]


def test_exec_gives_up_if_the_store_can_never_rule_out_a_change(client, node, monkeypatch):
    begin(client)
    left = race(node, monkeypatch, "SET plumless 1; DEL plumless", times=2 * WATCH_ATTEMPTS_MAX)

    assert client.ask("EXEC") is None
    assert 0 < len(left) <= WATCH_ATTEMPTS_MAX


@pytest.mark.parametrize("stored", ["SET $ 1 PX 100", "HSETEX $ PX 100 FIELDS 1 f v"])
def test_exec_fails_if_an_expired_key_is_overwritten_and_deleted(
    client, node, clock, monkeypatch, stored
):
    """The key is still stored when WATCH finds it missing, so SET adds no key to the table."""
    apply_lines(node, stored)
    clock.skip(1)
    begin(client)
    assert KEY.encode() in node.store.keys
    race(node, monkeypatch, "SET $ 2; DEL $")

    assert client.ask("EXEC") is None


@pytest.mark.parametrize("commands", TRANSACTIONS)
@pytest.mark.parametrize("expires_before_watch", [False, True])
def test_exec_fails_if_a_field_of_a_watched_hash_expires_after_watch(
    client, node, clock, commands, expires_before_watch
):
    apply_lines(node, "HSET $ lease 1 other 1; HPEXPIRE $ 100 FIELDS 1 lease")
    clock.skip(expires_before_watch)
    begin(client, commands)
    clock.skip(1)

    assert (client.ask("EXEC") is not None) == expires_before_watch
    assert node.store.last_stamp_ms >= node.stamp_ms() - 1000, "what was seen expired is logged"


@pytest.mark.parametrize(
    ("lines", "reply"), [("SET a 1; DEL a", [1]), ("SET $ 1; DEL $", None), ("SET $ 1", None)]
)
def test_watch_is_exact_through_a_snapshot_install(client, node, tmp_path, lines, reply):
    primary = KeyValueStore()
    agree_on(primary, PROGRAM.level)
    for line in lines.replace("$", KEY).split("; "):
        write(primary, *line.encode().split())
    (directory := tmp_path / "snapshot").mkdir()
    with open_db(directory) as db:
        flush(primary, db)
    begin(client)

    node.machine.replace_store(lambda: load(directory))

    assert client.ask("EXEC") == reply


@pytest.mark.parametrize("commands", TRANSACTIONS[:2])
def test_stale_watch_of_an_expired_key_does_not_fail_the_transaction(
    client, node, clock, monkeypatch, commands
):
    """A stale read hides the key by this node's clock, although no later time is in the log."""
    apply_lines(node, "SET $ 1 PX 100")
    clock.skip(1)
    monkeypatch.setattr(Client, "allows_stale_reads", True)
    monkeypatch.setattr(node, "is_leader", False)
    client.ask("READONLY")
    client.ask("WATCH", KEY)
    assert node.store.last_stamp_ms < node.stamp_ms()
    monkeypatch.undo()
    client.ask("READWRITE")
    for line in ("MULTI", *commands):
        client.ask(*line.split())

    assert client.ask("EXEC") is not None
