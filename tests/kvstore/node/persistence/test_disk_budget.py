"""Tables of disk measurements and the decisions that follow from them. Sizes are in MiB."""

import re
import tomllib
from pathlib import Path

import pytest

from kvstore.node.persistence.disk_budget import Disk, Purpose, required_disk_bytes
from kvstore.settings.value_types import parse_size
from kvstore.store.state.memory_budget import data_bytes_max

ROOT = Path(__file__).resolve().parents[4]
MIB = 1 << 20
LOG_BYTES = 64 * MIB


def disk(free, total=8000, log=64, log_max=64, state=100, unsaved=0, granted=0, archive=0):
    """Describe a disk. With the defaults, writes need 80 MiB free, and the node aims for 512."""
    return Disk(
        *(each * MIB for each in (total, free, log, log_max, state, unsaved, granted, archive))
    )


@pytest.mark.parametrize(
    ("measured", "copy", "excess"),
    [
        pytest.param(disk(1512, archive=1000), 0, 0, id="it leaves its size and 512 free"),
        pytest.param(disk(1500, archive=1000), 0, 6, id="what goes counts twice"),
        pytest.param(disk(1512, archive=1000), 200, 100, id="a copy comes first"),
        pytest.param(disk(612, archive=100, unsaved=60), 0, 20, id="so does the next save"),
        pytest.param(disk(612, archive=100, log_max=100), 0, 44, id="and the log"),
        pytest.param(disk(20, archive=100), 0, 100, id="a full disk"),
    ],
)
def test_log_archive_shrinks_to_leave_space_for_saves_backups_and_the_log(measured, copy, excess):
    assert measured.excess_archive_bytes(copy * MIB) == excess * MIB


@pytest.mark.parametrize("free", [90, 115, 400])
def test_size_limit_for_transactions_leaves_disk_space_for_other_writes(free):
    before = disk(free, unsaved=2)

    after = before._replace(unsaved_bytes=before.unsaved_bytes + before.rewrite_bytes_max)

    assert before.rewrite_bytes_max
    assert not after.is_almost_full


def test_archived_logs_do_not_reduce_the_maximum_size_of_a_transaction():
    assert disk(100, archive=900).rewrite_bytes_max == disk(1000).rewrite_bytes_max


@pytest.mark.parametrize(
    ("measured", "copy", "purpose", "missing"),
    [
        pytest.param(disk(64), 300, Purpose.BACKUP, 0, id="it fits once all has gone"),
        pytest.param(disk(64), 301, Purpose.BACKUP, 1, id="writes would be refused"),
        pytest.param(disk(64), 301, Purpose.DUMP, 1, id="for a dump too"),
        pytest.param(disk(64), 372, Purpose.SNAPSHOT, 0, id="a snapshot may take the reserve"),
        pytest.param(disk(64), 373, Purpose.SNAPSHOT, 1, id="but not the room for deletions"),
        pytest.param(
            disk(64, unsaved=10), 372, Purpose.SNAPSHOT, 20, id="nor that of the next save"
        ),
        pytest.param(disk(64, granted=50), 300, Purpose.BACKUP, 50, id="nor that of another copy"),
    ],
)
def test_backup_or_snapshot_may_begin_only_if_it_fits_on_the_disk(measured, copy, purpose, missing):
    assert (
        measured._replace(archive_bytes=316 * MIB).missing_bytes(copy * MIB, purpose)
        == missing * MIB
    )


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
def test_compaction_is_not_allowed_when_disk_space_is_too_low(
    measured, is_tight, has_room_to_compact, can_wait
):
    found = measured.is_tight, measured.has_room_to_compact, measured.can_wait

    assert found == (is_tight, has_room_to_compact, can_wait)


@pytest.mark.parametrize("free", [1, 32, 1000])
def test_unsaved_writes_are_limited_to_half_of_the_free_disk_space(free):
    measured = disk(free)

    rows_bytes = 2 * measured.unsaved_bytes_max + measured.entry_commands_max * 64 * 1024

    assert 2 * rows_bytes <= measured.free_bytes / 2


@pytest.mark.parametrize("data", [1, 50, 3000])
@pytest.mark.parametrize("keep", [2, 8, 24])
def test_disk_of_the_required_size_holds_all_backups_and_the_log_archive(data, keep):
    """The worst case is just before a compaction, when the state file is 1.5 times the data."""
    total = required_disk_bytes(data * MIB, LOG_BYTES, keep, 500 * MIB) // MIB
    state = data * 3 // 2
    measured = disk(total - state - 64 - keep * data - 500, total, state=state, archive=500)

    assert measured.missing_bytes(state * MIB, Purpose.BACKUP) == 0
    assert measured.excess_archive_bytes(state * MIB) == 0


def test_helm_chart_volume_is_large_enough_for_its_memory_and_backup_settings():
    values = (ROOT / "deploy/helm/values.yaml").read_text()
    memory, volume = (
        int(each) << 30 for each in re.findall(r"(?m)^(?:memory|  size): (\d+)Gi", values)
    )
    keep = int(re.search(r"(?m)^  keep: (\d+)", values)[1])

    assert required_disk_bytes(data_bytes_max(memory * 3 // 4), LOG_BYTES, keep) < volume


def test_production_guide_recommends_a_disk_large_enough_for_its_settings():
    text = (ROOT / "docs/PRODUCTION.md").read_text()
    settings = tomllib.loads("\n".join(re.findall(r"(?m)^(?:max-memory|backup-keep) = .*", text)))
    data_bytes = data_bytes_max(parse_size(settings["max-memory"]))
    disk_bytes = int(re.search(r"an SSD with (\d+) GB", text)[1]) * 10**9

    assert required_disk_bytes(data_bytes, LOG_BYTES, settings["backup-keep"]) < disk_bytes
