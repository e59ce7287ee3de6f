"""The TOP command: gathers every node's activity, and merges it into one report.

The handler follows the conventions of ``kvstore/node/server_commands/server_commands.py``.
"""

import json
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from operator import attrgetter, itemgetter
from typing import Final

from kvstore.health.problems import to_json
from kvstore.health.slowness import Evidence, Incident, likely_cause
from kvstore.health.top_report import (
    BlockedClients,
    BusyClient,
    Command,
    ConnectionGroup,
    ErrorCount,
    HotKey,
    SlowCommand,
    TopReport,
    Writes,
)
from kvstore.node.client_state.client import Client
from kvstore.node.server_commands.top.node_activity import (
    ACTIVITY_QUERY,
    SLOW_ENTRIES_MAX,
    NodeActivity,
    Summary,
    mean_writes,
)
from kvstore.node.server_commands.top.visibility import Visibility
from kvstore.node.service.health_report import health_report
from kvstore.node.statistics.recent import TOOL_COMMANDS, WINDOW_S
from kvstore.protocol.arguments import decode_arg
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.commands import registry
from kvstore.store.state.local.slow_log import SlowLogEntry, merge_slow_logs, truncated_arg

ROWS_SHOWN_MAX: Final = 10  # the most rows in each list of the report
_TOOL_READS: Final = ("SCAN", "TYPE", "PTTL", "MEMORY")


def top(client: Client, argv: Argv) -> Reply:
    """TOP: the report as JSON."""
    return json.dumps(top_report(client)).encode()


def top_report(client: Client) -> TopReport:
    """Query all nodes, and return what the client's user may see."""
    service, visible = client.service, Visibility(client)
    gathered = service.cluster_queries.query_all(ACTIVITY_QUERY)
    answers = [NodeActivity.decode(each) for each in gathered.found]
    summaries = [each.summary for each in answers]
    nodes = sorted((each["node"] for each in summaries), key=itemgetter("node_id"))
    primary = next((each for each in answers if each.summary["node"]["is_primary"]), answers[0])
    slow = merge_slow_logs([each.slow_entries for each in answers], primary.slow_entries)
    slow.sort(key=attrgetter("duration_us"), reverse=True)
    health = health_report(service, service.node.status())
    requests = sum(node["requests"] for node in nodes)
    evidence = Evidence(
        nodes=nodes,
        problems=health.problems,
        slowest_command=_slowest_command(summaries, slow, visible),
        largest_reply=_largest_reply(summaries, visible),
    )
    return TopReport(
        window_s=round(max(each["window_s"] for each in summaries)),
        headline=health.headline,
        problems=to_json(evidence.problems),
        cause=likely_cause(evidence),
        nodes=nodes,
        missing_nodes=service.cluster_queries.absent_nodes(gathered),
        writes=_merge_writes([node["writes"] for node in nodes if node["writes"]]),
        commands=_merge_commands(summaries) if visible.has_commands else None,
        slow_log=_slow_commands(slow, visible) if visible.has_slow_log else None,
        clients=_merge_clients(summaries, requests) if visible.has_clients else None,
        hot_keys=_merge_keys(summaries, requests, visible),
        blocked=_merge_blocked(summaries, visible) if visible.has_clients else None,
        errors=_merge_errors(summaries) if visible.has_commands else None,
        connections=_merge_connections(summaries) if visible.has_clients else None,
    )


# ---- Evidence ----


def _age_s(entry: SlowLogEntry) -> float:
    return max(0.0, time.time() - entry.id / 1e6)


def _slowest_command(
    summaries: Sequence[Summary], slow: Sequence[SlowLogEntry], visible: Visibility
) -> Incident | None:
    """Return a script that is running long right now, or else the slowest recent command.

    ``slow`` must be sorted by duration, longest first. Only commands within the last WINDOW_S
    count.
    """
    for took_s, args in filter(None, (each["running_script"] for each in summaries)):
        return Incident(1000 * took_s, None, visible.describe(args))
    for entry in slow:
        if (age_s := _age_s(entry)) <= WINDOW_S:
            command = visible.describe([*map(decode_arg, entry.args)])
            return Incident(entry.duration_us / 1000, age_s, command)
    return None


def _largest_reply(summaries: Sequence[Summary], visible: Visibility) -> Incident | None:
    reply = max(filter(None, (each["largest_reply"] for each in summaries)), default=None)
    return reply and Incident(reply[0], reply[1], visible.describe(reply[2]))


# ---- Lists ----


def _merge_writes(parts: Sequence[Writes]) -> Writes | None:
    phases = itemgetter("queue_ms", "disk_ms", "majority_ms", "apply_ms")
    totals_ms = ([part["count"] * mean_ms for mean_ms in phases(part)] for part in parts)
    count = sum(part["count"] for part in parts)
    return mean_writes(count, map(sum, zip(*totals_ms, strict=True)))


def _merge_commands(summaries: Sequence[Summary]) -> list[Command]:
    rows: dict[str, Command] = {}
    for full_name, calls, took_s in (row for each in summaries for row in each["commands"]):
        name = full_name.partition("|")[0]  # times are recorded by command, not by subcommand
        # kv-proxy and kvstore.redis send ONCE by themselves, to probe a node and to announce the
        # application's commands. Those commands have their own rows.
        if name in registry.COMMANDS and name != "ONCE" and full_name not in TOOL_COMMANDS:
            row = rows.setdefault(name, Command(name=name, calls=0, time_ms=0.0))
            row["calls"] += calls
            row["time_ms"] = round(row["time_ms"] + 1000 * took_s, 3)
    # This project's own tools send commands such as SCAN. Their time is recorded, but their calls
    # are not counted. So a count of 0 means that no application has sent the command, and its row
    # is left out.
    called = (row for row in rows.values() if row["calls"] or row["name"] not in _TOOL_READS)
    return sorted(called, key=itemgetter("time_ms", "calls", "name"), reverse=True)


def _merge_errors(summaries: Sequence[Summary]) -> list[ErrorCount]:
    counts = sum((Counter(each.get("errors", {})) for each in summaries), Counter[str]())
    return [ErrorCount(code=code, count=n) for code, n in counts.most_common(ROWS_SHOWN_MAX)]


def _merge_connections(summaries: Sequence[Summary]) -> list[ConnectionGroup]:
    counts = Counter[tuple[str, str, str]]()
    for host, name, user, count in (r for each in summaries for r in each.get("connections", ())):
        counts[host, name, user] += count
    return [
        ConnectionGroup(host=host, name=name, user=user, connections=count)
        for (host, name, user), count in counts.most_common(ROWS_SHOWN_MAX)
    ]


def _slow_commands(entries: Sequence[SlowLogEntry], visible: Visibility) -> list[SlowCommand]:
    return [
        SlowCommand(
            age_s=round(_age_s(entry)),
            duration_ms=entry.duration_us / 1000,
            args=visible.arguments([*map(decode_arg, entry.args)]),
            client=_client_of(entry) if visible.has_clients else "",
        )
        for entry in entries[:SLOW_ENTRIES_MAX]
    ]


def _client_of(entry: SlowLogEntry) -> str:
    return decode_arg(truncated_arg(entry.client_name)) or entry.address


def _estimate(count: int) -> int:
    """Round a count to two significant digits, because it is only estimated from samples."""
    return round(count, 2 - len(str(count)))


def _merge_clients(summaries: Sequence[Summary], total: int) -> list[BusyClient]:
    groups: defaultdict[tuple[str, str, str], Counter[str]] = defaultdict(Counter)
    for host, name, user, requests, address in (r for each in summaries for r in each["clients"]):
        groups[host, name, user][address] += requests
    rows = [
        BusyClient(
            host=host,
            name=name,
            user=user,
            requests=_estimate(addresses.total()),
            percent=round(100 * addresses.total() / total),
            busiest_address=addresses.most_common(1)[0][0],
        )
        for (host, name, user), addresses in groups.items()
    ]
    return sorted(rows, key=itemgetter("requests"), reverse=True)[:ROWS_SHOWN_MAX]


def _merge_keys(summaries: Sequence[Summary], total: int, visible: Visibility) -> list[HotKey]:
    counts = Counter[tuple[int, str]]()
    for database, key, requests in (row for each in summaries for row in each["keys"]):
        if visible.has_key(key, database):
            counts[database, key] += requests
    return [
        HotKey(
            database=database,
            key=key,
            requests=_estimate(count),
            percent=round(100 * count / total),
        )
        for (database, key), count in counts.most_common(ROWS_SHOWN_MAX)
        if 100 * count >= total  # omit keys with less than 1 % of all requests
    ]


def _merge_blocked(summaries: Sequence[Summary], visible: Visibility) -> list[BlockedClients]:
    rows: dict[tuple[str, int, str | None], BlockedClients] = {}
    for command, database, found, count, wait_s in (r for s in summaries for r in s["blocked"]):
        key = found if found is not None and visible.has_key(found, database) else None
        empty = BlockedClients(command=command, database=database, key=key, clients=0, longest_s=0)
        row = rows.setdefault((command, database, key), empty)
        row["clients"] += count
        row["longest_s"] = max(row["longest_s"], round(wait_s))
    return sorted(rows.values(), key=itemgetter("clients"), reverse=True)[:ROWS_SHOWN_MAX]
