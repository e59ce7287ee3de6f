"""``DataNodes``: sends a command to any node that holds data, and parses the JSON reply."""

import time
from typing import Any

from kvstore.client.node_connection import NodeConnection
from kvstore.errors import ForbiddenError, KVError
from kvstore.health.cluster_checks import describe_unsupported
from kvstore.health.codes import Code
from kvstore.health.node_checks import ALL_PAUSED
from kvstore.health.reports import NodeReport
from kvstore.manager.node_client import current_login
from kvstore.manager.remote_cluster import COMMAND_TIMEOUT_S, ClusterOperator
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.protocol.replies import Argv
from kvstore.store.commands.registry import full_command_name
from kvstore.text.manual_links import cluster_command
from kvstore.text.progress_reports import ManagerError
from kvstore.version import VERSION
from raft.util.json_input import parse_json


class DataNodes:
    """Sends each command to one node that holds data, and tries the next node if that one fails.

    The primary is tried first. This works without a majority.
    """

    def __init__(self, operator: ClusterOperator) -> None:
        """Raises ManagerError if no node with data answers."""
        self._nodes = _answering_nodes(operator)  # A node is dropped from this list when it fails.
        self._connection: NodeConnection | None = None  # the connection to ``_nodes[0]``
        self._failures: list[str] = []

    def check_not_paused(self) -> None:
        """Raise ManagerError if CLIENT PAUSE ALL is in effect, because a command would block."""
        for each in (found for node in self._nodes for found in node.own_problems):
            if each.code == Code.PAUSED and each.text.startswith(ALL_PAUSED):
                raise ManagerError(f"{each.text}. Try again then, or send CLIENT UNPAUSE")

    def ask(self, argv: Argv) -> dict[str, Any]:
        """Send a command, and return the JSON object in the reply. Raises ManagerError."""
        name = full_command_name(argv)
        while self._nodes:
            try:
                return self._ask_first(argv)
            except ForbiddenError as error:
                raise ManagerError(f"{error}. It needs the ACL rule +{name.lower()}") from None
            except (OSError, ValueError, KVError) as error:
                self._failures.append(_failure_text(self._nodes.pop(0), error))
                self.close()
        raise ManagerError(f"no node answers {name.replace('|', ' ')}: {'; '.join(self._failures)}")

    def _ask_first(self, argv: Argv) -> dict[str, Any]:
        if self._connection is None:
            address = self._nodes[0].address
            self._connection = NodeConnection(address, COMMAND_TIMEOUT_S, current_login())
        reply = self._connection.ask(argv, time.monotonic() + COMMAND_TIMEOUT_S)
        if isinstance(reply, KVError):
            raise reply
        if not isinstance(reply, bytes) or not isinstance(document := parse_json(reply), dict):
            raise ValueError("another program answers there")
        return document

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _answering_nodes(operator: ClusterOperator) -> list[NodeReport]:
    """Return the data nodes that answer, the primary first. Raises ManagerError if none does."""
    status = operator.status()
    if unsupported := status.unsupported_nodes:
        raise ManagerError(
            f"{describe_unsupported(unsupported)}. Stop all nodes, and start them with this release"
        )
    if nodes := [node for node in status.live_data_nodes if node.role and node.cluster_id]:
        return sorted(nodes, key=lambda node: (node.role != "PRIMARY", not node.serving))
    if locked := next((node for node in status.nodes if node.locked and node.problem), None):
        raise ManagerError(f"{locked.node_id} {locked.problem}")
    operator.check_founded()
    raise ManagerError(f"no node with data answers. {cluster_command('status')} says more")


def _failure_text(node: NodeReport, error: Exception) -> str:
    if error_kind(error) in (ErrorKind.UNKNOWN_COMMAND, ErrorKind.UNKNOWN_SUBCOMMAND):
        return f"{node.node_id} runs version {node.version}, and needs an upgrade to {VERSION}"
    return f"{node.node_id}: {error}"
