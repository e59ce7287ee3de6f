"""The settings of a node."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raft.messages import Program
from raft.ready import RaftConfig
from raft.version import VERSION

TICK_S: Final = 0.01
_ANY_PROGRAM: Final = Program(1, VERSION)  # whose commands have not changed since its first version


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """Give the same to every node of a cluster."""

    # How often a leader shows that it lives.
    heartbeat_interval_s: float = 2.0
    # A follower that hears no leader for this long, chosen at random between the two, stands for
    # election. If the leader's process has died, which its port shows, that takes less than a
    # second instead.
    election_timeout_min_s: float = 5.0
    election_timeout_max_s: float = 8.0
    # Blind writes are done when the leader's own disk has them: faster, but lost if the leader is.
    async_replication: bool = False
    # Reads need no message to the others, and rely on clocks that run at nearly the same rate.
    lease_reads: bool = False
    # The size of the log on disk. The state is saved, and the log compacted, at half of it at the latest.
    log_bytes_max: int = 64 * 1024 * 1024
    # The entries that the state machine understands (see ``StateMachine.level``).
    program: Program = _ANY_PROGRAM

    def in_ticks(self) -> RaftConfig:
        """The same for the core. Raises ValueError if the times don't fit each other."""
        return RaftConfig(
            heartbeat_ticks=max(1, round(self.heartbeat_interval_s / TICK_S)),
            election_ticks_min=round(self.election_timeout_min_s / TICK_S),
            election_ticks_max=round(self.election_timeout_max_s / TICK_S),
        )
