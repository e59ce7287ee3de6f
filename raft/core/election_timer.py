"""When a server stands for election (paper 5.2).

**Silence.** A follower that hears no leader for an *election timeout* becomes a candidate. The
timeout is drawn anew each time, between a minimum and a maximum. So most often one server times out
first and wins before the others wake. If all waited equally long, their votes could be split again
and again.

**A start.** Servers that start together have forgotten who leads, though a leader may live. So if a
majority of them could elect another at once, that would end a leadership that works. But a leader
never votes for another. If *every* voter would vote for this server, then nobody leads, and it need
not wait for the timeout. So until it hears a leader, a server that has just started asks all voters
again and again, after short random pauses. If one of them is down, that comes to nothing, and the
usual timeout counts.

**A death.** If there is evidence that the leader's process is gone, nobody has to wait for the
timeout. But now all servers hear of it at the same moment, and chance would keep them apart by a
few milliseconds only. So they stand one after the other, in the order of their ids, some ticks
apart. A server that has not won waits for the answers, then stands again, with twice the distance
to the next. After a few attempts it falls back to the usual timeout.

Time is a count of ticks, chance is the generator that the timer is given. Only the core uses this.
"""

from __future__ import annotations

import random

from raft.core.ready import RaftConfig

# Attempts with a short pause after the leader's death, before falling back to the timeout.
DEAD_LEADER_ATTEMPTS_MAX = 4


class ElectionTimer:
    """Counts the ticks since a leader was heard, a vote was granted or a campaign began."""

    def __init__(self, config: RaftConfig, rng: random.Random) -> None:
        self._config = config
        self._rng = rng
        self._attempts = 0  # left with a short pause, after a leader's death
        self._rank = 0  # then: how many of the others stand before this server
        self.elapsed_ticks = 0
        self.timeout_ticks = 0
        self.restart()
        self._start_ticks = config.election_ticks_min - 1  # left of the start; 0: it is over
        self._pause_ticks = self._draw_pause()  # then: until all voters are asked again

    def tick(self) -> bool:
        """One tick has passed. True if the time is up; then the timer starts anew."""
        self.elapsed_ticks += 1
        if self.elapsed_ticks < self.timeout_ticks:
            return False
        self._attempts = max(0, self._attempts - 1)
        self.restart()
        return True

    def asks_all(self) -> bool:
        """Another tick has passed. True if this server has just started, and all are to be asked."""
        if self._start_ticks == 0:
            return False
        self._start_ticks -= 1
        self._pause_ticks -= 1
        if self._pause_ticks > 0:
            return False
        self._pause_ticks = self._draw_pause()
        return True

    def _draw_pause(self) -> int:
        shortest = self._config.ask_all_ticks
        return self._rng.randint(shortest, 2 * shortest)

    def restart(self) -> None:
        """Begin to count anew, with another timeout."""
        self.elapsed_ticks = 0
        low, high = self._config.election_ticks_min, self._config.election_ticks_max
        if self._attempts > 0:
            failed = DEAD_LEADER_ATTEMPTS_MAX - self._attempts
            wait = self._config.vote_ticks if failed else 0
            apart = self._config.dead_leader_ticks << failed
            wait += self._rank * apart
            low, high = min(low, wait + apart // 5), min(high, wait + apart // 2)
        self.timeout_ticks = self._rng.randint(low, high)

    def put_off(self) -> None:
        """Begin to count anew, with the same timeout."""
        self.elapsed_ticks = 0

    def voted(self) -> None:
        """This server has voted, perhaps for itself: it asks all only after the outcome."""
        self._pause_ticks += self._config.vote_ticks

    def leader_lives(self) -> None:
        """A message from a leader has arrived."""
        self.elapsed_ticks = 0
        self._start_ticks = 0
        if self._attempts > 0:
            # The short pause that was drawn may be shorter than the time between two heartbeats.
            self._attempts = 0
            self.restart()

    def leader_died(self, rank: int) -> None:
        """The leader's process is gone, and ``rank`` other servers stand before this one."""
        self._rank = rank
        self._attempts = DEAD_LEADER_ATTEMPTS_MAX
        self.restart()

    def election_won(self) -> None:
        """This server leads. Once it stops leading, the usual timeout counts."""
        self._attempts = 0
        self._start_ticks = 0
