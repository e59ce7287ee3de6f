"""The context of a chaos round: a cluster, and the network between its nodes and clients.

A round is a function that takes a ``Stage`` and injects a fault. The rounds are in ``faults.py``
and ``sickness.py``, and ``classes.py`` groups them.

Rule 1: a round begins with a healthy cluster, and ``repeat`` heals the cluster afterwards.

Rule 2: faults come from outside the server: signals, system limits, bad links, hostile clients.
Only disk faults need a patched server (``faulty_disk_server.py``).

Rule 3: a round never destroys the durable state of a majority, which Raft could not survive.
"""

import contextlib
import ctypes
import os
import random
import select
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psutil

from cluster_manager import ClusterManager, ManagerError
from kvstore.manager.certificates import write_certificates
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.settings.address import Address
from kvstore.text.progress_reports import silent
from tests.cluster.chaos.links import OUTSIDE, Link, LinkConditions, Network
from tests.cluster.crash_points.failpoint_server import DISK
from tests.support.processes.cluster import SHORT_TIMERS, WAIT_TIMEOUT_S, Answer, Cluster
from tests.support.processes.node_forks import spawn_node

SYS_PIDFD_OPEN: Final = 434  # The Linux system call number.
ELECTION_TIMEOUT_S: Final = 1.0
# A client and the test may notice a process exit or a broken connection up to this far apart.
NOTICED_WITHIN_S: Final = 2.0
CUT: Final = LinkConditions(cut=True)
BAD: Final = LinkConditions(delay_s=0.02, jitter_s=0.015, lose=0.02, repeat=0.02)


class CannotTestError(Exception):
    """This machine does not allow the fault, so the run proves nothing."""


@dataclass
class Interval:
    """A period of time, by the monotonic clock, that concerns one node."""

    port: int  # The node's client port.
    began_s: float
    ended_s: float = float("inf")

    def overlaps(self, port: int, since_s: float, until_s: float) -> bool:
        return self.port == port and self.began_s <= until_s and since_s <= self.ended_s


class ProcessLifetime(Interval):
    """The period during which a node's process was running."""

    def watch(self, pid: int) -> None:
        """Wait until the process exits and record the time, without reaping the process."""
        # Some builds of Python lack ``os.pidfd_open``.
        process = ctypes.CDLL(None).syscall(SYS_PIDFD_OPEN, pid, 0)
        if process >= 0:  # The call fails if the process is already gone.
            poll = select.poll()
            poll.register(process, select.POLLIN)
            poll.poll()
            os.close(process)
        self.ended_s = time.monotonic()


class ChaosCluster(Cluster):
    """A cluster whose peer and client connections all pass through a fault-injecting proxy."""

    def __init__(
        self,
        network: Network,
        *server_args: str,
        nodes: int,
        witness: bool = False,
        server_script: Path = SERVER_SCRIPT,
        timers: Sequence[str] = SHORT_TIMERS,
        tls: bool = False,
    ) -> None:
        self._network = network
        self._lives: list[ProcessLifetime] = []
        self._bad_disks: list[Interval] = []
        self._sicknesses: list[Interval] = []
        super().__init__(nodes=nodes)
        self.manager = ClusterManager(
            nodes,
            None,
            self.directory / "data",
            (
                *timers,
                f"--advertise-host={OUTSIDE}",
                *(self._set_up_tls() if tls else ()),
                *server_args,
            ),
            witness=witness,
            spawn=self._spawn,
            server_script=server_script,
        )
        self._disk_faults = self.directory / "disk-troubles"
        self._disk_faults.mkdir()

    def _set_up_tls(self) -> list[str]:
        """Write certificates, and return the flags for TLS between nodes. Clients need none."""
        write_certificates(self.directory / "tls", [OUTSIDE], report=silent)
        own = self.directory / "tls" / OUTSIDE
        files = {"cert": "node.pem", "key": "node-key.pem", "ca": "ca.pem"}
        return ["--access-optional", *(f"--tls-{k}={own / name}" for k, name in files.items())]

    def _spawn(
        self, command: Sequence[str], *, env: Mapping[str, str], **more: Any
    ) -> psutil.Process:
        flags = dict(w.removeprefix("--").split("=", 1) for w in command if "=" in w)
        node_id = flags["node-id"]
        self._network.serve(node_id, int(flags["port"]), int(flags["peer-port"]))
        env = {**env, DISK: str(self._disk_faults)}
        life = ProcessLifetime(int(flags["port"]), time.monotonic())
        self._lives.append(life)
        process = spawn_node(command, env=env, **more)
        threading.Thread(target=life.watch, args=(process.pid,), name="life", daemon=True).start()
        return process

    @property
    def full_addresses(self) -> list[Address]:
        """Return the client addresses of all nodes except the witness."""
        return [node.address for node in self.manager.nodes if not node.witness]

    def was_reachable(self, port: int, since_s: float, until_s: float) -> bool:
        """Return whether the node ran, with no broken connection, for the whole interval."""
        until_s += NOTICED_WITHIN_S
        return any(
            life.port == port and life.began_s <= since_s and until_s < life.ended_s
            for life in tuple(self._lives)
        ) and not self._network.has_broken(port, since_s - NOTICED_WITHIN_S, until_s)

    @contextlib.contextmanager
    def _recording(self, intervals: list[Interval], *node_ids: str) -> Iterator[None]:
        begun = [Interval(self.node(node_id).port, time.monotonic()) for node_id in node_ids]
        intervals += begun
        try:
            yield
        finally:
            for interval in begun:
                interval.ended_s = time.monotonic()

    def recording_sickness(self, *node_ids: str) -> contextlib.AbstractContextManager[None]:
        """Return a context that records these nodes as unhealthy, for ``was_sick``."""
        return self._recording(self._sicknesses, *node_ids)

    def was_sick(self, port: int, since_s: float, until_s: float) -> bool:
        """Return whether the node was recorded as unhealthy at any time in the interval."""
        return any(each.overlaps(port, since_s, until_s) for each in self._sicknesses)

    def client_resets_s(self, port: int) -> list[float]:
        """Return the times at which the test reset the client connections to this port."""
        return [at_s for at_s, one in self._network.client_resets if one == port]

    # ---- Disks ----

    @contextlib.contextmanager
    def disk_is(self, how: str, node_id: str) -> Iterator[None]:
        """Make a node's disk "hung", "slow", "crawling" or "full" during the ``with`` block."""
        process = self.process(node_id)
        assert process is not None
        mark = self._disk_faults / (str(process.pid) if how == "hung" else f"{process.pid}.{how}")
        mark.touch()
        try:
            with self._recording(self._bad_disks, node_id):
                yield
        finally:
            mark.unlink()

    def had_bad_disk(self, port: int, at_s: float) -> bool:
        """Return whether the node's disk had a fault at ``at_s`` or shortly before."""
        return any(each.overlaps(port, at_s - NOTICED_WITHIN_S, at_s) for each in self._bad_disks)

    def address(self, node_id: str) -> Address:
        """Return the node's direct address, which bypasses the fault-injecting proxy."""
        return self.manager.node(node_id).local_address

    def status(self, node_id: str) -> Answer | None:
        with contextlib.suppress(ManagerError, ValueError):  # The node may have been removed.
            return super().status(node_id)
        return None


class Stage:
    """The cluster, network and random number generator that a chaos round works with."""

    def __init__(self, cluster: ChaosCluster, network: Network, seed: int, until: float) -> None:
        self.cluster = cluster
        self.network = network
        self.rng = random.Random(seed)
        self.until = until  # when the run ends, by the monotonic clock
        self.events: list[tuple[float, str]] = []  # (time, description) of each fault

    def record_event(self, what: str) -> None:
        """Record a fault or a repair, for the report of a failed run."""
        self.events.append((time.monotonic(), what))

    def hold(self, low_s: float, high_s: float) -> None:
        """Sleep for a random time in this range, but not much past the end of the run."""
        left_s = max(0.5, self.until - time.monotonic())
        time.sleep(min(self.rng.uniform(low_s, high_s), left_s))

    def pick(self, node_ids: Sequence[str]) -> str:
        return self.rng.choice(node_ids)

    def set_conditions(self, what: str, links: Iterable[Link], conditions: LinkConditions) -> None:
        links = list(links)
        self.record_event(f"{what}: {' '.join('->'.join(link) for link in links)}")
        self.network.change(links, conditions)

    def heal(self) -> None:
        """Restore all links, and wait until all nodes vote and have caught up. Raises ManagerError."""
        self.record_event("heal")
        self.network.heal()
        self.cluster.heal()

    # ---- Links ----

    def between(self, some: Iterable[str], others: Iterable[str]) -> list[Link]:
        """Return the one-way links from each node in ``some`` to each node in ``others``."""
        others = list(others)
        return [(a, b) for a in some for b in others if a != b]

    def both_ways(self, some: Iterable[str], others: Iterable[str]) -> list[Link]:
        some, others = list(some), list(others)
        return self.between(some, others) + self.between(others, some)

    def all_links(self) -> list[Link]:
        return self.between(self.cluster.node_ids, self.cluster.node_ids)


def end_processes(
    cluster: Cluster, node_ids: Iterable[str], how: Callable[[psutil.Process], None]
) -> None:
    """End these nodes at the same moment, and wait until their processes are gone."""
    processes = [p for p in map(cluster.process, node_ids) if p is not None]
    for process in processes:
        how(process)

    # Wait for the real exit: a dying process may still hold its files and ports.
    _, alive = psutil.wait_procs(processes, timeout=WAIT_TIMEOUT_S)
    assert not alive, f"still there: {alive}"


@dataclass(frozen=True, slots=True)
class FaultClass:
    """A kind of fault, and the cluster in which it is injected."""

    name: str
    rounds: tuple[Callable[[Stage], None], ...]
    nodes: int = 3
    witness: bool = False  # If true, the last node is a witness.
    learner: bool = False  # If true, a learner is added to the nodes.
    timers: tuple[str, ...] = SHORT_TIMERS  # Timer flags; () selects the default timers.
    tls: bool = False  # If true, the nodes use TLS with each other.
    server_args: tuple[str, ...] = ()
    server_script: Path = SERVER_SCRIPT
    is_mixed: bool = False  # If true, half of the rounds also run with slow, lossy links.
    # The limit on how long all clients at once may go without a reply. The default allows for a few
    # failed elections, and for a round that stops a majority.
    pause_s_max: float = 15.0
    # Error messages that this fault may cause in the nodes' logs.
    expected: tuple[str, ...] = ()
    # Messages that some node must log. The run is extended until they appear, or else it fails.
    logged: tuple[str, ...] = ()


def repeat(fault: FaultClass, stage: Stage, enough: Callable[[], bool]) -> Counter[str]:
    """Run rounds until the time is up and ``enough()`` is true. Return how often each one ran.

    Every round runs at least once, even after the time is up, and before any is repeated.
    """
    rounds: Counter[str] = Counter()
    deck = stage.rng.sample(fault.rounds, len(fault.rounds))
    kinds_left = len(deck)
    while time.monotonic() < stage.until or kinds_left > 0 or not enough():
        deck = deck or stage.rng.sample(fault.rounds, len(fault.rounds))
        one = deck.pop()
        kinds_left -= 1
        if fault.is_mixed and stage.rng.random() < 0.5:
            stage.set_conditions("bad weather", stage.all_links(), BAD)
        one(stage)
        rounds[one.__name__] += 1
        stage.heal()
        stage.hold(0.2, 0.8)
    return rounds
