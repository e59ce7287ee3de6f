"""``RoleLog``: logs each change of this node's role, as in "node1 is now the primary".

The Raft library's own log lines speak of leaders and followers, and are meant for programs and bug
reports. These lines use the manual's terms, for a person who watches the nodes' terminals.

Runs on thread ``raft-loop``.
"""

import logging

from kvstore.node.server_commands.admin_commands import NodeRole
from raft.node import RaftNode
from raft.status import NodeStatus

log = logging.getLogger(__name__)


class RoleLog:
    """Logs changes of the node's role and of the primary.

    It skips repeated lines, because Raft also notifies it of changes that affect neither.
    """

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._last_line = ""

    def log_change(self) -> None:
        """Log the role and the primary, unless they are the same as last time."""
        line = describe_role(self._node.status())
        if line and line != self._last_line:
            self._last_line = line
            log.info("%s", line)


def describe_role(status: NodeStatus) -> str:
    """Return a sentence about the node's role, or "" if its member list does not include it."""
    name, role, leader = status.identity.node_id, NodeRole.of(status), status.leader
    if not any(each.member.member_id == status.identity.member_id for each in status.members):
        return ""
    if role is NodeRole.PRIMARY:
        return f"{name} is now the primary"
    if role is NodeRole.CANDIDATE:
        return f"{name} is now a candidate, and asks for votes to become the primary"
    # A witness (a voter without data) can be Raft's leader briefly, until a node with data takes
    # over. While a witness leads, report that no primary is known.
    primary = "no primary is known"
    if leader is not None and not leader.witness:
        primary = f"{leader.node_id} is the primary"
    return f"{name} is now a {role.lower()}, and {primary}"
