"""Prometheus metrics for ``/metrics``.

Names follow Prometheus' conventions: base units, and ``_total`` for counters. The node keeps no
figures just for this module: a scrape reads what it tracks anyway. This needs the package
``prometheus_client``.

To add a metric, yield it from ``_counters`` or ``_gauges``, with a name that ends in its unit.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from kvstore.health.node_checks import unready_reason
from kvstore.memory.resident_memory import resident_bytes
from kvstore.server_commands.admin_commands import NodeRole
from kvstore.service.health_report import HealthReport, health_report
from kvstore.service.service import Service
from kvstore.state.memory_budget import data_bytes_max
from kvstore.statistics.stats import Statistics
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
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
        from prometheus_client.core import HistogramMetricFamily as Histogram

        service, status = self._service, self._service.node.status()
        requests = CounterMetricFamily(
            "kv_requests", "Requests by command and result.", labels=["command", "result"]
        )
        for (command, result), count in _request_counts(service.statistics).items():
            requests.add_metric([command, result], count)
        yield requests
        durations = Histogram(
            "kv_request_duration_seconds",
            "From receiving a request to its answer.",
            labels=["kind"],
        )
        timers = {"read": service.statistics.reads, "write": service.statistics.writes}
        for kind, timer in timers.items():
            durations.add_metric([kind], *_histogram(timer))
        yield durations
        writes = Histogram("kv_log_write_duration_seconds", "Log writes, including fsync.")
        writes.add_metric([], *_histogram(service.node.internal.write_durations()))
        yield writes
        for name, text, total in _counters(service):
            yield CounterMetricFamily(name, text, value=total)
        health = health_report(service, status)
        problems = GaugeMetricFamily(
            "kv_problem",
            "1 for each problem of the cluster, and each member that it concerns.",
            labels=["code", "severity", "member"],
        )
        found = {(p.code, p.severity, name) for p in health.problems for name in p.nodes}
        for labels in sorted(found):
            problems.add_metric(labels, 1)
        yield problems
        gauges = _gauges(service, health), _data_gauges(service), _backup_gauges(service)
        for name, text, value in itertools.chain(*gauges):
            yield GaugeMetricFamily(name, text, value=value)
        info = GaugeMetricFamily(
            "kv_node_info", "Always 1.", labels=["node_id", "member_id", "cluster_id", "version"]
        )
        me = status.identity
        info.add_metric([me.node_id, me.member_id, me.cluster_id, PROGRAM.version], 1)
        yield info
        yield from self._member_metrics(status.members)

    @staticmethod
    def _member_metrics(members: Sequence[MemberStatus]) -> Iterator[Metric]:
        from prometheus_client.core import GaugeMetricFamily

        lag = GaugeMetricFamily(
            "kv_member_lag_entries",
            "Entries that a member is behind; reported by the primary only.",
            labels=["member"],
        )
        link = GaugeMetricFamily(
            "kv_member_link_up", "Whether this node reaches a member.", labels=["member"]
        )
        clock = GaugeMetricFamily(
            "kv_member_clock_ahead_seconds",
            "How far a member's clock is ahead of the members' common time.",
            labels=["member"],
        )
        round_trip = GaugeMetricFamily(
            "kv_member_round_trip_seconds",
            "Median round trip to a voter; measured only while the cluster has requests.",
            labels=["member"],
        )
        slow = GaugeMetricFamily(
            "kv_member_is_slow",
            "Whether a voter answers late although it is not busy.",
            labels=["member"],
        )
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


def _counters(service: Service) -> Iterator[tuple[str, str, float]]:
    statistics, lost = service.statistics, service.store.context.local.removed_counts
    accepted, refused = statistics.connections_count, statistics.refusals_count
    yield "kv_connections", "Client connections accepted.", accepted
    yield "kv_rejected_connections", "Client connections refused.", refused
    yield "kv_expired_keys", "Keys that have expired.", lost["expired"]
    yield "kv_evicted_keys", "Keys evicted by the memory limit.", lost["evicted"]
    yield "kv_keyspace_hits", "Keys that reads found.", service.store.context.local.hits
    yield "kv_keyspace_misses", "Keys that reads missed.", service.store.context.local.misses
    yield (
        "kv_event_loop_busy_seconds",
        "Time that the event loop has worked. Its rate is the share of time in which it is busy.",
        service.node.loop.iterations_s,
    )
    yield (
        "kv_leader_changes",
        "New primaries that this node has seen.",
        service.node.internal.leader_changes,
    )


def _gauges(service: Service, health: HealthReport) -> Iterator[tuple[str, str, float]]:
    status = health.status
    yield "kv_up", "Whether this node is ready, as in /readyz.", not unready_reason(status)
    yield (
        "kv_is_primary",
        "Whether this node is the primary.",
        NodeRole.of(status) == NodeRole.PRIMARY,
    )
    yield "kv_is_witness", "Whether this node is the witness, which has no data.", status.is_witness
    yield "kv_has_trouble", "Whether STATUS reports an alarm.", bool(health.trouble)
    yield "kv_term", "Raft's term.", status.term
    yield "kv_commit_index", "The last committed entry.", status.commit_index
    yield "kv_applied_index", "The last applied entry.", status.applied_index
    yield "kv_log_entries", "Entries in the log.", status.last_index - status.first_index + 1
    yield "kv_voters", "Members that vote.", status.voters
    yield "kv_failures_tolerated", "How many more voters may fail.", health.failures_tolerated
    yield (
        "kv_cut_links",
        "Pairs of other voters that can't reach each other.",
        len(status.cut_links),
    )
    yield "kv_is_busy", "Whether this node uses much of a core or network.", status.is_busy
    yield "kv_disk_is_slow", "Whether the last syncs of the log were slow.", status.is_disk_slow
    yield "kv_disk_is_stuck", "Whether the disk takes no writes.", status.is_disk_stuck
    yield "kv_log_sync_seconds", "Duration of the last small write to the log.", status.sync_s
    yield "kv_log_bytes", "Size of the log on disk.", service.node.disk.size_bytes
    yield "kv_disk_free_bytes", "Free disk space for the log.", service.node.disk.bytes_free()
    yield "kv_connected_clients", "Open client connections.", len(service.clients)
    waiting = service.fair_queue.waiting_count
    yield "kv_queued_clients", "Clients whose next request waits for its turn.", waiting
    yield ("kv_uptime_seconds", "Time since the node started.", service.statistics.uptime_s)


def _backup_gauges(service: Service) -> Iterator[tuple[str, str, float]]:
    if (state := service.backup_state) is None:
        return
    age_s = state.age_s
    yield "kv_backup_interval_seconds", "--backup-every.", state.every_s
    yield (
        "kv_backup_age_seconds",
        "Age of the last good backup that this node knows of; +Inf: none.",
        math.inf if age_s is None else age_s,
    )
    yield "kv_backup_failed", "Whether the last backup or its command failed.", state.has_failed


def _data_gauges(service: Service) -> Iterator[tuple[str, str, float]]:
    yield "kv_resident_memory_bytes", "Resident memory of the process.", resident_bytes()
    if service.settings.witness:
        return
    store = service.store
    yield "kv_keys", "Keys in all databases.", len(store)
    yield "kv_data_bytes", "Estimated memory used by the data.", store.memory_bytes
    limit = data_bytes_max(service.settings.memory_bytes_max)
    yield "kv_max_data_bytes", "What --max-memory leaves for the data; 0: no limit.", limit
    yield "kv_state_file_bytes", "Size of the state file.", service.machine.file_bytes()
