"""The election timer: decides when a server campaigns (paper 5.2).

**Silence.** A follower that hears no leader for an *election timeout* becomes a candidate. The
timeout is randomized each time, between a minimum and a maximum, so usually one server times out
first and wins. With equal timeouts, the vote could split again and again.

**Startup.** A server that has just started does not know whether there is a leader. Waiting a whole
timeout to find out is slow, but campaigning at once could depose a healthy leader. So the server
asks for pre-votes, and goes on only if *every* voter grants one. A leader never grants a pre-vote,
so a unanimous result proves that there is none. The server repeats this after short random pauses,
until it hears a leader. If a voter is down, the pre-vote fails, and the usual timeout applies.

**Leader death.** With evidence that the leader's process is gone, nobody has to wait for the
timeout. But all servers learn of the death at once, and would split the vote. So they take turns to
campaign, in the order of their ids and some ticks apart. If nobody wins, they try again with the
turns twice as far apart. After a few attempts they fall back to the usual timeout. A server that
refuses a candidate for an outdated log may take its own turn sooner.

Time is a count of ticks, and the random generator is passed in. Only the core uses this module.
"""

import random

from raft.core.ready import RaftConfig

# After the leader's death, a server tries this many campaigns in quick succession. Then it returns
# to the normal election timeout.
DEAD_LEADER_ATTEMPTS_MAX = 4


class ElectionTimer:
    """Counts the ticks since a leader was heard, a vote was granted or a campaign began."""

    def __init__(self, config: RaftConfig, rng: random.Random) -> None:
        self._config = config
        self._rng = rng
        # How many campaigns with a shortened timeout are left. It is 0 except after a leader's
        # death.
        self._attempts = 0
        # After a leader's death, the servers take turns to campaign. This is our place in that
        # order, where 0 goes first.
        self._rank = 0
        self.elapsed_ticks = 0
        self.timeout_ticks = 0
        self.restart()
        # For its first election timeout, or until it hears a leader, a server sends frequent
        # pre-votes to find out whether anybody leads. This counts down that startup phase, and is 0
        # afterwards.
        self._start_ticks = config.election_ticks_min - 1
        # The ticks left until a newly started server sends its next pre-vote.
        self._pause_ticks = self._random_startup_ticks()

    def tick(self) -> bool:
        """Advance by one tick. On timeout, restart the timer and return True."""
        self.elapsed_ticks += 1
        if self.elapsed_ticks < self.timeout_ticks:
            return False
        self._attempts = max(0, self._attempts - 1)
        self.restart()
        return True

    def tick_startup(self) -> bool:
        """Advance the startup phase by one tick, and return True if a pre-vote is due.

        A server that has just started asks all voters for a pre-vote. If all grant it, none of them
        leads, and the server need not wait for the election timeout.
        """
        if self._start_ticks == 0:
            return False
        self._start_ticks -= 1
        self._pause_ticks -= 1
        if self._pause_ticks > 0:
            return False
        self._pause_ticks = self._random_startup_ticks()
        return True

    def _random_startup_ticks(self) -> int:
        shortest = self._config.startup_prevote_ticks
        return self._rng.randint(shortest, 2 * shortest)

    def restart(self) -> None:
        """Restart the timer with a new random timeout."""
        self.elapsed_ticks = 0
        low, high = self._config.election_ticks_min, self._config.election_ticks_max
        if self._attempts > 0:
            failed = DEAD_LEADER_ATTEMPTS_MAX - self._attempts
            wait = self._config.vote_ticks if failed else 0
            apart = self._config.dead_leader_ticks << failed
            wait += self._rank * apart
            low, high = min(low, wait + apart // 5), min(high, wait + apart // 2)
        self.timeout_ticks = self._rng.randint(low, high)

    def reset_elapsed(self) -> None:
        """Restart the timer with the same timeout."""
        self.elapsed_ticks = 0

    def on_voted(self) -> None:
        """Note that this server has voted, and give that election time to finish.

        A newly started server sends pre-votes at short intervals. This call postpones the next one.
        """
        self._pause_ticks += self._config.vote_ticks

    def on_voted_for_successor(self) -> None:
        """Give the target of a leadership transfer time to win, before our first turn comes.

        This server may have taken the old leader's stepping down for its death. Its first turn
        would then come within milliseconds, and depose the server that the leader has chosen. Later
        turns already leave time for an election.

        Other votes don't postpone the turn. After a real death, any winner will do, and a quick
        turn replaces a candidate that fails.
        """
        if self._attempts == DEAD_LEADER_ATTEMPTS_MAX:
            postponed_ticks = self.timeout_ticks + self._config.vote_ticks
            self.timeout_ticks = min(postponed_ticks, self._config.election_ticks_max)

    def on_leader_contact(self) -> None:
        self.elapsed_ticks = 0
        self._start_ticks = 0
        if self._attempts > 0:
            # There is a leader again, so return to the normal election timeout. The shortened one,
            # which was set when the previous leader died, could expire between two heartbeats.
            self._attempts = 0
            self.restart()

    def on_leader_died(self, rank: int) -> None:
        """Shorten the election timeout, because the leader is known to be dead.

        To avoid a split vote, the servers take turns to campaign. ``rank`` is this server's place
        in that order, where 0 goes first.
        """
        self._rank = rank
        self._attempts = DEAD_LEADER_ATTEMPTS_MAX
        self.restart()

    def on_candidate_lost(self) -> None:
        """Campaign sooner, because the server whose turn came earlier can't win the election.

        After the leader's death, the servers take turns to campaign. This moves us up by one place,
        but only if we are still waiting for our first turn.
        """
        if self._attempts == DEAD_LEADER_ATTEMPTS_MAX and self._rank > 0:
            self._rank -= 1
            self.timeout_ticks -= self._config.dead_leader_ticks

    def on_election_won(self) -> None:
        """Go back to the normal election timeout, for when this server is a follower again.

        The timeout may have been shortened at startup or after a leader's death.
        """
        self._attempts = 0
        self._start_ticks = 0
