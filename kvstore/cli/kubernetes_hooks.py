"""The hooks of the Helm chart (``deploy/helm/``), which tell Kubernetes what a majority needs.

    before-start --size N       in a new pod, before its node starts
    before-stop                 in a pod that is being deleted, before its node gets SIGTERM
    before-upgrade --size N     in a job, before Helm changes anything
    before-rollback --size N    the same, also while a node is down

Rule 1: the members are the pods whose ordinal is below the size. The others are removed while they
still run, and never join.
Rule 2: a pod that is deleted keeps its node running while the majority needs it.

They take the cluster and the login from the variables of ``kv-cluster``, and a pod's name from POD.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvstore.client.login import Login, parse_endpoints
from kvstore.client.terminal_output import print_error
from kvstore.health.cluster_checks import ClusterStatus, able_voters
from kvstore.manager.node_client import use_login
from kvstore.manager.remote_cluster import ClusterOperator, quorum_risk
from kvstore.progress_reports import ManagerError, Report
from kvstore.settings.address import Address
from raft.storage.wal_format import IDENTITY_NAME, DataDirError, decode_identity

DATA_DIR: Final = Path("/data")
# What a removed member's directory keeps. The first holds its data until the next removal.
REMOVED_NAME: Final = "removed"
_KEPT_NAMES: Final = (REMOVED_NAME, "backups", "lost+found")
SIZE_MIN: Final = 3
MEMBERS_WAIT_S: Final = 90.0  # for an election, or until a changed secret has reached the nodes
POLL_S: Final = 1.0
# A cluster that is not seen to serve for so long has no service to lose. An election is much
# shorter, and a changed secret reaches all pods in about a minute.
OUTAGE_S_MAX: Final = 120.0


def is_beyond(node_id: str, stateful_set: str, size: int) -> bool:
    """Whether a node is a pod that the StatefulSet does not have at this size."""
    name, _, ordinal = node_id.rpartition("-")
    return name == stateful_set and ordinal.isdecimal() and int(ordinal) >= size


def before_start(cluster: ClusterOperator, pod: str, size: int, data: Path, report: Report) -> None:
    """Set a removed member's data aside. Raises ManagerError if the pod would join beyond ``size``.

    Only a new pod does that. A removed node's container restarts before its pod is deleted, and
    must not join again then.
    """
    path = data / IDENTITY_NAME
    identity = decode_identity(path, path.read_bytes()) if path.exists() else None
    is_member = identity is not None and bool(identity.cluster_id)
    if identity is not None and is_member:
        # Only these can have been scaled away, and the others must not wait after a restart of all.
        may_be_removed = is_beyond(pod, pod.rpartition("-")[0], SIZE_MIN)
        status = _await_members(cluster, MEMBERS_WAIT_S if may_be_removed else 0)
        is_known = status.members and status.cluster_id == identity.cluster_id
        if is_known and all(each.member_id != identity.member_id for each in status.members):
            _set_aside(data)
            is_member = False
            report(f"{pod} was removed, and joins anew. Its old data is in {data / REMOVED_NAME}.")
    if not is_member and is_beyond(pod, pod.rpartition("-")[0], size):
        raise ManagerError(
            f"{pod} does not join, because the size is {size}. Change it with helm upgrade --set "
            "size=N (Helm 4 now needs --force-conflicts): that also removes members when the "
            "cluster shrinks"
        )


def _await_members(cluster: ClusterOperator, within_s: float) -> ClusterStatus:
    """The status, once a primary names the members or the time is over."""
    with suppress(ManagerError):
        return cluster.await_ready((), within_s=within_s)
    return replace(cluster.status(), members=())


def _set_aside(data: Path) -> None:
    """Move a node's files into a subdirectory. After an interruption, the next call finishes it."""
    removed = data / REMOVED_NAME
    if (removed / IDENTITY_NAME).exists():
        shutil.rmtree(removed)
    removed.mkdir(exist_ok=True)
    files = [each for each in data.iterdir() if each.name not in _KEPT_NAMES]
    for each in sorted(files, key=lambda each: each.name == IDENTITY_NAME):
        each.rename(removed / each.name)


def stop_risk(status: ClusterStatus, pod: str) -> str:
    """Why stopping this pod's node may stop the service; "" if it can't."""
    if not status.healthy:
        return "" if status.has_lost_majority else status.outage_reason
    return quorum_risk(status, pod, voters=status.voters) if pod in able_voters(status) else ""


def before_stop(
    get_status: Callable[[], ClusterStatus],
    pod: str,
    report: Report,
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Wait until the cluster can do without this pod's node."""
    served_s, reported = clock(), ""
    while reason := stop_risk(status := get_status(), pod):
        if status.healthy:
            served_s = clock()
        elif clock() > served_s + OUTAGE_S_MAX:
            return
        if reason != reported:
            report(f"{pod} keeps running for now: {reason}.")
            reported = reason
        sleep(POLL_S)


def shrink(
    cluster: ClusterOperator, stateful_set: str, size: int, report: Report, *, needs_all: bool
) -> None:
    """Remove the members beyond ``size``. Raises ManagerError if that, or an update, is not safe.

    With ``needs_all``, the members that stay must be ready even if none is removed.
    """
    status = cluster.status()
    # A rollback may be the cure for a cluster without a primary, unless it would drop members.
    may_shrink = not status.is_known or any((node.voters or 0) > size for node in status.nodes)
    try:
        if not status.members and (needs_all or may_shrink):
            status = cluster.await_ready(())
        voters = [each.node_id for each in status.members if not each.stays_learner]
        beyond = sorted((n for n in voters if is_beyond(n, stateful_set, size)), reverse=True)
        if needs_all or beyond:
            cluster.await_ready([name for name in voters if name not in beyond])
    except ManagerError as error:
        raise ManagerError(
            f"nothing was changed, because {error} If this change is the cure, add --no-hooks"
        ) from error
    for name in beyond:
        cluster.remove(name, report)


def _report_to_node_log(text: str) -> None:
    """Write to the container's log: Kubernetes drops the output of a preStop hook."""
    with suppress(OSError), Path("/proc/1/fd/2").open("a") as log:
        log.write(f"{text}\n")


def main(argv: Sequence[str] | None = None) -> int:
    """Run one hook. Returns the exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    hooks = "before-start", "before-stop", "before-upgrade", "before-rollback"
    parser.add_argument("hook", choices=hooks)
    parser.add_argument("--size", type=int, help="the number of nodes")
    args = parser.parse_args(argv)
    if not {"POD", "KV_ENDPOINTS"} <= os.environ.keys() or (args.size is None) != (
        args.hook == hooks[1]
    ):
        parser.error("the chart runs this, with POD, KV_ENDPOINTS and, but for before-stop, --size")
    pod = os.environ["POD"]

    def adopt_environment() -> list[Address]:
        endpoints, login = parse_endpoints(os.environ["KV_ENDPOINTS"], Login.from_environment())
        use_login(login)
        return endpoints

    endpoints = adopt_environment()
    cluster = ClusterOperator(endpoints)

    def status_with_current_login() -> ClusterStatus:
        adopt_environment()
        return cluster.status()

    try:
        if args.hook == "before-start":
            before_start(cluster, pod, args.size, DATA_DIR, print)
        elif args.hook == "before-stop":
            before_stop(status_with_current_login, pod, _report_to_node_log)
        else:
            stateful_set = endpoints[0].host.partition(".")[0].removesuffix("-0")
            shrink(cluster, stateful_set, args.size, print, needs_all=args.hook == "before-upgrade")
    except (ManagerError, DataDirError, OSError) as error:
        print_error(f"{args.hook}: {error}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
