"""Opens or bootstraps a node's log at startup, and recovers the core from it.

These functions run on the thread that starts the node, before anything else uses the data
directory.
"""

import logging
import random
from collections.abc import Sequence
from pathlib import Path

from raft.apply import witness
from raft.core.config import NodeConfig
from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryKind, HardState, entry_kind_of
from raft.core.limits import WINDOW_BYTES_MAX
from raft.core.log import RaftLog
from raft.core.membership import Member, MemberId, Membership, Snapshot
from raft.storage.wal import RecoveredLog, ReplicationLog
from raft.storage.wal_format import DataDirError

log = logging.getLogger(__name__)


def open_log(
    directory: Path,
    log_bytes_max: int,
    *,
    fsync: bool = True,
    keep_dropped: bool = False,
    is_witness: bool = False,
) -> ReplicationLog:
    """Open the write-ahead log, sized to stay at about ``log_bytes_max``.

    Whether a directory belongs to a witness is fixed at its first start. Raises DataDirError if the
    directory is damaged or in use, its subclass WitnessRoleMismatchError if ``is_witness`` does not
    match, or OSError.
    """
    segment_bytes, tail_bytes = log_bytes_max // 8, log_bytes_max // 4
    if is_witness:
        segment_bytes, tail_bytes = min(segment_bytes, witness.SEGMENT_BYTES_MAX), 0
    return ReplicationLog(
        directory,
        fsync=fsync,
        segment_bytes_max=segment_bytes,
        tail_bytes_max=tail_bytes,
        keep_dropped=keep_dropped,
        is_witness=is_witness,
    )


def bootstrap_cluster(
    disk: ReplicationLog, first_member: Member, commands: Sequence[bytes] = ()
) -> None:
    """Write the first entries of a new cluster, whose only member is ``first_member``.

    The new membership replaces any that a restored state lists. ``commands`` follow it in the log,
    and are the first that the state machine applies in the new cluster.
    """
    # An interrupted restore may have left a higher term on disk, and the term must not go back.
    term = max(1, disk.hard_state.term)
    membership = Membership((first_member,)).encode()
    contents = [(EntryKind.MEMBERSHIP, membership)]
    contents += [(entry_kind_of(command), command) for command in commands]
    first = disk.last_index + 1
    entries = [Entry(first + i, term, *content) for i, content in enumerate(contents)]
    disk.append(HardState(term, None), entries)  # one append, so a crash keeps all or none


def reconcile_log(disk: ReplicationLog, position: Snapshot) -> bool:
    """Make the log continue from the saved state. Return True if it had to be emptied.

    A crash during a snapshot install leaves the old log, which may end before the state's index or
    have a different entry there. Raises DataDirError if the log begins after the state's index,
    because the entries in between are lost.
    """
    index = position.index
    if index + 1 < disk.first_index:
        raise DataDirError(
            f"the state ends at entry {index}, and the log begins only at entry {disk.first_index}: "
            "the entries between them are lost. While the other nodes are a majority, move this data "
            "directory away and start the node again: it copies the data from them."
        )
    if index <= disk.last_index and disk.term_at(index) == position.term:
        return False
    log.warning("the log does not reach the saved state, so a new log begins index=%d", index)
    reset_log_after(disk, index, position.term)
    return True


def reset_log_after(disk: ReplicationLog, index: int, term: int) -> None:
    """Empty the log, and continue it after the saved state's last entry (``index``, ``term``)."""
    # ``term`` may be newer than the current term on disk, because a server can apply entries before
    # it has written them. The log must never be ahead of the current term, so save the term first.
    # Save no vote with it: if we had voted in this term, the term would be on disk already.
    if term > disk.hard_state.term:
        disk.append(HardState(term, None), [])
    disk.reset(index, term)


def recover_core(
    member_id: MemberId,
    config: NodeConfig,
    recovered: RecoveredLog,
    snapshot: Snapshot,
    *,
    is_witness: bool = False,
) -> RaftCore:
    """Build the core of a starting node from its log and snapshot."""
    return RaftCore(
        member_id,
        config.in_ticks(),
        RaftLog(
            recovered.last_index,
            recovered.term_runs,
            recovered.tail,
            first_index=recovered.first_index,
            base_term=recovered.base_term,
            window_bytes_max=witness.WITNESS_WINDOW_BYTES_MAX if is_witness else WINDOW_BYTES_MAX,
        ),
        recovered.hard_state,
        [(snapshot.membership_index, snapshot.membership), *recovered.memberships],
        random.Random(),
        commit_index=snapshot.index,
        is_witness=is_witness,
    )
