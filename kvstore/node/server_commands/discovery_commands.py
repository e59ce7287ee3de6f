"""Master discovery: SENTINEL, and Redis' CLUSTER subcommands.

To a Sentinel client, every node is a Sentinel that monitors one master. To a Cluster client, the
nodes are a Redis Cluster with one shard that owns all slots. The node that is named as master need
not be the Raft leader: see ``kvstore/node/server_commands/advertised_master.py``.

Rule 1: a node that is cut off or stalled names no master, because the others may have chosen a new
one.
Rule 2: with ``--secondaries refuse``, Sentinel clients are told of no replicas. They would read
from them without sending READONLY, and be refused. Without replicas, most read from the master.
Rule 3: the witness, which has no data, appears only as a Sentinel, never as a replica or a cluster
node.
Rule 4: these commands are refused for a client of kv-proxy, because the addresses in a reply would
let it bypass the proxy.

The replies match Redis 7.0. Pure functions build them from a ``NodeStatus``, which the handlers at
the end of the module have rewritten to show the master as the leader. While no primary is known,
``kvstore/node/execution/runner.py`` makes the request wait.
"""

import logging
from collections.abc import Sequence
from typing import Final

from kvstore.errors import BadRequestError, KVError, NoPrimaryError
from kvstore.node.access.users import NO_PERMISSIONS_USER
from kvstore.node.client_state.client import Client
from kvstore.node.server_commands import admin_commands
from kvstore.node.server_commands.advertised_master import (
    advertised_status,
    await_advertised_status,
)
from kvstore.node.server_commands.registration import handles
from kvstore.node.server_commands.subcommands import run_subcommand
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import parse_int, printable
from kvstore.protocol.hash_slot import crc16_slot
from kvstore.protocol.keyless_command_checks import SWITCH_CHANNEL
from kvstore.protocol.replies import Argv, Reply, SimpleString, Verbatim
from kvstore.protocol.slot_map import SLOTS, Shard, ShardNode
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.settings.address import Address
from kvstore.settings.config import PEER_PORT_OFFSET
from raft.core.membership import Member, MemberId, Membership
from raft.core.ready import Role
from raft.status import MemberStatus, NodeStatus

log = logging.getLogger(__name__)

_USE_FAILOVER: Final = "To make another node the primary, use FAILOVER [TO node-id]."
# The channel on which a Sentinel announces the replicas of a new master.
REPLICA_CHANNEL: Final = b"+slave"
# The subcommands of SENTINEL and CLUSTER whose replies depend on which node is the primary.
_ABOUT_THE_PRIMARY: Final = frozenset(
    (
        *(b"MASTERS", b"MASTER", b"GET-MASTER-ADDR-BY-NAME", b"REPLICAS", b"SLAVES"),
        *(b"SLOTS", b"SHARDS", b"NODES", b"INFO"),
    )
)


class NoQuorumError(KVError):
    """Too few voters can be reached to elect another primary."""

    resp_code = "NOQUORUM"


def depends_on_primary(name: str, argv: Argv) -> bool:
    """Whether this SENTINEL or CLUSTER request has to wait until a primary is known."""
    return (
        name in ("SENTINEL", "CLUSTER") and len(argv) > 1 and argv[1].upper() in _ABOUT_THE_PRIMARY
    )


def known_primary(status: NodeStatus) -> Member | None:
    """Return the leader, or None if it is unknown.

    Also return None if this node is cut off or stalled, because its information may be outdated.
    """
    return status.leader if status.is_serving else None


def is_serving_primary(status: NodeStatus) -> bool:
    """Whether ``status`` shows this node as the leader, and as able to serve requests."""
    return status.role is Role.LEADER and status.is_serving


def to_redis_node_id(member_id: MemberId) -> str:
    """Pad a member id to the 40 hex digits of a Redis node id."""
    return f"{member_id:0<40}"


def _is_up(member: MemberStatus) -> bool:
    return member.link in ("", "up")  # the link is "" for this node itself


def _data_members(status: NodeStatus) -> list[MemberStatus]:
    """Return the members that store data, which is all of them except the witness."""
    return [each for each in status.members if not each.member.witness]


def connected_secondaries(status: NodeStatus) -> list[MemberStatus]:
    """Return the other data members that this node is connected to."""
    return [member for member in _data_members(status) if member.link == "up"]


def guaranteed_copies(members: Membership) -> int:
    """Return how many secondaries with data are certain to have a committed write.

    That is the quorum, minus the primary, minus the witness if there is one.
    """
    witnesses = len(members.voters) - len(members.full.voters)
    return max(0, members.quorum - 1 - witnesses)


def replica_offset_of(replica: MemberStatus, status: NodeStatus) -> int:
    """Return the replication offset to report for a replica, which is its Raft match index.

    Only the leader knows match indexes, so any other node reports its own commit index instead.
    """
    return status.commit_index if replica.match_index is None else replica.match_index


# ---- SENTINEL ------------------------------------------------------------------------------------


def sentinel_masters(
    status: NodeStatus, service_name: str, *, has_replicas: bool
) -> list[dict[bytes, Reply]]:
    """Return the SENTINEL MASTERS entry, if the master is known."""
    primary = known_primary(status)
    if primary is None:
        return []
    more: dict[bytes, Reply] = {
        b"role-reported": b"master",
        b"config-epoch": b"%d" % status.term,
        b"num-slaves": b"%d" % (len(sentinel_replicas(status)) if has_replicas else 0),
        b"num-other-sentinels": b"%d" % (len(status.members) - 1),
        b"quorum": b"%d" % _majority(status),
    }
    return [_instance_fields(service_name, primary, "master") | more]


def sentinel_replicas(status: NodeStatus) -> list[Reply]:
    """Return the other members, described as replicas of the master."""
    master = known_primary(status)
    return (
        []
        if master is None
        else [_replica_entry(other, master) for other in _replica_members(status)]
    )


def _replica_members(status: NodeStatus) -> list[MemberStatus]:
    """Return all data members except the master."""
    return [each for each in _data_members(status) if not each.is_leader]


def _replica_entry(status: MemberStatus, master: Member) -> Reply:
    member, is_up = status.member, _is_up(status)
    more: dict[bytes, Reply] = {
        b"role-reported": b"slave",
        b"master-link-status": b"ok" if is_up else b"err",
        b"master-host": master.host.encode(),
        b"master-port": b"%d" % master.port,
        b"slave-priority": b"100",
        b"replica-announced": b"1",
    }
    name = str(Address(member.host, member.port))
    return _instance_fields(name, member, "slave" if is_up else "slave,s_down,disconnected") | more


def sentinels(status: NodeStatus) -> Reply:
    """Return the reply to SENTINEL SENTINELS, which lists every other node as a Sentinel."""
    me = status.identity.member_id
    return [_sentinel_entry(m) for m in status.members if m.member.member_id != me]


def _sentinel_entry(member: MemberStatus) -> Reply:
    flags = "sentinel" if _is_up(member) else "sentinel,s_down,disconnected"
    return _instance_fields(to_redis_node_id(member.member.member_id), member.member, flags)


def _instance_fields(name: str, member: Member, flags: str) -> dict[bytes, Reply]:
    """Return the fields that Sentinel reports for any server. Clients expect numbers as strings."""
    return {
        b"name": name.encode(),
        b"ip": member.host.encode(),
        b"port": b"%d" % member.port,
        b"runid": to_redis_node_id(member.member_id).encode(),
        b"flags": flags.encode(),
        b"link-pending-commands": b"0",
        b"link-refcount": b"1",
        b"last-ping-sent": b"0",
        b"last-ok-ping-reply": b"0",
        b"last-ping-reply": b"0",
    }


def _majority(status: NodeStatus) -> int:
    return status.voters // 2 + 1


def check_quorum(status: NodeStatus) -> Reply:
    """SENTINEL CKQUORUM. Raises NoQuorumError unless this node reaches a majority of voters."""
    usable = sum(1 for m in status.members if m.member.voter and _is_up(m))
    if usable < _majority(status):
        raise NoQuorumError(
            f"{usable} usable Sentinels. Not enough available Sentinels to reach the majority and "
            "authorize a failover"
        )
    if status.is_stranded:
        raise NoQuorumError(f"{usable} usable Sentinels, but {status.trouble}")
    return SimpleString(
        f"OK {usable} usable Sentinels. Quorum and failover authorization can be reached"
    )


class SwitchMasterNotifier:
    """Publishes +switch-master to local subscribers when the master changes, as a Sentinel does.

    After a failover, some client libraries wait for this event before they reconnect. As with
    Sentinel, each node publishes what it has seen itself, and forwards nothing.
    """

    def __init__(self, service: Service) -> None:
        self._service = service
        # As of the last check: (how often the leader has changed, the master's member id).
        self._seen = 0, ""
        self._address: Address | None = None  # the address of the last known master

    def cron(self) -> None:
        """Publish +switch-master if the master has changed. One thread calls this periodically."""
        service, (changes, _) = self._service, self._seen
        seen = service.node.internal.leader_changes, service.routing.master
        if seen == self._seen:
            return
        status = advertised_status(service)
        if (master := known_primary(status)) is None:
            return
        self._seen = seen
        # Leadership may have gone to another node and come back since the last call. The master
        # then looks unchanged, but some clients may have moved to that other node. Publish
        # +switch-master to bring them back. That is unnecessary if secondaries serve clients,
        # because the clients can then stay where they are.
        is_back = seen[0] > changes + 1 and not service.full_nodes_serve_as_secondaries
        new = Address(master.host, master.port)
        # Also publish +switch-master when this node first learns of a master, because clients that
        # asked earlier are waiting for that event. There is no old address then, so the event names
        # the new address twice.
        old = self._address or new
        if new != self._address or is_back:
            log.info("announced to Redis clients master=%s", master.node_id)
            name = service.settings.service_name
            self._publish(SWITCH_CHANNEL, name, *old, *new)
            # The node-redis library needs a +slave event for each replica after +switch-master.
            for other in (
                _replica_members(status) if service.full_nodes_serve_as_secondaries else ()
            ):
                address = Address(other.member.host, other.member.port)
                self._publish(REPLICA_CHANNEL, "slave", address, *address, "@", name, *new)
        self._address = new

    def _publish(self, channel: bytes, *fields: object) -> None:
        text = " ".join(map(str, fields)).encode()
        self._service.feeds.subscribers.publish_unlogged((SubscriptionKind.CHANNEL, channel, text))


# ---- CLUSTER -------------------------------------------------------------------------------------


def cluster_slots(status: NodeStatus) -> Reply:
    """Return the single slot range, with the master before the replicas. Raises NoPrimaryError."""
    return [[0, SLOTS - 1, *map(_address, _shard_members(status))]]


def _shard_members(status: NodeStatus) -> list[MemberStatus]:
    """Return the master, followed by the other reachable members that store data.

    Raises NoPrimaryError.
    """
    if known_primary(status) is None:
        raise NoPrimaryError
    reached = [m for m in _data_members(status) if m.is_leader or _is_up(m)]
    return sorted(reached, key=lambda m: not m.is_leader)


def _address(status: MemberStatus) -> Reply:
    member = status.member
    return [member.host.encode(), member.port, to_redis_node_id(member.member_id).encode(), {}]


def cluster_shards(status: NodeStatus) -> Reply:
    """Return the reply to CLUSTER SHARDS. Raises NoPrimaryError."""
    nodes: Reply = [
        {
            b"id": to_redis_node_id(each.member.member_id).encode(),
            b"port": each.member.port,
            b"ip": each.member.host.encode(),
            b"endpoint": each.member.host.encode(),
            b"role": b"master" if each.is_leader else b"replica",
            b"replication-offset": status.commit_index,
            b"health": b"online",
        }
        for each in _shard_members(status)
    ]
    return [{b"slots": [0, SLOTS - 1], b"nodes": nodes}]


def cluster_nodes(status: NodeStatus) -> Reply:
    """Return the reply to CLUSTER NODES: a line per data member."""
    return Verbatim("".join(f"{_node_line(status, each)}\n" for each in _data_members(status)))


def _node_line(status: NodeStatus, each: MemberStatus) -> str:
    member, primary = each.member, known_primary(status)
    leads = member == primary
    flags = "master" if leads else "slave"
    if member.member_id == status.identity.member_id:
        flags = f"myself,{flags}"
    elif not _is_up(each):
        flags += ",fail"
    return " ".join(
        [
            to_redis_node_id(member.member_id),
            f"{Address(member.host, member.port)}@{member.peer_port}",
            flags,
            "-" if leads or primary is None else to_redis_node_id(primary.member_id),
            "0 0",  # Redis' fields ping-sent and pong-recv
            str(status.term),
            "connected" if _is_up(each) else "disconnected",
            *([f"0-{SLOTS - 1}"] if leads else []),
        ]
    )


def cluster_replicas(status: NodeStatus, wanted: str) -> Reply:
    """Return the reply to CLUSTER REPLICAS: a line for each data member except the master.

    Raises BadRequestError unless ``wanted`` is the master's node id.
    """
    primary = known_primary(status)
    if primary is not None and wanted == to_redis_node_id(primary.member_id):
        return [
            _node_line(status, m).encode() for m in _data_members(status) if m.member != primary
        ]
    if wanted in (to_redis_node_id(m.member.member_id) for m in _data_members(status)):
        raise BadRequestError("The specified node is not a master")
    raise BadRequestError(f"Unknown node {wanted}")


def cluster_info(status: NodeStatus) -> Reply:
    """Return the reply to CLUSTER INFO."""
    is_ok = known_primary(status) is not None
    return _format_cluster_info(
        is_ok=is_ok, nodes_count=len(_data_members(status)), size=1, epoch=status.term
    )


def _format_cluster_info(*, is_ok: bool, nodes_count: int, size: int, epoch: int) -> Reply:
    fields = {
        "cluster_state": "ok" if is_ok else "fail",
        "cluster_slots_assigned": SLOTS,
        "cluster_slots_ok": SLOTS,
        "cluster_slots_pfail": 0,
        "cluster_slots_fail": 0,
        "cluster_known_nodes": nodes_count,
        "cluster_size": size,
        "cluster_current_epoch": epoch,
        "cluster_my_epoch": epoch,
    }
    return Verbatim("".join(f"{name}:{value}\r\n" for name, value in fields.items()))


def cluster_links(status: NodeStatus) -> Reply:
    """Return this node's connections to its peers."""
    return [
        {
            b"direction": b"to",
            b"node": to_redis_node_id(each.member.member_id).encode(),
            b"create-time": 0,
            b"events": b"r",
            b"send-buffer-allocated": 0,
            b"send-buffer-used": 0,
        }
        for each in status.members
        if each.link == "up"
    ]


# ---- CLUSTER after a migration to another store ----


def target_store_cluster_slots(shards: Sequence[Shard]) -> Reply:
    """Return CLUSTER SLOTS for the store that the keys have migrated to, so that clients go there."""
    return [
        [s.first, s.last, *([n.host.encode(), n.port, n.id.encode(), {}] for n in s.nodes)]
        for s in shards
    ]


def _slot_ranges_by_master(shards: Sequence[Shard]) -> dict[ShardNode, list[Shard]]:
    """The ranges of slots that each master has."""
    found: dict[ShardNode, list[Shard]] = {}
    for shard in shards:
        found.setdefault(shard.master, []).append(shard)
    return found


def migrated_shards(shards: Sequence[Shard]) -> Reply:
    """Return the reply to CLUSTER SHARDS after all keys have migrated to another cluster.

    ``shards`` describes that cluster.
    """
    return [
        {
            b"slots": [slot for each in ranges for slot in (each.first, each.last)],
            b"nodes": [
                {
                    b"id": node.id.encode(),
                    b"port": node.port,
                    b"ip": node.host.encode(),
                    b"endpoint": node.host.encode(),
                    b"role": b"master" if node == master else b"replica",
                    b"replication-offset": 0,
                    b"health": b"online",
                }
                for node in dict.fromkeys(node for each in ranges for node in each.nodes)
            ],
        }
        for master, ranges in _slot_ranges_by_master(shards).items()
    ]


def target_store_cluster_nodes(shards: Sequence[Shard], myself: str) -> Reply:
    """Return the reply to CLUSTER NODES after all keys have migrated to another cluster.

    ``shards`` describes that cluster. ``myself`` is the line for this node, which comes first.
    """
    lines = [
        myself,
        *(
            line
            for master in _slot_ranges_by_master(shards)
            for line in _target_store_node_lines(shards, master)
        ),
    ]
    return Verbatim("".join(f"{line}\n" for line in lines))


def _target_store_node_lines(shards: Sequence[Shard], master: ShardNode) -> list[str]:
    """Return the CLUSTER NODES lines for ``master`` and its replicas in a migration's target."""
    ranges = _slot_ranges_by_master(shards)[master]
    slots = " ".join(
        f"{each.first}-{each.last}" if each.first < each.last else f"{each.first}"
        for each in ranges
    )
    lines = []
    for node in dict.fromkeys(node for each in ranges for node in each.nodes):
        role, more = ("master -", f" {slots}") if node == master else (f"slave {master.id}", "")
        address = f"{node}@{node.port + PEER_PORT_OFFSET}"
        lines.append(f"{node.id} {address} {role} 0 0 0 connected{more}")
    return lines


def target_store_cluster_replicas(shards: Sequence[Shard], wanted: str) -> Reply:
    """Return the reply to CLUSTER REPLICAS after the keys have migrated to another store.

    Raises BadRequestError unless ``wanted`` is the id of a master of that store.
    """
    for master in _slot_ranges_by_master(shards):
        if master.id == wanted:
            return [line.encode() for line in _target_store_node_lines(shards, master)[1:]]
    if wanted in (node.id for shard in shards for node in shard.nodes):
        raise BadRequestError("The specified node is not a master")
    raise BadRequestError(f"Unknown node {wanted}")


def target_store_cluster_info(shards: Sequence[Shard]) -> Reply:
    """Return the reply to CLUSTER INFO after all keys have been moved to another store.

    The reply describes that other store.
    """
    nodes = {node for shard in shards for node in shard.nodes}
    return _format_cluster_info(
        is_ok=True, nodes_count=len(nodes) + 1, size=len(_slot_ranges_by_master(shards)), epoch=0
    )


# ---- The commands --------------------------------------------------------------------------------


def _check_service_name(client: Client, name: bytes) -> None:
    if name != client.service.settings.service_name.encode():
        raise BadRequestError("No such master with that name")


@handles("SENTINEL REPLICAS")
@handles("SENTINEL SLAVES")
def _sentinel_replicas_command(client: Client, argv: Argv) -> Reply:
    _check_service_name(client, argv[2])
    service = client.service
    return (
        sentinel_replicas(await_advertised_status(service))
        if service.full_nodes_serve_as_secondaries
        else []
    )


@handles("SENTINEL MASTERS")
def _sentinel_masters_command(client: Client, argv: Argv) -> list[dict[bytes, Reply]]:
    service = client.service
    name, status = service.settings.service_name, await_advertised_status(service)
    return sentinel_masters(status, name, has_replicas=service.full_nodes_serve_as_secondaries)


@handles("SENTINEL MASTER")
def _sentinel_master_command(client: Client, argv: Argv) -> Reply:
    _check_service_name(client, argv[2])
    for found in _sentinel_masters_command(client, argv):
        return found
    raise NoPrimaryError


@handles("SENTINEL GET-MASTER-ADDR-BY-NAME")
def _master_address(client: Client, argv: Argv) -> Reply:
    for found in _sentinel_masters_command(client, argv):
        if found[b"name"] == argv[2]:
            return [found[b"ip"], found[b"port"]]
    return None


@handles("SENTINEL MYID")
@handles("CLUSTER MYID")
def _my_id(client: Client, argv: Argv) -> Reply:
    return to_redis_node_id(client.service.node.identity.member_id).encode()


@handles("CLUSTER MYSHARDID")
def _my_shard_id(client: Client, argv: Argv) -> Reply:
    return to_redis_node_id(client.service.node.identity.cluster_id).encode()


@handles("SENTINEL SENTINELS")
def _sentinel_sentinels_command(client: Client, argv: Argv) -> Reply:
    _check_service_name(client, argv[2])
    return sentinels(await_advertised_status(client.service))


@handles("SENTINEL CKQUORUM")
def _sentinel_ckquorum_command(client: Client, argv: Argv) -> Reply:
    _check_service_name(client, argv[2])
    return check_quorum(await_advertised_status(client.service))


_SENTINEL_ALTERNATIVES: Final = {b"FAILOVER": _USE_FAILOVER}


@handles("CLUSTER NODES")
def _nodes(client: Client, argv: Argv) -> Reply:
    service, settings = client.service, client.service.settings
    # Some clients require a "myself" line, even from a node without keys: a witness, or a node
    # whose keys have migrated. Such a node lists itself as a master without slots, so clients send
    # it no key commands.
    name = to_redis_node_id(service.node.identity.member_id)
    address = Address(settings.advertise_host, settings.advertise_port)
    myself = f"{name} {address}@{settings.advertise_peer_port} myself,master - 0 0 0 connected"
    if shards := service.routing.other_shards:
        return target_store_cluster_nodes(shards, myself)
    lines = cluster_nodes(await_advertised_status(service))
    return Verbatim(f"{myself}\n{lines}") if settings.witness else lines


@handles("CLUSTER REPLICAS")
@handles("CLUSTER SLAVES")
def _cluster_replicas_command(client: Client, argv: Argv) -> Reply:
    if shards := client.service.routing.other_shards:
        return target_store_cluster_replicas(shards, printable(argv[2]))
    return cluster_replicas(await_advertised_status(client.service), printable(argv[2]))


@handles("CLUSTER KEYSLOT")
def _key_slot(client: Client, argv: Argv) -> Reply:
    return crc16_slot(argv[2])


@handles("CLUSTER COUNTKEYSINSLOT")
def _count_keys_in_slot(client: Client, argv: Argv) -> Reply:
    return len(_all_keys_in_slot(client, _parse_slot(argv[2])))


@handles("CLUSTER GETKEYSINSLOT")
def _get_keys_in_slot(client: Client, argv: Argv) -> Reply:
    slot, count = _parse_slot(argv[2]), parse_int(argv[3])
    if count < 0:
        raise BadRequestError("Invalid slot or number of keys")
    # List only the keys that the user may read. Monitoring users often have +cluster, which must
    # not reveal other users' keys.
    user = client.user or NO_PERMISSIONS_USER
    return [*filter(user.can_read_key, _all_keys_in_slot(client, slot))][:count]


def _parse_slot(text: bytes) -> int:
    slot = parse_int(text)
    if not 0 <= slot < SLOTS:
        raise BadRequestError("Invalid slot")
    return slot


def _all_keys_in_slot(client: Client, slot: int) -> list[bytes]:
    with client.service.machine.lock:
        return [key for key in client.service.store.databases[0] if crc16_slot(key) == slot]


@handles("CLUSTER SLOTS")
def _cluster_slots_command(client: Client, argv: Argv) -> Reply:
    if shards := client.service.routing.other_shards:
        return target_store_cluster_slots(shards)
    return cluster_slots(await_advertised_status(client.service))


@handles("CLUSTER SHARDS")
def _cluster_shards_command(client: Client, argv: Argv) -> Reply:
    if shards := client.service.routing.other_shards:
        return migrated_shards(shards)
    return cluster_shards(await_advertised_status(client.service))


@handles("CLUSTER INFO")
def _cluster_info_command(client: Client, argv: Argv) -> Reply:
    if shards := client.service.routing.other_shards:
        return target_store_cluster_info(shards)
    return cluster_info(await_advertised_status(client.service))


@handles("CLUSTER LINKS")
def _cluster_links_command(client: Client, argv: Argv) -> Reply:
    return cluster_links(await_advertised_status(client.service))


_CLUSTER_ALTERNATIVES: Final = {
    b"FAILOVER": _USE_FAILOVER,
    b"MEET": "To add a node, start it with --join, or use kv-cluster add.",
    b"FORGET": "To remove a node, use MEMBER REMOVE node-id, or kv-cluster remove.",
}


@handles("CLUSTER")
def _cluster(client: Client, argv: Argv) -> Reply:
    """Run a Redis CLUSTER subcommand.

    Without a subcommand, or in the plain-text protocol, CLUSTER is this store's own status command.
    """
    if len(argv) == 1 or client.wire_protocol == "lines":
        return admin_commands.cluster(client, argv)
    if client.is_proxied:
        raise BadRequestError("This instance has cluster support disabled")  # as in Redis
    return run_subcommand("CLUSTER", client, argv, _CLUSTER_ALTERNATIVES)


@handles("SENTINEL")
def _sentinel(client: Client, argv: Argv) -> Reply:
    if client.is_proxied:
        raise BadRequestError(
            "unknown command 'SENTINEL': this is kv-proxy, so connect as to a standalone Redis"
        )
    return run_subcommand("SENTINEL", client, argv, _SENTINEL_ALTERNATIVES)
