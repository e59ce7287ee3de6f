"""Runs the real comparison of state hashes, ``raft/apply/hash_check.py``, on simulated servers.

All states are really equal, so a fault makes a server report a wrong hash. While a majority reports
the right hash, no healthy server may be halted, whatever messages are lost, late or duplicated.
"""

from typing import TYPE_CHECKING

from raft.core.membership import MemberId
from raft.core.messages import HashReport
from raft.core.ready import Role

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer

# How long a halted server waits until the operator restarts it.
RESTART_TICKS = 40
# The longest delay of a hash report.
LATE_TICKS = 100


class HashChecks:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._ask_ticks = cluster.rng.choice((10, 60))
        self._differed_at: dict[MemberId, float] = {}

    def lie(self, server: SimServer) -> None:
        """Make a server report a wrong state hash until it restarts."""
        if server.core.is_witness:
            return
        self._cluster.add_trace(f"the state of {server.name} differs")
        # There are only two wrong values, so several servers often agree on a wrong hash.
        server.lie = self._cluster.rng.choice((1, 1, 2))

    def compare(self, server: SimServer) -> None:
        """On a leader, request the followers' state hashes. On a follower, answer that request."""
        core, hash_check, question = server.core, server.hash_check, server.hash_check.request
        if core.is_witness:
            return
        if server.lie:
            self._differed_at[server.name] = self._cluster.now
        applied_index, reports = server.applied_index, []
        if core.role is Role.LEADER:
            if self._cluster.now >= server.next_hash_check:
                server.next_hash_check = self._cluster.now + self._ask_ticks
                state_hash = server.store.hash_at(applied_index)
                assert state_hash is not None
                state_hash ^= server.lie
                reports = hash_check.start_check(
                    core.term, core.leadership.progress, applied_index, state_hash
                )
        elif question is not None:
            there = server.store.hash_at(question.applied_index)
            reports = hash_check.answer(
                applied_index, None if there is None else there ^ server.lie
            )
        self._cluster.send_reports(server, reports)

    def on_report(self, server: SimServer, report: HashReport) -> None:
        core, hash_check, counts = server.core, server.hash_check, self._cluster.counts
        if report.term != core.term:
            return
        was_well, leads = not hash_check.halt_reason, core.role is Role.LEADER
        counts["states compared"] += leads and report.applied_index == hash_check._own[0]
        self._cluster.send_reports(
            server, hash_check.on_report(report, core.membership, leads=leads)
        )
        if hash_check.halt_reason and was_well:
            self._cluster.add_trace(f"{server.name} serves no more: {hash_check.halt_reason}")
            counts["differing states found"] += 1
            if not server.lie:
                counts["stopped by a majority that differs"] += 1
                misled = self._is_misled(server)
                text = f"{server.name} is stopped without a cause"
                self._cluster.invariants.require(misled, text)
            core.step_down_permanently()
            server.callers.node.fail_all(hash_check.halt_reason)
            self._cluster.at(RESTART_TICKS, self._restart, server)

    def _is_misled(self, server: SimServer) -> bool:
        """Return whether the voters with a correct hash have recently lacked a majority."""
        cluster = self._cluster
        lately = cluster.now - LATE_TICKS
        differ = [name for name, at_ticks in self._differed_at.items() if at_ticks >= lately]
        # Try every server's view of the membership, because the leader's view may differ.
        return any(
            not members.has_quorum(voter for voter in members.voters if voter not in differ)
            for members in (other.core.membership.full for other in cluster.servers.values())
        )

    def _restart(self, server: SimServer) -> None:
        if server.up:
            self._cluster.crash(server)
            self._cluster.restart(server.name)
