"""``kv-cluster top``: displays the reply of the TOP command as tables, once or live."""

import argparse
import os
import select
import termios
import threading
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from operator import itemgetter
from typing import Final, cast

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.segment import Segments
from rich.table import Table
from rich.text import Text

from kvstore.cli.output import print_report_as_json, stdout_console
from kvstore.client.terminal_output import escaped_line
from kvstore.health.problems import from_json
from kvstore.health.top_report import BusyClient, HotKey, NodeSummary, TopReport, Writes
from kvstore.manager.data_nodes import DataNodes
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.manager.status_table import headline_lines, problem_lines
from kvstore.text import manual_links
from kvstore.text.progress_reports import ManagerError
from kvstore.text.units import format_bytes, format_duration, format_latency

REFRESH_S: Final = 1.0
KEY_WAIT_S: Final = 0.1
ROWS_MAX: Final = 10  # the most rows to show in each list
PROBLEMS_MIN: Final = 3  # Show this many problems in full, even on a small terminal.
# If there is room for only this many rows per table, omit the blank lines between the tables.
COMPACT_ROWS_MAX: Final = 4
TWO_COLUMNS_WIDTH: Final = 80  # the terminal width needed to put two lists side by side
_PHASES: Final = ("queue", "disk", "majority", "apply")
_phases_ms: Final = itemgetter(*(f"{phase}_ms" for phase in _PHASES))


def show_top(operator: ClusterOperator, options: argparse.Namespace) -> None:
    """Print the report; on a terminal, refresh it until q or Ctrl-C. Raises ManagerError."""
    console = stdout_console()
    with closing(DataNodes(operator)) as nodes:
        report = _fetch(nodes)
    if options.json:
        print_report_as_json(report)
    elif options.once or not console.is_terminal:
        console.print(render_top(report, console.width), crop=False)
    else:
        with suppress(KeyboardInterrupt):
            _show_live(operator, report, console)


def _fetch(nodes: DataNodes) -> TopReport:
    return cast("TopReport", nodes.ask([b"TOP"]))


def _show_live(operator: ClusterOperator, report: TopReport, console: Console) -> None:
    """Keep displaying the latest report until the user presses ``q``.

    A separate thread fetches the reports, so a hung node does not block the keyboard.
    """
    latest = [report]

    def fetch_forever() -> None:
        while True:
            time.sleep(REFRESH_S)
            try:
                with closing(DataNodes(operator)) as nodes:
                    while True:
                        latest[0] = _fetch(nodes)
                        time.sleep(REFRESH_S)
            except ManagerError as error:  # Keep trying, because the cluster may come back.
                headline = f"Not known, and the figures are old: {error}"
                latest[0] = {**latest[0], "headline": headline, "problems": [], "cause": None}

    threading.Thread(target=fetch_forever, name="top", daemon=True).start()
    shown = None
    with _keyboard() as read_key, Live(console=console, auto_refresh=False, screen=True) as live:
        while read_key(KEY_WAIT_S).lower() != b"q":
            if shown != (state := (latest[0], console.size)):
                shown = state
                live.update(_fit(state[0], console), refresh=True)


@contextmanager
def _keyboard() -> Iterator[Callable[[float], bytes]]:
    """Yield a function that waits for a key press, up to a given number of seconds.

    The function returns b"" on a timeout. Keys are not echoed, and need no Enter.
    """
    is_terminal = os.isatty(0)

    def read_key(wait_s: float) -> bytes:
        is_ready = select.select([0] if is_terminal else [], [], [], wait_s)[0]
        # EOF means that the terminal is gone, so treat it as "q".
        return (os.read(0, 1) or b"q") if is_ready else b""

    with ExitStack() as stack:
        if is_terminal:
            stack.callback(termios.tcsetattr, 0, termios.TCSAFLUSH, termios.tcgetattr(0))
            tty.setcbreak(0)
        yield read_key


def _fit(report: TopReport, console: Console) -> Segments:
    """Render the report and a footer, shortening the lists until they fit the terminal's height."""
    options, height = console.options.update(height=None), console.height - 1
    for rows_max in range(ROWS_MAX, 0, -1):
        view = render_top(report, console.width, rows_max)
        if len(lines := console.render_lines(view, options, new_lines=True)) <= height:
            break
    hint = " Lists are cut: --once shows more." if rows_max < ROWS_MAX else ""
    footer = console.render_lines(_text(f"q quits.{hint}", "dim"), options)[:1]
    return Segments(segment for line in (*lines[:height], *footer) for segment in line)


def render_top(report: TopReport, width: int, rows_max: int = ROWS_MAX) -> Group:
    """Render the health summary, the problems, the likely cause, the nodes, and non-empty lists."""
    lists = _Lists(report, rows_max)
    parts = [
        _nodes_table(report),
        *_side_by_side(
            lists.commands("by time", "time_ms"), lists.commands("by count", "calls"), width
        ),
        *_side_by_side(lists.errors(), lists.connections(), width),
        lists.slow_log(),
        lists.hot_keys(),
        lists.clients(),
        lists.blocked(),
    ]
    gap = [Text()] if rows_max > COMPACT_ROWS_MAX else []
    spaced = (each for part in parts if part is not None for each in (*gap, part))
    return Group(*_first_lines(report, max(rows_max, PROBLEMS_MIN)), *spaced)


def _first_lines(report: TopReport, problems_max: int) -> Iterator[RenderableType]:
    problems, cause = from_json(report.get("problems")), report["cause"]
    if headline := report.get("headline"):
        yield from headline_lines(headline)
    yield from problem_lines(problems[:problems_max])
    if problems[problems_max:]:
        yield _text(f"Also: {', '.join(each.code for each in problems[problems_max:])}")
    if cause and "code" not in cause:
        yield _text(cause["text"], "bold yellow")
    sections = [cause["section"]] if cause else [each.section for each in problems if each.degrades]
    if sections:
        yield _text(f"What to do: {manual_links.troubleshooting(sections[0])}")
    for name, why in report["missing_nodes"].items():
        yield _text(f"{name} {why}, so its figures are missing.", "bold red")
    span = f"In the last {report['window_s']} s"
    if writes := report["writes"]:
        phases = zip(_PHASES, map(format_latency, _phases_ms(writes)), strict=True)
        yield _text(f"{span}, a write took {_total(writes)} on average:")
        yield _text("  " + ", ".join(f"{phase} {took}" for phase, took in phases))
    else:
        yield _text(f"{span}, no write was measured.")
    hidden = {"INFO": "commands", "SLOWLOG GET": "slow_log", "CLIENT LIST": "clients"}
    if denied := [command for command, field in hidden.items() if report.get(field) is None]:
        yield _text(f"Some lists are hidden: this user may not run {', '.join(denied)}.")


def _total(writes: Writes) -> str:
    return format_latency(sum(_phases_ms(writes)))


def _rate(count: float, report: TopReport) -> str:
    rate = count / max(1, report["window_s"])
    return f"{rate:,.0f}" if rate >= 10 or not rate else f"{rate:.2f}" if rate >= 0.005 else "<0.01"


def _memory_cell(node: NodeSummary) -> str:
    if "memory_bytes" not in node:
        return ""
    used, limit = format_bytes(node["memory_bytes"]), node.get("memory_bytes_max")
    return (f"{used}/{format_bytes(limit)}" if limit else used).replace(" ", "").replace("iB", "")


def _nodes_table(report: TopReport) -> Table | None:
    def cells(node: NodeSummary) -> tuple[str, ...]:
        trips_ms = node["round_trips_ms"].values()
        return (
            node["node_id"] + "*" * node["is_primary"],
            f"{node['clients']}/{node['clients_max']}"
            if "clients_max" in node
            else str(node["clients"]),
            _memory_cell(node),
            _rate(node["requests"], report),
            _total(node["writes"]) if node["writes"] else "",
            "" if node["sync_ms"] is None else format_latency(node["sync_ms"]),
            (format_latency(max(trips_ms)) if max(trips_ms) else "<1 ms") if trips_ms else "",
            "" if node["cpu_percent"] is None else f"{node['cpu_percent']}%",
        )

    titles = ("<node (*primary)", "clients", "memory", "req/s", "write", "sync", "RTT", "CPU")
    return _table(titles, [*map(cells, report["nodes"])])


class _Lists:
    """Renders each list in the report as a table.

    A method returns None if its list is empty, or if the user lacks the permission to see it.
    """

    def __init__(self, report: TopReport, rows_max: int) -> None:
        self._report = report
        self._rows_max = rows_max

    def _table(self, titles: Sequence[str], rows: Sequence[Sequence[str]]) -> Table | None:
        return _table(titles, rows[: self._rows_max])

    def commands(self, title: str, order: str) -> Table | None:
        found = sorted(self._report["commands"] or (), key=itemgetter(order), reverse=True)
        rate = partial(_rate, report=self._report)
        rows = [(each["name"], rate(each["calls"]), rate(each["time_ms"])) for each in found]
        return self._table((f"<commands {title}", "calls/s", "ms/s"), rows)

    def errors(self) -> Table | None:
        found = self._report.get("errors") or ()
        rows = [(each["code"], _rate(each["count"], self._report)) for each in found]
        return self._table(("<errors", "per s"), rows)

    def connections(self) -> Table | None:
        rows = [
            (f"{each['host']} {each['name']}", each["user"], f"{each['connections']:,}")
            for each in self._report.get("connections") or ()
        ]
        return self._table(("<clients", "<user", "connections"), rows)

    def slow_log(self) -> RenderableType | None:
        rows = [
            (
                " ".join(each["args"]),
                format_latency(each["duration_ms"]),
                f"{format_duration(each['age_s'])} ago",
                each["client"],
            )
            for each in self._report["slow_log"] or ()
        ]
        titles = "<slow log, longest of the last hour", "took", "when", "<client"
        table = self._table(titles, rows)
        for each in (self._report["slow_log"] or [])[: self._rows_max]:
            name, *args = each["args"]
            # Arguments that are hidden from the user leave at most a key, which is not the SHA-1.
            if table and name.upper().startswith("EVALSHA") and len(args) > 1:
                hint = f"To read the script: SCRIPT SHOW {escaped_line(args[0])}"
                return Group(table, _text(hint, "dim"))
        return table

    def hot_keys(self) -> Table | None:
        rows = [
            (each["key"], str(each["database"]), *self._shares(each))
            for each in self._report["hot_keys"]
        ]
        return self._table(("<hottest keys (sampled)", "db", "req/s", "share"), rows)

    def clients(self) -> Table | None:
        rows = [
            (
                each["name"] or each["host"],
                each["user"],
                each["busiest_address"],
                *self._shares(each),
            )
            for each in self._report["clients"] or ()
        ]
        titles = ("<busiest clients (sampled)", "<user", "<main connection", "req/s", "share")
        return self._table(titles, rows)

    def blocked(self) -> Table | None:
        rows = [
            (
                f"{each['command']} {each['key'] or ''}",
                str(each["database"]),
                f"{each['clients']:,}",
                format_duration(each["longest_s"]),
            )
            for each in self._report["blocked"] or ()
        ]
        return self._table(("<blocked in", "db", "clients", "longest wait"), rows)

    def _shares(self, row: HotKey | BusyClient) -> tuple[str, str]:
        return f"~{_rate(row['requests'], self._report)}", f"{row['percent']}%"


def _table(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> Table | None:
    """Return a table with one line for each row, or None if there are no rows.

    ``titles`` are the column headers. Prefix one with ``<`` to make its column left-aligned text,
    which may be truncated.
    """
    if not rows:
        return None
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold underline")
    for title in titles:
        is_text = title.startswith("<")
        # rich shrinks only columns that allow wrapping. So text columns allow it, but their cells
        # are set to ``no_wrap`` below, which truncates the text instead.
        table.add_column(
            Text(title.removeprefix("<"), no_wrap=True),
            justify="left" if is_text else "right",
            no_wrap=not is_text,
        )
    for row in rows:
        table.add_row(*(Text(escaped_line(c), no_wrap=True, overflow="ellipsis") for c in row))
    return table


def _side_by_side(
    left: Table | None, right: Table | None, width: int
) -> Sequence[RenderableType | None]:
    if left is None or right is None or width < TWO_COLUMNS_WIDTH:
        return left, right
    grid = Table.grid(padding=(0, 5, 0, 0))
    grid.add_row(left, right)
    return [grid]


def _text(text: str, style: str = "") -> Text:
    return Text(escaped_line(text), style=style)
