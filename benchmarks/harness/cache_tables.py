"""The rows of the tables of ``benchmarks/full_cache.py``."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from typing import Final

from benchmarks.harness.command_tables import Figures, Table

# The title and the format of each figure.
_FIGURES: Final = {
    "room_rps": ("a second, with room", ",.0f"),
    "full_rps": ("a second, full", ",.0f"),
    "ratio": ("full, of the rate with room", ".2f"),
    "keys": ("keys held", ",.0f"),
    "took_s": ("seconds", ".1f"),
    "wait_s": ("longest wait, s", ".2f"),
    "busy_rps": ("a second, of 50 busy clients", ",.0f"),
}


def _title(run: Mapping[str, object]) -> str:
    if run["name"] in ("expiry", "halving"):
        return str(run["name"])
    where = ", secondary" * (run["node"] == "secondary")
    return f"{run['name']}: {run['kind']}{', pipelined' * (run['pipeline'] != 1)}{where}"


def cache_medians(figures: Figures, shown: tuple[str, ...] = tuple(_FIGURES)) -> Table:
    """Return the medians of the figures ``shown``, with a column for each system."""
    values: dict[tuple[str, str], dict[str, list[float]]] = {}
    for run in figures["runs"]:
        for name in (name for name in shown if name in run["figures"]):
            row = values.setdefault((_title(run), name), {})
            row.setdefault(run["system"], []).append(run["figures"][name])
    systems = [*dict.fromkeys(run["system"] for run in figures["runs"])]
    rows = []
    for (load, name), row in values.items():
        title, spec = _FIGURES[name]
        cells = (
            format(statistics.median(row[each]), spec) if each in row else "" for each in systems
        )
        rows.append([load, title, *cells])
    return ["load", "figure", *systems], rows
