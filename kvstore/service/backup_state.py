"""Which node makes the scheduled backups, and their state for STATUS and the metrics."""

from __future__ import annotations

import time
from typing import NamedTuple

from raft.core.membership import Member
from raft.status import NodeStatus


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
