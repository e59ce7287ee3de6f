"""``ClusterOperator``: operates a cluster on any hosts, through its client ports.

One node that answers is enough: it names the other members. Nothing here needs a node's process or
files; ``kvstore/manager/manager.py`` adds what can be done on the nodes' own host.
"""

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvstore.health.cluster_checks import ClusterStatus, able_voters, outage
from kvstore.health.codes import Code
from kvstore.health.dependencies import LUA, OK
from kvstore.manager.deadline import Deadline
from kvstore.manager.node_client import RefusedError, current_login, query_node
from kvstore.manager.status import collect_status, query_nodes, retry_overloaded
from kvstore.settings.address import Address
from kvstore.settings.config import ConfigError
from kvstore.text import manual_links
from kvstore.text.progress_reports import ManagerError, Report, pluralize, silent
lazy from kvstore.client import KVStoreClient
lazy from kvstore.client.loader import LARGE_VALUE_TIMEOUT_S
lazy from kvstore.manager import acl_users, backups, import_export
lazy from kvstore.manager.key_restore import DatabaseChoice, KeyRestore
lazy from kvstore.manager.local_node_registry import LocalNode
lazy from kvstore.manager.migration import migrate
lazy from kvstore.manager.migration.source_cluster import SourceCluster
lazy from kvstore.manager.point_in_time import PointInTimeRestore
lazy from kvstore.manager.status_table import health_summary

# How long to wait for a node's reply. This is enough for FAILOVER, because a leadership transfer
# ends within one election timeout.
COMMAND_TIMEOUT_S: Final = 10.0
ELECTION_S: Final = 10.0  # an election takes 8 s at most with the default timers
# How long a leadership transfer may take, including the retries while the primary is busy.
TRANSFER_TIMEOUT_S: Final = 15.0
RETRYABLE_CODES: Final = ("BUSY", "NO_PRIMARY", "NOT_PRIMARY")
POLL_S: Final = 0.1
MONITOR_INTERVAL_S: Final = 0.5
# A health check notes the commit index when it begins. A node counts as lagging if it takes longer
# than this to apply that index. Comparing with the latest index would not work, because under load
# every secondary is always a little behind.
LAG_S: Final = 1.0
# After a node has started, the other nodes take up to this long to connect to it. They retry a
# broken link about once a second.
RECONNECT_S: Final = 2.0


def quorum_risk(status: ClusterStatus, without: str, *, voters: int) -> str:
    """Return why a cluster of ``voters`` voters would have no majority without a node, or "".

    ``without`` is the name of that node.
    """
    left, needed = able_voters(status) - {without}, voters // 2 + 1
    if not status.healthy:
        return status.outage_reason
    if len(left) < needed:
        return f"it takes {needed} of {pluralize(voters, 'voter')}, and {len(left)} would be left"
    cut = sorted({tuple(sorted(link)) for link in status.cut_links if left.issuperset(link)})
    if all(len(left) - sum(name in link for link in cut) < needed for name in left):
        return f"there is no majority, as {' and '.join(cut[0])} can't reach each other"
    return ""


def _check_witness_keeps_two_nodes(node_id: str, status: ClusterStatus) -> None:
    """Raise ManagerError if the removal would leave just two voters: a data node and the witness.

    The failure of either would then stop the cluster.
    """
    witness = next((member.node_id for member in status.members if member.witness), None)
    if witness and node_id in status.data_voters and len(status.data_voters) == 2:
        raise ManagerError(
            f"{node_id} is not removed: one node with data and the witness would be left, and the "
            f"failure of either would stop the service. First add another node, or remove {witness}. "
            "To remove it anyway: --force"
        )


class ClusterOperator:
    """Operates a cluster from any machine that can reach its client ports.

    Its operations keep waiting for as long as the nodes make progress. ``timeout_s`` is how long
    they wait without progress. For ``await_ready`` it is instead a limit on the total wait.
    """

    def __init__(
        self,
        endpoints: Sequence[Address] = (),
        *,
        clock: Callable[[], float] = time.monotonic,
        timeout_s: float | None = None,
    ) -> None:
        self._endpoints = endpoints
        self._clock = clock
        self._timeout_s = timeout_s

    @property
    def nodes(self) -> tuple[LocalNode, ...]:
        """The nodes whose processes and files are on this host. A remote cluster has none."""
        return ()

    def check_founded(self) -> None:
        """Do nothing. ``ClusterManager`` overrides this to check that its cluster exists."""

    # ---- Status ----

    def status(self) -> ClusterStatus:
        """Return the current status of the cluster. This takes a few seconds if nodes hang."""
        seen = query_nodes([(address, "") for address in self._endpoints])
        if not any(node.role for node in seen):
            seen = retry_overloaded(seen)
        # Remove duplicates by name, because two endpoints may lead to the same node.
        status = collect_status(
            list({node.node_id: node for node in seen if node.node_id}.values())
        )
        # Also list each endpoint that did not answer and is not a known member, because it may be a
        # node that has not joined yet. Its address serves as its name.
        known = {node.address for node in status.nodes}
        unknown = [n for n in seen if not n.node_id and n.address not in known]
        nodes = [*status.nodes, *(replace(n, node_id=str(n.address)) for n in unknown)]
        return replace(status, nodes=tuple(sorted(nodes, key=lambda node: node.node_id)))

    def await_election(self, get_status: Callable[[], ClusterStatus]) -> ClusterStatus:
        """Return the cluster's status, after waiting for an election that may be in progress.

        It waits up to ELECTION_S, and only while most nodes answer but the cluster does not serve.
        """
        deadline = self._clock() + ELECTION_S
        while not (status := get_status()).healthy and self._clock() < deadline:
            if 2 * sum(node.role is not None for node in status.nodes) <= len(status.nodes):
                break
            time.sleep(POLL_S)
        return status

    def await_reconnects(self, get_status: Callable[[], ClusterStatus]) -> ClusterStatus:
        """Return the cluster's status, once the other nodes have connected to a started node.

        Until then, the status counts the node as failed although it follows the primary. This waits
        for RECONNECT_S at most.
        """
        deadline = self._clock() + RECONNECT_S
        while True:
            status = get_status()
            expected = len(status.following) - status.voters // 2 - 1
            if status.failures_tolerated >= expected or self._clock() >= deadline:
                return status
            time.sleep(POLL_S)

    def health(self) -> ClusterStatus:
        """Return the cluster's status, including the list of its problems.

        This takes up to LAG_S longer than ``status``, to tell a lagging node from a burst of
        writes.
        """
        status = self.status()
        committed, deadline = status.committed, self._clock() + LAG_S
        while status.has_lagging_node(committed) and self._clock() < deadline:
            time.sleep(POLL_S)
            status = self.status()
        return status.with_flaws(committed)

    def await_ready(
        self,
        node_ids: Sequence[str] | None = None,
        progress: Report = silent,
        *,
        within_s: float | None = None,
        check: Callable[[ClusterStatus], object] = lambda _: None,
    ) -> ClusterStatus:
        """Wait until these nodes are ready, or all members if ``node_ids`` is None.

        ``ClusterStatus.unready_reasons`` defines "ready". ``check`` is called with each status, and
        may raise an error to end the wait. Raises ManagerError after ``within_s``, which defaults
        to the constructor's ``timeout_s``. If both are None, the wait lasts as long as the nodes
        make progress.
        """
        deadline = self.new_deadline(self._timeout_s if within_s is None else within_s)
        return self.await_ready_until(deadline, node_ids, progress, check)

    def new_deadline(self, within_s: float | None = None) -> Deadline:
        """Return a fixed deadline ``within_s`` from now.

        Without ``within_s``, use the manager's timeout, which restarts whenever a node makes
        progress.
        """
        if within_s is None:
            return Deadline(self._clock, self._timeout_s)
        return Deadline(self._clock, within_s, limit_s=within_s)

    def await_ready_until(
        self,
        deadline: Deadline,
        node_ids: Sequence[str] | None,
        progress: Report,
        check: Callable[[ClusterStatus], object],
    ) -> ClusterStatus:
        committed = 0
        while True:
            status = self.status()
            check(status)
            deadline.extend_on_progress(status)
            missing = status.unready_reasons(committed, node_ids)
            if not missing and not committed:
                # The nodes must apply what is committed now. Keep this target fixed, because under
                # load no secondary ever catches up with the latest commit index.
                committed = status.committed
                missing = status.unready_reasons(committed, node_ids)
            if not missing:
                return status.with_flaws(committed)
            progress(deadline.with_time_left(missing[0]))
            self.sleep_or_time_out(deadline, status.stranded_reason or missing[0])

    def sleep_or_time_out(self, deadline: Deadline, waiting: str) -> None:
        if deadline.has_passed:
            raise ManagerError(
                f"the cluster was not ready in time: {deadline.with_time_left(waiting)}. "
                f"{self._timeout_hint(waiting)}"
            )
        time.sleep(POLL_S)

    def _timeout_hint(self, waiting: str) -> str:
        """Return a sentence for a timeout error that tells the user where to look for the cause."""
        return "That node's log may say why."

    def monitor(
        self,
        report: Report = print,
        stop: threading.Event | None = None,
        show: Callable[[ClusterStatus], object] | None = None,
    ) -> None:
        """Report the cluster's health whenever it changes, until ``stop`` is set."""
        stop = stop or threading.Event()
        last_text, committed = "", 0
        while True:
            status = self.status().with_flaws(committed)
            committed = status.committed
            text = " ".join(
                [*(f"{problem}." for problem in status.flaws), str(health_summary(status))]
            )
            if text != last_text:
                report(text)
            last_text = text
            if show:
                show(status)
            if stop.wait(MONITOR_INTERVAL_S):
                return

    # ---- Members and leadership ----

    def failover(
        self, to: str | None = None, report: Report = print, progress: Report = silent
    ) -> None:
        """Transfer leadership to the node ``to``, or by default to the most up-to-date voter."""
        status = self.require_primary()
        assert status.primary is not None
        if to == status.primary:
            report(f"{to} is the primary already.")
        elif len(status.data_voters) == 1:
            with_data = " with data" if status.voters > 1 else ""
            raise ManagerError(
                f"{status.primary} is the only voter{with_data}: no other node can be the primary"
            )
        else:
            self._transfer_leadership(status.primary, to, report, progress)

    def hand_over_before_leaving(
        self, status: ClusterStatus, report: Report, progress: Report
    ) -> None:
        """Transfer the leadership away from a primary that is about to be stopped or removed."""
        assert status.primary is not None
        voters = [node for node in status.live_data_nodes if node.voter and node.role]
        with_lua = [node.node_id for node in voters if node.dependencies.get(LUA, OK) == OK]
        # The only voter with Lua refuses FAILOVER. It hands over by itself when it leaves.
        if with_lua == [status.primary] and len(voters) > 1:
            report(f"Only {status.primary} has Lua, so scripts fail while it is away.")
            return
        try:
            self._transfer_leadership(status.primary, None, report, progress)
        except ManagerError:
            # A closed node refuses FAILOVER too, and also hands over when it leaves.
            if not self.status().node(status.primary).is_closed:
                raise

    def _transfer_leadership(
        self, old: str, to: str | None, report: Report, progress: Report
    ) -> None:
        def done(status: ClusterStatus) -> bool:
            return status.primary not in (None, old) and to in (None, status.primary)

        command = f"FAILOVER TO {to}" if to else "FAILOVER"
        status = self._send_to_primary_and_wait(command, done, progress, TRANSFER_TIMEOUT_S)
        report(f"{status.primary} is the primary now, in place of {old}.")

    def remove(
        self,
        node_id: str,
        report: Report = print,
        progress: Report = silent,
        *,
        force: bool = False,
    ) -> None:
        """Remove a member from the cluster. Its process then exits by itself.

        ``force`` is required if just two voters would remain, and one of them is the witness.
        """
        status = self.require_primary()
        is_here = any(node.node_id == node_id for node in self.nodes)
        if status.member(node_id) is None and not is_here:
            names = ", ".join(member.node_id for member in status.members)
            raise ManagerError(f"there is no {node_id} in this cluster of {names}")
        self.check_quorum_without(node_id, status)
        if not force:
            _check_witness_keeps_two_nodes(node_id, status)
        if status.primary == node_id:
            self.hand_over_before_leaving(status, report, progress)
        self.remove_member(node_id, report, progress)
        report(f"{self.status().tolerance_text}.")

    def remove_member(
        self, node_id: str, report: Report, progress: Report, within_s: float | None = None
    ) -> None:
        """The last step of ``remove``, without its checks. The member may be gone already."""

        def gone(status: ClusterStatus) -> bool:
            return bool(status.members) and status.member(node_id) is None

        if not gone(self.status()):
            self._send_to_primary_and_wait(f"MEMBER REMOVE {node_id}", gone, progress, within_s)
            report(f"{node_id} is no longer a member.")

    def check_quorum_without(self, node_id: str, status: ClusterStatus) -> None:
        """Raises ManagerError if the cluster would have no majority without this member."""
        member = status.member(node_id)
        if member is None or not member.voter:
            return
        if status.voters == 1:
            raise ManagerError(
                f"{node_id} is the last voter: {manual_links.cluster_command('stop')} ends the cluster"
            )
        if status.data_voters == [node_id]:
            raise ManagerError(f"{node_id} is the last voter with data: add another node first")
        if reason := quorum_risk(status, node_id, voters=status.voters - 1):
            raise ManagerError(f"{node_id} is not removed now: without it, {reason}")

    def require_primary(self, otherwise: str = "") -> ClusterStatus:
        """Return the cluster's status. Raises ManagerError if there is no primary.

        ``otherwise`` is added to the error message, and says what the user can do without a
        primary.
        """
        status = self.await_election(self.status)
        if not status.is_known:
            locked = next(node for node in status.nodes if node.locked)
            raise ManagerError(f"{locked.node_id} {locked.problem}")
        if status.is_unreachable:
            raise ManagerError(
                "no node answers at the addresses in --endpoints. Name another node of the cluster"
                f"{otherwise}. If none answers, see {manual_links.LOST_QUORUM}"
            )
        if status.stranded_reason:
            raise ManagerError(
                f"the cluster does not serve: {status.stranded_reason}{otherwise}. See {manual_links.STRANDED}"
            )
        if not status.healthy or not status.members:
            # Check for a missing cluster.json only here, after finding the cluster unhealthy. Nodes
            # that were started by hand can serve without that file.
            self.check_founded()
            if outage(status).code != Code.NO_MAJORITY:
                raise ManagerError(
                    f"no primary is available: {status.outage_reason}. {manual_links.cluster_command('status')} says more"
                    f"{otherwise}. See {manual_links.MESSAGES}"
                )
            raise ManagerError(
                f"the cluster does not serve: {status.outage_reason}. Bring back the "
                f"missing nodes ({manual_links.cluster_command('status')} lists them){otherwise}. See {manual_links.LOST_QUORUM}"
            )
        return status

    def _send_to_primary_and_wait(
        self,
        command: str,
        done: Callable[[ClusterStatus], bool],
        progress: Report,
        within_s: float | None = None,
    ) -> ClusterStatus:
        """Send a command to the primary, and wait until ``done`` is true of the cluster's status.

        The command is retried while the primary is busy or unreachable, or changes.
        """
        deadline = self.new_deadline(within_s)
        accepted = False
        while not done(status := self.status()):
            waiting = f"{command} is not done yet"
            if status.primary and not accepted:
                try:
                    query_node(status.node(status.primary).address, command, COMMAND_TIMEOUT_S)
                    accepted = True
                except RefusedError as error:
                    if error.code not in RETRYABLE_CODES:
                        raise ManagerError(
                            f"{status.primary} refuses {command}: {error.message}"
                        ) from error
                    waiting = f"{command}: {error.message}"
                except (OSError, ValueError) as error:
                    waiting = f"{command}: {error}"
            progress(waiting)
            self.sleep_or_time_out(deadline, waiting)
        return status

    # ---- Backups ----

    def backup(self, path: Path, report: Report = print, progress: Report = silent) -> None:
        """Write the primary's state to a file."""
        survivor = ". If most nodes are permanently lost, save the data of a surviving node with --from-node"
        status = self.require_primary(survivor)
        assert status.primary is not None
        source = status.node(status.primary).address
        found = backups.receive_backup(source, path, progress, whole=False)
        report(f"{path} holds {found}.")

    def export(self, path: Path, report: Report = print, progress: Report = silent) -> None:
        """Write all keys as lines of JSON."""
        status = self.require_primary()
        assert status.primary is not None
        found = import_export.export_jsonl(status.node(status.primary).address, path, progress)
        report(f"{path} holds {found}.")

    @property
    def restore_places(self) -> Sequence[Path]:
        """The local directories that ``restore --at`` searches for backups and logs."""
        return ()

    def restore_keys(
        self,
        pattern: str,
        at: str,
        places: Sequence[Path] = (),
        report: Report = print,
        progress: Report = silent,
        *,
        database: DatabaseChoice = None,
        to_database: int | None = None,
        force: bool = False,
    ) -> None:
        """Restore the matching keys of time ``at`` that are missing, or with ``force`` all."""
        nodes = [row.address for row in self.require_primary().live_data_nodes]
        past = PointInTimeRestore(
            places or self.restore_places, at, report, progress, self._endpoints
        )
        with (
            past.open_store(report) as store,
            KVStoreClient(
                [str(node) for node in nodes],
                timeout_s=LARGE_VALUE_TIMEOUT_S,
                login=current_login(),
            ) as client,
        ):
            restore = KeyRestore(client, report, progress, force=force, to_database=to_database)
            restore.run(store, pattern, database)

    def import_from_redis(
        self,
        source: str,
        report: Report = print,
        *,
        force: bool = False,
        follow_until: Callable[[], bool] | None = None,
    ) -> None:
        """Import data from ``source``: the URL of a running Redis, or the path of a file."""
        nodes = [row.address for row in self.require_primary().live_data_nodes]
        import_export.import_data(
            source, nodes, current_login(), report, force=force, follow_until=follow_until
        )

    def repair_users(self, path: Path, report: Report = print) -> None:
        """Create or replace the users listed in an ACL file, without needing a working login.

        This authenticates with the cluster secret, so call ``use_cluster_secret`` first.
        """
        acl_users.repair_users(path, self.require_primary(), report)

    def move(self, target: str, report: Report = print, *, dry_run: bool = False) -> None:
        """Migrate all keys to the store that the URL names, and redirect applications to it."""
        migrate.migrate_keys(target, self._source_cluster(), report, dry_run=dry_run)

    def move_back(self, target: str, report: Report = print) -> None:
        """Undo a migration, if nothing was written to the target."""
        migrate.roll_back_migration(target, self._source_cluster(), report)

    def _source_cluster(self) -> SourceCluster:
        """Return a ``SourceCluster`` through which a migration reads this cluster's keys.

        It uses all data nodes that answer. Raises ManagerError if there is no primary.
        """
        rows = self.require_primary().live_data_nodes
        # Put the primary last, so that the migration's reads don't add to its load.
        rows.sort(key=lambda row: row.role == "PRIMARY")
        return SourceCluster([row.address for row in rows], current_login())

    def backup_from_survivor(
        self, node: str, path: Path, report: Report = print, progress: Report = silent
    ) -> None:
        """Back up one node's state and its whole log to a file. This needs no majority.

        ``node`` is a name or HOST:PORT. Raises ConfigError for a malformed address, and
        ManagerError for an unknown name.
        """
        found = backups.receive_backup(self._address_of(node), path, progress, whole=True)
        report(
            f"{path} holds {found}.\nThat is everything that {node} has. Writes that only the other "
            "nodes had received are missing."
        )

    def _address_of(self, node: str) -> Address:
        if ":" in node:
            try:
                return Address.parse(node)
            except ValueError as error:
                raise ConfigError(f"--from-node: {error}, not {node!r}") from None
        rows = self.status().nodes
        for row in rows:
            if row.node_id == node:
                return row.address
        names = ", ".join(row.node_id for row in rows)
        raise ManagerError(f"there is no {node}, only {names} (HOST:PORT names a node as well)")
