"""The other nodes, as the program around this one sees them: who lives, and notices to them.

None of this is part of Raft. Any thread may call it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raft.core.membership import Member, MemberId
from raft.core.messages import FIRST_PROGRAM, Notice, Program
from raft.driver.driver import Driver
from raft.transport.admin_requests import who_listens
from raft.transport.frames import Hello, Refused
from raft.transport.peer_auth import Trust


class Peers:
    """What this node's links know, and can carry."""

    def __init__(self, driver: Driver, boot_id: str, trust: Trust) -> None:
        self._lock, self._core, self._links = driver.lock, driver.core, driver.links
        self._identity, self._program = driver.identity, driver.config.program
        self._me = driver.identity.member_id
        self._boot_id = boot_id
        self._trust = trust

    def is_alive(self, member_id: MemberId, *, but_for: str = "") -> bool:
        """Whether this member's process is known to run.

        A process with the boot id ``but_for`` does not count.
        """
        if member_id == self._me:
            return self._boot_id != but_for
        with self._lock:
            return self._links.is_alive(member_id, but_for=but_for)

    def runs(self, member_id: MemberId, boot_id: str) -> bool | None:
        """Whether this process of a member still runs; None if that can't be known."""
        if member_id == self._me:
            return boot_id == self._boot_id
        with self._lock:
            return self._links.runs(member_id, boot_id)

    def who_listens(self, there: Member) -> Hello | Refused | None:
        """Who answers at this member's peer port; see ``raft.transport.admin_requests.who_listens``."""
        return who_listens(self._identity, self._boot_id, self._program, there, self._trust)

    def meet(self, peer: Member) -> None:
        """Dial this member there, where it was found, whatever the log says of its address."""
        with self._lock:
            dial = self._links.to(peer)
        dial()

    def tell_others(self, data: bytes, *, level: int = 0) -> None:
        """Let each node to which there is a link know this, in the order of these calls. It may be lost.

        Programs below ``level`` do not get it, nor does the witness. Takes no lock, so that it may be called
        with any.
        """
        me, term = self._me, self._core.term
        witness_id = self._core.membership.witness_id
        for member_id, link in list(self._links.items()):
            if link.program.level >= level and member_id != witness_id:
                link.tell(Notice(me, member_id, term, data))

    @property
    def notice_gaps(self) -> Mapping[MemberId, int]:
        """How often each node may have missed what others were told. When that grows, it hears again."""
        return {member_id: link.gaps_count for member_id, link in list(self._links.items())}

    def others(self) -> dict[MemberId, str]:
        """The other nodes by their names, but for the witness and those that have certainly ended.

        A node that has just joined learns its fellow members with the log. By then they have dialled it.
        """
        known = {member.member_id: member.node_id for member in self._core.membership.members}
        known |= {member_id: link.peer.node_id for member_id, link in list(self._links.items())}
        left_out = self._me, self._core.membership.witness_id
        return {
            each: name
            for each, name in known.items()
            if each not in left_out and not self._links.is_gone(each)
        }

    def tell(self, member_id: MemberId, data: bytes, *, level: int) -> bool:
        """Let one node know this. False: it can't hear it or answer now, or its program has a lower level."""
        link = self._links.get(member_id)
        can_answer = link is not None and link.is_up and member_id in self._links.connected
        if link is None or not can_answer or link.program.level < level:
            return False
        link.tell(Notice(self._me, member_id, self._core.term, data))
        return True

    def unproved(self) -> list[str]:
        """The other members that have not proved, on a link that is up, that they know our secret."""
        with self._lock:
            me = self._me
            return [
                member.node_id
                for member in self._core.membership.members
                if member.member_id != me
                and not (
                    (link := self._links.get(member.member_id)) and link.is_up and link.is_proved
                )
            ]

    def programs(self) -> Sequence[Program]:
        """The programs of the other members; the first program for one that is not heard now."""
        with self._lock:
            return [
                self._links.program_of(m.member_id)
                if self._links.is_alive(m.member_id, but_for="")
                else FIRST_PROGRAM
                for m in self._core.membership.members
                if m.member_id != self._me
            ]
