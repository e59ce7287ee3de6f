"""The Helm chart's hooks (``deploy/helm/``), which keep Kubernetes from breaking the majority.

    before-start --size N       in a new pod, before its node starts
    before-stop                 in a pod that is being deleted, before its node gets SIGTERM
    before-upgrade --size N     in a job, before Helm changes anything
    before-rollback --size N    like before-upgrade, but also allowed while a node is down
    set-users FILE              in a job, after an install, an upgrade or a rollback

Rule 1: the members are the pods whose ordinal is below the size. Pods with a higher ordinal are
removed from the cluster while they still run, and are not allowed to join.

Rule 2: a pod that is being deleted keeps its node running while the majority depends on it.

Rule 3: a hook never concludes that the majority is lost merely because the cluster does not exist
yet, or because DNS is failing.

Rule 4: each hook is safe to run again, even after an interruption.

The hooks take the endpoints and TLS files from the environment variables of ``kv-cluster``, and the
pod's name from POD. The cluster secret is the file ``cluster-secret`` beside KV_PASSWORD_FILE. If
the chart was rendered by "helm template", as Argo CD does, before-upgrade also gets
MAY_BE_FIRST_SYNC and, if the chart generates the password, PASSWORD_IS_RANDOM.

A revision without users has no set-users job. Its before-upgrade and before-rollback get
ABSENT_ACL_FILE instead, and delete the users that came from that file.
"""

import argparse
import math
import os
import shutil
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.client.login import Login, parse_endpoints
from kvstore.client.terminal_output import escape_unencodable_output, print_error, print_text
from kvstore.errors import KVError
from kvstore.health.cluster_checks import ClusterStatus, able_voters, describe_unsupported
from kvstore.manager.deadline import Deadline
from kvstore.manager.node_client import use_login
from kvstore.manager.pod_cluster import PodCluster, dns_failure, has_no_cluster
from kvstore.manager.remote_cluster import ClusterOperator, quorum_risk
from kvstore.text.progress_reports import ManagerError, Report
from kvstore.version import VERSION
from raft.storage.wal_format import IDENTITY_NAME, DataDirError, decode_identity

DATA_DIR: Final = Path("/data")
PASSWORD_FILE: Final = Path("/etc/kv-store/password")  # the default if KV_PASSWORD_FILE is unset
# A removed member's data is moved into this subdirectory, and stays there until the next removal.
# The entries in _KEPT_NAMES are not moved.
REMOVED_NAME: Final = "removed"
_KEPT_NAMES: Final = (REMOVED_NAME, "backups", "lost+found")
SIZE_MIN: Final = 3
# How long the hook ``before-start`` waits for the cluster to list its members. That is long enough
# for an election, and for Kubernetes to deliver an updated Secret to all pods.
MEMBERS_WAIT_S: Final = 90.0
POLL_S: Final = 1.0
# The hook ``before-stop`` delays a pod's deletion while the majority depends on that pod. It gives
# up if the cluster seems down for this long, because there is no service left to protect. Harmless
# outages are shorter: an election takes seconds, and an updated Secret reaches all pods in about a
# minute.
OUTAGE_S_MAX: Final = 120.0
# How long the hooks ``before-upgrade`` and ``before-rollback`` wait for the nodes to be ready. This
# must leave time to report a failure before Kubernetes kills the hook at 240 s. (That deadline
# keeps a hook from removing a member after Helm has given up.)
JOB_WAIT_S_MAX: Final = 180.0
_NO_CLUSTER: Final = "There is no cluster yet, so nothing is checked."
_SKIP: Final = "skip this hook (helm: --no-hooks; Argo CD: sync with --strategy apply)"


def is_beyond(node_id: str, stateful_set: str, size: int) -> bool:
    """Return whether the node is a pod of this StatefulSet with an ordinal of ``size`` or more."""
    name, _, ordinal = node_id.rpartition("-")
    return name == stateful_set and ordinal.isdecimal() and int(ordinal) >= size


def before_start(cluster: ClusterOperator, pod: str, size: int, data: Path, report: Report) -> None:
    """Move the data aside if this pod's node was removed from the cluster, so that it joins anew.

    Only pods with an ordinal below ``size`` may join. Raises ManagerError for any other pod that is
    not a member already.

    This must run in an init container, so that it runs only once per pod. After a node is removed,
    its main container keeps restarting until the pod is deleted. Those restarts must not undo the
    removal by joining again.
    """
    path = data / IDENTITY_NAME
    identity = decode_identity(path, path.read_bytes()) if path.exists() else None
    is_member = identity is not None and bool(identity.cluster_id)
    if identity is not None and is_member:
        # Ask the cluster whether this pod was removed by scaling down. Scaling down never removes
        # the first SIZE_MIN pods, so those pods don't wait for an answer. They must not wait: after
        # a full restart, the cluster can't answer until they have started.
        may_be_removed = is_beyond(pod, pod.rpartition("-")[0], SIZE_MIN)
        status = _await_members(cluster, MEMBERS_WAIT_S if may_be_removed else 0)
        if may_be_removed and (failure := dns_failure(status)):
            raise ManagerError(
                f"can't ask right now whether {pod} is still a member: {failure}. "
                "Kubernetes will try again"
            )
        is_known = status.healthy and status.members and status.cluster_id == identity.cluster_id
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
    """Wait up to ``within_s`` for the cluster to serve, and return its latest status either way."""
    seen: deque[ClusterStatus] = deque(maxlen=1)
    with suppress(ManagerError):
        cluster.await_ready((), within_s=within_s, check=seen.append)
    return seen[0] if seen else cluster.status()


def _set_aside(data: Path) -> None:
    """Move the files of the data directory ``data`` into its subdirectory REMOVED_NAME.

    The identity file moves last. After an interruption, the pod's next start therefore still finds
    a removed node here, and moves the remaining files.
    """
    removed = data / REMOVED_NAME
    if (removed / IDENTITY_NAME).exists():
        shutil.rmtree(removed)
    removed.mkdir(exist_ok=True)
    files = [each for each in data.iterdir() if each.name not in _KEPT_NAMES]
    for each in sorted(files, key=lambda each: each.name == IDENTITY_NAME):
        each.rename(removed / each.name)


def stop_risk(status: ClusterStatus, pod: str) -> str:
    """Return why stopping this pod's node could cause an outage, or "" if it is safe."""
    if failure := dns_failure(status):
        return f"can't ask right now whether the majority needs it: {failure}"
    if not status.healthy:
        return "" if status.has_lost_majority else status.outage_reason
    return quorum_risk(status, pod, voters=status.voters) if pod in able_voters(status) else ""


def before_stop(
    get_status: Callable[[], ClusterStatus],
    pod: str,
    report: Report,
    *,
    is_node_serving: Callable[[], bool] = lambda: False,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Wait until the cluster can do without this pod's node."""
    outage, reported = Deadline(clock, OUTAGE_S_MAX), ""
    while reason := stop_risk(status := get_status(), pod):
        if status.healthy or (dns_failure(status) and is_node_serving()):
            outage = Deadline(clock, OUTAGE_S_MAX)
        # Keep waiting while a node is loading its data, because it may restore the majority.
        outage.extend_on_progress(status)
        if outage.has_passed:
            return
        if reason != reported:
            report(f"{pod} keeps running for now: {reason}.")
            reported = reason
        sleep(POLL_S)


def shrink(
    cluster: ClusterOperator, stateful_set: str, size: int, report: Report, *, needs_all: bool
) -> None:
    """Remove the members whose pod ordinal is ``size`` or more.

    First wait until the members that stay are ready, and raise ManagerError if they don't become
    ready. If there is nothing to remove, wait only if ``needs_all`` is set. An upgrade sets it,
    and is also refused if the nodes are too old.
    """
    status = cluster.status()
    if has_no_cluster(status):
        report(_NO_CLUSTER)
        return
    if needs_all:
        check_versions(status, stateful_set)
    # If the cluster has no primary, a Helm rollback may be the repair, and should go ahead at once.
    # But a rollback may also shrink the cluster, and removing members needs a primary. So a
    # rollback waits for one only if there are more than ``size`` voters, or their number is
    # unknown.
    is_hidden = not status.is_known or dns_failure(status)
    may_shrink = is_hidden or any((node.voters or 0) > size for node in status.nodes)
    seen = deque([status], maxlen=1)
    try:
        if not status.members and (needs_all or may_shrink):
            status = cluster.await_ready((), check=seen.append)
        voters = [each.node_id for each in status.members if not each.stays_learner]
        beyond = sorted((n for n in voters if is_beyond(n, stateful_set, size)), reverse=True)
        staying = [name for name in voters if name not in beyond]
        if needs_all or beyond:
            cluster.await_ready(staying, check=seen.append)
    except ManagerError as error:
        # At the first look, DNS may still have cached the names of pods that were just deleted.
        if has_no_cluster(seen[0]):
            report(_NO_CLUSTER)
            return
        raise ManagerError(_refusal(seen[0], stateful_set, error)) from error
    for name in beyond:
        try:
            cluster.remove(name, report)
        except ManagerError:
            # The member may be gone despite the error. Another run of this hook may have removed
            # it. Or the member was the primary, and removed itself before it could reply.
            if cluster.await_ready(()).member(name):
                raise
        cluster.await_ready(staying)


def check_versions(status: ClusterStatus, stateful_set: str) -> None:
    """Raise ManagerError if the running nodes are too old for a rolling upgrade."""
    if unsupported := status.unsupported_nodes:
        # After a scale to zero, ``before_stop`` would keep the last majority for half an hour.
        raise ManagerError(
            f"nothing was changed, because {describe_unsupported(unsupported)}. Stop all nodes with "
            f"kubectl delete statefulset {stateful_set} --cascade=orphan && kubectl delete pods "
            f"-l app={stateful_set} --grace-period=30, which keeps their volumes, and repeat the "
            "upgrade"
        )


def _refusal(status: ClusterStatus, stateful_set: str, error: ManagerError) -> str:
    """Return the message that says why an upgrade or a rollback is refused, and what to do."""
    if failure := dns_failure(status):
        return (
            f"nothing was changed, because this hook can't ask right now: {failure}. The nodes "
            "may be well. Try again when DNS works"
        )
    text = f"nothing was changed, because {error} If this change is the cure, {_SKIP}"
    if status.healthy or not status.is_known:
        return text
    return (
        f"{text}. No majority answers. If no pod is ready either, Kubernetes then replaces only "
        f"one. For the others, run: kubectl delete pods -l app={stateful_set}"
    )


def is_first_sync(cluster: ClusterOperator, stateful_set: str, env: Mapping[str, str]) -> bool:
    """Return whether Argo CD is running before-upgrade for a release that is not installed yet.

    In that case the pods' DNS names and the secret may not exist. An installed release is
    recognized by the environment variable that Kubernetes sets for its service, or by a node that
    answers.
    """
    service_link = f"{stateful_set}-store-service-host".replace("-", "_").upper()
    if "MAY_BE_FIRST_SYNC" not in env or service_link in env:
        return False
    with suppress(ManagerError):
        return cluster.status().is_unreachable
    return True


def check_password_is_kept(password_file: Path, stateful_set: str, env: Mapping[str, str]) -> None:
    """Raise ManagerError if this deployment would replace the cluster's password.

    The Helm chart generates a random password unless it can look up the existing one. Under Argo
    CD, that lookup does not work.
    """
    if "PASSWORD_IS_RANDOM" in env and password_file.exists():
        raise ManagerError(
            "nothing was changed, because this sync would replace the password with a random one: "
            f"only Helm itself can look the old one up. Set auth.existingSecret={stateful_set}-store"
        )


def _report_to_node_log(text: str) -> None:
    """Write to the container's log: Kubernetes drops the output of a preStop hook."""
    with suppress(OSError), Path("/proc/1/fd/2").open("a") as log:
        log.write(f"{text}\n")


def _parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--version", action="version", version=f"%(prog)s {VERSION}")
    hooks = parser.add_subparsers(dest="hook", required=True)
    hooks.add_parser("before-stop")
    hooks.add_parser("set-users").add_argument("file", type=Path, help="an ACL file")
    for name in ("before-start", "before-upgrade", "before-rollback"):
        hook = hooks.add_parser(name)
        hook.add_argument("--size", type=int, required=True, help="the number of nodes")
    args = parser.parse_args(argv)
    if not {"POD", "KV_ENDPOINTS"} <= os.environ.keys():
        parser.error("the chart runs this, with POD and KV_ENDPOINTS")
    return args


def main(argv: Sequence[str] | None = None) -> int:
    """Run one hook. Returns the exit status."""
    escape_unencodable_output()
    args, env = _parse_arguments(argv), os.environ
    endpoints, login = parse_endpoints(env["KV_ENDPOINTS"], Login.from_environment())
    use_login(login)
    password_file = login.password_file or PASSWORD_FILE
    limit_s = JOB_WAIT_S_MAX if args.hook in ("before-upgrade", "before-rollback") else math.inf
    cluster = PodCluster(endpoints, password_file.with_name("cluster-secret"), limit_s=limit_s)
    stateful_set = endpoints[0].host.partition(".")[0].removesuffix("-0")
    try:
        if args.hook == "before-start":
            before_start(cluster, env["POD"], args.size, DATA_DIR, print)
        elif args.hook == "before-stop":
            is_serving = cluster.is_local_node_serving
            before_stop(cluster.status, env["POD"], _report_to_node_log, is_node_serving=is_serving)
        elif args.hook == "set-users":
            cluster.set_users(args.file, print)
        elif is_first_sync(cluster, stateful_set, env):
            print_text(_NO_CLUSTER)
        else:
            check_password_is_kept(password_file, stateful_set, env)
            shrink(cluster, stateful_set, args.size, print, needs_all=args.hook == "before-upgrade")
            if absent := env.get("ABSENT_ACL_FILE"):
                cluster.delete_users(Path(absent), print)
    except (ManagerError, KVError, DataDirError, OSError) as error:
        print_error(f"{args.hook}: {error}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
