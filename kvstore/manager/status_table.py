"""Renders the cluster's status as a table that fits a terminal of 80 columns."""

import re
import textwrap
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.segment import Segment
from rich.style import Style
from rich.table import Table
from rich.text import Text

from kvstore.client.terminal_output import escaped, escaped_line
from kvstore.health.cluster_checks import ClusterStatus, cluster_headline, outage
from kvstore.health.codes import Severity
from kvstore.health.long_steps import Step
from kvstore.health.problems import Problem
from kvstore.health.reports import NodeReport
from kvstore.manager.timestamps import local_datetime
from kvstore.text import manual_links

_GOOD: Final = "green"
_DOUBTFUL: Final = "yellow"
_BAD: Final = "red"


def render_status(status: ClusterStatus, width: int) -> Group:
    """Render the table of nodes, the problems, the overall health, and advice on what to do."""
    return Group(
        _render_table(status, width),
        *map(_text, _status_hints(status)),
        *map(_Unwrapped, _restore_hints(status)),
        # Problems that concern no particular node are shown in the headline instead.
        *problem_lines(each for each in status.problems if each.nodes),
        *headline_lines(cluster_headline(status)),
        *map(_Unwrapped, _advice(status)),
    )


def render_stopped(status: ClusterStatus, width: int) -> Group:
    """Render the table of nodes and a one-line summary, for nodes that were stopped on purpose."""
    verdict = _text("Not healthy: all nodes here are stopped.", style=_DOUBTFUL)
    return Group(_render_table(status, width), verdict)


def _render_table(status: ClusterStatus, width: int) -> Table:
    """Render a table with a row for each node.

    The table fits into ``width`` columns if ``width`` is at least 80. When space is short, the
    address column is dropped first, and then long names are shortened in the middle.
    """
    address_column = "address" if len({node.host for node in status.nodes}) > 1 else "port"
    rows = [_cells(node, address_column) for node in status.nodes]
    columns = {name: [escaped_line(row[name]) for row in rows] for name in rows[0]}
    columns = {name: cells for name, cells in columns.items() if any(cells)}
    if _excess_width(columns, width) > 0:
        columns.pop(address_column)
    name_width = max(map(len, columns["node"])) - max(0, _excess_width(columns, width))
    columns["node"] = [_elide_middle(name, max(4, name_width)) for name in columns["node"]]
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0), header_style="bold")
    for name in columns:
        justify: Literal["left", "right"] = "left" if name in ("node", "role") else "right"
        table.add_column(name, justify=justify, no_wrap=True)
    for node, row in zip(status.nodes, zip(*columns.values(), strict=True), strict=True):
        table.add_row(*map(Text, row), style=_style(node, status))
    return table


class _Unwrapped(NamedTuple):
    """A line that rich must not wrap, because it holds a command or a link for the user to copy."""

    text: str

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield Segment(f"{escaped(self.text)}\n")


class _Cure(NamedTuple):
    """Advice that is wrapped, but never inside a command, which is given between backticks.

    The first part of a wrapped command would act on the default cluster, if it were run alone.
    """

    text: str

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        # An escaped text has no NUL, so NUL can stand for a space at which no line may end.
        parts = escaped_line(self.text).split("`")
        text = "".join(part.replace(" ", "\0") if n % 2 else part for n, part in enumerate(parts))
        width = options.max_width
        for line in textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False):
            yield Segment(line.replace("\0", " "), Style(dim=True))
            yield Segment.line()


def _text(text: str, style: str = "") -> Text:
    """Return rich text that is shown literally: without markup, and with control codes escaped."""
    return Text(escaped(text), style=style)


def health_summary(status: ClusterStatus) -> Text:
    """The cluster's health in one line."""
    return _text(line := cluster_headline(status), style=_verdict_colour(line))


def headline_lines(line: str) -> list[Text]:
    """Split the health summary into lines, so that "X is primary; ..." begins its own line.

    That sentence says how many failures are tolerated. Scripts search for it, so it must not wrap.
    """
    parts = re.split(r"(?<=\.) (?=\S+ is primary; )", line)
    return [_text(part, style=_verdict_colour(line)) for part in parts]


def _verdict_colour(line: str) -> str:
    return {"Healthy:": _GOOD, "Not": _BAD}.get(line.partition(" ")[0], _DOUBTFUL)


def problem_lines(problems: Iterable[Problem]) -> Iterator[RenderableType]:
    """Yield two lines for each problem: its description, and then its code, age and remedy."""
    colours = {Severity.CRITICAL.value: _BAD, Severity.WARNING.value: _DOUBTFUL}
    for each in problems:
        age = (
            ""
            if each.since is None
            else f" for {format_duration(max(0, int(time.time()) - each.since))}"
        )
        yield Text(escaped_line(f"{each.text}."), style=colours.get(each.severity, ""))
        cure = manual_links.complete_commands(each.cure)
        yield _Cure(f"  {each.code}{age}: {cure}")


def _advice(status: ClusterStatus) -> list[str]:
    """Return lines that point to the manual's troubleshooting advice, if anything is wrong."""
    if status.is_unreachable:
        return [
            "Ask another node of the cluster: --endpoints HOST:PORT",
            f"If none answers: {manual_links.LOST_QUORUM}",
        ]
    if status.healthy and not status.degraded:
        return []
    worst = status.problems[0] if status.healthy else outage(status)
    return [f"What to do: {manual_links.troubleshooting(worst.section)}"]


def _status_hints(status: ClusterStatus) -> list[str]:
    """Return the informational sentences below the table, such as the age of the last backup."""
    remarks = []
    unmanaged = [n.node_id for n in status.nodes if n.managed and n.role and n.pid is None]
    if status.stranger:
        remarks.append(f"{status.stranger}.")
    elif unmanaged:
        names = ", ".join(unmanaged)
        remarks.append(f"{names}: not started by the manager from this --data-dir.")
    if any(node.backup_every_seconds for node in status.nodes):
        remarks.append(_backup_remark(status))
    primary = status.node(status.primary) if status.primary else None
    if primary and primary.config_set:
        values = ", ".join(f"{name}={value}" for name, value in primary.config_set.items())
        remarks.append(f"CONFIG SET applies to all nodes, and overrides flags: {values}.")
    return remarks


def _restore_hints(status: ClusterStatus) -> list[str]:
    """Return a sentence that says how far back a point-in-time restore reaches, if it can."""
    since_ms = [n.restorable_since_ms for n in status.nodes if n.restorable_since_ms is not None]
    if not since_ms:
        return []
    since = f"{local_datetime(min(since_ms)):%Y-%m-%d %H:%M:%S}"
    restore = manual_links.cluster_command("restore")
    return [f"Any moment since {since} can be restored ({restore} --at TIME)."]


def _backup_remark(status: ClusterStatus) -> str:
    """Return a sentence with the age of the newest good backup that any node knows of.

    The nodes know of different backups if each has its own backup directory.
    """
    ages_s = [n.backup_age_seconds for n in status.nodes if n.backup_age_seconds is not None]
    if not ages_s:
        return "No node that answers knows of a good backup yet."
    return f"The last good backup is {format_duration(min(ages_s))} old."


# ---- The cells -----------------------------------------------------------------------------------


def _cells(node: NodeReport, address_column: str) -> dict[str, str]:
    """Return the cells of the node's table row, by column name. An unknown value is ""."""
    numbers = {
        "term": node.term,
        "commit": node.commit_index,
        "applied": node.applied_index,
        "lag": node.lag,
        "keys": node.keys,
    }
    mib = None if node.memory_bytes is None else node.memory_bytes // 1024**2
    return {
        "node": node.node_id,
        "role": _role_cell(node),
        **{
            name: "" if number is None else _compact_number(number)
            for name, number in numbers.items()
        },
        **({"keys": "?"} if node.keys == 0 and node.has_uncounted_data else {}),
        address_column: str(node.port if address_column == "port" else node.address),
        "pid": "" if node.pid is None else str(node.pid),
        "memory": "" if mib is None else f"{mib}M",
        "CPU": "" if node.cpu_percent is None else f"{node.cpu_percent:.0f}%",
        "uptime": "" if node.uptime_seconds is None else format_duration(int(node.uptime_seconds)),
    }


def _role_cell(node: NodeReport) -> str:
    """Return the text for the "role" column: the role, or a state such as "loading 40%"."""
    if node.removed:
        return "removed"
    if node.loading is not None:
        return f"loading {node.loading:.0%}" if node.loading else "starting"
    if node.progress and node.progress.step != Step.PREPARING:
        share = node.progress.share
        return node.progress.step + ("" if share is None else f" {share:.0%}")
    if node.installing is not None:
        return f"loads {node.installing:.0%}"
    if node.overloaded:
        return "overloaded or hung"
    if node.locked:
        return "no access" if node.problem else "WITNESS"
    return node.role or ("down" if node.managed and not node.alive else "no answer")


def _style(node: NodeReport, status: ClusterStatus) -> str:
    """Return the style of the node's row. The colour only repeats what the text says."""
    if node.problem:
        return _DOUBTFUL if node.is_unreachable_learner else _BAD
    if node.node_id == status.primary:
        return f"bold {_GOOD}"
    is_named = any(each.degrades and node.node_id in each.nodes for each in status.problems)
    return _DOUBTFUL if is_named else ""


def _compact_number(number: int) -> str:
    """The number in at most six characters: 999999, 1.235M, 12.35G."""
    for unit, size in (("", 1), ("M", 10**6), ("G", 10**9)):
        if number < 1000 * size or (not unit and number < 10**6):
            return f"{number / size:.4g}{unit}" if unit else str(number)
    return f"{number / 10**12:.4g}T"


def format_duration(seconds: int) -> str:
    """Format a duration with its two largest units: 12d5h, 3h20m, 5m1s."""
    minutes, hours, days = seconds // 60, seconds // 3600, seconds // 86400
    if days:
        return f"{days}d{hours % 24}h"
    if hours:
        return f"{hours}h{minutes % 60}m"
    return f"{minutes}m{seconds % 60}s" if minutes else f"{seconds}s"


# ---- Making the table fit ------------------------------------------------------------------------


def _excess_width(columns: Mapping[str, Sequence[str]], width: int) -> int:
    """Return by how many characters the columns, separated by one space, exceed ``width``."""
    widths = [max(map(len, (name, *cells))) for name, cells in columns.items()]
    return sum(widths) + len(widths) - 1 - width


def _elide_middle(name: str, width: int) -> str:
    """Shorten a name by cutting out its middle, because node names mostly differ at the end."""
    if len(name) <= width:
        return name
    end = (width - 1) * 2 // 3
    return f"{name[: width - 1 - end]}…{name[-end:]}"
