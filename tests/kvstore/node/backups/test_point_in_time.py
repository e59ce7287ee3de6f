"""Point-in-time restore, from backups and logs in directories."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from kvstore.node.backups.log_replay import transform_backup
from kvstore.node.backups.mass_deletions import Deletion
from kvstore.node.backups.point_in_time import (
    BaseBackup,
    ClusterHistory,
    LogGapError,
    Replay,
    find_histories,
    find_manual_backups,
    last_backups,
)
from kvstore.node.persistence.snapshots import load_state_from_db_file
from kvstore.node.persistence.state_schema import StateHeader
from kvstore.store.state.entry_payload import payload_timestamp, with_timestamp
from kvstore.store.state.store import KeyValueStore
from tests.support.member_directories import command, entries, second, write_member
from tests.support.states import NOW

LATER_MS: Final = NOW + 10**9


def write_backup(directory: Path, index: int) -> None:
    def change(header: StateHeader, store: KeyValueStore) -> StateHeader:
        return Replay(*found(directory / "source", second(index)))(header, store)

    write_member(directory / "source", "a", entries(1, index))
    write_member(directory / "source", "b", entries(1, index))
    (directory / "backups").mkdir(exist_ok=True)
    transform_backup(None, directory / "backups" / f"kv-{index}-c.backup", change)


def only(directories: Path) -> ClusterHistory:
    [past] = find_histories([directories], LATER_MS, pytest.fail)
    return past


def found(
    directories: Path, unix_ms: int
) -> tuple[ClusterHistory, BaseBackup, int, Callable[[int], object]]:
    past = only(directories)
    base = past.base_backup_for_time(unix_ms)
    assert base is not None
    return past, base, unix_ms, lambda _: None


def value_at(directories: Path, unix_ms: int) -> object:
    """Restore to ``unix_ms``, and return the value of the key k."""
    replay = Replay(*found(directories, unix_ms))
    header, store = replay._base.load()
    replay(header, store)
    return store.keys.get(b"k")


def test_point_in_time_restore_has_exactly_the_writes_up_to_the_target_time(
    tmp_path: Path,
) -> None:
    """A write at exactly the target millisecond is included."""
    for name in "ab":
        write_member(tmp_path, name, entries(1, 30))

    assert value_at(tmp_path, second(20) - 1) == b"19"
    assert value_at(tmp_path, second(20)) == b"20"
    assert value_at(tmp_path, second(20) + 999) == b"20"
    assert value_at(tmp_path, LATER_MS) == b"30"
    assert only(tmp_path).base_backup_for_time(LATER_MS + 1) is None
    assert only(tmp_path).base_backup_for_time(NOW - 1) is None


def test_point_in_time_restore_starts_from_the_newest_backup_before_the_target(
    tmp_path: Path,
) -> None:
    """An unrelated file that is named like a backup is ignored."""
    for index in (12, 20):
        write_backup(tmp_path, index)
    (tmp_path / "backups" / "kv-1.backup").write_bytes(b"of another program")
    directories = tmp_path / "nodes"
    for name in "bc":
        write_member(directories, name, entries(1, 10), entries(13, 40))
    backups = tmp_path / "backups"
    [past] = find_histories([directories, backups], LATER_MS, pytest.fail)

    assert [base.applied_index for base in past.bases] == [0, 12, 20]
    (begin, gap), (again, end) = past.spans()
    assert (again, end) == (second(12), LATER_MS)
    assert begin < gap
    assert past.base_backup_for_time(second(25)) == BaseBackup(
        20, second(20), backups / "kv-20-c.backup"
    )
    assert past.base_backup_for_time(second(19)) == BaseBackup(
        12, second(12), backups / "kv-12-c.backup"
    )
    replay = Replay(past, past.bases[-1], second(25), lambda _: None)
    transform_backup(past.bases[-1].path, tmp_path / "made", replay)
    header, store = load_state_from_db_file(tmp_path / "made")
    assert (header.applied_index, store.keys.get(b"k")) == (25, b"25")


def test_backup_from_a_clock_that_was_ahead_does_not_hide_a_later_one(tmp_path: Path) -> None:
    for name in "ab":
        write_member(tmp_path, name, entries(1, 30))
    misdated, later = BaseBackup(12, second(3600)), BaseBackup(20, second(20))
    past = only(tmp_path)._replace(bases=[misdated, later])

    assert past.spans() == [(second(20), LATER_MS)]
    assert past.base_backup_for_time(second(25)) == later


def test_point_in_time_restore_finds_a_backup_under_any_file_name(tmp_path: Path) -> None:
    """Other files in the folder are skipped, including a named pipe that would block a reader."""
    write_backup(tmp_path, 20)
    backups, directories = tmp_path / "backups", tmp_path / "nodes"
    path = (backups / "kv-20-c.backup").rename(backups / "monday, before the sale.kv")
    for name, data in (
        ("notes.txt", b"buy milk"),
        ("empty", b""),
        ("cut.kv", path.read_bytes()[:-1]),
    ):
        (backups / name).write_bytes(data)
    os.mkfifo(backups / "pipe")
    for name in "bc":
        write_member(directories, name, entries(1, 10), entries(13, 40))

    [past] = find_histories([directories, backups], LATER_MS, pytest.fail)

    assert past.base_backup_for_time(second(25)) == BaseBackup(20, second(20), path)
    assert find_manual_backups([directories, backups]).damaged == [backups / "cut.kv"]
    assert last_backups([backups], second(25)) == [path]
    assert last_backups([backups], second(15)) == []


@pytest.mark.parametrize("last", [20, 19], ids=["replaced", "not replaced yet"])
def test_point_in_time_restore_ignores_a_backup_with_uncommitted_entries(
    tmp_path: Path, last: int
) -> None:
    """The backup was rescued from a single node whose last entries the other nodes replaced."""
    write_backup(tmp_path, 20)
    backups, directories = tmp_path / "backups", tmp_path / "nodes"
    (backups / "kv-20-c.backup").rename(backups / "rescued.kv")
    later = [entry._replace(term=2) for entry in entries(20, last)]
    for name in "bc":
        write_member(directories, name, entries(1, 19) + later)

    [past] = find_histories([directories, backups], LATER_MS, pytest.fail)

    assert [base.path for base in past.bases] == [None]


def test_point_in_time_restore_refuses_a_log_gap_before_the_target(
    tmp_path: Path,
) -> None:
    for name in "ab":
        write_member(tmp_path, name, entries(1, 10), entries(13, 40))
    past = only(tmp_path)

    with pytest.raises(LogGapError, match="missing"):
        Replay(past, past.bases[0], second(30), lambda _: None)(*past.bases[0].load())


def test_point_in_time_restore_does_not_fill_a_log_gap_with_uncommitted_entries(
    tmp_path: Path,
) -> None:
    """A partitioned primary has entries for the gap, but the other nodes never committed them."""
    write_member(tmp_path, "a", entries(1, 12), entries(21, 30))
    lost = [
        entry._replace(data=command(entry.index, "SET k lost", 15).data)
        for entry in entries(13, 20)
    ]
    write_member(tmp_path, "b", entries(1, 12) + lost)

    with pytest.raises(LogGapError, match="missing"):
        value_at(tmp_path, second(20))


def test_restore_from_a_minority_of_nodes_uses_only_committed_entries(
    tmp_path: Path,
) -> None:
    """The missing nodes may have later writes, or may have replaced this node's last entries."""
    write_member(tmp_path, "a", entries(1, 30))
    with pytest.raises(LogGapError, match="other nodes may have later writes"):
        value_at(tmp_path, second(31))
    with pytest.raises(LogGapError, match="not sure yet"):
        value_at(tmp_path, second(20))

    write_backup(tmp_path / "elsewhere", 25)
    (tmp_path / "elsewhere" / "backups" / "kv-25-c.backup").rename(tmp_path / "kv-25-c.backup")
    (tmp_path / "a" / "state.db").write_bytes((tmp_path / "kv-25-c.backup").read_bytes())

    [past] = find_histories([tmp_path / "a"], LATER_MS, pytest.fail)
    assert past.committed_index == 25
    replay = Replay(past, past.bases[0], second(20), lambda _: None)
    header, store = past.bases[0].load()
    replay(header, store)
    assert store.keys.get(b"k") == b"20"


@pytest.mark.parametrize("later", ["nothing", "a write", "a write of the same millisecond"])
def test_refused_point_in_time_restore_suggests_a_time_that_works(
    tmp_path: Path, later: str
) -> None:
    log = entries(1, 25 if later == "nothing" else 26)
    if "same" in later:
        log[-1] = log[-1]._replace(
            data=with_timestamp(log[-1].data, payload_timestamp(log[-2].data))
        )
    write_member(tmp_path, "a", log)
    write_backup(tmp_path / "elsewhere", 25)
    (tmp_path / "elsewhere/backups/kv-25-c.backup").rename(tmp_path / "a/state.db")
    [past] = find_histories([tmp_path / "a"], LATER_MS, pytest.fail)
    refused = Replay(past, past.bases[0], second(31), lambda _: None)
    with pytest.raises(LogGapError):
        refused(*past.bases[0].load())

    header, store = past.bases[0].load()
    Replay(past, past.bases[0], refused.certain_ms, lambda _: None)(header, store)

    assert store.keys.get(b"k") == b"25"
    assert (refused.first_uncertain_write is None) == (later == "nothing")


def test_point_in_time_restore_keeps_the_logs_of_an_old_and_a_new_cluster_apart(
    tmp_path: Path,
) -> None:
    """This lets an operator go back to a time before an earlier restore."""
    for name in "ab":
        write_member(tmp_path / "before-restore", name, entries(1, 30), cluster="old")
        write_member(tmp_path, name, entries(1, 9), cluster="new")
    for path in tmp_path.glob("before-restore/*/log-*"):
        os.utime(path, (second(30) / 1000,) * 2)

    old, new = find_histories([tmp_path, tmp_path / "before-restore"], LATER_MS, pytest.fail)

    assert (old.cluster_id, new.cluster_id) == ("old", "new")
    assert (old.end_ms, new.end_ms) == (second(30), LATER_MS)


def test_point_in_time_restore_skips_a_node_whose_log_is_damaged(tmp_path: Path) -> None:
    for name in "ab":
        write_member(tmp_path, name, entries(1, 5))
    newest = max((tmp_path / "a").glob("log-*.seg"))
    newest.write_bytes(b"something else" * 100)
    complaints: list[str] = []

    [past] = find_histories([tmp_path], LATER_MS, complaints.append)

    assert past.members == ["b"]
    assert complaints == [f"{tmp_path / 'a'} is left out: not a segment of the log"]


@pytest.mark.parametrize("count", [3, 50])
def test_point_in_time_restore_reports_whether_it_includes_a_flushall(
    tmp_path: Path, count: int
) -> None:
    lines = [f"MSET {' '.join(f'k{n} v' for n in range(count))}", "FLUSHALL", "PURGE", "SET a 1"]
    log = [*entries(1, 3), *(command(i, line, i) for i, line in enumerate(lines, start=4))]
    for name in "ab":
        write_member(tmp_path, name, log)

    before = Replay(*found(tmp_path, second(4)))
    before(*before._base.load())
    after = Replay(*found(tmp_path, second(5)))
    after(*after._base.load())

    assert before.large_deletions == []
    assert before.first_excluded_write == (second(5), "FLUSHALL")
    assert after.large_deletions == [Deletion(second(5), second(5), "FLUSHALL", count, count, None)]
    assert after.first_excluded_write == (second(7), "SET")
