"""Generates the manual's benchmark tables and charts from ``benchmarks/results``.

    python -m benchmarks.harness.doc_tables

A table goes into a page between ``<!-- results: growth -->`` and ``<!-- end of results -->``. A
chart has panels of bars, and each panel has its own scale.
"""

from __future__ import annotations

import json
import statistics
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.harness.workload import BASELINE, WORKLOADS, Workload
from docs.tables import DOCS, insert_into_page

RESULTS: Final = Path(__file__).parents[1] / "results"
PAGE_COLUMNS: Final = 118

Figures = Mapping[str, Any]  # as in JSON


def markdown_table(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A markdown table. All columns except the first are aligned to the right."""
    widths = [max(map(len, column)) for column in zip(heads, *rows, strict=True)]
    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]
    return "\n".join(
        "| " + " | ".join(cell.ljust(w) for cell, w in zip(row, widths, strict=True)) + " |"
        for row in (heads, rule, *rows)
    )


def format_number(figure: float) -> str:
    """Format a number, with one decimal only below 100."""
    return f"{figure:,.1f}" if figure < 100 else f"{figure:,.0f}"


# ---- This store, etcd and Redis ------------------------------------------------------------------

# "Redis" alone would be ambiguous: its speed depends on what it waits for.
SYSTEMS: Final = {
    "kv": "this store",
    "kv-secondary": "through a secondary",
    "kv-learner": "through a learner",
    "kv-lease": "with leases",
    "etcd": "etcd",
    "redis": "Redis, always + WAIT 1",
    "redis-everysec": "Redis, everysec",
    "redis-waitaof": "Redis, always + WAITAOF 1 1",
}


def _medians(figures: Figures) -> dict[tuple[str, str], Figures]:
    """The median of all runs, by workload and system."""
    return {(run["workload"], run["system"]): run["median"] for run in figures["throughput"]}


def compare_table(figures: Figures) -> str:
    return _systems_table(
        "requests/s (p50 / p99, ms)",
        figures,
        WORKLOADS,
        lambda run: f"{run['rps']:,.0f} ({run['p50_ms']:.1f} / {run['p99_ms']:.1f})",
    )


def headline_table(figures: Figures) -> str:
    """Format the throughput rows that the README shows."""
    workloads = [workload for workload in WORKLOADS if workload.pipeline == 1]
    systems = [system for system in SYSTEMS if not system.startswith("kv-")]
    return _systems_table(
        "requests/s", figures, workloads, lambda run: f"{run['rps']:,.0f}", systems
    )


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


REDIS: Final = ("redis-everysec", "redis")


def relative_to_redis_table(figures: Figures, costs: Figures) -> str:
    """This store's speed and memory as a multiple of those of Redis, in both of its settings."""
    medians = _medians(figures)
    rows = []
    for workload in WORKLOADS:
        runs = [medians.get((workload.name, system)) for system in REDIS]
        own = medians[workload.name, "kv"]["rps"]
        ratios = [f"{own / run['rps']:.2f}" if run else "" for run in runs]
        rows.append([f"requests/s: {workload.title}", *ratios])
    for name, (_, _, ratio) in costs["memory"].items():
        if name.startswith("strings"):
            rows.append([f"memory: {name}", *[f"{ratio:.1f}"] * len(REDIS)])
    return markdown_table(["this store, as a multiple of", *map(SYSTEMS.__getitem__, REDIS)], rows)


def _compare_panels(figures: Figures) -> Panels:
    """SET on the left, GET on the right."""
    medians = _medians(figures)
    for workload in sorted(WORKLOADS, key=lambda workload: workload.in_flight):
        found = {system: medians.get((workload.name, system)) for system in SYSTEMS}
        bars = [Bar(SYSTEMS[system], run["rps"], system) for system, run in found.items() if run]
        if bars:
            yield workload.title, bars


# ---- Application traffic -------------------------------------------------------------------------

TRAFFIC_SYSTEMS: Final = {
    "kv": "this store",
    "other": "the other tree",
    "always": "Redis, always",
    "everysec": "Redis, everysec",
}
QUEUE_LOADS: Final = ("queue-list", "queue-stream")
HEADLINE_LOADS: Final = (
    *("set", "get", "session", "connect", "script-50c", "publish-100"),
    *QUEUE_LOADS,
)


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


def traffic_headline_table(figures: Figures) -> str:
    """Format the rates that the README shows."""
    systems = ("kv", "always", "everysec")
    rows = [
        [load["title"], *(_rate_cell(load["systems"][name]) for name in systems)]
        for load in (figures["loads"][name] for name in HEADLINE_LOADS)
    ]
    return markdown_table(["requests/s", *(TRAFFIC_SYSTEMS[name] for name in systems)], rows)


def queue_slowdown_summary(traffic: Figures, applications: Figures) -> str:
    """Say how much slower than with Redis job queues are: bare commands, and whole applications."""
    factors = []
    for name in QUEUE_LOADS:
        runs = traffic["loads"][name]["systems"]
        bound = "at least " if _is_lower_bound(runs["always"]) else ""
        factors.append(f"{bound}{runs['always']['rps'] / runs['kv']['rps']:.1f}")
    text = (
        f"**Job queues are slower than with Redis.** Redis with *always* moves {factors[0]} times as "
        f"many jobs through a list, and {factors[1]} times as many through a stream. In a separate "
        f"run, applications took this many times as long as with it: {_application_ratios(applications)}."
    )
    return textwrap.fill(text, PAGE_COLUMNS)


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


def _growth_panels(figures: Figures) -> Panels:
    for op in ("SET", "GET"):
        for name in BASELINE:
            points = _series(figures, name)
            yield (
                f"{op}/s by {name}",
                [Bar(_label(name, p[name]), p[op]["rps"], "kv") for p in points],
            )


# ---- The other tables ----------------------------------------------------------------------------


def failover_summary(figures: Figures) -> str:
    times_ms = [seconds * 1000 for seconds in figures["failover_s"]]
    half_ms, longest_ms = statistics.median(times_ms), max(times_ms)
    return f"**{half_ms:.0f} ms** in half of {len(times_ms)} kills, and {longest_ms:.0f} ms at the longest."


def operations_table(figures: Figures) -> str:
    return markdown_table(["", "measured"], [*figures["rows"].items()])


def collection_costs_tables(figures: Figures) -> str:
    """Format the results for requests, memory and startup."""
    parts = []
    if requests := figures.get("requests"):
        heads = ["as a multiple of SET or GET", "requests/s", "processor time"]
        rows = [[name, *map(str, run[2:])] for name, run in requests.items()]
        parts.append(markdown_table(heads, rows))
    if memory := figures.get("memory"):
        ratios: dict[str, dict[str, str]] = {}
        for name, (_, _, ratio) in memory.items():
            kind, size = name.split(", ")
            ratios.setdefault(kind, {})[size] = format_number(ratio)
        sizes = list(next(iter(ratios.values())))
        heads = ["memory, as a multiple of Redis'", *sizes]
        rows = [[kind, *map(found.__getitem__, sizes)] for kind, found in ratios.items()]
        parts.append(markdown_table(heads, rows))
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


def _impact_cell(programs: Sequence[Figures]) -> str:
    """Format a table cell: errors, longest wait, lost writes, duplicate writes."""
    if not programs:
        return ""
    errors, lost, twice = _counts(programs)
    return f"{errors} / {max(_waits_s(programs)):.1f} s / {lost} / {twice}"


CLIENTS: Final = {
    "plain, of a learner": {"kind": "learner"},
    "plain, its node lives": {"kind": "plain", "node": "lives"},
    "plain, its node fails": {"kind": "plain", "node": "fails"},
    "Sentinel": {"kind": "sentinel"},
    "Cluster": {"kind": "cluster"},
}
OWN_CLIENT: Final = {"`kvstore.redis`, its node fails": {"kind": "kvstore.redis"}}


def _date_suffix(programs: Sequence[Figures], figures: Figures) -> str:
    """Return the date of the oldest of these results, if others are newer."""
    date = min(program["date"] for program in programs)
    return "" if date == figures["machine"]["date"] else f" ({date})"


def redis_clients_tables(figures: Figures) -> str:
    """Format the impact of faults on clients, by fault and by library."""
    faults, libraries, systems = (
        list(dict.fromkeys(program[name] for program in figures["programs"]))
        for name in ("fault", "library", "system")
    )
    rows = [
        [
            f"{system}: {client}{_date_suffix(programs, figures)}",
            *(
                _impact_cell(_matching_clients(figures, system=system, fault=f, **wanted))
                for f in faults
            ),
        ]
        for system in systems
        for client, wanted in (CLIENTS | OWN_CLIENT).items()
        if (programs := _matching_clients(figures, system=system, **wanted))
    ]
    by_fault = markdown_table(["client", *faults], rows)
    kills = {"fault": "kill -9", "system": "this store"}
    rows = [
        [
            library,
            *(
                _impact_cell(_matching_clients(figures, library=library, **kills, **wanted))
                for wanted in CLIENTS.values()
            ),
        ]
        for library in libraries
        if not _matching_clients(figures, library=library, kind="kvstore.redis")
    ]
    return f"{by_fault}\n\n{markdown_table(['kill -9', *CLIENTS], rows)}"


def _format_duration(time_s: float) -> str:
    """Format a duration in seconds, or in milliseconds if it is below 0.1 s."""
    return f"{time_s:.1f} s" if time_s >= 0.1 else f"{time_s * 1000:.0f} ms"


# The clients that the README compares.
COMPARED: Final = {
    "Redis with Sentinel": {"system": "Redis with Sentinel", "kind": "sentinel"},
    "this store, the same clients": {"system": "this store", "kind": "sentinel"},
    "this store, a learner on the client's machine": {"system": "this store", "kind": "learner"},
    "this store, `kvstore.redis`": {"system": "this store", "kind": "kvstore.redis"},
}
FAILOVERS: Final = {
    "kill -9": "`kill -9`",
    "SIGSTOP": "hangs for 10 s",
    "FAILOVER": "planned failover",
}


def failovers_table(figures: Figures) -> str:
    """Format the README's table of what clients see in a crash, a hang or a planned failover."""
    rows = []
    for client, wanted in COMPARED.items():
        cells, lost, twice = [], 0, 0
        for fault in FAILOVERS:
            if programs := _matching_clients(figures, fault=fault, **wanted):
                errors, its_lost, its_twice = _counts(programs)
                cells += [_format_duration(max(_waits_s(programs))), f"{errors:,}"]
                lost, twice = lost + its_lost, twice + its_twice
        if cells:
            rows.append([client, *cells, f"{lost:,}", f"{twice:,}"])
    heads = [head for title in FAILOVERS.values() for head in (f"{title}: longest wait", "errors")]
    return markdown_table(["", *heads, "writes lost", "duplicates"], rows)


# ---- Queues --------------------------------------------------------------------------------------


def queue_commands_table(figures: Figures) -> str:
    """Format the throughput and cost of each command that queues send."""
    heads = ["", "requests/s", "as a multiple of SET", "of Redis", "primary, µs", "secondary, µs"]
    columns = ("rps", "of_set", "of_redis", "primary_us", "secondary_us")
    rows = []
    for name, run in figures["commands"].items():
        rps, *ratios, primary_us, secondary_us = (run[column] for column in columns)
        rows.append(
            [
                name,
                format_number(rps),
                *map(str, ratios),
                format_number(primary_us),
                format_number(secondary_us),
            ]
        )
    return markdown_table(heads, rows)


def secondary_table(figures: Figures) -> str:
    """Format one connection's throughput at the primary and at a secondary."""
    rows = []
    for title, run in figures["workloads"].items():
        low, median, high = (f"{ratio:.2f}" for ratio in run["ratio_quartiles"])
        speeds = format_number(run["primary_rps"]), format_number(run["secondary_rps"])
        rows.append([title, *speeds, median, f"{low} to {high}"])
    heads = ["requests/s", "at the primary", "at a secondary", "ratio", "25th to 75th percentile"]
    return markdown_table(heads, rows)


def exactly_once_table(figures: Figures) -> str:
    """Format one client's latency with redis-py and with ``kvstore.redis``."""
    rows = []
    for title, run in figures["operations"].items():
        low, median, high = (f"{ratio:.2f}" for ratio in run["ratio_quartiles"])
        rows.append([title, *(f"{ms:.2f}" for ms in run["times_ms"]), median, f"{low} to {high}"])
    heads = ["ms", "redis-py", "`kvstore.redis`", "ratio", "25th to 75th percentile"]
    return markdown_table(heads, rows)


def pipelines_table(figures: Figures) -> str:
    """Format the times of pipelines in two versions of this store."""
    old, new = figures["versions"]
    rows = [
        [title, *(format_number(run[column]) for column in ("old_ms", "new_ms", "ratio"))]
        for title, run in figures["pipelines"].items()
    ]
    return markdown_table(["", f"{old}, ms", f"{new}, ms", "times as fast"], rows)


QUEUE_COLUMNS: Final[Mapping[str, Callable[[Figures], str]]] = {
    "refused": lambda run: f"{run['refused']:,}",
    "lost": lambda run: f"{run['lost']:,}",
    "duplicates": lambda run: f"{run['twice']:,}",
    "worker exits": lambda run: f"{run['ended']:,}",
    "longest pause": lambda run: f"{run['pause_s']:.1f} s",
}
# With their colours.
QUEUE_CHART_SYSTEMS: Final = {"this store": "kv", "Redis with Sentinel": "redis"}


def queues_table(figures: Figures) -> str:
    """Format a row for each run of a queue library."""
    rows = [
        [
            f"{run['system']}: {run['library']} {run['version']}",
            f"{run['tasks']:,}",
            str(run["kills"]),
            *(cell(run) for cell in QUEUE_COLUMNS.values()),
        ]
        for run in figures["runs"]
    ]
    return markdown_table(["clients of", "tasks", "kills", *QUEUE_COLUMNS], rows)


def _chart_runs(figures: Figures) -> dict[str, list[Figures]]:
    """Return the runs that the chart shows, by library, in the order of QUEUE_CHART_SYSTEMS."""
    found: dict[str, list[Figures]] = {}
    for system in QUEUE_CHART_SYSTEMS:
        for run in figures["runs"]:
            if run["system"] == system:
                found.setdefault(run["library"], []).append(run)
    return found


def _queues_panels(figures: Figures) -> Panels:
    for library, runs in _chart_runs(figures).items():
        bars = [
            Bar(
                run["system"].partition(" with")[0],
                run["pause_s"],
                QUEUE_CHART_SYSTEMS[run["system"]],
            )
            for run in runs
        ]
        yield f"{library}: longest pause, s", bars


# ---- Applications --------------------------------------------------------------------------------

# Each column's heading, and the column that is the baseline of its ratios.
APPLICATION_COLUMNS: Final = {
    "redis": ("Redis, always", ""),
    "primary": ("this store", "redis"),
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
    return f"{shown} ({ratio:.1f})" if ratio else shown


def _application_ratios(figures: Figures) -> str:
    """List the range of each application's job times at the primary, relative to Redis."""
    ratios: dict[str, list[float]] = {}
    for run in figures["runs"]:
        if ratio := _ratio(run["seconds"], "primary"):
            ratios.setdefault(run["application"], []).append(ratio)
    parts = []
    for name, found in ratios.items():
        ends = dict.fromkeys(f"{ratio:.1f}" for ratio in (min(found), max(found)))
        parts.append(f"{' to '.join(ends)} for {name}")
    return "; ".join(parts)


def applications_summary(figures: Figures) -> str:
    """Summarize in one sentence each application's job times at the primary, relative to Redis."""
    ratios = _application_ratios(figures)
    sentence = f"Times as a multiple of those with Redis (`appendfsync always`): {ratios}."
    return textwrap.fill(sentence, PAGE_COLUMNS)


# ---- Charts --------------------------------------------------------------------------------------

WIDTH: Final = 960
LINE: Final = 24  # from one bar to the next
# A chart's background follows the reader's colour scheme.
STYLE: Final = """\
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.title { font-weight: 600 }
.page { fill: #ffffff }
.kv { fill: #3b82f6 } .kv-secondary, .kv-learner { fill: #60a5fa }
.kv-lease { fill: #93c5fd } .etcd { fill: #0d9488 } .redis { fill: #d97706 }
.redis-everysec { fill: #fbbf24 }
@media (prefers-color-scheme: dark) { .page { fill: #0d1117 } text { fill: #e6edf3 } }"""


class Bar(NamedTuple):
    """One bar of a panel."""

    label: str
    value: float
    kind: str  # its colour in STYLE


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
                    f'<text x="{begin + length + 6}" y="{y}">{format_number(bar.value)}</text>',
                ]
        top += LINE * (max(len(bars) for _, bars in row) + 1) + 12
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {top + 8}">'
    page = '<rect class="page" width="100%" height="100%" rx="8"/>'
    return "\n".join([head, f"<style>\n{STYLE}\n</style>", page, *parts, "</svg>\n"])


# ---- The pages -----------------------------------------------------------------------------------

TABLES: Final[Mapping[str, Callable[[Figures], str]]] = {
    "compare": compare_table,
    "waitaof": compare_table,
    "traffic": traffic_table,
    "growth": growth_table,
    "failover": failover_summary,
    "operations": operations_table,
    "redis_clients": redis_clients_tables,
    "queues": queues_table,
    "queue_commands": queue_commands_table,
    "secondary": secondary_table,
    "exactly_once": exactly_once_table,
    "pipelines": pipelines_table,
    "collection_costs": collection_costs_tables,
    "applications": applications_table,
}


def load_results(name: str) -> Figures:
    figures: Figures = json.loads((RESULTS / f"{name}.json").read_text(encoding="utf-8"))
    return figures


def render_tables() -> dict[str, str]:
    """Return the text of each table, by the name of its marker in the pages."""
    found = {
        "headline": headline_table(load_results("compare")),
        "traffic_headline": traffic_headline_table(load_results("traffic")),
        "queue_slowdown": queue_slowdown_summary(
            load_results("traffic"), load_results("applications")
        ),
        "beside_redis": relative_to_redis_table(
            load_results("compare"), load_results("collection_costs")
        ),
        "failovers": failovers_table(load_results("redis_clients")),
        "applications_beside_redis": applications_summary(load_results("applications")),
    }
    for name, table in TABLES.items():
        figures = load_results(name)
        machine = figures["machine"]
        conditions = (
            f"Measured on {machine['date']} with {machine['cores']} cores ({machine['processor']}) "
            f"and {machine['python']}. A synced write of 4 KiB took "
            f"{machine['fdatasync_4k_p50_ms']} ms. {figures['note']}"
        )
        found[name] = f"{table(figures)}\n\n{textwrap.fill(conditions, PAGE_COLUMNS)}"
    return found


def render_charts() -> dict[Path, str]:
    """All charts by their file."""
    return {
        DOCS / "compare.svg": render_chart(_compare_panels(load_results("compare")), 2, 166),
        DOCS / "growth.svg": render_chart(_growth_panels(load_results("growth")), 4, 70),
        DOCS / "queues.svg": render_chart(_queues_panels(load_results("queues")), 4, 70),
    }


def write_docs() -> None:
    for name, text in render_tables().items():
        page, content = insert_into_page("results", name, text)
        page.write_text(content, encoding="utf-8")
    for path, svg in render_charts().items():
        path.write_text(svg, encoding="utf-8")


if __name__ == "__main__":
    write_docs()
