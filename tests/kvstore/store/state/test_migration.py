"""The log entries that migrate all keys to another store."""

import json
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest
import redis

from kvstore.errors import MovedAwayError
from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds import migration_changes
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.replies import Reply
from kvstore.protocol.slot_map import SLOTS, Shard, ShardNode, parse_shards
from kvstore.store.data.engine.dirty_rows import Table
from kvstore.store.state.entry_payload import NO_ENVELOPE, encode_payload
from kvstore.store.state.migration import MIGRATION_KEY, MigrationState, WritesPausedError
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import LIBRARIES
from kvstore.store.state.transactions import ReadVersion, encode_exec
from kvstore.version import PROGRAM
from raft.core.errors import NoLeaderError
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, client_of

SHARDS = [
    Shard(0, 8191, [ShardNode("10.0.0.1", 7001, "a"), ShardNode("10.0.0.3", 7003, "c")]),
    Shard(8192, 16383, [ShardNode("10.0.0.2", 7002, "b")]),
]
MOVED = MigrationState(shards=SHARDS).encode()


class Log:
    """A store that applies each command as its own log entry."""

    def __init__(self) -> None:
        self.store = KeyValueStore()
        self.do(b"LEVEL", b"%d" % PROGRAM.level, b"x")
        self.do(b"SET", b"k", b"1")

    def do(self, *args: bytes, now_ms: int = 1) -> Reply:
        ((reply, _),) = self.store.apply(self.store.applied_index + 1, encode_payload(now_ms, args))
        return reply

    def migrate(self, text: bytes, now_ms: int = 1) -> Reply:
        version = self.store.system_version(MIGRATION_KEY)
        return self.do(b"SYSTEM", MIGRATION_KEY, b"%d" % version, text, now_ms=now_ms)

    def get(self, key: bytes = b"k") -> Reply:
        results: list[tuple[Reply, int]] = []
        self.store.read_commands([[b"GET", key]], 0, results)
        return results[0][0]


@pytest.fixture
def log() -> Log:
    return Log()


def test_writes_are_rejected_while_paused_for_a_migration(log: Log) -> None:
    assert log.migrate(MigrationState(100).encode()) == 1

    assert isinstance(log.do(b"INCR", b"k", now_ms=99), WritesPausedError)
    assert log.get() == b"1"
    assert log.do(b"INCR", b"k", now_ms=100) == 2


def test_pausing_writes_for_a_migration_is_flagged_as_affecting_later_writes() -> None:
    """With ``--replication async``, Raft asks whether an entry may make later writes fail."""
    stop = encode_payload(
        2**60, [b"SYSTEM", MIGRATION_KEY, b"%d" % 2**64, MigrationState(2**60).encode()]
    )
    assert StoreMachine.may_refuse_others(mock.Mock(), stop)
    assert not StoreMachine.may_refuse_others(mock.Mock(), encode_payload(1, [b"SET", b"a", b"b"]))


def test_migration_cannot_finish_after_its_write_pause_has_expired(log: Log) -> None:
    """Finishing would lose the writes that were accepted after the pause expired."""
    log.migrate(MigrationState(100).encode())
    version = b"%d" % log.store.system_version(MIGRATION_KEY)

    assert log.do(b"SYSTEM", MIGRATION_KEY, version, MOVED, now_ms=100) == 0
    assert log.do(b"INCR", b"k", now_ms=100) == 2


def test_source_of_a_finished_migration_rejects_reads_and_writes(log: Log) -> None:
    log.migrate(MOVED)

    assert isinstance(log.do(b"INCR", b"k", now_ms=10**9), MovedAwayError)
    assert isinstance(log.get(), MovedAwayError)
    assert log.migrate(b"") == 1
    assert log.do(b"INCR", b"k") == 2


def test_expired_keys_are_still_deleted_while_a_migration_pauses_writes(log: Log) -> None:
    log.do(b"SET", b"soon", b"x", b"PX", b"10")
    log.migrate(MigrationState(100).encode())
    ((key, deadline),) = log.store.expired_keys(50, 10)

    log.do(b"PURGE", key, b"%d" % deadline, now_ms=50)

    assert len(log.store) == 1


def test_script_is_told_to_retry_while_writes_are_paused_for_a_migration(log: Log) -> None:
    """The reply None makes the script run again. An error would suggest that it had written."""
    log.migrate(MigrationState(100).encode())
    write = [(NO_ENVELOPE, [b"INCR", b"k"])]
    read_version = ReadVersion(log.store.revision, 1)

    assert log.do(*encode_exec(write, read_version=read_version)) is None
    assert isinstance(log.do(*encode_exec(write)), WritesPausedError)
    assert log.get() == b"1"


def test_function_libraries_cannot_change_during_a_migration_pause(log: Log) -> None:
    """Function libraries are migrated together with the keys."""
    log.migrate(MigrationState(100).encode())

    assert isinstance(log.do(b"SYSTEM", LIBRARIES, b"0", b"x"), WritesPausedError)
    assert log.do(b"SYSTEM", LIBRARIES, b"0", b"x", now_ms=100) == 1


def test_restoring_a_backup_clears_the_redirect_left_by_a_migration(log: Log) -> None:
    log.migrate(MOVED)

    log.do(b"RENEW", b"1")

    assert log.get() == b"1"


def test_migrated_node_still_redirects_clients_after_loading_a_snapshot(log: Log) -> None:
    log.migrate(MOVED)
    flush = log.store.begin_flush()
    rows = {
        part.database: [*part.rows]
        for part in flush.slices(nullcontext())
        if part.table == Table.KEY
    }

    loaded = KeyValueStore.load(1, 1, rows, cluster_level=flush.cluster_level)  # type: ignore[arg-type]

    assert isinstance(loaded.migrated_error, MovedAwayError)


def test_migration_rejects_a_shard_map_with_unassigned_slots() -> None:
    assert parse_shards(json.dumps(SHARDS[::-1]).encode()) == SHARDS
    for wrong in (SHARDS[:1], SHARDS[1:], [], 5, [[0, 16383, []]]):
        with pytest.raises(ValueError, match=r"is not assigned|expected|unpack"):
            parse_shards(json.dumps(wrong).encode())


# ---- At a node ----


@pytest.fixture
def client(server: TCPServer) -> Iterator[Any]:
    with client_of(server) as client:
        client.set("k", "1")
        yield client


def migrate(client: Any) -> None:
    stop = client.execute_command("HANDOVER", "STOP", 10_000)
    client.execute_command("HANDOVER", "FINISH", stop, json.dumps(SHARDS))


def test_clients_are_redirected_to_the_new_cluster_after_a_migration(client: Any) -> None:
    migrate(client)

    for request in (["GET", "k1"], ["SET", "k1", 2], ["EVAL", "return 1", 1, "k1"]):
        with pytest.raises(redis.exceptions.MovedError, match=r"^12706 10\.0\.0\.2:7002$"):
            client.execute_command(*request)
    with pytest.raises(redis.exceptions.MovedError, match=r" 10\.0\.0\.1:7001$"):
        client.publish("news", "x")
    rows = client.execute_command("CLUSTER", "SLOTS")
    assert [row[:2] for row in rows] == [[0, 8191], [8192, 16383]]
    assert [row[2][:2] for row in rows] == [["10.0.0.1", 7001], ["10.0.0.2", 7002]]


@pytest.mark.parametrize("name", ["GET", "STRLEN", "INCR"])
def test_old_node_redirects_clients_after_a_migration_even_without_a_quorum(
    node: PromptNode, client: Any, name: str
) -> None:
    """The old nodes are shut down one by one, so the last one has no majority."""
    migrate(client)

    with mock.patch.object(node, "read_later") as read, pytest.raises(redis.exceptions.MovedError):
        read.side_effect = NoLeaderError("the others are gone")
        client.execute_command(name, "k1")

    assert not read.called


def test_transaction_is_redirected_as_a_whole_after_a_migration(client: Any) -> None:
    """Clients follow a redirect only if it is not nested in another reply."""
    migrate(client)

    for count in (1, 2):
        with pytest.raises(redis.exceptions.MovedError), client.pipeline() as pipeline:
            for _ in range(count):
                pipeline.incr("k1")
            pipeline.execute(raise_on_error=False)


def test_cluster_commands_list_the_new_nodes_after_a_migration(client: Any) -> None:
    """One master has two slot ranges, as after a resharding. Lettuce needs a "myself" node."""
    one, other, replica = (["10.0.0.1", 7000 + n, f"{n}" * 40] for n in range(3))
    shards = [[0, 99, [one]], [100, 100, [other, replica]], [101, SLOTS - 1, [one]]]
    stop = client.execute_command("HANDOVER", "STOP", 10_000)
    client.execute_command("HANDOVER", "FINISH", stop, json.dumps(shards))

    nodes = client.cluster("NODES")
    (me,) = (name for name, row in nodes.items() if "myself" in row["flags"])
    assert nodes.pop(me)["slots"] == []
    assert nodes["10.0.0.1:7000"]["slots"] == [["0", "99"], ["101", "16383"]]
    assert nodes["10.0.0.1:7001"]["slots"] == [["100"]]
    assert nodes["10.0.0.1:7002"]["master_id"] == other[2]
    (first, second) = client.execute_command("CLUSTER", "SHARDS")
    assert [first["slots"], second["slots"]] == [[0, 99, 101, SLOTS - 1], [100, 100]]
    assert [node["role"] for node in second["nodes"]] == ["master", "replica"]
    reported = client.cluster("INFO")
    assert (reported["cluster_known_nodes"], reported["cluster_size"]) == ("4", "2")
    assert [*client.cluster("REPLICAS", other[2])] == ["10.0.0.1:7002"]
    with pytest.raises(redis.ResponseError, match="is not a master"):
        client.cluster("REPLICAS", replica[2])


def test_undoing_a_migration_makes_the_old_keys_available_again(client: Any) -> None:
    migrate(client)

    assert client.execute_command("HANDOVER", "READ", "k", "none")[1:] == [
        "k1",
        [["none", None, -2]],
        [],
    ]
    client.execute_command("HANDOVER", "RETURN")

    assert client.incr("k") == 2


def test_unpausing_writes_does_not_undo_a_finished_migration(client: Any) -> None:
    """Clients may already have written to the target cluster."""
    migrate(client)

    client.execute_command("HANDOVER", "END")

    with pytest.raises(redis.exceptions.MovedError):
        client.get("k")


def test_migration_cannot_finish_after_writes_have_resumed(client: Any) -> None:
    stop = client.execute_command("HANDOVER", "STOP", 10_000)
    client.execute_command("HANDOVER", "END")
    with pytest.raises(redis.ResponseError, match="more writes in the meantime"):
        client.execute_command("HANDOVER", "FINISH", stop, json.dumps(SHARDS))

    assert client.incr("k") == 2


def test_migration_cannot_finish_if_writes_resumed_after_its_original_pause(client: Any) -> None:
    stop = client.execute_command("HANDOVER", "STOP", 9_000)
    client.execute_command("HANDOVER", "END")
    client.incr("k")
    client.execute_command("HANDOVER", "STOP", 10_000)

    with pytest.raises(redis.ResponseError, match="more writes in the meantime"):
        client.execute_command("HANDOVER", "FINISH", stop, json.dumps(SHARDS))


def test_migration_can_pause_writes_again_after_an_earlier_pause_expired(
    clock: SteppedClock, client: Any
) -> None:
    """The first pause is left to expire, as when the migration tool is killed."""
    first = client.execute_command("HANDOVER", "STOP", 1)
    clock.skip(0.01)

    assert client.execute_command("HANDOVER", "STOP", 10_000) > first


def test_finished_migration_cannot_be_started_again(client: Any) -> None:
    migrate(client)

    with pytest.raises(redis.ResponseError, match="moved already"):
        client.execute_command("HANDOVER", "STOP", 10_000)


def test_list_of_keys_changed_during_a_migration_has_no_duplicates(client: Any) -> None:
    def changed(since: int) -> tuple[int, int, list[str]]:
        known, revision, keys = client.execute_command("HANDOVER", "CHANGED", since)
        return known, revision, sorted(keys)

    _, begin, _ = changed(0)
    client.mset({"a": 1, "b": 1})
    client.delete("k")
    client.set("elsewhere", 1)
    known, middle, keys = changed(begin)
    assert (known, keys) == (begin, ["a", "b", "elsewhere", "k"])
    client.incr("a")
    assert changed(middle)[2] == ["a"]
    client.flushall()
    assert changed(middle)[2] == ["a", "b", "elsewhere"]
    assert changed(0)[0] == begin, "what was before is not known"


def test_flushing_many_keys_forces_a_migration_to_start_over(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migration_changes, "EMPTIED_NAMES_MAX", 1)
    client.mset({"a": 1, "b": 1})
    _, begin, _ = client.execute_command("HANDOVER", "CHANGED", 0)

    client.flushall()

    assert client.execute_command("HANDOVER", "CHANGED", begin) == [begin + 1, begin + 1, []]


def test_migration_keeps_tracking_recent_changes_when_too_many_keys_change(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the oldest changes are dropped. Dropping all would restart a long migration forever."""
    monkeypatch.setattr(migration_changes, "NAMES_MAX", 2)
    _, begin, _ = client.execute_command("HANDOVER", "CHANGED", 0)
    client.set("a", 1)
    _, middle, _ = client.execute_command("HANDOVER", "CHANGED", begin)

    client.mset({"b": 1, "c": 1})

    known, _, keys = client.execute_command("HANDOVER", "CHANGED", middle)
    assert (known, sorted(keys)) == (middle, ["b", "c"])
    assert client.execute_command("HANDOVER", "CHANGED", begin)[0] == middle, "a is missing"
