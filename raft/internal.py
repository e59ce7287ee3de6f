"""``InternalApi``: node statistics and queries that are not part of ``RaftNode``'s public API.

Rule 1: this is internal, for the server that is released together with the library. Unlike the rest
of the library, it may change in any release.

Rule 2: it returns values and copies, never the node's live internal objects.

Any thread may call it, as ``node.internal``.
"""

from collections.abc import Callable, Iterable, Mapping
from copy import deepcopy
from typing import NamedTuple

from raft.apply.write_latency import WritePhases
from raft.core.membership import MemberId, Membership
from raft.core.ready import Role
from raft.driver.driver import Driver
from raft.requests.tracker import WritableLeader
from raft.status import Availability, availability
from raft.util.histogram import LatencyHistogram


class CommitProgress(NamedTuple):
    """The current term, and how far the log is committed, all read at the same moment."""

    term: int  # the current term
    committed_term: int  # the term of the last committed entry
    # The last committed index of each requested term. Terms that the log lacks are left out.
    last_indexes: dict[int, int]


class InternalApi:
    """Statistics and checks of a node that ``RaftNode.status`` lacks, or would be too slow for."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    # ---- Idleness: see ``raft/driver/idleness.py`` ----

    @property
    def is_idle(self) -> bool:
        return self._driver.idleness.is_idle

    def note_activity(self) -> None:
        """Record activity, so that an idle node resumes its normal timers within a tick."""
        self._driver.idleness.note_activity()

    def pause_cron_if(self, may_pause: Callable[[float], bool]) -> None:
        """Let an idle leader call the application's ``cron`` less often.

        To skip ``cron`` for some seconds, the node first asks ``may_pause(seconds)``. That function
        must return True only if ``cron`` would propose nothing during those seconds.
        """
        self._driver.idleness.may_pause_cron = may_pause

    def call_when_idleness_ends(self, resume: Callable[[], None]) -> None:
        """Call ``resume`` whenever this node stops being idle, as when a request arrives.

        The node's lock is held during the call, so ``resume`` should only wake a thread.
        """
        self._driver.idleness.on_end.append(resume)

    # ---- The node's state ----

    def call_on_role_change(self, observer: Callable[[], None]) -> None:
        """Have the event loop call ``observer`` after each change of role, term, leader or members."""
        self._driver.role_observers.append(observer)

    @property
    def leader_changes(self) -> int:
        """How often this node has seen the leader change."""
        return self._driver.leader_changes

    @property
    def commit_index(self) -> int:
        return self._driver.core.log.commit_index

    @property
    def last_index(self) -> int:
        """The index of the last entry in this node's log, which may not be committed."""
        with self._driver.lock:
            return self._driver.core.log.last_index

    @property
    def is_stopping(self) -> bool:
        return self._driver.stopping

    @property
    def is_removed(self) -> bool:
        """Whether this node knows that it is no member any more."""
        return self._driver.core.is_removed

    @property
    def has_caught_up_once(self) -> bool:
        """Whether this node has applied all that was committed before it started. Stays True."""
        return self._driver.has_caught_up_once

    @property
    def is_receiving_snapshot(self) -> bool:
        return self._driver.snapshotter.is_receiving

    @property
    def leaderless_s(self) -> float:
        """For how long no leader has been known; 0 if one is."""
        return self._driver.tracker.leaderless_s

    @property
    def cluster_level(self) -> int:
        """The feature level of the application that all members have agreed to use.

        See ``PeerVersion.level``.
        """
        return self._driver.machine.level

    def availability(self) -> Availability:
        """Whether this node is serving, waiting for an election, or unavailable. Does not block."""
        return availability(self._driver)

    # ---- Priorities: see ``raft/core/transfer_policy.py`` ----

    def set_priorities(self, priorities: Mapping[MemberId, int]) -> None:
        """Say which members, this one included, should rather lead than others. Takes no lock."""
        self._driver.core.set_priorities(priorities)

    @property
    def expects_other_leader(self) -> bool:
        """Whether this node does not lead, or may be about to hand over for its low priority."""
        with self._driver.lock:
            return self._driver.core.expects_other_leader

    # ---- Requests that the application sends to the leader itself ----

    def writable_leader(self) -> WritableLeader | None:
        """Return the leader that a write would go to now, or None if it would have to wait.

        See ``RequestTracker.writable_leader``.
        """
        with self._driver.lock:
            return self._driver.tracker.writable_leader()

    def request_deadline_s(self) -> float:
        """Return when a small request that starts now will time out, by the node's clock."""
        return self._driver.tracker.deadline_s()

    @property
    def forwarded_bytes(self) -> int:
        """The size of all commands that this node has accepted from followers."""
        return self._driver.tracker.forwarded_bytes

    @property
    def has_lagging_follower(self) -> bool:
        """Whether a voter that is up was slow to apply its log, as of the last heartbeat."""
        with self._driver.lock:
            core, lagging = self._driver.core, self._driver.lagging_voters_locked()
            followers = core.leadership.active_members[1:] if core.role is Role.LEADER else []
            exempt = {core.membership.witness_id, *self._driver.hash_check.differing}
            return not (lagging - exempt).isdisjoint(followers)

    @property
    def has_unsent_messages(self) -> bool:
        """Whether a link to a peer still holds output."""
        return any(link.has_unsent for link in [*self._driver.links.values()])

    # ---- The log ----

    def is_stable(self, index: int) -> bool:
        """Whether the log is on this node's disk up to ``index``."""
        with self._driver.lock:
            return index <= self._driver.core.log.stable_index

    def membership_if_settled(self) -> Membership | None:
        """The current membership, or None while a change is uncommitted. Works on any node."""
        with self._driver.lock:
            core = self._driver.core
            return core.membership if core.membership_is_settled else None

    def commit_progress(self, terms: Iterable[int]) -> CommitProgress:
        with self._driver.lock:
            core, last_indexes = self._driver.core, {}
            log = core.log
            for term in terms:
                index = log.last_index_up_to_term(log.commit_index, term)
                if index >= log.first_index - 1 and log.term_at(index) == term:
                    last_indexes[term] = index
            return CommitProgress(core.term, log.term_at(log.commit_index), last_indexes)

    # ---- The disk ----

    @property
    def disk_space_alarm(self) -> str:
        """Which writes are rejected for lack of disk space; "" if none."""
        return self._driver.tracker.disk_space_alarm

    @property
    def sync_s(self) -> float:
        """The duration of the last small write to the log, with its sync."""
        return self._driver.disk_health.sync_s

    def write_durations(self) -> LatencyHistogram:
        """The durations of the writes to the log, with their syncs."""
        return deepcopy(self._driver.writer.write_durations)

    def forget_write_phases(self) -> None:
        """Free the recorded times of disk writes and commits, which ``write_phases`` uses."""
        self._driver.applier.latency_trace.clear()

    def write_phases(self, index: int, began_s: float, ended_s: float) -> WritePhases | None:
        """Return how a write's latency divides into queueing, disk, replication and applying.

        The write began at ``began_s``, ended at ``ended_s``, and has its entry at ``index``. Return
        None if the times of that entry are no longer known, or if it was written before
        ``began_s``.
        """
        return self._driver.applier.latency_trace.phases(index, began_s, ended_s)
