"""The save after FLUSHALL, FLUSHDB or SWAPDB writes a small multiple of the remaining data at most."""

import json
import random
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from kvstore.node.persistence import snapshots, state_schema
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.data.engine.dirty_rows import RowSlice
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from raft.core.membership import Membership, Snapshot
from tests.raft.support.released import cached_tree
from tests.support.states import (
    copy_directory,
    creation_log_bytes,
    header_of,
    open_db,
    state,
    write,
    write_lines,
)

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not psutil.LINUX, reason="needs /proc/self/io")]

KEYS = 3000
CACHE_BYTES = 32 << 10  # much smaller than the state file, as it would be with millions of keys
EMPTY_FILE_BYTES = 100_000  # an upper bound on the bytes written for a state file without keys

# This program loads state files with the code of an earlier release. Loading recomputes each
# state's hash from its rows.
PRINT_STATES = """
import json, pathlib, sys
from kvstore.persistence.state_db import StateDb
from kvstore.version import PROGRAM
stores = [StateDb(pathlib.Path(each), fsync=False).load()[1] for each in sys.argv[1:]]
states = [[each.applied_index, len(each), each.recompute_state_hash()] for each in stores]
print(json.dumps([PROGRAM.version, states]))
"""


def load(directory: Path) -> KeyValueStore:
    with open_db(directory) as db:
        return db.load()[1]


class Node:
    """A store and its state file."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.db = StateDb(directory, fsync=False, cache_bytes=CACHE_BYTES)
        self._machine = StoreMachine(self.db)
        self.store = self._machine.store
        self._rng = random.Random(1)

    def fill(self, database: int, count: int = KEYS, key_bytes: int = 16) -> None:
        """Write keys in random order."""
        random_bytes = self._rng.randbytes
        pairs = (arg for _ in range(count) for arg in (random_bytes(key_bytes), random_bytes(128)))
        write(self.store, b"IN", b"%d" % database, b"MSET", *pairs)

    def save(self) -> int:
        """Save the changes, and return how many bytes this process has written meanwhile."""
        before = psutil.Process().io_counters().write_chars
        self._machine.begin_save(Snapshot(self.store.applied_index, 1, Membership(), 0))()
        return psutil.Process().io_counters().write_chars - before

    def save_and_compact(self) -> None:
        self.save()
        self.db._install_compacted()

    def assert_saved(self) -> None:
        self.db.close()
        assert state(load(self.directory)) == state(self.store)

    def assert_save_is_small(self) -> None:
        remaining_bytes = self.store.memory_bytes + creation_log_bytes(self.store)
        assert self.save() < 3 * remaining_bytes + EMPTY_FILE_BYTES
        self.assert_saved()


@pytest.fixture
def node(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Node]:
    """Yield a node with a few keys in database 3. The optional parameter is the cluster level."""
    (tmp_path / "node").mkdir()
    node = Node(tmp_path / "node")
    write_lines(node.store, f"LEVEL {getattr(request, 'param', PROGRAM.level)} test")
    write_lines(node.store, "IN 3 SET a 1", "IN 3 SET b 2 PX 5000", "IN 3 SET overwritten old")
    with closing(node.db):
        yield node


def report_free(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1, free=free_bytes))


@pytest.mark.parametrize("node", [4, PROGRAM.level], indirect=True)
@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("command", ["FLUSHALL", "FLUSHDB", "SWAPDB 0 2"])
def test_save_after_a_flush_writes_little_more_than_the_remaining_data(
    node: Node, command: str, is_compacted: bool
) -> None:
    node.fill(0)
    node.fill(1)
    node.save_and_compact() if is_compacted else node.save()
    write_lines(node.store, command)

    node.assert_save_is_small()


def test_flush_of_a_large_collection_writes_nothing_for_each_of_its_blocks(node: Node) -> None:
    write(node.store, b"RPUSH", b"list", *(b"%01000d" % number for number in range(5000)))
    write(node.store, b"IN", b"3", b"RPUSH", b"kept", *(b"%01000d" % n for n in range(6)))
    node.save_and_compact()
    write_lines(node.store, "FLUSHDB")

    node.assert_save_is_small()


def test_flush_on_a_nearly_full_disk_writes_little_and_frees_the_space(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.fill(0)
    node.save_and_compact()
    report_free(monkeypatch, 200_000)
    write_lines(node.store, "FLUSHDB")

    node.assert_save_is_small()
    assert (node.directory / "state.db").stat().st_size < EMPTY_FILE_BYTES


@pytest.mark.parametrize("key_bytes", [16, 1100], ids=["short keys", "keys that grow on disk"])
def test_flush_is_saved_even_if_a_copy_of_the_remaining_data_does_not_fit(
    node: Node, monkeypatch: pytest.MonkeyPatch, key_bytes: int
) -> None:
    node.fill(0)
    node.fill(1, 400_000 // (key_bytes + 200), key_bytes)
    node.save_and_compact()
    report_free(monkeypatch, 300_000 if key_bytes == 16 else 800_000)
    write_lines(node.store, "FLUSHDB")
    inode = (node.directory / "state.db").stat().st_ino

    node.save()

    assert (node.directory / "state.db").stat().st_ino == inode
    assert not (node.directory / "new.db").exists()
    node.assert_saved()


def test_frequent_flushes_of_a_small_database_do_not_rewrite_a_large_one(node: Node) -> None:
    node.fill(0, 4 * KEYS)
    node.fill(1, 20)
    node.save_and_compact()

    for _ in range(5):
        write_lines(node.store, "IN 1 FLUSHDB")
        node.fill(1, 500)
        assert node.save() < node.db.used_bytes / 4
    node.assert_saved()


def test_kill_during_the_save_after_a_flush_leaves_the_old_or_the_new_state(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.fill(0)
    node.save_and_compact()
    write_lines(node.store, "IN 3 SET overwritten new", "IN 3 DEL a", "SET flushed 1")
    node.save()
    write_lines(node.store, "IN 3 SET overwritten newer", "IN 3 SET a again")
    node.save()
    old, killed = state(node.store), list[Path]()
    write_lines(node.store, "FLUSHDB", "SET after 1", "IN 3 DEL b")

    def kill(_: str) -> None:
        killed.append(copy_directory(node.directory, tmp_path / str(len(killed))))

    with monkeypatch.context() as patch:
        patch.setattr(snapshots, "failpoint", kill)
        node.save()

    states = [state(load(each)) for each in killed]
    assert (states[0], states[-1]) == (old, state(node.store))
    assert all(each in (old, states[-1]) for each in states)


@pytest.mark.parametrize(
    ("node", "free_bytes", "steps"),
    [
        (4, 1 << 40, {"fold-synced", "install-closed", "install-renamed", "install-synced"}),
        (11, 1 << 40, {"fold-synced", "install-closed", "install-renamed", "install-synced"}),
        (11, 200_000, {"save-begun", "save-committed", "save-synced", "compaction-step"}),
    ],
    indirect=["node"],
    ids=["copy at level 4", "copy", "no room for a copy"],
)
def test_release_0_13_opens_what_a_kill_during_the_save_after_a_flush_leaves(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_bytes: int, steps: set[str]
) -> None:
    tree, store = cached_tree("0.13.0"), node.store
    node.fill(0, 500)
    node.fill(1, 300)
    write(store, b"RPUSH", b"list", *(b"%01000d" % number for number in range(5000)))
    write(store, b"IN", b"3", b"RPUSH", b"kept", *(b"%01000d" % number for number in range(6)))
    node.save_and_compact()
    write_lines(store, "IN 3 SET overwritten new", "IN 3 DEL a", "SET flushed 1")
    node.save()
    old = [store.applied_index, len(store), store.state_hash]
    write_lines(store, "FLUSHDB", "SET after 1", "IN 3 DEL b", "IN 3 LPOP kept")
    assert store.keys.blocks.dirty.names_bytes > store.memory_bytes
    new = [store.applied_index, len(store), store.state_hash]
    killed, counts = list[tuple[str, Path]](), Counter[str]()

    def kill(step: str) -> None:
        counts[step] += 1
        # A compaction has hundreds of steps, so only test a kill at steps 1, 2, 4, 8 and so on.
        if counts[step].bit_count() == 1:
            killed.append((step, copy_directory(node.directory, tmp_path / str(len(killed)))))

    report_free(monkeypatch, free_bytes)
    monkeypatch.setattr(snapshots, "failpoint", kill)
    node.save()

    reached, directories = zip(*killed, strict=True)
    assert {*reached} == {"save-rows-written", "save-header-written", *steps}
    printed = subprocess.check_output([sys.executable, "-c", PRINT_STATES, *directories], cwd=tree)
    commit = reached.index("install-renamed" if "install-renamed" in steps else "save-committed")
    assert json.loads(printed) == ["0.13.0", commit * [old] + (len(reached) - commit) * [new]]


def test_copy_after_a_flush_leaves_out_the_rows_that_an_earlier_flush_has_only_hidden(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.fill(0)
    node.save_and_compact()
    write_lines(node.store, "IN 3 FLUSHDB", "IN 3 SET a new")
    with monkeypatch.context() as patch:
        report_free(patch, 200_000)
        patch.setattr(node.db, "_compact_in_place", lambda _: None)
        node.save()
    assert state_schema.cleared_databases(node.db._connection) == [3]
    write_lines(node.store, "FLUSHDB")

    node.assert_save_is_small()


def test_failed_save_after_flushdb_leaves_the_old_state(node: Node) -> None:
    node.fill(0)
    node.save()
    store = node.store
    saved = state(store)
    write_lines(store, "FLUSHDB")

    def failing_slices() -> Iterator[RowSlice]:
        yield from store.begin_flush().slices(nullcontext())
        raise OSError("the disk has failed")

    with pytest.raises(OSError, match="the disk has failed"):
        node.db.save(header_of(store), failing_slices(), cleared=[0])

    assert not (node.directory / "new.db").exists()
    node.db.close()
    assert state(load(node.directory)) == saved
