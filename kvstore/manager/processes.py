"""Starts, finds, inspects and stops the processes of local nodes.

Rule 1: a pid file identifies a process by its pid *and* its start time, because pids are reused. No
node is looked up by its process name.

Rule 2: nodes outlive the manager that starts them. Each runs in its own Unix session, writes its
output to a file, and has a pid file by which any manager finds it again.

Rule 3: a process that has a node's lock file open and listens on the node's port is that node, even
if no manager started it.
"""

import json
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from subprocess import DEVNULL
from typing import Final

import psutil

from kvstore.client.login import Login
from kvstore.health.long_steps import loading_text
from kvstore.health.reports import NodeReport
from kvstore.manager.acl_users import login_for
from kvstore.manager.last_start import find_last_start
from kvstore.manager.local_node_registry import LocalNode, write_durably
from kvstore.manager.node_client import LoginError, OverloadedError, query_node, use_login
from kvstore.manager.own_flags import usable_settings
from kvstore.manager.ports import is_port_free
from kvstore.node.persistence.load_progress import read_load_progress
from kvstore.settings.config import ConfigError, Settings
from kvstore.settings.parsing import parse_settings
from kvstore.system.host_checks import describe_process
from kvstore.system.private_files import open_to_append
from kvstore.text.progress_reports import ManagerError, Report

Spawn = Callable[..., psutil.Popen]

EXIT_POLL_S: Final = 0.05
RELEASE_S: Final = 1.0
RELEASE_POLL_S: Final = 0.01
CPU_SAMPLE_S: Final = 0.1
# A stopping node counts as busy if it uses more than this fraction of a CPU core. A hung node, in
# which only timers run, uses less.
BUSY_CPU_SHARE: Final = 0.05
LOG_LINES_SHOWN: Final = 15
LOG_BYTES_READ: Final = 64 * 1024
PROC: Final = Path("/proc")
CREATE_TIME_TOLERANCE_S: Final = 1.0
# A node opens its port within this time after its start. If a process is older than this and its
# port is closed, it is stopping rather than starting.
OPENS_PORT_S_MAX: Final = 60.0


class NodeProcesses:
    """The processes of the nodes on this host.

    Not thread-safe, except that several threads may call ``inspect`` for different nodes.
    """

    def __init__(
        self,
        spawn: Spawn,
        clock: Callable[[], float],
        stop_timeout_s: float,
        busy_timeout_s: float = 0.0,
    ) -> None:
        """``stop_timeout_s`` is how long a node may take to stop before it is killed.

        A node that is still using the CPU gets more time, up to ``busy_timeout_s``.
        """
        self._spawn = spawn
        self._clock = clock
        self._stop_timeout_s = stop_timeout_s
        self._busy_timeout_s = busy_timeout_s
        # All four dicts are keyed by node id. ``_children`` has the processes that this object has
        # started, which are the only ones whose exit status the OS tells us.
        self._children: dict[str, psutil.Popen] = {}
        self._adopted: dict[str, psutil.Process] = {}  # nodes that were started by hand
        self._log_offsets: dict[str, int] = {}  # where the last start's output begins in the log
        # The Process objects are reused, because psutil measures CPU usage between two calls on the
        # same object.
        self._watched: dict[str, psutil.Process] = {}

    def start(self, node: LocalNode, command: Sequence[str], environ: dict[str, str]) -> int:
        """Start the node's process; returns its pid."""
        node.log.parent.mkdir(parents=True, exist_ok=True)
        with open_to_append(node.log) as log:
            self._log_offsets[node.node_id] = log.seek(0, os.SEEK_END)
            child = self._spawn(
                command,
                stdin=DEVNULL,
                stdout=log,
                stderr=log,
                env=environ,
                # so that this terminal's Ctrl-C or hangup does not reach it
                start_new_session=True,
            )
        self._children[node.node_id] = child
        self.forget_started_by_hand(node)
        write_durably(
            node.pid_file, {"pid": child.pid, **process_start_time(child), "port": node.port}
        )
        return child.pid

    def find(self, node: LocalNode) -> psutil.Process | None:
        """Return the node's process, or None if the node is not running."""
        child = self._children.get(node.node_id)
        if child is not None and child.poll() is None:
            return child
        if process := _process_in_pid_file(node):
            self.forget_started_by_hand(node)
        else:
            process = self._find_started_by_hand(node)
        if process is not None:
            # The running node is not our child process. So if ``_children`` has an entry for this
            # node, that process has exited.
            self._children.pop(node.node_id, None)
        return process

    def _find_started_by_hand(self, node: LocalNode) -> psutil.Process | None:
        lock = node.directory / "lock"
        with suppress(OSError, ValueError, psutil.Error):
            # If an earlier call has found the node's process, don't repeat the check below. A
            # process that is shutting down would fail it, because it has closed its port and files.
            if (known := self._adopted.get(node.node_id)) and _is_alive(known):
                return known
            process = psutil.Process(int(lock.read_bytes()))
            if str(lock.resolve()) in (each.path for each in process.open_files()) and any(
                each.status == psutil.CONN_LISTEN and each.laddr.port == node.port
                for each in process.net_connections("tcp")
            ):
                self._adopted[node.node_id] = process
                return process
        return None

    def forget_started_by_hand(self, node: LocalNode) -> bool:
        """Stop tracking a node that was started without the manager.

        Returns whether we were tracking such a process for this node.
        """
        return self._adopted.pop(node.node_id, None) is not None

    def exit_status(self, node: LocalNode) -> int | None:
        """Return the exit status of the node's process, or None if it is not known.

        The OS reports the status only to the parent. If we are not the parent, read the file
        ``exit-status``. A node writes that file only when restarting it would be useless, for
        example after a configuration error.
        """
        if child := self._children.get(node.node_id):
            status: int | None = child.poll()
            return status
        with suppress(OSError, ValueError, KeyError, TypeError):
            pid, status_text = (node.directory / "exit-status").read_text().split()
            if int(pid) == json.loads(node.pid_file.read_bytes())["pid"]:
                return int(status_text)
        return None

    def log_tail(self, node: LocalNode) -> str:
        """Return the node's last log lines since its start, to append to an error message."""
        offset = self._log_offsets.get(node.node_id, 0)
        with node.log.open("rb") as file:
            file.seek(max(offset, file.seek(0, os.SEEK_END) - LOG_BYTES_READ))
            lines = file.read().decode(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
        return "\n    ".join([f"The end of {node.log}:", *(lines or ["(no output)"])])

    def running_script(self, script: Path) -> list[str]:
        """Return a readable description of each process on this host that runs ``script``."""
        return [
            describe_process(process.pid, process.info["cmdline"], process.info["cwd"])
            for process in psutil.process_iter(["cmdline", "cwd"])
            if str(script) in (process.info["cmdline"] or ())
        ]

    # ---- Stopping ----

    def terminate(self, nodes: Sequence[LocalNode], report: Report) -> None:
        """Stop the processes with SIGTERM, and with SIGKILL after the timeout or a Ctrl-C."""
        timeout_s = self._stop_timeout_s
        try:
            for node in nodes:
                if process := self.find(node):
                    report(f"Stopping {node.node_id} (pid {process.pid})...")
                    with suppress(psutil.NoSuchProcess):
                        process.terminate()
                        process.resume()  # A suspended process would not handle the SIGTERM.
            while self._works_through_timeout(nodes) and timeout_s < self._busy_timeout_s:
                for node in filter(self.find, nodes):
                    report(f"{node.node_id} is still finishing its work, after {timeout_s:g} s.")
                timeout_s += self._stop_timeout_s
        finally:
            for node in nodes:
                if process := self.find(node):
                    seconds = f"{timeout_s:g} s"
                    report(f"{node.node_id} did not stop within {seconds}: killed with SIGKILL.")
                    self.kill(node, process)
                node.clean_up()

    def kill(self, node: LocalNode, process: psutil.Process) -> None:
        """SIGKILL: the node dies at once, as in a crash. Its pid file stays."""
        with suppress(psutil.NoSuchProcess):
            process.kill()
        self._await_exit((node,))

    def _works_through_timeout(self, nodes: Sequence[LocalNode]) -> bool:
        """Wait up to the stop timeout for the nodes to exit. Return whether one is still busy.

        A node is busy if it is still running and has used the CPU during the wait. A stopping node
        answers no requests, so that is the only sign that it is saving its data and not hung.
        """
        before_s = [_cpu_seconds(self.find(node)) for node in nodes]
        self._await_exit(nodes)
        return any(
            _cpu_seconds(self.find(node)) - used_s > BUSY_CPU_SHARE * self._stop_timeout_s
            for node, used_s in zip(nodes, before_s, strict=True)
        )

    def _await_exit(self, nodes: Sequence[LocalNode]) -> None:
        # Poll instead of calling psutil's wait(). That would block until the exited process has
        # been reaped, which its parent may do much later.
        deadline = self._clock() + self._stop_timeout_s
        while any(self.find(node) for node in nodes) and self._clock() < deadline:
            time.sleep(EXIT_POLL_S)
        # Also wait until the ports are free. ``find`` stops seeing a dying process when its command
        # line disappears, but the kernel closes its sockets a little later.
        released = self._clock() + RELEASE_S
        while not all(map(_ports_released, nodes)) and self._clock() < released:
            time.sleep(RELEASE_POLL_S)

    # ---- Any thread, for different nodes ----

    def inspect(self, node: LocalNode) -> NodeReport:
        """The node's status: its process's resource usage, and its reply to STATUS."""
        host, port = node.local_address
        seen = NodeReport(
            node.node_id,
            port,
            learner=node.learner,
            problem="is not running",
            host=host,
            managed=True,
        )
        if process := self.find(node):
            # A node of another version may have flags that we can't parse, hence ConfigError.
            with suppress(psutil.Error, ConfigError):
                if self._watched.get(node.node_id) != process:
                    self._watched[node.node_id] = process
                known = self._watched[node.node_id]
                seen = replace(
                    seen,
                    pid=process.pid,
                    alive=True,
                    memory_bytes=process.memory_info().rss,
                    # psutil measures since the previous call, and returns 0 on the first one. In
                    # that case take a short sample.
                    cpu_percent=known.cpu_percent() or known.cpu_percent(interval=CPU_SAMPLE_S),
                    problem="does not answer",
                )
                if process is not self._adopted.get(node.node_id):
                    # Take the user and password from the flags of the running process. During a
                    # rolling restart, the flags for the next start may name another password.
                    use_login(login_for(_settings_of(*process.cmdline()[2:])), node.local_address)
                elif Login.from_environment() == Login() and (
                    last := find_last_start(node.directory, node.pid_file).flags
                ):
                    settings = usable_settings([*node.flags, *last], {})
                    use_login(login_for(settings), node.local_address)
            # Don't query a node that is loading its data. Its port is open, but it would not
            # answer.
            if (loading := read_load_progress(node.directory, process.pid)) is not None:
                return _as_starting(seen, node, loading)
        try:
            return seen.with_status_reply(query_node(node.local_address, "CLUSTER"))
        except (OSError, LoginError) as error:
            if process and (loading := _start_progress(node, process, error)) is not None:
                return _as_starting(seen, node, loading)
            seen = _with_identity(seen, node)
            if isinstance(error, LoginError):
                problem = f"refuses access: {error}"
                return replace(seen, alive=True, locked=True, problem=problem)
            why = f": {error.strerror or error}" if seen.alive else ""
            overloaded = isinstance(error, OverloadedError)
            return replace(seen, problem=f"{seen.problem}{why}", overloaded=overloaded)
        except ValueError as error:
            return replace(seen, problem=f"does not report its status on port {node.port}: {error}")


def _cpu_seconds(process: psutil.Process | None) -> float:
    """Return the CPU time of a process and its children. A child may be writing an RDB dump."""
    if process is None:
        return 0.0
    total_s = 0.0
    with suppress(psutil.Error):
        for each in (process, *process.children()):
            times = each.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


def _start_progress(node: LocalNode, process: psutil.Process, error: Exception) -> float | None:
    """Return a starting node's load progress, from 0 to 1, or None if it is not starting.

    ``error`` is the error with which a query to the node has just failed.
    """
    with suppress(psutil.Error):
        is_young = time.time() - process.create_time() < OPENS_PORT_S_MAX
        if is_young and isinstance(error, ConnectionRefusedError):
            return 0.0
    # The query may have failed because the node began to load its data just then, so check for
    # that.
    return read_load_progress(node.directory, process.pid)


def _as_starting(seen: NodeReport, node: LocalNode, loading: float) -> NodeReport:
    return replace(_with_identity(seen, node), loading=loading, problem=loading_text(loading))


def _with_identity(seen: NodeReport, node: LocalNode) -> NodeReport:
    """For a node that has not answered, read its member id and cluster id from disk into ``seen``."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        identity = node.identity()
        cluster_id = identity.get("cluster_id") or None
        return replace(seen, member_id=identity.get("member_id"), cluster_id=cluster_id)
    return seen


@lru_cache
def _settings_of(*flags: str) -> Settings:
    return parse_settings(flags, {})


def _ports_released(node: LocalNode) -> bool:
    """Return whether the node's ports are free.

    If the node's address is invalid, there is nothing to wait for, so the result is True.
    """
    with suppress(ManagerError):
        return all(is_port_free(node.listen_host, port) for port in (node.port, node.peer_port))
    return True


def describe_exit(status: int | None) -> str:
    """Return a phrase such as "exited with status 1". ``status`` is None if it is not known."""
    if status is None:
        return "ended"
    return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"


# ---- Which process a pid file means --------------------------------------------------------------


def _process_in_pid_file(node: LocalNode) -> psutil.Process | None:
    with suppress(OSError, ValueError, KeyError, TypeError, psutil.Error):
        fields = json.loads(node.pid_file.read_bytes())
        process = psutil.Process(fields["pid"])
        # The command line check also rejects a zombie, whose command line is empty.
        if matches_pid_file(process, fields) and f"--node-id={node.node_id}" in process.cmdline():
            return process
    return None


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        return process.is_running() and bool(process.cmdline())
    return False


def process_start_time(process: psutil.Process) -> dict[str, object]:
    """Return the process's start time, as fields for a pid file. Raises psutil.NoSuchProcess.

    On Linux these are the boot id and the clock ticks since that boot: field 22 of ``stat`` in
    proc(5). psutil's ``create_time`` is only the fallback, because it changes when somebody sets
    the wall clock.
    """
    try:
        boot_id = (PROC / "sys/kernel/random/boot_id").read_text().strip()
        # Split only the text after field 2, the program's name in parentheses, because the name may
        # itself contain spaces and parentheses.
        fields = (PROC / str(process.pid) / "stat").read_bytes().rpartition(b")")[2].split()
        return {"boot_id": boot_id, "start_ticks": int(fields[22 - 3])}
    except OSError, IndexError:
        return {"create_time": process.create_time()}  # there is no /proc, as on macOS


def matches_pid_file(process: psutil.Process, fields: Mapping[str, object]) -> bool:
    """Return whether this process has the start time in a pid file's ``fields``.

    Raises psutil.NoSuchProcess.
    """
    if isinstance(created := fields.get("create_time"), float):
        # Allow a tolerance, because ``create_time`` shifts whenever the wall clock is corrected.
        return abs(process.create_time() - created) < CREATE_TIME_TOLERANCE_S
    return process_start_time(process).items() <= fields.items()
