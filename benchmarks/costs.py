"""Counts what each operation costs in two checkouts: by default release 0.7.0, and this tree.

    python -m benchmarks.costs --record
    python -m benchmarks.costs --before HEAD --only HSET XADD redis.call

Timings vary too much to show a gain of 3 %, and counts do not.

In one process, valgrind's callgrind counts the instructions and system calls of applying a command,
and of a script's redis.call without its command. These counts repeat within 1 %, also on a busy
machine. --record counts them twice, and fails if they do not.

Both checkouts run on the Python that runs this program. Take an optimized build, as users do.
"""

from __future__ import annotations

import argparse
import platform
import statistics
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.harness import in_process_work
from benchmarks.harness.instruction_counts import Counts, count_instructions
from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import ROOT, checkout, missing_program, scratch_directory
from benchmarks.harness.workload import LoadError
from cluster_manager import ManagerError

RELEASE: Final = "71388c47"  # 0.7.0
SPREAD_MAX: Final = 0.01  # between two counts of instructions

# The counts in each checkout ("before" and "after"), by the title of the table's row.
Rows = dict[str, dict[str, Counts]]


# ---- In one process ------------------------------------------------------------------------------

TITLES: Final = {
    "XADD": "XADD MAXLEN ~",
    "SET-EX": "SET EX",
    in_process_work.REDIS_CALL: "redis.call, without its command",
}


def measure_in_process(trees: Mapping[str, Path], operations: Sequence[str]) -> Rows:
    print_progress("counting instructions")
    with ThreadPoolExecutor() as pool:
        counted = pool.map(partial(count_instructions, operations=operations), trees.values())
        by_tree = dict(zip(trees, counted, strict=True))
    rows: Rows = {}
    collections = [*in_process_work.COLLECTION_COMMANDS]
    for name in operations:
        rows[TITLES.get(name, name)] = {side: counts[name] for side, counts in by_tree.items()}
        if name == collections[-1] and set(collections) <= set(operations):
            rows["geometric mean of these"] = {
                side: _geometric_mean([counts[each] for each in collections])
                for side, counts in by_tree.items()
            }
    return rows


def _geometric_mean(counts: Sequence[Counts]) -> Counts:
    return {"instructions": statistics.geometric_mean(each["instructions"] for each in counts)}


def check_repeats(first: Rows, second: Rows) -> str:
    """Say how far two counts of instructions differ. Raises LoadError beyond SPREAD_MAX."""
    spread, title = max(
        (abs(second[title][side]["instructions"] / counts["instructions"] - 1), title)
        for title, sides in first.items()
        for side, counts in sides.items()
    )
    if spread > SPREAD_MAX:
        raise LoadError(f"two counts of the instructions of {title} differ by {spread:.1%}")
    return f"A second count of the instructions differed by at most {100 * spread:.2f} %."


# ---- The program ---------------------------------------------------------------------------------


def describe_python() -> str:
    """Name this Python, and say whether it was built with profile-guided optimization."""
    name = f"{platform.python_implementation()} {platform.python_version()}"
    # Debian optimizes its executable, but sysconfig describes the build of the shared library.
    if sys.base_prefix == "/usr" and Path("/etc/debian_version").exists():
        return f"Debian's {name}, an optimized build (PGO)"
    if "conda-forge" in sys.version:
        return f"conda-forge's {name}, an optimized build (PGO)"
    if "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        return f"{name}, an optimized build (PGO)"
    return f"{name}, not an optimized build: Debian's and conda-forge's are about 20 % faster"


def _require_tools(*, valgrind: bool, strace: bool) -> None:
    if sys.platform != "linux":
        raise LoadError("the counts need Linux")
    tools = [name for name, is_needed in (("valgrind", valgrind), ("strace", strace)) if is_needed]
    if absent := [name for name in tools if missing_program(name)]:
        raise LoadError(f"{missing_program(*absent)}: apt-get install {' '.join(absent)}")


def measure(args: argparse.Namespace) -> None:
    operations = [name for name in in_process_work.OPERATIONS if name in args.only]
    _require_tools(valgrind=bool(operations), strace=False)
    before = "0.7.0" if args.before == RELEASE else args.before
    note = f"Ratios are to {before}. Both ran on {describe_python()}."
    rows: Rows = {}
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        trees = {
            side: checkout(getattr(args, side), directory / side) for side in ("before", "after")
        }
        if operations:
            rows |= measure_in_process(trees, operations)
        if args.record:
            note += " " + check_repeats(rows, measure_in_process(trees, operations))
    report("costs", machine, {"rows": _rounded(rows)}, is_recorded=args.record, note=note)
    print(f"\n{note}")


def _rounded(rows: Rows) -> Rows:
    return {
        title: {side: {n: round(c, 2) for n, c in counts.items()} for side, counts in sides.items()}
        for title, sides in rows.items()
    }


def _parse_args() -> argparse.Namespace:
    names = [*in_process_work.OPERATIONS]
    groups = {"apply": [*in_process_work.COMMANDS]}
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.costs",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--before", default=RELEASE, help="a folder or a revision (default: 0.7.0)")
    parser.add_argument("--after", default=str(ROOT), help="likewise (default: this tree)")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=[*names, *groups],
        default=names,
        metavar="OPERATION",
        help=f"any of {', '.join(names)}; or apply for all commands",
    )
    add_record_option(parser)
    args = parser.parse_args()
    args.only = {name for each in args.only for name in groups.get(each, [each])}
    if args.record and (args.only, args.before, args.after) != ({*names}, RELEASE, str(ROOT)):
        parser.error("the manual shows all operations, in this tree and 0.7.0: use --record alone")
    return args


def main() -> int:
    try:
        measure(_parse_args())
    except (LoadError, ManagerError, OSError) as error:
        print(f"costs: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
