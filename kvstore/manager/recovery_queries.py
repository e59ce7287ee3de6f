"""Queries to the running cluster, for a point-in-time recovery from only one machine's files.

The logs of a minority of the nodes may lack the latest writes, or end with entries that were never
committed. Asking the primary rules out both. If its last entry is committed, and the local log has
an entry with the same index and term, then the two logs are identical up to that entry (Log
Matching, Raft paper 5.3).
"""

import time
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.health.cluster_checks import ClusterStatus
from kvstore.manager.node_client import query_node
from kvstore.manager.status import collect_status, query_nodes
from kvstore.node.backups.point_in_time import ClusterHistory
from kvstore.settings.address import Address
from kvstore.text.manual_links import cluster_command
from kvstore.text.progress_reports import ManagerError

TIMEOUT_S: Final = 10.0  # an election takes 8 s at most with the default timers
CATCH_UP_S: Final = 3.0  # how long to wait for a committed entry to reach the local log
POLL_S: Final = 0.1


def reread_confirmed_history(
    past: ClusterHistory, endpoints: Sequence[Address], reread: Callable[[], ClusterHistory]
) -> ClusterHistory:
    """Ask the primary for its last committed entry, and wait until the local logs have it.

    ``reread`` reads the local logs again. Its last result is returned, marked as committed up to
    that entry.

    The nodes are asked at ``endpoints``, or else at the addresses in the log. Raises ManagerError
    if no primary answers, or the entry does not arrive in time.
    """
    primary, term, index = _last_committed_entry(past.cluster_id, _addresses(past, endpoints))
    deadline = time.monotonic() + CATCH_UP_S
    while not (past := reread()).has_entry(term, index):
        if time.monotonic() > deadline:
            raise ManagerError(
                f"it has committed entry {index}, which the log here lacks. Start this machine's node and "
                f"let it catch up, or run the command on the machine of {primary}"
            )
        time.sleep(POLL_S)
    return past._replace(committed_index=max(index, past.committed_index), is_confirmed=True)


def nodes_able_to_restore(
    past: ClusterHistory, endpoints: Sequence[Address], unix_ms: int
) -> list[str]:
    """Return "name (address)" for each node whose backups and logs reach back to ``unix_ms``."""
    try:
        if past.last_membership().has_quorum(past.members):
            # This machine already has the logs of a majority of the nodes, so don't suggest running
            # the restore elsewhere.
            return []
        nodes = _status(past.cluster_id, _addresses(past, endpoints)).nodes
    except ManagerError:
        return []
    return [
        f"{node.node_id} ({node.address})"
        for node in nodes
        if node.restorable_since_ms is not None and node.restorable_since_ms <= unix_ms
    ]


def _addresses(past: ClusterHistory, endpoints: Sequence[Address]) -> Sequence[Address]:
    """Return ``endpoints``, or else the members' addresses from the log.

    Raises ManagerError if there are none.
    """
    addresses = endpoints or [Address(m.host, m.port) for m in past.last_membership().members]
    if not addresses:
        raise ManagerError("no address of a node is known. Name one with --endpoints HOST:PORT")
    return addresses


def _last_committed_entry(cluster_id: str, addresses: Sequence[Address]) -> tuple[str, int, int]:
    """Wait until the primary's last entry is committed. Return (primary's name, term, index)."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        status = _status(cluster_id, addresses)
        if status.healthy and status.primary:
            row = status.node(status.primary)
            if (index := _await_commit(row.address, row.term or 0, deadline)) is not None:
                return row.node_id, row.term or 0, index
        has_majority = 2 * sum(node.role is not None for node in status.nodes) > len(status.nodes)
        if not has_majority or time.monotonic() > deadline:
            raise ManagerError(
                "no majority of its nodes follows a primary. Bring back the missing nodes, or save all that a "
                f"survivor has: {cluster_command('backup', 'FILE')} --from-node HOST:PORT"
            )
        time.sleep(POLL_S)


def _status(cluster_id: str, addresses: Sequence[Address]) -> ClusterStatus:
    """Ask the nodes at ``addresses`` for the status of the cluster ``cluster_id``.

    Raises ManagerError if no node of that cluster answers.
    """
    rows = query_nodes([(address, "") for address in addresses])
    if ours := {row.node_id: row for row in rows if row.cluster_id == cluster_id}:
        return collect_status(list(ours.values()), cluster_id)
    if locked := next((row for row in rows if row.locked), None):
        raise ManagerError(f"{locked.address} {locked.problem}")
    if other := next((row for row in rows if row.cluster_id), None):
        raise ManagerError(
            f"{other.address} belongs to another cluster, as it does after a restore. If this log's "
            "cluster still runs, name one of its nodes with --endpoints HOST:PORT"
        )
    raise ManagerError(
        f"none of its nodes answers at {', '.join(map(str, addresses))}. Start them, or name one that "
        "runs with --endpoints HOST:PORT"
    )


def _await_commit(primary: Address, term: int, deadline: float) -> int | None:
    """Get the primary's last log index, wait until that entry is committed, and return the index.

    Returns None on a timeout or an error, if the node's term is no longer ``term``, or if its last
    entry is from another term.
    """
    index = None
    while time.monotonic() <= deadline:
        try:
            status = query_node(primary, "STATUS")
            index = index or int(str(status.get("last_index")))
            commit_index = int(str(status.get("commit_index")))
        except OSError, ValueError:
            return None
        if status.get("term") != term or status.get("last_term") != term:
            return None
        if commit_index >= index:
            return index
        time.sleep(POLL_S)
    return None
