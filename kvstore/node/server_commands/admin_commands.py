"""Cluster administration: STATUS, CLUSTER, MEMBER, FAILOVER and BACKUP.

Any node reports on itself. Only the primary can change the membership.

The handlers follow the conventions of ``kvstore/node/server_commands/server_commands.py``, but two lack
the ``@handles`` decorator. BACKUP replies with a stream. The CLUSTER handler is called from
``kvstore/node/server_commands/discovery_commands.py``, which implements CLUSTER SLOTS and the like.
"""

import json
import logging
import struct
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from enum import StrEnum
from threading import Semaphore

from kvstore.errors import (
    BadRequestError,
    BusyError,
    KVError,
    NoPrimaryError,
    NoSpaceError,
    NotPrimaryError,
    from_raft,
)
from kvstore.health.codes import Code
from kvstore.health.long_steps import Step, StepProgress, share_done
from kvstore.health.problems import Problem, to_json
from kvstore.node.backups.backup_state import BackupState
from kvstore.node.client_state.client import Client
from kvstore.node.in_place_of_redis.disposable_store import keep_store
from kvstore.node.persistence.snapshots import SnapshotReader
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.persistence.state_schema import StateDbError
from kvstore.node.server_commands.registration import handles
from kvstore.node.service.health_report import HealthReport, health_report
from kvstore.node.service.service import Service
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.slot_map import Shard
from kvstore.settings.address import Address, parse_host, parse_port
from kvstore.settings.config import BY_REDIS_NAME, Settings
from kvstore.settings.value_types import parse_node_id
from kvstore.store.state.store import KeyValueStore
from kvstore.text import manual_links
from kvstore.version import PROGRAM
from raft.core.entries import encode_entries
from raft.core.errors import NotLeaderError, RaftError
from raft.core.membership import Identity, Member, MemberId, Membership, new_id
from raft.core.ready import Role
from raft.node import RaftNode
from raft.status import MemberStatus, NodeStatus
from raft.transport.frames import FrameError, Hello
from raft.transport.peer_auth import OutdatedPeerError

log = logging.getLogger(__name__)

_CHUNK_LENGTH = struct.Struct(">I")


# ---- Status ------------------------------------------------------------------------------------


class NodeRole(StrEnum):
    """A node's role, as users see it."""

    PRIMARY = "PRIMARY"
    SECONDARY = "SECONDARY"
    CANDIDATE = "CANDIDATE"  # knows no primary, and is asking for votes
    LEARNER = "LEARNER"  # holds the data, or is catching up; has no vote
    WITNESS = "WITNESS"  # votes and stores recent log entries, but has no keys

    @classmethod
    def of(cls, status: NodeStatus) -> NodeRole:
        if status.is_witness:
            return cls.WITNESS
        if status.role is Role.LEADER:
            return cls.PRIMARY
        if status.role is not Role.FOLLOWER:
            return cls.CANDIDATE
        return cls.SECONDARY if status.is_voter else cls.LEARNER


@handles("STATUS")
def status(client: Client, argv: Argv) -> Reply:
    """STATUS: this node's state as JSON."""
    return json.dumps(_service_status_fields(client.service, client.service.node.status())).encode()


def cluster(client: Client, argv: Argv) -> Reply:
    """CLUSTER: like STATUS, plus all members."""
    return json.dumps(cluster_fields(client.service)).encode()


def cluster_fields(service: Service) -> dict[str, object]:
    status = service.node.status()
    loading = service.health.loading_members
    members = [_member_fields(each, loading.get(each.member.node_id)) for each in status.members]
    return _service_status_fields(service, status) | {"members": members}


def _service_status_fields(service: Service, status: NodeStatus) -> dict[str, object]:
    health, progress = health_report(service, status), running_step(service)
    with service.machine.metadata_lock():
        return _status_fields(
            health,
            service.store,
            service.settings,
            service.statistics.uptime_s,
            service.restorable_since_ms,
            service.runtime_config.effective_overrides(),
            service.routing.other_shards,
            service.backup_state,
            progress,
        )


def running_step(service: Service) -> StepProgress | None:
    """Return this node's progress in receiving a Raft snapshot, or in preparing one to send.

    Return None if the node is doing neither.
    """
    if (incoming := service.machine.snapshot_progress) is not None:
        return incoming
    # SQLite reports no progress while it copies the state for an outgoing snapshot. Estimate it by
    # comparing the size of the copy with that of the original.
    with suppress(OSError):
        copied_bytes = (service.settings.data_dir / "outgoing.db").stat().st_size
        return StepProgress(Step.PREPARING, share_done(copied_bytes, service.machine.file_bytes()))
    return None


def unjoined_fields(
    identity: Identity,
    waits_for: str,
    settings: Settings,
    uptime_s: float,
    *,
    is_loading: bool = False,
    progress: StepProgress | None = None,
) -> dict[str, object]:
    """Return the STATUS and CLUSTER fields of a node that has not joined a cluster yet."""
    status = NodeStatus(identity, waits_for, is_witness=settings.witness)
    code = Code.CATCHING_UP if is_loading else Code.NOT_JOINED
    problem = Problem.of(code, waits_for, identity.node_id)
    health = HealthReport(status, [replace(problem, since=int(time.time() - uptime_s))], {})
    fields = _status_fields(health, KeyValueStore(), settings, uptime_s, progress=progress)
    return fields | {"members": []}


def _status_fields(
    health: HealthReport,
    store: KeyValueStore,
    settings: Settings,
    uptime_s: float,
    restorable_since_ms: int | None = None,
    config_set: Mapping[str, str] | None = None,
    other_shards: Sequence[Shard] = (),
    backup: BackupState | None = None,
    progress: StepProgress | None = None,
) -> dict[str, object]:
    status = health.status
    primary, unready = status.leader, health.unready_reason
    applied_index, state_hash = applied_index_and_hash(store)
    return {
        "status": "OK",
        "node_id": status.identity.node_id,
        "member_id": status.identity.member_id,
        # null until the node has joined a cluster
        "cluster_id": status.identity.cluster_id or None,
        "host": settings.advertise_host,
        "port": settings.advertise_port,
        "peer_port": settings.advertise_peer_port,
        "role": NodeRole.of(status),
        "term": status.term,
        "primary": None if primary is None else address_fields(primary),
        "commit_index": status.commit_index,
        "applied_index": status.applied_index if status.is_witness else applied_index,
        "first_index": status.first_index,
        "last_index": status.last_index,
        "last_term": status.last_term,
        "state_hash": None if status.is_witness else f"{state_hash:016x}",
        "keys": len(store),
        "databases": store.databases.count,
        # If all keys have been migrated to another store, this is that store's address.
        "moved_to": str(other_shards[0].master) if other_shards else None,
        "sessions": len(store.sessions) + len(store.sessions.batches),
        "voters": status.voters,
        "failures_tolerated": health.failures_tolerated,
        "serving": status.is_serving,
        "ready": not unready,
        "unready_reason": unready or None,
        "progress": None if progress is None else asdict(progress),
        "disk": "stuck" if status.is_disk_stuck else "slow" if status.is_disk_slow else "ok",
        "sync_ms": round(1000 * status.sync_s, 1),
        "busy": status.is_busy,
        "cut_links": status.cut_links,
        "trouble": health.trouble or None,
        "headline": health.headline,
        "problems": to_json(health.problems),
        "own_problems": to_json(health.own),
        "dependencies": dict(health.dependencies),
        "level": None if status.is_witness else store.cluster_level.level,
        "program_level": PROGRAM.level,
        "memory_bytes": store.memory_bytes,
        "restorable_since_ms": restorable_since_ms,
        "backup": None if backup is None else backup.status_fields(),
        "config_set": config_set or {},  # the values that CONFIG SET has set for all nodes
        # The settings that this node was started with, by their names in CONFIG.
        "config_given": [
            name for name, row in BY_REDIS_NAME.items() if row.name in settings.origins
        ],
        "access_optional": settings.access_optional,
        "uptime_seconds": round(uptime_s, 1),
        "version": PROGRAM.version,
    }


def applied_index_and_hash(store: KeyValueStore) -> tuple[int, int]:
    """Return the index of the last fully applied log entry, and the state hash at that index.

    The store's current hash would not do, because the next entry may be partly applied. The caller
    holds the store lock.
    """
    state_hash = store.hash_at(store.applied_index)
    assert state_hash is not None
    return store.applied_index, state_hash


def _member_fields(status: MemberStatus, loading: float | None = None) -> dict[str, object]:
    member = status.member
    role = "WITNESS" if member.witness else "SECONDARY" if member.voter else "LEARNER"
    return {
        "node_id": member.node_id,
        "member_id": member.member_id,
        "host": member.host,
        "port": member.port,
        "peer_port": member.peer_port,
        "role": "PRIMARY" if status.is_leader else role,
        "voter": member.voter,
        "stays_learner": member.stays_learner,
        "witness": member.witness,
        "match_index": status.match_index,
        "lag": status.lag,
        "link": status.link,
        "loading": None if status.link == "up" else loading,
        "round_trip_ms": status.round_trip_ms,
        "slow": status.is_slow,
        "busy": status.is_busy,
        "bad_disk": status.has_bad_disk,
        "snapshot": status.snapshot,
        "level": None if status.program is None else status.program.level,
        "version": None if status.program is None else status.program.version,
        "clock_ahead_seconds": (
            None if status.clock_ahead_ms is None else round(status.clock_ahead_ms / 1000, 1)
        ),
    }


def address_fields(member: Member) -> dict[str, object]:
    """Return a member's name and client address."""
    return {"node_id": member.node_id, "host": member.host, "port": member.port}


# ---- Primary-only commands ----


class PrimaryRequiredError(NotPrimaryError):
    """Only the primary can change the cluster. Waiting or retrying on this node is useless."""


def _run_on_primary(change: Callable[[], Reply]) -> Reply:
    """Run a cluster change. Raises PrimaryRequiredError on a secondary."""
    try:
        return change()
    except NotLeaderError as error:
        leader = error.leader
        raise PrimaryRequiredError(leader.node_id, leader.host, leader.port) from None


# ---- Members -----------------------------------------------------------------------------------


@handles("MEMBER")
def member(client: Client, argv: Argv) -> Reply:
    if argv[1].upper() in (b"ADD", b"JOIN"):
        keep_store(client.service.settings.data_dir)  # A node with peers must not forget its log.
    return _run_on_primary(lambda: change_members(client.service.node, argv))


def change_members(node: RaftNode, argv: Argv) -> Reply:
    """MEMBER LIST, ADD, JOIN and REMOVE, as JSON. Raises KVError."""
    subcommand = argv[1].upper()
    if subcommand == b"LIST" and len(argv) == 2:
        return json.dumps({"members": [_member_fields(m) for m in node.status().members]}).encode()
    if subcommand == b"REMOVE" and len(argv) == 3:
        _remove_member(node, _decode_ascii(argv[2]))
        return json.dumps({"removed": _decode_ascii(argv[2])}).encode()
    role = argv[-1].upper() if argv[-1].upper() in (b"LEARNER", b"WITNESS") else b""
    args = list(map(_decode_ascii, argv[2:-1] if role else argv[2:]))
    if subcommand == b"ADD" and len(args) == 4:
        _add_placeholder_learner(node, _parse_newcomer(args[0], new_id(), *args[1:], role=role))
        return _identity_reply(node)
    if subcommand == b"JOIN" and len(args) == 6:
        _join_member(node, _parse_newcomer(*args[:5], role=role), args[5])
        return _identity_reply(node)
    raise BadRequestError(
        "usage: MEMBER LIST, MEMBER REMOVE node-id, or MEMBER ADD node-id host port peer-port "
        "[LEARNER|WITNESS]"
    )


def _identity_reply(node: RaftNode) -> bytes:
    identity = node.identity
    return json.dumps({"cluster_id": identity.cluster_id, "node_id": identity.node_id}).encode()


def _has_same_client_address(one: Member, other: Member) -> bool:
    return one.host == other.host and one.port == other.port


def _add_placeholder_learner(node: RaftNode, newcomer: Member) -> None:
    """MEMBER ADD: register a node that has not been started yet, as a learner.

    The entry is only a placeholder with a made-up member id. The real node replaces it when it
    joins.
    """
    members = node.settled_membership()
    known = _find_by_name(members, newcomer.node_id)
    if (
        known is not None
        and _has_same_client_address(newcomer, known)
        and newcomer.peer_port == known.peer_port
    ):
        return
    _add_member(node, members, newcomer)


def _join_member(node: RaftNode, newcomer: Member, boot_id: str) -> None:
    """MEMBER JOIN: add a node that asks to join, or update its address. Idempotent.

    - A new node is added as a learner, and normally becomes a voter once it has caught up.
    - A new node with the name of a dead member is taken to be that member after losing its data
      directory. The old member is removed first, so that its vote never counts again.
    - A new node with the name of a live member is refused.
    - An existing member gets its address updated. It is refused if another process is running with
      the same member id, which means that somebody has copied a data directory.
    """
    node.settled_membership()  # raises if this node can't change the membership now
    _check_newcomer_reachable(node, newcomer, boot_id)
    members = node.settled_membership()
    known = members.get(newcomer.member_id)
    if known is not None:
        if node.peers.is_alive(known.member_id, except_boot_id=boot_id):
            raise BadRequestError(
                f"{known.node_id} is already running as the same member, at {known.host}:{known.port}: "
                "never start a copy of a data directory"
            )
        if newcomer.witness != known.witness:
            raise BadRequestError(
                f"{known.node_id} can't change its role: it needs an empty directory"
            )
        moved = newcomer._replace(voter=known.voter, stays_learner=known.stays_learner)
        if moved != known:
            update_member_address(node, moved)
        return
    former = _find_by_name(members, newcomer.node_id)
    if former is not None and not node.peers.is_alive(former.member_id):
        others = members.without_member(former.member_id)
        _check_newcomer(node, others, newcomer)
        # The joining node replaces a dead member of the same name. Refuse unless a majority of the
        # other voters is alive, because the cluster might need the dead member's data to recover.
        if not others.has_quorum(
            {node.identity.member_id, *filter(node.peers.is_alive, others.voters)}
        ):
            raise BusyError(f"too few nodes run to replace {former.node_id}: start the others")
        log.warning("node=%s returns as a new member: the old one is removed", former.node_id)
        node.change_members(members, others)
        members = node.settled_membership()
    _add_member(node, members, newcomer)


def _check_newcomer_reachable(node: RaftNode, newcomer: Member, boot_id: str) -> None:
    """Raise BusyError if the joining node can't be reached at its peer port, or is too old.

    An unreachable member would never get the log. BusyError makes the node try again, so the join
    succeeds once the operator has opened the firewall, for example.
    """
    try:
        answer = node.peers.probe_address(newcomer)
    except OutdatedPeerError as error:
        raise BusyError(str(error)) from None
    except (OSError, FrameError, ValueError) as error:  # an invalid host name raises ValueError
        found = getattr(error, "strerror", None) or str(error)
    else:
        if answer is None:
            found = "nothing answers in time"
        elif isinstance(answer, Hello) and (answer.sender, answer.boot_id) == (
            newcomer.member_id,
            boot_id,
        ):
            its, level = answer.peer_version, node.internal.cluster_level
            if its.level >= level:
                return
            raise BusyError(
                f"{newcomer.node_id} runs version {its.version} of level {its.level}; the members "
                f"have agreed on level {level}: start a newer version"
            )
        else:
            found = "another node answers"
    where = Address(newcomer.host, newcomer.peer_port)
    raise BusyError(
        f"{newcomer.node_id} can't be reached by its peers at {where} ({found}): start it with an "
        "address that the other machines reach (--host, --advertise-host, --advertise-peer-port), "
        "and let them through the firewall"
    )


def _add_member(node: RaftNode, members: Membership, newcomer: Member) -> None:
    _check_newcomer(node, members, newcomer)
    node.change_members(members, members.with_member(newcomer))


def _check_newcomer(node: RaftNode, members: Membership, newcomer: Member) -> None:
    """Check that the node may be added to ``members``.

    Raises BadRequestError if it may not, and BusyError if it has to wait.
    """
    for member in members.members:
        if _has_same_client_address(member, newcomer) and member.witness != newcomer.witness:
            role, with_or_without = (
                ("the witness", "with") if member.witness else ("a node with data", "without")
            )
            raise BadRequestError(
                f"{member.node_id} at this address is {role}: start it {with_or_without} --witness. "
                "To change the role, "
                f"first run {manual_links.cluster_command('remove', member.node_id)}"
            )
    if objection := members.reason_not_to_add(newcomer):
        raise BadRequestError(objection)
    # One data node plus a witness is less available than one node alone, because both would have to
    # be up.
    if newcomer.witness and len(members.voters) < 2:
        raise BusyError("a witness can join once two nodes with data vote: start the second one")


def update_member_address(node: RaftNode, moved: Member) -> None:
    """Change a member's name and address. Raises KVError or RaftError.

    If another member has the new name, that member gets the old name in exchange, so that names
    stay unique. This happens when two learners, which are named after their addresses, swap
    addresses.
    """
    members = node.settled_membership()
    changed = members.with_member(moved)
    known, namesake = members.get(moved.member_id), _find_by_name(members, moved.node_id)
    if known is not None and namesake is not None and namesake.member_id != known.member_id:
        changed = changed.with_member(namesake._replace(node_id=known.node_id))
    node.change_members(members, changed)


def _remove_member(node: RaftNode, node_id: str) -> None:
    members = node.settled_membership()
    member = _find_by_name(members, node_id)
    if member is None:
        raise BadRequestError(f"there is no member {node_id}")
    objection = members.reason_not_to_remove(member.member_id)
    if objection:
        raise BadRequestError(objection)
    node.change_members(members, members.without_member(member.member_id))


def _find_by_name(membership: Membership, node_id: str) -> Member | None:
    return next((m for m in membership.members if m.node_id == node_id), None)


def _parse_newcomer(
    node_id: str, member_id: str, host: str, port: str, peer_port: str, *, role: bytes
) -> Member:
    return Member(
        _checked_member_id(member_id),
        _parse_field(parse_node_id, node_id),
        _parse_field(parse_host, host),
        _parse_field(parse_port, port),
        _parse_field(parse_port, peer_port),
        voter=False,
        stays_learner=role == b"LEARNER",
        witness=role == b"WITNESS",
    )


def _parse_field[ValueT](parse: Callable[[str], ValueT], text: str) -> ValueT:
    """Parse the name, host or port of a new member. Raises BadRequestError.

    The rules are as strict as for command-line flags, because every node will dial this address.
    """
    try:
        return parse(text)
    except ValueError as error:
        raise BadRequestError(f"{error}, not '{text}'") from None


def _decode_ascii(arg: bytes) -> str:
    try:
        return arg.decode("ascii")
    except UnicodeDecodeError:
        raise BadRequestError("names and addresses are ASCII") from None


def _checked_member_id(member_id: str) -> MemberId:
    if len(member_id) != 16 or not set(member_id) <= set("0123456789abcdef"):
        raise BadRequestError("a member id is 16 hex digits")
    return member_id


# ---- Failover ----------------------------------------------------------------------------------


@handles("FAILOVER")
def failover(client: Client, argv: Argv) -> Reply:
    return _run_on_primary(lambda: _fail_over(client.service, argv))


def _fail_over(service: Service, argv: Argv) -> Reply:
    """``FAILOVER [TO node-id]``: transfer leadership, and return the new primary as JSON."""
    node = service.node
    if len(argv) == 1:
        service.dependencies.check_failover(None)
        primary = node.transfer_leadership(None)
    elif len(argv) == 3 and argv[1].upper() == b"TO":
        target = _find_by_name(node.membership, _decode_ascii(argv[2]))
        if target is None or not target.voter:
            raise BadRequestError(f"there is no voter {_decode_ascii(argv[2])}")
        if target.witness:
            raise BadRequestError(f"{target.node_id} is the witness: it has no data to serve")
        service.dependencies.check_failover(target)
        if target.member_id == node.identity.member_id:
            # A primary that is cut off may have been replaced without knowing it, so ask a majority.
            node.read_barrier()
            primary = target
        else:
            primary = node.transfer_leadership(target.member_id)
    else:
        raise BadRequestError("usage: FAILOVER, or FAILOVER TO node-id")
    return json.dumps({"primary": address_fields(primary)}).encode()


# ---- Backup ------------------------------------------------------------------------------------


def open_backup(node: RaftNode, machine: StoreMachine, *, whole: bool = False) -> SnapshotReader:
    """Open a snapshot that includes every write acknowledged so far. Raises KVError.

    This fails if the cluster has no majority. ``whole=True`` skips the majority check, to rescue
    data. The snapshot then has only the writes that this node has applied.
    """
    try:
        if not whole:
            node.read_barrier(forward_to_leader=True)
        node.save_state()
        return machine.open_backup()
    except RaftError as error:
        raise NoPrimaryError(
            f"this node may lack the last writes, and can't ask for them: {from_raft(error)}. To save what it has: "
            f"{manual_links.cluster_command('backup', 'FILE')} --from-node HOST:PORT"
        ) from error
    except (OSError, StateDbError) as error:
        raise NoSpaceError(f"the state can't be copied: {error}") from error


def stream_backup(
    node: RaftNode, machine: StoreMachine, slots: Semaphore, *, whole: bool = False
) -> Generator[bytes]:
    """Yield the reply to BACKUP: a JSON header line, and then a snapshot in chunks.

    Each chunk is preceded by its length, and a length of 0 ends the snapshot. With ``whole``, the
    log entries after the snapshot follow in the same format, even if they are not committed.

    If the backup can't start, for example because too many are running, only a JSON error line is
    yielded.
    """
    if not slots.acquire(blocking=False):
        yield _error_line(BusyError("too many backups are in progress: try again later"))
        return
    try:
        yield from _backup_chunks(node, machine, whole=whole)
    finally:
        slots.release()


def _error_line(error: KVError) -> bytes:
    fields = {"status": "ERROR", "code": error.code, "message": str(error)}
    return json.dumps(fields).encode() + b"\n"


def _backup_chunks(node: RaftNode, machine: StoreMachine, *, whole: bool) -> Iterator[bytes]:
    try:
        reader = open_backup(node, machine, whole=whole)
    except KVError as error:
        yield _error_line(error)
        return
    try:
        header = reader.header
        fields = {
            "status": "OK",
            "bytes": reader.size_bytes,
            "keys": header.keys,
            "applied_index": header.applied_index,
            "state_hash": f"{header.state_hash:016x}",
        }
        yield json.dumps(fields).encode() + b"\n"
        for data in reader.chunks():
            yield _CHUNK_LENGTH.pack(len(data)) + data
        yield _CHUNK_LENGTH.pack(0)
        if whole:
            for entries in node.log_after(header.applied_index):
                data = encode_entries(entries)
                yield _CHUNK_LENGTH.pack(len(data)) + data
            yield _CHUNK_LENGTH.pack(0)
    except (IndexError, OSError) as error:
        # The log was compacted, or the disk can't be read. No error can be sent in mid-stream, but
        # the receiver notices that the final chunk is missing.
        log.warning("backup aborted: %s", error)
    finally:
        reader.close()
