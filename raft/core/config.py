"""The settings of a node."""

from __future__ import annotations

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
    long, chosen at random between the two, stands for election. If the leader's process has died,
    which its port shows, that takes less than a second instead.

    ``async_replication``: writes with ``ack_before_apply`` (``RaftNode.propose_later``) are
    acknowledged once on the leader's disk: faster, but lost if the leader is. ``Replica`` makes no
    such writes.

    ``lease_reads``: reads need no message to the others, but may be stale if clocks run at
    different rates, or the leader's process is suspended.

    ``log_bytes_max``: the size of the log on disk. The state is saved, and the log compacted, at
    half of it at the latest.

    ``program``: the entries that the state machine understands (see ``StateMachine.level``).

    ``early_failover``: while there are requests, a leader that is silent is replaced within about a
    second, and one that is slow or misses a link after some seconds.

    ``silence_timeout_min_s``: the shortest wait for a silent leader. It applies where the nodes
    answer promptly. After delays the wait grows to a second, and on a distant link beyond that.
    Set it to 1 with ``async_replication``, where a needless election loses writes.

    ``preferred_leader``: the id of the node that should lead whenever it is healthy.

    ``refuse_when_stalled``: a follower whose log has not followed a working leader for two seconds
    raises NotLeaderError at once, so that callers can use another node. Otherwise they wait.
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
