"""Log entries that the servers propose themselves, without a client.

Ten times a second the primary checks for expired keys, data beyond --max-memory, stepped clocks, a
level that all members have reached, members without a node number, and a new master to advertise to
Redis' clients. If there is more to delete than one batch allows, it checks again as soon as that is
applied, unless clients are active. The log of a new cluster begins with such entries too.
An idle primary skips the checks until a key is about to expire (``raft/driver/idleness.py``).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from kvstore.protocol.arguments import DATABASES
from kvstore.state.entry_payload import (
    IN_DATABASE,
    Write,
    encode_payload,
    inline_envelope,
    pack_into_entries,
)
from kvstore.state.node_numbers import assign_node_numbers, decode_node_numbers, encode_node_numbers
from kvstore.state.store import KeyValueStore
from kvstore.state.system_keys import DATABASE_COUNT, NODE_NUMBERS, PEER_AUTH_REQUIRED
from kvstore.version import NODE_NUMBERS_LEVEL, PROGRAM
from raft.apply.cluster_clock import ClusterClock
from raft.core.membership import MemberId, Membership
from raft.core.messages import PeerVersion

PURGE_KEYS_MAX: Final = 500  # by one PURGE, which takes some ms: all clients wait meanwhile
# A system key: the member id of the advertised master (``kvstore/server_commands/advertised_master.py``).
ADVERTISED_MASTER: Final = b"announced master"


class Peers(Protocol):
    """The part of ``RaftNode.peers`` that is needed here."""

    def versions(self) -> Sequence[PeerVersion]: ...

    def unauthenticated_members(self) -> Sequence[str]: ...


class PrimaryNode(Protocol):
    """The part of a ``RaftNode`` that is needed here."""

    cluster_clock: ClusterClock

    @property
    def membership(self) -> Membership: ...

    @property
    def peers(self) -> Peers: ...

    def due_clock_offset_ms(self, agreed_ms: int) -> int | None: ...


def due_payloads(
    node: PrimaryNode,
    store: KeyValueStore,
    evictions: Sequence[Write] = (),
    new_master: MemberId | None = None,
    *,
    keys_max: int = PURGE_KEYS_MAX,
) -> Sequence[bytes]:
    """The entries that are due now. The caller holds the store lock.

    ``new_master`` is to be advertised. The databases share ``keys_max`` expired keys evenly.
    """
    if not node.cluster_clock.is_synchronized:
        return ()  # the clock is synchronized as soon as this node has applied its log
    now_ms = node.cluster_clock.now_ms()
    payloads = [
        *due_level_entry(node, store),
        *due_clock_entry(node, store),
        *due_peer_auth_entry(node, store),
        *due_node_numbers_entry(node, store),
    ]
    if new_master is not None:
        payloads.append(encode_payload(now_ms, advertise_master_request(store, new_master)))
    expiring = [keys for keys in store.databases if store.expired_keys(now_ms, 1, keys.number)]
    share = -(-keys_max // max(1, len(expiring)))
    payloads += (
        encode_payload(now_ms, inline_envelope((IN_DATABASE[keys.number], purge_request(some))))
        for keys in expiring
        for some in _split_for_purges(store.expired_keys(now_ms, share, keys.number))
    )
    if evictions:
        entries = pack_into_entries(now_ms, evictions, store.cluster_level.level)
        payloads += (payload for payload, _ in entries)
    return payloads


def _split_for_purges(pairs: Sequence[tuple[bytes, int]]) -> Iterable[Sequence[tuple[bytes, int]]]:
    """Split the expired keys into the keys of each PURGE."""
    return (pairs[at : at + PURGE_KEYS_MAX] for at in range(0, len(pairs), PURGE_KEYS_MAX))


def advertise_master_request(store: KeyValueStore, master: MemberId) -> list[bytes]:
    """The command that advertises ``master``, unless another one is advertised first."""
    version = store.system_version(ADVERTISED_MASTER)
    return [b"SYSTEM", ADVERTISED_MASTER, b"%d" % version, master.encode()]


def purge_request(pairs: Iterable[tuple[bytes, int]]) -> list[bytes]:
    """The PURGE command for these keys and their expiries."""
    request = [b"PURGE"]
    for key, expiry in pairs:
        request += (key, b"%d" % expiry)
    return request


def due_level_entry(node: PrimaryNode, store: KeyValueStore) -> list[bytes]:
    """A LEVEL entry, if all members support a higher level than the cluster level."""
    if store.cluster_level.level == PROGRAM.level:
        return []
    lowest = min((PROGRAM, *node.peers.versions()), key=lambda each: each.level)
    if lowest.level <= store.cluster_level.level:
        return []
    argv = [b"LEVEL", b"%d" % lowest.level, lowest.version.encode()]
    return [encode_payload(node.cluster_clock.now_ms(), argv)]


def due_clock_entry(node: PrimaryNode, store: KeyValueStore) -> list[bytes]:
    """A CLOCK entry, if the members' wall clocks have moved away from what was agreed."""
    if store.cluster_level.level == 1:
        return []
    offset_ms = node.due_clock_offset_ms(store.cluster_level.clock_offset_ms)
    if offset_ms is None:
        return []
    return [encode_payload(node.cluster_clock.now_ms(), [b"CLOCK", b"%d" % offset_ms])]


def due_peer_auth_entry(node: PrimaryNode, store: KeyValueStore) -> list[bytes]:
    """The entry that makes peer authentication mandatory, once all members have authenticated."""
    if store.cluster_level.level == 1 or store.system_value(PEER_AUTH_REQUIRED):
        return []
    if node.peers.unauthenticated_members():
        return []
    return [encode_payload(node.cluster_clock.now_ms(), _PEER_AUTH_REQUEST)]


_PEER_AUTH_REQUEST: Final = (b"SYSTEM", PEER_AUTH_REQUIRED, b"0", b"yes")


def due_node_numbers_entry(node: PrimaryNode, store: KeyValueStore) -> list[bytes]:
    """The entry that assigns a node number to each member that has none."""
    if store.cluster_level.level < NODE_NUMBERS_LEVEL:
        return []
    numbers = decode_node_numbers(store.system_value(NODE_NUMBERS))
    changed = assign_node_numbers(numbers, {each.member_id for each in node.membership.members})
    if changed == numbers:
        return []
    version = store.system_version(NODE_NUMBERS)
    request = [b"SYSTEM", NODE_NUMBERS, b"%d" % version, encode_node_numbers(changed)]
    return [encode_payload(node.cluster_clock.now_ms(), request)]


def bootstrap_payloads(
    now_ns: int, *, is_restored: bool, databases: int = DATABASES
) -> list[bytes]:
    """The first entries of a cluster that is bootstrapped at this Unix time.

    Its revisions begin at Unix time in microseconds. If the clock is right, no earlier cluster with
    the same data can have come that far, and JavaScript still holds such numbers exactly.
    """
    # Timestamp 0 leaves a restored state at the time when it was saved.
    timestamp_ms = 0 if is_restored else now_ns // 1_000_000
    level, version, _ = PROGRAM
    payloads = [
        encode_payload(timestamp_ms, [b"LEVEL", b"%d" % level, version.encode()]),
        encode_payload(timestamp_ms, [b"RENEW", b"%d" % (now_ns // 1000)]),
        encode_payload(timestamp_ms, _PEER_AUTH_REQUEST),
    ]
    # A restored state may know how many databases there are, and then keeps that number.
    if databases > DATABASES:
        request = [b"SYSTEM", DATABASE_COUNT, b"0", b"%d" % databases]
        payloads.append(encode_payload(timestamp_ms, request))
    return payloads


def empty_state_payloads(now_ns: int, databases: int) -> list[bytes]:
    """The entries that prepare a state for keys, before a cluster is bootstrapped from it.

    They leave PEER_AUTH_REQUIRED to the bootstrap, where it has to follow the first users.
    """
    level, renew, _, *others = bootstrap_payloads(now_ns, is_restored=False, databases=databases)
    return [level, renew, *others]


Node = PrimaryNode  # the released name
