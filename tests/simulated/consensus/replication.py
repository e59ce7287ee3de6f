"""Sends a simulated leader's AppendEntries when the core's replication policy says so.

The policy may delay appends to a *spare*, a follower that is not needed for a majority. This module
checks that it never delays a commit for which a follower waits. The policy's times are scaled here;
``tests/raft/core/test_replication_policy.py`` tests the real ones.
"""

import math
from typing import TYPE_CHECKING, NamedTuple

from raft.core.entries import Entry
from raft.core.leadership import Progress, ProgressState
from raft.core.membership import MemberId
from raft.core.messages import AppendEntries
from raft.core.ready import DiskReadNeeded, Role, SnapshotDue

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer

WAIT_TICKS = 10  # How long a client waits for commits on a server, on average.


class Link(NamedTuple):
    """The state of a link to a follower, as the replication policy sees it."""

    is_up: bool
    has_backlog: bool


class Replication:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster

    def tick(self, server: SimServer) -> None:
        """Simulate a client that waits for commits on this server, as a blocked client does."""
        cluster = self._cluster
        if cluster.chance(cluster.habits.waits):
            server.waits_until = cluster.now + cluster.pause(WAIT_TICKS)
        if cluster.now < server.waits_until:
            server.callers.node.commit_subscriber.expect_commits()
        now_ticks = server.core.leadership.now_ticks
        for progress in server.core.leadership.progress.values():
            has_expired = 0 < progress.subscribed_until_ticks == now_ticks
            cluster.counts["subscriptions expired"] += has_expired

    def send_due(self, server: SimServer) -> None:
        """Send the appends that the replication policy finds due, and set the policy's next timer."""
        cluster, core = self._cluster, server.core
        if core.role is not Role.LEADER:
            return
        followers = core.leadership.progress
        links = {peer: self._link(server) for peer in followers}
        due_by_follower, next_time = core.due_appends(links, cluster.now)
        for peer, progress in followers.items():
            due = due_by_follower.get(peer)
            if isinstance(due, AppendEntries):
                self._count(progress, due)
                cluster.send(server, due)
            elif isinstance(due, SnapshotDue):
                cluster.add_trace(f"{server.name} has no entry {due.needed_index} for {peer}")
                core.leadership.snapshot_started(peer)
                cluster.later(cluster.sync_ticks(), server, cluster.open_state, peer, core.term)
            elif isinstance(due, DiskReadNeeded):
                if peer not in server.reading:
                    cluster.counts["entries on disk"] += 1
                    server.reading.add(peer)
                    cluster.later(cluster.sync_ticks(), server, self._read_disk, peer, due)
            elif links[peer].is_up:
                self._check_held_back(server, peer, progress, next_time)
        if next_time < server.replicates_at:
            server.replicates_at = next_time
            cluster.at_time(next_time, self._on_timer, server, next_time)

    def _link(self, server: SimServer) -> Link:
        """Return a random state of a link.

        A link that is down also simulates a late sender thread.
        """
        cluster = self._cluster
        has_backlog = cluster.chance(cluster.habits.backlogs)
        return Link(not cluster.chance(cluster.fault_rates.late), has_backlog)

    def _on_timer(self, server: SimServer, set_for: float) -> None:
        cluster = self._cluster
        cluster.steps -= 1
        is_latest = server.up and server.replicates_at == set_for
        if is_latest and not cluster.sleeps(server, self._on_timer, server, set_for):
            server.replicates_at = math.inf
            self.send_due(server)

    def _count(self, progress: Progress, append: AppendEntries) -> None:
        counts, is_subscribed = self._cluster.counts, progress.awaited_index == math.inf
        if progress.state is not ProgressState.REPLICATE:
            return
        if append.entries:
            is_pipelined = len(progress.inflight) > 1
            counts["appends pipelined"] += is_pipelined
            counts["batches sent to a spare"] += (
                progress.is_spare and len(append.entries) > 1 and not is_pipelined
            )
        elif not append.round:
            counts["commits sent alone to a subscriber"] += is_subscribed
            counts["commits sent alone to others"] += not is_subscribed

    def _check_held_back(
        self, server: SimServer, peer: MemberId, progress: Progress, next_time: float
    ) -> None:
        """Check that an append is delayed only if nobody waits for it and a timer is set."""
        cluster, log = self._cluster, server.core.log
        if progress.state is not ProgressState.REPLICATE:
            return
        has_entries = progress.may_send_entries(log.last_index)
        has_commit = min(log.commit_index, progress.next_index - 1) > progress.sent_commit
        if has_entries or has_commit:
            cluster.counts["entries held back from a spare"] += has_entries
            held = f"{server.name} holds back what {peer}"
            require = cluster.invariants.require
            require(progress.awaited_index <= progress.sent_commit, f"{held} waits for")
            require(next_time < math.inf, f"{held} lacks, and sets no timer")

    def _read_disk(self, server: SimServer, peer: MemberId, wanted: DiskReadNeeded) -> None:
        cluster = self._cluster
        entries = server.disk.read(wanted.first, wanted.last, cluster.config.append_bytes_max)
        ticks = cluster.rng.uniform(0, 20) if cluster.chance(cluster.fault_rates.slow_read) else 0
        cluster.later(ticks, server, self._send_read, peer, entries)

    def _send_read(self, server: SimServer, peer: MemberId, entries: list[Entry]) -> None:
        server.reading.discard(peer)
        append = server.core.leadership.append_from_disk_entries(peer, entries)
        if append is None:
            self._cluster.counts["read in vain"] += 1
        else:
            self._cluster.send(server, append)
        self._cluster.after_step(server)
