"""Measures loads under which connections to nodes are opened just when a request is urgent.

    python -m benchmarks.recovery
    python -m benchmarks.recovery --load site,workers --fault kill --way pool --runs 3
    python -m benchmarks.recovery --load visits --tree . --tree ../before

- ``site``: 8 processes, each with a proxy and with 25 threads that share one ``redis.Redis`` without
  a timeout, send 150 increments a second in all. When calls stall, redis-py opens a connection for
  each waiting thread. The nodes have a password, and TLS with P-384.
- ``workers``: 1,000 workers block in BRPOP behind one proxy, and a producer pushes 100 jobs a second.
  In ``start``, 999 of them join the first one. They count as blocked when 990 are at one moment.
- ``visits``: 4 threads send 2,000 GETs in all, each on a new connection with redis-py's default
  handshake. The processor time is that of the proxy and all nodes.
- ``distant``: 200 clients of redis-benchmark send INCR without a pause, through a new proxy whose
  round trip to the nodes takes 20 ms. The relay that adds this delay needs Linux.

The way is ``pool`` for ``kv-proxy --pool``, ``proxy`` for ``kv-proxy``, or ``kvstore.redis`` without a
proxy. Only ``site`` has TLS and a password. Each run has a new cluster, and the ways and trees take
turns. ``harness/recovery_loads.py`` has the loads.
"""

import argparse
import itertools
import resource
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from benchmarks.harness import recovery_loads
from benchmarks.harness.recovery_loads import LIBRARY, PROXY_FLAGS, SIGNALS, Run
from benchmarks.harness.report import (
    chosen_names,
    machine_facts,
    print_progress,
    report,
)
from benchmarks.harness.systems import ROOT, scratch_directory, source_tree

EVENTS: Final = ("start", *SIGNALS)
WAYS: Final = (*PROXY_FLAGS, LIBRARY)


class Load(NamedTuple):
    """A load, with the events and ways that apply to it."""

    measure: Callable[[Run], dict[str, float]]
    events: Sequence[str]
    ways: Sequence[str]


LOADS: Final = {
    "site": Load(recovery_loads.measure_site, [*SIGNALS], WAYS),
    "workers": Load(recovery_loads.measure_workers, EVENTS, WAYS),
    "visits": Load(recovery_loads.measure_visits, [""], [*PROXY_FLAGS]),
    "distant": Load(recovery_loads.measure_distant, [""], [*PROXY_FLAGS]),
}


def measure(name: str, args: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield the names and figures of each chosen run of this load."""
    load = LOADS[name]
    events = [event for event in load.events if not event or event in args.fault]
    ways = [way for way in load.ways if way in args.way]
    trees = args.tree or [ROOT]
    for event, _, way, tree in itertools.product(events, range(args.runs), ways, trees):
        with scratch_directory() as directory:
            found = load.measure(Run(event, way, tree, directory))
        figures = {figure: round(value, 3) for figure, value in found.items()}
        names = {
            "load": name,
            "event": event,
            "way": way,
            "tree": "" if tree == ROOT else tree.name,
        }
        print_progress(f"{', '.join(filter(None, names.values()))}: {figures}")
        yield {**names, "figures": figures}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.recovery",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    choices = {"load": [*LOADS], "fault": EVENTS, "way": WAYS}
    for flag, names in choices.items():
        parser.add_argument(f"--{flag}", metavar="NAME,...", help=f"which of {','.join(names)}")
    parser.add_argument("--runs", type=int, default=5, help="of each row (default: %(default)s)")
    parser.add_argument(
        "--tree",
        type=source_tree,
        action="append",
        help="the checkout of the nodes, the proxy and the library; may be repeated",
    )
    args = parser.parse_args()
    if args.runs < 1:
        parser.error("--runs must be positive")
    for flag, names in choices.items():
        setattr(args, flag, chosen_names(parser, getattr(args, flag), names))
    return args


def main() -> None:
    args = parse_arguments()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with scratch_directory() as directory:
        machine = machine_facts(directory)
    runs = [run for name in args.load for run in measure(name, args)]
    if not runs:
        raise SystemExit("none of these loads has such a fault and such a way: see --help")
    report("recovery", machine, {"runs": runs})


if __name__ == "__main__":
    main()
