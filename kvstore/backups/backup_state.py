"""Which node makes the scheduled backups, which ones the nodes have, and their state for STATUS."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.state.entry_payload import encode_payload
from kvstore.version import NOTICES_LEVEL
from raft.core.membership import Member
from raft.node import RaftNode
from raft.status import NodeStatus

BACKUPS_MESSAGE: Final = b"BACKUPS"  # the app message type
ANNOUNCEMENT_S: Final = 30.0  # how long one holds


def is_backup_node(status: NodeStatus) -> bool:
    """Whether this node makes the backups now."""
    chosen = backup_member(status)
    return chosen is not None and chosen.member_id == status.identity.member_id


def backup_member(status: NodeStatus) -> Member | None:
    """The member that makes the backups now: of those that this node reaches, the first follower.

    Never a permanent learner: those that serve local applications may have no ``--backup-every``.
    Nor the witness, which has no data.
    """
    if not status.is_serving:
        return None
    able = (m for m in status.members if not (m.member.stays_learner or m.member.witness))
    there = [m for m in able if m.link in ("", "up")]
    followers = [m for m in there if not m.is_leader] or there
    return min((m.member for m in followers), key=lambda member: member.member_id, default=None)


class KnownBackup(NamedTuple):
    """A scheduled backup of any node. They sort from the oldest to the newest."""

    applied_index: int  # of its last entry
    name: str
    unix_ms: int  # when that entry was written


class PeerBackups:
    """The backups that the other nodes have, in folders that this node may not see. Any thread."""

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._lists: dict[bytes, tuple[float, list[KnownBackup]]] = {}  # by member, with its time

    def announce(self, backups: Sequence[KnownBackup]) -> None:
        """Tell the other nodes of this node's backups. Call it every few seconds."""
        me = self._node.identity.member_id.encode()
        rows = (f"{index} {name} {unix_ms}".encode() for index, name, unix_ms in backups)
        self._node.peers.broadcast(
            encode_payload(0, (BACKUPS_MESSAGE, me, *rows)), level=NOTICES_LEVEL
        )

    def on_message(self, member_id: bytes, *rows: bytes) -> None:
        fields = (row.decode().split() for row in rows)
        backups = [KnownBackup(int(index), name, int(unix_ms)) for index, name, unix_ms in fields]
        self._lists[member_id] = self._node.clock.now_s(), backups

    def list_all(self) -> list[KnownBackup]:
        """The backups that any node has had last. The log must stay for them while it is silent."""
        return [each for _, backups in self._lists.copy().values() for each in backups]

    def list_recent(self) -> list[KnownBackup]:
        """The backups of the nodes that were heard lately. Those of a silent node may be lost."""
        oldest_s = self._node.clock.now_s() - ANNOUNCEMENT_S
        lists = self._lists.copy().values()
        return [each for heard_s, backups in lists if heard_s > oldest_s for each in backups]


class BackupState(NamedTuple):
    """What this node knows from its backup folder. Thread ``backups`` replaces it as a whole."""

    every_s: float
    node_id: str | None = None  # of the node that makes the backups now
    # When the last good backup was made: with --backup-command, the last one that it has copied.
    good_unix_s: float | None = None
    has_failed: bool = False  # this node's last backup, or its --backup-command

    @property
    def age_s(self) -> float | None:
        """The age of the last good backup; None if this node knows of none."""
        return None if self.good_unix_s is None else max(0.0, time.time() - self.good_unix_s)

    def status_fields(self) -> dict[str, object]:
        """The value of ``backup`` in STATUS."""
        age_s = self.age_s
        return {
            "every_seconds": round(self.every_s),
            "node_id": self.node_id,
            "age_seconds": None if age_s is None else round(age_s),
            "failed": self.has_failed,
        }
