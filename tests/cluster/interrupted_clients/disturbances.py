"""The columns of the matrix: what can happen to a cluster. A function for each, in ``DISTURBANCES``.

Each calls ``scene.meanwhile()`` once, at its worst moment: then clients of the other nodes go on
working. It returns when all nodes run and are connected again.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from kvstore.state.store import READ_MAX
from tests.support.in_process.local_cluster import Client, LocalCluster, Node

LONG_LIST: Final = "long-list"  # too long to be read under the store's lock
LONG_LIST_LENGTH: Final = READ_MAX + 1


@dataclass
class Scene:
    """A cluster of three nodes, named by their roles before the disturbance."""

    cluster: LocalCluster
    primary: Node
    secondary: Node
    bystander: Node  # another secondary, at which no row begins
    takes_writes: bool
    meanwhile: Callable[[], None]


Disturbance = Callable[[Scene], None]


def create_keys(node: Node) -> None:
    """Create what the disturbances read, before a row may stop writes."""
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
    """All that they know afterwards comes from their saved states."""
    scene.meanwhile()
    scene.cluster.settle()
    for node in (scene.secondary, scene.bystander, scene.primary):
        node.stop()
    for node in scene.cluster.nodes:
        node.start()


def crash_of_all_nodes(scene: Scene) -> None:
    """They apply their logs again."""
    scene.meanwhile()
    scene.cluster.crash_all()
    for node in scene.cluster.nodes:
        node.start()


def snapshot_install(scene: Scene) -> None:
    """The secondary falls behind without noticing it, and never sees the entries in between."""
    before = scene.secondary.status()["last_index"]
    with scene.cluster.partition(scene.secondary, loses_entries=True):
        scene.meanwhile()
        scene.primary.compact_log()
    scene.cluster.eventually(
        lambda: scene.secondary.raft.disk.first_index > before, "it installs a snapshot"
    )


def second_snapshot_install(scene: Scene) -> None:
    """Both states were loaded, so what is not saved is the same before and after."""
    snapshot_install(replace(scene, meanwhile=lambda: None))
    scene.cluster.settle()
    snapshot_install(scene)


def new_member(scene: Scene) -> None:
    """It begins with a snapshot."""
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
    """It still takes itself for the primary when the others have elected another."""
    with scene.cluster.partition(scene.primary):
        scene.cluster.settle()
        scene.meanwhile()


# ---- Requests that are abandoned half way ----


def _read_in_every_way(client: Client, *read: str) -> None:
    """Read a key in a transaction, by WATCH, and alone."""
    client.ask_all(("MULTI",), read, ("EXEC",), ("WATCH", read[1]), ("UNWATCH",), read)


def expired_key_in_a_read(scene: Scene) -> None:
    """The read starts again once the key is deleted."""
    for node in scene.cluster.serving:
        client = node.connect()
        # The periodic deletion comes first now and then.
        for _ in range(3 * scene.takes_writes):
            client.call("SET", "short-lived", "1", "PX", "1")
            while client.ask_all(("MULTI",), ("GET", "short-lived"), ("EXEC",))[-1] != [None]:
                pass
        _read_in_every_way(client, "GET", "short-lived")
    scene.meanwhile()


def long_read(scene: Scene) -> None:
    """The read starts again on a copy, without the store's lock."""
    for node in scene.cluster.serving:
        _read_in_every_way(node.connect(), "LRANGE", LONG_LIST, "0", "-1")
    scene.meanwhile()


def closed_connections(scene: Scene) -> None:
    """Other clients vanish: in mid-request, in a transaction, while blocked, with a reply unread."""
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
    if scene.takes_writes:  # the elements have reached their clients, and stay there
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
