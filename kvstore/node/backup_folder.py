"""``BackupFolder``: this cluster's scheduled backups in ``--backup-to``, and which of them may go.

Rule 1: only a file with the name that a schedule gives it is ever deleted. The name has the
cluster's id, so that several clusters can share a folder.
Rule 2: a clock that was wrong must not get the newest backups deleted. So they are ordered by their
log index, which only grows. A damaged one counts as the oldest. One that this node may not read, or
whose format is newer, is left alone.
Rule 3: ``--backup-keep`` counts the backups of all nodes. A node that no longer makes any deletes
its own once they are older than the retention period, and that many newer ones exist.

Thread ``backups``. The folder may be on another machine, and hang.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.service.backup_state import KnownBackup
from kvstore.service.service import Service
from kvstore.state.disk_budget import File
from kvstore.state.point_in_time import BaseBackup
from kvstore.state.snapshots import read_backup_header, read_header
from kvstore.state.state_schema import StateDbError, UnknownStateVersionError

SUFFIX: Final = ".backup"
TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"


class Backup(NamedTuple):
    """A scheduled backup in this node's folder."""

    known: KnownBackup  # its index is -1 if it is damaged
    file: File

    @property
    def is_good(self) -> bool:
        return self.known.applied_index >= 0


class BackupFolder:
    """Lists the backups, and remembers their headers."""

    def __init__(self, service: Service) -> None:
        self._service, self._settings = service, service.settings
        self._good: dict[File, Backup] = {}

    def new_path(self) -> Path:
        """The name for a backup that is made now."""
        owner = self._service.node.identity.cluster_id
        return self._settings.backup_to / f"kv-{datetime.now(UTC):{TIME_FORMAT}}-{owner}{SUFFIX}"

    def list_paths(self) -> list[Path]:
        """The backups that are there, by name. Raises OSError."""
        return sorted(filter(self._is_ours, self._settings.backup_to.glob(f"kv-*{SUFFIX}")))

    def _is_ours(self, path: Path) -> bool:
        if named_unix_s(path.name) is None:
            return False  # somebody has made it by hand
        _, _, owner = path.stem.removeprefix("kv-").partition("-")
        if owner:
            return owner == self._service.node.identity.cluster_id
        # Older names have no owner. But a backup lists its members, and nobody is in two clusters.
        try:
            membership = read_header(path).membership
        except (OSError, StateDbError):
            return False  # another user's, most likely: it must not be removed
        members = self._service.node.status().members
        return any(each.member.member_id.encode() in membership for each in members)

    def list_backups(self) -> list[Backup]:
        """The backups that are there, the oldest first. Raises OSError."""
        found = []
        for path in self.list_paths():
            with suppress(OSError, UnknownStateVersionError):
                file = File(path, path.stat().st_size)
                found.append(self._good.get(file) or _read_backup(file))
        self._good = {each.file: each for each in found if each.is_good}
        return sorted(found)


def _read_backup(file: File) -> Backup:
    """Raises OSError or UnknownStateVersionError."""
    try:
        header = read_backup_header(file.path)
    except UnknownStateVersionError:
        raise
    except StateDbError:
        header = None
    index, unix_ms, _ = BaseBackup.of(file.path, header) if header else BaseBackup(-1, 0)
    return Backup(KnownBackup(index, file.path.name, unix_ms), file)


def find_superseded(
    own: Sequence[Backup], others: Sequence[KnownBackup], keep: int, oldest_unix_s: float
) -> list[Backup]:
    """Those of this node's backups that rule 3 deletes. A shared one is left to the next backup."""
    newest = sorted({*others, *(each.known for each in own)})[-keep:]
    return [
        each
        for each in own
        if each.known not in (*newest, *others)
        and (named_unix_s(each.known.name) or 0) < oldest_unix_s
    ]


def named_unix_s(name: str) -> float | None:
    """When a backup was made, by its file name; None if that has no date."""
    date = name.removeprefix("kv-").removesuffix(SUFFIX).partition("-")[0]
    try:
        return datetime.strptime(date, TIME_FORMAT).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None
