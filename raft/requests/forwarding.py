"""Forwards proposals from followers to the leader, each at most once and in order.

A follower forwards its callers' commands to the leader, which appends them after a *mark*: an entry
that identifies their origin. The follower applies all entries, so it finds its own there, with
their results (``raft/requests/pending_writes.py``).

Messages may be lost, delayed or duplicated, and nothing may be executed twice. So batches are
numbered from 1 in each term, and the leader accepts each number once, in order. If something may
have been lost, the follower starts a new *stream*: it asks for the last number accepted. From then
on the leader accepts nothing from an older stream. So what it has not accepted by then it never
will, and the follower may renumber that, forward it to the next leader, or fail it.

Rule 1: a proposal names the term of its leader, and only that leader accepts it.
Rule 2: numbers belong to a process. After a restart it has forgotten what it forwarded, and does
not recognize its earlier marks.
Rule 3: after rejecting a batch the leader accepts no later one, so a caller's writes stay in order.

No I/O: ``raft/driver/driver.py`` sends what these classes return.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final

from raft.core.consensus import RaftCore
from raft.core.errors import NoSpaceError, RaftError
from raft.core.messages import Proposal, ProposalReply, Refusal
from raft.core.ready import Role
from raft.requests.pending import Pending
from raft.requests.pending_writes import Parcel, Writes

# After this long without news of a batch, the follower starts a new stream.
ASK_AGAIN_TICKS: Final = 50
# Batches in flight at a time. More are no faster: writes accumulate, and are sent together.
PARCELS_MAX: Final = 8


class Stream(Enum):
    """The state of the forwarding stream, which determines what may be sent to the leader."""

    OPEN = auto()  # batches
    REFUSED = auto()  # nothing until the next tick: the last batch was rejected
    DUE = auto()  # a request for the last accepted number, which starts a new stream
    ASKED = auto()  # nothing until it has answered


class Forwarding:
    """The follower's side: forwards this node's writes to the leader."""

    def __init__(self, core: RaftCore, writes: Writes, boot: int) -> None:
        """``boot`` is a random number of this process."""
        self._core = core
        self._writes = writes
        self._boot = boot
        self._term = 0  # of the leader that the numbers are for
        self._number = 0  # of the last batch
        self._stream = 0
        self._state = Stream.OPEN
        self._has_no_space = False  # why the leader rejected the last one
        self._silent_ticks = 0  # without news of a batch, or of the resync

    @property
    def is_open(self) -> bool:
        """Whether the leader accepts batches, as far as this node knows."""
        return self._state is Stream.OPEN or self._term != self._core.term

    def tick(self, ticks: int) -> None:
        """Advance the timer, and resync after a rejection or a timeout."""
        self._silent_ticks += ticks
        waits = self._state is not Stream.OPEN or self._writes.handed_count
        if self._state is Stream.REFUSED or (waits and self._silent_ticks >= ASK_AGAIN_TICKS):
            self.ask()

    def ask(self) -> None:
        """Start a new stream, because a batch may have been lost or was rejected."""
        self._close(Stream.DUE)
        self._silent_ticks = 0

    def _close(self, state: Stream) -> None:
        if self._state is Stream.OPEN:
            self._stream += 1
        self._state = state

    def next_messages(self) -> Sequence[Proposal]:
        """The proposals to send to the leader now. The caller sends them at once."""
        core, writes = self._core, self._writes
        if core.serving_id is None or core.role is Role.LEADER:
            return ()
        if core.term != self._term:
            self._term, self._number, self._stream = core.term, 0, 0
            self._state, self._has_no_space = Stream.OPEN, False
        if self._state is Stream.DUE:
            self._state = Stream.ASKED
            return [self._proposal(0, ())]
        proposals = []
        while (
            self._state is Stream.OPEN and writes.has_waiting and writes.handed_count < PARCELS_MAX
        ):
            self._number += 1
            parcel = Parcel(core.term, self._number, writes.take_parcel())
            writes.hand(parcel)
            commands = [command for pending in parcel.writes for command in pending.commands]
            basis = min(pending.basis for pending in parcel.writes)
            proposals.append(self._proposal(parcel.number, tuple(commands), basis))
            self._silent_ticks = 0
        return proposals

    def _proposal(self, number: int, commands: tuple[bytes, ...], basis: int = 0) -> Proposal:
        core = self._core
        assert core.leader_id is not None
        ids = core.member_id, core.leader_id, core.term
        return Proposal(*ids, self._boot, self._stream, number, commands, basis)

    def on_reply(self, reply: ProposalReply) -> Sequence[Pending]:
        """Handle the leader's reply. Returns the writes that fail because of it."""
        if (reply.term, reply.boot, reply.stream) != (self._term, self._boot, self._stream):
            return ()
        if self._state is Stream.OPEN:
            if reply.refusal is not Refusal.NONE:
                self._close(Stream.REFUSED)
                self._has_no_space = reply.refusal is Refusal.NO_SPACE
            return ()
        self._state = Stream.OPEN
        self._number = reply.taken
        self._writes.take_back(reply.term, reply.taken)
        has_no_space, self._has_no_space = self._has_no_space, False
        if not has_no_space:
            return ()
        error = NoSpaceError("the leader's disk is full: free some space")
        return self._writes.refuse(error, math.inf)


class Intake:
    """The leader's side: accepts forwarded proposals once each, in order."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._term = 0
        # By the follower's boot id: its stream, and the last number accepted.
        self._taken: dict[int, tuple[int, int]] = {}

    def take(
        self, proposal: Proposal, propose: Callable[[bytes, Sequence[bytes]], object]
    ) -> ProposalReply | None:
        """Propose ``proposal`` if it is next in its stream. Returns the reply to send, if any.

        ``propose(mark, commands)`` raises RaftError if that can't be done now.
        """
        if self._core.role is not Role.LEADER or proposal.term != self._core.term:
            return None
        if self._term != proposal.term:
            self._term = proposal.term
            self._taken.clear()
        boot, number = proposal.boot, proposal.number
        stream, taken = self._taken.get(boot, (proposal.stream, 0))
        if proposal.stream < stream:
            return None
        refusal = Refusal.NONE
        if number == taken + 1 and proposal.stream == stream:
            try:
                propose(mark_of(boot, number), proposal.commands)
                taken = number
            except NoSpaceError:
                refusal = Refusal.NO_SPACE
            except RaftError:
                refusal = Refusal.NOT_NOW
        self._taken[boot] = proposal.stream, taken
        if number and refusal is Refusal.NONE:
            return None
        ids = proposal.to, proposal.sender, proposal.term
        return ProposalReply(*ids, boot, proposal.stream, taken, refusal)


def mark_of(boot: int, number: int) -> bytes:
    """The data of the MARK entry that precedes a forwarded batch."""
    return boot.to_bytes(8, "big") + number.to_bytes(8, "big")
