"""How long jobs of BullMQ, Celery, Icinga and Sidekiq take with KV Store and with Redis, interleaved.

    python -m benchmarks.applications --record
    python -m benchmarks.applications --before ../before --only BullMQ
    python -m benchmarks.applications --before HEAD --brief --rounds 5

The applications are unmodified, from npm, PyPI and Debian. Each ``clients/application_*`` script
runs the jobs of one application against an empty server, and prints how long each took.

Redis has ``appendfsync always`` and two replicas. Applications send no ``WAIT``, so Redis promises
less here than KV Store. The program measures what ``WAIT 1`` would add to each request.

``--brief`` compares two checkouts in under a minute for each round. It leaves out Redis, the
secondaries, Icinga and the longest jobs. The ratio beside the time before is the gain in jobs a second.
"""

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import redis

from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import (
    HOST,
    ROOT,
    KVCluster,
    RedisReplicas,
    checkout,
    missing_program,
    primary_of,
    require_programs,
    scratch_directory,
)
from benchmarks.harness.workload import LoadError

CLIENTS: Final = Path(__file__).with_name("clients")
JOBS_S_MAX: Final = 600.0  # for all jobs of an application
WAITS: Final = 500


# ---- The applications ----------------------------------------------------------------------------


class Application(NamedTuple):
    """The command that runs an application's jobs, and what it requires."""

    command: Callable[[Path], Sequence[str]]  # takes a directory of its own
    program: str = ""  # a required executable that neither pip nor npm installs
    package: str = ""  # the Debian package with that executable


def install_bullmq(directory: Path) -> None:
    npm = ("npm", "install", "--silent", "--no-audit", "--no-fund", "bullmq", "ioredis")
    subprocess.run(npm, cwd=directory, check=True)


def _bullmq(directory: Path) -> Sequence[str]:
    install_bullmq(directory)
    # A program finds only packages that lie beside it.
    return ("node", str(shutil.copy(CLIENTS / "application_bullmq.mjs", directory)))


def _python(module: str) -> Callable[[Path], Sequence[str]]:
    return lambda _: (sys.executable, "-m", module)


def _sidekiq(_: Path) -> Sequence[str]:
    return ("ruby", str(CLIENTS / "application_sidekiq.rb"))


APPLICATIONS: Final = {
    "BullMQ": Application(_bullmq, "npm", "npm"),
    "Celery": Application(_python("benchmarks.clients.application_celery")),
    "Icinga": Application(_python("benchmarks.clients.application_icinga"), "icinga2", "icinga2"),
    "Sidekiq": Application(_sidekiq, "sidekiq", "ruby-sidekiq"),
}


def installed_commands(names: Sequence[str], directory: Path) -> dict[str, Sequence[str]]:
    """Return the commands of the applications that are installed."""
    commands = {}
    for name in names:
        application = APPLICATIONS[name]
        if application.program and (missing := missing_program(application.program)):
            print_progress(f"{name} is left out: {missing}: apt-get install {application.package}")
        else:
            commands[name] = application.command(directory)
    return commands


@contextmanager
def running(command: Sequence[str], port: int, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start an application for the server at ``port``, and kill it and its workers in the end."""
    with log.open("ab") as errors:
        process = subprocess.Popen(
            command,
            cwd=ROOT,
            env={**os.environ, "REDIS_URL": f"redis://{HOST}:{port}"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            start_new_session=True,  # so that the kill reaches workers too
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):  # no process is left
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def run_jobs(command: Sequence[str], port: int, log: Path) -> Mapping[str, Any]:
    """Run an application's jobs. Returns its version and the seconds that each job took."""
    with redis.Redis(host=HOST, port=port) as client:
        client.flushall()
    output = b""
    with running(command, port, log) as process, suppress(subprocess.TimeoutExpired):
        output, _ = process.communicate(timeout=JOBS_S_MAX)
    if not output:
        raise LoadError(log.read_text(errors="replace")[-1000:])
    result: Mapping[str, Any] = json.loads(output)
    return result


# ---- The systems ---------------------------------------------------------------------------------


def _ports(cluster: KVCluster) -> tuple[int, int]:
    """Return the ports of the primary and of a secondary."""
    primary = primary_of(cluster.manager)
    secondary = next(node for node in cluster.manager.nodes if node != primary)
    return primary.port, secondary.port


def measure_wait_ms(port: int) -> float:
    """Measure the median latency that WAIT 1 adds to a write in Redis."""
    times_ms = []
    with redis.Redis(host=HOST, port=port) as client:
        for number in range(WAITS):
            client.set("key", number)
            began_s = time.perf_counter()
            client.wait(1, 0)
            times_ms.append((time.perf_counter() - began_s) * 1000)
    return statistics.median(times_ms)


# ---- Measuring -----------------------------------------------------------------------------------


def measure(
    commands: Mapping[str, Sequence[str]],
    ports: Callable[[], Mapping[str, int]],
    rounds: int,
    log: Path,
) -> list[dict[str, Any]]:
    """The seconds of each job in each round, by system. Each round begins with another system."""
    runs: dict[str, dict[str, Any]] = {}
    for number in range(rounds):
        for name, command in commands.items():
            systems = list(ports())
            first = number % len(systems)
            for system in systems[first:] + systems[:first]:
                print_progress(f"round {number + 1} of {rounds}: {name}, {system}")
                result = run_jobs(command, ports()[system], log)
                for job, job_s in result["seconds"].items():
                    title = f"{name} {result['version']}: {job}"
                    run = runs.setdefault(title, {"application": name, "job": title, "seconds": {}})
                    run["seconds"].setdefault(system, []).append(job_s and round(job_s, 3))
    return list(runs.values())


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", choices=APPLICATIONS, nargs="+")
    parser.add_argument("--before", help="a folder or a revision of this project, for comparison")
    parser.add_argument("--brief", action="store_true", help="only short jobs, at the primary")
    parser.add_argument("--rounds", type=int, default=3)
    add_record_option(parser)
    args = parser.parse_args()
    if args.record and (args.before or args.brief):
        parser.error("the manual shows all jobs of this version: leave out --before and --brief")
    args.only = args.only or [name for name in APPLICATIONS if name != "Icinga" or not args.brief]
    return args


def main() -> None:
    args = _parse_args()
    if not args.brief:
        require_programs("redis-server")
    with scratch_directory() as directory, ExitStack() as stack:
        machine = machine_facts(directory)
        commands = installed_commands(args.only, directory)
        clusters = {"": KVCluster()}
        if args.before:
            clusters["before: "] = KVCluster(tree=checkout(args.before, directory / "before"))
        real = RedisReplicas()
        if args.brief:
            commands = {name: (*command, "--brief") for name, command in commands.items()}
        else:
            stack.callback(real.stop)
            real.start(directory / "redis")
        for name, cluster in clusters.items():
            stack.callback(cluster.stop)
            cluster.start(directory / f"{name}nodes")

        def ports() -> Mapping[str, int]:
            if args.brief:
                return {f"{name}primary": cluster.port for name, cluster in clusters.items()}
            found = {"redis": real.port}
            for name, cluster in clusters.items():
                found[f"{name}primary"], found[f"{name}secondary"] = _ports(cluster)
            return found

        runs = measure(commands, ports, args.rounds, directory / "log")
        versions = [f"{name}kv {cluster.version()}" for name, cluster in clusters.items()]
        if not args.brief:
            versions.insert(0, f"redis {real.version()}")
            wait_ms = measure_wait_ms(real.port)
            print_progress(f"WAIT 1 after a write takes another {wait_ms:.2f} ms")
        note = f"Versions: {', '.join(versions)}. Medians of {args.rounds} runs, interleaved."
    report("applications", machine, {"runs": runs}, is_recorded=args.record, note=note)


if __name__ == "__main__":
    main()
