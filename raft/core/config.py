"""The settings of a node."""

from dataclasses import dataclass
from typing import Final

from raft.core.messages import DEFAULT_VERSION, PeerVersion
from raft.core.ready import RaftConfig

TICK_S: Final = 0.01


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """A node's timeouts and modes. Use the same values on every node of a cluster.

    ``heartbeat_interval_s``: how often the leader sends heartbeats.

    ``election_timeout_min_s``, ``election_timeout_max_s``: a follower that hears no leader for this
    long, chosen at random between the two, stands for election. If the leader's port refuses
    connections, its process has died, and the election begins within a second.

    ``async_replication``: writes with ``ack_before_apply`` (``RaftNode.propose_later``) are
    acknowledged once they are on the leader's disk. That is faster, but they can be lost if the
    leader fails. This option has no effect on ``Replica.propose``.

    ``lease_reads``: reads need no message to the others, but may be stale if clocks run at
    different rates, or the leader's process is suspended.

    ``log_bytes_max``: the size limit of the log on disk. By the time the log has grown by half this
    size, the node saves its state and compacts the log.

    ``program``: the application's version. It includes a number, ``level``, that says which
    commands the state machine understands (see ``StateMachine.level``).

    ``level_min``: a node takes no request while its state machine has a lower level. The application
    must raise the level by a periodic command, which is proposed even on an almost full disk. Give
    the same value to ``PeerAuth``, which then refuses the peers that would not understand it.

    ``early_failover``: while there are requests, a silent leader is replaced within about a second.
    A leader that is slow, or can't reach one of the voters, is replaced after some seconds.

    ``silence_timeout_min_s``: the shortest wait before a silent leader is suspected. The wait grows
    up to a second if the leader has been answering late, and beyond that if the network latency is
    high. Set it to 1 with ``async_replication``, where a needless election loses writes.

    ``preferred_leader``: the id of the node that should lead whenever it is healthy.

    ``refuse_when_stalled``: a follower that has failed for two seconds to keep up with a live
    leader raises NotLeaderError at once, so that callers can use another node. Otherwise they wait.
    """

    heartbeat_interval_s: float = 2.0
    election_timeout_min_s: float = 5.0
    election_timeout_max_s: float = 8.0
    async_replication: bool = False
    lease_reads: bool = False
    log_bytes_max: int = 64 * 1024 * 1024
    program: PeerVersion = DEFAULT_VERSION
    early_failover: bool = True
    preferred_leader: str = ""
    refuse_when_stalled: bool = False
    silence_timeout_min_s: float = 0.3
    level_min: int = 0

    def in_ticks(self) -> RaftConfig:
        """Convert to the core's config. Raises ValueError if the timeouts are inconsistent."""
        return RaftConfig(
            heartbeat_ticks=max(1, round(self.heartbeat_interval_s / TICK_S)),
            election_ticks_min=round(self.election_timeout_min_s / TICK_S),
            election_ticks_max=round(self.election_timeout_max_s / TICK_S),
            early_failover=self.early_failover,
            preferred_leader=self.preferred_leader,
            suspicion_ticks_min=max(1, round(self.silence_timeout_min_s / TICK_S)),
        )
