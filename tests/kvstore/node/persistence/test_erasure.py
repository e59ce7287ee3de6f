"""What counts as a deletion, and that no deleted value is in an erased state file or a backup."""

import random
import re
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.state.replica_stream import ReplicaStream
from kvstore.version import PROGRAM
from raft.core.membership import Membership, Snapshot
from tests.support.states import open_db, state, write, write_lines

MIB = 1 << 20


@pytest.fixture
def db(tmp_path: Path) -> Iterator[StateDb]:
    with closing(StateDb(tmp_path, fsync=False)) as db:
        yield db


@pytest.fixture
def machine(db: StateDb) -> StoreMachine:
    machine = StoreMachine(db)
    write_lines(machine.store, f"LEVEL {PROGRAM.level} test")
    return machine


def save(machine: StoreMachine) -> None:
    machine.begin_save(Snapshot(machine.store.applied_index, 1, Membership(), 0))()


def report_free(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    usage = SimpleNamespace(total=512 * MIB, free=free_bytes)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)


def churn(machine: StoreMachine, repeats: tuple[int, ...] = (3, 20, 100, 500)) -> set[bytes]:
    """Write, overwrite and delete values of many sizes. Return the marks of those that remain."""
    rng, marks = random.Random(2), {}
    for number in range(4000):
        key, mark = b"%d" % rng.randrange(1200), b"<%05d>" % number
        if rng.random() < 0.3:
            write(machine.store, b"DEL", key)
            marks.pop(key, None)
        else:
            write(machine.store, b"SET", key, mark * rng.choice(repeats))
            marks[key] = mark
        if number % 500 == 499:
            save(machine)
    return {*marks.values()}


def marks_in(data: bytes) -> set[bytes]:
    return {*re.findall(rb"<\d{5}>", data)}


@pytest.mark.parametrize(
    "command",
    [
        *("DEL s", "SET s 2", "INCR s", "HDEL h a", "HSET large 1 x", "FLUSHDB"),
        *("SET new 1 PXAT 1", "PUBLISH news secret"),
    ],
)
def test_every_way_to_lose_a_value_counts_as_a_deletion(machine: StoreMachine, command: str):
    write_lines(machine.store, "SET s 1", "HSET h a 1 b 2", "IN 1 FLUSHDB")
    write(machine.store, b"HSET", b"large", *(b"%d" % number for number in range(1, 5001)))
    save(machine)
    assert not machine.take_has_deleted()

    write_lines(machine.store, command)
    save(machine)

    assert machine.take_has_deleted()
    assert not machine.take_has_deleted()


def test_pipelined_set_that_overwrites_counts_as_a_deletion(machine: StoreMachine):
    machine.store.keys.put_all([b"a", b"b"], [b"1", b"2"])
    assert not machine.store.take_has_deleted()
    machine.store.keys.put_all([b"a"], [b"3"])
    assert machine.store.take_has_deleted()


@pytest.mark.slow
@pytest.mark.parametrize("has_room", [True, False])
def test_erased_file_has_only_the_present_values(
    machine: StoreMachine, db: StateDb, tmp_path: Path, monkeypatch, has_room: bool
):
    marks = churn(machine)
    assert marks_in((tmp_path / "state.db").read_bytes()) > marks
    if not has_room:
        report_free(monkeypatch, db.used_bytes)

    assert machine.erase() == has_room

    left = marks_in(b"".join(path.read_bytes() for path in tmp_path.iterdir())) - marks
    # Without a copy, the first page of the table stays, with what it once held.
    assert len(left) <= (0 if has_room else 3)
    db.close()
    with open_db(tmp_path) as again:
        assert state(again.load()[1]) == state(machine.store)


@pytest.mark.slow
def test_backup_has_only_the_present_values(machine: StoreMachine):
    # With these sizes, an ordinary compaction leaves a fragment when sqlite splits a page.
    marks = churn(machine, (3, 10, 20, 40))
    with closing(machine.open_backup()) as reader:
        assert marks_in(b"".join(reader.chunks())) == marks


def test_backlog_for_redis_replicas_is_erased_and_not_copied(machine: StoreMachine, tmp_path: Path):
    stream = machine.store.stream = ReplicaStream(b"id")
    stream.append(b"<00001>")
    save(machine)
    assert marks_in((tmp_path / "state.db").read_bytes())

    with closing(machine.open_backup()) as reader:
        assert not marks_in(b"".join(reader.chunks()))
        assert reader.header.stream.end.offset == stream.offset
    machine.erase()
    save(machine)

    assert not marks_in((tmp_path / "state.db").read_bytes())


def test_copy_after_a_flush_leaves_the_space_that_writes_need(
    machine: StoreMachine, tmp_path: Path, monkeypatch
):
    write(machine.store, b"IN", b"1", b"MSET", *(b"%d" % number for number in range(2000)))
    save(machine)
    machine.erase()
    machine.disk.measure_log = lambda: (0, 4 * MIB)
    report_free(monkeypatch, 40 * MIB)
    before = (tmp_path / "state.db").stat().st_ino

    write_lines(machine.store, "IN 1 FLUSHDB")
    save(machine)

    assert (tmp_path / "state.db").stat().st_ino == before
