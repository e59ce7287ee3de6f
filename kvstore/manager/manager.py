"""``ClusterManager``: starts, monitors, changes and stops the nodes of this host.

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

from __future__ import annotations

import os
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import psutil

from kvstore.aliases import MANAGER_MEMBERS
from kvstore.bootstrap.unused_data_dirs import unused_data_in
from kvstore.health.cluster_checks import ClusterStatus
from kvstore.health.long_steps import STALLED_S, Step, StepProgress
from kvstore.health.reports import MemberReport
from kvstore.manager import backups
from kvstore.manager.deadline import Deadline
from kvstore.manager.local_node_registry import LocalNode, LocalNodes
from kvstore.manager.node_client import query_node
from kvstore.manager.point_in_time import PointInTimeRestore
from kvstore.manager.ports import is_port_free
from kvstore.manager.processes import NodeProcesses, RestartBackoff, Spawn, describe_exit
from kvstore.manager.remote_cluster import (
    MONITOR_INTERVAL_S,
    POLL_S,
    ClusterOperator,
    quorum_risk,
)
from kvstore.manager.status import collect_status
from kvstore.settings.address import Address
from kvstore.settings.config import EXIT_CONFIG, EXIT_REMOVED, PEER_PORT_OFFSET
from kvstore.system.host_checks import (
    RECORD_NAME,
    data_dir_of_port_owner,
    logout_data_loss_warning,
    port_owner,
    root_warning,
)
from kvstore.text.manual_links import SERVER_NAME
from kvstore.text.progress_reports import ClusterBusyError, ManagerError, Report, pluralize, silent
from raft.util.aliases import alias_members

BASE_PORT_DEFAULT: Final = 6379
SERVER_SCRIPT: Final = Path(__file__).resolve().parents[2] / "kv_store_server.py"
STOP_TIMEOUT_S: Final = 10.0  # as long as Docker waits between SIGTERM and SIGKILL
ROLLBACK_TIMEOUT_S: Final = 10.0
# A restarted node catches up in rounds. In each round it applies the entries that were committed
# when the round began. It has caught up once a round takes no longer than this.
CATCH_UP_ROUND_S: Final = 0.5
CATCH_UP_ROUNDS_MAX: Final = 10  # as in the Raft thesis, 4.2.1
# The temporary backup file that a point-in-time restore writes, and bootstraps its cluster from.
RESTORED_NAME: Final = "restored.partial"
NOT_RUNNING: Final = "The cluster is not running."
BY_OTHER_MEANS: Final = "A node that systemd or Docker runs is stopped and started there; a primary hands over by itself"
# By default, Linux assigns the ports from this one upwards to outgoing connections.
OUTGOING_PORTS_FROM: Final = 32768


class NodeError(ManagerError):
    """A failure of one node."""

    def __init__(self, node: LocalNode, message: str) -> None:
        super().__init__(f"{node.node_id} {message}")
        self.node = node


class NodeRemovedError(NodeError):
    """The node was removed from the cluster."""

    def __init__(self, node: LocalNode) -> None:
        super().__init__(node, "was removed from the cluster")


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
        """Remove the member if it still is one. If it is a local node, also stop and forget it."""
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
    ) -> None:
        """Bootstrap a new cluster from a backup.

        If the data directory holds an old cluster, ``force`` is required, or ManagerError is
        raised. The old data is moved to a subdirectory.
        """
        restore_backup(self._lifecycle, path, force, report, progress)

    def restore_to_time(
        self,
        at: str,
        places: Sequence[Path] = (),
        force: bool = False,
        report: Report = print,
        progress: Report = silent,
    ) -> None:
        """Bootstrap a new cluster with the state at time ``at`` (point-in-time recovery).

        ``places`` are the directories that hold the nodes' data and backups. The default is this
        cluster's data directory and backup directory.
        """
        with temporary_backup(self._lifecycle, at, places, force, report, progress) as path:
            self.restore(path, force, report, progress)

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


def report_each(lines: Iterable[str], report: Report) -> None:
    for line in lines:
        report(line)


def _check_can_add_witness(status: ClusterStatus) -> None:
    """Raises ManagerError unless a witness can be added."""
    if other := next((member for member in status.members if member.witness), None):
        raise ManagerError(f"{other.node_id} is the witness already, and a cluster has only one")
    if status.voters < 2:
        raise ManagerError(
            "one node and a witness are worse than one node: first add a second node with data"
        )


def _member_responds(member: MemberReport) -> bool:
    """Return whether this member, and not some other node, answers at the member's address."""
    with suppress(OSError, ValueError):
        return query_node(member.address, "STATUS").get("member_id") == member.member_id
    return False


def check_data_will_be_served(local: LocalNodes) -> None:
    """Raise ManagerError if starting the nodes would not serve the data that is on disk.

    Either --in-memory would ignore that data, or ``cluster.json`` names another cluster.
    """
    if any(node.would_ignore_disk_data() for node in local.nodes):
        raise ManagerError(
            f"the cluster in {local.data_dir} has its data on disk, and --in-memory would start it "
            "without that data. Leave out --in-memory, or use another --data-dir for a cluster in "
            "memory"
        )
    ids = {id_ for node in local.nodes if (id_ := node.cluster_id())}
    record = local.record
    if record and ids and record.cluster_id not in ids:
        raise ManagerError(
            f"{local.record_path} names cluster {record.cluster_id}, but the nodes have the "
            f"data of {' and '.join(sorted(ids))}. Leave the data where it is. Put back the "
            "cluster.json of that cluster, or delete this one and give --nodes, --base-port and the "
            "flags again"
        )


def check_no_other_data(local: LocalNodes) -> None:
    """Raise ManagerError rather than create an empty cluster next to an existing one's data.

    The data directory may hold a stopped cluster whose nodes are not called node1, node2 and so
    on. A first start would otherwise overlook that cluster.
    """
    is_first_start = local.record is None and not any(
        node.in_memory or node.holds_data() for node in local.nodes
    )
    if is_first_start and (found := unused_data_in(local.data_dir)):
        raise ManagerError(
            f"{', '.join(str(each.directory) for each in found)}: this is the data of a stopped "
            "cluster whose nodes have other names. Nothing was started. Start those nodes with "
            f"{SERVER_NAME}, or use another --data-dir for a new cluster"
        )


def check_may_start(
    local: LocalNodes, missing: Sequence[LocalNode], get_status: Callable[[], ClusterStatus]
) -> bool:
    """Return whether this start bootstraps a new cluster.

    Raises ManagerError if the start is bound to fail, for example because a port is in use.
    """
    check_data_will_be_served(local)
    for node in missing:
        for port, users in ((node.port, "clients"), (node.peer_port, "peers")):
            if not is_port_free(node.listen_host, port):
                is_new = local.record is None or local.old_data_directory
                if is_new and (foreign_cluster := describe_foreign_cluster(local, get_status())):
                    raise ManagerError(
                        f"{foreign_cluster}. Nothing was started. Use that --data-dir, or another --base-port for a new "
                        "cluster"
                    )
                hint = "use another --base-port, or stop that process"
                if port >= OUTGOING_PORTS_FROM:
                    hint += (
                        f" (below {OUTGOING_PORTS_FROM - PEER_PORT_OFFSET}: the system gives "
                        f"ports from {OUTGOING_PORTS_FROM} on to outgoing connections)"
                    )
                raise ManagerError(
                    f"port {port} ({node.node_id}, for {users}) is in use by "
                    f"{port_owner(port)}: {hint}"
                )
    is_all_empty = len(missing) == len(local.nodes) and not any(n.holds_data() for n in local.nodes)
    record = local.record
    # Empty directories mean lost data only if the cluster was on disk. An in-memory cluster is
    # expected to be empty after a stop, and is simply bootstrapped again.
    was_on_disk = record is not None and "--in-memory" not in record.server_args
    if was_on_disk and is_all_empty and not (local.nodes[0].in_memory or local.old_data_directory):
        raise ManagerError(
            f"no node directory in {local.data_dir} holds data any more, but a cluster was created "
            "there. Restore the directories. Or, if you do not need the data, delete "
            f"{local.record_path} to create a new cluster"
        )
    return is_all_empty


def describe_foreign_cluster(local: LocalNodes, status: ClusterStatus) -> str:
    """Describe another cluster whose node answers on one of our ports, or return ""."""
    record = local.record
    for node in status.nodes:
        is_ours = record is not None and record.cluster_id == node.cluster_id
        # ``node.role`` shows that something has answered on this port. A cluster id alone does
        # not, because ``inspect`` also reads it from a stopped node's directory.
        if node.managed and node.role and node.cluster_id and node.pid is None and not is_ours:
            here = "" if record else f"There is no cluster in {local.data_dir.absolute()}. "
            where = data_dir_of_port_owner(node.port)
            if not record and (where is None or where.parent == local.data_dir.resolve()):
                # The cluster on this port may have been started by hand, with its data in our
                # directory. So don't claim that there is no cluster here.
                here = "This tool has started no cluster here. "
            if where and (where.parent / RECORD_NAME).exists():
                where = where.parent
            its = f"with its data in {where}" if where else f"served by {port_owner(node.port)}"
            return f"{here}Port {node.port} belongs to cluster {node.cluster_id}, {its}"
    return ""


@dataclass(frozen=True, slots=True)
class NodeLifecycle:
    """Starts, stops and restarts the nodes that ``local`` lists."""

    operator: ClusterOperator
    local: LocalNodes
    processes: NodeProcesses
    server_command: Sequence[str]  # the command that runs a node, without its flags
    clock: Callable[[], float]

    def inspect(self) -> ClusterStatus:
        """Return the cluster's status, without reading ``cluster.json`` again."""
        with ThreadPoolExecutor(len(self.local.nodes), thread_name_prefix="ask") as pool:
            seen = list(pool.map(self.processes.inspect, self.local.nodes))
        return collect_status(seen, self.local.record.cluster_id if self.local.record else None)

    # ---- Start ----

    def start(self, report: Report, progress: Report, restore_from: Path | None = None) -> None:
        deadline = self.operator.new_deadline()
        running = [node for node in self.local.nodes if self.processes.find(node)]
        self.local.check_flags(may_change=all(map(self.local.may_have_given_flags, running)))
        self.local.add_missing_nodes()
        missing = [node for node in self.local.nodes if not self.processes.find(node)]
        count = len(self.local.nodes)
        is_bootstrap = check_may_start(self.local, missing, self.inspect)
        if is_bootstrap and restore_from is None:
            self.local.check_first_users()
        report_each(self.local.describe_unapplied_settings(running), report)
        if not missing:
            self._confirm_running(deadline, report, progress)
            return
        # If there is no cluster.json yet, any running nodes were started by hand. This start
        # creates that file, and its flags will apply to those nodes too. So their settings must be
        # known as well.
        self.local.check_settings_known(missing if self.local.record else [*missing, *running])
        report(self._describe_start(len(missing)))
        report_each(self.local.describe_own_flags(missing), report)
        # If all nodes restart, any voter may become the primary. So leave the label "(SECONDARY)"
        # out of the "Starting ..." lines.
        will_elect = len(missing) == count and not is_bootstrap
        started: list[LocalNode] = []
        try:
            for node in missing:
                first = is_bootstrap and len(missing) == count and node is self.local.nodes[0]
                role = "PRIMARY" if first else node.role
                label = "" if will_elect and role == "SECONDARY" else f" ({role})"
                report(f"Starting {node.node_id} on port {node.port}{label}...")
                started.append(node)
                if first:
                    self.spawn(node, bootstraps=True, restore_from=restore_from)
                    self._await_bootstrap(node, deadline, progress)
                else:
                    self.spawn(node)
            self._await_all(report, deadline, progress)
        except ManagerError as error:
            if isinstance(error, NodeError):
                self.processes.terminate([error.node], silent)
            if is_bootstrap:
                self.processes.terminate(started, silent)
                raise
            left = f"The other nodes keep running. To see them: {self.local.command('status')}. To stop them: {self.local.command('stop')}."
            if self._await_primary_if_quorum(deadline, progress):
                left = "A majority of the nodes keeps running."
            raise ManagerError(f"{error}\n{left}") from error
        except BaseException:
            if is_bootstrap:
                self.processes.terminate(started, silent)
            raise
        primary = self.inspect().primary
        if primary and (will_elect or primary != self.local.nodes[0].node_id):
            report(f"{primary} is the primary.")
        report("Cluster started successfully!")
        self._report_flags(report)

    def _describe_start(self, missing: int) -> str:
        count = len(self.local.nodes)
        if missing < count:
            return f"{count - missing} of {pluralize(count, 'node')} run already."
        witnesses = sum(node.witness for node in self.local.nodes)
        kinds = f"1 primary + {count - 1 - witnesses} secondary" + " + 1 witness" * witnesses
        return f"Starting KV Store Cluster ({pluralize(count, 'node')}: {kinds})..."

    def _confirm_running(self, deadline: Deadline, report: Report, progress: Report) -> None:
        """Wait until the nodes, which are all running already, are ready, and report that."""
        self.await_ready(self.local.nodes, deadline, progress)
        runs = (
            f"{pluralize(len(self.local.nodes), 'node')}, primary {self.operator.status().primary}"
        )
        report(f"The cluster is already running ({runs}).")

    def describe_settings(self, node: LocalNode) -> list[str]:
        """Return lines of output that list all the flags with which this node is about to start."""
        return [*self.local.describe_shared_flags([node]), *self.local.describe_own_flags([node])]

    def _report_flags(self, report: Report) -> None:
        """Report the flags that all nodes share, any warnings, and the URL of the status page."""
        report_each(self.local.describe_shared_flags(self.local.nodes), report)
        report_each(self.local.describe_unused_password(), report)
        if self.local.nodes[0].in_memory and (warning := logout_data_loss_warning(os.getuid())):
            report(warning)
        if warning := root_warning(self.local.data_dir):
            report(warning)
        if pages := [node.page for node in self.local.nodes if node.page]:
            report(f"See the cluster at {pages[0]}")

    def spawn(
        self, node: LocalNode, *, bootstraps: bool = False, restore_from: Path | None = None
    ) -> int:
        """Start the node's process; returns its pid."""
        self.local.check_settings_known([node])
        arguments = self.local.server_arguments(
            node, bootstraps=bootstraps, restore_from=restore_from
        )
        self.local.record_flags()
        command = [*self.server_command, *arguments]
        return self.processes.start(node, command, self.local.environment(node))

    # ---- Waiting for nodes ----

    def _await_primary_if_quorum(self, deadline: Deadline, progress: Report) -> bool:
        """Wait until the running nodes have elected a primary, and return whether they have.

        Returns False at once if no majority of the nodes is running.
        """
        while not (status := self.inspect()).healthy:
            deadline.extend_on_progress(status)
            running = sum(bool(self.processes.find(node)) for node in self.local.nodes)
            if 2 * running <= len(self.local.nodes) or deadline.has_passed:
                return False
            progress("the others elect a primary")
            time.sleep(POLL_S)
        return True

    def _await_bootstrap(self, node: LocalNode, deadline: Deadline, progress: Report) -> None:
        """Wait until the first node has bootstrapped the cluster, and write ``cluster.json``."""
        while not (row := self.processes.inspect(node)).cluster_id:
            self._check_alive((node,))
            step = ""
            if row.loading is not None:  # It is starting, or loading the backup to restore.
                step = deadline.extend_on_step(
                    node.node_id, StepProgress(Step.LOADING, row.loading)
                )
            progress(step if row.loading else f"{node.node_id} creates the cluster")
            stuck = step if row.loading else f"{node.node_id} has not created the cluster"
            self.operator.sleep_or_time_out(deadline, stuck)
        self.local.record_cluster(row.cluster_id)

    def _await_all(self, report: Report, deadline: Deadline, progress: Report) -> None:
        """Wait until all nodes are ready, and record the cluster in ``cluster.json``.

        A node that turns out to have been removed from the cluster is stopped, and is dropped from
        that file.
        """
        while True:
            try:
                status = self.await_ready(self.local.nodes, deadline, progress)
            except NodeRemovedError as error:
                report(f"{error}. {self.retire_node(error.node)}")
            else:
                assert status.cluster_id is not None
                self.local.record_cluster(status.cluster_id)
                return

    def await_ready(
        self, nodes: Sequence[LocalNode], deadline: Deadline, progress: Report
    ) -> ClusterStatus:
        """Wait until these nodes are ready.

        Raises NodeError as soon as one of them exits, or proves not to be a member of this cluster.
        """

        def check(status: ClusterStatus) -> None:
            self._check_alive(nodes)
            self._check_membership(nodes, status)

        names = [node.node_id for node in nodes]
        return self.operator.await_ready_until(deadline, names, progress, check)

    def _check_alive(self, nodes: Iterable[LocalNode]) -> None:
        for node in nodes:
            if not self.processes.find(node):
                status = self.processes.exit_status(node)
                if status == EXIT_REMOVED:
                    raise NodeRemovedError(node)
                log_end = self.processes.log_tail(node)
                raise NodeError(node, f"{describe_exit(status)} while it was starting. {log_end}")

    def _check_membership(self, nodes: Iterable[LocalNode], status: ClusterStatus) -> None:
        """Raises NodeError if a node belongs to another cluster, or was removed from this one."""
        record = self.local.record
        ids = {node.node_id: node.cluster_id for node in status.nodes if node.cluster_id}
        where, expected = next(iter(ids.items()), ("", None))
        if record:
            where, expected = str(self.local.record_path), record.cluster_id
        for node in nodes:
            if ids.get(node.node_id, expected) != expected:
                raise NodeError(
                    node,
                    f"belongs to cluster {ids[node.node_id]}, but {where} says {expected}: "
                    f"{node.directory} comes from another cluster. Move it away, and "
                    f"{node.node_id} joins this one as a new member",
                )
            # Believe ``removed`` only if the cluster is healthy. Otherwise the member list may come
            # from a deposed primary, and lack the newest members.
            if status.healthy and status.node(node.node_id).removed:
                raise NodeRemovedError(node)

    # ---- Stop and restart ----

    def stop(self, report: Report) -> bool:
        ran = any(self.processes.find(node) for node in self.local.nodes)
        if not ran:
            report(NOT_RUNNING)
        else:
            # Stop the primary last, so that nodes which are about to stop hold no election.
            primary = self.inspect().primary
            self.processes.terminate([n for n in self.local.nodes if n.node_id != primary], report)
            self.processes.terminate([n for n in self.local.nodes if n.node_id == primary], report)
            report("Cluster stopped.")
        for node in self.local.nodes:
            # This also removes the pid files of nodes that died before this call.
            node.clean_up()
        return ran

    def retire_node(self, node: LocalNode) -> str:
        """Stop a node that was removed from the cluster, and drop it from ``cluster.json``.

        Returns a sentence that tells the user where the node's data has been moved.
        """
        self.processes.terminate([node], silent)
        aside = self.local.unrecord_node(node, "removed")
        kept = f"its data is kept in {aside}" if aside else "it had no data on disk"
        return f"{node.node_id} has exited; {kept}."

    def restart(self, report: Report, progress: Report) -> None:
        if not any(self.processes.find(node) for node in self.local.nodes):
            report(NOT_RUNNING)
            self.start(report, progress)
            return
        check_data_will_be_served(self.local)
        self.local.check_flags(may_change=True)
        self.local.adopt()
        self.local.check_settings_known(self.local.nodes)
        report_each(self.local.describe_own_flags(self.local.nodes), report)
        left, count = list(self.local.nodes), len(self.local.nodes)
        while left:
            node = self._next_to_restart(left)
            number = f"{count - len(left) + 1} of {count}"
            try:
                self._restart_in_turn(node, number, report, progress)
            except NodeRemovedError as error:
                report(f"{error}. {self.retire_node(error.node)}")
            except ManagerError as error:
                names = ", ".join(each.node_id for each in left)
                raise ManagerError(f"{error}\nStill to be restarted: {names}.") from error
            left.remove(node)
        status = self.operator.await_reconnects(self.inspect)
        report(f"All nodes were restarted; {status.tolerance_text}.")
        self._report_flags(report)

    def _next_to_restart(self, left: Sequence[LocalNode]) -> LocalNode:
        """Choose the next node to restart: nodes that are down come first, and the primary last."""
        primary = self.inspect().primary
        return min(
            left, key=lambda node: (node.node_id == primary, bool(self.processes.find(node)))
        )

    def _restart_in_turn(
        self, node: LocalNode, number: str, report: Report, progress: Report
    ) -> None:
        if self.processes.find(node):
            status = self.operator.await_election(self.inspect)
            reason = quorum_risk(status, node.node_id, voters=status.voters)
            if reason and not node.learner:
                raise ManagerError(
                    f"{node.node_id} is not restarted now: {reason} ({self.local.command('stop')} and "
                    f"{self.local.command('start')} restart all at once)"
                )
            if node.node_id == status.primary:
                self.operator.hand_over_before_leaving(status, report, progress)
        report(f"Restarting {node.node_id} ({number})...")
        self._respawn(node)
        self._await_caught_up(node, progress)

    def _respawn(self, node: LocalNode) -> None:
        try:
            self.processes.terminate([node], silent)
        finally:
            # The user asked for a restart. So start the node again even if Ctrl-C interrupts the
            # stop.
            self.spawn(node)

    def _await_caught_up(self, node: LocalNode, progress: Report) -> None:
        """Wait until the node is ready and has caught up with the log.

        More writes arrive during a long wait, so repeat it until one wait is short.
        """
        for _ in range(CATCH_UP_ROUNDS_MAX):
            began_s = self.clock()
            self.await_ready([node], self.operator.new_deadline(), progress)
            if self.clock() - began_s <= CATCH_UP_ROUND_S:
                return

    # ---- Stop, start and restart of one node ----

    def stop_one(self, node: LocalNode, report: Report, progress: Report, *, force: bool) -> None:
        if not self.processes.find(node):
            # Remove the pid file that a crashed node leaves behind. Otherwise a monitoring
            # manager would restart the node.
            node.clean_up()
            report(f"{node.node_id} is stopped already.")
            return
        if not force:
            self._prepare_stop(node, "stopped", report, progress)
        self.processes.terminate([node], report)
        report(f"{node.node_id} is stopped; {self._describe_service()}.")
        report(f"To start it again: {self.local.command('start', node.node_id, '--node-id')}")

    def start_one(self, node: LocalNode, report: Report, progress: Report) -> None:
        self.local.check_flags(may_change=False)
        if self.processes.find(node):
            report(f"{node.node_id} is already running.")
        else:
            self._check_may_rejoin(node)
            report(f"Starting {node.node_id} on port {node.port}...")
            report_each(self.describe_settings(node), report)
            self.spawn(node)
        self._await_rejoined(node, report, progress)

    def restart_one(
        self, node: LocalNode, report: Report, progress: Report, *, force: bool
    ) -> None:
        self.local.check_flags(may_change=False)
        self._check_may_rejoin(node)
        if self.processes.find(node) and not force:
            self._prepare_stop(node, "restarted", report, progress)
        report(f"Restarting {node.node_id}...")
        report_each(self.describe_settings(node), report)
        self._respawn(node)
        self._await_rejoined(node, report, progress)

    def _prepare_stop(self, node: LocalNode, verb: str, report: Report, progress: Report) -> None:
        """Prepare for stopping a node: if it is the primary, transfer its leadership.

        Raises ManagerError if the cluster may lose its majority without the node.
        """
        if node.learner:
            return
        status = self.operator.await_election(self.inspect)
        if status.healthy:
            reason = quorum_risk(status, node.node_id, voters=status.voters)
        else:
            # If the majority is lost already, stopping this node does no further harm.
            reason = "" if status.has_lost_majority else status.outage_reason
        if reason:
            raise ManagerError(
                f"{node.node_id} is not {verb}, because the cluster needs it: {reason}. "
                f"{self.local.command('status')} says more. To do it anyway: --force"
            )
        if status.healthy and node.node_id == status.primary:
            self.operator.hand_over_before_leaving(status, report, progress)

    def _check_may_rejoin(self, node: LocalNode) -> None:
        """Raise ManagerError if the node can't be started again as a member of its cluster.

        There are three such cases. Its settings are not known. Or its data on disk is another
        cluster's, or --in-memory would ignore that data. Or it has no data, and no other node runs
        here that it could join.
        """
        self.local.check_settings_known([node])
        check_data_will_be_served(self.local)
        others_run = any(self.processes.find(other) for other in self.local.nodes if other != node)
        if not (others_run or node.holds_data()):
            raise ManagerError(
                f"{node.node_id} has no data on disk, and no other node runs here that it could join. "
                f"To start all nodes anew: {self.local.command('stop')}, then {self.local.command('start')}"
            )

    def _await_rejoined(self, node: LocalNode, report: Report, progress: Report) -> None:
        """Wait until a node that was just started has caught up.

        Without a majority it can't catch up, so then only wait until it answers.
        """
        deadline = self.operator.new_deadline()
        while True:
            status = self.inspect()
            row = status.node(node.node_id)
            # Stop waiting once the node reports a role. A witness may never do so, because it lacks
            # the cluster's users and may refuse our login. For a witness it is enough that no
            # problem is reported.
            if row.role or not row.problem:
                break
            self._check_alive([node])
            deadline.extend_on_progress(status)
            progress(deadline.with_time_left(f"{node.node_id} {row.problem}"))
            self.operator.sleep_or_time_out(deadline, f"{node.node_id} {row.problem}")
        if not status.has_lost_majority:
            self._await_caught_up(node, progress)
        report(f"{node.node_id} is running; {self._describe_service()}.")

    def _describe_service(self) -> str:
        """Return a phrase that says how many failures are tolerated, or why there is an outage."""
        status = self.operator.await_reconnects(lambda: self.operator.await_election(self.inspect))
        if status.healthy:
            return status.tolerance_text
        return f"the cluster does not serve: {status.outage_reason}"


def add_member(
    lifecycle: NodeLifecycle,
    node_id: str,
    report: Report,
    progress: Report,
    *,
    learner: bool,
    witness: bool,
) -> None:
    operator, local = lifecycle.operator, lifecycle.local
    local.check_flags(may_change=False)
    status = operator.require_primary()
    local.adopt()
    if member := status.member(node_id):
        raise ManagerError(
            f"{node_id} already exists, at {member.host}:{member.port}. If its data or its machine is "
            f"lost: {local.command('replace', node_id, '--node-id')}"
        )
    if witness:
        _check_can_add_witness(status)
    for node in local.nodes:
        # A node of this name is no longer a member, but cluster.json still lists it.
        if node.node_id == node_id:
            report(lifecycle.retire_node(node))
    node = local.new_node(node_id, learner=learner, witness=witness)
    local.check_settings_known([node])
    try:
        _start_new_member(lifecycle, node, report, progress)
    except ManagerError as error:
        _roll_back_add(lifecycle, node_id, report)
        raise ManagerError(f"{node_id} was not added: {error}") from error
    except BaseException:
        _roll_back_add(lifecycle, node_id, report)
        raise


def replace_member(
    lifecycle: NodeLifecycle, node_id: str, report: Report, progress: Report
) -> None:
    operator, local = lifecycle.operator, lifecycle.local
    local.check_flags(may_change=False)
    status = operator.require_primary()
    node = next((node for node in local.nodes if node.node_id == node_id), None)
    member = status.member(node_id)
    if node is None and member is None:
        raise ManagerError(
            f"there is no {node_id} to replace. To add it: {local.command('add', node_id, '--node-id')}"
        )
    if (node and lifecycle.processes.find(node)) or (member and _member_responds(member)):
        raise ManagerError(
            f"{node_id} is running, and only a lost node can be replaced. To rebuild a running node, "
            f"use {local.command('remove', node_id, '--node-id')}, then {local.command('add', node_id, '--node-id')}"
        )
    operator.check_quorum_without(node_id, status)
    new = node or local.new_node(node_id, witness=bool(member and member.witness))
    local.check_settings_known([new])
    local.adopt()
    operator.remove_member(node_id, report, progress)
    _start_new_member(lifecycle, new, report, progress)


def _start_new_member(
    lifecycle: NodeLifecycle, node: LocalNode, report: Report, progress: Report
) -> None:
    """Start a new member, and wait until it is ready."""
    # Record the node before starting it. If this manager died in between, no later manager
    # would know of the process.
    lifecycle.local.record_node(node)
    report(f"Starting {node.node_id} on port {node.port} ({node.role})...")
    report_each(lifecycle.describe_settings(node), report)
    lifecycle.spawn(node)
    lifecycle.await_ready([node], lifecycle.operator.new_deadline(), progress)
    status = lifecycle.operator.await_reconnects(lifecycle.inspect)
    what = "has caught up, and stays a learner" if node.learner else "is a voter"
    what = "is the witness" if node.witness else what
    report(f"{node.node_id} {what}; {status.tolerance_text}.")


def _roll_back_add(lifecycle: NodeLifecycle, node_id: str, report: Report) -> None:
    """Undo a failed ``add``."""
    try:
        lifecycle.operator.remove_member(node_id, report, silent, within_s=ROLLBACK_TIMEOUT_S)
    except ManagerError as error:
        # The new node could not be removed from the cluster, so don't stop its process. It may
        # already be a voter that the majority needs.
        report(
            f"{node_id} can't be removed again now ({error}). Use {lifecycle.local.command('remove', node_id, '--node-id')} later."
        )


def restore_backup(
    lifecycle: NodeLifecycle, path: Path, force: bool, report: Report, progress: Report
) -> None:
    local, processes = lifecycle.local, lifecycle.processes
    progress("checking the backup")
    # A full verification is slow, and the first node does one anyway as it loads the backup. So
    # normally check only the checksum. But if there is old data, verify fully now, so that the
    # user does not give up a cluster for a backup that can't be loaded.
    if any(node.holds_data() or node.would_ignore_disk_data() for node in local.nodes):
        found = backups.verify(path, progress)
    else:
        found = backups.verify_checksum(path)
    with local.locked():
        resolve_interrupted_restore(local, processes, report, is_repeated=True)
        _check_may_restore(local, processes, force)
        local.check_settings_known(local.nodes)
        try:
            local.move_all_aside()
            if local.has_old_data():
                report(f"The old data is kept in {local.old_data_directory}.")
            lifecycle.start(report, progress, restore_from=path)
        except BaseException:
            resolve_interrupted_restore(local, processes, report, is_repeated=True)
            raise
        assert local.record is not None
        report(f"Cluster {local.record.cluster_id} has {found}.")


def resolve_interrupted_restore(
    local: LocalNodes, processes: NodeProcesses, report: Report, *, is_repeated: bool = False
) -> None:
    """Complete or undo a restore that was interrupted, if there is one.

    If the restore had bootstrapped its new cluster, keep that cluster. Otherwise move the old
    data back.

    If neither exists, raise ManagerError, so that an empty cluster is not started by mistake.
    ``restore_backup`` passes ``is_repeated=True`` to skip this error.
    """
    if local.old_data_directory is None:
        return
    first_node = local.nodes[0]
    if not _restored_cluster_id(local, processes):
        # The first node may still be loading the backup. Stop it, or it could create the new
        # cluster while we move the old data back.
        processes.terminate([first_node], silent)
    if not is_repeated:
        (local.data_dir / RESTORED_NAME).unlink(missing_ok=True)
    if cluster_id := _restored_cluster_id(local, processes):
        local.record_cluster(cluster_id)
        report(
            "A restore was interrupted after it had created its cluster: the restored data is here."
        )
        return
    has_old_data = local.has_old_data()
    if not (has_old_data or is_repeated):
        raise ManagerError(
            "a restore was interrupted here, and there was no data before. Repeat it with "
            f"{local.command('restore', 'FILE', '--from')}. Or, for a new cluster without data, delete {local.record_path} and "
            f"{local.data_dir / first_node.node_id}"
        )
    local.roll_back_restore()
    if has_old_data:
        report(
            "The interrupted restore had not created its cluster: the old data is back in its place."
        )


def _restored_cluster_id(local: LocalNodes, processes: NodeProcesses) -> str | None:
    """Return the id of the cluster that an interrupted restore has bootstrapped, if any."""
    first_node, aside = local.nodes[0], local.old_data_directory
    if aside is None or (aside.exists() and not (aside / first_node.node_id).exists()):
        # The restore was interrupted before it moved the first node's directory aside. So any
        # cluster id in that directory is the old cluster's.
        return None
    # Read the cluster id from the first node's directory. Asking the node would be unreliable,
    # because a hung node would seem to have no cluster. An in-memory node loses its data when
    # it exits, so ignore its directory unless the node is running.
    is_there = not first_node.in_memory or processes.find(first_node)
    return replace(first_node, in_memory=False).cluster_id() if is_there else None


@contextmanager
def temporary_backup(
    lifecycle: NodeLifecycle,
    at: str,
    places: Sequence[Path],
    force: bool,
    report: Report,
    progress: Report,
) -> Iterator[Path]:
    """Write the state at time ``at`` to a backup, which is deleted when the ``with`` block ends."""
    local = lifecycle.local
    past = PointInTimeRestore(places or local.restore_directories, at, report, progress)
    # Fail early, because writing the backup may take long.
    _check_may_restore(local, lifecycle.processes, force)
    local.data_dir.mkdir(parents=True, exist_ok=True)
    path = local.data_dir / RESTORED_NAME
    try:
        past.write_backup(path, report)
        yield path
    finally:
        path.unlink(missing_ok=True)
        with suppress(OSError):
            local.data_dir.rmdir()  # This succeeds only if a failed restore left it empty.


def _check_may_restore(local: LocalNodes, processes: NodeProcesses, force: bool) -> None:
    running = [node.node_id for node in local.nodes if processes.find(node)]
    if running:
        run = "run" if len(running) > 1 else "runs"
        raise ManagerError(
            f"{', '.join(running)} {run}. A restore creates a new cluster, so stop the old one first "
            f"({local.command('stop')}). To restore single keys while the cluster runs: --at TIME --keys PATTERN"
        )
    voters = [node for node in local.nodes if not node.learner]
    if len(voters) == 2 and any(node.witness for node in voters):
        raise ManagerError(
            "a witness can't join a single node with data. Restore into a new --data-dir, with --nodes"
        )
    if any(n.holds_data() or n.would_ignore_disk_data() for n in local.nodes) and not force:
        raise ManagerError(
            f"{local.data_dir} has the data of a cluster. To replace it with the restored one, add "
            "--force: the old data is renamed, not deleted"
        )


def restart_if_dead(
    lifecycle: NodeLifecycle, node: LocalNode, restarts: RestartBackoff
) -> Iterator[str]:
    local, processes, now = lifecycle.local, lifecycle.processes, lifecycle.clock()
    runs = processes.find(node)
    if not runs and processes.forget_started_by_hand(node):
        # This node was started by hand, and must not be restarted. Delete any stale pid file,
        # because the code below restarts every node that has a pid file.
        node.pid_file.unlink(missing_ok=True)
        yield (
            f"{node.node_id} has ended. It was started by hand, and may have been stopped on "
            f"purpose. To start it again: {local.command('start', node.node_id, '--node-id')}"
        )
    if runs or not node.pid_file.exists():
        # Nothing to restart: the node runs, or was stopped on purpose, which removes its pid
        # file.
        restarts.due, restarts.given_up = None, False
    elif restarts.due is None and not restarts.given_up:
        status = processes.exit_status(node)
        if status in (EXIT_CONFIG, EXIT_REMOVED):
            restarts.given_up = True
            why = "its data or its cluster is wrong"
            if status == EXIT_REMOVED:
                why = "it was removed from the cluster"
            yield (
                f"{node.node_id} exited with status {status}: {why}, so it is not restarted. "
                f"{processes.log_tail(node)}"
            )
            return
        pause_s = restarts.record_exit(now)
        when = f"in {pause_s:g} s" if pause_s else "now"
        yield f"{node.node_id} {describe_exit(status)}; it is restarted {when}."
    if restarts.due is not None and restarts.due <= now:
        try:
            pid = lifecycle.spawn(node)
        except ManagerError as error:
            restarts.due, restarts.given_up = None, True
            yield f"{node.node_id} stays down, because {error}."
            return
        restarts.due, restarts.started = None, now
        yield f"{node.node_id} was restarted with pid {pid}."
        yield from lifecycle.describe_settings(node)


alias_members(ClusterManager, MANAGER_MEMBERS)
