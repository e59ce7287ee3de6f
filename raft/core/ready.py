"""The core's settings, and what it hands to its driver."""

from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from raft.core.entries import Entry, HardState
from raft.core.limits import APPEND_BYTES_MAX, CHUNK_THRESHOLD_BYTES, LOG_CHUNK_BYTES
from raft.core.messages import Message


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The core's configuration. Times are in ticks, sizes in bytes."""

    heartbeat_ticks: int
    # Each election timeout is chosen at random between this minimum and maximum (paper 5.2).
    election_ticks_min: int
    election_ticks_max: int
    # If the leader's process is known to be dead, the other servers campaign one after another,
    # this many ticks apart. raft/core/election_timer.py explains this field and the next two.
    dead_leader_ticks: int = 10
    # A server that has just started repeats a pre-vote to find out whether anybody leads. The
    # interval between those pre-votes is random, from this many ticks to twice as many.
    startup_prevote_ticks: int = 10
    # How long a server gives an election to finish before it campaigns again. This applies at
    # startup and after a leader's death, when servers do not wait for the election timeout.
    vote_ticks: int = 50
    # If True, servers use pings to replace a silent or slow leader before the election timeout. See
    # raft/core/failure_detector.py and raft/core/transfer_policy.py.
    early_failover: bool = True
    # A follower suspects the leader if a ping stays unanswered for this long. The timeout is
    # shorter if the leader usually answers promptly, and longer if the network latency is high.
    suspicion_ticks: int = 100
    preferred_leader: str = ""  # a node id
    tick_ms: int = 10
    # The time limit for a leadership transfer that the leader starts by itself, for example because
    # it is slow. It is short, because writes wait during a transfer.
    own_transfer_ticks: int = 100
    # A follower counts as stalled once it has failed to keep up with a live leader for this long.
    stalled_log_ticks: int = 200
    # raft/core/limits.py explains these.
    append_bytes_max: int = APPEND_BYTES_MAX
    chunk_threshold_bytes: int = CHUNK_THRESHOLD_BYTES
    chunk_bytes: int = LOG_CHUNK_BYTES
    # A long command is logged in chunks. If its next chunk does not come within this time, the
    # leader tells all servers to discard the chunks so far.
    stalled_ticks_max: int = 3000
    # New proposals are refused while this many bytes are uncommitted, so that memory stays bounded.
    uncommitted_bytes_max: int = 128 * 1024 * 1024
    # A learner is removed from the cluster if it is silent for learner_ticks_max, or has not caught
    # up within catch_up_ticks_max. That does not apply to a member that is meant to stay a learner.
    learner_ticks_max: int = 6000
    catch_up_ticks_max: int = 60_000
    # The leader's ping timeout is never shorter than this, whatever the other settings say.
    suspicion_ticks_min: int = 30

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ticks < self.election_ticks_min <= self.election_ticks_max:
            raise ValueError("needs 0 < heartbeat < election min <= election max, in ticks")


class Role(StrEnum):
    """A server's Raft role in its current term."""

    FOLLOWER = "FOLLOWER"
    PRE_CANDIDATE = "PRE_CANDIDATE"
    CANDIDATE = "CANDIDATE"
    LEADER = "LEADER"


class Ready(NamedTuple):
    """Make ``hard_state`` and ``entries`` durable, *then* send ``messages``, then call ``advance``.

    If the log already has an entry at an index, the new one replaces it and everything after it.
    If ``log_base`` is set to an (index, term), empty the log first and continue it after that
    index. A saved state covers the entries up to there.
    """

    hard_state: HardState | None
    entries: tuple[Entry, ...]
    messages: tuple[Message, ...]
    log_base: tuple[int, int] | None = None

    @property
    def needs_disk(self) -> bool:
        """Whether anything has to be written to disk. If not, ``messages`` may be sent at once."""
        return bool(self.entries) or self.hard_state is not None or self.log_base is not None


@dataclass(frozen=True, slots=True)
class DiskReadNeeded:
    """Returned instead of an append: the follower needs entries that are no longer in memory.

    Read them from disk, from ``first`` up to at most ``last``, and pass them to
    ``append_from_disk_entries``.
    """

    first: int
    last: int


@dataclass(frozen=True, slots=True)
class SnapshotDue:
    """Returned instead of an append: the follower needs compacted entries, so send a snapshot.

    Call ``snapshot_started`` at once, or SnapshotDue is returned again. Call ``snapshot_ended``
    when the transfer is over.
    """

    needed_index: int
