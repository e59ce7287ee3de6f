"""Tells the leader that somebody on this follower waits for commits, whoever proposes them.

A leader knows what a follower's own reads and writes wait for. Other commits reach the follower after a
delay (``raft/core/replication_policy.py``), unless it *subscribes* to them.

Rule 1: a subscription expires after SUBSCRIPTION_TICKS, so nobody has to end it. It is
renewed three times in that period, which also makes up for a lost message.
Rule 2: a new leader, or one behind a new connection, is told at once.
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
    """The follower's side of a subscription. Only ``expect_commits`` needs no lock."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._now_ticks = 0
        self._wanted_until_ticks = 0
        self._due_ticks = 0  # when the leader has to be told again

    def expect_commits(self) -> bool:
        """Record that somebody waits here now. True if ``next_message`` may have one."""
        self._wanted_until_ticks = self._now_ticks + RENEWAL_TICKS
        return self._due_ticks <= self._now_ticks and not self._core.is_serving_leader

    @property
    def is_wanted(self) -> bool:
        """Whether somebody has lately waited here for commits."""
        return self._now_ticks < self._wanted_until_ticks

    def tick(self, ticks: int) -> None:
        """Advance the renewal timer."""
        self._now_ticks += ticks

    def resync(self) -> None:
        """Forget that the leader was told, because it or the connection to it is new."""
        self._due_ticks = 0

    def next_message(self) -> CommitSubscription | None:
        """On a follower: the message to send now, if any. The caller sends it at once."""
        core = self._core
        if not self._due_ticks <= self._now_ticks < self._wanted_until_ticks or not core.leader_id:
            return None
        self._due_ticks = self._now_ticks + RENEWAL_TICKS
        return CommitSubscription(core.member_id, core.leader_id, core.term)
