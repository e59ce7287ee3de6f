"""The notifications that observers get when the store applies log entries."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.errors import BadRequestError
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.fast_path import FastPathSets, parse_fast_path_sets
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.state.entry_payload import (
    NO_ENVELOPE,
    encode_batch,
    encode_payload,
    encode_set_commands,
)
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import USER
from kvstore.store.state.transactions import encode_exec
from kvstore.store.state.unacked_pops import DeliveryOwner, delivery_name
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind
from tests.raft.support.clock import SteppedClock
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import client_of


class RecordingObserver(ApplyObserver):
    """An apply observer that records its notifications."""

    def __init__(self) -> None:
        self.heard: list[object] = []

    def observes_writes(self) -> bool:
        return True

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        self.heard.append((index, [*sets.keys], revision))

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        self.heard.append((index, argv[0], [*touched.keys], [*touched.expired]))
        if touched.emptied:
            self.heard.append({number: [*names] for number, names in touched.emptied.items()})

    def on_write_end(self) -> None:
        self.heard.append("end")

    def on_state_replaced(self) -> None:
        self.heard.append("other state")

    def on_applied(self, changes: AppliedChanges) -> None:
        self.heard.append(changes.system_keys or "applied")


class ObservedStore:
    """A store with one apply observer."""

    def __init__(self, directory: Path) -> None:
        self.machine = StoreMachine(StateDb(directory), SteppedClock())
        self.listener = RecordingObserver()
        self.apply(b"LEVEL", b"%d" % PROGRAM.level, b"x")
        self.machine.add_observer(self.listener)

    def apply(self, *args: bytes, now_ms: int = 1) -> list[object]:
        """Apply a command, and return the notifications that it caused."""
        return self.apply_entry(encode_payload(now_ms, args))

    def apply_entry(self, data: bytes) -> list[object]:
        index = self.machine.store.applied_index + 1
        self.machine.apply([Entry(index, 1, EntryKind.COMMAND, data)])
        heard = getattr(self, "listener", RecordingObserver()).heard
        news, heard[:] = heard[:], []
        return news


@pytest.fixture
def followed(tmp_path: Path) -> ObservedStore:
    return ObservedStore(tmp_path)


def test_change_listener_is_told_which_keys_each_command_changed(
    followed: ObservedStore,
) -> None:
    assert followed.apply(b"MSET", b"a", b"1", b"b", b"2") == [
        (2, b"MSET", [(0, b"a"), (0, b"b")], []),
        "end",
        "applied",
    ]
    assert followed.apply(b"IN", b"3", b"RPUSH", b"l", b"x") == [
        (3, b"RPUSH", [(3, b"l")], []),
        "end",
        "applied",
    ]


def test_change_listener_is_not_told_of_a_write_that_changed_nothing(
    followed: ObservedStore,
) -> None:
    followed.apply(b"SET", b"a", b"1")

    assert followed.apply(b"SET", b"a", b"2", b"NX") == ["end", "applied"]
    assert followed.apply(b"LPUSH", b"a", b"x") == ["end", "applied"]


def test_change_listener_is_notified_of_pipelined_writes_in_one_call(
    followed: ObservedStore,
) -> None:
    data = b"".join(b"*3\r\n$3\r\nSET\r\n$1\r\n%b\r\n$1\r\n1\r\n" % key for key in (b"a", b"b"))
    sets = parse_fast_path_sets(data, data.split(b"\r\n"))
    assert sets is not None
    entry = encode_set_commands(1, sets)

    before = followed.machine.store.revision
    assert followed.apply_entry(entry) == [(2, [b"a", b"b"], before + 2), "applied"]


def test_change_listener_is_told_when_a_key_expires_on_access(followed: ObservedStore) -> None:
    followed.apply(b"SET", b"n", b"5", b"PX", b"10")

    assert followed.apply(b"INCR", b"n", now_ms=100) == [
        (3, b"INCR", [(0, b"n")], [(0, b"n")]),
        "end",
        "applied",
    ]


def test_change_listener_sees_a_transaction_as_one_write(
    followed: ObservedStore,
) -> None:
    args = encode_exec([(NO_ENVELOPE, [b"SET", b"a", b"1"]), (NO_ENVELOPE, [b"INCR", b"a"])])

    assert followed.apply_entry(encode_batch(1, [(NO_ENVELOPE, args)])) == [
        (2, b"SET", [(0, b"a")], []),
        (2, b"INCR", [(0, b"a")], []),
        "end",
        "applied",
    ]


def test_change_listener_sees_an_undone_blmove_as_one_write(followed: ObservedStore) -> None:
    """Moving the element back changes both lists at the same revision."""
    followed.apply(b"RPUSH", b"a", b"x", b"y")
    name = delivery_name(DeliveryOwner("member", "boot"), 1)
    followed.apply(b"DELIVER", name, b"BLMOVE", b"a", b"b", b"LEFT", b"RIGHT", b"0")

    assert followed.apply(b"REQUEUE", name) == [
        (4, b"LREM", [(0, b"b")], []),
        (4, b"LPUSH", [(0, b"a")], []),
        "end",
        "applied",
    ]


def test_change_listener_is_told_which_keys_flushdb_deleted(
    followed: ObservedStore,
) -> None:
    followed.apply(b"SET", b"a", b"1")

    assert followed.apply(b"FLUSHDB") == [(3, b"FLUSHDB", [], []), {0: [b"a"]}, "end", "applied"]


def test_change_listener_is_told_when_an_acl_user_changes(followed):
    assert followed.apply(b"SYSTEM", USER + b"ann", b"0", b"on") == ["end", [USER + b"ann"]]
    assert followed.apply(b"SYSTEM", USER + b"ann", b"0", b"off") == ["end", "applied"]


def test_read_only_transaction_does_not_notify_change_listeners(followed):
    followed.apply(b"SET", b"expires", b"1", b"PX", b"10")
    followed.apply(b"RPUSH", b"long", *[b"x"] * 20_000)
    store, results = followed.machine.store, []

    def read(line, **options):
        transaction = encode_exec([(NO_ENVELOPE, line.split())])
        store.read_commands([transaction], 100, results, **options)

    read(b"LLEN long")
    read(b"LRANGE long 0 -1", is_on_loop=True)
    with pytest.raises(ExpiredKeysError):
        read(b"GET expires")

    assert results == [([20_000], 0)]  # the other two reads were abandoned
    assert followed.listener.heard == []


def test_change_listeners_are_still_notified_after_a_snapshot_is_installed(followed):
    machine = followed.machine
    machine.store.read_commands([[b"GET", b"a"]], 1, [])

    machine.replace_store(KeyValueStore)

    assert followed.apply(b"SET", b"a", b"1") == [
        *("other state", "applied"),
        *((1, b"SET", [(0, b"a")], []), "end", "applied"),
    ]
    assert machine.store.context.local.misses == 1


class NamedObserver(ApplyObserver):
    """Adds its name to a list for each record that it gets."""

    def __init__(self, machine, name, heard):
        self.name, self.heard, self.answers_writes = name, heard, name == "answer"
        machine.add_observer(self)

    def on_applied(self, changes):
        self.heard.append(self.name)


def test_change_listeners_are_always_notified_in_the_same_order(followed):
    machine, heard = followed.machine, []
    observers = [NamedObserver(machine, name, heard) for name in ("answer", "a", "gone", "b")]
    for each in reversed(observers):
        machine.local.set_subscribed(each, True)
    machine.local.set_subscribed(observers[2], False)

    followed.apply(b"SET", b"a", b"1")

    assert heard == ["a", "b", "answer"]


def test_unsubscribed_change_listener_is_not_told_of_ordinary_writes(followed):
    machine, heard = followed.machine, []
    NamedObserver(machine, "a", heard)

    followed.apply(b"SET", b"a", b"1")
    assert not heard
    followed.apply(b"SYSTEM", USER + b"ann", b"0", b"on")
    followed.apply(b"JOB", b"name", b"text")
    machine.apply([Entry(machine.store.applied_index + 1, 2, EntryKind.NOOP, b"")])
    machine.replace_store(KeyValueStore)

    assert len(heard) == 4


def test_one_failing_callback_does_not_stop_the_other_change_listeners(followed):
    hooks, heard = followed.machine.local.system_key_hooks, []
    NamedObserver(followed.machine, "observer", heard)
    hooks.add(Mock(side_effect=AssertionError), USER)
    hooks.add(lambda: heard.append("hook"), USER, USER + b"a")
    hooks.add(lambda: heard.append("hook of another key"), USER + b"b")

    followed.apply(b"SYSTEM", USER + b"ann", b"0", b"on")

    assert heard == ["hook", "observer"]


def test_server_listens_for_key_changes_only_while_a_feature_needs_them(server, node):
    client, local = client_of(server), node.machine.local
    assert not local.subscribers

    client.rpush("jobs", "job")
    client.blpop("jobs")

    eventually(lambda: not local.subscribers, "the last subscription has ended")


def test_removed_change_listener_is_not_notified(followed: ObservedStore) -> None:
    followed.machine.remove_observer(followed.listener)

    assert followed.apply(b"SET", b"a", b"1") == []


class FailingObserver(RecordingObserver):
    """An observer that raises at every notification, with an error that a command could raise too."""

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        raise BadRequestError("of sets")

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        raise BadRequestError("of a command")

    def on_write_end(self) -> None:
        raise BadRequestError("of the end")

    def on_applied(self, changes: AppliedChanges) -> None:
        raise AssertionError


def test_writes_are_still_applied_when_a_change_listener_fails(
    followed: ObservedStore, tmp_path: Path
) -> None:
    """An exception would crash every node on the same entry, and again after each restart."""
    (directory := tmp_path / "other").mkdir()
    other = ObservedStore(directory)
    other.machine.add_observer(failing := FailingObserver())
    args = encode_exec([(NO_ENVELOPE, [b"SET", b"a", b"1"]), (NO_ENVELOPE, [b"INCR", b"a"])])
    sets = parse_fast_path_sets(
        data := b"*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$1\r\n1\r\n", data.split(b"\r\n")
    )
    assert sets is not None
    for entry in (
        encode_batch(1, [(NO_ENVELOPE, args)]),
        encode_set_commands(1, sets),
    ):
        assert other.apply_entry(entry) == followed.apply_entry(entry)

    assert other.machine.store.state_hash == followed.machine.store.state_hash
    assert other.apply(b"GETDEL", b"a") == followed.apply(b"GETDEL", b"a")
    assert {*failing.heard} == {"other state"}
