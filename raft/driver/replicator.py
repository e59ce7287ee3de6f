"""Sends each follower its next entries, from memory or disk, or schedules a snapshot.

The core decides what to send (``raft/core/leadership.py``), and usually has it in memory. Older
entries are read from disk by the thread ``snapshot-transfer``, because the event loop must not block on a
disk. If they are compacted, a snapshot is requested.

This module decides when. Work costs a follower less in batches: one wake-up, one sync, one apply.

Rule 1: a follower that the last commit did not need is a *spare*. It gets its entries in batches,
one in BATCH_S. If it answers one first, another follower becomes the spare.
Rule 2: a new commit index travels with entries, once in BATCH_S. It gets its own message if no
commit has followed for that long.
Rule 3: if a commit is late, or the last one was, every follower gets the entries at once, with the
commit index.
Rule 4: so does a follower for which clients wait. It is served *promptly*, and a commit index gets
its own message after a shorter pause.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

from raft.core.consensus import RaftCore
from raft.core.entries import Entry
from raft.core.leadership import ProgressState
from raft.core.membership import MemberId
from raft.core.messages import AppendEntries
from raft.core.ready import DiskReadNeeded, SnapshotDue
from raft.storage.wal import ReplicationLog
from raft.transport.links import PeerLinks

# An answer or a commit is late after this long. New entries are then pipelined, and go to spares too.
LATE_S: Final = 0.003
BATCH_S: Final = 0.01  # so a follower applies an entry at most twice this after its commit
COMMIT_NOTIFY_DELAY_S: Final = 0.003  # instead, for a follower that is served promptly
PROMPT_S: Final = 5.0  # how long a follower is served promptly after a request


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
        self._batch_due_s: dict[MemberId, float] = {}  # when its next batch begins
        self._prompt_until_s: dict[MemberId, float] = {}
        # The commit index, and when it was last seen to move.
        self._commit_index, self._committed_s = 0, 0.0
        self._commit_late_s = math.inf  # when the next commit is late; inf: none is awaited
        self._was_commit_late = False

    # ---- Caller holds the node's lock ----------------------------------------------------------

    def serve_promptly(self, member_ids: Iterable[MemberId], now_s: float) -> None:
        """Hold nothing back from these followers for a while, because a client waits for them."""
        for member_id in member_ids:
            self._prompt_until_s[member_id] = now_s + PROMPT_S

    def queue_due_locked(
        self, now_s: float, awaiting_commit: Container[MemberId] = ()
    ) -> float | None:
        """Queue the appends that are due. Returns the seconds until more are due, if any.

        Followers in ``awaiting_commit`` get the commit index at once.
        """
        leadership, log, next_s = self._core.leadership, self._core.log, math.inf
        commit_late_s = self._track_commit(now_s)
        for member_id, link in self._links.items():
            progress = leadership.progress.get(member_id)
            if progress is None or not link.is_up:
                continue
            commit_due_s, batch_due_s = self._committed_s + COMMIT_NOTIFY_DELAY_S, 0.0
            if member_id in awaiting_commit:
                commit_due_s = now_s
            elif now_s >= self._prompt_until_s.get(member_id, 0.0) and not leadership.transferee:
                commit_due_s = self._committed_s + BATCH_S
                if progress.state is ProgressState.REPLICATE:
                    batch_due_s = min(commit_late_s, self._batch_due_s.get(member_id, 0.0))
            # On a link that is full, more entries would only delay heartbeats and pings.
            pipeline_due_s = (
                math.inf if link.has_backlog else self._sent_s.get(member_id, 0.0) + LATE_S
            )
            is_batching = now_s < batch_due_s
            due = leadership.next_append_for_follower(
                member_id,
                send_commit=now_s >= commit_due_s,
                is_late=now_s >= pipeline_due_s,
                is_batching=is_batching,
            )
            if due is not None:
                self._queue(member_id, due, now_s, is_batching)
            if progress.next_index <= log.last_index:
                if is_batching and progress.is_spare:
                    next_s = min(next_s, batch_due_s)
                elif now_s < pipeline_due_s and leadership.has_entries_to_pipeline(member_id):
                    next_s = min(next_s, pipeline_due_s)
            if progress.sent_commit < log.commit_index and now_s < commit_due_s < next_s:
                next_s = commit_due_s
        return None if next_s == math.inf else next_s - now_s

    def _track_commit(self, now_s: float) -> float:
        """Note the progress of the commit index. Returns the time from which it counts as late."""
        log = self._core.log
        if log.commit_index != self._commit_index:
            self._was_commit_late = now_s >= self._commit_late_s
            self._commit_index, self._committed_s = log.commit_index, now_s
            self._commit_late_s = math.inf
        if self._commit_late_s == math.inf and log.commit_index < log.last_index:
            self._commit_late_s = now_s + LATE_S
        return -math.inf if self._was_commit_late else self._commit_late_s

    def _queue(
        self,
        member_id: MemberId,
        due: AppendEntries | DiskReadNeeded | SnapshotDue,
        now_s: float,
        is_batching: bool,
    ) -> None:
        if isinstance(due, AppendEntries):
            self._links.put([due])
            if due.entries:
                self._sent_s[member_id] = now_s
                # A follower that catches up does not wait between two appends.
                if due.entries[-1].index < self._core.log.last_index:
                    self._batch_due_s[member_id] = now_s
                elif not is_batching:
                    self._batch_due_s[member_id] = now_s + BATCH_S
        elif isinstance(due, SnapshotDue):
            self._core.leadership.snapshot_started(member_id)
            match_index = self._core.leadership.progress[member_id].match_index
            self._on_snapshot_due(member_id, match_index)
        elif member_id not in self._reading_for:
            self._reading_for.add(member_id)
            self._submit_task(partial(self._send_from_disk, member_id, due))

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
