"""Measures what applications that use Redis' client libraries see while the primary fails.

    python -m benchmarks.redis_clients --record
    python -m benchmarks.redis_clients --only learner,sentinel --record
    python -m benchmarks.redis_clients --only kv-proxy,kvstore.redis --record
    python -m benchmarks.redis_clients --fault SIGSTOP --record

For each kind of client there is a program with each library, unmodified and with default settings,
that increments counters without a pause: ``incrementer.py`` and its like. During that time the
primary is killed, stopped, suspended and failed over, and all voters are restarted.

- ``plain`` clients know the address of one node, which may be the one that fails.
- ``learner`` is a plain client as well, but of a learner on the same machine.
- ``kv-proxy`` is a plain client of a proxy, which is connected to the primary.
- ``sentinel`` and ``cluster`` clients know all nodes.
- ``kvstore.redis``, sync and asyncio, knows all nodes too, and is connected to the primary.

Then the same happens to Redis with Sentinel, as far as it has such clients. Clients and faults that
are left out by ``--only`` or ``--fault`` keep the figures that were recorded before.

The libraries come from PyPI, npm and Debian (``php-redis`` and ``ruby-redis``).
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from operator import itemgetter
from pathlib import Path
from typing import Final, NamedTuple

import psutil
import redis

from benchmarks.harness import doc_tables
from benchmarks.harness.call_outcomes import Call, FaultRound, ImpactSummary, impact_per_round
from benchmarks.harness.failing_clusters import (
    ClientsNodeLeads,
    FailingCluster,
    RedisWithSentinel,
    WithLearner,
    WithProxy,
)
from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import require_programs, run_tool, scratch_directory, wait_until
from kvstore.settings.address import Address

CLIENTS: Final = Path(__file__).with_name("clients")
KINDS: Final = (*WithLearner.clients, *WithProxy.clients, *ClientsNodeLeads.clients)
CALM_S: Final = 1.0  # before each fault
FOLLOW_S: Final = 2.0  # for clients to find the new primary, before the old one is back
# The same for each system: a client without a timeout waits until the hang is over.
HANG_S: Final = 10.0
ERRORS_SHOWN: Final = 3  # of each round
KEYS_READ: Final = 10_000  # with one request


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
    process = cluster.process(primary)
    process.suspend()
    try:
        time.sleep(HANG_S)
    finally:
        process.resume()
    return primary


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


# ---- The libraries -------------------------------------------------------------------------------


class Library(NamedTuple):
    """A library, and the command that runs the incrementer with it."""

    name: str
    command: Sequence[str]


OWN_LIBRARIES: Final = [
    Library(name, (sys.executable, "-m", "benchmarks.clients.exactly_once_incrementer", mode))
    for name, mode in (("kvstore.redis", "sync"), ("kvstore.redis.asyncio", "asyncio"))
]


def install_libraries(directory: Path) -> Iterator[Library]:
    """Fetch the libraries for Python and Node.js into ``directory``. The others are there."""
    require_programs("npm", "php", "ruby", "redis-server")
    for major in (6, 8):
        target = directory / f"redis-py-{major}"
        pip = (sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
        subprocess.run([*pip, "--target", str(target), f"redis=={major}.*"], check=True)
        # A program finds what lies beside it before anything that is installed.
        shutil.copy(CLIENTS / "incrementer.py", target)
        yield _library("redis-py", str(major), sys.executable, str(target / "incrementer.py"))
    shutil.copy(CLIENTS / "incrementer.mjs", directory)
    npm = ("npm", "install", "--silent", "--no-audit", "--no-fund")
    subprocess.run([*npm, "ioredis", "redis"], cwd=directory, check=True)
    for name, package in (("ioredis", "ioredis"), ("node-redis", "redis")):
        manifest = json.loads((directory / "node_modules" / package / "package.json").read_text())
        command = ("node", str(directory / "incrementer.mjs"), name)
        yield _library(name, manifest["version"], *command)
    version = run_tool(["php", "-r", "echo phpversion('redis');"])
    yield _library("phpredis", version, "php", str(CLIENTS / "incrementer.php"))
    version = run_tool(["ruby", "-r", "redis", "-e", "print Redis::VERSION"])
    yield _library("redis-rb", version, "ruby", str(CLIENTS / "incrementer.rb"))


def _library(name: str, version: str, *command: str) -> Library:
    return Library(f"{name} {version.partition('.')[0]}", command)


# ---- The clients ---------------------------------------------------------------------------------


class Incrementer:
    """A running incrementer, and what it has reported."""

    def __init__(
        self, name: str, library: Library, kind: str, addresses: Sequence[Address]
    ) -> None:
        self.library = library.name
        self.kind = kind
        self.node = addresses[0] if len(addresses) == 1 else None  # the only one that it knows
        client = "plain" if self.node else kind
        self.calls: list[Call] = []
        self._process = subprocess.Popen(
            [*library.command, client, name, ",".join(map(str, addresses))],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # warnings of the libraries
            text=True,
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.calls.append(Call.parse(line))

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()
        self._reader.join()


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
    values = read_counters(
        cluster.primary(), [call.key for program in programs for call in program.calls]
    )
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


def read_counters(primary: Address, keys: Sequence[str]) -> dict[str, int]:
    """What the keys hold, without those that do not exist."""
    found: dict[str, int] = {}
    with redis.Redis(*primary) as client:
        for first in range(0, len(keys), KEYS_READ):
            asked = keys[first : first + KEYS_READ]
            values = zip(asked, client.mget(asked), strict=True)
            found |= {key: int(value) for key, value in values if value is not None}
    return found


def parse_kinds(text: str) -> list[str]:
    """Parse a comma-separated list of client kinds."""
    kinds = text.split(",")
    if unknown := set(kinds) - set(KINDS):
        raise argparse.ArgumentTypeError(f"no such client: {', '.join(sorted(unknown))}")
    return kinds


def recorded_before(programs: Sequence[Mapping[str, object]]) -> list[Mapping[str, object]]:
    """The figures of all kinds of clients, and of all faults, that were not measured now."""
    subject = itemgetter("system", "kind", "fault")
    measured = set(map(subject, programs))
    old = doc_tables.load_results("redis_clients")["programs"]
    return [program for program in old if subject(program) not in measured]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=4, help="how often each fault comes")
    parser.add_argument(
        "--only",
        type=parse_kinds,
        default=KINDS,
        metavar="KIND,...",
        help=f"which clients of {','.join(KINDS)}",
    )
    parser.add_argument("--fault", choices=FAULTS, help="only this one")
    add_record_option(parser)
    args = parser.parse_args()
    programs: list[Mapping[str, object]] = []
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
            counts = {fault: args.rounds for fault in faults if args.fault in (None, fault)}
            if not (kinds and counts):
                continue
            cluster.start(directory / type(cluster).__name__)
            try:
                found = measure(cluster, libraries, kinds, counts)
                programs += [{**program, "date": machine["date"]} for program in found]
            finally:
                cluster.stop()
    if args.record:
        programs += recorded_before(programs)
    programs.sort(key=lambda program: [*FAULTS].index(str(program["fault"])))
    note = f"Each fault came {args.rounds} times."
    report("redis_clients", machine, {"programs": programs}, is_recorded=args.record, note=note)


if __name__ == "__main__":
    main()
