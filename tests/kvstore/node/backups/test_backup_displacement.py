"""Which old backups are deleted to make room on a full disk, and which one counts as the newest."""

import shutil
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.node.backups import backup_schedule
from kvstore.node.backups.backup_folder import BackupFolder
from kvstore.node.backups.backup_schedule import BackupSchedule
from kvstore.node.backups.point_in_time import last_backups
from kvstore.node.persistence.data_disk import DataDisk, NoRoomError
from kvstore.node.persistence.disk_budget import Disk
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from raft.core.errors import StateError
from raft.core.membership import Identity, Member, Membership
from tests.kvstore.node.backups.test_backup_schedule import mock_service
from tests.support import states
from tests.support.states import flush, open_db, snapshot, write

MEMBER = Member("a", "node1", "host", 1, 2, voter=True)


class Node:
    """A fake node that makes one backup a day, and restarts before each."""

    def __init__(self, directory: Path, db, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self.db = directory / "backups", db
        self.store, self.fails = KeyValueStore(), False
        self._days, self.free_bytes = count(1), 0
        write(self.store, b"LEVEL", b"%d" % PROGRAM.level, b"test")
        write(self.store, b"SET", b"k", b"v")
        flush(self.store, db)
        self._size_bytes = self._usual_bytes = len(snapshot(db))
        self._reserve_bytes = 2 * self._usual_bytes
        disk = DataDisk(directory, lambda measured: measured._replace(state_bytes=self._size_bytes))
        settings = Mock(backup_to=self.folder, data_dir=directory, backup_keep=8)
        settings.advertise_host, settings.save_points = MEMBER.host, ()
        self.service = mock_service(settings=settings, machine=Mock(disk=disk, store=self.store))
        self.found("old", MEMBER)
        monkeypatch.setattr(states, "MEMBERSHIP", Membership((MEMBER,)).encode())
        monkeypatch.setattr(Disk, "needed_bytes", self._reserve_bytes)
        monkeypatch.setattr(backup_schedule, "floor_bytes", lambda _: self._reserve_bytes)
        monkeypatch.setattr(BackupFolder, "new_path", self._new_path)
        monkeypatch.setattr(backup_schedule, "back_up_in_child", self._write)
        monkeypatch.setattr(shutil, "disk_usage", self._report_usage)

    def found(self, cluster_id: str, member: Member) -> None:
        self.service.node.identity = Identity(cluster_id, member.member_id, member.node_id)
        self.service.node.membership = Membership((member,))

    def _new_path(self) -> Path:
        owner = self.service.node.identity.cluster_id
        return self.folder / f"kv-202001{next(self._days):02}T000000Z-{owner}.backup"

    def _report_usage(self, _) -> SimpleNamespace:
        return SimpleNamespace(total=1, free=self.free_bytes)

    def _write(self, path: Path, *_, **__) -> None:
        if self.fails:
            raise StateError("its check failed")
        self.free_bytes = 1 << 40
        flush(self.store, self.db)
        path.write_bytes(snapshot(self.db))

    def write_keys(self, numbers: range) -> None:
        pairs = (arg for number in numbers for arg in (b"%d" % number, 500 * b"v"))
        write(self.store, b"MSET", *pairs)
        flush(self.store, self.db)

    def grow_data(self, factor: float) -> None:
        """Make the next backup ``factor`` times as large as the first."""
        self._size_bytes = int(factor * self._usual_bytes)

    def set_shortage(self, lacking: float) -> None:
        """Make the disk too small for the next backup by ``lacking`` times the usual size."""
        needed_bytes = self._size_bytes + self._reserve_bytes
        self.free_bytes = needed_bytes - int(lacking * self._usual_bytes)

    def back_up(self, lacking: float = 0, schedule: BackupSchedule | None = None) -> Path:
        """Make a backup after ``set_shortage``. Pass a ``schedule`` to avoid the restart."""
        self.set_shortage(lacking)
        return (schedule or BackupSchedule(self.service)).make_backup()

    def assert_refused(self, lacking: float, schedule: BackupSchedule | None = None) -> None:
        before = self.backups()
        with pytest.raises(NoRoomError):
            self.back_up(lacking, schedule)
        assert self.backups() == before

    def backups(self) -> list[Path]:
        return sorted(self.folder.glob("*.backup"))


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    with open_db(tmp_path) as db:
        yield Node(tmp_path, db, monkeypatch)


@pytest.fixture(params=["beside the data", "on another disk"])
def either_disk(request, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "on another disk":
        monkeypatch.setattr(backup_schedule, "is_same_disk", lambda *_: False)
        monkeypatch.setattr("kvstore.node.persistence.data_disk.bytes_free", lambda _: 1 << 40)


def test_oldest_backup_is_deleted_for_space_only_if_the_new_one_then_fits(node, either_disk):
    _, *others = (node.back_up() for _ in range(3))

    node.assert_refused(2.5)
    new = node.back_up(0.5)

    assert node.backups() == [*others, new]


def test_node_deletes_just_enough_old_backups_to_make_room_on_a_full_disk(node, either_disk):
    old = [node.back_up() for _ in range(5)]
    node.grow_data(3)

    new = node.back_up(2.5)

    assert node.backups() == [*old[3:], new]


def test_node_refuses_a_new_backup_rather_than_delete_the_last_good_one(node, either_disk):
    schedule = BackupSchedule(node.service)
    for _ in range(3):
        node.back_up()
    node.grow_data(3)

    node.assert_refused(2.5, schedule)
    node.assert_refused(2.5, schedule)


def test_disk_that_another_program_keeps_full_costs_no_backups(node, either_disk):
    _, *others = (node.back_up() for _ in range(5))
    schedule = BackupSchedule(node.service)

    for _ in range(3):
        node.assert_refused(1.5, schedule)
    new = node.back_up(0.5, schedule)

    assert node.backups() == [*others, new]


def test_growth_of_the_data_does_not_excuse_deleting_backups_for_another_program(node, either_disk):
    old = [node.back_up() for _ in range(6)]
    schedule = BackupSchedule(node.service)
    node.grow_data(1.5)

    for _ in range(3):
        node.assert_refused(2.5, schedule)
    new = node.back_up(1.4, schedule)  # the shortage has eased

    assert node.backups() == [*old[2:], new]


def test_overwrites_do_not_count_as_growth_of_the_data_but_new_keys_do(node):
    node.free_bytes = 1 << 40
    node.write_keys(range(2000))
    node.db._install_compacted()
    node.service.machine.disk = node.db.disk
    old = [node.back_up(-1000) for _ in range(5)]
    schedule, backup_bytes = BackupSchedule(node.service), old[-1].stat().st_size
    node.write_keys(range(1000))
    assert node.db.used_bytes > 1.3 * backup_bytes

    node.free_bytes = 0
    for _ in range(2):
        with pytest.raises(NoRoomError):
            schedule.make_backup()
    assert node.backups() == old

    node.free_bytes = backup_bytes
    node.write_keys(range(2000, 2500))
    node.free_bytes = 0
    new = schedule.make_backup()

    assert node.backups() == [*old[2:], new]


def test_several_backups_make_room_for_grown_data_only_if_the_disk_stays_full(node):
    old = [node.back_up() for _ in range(5)]
    schedule = BackupSchedule(node.service)
    node.service.node.status().is_serving = False
    node.grow_data(2)

    node.assert_refused(2.5, schedule)
    node.set_shortage(0)
    schedule.check_retention()
    node.assert_refused(2.5, schedule)
    schedule.check_retention()
    new = node.back_up(2.5, schedule)

    assert node.backups() == [*old[3:], new]


@pytest.mark.parametrize("copy", ["another node of this host", "a dump"])
def test_backups_go_on_while_other_copies_of_the_data_grow_on_the_same_disk(node, copy):
    old = [node.back_up() for _ in range(5)]
    schedule = BackupSchedule(node.service)
    node.grow_data(1.5)
    node.assert_refused(2.4, schedule)
    node.assert_refused(2.4, schedule)

    if copy == "a dump":
        node.service.settings.save_points = ((60, 1),)
    else:
        other = MEMBER._replace(member_id="b", node_id="node2", port=3, peer_port=4)
        node.service.node.membership = Membership((MEMBER, other))
    new = node.back_up(2.4, schedule)

    assert node.backups() == [*old[3:], new]


def test_last_good_backup_stays_even_if_a_damaged_one_is_newer(node):
    good = node.back_up()
    node.assert_refused(0.5)
    node.back_up().write_bytes(good.read_bytes()[:-1])

    new = node.back_up(0.5)

    assert node.backups() == [good, new]


def test_node_stops_deleting_old_backups_after_a_new_backup_fails(node):
    _, second, _ = (node.back_up() for _ in range(3))
    node.fails = True
    with pytest.raises(StateError, match="its check failed"):
        node.back_up(0.5)
    node.fails = False

    node.assert_refused(0.5)
    node.back_up()
    node.back_up(0.5)

    assert not second.exists()


def test_node_resumes_deleting_old_backups_if_the_data_has_grown(node):
    old = [node.back_up() for _ in range(4)]
    node.fails = True
    with pytest.raises(StateError, match="its check failed"):
        node.back_up(0.5)
    node.fails = False
    node.grow_data(1.2)

    node.assert_refused(0.9)  # another program has used up the space
    new = node.back_up(0.3)

    assert node.backups() == [*old[2:], new]


def test_crash_while_deleting_old_backups_does_not_block_a_later_larger_backup(node, either_disk):
    """Such a crash leaves an empty ``.displaced`` marker file. Its old format is empty too."""
    old = [node.back_up() for _ in range(4)]
    (node.folder / "kv-old.displaced").touch()
    node.assert_refused(0.5)
    node.grow_data(2)

    new = node.back_up(1.5)

    assert node.backups() == [*old[2:], new]


def test_hard_linked_backup_is_not_deleted_to_free_disk_space(node):
    (node.folder / "monday.kv").hardlink_to(linked := node.back_up())
    node.back_up()
    node.assert_refused(0.5)
    kept = node.back_up()

    new = node.back_up(0.5)

    assert node.backups() == [linked, kept, new]


def test_backups_from_before_a_restore_are_not_deleted_for_space(node):
    """A restore to another moment needs them."""
    old = [node.back_up(), node.back_up()]
    node.found("new", MEMBER._replace(member_id="b"))
    node.assert_refused(0.5)
    _, kept = node.back_up(), node.back_up()

    new = node.back_up(0.5)

    assert node.backups() == [*old, kept, new]


def test_backup_of_a_new_empty_cluster_is_not_treated_as_the_latest_backup(node):
    node.back_up()
    write(node.store, b"DEL", b"k")
    emptied = node.back_up()
    node.found("new", MEMBER)

    empty = [node.back_up(), node.back_up()]

    assert node.backups()[-1] == emptied
    assert BackupFolder(node.service.settings, node.service.node).list_paths() == empty
    assert {*last_backups([node.folder], 1 << 41)} == {emptied, empty[-1]}
