"""Compares the speed of two source trees of this project, alternating between them.

    git worktree add ../before HEAD~3
    python -m benchmarks.change ../before .

For each tree it starts three nodes, with the code of that tree and default settings, and fills them
with the same keys. Then redis-benchmark, or ``session_load.py`` for writes in a session, loads one
cluster after the other, round after round.

The table shows medians over the rounds: requests per second, and the processor time that a request
takes on the primary and on each secondary, in microseconds. Trust the processor time more: other
programs on the machine hardly change it.

A ratio is new to old: above 1 more requests, or more time. It is the median of the ratios of each
round, so that a slow minute does not count, and may differ a little from that of the medians.
"""

import argparse
import statistics
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack

from benchmarks.harness.doc_tables import format_number, markdown_table
from benchmarks.harness.report import add_only_option, print_progress
from benchmarks.harness.systems import KVCluster, scratch_directory, source_tree
from benchmarks.harness.workload import IN_SESSION, WORKLOADS, Cost, LoadError, Workload
from cluster_manager import ManagerError

KEYS = 100_000
ALL_WORKLOADS = (*WORKLOADS, IN_SESSION)

# The columns of the table, by their field in Cost.
FIGURES = {"rps": "requests/s", "primary_us": "primary, µs", "secondary_us": "secondary, µs"}

Pair = tuple[Cost, Cost]  # the old and the new tree in one round


def main() -> int:
    args = _parse_args()
    try:
        if reason := KVCluster().missing_dependency():
            raise LoadError(f"{reason} (on Debian it comes with redis-tools)")
        with scratch_directory() as directory, ExitStack() as stack:
            clusters = []
            for name, tree in (("old", args.old), ("new", args.new)):
                print_progress(f"three nodes start with the code in {tree}, and get {KEYS:,} keys")
                cluster = KVCluster(tree=tree)
                stack.callback(cluster.stop)
                cluster.start(directory / name)
                cluster.fill(KEYS)
                clusters.append(cluster)
            pairs = measure(clusters, args.only, args.rounds, args.seconds)
    except (LoadError, ManagerError, OSError) as error:
        print(f"change: {error}", file=sys.stderr)
        return 1
    print(format_table(pairs))
    return 0 if pairs else 1


def measure(
    clusters: Sequence[KVCluster], workloads: Sequence[Workload], rounds: int, seconds: float
) -> Mapping[Workload, Sequence[Pair]]:
    """Load the old and the new cluster alternately, swapping their order each round."""
    pairs: dict[Workload, list[Pair]] = {}
    for number in range(rounds):
        for workload in workloads:
            order = clusters if number % 2 == 0 else clusters[::-1]
            try:
                costs = {c: c.measure_cost(workload, KEYS, seconds) for c in order}
            except LoadError as error:
                print_progress(
                    f"round {number + 1} of {rounds}: {workload.title} is left out: {error}"
                )
                continue
            old, new = (costs[cluster] for cluster in clusters)
            pairs.setdefault(workload, []).append((old, new))
            rps = f"{old.rps:,.0f} -> {new.rps:,.0f} requests/s"
            print_progress(f"round {number + 1} of {rounds}: {workload.title}: {rps}")
    return pairs


def format_table(pairs: Mapping[Workload, Sequence[Pair]]) -> str:
    """Format each figure of the old tree, of the new tree, and their ratio as Markdown."""
    heads = ["old -> new"]
    for title in FIGURES.values():
        heads += [title, "ratio"]
    rows = []
    for workload, rounds in pairs.items():
        row = [workload.title]
        for name in FIGURES:
            olds, news = ([getattr(pair[tree], name) for pair in rounds] for tree in (0, 1))
            ratio = statistics.median(n / o if o else 1 for o, n in zip(olds, news, strict=True))
            old, new = (format_number(statistics.median(figures)) for figures in (olds, news))
            row += [f"{old} -> {new}", f"{ratio:.2f}"]
        rows.append(row)
    return markdown_table(heads, rows)


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.change",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "old", type=source_tree, metavar="OLD", help="the folder with the code before"
    )
    parser.add_argument(
        "new", type=source_tree, metavar="NEW", help="the folder with the code after"
    )
    parser.add_argument("--rounds", type=int, default=5, help="(default: %(default)s)")
    parser.add_argument(
        "--seconds", type=float, default=2.0, help="of each run (default: %(default)s)"
    )
    add_only_option(parser, {workload.name: workload for workload in ALL_WORKLOADS})
    args = parser.parse_args()
    if args.rounds < 1 or args.seconds <= 0:
        parser.error("--rounds and --seconds must be more than 0")
    return args


if __name__ == "__main__":
    sys.exit(main())
