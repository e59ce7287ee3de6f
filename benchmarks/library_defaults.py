"""Counts what the default settings of Redis' client libraries cost behind kv-proxy.

    python -m benchmarks.library_defaults --record
    python -m benchmarks.library_defaults --only redis-rb,Sidekiq --fault primary,majority
    python -m benchmarks.library_defaults --tree ../before --rounds 1

Each library runs the workloads of ``clients/shop.py`` through one proxy, with its default settings.
If docs/PROXY.md advises other settings, it also runs with those. Meanwhile nodes are killed, hang
and restart. The results are failed calls, lost and duplicate writes, and acknowledged writes that an
earlier, abandoned one has overwritten.

A library that is not installed (see ``harness/libraries.py``) is skipped, and ``--record`` then
drops its row from the manual. The gems of Debian 12 are too old. Unpack Debian 13's ruby-sidekiq,
ruby-redis and their dependencies, and add their ``rubygems-integration/all`` to ``GEM_PATH``.
"""

import argparse
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from benchmarks.harness import libraries
from benchmarks.harness.call_outcomes import Call, FaultRound, count_outcomes
from benchmarks.harness.failing_clusters import WithProxy
from benchmarks.harness.incrementers import ReportingProgram, read_values
from benchmarks.harness.library_tables import LIBRARY_DEFAULTS, ONE_NODE_HANGS
from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import ROOT, scratch_directory, source_tree, wait_until
from benchmarks.redis_clients import CALM_S, FOLLOW_S, chosen_names, hang, kill, suspend

ROUNDS: Final = 3
DRAIN_S_MAX: Final = 40  # for workers to do the last jobs; BullMQ retries a stalled one after 30 s
WRITES: Final = ("count", "pay")


class Shop(NamedTuple):
    """How a row of the table is measured."""

    install: libraries.Installer
    library: str  # as the program calls it
    workloads: Sequence[str] = WRITES


SHOPS: Final = {
    "redis-py": Shop(libraries.from_pypi("redis", 8), "redis-py"),
    "valkey-glide": Shop(libraries.from_pypi("valkey-glide-sync", 2), "valkey-glide"),
    "ioredis": Shop(libraries.from_npm("ioredis"), "ioredis"),
    "node-redis": Shop(libraries.from_npm("redis"), "node-redis"),
    "BullMQ": Shop(libraries.from_npm("bullmq", needs=["ioredis"]), "ioredis", ["enqueue"]),
    "redis-rb": Shop(libraries.ruby_gem("redis", 5), "redis-rb"),
    "Sidekiq": Shop(libraries.ruby_gem("sidekiq", 7), "Sidekiq", ["enqueue"]),
    "phpredis": Shop(libraries.phpredis, "phpredis"),
    "go-redis": Shop(libraries.go_redis, "go-redis"),
    "subscriber": Shop(libraries.from_pypi("redis", 8), "redis-py", ["publish"]),
}


# ---- Faults --------------------------------------------------------------------------------------
# Before each, the proxy's node is the primary. The proxy stays there when it hands over.


def hang_own_secondary(cluster: WithProxy) -> None:
    own = cluster.primary()
    cluster.transfer_leadership()
    time.sleep(CALM_S)
    hang(cluster, own)


def hang_primary_behind_secondary(cluster: WithProxy) -> None:
    cluster.transfer_leadership()
    time.sleep(CALM_S)
    suspend(cluster)


def hang_both_secondaries(cluster: WithProxy) -> None:
    hang(cluster, *{*cluster.nodes} - {cluster.primary()})


FAULTS: Final[Mapping[str, Callable[[WithProxy], object]]] = {
    "kill": kill,
    "primary": suspend,
    "secondary": hang_own_secondary,
    "behind": hang_primary_behind_secondary,
    "majority": hang_both_secondaries,
    "restart": WithProxy.restart_in_turn,
}


# ---- Measuring -----------------------------------------------------------------------------------


class Client(NamedTuple):
    """A library with its settings."""

    library: str
    version: str
    settings: str  # "default" or "patient"


def start_shops(
    cluster: WithProxy, installed: Mapping[str, libraries.Installed]
) -> Iterator[tuple[Client, ReportingProgram]]:
    """Start a program for each library, each of its settings and each of its workloads."""
    (proxy,) = cluster.addresses_for_client("kv-proxy", 0)
    for name, (version, command) in installed.items():
        shop = SHOPS[name]
        if name == "subscriber":  # its row is about the subscription, not the publisher's timeout
            variants = ["patient"]
        else:
            variants = ["default", "patient"] if LIBRARY_DEFAULTS[name].cure else ["default"]
        for settings in variants:
            for workload in shop.workloads:
                prefix = f"{name}:{settings}:{workload}"
                argv = [*command, shop.library, settings, workload, prefix, str(proxy)]
                yield Client(name, version, settings), ReportingProgram(argv)


def await_calls_after(programs: Iterable[ReportingProgram], time_s: float) -> None:
    """Wait until each program has ended a call that began after this time."""
    for program in programs:

        def has_called(program: ReportingProgram = program) -> bool:
            return bool(program.calls) and program.calls[-1].began_s > time_s

        program.check_running()
        wait_until(has_called, " ".join(program.argv))


def drained_values(cluster: WithProxy, calls: Sequence[Call]) -> dict[str, bytes]:
    """Return what the keys hold, once workers have done all acknowledged jobs or had time to."""
    keys = [*{call.stored_key for call in calls}]
    # Messages are not queued, so nobody waits for a missing one.
    due = {call.stored_key for call in calls if not call.error and ":enqueue:" in call.key}
    deadline_s = time.monotonic() + DRAIN_S_MAX
    while True:
        time.sleep(CALM_S)
        values = read_values(cluster, keys)
        if due <= values.keys() or time.monotonic() > deadline_s:
            return values


def measure(
    cluster: WithProxy, installed: Mapping[str, libraries.Installed], faults: Sequence[str]
) -> Iterator[dict[str, Any]]:
    """Inject these faults in turn, and yield the counts of each client for each kind of fault."""
    rounds: list[FaultRound] = []
    programs: dict[ReportingProgram, Client] = {}
    with ExitStack() as stack:
        for client, program in start_shops(cluster, installed):
            stack.callback(program.stop)
            programs[program] = client
        await_calls_after(programs, 0.0)
        for number, fault in enumerate(faults, 1):
            rounds.append(FaultRound(fault, time.monotonic(), None))
            time.sleep(CALM_S)
            FAULTS[fault](cluster)
            time.sleep(FOLLOW_S)  # a node that wakes executes what it was sent
            cluster.restart_stopped_nodes()
            await_calls_after(programs, time.monotonic())
            print_progress(f"{fault}: fault {number} of {len(faults)}")
            print_errors(programs, rounds[-1].began_s)
        calls = {program: [*program.calls] for program in programs}
        values = drained_values(cluster, [call for own in calls.values() for call in own])
    totals: defaultdict[tuple[Client, str], Counter[str]] = defaultdict(Counter)
    for program, client in programs.items():
        found = count_outcomes(calls[program], rounds, values)
        for each, counts in zip(rounds, found, strict=True):
            totals[client, each.fault].update(counts)
    for (client, fault), counts in totals.items():
        yield {**client._asdict(), "fault": fault, **counts}


def print_errors(programs: Mapping[ReportingProgram, Client], since_s: float) -> None:
    """Print the first error of each client since that time."""
    first: dict[Client, str] = {}
    for program, client in programs.items():
        for call in program.calls:
            if call.error and call.ended_s > since_s:
                first.setdefault(client, call.error)
    for client, error in first.items():
        print_progress(f"    {client.library}, {client.settings}: {error[:120]}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="how often each fault comes")
    parser.add_argument("--only", metavar="LIBRARY,...", help=f"which of {','.join(SHOPS)}")
    parser.add_argument("--fault", metavar="FAULT,...", help=f"which of {','.join(FAULTS)}")
    parser.add_argument(
        "--tree", type=source_tree, default=ROOT, help="the checkout of the nodes and the proxy"
    )
    add_record_option(parser)
    args = parser.parse_args()
    if args.record and (args.tree, args.rounds) != (ROOT, ROUNDS):
        parser.error("--record is for the manual's tables: leave out --tree and --rounds")
    args.only = chosen_names(parser, args.only, SHOPS)
    args.fault = chosen_names(parser, args.fault, FAULTS)
    return args


def main() -> None:
    args = parse_arguments()
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        installers = {name: SHOPS[name].install for name in args.only}
        installed = dict(libraries.install_available(installers, directory, "shop"))
        if not installed:
            return
        cluster = WithProxy(tree=args.tree)
        cluster.start(directory / "cluster")
        try:
            rows = [*measure(cluster, installed, args.fault * args.rounds)]
        finally:
            cluster.stop()
    note = (
        f"The counts are sums over {args.rounds * len(ONE_NODE_HANGS)} hangs of one node and "
        f"{args.rounds} hangs of two, measured with `python -m benchmarks.library_defaults`."
    )
    report("library_defaults", machine, {"runs": rows}, is_recorded=args.record, note=note)


if __name__ == "__main__":
    main()
