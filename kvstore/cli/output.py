"""What ``kv-cluster`` prints: reports, progress, the status, and the live views."""

import argparse
import json
import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any, Final

lazy from rich.console import Console
lazy from rich.live import Live
lazy from rich.text import Text

from kvstore.client.terminal_output import escaped, print_error, print_text, safe_printer
from kvstore.health.cluster_checks import ClusterStatus, cluster_headline
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.text.manual_links import ERROR_PREFIX, NamedCluster, cluster_command, complete_commands
from kvstore.text.progress_reports import Report, silent
lazy from kvstore.manager.status_table import render_status, render_stopped

WATCH_INTERVAL_S: Final = 0.5


def watch_status(operator: ClusterOperator) -> int:
    """Redraw the status until Ctrl-C. Unlike ``monitor``, this never restarts a node."""
    console = stdout_console()
    with suppress(KeyboardInterrupt), Live(console=console, auto_refresh=False) as live:
        while True:
            live.update(render_status(operator.health(), console.width), refresh=True)
            time.sleep(WATCH_INTERVAL_S)
    return 0


def show_monitor(operator: ClusterOperator) -> None:
    """Run ``kv-cluster monitor``: watch the cluster, and print its events with timestamps.

    On a terminal, also show a live status.
    """
    console = stdout_console()

    def report(event: str) -> None:
        now = datetime.now(UTC).astimezone()
        line = f"{now.isoformat(timespec='milliseconds')} {event}"
        if console.is_terminal:
            console.print(Text(escaped(line)))
        else:
            print_line(line)

    try:
        if console.is_terminal:
            with Live(console=console, auto_refresh=False) as live:
                operator.monitor(
                    report,
                    show=lambda status: live.update(
                        render_status(status, console.width), refresh=True
                    ),
                )
        else:
            operator.monitor(report)
    except KeyboardInterrupt:
        hint = f" ({cluster_command('stop')} stops them)" if operator.nodes else ""
        print_text(f"The monitor ends; the nodes keep running{hint}.")


def print_status(
    status: ClusterStatus, options: argparse.Namespace, *, is_stopped: bool = False
) -> int:
    """Print the status, and return the exit status: 0 if the cluster serves, or else 1.

    With ``is_stopped``, the nodes were stopped on purpose, so no problems are listed.
    """
    if options.json:
        verdict = {"degraded": status.degraded, "headline": cluster_headline(status)}
        print_report_as_json(asdict(status) | verdict)
    else:
        console = stdout_console()
        render = render_stopped if is_stopped else render_status
        console.print(render(status, console.width), crop=False)
        here = [node for node in status.nodes if node.managed]
        if not all(node.alive for node in here):
            print_text(f"Start the nodes that are down here: {cluster_command('start')}")
        if here and not any(node.alive for node in here):
            elsewhere = cluster_command("status", cluster=NamedCluster())
            print_text(f"See a cluster on other machines: {elsewhere}")
    return 0 if status.healthy else 1


def print_report_as_json(report: Mapping[str, Any]) -> None:
    """Print a report. The cures of its problems get commands that act on the named cluster."""
    if problems := report.get("problems"):
        cured = [{**each, "cure": complete_commands(each["cure"])} for each in problems]
        report = {**report, "problems": cured}
    print_text(json.dumps(report, indent=2))


def stdout_console() -> Console:
    """Return a console for stdout: as wide as the terminal, or 80 columns if it is redirected."""
    return Console() if sys.stdout.isatty() else Console(width=80)


def print_line(text: str) -> None:
    """Print a line. If stdout fails, discard all further output, so that the operation goes on."""
    try:
        print_text(text)
    except OSError as error:  # for example a closed pipe, a full disk or a lost terminal
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if not isinstance(error, BrokenPipeError):
            print_notice(
                f"{ERROR_PREFIX}: no more output ({error.strerror}), but the work continues"
            )


print_notice = safe_printer(print_error)


def progress_printer() -> Report:
    """Return a callback that prints each new progress text on stderr, if that is a terminal."""
    last_text = ""

    def progress(text: str) -> None:
        nonlocal last_text
        if text != last_text:
            print_notice(f"  {text}")
        last_text = text

    return progress if sys.stderr.isatty() else silent
