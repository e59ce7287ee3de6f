"""Switches each timing heuristic off alone, and measures it on the load that it exists for.

    python -m benchmarks.heuristics --only spare

For each heuristic it copies the source, replaces the lines that decide, and starts three nodes of
each version. The two clusters take turns. A gain is the median of the rounds' ratios: above 1 the
heuristic helps. The row "nothing" compares equal code, and so shows the noise. It takes 20 minutes.

docs/adr/0050-each-heuristic-earns-its-place.md has the rule and the results.
"""

import argparse
import resource
import shutil
import statistics
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.harness import heuristic_loads as loads
from benchmarks.harness.doc_tables import markdown_table
from benchmarks.harness.heuristic_loads import Load
from benchmarks.harness.report import print_progress
from benchmarks.harness.systems import ROOT, KVCluster, require_programs, scratch_directory
from benchmarks.harness.workload import LoadError
from cluster_manager import ManagerError

SOURCE_PATTERNS: Final = ("kvstore", "raft", "*.py")


class Heuristic(NamedTuple):
    """A heuristic, the edit that switches it off, and the loads that it should help."""

    name: str
    path: str
    replacements: Mapping[str, str]
    loads: Sequence[Load]


_POLICY: Final = "raft/core/replication_policy.py"
_DRIVER: Final = "raft/driver/driver.py"
_BLOCKED_CLIENTS: Final = "kvstore/node/feeds/blocking/blocked_clients.py"

HEURISTICS: Final = (
    Heuristic("nothing", _DRIVER, {}, [loads.sets(1), loads.jobs(1)]),
    Heuristic(
        "delayed commit notice",
        _POLICY,
        {"commit_due_s = self._committed_s + DELAY_S": "pass"},
        [loads.sets(1), loads.sets(4)],
    ),
    Heuristic(
        "spare followers",
        _POLICY,
        {"delay_end_s = min(commit_late_s, progress.delay_end_s)": "pass"},
        [loads.sets(1), loads.sets(4)],
    ),
    Heuristic(
        "shared pop acknowledgments",
        "kvstore/node/feeds/blocking/pop_acks.py",
        {"ACK_DELAY_S: Final = 0.01": "ACK_DELAY_S: Final = 0.0"},
        [loads.jobs(1), loads.jobs(4)],
    ),
    Heuristic(
        "early pops",
        _BLOCKED_CLIENTS,
        {"if not self.count or self._ready_keys:": "if True:"},
        [loads.jobs(1), loads.jobs(4)],
    ),
    Heuristic(
        "delayed barrier of a blocking pop",
        _BLOCKED_CLIENTS,
        {"client.state is NEW and self._node.is_leader and": "False and"},
        [loads.jobs(1)],
    ),
    Heuristic(
        "flush before applying",
        _DRIVER,
        {"            self._flush_core()": "            pass"},
        [loads.SLOW_WRITE],
    ),
    Heuristic(
        "second poll",
        _DRIVER,
        {"loop.poll_now()": "pass"},
        [loads.sets(4), loads.sets(50)],
    ),
    Heuristic(
        "shared admission of simple commands",
        "kvstore/node/execution/routing.py",
        {"may_skip_admission and (request := _take_simple(": "False and (request := _take_simple("},
        [loads.hash_writes(50, 1), loads.hash_writes(4, 32)],
    ),
    Heuristic(
        "preadmitted calls of scripts",
        "kvstore/node/scripts/runner.py",
        {"preadmitted_commands(*checked)": "{}"},
        [loads.script_calls(20, 50), loads.script_calls(500, 4)],
    ),
    Heuristic(
        "token buckets",
        "raft/transport/pacer.py",
        {"is_queued = not (self._tokens or self._is_closed)": "is_queued = False"},
        [loads.BURST_OF_CLIENTS],
    ),
    Heuristic(
        "pacing of saves",
        "kvstore/node/persistence/background_work.py",
        {"and self._can_wait():": "and False:"},
        [loads.STEADY],
    ),
)


def source_without(heuristic: Heuristic) -> str:
    """The heuristic's file with it switched off. Raises LoadError if its edit no longer fits."""
    text = (ROOT / heuristic.path).read_text(encoding="utf-8")
    for old, new in heuristic.replacements.items():
        if text.count(old) != 1:
            raise LoadError(f"{heuristic.path} must have {old!r} once: update HEURISTICS")
        text = text.replace(old, new)
    return text


def _copy_source(tree: Path) -> None:
    tree.mkdir(parents=True)
    for path in (each for pattern in SOURCE_PATTERNS for each in ROOT.glob(pattern)):
        copy: Callable[[Path, Path], object] = shutil.copytree if path.is_dir() else shutil.copy
        copy(path, tree / path.name)


def measure(heuristic: Heuristic, directory: Path) -> Iterator[list[str]]:
    """Yield a row of the table for each of the heuristic's loads."""
    for name in ("with", "without"):
        _copy_source(directory / name)
    (directory / "without" / heuristic.path).write_text(source_without(heuristic), encoding="utf-8")
    with ExitStack() as stack:
        clusters = []
        for name in ("with", "without"):
            clusters.append(cluster := KVCluster(tree=directory / name))
            stack.callback(cluster.stop)
            cluster.start(directory / name / "data")
        for load in heuristic.loads:
            gains = [_gain(load, clusters, node) for node in load.nodes]
            row = [heuristic.name, load.title, *gains, ""][:4]
            print_progress(", ".join(row))
            yield row


def _gain(load: Load, clusters: Sequence[KVCluster], node: int) -> str:
    """The median gain and its quartiles, with the load's clients at this node."""
    ports = {cluster: loads.ports_of(cluster) for cluster in clusters}
    ratios = []
    for number in range(load.rounds):
        order = clusters[::-1] if number % 2 else clusters
        costs = {cluster: load.measure(ports[cluster], node) for cluster in order}
        ratios.append(costs[clusters[1]] / costs[clusters[0]])
    low, median, high = statistics.quantiles(ratios, method="inclusive")
    return f"{median:.2f} ({low:.2f}-{high:.2f})"


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.heuristics",
        description=__doc__,
        epilog=f"heuristics: {', '.join(each.name for each in HEURISTICS)}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", default="", metavar="WORD", help="those with WORD in their name")
    word = parser.parse_args().only
    if not (chosen := [each for each in HEURISTICS if word in each.name]):
        parser.error(f"no heuristic has {word!r} in its name: --help lists them")
    require_programs("redis-benchmark")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 4 * loads.BURST_CLIENTS), files_max))
    rows: list[list[str]] = []
    try:
        for heuristic in chosen:
            with scratch_directory() as directory:
                rows += measure(heuristic, directory)
    except (LoadError, ManagerError, OSError) as error:
        print(f"heuristics: {error}", file=sys.stderr)
        return 1
    print(markdown_table(["heuristic", "load", "gain at the primary", "at a secondary"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
