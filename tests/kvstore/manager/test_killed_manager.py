"""Killing the manager between any two disk operations neither loses nor mixes data.

The nodes are fakes without processes. Starting a node from a backup writes its identity file. Any
other start raises ``StartedError``.
"""

import functools
import itertools
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import psutil
import pytest

from cluster_manager import ClusterManager, ManagerError
from kvstore.manager import local_node_registry, manager, processes, start_checks
from kvstore.manager.local_node_registry import ClusterRecord, LocalNodes, NodeRecord
from kvstore.settings import parsing
from kvstore.store.state.store import KeyValueStore
from kvstore.system.host_checks import is_being_restored
from kvstore.text.progress_reports import silent
from tests.support.states import flush, open_db, snapshot, write_lines

NODES: Final = ("node1", "node2", "node3")
OLD: Final = dict.fromkeys(NODES, "old")
# Right after a restore, only node1 has data. The other nodes copy it from node1.
NEW: Final = {"node1": "new", "node2": "", "node3": ""}
EMPTY: Final = dict.fromkeys(NODES, "")
BASE_PORT: Final = 7000
NEVER: Final = 10**9

pytestmark = pytest.mark.proof


class KilledError(BaseException):
    """The manager was killed."""


class StartedError(BaseException):
    """A node was started. The argument is True if it would bootstrap an empty cluster."""


class Process:
    """A fake for the node process that the manager spawns."""

    pid = os.getpid()

    def __init__(self, command: Sequence[str]) -> None:
        self._status: int | None = None
        flags = dict(arg.partition("=")[::2] for arg in command)
        if "--restore-from" not in flags:
            raise StartedError("--primary" in flags)
        directory = Path(flags["--data-dir"])
        directory.mkdir()
        write_identity(directory, "")
        write_identity(directory, "new")

    def poll(self) -> int | None:
        return self._status

    def terminate(self) -> None:
        self._status = 0

    def resume(self) -> None:
        """Do nothing, because a fake process is never suspended."""

    def create_time(self) -> float:
        return time.time()

    def memory_info(self) -> object:
        raise psutil.NoSuchProcess(self.pid)


def spawn(command: Sequence[str], **_: object) -> Any:
    return Process(command)


def write_identity(directory: Path, cluster_id: str) -> None:
    draft = directory / "draft"
    draft.write_text(json.dumps({"cluster_id": cluster_id, "member_id": "m"}))
    # A real node records its flags before it joins a cluster.
    (directory / "last-flags").write_text("@cluster.json\n")
    (directory / "lock").write_text("1\n\n")
    draft.replace(directory / "identity.json")


def clusters(directory: Path) -> dict[str, str]:
    """Return the cluster id in each node's data directory, or "" for a node without data."""
    paths = {name: directory / name / "identity.json" for name in NODES}
    return {
        name: json.loads(path.read_text())["cluster_id"] if path.exists() else ""
        for name, path in paths.items()
    }


@contextmanager
def killed_at(step: int) -> Iterator[None]:
    """Kill the manager just before its disk operation number ``step``, counted from 1."""
    steps = itertools.count(1)

    def killable(change: Callable[..., Any]) -> Callable[..., Any]:
        def change_or_die(*args: object, **more: object) -> Any:
            if next(steps) >= step:
                raise KilledError
            return change(*args, **more)

        return change_or_die

    with pytest.MonkeyPatch.context() as patch, suppress(KilledError):
        for name in ("rename", "replace", "mkdir", "rmdir", "unlink"):
            patch.setattr(os, name, killable(getattr(os, name)))
        # No power loss is simulated, so a real fsync is not needed.
        patch.setattr(os, "fsync", killable(lambda fd: None))
        patch.setattr(local_node_registry, "sync_directory", killable(lambda directory: None))
        yield


class Host:
    """A data directory, with methods that run the manager in it."""

    def __init__(self, data_dir: Path, backup: Path, old: Mapping[str, str] = EMPTY) -> None:
        self.data_dir = data_dir
        self._backup = backup
        self._old = old  # each node's cluster id before the first restore

    def create_old_cluster(self, names: Sequence[str] = NODES) -> None:
        """Write the files of a stopped cluster, in which only the nodes in ``names`` have data."""
        self.data_dir.mkdir()
        for name in names:
            (self.data_dir / name).mkdir()
            write_identity(self.data_dir / name, "old")
        self._old = clusters(self.data_dir)
        ports = {name: NodeRecord(BASE_PORT + at) for at, name in enumerate(NODES)}
        record = ClusterRecord("old", BASE_PORT, ports, ("--fsync=no",))
        record.save(self.data_dir / "cluster.json")

    def copy(self, name: str) -> Host:
        path = self.data_dir.with_name(name)
        shutil.copytree(self.data_dir, path)
        return Host(path, self._backup, self._old)

    def content(self) -> frozenset[tuple[str, bytes]]:
        """Return every path and its content, with the timestamps in directory names removed."""
        return frozenset(
            (
                re.sub(r"before-restore-\w+", "aside", str(path.relative_to(self.data_dir))),
                re.sub(
                    rb"before-restore-\w+", b"aside", path.read_bytes() if path.is_file() else b""
                ),
            )
            for path in self.data_dir.rglob("*")
        )

    def start(self, killed_at_step: int = NEVER) -> bool:
        """Run ``start``, and return whether it started a node before the manager was killed."""
        return self._serves(lambda manager: manager.start(silent), killed_at_step)

    def restore(self, killed_at_step: int = NEVER) -> bool:
        """Run ``restore``, and return whether it started a node before the manager was killed."""
        return self._serves(
            lambda manager: manager.restore(self._backup, True, silent, unprotected=True),
            killed_at_step,
        )

    def _serves(self, action: Callable[[ClusterManager], None], killed_at_step: int) -> bool:
        its_manager = ClusterManager(3, BASE_PORT, self.data_dir, spawn=spawn)
        serves = False
        with killed_at(killed_at_step):
            with pytest.raises(StartedError) as started:
                action(its_manager)
            serves = True
            assert started.value.args == (False,), "a cluster without data is founded"
        # Nodes that are started by hand must either refuse to start, or all belong to one cluster.
        if not is_being_restored(self.data_dir / "node1"):
            assert clusters(self.data_dir) in (self._old, NEW)
        return serves


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    """Return a host that has a backup but no data."""
    # Building the argument parser is the slowest step, so cache it.
    monkeypatch.setattr(parsing, "_parser", functools.cache(parsing._parser))
    # Other tests may be using these ports, so never probe them.
    monkeypatch.setattr(processes, "query_node", Mock(side_effect=ConnectionRefusedError))
    for module in (manager, processes, start_checks):
        monkeypatch.setattr(module, "is_port_free", lambda host, port: True)
    directory, store = tmp_path / "state", KeyValueStore()
    directory.mkdir()
    write_lines(store, "SET k v")
    with open_db(directory) as db:
        flush(store, db)
        (tmp_path / "backup").write_bytes(snapshot(db))
    return Host(tmp_path / "data", tmp_path / "backup")


def test_crash_during_a_restore_never_mixes_old_and_new_data(
    host: Host,
) -> None:
    """The start after the crash is also killed at each step, and then the restore is repeated."""
    host.create_old_cluster()
    seen, outcomes = set(), []
    for step in itertools.count(1):
        killed = host.copy(f"killed-{step}")
        if killed.restore(step):
            break
        if killed.content() in seen:  # The step changed no file, so this state was already tested.
            continue
        seen.add(killed.content())
        for second in itertools.count(1):
            again = killed.copy(f"killed-{step}-{second}")
            if again.start(second):
                outcomes.append(clusters(again.data_dir))
                break
            if again.content() not in seen:
                assert again.start()
                outcomes.append(clusters(again.data_dir))
        assert killed.restore()
        assert clusters(killed.data_dir) == NEW
        kept = [clusters(path) for path in killed.data_dir.glob("before-restore-*")]
        assert kept.count(OLD) == 1
        record = ClusterRecord.load(killed.data_dir / "cluster.json")
        assert record is not None
        assert record.server_args == ("--fsync=no",)

    assert OLD in outcomes
    assert NEW in outcomes
    assert all(outcome in (OLD, NEW) for outcome in outcomes)


def test_cluster_with_one_empty_node_can_start_after_an_interrupted_restore(
    host: Host,
) -> None:
    host.create_old_cluster(["node2", "node3"])
    for step in itertools.count(1):
        killed = host.copy(f"killed-{step}")
        if killed.restore(step):
            break
        assert killed.start()


def test_cluster_never_starts_empty_after_a_restore_was_interrupted(
    host: Host,
) -> None:
    """An empty cluster would look as if the backup had been empty."""
    host.data_dir.mkdir()
    refusals = 0
    for step in itertools.count(1):
        killed = host.copy(f"killed-{step}")
        if killed.restore(step):
            break
        if is_being_restored(killed.data_dir / "node1"):
            for _ in range(2):
                try:
                    assert killed.start()
                    assert clusters(killed.data_dir) == NEW
                except ManagerError as error:
                    assert "Repeat it with python cluster_manager.py restore" in str(error)
                    refusals += 1
        assert killed.restore()
        assert clusters(killed.data_dir) == NEW

    assert refusals


def test_crash_while_removing_a_node_never_leaves_a_member_without_its_data(
    host: Host,
) -> None:
    """The next start would bring such a member back with an empty directory."""
    host.create_old_cluster()
    for step in itertools.count(1):
        killed = host.copy(f"killed-{step}")
        local = LocalNodes(3, None, killed.data_dir, None)
        is_done = False
        with killed_at(step):
            local.unrecord_node(local.node("node3"), "removed")
            is_done = True
        record = ClusterRecord.load(killed.data_dir / "cluster.json")
        assert record is not None
        assert "node3" not in record.nodes or clusters(killed.data_dir) == OLD
        if is_done:
            break
