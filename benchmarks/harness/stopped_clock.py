"""Counts the commits, log bytes and timer waits of a recording, at each kind of node.

Three voters and a learner run on one clock, which stands still during a replay. So the counts do not
depend on the machine's speed or load. Needs Linux.

A *timer wait* is a reply that is still due when every thread of every node sleeps. Only a timer can
bring it, so the clock then runs until it has come.
*Commits* count if they come one after the other: entries that are in flight together count once.
*Log bytes* are the payloads of the primary's new entries.
"""

import select
import socket
import struct
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import psutil
import redis

from benchmarks.harness import instrumented_node
from benchmarks.harness.instruction_counts import Counts
from benchmarks.harness.instrumented_node import map_doubles
from benchmarks.harness.node_counts import Meter
from benchmarks.harness.recordings import REPLY_S_MAX, Player, Recording
from benchmarks.harness.systems import HOST, KVLearner

TICK_S: Final = 0.0005  # of the running clock
POLL_S: Final = 0.002
# Threads are inspected one after the other, so one pass can miss work that moves between them.
ASLEEP_PASSES: Final = 5


class SharedClock:
    """A clock in a file: monotonic time, and what Unix time is ahead of it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.write_bytes(struct.pack("dd", time.monotonic(), time.time() - time.monotonic()))
        self._times_s = map_doubles(path)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Let the time pass meanwhile, at most as fast as the real one."""
        must_stop = threading.Event()

        def run() -> None:
            while not must_stop.wait(TICK_S):
                self._times_s[0] += TICK_S

        thread = threading.Thread(target=run)
        thread.start()
        try:
            yield
        finally:
            must_stop.set()
            thread.join()


class LogMeter(Meter):
    """Runs nodes on a shared clock, and reads what their logs have got."""

    def __init__(self, directory: Path, clock: SharedClock) -> None:
        super().__init__(directory)
        self._clock = clock

    def _instrument(self, output: Path) -> tuple[Sequence[str], dict[str, str]]:
        (output / "counts").write_bytes(struct.pack("dd", 0, 0))
        files = instrumented_node.__file__, self._clock.path, output / "counts"
        return (sys.executable, "-P", *map(str, files)), {}

    def read(self, pids: Sequence[int]) -> dict[tuple[str, object], float]:
        commits, size_bytes = map_doubles(self._outputs[pids[0]] / "counts")
        return {("commits", pids[0]): commits, ("log_bytes", pids[0]): size_bytes}


class StoppedCluster:
    """Three voters and a learner with the code of one checkout. ``stop`` must follow ``start``."""

    def __init__(self, tree: Path, directory: Path) -> None:
        directory.mkdir()
        self._directory = directory
        self._clock = SharedClock(directory / "clock")
        self._meter = LogMeter(directory, self._clock)
        self._cluster = KVLearner(tree=tree, spawn=self._meter.spawn)
        self._pids: set[int] = set()  # of the nodes and their children
        self._waits_count = 0

    def start(self) -> None:
        with self._clock.running():
            self._cluster.start(self._directory / "nodes")
            self.ports, self._servers = self._cluster.ports(), self._cluster.servers()

    def stop(self) -> None:
        with self._clock.running():
            self._cluster.stop()

    def count(self, recording: Recording, port: int) -> Counts:
        """Replay a recording at one node. Returns the counts for one operation."""
        with redis.Redis(HOST, port) as client, Player(port, self._await_reply) as player:
            with self._clock.running():
                client.flushall()
                client.script_flush()
            player.play(recording.warm_up)
            self._await_sleep()
            self._waits_count, before = 0, self._meter.read([self._servers[0].pid])
            for step in recording.counted:
                player.play([step])
                if not step.replies:  # a pop, which has to block before the next step
                    self._await_sleep()
            self._await_sleep()
            after = self._meter.read([self._servers[0].pid])
        counts = {name: count - before[name, pid] for (name, pid), count in after.items()}
        counts["timer_waits"] = self._waits_count
        return {name: count / recording.operations for name, count in counts.items()}

    def _await_reply(self, connection: socket.socket) -> None:
        if not self._await_sleep(connection):
            return
        self._waits_count += 1
        with self._clock.running():
            select.select([connection], [], [], REPLY_S_MAX)

    def _await_sleep(self, *connections: socket.socket) -> bool:
        """Wait until all threads of the nodes sleep. False if a connection has input first."""
        passes = 0
        while not select.select(connections, [], [], POLL_S)[0]:
            if passes < ASLEEP_PASSES:
                passes = passes + 1 if _are_asleep(self._pids) else 0
            elif (pids := _with_children(self._servers)) != self._pids:  # a new script worker
                passes, self._pids = 0, pids
            else:
                return True
        return False


def _with_children(processes: Iterable[psutil.Process]) -> set[int]:
    pids = {process.pid for process in processes}
    return pids | {each.pid for each in psutil.process_iter(["ppid"]) if each.info["ppid"] in pids}


def _are_asleep(pids: Iterable[int]) -> bool:
    """Whether no thread of these processes runs, is ready to, or waits for a disk."""
    for pid in pids:
        for path in Path(f"/proc/{pid}/task").glob("*/stat"):
            with suppress(OSError):  # the thread has exited
                if path.read_bytes().rpartition(b") ")[2][:1] in (b"R", b"D"):
                    return False
    return True
