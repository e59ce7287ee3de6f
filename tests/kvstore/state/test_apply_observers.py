"""What those hear who follow the state."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.data.engine.dirty_rows import Touched
from kvstore.errors import BadRequestError
from kvstore.protocol.fast_path import PlainSets, plain_sets
from kvstore.protocol.replies import Argv, Reply
from kvstore.state.entry_payload import PLAIN, encode_batch, encode_payload, encode_sets
from kvstore.state.state_file import StateDb
from kvstore.state.state_machine import StoreMachine
from kvstore.state.transactions import encode_exec
from kvstore.state.unacked_pops import Courier, name_of
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind

pytestmark = pytest.mark.usefixtures("whole_entries")


class Listener:
    """Writes down what it hears."""

    def __init__(self) -> None:
        self.heard: list[object] = []

    def on_sets(self, index: int, sets: PlainSets, revision: int) -> None:
        self.heard.append((index, [*sets.keys], revision))

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: Touched
    ) -> None:
        self.heard.append((index, argv[0], [*touched.keys], [*touched.expired]))
        if touched.emptied:
            self.heard.append({number: [*names] for number, names in touched.emptied.items()})

    def on_transaction(self, *, begins: bool) -> None:
        self.heard.append("begins" if begins else "ends")

    def on_other_state(self) -> None:
        self.heard.append("other state")

    def applied(self, index: int) -> None:
        self.heard.append(index)


class Followed:
    """A store with one follower."""

    def __init__(self, directory: Path) -> None:
        self.machine = StoreMachine(StateDb(directory))
        self.listener = Listener()
        self.apply(b"LEVEL", b"%d" % PROGRAM.level, b"x")
        self.machine.follow(self.listener)

    def apply(self, *words: bytes, now_ms: int = 1) -> list[object]:
        """Do a command; returns what was heard of it."""
        return self.apply_entry(encode_payload(now_ms, words))

    def apply_entry(self, data: bytes) -> list[object]:
        index = self.machine.store.applied_index + 1
        self.machine.apply([Entry(index, 1, EntryKind.COMMAND, data)])
        heard = getattr(self, "listener", Listener()).heard
        news, heard[:] = heard[:], []
        return news


@pytest.fixture
def followed(tmp_path: Path) -> Followed:
    return Followed(tmp_path)


def test_command_is_heard_with_the_keys_that_it_has_changed(followed: Followed) -> None:
    assert followed.apply(b"MSET", b"a", b"1", b"b", b"2") == [
        (2, b"MSET", [(0, b"a"), (0, b"b")], []),
        2,
    ]
    assert followed.apply(b"IN", b"3", b"RPUSH", b"l", b"x") == [(3, b"RPUSH", [(3, b"l")], []), 3]


def test_command_that_changes_nothing_is_not_heard(followed: Followed) -> None:
    followed.apply(b"SET", b"a", b"1")

    assert followed.apply(b"SET", b"a", b"2", b"NX") == [3]
    assert followed.apply(b"LPUSH", b"a", b"x") == [4]


def test_plain_sets_are_heard_together(followed: Followed) -> None:
    data = b"".join(b"*3\r\n$3\r\nSET\r\n$1\r\n%b\r\n$1\r\n1\r\n" % key for key in (b"a", b"b"))
    sets = plain_sets(data, data.split(b"\r\n"))
    assert sets is not None
    entry = encode_sets(1, sets)

    before = followed.machine.store.revision
    assert followed.apply_entry(entry) == [(2, [b"a", b"b"], before + 2), 2]


def test_key_that_a_command_finds_expired_is_heard(followed: Followed) -> None:
    followed.apply(b"SET", b"n", b"5", b"PX", b"10")

    assert followed.apply(b"INCR", b"n", now_ms=100) == [
        (3, b"INCR", [(0, b"n")], [(0, b"n")]),
        3,
    ]


def test_commands_of_a_transaction_are_heard_between_its_ends(followed: Followed) -> None:
    words = encode_exec([(PLAIN, [b"SET", b"a", b"1"]), (PLAIN, [b"INCR", b"a"])])

    assert followed.apply_entry(encode_batch(1, [(PLAIN, words)], PROGRAM.level)) == [
        "begins",
        (2, b"SET", [(0, b"a")], []),
        (2, b"INCR", [(0, b"a")], []),
        "ends",
        2,
    ]


def test_element_that_goes_back_is_heard_as_one_write(followed: Followed) -> None:
    """It leaves one list for the other at one revision."""
    followed.apply(b"RPUSH", b"a", b"x", b"y")
    name = name_of(Courier("member", "boot"), 1)
    followed.apply(b"DELIVER", name, b"BLMOVE", b"a", b"b", b"LEFT", b"RIGHT", b"0")

    assert followed.apply(b"REQUEUE", name) == [
        "begins",
        (4, b"LREM", [(0, b"b")], []),
        (4, b"LPUSH", [(0, b"a")], []),
        "ends",
        4,
    ]


def test_emptied_database_is_heard_with_the_names_that_it_had(followed: Followed) -> None:
    followed.apply(b"SET", b"a", b"1")

    assert followed.apply(b"FLUSHDB") == [(3, b"FLUSHDB", [], []), {0: [b"a"]}, 3]


def test_follower_that_has_left_hears_nothing(followed: Followed) -> None:
    followed.machine.unfollow(followed.listener)

    assert followed.apply(b"SET", b"a", b"1") == []


class Failing(Listener):
    """Fails at all that it hears of an entry. A transaction must not take that for an error of a command."""

    def on_sets(self, index: int, sets: PlainSets, revision: int) -> None:
        raise BadRequestError("of sets")

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: Touched
    ) -> None:
        raise BadRequestError("of a command")

    def on_transaction(self, *, begins: bool) -> None:
        raise BadRequestError("of a transaction")

    def applied(self, index: int) -> None:
        raise AssertionError


def test_entries_are_applied_as_ever_when_a_follower_fails_at_them(
    followed: Followed, tmp_path: Path
) -> None:
    """Else all nodes would die of the same entry, and again after each restart."""
    (directory := tmp_path / "other").mkdir()
    other = Followed(directory)
    other.machine.follow(failing := Failing())
    words = encode_exec([(PLAIN, [b"SET", b"a", b"1"]), (PLAIN, [b"INCR", b"a"])])
    sets = plain_sets(data := b"*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$1\r\n1\r\n", data.split(b"\r\n"))
    assert sets is not None
    for entry in (encode_batch(1, [(PLAIN, words)], PROGRAM.level), encode_sets(1, sets)):
        assert other.apply_entry(entry) == followed.apply_entry(entry)

    assert other.machine.store.state_hash == followed.machine.store.state_hash
    assert other.apply(b"GETDEL", b"a") == followed.apply(b"GETDEL", b"a")
    assert {*failing.heard} == {"other state"}
