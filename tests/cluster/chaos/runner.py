"""Injects faults into real nodes under load, and checks what their clients saw.

    python -m tests.cluster.chaos --class kill,pause --seconds 60 --seed 7
    python -m tests.cluster.chaos --list                                    # what each class does

A run is *invalid* (exit status 2) if clients got too few replies, or if a check could not finish.
At the end all faults are healed. All nodes must then have the same state, including every
acknowledged write, and must not have leaked file descriptors or threads.
A run that does not pass keeps its history and the nodes' files, and prints their path.

The clients are in ``workloads.py``, and the fault classes in ``classes.py``.
"""

import argparse
import contextlib
import itertools
import json
import re
import secrets
import signal
import tempfile
import time
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Final

import psutil

from kvstore.errors import BusyError, NoPrimaryError
from kvstore.text.progress_reports import silent
from tests.cluster.chaos.classes import CLASSES
from tests.cluster.chaos.exactly_once import ExactlyOnce
from tests.cluster.chaos.links import CLIENT, ENCRYPTED, Network
from tests.cluster.chaos.redis_clients import PlainClients, node_programs
from tests.cluster.chaos.stage import CannotTestError, ChaosCluster, FaultClass, Stage, repeat
from tests.cluster.chaos.workers import Workers
from tests.cluster.chaos.workloads import WORKLOADS, Load, Observations
from tests.support.processes.cluster import TermWatch, eventually

# Clients must get this many replies per second of the requested duration. On a slow machine the run
# is extended until they have, by at most LONGER_MAX times that duration.
OPERATIONS_PER_S_MIN: Final = 40
LONGER_MAX: Final = 20
QUIET_S: Final = 1.0  # The time without faults at the start and at the end of a run.
# A node may end with a few more descriptors than it began with: log files and closing sockets.
HANDLES_MORE_MAX: Final = 12
THREADS_MORE_MAX: Final = 6

EXIT_FAILED: Final = 1
EXIT_INVALID: Final = 2
EXIT_INTERRUPTED: Final = 128 + signal.SIGINT
INTERRUPTED: Final = "interrupted"

# Errors that a node may log when its peers fail.
ALWAYS_EXPECTED: Final = ("refused by the peer", "was removed from the cluster")
# Any fault may cause these refusals: there is no primary, or too many writes are waiting.
EXPECTED_REFUSALS: Final = (NoPrimaryError.code, BusyError.code)
_ERROR_LINE: Final = re.compile(r" (?:ERROR|CRITICAL) |^Traceback|Exception ignored")


@dataclass
class Result:
    """The result of running one fault class."""

    name: str
    seed: int
    rounds: dict[str, int] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)
    longest_s: float = 0.0
    problems: list[str] = field(default_factory=list)
    inconclusive: list[str] = field(default_factory=list)  # Reasons why the run is invalid.
    kept: Path | None = None

    @property
    def verdict(self) -> str:
        return "FAILED" if self.problems else "INVALID" if self.inconclusive else "passed"

    @property
    def report(self) -> str:
        return "\n".join([f"kept in {self.kept}", *self.problems, *self.inconclusive])

    @property
    def exit_status(self) -> int:
        return EXIT_FAILED if self.problems else EXIT_INVALID if self.inconclusive else 0


# ---- What nodes hold and log -------------------------------------------------------------------


def resource_counts(cluster: ChaosCluster) -> dict[str, tuple[int, int]]:
    """Return the number of file descriptors and threads of each node."""
    found = {}
    for node_id in cluster.node_ids:
        with contextlib.suppress(psutil.NoSuchProcess):
            if process := cluster.process(node_id):
                found[node_id] = process.num_fds(), process.num_threads()
    return found


def leaked_resources(cluster: ChaosCluster, before: dict[str, tuple[int, int]]) -> list[str]:
    """Describe the nodes that hold many more descriptors or threads than before the run."""
    handles_max = max(handles for handles, _ in before.values()) + HANDLES_MORE_MAX
    threads_max = max(threads for _, threads in before.values()) + THREADS_MORE_MAX

    def too_much() -> list[str]:
        return [
            f"{node_id} holds {handles} descriptors (at most {handles_max} expected) and "
            f"{threads} threads ({threads_max})"
            for node_id, (handles, threads) in resource_counts(cluster).items()
            if handles > handles_max or threads > threads_max
        ]

    with contextlib.suppress(AssertionError):
        eventually(lambda: not too_much(), "nodes let go of what clients used")
    return too_much()


def unexpected_log_errors(cluster: ChaosCluster, expected: Sequence[str]) -> list[str]:
    """Return the errors and tracebacks in the nodes' logs that the faults do not explain."""
    found = []
    for path in sorted(cluster.manager.data_dir.glob("*.log")):
        for number, line in enumerate(path.read_text(errors="replace").splitlines(), start=1):
            if _ERROR_LINE.search(line) and not any(
                text in line for text in (*ALWAYS_EXPECTED, *expected)
            ):
                found.append(f"{path.name}:{number}: {line}")
    return found


def missing_log_lines(cluster: ChaosCluster, wanted: Sequence[str]) -> list[str]:
    paths = [*cluster.manager.data_dir.glob("*.log")]
    return [
        f"no node has logged {text!r}"
        for text in wanted
        if not any(text in path.read_text(errors="replace") for path in paths)
    ]


# ---- One run -----------------------------------------------------------------------------------


def run(
    fault: FaultClass,
    seconds: float,
    seed: int,
    *,
    server_args: Sequence[str] = (),
    server_script: Path | None = None,
    programs: Mapping[str, Sequence[object]] = MappingProxyType({}),
) -> Result:
    """Run one fault class, heal the cluster, check the results, and stop all nodes.

    ``programs`` are the commands of additional clients: see ``PlainClients``.
    """
    result = Result(fault.name, seed)
    network = Network(seed)
    cluster = ChaosCluster(
        network,
        *fault.server_args,
        *server_args,
        nodes=fault.nodes,
        witness=fault.witness,
        server_script=server_script or fault.server_script,
        timers=fault.timers,
        tls=fault.tls,
    )
    notes = Observations()
    stage = Stage(cluster, network, seed, until=0.0)
    try:
        cluster.heal()
        if fault.learner:
            cluster.manager.add("learner", learner=True, report=silent)
        if fault.tls:  # Nodes that accept plaintext could fall back to it, so check for TLS.
            cluster.eventually(lambda: network.callers() - {CLIENT} == {ENCRYPTED}, "nodes use TLS")
        _run(fault, seconds, stage, PlainClients(cluster, notes, seed, programs), result)
    except CannotTestError as error:
        result.inconclusive.append(str(error))
    except KeyboardInterrupt:
        result.inconclusive.append(INTERRUPTED)
    except Exception as error:  # noqa: BLE001 - whatever it is, this run is no pass
        result.problems.append("".join(traceback.format_exception(error)))
    finally:
        network.heal()
        if result.exit_status:
            result.kept = save_artifacts(cluster, notes, stage, result)
        stop(cluster, remove=not result.exit_status)
        network.close()
    return result


def _run(
    fault: FaultClass, seconds: float, stage: Stage, plain: PlainClients, result: Result
) -> None:
    cluster, notes = stage.cluster, plain.notes
    before = resource_counts(cluster)
    kinds = (*WORKLOADS, ExactlyOnce)
    others = [kind(cluster.full_addresses, notes, result.seed) for kind in kinds]
    load = Load(notes, [*others, plain, Workers(cluster, notes, result.seed)])

    def enough() -> bool:
        is_late = time.monotonic() > stage.until + LONGER_MAX * seconds
        return is_late or not (
            undersampled_kinds(load, notes, seconds) or missing_log_lines(cluster, fault.logged)
        )

    with TermWatch(cluster) as watch:
        with load:
            time.sleep(QUIET_S)
            began = time.monotonic()
            stage.until = began + seconds
            result.rounds = repeat(fault, stage, enough)
            ended = time.monotonic()
            time.sleep(QUIET_S)
        cluster.heal()
        cluster.await_in_sync()
    with cluster.client() as final:
        problems = load.check(final)
    result.counts = notes.counts
    moments = [began, *sorted(at for at in notes.answered if began < at < ended), ended]
    result.longest_s = max(later - earlier for earlier, later in itertools.pairwise(moments))
    result.inconclusive = [p for p in problems if "undecided:" in p]
    result.problems += [p for p in problems if "undecided:" not in p]
    result.problems += watch.problems()
    result.problems += leaked_resources(cluster, before)
    result.problems += unexpected_log_errors(cluster, fault.expected)
    result.problems += missing_log_lines(cluster, fault.logged)
    result.problems += [
        f"a client got {code}, which no fault can cause: {text}"
        for code, text in notes.refusals.items()
        if code not in EXPECTED_REFUSALS
    ]
    if result.longest_s > fault.pause_s_max:
        result.problems.append(
            f"no client had an answer for {result.longest_s:.1f} s; the limit is {fault.pause_s_max:g} s"
        )
    result.inconclusive += undersampled_kinds(load, notes, seconds)


def undersampled_kinds(load: Load, notes: Observations, seconds: float) -> list[str]:
    """Describe the request kinds that got too few replies for a run of this length."""
    lacking = load.undersampled_kinds(seconds)
    if notes.counts["ok"] < OPERATIONS_PER_S_MIN * seconds:
        lacking.append(f"too little traffic: {notes.counts}")
    return lacking


def save_artifacts(
    cluster: ChaosCluster, notes: Observations, stage: Stage, result: Result
) -> Path:
    """Write the history, faults and verdict next to the nodes' logs. Return the directory."""
    lines = (json.dumps(asdict(operation)) for operation in notes.operations)
    (cluster.directory / "history.jsonl").write_text("".join(f"{line}\n" for line in lines))
    faults = (f"{at:.6f} {what}\n" for at, what in stage.events)
    (cluster.directory / "faults.txt").write_text("".join(faults))
    problems = "\n".join([*result.problems, *result.inconclusive])
    (cluster.directory / "verdict.txt").write_text(
        f"{result.name} seed={result.seed}\n{problems}\n"
    )
    return cluster.directory


def stop(cluster: ChaosCluster, *, remove: bool) -> None:
    if remove:
        cluster.close()
        return
    cluster.kill_if_running(*cluster.node_ids)


# ---- Command line ------------------------------------------------------------------------------


def describe(fault: FaultClass) -> str:
    """Return the name of a fault class, followed by one line for each of its rounds."""
    texts = [(one.__doc__ or one.__name__).partition("\n")[0] for one in fault.rounds]
    return "\n".join([f"{fault.name}:", *(f"  {text}" for text in texts)])


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.cluster.chaos", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    names = ", ".join(fault.name for fault in CLASSES)
    parser.add_argument(
        "--class", dest="names", default="all", help=f"names with commas between, or all: {names}"
    )
    parser.add_argument("--list", action="store_true", help="print what each class does")
    parser.add_argument("--seconds", type=float, default=60.0, help="for each class")
    parser.add_argument("--seed", type=int, help="draws what fails in which order")
    parser.add_argument("server_args", nargs="*", help="options for the nodes, after --")
    return parser


def main(argv: Sequence[str]) -> int:
    """Run the selected fault classes, and return the exit status of the worst run."""
    parser = _parser()
    options = parser.parse_args(argv)
    if options.list:
        print("\n".join(map(describe, CLASSES)))
        return 0
    wanted = [name.strip() for name in options.names.split(",")]
    known = {fault.name: fault for fault in CLASSES}
    if unknown := [name for name in wanted if name not in known and name != "all"]:
        parser.error(f"there is no class {', '.join(unknown)}")
    seed = secrets.randbelow(10**6) if options.seed is None else options.seed
    faults = CLASSES if "all" in wanted else [known[name] for name in wanted]
    with tempfile.TemporaryDirectory(prefix="kv-libraries-") as directory:
        programs = node_programs(Path(directory))
        return _run_all(faults, options.seconds, seed, options.server_args, programs)


def _run_all(
    faults: Sequence[FaultClass],
    seconds: float,
    seed: int,
    server_args: Sequence[str],
    programs: Mapping[str, Sequence[object]],
) -> int:
    statuses = set()
    for fault in faults:
        print(f"{fault.name}: {seconds:g} s, seed {seed} ...", flush=True)
        result = run(fault, seconds, seed, server_args=server_args, programs=programs)
        statuses.add(result.exit_status)
        print(f"  {result.verdict}: {result.counts}, longest pause {result.longest_s:.2f} s")
        print(f"  rounds: {dict(result.rounds)}", flush=True)
        for text in (*result.problems, *result.inconclusive):
            print(f"  {text}")
        if result.kept:
            print(f"  its histories and the nodes' directories are in {result.kept}")
        if INTERRUPTED in result.inconclusive:
            return EXIT_INTERRUPTED
    return next((s for s in (EXIT_FAILED, EXIT_INVALID) if s in statuses), 0)
