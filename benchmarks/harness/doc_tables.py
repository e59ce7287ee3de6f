"""Generates the manual's benchmark tables and charts from ``benchmarks/results``.

    python -m benchmarks.harness.doc_tables

A table goes into a page between ``<!-- results: growth -->`` and ``<!-- end of results -->``. Rates
from different runs can't be compared, so the manual has them in one table, and ratios elsewhere.
``TABLES`` has the fuller tables that the benchmarks print.
"""

import itertools
import json
import re
import statistics
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.harness.cache_tables import cache_medians
from benchmarks.harness.command_tables import command_capacity, command_costs, cost_ratios_summary
from benchmarks.harness.latency_tables import round_trips, slow_disk_rates
from benchmarks.harness.library_tables import (
    DEFAULTS_HEADS,
    FAULTS_HEADS,
    defaults_rows,
    faults_rows,
)
from benchmarks.harness.workload import (
    BASELINE,
    COMPARED_WORKLOADS,
    RECONNECTING,
    WORKLOADS,
    Workload,
)
from docs.tables import DOCS, insert_into_page

RESULTS: Final = Path(__file__).parents[1] / "results"
PAGE_COLUMNS: Final = 118

Figures = Mapping[str, Any]  # as in JSON


def markdown_table(
    heads: Sequence[str], rows: Sequence[Sequence[str]], text_columns: int = 1
) -> str:
    """A markdown table. The columns after the first ``text_columns`` are aligned to the right."""
    widths = [max(map(len, column)) for column in zip(heads, *rows, strict=True)]
    rule = ["-" * (width - 1) + "-:"[at >= text_columns] for at, width in enumerate(widths)]
    return "\n".join(
        "| " + " | ".join(cell.ljust(w) for cell, w in zip(row, widths, strict=True)) + " |"
        for row in (heads, rule, *rows)
    )


def format_number(figure: float) -> str:
    """Format a number, with one decimal only below 100."""
    return f"{figure:,.1f}" if figure < 100 else f"{figure:,.0f}"


# ---- KV Store, etcd and Redis ------------------------------------------------------------------

# "Redis" alone would be ambiguous: its speed depends on what it waits for.
SYSTEMS: Final = {
    "kv": "KV Store",
    "kv-secondary": "through a secondary",
    "kv-learner": "through a learner",
    "kv-lease": "with leases",
    "etcd": "etcd",
    "redis": "Redis, always + WAIT 1",
    "redis-everysec": "Redis, everysec",
}
MAIN_SYSTEMS: Final = tuple(system for system in SYSTEMS if not system.startswith("kv-"))


def _medians(figures: Figures) -> dict[tuple[str, str], Figures]:
    """The median of all runs, by workload and system."""
    return {
        (run["workload"], run["system"]): run["median"]
        | {"sign": "≥ " if run.get("is_lower_bound") else ""}
        for run in figures["throughput"]
    }


def _format_rate(median: Figures) -> str:
    return f"{median['sign']}{median['rps']:,.0f}"


def compare_table(figures: Figures) -> str:
    return _systems_table(
        "a second (p50 / p99, ms)",
        figures,
        COMPARED_WORKLOADS,
        lambda run: f"{_format_rate(run)} ({run['p50_ms']:.1f} / {run['p99_ms']:.1f})",
    )


def results_table(figures: Figures) -> str:
    """Format the manual's one table of absolute rates, and the times of lone requests."""
    rates = _systems_table(
        "a second (p99, ms)",
        figures,
        COMPARED_WORKLOADS,
        lambda run: f"{_format_rate(run)} ({run['p99_ms']:.1f})",
        MAIN_SYSTEMS,
    )
    times = _systems_table(
        "median time, ms",
        figures,
        [workload for workload in COMPARED_WORKLOADS if workload.in_flight == 1],
        lambda run: f"{run['p50_ms']:.2f}",
        MAIN_SYSTEMS,
    )
    return f"{rates}\n\n{times}\n\n{textwrap.fill(figures['note'], PAGE_COLUMNS)}"


def headline_table(figures: Figures) -> str:
    """Format the README's rates: those of many connections without pipelines."""
    workloads = [each for each in COMPARED_WORKLOADS if each.connections > each.pipeline == 1]
    return _systems_table("a second", figures, workloads, _format_rate, MAIN_SYSTEMS)


def ratios_table(figures: Figures) -> str:
    """Format the rate of each other way to use KV Store, relative to its primary."""
    medians = _medians(figures)
    systems = [
        system
        for system in ("kv-secondary", "kv-learner", "kv-lease")
        if any(measured == system for _, measured in medians)
    ]
    rows = []
    for workload in COMPARED_WORKLOADS:
        runs = [medians.get((workload.name, system)) for system in systems]
        if any(runs):
            own = medians[workload.name, "kv"]["rps"]
            rows.append(
                [workload.title, *(f"{run['rps'] / own:.2f}" if run else "" for run in runs)]
            )
    heads = ["rate, relative to KV Store's primary", *(SYSTEMS[system] for system in systems)]
    return markdown_table(heads, rows)


def _systems_table(
    head: str,
    figures: Figures,
    workloads: Iterable[Workload],
    cell: Callable[[Figures], str],
    systems: Iterable[str] = tuple(SYSTEMS),
) -> str:
    """A row for each workload, with a cell for each system that was measured."""
    medians = _medians(figures)
    measured = {system for _, system in medians}
    systems = [system for system in systems if system in measured]
    rows = []
    for workload in workloads:
        runs = [medians.get((workload.name, system)) for system in systems]
        if any(runs):
            rows.append([workload.title, *(cell(run) if run else "" for run in runs)])
    return markdown_table([head, *(SYSTEMS[system] for system in systems)], rows)


def _compare_panels(figures: Figures) -> Panels:
    """One connection on the left, many on the right."""
    medians = _medians(figures)
    for workload in COMPARED_WORKLOADS:
        found = {system: medians.get((workload.name, system)) for system in MAIN_SYSTEMS}
        bars = [
            Bar(SYSTEMS[system], run["rps"], system, run["sign"])
            for system, run in found.items()
            if run
        ]
        if bars:
            yield workload.title, bars


# ---- Application traffic -------------------------------------------------------------------------

TRAFFIC_SYSTEMS: Final = {
    "kv": "KV Store",
    "other": "the other tree",
    "always": "Redis, always",
    "everysec": "Redis, everysec",
}


def _is_lower_bound(run: Figures) -> bool:
    """Whether the load generator was slower than the server that it measured."""
    return bool(run["generator_us"] > run["primary_us"])


def _rate_cell(run: Figures) -> str:
    return f"{'≥ ' if _is_lower_bound(run) else ''}{run['rps']:,.0f}"


def _rate_ratio_cell(own: Figures, other: Figures) -> str:
    """Format the ratio of two rates. It is a bound if one of them is, and unknown if both are."""
    if _is_lower_bound(own) and _is_lower_bound(other):
        return "unknown"
    sign = "≥ " if _is_lower_bound(own) else "≤ " if _is_lower_bound(other) else ""
    return f"{sign}{own['rps'] / other['rps']:.2f}"


def traffic_table(figures: Figures) -> str:
    """Format each load's rates and processor times, and the ratios of the first two systems."""
    rows = []
    for load in figures["loads"].values():
        own, other, *_ = runs = list(load["systems"].values())
        cells = [f"{_rate_cell(run)} ({format_number(run['system_us'])})" for run in runs]
        cost = f"{own['system_us'] / other['system_us']:.2f}" if other["system_us"] else ""
        rows.append([load["title"], *cells, _rate_ratio_cell(own, other), cost])
    systems = [TRAFFIC_SYSTEMS[name] for name in next(iter(figures["loads"].values()))["systems"]]
    heads = ["requests/s (processor time, µs)", *systems, "ratio of rates", "of processor times"]
    return markdown_table(heads, rows)


def traffic_ratios_table(figures: Figures) -> str:
    """Format each load's rate relative to Redis."""
    others = ("always", "everysec")
    rows = [
        [
            load["title"],
            *(_rate_ratio_cell(load["systems"]["kv"], load["systems"][n]) for n in others),
        ]
        for load in figures["loads"].values()
    ]
    return markdown_table(
        ["KV Store's rate, relative to", *map(TRAFFIC_SYSTEMS.__getitem__, others)], rows
    )


# ---- Growth --------------------------------------------------------------------------------------


def _label(name: str, value: int) -> str:
    if name != "value":
        return f"{value:,}"
    power = (value.bit_length() - 1) // 10
    return f"{value >> 10 * power} {('B', 'KiB', 'MiB')[power]}"


def _series(figures: Figures, name: str) -> list[Figures]:
    """The points that differ from the usual one only in this field."""
    others = BASELINE.items() - {(name, BASELINE[name])}
    found = [point for point in figures["points"] if others <= point.items()]
    return sorted(found, key=lambda point: point[name])


def growth_table(figures: Figures) -> str:
    heads = [
        "",
        "SET/s",
        "p99, ms",
        "primary, µs",
        "GET/s",
        "p99, ms",
        "primary, µs",
        "memory, MiB",
    ]

    def row(label: str, point: Figures) -> list[str]:
        cells = [label]
        for op in ("SET", "GET"):
            cells += [
                format_number(point[op][figure]) for figure in ("rps", "p99_ms", "primary_us")
            ]
        return [*cells, format_number(point["GET"]["memory_mib"])]

    rows = [
        row("usual case", point) for point in figures["points"] if BASELINE.items() <= point.items()
    ]
    for name in BASELINE:
        points = [point for point in _series(figures, name) if point[name] != BASELINE[name]]
        rows += [row(f"{name}: {_label(name, point[name])}", point) for point in points]
    return markdown_table(heads, rows)


# ---- The other tables ----------------------------------------------------------------------------


OPERATION_TITLES: Final = {
    "steady": "steady load with TTL refreshes",
    "expiry": "a third of the keys expire at once",
    "eviction": "eviction begins",
    "flush": "`FLUSHALL ASYNC`",
    "unlink": "`UNLINK` of a million members",
    "backup": "a backup by hand",
    "scheduled-backup": "a scheduled backup",
    "full-sync": "a wiped node's full sync",
    "replica": "a Redis replica attaches",
    "restart": "a rolling restart",
    "clients": "3,000 clients connect, close, or are killed",
    "invalidations": "10,000 keys that 20 clients cache are rewritten",
}
# The manual shows these operations only in the table of the largest data, where they take longest.
ONLY_WITH_LARGE_DATA: Final = ("expiry", "backup", "scheduled-backup", "replica")


def operations_table(figures: Figures) -> str:
    """Format all figures of each operation."""
    first = "operation", "system", "keys", "p50_ms", "p99_ms", "longest_ms", "errors", "elections"
    heads = [*dict.fromkeys((*first, *(name for row in figures["rows"] for name in row)))]
    rows = [[str(row.get(name, "")) for name in heads] for row in figures["rows"]]
    return markdown_table(heads, rows, text_columns=2)


def operation_waits_table(figures: Figures) -> str:
    """Format the longest wait during each operation, and how long KV Store took for it."""
    found = {(row["operation"], row["system"]): row for row in figures["rows"]}
    rows = []
    for operation, title in OPERATION_TITLES.items():
        if operation in ONLY_WITH_LARGE_DATA:
            continue
        ours, theirs = (found.get((operation, system)) for system in ("kv", "redis"))
        waits = (f"{row['longest_ms']:,.0f}" if row else "" for row in (ours, theirs))
        rows.append([title, *waits, _operation_remarks(ours)])
    table = markdown_table(["longest wait, ms", "KV Store", "Redis", "KV Store takes"], rows)
    start = found["start", "kv"]
    text = (
        f"The nodes have {start['keys']:,} keys, and get {start['rate']:,} requests a second. "
        "Each figure is from one run."
    )
    return f"{table}\n\n{textwrap.fill(text, PAGE_COLUMNS)}"


def memory_summary(figures: Figures) -> str:
    """Say how much memory a node with large data takes for each million keys."""
    starts = {row["system"]: row for row in figures["rows"] if row["operation"] == "start"}
    ours, theirs = (
        round(starts[system]["memory_mib"] / starts[system]["keys"] * 1e6, -1)
        for system in ("kv", "redis")
    )
    text = (
        f"A million keys, such as sessions of 128 bytes and small hashes, take about {ours:.0f} MiB, "
        f"and {theirs:.0f} MiB in Redis. That was [measured](#how-much-data-can-it-hold) with "
        f"{starts['kv']['keys']:,} keys."
    )
    return textwrap.fill(text, PAGE_COLUMNS)


LARGE_DATA_TITLES: Final = {
    "start": "all three nodes start",
    "kill": "the primary is killed, and starts again",
    "hang": "the primary hangs, and is replaced",
    "full-sync": "a wiped node copies the data",
    **{name: OPERATION_TITLES[name] for name in ("backup", "scheduled-backup", "replica")},
    **{name: OPERATION_TITLES[name] for name in ("restart", "flush")},
}


def largest_data_table(figures: Figures) -> str:
    """Format the size of a node with large data, and the time and longest wait of its operations."""
    found = {(row["operation"], row["system"]): row for row in figures["rows"]}

    def cells(operation: str, system: str) -> list[str]:
        row = found.get((operation, system), {})
        # The row of a flush times only the benchmark's own pause.
        took_s = row.get("took_s") if operation != "flush" else None
        took = "" if took_s is None else f"{took_s:,.{1 if took_s < 10 else 0}f}"
        return [took, f"{row['longest_ms']:,.0f}" if "longest_ms" in row else ""]

    rows = [
        [title, *cells(operation, "kv"), *cells(operation, "redis")]
        for operation, title in LARGE_DATA_TITLES.items()
        if (operation, "kv") in found
    ]
    heads = ["", "takes, s", "longest wait, ms", "Redis takes, s", "Redis' longest wait, ms"]
    start, machine = found["start", "kv"], figures["machine"]
    text = (
        f"The largest size that was measured is **{start['keys']:,} keys**. A node then takes "
        f"{start['memory_mib'] / 1024:.1f} GiB of memory, and its files take {start['disk_mib'] / 1024:.1f} GiB. "
        f"In this run of [the benchmark](BENCHMARKS.md#routine-operations), three nodes of version "
        f"{machine['version']} shared {machine['cores']} cores and one disk, and served "
        f"{start['rate']:,} requests a second."
    )
    summary = textwrap.fill(text, PAGE_COLUMNS, break_on_hyphens=False)
    return f"{summary}\n\n{markdown_table(heads, rows)}"


def _operation_remarks(row: Figures | None) -> str:
    if row is None:
        return ""
    remarks = []
    if row["operation"] not in ("flush", "unlink", "eviction", "clients", "invalidations"):
        remarks.append(f"{row['took_s']:.0f} s")
    if row["errors"]:
        remarks.append(f"{row['errors']:,} errors")
    if row["elections"] and row["operation"] != "restart":
        remarks.append(f"{row['elections']} elections")
    return ", ".join(remarks)


def command_costs_table(figures: Figures) -> str:
    return markdown_table(*command_costs(figures))


# The manual shows one or two commands of each kind.
TYPICAL_COMMANDS: Final = (
    *("GET", "HGET", "INFO", "SET", "SET EX", "INCR", "LPUSH", "ZADD", "XADD", "MSET 100"),
    *("wide: HGETALL 20", "wide: HGETALL 1,000", "wide: MGET 100", "wide: ZRANGE 100 WITHSCORES"),
    *("script: return", "script: rate limit"),
)


def typical_costs_table(figures: Figures) -> str:
    """Format the typical commands, the best and the worst, and the range of all."""
    rows = figures["rows"]
    best, *_, worst = sorted(rows, key=lambda title: rows[title]["kv"] / rows[title]["redis"])
    shown = {title: row for title, row in rows.items() if title in (*TYPICAL_COMMANDS, best, worst)}
    return f"{command_costs_table({'rows': shown})}\n\n{cost_ratios_summary(figures)}"


def command_capacity_table(figures: Figures) -> str:
    return markdown_table(*command_capacity(figures))


def command_tables(figures: Figures) -> str:
    return f"{command_costs_table(figures)}\n\n{command_capacity_table(figures)}"


def zones_table(figures: Figures) -> str:
    return markdown_table(*round_trips(figures))


def slow_disk_table(figures: Figures) -> str:
    return markdown_table(*slow_disk_rates(figures))


def slow_disk_page_table(figures: Figures) -> str:
    """Format the main jobs, without their ratios on a fast disk, which another table has."""
    heads, rows = slow_disk_rates(figures)
    jobs = {job for _, job in MAIN_JOBS}
    return markdown_table(heads[:-1], [row[:-1] for row in rows if row[0] in jobs])


def collection_costs_tables(figures: Figures) -> str:
    """Format the results for requests, memory and startup."""
    parts = []
    if requests := figures.get("requests"):
        ratios = (
            f"`{name}` {run[2]}" for name, run in requests.items() if name not in ("SET", "GET")
        )
        text = f"Rates on 50 connections, relative to `SET` or `GET`: {', '.join(ratios)}."
        parts.append(textwrap.fill(text, PAGE_COLUMNS))
    if memory := figures.get("memory"):
        by_kind: dict[str, dict[str, str]] = {}
        for name, (_, _, ratio) in memory.items():
            kind, size = name.split(", ")
            by_kind.setdefault(kind, {})[size] = format_number(ratio)
        sizes = list(next(iter(by_kind.values())))
        rows = [[kind, *map(found.__getitem__, sizes)] for kind, found in by_kind.items()]
        parts.append(markdown_table(["memory, relative to Redis", *sizes], rows))
    if start := figures.get("start"):
        parts.append(f"A node with {start['elements']:,} elements starts in {start['seconds']} s.")
    return "\n\n".join(parts)


def _matching_clients(figures: Figures, **wanted: str) -> list[Figures]:
    """Return the client results whose fields match ``wanted``."""
    return [each for each in figures["programs"] if wanted.items() <= each.items()]


def _waits_s(programs: Iterable[Figures]) -> list[float]:
    """Return the longest wait of any of these clients in each round."""
    longest_s: dict[object, float] = {}
    for program in programs:
        for number, wait_s in program["waits_s"].items():
            longest_s[number] = max(wait_s, longest_s.get(number, 0.0))
    return list(longest_s.values())


def _counts(programs: Iterable[Figures]) -> tuple[int, int, int]:
    """Return the most errors of a client in a round, and the totals of lost and duplicate writes."""
    errors, lost, twice = zip(
        *((p["errors"], p["lost"], p["twice"]) for p in programs), strict=True
    )
    return max(errors), sum(lost), sum(twice)


def _format_duration(time_s: float) -> str:
    """Format a duration in seconds, or in milliseconds if it is below 0.1 s."""
    return f"{time_s:.1f} s" if time_s >= 0.1 else f"{time_s * 1000:.0f} ms"


# The clients that are compared with Redis, and the others.
COMPARED: Final = {
    "KV Store, `kv-proxy`": {"system": "KV Store", "kind": "kv-proxy"},
    "KV Store, `kvstore.redis`": {"system": "KV Store", "kind": "kvstore.redis"},
    "KV Store, Sentinel mode": {"system": "KV Store", "kind": "sentinel"},
    "Redis with Sentinel": {"system": "Redis with Sentinel", "kind": "sentinel"},
}
OTHER_CLIENTS: Final = {
    "a learner's address": {"system": "KV Store", "kind": "learner"},
    "another node's address": {"system": "KV Store", "kind": "plain", "node": "lives"},
    "only that node's address": {"system": "KV Store", "kind": "plain", "node": "fails"},
    "Cluster client": {"system": "KV Store", "kind": "cluster"},
}
FAULTS: Final = {
    "kill -9": "is killed",
    "SIGSTOP": "hangs for 10 s",
    "FAILOVER": "hands over, as planned",
    "SIGTERM": "is stopped",
    "restart": "restarts with all others",
}
UNPLANNED_FAULTS: Final = ("kill -9", "SIGSTOP")
FAILOVER_HEADS: Final = ("the primary", "", "longest wait", "errors", "writes lost", "duplicates")


def failovers_table(
    figures: Figures, clients: Mapping[str, Mapping[str, str]], faults: Iterable[str]
) -> str:
    """Format what these clients see of each fault."""
    rows = []
    for fault in faults:
        title = FAULTS[fault]
        for client, wanted in clients.items():
            if programs := _matching_clients(figures, fault=fault, **wanted):
                counts = (f"{count:,}" for count in _counts(programs))
                rows.append([title, client, _format_duration(max(_waits_s(programs))), *counts])
                title = ""
    return markdown_table(FAILOVER_HEADS, rows, text_columns=2)


SITE_CLIENTS: Final = {
    "kv-proxy": "KV Store, `kv-proxy`",
    "kvstore.redis": "KV Store, `kvstore.redis`",
    "sentinel": "KV Store, Sentinel mode",
    "redis": "Redis with Sentinel",
}
SITE_FAULTS: Final = {
    "kill": "is killed",
    "freeze": "hangs for 10 s",
    "restart": "restarts, as planned",
}


def site_table(figures: Figures) -> str:
    """Format what a site sees of each fault. A cell has a figure for each TLS group."""
    by_row: dict[tuple[str, str], list[list[str]]] = {}
    for run in figures["runs"]:
        client = SITE_CLIENTS[run["client"]] + (f" ({run['tree']})" if run["tree"] else "")
        cells = [_format_duration(max(_waits_s([run]))), *(f"{n:,}" for n in _counts([run]))]
        cells.append(" ".join(map(str, run["moves"])))
        by_row.setdefault((run["fault"], client), []).append(cells)
    rows, titles = [], dict(SITE_FAULTS)
    for (fault, client), groups in by_row.items():
        rows.append([titles.pop(fault, ""), client, *map(" / ".join, zip(*groups, strict=True))])
    heads = [*FAILOVER_HEADS, "moves of each proxy"]
    heads[1] = " / ".join(dict.fromkeys(run["tls_group"] for run in figures["runs"]))
    return markdown_table(heads, rows, text_columns=2)


# ---- kv-proxy ------------------------------------------------------------------------------------


def library_defaults_table(figures: Figures) -> str:
    """Format what each library's default settings cost in a hang, and their cure."""
    return markdown_table(DEFAULTS_HEADS, defaults_rows(figures["runs"]), len(DEFAULTS_HEADS))


def library_cures_summary(figures: Figures) -> str:
    """Format the libraries that need a cure, and only name the others."""
    rows = defaults_rows(figures["runs"])
    safe = [row for row in rows if row[2:] == ["no harm", "no harm", "none is needed"]]
    others = [row for row in rows if row not in safe]
    names = ", ".join(re.sub(r", (.+)", r" (\1)", row[0]) for row in safe)
    text = f"These libraries need no setting: {names}." if safe else ""
    table = markdown_table(DEFAULTS_HEADS, others, len(DEFAULTS_HEADS))
    return f"{table}\n\n{textwrap.fill(text, PAGE_COLUMNS)}".rstrip()


def library_faults_table(figures: Figures) -> str:
    """Format what each fault costs all libraries together."""
    return markdown_table(FAULTS_HEADS, faults_rows(figures["runs"]), len(FAULTS_HEADS))


def library_tables(figures: Figures) -> str:
    return f"{library_defaults_table(figures)}\n\n{library_faults_table(figures)}"


def proxy_table(figures: Figures) -> str:
    """Format the rates of each workload, directly and through the proxy."""
    rows = []
    for workload in (*WORKLOADS, *RECONNECTING):
        run = figures["workloads"][workload.name]
        rates = format_number(run["direct_rps"]), format_number(run["proxy_rps"])
        rows.append([workload.title, *rates, f"{run['ratio']:.2f}"])
    table = markdown_table(["requests/s", "direct", "through kv-proxy", "ratio"], rows)
    return f"{table}\n\n{_proxy_memory(figures)}"


def proxy_ratios_table(figures: Figures) -> str:
    """Format the rates through the proxy, relative to a direct connection."""
    rows: dict[str, list[str]] = {}
    for workload in (*WORKLOADS, *RECONNECTING):
        ratio = figures["workloads"][workload.name]["ratio"]
        rows.setdefault(workload.title.partition(", ")[2], []).append(f"{ratio:.2f}")
    heads = ["rate through `kv-proxy`, relative to direct", "SET", "GET"]
    table = markdown_table(heads, [[title, *ratios] for title, ratios in rows.items()])
    return f"{table}\n\n{_proxy_memory(figures)}"


def _proxy_memory(figures: Figures) -> str:
    return (
        f"The idle proxy has {figures['idle_mib']:.0f} MiB of resident memory, and "
        f"{figures['after_load_mib']:.0f} MiB after these loads."
    )


def connections_summary(figures: Figures, *, has_idle: bool = True) -> str:
    """Say what the crowd's load was, and format its waits and its cost while it is idle."""
    rows = []
    for run in figures["runs"]:
        primary, *proxy = (f"{share * 100:.0f} %" for share in run["idle_shares"])
        waits = (f"{run[fault]['wait_s']:.2f} s" for fault in ("kill", "hang"))
        errors = run["kill"]["errors"] + run["hang"]["errors"]
        rows.append([run["title"], *waits, f"{errors:,}", primary, "".join(proxy)])
    heads = ["longest wait", "a kill", "a hang", "errors", "idle primary", "idle proxy"]
    if not has_idle:
        heads, rows = heads[:-2], [row[:-2] for row in rows]
    load = (
        f"{figures['connections']:,} connections send {figures['rate']} requests a second in all, and "
        f"the primary fails. Each figure is from one run."
    )
    rates = figures["visit_rates"]
    visits = (
        "Clients that open a connection for each request, with a password and with TLS to the nodes, get "
        f"{rates['with_pool']:,.0f} requests a second with `--pool`, and {rates['without_pool']:,.0f} without it."
    )
    before, after = (textwrap.fill(text, PAGE_COLUMNS) for text in (load, visits))
    return f"{before}\n\n{markdown_table(heads, rows)}\n\n{after}"


RECOVERY_WAYS: Final = {
    "pool": "`kv-proxy --pool`",
    "proxy": "`kv-proxy`",
    "kvstore.redis": "`kvstore.redis`",
}
# The title and the format of each figure. Mistakes are summed, because a median would hide them.
RECOVERY_FIGURES: Final = {
    "wait_s": ("longest wait, s", ".2f"),
    "push_s": ("longest wait of a push, s", ".2f"),
    "job_s": ("longest wait of a job, s", ".2f"),
    "blocked_s": ("until all are blocked, s", ".2f"),
    "processor_ms": ("processor time of a request, ms", ".2f"),
    "cold_rps": ("requests/s in the first 3 s", ",.0f"),
    "warm_rps": ("requests/s afterwards", ",.0f"),
    "connections": ("connections opened", ",.0f"),
    "errors": ("failed calls, in all", ",.0f"),
    "lost": ("lost, in all", ",.0f"),
    "twice": ("duplicates, in all", ",.0f"),
}
RECOVERY_MISTAKES: Final = ("errors", "lost", "twice")


def recovery_table(figures: Figures) -> str:
    """Format the median of each figure, with a column for each way and tree."""
    values: dict[tuple[str, str], dict[str, list[float]]] = {}
    for run, name in itertools.product(figures["runs"], RECOVERY_FIGURES):
        if name in run["figures"]:
            load = ", ".join(filter(None, (run["load"], run["event"])))
            way = RECOVERY_WAYS[run["way"]] + (f" ({run['tree']})" if run["tree"] else "")
            values.setdefault((load, name), {}).setdefault(way, []).append(run["figures"][name])
    ways = [*dict.fromkeys(way for row in values.values() for way in row)]
    rows = []
    for (load, name), row in values.items():
        title, spec = RECOVERY_FIGURES[name]
        combine = sum if name in RECOVERY_MISTAKES else statistics.median
        found = {way: combine(each) for way, each in row.items()}
        cells = {way: format(value, spec) for way, value in found.items()}
        for way in found if name == "processor_ms" else ():
            if "--pool" in way and (without := found.get(way.replace(" --pool", ""))):
                cells[way] += f" ({found[way] / without:.2f} times)"
        rows.append([load, title, *(cells.get(way, "") for way in ways)])
    return markdown_table(["load", "figure", *ways], rows, text_columns=2)


# ---- Single features -----------------------------------------------------------------------------


def exactly_once_summary(figures: Figures) -> str:
    """Say what one client's latency is with ``kvstore.redis``, relative to redis-py."""
    ratios = {
        title: run["ratio_quartiles"][1]
        for title, run in figures["operations"].items()
        if not title.startswith("processor time")
    }
    pop = ratios.pop("RPUSH, then BLPOP")
    text = (
        f"With `kvstore.redis`, commands, transactions, scripts and pipelines take "
        f"{min(ratios.values()):.2f} to {max(ratios.values()):.2f} times as long as with redis-py. "
        f"`RPUSH` and then `BLPOP` take {pop:.2f} times."
    )
    return textwrap.fill(text, PAGE_COLUMNS)


def exactly_once_table(figures: Figures) -> str:
    """Format one client's latency with redis-py and with ``kvstore.redis``."""
    rows = []
    for title, run in figures["operations"].items():
        low, median, high = (f"{ratio:.2f}" for ratio in run["ratio_quartiles"])
        rows.append([title, *(f"{ms:.2f}" for ms in run["times_ms"]), median, f"{low} to {high}"])
    heads = ["ms", "redis-py", "`kvstore.redis`", "ratio", "25th to 75th percentile"]
    return markdown_table(heads, rows)


def overload_table(figures: Figures) -> str:
    """Format the bystanders' waits beside each burst; with another checkout, the burst's rate too."""
    routes = {"primary": "", "secondary": ", at a secondary", "proxy": ", through `kv-proxy`"}
    heads = ["others wait, ms, beside", "KV Store", "Redis"]
    rows = []
    for row in figures["rows"]:
        waits = (f"{row[s]['wait_ms']:,.0f}" if s in row else "" for s in ("kv", "redis"))
        rows.append([row["burst"] + routes[row["via"]], *waits])
        if before := row.get("before"):
            ratio = f"{row['kv']['rate'] / before['rate']:.2f}" if before["rate"] else ""
            rows[-1] += f"{before['wait_ms']:,.0f}", ratio
    more = ["before", "the burst's rate, relative to before"] * (len(rows[0]) > len(heads))
    return markdown_table([*heads, *more], rows)


def pipelines_table(figures: Figures) -> str:
    """Format the times of pipelines in two versions of KV Store."""
    old, new = figures["versions"]
    rows = [
        [title, *(format_number(run[column]) for column in ("old_ms", "new_ms", "ratio"))]
        for title, run in figures["pipelines"].items()
    ]
    return markdown_table(["", f"{old}, ms", f"{new}, ms", "times as fast"], rows)


def eviction_table(figures: Figures) -> str:
    """Format the hit rates of each policy, with those of Redis in brackets."""
    rates = figures["rates"]
    rows = [
        [
            f"`{policy}`",
            *(
                f"{run['kv']['hit_percent']} ({run['redis']['hit_percent']})"
                for run in runs.values()
            ),
        ]
        for policy, runs in rates.items()
    ]
    return markdown_table(["hits in % (Redis)", *next(iter(rates.values()))], rows)


# ---- Applications --------------------------------------------------------------------------------

# Each column's heading, and the column that is the baseline of its ratios.
APPLICATION_COLUMNS: Final = {
    "redis": ("Redis, always", ""),
    "primary": ("KV Store", "redis"),
    "secondary": ("at a secondary", "redis"),
    "before: primary": ("before", "primary"),
    "before: secondary": ("before, at a secondary", "secondary"),
}


def applications_table(figures: Figures) -> str:
    """The time of each job, and in brackets as a multiple of another column's."""
    runs = figures["runs"]
    systems = [name for name in APPLICATION_COLUMNS if any(name in run["seconds"] for run in runs)]
    heads = [APPLICATION_COLUMNS[name][0] for name in systems]
    rows = [[run["job"], *(_time_cell(run["seconds"], name) for name in systems)] for run in runs]
    return markdown_table(["", *heads], rows)


def _ratio(seconds: Mapping[str, Sequence[float | None]], system: str) -> float | None:
    """The median of the ratios of each round, so that a slow minute does not count."""
    pairs = zip(
        seconds.get(system, []), seconds.get(APPLICATION_COLUMNS[system][1], []), strict=False
    )
    ratios = [own / other for own, other in pairs if own and other]
    return statistics.median(ratios) if ratios else None


def _time_cell(seconds: Mapping[str, Sequence[float | None]], system: str) -> str:
    times_s = seconds.get(system, [])
    if None in times_s:
        return "fails"
    if not times_s:
        return ""
    ratio = _ratio(seconds, system)
    shown = f"{statistics.median(filter(None, times_s)):.2f} s"
    return f"{shown} ({ratio:.2f})" if ratio else shown


def application_ratios_table(figures: Figures) -> str:
    """Format the time relative to Redis of each application's best and worst job at any node.

    The jobs of ``job_rates_table`` are left out.
    """
    ratios: dict[str, dict[str, list[float]]] = {}
    for run in figures["runs"]:
        if (run["application"], run["job"].partition(": ")[2]) in MAIN_JOBS:
            continue
        redis_s, *nodes_s = (
            statistics.median(run["seconds"][name]) for name in ("redis", "primary", "secondary")
        )
        ratios.setdefault(run["application"], {})[run["job"]] = [s / redis_s for s in nodes_s]
    rows = []
    for jobs in ratios.values():
        best = min(jobs.items(), key=lambda job: min(job[1]))
        worst = max(jobs.items(), key=lambda job: max(job[1]))
        rows += [[job, *(f"{n:.1f}" for n in found)] for job, found in dict((best, worst)).items()]
    return markdown_table(["time, relative to Redis", "at the primary", "at a secondary"], rows)


# The rows of ``job_rates_table``, by application and job. The first number in a job's name counts its jobs.
MAIN_JOBS: Final = {
    ("BullMQ", "a worker does 200 jobs, 1 at once"): "BullMQ (Node), one at a time",
    ("BullMQ", "a worker does 1,100 jobs, 50 at once"): "BullMQ, 50 at once",
    ("Sidekiq", "a worker does 1,100 jobs, 10 at once"): "Sidekiq (Ruby), 10 at once",
    ("Celery", "a chord of 200 tasks"): "Celery (Python), a chord",
}


def job_rates_table(figures: Figures) -> str:
    """Format the main jobs' rates, each from the median time of its runs."""
    seconds = {
        (run["application"], run["job"].partition(": ")[2]): run["seconds"]
        for run in figures["runs"]
    }
    rows = []
    for (application, job), title in MAIN_JOBS.items():
        count = int(re.findall(r"\d+", job.replace(",", ""))[0])
        times_s = (seconds[application, job][system] for system in ("redis", "primary"))
        rows.append([title, *(f"{count / statistics.median(each):,.0f}" for each in times_s)])
    return markdown_table(["jobs a second", "Redis, syncing each write", "KV Store"], rows)


def headline_summary(compare: Figures, failovers: Figures, large_data: Figures) -> str:
    """Say for the README how much faster Redis can be, what a failover costs, and how much fits."""
    medians = _medians(compare)
    names = [name for name, system in medians if system == "redis-everysec"]
    ratios = [medians[name, "redis-everysec"]["rps"] / medians[name, "kv"]["rps"] for name in names]
    bound = ", or more" if any(medians[name, "redis-everysec"]["sign"] for name in names) else ""

    def worst(client: str) -> str:
        programs = [
            program
            for fault in UNPLANNED_FAULTS
            for program in _matching_clients(failovers, fault=fault, **COMPARED[client])
        ]
        errors, lost, _ = _counts(programs)
        wait = _format_duration(max(_waits_s(programs)))
        return f"{wait} at most, with {errors:,} errors and {lost:,} lost writes"

    start = next(r for r in large_data["rows"] if (r["operation"], r["system"]) == ("start", "kv"))
    items = (
        f"From one connection to pipelines, a Redis that syncs only once a second was {min(ratios):.0f} to "
        f"{max(ratios):.0f} times as fast{bound}. [Job queues](docs/BENCHMARKS.md#job-queues) are slower too.",
        "When the primary [was killed or hung](docs/BENCHMARKS.md#failovers), clients of `kv-proxy` waited "
        f"{worst('KV Store, `kv-proxy`')}. Those of Redis with Sentinel waited {worst('Redis with Sentinel')}.",
        f"The largest data measured is [{start['keys']:,} keys](docs/MACHINES.md#how-much-data-can-it-hold), "
        f"in {start['memory_mib'] / 1024:.1f} GiB of memory on each node.",
    )
    return "\n".join(f"- {item}" for item in items)


# ---- Costs ---------------------------------------------------------------------------------------

COST_COLUMNS: Final = {
    "instructions": "instructions",
    "bytecodes": "bytecodes",
    "system_calls": "system calls",
    "sleeps": "sleeps",
    "commits": "commits",
    "log_bytes": "log bytes",
    "timer_waits": "timer waits",
    "processor_us": "processor, µs",
}


def costs_table(figures: Figures) -> str:
    """Format the counts of each operation, and in brackets their ratio to those before."""

    def cell(sides: Figures, name: str) -> str:
        if name not in sides["after"]:
            return ""
        before, after = sides["before"][name], sides["after"][name]
        shown = f"{format_number(before)} -> {format_number(after)}"
        # A rare event, such as the growth of the heap, has no ratio worth reading.
        return f"{shown} ({after / before:.2f})" if before >= 0.5 else shown

    rows = figures["rows"]
    names = [name for name in COST_COLUMNS if any(name in row["after"] for row in rows.values())]
    return markdown_table(
        ["for each", *(COST_COLUMNS[name] for name in names)],
        [[title, *(cell(sides, name) for name in names)] for title, sides in rows.items()],
    )


# ---- Charts --------------------------------------------------------------------------------------

WIDTH: Final = 960
LINE: Final = 24  # from one bar to the next
# A chart's background follows the reader's colour scheme.
STYLE: Final = """\
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.title { font-weight: 600 }
.page { fill: #ffffff }
.kv { fill: #3b82f6 } .etcd { fill: #0d9488 } .redis { fill: #d97706 }
.redis-everysec { fill: #fbbf24 }
@media (prefers-color-scheme: dark) { .page { fill: #0d1117 } text { fill: #e6edf3 } }"""


class Bar(NamedTuple):
    """One bar of a panel."""

    label: str
    value: float
    kind: str  # its colour in STYLE
    sign: str  # before the value


Panels = Iterator[tuple[str, Sequence[Bar]]]  # with their titles


def render_chart(
    panels: Iterable[tuple[str, Sequence[Bar]]], columns: int, label_width: int
) -> str:
    """An SVG with the panels in rows."""
    parts = []
    top, column_width = 0, WIDTH // columns
    all_panels = [*panels]
    for first in range(0, len(all_panels), columns):
        row = all_panels[first : first + columns]
        for column, (title, bars) in enumerate(row):
            x, y = column * column_width + 12, top + LINE
            parts.append(f'<text class="title" x="{x}" y="{y}">{title}</text>')
            scale = (column_width - label_width - 84) / max(bar.value for bar in bars)
            for bar in bars:
                y += LINE
                begin, length = x + label_width, max(1, round(bar.value * scale))
                parts += [
                    f'<text x="{x}" y="{y}">{bar.label}</text>',
                    f'<rect class="{bar.kind}" x="{begin}" y="{y - 13}" width="{length}" height="17"/>',
                    f'<text x="{begin + length + 6}" y="{y}">{bar.sign}{format_number(bar.value)}</text>',
                ]
        top += LINE * (max(len(bars) for _, bars in row) + 1) + 12
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {top + 8}">'
    page = '<rect class="page" width="100%" height="100%" rx="8"/>'
    return "\n".join([head, f"<style>\n{STYLE}\n</style>", page, *parts, "</svg>\n"])


# ---- The pages -----------------------------------------------------------------------------------

# What each benchmark prints.
TABLES: Final[Mapping[str, Callable[[Figures], str]]] = {
    "compare": compare_table,
    "traffic": traffic_table,
    "growth": growth_table,
    "operations": operations_table,
    "large_data": operations_table,
    "redis_clients": partial(failovers_table, clients=COMPARED | OTHER_CLIENTS, faults=FAULTS),
    "site": site_table,
    "recovery": recovery_table,
    "full_cache": lambda figures: markdown_table(*cache_medians(figures), text_columns=2),
    "library_defaults": library_tables,
    "proxy": proxy_table,
    "connections": connections_summary,
    "exactly_once": exactly_once_table,
    "pipelines": pipelines_table,
    "overload": overload_table,
    "collection_costs": collection_costs_tables,
    "command_costs": command_tables,
    "applications": applications_table,
    "zones": zones_table,
    "slow_disk": slow_disk_table,
}


def load_results(name: str) -> Figures:
    figures: Figures = json.loads((RESULTS / f"{name}.json").read_text(encoding="utf-8"))
    return figures


# The tables that are followed by their run's note, by marker: their results, and their format.
PAGE_TABLES: Final[Mapping[str, tuple[str, Callable[[Figures], str]]]] = {
    "traffic": ("traffic", traffic_ratios_table),
    "applications": ("applications", application_ratios_table),
    "exactly_once": ("exactly_once", exactly_once_summary),
    "overload": ("overload", overload_table),
    "collection_costs": ("collection_costs", collection_costs_tables),
    "command_costs": ("command_costs", typical_costs_table),
    "zones": ("zones", zones_table),
    "slow_disk": ("slow_disk", slow_disk_page_table),
    "proxy": ("proxy", proxy_ratios_table),
    "library_defaults": ("library_defaults", library_cures_summary),
}


def describe_machine(figures: Figures) -> str:
    machine = figures["machine"]
    return (
        f"On {machine['date']}, the machine had {machine['cores']} cores ({machine['processor']}) and "
        f"{machine['python']}, and a synced write of 4 KiB took {machine['fdatasync_4k_p50_ms']} ms."
    )


def describe_version(figures: Figures) -> str:
    text = (
        f"All figures are of KV Store {figures['machine']['version']}, on one machine. "
        f"{describe_machine(figures)}"
    )
    return textwrap.fill(text, PAGE_COLUMNS)


def render_tables() -> dict[str, str]:
    """Return the text of each table, by the name of its marker in the pages."""
    compare = load_results("compare")
    failovers = load_results("redis_clients")
    failovers_method = textwrap.fill(failovers["note"], PAGE_COLUMNS)
    large_data = load_results("large_data")
    found = {
        "compare": results_table(compare),
        "speed": f"{headline_table(compare)}\n\n{headline_summary(compare, failovers, large_data)}",
        "jobs": job_rates_table(load_results("applications")),
        "failures": f"{failovers_table(failovers, COMPARED, UNPLANNED_FAULTS)}\n\n{failovers_method}",
        "other_nodes": ratios_table(compare),
        "largest_data": largest_data_table(large_data),
        "memory": memory_summary(large_data),
        "connections": connections_summary(load_results("connections"), has_idle=False),
        "operations": operation_waits_table(load_results("operations")),
        "machine": describe_version(compare),
    }
    for marker, (name, table) in PAGE_TABLES.items():
        figures = load_results(name)
        method = textwrap.fill(figures["note"], PAGE_COLUMNS)
        found[marker] = f"{table(figures)}\n\n{method}".strip()
    return found


def render_charts() -> dict[Path, str]:
    """All charts by their file."""
    return {DOCS / "compare.svg": render_chart(_compare_panels(load_results("compare")), 2, 166)}


def write_docs() -> None:
    for name, text in render_tables().items():
        page, content = insert_into_page("results", name, text)
        page.write_text(content, encoding="utf-8")
    for path, svg in render_charts().items():
        path.write_text(svg, encoding="utf-8")


if __name__ == "__main__":
    write_docs()
