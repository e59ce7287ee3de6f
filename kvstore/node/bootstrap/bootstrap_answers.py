"""The answers that a node without a cluster can get when it contacts other nodes to find one.

``kvstore/node/bootstrap/joining.py`` builds these values from the replies, and
``kvstore/node/bootstrap/bootstrap.py`` bases its decisions on them.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto

from kvstore.settings.address import Address


class Silence(Enum):
    """The ways in which an address gives no answer."""

    REFUSED = auto()  # no node listens there
    UNREACHABLE = auto()  # Any other failure. A node may still exist at that address.
    HUNG = auto()  # a process accepts the connection, and says nothing


@dataclass(frozen=True, slots=True)
class UnjoinedNode:
    """A node that belongs to no cluster, as it describes itself in its reply to MEMBER JOIN.

    The field names are sent in that reply, and nodes of level 11 read them, so don't rename them.
    """

    node_id: str
    member_id: str  # a random id, stored in the node's data directory
    boot_id: str  # identifies the node's process, and changes at each start
    may_found: bool  # whether it may create a cluster: it has --primary or --bootstrap-expect
    # The addresses of the nodes that have asked to join this node.
    known: tuple[Address, ...] = ()
    # The boot ids of the nodes that have this node's consent to create the cluster. A node needs
    # the consent of all others.
    heard: tuple[str, ...] = ()
    restores: bool = False  # whether it was started with --restore-from
    # The digest of its --restore-from file, or "" if it has no readable one.
    backup: str = ""
    # Whether the node has both --restore-from and --primary. Such a node restores its backup
    # without waiting for unreachable nodes that it has never heard of.
    restores_alone: bool = False
    is_creating: bool = False  # whether the node has already decided to create the cluster

    @classmethod
    def from_reply(cls, reply: Mapping[str, object], member_id: str) -> UnjoinedNode | None:
        """Parse the reply to MEMBER JOIN. Returns None unless its sender has no cluster yet."""
        match reply.get("waiter"):
            case {
                "node_id": str(node_id),
                "boot_id": str(boot_id),
                "may_found": bool(may_found),
                "known": list(known),
                "heard": list(heard),
                "restores": bool(restores),
                "backup": str(backup),
                "restores_alone": bool(restores_alone),
                "is_creating": bool(is_creating),
            }:
                return cls(
                    node_id,
                    member_id,
                    boot_id,
                    may_found,
                    known=tuple(Address(str(host), int(port)) for host, port in known),
                    heard=tuple(map(str, heard)),
                    restores=restores,
                    backup=backup,
                    restores_alone=restores_alone,
                    is_creating=is_creating,
                )
        return None


class Admission(Enum):
    """How a cluster has answered this node's request to join."""

    NOT_ASKED = auto()
    GRANTED = auto()
    DEFERRED = auto()  # Ask again later. For example, the cluster has no primary now.
    DENIED = auto()  # The refusal is final.


@dataclass(frozen=True, slots=True)
class ClusterMember:
    """A node that belongs to a cluster."""

    member_id: str
    cluster_id: str
    admission: Admission = Admission.NOT_ASKED
    message: str = ""  # why the admission is deferred or denied
    # Whether its cluster has a member with our name and port. Only a node with
    # ``Settings.founds_without_join`` asks for that.
    lists_us: bool = False


@dataclass(frozen=True, slots=True)
class UnidentifiedNode:
    """A node that answers but can't prove who it is, for example because its secret differs."""

    message: str
    may_have_cluster: bool = False


Answer = Silence | UnjoinedNode | ClusterMember | UnidentifiedNode
