"""Asks the leader to report every commit without delay, while a follower's client waits for one.

A leader normally delays and batches its commit notifications to a follower
(``raft/core/replication_policy.py``). It makes an exception for reads and writes that the follower
has forwarded. But a client may also be waiting for other clients' writes, which the leader can't
know. The follower then *subscribes* to all commits.

Rule 1: a subscription expires after SUBSCRIPTION_TICKS, so nobody has to end it. It is renewed
three times in that period, which also makes up for a lost message.

Rule 2: the subscription is sent again at once when the leader or the connection to it changes.

Rule 3: nothing here matters for safety.

No I/O: ``raft/requests/tracker.py`` sends the messages.
"""

from typing import Final

from raft.core.consensus import RaftCore
from raft.core.leadership import SUBSCRIPTION_TICKS
from raft.core.messages import CommitSubscription

RENEWAL_TICKS: Final = SUBSCRIPTION_TICKS // 3


class CommitSubscriber:
    """Asks the leader to send this follower each new commit index without the usual delay.

    It does so while a client of this node is waiting for other clients' writes. All methods but
    ``expect_commits`` need the node's lock.
    """

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._now_ticks = 0
        self._wanted_until_ticks = 0
        self._due_ticks = 0  # when the next ``CommitSubscription`` message to the leader is due

    def expect_commits(self) -> bool:
        """Record that a client of this node is waiting for other clients' writes to commit.

        Return True if a ``CommitSubscription`` message may be due now. That message asks the leader
        to report commits without delay.
        """
        self._wanted_until_ticks = self._now_ticks + RENEWAL_TICKS
        return self._due_ticks <= self._now_ticks and not self._core.is_serving_leader

    @property
    def is_wanted(self) -> bool:
        """Whether a client of this node has recently been waiting for others' writes to commit."""
        return self._now_ticks < self._wanted_until_ticks

    def tick(self, ticks: int) -> None:
        self._now_ticks += ticks

    def resync(self) -> None:
        """Have the subscription resent without delay, after a leader change or a reconnect."""
        self._due_ticks = 0

    def next_message(self) -> CommitSubscription | None:
        """On a follower: return a subscription to send to the leader, or None if none is due.

        The caller must send it at once.
        """
        core = self._core
        if not self._due_ticks <= self._now_ticks < self._wanted_until_ticks or not core.leader_id:
            return None
        self._due_ticks = self._now_ticks + RENEWAL_TICKS
        return CommitSubscription(core.member_id, core.leader_id, core.term)
