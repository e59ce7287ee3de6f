"""Counts what three real nodes do for a recording: bytecodes, system calls, sleeps and commits.

Tracing slows a node down, and strace makes it sleep. So each meter gets a cluster of its own. A
node's counts include its script worker, and the timers that fire meanwhile. Needs Linux.
"""

import os
import re
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

import psutil
import redis

from benchmarks.harness.instruction_counts import Counts
from benchmarks.harness.recordings import Player, Recording
from benchmarks.harness.systems import HOST, NODES, KVCluster, primary_of
from benchmarks.harness.workload import LoadError
from kvstore.manager.ports import find_free_ports

BYTECODE_COUNTER: Final = Path(__file__).with_name("bytecode_counter")

# A node's counters so far: by what is counted, and by the thread or process that counts it.
Reading = Mapping[tuple[str, object], float]


class Meter:
    """Starts nodes, and reads their counters."""

    title: str
    rounds: int

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._outputs: dict[int, Path] = {}  # a directory for each node, by its pid

    def spawn(self, command: Sequence[str], *, env: dict[str, str], **options: Any) -> psutil.Popen:
        """Start a node, as the cluster manager asks."""
        output = Path(tempfile.mkdtemp(dir=self._directory))
        prefix, variables = self._instrument(output)
        node = psutil.Popen([*prefix, *command], env=env | variables, **options)
        self._outputs[node.pid] = output
        return node

    def _instrument(self, output: Path) -> tuple[Sequence[str], dict[str, str]]:
        """Return the prefix of a node's command, and its environment variables."""
        return (), {}

    def read(self, pids: Sequence[int]) -> Reading:
        """Read the counters of a node, given its pid and those of its children."""
        raise NotImplementedError


class KernelMeter(Meter):
    """Reads sleeps (voluntary context switches) and processor time from the kernel."""

    title = "sleeps and processor time"
    rounds = 7

    def read(self, pids: Sequence[int]) -> Reading:
        reading: dict[tuple[str, object], float] = {}
        for pid in pids:
            with suppress(OSError):  # a child has exited
                # See clock_getcpuclockid(3). psutil counts in steps of 10 ms.
                reading["processor_us", pid] = time.clock_gettime(~pid << 3 | 2) * 1e6
            for status in Path(f"/proc/{pid}/task").glob("*/status"):
                with suppress(OSError):  # a thread has exited
                    (sleeps,) = re.findall(
                        r"\nvoluntary_ctxt_switches:\s*(\d+)", status.read_text()
                    )
                    reading["sleeps", status] = int(sleeps)
        return reading


class SystemCallMeter(Meter):
    """Counts the lines that strace writes."""

    title = "system calls"
    rounds = 3

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._read_so_far: dict[Path, tuple[int, int]] = {}  # bytes and system calls, by trace

    def _instrument(self, output: Path) -> tuple[Sequence[str], dict[str, str]]:
        # With -D the node keeps its pid. Attaching to it later would need privileges on Ubuntu.
        options = ("-D", "-f", "-qq", "-e", "signal=none", "-e", "raw=all")
        return ("strace", *options, "-o", str(output / "trace")), {}

    def read(self, pids: Sequence[int]) -> Reading:
        # Take what is new: to read it all would leave the timers too much time.
        path = self._outputs[pids[0]] / "trace"
        offset, count = self._read_so_far.get(path, (0, 0))
        with path.open("rb") as file:
            file.seek(offset)
            lines = file.read()
        # A call has a second line if another thread's call came before its end.
        count += lines.count(b"\n") - lines.count(b" resumed>")
        self._read_so_far[path] = offset + len(lines), count
        return {("system_calls", path): count}


class BytecodeMeter(Meter):
    """Counts bytecodes. Under callgrind a node would be so slow that its timers did most of the work."""

    title = "bytecodes"
    rounds = 3

    def _instrument(self, output: Path) -> tuple[Sequence[str], dict[str, str]]:
        paths = filter(None, (str(BYTECODE_COUNTER), os.environ.get("PYTHONPATH")))
        return (), {"PYTHONPATH": os.pathsep.join(paths), "BYTECODE_COUNTS_DIRECTORY": str(output)}

    def read(self, pids: Sequence[int]) -> Reading:
        return {
            ("bytecodes", path): int.from_bytes(path.read_bytes(), sys.byteorder)
            for path in self._outputs[pids[0]].iterdir()
        }


METERS: Final = (KernelMeter, SystemCallMeter, BytecodeMeter)


class MeteredCluster:
    """Three nodes with the code of one checkout, under a meter. ``stop`` must follow ``start``."""

    def __init__(self, tree: Path, meter: Meter) -> None:
        self._meter = meter
        self._cluster = KVCluster(tree=tree, spawn=meter.spawn)
        self._cluster.flags = ("--http-port", str(find_free_ports(NODES)[0]))

    def start(self, directory: Path) -> None:
        self._cluster.start(directory)
        self._port, self._servers = self._cluster.port, self._cluster.servers()

    def stop(self) -> None:
        self._cluster.stop()

    def count(self, recording: Recording) -> dict[str, Counts]:
        """Replay a recording at the primary. Returns the counts for one operation, by node."""
        with redis.Redis(HOST, self._port) as client, Player(self._port) as player:
            client.flushall()
            client.script_flush()
            player.play(recording.warm_up)
            nodes = [[each.pid for each in (node, *node.children())] for node in self._servers]
            first_count = self._log_writes_count()
            before = [*map(self._meter.read, nodes)]
            player.play(recording.counted)
            after = [*map(self._meter.read, nodes)]
            commits = self._log_writes_count() - first_count
        primary, *others = (
            _increase(*pair, recording.operations) for pair in zip(before, after, strict=True)
        )
        secondary = {name: statistics.fmean(each[name] for each in others) for name in primary}
        total = {name: primary[name] + len(others) * secondary[name] for name in primary}
        if isinstance(self._meter, KernelMeter):  # the only one that leaves the nodes their speed
            total["commits"] = commits / recording.operations
        return {"three nodes": total, "primary": primary, "secondary": secondary}

    def _log_writes_count(self) -> float:
        """Return how often the primary has synced its log. Raises LoadError if it has changed."""
        primary = primary_of(self._cluster.manager)
        if primary.port != self._port:
            raise LoadError("the primary has changed: is the machine overloaded?")
        with closing(HTTPConnection(HOST, primary.http_port)) as connection:
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read().decode()
        (count,) = re.findall(r"\nkv_log_write_duration_seconds_count (\S+)", metrics)
        return float(count)


def _increase(before: Reading, after: Reading, operations: int) -> Counts:
    counts: Counter[str] = Counter()
    for (name, source), count in after.items():
        counts[name] += (count - before.get((name, source), 0)) / operations
    return dict(counts)
