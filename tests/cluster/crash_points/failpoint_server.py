"""Runs the server with patches that make it crash at a chosen point, or make its disk hang or fail.

    KV_TEST_FAILPOINT="save-committed" python tests/cluster/crash_points/failpoint_server.py --primary ...

The process kills itself with SIGKILL when it reaches the named crash point:

    save-committed             a failpoint in the package kvstore/node/persistence
    append before fdatasync    a method of the log is about to make this disk call
    append torn                half of a record's sectors have been written
    before Applier._apply      a method is about to be called
    after Applier._apply       a method has returned

A trailing number picks the occurrence: ``append torn 3`` crashes the third time. An unknown name is
refused at startup, so that no test passes just because nothing crashed.

KV_TEST_DISK names a directory. While it contains a file named after the process id, log writes
hang. A file ``PID.fails`` makes the next sync fail with EIO, and is then removed.
"""

import errno
import functools
import os
import re
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import fields, replace
from pathlib import Path
from typing import Any, NoReturn

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT))

import kv_store_server  # noqa: E402
from kvstore.node.persistence import snapshots as state_snapshots  # noqa: E402
from raft.apply.applier import Applier  # noqa: E402
from raft.core.consensus import RaftCore  # noqa: E402
from raft.core.messages import AppendEntries  # noqa: E402
from raft.core.ready import Role  # noqa: E402
from raft.driver import snapshots  # noqa: E402
from raft.driver.driver import Driver  # noqa: E402
from raft.driver.log_writer import LogWriter  # noqa: E402
from raft.requests.pending_writes import PendingWrites  # noqa: E402
from raft.storage import wal  # noqa: E402
from raft.storage.disk import DiskOps, disk_ops_for  # noqa: E402
from raft.storage.wal_format import SECTOR_BYTES  # noqa: E402
from raft.transport.frames import FrameType, encode_message  # noqa: E402
from raft.transport.links import _Connection  # noqa: E402

VARIABLE = "KV_TEST_FAILPOINT"
DISK = "KV_TEST_DISK"
TORN = "append torn"
# Each disk call in these log operations is a crash point. "vote" is an append that saves a vote.
OPERATIONS = ("append", "vote", "drop_before", "reset", "save_identity", "_create_segment")
DISK_CALLS = ("pwrite", "fdatasync", "fsync", "rename", "unlink")
METHODS: dict[str, type] = {
    "ReplicationLog.append": wal.ReplicationLog,
    "ReplicationLog.reset": wal.ReplicationLog,
    "Driver._on_durable": Driver,
    "LogWriter._write": LogWriter,
    "Applier._apply": Applier,
    "Snapshotter.on_chunk": snapshots.Snapshotter,
    "PendingWrites.on_applied": PendingWrites,
}


def always(*_: object, **__: object) -> bool:
    return True


def leads(core: RaftCore, index: int) -> bool:
    """Return whether committing up to ``index`` advances the commit index of a leader."""
    return core.role is Role.LEADER and index > core.log.commit_index


def follows(core: RaftCore, index: int) -> bool:
    return core.role is not Role.LEADER and index > core.log.commit_index


def sends_entries(_: object, frame: bytes) -> bool:
    """Return whether the frame is an AppendEntries that carries entries."""
    heartbeat = encode_message("0" * 16, AppendEntries("0" * 16, "0" * 16, 0, 0, 0, (), 0, 0))
    return frame[5] == FrameType.APPEND_ENTRIES and len(frame) > len(heartbeat)


# A call of one of these methods is a crash point only if the predicate accepts its arguments.
CALLS: dict[str, tuple[type, Callable[..., bool]]] = {
    "_Connection.try_send entries": (_Connection, sends_entries),
    "RaftCore._commit_to as primary": (RaftCore, leads),
    "RaftCore._commit_to as secondary": (RaftCore, follows),
}


def points() -> set[str]:
    """Return the names of all crash points."""
    source = "".join(path.read_text() for path in (ROOT / "kvstore/node/persistence").glob("*.py"))
    steps = set(re.findall(r'failpoint\("([a-z-]+)"\)', source))
    calls = {f"{name} before {call}" for name in OPERATIONS for call in DISK_CALLS}
    methods = {f"{when} {name}" for name in (*METHODS, *CALLS) for when in ("before", "after")}
    return steps | calls | methods | {TORN}


def die() -> NoReturn:
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError("unreachable")


class Failpoint:
    """Kills the process the n-th time that it reaches a crash point, given as "NAME [n]"."""

    def __init__(self, text: str) -> None:
        name, count = re.fullmatch(r"(.*?)(?: (\d+))?", text).groups()  # type: ignore[union-attr]
        if name not in points():
            raise SystemExit(f"{VARIABLE}: there is no step {name!r}")
        self.name, self._left = name, int(count or 1)
        # The log's operations in progress, the innermost last.
        self._operations: list[str] = []

    def reach(self, name: str) -> None:
        if self.is_due(name):
            die()

    def is_due(self, name: str) -> bool:
        if name != self.name:
            return False
        self._left -= 1
        return self._left == 0

    def install(self) -> None:
        """Patch the server so that it calls ``reach`` at every crash point."""
        state_snapshots.failpoint = self.reach
        # The default DiskOps writes and syncs in two calls, so a crash can fall between them.
        disk = DiskOps()
        calls = {call: self._watched(call, getattr(disk, call)) for call in DISK_CALLS}
        assert calls.keys() <= {field.name for field in fields(disk)}
        faulty = replace(disk, **calls)
        vars(wal)["disk_ops_for"] = lambda _directory: faulty
        log = wal.ReplicationLog
        for name in OPERATIONS:
            if name != "vote":
                setattr(log, name, self._named(name, getattr(log, name)))
        every = {name: (owner, always) for name, owner in METHODS.items()}
        for name, (owner, is_point) in (every | CALLS).items():
            method = name.partition(".")[2].partition(" ")[0]
            setattr(owner, method, self._surrounded(name, getattr(owner, method), is_point))

    def _watched(self, call: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def watched(*args: Any) -> Any:
            for operation in self._operations[-1:]:
                self.reach(f"{operation} before {call}")
                if (operation, call) == ("append", "pwrite") and self.is_due(TORN):
                    fd, data, offset = args
                    # A disk writes a sector completely or not at all.
                    end = offset + len(data.rstrip(b"\0")) // 2
                    end -= end % SECTOR_BYTES
                    function(fd, data[: max(0, end - offset)], offset)
                    die()
            return function(*args)

        return watched

    def _named(self, operation: str, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def named(*args: Any, **kwargs: Any) -> Any:
            votes = operation == "append" and args[1] is not None and args[1].voted_for
            self._operations.append("vote" if votes else operation)
            try:
                return method(*args, **kwargs)
            finally:
                self._operations.pop()

        return named

    def _surrounded(
        self, name: str, method: Callable[..., Any], is_point: Callable[..., bool]
    ) -> Callable[..., Any]:
        @functools.wraps(method)
        def surrounded(*args: Any, **kwargs: Any) -> Any:
            if not is_point(*args, **kwargs):
                return method(*args, **kwargs)
            self.reach(f"before {name}")
            result = method(*args, **kwargs)
            self.reach(f"after {name}")
            return result

        return surrounded


def inject_disk_faults(directory: Path) -> None:
    """Make the log's writes hang, or its next sync fail, when a marker file exists."""
    disk = disk_ops_for(directory)
    hangs = directory / str(os.getpid())
    fails = directory / f"{os.getpid()}.fails"

    def wait() -> None:
        while hangs.exists():
            time.sleep(0.01)

    def fail_once() -> None:
        if fails.exists():
            fails.unlink()
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def pwrite(fd: int, data: bytes, offset: int) -> int:
        wait()
        return disk.pwrite(fd, data, offset)

    def fdatasync(fd: int) -> None:
        fail_once()
        disk.fdatasync(fd)

    def pwrite_durably(fd: int, data: bytes, offset: int) -> int:
        assert disk.pwrite_durably is not None
        wait()
        fail_once()
        return disk.pwrite_durably(fd, data, offset)

    troubled = replace(disk, pwrite=pwrite, fdatasync=fdatasync)
    if disk.pwrite_durably is not None:
        troubled = replace(troubled, pwrite_durably=pwrite_durably)
    vars(wal)["disk_ops_for"] = lambda _directory: troubled


if __name__ == "__main__":
    if directory := os.environ.get(DISK):
        inject_disk_faults(Path(directory))
    if text := os.environ.get(VARIABLE):
        Failpoint(text).install()
    sys.exit(kv_store_server.main())
