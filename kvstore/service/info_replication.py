"""The section Replication of INFO.

``slave0`` and so on are the other members, and offsets are indexes of the log. ``attached_replica0`` and so on
are replicas of other makers at this node, and so is what ``repl_backlog_*`` is kept for: both count bytes.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final

from kvstore.service.announced import told_status
from kvstore.service.discovery import (
    is_serving_primary,
    known_primary,
    offset_of,
    reached_secondaries,
    redis_id,
)
from kvstore.service.service import Service
from raft.core.membership import Member
from raft.status import MemberStatus, NodeStatus

_NO_ID: Final = "0" * 40


def replication(service: Service) -> Mapping[str, object]:
    """By the announced master: ioredis compares this with what SENTINEL says."""
    status = told_status(service)
    if is_serving_primary(status):
        others = reached_secondaries(status)
        rows: dict[str, object] = {"role": "master", "connected_slaves": len(others)}
        rows |= {f"slave{n}": _secondary(other, status) for n, other in enumerate(others)}
    elif status.is_witness:  # load balancers send reads to whatever says "slave"
        rows = {"role": "witness", "connected_slaves": 0}
        rows |= _link(service, status, known_primary(status))
    else:
        rows = {"role": "slave"} | _link(service, status, known_primary(status))
        rows |= {
            "slave_read_repl_offset": status.last_index,
            "slave_repl_offset": status.applied_index,
            "slave_priority": 100 if status.is_voter else 0,  # 0: it never becomes the master
            "slave_read_only": int(not service.serves_all),
            "replica_announced": 1,
            "connected_slaves": 0,
        }
    return rows | {
        # The data of this cluster has one history, and so one name.
        "master_replid": redis_id(status.identity.cluster_id),
        "master_replid2": _NO_ID,
        "master_repl_offset": status.commit_index,
        "second_repl_offset": -1,
        **_attached_replicas(service),
    }


def _secondary(other: MemberStatus, status: NodeStatus) -> str:
    state = "online" if other.snapshot is None else "send_bulk"
    lag = "" if other.silent_s is None else f",lag={int(other.silent_s)}"
    return (
        f"ip={other.member.host},port={other.member.port},state={state},"
        f"offset={offset_of(other, status)}{lag}"
    )


def _link(service: Service, status: NodeStatus, primary: Member | None) -> dict[str, object]:
    """What a secondary says of its link to the master."""
    rows: dict[str, object] = {}
    if primary is not None:
        rows = {"master_host": primary.host, "master_port": primary.port}
    # The announced master may not lead: then this node hears another one.
    silent_s = {m.member: m.silent_s for m in status.members if m.silent_s is not None}
    heard_s = silent_s.get(primary, min(silent_s.values(), default=-1)) if primary else -1
    rows |= {
        "master_link_status": "up" if primary else "down",
        "master_last_io_seconds_ago": int(heard_s),
        "master_sync_in_progress": int(service.node.driver.keeper.is_receiving),
    }
    if primary is None:
        rows["master_link_down_since_seconds"] = int(service.node.driver.callers.leaderless_s)
    return rows


def _attached_replicas(service: Service) -> dict[str, object]:
    """Replicas of other makers at this node: the rows above are about the members."""
    replicas, now_s = service.replicas, time.monotonic()
    attached, stream = replicas.attached, replicas.stream
    kept_bytes = 0 if stream is None else stream.kept_bytes
    rows: dict[str, object] = {
        "repl_backlog_active": int(stream is not None),
        "repl_backlog_size": 0 if stream is None else stream.kept_bytes_max,
        "repl_backlog_first_byte_offset": 0 if stream is None else stream.offset - kept_bytes + 1,
        "repl_backlog_histlen": kept_bytes,
        "attached_replicas": len(attached),
    }
    for number, each in enumerate(attached):
        rows[f"attached_replica{number}"] = (
            f"ip={each.host},port={each.port},state={each.state},offset={each.offset},"
            f"lag={int(now_s - each.heard_s)}"
        )
    if stream is not None:
        rows |= {"replica_stream_id": stream.id.decode(), "replica_stream_offset": stream.offset}
    return rows
