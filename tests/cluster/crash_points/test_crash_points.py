"""A node crashes between any two disk operations, and no acknowledged write is lost.

The nodes run ``failpoint_server.py``, which defines the crash points. Some tests use a single node,
so that it can't recover a write from its peers. Crashes during a snapshot install are tested in
``test_power_loss.py``.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from kvstore.manager.ports import find_free_ports
from kvstore.protocol.replies import Reply
from tests.cluster.crash_points.failpoint_server import VARIABLE, points
from tests.support.processes.cluster import (
    STEADY_TIMERS,
    WAIT_TIMEOUT_S,
    Cluster,
    RespConnection,
    ask,
    eventually,
)

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SERVER = Path(__file__).with_name("failpoint_server.py")
VALUE = "x" * 4000
# A small log forces frequent snapshots and log compactions.
SMALL_LOG = ("--max-log", "1MiB")
BATCH = 20
BATCHES_MAX = 60

# `make crash-points` tests every crash point, and `make proofs` only the first of each group.
EVERY_POINT = bool(os.environ.get("KV_TEST_EVERY_POINT"))
LISTED: set[str] = set()  # Every crash point in the groups below, whether selected or not.


def select_points(*points: str) -> Sequence[str]:
    LISTED.update(points)
    return points if EVERY_POINT else points[:1]


SAVE = select_points(
    "save-committed",
    "save-rows-written",
    "save-begun",
    "save-header-written",
    "save-synced",
)
CUT = select_points(
    "drop_before before unlink 2", "drop_before before unlink", "drop_before before fsync"
)
SEGMENT = select_points(
    *(f"_create_segment before {call}" for call in ("fdatasync", "pwrite", "fsync"))
)
APPEND = select_points(
    "append torn 3",
    "append before fdatasync 3",
    "append before pwrite 3",
    "after ReplicationLog.append 3",
    "before Applier._apply 3",
    "after Applier._apply 3",
)
VOTE = select_points("vote before fdatasync", "vote before pwrite", "after ReplicationLog.append")
INSTALL = select_points(
    "install-renamed",
    "_create_segment before fdatasync",
    "reset before unlink",
    "snapshot-received",
    "snapshot-synced",
    "install-closed",
    "install-synced",
    "snapshot-verified",
    "snapshot-loading",
    "snapshot-loaded",
    "before ReplicationLog.reset",
    "_create_segment before pwrite",
    "before Snapshotter.on_chunk 2",
    "after Snapshotter.on_chunk 3",
    "_create_segment before fsync",
    "reset before fsync",
    "after ReplicationLog.reset",
)
FOLLOW = select_points(
    "after ReplicationLog.append 3",
    "after LogWriter._write 3",
    "append torn 3",
    "append before fdatasync 3",
    "before Applier._apply 3",
    "before Driver._on_durable 3",
    "after Applier._apply 3",
    "before RaftCore._commit_to as secondary 3",
    "after RaftCore._commit_to as secondary 3",
)
LEAD = select_points(
    "before PendingWrites.on_applied 20",
    "after _Connection.try_send entries 20",
    "before _Connection.try_send entries 20",
    "before Applier._apply 20",
    "after Applier._apply 20",
    "append before fdatasync 20",
    "after ReplicationLog.append 20",
    "before RaftCore._commit_to as primary 20",
    "after RaftCore._commit_to as primary 20",
)
RESTORE = select_points(
    "install-renamed",
    "reset before unlink",
    "save_identity before rename 2",
    "snapshot-received",
    "snapshot-synced",
    "install-closed",
    "install-synced",
    "snapshot-verified",
    "before ReplicationLog.reset",
    "_create_segment before fsync",
    "reset before fsync",
    "after ReplicationLog.reset",
    "append before fdatasync",
    "after ReplicationLog.append",
)


class Writes:
    """Writes batches with MSET and HSET in turn, and remembers which were acknowledged."""

    def __init__(self) -> None:
        self.done = 0  # The number of batches sent.
        self.unknown: set[int] = set()

    @staticmethod
    def _batch(number: int) -> dict[str, str]:
        return {f"key:{number}:{i}": f"{number}:{i}:{VALUE}" for i in range(BATCH)}

    def write_until_it_dies(self, connection: RespConnection) -> None:
        """Write batches until one is not answered."""
        for _ in range(BATCHES_MAX):
            if not self.write(connection):
                return

    def write(self, connection: RespConnection) -> bool:
        """Write the next batch, and return whether it was acknowledged."""
        number = self.done
        self.done += 1
        args = [arg for pair in self._batch(number).items() for arg in pair]
        try:
            reply: Reply = connection.ask(*(("HSET", "hash") if number % 2 else ("MSET",)), *args)
        except ConnectionError:
            self.unknown.add(number)
            return False
        assert reply in ("OK", BATCH), reply
        return True

    def check(self, ask: Callable[..., Reply]) -> None:
        """Assert that acknowledged batches exist, and that no batch is only partly there."""
        for number in range(self.done):
            pairs = self._batch(number)
            found = ask(*(("HMGET", "hash") if number % 2 else ("MGET",)), *pairs)
            if number in self.unknown and found == [None] * BATCH:
                continue
            assert found == [value.encode() for value in pairs.values()], f"batch {number}"


def start_with_failpoint(
    cluster: Cluster, node_id: str, monkeypatch: pytest.MonkeyPatch, point: str
) -> psutil.Popen:
    """Start a node that will kill itself at this crash point, and return its process."""
    with monkeypatch.context() as patch:
        patch.setenv(VARIABLE, point)
        cluster.start(node_id)
    process = cluster.manager._processes.find(cluster.node(node_id))
    assert isinstance(process, psutil.Popen)
    return process


# ---- A node alone ------------------------------------------------------------------------------


class SingleNode(NamedTuple):
    cluster: Cluster
    writes: Writes


@pytest.fixture(scope="module")
def alone() -> Iterator[SingleNode]:
    with Cluster(*STEADY_TIMERS, *SMALL_LOG, nodes=1, server_script=SERVER) as cluster:
        yield SingleNode(cluster, Writes())


@pytest.mark.parametrize("point", [*SAVE, *CUT, *SEGMENT, *APPEND, *VOTE])
def test_single_node_keeps_acknowledged_writes_at_every_crash_point(
    alone: SingleNode, monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    cluster, writes = alone
    cluster.kill_if_running("node1")
    process = start_with_failpoint(cluster, "node1", monkeypatch, point)
    cluster.eventually(
        lambda: process.poll() is not None or cluster.status("node1"), "node1 answers"
    )
    with contextlib.suppress(ConnectionError), cluster.resp("node1") as connection:
        writes.write_until_it_dies(connection)
    assert process.wait(WAIT_TIMEOUT_S) == -signal.SIGKILL

    cluster.start("node1")

    cluster.primary()
    with cluster.resp("node1") as connection:
        writes.check(connection.ask)


# ---- Three nodes -------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def trio() -> Iterator[Cluster]:
    with Cluster(*STEADY_TIMERS, *SMALL_LOG, server_script=SERVER) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("role", "point"),
    [*(("SECONDARY", point) for point in FOLLOW), *(("PRIMARY", point) for point in LEAD)],
)
def test_three_node_cluster_keeps_acknowledged_writes_at_every_crash_point(
    trio: Cluster, monkeypatch: pytest.MonkeyPatch, role: str, point: str
) -> None:
    """A write that was in flight at the crash must be applied completely or not at all."""
    trio.heal()
    with trio.resp(trio.primary()) as connection:
        assert connection.ask("FLUSHALL") == "OK"
    victim, writes = trio.secondaries()[0], Writes()
    trio.kill(victim)
    process = start_with_failpoint(trio, victim, monkeypatch, point)

    def has_role() -> bool:
        status = trio.status(victim)
        if role == "PRIMARY" and status is not None and status["role"] != role:
            trio.ask(trio.primary(), f"FAILOVER TO {victim}")
            return False
        return status is not None or process.poll() is not None

    def write_and_poll() -> bool:
        return not writes.write(connection) or process.poll() is not None

    trio.eventually(has_role, f"{victim} is {role}, or dead")
    with (
        contextlib.suppress(ConnectionError),
        trio.resp(victim if role == "PRIMARY" else trio.primary()) as connection,
    ):
        trio.eventually(write_and_poll, f"{victim} dies")
    assert process.wait(WAIT_TIMEOUT_S) == -signal.SIGKILL

    assert role == "PRIMARY" or not writes.unknown
    with trio.resp(trio.primary(trio.others(victim))) as connection:
        writes.check(connection.ask)
    trio.start(victim)
    trio.await_in_sync()


# ---- A backup restored -------------------------------------------------------------------------


@pytest.fixture(scope="module")
def backup(alone: SingleNode, tmp_path_factory: pytest.TempPathFactory) -> Path:
    cluster, writes = alone
    cluster.heal()
    with cluster.resp("node1") as connection:
        assert writes.write(connection)
    path = tmp_path_factory.mktemp("backup") / "backup"
    cluster.manager.backup(path, report=lambda line: None)
    return path


@pytest.mark.parametrize("point", RESTORE)
def test_restore_that_crashed_finishes_when_the_same_command_is_rerun(
    backup: Path, alone: SingleNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    port, peer_port = find_free_ports(2)
    here = [f"--port={port}", f"--peer-port={peer_port}", f"--join=127.0.0.1:{port}"]
    command = [sys.executable, str(SERVER), "--primary", *here, f"--data-dir={tmp_path / 'data'}"]
    command.append(f"--restore-from={backup}")

    died = subprocess.run(
        command, env={**os.environ, VARIABLE: point}, timeout=WAIT_TIMEOUT_S, capture_output=True
    )
    assert died.returncode == -signal.SIGKILL, died.stderr.decode()

    with serving(command, port, tmp_path / "log") as connection:
        alone.writes.check(connection.ask)


@contextlib.contextmanager
def serving(command: Sequence[str], port: int, path: Path) -> Iterator[RespConnection]:
    """Start a single node that logs to ``path``, and yield a connection once it is primary."""
    with path.open("wb") as log:
        process = psutil.Popen(command, stdout=log, stderr=log)
    try:
        eventually(lambda: is_primary(("127.0.0.1", port)), "it serves", explain=path.read_text)
        with RespConnection(("127.0.0.1", port)) as connection:
            yield connection
    finally:
        process.kill()
        process.wait()


def is_primary(address: tuple[str, int]) -> bool:
    with contextlib.suppress(OSError):
        return bool(ask(address, "GET anything")["status"] == "NOT_FOUND")
    return False


# ---- The harness -------------------------------------------------------------------------------


def test_server_refuses_to_start_with_an_unknown_crash_point() -> None:
    """Otherwise a misspelled crash point would never fire, and its test would prove nothing."""
    env = {**os.environ, VARIABLE: "save-comitted"}

    process = subprocess.run(
        [sys.executable, str(SERVER)], env=env, capture_output=True, check=False
    )

    assert process.returncode == 1
    assert b"there is no step 'save-comitted'" in process.stderr


def test_every_crash_point_in_the_persistence_code_has_a_test() -> None:
    steps = {point for point in points() if "-" in point and " " not in point}

    # tests/kvstore/node/persistence/test_state_db.py covers these crash points.
    elsewhere = {"create-synced", "create-renamed", "snapshot-copied", "fold-synced"}
    elsewhere.add("compaction-step")
    assert steps - LISTED == elsewhere


def test_all_listed_crash_points_exist() -> None:
    """This catches a misspelled crash point that only `make crash-points` would run."""
    assert {point.rstrip(" 0123456789") for point in LISTED} <= points()
