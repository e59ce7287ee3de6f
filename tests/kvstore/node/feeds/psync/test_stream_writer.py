"""The replication stream for Redis replicas, which every node derives from the log alike."""

from pathlib import Path
from typing import cast

import pytest

from kvstore.node.feeds.psync.command_rewrite import CommandRewriter
from kvstore.node.feeds.psync.stream_writer import StreamWriter
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine, restore_backup
from kvstore.protocol.fast_path import parse_fast_path_sets
from kvstore.protocol.replies import Argv
from kvstore.protocol.resp import ReplyParser, encode_request
from kvstore.store.state.entry_payload import (
    IN_DATABASE,
    NO_ENVELOPE,
    Write,
    encode_batch,
    encode_payload,
    encode_set_commands,
)
from kvstore.store.state.function_libraries import (
    Library,
    encode_libraries,
    library_sources_in_dump,
)
from kvstore.store.state.replica_stream import PING, REPLICA_STREAM
from kvstore.store.state.system_keys import LIBRARIES
from kvstore.store.state.transactions import encode_exec
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind
from raft.core.membership import Membership, Snapshot
from tests.raft.support.clock import SteppedClock
from tests.support.states import copy_directory

LEVEL = [b"LEVEL", b"%d" % PROGRAM.level, b"x"]
BEGIN = [b"SYSTEM", REPLICA_STREAM, b"0", b"id"]


class Written:
    """A state machine that writes a replication stream."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.db = StateDb(directory, fsync=False)
        self.machine = StoreMachine(self.db, SteppedClock())
        self.machine.add_observer(StreamWriter(self.machine, lambda: None))

    def apply(self, *writes: Write) -> None:
        self.apply_entry(encode_batch(1, writes))

    def apply_entry(self, data: bytes) -> None:
        self.machine.apply([Entry(self.index + 1, 1, EntryKind.COMMAND, data)])

    @property
    def index(self) -> int:
        return self.machine.store.applied_index

    def say(self, *lines: str) -> None:
        """Apply each line as a command in database 0."""
        for line in lines:
            self.apply((NO_ENVELOPE, line.encode().split()))

    def save(self) -> None:
        self.machine.begin_save(Snapshot(self.index, 1, Membership(), 0))()

    @property
    def text(self) -> str:
        """Return the stream as text, with one command on each line."""
        stream = self.machine.store.stream
        assert stream is not None
        data = stream.read(0, 10_000)
        assert data is not None
        lines = data.decode().split("\r\n")
        return " ".join(arg for arg in lines if arg[:1] != "$").replace("*", "\n*")


@pytest.fixture
def node(tmp_path: Path) -> Written:
    (directory := tmp_path / "node").mkdir()
    node = Written(directory)
    node.apply_entry(encode_payload(1, LEVEL))
    node.apply_entry(encode_payload(1, BEGIN))
    return node


def test_replication_stream_contains_only_writes_made_after_it_was_started(tmp_path: Path) -> None:
    node = Written(tmp_path)
    node.apply_entry(encode_payload(1, LEVEL))
    node.say("SET a 1")
    assert node.machine.store.stream is None

    node.apply((NO_ENVELOPE, BEGIN), (NO_ENVELOPE, [b"SET", b"b", b"2"]))

    assert node.text.split("\n") == ["", "*3 SET b 2 "]


def test_plain_set_commands_are_replicated_verbatim(node: Written) -> None:
    data = b"".join(encode_request([b"set", key, b"1"]) for key in (b"a", b"b"))
    sets = parse_fast_path_sets(data, data.split(b"\r\n"))
    assert sets is not None

    node.apply_entry(encode_set_commands(1, sets))

    assert node.text.split("\n") == ["", "*3 set a 1 ", "*3 set b 1 "]


def test_replication_stream_switches_back_to_database_0_after_using_another_database(
    node: Written,
) -> None:
    """A replica may start at any entry after a full sync, and then assumes database 0."""
    node.apply((IN_DATABASE[3], [b"INCR", b"n"]))

    assert node.text.split("\n")[1:-1] == [
        "*1 MULTI ",
        "*2 SELECT 3 ",
        "*2 INCR n ",
        "*2 SELECT 0 ",
    ]


def test_transaction_is_sent_to_replicas_wrapped_in_multi_and_exec(node: Written) -> None:
    args = encode_exec([(NO_ENVELOPE, [b"INCR", b"a"]), (NO_ENVELOPE, [b"INCR", b"b"])])
    node.apply((NO_ENVELOPE, args))

    assert node.text.split("\n")[1:] == ["*1 MULTI ", "*2 INCR a ", "*2 INCR b ", "*1 EXEC "]


def test_transaction_with_at_most_one_write_is_replicated_without_multi(node: Written) -> None:
    node.apply((NO_ENVELOPE, encode_exec([(NO_ENVELOPE, [b"GET", b"a"])])))
    node.apply(
        (NO_ENVELOPE, encode_exec([(NO_ENVELOPE, [b"GET", b"a"]), (NO_ENVELOPE, [b"INCR", b"a"])]))
    )

    assert node.text.split("\n")[1:] == ["*2 INCR a "]


def test_redis_replicas_receive_every_change_to_the_function_libraries(node: Written) -> None:
    code = b"#!lua name=a\nredis.register_function('f', function() return 1 end)"
    store = node.machine.store

    for text in (encode_libraries([Library(b"a", code, ())]), b""):
        version = b"%d" % store.system_version(LIBRARIES)
        node.apply((NO_ENVELOPE, [b"SYSTEM", LIBRARIES, version, text]))
        node.apply((NO_ENVELOPE, [b"SYSTEM", LIBRARIES, b"99", b"lost a race"]))

    assert store.stream is not None
    parser = ReplyParser()
    parser.feed(store.stream.read(0, 1000) or b"")
    restore, flush = cast("list[list[bytes]]", parser.take())
    assert (restore[:2], restore[3:]) == ([b"FUNCTION", b"RESTORE"], [b"FLUSH"])
    assert library_sources_in_dump(restore[2]) == [code]
    assert flush == [b"FUNCTION", b"FLUSH"]


def test_restarted_node_continues_the_same_replication_stream(
    node: Written, tmp_path: Path
) -> None:
    node.say("SET a 1", "RPUSH l x y")
    node.save()
    again = Written(copy_directory(node.directory, tmp_path / "again"))

    for each in (node, again):
        each.say("SPOP none", "LPOP l", "INCR a")
        each.apply_entry(encode_payload(1, [b"SYSTEM", REPLICA_STREAM, b"2", b"id 0 0"]))

    assert again.index == node.index
    assert again.machine.store.stream is not None
    assert node.machine.store.stream is not None
    assert again.machine.store.stream.save() == node.machine.store.stream.save()
    assert node.text.endswith(PING.decode().replace("\r\n$4", "").replace("\r\n", " "))


def test_replication_stream_is_identical_on_a_node_that_installed_a_snapshot(
    node: Written, tmp_path: Path
) -> None:
    (directory := tmp_path / "behind").mkdir()
    behind = Written(directory)
    node.say("SET a 1")
    node.save()
    received = behind.machine.receive_snapshot()
    received.write(b"".join(node.db.open_snapshot().chunks()))
    received.finish()
    received.install()

    for each in (node, behind):
        each.say("INCR a")

    assert behind.text == node.text
    assert node.text.endswith("*2 INCR a ")


def test_write_still_succeeds_if_it_cannot_be_rewritten_for_redis_replicas(
    node: Written, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commands(*args: object) -> list[Argv]:
        raise ZeroDivisionError

    monkeypatch.setattr(CommandRewriter, "rewrite", commands)
    node.say("INCR a")
    assert node.machine.store.keys.peek(b"a") == b"1"
    stream = node.machine.store.stream
    assert stream is not None
    assert stream.is_invalid, "all replicas have to get another copy"

    node.save()
    again = Written(copy_directory(node.directory, tmp_path / "again"))
    assert again.machine.store.stream is None, "a restarted node must not go on with it"


def test_node_without_a_replication_backlog_starts_one_only_under_a_new_id(
    node: Written,
) -> None:
    """The first entry is a heartbeat with the current id, and the second sets a new id."""
    store = node.machine.store
    store.stream = None
    version = b"%d" % store.system_version(REPLICA_STREAM)

    node.apply_entry(encode_payload(1, [b"SYSTEM", REPLICA_STREAM, version, b"id 0 0"]))
    assert store.stream is None

    version = b"%d" % store.system_version(REPLICA_STREAM)
    node.apply_entry(encode_payload(1, [b"SYSTEM", REPLICA_STREAM, version, b"other"]))
    assert store.stream is not None


def test_restored_cluster_does_not_reuse_the_old_replication_id(node: Written) -> None:
    """The original cluster may keep using that id for different data."""
    node.say("RENEW 100000")

    assert node.machine.store.stream is None
    assert not node.machine.store.system_value(REPLICA_STREAM)


def test_restoring_a_backup_discards_the_old_replication_stream(
    node: Written, tmp_path: Path
) -> None:
    node.say("SET a 1")
    node.save()
    backup = tmp_path / "backup"
    with backup.open("wb") as file:
        file.writelines(node.db.open_snapshot().chunks())
    (directory := tmp_path / "other").mkdir()

    assert restore_backup(backup, StateDb(directory, fsync=False)).stream is None
