"""Summarizes one node's recent activity for the TOP command.

The summaries are not filtered by ACL. The node that received TOP does that, after it has collected
them from all nodes.

The cost depends on the number of requests that were sampled in the last minute (a few thousand),
and on the number of active or blocked clients. The store lock is not taken.
"""

import heapq
import json
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple, NotRequired, TypedDict, cast

from kvstore.health.top_report import NodeSummary, Writes
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import PAUSED
from kvstore.node.peers.cluster_query import ClusterQuery
from kvstore.node.service.active_clients import ClientGroup
from kvstore.node.service.service import Service
from kvstore.node.statistics.recent import WINDOW_S, Interval, RequestSample
from kvstore.protocol.arguments import decode_arg
from kvstore.protocol.replies import Argv
from kvstore.store.commands import registry
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs
from kvstore.store.state.local.slow_log import SlowLogEntry, truncated_arg, truncated_args
from raft.util.json_input import parse_json

# The most rows in each list that a node reports for TOP. This is more than TOP shows, because TOP
# picks its rows only after merging all nodes' lists and removing what the user may not see.
ROWS_MAX: Final = 100
# How far back to look in the slow log. The status page's chart covers the same time.
SLOW_LOG_S: Final = 3600
SLOW_ENTRIES_MAX: Final = 10
# A key or client must occur in this many sampled requests to be reported. One that was sampled just
# once or twice by chance would get far too high an estimate.
SAMPLES_MIN: Final = 3


class Summary(TypedDict):
    """One node's recent activity, for TOP. It is sent as JSON, so the tuples arrive as lists."""

    node: NodeSummary
    window_s: float
    # For each command: (name, number of calls, total seconds).
    commands: list[tuple[str, int, float]]
    # For each busy client: (host, name, user, number of requests, ip:port of its busiest
    # connection).
    clients: list[tuple[str, str, str, int, str]]
    # For each hot key: (database, key, number of requests).
    keys: list[tuple[int, str, int]]
    # For each group of blocked clients: (command, database, key, number of clients, longest wait in
    # seconds).
    blocked: list[tuple[str, int, str | None, int, float]]
    # The largest recent reply: (size in bytes, age in seconds, the command's arguments).
    largest_reply: tuple[int, float, list[str]] | None
    # A script that has been running for long: (seconds so far, its arguments).
    running_script: tuple[float, list[str]] | None
    errors: NotRequired[dict[str, int]]  # the number of error replies, by error code
    # For each group of connections: (host, client name, user, number of connections).
    connections: NotRequired[list[tuple[str, str, str, int]]]


class NodeActivity(NamedTuple):
    """One node's answer to the TOP query."""

    summary: Summary
    # The slowest commands of the last hour, plus the slowest one of the last minute.
    slow_entries: Sequence[SlowLogEntry]

    @classmethod
    def decode(cls, answer: Argv) -> NodeActivity:
        """Decode what a node has sent in reply to ``ACTIVITY_QUERY``."""
        _, [(summary,), *entries] = decode_argvs(*answer)
        return cls(cast("Summary", parse_json(summary)), [*map(SlowLogEntry.decode, entries)])


def _answer(service: Service, args: Argv) -> Sequence[bytes]:
    summary = _summarize(service)
    entries = _longest_slow_entries(service)
    return [encode_argvs(0, [[json.dumps(summary).encode()], *map(SlowLogEntry.encode, entries)])]


ACTIVITY_QUERY: Final = ClusterQuery("TOP", _answer, reads=True)
HISTORY_QUERY: Final = ClusterQuery[Service](
    "HISTORY",
    lambda service, _: [json.dumps(list(service.statistics.history.samples)).encode()],
    reads=True,
)


def _summarize(service: Service) -> Summary:
    service.collect_command_times()
    recent, now_s = service.statistics.recent, service.clock.now_s()
    intervals, probes = recent.intervals, recent.probes
    since_s = now_s - WINDOW_S
    samples = [sample for interval in intervals for sample in interval.samples]
    calls, busy_s = recent.command_totals(intervals[0])
    sync_s, cpu_share = probes.sync_s(since_s), probes.cpu_share
    reply = max(filter(None, (each.largest_reply for each in intervals)), default=None)
    script = service.scripts.running_step
    return Summary(
        node=NodeSummary(
            node_id=service.node.identity.node_id,
            is_primary=service.node.is_leader,
            clients=len(service.clients),
            requests=sum(sample.weight for sample in samples),
            writes=_mean_phases(intervals),
            cpu_percent=None if cpu_share is None else round(100 * cpu_share),
            sync_ms=None if sync_s is None else round(1000 * sync_s, 3),
            round_trips_ms=probes.round_trips_ms(since_s),
            clients_max=service.settings.max_clients,
            memory_bytes=service.memory.used_bytes,
            memory_bytes_max=service.memory.bytes_max,
        ),
        window_s=now_s - intervals[0].began_s,
        commands=[(name, calls[name], busy_s.get(name, 0.0)) for name in {*calls, *busy_s}],
        clients=_busiest_clients(samples),
        keys=_hottest_keys(samples),
        blocked=_blocked_clients(cast("list[Client]", list(service.blocked.values())), now_s),
        largest_reply=reply
        and (reply.size_bytes, now_s - reply.at_s, [*map(decode_arg, reply.args)]),
        running_script=script and (script[1], [*map(decode_arg, truncated_args(script[0][0]))]),
        errors=recent.error_totals(intervals[0]),
        connections=_connection_groups(service.active_clients.group_sizes()),
    )


def _connection_groups(sizes: Counter[ClientGroup]) -> list[tuple[str, str, str, int]]:
    applications = Counter({group: count for group, count in sizes.items() if not group.is_tool})
    return [
        (group.host, decode_arg(truncated_arg(group.name)), group.user, count)
        for group, count in applications.most_common(ROWS_MAX)
    ]


def _mean_phases(intervals: Sequence[Interval]) -> Writes | None:
    count = sum(each.traced_count for each in intervals)
    totals_s = map(sum, zip(*(each.phases_s for each in intervals), strict=True))
    return mean_writes(count, (1000 * total_s for total_s in totals_s))


def mean_writes(count: int, totals_ms: Iterable[float]) -> Writes | None:
    """Return the mean time per phase of ``count`` writes, or None if there were none.

    ``totals_ms`` holds four sums: the time spent in the queue, writing to disk, waiting for a
    majority, and applying.
    """
    if not count:
        return None
    queue, disk, majority, apply = (round(total_ms / count, 3) for total_ms in totals_ms)
    return Writes(count=count, queue_ms=queue, disk_ms=disk, majority_ms=majority, apply_ms=apply)


def _heaviest[ItemT](weighted: Iterable[tuple[ItemT, int]]) -> list[tuple[ItemT, int]]:
    """Return the most frequent items, each with its estimated number of requests.

    ``weighted`` has one (item, weight) pair per sample, where the weight is the number of requests
    that the sample stands for. An item with fewer than SAMPLES_MIN samples is left out as
    unreliable, unless all its weights are 1, which makes its count exact.
    """
    weights: defaultdict[ItemT, list[int]] = defaultdict(list)
    for item, weight in weighted:
        weights[item].append(weight)
    totals = (
        (item, sum(each))
        for item, each in weights.items()
        if len(each) >= SAMPLES_MIN or max(each) == 1
    )
    return heapq.nlargest(ROWS_MAX, totals, key=itemgetter(1))


def _busiest_clients(samples: Sequence[RequestSample]) -> list[tuple[str, str, str, int, str]]:
    """Return the busiest clients, with connections grouped by host, client name and user.

    Ranking single connections would hide a busy application that spreads its requests over a pool,
    or opens a connection for each request.
    """
    connections = Counter[tuple[str, bytes, str]]()
    for weight, address, name, user, _, _ in samples:
        connections[address, name, user] += weight
    groups = {each: (each[0].rpartition(":")[0], *each[1:]) for each in connections}
    busiest = {groups[each]: each[0] for each, _ in reversed(connections.most_common())}
    return [
        (host, decode_arg(truncated_arg(name)), user, requests, busiest[host, name, user])
        for (host, name, user), requests in _heaviest((groups[s[1:4]], s.weight) for s in samples)
    ]


def _hottest_keys(samples: Iterable[RequestSample]) -> list[tuple[int, str, int]]:
    found = _heaviest(((s.database, key), s.weight) for s in samples for key in s.keys)
    return [(database, decode_arg(key), requests) for (database, key), requests in found]


def _blocked_clients(
    clients: Iterable[Client], now_s: float
) -> list[tuple[str, int, str | None, int, float]]:
    waits_s: defaultdict[tuple[str, int, str | None], list[float]] = defaultdict(list)
    for client in clients:
        state, key = client.command_state, None
        command = "PAUSE" if state is PAUSED else "WAIT" if state > PAUSED else ""
        if (blocked := client.blocked) is not None and not command:
            spec = registry.lookup(blocked.argv)
            command = spec.name
            key = decode_arg(truncated_arg(registry.keys_of(spec, blocked.argv)[0]))
        if command:  # skip a client that has been unblocked meanwhile
            waits_s[command, client.database, key].append(now_s - client.last_request.at_s)
    rows = [(*group, len(each), max(each)) for group, each in waits_s.items()]
    return heapq.nlargest(ROWS_MAX, rows, key=lambda row: row[3])


def _longest_slow_entries(service: Service) -> list[SlowLogEntry]:
    entries, now_us = service.machine.slow_log.entries.copy(), time.time_ns() // 1000

    def longest(count: int, within_s: float) -> list[SlowLogEntry]:
        recent = (each for each in entries if each.id >= now_us - 1e6 * within_s)
        return heapq.nlargest(count, recent, key=attrgetter("duration_us"))

    found = longest(SLOW_ENTRIES_MAX, SLOW_LOG_S)
    return found + [each for each in longest(1, WINDOW_S) if each not in found]
