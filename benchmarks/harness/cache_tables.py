"""The rows of the tables of ``benchmarks/full_cache.py``."""

from collections.abc import Mapping
from statistics import median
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


def _group_runs(figures: Figures) -> dict[tuple[str, str], dict[str, list[float]]]:
    """Return each system's values, by the title of the load and the name of the figure."""
    values: dict[tuple[str, str], dict[str, list[float]]] = {}
    for run in figures["runs"]:
        for name, value in run["figures"].items():
            values.setdefault((_title(run), name), {}).setdefault(run["system"], []).append(value)
    return values


def _systems(figures: Figures) -> list[str]:
    return [*dict.fromkeys(run["system"] for run in figures["runs"])]


def cache_medians(figures: Figures) -> Table:
    """Return the median of every figure, with a column for each system."""
    systems, rows = _systems(figures), []
    for (load, name), row in _group_runs(figures).items():
        title, spec = _FIGURES[name]
        cells = (format(median(row[each]), spec) if each in row else "" for each in systems)
        rows.append([load, title, *cells])
    return ["load", "figure", *systems], rows
