"""Cluster members, quorums, and the history of memberships in the log.

Raft names a member by its random ``member_id`` (16 hex digits), never by its node's name. A node
that has lost its disk has forgotten how it voted. Under its old id it could vote again in the same
term, and elect a second leader; so it comes back as a new member.
"""

import json
import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from raft.util.json_input import parse_json

MemberId = str


def new_id() -> str:
    """A random id of 64 bits, as 16 hex digits, for a member, a cluster or a process."""
    return secrets.token_hex(8)


class Identity(NamedTuple):
    """The owner of a data directory. ``cluster_id`` is empty until it bootstraps or joins."""

    cluster_id: str
    member_id: MemberId
    node_id: str


# Every commit waits for a majority, so more voters make it slower. Seven voters tolerate three
# failures. Against larger disasters, keep copies of the data elsewhere.
VOTERS_MAX = 7


class Member(NamedTuple):
    """A server of the cluster and its advertised addresses."""

    member_id: MemberId
    node_id: str
    host: str
    port: int  # the port for clients
    peer_port: int
    voter: bool  # False: a learner, which holds the data but has no vote (thesis 4.2.1)
    stays_learner: bool = False  # if True, the learner is never promoted to a voter
    # A witness votes and stores the newest entries, but has no state (``raft/apply/witness.py``).
    witness: bool = False


@dataclass(frozen=True, slots=True)
class Membership:
    """An immutable set of members, with quorum arithmetic."""

    members: tuple[Member, ...] = ()
    # The ids of the members that vote, and how many of them make a majority. Both are computed once
    # from ``members``, because the leader needs them for every reply from a follower.
    voters: tuple[MemberId, ...] = field(init=False, compare=False, repr=False)
    quorum: int = field(init=False, compare=False, repr=False)
    witness_id: MemberId | None = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        voters = tuple(m.member_id for m in self.members if m.voter)
        object.__setattr__(self, "voters", voters)
        object.__setattr__(self, "quorum", len(voters) // 2 + 1)
        witness_id = next((m.member_id for m in self.members if m.witness), None)
        object.__setattr__(self, "witness_id", witness_id)

    @property
    def full(self) -> Membership:
        """The members that have the state: all but the witness."""
        return self if self.witness_id is None else self.without_member(self.witness_id)

    @property
    def failures_tolerated(self) -> int:
        """How many voters may be lost with the rest still able to commit."""
        return max(0, len(self.voters) - self.quorum)

    def is_voter(self, member_id: MemberId) -> bool:
        return member_id in self.voters

    def get(self, member_id: MemberId) -> Member | None:
        """The member of this id, or None."""
        return next((m for m in self.members if m.member_id == member_id), None)

    def added_or_moved(self, former: Membership) -> list[Member]:
        """Return the members that are new since ``former``, or have a new peer address.

        The caller reconnects only to these members. Other links are left alone, because they may
        use a discovered address that is newer than the membership's.
        """
        known = {(m.member_id, m.host, m.peer_port) for m in former.members}
        return [m for m in self.members if (m.member_id, m.host, m.peer_port) not in known]

    def has_quorum(self, supporters: Iterable[MemberId]) -> bool:
        """Whether the voters among ``supporters`` are a majority of all voters."""
        return len(set(supporters).intersection(self.voters)) >= self.quorum

    def majority_index(self, match: Mapping[MemberId, int]) -> int:
        """Return the highest value in ``match`` that a majority of the voters has reached.

        A voter that is missing from ``match`` counts as 0. Source: paper figure 2, "a majority of
        matchIndex[i] >= N".
        """
        reached = sorted([match.get(v, 0) for v in self.voters], reverse=True)
        return reached[self.quorum - 1] if reached else 0

    def reason_not_to_add(self, newcomer: Member) -> str:
        """Return why ``newcomer`` can't be added or moved to new addresses; "" if it can."""
        others = [m for m in self.members if m.member_id != newcomer.member_id]
        if sum(not m.stays_learner for m in others) >= VOTERS_MAX and not newcomer.stays_learner:
            return (
                f"a cluster has at most {VOTERS_MAX} voters; a learner that stays one can be added"
            )
        for member in others:
            if member.witness and newcomer.witness:
                return (
                    f"{member.node_id} is the witness already. A cluster has only one: two could be a "
                    "majority without the data"
                )
            if member.node_id == newcomer.node_id:
                return (
                    f"the name {newcomer.node_id} is taken by member {member.member_id} at "
                    f"{member.host}:{member.port}; stop that process, or remove it, first"
                )
            if (member.host, member.port) == (newcomer.host, newcomer.port):
                return f"the address {member.host}:{member.port} is taken by {member.node_id}"
        return ""

    def reason_not_to_remove(self, member_id: MemberId) -> str:
        """Why this member can't be removed; "" if it can."""
        if self.get(member_id) is None:
            return f"there is no member {member_id}"
        if self.voters == (member_id,):
            return "it is the only voter: without it there is no cluster"
        if self.full.voters == (member_id,):
            return "it is the only voter that has the data: add another one first"
        return ""

    def without_member(self, member_id: MemberId) -> Membership:
        return Membership(tuple(m for m in self.members if m.member_id != member_id))

    def with_member(self, member: Member) -> Membership:
        """This membership with ``member`` added, or in place of the one with the same id."""
        others = tuple(m for m in self.members if m.member_id != member.member_id)
        return Membership(tuple(sorted((*others, member), key=lambda m: m.node_id)))

    def encode(self) -> bytes:
        """Serialize for a MEMBERSHIP entry."""
        rows = [member._asdict() for member in self.members]
        for row in rows:
            if not row["witness"]:
                del row["witness"]  # Entries and saved states have this field only for a witness.
        return json.dumps(rows, sort_keys=True).encode()

    @classmethod
    def decode(cls, data: bytes) -> Membership:
        """Parse the data of a MEMBERSHIP entry. Raises ValueError if it is malformed."""
        try:
            return cls(tuple(Member(**fields) for fields in parse_json(data)))
        except (TypeError, AttributeError, UnicodeDecodeError) as error:
            raise ValueError(f"not a membership: {data[:80]!r}") from error


class Snapshot(NamedTuple):
    """Snapshot metadata: the last entry that a saved state includes, and the membership then."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which no one needs here
    term: int  # the term of the entry at ``index``
    membership: Membership
    # The log index of the entry that set ``membership``. It is never above ``index``.
    membership_index: int


_NO_MEMBERSHIP = (0, Membership())  # the (index, membership) before the first membership entry


class MembershipLog:
    """The memberships in the log, each with its entry's index, and the last one before the log.

    A membership is in force as soon as its entry is appended, committed or not. If the entry is
    truncated, the one before is in force again (thesis 4.1).
    """

    def __init__(self, member_id: MemberId, changes: Iterable[tuple[int, Membership]]) -> None:
        self._member_id = member_id  # this server's id
        self._changes = sorted(dict(changes).items())
        # The index of a committed membership entry that lists this server, or None if none is
        # known. It lets a non-member tell whether it was removed, or has not been added yet.
        self.admitted_index: int | None = None

    @property
    def latest(self) -> Membership:
        """The membership in force; empty if the log has none."""
        return self._changes[-1][1] if self._changes else _NO_MEMBERSHIP[1]

    @property
    def latest_index(self) -> int:
        """The log index of the latest membership entry; 0 if there is none."""
        return self._changes[-1][0] if self._changes else 0

    def at(self, index: int) -> tuple[int, Membership]:
        """Return the last membership change at or before ``index``, as (log index, membership)."""
        return next((c for c in reversed(self._changes) if c[0] <= index), _NO_MEMBERSHIP)

    def is_removed(self, commit_index: int) -> bool:
        """Whether a committed change has taken this server out of the cluster.

        Being absent from the membership is not enough. A server that is yet to be added is absent
        too, and so is one that has not received the entry that added it.
        """
        if self.latest.get(self._member_id) is not None:
            return False
        self._record_own_join_index(commit_index)
        if self.admitted_index is None or self.admitted_index > commit_index:
            return False
        return self.at(commit_index)[1].get(self._member_id) is None

    def may_campaign(self, commit_index: int) -> bool:
        """Whether this server is a voter in the last committed membership or in a later one.

        A removed voter may still campaign until its removal is committed, because it may be the
        only server that can win. Source: thesis 4.2.2.
        """
        last_committed, _ = self.at(commit_index)
        return any(m.is_voter(self._member_id) for i, m in self._changes if i >= last_committed)

    def append(self, index: int, membership: Membership) -> None:
        """Record the membership entry at ``index``."""
        assert index > self.latest_index or not self._changes
        self._changes.append((index, membership))

    def truncate_from(self, index: int) -> None:
        """Forget the memberships from ``index`` on."""
        while self._changes and self._changes[-1][0] >= index:
            self._changes.pop()

    def compact(self, first_index: int) -> None:
        """Forget the memberships before ``first_index``, except the one in force there."""
        base_index, _ = self.at(first_index - 1)
        self._record_own_join_index(base_index)
        self._changes = [change for change in self._changes if change[0] >= base_index]

    def restore(self, snapshot: Snapshot, commit_index: int) -> None:
        """Replace the memberships up to ``snapshot.index`` with the snapshot's membership.

        Remember first whether this server has been a member, so that it can tell if the snapshot
        removes it. ``commit_index`` is the commit index from before the snapshot.
        """
        self._record_own_join_index(commit_index)
        later = [change for change in self._changes if change[0] > snapshot.index]
        self._changes = [(snapshot.membership_index, snapshot.membership), *later]

    def _record_own_join_index(self, commit_index: int) -> None:
        if self.admitted_index is None:
            mine = (i for i, m in self._changes if i <= commit_index and m.get(self._member_id))
            self.admitted_index = next(mine, None)
