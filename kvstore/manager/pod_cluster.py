"""``PodCluster``: the cluster as the Helm chart's hooks see it, through Kubernetes' DNS.

Rule 1: the hooks prefer to authenticate with the cluster secret, so that changing an ACL user can't
lock them out. The secret works only on the peer port. If a NetworkPolicy blocks that port, they use
the password.

Rule 2: if DNS says that a pod's name is unknown, the pod does not exist. If DNS itself fails, the
pod may exist.

Rule 3: only the cluster's own DNS zone decides between the two. The pods' names are relative, so
the resolver also tries them outside the cluster, and the answer from there says nothing about the pod.
"""

import math
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvstore.health.cluster_checks import ClusterStatus
from kvstore.health.reports import NodeReport
from kvstore.manager.acl_users import revoke_unlisted_by_secret
from kvstore.manager.deadline import Deadline
from kvstore.manager.node_client import query_node, use_cluster_secret
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.manager.secret_login import ClusterSecret
from kvstore.node.access.acl_file import ImportedFile, read_acl_file
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError, Report

# Every Kubernetes cluster has this name, so looking it up tests whether DNS works.
_API_SERVER_NAME: Final = "kubernetes.default.svc"


def dns_failure(status: ClusterStatus) -> str:
    """Return a message if a DNS failure may be why the cluster seems down; else ""."""
    failed = [node for node in status.nodes if node.dns == "fails"]
    return f"DNS fails for {failed[0].host}" if failed and not status.healthy else ""


def has_no_cluster(status: ClusterStatus) -> bool:
    """Return whether no cluster exists yet: each pod is absent, or its node is waiting to join."""
    return all(
        node.dns == "unknown name" or (node.role and not node.cluster_id) for node in status.nodes
    )


def _find_cluster_domain() -> str | None:
    """Return what completes a service's name, such as ".cluster.local"; None if DNS fails."""
    try:
        full_name = socket.getaddrinfo(_API_SERVER_NAME, None, flags=socket.AI_CANONNAME)[0][3]
    except OSError:
        return None
    return full_name.removeprefix(_API_SERVER_NAME).rstrip(".")


def _is_unknown_name(absolute_name: str) -> bool:
    try:
        socket.getaddrinfo(absolute_name, None)
    except socket.gaierror as error:
        return error.errno in (socket.EAI_NONAME, socket.EAI_NODATA)
    return False


def _recheck_dns(node: NodeReport, domain: str | None) -> NodeReport:
    """Correct the report's reason why a pod's name did not resolve. See rule 3."""
    if not node.dns:
        return node
    if domain is None:
        return replace(node, dns="fails")
    if not (domain.startswith(".") and node.host.endswith(".svc")):
        return node  # The absolute name can't be told.
    is_unknown = _is_unknown_name(f"{node.host}{domain}.")
    return replace(node, dns="unknown name" if is_unknown else "fails")


class PodCluster(ClusterOperator):
    """Operates the nodes of a StatefulSet from one of its pods, or from a job."""

    def __init__(
        self,
        endpoints: Sequence[Address],
        secret_file: Path,
        timeout_s: float | None = None,
        limit_s: float = math.inf,
    ) -> None:
        """All waits end ``limit_s`` from now at the latest, even if the nodes make progress.

        The exception is a wait that is given its own ``within_s``.
        """
        super().__init__(endpoints, timeout_s=timeout_s)
        self._limit_at_s = self._clock() + limit_s
        self._secret_file = secret_file
        # Whether the last successful query used the cluster secret (True) or the password (False).
        # The next query tries the same first. The secret needs the peer port, and if that is
        # blocked, each attempt costs a timeout.
        self._uses_secret = True

    def status(self) -> ClusterStatus:
        """Return the cluster's current status, trying both the cluster secret and the password.

        Raises ManagerError if the secret file or a TLS file can't be used.
        """
        status = self._status_by(uses_secret=self._uses_secret)
        if not any(node.role for node in status.nodes) and not all(n.dns for n in status.nodes):
            with suppress(ManagerError):
                other = self._status_by(uses_secret=not self._uses_secret)
                if any(node.role for node in other.nodes):
                    self._uses_secret = not self._uses_secret
                    return other
            self._choose_login(uses_secret=self._uses_secret)
        return status

    def new_deadline(self, within_s: float | None = None) -> Deadline:
        if within_s is not None:
            return super().new_deadline(within_s)
        return Deadline(self._clock, self._timeout_s, limit_s=self._limit_at_s - self._clock())

    def _choose_login(self, *, uses_secret: bool) -> None:
        # Read the secret file each time, because Kubernetes may update it while a hook waits.
        use_cluster_secret(ClusterSecret(self._secret_file) if uses_secret else None)

    def _status_by(self, *, uses_secret: bool) -> ClusterStatus:
        self._choose_login(uses_secret=uses_secret)
        status = super().status()
        if status.healthy or not any(node.dns for node in status.nodes):
            return status
        domain = _find_cluster_domain()
        return replace(status, nodes=tuple(_recheck_dns(node, domain) for node in status.nodes))

    def is_local_node_serving(self) -> bool:
        """Return whether this pod's node says that it serves. This works without DNS."""
        with suppress(OSError, ValueError, ManagerError):
            local = Address("127.0.0.1", self._endpoints[0].port)
            return bool(query_node(local, "STATUS").get("serving"))
        return False

    def _transfer_leadership(
        self, old: str, to: str | None, report: Report, progress: Report
    ) -> None:
        """Do nothing. The Helm hooks normally use the peer port, which does not accept FAILOVER.

        Removing the primary works without this call, because a removed primary hands over by
        itself.
        """

    def set_users(self, path: Path, report: Report) -> None:
        """Import an ACL file once the cluster serves. Raises ManagerError or KVError."""
        self.await_ready(())
        if self._uses_secret:
            self.repair_users(path, report)
            file = ImportedFile.summarize(path, (line.user for line in read_acl_file(path)))
            revoke_unlisted_by_secret(file, self.require_primary(), report)
        else:
            self.import_from_redis(str(path), report)

    def delete_users(self, path: Path, report: Report) -> None:
        """Delete all users that came from the ACL file ``path``, which the release no longer has.

        This does nothing while the cluster is down, because a rollback may be its repair. Raises
        ManagerError.
        """
        status = self.status()
        if status.healthy and self._uses_secret:
            revoke_unlisted_by_secret(ImportedFile.summarize(path, ()), status, report)
