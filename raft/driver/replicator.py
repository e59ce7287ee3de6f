"""Sends each follower its next entries, from memory or disk, or schedules a snapshot.

The core decides what to send and when (``raft/core/replication_policy.py``). Recent entries come
from memory. Older ones are read from disk by the thread ``snapshot-transfer``, because the event
loop must not block on a disk. A follower that needs compacted entries gets a snapshot instead.
"""

import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial

from raft.core.consensus import RaftCore
from raft.core.entries import Entry
from raft.core.membership import MemberId
from raft.core.messages import AppendEntries
from raft.core.ready import DiskReadNeeded, Role, SnapshotDue
from raft.storage.wal import ReplicationLog
from raft.transport.links import PeerLinks


class Replicator:
    """Queues messages for the followers."""

    def __init__(
        self,
        core_lock: AbstractContextManager[None],
        core: RaftCore,
        disk: ReplicationLog,
        links: PeerLinks,
        *,
        submit_task: Callable[[Callable[[], None]], None],
        on_snapshot_due: Callable[[MemberId, int], None],
    ) -> None:
        """``submit_task(call)`` runs ``call`` on the thread ``snapshot-transfer``.

        ``on_snapshot_due(member_id, match_index)`` is called when a follower needs entries that
        have been compacted.
        """
        # A context manager for the node's lock. Leaving it also handles any change in the
        # ``RaftCore``, such as a new role.
        self._core_lock = core_lock
        self._core = core
        self._disk = disk
        self._links = links
        self._submit_task = submit_task
        self._on_snapshot_due = on_snapshot_due
        self._reading_for: set[MemberId] = set()  # followers whose next entries are being read

    # ---- Caller holds the node's lock ----------------------------------------------------------

    def queue_due_locked(self, now_s: float, busy_s: float = 0.0) -> float | None:
        """Queue each follower's due append, or start the disk read or snapshot the follower needs.

        Return the seconds until more appends are due, or None if none will be.
        """
        if self._core.role is not Role.LEADER:
            return None
        due_by_follower, next_s = self._core.due_appends(self._links, now_s, busy_s)
        for member_id, due in due_by_follower.items():
            if isinstance(due, AppendEntries):
                self._links.put([due])
            elif isinstance(due, SnapshotDue):
                self._core.leadership.snapshot_started(member_id)
                match_index = self._core.leadership.progress[member_id].match_index
                self._on_snapshot_due(member_id, match_index)
            elif member_id not in self._reading_for:
                self._reading_for.add(member_id)
                self._submit_task(partial(self._send_from_disk, member_id, due))
        return None if next_s == math.inf else next_s - now_s

    # ---- Thread snapshot-transfer ----------------------------------------------------------------

    def _send_from_disk(self, member_id: MemberId, due: DiskReadNeeded) -> None:
        """Send entries that are not in memory."""
        entries = self._read(due)
        with self._core_lock:
            self._reading_for.discard(member_id)
            # The follower's next_index may have changed during the disk read. In that case nothing
            # is sent here, and the event loop's next iteration finds the right entries.
            if append := self._core.leadership.append_from_disk_entries(member_id, entries):
                self._links.put([append])

    def _read(self, wanted: DiskReadNeeded) -> list[Entry]:
        try:
            return self._disk.read(wanted.first, wanted.last, self._core.config.append_bytes_max)
        except IndexError:
            return []  # the entries were truncated or compacted since the core asked for them
