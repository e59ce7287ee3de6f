"""``BackupFolder``: lists the scheduled backups in ``--backup-to``, and chooses which to delete.

Rule 1: only files that are named like scheduled backups are deleted. The name includes the
cluster's id, so that several clusters can share a folder.

Rule 2: backups are ordered by their log index and not by date, so that a wrong clock can't get the
newest ones deleted. A damaged backup counts as the oldest. A backup that this node may not read, or
whose format is too new for it, is not counted.

Rule 3: a node still deletes its old backups after another node has taken over making them. A backup
is deleted when the nodes together have ``--backup-keep`` newer ones, and it is older than
``--backup-keep`` times ``--backup-every``.

Rule 4: backups are deleted for lack of space (*displaced*) only to make room for a new backup. As
few as possible go, the oldest first, and never the newest good one. More than one goes only for what
the data has grown. If the new backup fails anyway, repeated attempts must not delete all the others.
So a later attempt deletes more only if the data has grown again. The file ``kv-CLUSTER.displaced``
records the data's size for that comparison. It also informs restarted nodes, and other nodes that
share the folder.

Rule 5: another cluster's backups are never deleted. That includes those from before a restore,
because a restore to another moment needs them.

Only the thread ``backups`` uses this module, because the folder may be on another machine, and any
access to it may hang.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.node.backups.backup_state import KnownBackup
from kvstore.node.backups.point_in_time import EMPTY_PREFIX, BaseBackup
from kvstore.node.persistence.snapshots import read_backup_header, read_header
from kvstore.node.persistence.state_schema import StateDbError, UnknownStateVersionError
from kvstore.settings.config import Settings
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

    known: KnownBackup  # its ``applied_index`` is -1 if the backup is damaged
    file: File

    @property
    def is_good(self) -> bool:
        return self.known.applied_index >= 0


class BackupFolder:
    """Lists this cluster's scheduled backups, and caches what their headers say."""

    def __init__(self, settings: Settings, node: RaftNode) -> None:
        self._settings, self._node = settings, node
        self._good: dict[File, Backup] = {}

    def new_path(self) -> Path:
        """The name for a backup that is made now."""
        owner = self._node.identity.cluster_id
        return self._settings.backup_to / f"kv-{datetime.now(UTC):{TIME_FORMAT}}-{owner}{SUFFIX}"

    def list_paths(self) -> list[Path]:
        """Return the paths of this cluster's scheduled backups, sorted by name. Raises OSError."""
        return sorted(filter(self._is_ours, self._settings.backup_to.glob(f"kv-*{SUFFIX}")))

    def _is_ours(self, path: Path) -> bool:
        if named_unix_s(path.name) is None:
            return False  # without a date in its name, it is not a scheduled backup
        _, owner = _split_name(path.name)
        if owner:
            return owner == self._node.identity.cluster_id
        # The old format of the name has no cluster id. Such a backup is ours if it lists one of
        # our members, because a member id never belongs to two clusters.
        try:
            membership = read_header(path).membership
        except OSError, StateDbError:
            # An unreadable backup probably belongs to another user, and must not be deleted.
            return False
        members = self._node.status().members
        return any(each.member.member_id.encode() in membership for each in members)

    def list_backups(self) -> list[Backup]:
        """Return this cluster's scheduled backups, the oldest first. Raises OSError."""
        found = []
        for path in self.list_paths():
            with suppress(OSError, UnknownStateVersionError):
                file = File(path, path.stat().st_size)
                found.append(self._good.get(file) or _read_backup(file))
        self._good = {each.file: each for each in found if each.is_good}
        return sorted(found)

    # ---- Displacement ----

    def list_foreign(self) -> list[Path]:
        """Return the paths of other clusters' scheduled backups, sorted by name. Raises OSError."""
        paths = sorted(self._settings.backup_to.glob(f"kv-*{SUFFIX}"))
        return [each for each in paths if named_unix_s(each.name) and not self._is_ours(each)]

    @property
    def _displaced_mark(self) -> Path:
        return self._settings.backup_to / f"kv-{self._node.identity.cluster_id}.displaced"

    def list_displaceable(self) -> list[Path]:
        """Return the backups that may be deleted to make room for a new one, the first to go first.

        The newest good backup is never among them. Raises OSError.
        """
        own = self.list_backups()
        damaged = [each.file.path for each in own if not each.is_good]
        good = [each.file.path for each in own if each.is_good]
        return [*damaged, *good][:-1]

    def growth_since_displacement(self, size_bytes: int) -> int | None:
        """Return how many bytes the data has grown since we deleted backups to free space.

        ``size_bytes`` is the data's size now. Returns None if there was no such deletion, or if a
        backup has succeeded since. Raises OSError.
        """
        try:
            return max(0, size_bytes - int(self._displaced_mark.read_bytes()))
        except FileNotFoundError:
            return None
        except ValueError:
            # The marker file should hold the data's size at the time of the deletion, but it is
            # empty after a crash, and in its old format. Use the newest good backup's size instead.
            newest_bytes = self.measure_newest_bytes()
            return max(0, size_bytes - newest_bytes) if newest_bytes else 0

    def measure_newest_bytes(self) -> int:
        """Return the size of this cluster's newest good backup; 0 if it has none. Raises OSError."""
        sizes = [each.file.size_bytes for each in self.list_backups() if each.is_good]
        return sizes[-1] if sizes else 0

    def displace(self, paths: Sequence[Path], size_bytes: int) -> None:
        """Delete the backups at ``paths`` to make room for a new one of ``size_bytes``.

        Their space is free when this returns. Raises OSError.
        """
        # Create the marker file first, so that even after a crash we know that backups were
        # deleted. Write the size into it only afterwards, because until then the disk may be full.
        self._displaced_mark.write_bytes(b"")
        for path in paths:
            path.unlink(missing_ok=True)
            log.warning("deleted an old backup, because a new one needs its space path=%s", path)
        sync_directory(self._settings.backup_to)
        self._displaced_mark.write_bytes(b"%d" % size_bytes)

    def on_verified(self) -> None:
        """Record that a backup has succeeded. Raises OSError.

        This removes the marker file that keeps a failing backup from deleting ever more old backups
        to free space.
        """
        self._displaced_mark.unlink(missing_ok=True)


def _read_backup(file: File) -> Backup:
    """Read a backup's header. A damaged backup gets the log index -1.

    Raises OSError or UnknownStateVersionError.
    """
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
    """Return this node's backups that can be deleted because the nodes have enough newer ones.

    ``own`` are this node's backups, and ``others`` are those that the other nodes have announced. A
    backup is returned if all of this holds:

    - It is older than ``oldest_unix_s``.
    - It is not among the ``keep`` newest backups of all nodes.
    - No other node has announced it too. Such a backup is in a shared folder, which is cleaned up
      by the node that makes the next backup.
    """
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
    """Return the Unix time in a backup's file name; None if the name has no date."""
    date, _ = _split_name(name)
    try:
        return datetime.strptime(date, TIME_FORMAT).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None
