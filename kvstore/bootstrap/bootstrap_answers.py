"""What a node without a cluster can find at another node's address.

These values are the input of ``kvstore/bootstrap/bootstrap.py``. ``kvstore/bootstrap/joining.py`` makes them from
replies.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto

from kvstore.settings.address import Address


class Silence(Enum):
    """The ways in which an address gives no answer."""

    REFUSED = auto()  # no node listens there
    UNREACHABLE = auto()  # the connection fails in another way, so a node may be there
    HUNG = auto()  # a process accepts the connection, and says nothing


@dataclass(frozen=True, slots=True)
class UnjoinedNode:
    """A node that belongs to no cluster, as it describes itself in its reply to MEMBER JOIN.

    Older versions read these fields by name.
    """

    node_id: str
    member_id: str  # of its data directory
    boot_id: str  # of its process
    may_found: bool  # it was started with --primary or --bootstrap-expect
    known: tuple[Address, ...] = ()  # the addresses of the nodes that have asked it
    heard: tuple[str, ...] = ()  # the boot ids of the nodes that it lets create the cluster
    restores: bool = False  # it was started with --restore-from
    backup: str | None = ""  # that file's digest; "" if it can't read it, None before 0.10.0
    restores_alone: bool = False  # with --primary: it does not wait for nodes that may be gone
    is_creating: bool = False  # it has decided to found or restore the cluster

    @classmethod
    def from_reply(cls, reply: Mapping[str, object], member_id: str) -> UnjoinedNode | None:
        """Parse a reply to MEMBER JOIN. None unless the node is still waiting to join a cluster."""
        match reply.get("waiter"):
            case {
                "node_id": str(node_id),
                "boot_id": str(boot_id),
                "may_found": bool(may_found),
                "known": list(known),
                "heard": list(heard),
                **later,
            }:
                backup = later.get("backup")
                return cls(
                    node_id,
                    member_id,
                    boot_id,
                    may_found,
                    known=tuple(Address(str(host), int(port)) for host, port in known),
                    heard=tuple(map(str, heard)),
                    restores=later.get("restores") is True,
                    backup=backup if isinstance(backup, str) else None,
                    restores_alone=later.get("restores_alone") is True,
                    is_creating=later.get("is_creating") is True,
                )
        return None


class Admission(Enum):
    """How a cluster has answered this node's request to join."""

    NOT_ASKED = auto()
    GRANTED = auto()
    DEFERRED = auto()  # it has no primary now, for example
    DENIED = auto()  # asking again can't help


@dataclass(frozen=True, slots=True)
class ClusterMember:
    """A node that belongs to a cluster."""

    member_id: str
    cluster_id: str
    admission: Admission = Admission.NOT_ASKED
    message: str = ""  # why the admission is deferred or denied


@dataclass(frozen=True, slots=True)
class UnidentifiedNode:
    """A node that answers, but not with proof of who it is: it may have another secret."""

    message: str
    may_have_cluster: bool = False


Answer = Silence | UnjoinedNode | ClusterMember | UnidentifiedNode
