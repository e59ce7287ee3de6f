"""Asks the leader to send all commits at once, because a client of this follower waits for them.

A leader knows which commits a follower's own reads and writes wait for. Other commits reach the
follower after a delay (``raft/core/replication_policy.py``), unless it *subscribes* to them.

Rule 1: a subscription expires after SUBSCRIPTION_TICKS, so nobody has to end it. It is renewed
three times in that period, which also makes up for a lost message.
Rule 2: the subscription is sent again at once when the leader or the connection to it changes.
Rule 3: nothing here matters for safety.

No I/O: ``raft/requests/tracker.py`` sends the messages.
"""

from __future__ import annotations

from typing import Final

from raft.core.consensus import RaftCore
from raft.core.leadership import SUBSCRIPTION_TICKS
from raft.core.messages import CommitSubscription

RENEWAL_TICKS: Final = SUBSCRIPTION_TICKS // 3


class CommitSubscriber:
    """Asks the leader to tell this follower of each commit at once, while a client waits for that.

    All methods but ``expect_commits`` need the node's lock.
    """

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._now_ticks = 0
        self._wanted_until_ticks = 0
        self._due_ticks = 0  # when the subscription must be sent to the leader again

    def expect_commits(self) -> bool:
        """Record that a client of this node waits for new commits.

        Return True if a subscription may have to be sent to the leader now.
        """
        self._wanted_until_ticks = self._now_ticks + RENEWAL_TICKS
        return self._due_ticks <= self._now_ticks and not self._core.is_serving_leader

    @property
    def is_wanted(self) -> bool:
        """Whether a client of this node has recently waited for new commits."""
        return self._now_ticks < self._wanted_until_ticks

    def tick(self, ticks: int) -> None:
        """Advance the renewal timer."""
        self._now_ticks += ticks

    def resync(self) -> None:
        """Have the subscription sent again, after a leader change or a reconnect to the leader."""
        self._due_ticks = 0

    def next_message(self) -> CommitSubscription | None:
        """On a follower: the message to send now, if any. The caller sends it at once."""
        core = self._core
        if not self._due_ticks <= self._now_ticks < self._wanted_until_ticks or not core.leader_id:
            return None
        self._due_ticks = self._now_ticks + RENEWAL_TICKS
        return CommitSubscription(core.member_id, core.leader_id, core.term)
