"""Adds a member on this host, or replaces a lost one. The caller holds ``cluster.lock``."""

from contextlib import suppress
from typing import Final

from kvstore.health.cluster_checks import ClusterStatus
from kvstore.health.reports import MemberReport
from kvstore.manager.lifecycle import NodeLifecycle, report_each
from kvstore.manager.local_node_registry import LocalNode
from kvstore.manager.node_client import query_node
from kvstore.text.progress_reports import ManagerError, Report, silent

ROLLBACK_TIMEOUT_S: Final = 10.0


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
            f"lost: {local.command('replace', node_id)}"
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
            f"there is no {node_id} to replace. To add it: {local.command('add', node_id)}"
        )
    if (node and lifecycle.processes.find(node)) or (member and _member_responds(member)):
        raise ManagerError(
            f"{node_id} is running, and only a lost node can be replaced. To rebuild a running node, "
            f"use {local.command('remove', node_id)}, then {local.command('add', node_id)}"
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
    try:
        lifecycle.operator.remove_member(node_id, report, silent, within_s=ROLLBACK_TIMEOUT_S)
    except ManagerError as error:
        # The new node could not be removed from the cluster, so don't stop its process. It may
        # already be a voter that the majority needs.
        report(
            f"{node_id} can't be removed again now ({error}). Use {lifecycle.local.command('remove', node_id)} later."
        )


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
