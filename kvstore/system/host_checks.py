"""Inspects the host: port owners, file ownership, standard streams and resource limits.

Used by the server and by the manager, on any thread.
"""

import logging
import os
import pwd
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

from kvstore.settings.config import LOG_BYTES_MIN, MEMORY_DIR, Settings
from kvstore.settings.fd_limit import fit_clients_to_fd_limit, open_files_limit
from kvstore.system.thread_limit import TaskLimit, reserved_tasks
from raft.storage.disk import bytes_total
from raft.util.json_input import parse_json

log = logging.getLogger(__name__)

# The file in which ``kv-cluster`` describes a cluster. It lies beside the nodes' data directories.
RECORD_NAME: Final = "cluster.json"
ORDINARY_USERS_FROM: Final = 1000  # users with lower ids are the system's
# The largest fraction of the disk that one node's Raft log may take, and that one request may take.
# The fractions are low because several nodes may share the disk. Each node also stores new data up
# to three times: in the log, in the state file, and briefly in a temporary file.
LOG_SHARE_MAX: Final = 1 / 64
WITNESS_LOG_SHARE_MAX: Final = 1 / 4  # higher, because a witness stores nothing but its log
REQUEST_SHARE_MAX: Final = 1 / 16


def port_owner(port: int) -> str:
    """Describe the process that listens on ``port``, as far as this user may see."""
    if found := _process_listening_on(port):
        return describe_process(*found)
    hidden = "a process that this user may not see" if find_spec("psutil") else "another process"
    # There may be no listener at all: the kernel may have picked this port as the source port of an
    # outgoing connection.
    return f"{hidden}, or an outgoing connection"


def data_dir_of_port_owner(port: int) -> Path | None:
    """Return the --data-dir of the process that listens on ``port``, or None if not found."""
    _, command, directory = _process_listening_on(port) or (0, (), "")
    for arg, after in pairwise((*command, "")):
        name, has_value, value = arg.partition("=")
        if name == "--data-dir":
            return Path(directory, value if has_value else after)
    return None


def is_being_restored(data_dir: Path) -> bool:
    """Return whether ``kv-cluster`` has begun to restore this node's cluster, and not finished."""
    return bool(_manager_record(data_dir).get("aside"))


def recorded_ports(data_dir: Path) -> list[int]:
    """Return the ports of all nodes listed in the cluster.json beside this data directory."""
    nodes = _manager_record(data_dir).get("nodes")
    rows = nodes.values() if isinstance(nodes, dict) else ()
    return [
        row["port"] for row in rows if isinstance(row, dict) and isinstance(row.get("port"), int)
    ]


def _manager_record(data_dir: Path) -> Mapping[str, object]:
    with suppress(OSError, ValueError):
        record = parse_json((data_dir.absolute().parent / RECORD_NAME).read_bytes())
        if isinstance(record, dict):
            return record
    return {}


def root_warning(directory: Path) -> str:
    """A warning if root would create files in another user's directory; otherwise empty."""
    if os.geteuid() != 0:
        return ""
    there = next(path for path in (directory, *directory.absolute().parents) if path.is_dir())
    owner = there.stat().st_uid
    if owner == 0 or _owner_of_new_files(there) == owner:
        return ""
    user = _user_name(owner)
    return (
        f"this node runs as root, but {there} belongs to the user {user}, who can't open files "
        f"that root creates. Before {user} starts the node again: chown -R {user} {directory}"
    )


def foreign_files_hint(directory: Path) -> str:
    """Advice on regaining a directory that has another user's files; empty if it has none."""
    for path in (directory, *directory.glob("*")):
        is_others = os.path.exists(path) and path.stat().st_uid != os.geteuid()
        if is_others and not os.access(path, os.R_OK | os.W_OK):
            return (
                f"{path} belongs to another user, perhaps after a start with sudo. To get the files back: "
                f"sudo chown -R {os.getuid()} {directory}"
            )
    return ""


def _owner_of_new_files(directory: Path) -> int | None:
    """Return the uid that new files in this directory get, or None if it is not writable.

    In a VM's shared folder, that uid is fixed and need not be this process's.
    """
    with suppress(OSError), TemporaryFile(dir=directory) as file:
        return os.fstat(file.fileno()).st_uid
    return None


def _user_name(uid: int) -> str:
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return str(uid)


def _process_listening_on(port: int) -> tuple[int, Sequence[str], str] | None:
    """The pid, command line and directory of the process that listens on ``port``."""
    try:
        import psutil  # the server also runs without it
    except ImportError:
        return None
    # macOS shows connections only to root. psutil raises OSError or RuntimeError if /proc is
    # missing or incomplete.
    with suppress(psutil.Error, OSError, RuntimeError):
        for connection in psutil.net_connections(kind="tcp"):
            listens = connection.status == psutil.CONN_LISTEN
            if listens and connection.pid and connection.laddr and connection.laddr[1] == port:
                process = psutil.Process(connection.pid)
                return process.pid, process.cmdline(), process.cwd()
    return None


def ports_of_lock_holder(lock: Path) -> set[int] | None:
    """Return the listening ports of the process that holds the lock file ``lock``.

    Returns None if that process can't be inspected, for example because another user owns it.
    """
    try:
        import psutil
    except ImportError:
        return None
    with suppress(OSError, ValueError, RuntimeError, psutil.Error):
        process = psutil.Process(int(lock.read_bytes()))
        if str(lock.resolve()) in (each.path for each in process.open_files()):
            connections = process.net_connections("tcp")
            return {each.laddr.port for each in connections if each.status == psutil.CONN_LISTEN}
    return None


def describe_process(pid: int, command: Sequence[str], directory: str) -> str:
    """Describe a process so that an operator can find it."""
    text = " ".join(" ".join(command).split())
    return f"pid {pid} ({text[:160]}), started in {directory}"


def open_standard_streams() -> None:
    """Open /dev/null for each standard stream that is closed, as after ``2>&-`` in a shell.

    Otherwise the next file that is opened would get the stream's descriptor, and text for the
    terminal would end up in that file. Python also sets a closed stream to None, so every use of it
    would fail.
    """
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            null = os.open(os.devnull, os.O_RDWR)
            if null != fd:
                os.dup2(null, fd)
                os.close(null)
            setattr(sys, name, open(fd, "r" if fd == 0 else "w", closefd=False))  # noqa: SIM115


def logout_data_loss_warning(uid: int, root: Path = Path("/")) -> str:
    """Return a warning if this user's logout would delete the data of ``--in-memory``; else "".

    At a logout, systemd-logind deletes an ordinary user's files in /dev/shm, unless lingering is
    enabled for that user.
    """
    if uid < ORDINARY_USERS_FROM or not (root / "run/systemd/seats").exists():
        return ""
    with suppress(KeyError):
        if (root / "var/lib/systemd/linger" / pwd.getpwuid(uid).pw_name).exists():
            return ""
    return (
        "--in-memory: when you log out, systemd deletes your files in /dev/shm, and the nodes "
        "stop. To prevent that: loginctl enable-linger"
    )


# ---- Limits --------------------------------------------------------------------------------------


def clamp_settings_to_host(settings: Settings) -> Settings:
    """The settings, with limits lowered to what this host allows. Raises OSError."""
    settings = _choose_writable_backup_dir(
        _clamp_limits_to_disk_size(_clamp_clients_to_fd_limit(settings))
    )
    limit = TaskLimit().lowest()
    if limit is not None and limit - reserved_tasks(limit) < settings.max_clients:
        log.warning(
            "fewer than %d clients can connect, though --max-clients is %d: each takes a thread, and "
            "the task limit is %d (--pids-limit of a container, TasksMax of systemd, ulimit -u)",
            limit - reserved_tasks(limit),
            settings.max_clients,
            limit,
        )
    return settings


def _choose_writable_backup_dir(settings: Settings) -> Settings:
    """Put backups inside the data directory if the default backup directory is not writable.

    The default is ``backups`` next to the data directory, where systemd's sandbox may forbid
    writing.
    """
    beside = settings.redis_files.data_dir.parent / "backups"
    directory_to_check = beside if beside.exists() else beside.parent
    if (
        settings.backup_to != beside
        or not directory_to_check.exists()
        or os.access(directory_to_check, os.W_OK)
    ):
        return settings
    return replace(settings, backup_to=settings.data_dir / "backups")


def _clamp_clients_to_fd_limit(settings: Settings) -> Settings:
    """Lower --max-clients to what the limit of open files allows."""
    fitting = fit_clients_to_fd_limit(settings.max_clients)
    if fitting == settings.max_clients:
        return settings
    log.warning(
        "--max-clients is %d instead of %d: the system allows %d open files (ulimit -n)",
        fitting,
        settings.max_clients,
        open_files_limit(),
    )
    return replace(settings, max_clients=fitting)


def _clamp_limits_to_disk_size(settings: Settings) -> Settings:
    """Lower --max-log and --max-request-bytes if the disk is too small for them.

    Otherwise the log alone could fill the disk, and a single request could use up its reserved
    space.
    """
    total_bytes = bytes_total(settings.data_dir)
    log_share = WITNESS_LOG_SHARE_MAX if settings.witness else LOG_SHARE_MAX
    log_bytes = max(LOG_BYTES_MIN, int(total_bytes * log_share))
    request_bytes = max(LOG_BYTES_MIN, int(total_bytes * REQUEST_SHARE_MAX))
    fitting = replace(
        settings,
        log_bytes_max=min(settings.log_bytes_max, log_bytes),
        request_bytes_max=min(settings.request_bytes_max, request_bytes),
    )
    if fitting != settings:
        log.warning(
            "%s has only %d MiB of space (%s): --max-log is %d KiB, --max-request-bytes %d KiB",
            MEMORY_DIR if settings.in_memory else settings.data_dir,
            total_bytes >> 20,
            "in a container, --shm-size gives more" if settings.in_memory else "see df, ulimit -f",
            fitting.log_bytes_max >> 10,
            fitting.request_bytes_max >> 10,
        )
    return fitting
