"""The budget of a disk, as tables. All sizes are in MiB."""

import re
import tomllib
from pathlib import Path

import pytest

from kvstore.settings.value_types import parse_size
from kvstore.state.disk_budget import Disk, File, Purpose, Reclaimable, required_disk_bytes
from kvstore.state.memory_budget import data_bytes_max

ROOT = Path(__file__).resolve().parents[3]
MIB = 1 << 20
LOG_BYTES = 64 * MIB


def disk(free, total=8000, log=64, log_max=64, state=100, unsaved=0, granted=0):
    """With these defaults, 80 must be free for writes, and 512 are wanted."""
    return Disk(*(each * MIB for each in (total, free, log, log_max, state, unsaved, granted)))


def files(names, size):
    return [File(Path(name), size * MIB) for name in names.split()]


FILES = Reclaimable(files("s", 100), files("a1 a2", 8), files("b1 b2", 100))


@pytest.mark.parametrize(
    ("measured", "copy", "deleted"),
    [
        pytest.param(disk(512), 0, "", id="plenty"),
        pytest.param(disk(712), 200, "", id="plenty beside a copy"),
        pytest.param(disk(711), 200, "s", id="a backup that would go anyway goes first"),
        pytest.param(disk(405), 0, "s a1", id="the archive goes before the disk warns"),
        pytest.param(disk(164), 200, "s a1 a2", id="backups stay while writes are safe"),
        pytest.param(disk(163), 200, "s a1 a2 b1", id="a new backup comes before old ones"),
        pytest.param(disk(164, unsaved=1), 200, "s a1 a2 b1", id="so does the next save"),
        pytest.param(disk(164, log=63), 200, "s a1 a2 b1", id="and the log"),
        pytest.param(disk(164, granted=101), 200, "s a1 a2 b1 b2", id="and another copy"),
        pytest.param(disk(512, log=256), 190, "", id="a pinned log has had its share"),
        pytest.param(disk(30, 40, log=1, log_max=1), 0, "", id="a small disk keeps less free"),
        pytest.param(disk(108, log=0, log_max=0), 100, "", id="a disk only for backups"),
    ],
)
def test_what_is_deleted(measured, copy, deleted):
    chosen = measured.choose_deletions(FILES, copy * MIB)

    assert " ".join(str(each.path) for each in chosen) == deleted


@pytest.mark.parametrize(
    ("measured", "copy", "purpose", "missing"),
    [
        pytest.param(disk(64), 300, Purpose.BACKUP, 0, id="it fits once all has gone"),
        pytest.param(disk(64), 301, Purpose.BACKUP, 1, id="writes would be refused"),
        pytest.param(disk(64), 300, Purpose.DUMP, 200, id="no backup goes for a dump"),
        pytest.param(disk(64), 372, Purpose.SNAPSHOT, 0, id="a snapshot may take the reserve"),
        pytest.param(disk(64), 373, Purpose.SNAPSHOT, 1, id="but not the room for deletions"),
        pytest.param(
            disk(64, unsaved=10), 372, Purpose.SNAPSHOT, 20, id="nor that of the next save"
        ),
        pytest.param(disk(64, granted=50), 300, Purpose.BACKUP, 50, id="nor that of another copy"),
    ],
)
def test_whether_a_copy_may_begin(measured, copy, purpose, missing):
    assert measured.missing_bytes(FILES, copy * MIB, purpose) == missing * MIB


@pytest.mark.parametrize(
    ("measured", "is_tight", "has_room_to_compact", "can_wait"),
    [
        (disk(1600), False, True, True),
        (disk(1600, unsaved=1), True, True, True),
        (disk(1600, log=257), False, True, False),
        (disk(420), True, True, True),
        (disk(419), True, True, False),
        (disk(319), True, False, False),
        (disk(1999, state=1000), True, False, True),
        (disk(255, state=0), True, False, False),
    ],
)
def test_saves_and_compactions(measured, is_tight, has_room_to_compact, can_wait):
    found = measured.is_tight, measured.has_room_to_compact, measured.can_wait

    assert found == (is_tight, has_room_to_compact, can_wait)


@pytest.mark.parametrize("free", [1, 32, 1000])
def test_overdue_save_and_one_more_entry_take_half_of_the_free_space_at_most(free):
    measured = disk(free)

    rows_bytes = 2 * measured.unsaved_bytes_max + measured.entry_commands_max * 64 * 1024

    assert 2 * rows_bytes <= measured.free_bytes / 2


@pytest.mark.parametrize("data", [1, 50, 3000])
@pytest.mark.parametrize("keep", [2, 8, 24])
def test_disk_of_the_required_size_keeps_all_backups_and_the_archive(data, keep):
    """Even just before a compaction, when the state file is half as large again as the data."""
    total = required_disk_bytes(data * MIB, LOG_BYTES, keep, 500 * MIB) // MIB
    state = data * 3 // 2
    measured = disk(total - state - 64 - keep * data - 500, total, state=state)
    surplus, *older = files("b " * (keep - 1), data)

    chosen = measured.choose_deletions(Reclaimable([surplus], files("a", 500), older), state * MIB)

    assert chosen in ([], [surplus])


def test_chart_has_a_volume_for_its_memory_and_its_backups():
    values = (ROOT / "deploy/helm/values.yaml").read_text()
    memory, volume = (
        int(each) << 30 for each in re.findall(r"(?m)^(?:memory|  size): (\d+)Gi", values)
    )
    keep = int(re.search(r"(?m)^  keep: (\d+)", values)[1])

    assert required_disk_bytes(data_bytes_max(memory * 3 // 4), LOG_BYTES, keep) < volume


def test_machines_of_the_production_guide_have_a_disk_for_its_settings():
    text = (ROOT / "docs/PRODUCTION.md").read_text()
    settings = tomllib.loads("\n".join(re.findall(r"(?m)^(?:max-memory|backup-keep) = .*", text)))
    data_bytes = data_bytes_max(parse_size(settings["max-memory"]))
    disk_bytes = int(re.search(r"an SSD with (\d+) GB", text)[1]) * 10**9

    assert required_disk_bytes(data_bytes, LOG_BYTES, settings["backup-keep"]) < disk_bytes
