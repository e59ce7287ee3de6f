"""The replication policy: when a leader sends each follower its entries and the commit index.

``raft/core/leadership.py`` knows which entries a follower lacks. This module decides when to send
them. A delay lets entries accumulate, so that the follower wakes up, syncs and applies only once
for all of them.

Rule 1: a delay must never slow down a client. So nothing is delayed for a follower while one of its
clients waits for a commit (``Progress.awaited_index``), or during a leadership transfer.

Rule 2: otherwise, a follower that was not part of the last commit's majority is a *spare*. It gets
its entries once per DELAY_S. Each commit decides anew which followers are spares.

Rule 3: if no client waits for a new commit index, the follower is told about once per DELAY_S.
The index normally travels with the next entries. It is sent alone only after DELAY_S without
another commit.

Rule 4: if a commit is late, or the previous one was, every follower gets the entries and the commit
index at once. If a follower's answer is late, its entries are pipelined.

Rule 5: a commit is *late* after LATE_S, which suggests a slow disk or network. On a leader that is
short of CPU time, commits are slow for another reason, and batching is what helps most. So that
leader uses a higher threshold.

No I/O and no clock. These times are shorter than a tick, so the caller passes the time in.
``raft/driver/replicator.py`` carries the decisions out.
"""

import math
from collections.abc import Mapping
from typing import Final, Protocol

from raft.core.leadership import Leadership, Progress, ProgressState
from raft.core.log import RaftLog
from raft.core.membership import MemberId
from raft.core.messages import AppendEntries
from raft.core.ready import DiskReadNeeded, SnapshotDue

# A follower's answer or a commit counts as late after this long. If an answer is late, the leader
# sends that follower more entries without waiting for it. If a commit is late, the leader stops
# delaying entries for batching, and sends them to all followers at once.
LATE_S: Final = 0.003
# How long entries or a commit index may be held back from a follower. The two delays can add up, so
# a follower applies an entry at most 2 * DELAY_S after its commit.
DELAY_S: Final = 0.01
# When a commit is late, the leader stops holding entries back for batching. But on a CPU-bound
# leader, all commits are slow, and batching helps. So a commit counts as late only after
# WORK_FACTOR times the leader's working time between the last two commits. That limit is at least
# LATE_S and at most DELAY_S.
WORK_FACTOR: Final = 4

Due = AppendEntries | DiskReadNeeded | SnapshotDue


class LinkState(Protocol):
    """The state of the network connection to a follower, supplied by the I/O layer."""

    @property
    def is_up(self) -> bool: ...
    @property
    def has_backlog(self) -> bool: ...


class ReplicationPolicy:
    """Decides which appends are due. Its state for each follower is kept in ``Progress``."""

    def __init__(self, log: RaftLog) -> None:
        self._log = log
        # The commit index, and when it was last seen to move.
        self._commit_index, self._committed_s = 0, 0.0
        # The time at which the next commit becomes late. The leader then stops holding entries
        # back, because the commit may need the followers that lack them. The value is infinite
        # while all entries are committed.
        self._commit_late_s = math.inf
        self._was_commit_late = False
        self._busy_s = 0.0  # the ``busy_s`` that ``due_appends`` was given at the last commit
        # If a commit takes longer than this, all followers are sent their entries at once.
        self._commit_s_max = LATE_S

    def due_appends(
        self,
        leadership: Leadership,
        links: Mapping[MemberId, LinkState],
        now_s: float,
        busy_s: float,
    ) -> tuple[dict[MemberId, Due], float]:
        """Return what to send to each follower now, and the time at which to call again.

        That time is infinite if nothing will become due without a new event. The returned appends
        are recorded as sent.

        ``busy_s`` is this server's total working time so far. It shows whether commits are slow
        just because the leader is short of CPU.
        """
        log, next_s = self._log, math.inf
        due_by_follower: dict[MemberId, Due] = {}
        commit_late_s = self._track_commit(now_s, busy_s)
        leadership.has_awaited_commit = False
        for member_id, progress in leadership.progress.items():
            link = links.get(member_id)
            if link is None or not link.is_up:
                continue
            commit_due_s = delay_end_s = -math.inf
            pipeline_due_s = progress.sent_s + LATE_S
            if progress.sent_commit < progress.awaited_index or leadership.transferee:
                if progress.next_index <= log.commit_index:
                    # The follower lacks committed entries that are urgently needed, usually by one
                    # of its clients. Send them without waiting for replies to earlier appends. The
                    # follower replies only after a disk sync, but it can apply committed entries
                    # before that.
                    pipeline_due_s = now_s
            else:
                commit_due_s = self._committed_s + DELAY_S
                if progress.state is ProgressState.REPLICATE:
                    delay_end_s = min(commit_late_s, progress.delay_end_s)
            if progress.inflight and link.has_backlog:
                # The follower's socket is full. More entries would only delay heartbeats and pings.
                pipeline_due_s = math.inf
            is_delaying = now_s < delay_end_s
            due = leadership.next_append_for_follower(
                member_id,
                send_commit=now_s >= commit_due_s,
                is_late=now_s >= pipeline_due_s,
                is_delaying=is_delaying,
            )
            if due is not None:
                due_by_follower[member_id] = due
                self._record_sent(progress, due, now_s, is_delaying)
            if progress.next_index <= log.last_index:
                if is_delaying and progress.is_spare:
                    next_s = min(next_s, delay_end_s)
                elif now_s < pipeline_due_s and progress.may_pipeline_entries(log.last_index):
                    next_s = min(next_s, pipeline_due_s)
            if progress.sent_commit < log.commit_index and now_s < commit_due_s < next_s:
                next_s = commit_due_s
        return due_by_follower, next_s

    def _track_commit(self, now_s: float, busy_s: float) -> float:
        """Return the time until which entries may be held back from followers for batching.

        Batching stops when a commit is overdue, so this is the time by which the next commit is
        expected. If the previous commit was overdue, the result is minus infinity.
        """
        log = self._log
        if log.commit_index != self._commit_index:
            self._was_commit_late = now_s >= self._commit_late_s
            self._commit_index, self._committed_s = log.commit_index, now_s
            self._commit_late_s = math.inf
            work_s, self._busy_s = busy_s - self._busy_s, busy_s
            self._commit_s_max = min(max(LATE_S, WORK_FACTOR * work_s), DELAY_S)
        if self._commit_late_s == math.inf and log.commit_index < log.last_index:
            self._commit_late_s = now_s + self._commit_s_max
        return -math.inf if self._was_commit_late else self._commit_late_s

    def _record_sent(self, progress: Progress, due: Due, now_s: float, is_delaying: bool) -> None:
        if not (isinstance(due, AppendEntries) and due.entries):
            return
        progress.sent_s = now_s
        # A follower that still lacks entries after this append is catching up, so do not delay its
        # next append.
        if due.entries[-1].index < self._log.last_index:
            progress.delay_end_s = now_s
        elif not is_delaying:
            progress.delay_end_s = now_s + DELAY_S
