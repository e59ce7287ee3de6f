"""``BackupFolder``: this cluster's scheduled backups in ``--backup-to``, and which of them may go.

Rule 1: only a file with the name that a schedule gives it is ever deleted. The name has the
cluster's id, so that several clusters can share a folder.
Rule 2: a clock that was wrong must not get the newest backups deleted. So they are ordered by their
log index, which only grows. A damaged one counts as the oldest. One that this node may not read, or
whose format is newer, is left alone.
Rule 3: ``--backup-keep`` counts the backups of all nodes. A node that no longer makes any deletes
its own once they are older than the retention period, and that many newer ones exist.
Rule 4: for lack of space, only a newer backup displaces backups: as many as it needs, the oldest
first, and never the newest good one. If it then fails, the next attempt must make do with that room,
unless the data has grown. The file ``kv-CLUSTER.displaced`` has the size for which the room was
made, so that a restarted node knows it too, and so do others that share the folder.
Rule 5: the backups of the cluster that a restore has replaced count as the oldest for rule 4.
Nothing else deletes them.

Thread ``backups``. The folder may be on another machine, and hang.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.backups.backup_state import KnownBackup
from kvstore.backups.point_in_time import EMPTY_PREFIX, BaseBackup
from kvstore.persistence.snapshots import read_backup_header, read_header, read_system_version
from kvstore.persistence.state_machine import StoreMachine
from kvstore.persistence.state_schema import StateDbError, UnknownStateVersionError
from kvstore.settings.config import Settings
from kvstore.state.system_keys import PEER_AUTH_REQUIRED
from raft.core.membership import Membership
from raft.node import RaftNode
from raft.storage.disk import sync_directory

log = logging.getLogger(__name__)

SUFFIX: Final = ".backup"
TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"


class File(NamedTuple):
    """A backup's file."""

    path: Path
    size_bytes: int


class Backup(NamedTuple):
    """A scheduled backup in this node's folder."""

    known: KnownBackup  # its index is -1 if it is damaged
    file: File

    @property
    def is_good(self) -> bool:
        return self.known.applied_index >= 0


class BackupFolder:
    """Lists the backups, and remembers their headers."""

    def __init__(self, settings: Settings, node: RaftNode, machine: StoreMachine) -> None:
        self._settings, self._node, self._machine = settings, node, machine
        self._good: dict[File, Backup] = {}

    def new_path(self) -> Path:
        """The name for a backup that is made now."""
        owner = self._node.identity.cluster_id
        return self._settings.backup_to / f"kv-{datetime.now(UTC):{TIME_FORMAT}}-{owner}{SUFFIX}"

    def list_paths(self) -> list[Path]:
        """The backups that are there, by name. Raises OSError."""
        return sorted(filter(self._is_ours, self._settings.backup_to.glob(f"kv-*{SUFFIX}")))

    def _is_ours(self, path: Path) -> bool:
        if named_unix_s(path.name) is None:
            return False  # somebody has made it by hand
        _, owner = _split_name(path.name)
        if owner:
            return owner == self._node.identity.cluster_id
        # Older names have no owner. But a backup lists its members, and nobody is in two clusters.
        try:
            membership = read_header(path).membership
        except (OSError, StateDbError):
            return False  # another user's, most likely: it must not be removed
        members = self._node.status().members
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

    # ---- Displacement ----

    def list_foreign(self) -> list[Path]:
        """The scheduled backups of other clusters, by name. Raises OSError."""
        paths = sorted(self._settings.backup_to.glob(f"kv-*{SUFFIX}"))
        return [each for each in paths if named_unix_s(each.name) and not self._is_ours(each)]

    def list_replaced(self) -> list[Path]:
        """The backups of rule 5, the oldest first. Raises OSError.

        A cluster that has made a backup since this one's oldest still runs. It may have the same
        addresses on another machine, such as 127.0.0.1.
        """
        own_dates = [_split_name(path.name)[0] for path in self.list_paths()]
        foreign = {path: _split_name(path.name) for path in self.list_foreign()}
        running = {owner for date, owner in foreign.values() if own_dates and date > min(own_dates)}
        stopped = (path for path, (_, owner) in foreign.items() if owner not in running)
        return [*filter(self._is_of_replaced_cluster, stopped)]

    def _is_of_replaced_cluster(self, path: Path) -> bool:
        """Whether its cluster had this one's data, and an address that this one has now.

        A copy for staging has the data but other addresses, and a new cluster has other data.
        """
        try:
            if (header := read_backup_header(path)) is None:
                return False
            former = Membership.decode(header.membership).members
            # The first cluster sets this key once, at a revision that no other has. Restores keep it.
            origin = read_system_version(path, PEER_AUTH_REQUIRED)
        except (OSError, ValueError, StateDbError):
            return False
        if not origin or origin != self._machine.store.system_version(PEER_AUTH_REQUIRED):
            return False
        return any(
            (old.host, old.port) == (new.host, new.port) and old.member_id != new.member_id
            for old in former
            for new in self._node.membership.members
        )

    @property
    def _displaced_mark(self) -> Path:
        return self._settings.backup_to / f"kv-{self._node.identity.cluster_id}.displaced"

    def list_displaceable(self) -> list[Path]:
        """The backups that a new one may displace, in that order. Raises OSError."""
        own = self.list_backups()
        damaged = [each.file.path for each in own if not each.is_good]
        good = [*self.list_replaced(), *(each.file.path for each in own if each.is_good)]
        return [*damaged, *good][:-1]

    def growth_since_displacement(self, size_bytes: int) -> int | None:
        """By how much this size exceeds that of the failed backup for which others were deleted.

        Returns None if there is no such backup. Raises OSError.
        """
        try:
            return max(0, size_bytes - int(self._displaced_mark.read_bytes()))
        except FileNotFoundError:
            return None
        except ValueError:
            # Version 0.12.0 writes no size. The newest good backup has the last one that is known.
            sizes = [each.file.size_bytes for each in self.list_backups() if each.is_good]
            return max(0, size_bytes - sizes[-1]) if sizes else 0

    def displace(self, paths: Sequence[Path], size_bytes: int) -> None:
        """Delete backups for a new one of this size, and free their space at once. Raises OSError."""
        self._displaced_mark.write_bytes(b"")  # The disk may have no room for its content yet.
        for path in paths:
            path.unlink(missing_ok=True)
            log.warning("deleted an old backup, because a new one needs its space path=%s", path)
        sync_directory(self._settings.backup_to)
        self._displaced_mark.write_bytes(b"%d" % size_bytes)

    def on_verified(self) -> None:
        """A new backup is in the folder, so the next one may displace others. Raises OSError."""
        self._displaced_mark.unlink(missing_ok=True)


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


def _split_name(name: str) -> tuple[str, str]:
    """The date and the cluster's id in a backup's file name."""
    stem = name.removeprefix(EMPTY_PREFIX).removeprefix("kv-").removesuffix(SUFFIX)
    date, _, owner = stem.partition("-")
    return date, owner


def named_unix_s(name: str) -> float | None:
    """When a backup was made, by its file name; None if that has no date."""
    date, _ = _split_name(name)
    try:
        return datetime.strptime(date, TIME_FORMAT).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None
