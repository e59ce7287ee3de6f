"""Corruption check: compares the state hashes of all nodes at run time.

All state machines apply the same entries, so they must agree. If one does not, there is a bug or
bad memory, and its clients would read wrong data. The leader requests every node's state hash at
one index; each replies once it has applied that index. If a majority of the voters agrees, a node
that differs stops serving, even the leader. If no majority agrees, no state can be trusted, so the
leader stops serving. A witness has no state and does not count.

A halt outlasts a restart (``raft/apply/halt_file.py``). But a restart rebuilds the state from the
disk, which may never have had the fault. So after a restart, the halt ends as soon as the node's
hash equals the leader's.

The replies also tell the leader which nodes keep up with applying, and so can take over at once.

No I/O, no clock. ``raft/driver/cron.py`` starts each check, and the caller holds the node's lock.
"""

from collections.abc import Iterable

from raft.core.membership import MemberId, Membership
from raft.core.messages import HashReport


class HashCheck:
    """One node's side of the state hash comparison."""

    def __init__(self, me: MemberId) -> None:
        self._me = me
        # why this node must not serve; "" if its state is not known to differ
        self.halt_reason = ""
        # True if this node had already stopped serving, for a state hash mismatch, before its last
        # restart.
        self._is_halt_resumed = False
        # On the leader: a message for the operator that names the nodes whose state differs.
        self.mismatch = ""
        # On the leader: the members whose hash differed from the majority's. They no longer serve.
        self.differing: set[MemberId] = set()
        # On a follower: the leader's latest request for our state hash, until it is answered.
        self.request: HashReport | None = None
        self._own = (0, 0)  # the (index, state hash) that this node last sent to another
        # On the leader: each member's state hash at the index that the leader last asked about.
        self._answers: dict[MemberId, int] = {}
        # On the leader: the members that answered the last check quickly, and so keep up with
        # applying.
        self.prompt_members: set[MemberId] = set()

    def resume_halt(self, reason: str) -> None:
        """At startup: refuse to serve, because the state hash was wrong before the restart."""
        self.halt_reason, self._is_halt_resumed = reason, True

    def start_check(
        self, term: int, peers: Iterable[MemberId], index: int, state_hash: int
    ) -> list[HashReport]:
        """On the leader: return messages that ask each peer for its state hash at ``index``."""
        self.request = None
        self._own = (index, state_hash)
        self._answers = {self._me: state_hash}
        return [HashReport(self._me, peer, term, index, state_hash, False) for peer in peers]

    def record_prompt_members(self) -> None:
        """On the leader: note which members have already answered the latest state hash request.

        Call this shortly after ``start_check``. A member can answer only after applying the
        requested index, so a quick answer shows that the member is not lagging.
        """
        self.prompt_members = set(self._answers)

    def on_disconnected(self, member_id: MemberId) -> None:
        """Remove a disconnected peer from ``prompt_members``, the peers with little apply lag.

        The peer may be restarting, and would then have many entries to apply.
        """
        self.prompt_members.discard(member_id)

    def answer(self, applied_index: int, hash_there: int | None) -> list[HashReport]:
        """On a follower: reply to the leader's request for our state hash at some log index.

        Returns no message until that index is applied. ``hash_there`` is our state hash at that
        index. If it is None (not remembered any more), the request is dropped without a reply.
        """
        request = self.request
        if request is None or request.applied_index > applied_index:
            return []
        self.request = None
        if hash_there is None:
            return []
        index = request.applied_index
        self._own = (index, hash_there)
        if self._is_halt_resumed and hash_there == request.state_hash:
            self.halt_reason, self._is_halt_resumed = "", False
        return [HashReport(self._me, request.sender, request.term, index, hash_there, False)]

    def on_report(
        self, report: HashReport, membership: Membership, *, leads: bool
    ) -> list[HashReport]:
        """Handle a peer's state hash message. The message must be from the current term.

        This may halt the node, so check ``halt_reason`` afterwards.
        """
        if leads:
            return self._on_answer(report, membership.full)
        if report.is_verdict:
            self._check_against_majority(report.applied_index, report.state_hash)
        else:
            self.request = report
        return []

    def _on_answer(self, report: HashReport, membership: Membership) -> list[HashReport]:
        index = self._own[0]
        if report.applied_index != index:
            return []  # a reply to an older request
        self._answers[report.sender] = report.state_hash
        if report.state_hash == self._own[1]:
            self.differing.discard(report.sender)
        if len(set(self._answers.values())) == 1:
            if len(self._answers) == len(membership.members):
                self.mismatch = ""
            return []
        for value in set(self._answers.values()):
            if membership.has_quorum(m for m, answer in self._answers.items() if answer == value):
                self._check_against_majority(index, value)
                self.differing |= {m for m, answer in self._answers.items() if answer != value}
                names = ", ".join(
                    member.node_id
                    for member in membership.members
                    if self._answers.get(member.member_id, value) != value
                )
                self.mismatch = f"the state of {names} differs from the majority's"
                return [
                    HashReport(self._me, member.member_id, report.term, index, value, True)
                    for member in membership.members
                    if member.member_id != self._me
                ]
        if all(voter in self._answers for voter in membership.voters):
            self._stop_serving(
                f"the nodes' states differ at index {index} and no majority agrees",
                "restore a backup into a new cluster",
            )
        return []

    def _check_against_majority(self, index: int, state_hash: int) -> None:
        if self._own[0] == index and self._own[1] != state_hash:
            self._stop_serving(
                f"this node's state differs from the majority's at index {index}",
                "keep a copy of its data directory for a bug report, then start it with an empty one",
            )

    def _stop_serving(self, why: str, advice: str) -> None:
        self.halt_reason = self.halt_reason or f"{why}: it no longer serves; {advice}"
