"""Measures what applications that use Redis' client libraries see while the primary fails.

    python -m benchmarks.redis_clients
    python -m benchmarks.redis_clients --only learner,sentinel --fault SIGSTOP

For each kind of client there is a program with each library, unmodified and with default settings,
that increments counters without a pause: ``incrementer.py`` and its like. During that time the
primary is killed, stopped, suspended and failed over, and all voters are restarted.

- ``plain`` clients know the address of one node, which may be the one that fails.
- ``learner`` is a plain client as well, but of a learner on the same machine.
- ``kv-proxy`` is a plain client of a proxy, which is connected to the primary.
- ``sentinel`` and ``cluster`` clients know all nodes.
- ``kvstore.redis``, sync and asyncio, knows all nodes too, and is connected to the primary.

Then the same happens to Redis with Sentinel, as far as it has such clients. It has the settings of
Sentinel's example with three machines: see ``harness/failing_clusters.py``.

A library that is not installed (see ``harness/libraries.py``) is skipped.

With ``--site`` the clients are those of ``harness/site_load.py``: hundreds of connections of the
installed redis-py, with a password, and over TLS with each of two key exchange groups.

    python -m benchmarks.redis_clients --site
    python -m benchmarks.redis_clients --site --only kv-proxy --fault kill,restart --threads 250
    python -m benchmarks.redis_clients --site --only kvstore.redis --tree . --tree ../before
"""

import argparse
import itertools
import resource
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import psutil

from benchmarks.harness.call_outcomes import FaultRound, ImpactSummary, impact_per_round
from benchmarks.harness.failing_clusters import (
    ClientsNodeLeads,
    FailingCluster,
    RedisWithSentinel,
    ThisStore,
    WithLearner,
    WithProxy,
)
from benchmarks.harness.incrementers import Incrementer, Library, read_counters
from benchmarks.harness.libraries import from_npm, from_pypi, install_available, phpredis, ruby_gem
from benchmarks.harness.report import (
    add_record_option,
    chosen_names,
    machine_facts,
    print_progress,
    report,
)
from benchmarks.harness.site_load import TLS_GROUPS, Load, Site, create_security, prefer_tls_group
from benchmarks.harness.systems import (
    ROOT,
    require_programs,
    scratch_directory,
    source_tree,
    wait_until,
)
from kvstore.settings.address import Address

KINDS: Final = (*WithLearner.clients, *WithProxy.clients, *ClientsNodeLeads.clients)
CALM_S: Final = 1.0  # before each fault
FOLLOW_S: Final = 2.0  # for clients to find the new primary, before the old one is back
# The same for each system: a client without a timeout waits until the hang is over.
HANG_S: Final = 10.0
LIBRARY_ROUNDS: Final = 4
ERRORS_SHOWN: Final = 3  # of each round


# ---- Faults --------------------------------------------------------------------------------------
# Each returns the node that failed; None if none did.


def transfer_leadership(cluster: FailingCluster) -> None:
    cluster.transfer_leadership()


def kill(cluster: FailingCluster) -> Address:
    return _stop_primary(cluster, signal.SIGKILL)


def terminate(cluster: FailingCluster) -> Address:
    return _stop_primary(cluster, signal.SIGTERM)


def _stop_primary(cluster: FailingCluster, by: signal.Signals) -> Address:
    primary = cluster.primary()
    _stop_process(cluster.process(primary), by)
    _await_new_primary(cluster, primary)
    return primary


def _stop_process(process: psutil.Process, by: signal.Signals) -> None:
    process.send_signal(by)
    process.wait()


def _await_new_primary(cluster: FailingCluster, old: Address) -> None:
    """Wait until there is another primary, and the clients have had time to find it."""
    wait_until(lambda: cluster.primary() != old, "another primary")
    time.sleep(FOLLOW_S)


def suspend(cluster: FailingCluster) -> Address:
    """Let the primary hang for ``HANG_S``, with its connections open."""
    primary = cluster.primary()
    hang(cluster, primary)
    return primary


def hang(cluster: FailingCluster, *nodes: Address) -> None:
    """Suspend these nodes for ``HANG_S``."""
    with ExitStack() as stack:
        for process in [cluster.process(node) for node in nodes]:
            process.suspend()
            stack.callback(process.resume)
        time.sleep(HANG_S)


def restart(cluster: FailingCluster) -> Address:
    """Restart the longest-running node, as upgrades do. A primary transfers leadership first."""
    node = min(cluster.nodes, key=lambda node: cluster.process(node).create_time())
    if node == cluster.primary():
        cluster.transfer_leadership()
    _stop_process(cluster.process(node), signal.SIGTERM)
    return node


FAULTS: Final[Mapping[str, Callable[[FailingCluster], Address | None]]] = {
    "kill -9": kill,
    "SIGTERM": terminate,
    "SIGSTOP": suspend,
    "FAILOVER": transfer_leadership,
    "restart": restart,
}
COMPARED: Final = ("kill -9", "SIGSTOP", "FAILOVER")  # with Redis, where each takes 20 s


def suspend_and_rejoin(cluster: FailingCluster) -> None:
    """Also wait until the old primary follows the new one: Redis takes writes there until then."""
    suspend(cluster)
    cluster.restart_stopped_nodes()


SITE_FAULTS: Final[Mapping[str, Callable[[FailingCluster], object]]] = {
    "kill": kill,
    "freeze": suspend_and_rejoin,
    "restart": lambda cluster: cluster.restart_in_turn(),
}
# The cluster and the kind of client, by the name of their row.
SITE_CLIENTS: Final[Mapping[str, tuple[type[FailingCluster], str]]] = {
    "kv-proxy": (ThisStore, "kv-proxy"),
    "kvstore.redis": (ThisStore, "kvstore.redis"),
    "sentinel": (ThisStore, "sentinel"),
    "redis": (RedisWithSentinel, "sentinel"),
}


# ---- The libraries -------------------------------------------------------------------------------


OWN_LIBRARIES: Final = [
    Library(name, (sys.executable, "-m", "benchmarks.clients.exactly_once_incrementer", mode))
    for name, mode in (("kvstore.redis", "sync"), ("kvstore.redis.asyncio", "asyncio"))
]


INSTALLERS: Final = {
    "redis-py 6": from_pypi("redis", 6),
    "redis-py 8": from_pypi("redis", 8),
    "ioredis": from_npm("ioredis"),
    "node-redis": from_npm("redis"),
    "phpredis": phpredis,
    "redis-rb 4": ruby_gem("redis", 4),
}


def install_libraries(directory: Path) -> Iterator[Library]:
    """Yield the libraries that are to be had, each named with its major version."""
    for name, (version, command) in install_available(INSTALLERS, directory, "incrementer"):
        choice = [name] if command[0] == "node" else []  # one program has both libraries
        yield Library(f"{name.split()[0]} {version.partition('.')[0]}", [*command, *choice])


# ---- The clients ---------------------------------------------------------------------------------


def start_incrementers(
    cluster: FailingCluster, libraries: Sequence[Library], kinds: Sequence[str]
) -> Iterator[Incrementer]:
    """Start a client of each kind with each library. Plain ones spread over the nodes."""
    for kind in kinds:
        for number, library in enumerate(libraries):
            known = cluster.addresses_for_client(kind, number)
            yield Incrementer(f"{kind}:{number}", library, kind, known)


# ---- Measuring -----------------------------------------------------------------------------------


def measure(
    cluster: FailingCluster,
    libraries: Sequence[Library],
    kinds: Sequence[str],
    counts: Mapping[str, int],
) -> Iterator[dict[str, object]]:
    """Run clients of these kinds while each fault is injected the given number of times."""
    rounds = []
    with ExitStack() as stack:
        programs = []
        for program in start_incrementers(cluster, libraries, kinds):
            stack.callback(program.stop)
            programs.append(program)
        wait_until(lambda: all(program.calls for program in programs), "a program")
        for fault, count in counts.items():
            for number in range(1, count + 1):
                began_s = time.monotonic()
                time.sleep(CALM_S)
                node = FAULTS[fault](cluster)
                cluster.restart_stopped_nodes()
                rounds.append(FaultRound(fault, began_s, node))
                print_progress(
                    f"{cluster.name}, {' and '.join(kinds)} clients: {fault}, {number} of {count}"
                )
                for error in errors_at_healthy_nodes(programs, rounds[-1]):
                    print_progress(f"    {error}")
        time.sleep(CALM_S)
        end_s = time.monotonic()
    values = read_counters(cluster, [call.key for program in programs for call in program.calls])
    summaries: defaultdict[tuple[str, ...], ImpactSummary] = defaultdict(ImpactSummary)
    for program in programs:
        found = impact_per_round(program.calls, rounds, values, end_s)
        for number, (each, own) in enumerate(zip(rounds, found, strict=True)):
            its_node = "fails" if program.node == each.node else "lives"
            if program.node is None:
                its_node = ""  # it knows all nodes
            key = (program.kind, its_node, program.library, each.fault)
            summaries[key].add(number, own)
    for (kind, its_node, library, fault), summary in summaries.items():
        names = {"system": cluster.name, "kind": kind, "node": its_node, "library": library}
        yield {**names, "fault": fault, **vars(summary)}


def errors_at_healthy_nodes(programs: Iterable[Incrementer], last: FaultRound) -> list[str]:
    """A few errors since this round began, of plain clients whose node did not fail."""
    return [
        f"{program.library} at {program.node}: {call.error}"
        for program in programs
        if program.node not in (None, last.node)
        for call in program.calls
        if call.error and call.began_s > last.began_s
    ][:ERRORS_SHOWN]


def measure_libraries(args: argparse.Namespace) -> None:
    """Measure a few connections of each library, and report the results."""
    rounds = args.rounds or LIBRARY_ROUNDS
    programs: list[Mapping[str, object]] = []
    if {*args.only} & {*RedisWithSentinel.clients}:
        require_programs("redis-server")
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        needs_others = set(args.only) - set(ClientsNodeLeads.clients)
        others = list(install_libraries(directory)) if needs_others else []
        for cluster, faults, libraries in (
            (WithLearner(), FAULTS, others),
            (WithProxy(), FAULTS, others),
            (ClientsNodeLeads(), FAULTS, OWN_LIBRARIES),
            (RedisWithSentinel(), COMPARED, others),
        ):
            kinds = [kind for kind in cluster.clients if kind in args.only]
            counts = {fault: rounds for fault in faults if fault in args.fault}
            if not (kinds and counts and libraries):
                continue
            cluster.start(directory / type(cluster).__name__)
            try:
                programs += measure(cluster, libraries, kinds, counts)
            finally:
                cluster.stop()
    programs.sort(key=lambda program: [*FAULTS].index(str(program["fault"])))
    names = sorted({str(program["library"]) for program in programs})
    note = f"Each fault was injected {rounds} times. The libraries are {', '.join(names)}."
    report("redis_clients", machine, {"programs": programs}, is_recorded=args.record, note=note)


# ---- A site --------------------------------------------------------------------------------------


def measure_site_row(
    client: str, fault: str, tls_group: str, tree: Path, load: Load, rounds: int
) -> dict[str, Any]:
    """Return the worst wait and errors of the rounds, and their lost and duplicate writes in all."""
    system, kind = SITE_CLIENTS[client]
    summary, moves = ImpactSummary(), []
    for number in range(rounds):
        began_s = time.monotonic()
        with scratch_directory() as directory, prefer_tls_group(tls_group, directory):
            cluster = system(create_security(directory / "certs"), tree)
            impact, own_moves = Site(cluster, kind, load, directory).measure(SITE_FAULTS[fault])
        summary.add(number, impact)
        moves += own_moves
        print_progress(
            f"{client}, {fault}, {tls_group}, {tree.name}: waited {impact.wait_s:.2f} s, "
            f"{impact.errors} errors, moves {own_moves} (measured in {time.monotonic() - began_s:.0f} s)"
        )
    names = {"client": client, "fault": fault, "tree": "" if tree == ROOT else tree.name}
    return {**names, "tls_group": tls_group, **vars(summary), "moves": moves}


def measure_site(args: argparse.Namespace) -> None:
    """Measure the chosen rows of a site's table, and report the results."""
    load, trees = Load(args.processes, args.threads, args.rate), args.tree or [ROOT]
    if "redis" in args.only:
        require_programs("redis-server")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with scratch_directory() as directory:
        machine = machine_facts(directory)
    rows = [
        measure_site_row(client, fault, group, tree, load, args.rounds or 1)
        for fault, client, tree, group in itertools.product(
            args.fault, args.only, trees, TLS_GROUPS
        )
        if client != "redis" or tree == trees[0]
    ]
    report("site", machine, {"load": load._asdict(), "runs": rows})


# ---- The program ---------------------------------------------------------------------------------


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--rounds",
        type=int,
        help=f"how often each fault comes: {LIBRARY_ROUNDS} times, or once at a site",
    )
    parser.add_argument(
        "--only",
        metavar="KIND,...",
        help=f"which clients of {','.join(KINDS)}; at a site, of {','.join(SITE_CLIENTS)}",
    )
    parser.add_argument(
        "--fault",
        metavar="FAULT,...",
        help=f"which of {','.join(FAULTS)}; at a site, of {','.join(SITE_FAULTS)}",
    )
    add_record_option(parser)
    site, usual = parser.add_argument_group("a site"), Load()
    site.add_argument("--site", action="store_true", help="measure a site, not each library")
    site.add_argument("--processes", type=int, default=usual.processes, help="of the application")
    site.add_argument("--threads", type=int, default=usual.threads, help="of each process")
    site.add_argument("--rate", type=int, default=usual.rate, help="requests a second, in all")
    site.add_argument(
        "--tree",
        type=source_tree,
        action="append",
        help="the checkout of the nodes, the proxy and the library; may be repeated",
    )
    args = parser.parse_args()
    if not args.site and (args.tree or Load(args.processes, args.threads, args.rate) != usual):
        parser.error("--tree, --processes, --threads and --rate need --site")
    if args.site and args.record:
        parser.error("the manual has no table of a site: leave out --record")
    args.only = chosen_names(parser, args.only, SITE_CLIENTS if args.site else KINDS)
    args.fault = chosen_names(parser, args.fault, SITE_FAULTS if args.site else FAULTS)
    return args


def main() -> None:
    args = parse_arguments()
    if args.site:
        measure_site(args)
    else:
        measure_libraries(args)


if __name__ == "__main__":
    main()
