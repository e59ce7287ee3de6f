"""Counts what each operation costs in two checkouts: by default the last release, and this tree.

    python -m benchmarks.costs --repeat
    python -m benchmarks.costs --before HEAD --only write read script jobs
    python -m benchmarks.costs --before HEAD --only HSET XADD redis.call

Timings vary too much to show a gain of 3 %, and counts do not.

In one process, valgrind's callgrind counts the instructions of applying a command, and of a script's
redis.call without its command; strace counts their system calls. These counts repeat within 1 %,
also on a busy machine. --repeat counts them twice, and fails if they do not.

On three real nodes, a client sends one write, read or script at a time, or replays recorded jobs of a
queue library. The table has the bytecodes, system calls, sleeps (voluntary context switches), commits and
processor time for each, from interleaved rounds. They include the nodes' timers, so they
need a quiet machine. Bytecodes leave out what C and Lua do. A commit is one synced write of the
primary's log, and the row of a secondary is the mean of both.

For "places", the same client talks to the primary, a secondary and a learner in turn, while the
nodes' clock stands still. That gives commits, log bytes and timer waits, also on a busy machine:
see benchmarks/harness/stopped_clock.py.

Commands are applied in entries of 10. Collections begin with 1,000 elements, and HSET and HINCRBY go
to small hashes. The script makes two reads and three writes in a loop. A lone request is one of 200,
and a job one of 20, whose replay checks the replies.

Both checkouts run on the Python that runs this program. Take an optimized build, as users do.
"""

import argparse
import hashlib
import platform
import statistics
import sys
import sysconfig
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from benchmarks.harness import in_process_work
from benchmarks.harness.doc_tables import costs_table
from benchmarks.harness.instruction_counts import Counts, count_instructions
from benchmarks.harness.node_counts import METERS, MeteredCluster
from benchmarks.harness.recordings import Recording, Step, load_recording
from benchmarks.harness.report import print_progress
from benchmarks.harness.stopped_clock import StoppedCluster
from benchmarks.harness.systems import ROOT, checkout, missing_program, scratch_directory
from benchmarks.harness.workload import LoadError
from cluster_manager import ManagerError

RELEASE: Final = "4c81d9b7"  # 0.15.0
SPREAD_MAX: Final = 0.01  # between two counts of instructions
BUSY_PERCENT: Final = 25  # of all cores, while no node runs
LONE_REQUESTS: Final = 200
LONE_WARM_UP: Final = 20
PLACES: Final = "places"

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
    percent = max(100 * spread, 0.01)
    return f"A second count of the instructions differed by at most {percent:.2f} %."


# ---- On three nodes ------------------------------------------------------------------------------


def lone_writes() -> Recording:
    lengths = range(1, 1 + LONE_WARM_UP + LONE_REQUESTS)
    steps = [Step(0, [[b"LPUSH", b"list", b"%016d" % n]], [(0, f":{n}")]) for n in lengths]
    return Recording("lone LPUSH", LONE_REQUESTS, steps[:LONE_WARM_UP], steps[LONE_WARM_UP:])


def lone_reads() -> Recording:
    write = Step(0, [[b"SET", b"key", b"0123456789abcdef"]], [(0, "$")])
    read = Step(0, [[b"GET", b"key"]], [(0, "$")])
    warm_up = [write] + [read] * LONE_WARM_UP
    return Recording("lone GET", LONE_REQUESTS, warm_up, [read] * LONE_REQUESTS)


def lone_scripts() -> Recording:
    text = b"return redis.call('INCR', KEYS[1])"
    load = Step(0, [[b"SCRIPT", b"LOAD", text]], [(0, "$")])
    request = [b"EVALSHA", hashlib.sha1(text).hexdigest().encode(), b"1", b"counter"]
    steps = [Step(0, [request], [(0, f":{n + 1}")]) for n in range(LONE_WARM_UP + LONE_REQUESTS)]
    warm_up = [load, *steps[:LONE_WARM_UP]]
    return Recording("lone script", LONE_REQUESTS, warm_up, steps[LONE_WARM_UP:])


def _jobs(library: str) -> Recording:
    recording = load_recording(library)
    return recording._replace(title=f"job of {recording.title}")


LIBRARIES: Final = ("BullMQ", "Celery", "Sidekiq")
REPLAYS: Final = {"write": lone_writes, "read": lone_reads, "script": lone_scripts} | {
    library: partial(_jobs, library) for library in LIBRARIES
}


def measure_nodes(trees: Mapping[str, Path], recordings: Sequence[Recording], top: Path) -> Rows:
    """Replay each recording under each meter. The checkouts swap their order in each round."""
    samples: dict[tuple[str, str, str], list[float]] = defaultdict(list)
    for number, kind in enumerate(METERS):
        print_progress(f"counting {kind.title} on three nodes")
        meter = kind(top)
        clusters = [(side, MeteredCluster(tree, meter)) for side, tree in trees.items()]
        with ExitStack() as stack:
            for side, cluster in clusters:
                stack.callback(cluster.stop)
                cluster.start(top / f"{side}-{number}")
            for _ in range(meter.rounds):
                for recording in recordings:
                    for side, cluster in clusters:
                        for node, counts in cluster.count(recording).items():
                            for name, count in counts.items():
                                samples[f"{recording.title}: {node}", side, name].append(count)
                clusters.reverse()
    rows: Rows = defaultdict(lambda: defaultdict(dict))
    for (title, side, name), counts in samples.items():
        rows[title][side][name] = statistics.median(counts)
    return rows


def measure_places(trees: Mapping[str, Path], recordings: Sequence[Recording], top: Path) -> Rows:
    """Replay each recording at each kind of node, while the clock stands still."""
    print_progress("counting commits, log bytes and timer waits at each kind of node")
    rows: Rows = defaultdict(dict)
    for side, tree in trees.items():
        cluster = StoppedCluster(tree, top / f"{side}-stopped")
        try:
            cluster.start()
            for recording in map(_shortened, recordings):
                for place, port in cluster.ports.items():
                    rows[f"{recording.title}: at the {place}"][side] = cluster.count(
                        recording, port
                    )
        finally:
            cluster.stop()
    return rows


def _shortened(recording: Recording) -> Recording:
    """Fewer lone requests: without timers, each is like the last."""
    if recording.operations != LONE_REQUESTS:
        return recording
    return recording._replace(operations=LONE_WARM_UP, counted=recording.counted[:LONE_WARM_UP])


# ---- The program ---------------------------------------------------------------------------------


def describe_python() -> str:
    """Name this Python, and say whether it was built with profile-guided optimization."""
    name = f"{platform.python_implementation()} {platform.python_version()}"
    # Debian optimizes its executable, but sysconfig describes the build of the shared library.
    if sys.base_prefix == "/usr" and Path("/etc/debian_version").exists():
        return f"Debian's {name}, an optimized build (PGO)"
    if "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        return f"{name}, an optimized build (PGO)"
    return f"{name}, not an optimized build: Debian's and conda-forge's are about 20 % faster"


def _require_tools(*tools: str) -> None:
    if sys.platform != "linux":
        raise LoadError("the counts need Linux")
    if absent := [name for name in tools if missing_program(name)]:
        raise LoadError(f"{missing_program(*absent)}: apt-get install {' '.join(absent)}")


def measure(args: argparse.Namespace) -> None:
    operations = [name for name in in_process_work.OPERATIONS if name in args.only]
    recordings = [load() for name, load in REPLAYS.items() if name in args.only]
    _require_tools(*["valgrind"] * bool(operations), *["strace"] * bool(operations or recordings))
    note = f"Counted on {describe_python()}."
    rows: Rows = {}
    with scratch_directory() as directory:
        trees = {
            side: checkout(getattr(args, side), directory / side) for side in ("before", "after")
        }
        if operations:
            rows |= measure_in_process(trees, operations)
        if operations and args.repeat:
            print_progress(check_repeats(rows, measure_in_process(trees, operations)))
        if recordings:
            if psutil.cpu_percent(interval=1) > BUSY_PERCENT:
                note += " Other programs were busy, so the counts of real nodes are unreliable."
            rows |= measure_nodes(trees, recordings, directory)
        if PLACES in args.only:
            rows |= measure_places(trees, [load() for load in REPLAYS.values()], directory)
    print(costs_table({"rows": rows}))
    print(f"\nRatios are to {args.before}. {note}")


def _parse_args() -> argparse.Namespace:
    names = [*in_process_work.OPERATIONS, *REPLAYS, PLACES]
    groups = {"apply": [*in_process_work.COMMANDS], "jobs": LIBRARIES}
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.costs",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--before", default=RELEASE, help="a folder or a revision (default: %(default)s)"
    )
    parser.add_argument("--after", default=str(ROOT), help="likewise (default: this tree)")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=[*names, *groups],
        default=names,
        metavar="OPERATION",
        help=f"any of {', '.join(names)}; or apply for all commands, and jobs for all libraries",
    )
    parser.add_argument("--repeat", action="store_true", help="check that the counts repeat")
    args = parser.parse_args()
    args.only = {name for each in args.only for name in groups.get(each, [each])}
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
