"""Prometheus metrics for ``/metrics``.

Names follow Prometheus' conventions: base units, and ``_total`` for counters. The node keeps no
figures just for this module: a scrape reads what it tracks anyway. This needs the package
``prometheus_client``.

To add a metric, give it a row in ``METRICS``, with a name that ends in its unit, and yield its
value from ``_counters`` or ``_gauges``. ``make tables`` puts its name into docs/MONITORING.md.
"""

import itertools
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from kvstore.node.memory.resident_memory import resident_bytes
from kvstore.node.server_commands.admin_commands import NodeRole
from kvstore.node.service.health_report import HealthReport, health_report
from kvstore.node.service.service import Service
from kvstore.node.statistics.stats import Statistics
from kvstore.store.state.memory_budget import data_bytes_max
from kvstore.version import PROGRAM
from raft.status import MemberStatus
from raft.util.histogram import LatencyHistogram

if TYPE_CHECKING:
    from prometheus_client import Metric

# The content type of Prometheus' text format, spelled as in ``prometheus_client`` 0.23 and later.
_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
# The histograms' buckets, as powers of two in microseconds: from 64 µs to 34 s. Shorter durations
# fall into the first bucket, and longer ones into +Inf.
_BUCKETS: Final = range(6, 26)
# Each metric's help text, in the order of the manual. A name that ends in ``_total`` is a counter,
# one that ends in ``_duration_seconds`` is a histogram, and all others are gauges.
METRICS: Final = {
    "kv_up": "Whether /readyz succeeds.",
    "kv_problem": "1 for each current problem and affected member.",
    "kv_has_trouble": "Whether STATUS reports an alarm.",
    "kv_failures_tolerated": "How many more voters may fail.",
    "kv_voters": "Members that vote.",
    "kv_cut_links": "Pairs of other voters that can't reach each other.",
    "kv_node_info": "Always 1.",
    "kv_is_primary": "Whether this node is the primary.",
    "kv_is_witness": "Whether this node is the witness.",
    "kv_is_busy": "Whether CPU or network load is high.",
    "kv_uptime_seconds": "Time since the node started.",
    "kv_requests_total": "Requests answered.",
    "kv_request_duration_seconds": "Time to answer a request.",
    "kv_event_loop_busy_seconds_total": "Time that the event loop has worked.",
    "kv_connections_total": "Client connections accepted.",
    "kv_rejected_connections_total": "Client connections refused.",
    "kv_connected_clients": "Open client connections.",
    "kv_queued_clients": "Clients that wait for their turn.",
    "kv_keys": "Keys in all databases.",
    "kv_expired_keys_total": "Keys that have expired.",
    "kv_evicted_keys_total": "Keys evicted by the memory limit.",
    "kv_keyspace_hits_total": "Keys that reads found.",
    "kv_keyspace_misses_total": "Keys that reads missed.",
    "kv_data_bytes": "Estimated memory used by the data.",
    "kv_max_data_bytes": "Memory limit for the data; 0 means none.",
    "kv_resident_memory_bytes": "Resident memory of the process.",
    "kv_state_file_bytes": "Size of the state file.",
    "kv_log_bytes": "Size of the log on disk.",
    "kv_log_entries": "Entries in the log.",
    "kv_log_write_duration_seconds": "Log writes, including fsync.",
    "kv_log_sync_seconds": "Duration of the last small log write.",
    "kv_disk_free_bytes": "Free disk space for the log.",
    "kv_disk_is_slow": "Whether recent log syncs were slow.",
    "kv_disk_is_stuck": "Whether the disk takes no writes.",
    "kv_term": "Raft's term.",
    "kv_commit_index": "The last committed entry.",
    "kv_applied_index": "The last applied entry.",
    "kv_leader_changes_total": "New primaries that this node has seen.",
    "kv_member_lag_entries": "A member's lag. Only the primary reports it.",
    "kv_member_link_up": "Whether this node reaches a member.",
    "kv_member_clock_ahead_seconds": "How far a member's clock is ahead of the members' common time.",
    "kv_member_round_trip_seconds": "Median round trip to a voter, unless the cluster is idle.",
    "kv_member_is_slow": "Whether a voter answers late without being busy.",
    "kv_backup_interval_seconds": "The value of --backup-every.",
    "kv_backup_age_seconds": "Age of the last good backup; +Inf without one.",
    "kv_backup_failed": "Whether the last backup or its command failed.",
}
LABELS: Final = {
    "kv_problem": ("code", "severity", "member"),
    "kv_node_info": ("node_id", "member_id", "cluster_id", "version"),
    "kv_requests_total": ("command", "result"),
    "kv_request_duration_seconds": ("kind",),
    **{name: ("member",) for name in METRICS if name.startswith("kv_member_")},
}


def render_metrics(service: Service) -> tuple[bytes, str]:
    """Return the metrics as text, and their content type.

    Raises ImportError if ``prometheus_client`` is missing or unusable.
    """
    from prometheus_client import CollectorRegistry, generate_latest

    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(service))
    return generate_latest(registry), _CONTENT_TYPE


class _Collector:
    def __init__(self, service: Service) -> None:
        self._service = service

    def collect(self) -> Iterator[Metric]:
        service, status = self._service, self._service.node.status()
        requests = _family("kv_requests_total")
        for (command, result), count in _request_counts(service.statistics).items():
            requests.add_metric([command, result], count)
        yield requests
        durations = _family("kv_request_duration_seconds")
        timers = {"read": service.statistics.reads, "write": service.statistics.writes}
        for kind, timer in timers.items():
            durations.add_metric([kind], *_histogram(timer))
        yield durations
        writes = _family("kv_log_write_duration_seconds")
        writes.add_metric([], *_histogram(service.node.internal.write_durations()))
        yield writes
        health = health_report(service, status)
        problems = _family("kv_problem")
        found = {(p.code, p.severity, name) for p in health.problems for name in p.nodes}
        for labels in sorted(found):
            problems.add_metric(labels, 1)
        yield problems
        gauges = _gauges(service, health), _data_gauges(service), _backup_gauges(service)
        for name, value in itertools.chain(_counters(service), *gauges):
            family = _family(name)
            family.add_metric([], value)
            yield family
        info = _family("kv_node_info")
        me = status.identity
        info.add_metric([me.node_id, me.member_id, me.cluster_id, PROGRAM.version], 1)
        yield info
        yield from self._member_metrics(status.members)

    @staticmethod
    def _member_metrics(members: Sequence[MemberStatus]) -> Iterator[Metric]:
        lag = _family("kv_member_lag_entries")
        link = _family("kv_member_link_up")
        clock = _family("kv_member_clock_ahead_seconds")
        round_trip = _family("kv_member_round_trip_seconds")
        slow = _family("kv_member_is_slow")
        for each in members:
            labels = [each.member.node_id]
            # Report no lag for a permanent learner that is unreachable, so that it triggers no
            # alert. It may be off for days, which affects only the applications on its own machine.
            is_away = each.member.stays_learner and each.link != "up"
            if each.lag is not None and not is_away:
                lag.add_metric(labels, each.lag)
            if each.link:
                link.add_metric(labels, each.link == "up")
            if each.clock_ahead_ms is not None:
                clock.add_metric(labels, each.clock_ahead_ms / 1000)
            if each.round_trip_ms is not None:
                round_trip.add_metric(labels, each.round_trip_ms / 1000)
            if each.link and each.member.voter:
                slow.add_metric(labels, each.is_slow)
        yield from (lag, link, clock, round_trip, slow)


def _family(name: str) -> Any:
    """Return a metric without samples. The arguments of its ``add_metric`` depend on its type."""
    from prometheus_client import core

    text, labels = METRICS[name], LABELS.get(name, ())
    if name.endswith("_total"):
        return core.CounterMetricFamily(name, text, labels=labels)
    if name.endswith("_duration_seconds"):
        return core.HistogramMetricFamily(name, text, labels=labels)
    return core.GaugeMetricFamily(name, text, labels=labels)


def _request_counts(statistics: Statistics) -> Mapping[tuple[str, str], int]:
    """Return the counts by command (without subcommand) and result: ``ok`` or the error code."""
    done = ((name, "ok", count) for name, count in list(statistics.command_counts.items()))
    errors = ((*key, count) for key, count in list(statistics.error_counts.items()))
    found = Counter[tuple[str, str]]()
    for name, result, count in (*done, *errors):
        found[name.partition("|")[0].lower(), result] += count
    return found


def _histogram(durations: LatencyHistogram) -> tuple[list[tuple[str, float]], float]:
    total = 0
    rows: list[tuple[str, float]] = []
    for power, count in enumerate(list(durations.counts)):
        total += count
        if power in _BUCKETS:
            rows.append((repr(2**power / 1e6), float(total)))
    return [*rows, ("+Inf", float(total))], durations.total_s


def _counters(service: Service) -> Iterator[tuple[str, float]]:
    statistics, local = service.statistics, service.store.context.local
    yield "kv_connections_total", statistics.connections_count
    yield "kv_rejected_connections_total", statistics.refusals_count
    yield "kv_expired_keys_total", local.removed_counts["expired"]
    yield "kv_evicted_keys_total", local.removed_counts["evicted"]
    yield "kv_keyspace_hits_total", local.hits
    yield "kv_keyspace_misses_total", local.misses
    yield "kv_event_loop_busy_seconds_total", service.node.loop.iterations_s
    yield "kv_leader_changes_total", service.node.internal.leader_changes


def _gauges(service: Service, health: HealthReport) -> Iterator[tuple[str, float]]:
    status = health.status
    yield "kv_up", not health.unready_reason
    yield "kv_is_primary", NodeRole.of(status) == NodeRole.PRIMARY
    yield "kv_is_witness", status.is_witness
    yield "kv_has_trouble", bool(health.trouble)
    yield "kv_term", status.term
    yield "kv_commit_index", status.commit_index
    yield "kv_applied_index", status.applied_index
    yield "kv_log_entries", status.last_index - status.first_index + 1
    yield "kv_voters", status.voters
    yield "kv_failures_tolerated", health.failures_tolerated
    yield "kv_cut_links", len(status.cut_links)
    yield "kv_is_busy", status.is_busy
    yield "kv_disk_is_slow", status.is_disk_slow
    yield "kv_disk_is_stuck", status.is_disk_stuck
    yield "kv_log_sync_seconds", status.sync_s
    yield "kv_log_bytes", service.node.disk.size_bytes
    yield "kv_disk_free_bytes", service.node.disk.bytes_free()
    yield "kv_connected_clients", len(service.clients)
    yield "kv_queued_clients", service.fair_queue.waiting_count
    yield "kv_uptime_seconds", service.statistics.uptime_s


def _backup_gauges(service: Service) -> Iterator[tuple[str, float]]:
    if (state := service.backup_state) is None:
        return
    age_s = state.age_s
    yield "kv_backup_interval_seconds", state.every_s
    yield "kv_backup_age_seconds", math.inf if age_s is None else age_s
    yield "kv_backup_failed", state.has_failed


def _data_gauges(service: Service) -> Iterator[tuple[str, float]]:
    yield "kv_resident_memory_bytes", resident_bytes()
    if service.settings.witness:
        return
    store = service.store
    yield "kv_keys", len(store)
    yield "kv_data_bytes", store.memory_bytes
    yield "kv_max_data_bytes", data_bytes_max(service.memory.bytes_max)
    yield "kv_state_file_bytes", service.machine.file_bytes()
