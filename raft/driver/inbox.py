"""Dispatches connection events and messages from peers.

The listener (``raft/transport/listener.py``) calls this on the thread ``raft-loop``, the links
(``raft/transport/links.py``) on ``raft-peer-NAME``. Most messages go to the core. The rest go to
other components: snapshot chunks, followers' proposals and reads, clock reports and state hashes.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raft.core.errors import RaftError
from raft.core.membership import Identity, Member, MemberId
from raft.core.messages import (
    NO_PAYLOAD,
    AppendEntries,
    AppendReference,
    AppendReply,
    ClockReport,
    HashReport,
    ImpossibleMessageError,
    Message,
    Notice,
    PayloadPiece,
    PayloadReply,
    Proposal,
    ProposalReply,
    ReadIndexReply,
    ReadIndexRequest,
    RoomReport,
    SnapshotChunk,
    SnapshotReply,
)
from raft.core.ready import Role
from raft.driver.driver import Driver
from raft.requests.pending import Pending
from raft.transport.frames import FrameError, Hello

log = logging.getLogger(__name__)

_NOT_FOR_THE_CORE: Final = {
    *(Proposal, ProposalReply, ReadIndexRequest, ReadIndexReply),
    *(Notice, HashReport, ClockReport, RoomReport),
}


class Inbox:
    """Routes peer events and messages to the core and the other components."""

    def __init__(self, driver: Driver, on_notice: Callable[[bytes], None]) -> None:
        self._driver = driver
        self._core = driver.core
        self._links = driver.links
        self._on_notice = on_notice
        self._told_alive_s = 0.0  # when the leader was last sent a keepalive

    @property
    def identity(self) -> Identity:
        """This node's identity, for the handshake."""
        return self._driver.identity

    # ---- Connections ---------------------------------------------------------------------------

    def on_connected(self, hello: Hello) -> None:
        """Handle a new inbound connection from a peer."""
        peer = Member(hello.sender, hello.node_id, hello.host, 0, hello.peer_port, voter=False)
        with self._driver.changing:
            self._links.connected[hello.sender] = hello.boot_id
            self._links.programs[hello.sender] = hello.program
            # This node may not know the peer as a member: the leader may be new, or this node. The
            # peer must get its answers all the same.
            self._driver.calls.append(self._links.to(peer))
            # Replies on the peer's old connection may be lost, so probe again.
            self._core.leadership.link_up(hello.sender)
        self._driver.keeper.resend(hello.sender)

    def on_disconnected(self, member_id: MemberId) -> None:
        """Handle the loss of a peer's inbound connection."""
        with self._driver.changing:
            self._links.connected.pop(member_id, None)
            self._weigh_death_locked(member_id)

    def on_link_up(self, member_id: MemberId) -> None:
        """Handle a peer accepting this node's outbound connection."""
        with self._driver.changing:
            self._links.dead.discard(member_id)
            if (link := self._links.get(member_id)) is not None:
                self._links.programs[member_id] = link.program
            # The time first, so that a candidate that has just started knows it before it wins.
            self._driver.tell_time_locked([member_id])
            self._core.leadership.link_up(member_id)
            if member_id == self._core.leader_id:
                self._driver.callers.forwarding.ask()
        self._driver.keeper.resend(member_id)

    def on_peer_dead(self, member_id: MemberId) -> None:
        """Handle evidence from a peer's port that its process has exited."""
        with self._driver.changing:
            self._links.dead.add(member_id)
            self._weigh_death_locked(member_id)

    def _weigh_death_locked(self, member_id: MemberId) -> None:
        if self._links.is_gone(member_id):
            self._core.leader_died(member_id)

    # ---- Messages ------------------------------------------------------------------------------

    def on_messages(self, messages: Sequence[Message]) -> None:
        """Process a batch of messages from one peer, at the cost of one log write and one reply.

        Raises FrameError for a message that no server of ours can have sent.
        """
        core = self._core
        with self._driver.changing:
            for message in messages:
                if type(message) in _NOT_FOR_THE_CORE:
                    self._take_other_locked(message)
                    continue
                if isinstance(message, AppendReference):
                    message = self._resolved_locked(message)
                try:
                    core.step(message)
                except ImpossibleMessageError as error:
                    raise FrameError(str(error)) from error
                if not isinstance(message, AppendEntries | AppendReply):
                    self._hand_on_locked(message)

    def _take_other_locked(self, message: Message) -> None:
        match message:
            case Proposal():
                self._driver.callers.proposals.append(message)
            case RoomReport():
                if (message.term, message.sender) == (self._core.term, self._core.leader_id):
                    self._driver.callers.leaders_room = message.room
            case ProposalReply():
                self._driver.callers.proposal_answered(message)
            case ReadIndexRequest():
                self._answer_read_locked(message)
            case ReadIndexReply():
                self._driver.callers.question_answered(message)
            case Notice():
                self._driver.calls.append(partial(self._on_notice, message.data))
            case HashReport():
                self._take_report_locked(message)
            case ClockReport():
                self._driver.cluster_clock.hear(message)

    def _hand_on_locked(self, message: Message) -> None:
        """Route snapshot and legacy chunk messages, which the core only counts as signs of life."""
        if message.term != self._core.term:
            return
        keeper = self._driver.keeper
        match message:
            case SnapshotChunk() if message.sender == self._core.leader_id:
                keeper.moves.put(partial(keeper.on_chunk, message))
            case SnapshotReply():
                keeper.moves.put(partial(keeper.on_reply, message))
            case PayloadPiece() if message.sender == self._core.leader_id:
                received_bytes = self._driver.pieces.take(message, time.monotonic())
                self._answer_payload_locked(message.digest, received_bytes)

    def _take_report_locked(self, report: HashReport) -> None:
        """Handle a hash check request, reply or verdict, and stop serving if the state differs."""
        core, audit, calls = self._core, self._driver.audit, self._driver.calls
        if report.term != core.term:
            return
        was_well, known = not audit.trouble, audit.finding
        leads = core.role is Role.LEADER
        self._links.put(audit.on_report(report, core.membership, leads=leads))
        if audit.trouble and was_well:
            core.step_down()
            self._driver.callers.end_all(audit.trouble)
            calls.append(partial(log.critical, "%s", audit.trouble))
        elif audit.finding not in ("", known):
            text = "%s at index=%d"
            calls.append(partial(log.error, text, audit.finding, report.applied_index))

    # ---- Reads of followers (see ``raft/requests/follower_reads.py``) -----------------------------------

    def _answer_read_locked(self, question: ReadIndexRequest) -> None:
        """Start a read for a follower. Continues in ``_post_read_index`` on raft-loop."""
        if question.term != self._core.term:
            return
        deadline_s = self._driver.callers.deadline_s()
        answer = partial(self._post_read_index, question)
        reader = Pending(question.term, deadline_s, answer, needs_stamp=question.needs_stamp)
        with suppress(RaftError):  # the follower retries, here or elsewhere
            self._driver.callers.read(reader, asked_by=question.sender)

    def _post_read_index(self, question: ReadIndexRequest, reader: Pending) -> None:
        if reader.error is None:
            now_ms = self._driver.cluster_clock.now_ms()
            self._driver.post(
                ReadIndexReply(
                    *(question.to, question.sender, question.term, question.number),
                    *(reader.last, now_ms),
                )
            )

    # ---- Long messages, and legacy chunks (see ``raft/driver/legacy_chunks.py``) ----

    def on_bytes(self, member_id: MemberId) -> None:
        """Count a partly received long message as a sign of life from this peer."""
        with self._driver.changing:
            # A leader of the first protocol can't learn that this node lives, and soon steps down.
            # So it is not waited for.
            if not self._links.program_of(member_id).is_first and self._core.hear_bytes(member_id):
                self._say_alive_locked()

    def _say_alive_locked(self) -> None:
        """Send the leader a keepalive while a long message is arriving.

        There is nothing to answer yet, and a leader that gets no answers steps down.
        """
        if time.monotonic() >= self._told_alive_s + self._driver.config.heartbeat_interval_s:
            self._told_alive_s = time.monotonic()
            self._answer_payload_locked(NO_PAYLOAD, 0)

    def _answer_payload_locked(self, digest: bytes, size_bytes: int) -> None:
        """Tell the leader how much of this data is here."""
        core = self._core
        # No answer may leave before the term is on the disk. The leader asks again.
        if core.leader_id not in (None, core.member_id) and core.may_answer_at_once:
            ids = core.member_id, core.leader_id, core.term
            self._links.put([PayloadReply(*ids, digest, size_bytes, size_bytes)])

    def _resolved_locked(self, reference: AppendReference) -> AppendEntries:
        """Turn an AppendReference into the AppendEntries with its data.

        If the data is no longer held, only a sign of life is left of the append, and the leader is
        told to send the data again.
        """
        data = self._driver.pieces.get(reference.digest, time.monotonic())
        if data is not None:
            return reference.resolved(data)
        self._answer_payload_locked(reference.digest, 0)
        return reference.without_entry()
