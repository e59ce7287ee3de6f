"""A node's view of the cluster's health, which STATUS, TOP, the metrics and the status page
display.

The node checks itself again for each request. The other nodes' reports are at most a second old.
"""

from collections.abc import Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Final, NamedTuple

from kvstore.health.codes import Code
from kvstore.health.dependencies import Dependencies
from kvstore.health.node_checks import (
    CLIENTS_WARNING,
    ActivePause,
    BackupAge,
    ClientLoad,
    NodeFacts,
    node_problems,
    trouble_text,
    unready_reason,
)
from kvstore.health.problems import Problem, beside_a_majority, headline, merge, tolerance_text
from kvstore.node.backups.backup_state import is_backup_node
from kvstore.node.memory.eviction import has_candidates
from kvstore.node.peers.health_monitor import PeerReport
from kvstore.node.service.service import Service
from kvstore.store.state.memory_budget import data_bytes_max
from raft.status import AlarmKind, NodeStatus

# Keep reporting a node as full, of memory or of clients, for this long after it last was. Otherwise
# the report would usually miss a node that hovers around its limit.
FULL_FOR_S: Final = 2.0


class HealthReport(NamedTuple):
    """The problems that this node has found in itself, and the reports that other nodes have sent."""

    status: NodeStatus
    own: Sequence[Problem]
    peers: dict[str, PeerReport]  # The keys are the nodes' names.
    dependencies: Dependencies = MappingProxyType({})  # those of this node

    @property
    def _primary_report(self) -> PeerReport | None:
        return self.peers.get(self.status.leader.node_id) if self.status.leader else None

    @property
    def from_primary(self) -> list[Problem]:
        """The problems that the primary reports about this node."""
        problems = self._primary_report.problems if self._primary_report else ()
        return [each for each in problems if each.nodes == (self.status.identity.node_id,)]

    @property
    def trouble(self) -> str:
        """A description of this node's problems, or an empty string if it has none."""
        return trouble_text((*self.own, *self.from_primary))

    @property
    def unready_reason(self) -> str:
        """Why this node is not ready, or an empty string if it is."""
        closures = (each.text for each in self.own if each.code == Code.NODE_CLOSED)
        return next(closures, "") or unready_reason(self.status)

    @property
    def failures_tolerated(self) -> int:
        """How many more voters may fail before the cluster loses its majority.

        This is the lower of this node's estimate and the primary's, because only the primary knows
        which voters keep up with the log.
        """
        views = self.status, self._primary_report or self.status
        return min(each.failures_tolerated for each in views)

    @property
    def problems(self) -> tuple[Problem, ...]:
        """All problems of the cluster, the worst first."""
        reports = [(self.status.identity.node_id, self.own)]
        for name, report in self.peers.items():
            # Ignore a report that a member is down, unless it comes from the primary. If a follower
            # can't reach a member, the fault may be the follower's own.
            ignored = () if report is self._primary_report else (Code.NODE_DOWN, Code.LEARNER_AWAY)
            found = [each for each in report.problems if each.code not in ignored]
            reports.append((name, [*map(beside_a_majority, found)] if self._serves else found))
        return merge(reports)

    @property
    def headline(self) -> str:
        """One line with the cluster's overall state and its worst problem."""
        status, problems = self.status, self.problems
        down = {name for each in problems if each.code == Code.NODE_DOWN for name in each.nodes}
        down |= {m.member.node_id for m in status.members if m.link not in ("", "up")} - {
            name for each in problems if each.code == Code.LINK_CUT for name in each.nodes
        }
        well = sum(m.member.voter and m.member.node_id not in down for m in status.members)
        # ``failures_tolerated`` may be too high, because Raft takes some seconds to count a silent
        # member as failed. Cap it by the number of voters that look healthy now (``well``).
        tolerated = min(self.failures_tolerated, max(0, well - status.voters // 2 - 1))
        tolerance = tolerance_text(well, status.voters, tolerated)
        state = f"{status.leader.node_id} is primary; {tolerance}" if status.leader else ""
        return headline(problems, state, serves=self._serves)

    @property
    def _serves(self) -> bool:
        """Whether this node can serve clients.

        Contact with the primary is not enough: the primary must also still have a majority.
        """
        of_primary = self._primary_report.problems if self._primary_report else ()
        is_lost = any(each.code == Code.NO_MAJORITY for each in of_primary)
        return self.status.is_serving and self.status.leader is not None and not is_lost


def health_report(service: Service, status: NodeStatus) -> HealthReport:
    """Check this node now, and return its report. Any thread may call this, without a lock."""
    if service.is_stopping:
        # A stopping node refuses snapshots on purpose, so there is nothing to cure.
        alarms = (each for each in status.alarms if each.kind is not AlarmKind.CANT_CATCH_UP)
        status = replace(status, alarms=tuple(alarms))
    found = [*node_problems(_facts(service, status)), *service.dependencies.find_problems()]
    return HealthReport(
        status, service.health.dated(found), service.health.peer_reports, service.dependencies.own
    )


def check_health(service: Service, status: NodeStatus) -> HealthReport:
    """Check this node, log new problems, and tell the other nodes. The cron calls this each second."""
    if not is_backup_node(status):
        service.health.backup_duty_since_s = None
    elif service.health.backup_duty_since_s is None:
        service.health.backup_duty_since_s = service.clock.now_s()
    report = health_report(service, status)
    # A stopping node has disconnected from its peers, and would wrongly report them as down.
    if not service.node.internal.is_stopping:
        service.health.update(report.status, report.own, report.from_primary)
    return report


def _facts(service: Service, status: NodeStatus) -> NodeFacts:
    settings, pause = service.settings, service.pause.current
    error, shards = service.rdb_saver.last_error, service.routing.other_shards
    alarms = {
        Code.NODE_CLOSED: service.access.explain_closure(),
        Code.RDB_SAVE_FAILS: error
        and f"{service.settings.redis_files.dbfilename} was not written: {error}",
    }
    return NodeFacts(
        status=status,
        alarms=service.health.alarms | alarms,
        heartbeat_s=settings.heartbeat_interval_s,
        data_bytes=service.memory.unevictable_bytes,
        data_bytes_max=data_bytes_max(service.memory.bytes_max),
        # Report full memory only if no keys can be evicted. For a cache, being at the limit is
        # normal.
        was_memory_full=service.clock.now_s() < service.statistics.memory_full_s + FULL_FOR_S
        and not has_candidates(service.memory.evictor.policy, service.store.databases),
        clients=_client_load(service),
        pause=pause and ActivePause(*pause),
        backup=_backup_age(service),
        preferred_primary=settings.preferred_primary,
        loading_members=service.health.loading_members,
        moved_to=str(shards[0].master) if shards else None,
    )


def _backup_age(service: Service) -> BackupAge | None:
    """Return the age of the newest backup, or None unless this node makes the backups.

    Only the node that makes the backups is sure to see their directory. The periodic health check
    decides whether this node is that one. The backup thread is not asked, because an overdue backup
    must be reported even if that thread hangs.
    """
    state, since_s = service.backup_state, service.health.backup_duty_since_s
    if state is None or since_s is None:
        return None
    age_s = service.statistics.uptime_s if state.age_s is None else state.age_s
    return BackupAge(state.every_s, age_s, service.clock.now_s() - since_s)


def _client_load(service: Service) -> ClientLoad:
    connected, limit = len(service.clients), service.settings.max_clients
    has_refused = service.clock.now_s() < service.statistics.refused_s + FULL_FOR_S
    busiest = None
    if has_refused or connected >= CLIENTS_WARNING * limit:
        busiest = service.active_clients.busiest_host()
    return ClientLoad(connected, limit, has_refused, busiest)
