"""Which node makes the scheduled backups, which backups each node has, and what STATUS shows."""

import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.store.state.entry_payload import encode_payload
from raft.core.membership import Member
from raft.node import RaftNode
from raft.status import NodeStatus

BACKUPS_MESSAGE: Final = b"BACKUPS"  # the type of the message in which a node lists its backups
# Each node regularly sends the other nodes a list of its backups. Such a list counts as current for
# this long.
ANNOUNCEMENT_S: Final = 30.0


def is_backup_node(status: NodeStatus) -> bool:
    """Whether this node makes the backups now."""
    chosen = backup_member(status)
    return chosen is not None and chosen.member_id == status.identity.member_id


def backup_member(status: NodeStatus) -> Member | None:
    """Return the member that should make the backups now; None if this node is not serving.

    The choice is the reachable follower with the lowest member id, or the leader if there is no
    such follower. The witness is never chosen, because it has no data. A permanent learner is never
    chosen either, because it may have been started without ``--backup-every``.
    """
    if not status.is_serving:
        return None
    able = (m for m in status.members if not (m.member.stays_learner or m.member.witness))
    there = [m for m in able if m.link in ("", "up")]
    followers = [m for m in there if not m.is_leader] or there
    return min((m.member for m in followers), key=lambda member: member.member_id, default=None)


class KnownBackup(NamedTuple):
    """A scheduled backup of any node. These tuples sort from the oldest backup to the newest."""

    applied_index: int  # the index of the last log entry that the backup includes
    name: str
    unix_ms: int  # the Unix time of the last log entry that the backup includes


class PeerBackups:
    """The backups that the other nodes have announced. Any thread may use it.

    Nodes announce their backups because each may have a folder that the others can't see.
    """

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        # Each member's latest list of backups, with the time at which it arrived, by member id.
        self._lists: dict[bytes, tuple[float, list[KnownBackup]]] = {}

    def announce(self, backups: Sequence[KnownBackup]) -> None:
        """Tell the other nodes of this node's backups. Call it every few seconds."""
        me = self._node.identity.member_id.encode()
        rows = (f"{index} {name} {unix_ms}".encode() for index, name, unix_ms in backups)
        self._node.peers.broadcast(encode_payload(0, (BACKUPS_MESSAGE, me, *rows)))

    def on_message(self, member_id: bytes, *rows: bytes) -> None:
        fields = (row.decode().split() for row in rows)
        backups = [KnownBackup(int(index), name, int(unix_ms)) for index, name, unix_ms in fields]
        self._lists[member_id] = self._node.clock.now_s(), backups

    def list_all(self) -> list[KnownBackup]:
        """Return the backups that the other nodes last announced, however long ago that was.

        An unreachable node's backups may still exist. A restore from one of them needs the log
        written since, so this node must keep that log.
        """
        return [each for _, backups in self._lists.copy().values() for each in backups]

    def list_recent(self) -> list[KnownBackup]:
        """Return the backups that other nodes have announced within the last ANNOUNCEMENT_S.

        This node deletes its old backups if other nodes have enough newer ones. An unreachable
        node's backups must not count for that, because they may be lost.
        """
        oldest_s = self._node.clock.now_s() - ANNOUNCEMENT_S
        lists = self._lists.copy().values()
        return [each for heard_s, backups in lists if heard_s > oldest_s for each in backups]


class BackupState(NamedTuple):
    """The state of the scheduled backups as this node sees it, for STATUS and the metrics.

    The thread ``backups`` publishes a new tuple after each check.
    """

    every_s: float
    node_id: str | None = None  # the name of the node that makes the backups now
    # When the last good backup was made. With --backup-command, only a backup that the command has
    # copied counts as good.
    good_unix_s: float | None = None
    has_failed: bool = False  # whether this node's last backup or its --backup-command has failed

    @property
    def age_s(self) -> float | None:
        """The age of the last good backup; None if this node knows of none."""
        return None if self.good_unix_s is None else max(0.0, time.time() - self.good_unix_s)

    def status_fields(self) -> dict[str, object]:
        """Return the value of the field ``backup`` in the reply to STATUS."""
        age_s = self.age_s
        return {
            "every_seconds": round(self.every_s),
            "node_id": self.node_id,
            "age_seconds": None if age_s is None else round(age_s),
            "failed": self.has_failed,
        }
