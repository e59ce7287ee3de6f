"""Forwards proposals from followers to the leader, each at most once and in order.

A follower forwards its callers' commands to the leader, which appends them after a *mark*: an entry
that identifies their origin. The follower applies all entries, so it finds its own there, with
their results (``raft/requests/pending_writes.py``).

Messages may be lost, delayed or duplicated, and nothing may be executed twice. So batches are
numbered from 1 in each term, and the leader accepts each number once, in order. If a batch may have
been lost, the follower *resyncs*: it starts a new *stream*, and asks for the last number accepted.
From then on the leader accepts nothing from an older stream. So a batch that was not accepted by
then never will be, and the follower may renumber it, forward it to the next leader, or fail it.

Rule 1: a proposal names the term of its leader, and only that leader accepts it.
Rule 2: batch numbers belong to one process, identified by its boot id. After a restart, a node has
forgotten what it forwarded, and does not recognize its earlier marks.
Rule 3: after rejecting a batch the leader accepts no later one, so a caller's writes stay in order.

No I/O: ``raft/requests/tracker.py`` sends what these classes return.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final

from raft.core.consensus import RaftCore
from raft.core.errors import NoSpaceError, RaftError
from raft.core.messages import Proposal, ProposalReply, RejectReason
from raft.core.ready import Role
from raft.requests.pending import PendingRequest
from raft.requests.pending_writes import ForwardedBatch, PendingWrites

# If the forwarded batches are not resolved this long after the last was sent, the follower resyncs.
RESYNC_TICKS: Final = 50
# Batches in flight at a time, enough for a distant leader. Further writes accumulate.
INFLIGHT_BATCHES_MAX: Final = 32


class ForwardingState(Enum):
    """The state of the forwarding stream, which determines what may be sent to the leader."""

    OPEN = auto()  # batches may be sent
    REFUSED = auto()  # a batch was rejected: send nothing until the next tick
    RESYNC_DUE = auto()  # send a request for the last accepted number, to start a new stream
    RESYNCING = auto()  # send nothing until the leader has answered that request


class Forwarder:
    """The follower's side: forwards this node's writes to the leader."""

    def __init__(self, core: RaftCore, writes: PendingWrites, boot: int) -> None:
        """``boot`` is a random number that identifies this process."""
        self._core = core
        self._writes = writes
        self._boot = boot
        self._term = 0  # the term in which the batches are numbered
        self._number = 0  # the number of the last batch
        self._stream = 0
        self._state = ForwardingState.OPEN
        self._has_no_space = False  # whether the leader rejected the last batch for disk space
        self._silent_ticks = 0  # ticks since the last batch was sent or a resync began

    @property
    def is_open(self) -> bool:
        """Whether the leader accepts batches, as far as this node knows."""
        return self._state is ForwardingState.OPEN or self._term != self._core.term

    def tick(self, ticks: int) -> None:
        """Advance the timer, and resync after a rejection or a timeout."""
        self._silent_ticks += ticks
        waits = self._state is not ForwardingState.OPEN or self._writes.forwarded_count
        if self._state is ForwardingState.REFUSED or (waits and self._silent_ticks >= RESYNC_TICKS):
            self.resync()

    def resync(self) -> None:
        """Start a new stream, because a batch may have been lost or was rejected."""
        self._close(ForwardingState.RESYNC_DUE)
        self._silent_ticks = 0

    def _close(self, state: ForwardingState) -> None:
        if self._state is ForwardingState.OPEN:
            self._stream += 1
        self._state = state

    @property
    def has_work(self) -> bool:
        """Whether ``next_messages`` should be called: writes are queued, or a resync is needed."""
        is_in_sync = self._term == self._core.term and self._state is ForwardingState.OPEN
        return bool(self._writes.queued) or not is_in_sync

    def next_messages(self) -> Sequence[Proposal]:
        """The proposals to send to the leader now. The caller sends them at once."""
        core, writes = self._core, self._writes
        if core.serving_id is None or core.role is Role.LEADER:
            return ()
        if core.term != self._term:
            self._term, self._number, self._stream = core.term, 0, 0
            self._state, self._has_no_space = ForwardingState.OPEN, False
        if self._state is ForwardingState.RESYNC_DUE:
            self._state = ForwardingState.RESYNCING
            return [self._proposal(0, ())]
        proposals = []
        while (
            self._state is ForwardingState.OPEN
            and writes.queued
            and writes.forwarded_count < INFLIGHT_BATCHES_MAX
        ):
            self._number += 1
            batch = ForwardedBatch(core.term, self._number, writes.take_batch())
            writes.record_forwarded(batch)
            commands = [command for pending in batch.writes for command in pending.commands]
            admitted_index = min(pending.admitted_index for pending in batch.writes)
            proposals.append(self._proposal(batch.number, tuple(commands), admitted_index))
            self._silent_ticks = 0
        return proposals

    def _proposal(
        self, number: int, commands: tuple[bytes, ...], admitted_index: int = 0
    ) -> Proposal:
        core = self._core
        assert core.leader_id is not None
        ids = core.member_id, core.leader_id, core.term
        return Proposal(*ids, self._boot, self._stream, number, commands, admitted_index)

    def on_reply(self, reply: ProposalReply) -> Sequence[PendingRequest]:
        """Handle the leader's reply. Returns the writes that fail because of it."""
        if (reply.term, reply.boot, reply.stream) != (self._term, self._boot, self._stream):
            return ()
        if self._state is ForwardingState.OPEN:
            if reply.reject_reason is not RejectReason.NONE:
                self._close(ForwardingState.REFUSED)
                self._has_no_space = reply.reject_reason is RejectReason.NO_SPACE
            return ()
        self._state = ForwardingState.OPEN
        self._number = reply.last_accepted
        self._writes.requeue_unaccepted(reply.term, reply.last_accepted)
        has_no_space, self._has_no_space = self._has_no_space, False
        if not has_no_space:
            return ()
        error = NoSpaceError("the leader's disk is full: free some space")
        return self._writes.reject_queued(error, math.inf)


class ProposalReceiver:
    """The leader's side: accepts forwarded proposals once each, in order."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._term = 0
        # For each follower's boot id: its current stream, and the last batch number accepted.
        self._accepted: dict[int, tuple[int, int]] = {}

    def receive(
        self, proposal: Proposal, propose: Callable[[bytes, Sequence[bytes]], object]
    ) -> ProposalReply | None:
        """Propose ``proposal`` if it is next in its stream. Returns the reply to send, if any.

        ``propose(mark, commands)`` appends them to the log, or raises RaftError if it can't now.
        """
        if self._core.role is not Role.LEADER or proposal.term != self._core.term:
            return None
        if self._term != proposal.term:
            self._term = proposal.term
            self._accepted.clear()
        boot, number = proposal.boot, proposal.number
        stream, last_accepted = self._accepted.get(boot, (proposal.stream, 0))
        if proposal.stream < stream:
            return None
        reject_reason = RejectReason.NONE
        if number == last_accepted + 1 and proposal.stream == stream:
            try:
                propose(encode_origin_entry(boot, number), proposal.commands)
                last_accepted = number
            except NoSpaceError:
                reject_reason = RejectReason.NO_SPACE
            except RaftError:
                reject_reason = RejectReason.NOT_NOW
        self._accepted[boot] = proposal.stream, last_accepted
        if number and reject_reason is RejectReason.NONE:
            return None
        ids = proposal.to, proposal.sender, proposal.term
        return ProposalReply(*ids, boot, proposal.stream, last_accepted, reject_reason)


def encode_origin_entry(boot: int, number: int) -> bytes:
    """The data of the MARK entry that precedes a forwarded batch."""
    return boot.to_bytes(8, "big") + number.to_bytes(8, "big")
