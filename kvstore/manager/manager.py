"""``ClusterManager``: starts, monitors, changes and stops the nodes of this host.

It leaves the work to ``lifecycle.py``, ``members.py``, ``restore.py`` and ``monitor.py``.

Rule 1: a cluster is bootstrapped only once. The first node gets ``--primary`` only if no node runs,
no node directory holds data, and ``cluster.json`` records no cluster. So a node that has lost its
directory joins again, and never bootstraps a second cluster. A restore, and a start of an in-memory
cluster whose nodes have all stopped, bootstrap a new cluster on purpose.

Rule 2: the nodes keep running after the manager exits. If the first start of a new cluster fails,
all its nodes are stopped again. If a later start fails, only the failed node is stopped.

Rule 3: a restore is complete once its first node has bootstrapped the new cluster. If the restore
fails before that, the manager moves the old data back. If the manager is killed, its next run does
so. While a restore is neither complete nor undone, only the node that loads the backup may start.

Rule 4: a node starts with the settings of its last start, even if that was by hand, unless the
caller changes them. If those settings are not known, the manager refuses to start the node.

The data directory holds ``cluster.json``, ``cluster.lock``, and for each node:

    node1/       the node's data
    node1.log    its output
    node1.pid    exists from the start of its process until an orderly stop
"""

import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import psutil

from kvstore.health.cluster_checks import ClusterStatus
from kvstore.health.long_steps import STALLED_S
from kvstore.manager.defaults import BASE_PORT_DEFAULT, BY_OTHER_MEANS
from kvstore.manager.lifecycle import NOT_RUNNING, NodeLifecycle
from kvstore.manager.local_node_registry import LocalNode, LocalNodes
from kvstore.manager.members import add_member, replace_member
from kvstore.manager.monitor import RestartBackoff, restart_if_dead
from kvstore.manager.ports import is_port_free
from kvstore.manager.processes import NodeProcesses, Spawn
from kvstore.manager.remote_cluster import MONITOR_INTERVAL_S, ClusterOperator
from kvstore.manager.restore import resolve_interrupted_restore, restore_backup, temporary_backup
from kvstore.manager.start_checks import check_no_other_data, describe_foreign_cluster
from kvstore.settings.address import Address
from kvstore.system.host_checks import port_owner
from kvstore.text.manual_links import SERVER_NAME
from kvstore.text.progress_reports import ClusterBusyError, ManagerError, Report, silent

SERVER_SCRIPT: Final = Path(__file__).resolve().parents[2] / "kv_store_server.py"
STOP_TIMEOUT_S: Final = 10.0  # as long as Docker waits between SIGTERM and SIGKILL


class ClusterManager(ClusterOperator):
    """Manages the cluster in one data directory.

    It is not thread-safe. A file lock keeps other managers out while it changes something.

    ``nodes`` and ``base_port`` describe a new cluster; ``base_port=None`` picks free ports. An
    existing cluster is described by its ``cluster.json``, and ``start`` adds nodes if it has fewer
    than ``nodes``. With ``witness``, the last new node is a witness, which votes but holds no data.
    ``server_args`` are passed to every node. Raises ConfigError if the nodes would refuse their
    settings.

    ``start_timeout_s`` is how long a starting node may go without progress. A node that is told to
    stop is killed after ``stop_timeout_s``. If that is None, the timeout is STOP_TIMEOUT_S, and is
    extended while the node is still using the CPU.
    """

    def __init__(
        self,
        nodes: int | None = None,
        base_port: int | None = BASE_PORT_DEFAULT,
        data_dir: Path = Path("data"),
        server_args: Sequence[str] | None = None,
        *,
        witness: bool = False,
        spawn: Spawn = psutil.Popen,
        clock: Callable[[], float] = time.monotonic,
        python: str = sys.executable,
        server_script: Path = SERVER_SCRIPT,
        start_timeout_s: float | None = None,
        stop_timeout_s: float | None = None,
    ) -> None:
        super().__init__(clock=clock, timeout_s=start_timeout_s)
        self.data_dir = data_dir
        self.server_script = server_script
        self._python = python
        self._local = LocalNodes(nodes, base_port, data_dir, server_args, clock, witness=witness)
        if stop_timeout_s is None:
            self._processes = NodeProcesses(
                spawn, clock, STOP_TIMEOUT_S, busy_timeout_s=start_timeout_s or STALLED_S
            )
        else:
            self._processes = NodeProcesses(spawn, clock, stop_timeout_s)
        self._restarts: defaultdict[str, RestartBackoff] = defaultdict(RestartBackoff)  # by node id

    @property
    def nodes(self) -> tuple[LocalNode, ...]:
        """The cluster's nodes on this host."""
        return self._local.nodes

    @property
    def addresses(self) -> tuple[Address, ...]:
        """Where clients find the nodes."""
        return tuple(node.address for node in self.nodes)

    @property
    def is_founded(self) -> bool:
        """Whether a cluster was bootstrapped in this data directory."""
        return self._local.record is not None

    def _has_cluster(self) -> bool:
        """Return whether ``cluster.json`` exists here, or a node's directory belongs to a cluster.

        Nodes that were started by hand have a cluster, but no ``cluster.json``.
        """
        self._local.load()
        return self.is_founded or any(node.cluster_id() for node in self.nodes)

    def check_founded(self) -> None:
        if not self._has_cluster():
            raise ManagerError(
                f"there is no cluster in {self.data_dir}/. To create one: {self._local.start_command()}. For nodes that "
                f"you have started with {SERVER_NAME}, add --endpoints HOST:PORT"
            )

    def node(self, node_id: str) -> LocalNode:
        return self._local.node(node_id)

    def status(self) -> ClusterStatus:
        """Return the current status of the cluster, including its members on other hosts."""
        self._local.load()
        status = self._lifecycle.inspect()
        if not self.is_founded and any(node.cluster_id for node in status.nodes):
            # Without cluster.json, ``self.nodes`` is only a guess (node1 to node3 by default).
            # Leave out the nodes that show no sign of existing.
            members = {
                name for node in status.nodes for name in (*node.unreachable, *node.links_up)
            }
            nodes = (n for n in status.nodes if n.alive or n.cluster_id or n.node_id in members)
            status = replace(status, nodes=tuple(nodes))
        return replace(status, stranger=describe_foreign_cluster(self._local, status))

    @property
    def _lifecycle(self) -> NodeLifecycle:
        # It is built at each use, because a caller may change ``server_script``.
        command = self._python, str(self.server_script)
        return NodeLifecycle(self, self._local, self._processes, command, self._clock)

    # ---- Start, stop and restart ----

    def start(self, report: Report = print, progress: Report = silent) -> None:
        """Start the nodes that are not running, and wait until all nodes are ready.

        Raises ManagerError if that fails. If the cluster is new, all its nodes are then stopped
        again. If it already had data, only the node that failed is stopped.
        """
        with self._locked(report):
            check_no_other_data(self._local)
            self._lifecycle.start(report, progress)

    @contextmanager
    def _locked(self, report: Report) -> Iterator[None]:
        """Lock out other managers, and complete or undo a restore that was interrupted."""
        with self._local.locked():
            resolve_interrupted_restore(self._local, self._processes, report)
            yield

    def _timeout_hint(self, waiting: str) -> str:
        stuck = [node for node in self.nodes if waiting.startswith(f"{node.node_id} ")]
        if stuck and stuck[0].log.exists():
            return self._processes.log_tail(stuck[0])
        return f"See {self.data_dir / 'node*.log'}."

    def stop(self, report: Report = print) -> bool:
        """Stop the running nodes, the primary last. Return False if no node was running.

        In that case the user may have given the wrong data directory: call ``running_elsewhere`` to
        look for other running nodes.
        """
        if not self.data_dir.is_dir():
            # Return before taking the lock, because that would create the data directory.
            report(NOT_RUNNING)
            return False
        with self._local.locked():
            return self._lifecycle.stop(report)

    def running_elsewhere(self) -> list[str]:
        """Describe other processes that use this cluster's ports, or run the server script."""
        taken = [node.port for node in self.nodes if not is_port_free(node.listen_host, node.port)]
        if taken or self.is_founded:
            return [f"port {port} is in use by {port_owner(port)}" for port in taken]
        return self._processes.running_script(self.server_script)

    def restart(self, report: Report = print, progress: Report = silent) -> None:
        """Do a rolling restart: one node at a time, the primary last, while the others serve.

        Raises ManagerError if a node does not come back, or if stopping the next node would leave
        no majority. The remaining nodes are then not restarted.
        """
        self.check_founded()
        with self._locked(report):
            self._lifecycle.restart(report, progress)

    # ---- Stop, start and restart of one node ----

    def stop_one(
        self,
        node_id: str,
        report: Report = print,
        progress: Report = silent,
        *,
        force: bool = False,
    ) -> None:
        """Stop one node. The monitor will not restart it.

        A primary first transfers its leadership. Raises ManagerError if the cluster would lose its
        majority. ``force`` skips both the transfer and this check.
        """
        with self._locked_node(node_id, report) as node:
            self._lifecycle.stop_one(node, report, progress, force=force)

    def start_one(self, node_id: str, report: Report = print, progress: Report = silent) -> None:
        """Start one node of the cluster, and wait until it has caught up."""
        with self._locked_node(node_id, report) as node:
            self._lifecycle.start_one(node, report, progress)

    def restart_one(
        self,
        node_id: str,
        report: Report = print,
        progress: Report = silent,
        *,
        force: bool = False,
    ) -> None:
        """Stop one node and start it again, like ``stop_one`` followed by ``start_one``.

        Unlike those two calls, this checks beforehand that the node can start, and starts it even
        if the stop is interrupted.
        """
        with self._locked_node(node_id, report) as node:
            self._lifecycle.restart_one(node, report, progress, force=force)

    @contextmanager
    def _locked_node(self, node_id: str, report: Report) -> Iterator[LocalNode]:
        """Lock out other managers, and yield the node with this name.

        Raises ManagerError if the node does not belong to this data directory, or if another
        process has its port.
        """
        if not self._has_cluster():
            raise ManagerError(
                f"there is no cluster in {self.data_dir}/, so no {node_id} either. Give the --data-dir "
                f"that the cluster was started with. {BY_OTHER_MEANS}"
            )
        with self._locked(report):
            is_here = any(node.node_id == node_id for node in self.nodes)
            if not is_here and (member := self._lifecycle.inspect().member(node_id)):
                raise ManagerError(
                    f"{node_id} is at {member.address}, and was not started from {self.data_dir}/. "
                    f"Run this with its --data-dir, on its machine. {BY_OTHER_MEANS}"
                )
            node = self.node(node_id)
            if not (self._processes.find(node) or is_port_free(node.listen_host, node.port)):
                raise ManagerError(
                    f"{node_id} was not started from {self.data_dir}/, but its port {node.port} is in "
                    f"use by {port_owner(node.port)}: stop that process"
                )
            yield node

    # ---- Members ----

    def failover(
        self, to: str | None = None, report: Report = print, progress: Report = silent
    ) -> None:
        """Transfer leadership to the node ``to``, or by default to the most up-to-date voter."""
        with self._local.locked():
            super().failover(to, report, progress)

    def add(
        self,
        node_id: str,
        learner: bool = False,
        report: Report = print,
        progress: Report = silent,
        *,
        witness: bool = False,
    ) -> None:
        """Start one more node, on the next free port, and wait until it is a voter.

        With ``learner`` the node never votes, so only wait until it has caught up. With ``witness``
        it votes but holds no data. On failure, the node is removed again and ManagerError is
        raised.
        """
        self.check_founded()
        with self._locked(report):
            add_member(self._lifecycle, node_id, report, progress, learner=learner, witness=witness)

    def remove(
        self,
        node_id: str,
        report: Report = print,
        progress: Report = silent,
        *,
        force: bool = False,
    ) -> None:
        """Remove a member from the cluster, stop its process, and move its directory aside."""
        with self._locked(report):
            if not self.is_founded and (foreign_cluster := self.status().stranger):
                raise ManagerError(
                    f"{foreign_cluster}. Nothing was removed. Use that --data-dir, or --endpoints"
                )
            super().remove(node_id, report, progress, force=force)

    def replace(self, node_id: str, report: Report = print, progress: Report = silent) -> None:
        """Remove a member whose directory or machine was lost, and start a new one of that name."""
        self.check_founded()
        with self._locked(report):
            replace_member(self._lifecycle, node_id, report, progress)

    def remove_member(
        self, node_id: str, report: Report, progress: Report, within_s: float | None = None
    ) -> None:
        """The last step of ``remove``, without its lock and checks. It also retires a local node."""
        super().remove_member(node_id, report, progress, within_s)
        for node in self.nodes:
            if node.node_id == node_id:
                report(self._lifecycle.retire_node(node))

    # ---- Restore ----

    def restore(
        self,
        path: Path,
        force: bool = False,
        report: Report = print,
        progress: Report = silent,
        *,
        unprotected: bool = False,
    ) -> None:
        """Bootstrap a new cluster from a backup.

        If the data directory holds an old cluster, ``force`` is required, or ManagerError is
        raised. The old data is moved to a subdirectory. ``unprotected`` lets the new cluster be
        without a password, even if the old one may have had one.
        """
        restore_backup(self._lifecycle, path, force, report, progress, unprotected=unprotected)

    def restore_to_time(
        self,
        at: str,
        places: Sequence[Path] = (),
        force: bool = False,
        report: Report = print,
        progress: Report = silent,
        *,
        unprotected: bool = False,
    ) -> None:
        """Bootstrap a new cluster with the state at time ``at`` (point-in-time recovery).

        ``places`` are the directories that hold the nodes' data and backups. The default is this
        cluster's data directory and backup directory.
        """
        with temporary_backup(self._lifecycle, at, places, force, report, progress) as path:
            self.restore(path, force, report, progress, unprotected=unprotected)

    @property
    def restore_places(self) -> Sequence[Path]:
        return self._local.restore_directories

    # ---- Single nodes, for tests and demonstrations ----

    def start_node(self, node_id: str) -> int:
        """Start a node that does not run, without waiting for it; returns its pid."""
        with self._local.locked():
            node = self.node(node_id)
            if process := self._processes.find(node):
                raise ManagerError(f"{node_id} is already running, with pid {process.pid}")
            return self._lifecycle.spawn(node)

    def kill_node(self, node_id: str) -> None:
        """SIGKILL: the node dies at once, as in a crash. Its pid file stays."""
        self._processes.kill(self.node(node_id), self._require_process(node_id))

    def suspend(self, node_id: str) -> None:
        """SIGSTOP: the node hangs, with its connections open, until ``resume``."""
        self._require_process(node_id).suspend()

    def resume(self, node_id: str) -> None:
        self._require_process(node_id).resume()

    def _require_process(self, node_id: str) -> psutil.Process:
        process = self._processes.find(self.node(node_id))
        if process is None:
            raise ManagerError(f"{node_id} is not running")
        return process

    # ---- Monitor ----

    def monitor(
        self,
        report: Report = print,
        stop: threading.Event | None = None,
        show: Callable[[ClusterStatus], object] | None = None,
    ) -> None:
        """Restart nodes that die, until ``stop`` is set. A node stopped on purpose stays down."""
        self._local.load()
        self._local.check_flags(may_change=False)
        stop = stop or threading.Event()
        committed = 0
        while not stop.wait(MONITOR_INTERVAL_S):
            for event in self.watch():
                report(event)
            if show:
                status = self.status().with_flaws(committed)
                committed = status.committed
                show(status)

    def watch(self) -> list[str]:
        """Check every node's process once, and restart the dead ones whose backoff has elapsed.

        Returns a message for each thing that has happened.
        """
        with suppress(ClusterBusyError), self._local.locked(wait_s=0):
            return [
                event
                for node in self.nodes
                for event in restart_if_dead(self._lifecycle, node, self._restarts[node.node_id])
            ]
        # Another manager holds the lock, and may have stopped a node on purpose. So restart nothing
        # this time.
        return []
