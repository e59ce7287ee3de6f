"""Dispatches connection events and messages from peers.

The listener (``raft/transport/listener.py``) calls this module mostly on the thread ``raft-loop``.
The links (``raft/transport/links.py``) call it on their threads, ``raft-peer-NAME``. Most messages
go to the core. The rest go to other components: snapshot chunks, followers' proposals and reads,
clock reports and state hashes.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raft.core.errors import RaftError
from raft.core.membership import Identity, Member, MemberId
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    AppMessage,
    ClockReport,
    CommitSubscription,
    DiskSpaceReport,
    HashReport,
    ImpossibleMessageError,
    Keepalive,
    Message,
    Ping,
    Proposal,
    ProposalReply,
    ReadIndexReply,
    ReadIndexRequest,
    SnapshotChunk,
    SnapshotReply,
)
from raft.core.ready import Role
from raft.driver.driver import Driver
from raft.requests.pending import PendingRequest
from raft.transport.frames import FrameError, Hello

log = logging.getLogger(__name__)

_NOT_FOR_THE_CORE: Final = {
    *(Proposal, ProposalReply, ReadIndexRequest, ReadIndexReply, CommitSubscription),
    *(AppMessage, HashReport, ClockReport, DiskSpaceReport, Ping),
}


class Inbox:
    """Routes peer events and messages to the core and the other components."""

    def __init__(self, driver: Driver, on_app_message: Callable[[bytes], None]) -> None:
        self._driver = driver
        self._core = driver.core
        self._links = driver.links
        self._on_app_message = on_app_message
        self._keepalive_sent_s = 0.0  # when the leader was last sent a keepalive

    @property
    def identity(self) -> Identity:
        """This node's identity, for the handshake."""
        return self._driver.identity

    # ---- Connections ---------------------------------------------------------------------------

    def on_connected(self, hello: Hello) -> None:
        """Handle a new inbound connection from a peer."""
        peer = Member(hello.sender, hello.node_id, hello.host, 0, hello.peer_port, voter=False)
        with self._driver.core_lock:
            self._links.connected[hello.sender] = hello.boot_id
            self._links.versions[hello.sender] = hello.peer_version
            # Our replies to this peer need a connection in the other direction. So dial it even if
            # it is not in our membership: it may be a leader that was added recently, or this node
            # may be new and have no membership yet.
            self._driver.callbacks.append(self._links.ensure_link(peer))
            # The peer's replies on its old connection may have been lost. So if this node leads, it
            # checks again how far the peer's log matches.
            self._core.leadership.on_connected(hello.sender)
            self._links.put(self._core.detector.on_connected(hello.sender))
        self._driver.snapshotter.resend(hello.sender)

    def on_disconnected(self, member_id: MemberId) -> None:
        """Handle the loss of a peer's inbound connection."""
        with self._driver.core_lock:
            self._links.connected.pop(member_id, None)
            self._driver.hash_check.on_disconnected(member_id)
            self._check_peer_death_locked(member_id)

    def on_link_up(self, member_id: MemberId) -> None:
        """Handle a new outbound connection, which the peer has just accepted."""
        with self._driver.core_lock:
            self._links.dead.discard(member_id)
            if (link := self._links.get(member_id)) is not None:
                self._links.versions[member_id] = link.peer_version
            # Send the time of the cluster's shared clock before any vote. A peer that has just
            # restarted does not know that time. If our vote made it leader first, it would have to
            # guess the time from wall clocks.
            self._driver.send_clock_reports_locked([member_id])
            self._core.leadership.on_connected(member_id)
            self._links.put(self._core.detector.on_connected(member_id))
            if member_id == self._core.leader_id:
                self._driver.tracker.on_new_leader_link()
        self._driver.snapshotter.resend(member_id)

    def on_peer_dead(self, member_id: MemberId) -> None:
        """Handle evidence from a peer's port that its process has exited."""
        with self._driver.core_lock:
            self._links.dead.add(member_id)
            self._check_peer_death_locked(member_id)

    def _check_peer_death_locked(self, member_id: MemberId) -> None:
        if self._links.seems_dead(member_id):
            self._core.on_leader_died(member_id)

    # ---- Messages ------------------------------------------------------------------------------

    def on_messages(self, messages: Sequence[Message]) -> None:
        """Process a batch of messages from one peer together, so that they share one log write.

        Raises FrameError for a message that no correct server can have sent.
        """
        core = self._core
        with self._driver.core_lock:
            for message in messages:
                if type(message) in _NOT_FOR_THE_CORE:
                    self._dispatch_non_core_locked(message)
                    continue
                try:
                    core.step(message)
                except ImpossibleMessageError as error:
                    raise FrameError(str(error)) from error
                if not isinstance(message, AppendEntries | AppendReply):
                    self._dispatch_snapshot_message_locked(message)

    def _dispatch_non_core_locked(self, message: Message) -> None:
        match message:
            case Proposal():
                self._driver.tracker.proposals.append(message)
            case CommitSubscription():
                self._core.leadership.subscribe(message)
            case Ping():
                self._core.on_ping(message, int(self._driver.clock.now_s() * 1000))
            case DiskSpaceReport():
                if (message.term, message.sender) == (self._core.term, self._core.leader_id):
                    self._driver.tracker.leader_disk_space = message.disk_space
            case ProposalReply():
                self._driver.tracker.on_proposal_reply(message)
            case ReadIndexRequest():
                self._on_read_index_request_locked(message)
            case ReadIndexReply():
                self._driver.tracker.on_read_index_reply(message)
            case AppMessage():
                self._driver.callbacks.append(partial(self._on_app_message, message.data))
            case HashReport():
                self._on_hash_report_locked(message)
            case ClockReport():
                self._on_clock_report_locked(message)

    def _on_clock_report_locked(self, report: ClockReport) -> None:
        clock, voters = self._driver.cluster_clock, self._core.membership.voters
        clock.on_report(report)
        leads = self._core.role is Role.LEADER
        if leads and clock.due_offset_ms(voters, clock.agreed_offset_ms) is not None:
            # The voters' wall clocks have moved relative to the cluster's shared clock. Run the
            # periodic task now, because that task proposes a log entry with the new offset.
            self._driver.applier.wake_cron_locked()

    def _dispatch_snapshot_message_locked(self, message: Message) -> None:
        """Hand a snapshot message to the snapshotter.

        ``RaftCore`` has already seen the message, but has only noted that the sender is alive.
        """
        if message.term != self._core.term:
            return
        snapshotter = self._driver.snapshotter
        match message:
            case SnapshotChunk() if message.sender == self._core.leader_id:
                snapshotter.transfer_tasks.put(partial(snapshotter.on_chunk, message))
            case SnapshotReply():
                snapshotter.transfer_tasks.put(partial(snapshotter.on_reply, message))

    def _on_hash_report_locked(self, report: HashReport) -> None:
        """Handle a message of the state hash comparison, and halt if this node's state differs.

        The message is the leader's request, a follower's reply, or the leader's announcement of the
        majority's hash.
        """
        core, hash_check, callbacks = self._core, self._driver.hash_check, self._driver.callbacks
        if report.term != core.term:
            return
        was_well, known = not hash_check.halt_reason, hash_check.mismatch
        leads = core.role is Role.LEADER
        self._links.put(hash_check.on_report(report, core.membership, leads=leads))
        if not leads:
            # The leader may be asking for our state hash. ``Cron`` sends the answer, so wake it.
            self._driver.applier.wake_cron_locked()
        if hash_check.halt_reason and was_well:
            # This node's state differs from the majority's, so it stops serving. A file ``halted``
            # makes that survive a restart. Write the file before failing the requests, so that it
            # is on disk before any client learns of the halt.
            callbacks.append(self._driver.halt_file.update)
            core.step_down_permanently()
            self._driver.tracker.fail_all(hash_check.halt_reason)
            callbacks.append(partial(log.critical, "%s", hash_check.halt_reason))
        elif hash_check.mismatch not in ("", known):
            text = "%s at index=%d"
            callbacks.append(partial(log.error, text, hash_check.mismatch, report.applied_index))

    # ---- Reads of followers (see ``raft/requests/follower_reads.py``) -----------------------------------

    def _on_read_index_request_locked(self, request: ReadIndexRequest) -> None:
        """On the leader: find the read index that a follower has requested.

        This starts a read on the follower's behalf. When that read may proceed,
        ``_send_read_index_reply`` sends the follower its index.
        """
        if request.term != self._core.term:
            return
        deadline_s = self._driver.tracker.deadline_s()
        answer = partial(self._send_read_index_reply, request)
        reader = PendingRequest(
            request.term, deadline_s, answer, needs_timestamp=request.needs_timestamp
        )
        with suppress(RaftError):  # the follower will retry, here or at the next leader
            self._driver.tracker.read(reader, asked_by=request.sender)

    def _send_read_index_reply(self, request: ReadIndexRequest, reader: PendingRequest) -> None:
        if reader.error is None:
            now_ms = self._driver.cluster_clock.now_ms()
            self._driver.post(
                ReadIndexReply(
                    request.to,
                    request.sender,
                    request.term,
                    request.number,
                    reader.last_index,
                    now_ms,
                )
            )

    # ---- Long messages -----------------------------------------------------------------------------

    def on_partial_message(self, member_id: MemberId) -> None:
        """Count a partly received long message as a sign of life from this peer.

        If the peer is our leader, also tell it that this node is alive.
        """
        with self._driver.core_lock:
            # A partial message from the leader resets our election timer.
            if self._core.on_partial_message(member_id):
                self._send_keepalive_locked()

    def _send_keepalive_locked(self) -> None:
        """Send the leader a keepalive while a long message is arriving.

        This node can't answer the message before it is complete, and a leader that gets no answers
        steps down.
        """
        core, now_s = self._core, self._driver.clock.now_s()
        if now_s < self._keepalive_sent_s + self._driver.config.heartbeat_interval_s:
            return
        self._keepalive_sent_s = now_s
        # The keepalive carries our term, so it must not be sent before that term is on disk.
        if core.leader_id not in (None, core.member_id) and core.is_term_durable:
            self._links.put([Keepalive(core.member_id, core.leader_id, core.term)])
