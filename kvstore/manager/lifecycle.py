"""``NodeLifecycle``: starts, stops and restarts this host's nodes, and waits until they are ready.

The caller holds ``cluster.lock`` for every change. ``manager.py`` has the rules.
"""

import os
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

from kvstore.health.cluster_checks import ClusterStatus, describe_unsupported
from kvstore.health.long_steps import Step, StepProgress
from kvstore.manager.deadline import Deadline
from kvstore.manager.local_node_registry import LocalNode, LocalNodes
from kvstore.manager.processes import NodeProcesses, describe_exit
from kvstore.manager.remote_cluster import POLL_S, ClusterOperator, quorum_risk
from kvstore.manager.start_checks import check_data_will_be_served, check_may_start
from kvstore.manager.status import collect_status
from kvstore.settings.config import EXIT_REMOVED
from kvstore.system.host_checks import logout_data_loss_warning, root_warning
from kvstore.text.progress_reports import ManagerError, Report, pluralize, silent

# A restarted node catches up in rounds. In each round it applies the entries that were committed
# when the round began. It has caught up once a round takes no longer than this.
CATCH_UP_ROUND_S: Final = 0.5
CATCH_UP_ROUNDS_MAX: Final = 10  # as in the Raft thesis, 4.2.1
NOT_RUNNING: Final = "The cluster is not running."


class NodeError(ManagerError):
    """A failure of one node."""

    def __init__(self, node: LocalNode, message: str) -> None:
        super().__init__(f"{node.node_id} {message}")
        self.node = node


class NodeRemovedError(NodeError):
    """The node was removed from the cluster."""

    def __init__(self, node: LocalNode) -> None:
        super().__init__(node, "was removed from the cluster")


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

    def start(self, report: Report, progress: Report, restore_flags: Sequence[str] = ()) -> None:
        deadline = self.operator.new_deadline()
        running = [node for node in self.local.nodes if self.processes.find(node)]
        self.local.check_flags(may_change=all(map(self.local.may_have_given_flags, running)))
        self.local.add_missing_nodes()
        missing = [node for node in self.local.nodes if not self.processes.find(node)]
        count = len(self.local.nodes)
        is_bootstrap = check_may_start(self.local, missing, self.inspect)
        if is_bootstrap and not restore_flags:
            self.local.check_first_users()
        report_each(self.local.describe_unapplied_settings(running), report)
        self._check_versions()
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
                    self.spawn(node, bootstraps=True, restore_flags=restore_flags)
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
        primary = self._await_open(self.local.nodes, progress).primary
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
        nodes, primary = pluralize(len(self.local.nodes), "node"), self.operator.status().primary
        report(f"The cluster is already running ({nodes}, primary {primary}).")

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
        self, node: LocalNode, *, bootstraps: bool = False, restore_flags: Sequence[str] = ()
    ) -> int:
        """Start the node's process; returns its pid."""
        self.local.check_settings_known([node])
        arguments = self.local.server_arguments(
            node, bootstraps=bootstraps, restore_flags=restore_flags
        )
        self.local.record_flags()
        command, environ = [*self.server_command], self.local.environment(node)
        for argument in arguments:
            name, _, value = argument.partition("=")
            if name == "--backup-command":  # It may hold a secret, which ``ps`` would show.
                environ["KV_BACKUP_COMMAND"] = value
            else:
                command.append(argument)
        return self.processes.start(node, command, environ)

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

    def _await_open(self, nodes: Sequence[LocalNode], progress: Report) -> ClusterStatus:
        """Wait while one of these nodes is closed, as all are just after a password was removed."""
        deadline = self.operator.new_deadline()
        while True:
            status = self.inspect()
            rows = (status.node(each.node_id) for each in nodes)
            if (closed := next((each for each in rows if each.is_closed), None)) is None:
                return status
            waiting = f"{closed.node_id} reports: {closed.unready_reason}"
            progress(deadline.with_time_left(waiting))
            self.operator.sleep_or_time_out(deadline, waiting)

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
        self._check_versions()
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
        self._await_open(self.local.nodes, progress)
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
        report(f"To start it again: {self.local.command('start', node.node_id)}")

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

    def _check_versions(self) -> None:
        """Raise ManagerError if a node of this release could not serve beside the running ones."""
        is_running = any(map(self.processes.find, self.local.nodes))
        if is_running and (unsupported := self.inspect().unsupported_nodes):
            raise ManagerError(
                f"nothing was changed, because {describe_unsupported(unsupported)}. Stop all nodes, "
                f"and start them with this release: {self.local.command('stop')}, then "
                f"{self.local.command('start')}"
            )

    def _check_may_rejoin(self, node: LocalNode) -> None:
        """Raise ManagerError if the node can't be started again as a member of its cluster.

        There are four such cases. The running nodes are too old. Or its settings are not known. Or
        its data on disk is another cluster's, or --in-memory would ignore that data. Or it has no
        data, and no other node runs here that it could join.
        """
        self._check_versions()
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
            self._await_open([node], progress)
        report(f"{node.node_id} is running; {self._describe_service()}.")

    def _describe_service(self) -> str:
        """Return a phrase that says how many failures are tolerated, or why there is an outage."""
        status = self.operator.await_reconnects(lambda: self.operator.await_election(self.inspect))
        if status.healthy:
            return status.tolerance_text
        return f"the cluster does not serve: {status.outage_reason}"


def report_each(lines: Iterable[str], report: Report) -> None:
    for line in lines:
        report(line)
