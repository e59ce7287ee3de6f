"""Sends each follower its next entries, from memory or disk, or schedules a snapshot.

The core decides what to send (``raft/core/leadership.py``), and usually has it in memory. Older
entries are read from disk by the thread ``snapshot-transfer``, because the event loop must not block on a
disk. If they are compacted, a snapshot is requested.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

from raft.core.consensus import RaftCore
from raft.core.entries import Entry
from raft.core.membership import MemberId
from raft.core.messages import AppendEntries
from raft.core.ready import DiskReadNeeded, SnapshotDue
from raft.storage.wal import ReplicationLog
from raft.transport.links import PeerLinks

# New entries wait this long for the answer to earlier ones. Then they are pipelined.
LATE_S: Final = 0.003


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

        ``on_snapshot_due(member_id, match_index)`` is called if the log lacks what one needs.
        """
        self._core_lock = core_lock  # the driver's
        self._core = core
        self._disk = disk
        self._links = links
        self._submit_task = submit_task
        self._on_snapshot_due = on_snapshot_due
        self._reading_for: set[MemberId] = set()  # followers whose next entries are being read
        self._sent_s: dict[MemberId, float] = {}  # when each follower was last sent entries

    # ---- Caller holds the node's lock ----------------------------------------------------------

    def queue_due_locked(
        self, now_s: float, *, send_commit: bool, awaiting_commit: Container[MemberId] = ()
    ) -> float | None:
        """Queue the appends that are due. Returns the seconds until held entries are due, if any.

        A new commit index gets its own message if ``send_commit``, and for followers in
        ``awaiting_commit``.
        """
        leadership, next_s = self._core.leadership, None
        for member_id, link in self._links.items():
            if not link.is_up:
                continue
            # On a link that is full, more entries would only delay heartbeats and pings.
            is_late = now_s - self._sent_s.get(member_id, 0.0) >= LATE_S and not link.has_backlog
            due = leadership.next_append_for_follower(
                member_id, send_commit=send_commit or member_id in awaiting_commit, is_late=is_late
            )
            if due is None:
                if not (is_late or link.has_backlog) and leadership.has_entries_to_pipeline(
                    member_id
                ):
                    next_s = LATE_S
            elif isinstance(due, AppendEntries):
                self._links.put([due])
                if due.entries:
                    self._sent_s[member_id] = now_s
            elif isinstance(due, SnapshotDue):
                self._core.leadership.snapshot_started(member_id)
                match_index = self._core.leadership.progress[member_id].match_index
                self._on_snapshot_due(member_id, match_index)
            elif member_id not in self._reading_for:
                self._reading_for.add(member_id)
                self._submit_task(partial(self._send_from_disk, member_id, due))
        return next_s

    # ---- Thread snapshot-transfer ----------------------------------------------------------------

    def _send_from_disk(self, member_id: MemberId, due: DiskReadNeeded) -> None:
        """Send entries that are not in memory."""
        entries = self._read(due)
        with self._core_lock:
            self._reading_for.discard(member_id)
            # Nothing is sent if the follower needs other entries by now: the next iteration sends
            # those.
            if append := self._core.leadership.append_from_disk_entries(member_id, entries):
                self._links.put([append])

    def _read(self, wanted: DiskReadNeeded) -> list[Entry]:
        try:
            return self._disk.read(wanted.first, wanted.last, self._core.config.append_bytes_max)
        except IndexError:
            return []  # truncated or dropped since the core asked for them
