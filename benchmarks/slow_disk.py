"""Measures BullMQ with KV Store and with Redis, on this machine's disk and on a slower one.

    python -m benchmarks.slow_disk --record

On the slower disk each sync takes 3 ms more, as on a network disk. A preloaded library adds that
delay to all servers of both systems. Redis has ``appendfsync always`` and two replicas, but waits for
neither. The jobs are those of ``benchmarks.applications --brief``, and the four clusters take turns.
It needs Linux, a C compiler and npm.
"""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final
from unittest import mock

import redis

from benchmarks import applications
from benchmarks.harness.report import machine_facts, parse_rounds_and_record, report
from benchmarks.harness.systems import (
    HOST,
    KVCluster,
    RedisReplicas,
    require_programs,
    run_tool,
    scratch_directory,
)
from benchmarks.harness.workload import LoadError
from cluster_manager import ManagerError

DELAY_MS: Final = 3
SOURCE: Final = Path(__file__).with_name("harness") / "slow_syncs.c"
TRIAL_WRITES: Final = 50


def compile_library(directory: Path) -> Path:
    library = directory / "slow_syncs.so"
    delay = f"-DDELAY_NS={DELAY_MS * 10**6}L"
    run_tool(("cc", "-shared", "-fPIC", delay, "-o", str(library), str(SOURCE)))
    return library


def require_slow_writes(name: str, port: int) -> None:
    """Raise LoadError if a write is faster than the delay: then a sync has bypassed the library."""
    with redis.Redis(HOST, port) as client:
        for number in range(TRIAL_WRITES):
            began_s = time.perf_counter()
            client.set("key", number)
            if (took_ms := (time.perf_counter() - began_s) * 1000) < DELAY_MS:
                raise LoadError(f"{name} wrote in {took_ms:.1f} ms, so its syncs are not delayed")


def measure(directory: Path, rounds: int) -> tuple[list[dict[str, Any]], str]:
    """The seconds of each job by system, and the versions of the systems."""
    bullmq = applications.APPLICATIONS["BullMQ"].command(directory)
    preload = {"LD_PRELOAD": str(compile_library(directory))}
    systems: dict[str, KVCluster | RedisReplicas] = {
        "redis": RedisReplicas(),
        "kv": KVCluster(),
        "slow-redis": RedisReplicas(),
        "slow-kv": KVCluster(),
    }
    with ExitStack() as stack:
        for name, system in systems.items():
            is_slow = name.startswith("slow-")
            stack.callback(system.stop)
            with mock.patch.dict(os.environ, preload if is_slow else {}):
                system.start(directory / name)
            if is_slow:
                require_slow_writes(name, system.port)
        runs = applications.measure(
            {"BullMQ": (*bullmq, "--brief")},
            lambda: {name: system.port for name, system in systems.items()},
            rounds,
            directory / "log",
        )
        if failed := [r["job"] for r in runs if any(None in s for s in r["seconds"].values())]:
            raise LoadError(f"these jobs have failed: {'; '.join(failed)}")
        return runs, f"redis {systems['redis'].version()}, kv {systems['kv'].version()}"


def main() -> int:
    args = parse_rounds_and_record("slow_disk", __doc__)
    require_programs("redis-server", "cc", "npm")
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        try:
            runs, versions = measure(directory, args.rounds)
        except (
            LoadError,
            ManagerError,
            OSError,
            redis.RedisError,
            subprocess.CalledProcessError,
        ) as error:
            print(f"slow_disk: {error}", file=sys.stderr)
            return 1
    note = f"Versions: {versions}. Medians of {args.rounds} runs, interleaved."
    figures = {"delay_ms": DELAY_MS, "runs": runs}
    report("slow_disk", machine, figures, is_recorded=args.record, note=note)
    return 0


if __name__ == "__main__":
    sys.exit(main())
