"""Refuses a start that is bound to fail, or that would leave existing data unserved."""

from collections.abc import Callable, Sequence
from typing import Final

from kvstore.health.cluster_checks import ClusterStatus
from kvstore.manager.local_node_registry import LocalNode, LocalNodes
from kvstore.manager.ports import is_port_free
from kvstore.node.bootstrap.unused_data_dirs import unused_data_in
from kvstore.settings.config import PEER_PORT_OFFSET
from kvstore.system.host_checks import RECORD_NAME, data_dir_of_port_owner, port_owner
from kvstore.text.manual_links import SERVER_NAME
from kvstore.text.progress_reports import ManagerError

# By default, Linux assigns the ports from this one upwards to outgoing connections.
OUTGOING_PORTS_FROM: Final = 32768


def check_data_will_be_served(local: LocalNodes) -> None:
    """Raise ManagerError if starting the nodes would not serve the data that is on disk.

    Either --in-memory would ignore that data, or ``cluster.json`` names another cluster.
    """
    if any(node.would_ignore_disk_data() for node in local.nodes):
        raise ManagerError(
            f"the cluster in {local.data_dir} has its data on disk, and --in-memory would start it "
            "without that data. Leave out --in-memory, or use another --data-dir for a cluster in "
            "memory"
        )
    ids = {id_ for node in local.nodes if (id_ := node.cluster_id())}
    record = local.record
    if record and ids and record.cluster_id not in ids:
        raise ManagerError(
            f"{local.record_path} names cluster {record.cluster_id}, but the nodes have the "
            f"data of {' and '.join(sorted(ids))}. Leave the data where it is. Put back the "
            "cluster.json of that cluster, or delete this one and give --nodes, --base-port and the "
            "flags again"
        )


def check_no_other_data(local: LocalNodes) -> None:
    """Raise ManagerError rather than create an empty cluster next to an existing one's data.

    The data directory may hold a stopped cluster whose nodes are not called node1, node2 and so
    on. A first start would otherwise overlook that cluster.
    """
    is_first_start = local.record is None and not any(
        node.in_memory or node.holds_data() for node in local.nodes
    )
    if is_first_start and (found := unused_data_in(local.data_dir)):
        raise ManagerError(
            f"{', '.join(str(each.directory) for each in found)}: this is the data of a stopped "
            "cluster whose nodes have other names. Nothing was started. Start those nodes with "
            f"{SERVER_NAME}, or use another --data-dir for a new cluster"
        )


def check_may_start(
    local: LocalNodes, missing: Sequence[LocalNode], get_status: Callable[[], ClusterStatus]
) -> bool:
    """Return whether this start bootstraps a new cluster.

    Raises ManagerError if the start is bound to fail, for example because a port is in use.
    """
    check_data_will_be_served(local)
    for node in missing:
        for port, users in ((node.port, "clients"), (node.peer_port, "peers")):
            if not is_port_free(node.listen_host, port):
                is_new = local.record is None or local.old_data_directory
                if is_new and (foreign_cluster := describe_foreign_cluster(local, get_status())):
                    raise ManagerError(
                        f"{foreign_cluster}. Nothing was started. Use that --data-dir, or another --base-port for a new "
                        "cluster"
                    )
                hint = "use another --base-port, or stop that process"
                if port >= OUTGOING_PORTS_FROM:
                    hint += (
                        f" (below {OUTGOING_PORTS_FROM - PEER_PORT_OFFSET}: the system gives "
                        f"ports from {OUTGOING_PORTS_FROM} on to outgoing connections)"
                    )
                raise ManagerError(
                    f"port {port} ({node.node_id}, for {users}) is in use by "
                    f"{port_owner(port)}: {hint}"
                )
    is_all_empty = len(missing) == len(local.nodes) and not any(n.holds_data() for n in local.nodes)
    record = local.record
    # Empty directories mean lost data only if the cluster was on disk. An in-memory cluster is
    # expected to be empty after a stop, and is simply bootstrapped again.
    was_on_disk = record is not None and "--in-memory" not in record.server_args
    if was_on_disk and is_all_empty and not (local.nodes[0].in_memory or local.old_data_directory):
        raise ManagerError(
            f"no node directory in {local.data_dir} holds data any more, but a cluster was created "
            "there. Restore the directories. Or, if you do not need the data, delete "
            f"{local.record_path} to create a new cluster"
        )
    return is_all_empty


def describe_foreign_cluster(local: LocalNodes, status: ClusterStatus) -> str:
    """Describe another cluster whose node answers on one of our ports, or return ""."""
    record = local.record
    for node in status.nodes:
        is_ours = record is not None and record.cluster_id == node.cluster_id
        # ``node.role`` shows that something has answered on this port. A cluster id alone does
        # not, because ``inspect`` also reads it from a stopped node's directory.
        if node.managed and node.role and node.cluster_id and node.pid is None and not is_ours:
            here = "" if record else f"There is no cluster in {local.data_dir.absolute()}. "
            where = data_dir_of_port_owner(node.port)
            if not record and (where is None or where.parent == local.data_dir.resolve()):
                # The cluster on this port may have been started by hand, with its data in our
                # directory. So don't claim that there is no cluster here.
                here = "This tool has started no cluster here. "
            if where and (where.parent / RECORD_NAME).exists():
                where = where.parent
            its = f"with its data in {where}" if where else f"served by {port_owner(node.port)}"
            return f"{here}Port {node.port} belongs to cluster {node.cluster_id}, {its}"
    return ""
