"""Scheduled backups: which node makes them, when, and how many are kept."""

import os
import time
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvstore.health.codes import Code
from kvstore.node.backups import backup_schedule
from kvstore.node.backups.backup_folder import Backup, File, find_superseded
from kvstore.node.backups.backup_schedule import BackupSchedule
from kvstore.node.backups.backup_state import KnownBackup, is_backup_node
from kvstore.node.persistence.data_disk import DataDisk
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from raft.core.membership import Identity, Member
from raft.core.messages import FIRST_VERSION
from raft.status import MemberStatus, NodeStatus
from raft.util.clock import REAL_CLOCK
from tests.support.states import (
    NOW,
    copy_directory,
    flush,
    open_db,
    snapshot,
    write,
    write_numbered,
)


def mock_service(**members) -> Mock:
    return Mock(clock=REAL_CLOCK, peer_backups=Mock(list_all=list, list_recent=list), **members)


def status(me: str, links: dict[str, str], leader: str = "a") -> NodeStatus:
    members: Sequence[MemberStatus] = [
        MemberStatus(
            Member(name, name, "h", 1, 2, voter=name < "x", stays_learner=name >= "x"),
            name == leader,
            None,
            None,
            link,
            None,
            FIRST_VERSION,
            None,
        )
        for name, link in links.items()
    ]
    return NodeStatus(Identity("c", me, me), is_serving=True, members=tuple(members))


@pytest.mark.parametrize(
    ("me", "links", "chosen"),
    [
        ("a", {"a": "", "b": "up", "c": "up"}, False),
        ("b", {"a": "up", "b": "", "c": "up"}, True),
        ("c", {"a": "up", "b": "up", "c": ""}, False),
        ("c", {"a": "up", "b": "refused", "c": ""}, True),
        ("a", {"a": "", "b": "refused"}, True),
        ("a", {"a": "", "x": "up"}, True),
        ("x", {"a": "up", "x": ""}, False),
    ],
)
def test_first_reachable_secondary_makes_the_scheduled_backup(
    me: str, links: dict[str, str], chosen: bool
) -> None:
    assert is_backup_node(status(me, links)) is chosen


def test_backup_is_due_when_the_newest_one_is_older_than_the_interval(tmp_path: Path) -> None:
    settings = Mock(backup_every_s=3600.0, backup_to=tmp_path)
    node = Mock(identity=Identity("c", "a", "a"))
    schedule = BackupSchedule(mock_service(settings=settings, node=node))
    assert schedule.is_due()
    (tmp_path / "kv-20260101T000001Z-c.backup").touch()
    assert not schedule.is_due()
    os.utime(tmp_path / "kv-20260101T000001Z-c.backup", (time.time() - 4000,) * 2)
    assert schedule.is_due()


def test_backups_dated_in_the_future_do_not_block_new_backups(
    tmp_path: Path,
) -> None:
    folder = tmp_path / "backups"
    folder.mkdir()
    settings = Mock(backup_every_s=3600.0, backup_to=folder, data_dir=tmp_path, backup_keep=2)
    store = KeyValueStore()
    late = [folder / f"kv-2069123{day}T000000Z-c.backup" for day in (0, 1)]
    with open_db(tmp_path) as db:
        for path in late:
            write_numbered(store, 1)
            flush(store, db)
            path.write_bytes(snapshot(db))
            os.utime(path, (time.time() + 10**9,) * 2)
        write_numbered(store, 1)
        flush(store, db)
        node = Mock(identity=Identity("c", "a", "a"))
        machine = Mock(pause_saves=db.pause_saves, disk=db.disk)
        schedule = BackupSchedule(mock_service(settings=settings, node=node, machine=machine))
        assert schedule.is_due()

        made = schedule.make_backup()

    assert set(folder.iterdir()) == {late[1], made}
    assert not schedule.is_due()
    os.utime(made, (0, 0))  # as on a file server whose clock is wrong
    assert not schedule.is_due()


def test_backup_alarm_lasts_until_the_backup_folder_works_again(tmp_path: Path) -> None:
    """The folder is a network mount whose server is down for a while."""
    folder = Mock(glob=Mock(side_effect=OSError("the host is down")))
    service = Mock(clock=REAL_CLOCK, settings=Mock(backup_every_s=3600.0, backup_to=folder))
    service.node.identity = Identity("c", "a", "a")
    schedule = BackupSchedule(service)
    schedule.back_up_if_due()
    assert "the host is down" in service.health.set_alarm.call_args.args[1]
    (tmp_path / "kv-20260101T000001Z-c.backup").touch()
    folder.glob = tmp_path.glob
    schedule.back_up_if_due()
    service.health.set_alarm.assert_called_with(Code.BACKUP_FAILS, "")


def test_next_backup_replaces_the_partial_file_that_a_crash_has_left(tmp_path: Path) -> None:
    def make_backup(folder: Path) -> Path:
        settings = Mock(backup_to=folder, data_dir=tmp_path, backup_keep=1)
        node = Mock(identity=Identity("c", "a", "node1"))
        machine = Mock(pause_saves=db.pause_saves, disk=db.disk)
        service = mock_service(settings=settings, node=node, machine=machine)
        return BackupSchedule(service).make_backup()

    def crash(path: Path, *_: object, **__: object) -> None:
        """Copy the folder as a crash leaves it, before the error handling can clean it up."""
        path.write_bytes(b"half a backup")
        copy_directory(path.parent, tmp_path / "crashed")
        raise OSError

    with open_db(tmp_path) as db:
        flush(KeyValueStore(), db)
        with patch.object(backup_schedule, "back_up_in_child", crash), pytest.raises(OSError):
            make_backup(tmp_path / "backups")

        made = make_backup(tmp_path / "crashed")

    assert [*(tmp_path / "crashed").iterdir()] == [made]


@pytest.mark.slow
def test_clusters_sharing_a_backup_folder_count_and_delete_only_their_own_backups(
    tmp_path: Path,
) -> None:
    """Old backup names lack a cluster id, so the members in such a backup decide who owns it."""
    folder = tmp_path / "backups"
    folder.mkdir()
    settings = Mock(backup_every_s=3600.0, backup_to=folder, data_dir=tmp_path, backup_keep=1)
    store = KeyValueStore()
    write_numbered(store, 1)
    with open_db(tmp_path) as db:
        flush(store, db)
        former = folder / "kv-20260101T000000Z.backup"
        former.write_bytes(snapshot(db))
        unknown = folder / "kv-20250101T000000Z.backup"
        unknown.write_bytes(b"of another user")
        machine = Mock(pause_saves=db.pause_saves, disk=db.disk)

        def schedule(cluster_id: str, member_id: str) -> BackupSchedule:
            node = Mock(identity=Identity(cluster_id, member_id, "node1"))
            node.status.return_value = status(member_id, {member_id: ""})
            return BackupSchedule(mock_service(settings=settings, node=node, machine=machine))

        ours, other = schedule("a" * 16, "node1"), schedule("b" * 16, "f" * 16)

        assert other.is_due() and not ours.is_due()
        made = other.make_backup()
        assert former.exists() and not other.is_due()
        former.touch()
        os.utime(former, (0, 0))
        assert ours.is_due()
        assert {unknown, made, ours.make_backup()} == set(folder.iterdir())


def test_point_in_time_restore_requires_an_archived_log_without_gaps(
    tmp_path: Path,
) -> None:
    store = KeyValueStore()
    write_numbered(store, 3)
    (tmp_path / "state").mkdir()
    with open_db(tmp_path / "state") as db:
        flush(store, db)
        (tmp_path / "kv-20260101T000001Z-c.backup").write_bytes(snapshot(db))
    (tmp_path / "kv-20260101T000002Z-c.backup").write_bytes(b"damaged")
    settings = Mock(
        data_dir=tmp_path, backup_to=tmp_path, backup_log_s=None, backup_keep=8, backup_every_s=1e9
    )
    node = Mock(identity=Identity("c", "a", "a"), cluster_clock=Mock(is_synchronized=False))
    service = mock_service(settings=settings, node=node)
    schedule = BackupSchedule(service)

    (tmp_path / f"log-{7:08x}-{4:016x}-{9:016x}.kept").touch()
    (tmp_path / f"log-{8:08x}-{9:016x}.seg").touch()
    schedule.remove_expired()
    assert service.restorable_since_ms == NOW

    (tmp_path / f"log-{7:08x}-{4:016x}-{9:016x}.kept").unlink()
    schedule.remove_expired()
    assert service.restorable_since_ms is None


def test_backup_contains_no_trace_of_a_deleted_value(tmp_path: Path) -> None:
    store = KeyValueStore()
    with open_db(tmp_path) as db:
        write(store, b"LEVEL", b"%d" % PROGRAM.level, b"test")
        flush(store, db)
        write(store, b"SET", b"gone", b"private" * 30_000)
        flush(store, db)
        write(store, b"DEL", b"gone")
        flush(store, db)

        assert b"private" not in snapshot(db)


@pytest.mark.parametrize(
    ("own", "others", "expired"),
    [
        pytest.param([1, 2], [], [], id="no backups can be made"),
        pytest.param([1, 2, 8], [], [1], id="one too many"),
        pytest.param([1, 8, 9], [1, 8, 9], [], id="a shared folder"),
        pytest.param([1, 2], [8], [1], id="another node has taken over"),
        pytest.param([1, 2], [8, 9], [1, 2], id="long ago"),
        pytest.param([6, 7], [8, 9], [], id="a row of failovers"),
        pytest.param([-1, 1, 2], [], [-1], id="a damaged one"),
    ],
)
def test_backup_retention_counts_the_backups_of_all_nodes(own, others, expired) -> None:
    """Each number is a backup's day in January. The retention period begins on the fifth."""

    def known(day: int) -> KnownBackup:
        return KnownBackup(day, f"kv-197001{abs(day):02}T000000Z-c.backup", 0)

    backups = [Backup(known(day), File(Path(), 0)) for day in own]

    found = find_superseded(backups, [*map(known, others)], 2, 4 * 86400)

    assert [each.known.applied_index for each in found] == expired


@pytest.mark.parametrize(("every_s", "stays"), [(0, True), (3600, False)])
def test_scheduled_backups_delete_the_archived_log_if_archiving_is_turned_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, every_s: int, stays: bool
) -> None:
    monkeypatch.setattr(BackupSchedule, "_run", lambda _: None)
    (segment := tmp_path / f"log-{7:08x}-{4:016x}-{9:016x}.kept").write_bytes(b"x")
    settings = Mock(data_dir=tmp_path, backup_every_s=every_s, backup_log_s=0)
    machine = Mock(disk=DataDisk(tmp_path, lambda measured: measured))

    BackupSchedule(mock_service(settings=settings, machine=machine)).start()

    assert segment.exists() is stays
