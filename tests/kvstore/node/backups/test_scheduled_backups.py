"""Whole nodes with a backup schedule, on the simulator. ``test_backup_schedule.py`` tests its rules."""

from pathlib import Path

import pytest

from kvstore.manager.backups import verify
from tests.simulated.whole_system.cluster import LARGE_DISK_BYTES, Cluster, add_machine, eventually
from tests.simulated.whole_system.kernel.disks import Disk
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof


@simulated
def test_backup_schedule_makes_valid_backups_and_deletes_old_ones() -> None:
    folder = Disk(add_machine("backups"), LARGE_DISK_BYTES).path  # shared by all nodes
    Cluster.found("--backup-every=1s", "--backup-keep=2", f"--backup-to={folder}")
    seen: set[Path] = set()

    def third_is_there() -> bool:
        seen.update(folder.glob("*.backup"))
        return len(seen) >= 3

    eventually(third_is_there, "three backups were made")
    eventually(lambda: len(list(folder.glob("*.backup"))) <= 2, "two are kept")

    assert "after entry" in verify(max(folder.glob("*.backup")))
