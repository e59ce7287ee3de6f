"""Reporting for all benchmarks: facts about the machine, and printing and recording results.

Each program prints a table in markdown. With ``--record`` it also writes the figures as JSON, and
``make tables`` brings them into the docs. They hold no host name, user or path.
"""

import argparse
import datetime
import json
import os
import platform
import sys
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from benchmarks.harness import doc_tables
from benchmarks.harness.workload import Cost, Sample, percentile
from kvstore.system.memory_pools import physical_memory_bytes
from kvstore.version import PROGRAM

FSYNC_TRIALS: Final = 200
FSYNC_BYTES: Final = 4096


def print_progress(text: str) -> None:
    """Print progress on stderr, so that stdout has only the table."""
    print(text, file=sys.stderr, flush=True)


# ---- Machine facts -------------------------------------------------------------------------------


def machine_facts(directory: Path) -> dict[str, str | float | None]:
    """Return the date and the hardware and software facts. The nodes use the disk of ``directory``."""
    sync_ms = _fdatasync_ms(directory / "fsync-trial")
    return {
        "date": datetime.datetime.now(datetime.UTC).date().isoformat(),
        "version": PROGRAM.version,
        "cores": os.cpu_count(),
        "processor": _processor(),
        "memory_gib": round(physical_memory_bytes() / 2**30, 1),
        "kernel": f"{platform.system()} {platform.release()}",
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "fdatasync_4k_p50_ms": round(percentile(sync_ms, 0.50), 3),
        "fdatasync_4k_p99_ms": round(percentile(sync_ms, 0.99), 3),
    }


def _fdatasync_ms(path: Path) -> list[float]:
    """The time of one synced append, which no write with fsync can beat."""
    times_ms = []
    with path.open("wb", buffering=0) as file:
        for _ in range(FSYNC_TRIALS):
            file.write(bytes(FSYNC_BYTES))
            start_s = time.perf_counter()
            os.fdatasync(file.fileno())
            times_ms.append((time.perf_counter() - start_s) * 1000)
    path.unlink()
    return times_ms


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return platform.processor()
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()


# ---- Recording -----------------------------------------------------------------------------------


def add_record_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--record",
        action="store_true",
        help="replace the figures in benchmarks/results, which `make tables` shows in the docs",
    )


def add_only_option[Row](parser: argparse.ArgumentParser, rows: Mapping[str, Row]) -> None:
    """Add ``--only``, whose value is the list of the rows that it chooses by their names."""
    names = " ".join(rows)

    def matching_rows(text: str) -> list[Row]:
        words = text.split(",")
        for word in words:
            if not any(word in name for name in rows):
                raise argparse.ArgumentTypeError(f"{word!r} is in none of: {names}")
        return [row for name, row in rows.items() if any(word in name for word in words)]

    parser.add_argument(
        "--only",
        type=matching_rows,
        default=[*rows.values()],
        metavar="WORD,...",
        help=f"the rows with one of these words in their name (default: all): {names}",
    )


def chosen_names(
    parser: argparse.ArgumentParser, text: str | None, names: Iterable[str]
) -> list[str]:
    """Return the names in a flag's comma-separated value, or all if it is not given."""
    found = text.split(",") if text else [*names]
    if unknown := sorted({*found} - {*names}):
        parser.error(f"{', '.join(unknown)}: expected some of {','.join(names)}")
    return found


def parse_rounds_and_record(name: str, description: str | None) -> argparse.Namespace:
    """Parse the command line of a benchmark for Linux that has only ``--rounds`` and ``--record``."""
    parser = argparse.ArgumentParser(
        prog=f"python -m benchmarks.{name}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=3, help="(default: %(default)s)")
    add_record_option(parser)
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be positive")
    if sys.platform != "linux":
        parser.error("this benchmark needs Linux")
    return args


def report(
    name: str,
    machine: Mapping[str, str | float | None],
    figures: Mapping[str, object],
    *,
    is_recorded: bool = False,
    note: str = "",
) -> None:
    """Print the table of these figures, and record them if ``is_recorded``."""
    found = {"machine": machine, "note": note, **figures}
    print(doc_tables.TABLES[name](found))
    if is_recorded:
        lines = [f"{json.dumps(field)}: {json.dumps(value)}" for field, value in found.items()]
        text = "{\n" + ",\n".join(lines) + "\n}\n"
        (doc_tables.RESULTS / f"{name}.json").write_text(text, encoding="utf-8")


def rounded(sample: Sample | Cost) -> dict[str, float]:
    """The figures by their name, for JSON."""
    return {name: round(number, 3) for name, number in sample._asdict().items()}
