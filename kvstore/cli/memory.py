"""``kv-cluster memory``: asks a node what fills its memory, and prints the report.

``kvstore/store/commands/memory_report.py`` builds the report.
"""

import argparse
import json
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final

from rich import progress as bars
from rich.console import Console, RenderableType
from rich.table import Column, Table
from rich.text import Text

from kvstore.cli.output import stdout_console
from kvstore.client.terminal_output import escaped_line, print_text, safe_console
from kvstore.manager.data_nodes import DataNodes
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.store.commands.memory_report import Document, Progress, build_report
from kvstore.text.units import format_bytes

_NAME_CHARS_MAX: Final = 200  # Tables truncate longer key names. --json shows them in full.
_USAGE_TITLES: Final = ("keys", "memory", "share", "no TTL")


def show_memory(operator: ClusterOperator, options: argparse.Namespace) -> None:
    """Print the report. Raises ManagerError."""
    with closing(DataNodes(operator)) as nodes, _progress_bar() as progress:
        nodes.check_not_paused()
        report = build_report(nodes.ask, progress, time.monotonic, scans_all=options.all)
    if options.json:
        print_text(json.dumps(report, indent=2))
    else:
        print_report(report, stdout_console())


@contextmanager
def _progress_bar() -> Iterator[Progress]:
    """Show the progress on standard error, if that is a terminal."""
    with bars.Progress(
        bars.TextColumn("Examining keys"),
        bars.BarColumn(),
        bars.TextColumn("{task.completed:,} of {task.total:,}"),
        bars.TimeRemainingColumn(),
        console=safe_console(sys.stderr),
        transient=True,
        disable=not sys.stderr.isatty(),
    ) as bar:
        task = bar.add_task("", total=0, visible=False)
        yield lambda done, planned: bar.update(task, completed=done, total=planned, visible=True)


# ---- The report for people -----------------------------------------------------------------------


def print_report(report: Document, console: Console) -> None:
    """Print the report as sentences and tables. Key names are never interpreted as rich markup."""
    parts: list[RenderableType] = [Text(escaped_line(line)) for line in _overview_lines(report)]
    parts.append(Text(_coverage_text(report)))
    if report["total"]["keys"]:
        parts.append(Text(_ttl_text(report["total"])))
        for table in _tables(report, console):
            parts += "", table
    for part in parts:
        console.print(part)


def _overview_lines(report: Document) -> Iterator[str]:
    used, limit = format_bytes(report["used_bytes"]), report["limit_bytes"]
    if limit:
        share = _percent(report["used_bytes"], limit)
        yield f"{report['node_id']} uses {used} of its limit of {format_bytes(limit)} ({share})."
    else:
        machine = format_bytes(report["machine_bytes"])
        yield f"{report['node_id']} uses {used}. It has no --max-memory; its machine has {machine}."
    data, resident = format_bytes(report["data_bytes"]), format_bytes(report["resident_bytes"])
    if room_bytes := report.get("max_data_bytes"):  # Nodes of level 11 do not report it.
        yield (
            f"The data takes {data} of the {format_bytes(room_bytes)} that are for data "
            f"({_percent(report['data_bytes'], room_bytes)}). The rest of the limit is reserved "
            f"for the process and its buffers. The process holds {resident} now."
        )
    else:
        yield f"The data takes {data}. The process holds {resident} now."
    lookups_count = report["hits"] + report["misses"]
    hit_rate = f"{_percent(report['hits'], lookups_count)} of {lookups_count:,} lookups"
    yield (
        f"Policy: {report['policy']}. Evicted keys: {report['evicted_keys']:,}. "
        f"Hit rate: {hit_rate if lookups_count else 'no lookups yet'}."
    )
    if report["uncounted_nodes"]:
        yield f"Not counted, as down: {', '.join(report['uncounted_nodes'])}."


def _coverage_text(report: Document) -> str:
    examined, count = report["examined_keys"], report["total"]["keys"]
    if not report["is_sample"]:
        return f"Every key was examined: {count:,} of {count:,}." if count else "There are no keys."
    return (
        f"Estimated from a sample: {examined:,} of {count:,} keys, with every value of "
        f"{format_bytes(report['all_examined_from_bytes'])} or more. --all examines every key."
    )


def _ttl_text(total: Document) -> str:
    return (
        f"Without a TTL: {_percent(total['bytes_without_ttl'], total['bytes'])} of the memory, "
        f"{_percent(total['keys_without_ttl'], total['keys'])} of the keys."
    )


def _tables(report: Document, console: Console) -> Iterator[Table]:
    total_bytes = report["total"]["bytes"]

    def usage_cells(name: str, row: Document) -> tuple[str, ...]:
        share = _percent(row["bytes"], total_bytes)
        without_ttl = _percent(row["bytes_without_ttl"], row["bytes"])
        return name, f"{row['keys']:,}", format_bytes(row["bytes"]), share, without_ttl

    def key_cells(row: Document) -> tuple[str, ...]:
        name = row["key"]
        if len(name) > _NAME_CHARS_MAX:
            name = name[:_NAME_CHARS_MAX] + "..."
        size, share = format_bytes(row["bytes"]), _percent(row["bytes"], total_bytes)
        ttl = "yes" if row["has_ttl"] else "no"
        length = "" if row["length"] is None else f"{row['length']:,}"
        return name, str(row["database"]), row["type"], length, size, share, ttl

    for column, rows in (("database", report["databases"]), ("type", report["types"])):
        cells = [usage_cells(str(row[column]), row) for row in rows]
        yield _table((column, *_USAGE_TITLES), cells, console)
    cells = [usage_cells(_prefix_label(row), row) for row in report["prefixes"]]
    if report["unreadable"]["keys"]:
        cells.append(usage_cells("(keys that you may not read)", report["unreadable"]))
    yield _table(("prefix", *_USAGE_TITLES), cells, console)
    if cells := [*map(key_cells, report["largest_keys"])]:
        titles = "largest keys", "database", "type", "length", "memory", "share", "TTL"
        yield _table(titles, cells, console)


def _prefix_label(row: Document) -> str:
    if not row["prefix"]:
        return "(other keys)"
    return f"{'  ' * row['depth']}{'of which ' if row['depth'] else ''}{row['prefix']}*"


def _table(titles: Sequence[str], rows: Sequence[Sequence[str]], console: Console) -> Table:
    """Return a table whose first column holds names, which may wrap. The other columns don't."""
    figures = (Column(title, justify="right", no_wrap=True) for title in titles[1:])
    names = Column(titles[0], overflow="fold")
    table = Table(names, *figures, box=None, pad_edge=False, header_style="bold")
    for name, *cells in rows:
        # Escape characters that the console can't encode now. The console would do it only after
        # the column widths are measured, which would misalign the table.
        shown = escaped_line(name).encode(console.encoding, "backslashreplace")
        table.add_row(*map(Text, (shown.decode(console.encoding), *cells)))
    return table


def _percent(part: int, whole: int) -> str:
    return f"{100 * part / max(whole, 1):.1f}%"
