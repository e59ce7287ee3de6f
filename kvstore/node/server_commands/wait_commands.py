"""WAIT and WAITAOF: how many nodes have all of a connection's writes.

Rule 1: only connected voters with data count. A witness, a learner and a dead node do not.
Rule 2: the node that the client is connected to is "local". All others count as replicas, even the
primary.
Rule 3: WAITAOF counts a node only if that node has confirmed, since its last restart, that it
fsyncs its log.
Rule 4: if a failover has lost one of the client's writes, the answer is 0, even if later writes
have succeeded. Once WAIT has reported the loss, the client's next write clears it.
Rule 5: a secondary knows that a majority has every committed write. It asks the primary for exact
numbers only if the client wants more copies than that.

The handlers run on the client's thread, like those of
``kvstore/node/server_commands/server_commands.py``.
"""

import time
from collections.abc import Callable, Iterator, Sequence, Set
from functools import partial
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import IN_EXEC, WAIT_FAILED, WAIT_TIMED_OUT
from kvstore.node.in_place_of_redis.disposable_store import is_persistent
from kvstore.node.peers.cluster_query import ClusterQuery
from kvstore.node.server_commands.discovery_commands import guaranteed_copies
from kvstore.node.server_commands.registration import handles
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import parse_int, parse_timeout_ms
from kvstore.protocol.keyless_command_checks import parse_waitaof
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.commands.blocking_conditions import UNBLOCKED, UnblockedError
from raft.core.membership import MemberId
from raft.core.ready import Role
from raft.status import NodeStatus

WAIT_S_MAX: Final = 3600.0


@handles("WAIT")
def wait(client: Client, argv: Argv) -> Reply:
    """Wait until ``numreplicas`` other voters have this connection's writes. Return how many do."""
    wanted = parse_int(argv[1])
    [count] = _wait_for_counts(
        client, [wanted], parse_timeout_ms(argv[2]), lambda: [_count_replicas(client, wanted)]
    )
    return count


@handles("WAITAOF")
def waitaof(client: Client, argv: Argv) -> Reply:
    """Wait until the connection's writes are synced to disk on the requested number of nodes.

    Return two numbers, as Redis does: 1 if this node has synced them (else 0), and how many other
    voters have.
    """
    local, replicas, timeout_ms = parse_waitaof(argv)
    if local and client.service.settings.in_memory:
        raise BadRequestError(
            "WAITAOF cannot be used when numlocal is set but appendonly is disabled."
        )
    count = partial(_count_synced, client, replicas)
    return [*_wait_for_counts(client, [local, replicas], timeout_ms, count)]


def _wait_for_counts(
    client: Client, wanted: Sequence[int], timeout_ms: int, count: Callable[[], Sequence[int]]
) -> Sequence[int]:
    """Call ``count()`` repeatedly until each of its numbers reaches the one in ``wanted``.

    Stop early on timeout or if the client disconnects. Return the last numbers.
    """
    _cover_inherited_writes(client)
    if client.command_state is IN_EXEC:  # as in Redis, nothing waits within a transaction
        return count()
    # A timeout of 0 means forever in Redis, but one hour here. The loop below also ends when the
    # client disconnects, so that waiting threads don't pile up.
    deadline_s = client.service.clock.now_s() + (timeout_ms / 1000 if timeout_ms else WAIT_S_MAX)
    client.transition("wait")
    client.update_blocked_index()
    try:
        pause_s = 0.001
        while True:
            counts = count()
            if client.command_state is WAIT_FAILED:
                raise UnblockedError(UNBLOCKED)
            is_enough = all(got >= needed for got, needed in zip(counts, wanted, strict=True))
            is_over = (
                client.command_state is WAIT_TIMED_OUT or client.service.clock.now_s() >= deadline_s
            )
            if is_enough or is_over or client.socket.is_read_closed():
                return counts
            client.service.node.replicate_promptly()
            time.sleep(pause_s)
            pause_s = min(1.2 * pause_s, 0.05)
    finally:
        client.transition("finish")
        client.update_blocked_index()


def _count_replicas(client: Client, wanted: int) -> int:
    """Return how many other voters have the client's last write.

    The counting may stop at ``wanted``, so the true number may be higher.
    """
    status = _status_or_require_primary(client)
    replicas, sure = _connected_replicas(status), 0
    if _is_committed_on_secondary(client, status):
        # The write is committed, so a majority has it. If that is enough copies, there is no need
        # to ask the primary for the exact number.
        membership = client.service.node.membership
        sure = max(guaranteed_copies(membership), membership.witness_id is not None)
        sure = min(sure, len(replicas))
        if wanted <= sure:
            return sure
    return max(sure, len(replicas & _members_with_write(client, status)))


def _count_synced(client: Client, wanted: int) -> Sequence[int]:
    """Return the reply to WAITAOF: (1 if this node has synced the writes, replicas that have).

    Counting may stop once ``wanted`` replicas are found, so the true number may be higher.
    """
    status, service = _status_or_require_primary(client), client.service
    replicas, is_local, sure = _connected_replicas(status), False, 0
    if _is_committed_on_secondary(client, status):
        is_local, sure = _copies_of_committed(service, client.writes.last_index, replicas)
        if wanted <= sure:
            return int(is_local and _fsyncs_before_ack(service)), sure
    holders = _members_with_write(client, status)
    is_local |= status.identity.member_id in holders
    synced = max(sure, len(_fsyncing_nodes(service, holders & replicas)))
    return int(is_local and _fsyncs_before_ack(service)), synced


def _is_committed_on_secondary(client: Client, status: NodeStatus) -> bool:
    """Whether this node is a secondary, and knows that all of the client's writes are committed."""
    is_committed = client.writes.last_index <= status.commit_index and not _may_be_lost(client)
    return status.role is not Role.LEADER and is_committed


def _copies_of_committed(service: Service, index: int, replicas: Set[MemberId]) -> tuple[bool, int]:
    """Return (whether this node has written entry ``index``, how many ``replicas`` synced it).

    The entry must be committed. The count is only a lower bound. A secondary does not know the
    other nodes' progress, so it derives the count from the fact that a majority has the entry.
    """
    is_local = service.node.internal.is_stable(index)
    membership = service.node.internal.membership_if_settled()
    # During a membership change, it is unknown which voters made up the majority for entry
    # ``index``. So no replica is sure to have the entry.
    if membership is None:
        return is_local, 0
    # A majority of the voters has the entry, but this node does not know which ones. To get a lower
    # bound, make two pessimistic assumptions:
    #
    # - Assume that the primary has just removed a voter, which may make the majority smaller.
    # - Only connected replicas that fsync count for WAITAOF. Assume that all other voters are part
    #   of the majority.
    quorum = (len(membership.voters) + 1) // 2
    uncounted = set(membership.voters) - _fsyncing_nodes(service, replicas)
    return is_local, max(0, quorum - len(uncounted))


def _status_or_require_primary(client: Client) -> NodeStatus:
    """Return the node's status, or redirect the client to the primary by raising a RaftError.

    Only a secondary redirects, and only if ``client.is_served_by_any_node`` is False.
    """
    status = client.service.node.status()
    if status.role is not Role.LEADER and not client.is_served_by_any_node:
        client.service.node.read_barrier()
    return status


def _connected_replicas(status: NodeStatus) -> set[MemberId]:
    """Return the other voting members that this node can reach, except witnesses."""
    return {
        each.member.member_id
        for each in status.members
        if each.member.voter and not each.member.witness and each.link == "up"
    }


def _may_be_lost(client: Client) -> bool:
    """Whether a new primary may have overwritten any of the client's writes.

    That can happen only to writes that were acknowledged before their commit.
    """
    is_in_doubt = False
    for term, index in [*client.writes.uncommitted.items()]:
        outcome = client.service.committed_terms.outcome(term, index)
        is_in_doubt |= outcome == "in doubt"
        client.writes.has_lost |= outcome == "lost"
        if outcome in ("committed", "lost"):
            del client.writes.uncommitted[term]
    return is_in_doubt or client.writes.has_lost


def _cover_inherited_writes(client: Client) -> None:
    """Make WAIT also wait for the writes that the client made before it reconnected.

    Those writes are committed, but their log indexes are unknown. So catch up with the log, and use
    this node's applied index as an upper bound. Does nothing unless the client has asked for this
    with ONCE FROM. Raises a RaftError.
    """
    if client.writes.has_inherited:
        service = client.service
        service.node.read_barrier(forward_to_leader=client.is_served_by_any_node)
        client.writes.last_index = max(client.writes.last_index, service.store.applied_index)
        client.writes.has_inherited = False


# ---- Which nodes have the write ----


def _members_with_write(client: Client, status: NodeStatus) -> set[MemberId]:
    """Return the members whose logs have the client's last write, as far as the primary knows."""
    is_primary = status.role is Role.LEADER
    progress = _match_indexes(status) if is_primary else _query_primary(client.service, status)
    # After a failover, the match indexes may refer to other entries than the client's writes. So
    # check for lost writes only after reading the match indexes.
    if _may_be_lost(client):
        return set()
    return {member for member, match in progress.items() if match >= client.writes.last_index}


def _match_indexes(status: NodeStatus) -> dict[MemberId, int]:
    """Return the match indexes of this primary and its connected members. Empty on a secondary."""
    return {
        each.member.member_id: each.match_index
        for each in status.members
        if each.match_index is not None and each.link in ("", "up")
    }


def _report_match_indexes(service: Service, args: Argv) -> Iterator[bytes]:
    for member_id, index in _match_indexes(service.node.status()).items():
        yield member_id.encode()
        yield b"%d" % index


_MATCH_QUERY: Final = ClusterQuery("MATCH INDEXES", _report_match_indexes, reads=True)


def _query_primary(service: Service, status: NodeStatus) -> dict[MemberId, int]:
    """Ask the primary for the match index of each member.

    The result is empty if there is no primary, or it does not answer.
    """
    if status.leader is None:
        return {}
    answer = service.cluster_queries.query_one(status.leader.member_id, _MATCH_QUERY) or ()
    pairs = zip(answer[::2], answer[1::2], strict=True)
    return {member_id.decode(): int(index) for member_id, index in pairs}


# ---- Which nodes fsync ----


def _fsyncs_before_ack(service: Service) -> bool:
    """Whether this node syncs each entry to a disk before it acknowledges it."""
    return service.settings.fsync == "always" and is_persistent(service.settings)


def _report_fsync_policy(service: Service, args: Argv) -> Iterator[bytes]:
    yield service.node.identity.member_id.encode()
    yield service.node.boot_id.encode()
    yield b"%d" % _fsyncs_before_ack(service)


_FSYNC_QUERY: Final = ClusterQuery("SYNCS", _report_fsync_policy, reads=True)


def _fsyncing_nodes(service: Service, members: Set[MemberId]) -> set[MemberId]:
    """Return the nodes among ``members`` that fsync their logs before they acknowledge an entry.

    Each node's answer is cached until that node restarts, because a restart can change its setting.
    """
    known = service.syncing_processes

    def syncs(member: MemberId) -> bool | None:
        boot_id, answer = known.get(member, ("", False))
        return answer if service.node.peers.is_process_running(member, boot_id) else None

    if any(syncs(member) is None for member in members):
        for member_id, boot_id, answer in service.cluster_queries.query_all(_FSYNC_QUERY).found:
            known[member_id.decode()] = boot_id.decode(), answer == b"1"
    return {member for member in members if syncs(member)}
