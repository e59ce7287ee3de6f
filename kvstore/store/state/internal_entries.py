"""Log entries that the servers propose themselves, without a client.

Ten times a second, the primary checks whether it must propose an entry to:

- delete expired keys, or evict keys beyond --max-memory
- expire the sessions of an idle cluster, whose replies may hold deleted values
- record that the members' wall clocks were set forward or back
- enable new features, once all members support them (the *cluster level*)
- give a new member the small number that makes its client ids unique
- change which node Redis clients see as the master

One check deletes a limited number of keys. If more are due, the next check may follow as soon as
those deletions are applied (``kvstore/node/service/cleanup_pace.py``). An idle primary skips the checks
until a key is about to expire (``raft/driver/idleness.py``).

If the cluster level is below that of ``OLDEST_PEER``, the primary raises it and proposes nothing
else. Requests wait for that entry (``RequestTracker.awaits_level``).

The first entries of a new cluster's log are built here too.
"""

from collections.abc import Iterable, Sequence
from itertools import cycle, islice
from typing import Final, Protocol

from kvstore.protocol.arguments import DATABASES
from kvstore.store.state.entry_payload import (
    IN_DATABASE,
    Write,
    encode_payload,
    inline_envelope,
    pack_into_entries,
)
from kvstore.store.state.node_numbers import (
    assign_node_numbers,
    decode_node_numbers,
    encode_node_numbers,
)
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import DATABASE_COUNT, NODE_NUMBERS, PEER_AUTH_REQUIRED
from kvstore.version import OLDEST_PEER, PROGRAM
from raft.apply.cluster_clock import ClusterClock
from raft.core.membership import MemberId, Membership
from raft.core.messages import PeerVersion

# The most keys in one PURGE. Applying it takes a few milliseconds, during which all clients wait.
PURGE_KEYS_MAX: Final = 500
# The key of a replicated value: the member id of the node that Redis clients are told is the
# master. That need not be the Raft leader (``kvstore/node/server_commands/advertised_master.py``).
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
    purges_min: int = 0,
) -> Sequence[bytes]:
    """Return the payloads of the housekeeping entries that the primary should propose now.

    The entries delete up to about ``keys_max`` expired keys, divided evenly among the databases.
    One PURGE removes a limited number of hash fields, so they are repeated until there are
    ``purges_min``. If ``new_master`` is given, one entry announces that node to Redis clients as
    the master. The caller holds the store lock.
    """
    if not node.cluster_clock.is_synchronized:
        # Propose nothing yet. A new primary can't timestamp entries until it has applied its log,
        # from which it learns the cluster's time.
        return ()
    now_ms = node.cluster_clock.now_ms()
    if store.cluster_level.level < OLDEST_PEER.level:
        # This program writes no entry of such a level. It need not wait for members that are down,
        # because the handshake refuses any that returns with a lower level than this entry's.
        return [_encode_level(now_ms, OLDEST_PEER)]
    payloads = [
        *due_level_entry(node, store),
        *due_clock_entry(node, store),
        *due_peer_auth_entry(node, store),
        *due_node_numbers_entry(node, store),
    ]
    if now_ms >= store.sessions.idle_expiry_ms:
        payloads.append(encode_payload(now_ms, purge_request(())))
    if new_master is not None:
        payloads.append(encode_payload(now_ms, advertise_master_request(store, new_master)))
    expiring = [keys for keys in store.databases if store.expired_keys(now_ms, 1, keys.number)]
    share = -(-keys_max // max(1, len(expiring)))
    purges = [
        encode_payload(now_ms, inline_envelope((IN_DATABASE[keys.number], purge_request(some))))
        for keys in expiring
        for some in _split_for_purges(store.expired_keys(now_ms, share, keys.number))
    ]
    payloads += islice(cycle(purges), max(len(purges), purges_min))
    if evictions:
        entries = pack_into_entries(now_ms, evictions)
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
    return [_encode_level(node.cluster_clock.now_ms(), lowest)]


def _encode_level(timestamp_ms: int, program: PeerVersion) -> bytes:
    """Return the entry that raises the cluster level to the level of ``program``."""
    return encode_payload(timestamp_ms, [b"LEVEL", b"%d" % program.level, program.version.encode()])


def due_clock_entry(node: PrimaryNode, store: KeyValueStore) -> list[bytes]:
    """Return a list with one CLOCK entry if the members' wall clocks have shifted, or else [].

    TTLs count by *cluster time*, a steady clock that nobody can set. The entry records the new
    difference between Unix time and cluster time.
    """
    offset_ms = node.due_clock_offset_ms(store.cluster_level.clock_offset_ms)
    if offset_ms is None:
        return []
    return [encode_payload(node.cluster_clock.now_ms(), [b"CLOCK", b"%d" % offset_ms])]


def due_peer_auth_entry(node: PrimaryNode, store: KeyValueStore) -> list[bytes]:
    """The entry that makes peer authentication mandatory, once all members have authenticated."""
    if store.system_value(PEER_AUTH_REQUIRED):
        return []
    if node.peers.unauthenticated_members():
        return []
    return [encode_payload(node.cluster_clock.now_ms(), _PEER_AUTH_REQUEST)]


_PEER_AUTH_REQUEST: Final = (b"SYSTEM", PEER_AUTH_REQUIRED, b"0", b"yes")


def due_node_numbers_entry(node: PrimaryNode, store: KeyValueStore) -> list[bytes]:
    """Return an entry that gives a small number to each member that has none, or else [].

    These numbers make client ids unique across the cluster.
    """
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

    One entry starts the store's write counter (the *revision*) at the Unix time in microseconds. So
    if the clock is right, a cluster that is restored from a backup never repeats a revision of the
    old cluster. Such numbers are still exact in JavaScript.
    """
    # After a restore, the store's time should stay at the time of the backup. The timestamp 0
    # achieves that, because the store never moves its time back.
    timestamp_ms = 0 if is_restored else now_ns // 1_000_000
    payloads = [
        _encode_level(timestamp_ms, PROGRAM),
        encode_payload(timestamp_ms, [b"RENEW", b"%d" % (now_ns // 1000)]),
        encode_payload(timestamp_ms, _PEER_AUTH_REQUEST),
    ]
    # The b"0" means "only if not set yet". So a state that was restored from a backup keeps its own
    # number of databases.
    if databases > DATABASES:
        request = [b"SYSTEM", DATABASE_COUNT, b"0", b"%d" % databases]
        payloads.append(encode_payload(timestamp_ms, request))
    return payloads


def empty_state_payloads(now_ns: int, databases: int) -> list[bytes]:
    """Return the entries that prepare an empty state, so that Redis' files can be loaded into it.

    These are the entries of ``bootstrap_payloads``, except the one that sets PEER_AUTH_REQUIRED.
    That entry must come after the loading, because only ACL users created before it count as the
    cluster's initial users.
    """
    level, renew, _, *others = bootstrap_payloads(now_ns, is_restored=False, databases=databases)
    return [level, renew, *others]
