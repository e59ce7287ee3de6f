"""SLOWLOG, LATENCY, MONITOR, TOP and PFSELFTEST.

The handlers follow the conventions of ``kvstore/node/server_commands/server_commands.py``.
"""

import itertools
import math
from collections.abc import Sequence
from itertools import chain
from operator import attrgetter
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.node.client_state.client import Client
from kvstore.node.peers.cluster_query import ClusterQuery
from kvstore.node.server_commands.registration import handles
from kvstore.node.server_commands.subcommands import check_max_args
from kvstore.node.server_commands.top.command import top
from kvstore.node.service.service import Service
from kvstore.node.statistics.stats import LatencyTracker
from kvstore.protocol.arguments import parse_int
from kvstore.protocol.replies import OK, Argv, Reply, Verbatim
from kvstore.store.data.basic_types.hyperloglog import self_test
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs
from kvstore.store.state.local.slow_log import SlowLogEntry, merge_slow_logs


@handles("MONITOR")
def monitor(client: Client, argv: Argv) -> Reply:
    """Start MONITOR. Returns None, because the OK is written directly to the client's stream."""
    client.service.feeds.monitors.add(client)
    return None


# ---- SLOWLOG -------------------------------------------------------------------------------------

SLOWLOG_DEFAULT_COUNT: Final = 10


class _NodeSlowLog(NamedTuple):
    """One node's answer to a slow log query."""

    is_leader: bool
    own_count: int  # the number of slow commands that are not in the Raft log, such as reads
    log_count: int  # the number of slow commands that are in the Raft log, such as writes
    newest: Sequence[SlowLogEntry]

    @classmethod
    def decode(cls, args: Argv) -> _NodeSlowLog:
        """Decode a node's slow log, as ``_local_slow_log`` has encoded it on that node."""
        _, [(leads, own_count, log_count), *entries] = decode_argvs(*args)
        newest = [*map(SlowLogEntry.decode, entries)]
        return cls(leads == b"1", int(own_count), int(log_count), newest)


def _local_slow_log(service: Service, args: Argv) -> Sequence[bytes]:
    """Return this node's slow log, encoded for ``_NodeSlowLog.decode``.

    ``args[0]`` is a count N, or -1 for all. The result has the newest N slow commands from the Raft
    log, and the newest N other slow commands, such as reads.
    """
    count = int(args[0])
    entries = service.machine.slow_log.entries.copy()
    own = [entry for entry in entries if not entry.index]
    of_log = [entry for entry in entries if entry.index]
    newest = chain(
        *(each[max(0, len(each) - count) if count >= 0 else 0 :] for each in (own, of_log))
    )
    numbers = [b"%d" % each for each in (service.node.is_leader, len(own), len(of_log))]
    return [encode_argvs(0, [numbers, *(entry.encode() for entry in newest)])]


def _reset_local_slow_log(service: Service, args: Argv) -> Sequence[bytes]:
    service.machine.slow_log.entries.clear()
    return []


_SLOWLOG_QUERY: Final = ClusterQuery("SLOW", _local_slow_log, reads=True)
_RESET_SLOWLOG_QUERY: Final = ClusterQuery("FORGET SLOW", _reset_local_slow_log)


def _query_slow_logs(client: Client, count: int) -> tuple[Sequence[_NodeSlowLog], _NodeSlowLog]:
    """Return (the slow logs of all nodes that answer, the primary's slow log).

    Every node may record the same slow write, so callers count writes only in the second value. If
    the primary does not answer, that value is another node's slow log.
    """
    found = client.service.cluster_queries.query_all(_SLOWLOG_QUERY, b"%d" % count).found
    answers = [_NodeSlowLog.decode(args) for args in found]
    return answers, next((each for each in answers if each.is_leader), answers[0])


@handles("SLOWLOG GET")
def _slowlog_get(client: Client, argv: Argv) -> Reply:
    check_max_args(argv, 3)
    count = SLOWLOG_DEFAULT_COUNT
    if len(argv) > 2:
        try:
            count = parse_int(argv[2])
        except BadRequestError:
            count = -2
        if count < -1:
            raise BadRequestError("count should be greater than or equal to -1")
    answers, primary = _query_slow_logs(client, count)
    entries = merge_slow_logs([each.newest for each in answers], primary.newest)
    entries.sort(key=attrgetter("id"), reverse=True)
    return [
        [
            entry.id,
            entry.unix_s,
            entry.duration_us,
            [*entry.args],
            entry.address.encode(),
            entry.client_name,
        ]
        for entry in entries[: None if count < 0 else count]
    ]


@handles("SLOWLOG LEN")
def _slowlog_len(client: Client, argv: Argv) -> Reply:
    answers, primary = _query_slow_logs(client, 0)
    return sum(each.own_count for each in answers) + primary.log_count


@handles("SLOWLOG RESET")
def _slowlog_reset(client: Client, argv: Argv) -> Reply:
    client.service.cluster_queries.query_all(_RESET_SLOWLOG_QUERY)
    return OK


# ---- LATENCY -------------------------------------------------------------------------------------


def _latency_trackers(client: Client) -> dict[bytes, LatencyTracker]:
    """Return the latency trackers by event name."""
    return {b"read": client.service.statistics.reads, b"write": client.service.statistics.writes}


@handles("LATENCY LATEST")
def _latency_latest(client: Client, argv: Argv) -> Reply:
    return [
        [name, *timer.spikes[-1], timer.longest_spike_ms]
        for name, timer in _latency_trackers(client).items()
        if timer.spikes
    ]


@handles("LATENCY HISTORY")
def _latency_history(client: Client, argv: Argv) -> Reply:
    timer = _latency_trackers(client).get(argv[2].lower())
    return [list(spike) for spike in timer.spikes.copy()] if timer else []


@handles("LATENCY RESET")
def _latency_reset(client: Client, argv: Argv) -> Reply:
    names = {arg.lower() for arg in argv[2:]}
    return sum(
        timer.reset_spikes()
        for name, timer in _latency_trackers(client).items()
        if not names or name in names
    )


@handles("LATENCY HISTOGRAM")
def _latency_histogram(client: Client, argv: Argv) -> Reply:
    names = {arg.lower() for arg in argv[2:]}
    return {
        name: {b"calls": sum(timer.counts), b"histogram_usec": _cumulative_histogram(timer)}
        for name, timer in _latency_trackers(client).items()
        if any(timer.counts) and (not names or name in names)
    }


def _cumulative_histogram(timer: LatencyTracker) -> dict[bytes, Reply]:
    """Return the cumulative counts for 1, 2, 4 ... microseconds, omitting empty buckets."""
    sums = itertools.accumulate(timer.counts)
    return {b"%d" % 2**power: total for power, total in enumerate(sums) if timer.counts[power]}


@handles("LATENCY DOCTOR")
def _latency_doctor(client: Client, argv: Argv) -> Reply:
    node_id = client.service.node.identity.node_id
    if client.service.statistics.reads.spike_s == math.inf:
        return Verbatim(
            "Spikes are not recorded. CONFIG SET latency-monitor-threshold 100 records all requests"
            " that take 100 ms or more.\n"
        )
    rows = [
        f"{node_id}, {name.decode()}: {len(timer.spikes)} spikes, the longest took {timer.longest_spike_ms} ms\n"
        for name, timer in _latency_trackers(client).items()
    ]
    advice = "LATENCY HISTORY read|write has each one of this node, SLOWLOG GET the slow commands of all.\n"
    return Verbatim("".join([*rows, advice]))


@handles("PFSELFTEST")
def _pfselftest(client: Client, argv: Argv) -> Reply:
    return self_test()


@handles("TOP")
def _top(client: Client, argv: Argv) -> Reply:
    return top(client, argv)
