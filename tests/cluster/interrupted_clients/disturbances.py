"""Disturbances that can happen to a cluster: the columns of the matrix in ``test_matrix.py``.

Each function calls ``scene.meanwhile()`` once, at the most harmful moment, so that other clients
change data then. It returns when all nodes are running and connected again.
"""

import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from kvstore.store.state.store import READ_MAX
from tests.support.in_process.local_cluster import Client, LocalCluster, Node

LONG_LIST: Final = "long-list"  # This list is too long to be read under the store's lock.
LONG_LIST_LENGTH: Final = READ_MAX + 1


@dataclass
class Scene:
    """A cluster of three nodes, named by their roles before the disturbance."""

    cluster: LocalCluster
    primary: Node
    secondary: Node
    bystander: Node  # The other secondary. No client under test starts there.
    takes_writes: bool
    meanwhile: Callable[[], None]


Disturbance = Callable[[Scene], None]


def create_keys(node: Node) -> None:
    """Create the keys that the disturbances read. Call this before writes may be paused."""
    node.call("RPUSH", LONG_LIST, *["x"] * LONG_LIST_LENGTH)


def _restart(scene: Scene, node: Node, end: Callable[[Node], None]) -> None:
    end(node)
    scene.cluster.settle()
    scene.meanwhile()
    node.start()


def restart_of_a_secondary(scene: Scene) -> None:
    _restart(scene, scene.secondary, Node.stop)


def restart_of_the_primary(scene: Scene) -> None:
    _restart(scene, scene.primary, Node.stop)


def restart_of_all_nodes(scene: Scene) -> None:
    """Stop all nodes cleanly and start them, so that they recover from their saved state."""
    scene.meanwhile()
    scene.cluster.settle()
    for node in (scene.secondary, scene.bystander, scene.primary):
        node.stop()
    for node in scene.cluster.nodes:
        node.start()


def crash_of_all_nodes(scene: Scene) -> None:
    """Crash all nodes and start them, so that they replay their logs."""
    scene.meanwhile()
    scene.cluster.crash_all()
    for node in scene.cluster.nodes:
        node.start()


def snapshot_install(scene: Scene) -> None:
    """Make the secondary miss log entries unawares, and catch up from a snapshot."""
    before = scene.secondary.status()["last_index"]
    with scene.cluster.partition(scene.secondary, loses_entries=True):
        scene.meanwhile()
        scene.primary.compact_log()
    scene.cluster.eventually(
        lambda: scene.secondary.raft.disk.first_index > before, "it installs a snapshot"
    )


def second_snapshot_install(scene: Scene) -> None:
    """Install two snapshots, so that state outside the snapshot is equal before and after."""
    snapshot_install(replace(scene, meanwhile=lambda: None))
    scene.cluster.settle()
    snapshot_install(scene)


def new_member(scene: Scene) -> None:
    """Add a member, which has to catch up from a snapshot."""
    scene.meanwhile()
    scene.primary.compact_log()
    scene.cluster.add_node()


def planned_failover(scene: Scene) -> None:
    scene.primary.raft.transfer_leadership(scene.bystander.raft.identity.member_id)
    scene.cluster.settle()
    scene.meanwhile()


def crash_of_the_primary(scene: Scene) -> None:
    _restart(scene, scene.primary, Node.crash)


def partition_of_a_secondary(scene: Scene) -> None:
    with scene.cluster.partition(scene.secondary):
        scene.secondary.time_out()
        scene.meanwhile()


def partition_of_the_primary(scene: Scene) -> None:
    """Cut off the primary, which still believes that it leads after another is elected."""
    with scene.cluster.partition(scene.primary):
        scene.cluster.settle()
        scene.meanwhile()


# ---- Requests that are abandoned half way ----


def _read_in_every_way(client: Client, *read: str) -> None:
    """Send a read inside MULTI, then WATCH its key, then send the read alone."""
    client.ask_all(("MULTI",), read, ("EXEC",), ("WATCH", read[1]), ("UNWATCH",), read)


def expired_key_in_a_read(scene: Scene) -> None:
    """Read an expired key, which makes the node delete the key and restart the read."""
    for node in scene.cluster.serving:
        client = node.connect()
        # Try three times, because active expiry sometimes deletes the key first.
        for _ in range(3 * scene.takes_writes):
            client.call("SET", "short-lived", "1", "PX", "1")
            while client.ask_all(("MULTI",), ("GET", "short-lived"), ("EXEC",))[-1] != [None]:
                pass
        _read_in_every_way(client, "GET", "short-lived")
    scene.meanwhile()


def long_read(scene: Scene) -> None:
    """Read a long list, which makes the node restart the read on a copy, without the lock."""
    for node in scene.cluster.serving:
        _read_in_every_way(node.connect(), "LRANGE", LONG_LIST, "0", "-1")
    scene.meanwhile()


def closed_connections(scene: Scene) -> None:
    """Reset other clients in mid-request, in MULTI, while blocked, and with a reply unread."""
    for node in scene.cluster.serving:
        partial, transaction, blocked, reader, popper = clients = [node.connect() for _ in range(5)]
        partial.sock.sendall(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100\r\nhalf")
        transaction.ask_all(("WATCH", "k"), ("MULTI",), ("GET", "k"))
        blocked.send("BLPOP", "nothing", "0")
        reader.send("LRANGE", LONG_LIST, "0", "-1")
        if scene.takes_writes:
            popper.send("BLPOP", LONG_LIST, "0")
            popper.sock.recv(1, socket.MSG_PEEK)
        for client in clients:
            client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()
    if scene.takes_writes:  # Replace the elements that BLPOP has removed.
        scene.primary.call("RPUSH", LONG_LIST, *["x"] * len(scene.cluster.serving))
    scene.meanwhile()


DISTURBANCES: Final[tuple[Disturbance, ...]] = (
    restart_of_a_secondary,
    restart_of_the_primary,
    restart_of_all_nodes,
    crash_of_all_nodes,
    snapshot_install,
    second_snapshot_install,
    new_member,
    planned_failover,
    crash_of_the_primary,
    partition_of_a_secondary,
    partition_of_the_primary,
    expired_key_in_a_read,
    long_read,
    closed_connections,
)
