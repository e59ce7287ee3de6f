"""Real nodes lose power, and every acknowledged write survives.

``power_loss.py`` decides what is left on the disks. `make power-loss` runs many rounds, and `make
proofs` a few. ``KV_TEST_SEED`` repeats a failed run's random choices, but not its timing.
"""

import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from kvstore.node.peers.cluster_secret import COPY_FILE, PATH_FILE
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import snapshot_position
from kvstore.protocol.replies import Reply
from kvstore.store.state.store import KeyValueStore
from raft.core.entries import EntryKind
from raft.driver.bootstrap import reconcile_log
from raft.storage.wal import ReplicationLog
from tests.cluster.crash_points.failpoint_server import VARIABLE
from tests.cluster.crash_points.power_loss import (
    DiskDirectory,
    compile_recorder,
    contents,
    fill,
    replay_journal,
)
from tests.cluster.crash_points.test_crash_points import (
    APPEND,
    CUT,
    EVERY_POINT,
    INSTALL,
    SAVE,
    SEGMENT,
    SERVER,
    SMALL_LOG,
    Writes,
)
from tests.raft.support.root import ROOT
from tests.support.processes.cluster import STEADY_TIMERS, WAIT_TIMEOUT_S, Cluster
from tests.support.sampling import SEED_VARIABLE, run_seed
from tests.support.states import read_one

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ROUNDS = int(os.environ.get("KV_TEST_ROUNDS", "2"))
IMAGES = 10
VALUE_BYTES = (10, 600, 3000, 20_000)
READ_KEYS_MAX = 100


class PoweredCluster:
    """A cluster whose nodes can lose power."""

    def __init__(self, cluster: Cluster, journals: Path, rng: random.Random) -> None:
        self.cluster = cluster
        self._journals = journals
        self._rng = rng
        # Each node's directory as it was when its process was started.
        self._before: dict[str, dict[str, bytes]] = {n: {} for n in cluster.node_ids}
        self.acknowledged: dict[str, str] = {}

    def lose_power(self, *node_ids: str) -> None:
        """Cut the power of these nodes at once."""
        for node_id, disk in self.kill(*node_ids).items():
            fill(self.cluster.node(node_id).directory, disk.after_loss(self._rng))

    def kill(self, *node_ids: str) -> dict[str, DiskDirectory]:
        """Kill these nodes at once, and return a model of each disk with its unsynced writes."""
        cluster = self.cluster
        pids = {}
        for node_id in node_ids:
            process = cluster.process(node_id)
            assert process is not None
            pids[node_id] = process.pid
        cluster.kill(*node_ids)
        return {node_id: self.disk_after(node_id, pid) for node_id, pid in pids.items()}

    def disk_after(self, node_id: str, pid: int) -> DiskDirectory:
        """Return a model of a node's disk, built from the journal of its dead process."""
        journal = self._journals / str(pid)
        directory = self.cluster.node(node_id).directory
        disk = replay_journal(directory, self._before[node_id], journal)
        journal.unlink()
        return disk

    def start(self, *node_ids: str) -> None:
        for node_id in node_ids:
            self._before[node_id] = contents(self.cluster.node(node_id).directory)
            self.cluster.start(node_id)

    def write(self, node_id: str, name: str, stop: threading.Event) -> None:
        """Write keys until ``stop`` is set, or the node does not answer."""
        sizes = random.Random(name)
        with self.cluster.resp(node_id) as connection:
            for number in range(1_000_000):
                key = f"{name}:{number}"
                value = f"{key}:".ljust(sizes.choice(VALUE_BYTES), "x")
                try:
                    reply = connection.ask("SET", key, value)
                except OSError:
                    return
                if reply != "OK":  # The node is no longer the primary.
                    return
                self.acknowledged[key] = value
                if stop.is_set():
                    return

    @contextmanager
    def writers(self, name: str) -> Iterator[None]:
        """Run three writers during the block. Enter it once some writes are acknowledged."""
        primary = self.cluster.primary()
        stop = threading.Event()
        threads = [
            threading.Thread(target=self.write, args=(primary, f"{name}.{i}", stop))
            for i in range(3)
        ]
        wanted = len(self.acknowledged) + self._rng.randint(10, 120)
        for thread in threads:
            thread.start()
        try:
            self.cluster.eventually(lambda: len(self.acknowledged) >= wanted, "writes are answered")
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()

    def check(self) -> None:
        """Assert that every acknowledged write can be read from the primary."""
        keys = list(self.acknowledged)
        lost = []
        with self.cluster.resp(self.cluster.primary()) as connection:
            for start in range(0, len(keys), READ_KEYS_MAX):
                some = keys[start : start + READ_KEYS_MAX]
                found = connection.ask("MGET", *some)
                assert isinstance(found, list)
                pairs = zip(some, found, strict=True)
                lost += [k for k, value in pairs if value != self.acknowledged[k].encode()]
        assert not lost, f"{len(lost)} of {len(keys)} acknowledged writes are lost: {lost[:5]}"


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Make new nodes journal their file system calls, and yield the journals' directory."""
    directory = tmp_path_factory.mktemp("power-loss")
    recorder = compile_recorder(directory)
    if recorder is None:
        pytest.skip("the recorder needs a C compiler")
    journals = directory / "journals"
    journals.mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(recorder))
        patch.setenv("KV_POWER_PREFIX", os.path.join(tempfile.gettempdir(), "kv-cluster-"))
        patch.setenv("KV_POWER_JOURNALS", str(journals))
        yield journals


def seeded(name: str) -> tuple[random.Random, str]:
    """Return a random number generator, and the environment setting that reproduces it."""
    return random.Random(f"{name} {run_seed()}"), f"{SEED_VARIABLE}={run_seed()}"


# ---- One kill, many possible disks: they are loaded in this process ----------------------------


def recovered(directory: Path) -> KeyValueStore:
    """Load a store from a data directory as a node would, and apply its whole log."""
    state, disk = None, ReplicationLog(directory, fsync=False)
    try:
        state = StateDb(directory, fsync=False)
        header, store = state.load()
        reconcile_log(disk, snapshot_position(header))
        while store.applied_index < disk.last_index:
            for entry in disk.read(store.applied_index + 1, disk.last_index, 1 << 20):
                if entry.kind is EntryKind.COMMAND:
                    store.apply(entry.index, entry.data)
                else:
                    store.skip(entry.index)
        return store
    finally:
        disk.close()
        if state is not None:
            state.close()


def holders(
    disks: Iterable[DiskDirectory], keys: Collection[str], directory: Path, rng: random.Random
) -> Counter[str]:
    """Simulate a power loss on each disk, and count for each key the disks that still have it."""
    count: Counter[str] = Counter()
    for disk in disks:
        fill(directory, disk.after_loss(rng))
        store = recovered(directory)
        count.update(key for key in keys if read_one(store, [b"EXISTS", key.encode()], 0))
    return count


def test_acknowledged_writes_survive_a_power_loss_of_all_nodes(
    environment: Path, tmp_path: Path
) -> None:
    """Each round kills all nodes under load, and tries many random outcomes of the power loss.

    In each outcome a majority must have every acknowledged write.
    """
    rng, seed = seeded("cluster")
    unsafe_bytes = 0
    with Cluster(*STEADY_TIMERS, *SMALL_LOG) as cluster:
        powered = PoweredCluster(cluster, environment, rng)
        for number in range(ROUNDS):
            with powered.writers(str(number)):
                disks = powered.kill(*cluster.node_ids)
            for _ in range(IMAGES):
                count = holders(disks.values(), powered.acknowledged, tmp_path / "image", rng)
                lost = [key for key in powered.acknowledged if count[key] < 2]
                assert not lost, f"{lost[:5]} of {len(lost)} in round {number} of {seed}"
            unsafe_bytes += sum(disk.unsafe_bytes for disk in disks.values())
            for node_id, disk in disks.items():
                fill(cluster.node(node_id).directory, disk.after_loss(rng))
            powered.start(*cluster.node_ids)
            cluster.await_in_sync()
            try:
                powered.check()
            except AssertionError as error:
                raise AssertionError(f"round {number} of {seed}: {error}") from error
    assert unsafe_bytes


@pytest.mark.parametrize("point", [*SAVE, *CUT, *SEGMENT, *APPEND] if EVERY_POINT else CUT)
def test_single_node_keeps_acknowledged_writes_after_power_loss_at_any_crash_point(
    environment: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    rng, seed = seeded(point)
    writes = Writes()
    with Cluster(*STEADY_TIMERS, *SMALL_LOG, nodes=1, server_script=SERVER) as cluster:
        powered = PoweredCluster(cluster, environment, rng)
        powered.lose_power("node1")
        with monkeypatch.context() as patch:
            patch.setenv(VARIABLE, point)
            powered.start("node1")
            process = cluster.process("node1")
        assert process is not None
        cluster.primary()
        with suppress(ConnectionError), cluster.resp("node1") as connection:
            writes.write_until_it_dies(connection)
        assert process.wait(WAIT_TIMEOUT_S) == -signal.SIGKILL
        disk = powered.disk_after("node1", process.pid)

    for _ in range(IMAGES):
        fill(tmp_path / "image", disk.after_loss(rng))
        store = recovered(tmp_path / "image")
        try:
            writes.check(partial(_read, store))
        except AssertionError as error:
            raise AssertionError(f"{seed}: {error}") from error


def _read(store: KeyValueStore, *args: str) -> Reply:
    return read_one(store, [arg.encode() for arg in args], 0)


@pytest.mark.parametrize("point", INSTALL)
def test_node_recovers_from_a_power_loss_while_installing_a_snapshot(
    environment: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    rng, seed = seeded(point)
    writes = Writes()
    with Cluster(*STEADY_TIMERS, *SMALL_LOG, server_script=SERVER) as cluster:
        powered = PoweredCluster(cluster, environment, rng)
        victim = cluster.secondaries()[0]
        reached = cluster.await_in_sync()["applied_index"]
        powered.lose_power(victim)
        primary = cluster.primary()

        def write_and_poll() -> bool:
            assert writes.write(connection)
            status = cluster.status(primary)
            return status is not None and status["first_index"] > reached + 1

        with cluster.resp(primary) as connection:
            cluster.eventually(write_and_poll, "the log is cut")
        with monkeypatch.context() as patch:
            patch.setenv(VARIABLE, point)
            powered.start(victim)
            process = cluster.process(victim)
        assert process is not None
        assert process.wait(WAIT_TIMEOUT_S) == -signal.SIGKILL
        disk = powered.disk_after(victim, process.pid)
        for _ in range(IMAGES):
            left = disk.after_loss(rng)
            fill(tmp_path / "image", left)
            assert recovered(tmp_path / "image").applied_index >= reached, seed
        fill(cluster.node(victim).directory, left)
        powered.start(victim)
        cluster.await_in_sync()
        with cluster.resp(cluster.primary()) as connection:
            writes.check(connection.ask)


@pytest.mark.parametrize(
    ("call", "names"),
    [
        ("PeerAuthPolicy(directory).require()", {"proofs-needed"}),
        ("SecretFile(None, directory).record_in_data_dir()", {COPY_FILE, PATH_FILE}),
    ],
)
def test_files_of_peer_authentication_survive_a_power_loss(
    environment: Path, tmp_path: Path, call: str, names: set[str]
) -> None:
    """A running node writes these files, and no later sync of the directory is guaranteed."""
    rng, _ = seeded(call)
    directory = tmp_path / "data"
    directory.mkdir()
    code = f"from kvstore.node.peers.cluster_secret import *; directory = Path({str(directory)!r}); {call}"
    environ = os.environ | {"KV_POWER_PREFIX": str(directory), "HOME": str(tmp_path)}

    with subprocess.Popen([sys.executable, "-c", code], cwd=ROOT, env=environ) as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0
    disk = replay_journal(directory, {}, environment / str(process.pid))

    assert contents(directory).keys() == names
    assert all(disk.after_loss(rng) == contents(directory) for _ in range(IMAGES))


def test_power_loss_simulation_detects_lost_writes_if_fsync_is_off(
    environment: Path, tmp_path: Path
) -> None:
    rng = random.Random(1)
    with Cluster(*STEADY_TIMERS, "--fsync", "no", nodes=1) as cluster:
        powered = PoweredCluster(cluster, environment, rng)
        with powered.writers("unsafe"):
            disks = powered.kill("node1")

    left = [disks["node1"].after_loss(rng) for _ in range(20)]

    key = min(powered.acknowledged).encode()
    assert not all(any(key in data for data in files.values()) for files in left)
