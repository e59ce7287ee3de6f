"""``PodCluster``: the cluster as the Helm chart's hooks see it, through Kubernetes' DNS.

Rule 1: it asks with the cluster secret, so no change of a user locks the hooks out. The password
is the fallback, because the NetworkPolicy of chart 0.9.0 closes the peer port to the hooks.
Rule 2: a pod that DNS does not know is not there. A pod about which DNS does not answer may be.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvstore.health.cluster_checks import ClusterStatus
from kvstore.manager.acl_users import RepairUnsupportedError
from kvstore.manager.deadline import Deadline
from kvstore.manager.node_client import query_node, use_cluster_secret
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.manager.secret_login import ClusterSecret
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError, Report

_API_SERVER_NAME: Final = "kubernetes.default.svc"  # each cluster's DNS knows it


def dns_failure(status: ClusterStatus) -> str:
    """Why DNS keeps us from knowing whether the cluster serves; "" if it does not."""
    failed = [node for node in status.nodes if node.dns == "fails"]
    return f"DNS fails for {failed[0].host}" if failed and not status.healthy else ""


def has_no_cluster(status: ClusterStatus) -> bool:
    """Whether each pod either has no address, or has a node that waits for its first cluster."""
    return all(
        node.dns == "unknown name" or (node.role and not node.cluster_id) for node in status.nodes
    )


def _is_dns_working() -> bool:
    try:
        socket.getaddrinfo(_API_SERVER_NAME, None)
    except OSError:
        return False
    return True


class PodCluster(ClusterOperator):
    """Operates the nodes of a StatefulSet from one of its pods, or from a job."""

    def __init__(
        self,
        endpoints: Sequence[Address],
        secret_file: Path,
        timeout_s: float | None = None,
        limit_s: float = math.inf,
    ) -> None:
        """No wait goes on for longer than ``limit_s`` from now, whatever progress the nodes make."""
        super().__init__(endpoints, timeout_s=timeout_s)
        self._limit_at_s = self._clock() + limit_s
        self._secret_file = secret_file
        self._uses_secret = True  # what worked last: a closed port costs a timeout each time

    def status(self) -> ClusterStatus:
        """The cluster as it is now. Raises ManagerError if the secret's files can't be used."""
        status = self._status_by(uses_secret=self._uses_secret)
        if not any(node.role for node in status.nodes) and not all(n.dns for n in status.nodes):
            with suppress(ManagerError):
                other = self._status_by(uses_secret=not self._uses_secret)
                if any(node.role for node in other.nodes):
                    self._uses_secret = not self._uses_secret
                    return other
            self._choose_login(uses_secret=self._uses_secret)
        return status

    def _deadline(self, within_s: float | None = None) -> Deadline:
        if within_s is not None:
            return super()._deadline(within_s)
        return Deadline(self._clock, self._timeout_s, limit_s=self._limit_at_s - self._clock())

    def _choose_login(self, *, uses_secret: bool) -> None:
        # Read each time, because Kubernetes updates the file while a hook waits.
        use_cluster_secret(ClusterSecret(self._secret_file) if uses_secret else None)

    def _status_by(self, *, uses_secret: bool) -> ClusterStatus:
        self._choose_login(uses_secret=uses_secret)
        status = super().status()
        has_unknown = any(node.dns == "unknown name" for node in status.nodes)
        if has_unknown and not status.healthy and not _is_dns_working():
            nodes = (replace(node, dns="fails") if node.dns else node for node in status.nodes)
            return replace(status, nodes=tuple(nodes))
        return status

    def is_local_node_serving(self) -> bool:
        """Whether this pod's node says that it serves. That takes no DNS."""
        with suppress(OSError, ValueError, ManagerError):
            local = Address("127.0.0.1", self._endpoints[0].port)
            return bool(query_node(local, "STATUS").get("serving"))
        return False

    def _transfer_leadership(
        self, old: str, to: str | None, report: Report, progress: Report
    ) -> None:
        """Do nothing: the peer port takes no FAILOVER, and a primary that is removed hands over."""

    def set_users(self, path: Path, report: Report) -> None:
        """Set the users of an ACL file, once the cluster serves. Raises ManagerError and KVError."""
        self.await_ready(())
        if self._uses_secret:
            with suppress(RepairUnsupportedError):  # all nodes still run 0.9.0
                self.repair_users(path, report)
                return
        self.import_from_redis(str(path), report)
