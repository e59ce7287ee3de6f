"""Log entries that the servers propose themselves, without a client.

Ten times a second, the primary checks whether an entry is needed for any of these:

- expired keys, or data beyond --max-memory
- a jump of the members' wall clocks
- a higher cluster level that all members support
- members without a node number
- a new master to advertise to Redis clients

If there is more to delete than fits into one batch, the primary checks again as soon as that batch
is applied, unless clients are active. An idle primary skips the checks until a key is about to
expire (``raft/driver/idleness.py``).

The first entries of a new cluster's log are built here too.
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

# The most keys in one PURGE. Applying it takes a few milliseconds, during which all clients wait.
PURGE_KEYS_MAX: Final = 500
# The key of a replicated value: the member id of the node that Redis clients are told is the
# master. That need not be the Raft leader (``kvstore/server_commands/advertised_master.py``).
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
    """Return the payloads of the housekeeping entries that the primary should propose now.

    These entries delete expired keys, for example: roughly ``keys_max`` at most, divided evenly
    among the databases. If ``new_master`` is given, one entry makes it the node that Redis clients
    are told is the master. The caller holds the store lock.
    """
    if not node.cluster_clock.is_synchronized:
        # Each entry needs a timestamp. A new primary continues the cluster's clock from the
        # timestamps in its log, so it must apply that log first.
        return ()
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
    """Split the expired keys into groups of at most PURGE_KEYS_MAX, one for each PURGE."""
    return (pairs[at : at + PURGE_KEYS_MAX] for at in range(0, len(pairs), PURGE_KEYS_MAX))


def advertise_master_request(store: KeyValueStore, master: MemberId) -> list[bytes]:
    """Build the command that makes ``master`` the node that Redis clients see as the master.

    It is a compare-and-set, so it has no effect if a competing change is committed first.
    """
    version = store.system_version(ADVERTISED_MASTER)
    return [b"SYSTEM", ADVERTISED_MASTER, b"%d" % version, master.encode()]


def purge_request(pairs: Iterable[tuple[bytes, int]]) -> list[bytes]:
    """The PURGE command for these keys and their expiries."""
    request = [b"PURGE"]
    for key, expiry in pairs:
        request += (key, b"%d" % expiry)
    return request


def due_level_entry(node: PrimaryNode, store: KeyValueStore) -> list[bytes]:
    """Return an entry that raises the cluster's feature level, if all members support more.

    The list is empty otherwise.
    """
    if store.cluster_level.level == PROGRAM.level:
        return []
    lowest = min((PROGRAM, *node.peers.versions()), key=lambda each: each.level)
    if lowest.level <= store.cluster_level.level:
        return []
    argv = [b"LEVEL", b"%d" % lowest.level, lowest.version.encode()]
    return [encode_payload(node.cluster_clock.now_ms(), argv)]


def due_clock_entry(node: PrimaryNode, store: KeyValueStore) -> list[bytes]:
    """Return an entry that updates the clock offset, if the members' wall clocks have shifted.

    TTLs count by *cluster time*, a steady clock that nobody can set. The offset is the difference
    between Unix time and cluster time.
    """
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
    """Return an entry that gives a small number to each member that has none, or else [].

    These numbers make client ids unique across the cluster.
    """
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
    """Return the first entries of a cluster that is bootstrapped at Unix time ``now_ns``.

    A cluster that is restored from a backup must not reuse the old cluster's revisions (write
    counter values). So revisions start at the Unix time in microseconds. If the clock is right,
    that is higher than the old cluster can have counted. Such numbers are still small enough to be
    exact in JavaScript.
    """
    # The state's clock never goes back, so a timestamp of 0 does not change it. Use 0 after a
    # restore, to leave the clock at the time of the backup.
    timestamp_ms = 0 if is_restored else now_ns // 1_000_000
    level, version, _ = PROGRAM
    payloads = [
        encode_payload(timestamp_ms, [b"LEVEL", b"%d" % level, version.encode()]),
        encode_payload(timestamp_ms, [b"RENEW", b"%d" % (now_ns // 1000)]),
        encode_payload(timestamp_ms, _PEER_AUTH_REQUEST),
    ]
    # This is a compare-and-set that expects version 0, so it sets the number of databases only if
    # none is stored yet. A state that was restored from a backup keeps its own number.
    if databases > DATABASES:
        request = [b"SYSTEM", DATABASE_COUNT, b"0", b"%d" % databases]
        payloads.append(encode_payload(timestamp_ms, request))
    return payloads


def empty_state_payloads(now_ns: int, databases: int) -> list[bytes]:
    """Return the entries that prepare an empty state, so that Redis' files can be loaded into it.

    These are the entries of ``bootstrap_payloads``, without the one that marks the end of the
    bootstrap (PEER_AUTH_REQUIRED). Only ACL users that are created before that mark count as the
    cluster's initial users. So the mark is written later, by the real bootstrap that follows the
    loading.
    """
    level, renew, _, *others = bootstrap_payloads(now_ns, is_restored=False, databases=databases)
    return [level, renew, *others]


Node = PrimaryNode  # the name in earlier releases
