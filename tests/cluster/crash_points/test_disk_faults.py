"""Nodes whose disk is full, read-only or failing, and nodes that run out of memory.

The small disks are tmpfs mounts over a node's data directory. Without root, those tests are
skipped. ``tests/raft/driver/test_disk_faults.py`` tests how disk faults affect leadership.
"""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from kvstore.errors import NoSpaceError, OutOfMemoryError
from kvstore.protocol.replies import Reply
from tests.cluster.crash_points.failpoint_server import DISK
from tests.cluster.crash_points.test_crash_points import EVERY_POINT
from tests.support.processes.cluster import SHORT_TIMERS, WAIT_TIMEOUT_S, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

MIB = 1024 * 1024
BALLAST = "ballast"
only_with_every_point = pytest.mark.skipif(not EVERY_POINT, reason="runs with `make crash-points`")


# ---- Small disks -------------------------------------------------------------------------------


@contextmanager
def small_disk(directory: Path, size_bytes: int) -> Iterator[None]:
    """Mount a small tmpfs over a directory, and copy the directory's files into it."""
    held = {path.name: path.read_bytes() for path in directory.iterdir()}
    command = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", str(directory)]
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"a test may not mount a disk here: {done.stderr.decode().strip()}")
    try:
        for name, data in held.items():
            (directory / name).write_bytes(data)
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True)


def fill(directory: Path) -> None:
    """Leave no free space on a small disk."""
    with (
        (directory / BALLAST).open("wb", buffering=0) as file,
        pytest.raises(OSError, match="No space left"),
    ):
        while True:
            file.write(bytes(MIB))


def log_of(cluster: Cluster, node_id: str) -> str:
    return cluster.node(node_id).log.read_text()


def alarm(cluster: Cluster, node_id: str) -> str:
    """Return the node's alarm text, or "" if it has no alarm or does not reply."""
    return str((cluster.status(node_id) or {}).get("trouble") or "")


def write(cluster: Cluster, node_id: str, key: str, size_bytes: int = 10) -> Reply:
    with cluster.resp(node_id) as connection:
        return connection.ask("SET", key, "x" * size_bytes)


@contextmanager
def trio_with_small_disk() -> Iterator[tuple[Cluster, str]]:
    """Yield a three-node cluster, and the id of a secondary that has a small disk."""
    with Cluster(*SHORT_TIMERS, "--max-log", "1MiB") as cluster:
        node_id = cluster.secondaries()[0]
        cluster.kill(node_id)
        with small_disk(cluster.node(node_id).directory, 300 * MIB):
            cluster.start(node_id)
            cluster.await_in_sync()
            try:
                yield cluster, node_id
            finally:
                cluster.kill_if_running(node_id)


def test_secondary_with_a_full_disk_catches_up_once_space_is_freed() -> None:
    with trio_with_small_disk() as (cluster, victim):
        process = cluster.process(victim)
        assert process is not None
        fill(cluster.node(victim).directory)

        def write_and_poll() -> bool:
            assert write(cluster, primary, f"k{len(written)}", 4000) == "OK"
            written.append(1)
            return "the disk is full" in alarm(cluster, victim)

        primary, written = cluster.primary(), list[int]()
        cluster.eventually(write_and_poll, f"{victim} has no room")
        assert "the disk is full: this node can't write" in log_of(cluster, victim)
        assert "the disk is full" in (cluster.manager.status().node(victim).trouble or "")
        for _ in range(20):
            write_and_poll()
        (cluster.node(victim).directory / BALLAST).unlink()

        assert cluster.await_in_sync()["keys"] == len(written)
        assert process.is_running()
        cluster.eventually(lambda: not alarm(cluster, victim), "it has no trouble any more")
        assert "the disk can be written to again" in log_of(cluster, victim)


def test_client_unpause_command_works_while_all_disks_are_full() -> None:
    """If CLIENT UNPAUSE were refused, reads would stay paused until disk space is freed."""
    with Cluster(*SHORT_TIMERS, "--max-log", "1MiB") as cluster, ExitStack() as stack:
        for node_id in cluster.node_ids:
            cluster.kill(node_id)
            stack.enter_context(small_disk(cluster.node(node_id).directory, 64 * MIB))
            stack.callback(cluster.kill_if_running, node_id)
            cluster.start(node_id)
        cluster.await_in_sync()
        ballast = [cluster.node(each).directory / BALLAST for each in cluster.node_ids]

        def ask(node_id: str, *argv: str) -> Reply:
            with cluster.resp(node_id) as connection:
                return connection.ask(*argv)

        def refusing_count() -> int:
            return sum("all writes are refused" in alarm(cluster, n) for n in cluster.node_ids)

        for node_id in (cluster.primary(), cluster.secondaries()[0]):
            assert ask(node_id, "CLIENT", "PAUSE", "1000000", "ALL") == "OK"
            for path in ballast:
                path.write_bytes(bytes(shutil.disk_usage(path.parent).free - MIB))
            cluster.eventually(lambda: refusing_count() == 3, "all writes are refused")

            assert ask(node_id, "CLIENT", "UNPAUSE") == "OK"

            assert ask(node_id, "GET", "k") is None
            assert isinstance(ask(node_id, "CLIENT", "PAUSE", "1000"), NoSpaceError)
            assert isinstance(ask(node_id, "DEL", "client pause"), NoSpaceError)
            for path in ballast:
                path.unlink()
            cluster.eventually(lambda: refusing_count() == 0, "writes are accepted")


@only_with_every_point
def test_node_refuses_to_start_on_a_read_only_file_system() -> None:
    with trio_with_small_disk() as (cluster, victim):
        directory = cluster.node(victim).directory
        cluster.kill(victim)
        subprocess.run(["mount", "-o", "remount,ro", str(directory)], check=True)

        cluster.start(victim)

        process = cluster.manager._processes.find(cluster.node(victim))
        assert process is None or process.wait(WAIT_TIMEOUT_S) == 1
        assert f"can't start: the file system is read-only ({directory})" in log_of(cluster, victim)
        subprocess.run(["mount", "-o", "remount,rw", str(directory)], check=True)
        cluster.start(victim)
        cluster.await_in_sync()


# ---- A disk that fails ---------------------------------------------------------------------------


def test_node_exits_and_names_the_disk_after_a_failed_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(DISK, str(tmp_path))
    script = Path(__file__).with_name("failpoint_server.py")
    with Cluster(*SHORT_TIMERS, nodes=1, server_script=script) as cluster:
        process = cluster.process("node1")
        assert process is not None
        assert write(cluster, "node1", "before") == "OK"
        (tmp_path / f"{process.pid}.fails").touch()

        with suppress(OSError):
            assert write(cluster, "node1", "lost") != "OK"

        process.wait(WAIT_TIMEOUT_S)
        log = log_of(cluster, "node1")
        assert f"the process exits: the disk has failed ({cluster.node('node1').directory})" in log
        assert "Traceback" not in log
        cluster.start("node1")
        cluster.primary()
        assert cluster.ask("node1", "GET before")["status"] == "OK"


# ---- Memory ------------------------------------------------------------------------------------


def test_node_above_maxmemory_refuses_writes_until_keys_are_deleted() -> None:
    """The node also raises a warning once it uses 80% of the limit."""
    with Cluster(*SHORT_TIMERS, "--max-memory", "1mb", nodes=1) as cluster:
        written = 0

        def write_one() -> Reply:
            nonlocal written
            written += 1
            return write(cluster, "node1", f"k{written}", 10_000)

        def is_warned() -> bool:
            return "% of --max-memory" in alarm(cluster, "node1") or write_one() != "OK"

        def is_logged(words: str) -> bool:
            """Return whether the log contains ``words`` in or after its last problem report."""
            return words in log_of(cluster, "node1").rpartition(" problem ")[2]

        cluster.eventually(is_warned, "a warning")
        assert "8" in alarm(cluster, "node1").partition("% of")[0]
        cluster.eventually(lambda: is_logged("began code=MEMORY_LOW"), "it is logged")
        while (reply := write_one()) == "OK":
            pass
        assert isinstance(reply, OutOfMemoryError)
        assert "writes are refused, except deletes" in alarm(cluster, "node1")
        shown = cluster.manager.status().node("node1").trouble or ""
        assert "--max-memory is reached" in shown

        with cluster.resp("node1") as connection:
            for number in range(1, written // 2):
                assert connection.ask("DEL", f"k{number}") == 1
        assert write_one() == "OK"

        assert not alarm(cluster, "node1")
        cluster.eventually(lambda: is_logged("ended code=MEMORY_"), "the log says so")

        while write_one() == "OK":
            pass
        full = "problem began code=MEMORY_FULL"
        cluster.eventually(
            lambda: full in log_of(cluster, "node1").rpartition("ended code=MEMORY_FULL")[2],
            "it is logged again",
        )
        with cluster.resp("node1") as connection:
            connection.ask("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        cluster.eventually(lambda: is_logged("ended code=MEMORY_FULL"), "a cache may be full")
