"""Forwards proposals from followers to the leader, each at most once and in order.

A follower forwards its callers' commands to the leader in batches. Before each batch, the leader
logs a *mark*: an entry that names the follower's process and the batch. When the follower applies
the log, the mark tells it which results belong to its callers
(``raft/requests/pending_writes.py``).

Messages may be lost, delayed or duplicated, and nothing may be executed twice. So batches are
numbered from 1 in each term, and the leader accepts each number once, in order.

If a batch may have been lost, the follower *resyncs*: it asks the leader for the last number
accepted. The question carries a new *stream* number, and the leader ignores older streams from then
on. So a delayed batch can't be accepted after the answer. The follower may safely renumber that
batch, forward it to the next leader, or fail it.

Rule 1: a proposal names the term of its leader, and only that leader accepts it.
Rule 2: batch numbers belong to one process, identified by its boot id. After a restart, a node has
forgotten what it forwarded, and does not recognize its earlier marks.
Rule 3: after rejecting a batch the leader accepts no later one, so a caller's writes stay in order.

No I/O: ``raft/requests/tracker.py`` sends what these classes return.
"""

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

# If forwarded writes have not been applied this long after the last of them was sent, a message may
# have been lost. The follower then asks the leader which writes it has accepted.
RESYNC_TICKS: Final = 50
# A follower has at most this many batches of forwarded writes in flight, which is enough even for a
# distant leader. Further writes wait in a queue.
INFLIGHT_BATCHES_MAX: Final = 32


class ForwardingState(Enum):
    """What a follower may send to the leader next, when it forwards writes.

    After a loss or a rejection it *resyncs*: it asks the leader which batch of writes was accepted
    last, and continues from there.
    """

    OPEN = auto()  # normal operation: writes are forwarded to the leader
    REFUSED = auto()  # the leader has rejected some writes; becomes RESYNC_DUE one tick later
    RESYNC_DUE = auto()  # must ask the leader which of our forwarded writes it has accepted
    RESYNCING = auto()  # waiting for the leader to say which writes it has accepted


class Forwarder:
    """The follower's side: forwards this node's writes to the leader."""

    def __init__(self, core: RaftCore, writes: PendingWrites, boot: int) -> None:
        """``boot`` is a random number that identifies this process."""
        self._core = core
        self._writes = writes
        self._boot = boot
        # The term of the last forwarded batch. ``_number`` restarts in each new term.
        self._term = 0
        self._number = 0  # the sequence number of the last forwarded batch of writes
        self._stream = 0
        self._state = ForwardingState.OPEN
        self._has_no_space = False  # whether the leader rejected a batch because its disk is full
        # How long we have waited for the leader. Sending a batch or calling ``resync`` resets it.
        self._silent_ticks = 0

    @property
    def is_open(self) -> bool:
        """Whether writes may be forwarded to the leader now.

        Forwarding pauses when a batch is rejected or may be lost. It resumes once the leader has
        said which batches it accepted.
        """
        return self._state is ForwardingState.OPEN or self._term != self._core.term

    def tick(self, ticks: int) -> None:
        """Advance the timer, and call ``resync`` if a batch was rejected or may have been lost."""
        self._silent_ticks += ticks
        waits = self._state is not ForwardingState.OPEN or self._writes.forwarded_count
        if self._state is ForwardingState.REFUSED or (waits and self._silent_ticks >= RESYNC_TICKS):
            self.resync()

    def resync(self) -> None:
        """Stop forwarding, and ask the leader which of our numbered batches it accepted last.

        Call this when a batch of writes may have been lost or was rejected. The question carries a
        new epoch number (``stream``), and the leader ignores batches of older epochs from then on.
        So a delayed batch can't be accepted after the leader has answered.
        """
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
        """Return the messages to send to the leader now. The caller must send them at once.

        Normally these carry the queued writes. If earlier writes were rejected or may be lost,
        there is just one message, without commands. It asks the leader which writes it has
        accepted.
        """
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
            proposals.append(self._proposal(batch.number, tuple(commands)))
            self._silent_ticks = 0
        return proposals

    def _proposal(self, number: int, commands: tuple[bytes, ...]) -> Proposal:
        core = self._core
        assert core.leader_id is not None
        ids = core.member_id, core.leader_id, core.term
        return Proposal(*ids, self._boot, self._stream, number, commands)

    def on_reply(self, reply: ProposalReply) -> Sequence[PendingRequest]:
        """Handle the leader's reply to forwarded writes, and return the writes that have failed.

        There are two kinds of replies:

        - A rejection pauses forwarding, until we have asked the leader which batches it accepted.
        - The answer to that question resumes forwarding, and requeues the unaccepted writes. If the
          leader's disk was full, all queued writes fail instead.
        """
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
        # The boot id of a follower's process -> (its newest ``Proposal.stream``, the last
        # ``Proposal.number`` accepted from it). ``stream`` is an epoch, which the follower
        # increments after a lost message.
        self._accepted: dict[int, tuple[int, int]] = {}

    def receive(
        self, proposal: Proposal, propose: Callable[[bytes, Sequence[bytes]], object]
    ) -> ProposalReply | None:
        """Append the commands that a follower has forwarded, unless they are out of sequence.

        Success needs no reply, so the result is usually None. A reply is returned for a rejection,
        and when the follower asks which batches were accepted.

        ``propose(mark, commands)`` does the appending, or raises RaftError. ``mark`` is a label by
        which the follower finds its batch in the log.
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
    """Return the label that the leader logs just before a batch of forwarded commands.

    The label holds the follower's boot id and the batch's number. It lets the follower find its
    batch in the log.
    """
    return boot.to_bytes(8, "big") + number.to_bytes(8, "big")
