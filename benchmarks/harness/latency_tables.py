"""The rows of the manual's tables about a slow network and a slow disk."""

import re
import statistics

from benchmarks.harness.command_tables import Figures, Table


def round_trips(figures: Figures) -> Table:
    """What ``benchmarks/zones.py`` records: a column for each route."""
    routes = figures["routes"]
    rows = [
        [title, *(f"{route[title]:.1f}" for route in routes.values())]
        for title in routes["primary"]
    ]
    return ["round trips", *routes], rows


def slow_disk_rates(figures: Figures) -> Table:
    """What ``benchmarks/slow_disk.py`` records. The first number in a job's name counts its jobs."""
    rows = []
    for run in figures["runs"]:
        application, _, job = run["job"].partition(": ")
        count = int(re.findall(r"\d+", job.replace(",", ""))[0])
        rates = {name: count / statistics.median(each) for name, each in run["seconds"].items()}
        rows.append(
            [
                job,
                f"{rates['slow-redis']:,.0f}",
                f"{rates['slow-kv']:,.0f}",
                f"{rates['slow-kv'] / rates['slow-redis']:.2f}",
                f"{rates['kv'] / rates['redis']:.2f}",
            ]
        )
    head = f"{application}, jobs a second"
    return [head, "Redis", "KV Store", "ratio", f"ratio without the {figures['delay_ms']} ms"], rows
