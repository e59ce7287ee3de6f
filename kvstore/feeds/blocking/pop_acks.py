"""Acknowledgment of blocking pops, so that an element is requeued if its client never gets it.

The package's docstring explains deliveries. ``kvstore/state/unacked_pops.py`` has their log
commands.

Rule 1: a popped element stays in the state from ``DELIVER`` until its reply has reached the client
(``DELIVERED``). So some node can always requeue it. The client's node does so if it has no record of
the delivery. The primary does so if the client's node is gone. That is certain only once a new
process of that node has connected. Otherwise the delivery must be overdue, and the node silent. A
primary that hears from no majority may itself be the one that is cut off, so it restarts its timers.
Rule 2: a reply has reached a client if the client has sent anything since, or if its host has
acknowledged the bytes. The host's acknowledgment counts only ``ASSUME_READ_S`` after the reply was
sent, because node and client may be killed together before the client reads it.
Rule 3: when a connection ends, an element goes back only if it was certainly not read. A TCP reset
does not prove that, unless the host was silent before it (``kvstore/feeds/client_sockets.py``).
Rule 4: a node that has hung or was cut off sends no element before the log has confirmed that the
element was not requeued. It checks when the pop is applied, and again just before the reply.
Rule 5: if a client with a batch session does not acknowledge an element, the element is requeued
within a minute. For any other client, it is requeued only when the client is gone
(``kvstore/system/keepalive.py``).

So an element may be delivered twice, if a node fails between the reply and ``DELIVERED``. As with
Redis, it is lost if its client dies with the reply unread, or if the reply crosses a TCP reset.

Neither happens to a client with a batch session, because it acknowledges explicitly. It commits
``ONCE ACK`` through any node before it uses the element, and the log's order decides between that
and a requeue. If the client leaves before the reply to its ``ONCE ACK`` is sent, the element is
requeued too (``UNACK``). If the application's call is interrupted after that reply, the client
library sends ``ONCE NACK``.
"""

from __future__ import annotations

import itertools
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Final, TypeVar

from kvstore.commands.undo_blocking_pop import undo_pop_command
from kvstore.persistence.state_machine import StoreMachine
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.timeouts import POP_TIMEOUT_S
from kvstore.state.entry_payload import IN_DATABASE, NO_ENVELOPE, Write
from kvstore.state.unacked_pops import DeliveryOwner, batch_suffix, delivery_name, delivery_owner
from raft.core.errors import AskAgainError, RaftError
from raft.node import RaftNode
from raft.requests.pending import PendingRequest
from raft.transport.event_loop import Step
from raft.util.clock import RealDeadline

log = logging.getLogger(__name__)

T = TypeVar("T")
# A callback that gets a proposal's error, or None once the proposal is applied.
OnOutcome = Callable[[RaftError | None], None]

POLL_S: Final = 0.05  # how often to check whether replies have arrived
# Even if the client's host has acknowledged a reply, the reply counts as read only this long after
# it was sent. If the client dies within that time, its element can still be put back.
ASSUME_READ_S: Final = 0.1
# How long the DELIVERED command for a received element is delayed, in the hope of sharing a commit
# with another write. If the node is killed meanwhile, the element is put back and delivered twice.
ACK_DELAY_S: Final = 0.01
# How long a stopping node waits for its acknowledgments and requeues to commit. The wait is limited
# because the cluster may have no majority.
DRAIN_S: Final = 2.0


class Delivery:
    """An element that was popped for a blocked client, and may not have reached the client yet.

    Until it has, the replicated state keeps a record under ``name`` of how to put it back.
    """

    def __init__(
        self, name: bytes, database: int, request: Argv, *, is_acked_by_client: bool = False
    ) -> None:
        self.name = name
        # Whether the client itself confirms the element, with ONCE ACK. Clients with a batch
        # session (exactly-once retries) do. For the others, this node infers it from the TCP
        # connection.
        self.is_acked_by_client = is_acked_by_client
        self.database = database
        self.request = request  # the pop command
        # The pop's reply. It is kept only if ``is_acked_by_client``, so that the element can be put
        # back even after ONCE ACK has dropped its record from the state.
        self.reply: Reply = None
        # When this node last verified that the primary has not put the element back.
        self.checked_s = 0.0
        self.sent_s = 0.0
        # Set if the client has left before getting the reply to its ONCE ACK: the arguments of the
        # UNACK command that puts the element back.
        self.unack_args: Argv = ()
        # Whether it is decided that the client has the element, or that the element goes back.
        self.is_settled = False


class PopTimer:
    """The time limit for a client to confirm a popped element with ONCE ACK.

    It restarts whenever more of the reply reaches the client's host, so a slow transfer does not
    time out.
    """

    __slots__ = ("_left_bytes", "_progress_s")

    def __init__(self, sent_s: float) -> None:
        self._progress_s = sent_s
        self._left_bytes = 0.0

    def is_overdue(self, left_bytes: float, now_s: float) -> bool:
        """Whether the timeout has passed. Call this periodically.

        ``left_bytes`` is how much of the reply has yet to reach the client's host.
        """
        if left_bytes < self._left_bytes:
            self._progress_s = now_s
        self._left_bytes = left_bytes
        return now_s >= self._progress_s + POP_TIMEOUT_S


class PopAcks:
    """Tracks whether popped elements reach this node's clients, and puts back those that don't.

    On the primary, it also puts back the elements that were popped for the clients of dead nodes.
    """

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        *,
        propose: Callable[[Sequence[Write], Callable[[PendingRequest], None]], None],
        defer_if_closed: Callable[[Callable[[], None]], bool],
        owner_timeout_s: float,
    ) -> None:
        """``defer_if_closed`` delays a proposal while scripts run (see ``WriteGate``).

        The primary puts a popped element back if it has been unconfirmed for ``owner_timeout_s``,
        and the client's node has also been silent for that long.
        """
        self._clock = node.clock
        self._node = node
        self._machine = machine
        self._propose = propose
        self._defer_if_closed = defer_if_closed
        self._owner_timeout_s = owner_timeout_s
        self._owner = DeliveryOwner(node.identity.member_id, node.boot_id)
        self._numbers = itertools.count()
        # The names of the deliveries that this process is still handling. If the replicated state
        # has a delivery of this process that is not listed here, ``cron`` puts its element back.
        self._known: set[bytes] = set()
        # Any thread appends to these three queues, and ``raft-loop`` drains them. In ``_sent``, the
        # reply was sent but is not known to have arrived. In ``_acked``, it has arrived, and
        # DELIVERED must be proposed. In ``_lost``, the client has left without the reply to its
        # ONCE ACK, and UNACK must be proposed to put the element back.
        self._sent: deque[tuple[Delivery, Callable[[], bool]]] = deque()
        self._acked: deque[Delivery] = deque()
        self._lost: deque[Delivery] = deque()
        self._next_poll_s = 0.0  # when to check again which sent replies have arrived
        self._acks_due_s = math.inf  # when the queued acknowledgments get a commit of their own
        self._is_draining = False
        self.step = Step(node.loop, self._propose_due)
        # A timer for retrying after a failed proposal.
        self._retry = node.loop.call_at(math.inf, self.step.schedule)
        # When ``cron`` first saw each unconfirmed pop in the replicated state, to tell when it is
        # overdue. Only the cron thread uses this.
        self._seen_s: dict[bytes, float] = {}
        # The deliveries that the last ``cron`` found abandoned by their node, kept to log each only
        # once.
        self._orphans: set[bytes] = set()
        self._requeuing: set[bytes] = set()  # the deliveries whose REQUEUE is in flight

    # ---- Any thread ----

    def new_delivery(
        self, database: int, request: Argv, tag: BatchTag | None = None
    ) -> tuple[Delivery, Argv]:
        """Wrap a pop in a DELIVER command, which also records how to put the element back.

        Return the object that tracks the element on its way to the client, and the command to
        propose.
        """
        name = delivery_name(self._owner, next(self._numbers))
        name += batch_suffix(tag.session, tag.batch) if tag else b""
        self._known.add(name)
        delivery = Delivery(name, database, request, is_acked_by_client=tag is not None)
        return delivery, [b"DELIVER", name, *request]

    def disown(self, delivery: Delivery) -> None:
        """Stop tracking a pop whose reply will not be sent.

        If the pop did take an element, its record stays in the replicated state. ``cron`` then sees
        that nobody tracks the record, and puts the element back.
        """
        self._known.discard(delivery.name)

    def may_be_requeued(self, since_s: float) -> bool:
        """Whether so much time has passed since ``since_s`` that the primary may have undone a pop.

        The primary puts a popped element back once this node has been silent for
        ``owner_timeout_s``. This method allows only half of that time, because it is called for two
        consecutive periods: from the proposal until the pop is applied, and from then until the
        reply is sent.
        """
        return self._clock.now_s() - since_s > self._owner_timeout_s / 2

    def catch_up(self, on_done: Callable[[bool], None]) -> None:
        """Commit a no-op, so that this node learns of every element that the primary has put back.

        ``on_done`` is called with True once the no-op is applied, and ``is_pending`` can then be
        trusted. It is called with False if the proposal fails.
        """
        # This is a no-op, because no delivery has the new name. But it shows the primary that this
        # node is alive, and any earlier requeue precedes it in the log.
        write = NO_ENVELOPE, [b"DELIVERED", delivery_name(self._owner, next(self._numbers))]

        def on_outcome(error: RaftError | None) -> None:
            if isinstance(error, AskAgainError):
                self.catch_up(on_done)
            else:
                on_done(error is None)

        self._propose_write(write, on_outcome)

    def confirm(self, delivery: Delivery) -> bool:
        """Return whether a popped element may still be sent, because it has not been put back.

        This commits a no-op and waits for it, so it must not be called on ``raft-loop``. If the
        commit fails, the result is False.
        """
        done: SimpleQueue[bool] = SimpleQueue()
        self.catch_up(done.put)
        has_caught_up = done.get()
        delivery.checked_s = self._clock.now_s()
        return has_caught_up and self.is_pending(delivery)

    def is_pending(self, delivery: Delivery) -> bool:
        """Whether this node's state has the element as neither confirmed nor put back."""
        return delivery.name in self._machine.store.deliveries

    def on_popped(self, delivery: Delivery, reply: Reply) -> None:
        """Record that a pop took an element. The caller has verified that it was not put back."""
        delivery.checked_s = self._clock.now_s()
        if delivery.is_acked_by_client:
            delivery.reply = reply

    def start_timer(self) -> PopTimer:
        """Start the time limit for the client to confirm an element whose reply was just sent."""
        return PopTimer(self._clock.now_s())

    def on_sent(self, delivery: Delivery, has_arrived: Callable[[], bool]) -> None:
        """Record that the reply with a popped element was written to the client's socket.

        ``has_arrived`` is then polled, until it reports that the client's host has received the
        reply.
        """
        delivery.sent_s = self._clock.now_s()
        self._sent.append((delivery, has_arrived))
        self.step.schedule()

    def ack(self, delivery: Delivery) -> None:
        """Record that the client has got its element, so that DELIVERED is proposed soon.

        Call this if the client has read the reply, or if its host has had the reply for a while.
        """
        if not delivery.is_settled:
            delivery.is_settled = True
            self._acked.append(delivery)
            self.step.schedule()

    def requeue(self, delivery: Delivery) -> None:
        """Requeue an element whose reply the client will never read."""
        delivery.is_settled = True
        self.disown(delivery)

    def unack(self, delivery: Delivery, ack: BatchTag, pop_batch: int) -> None:
        """Put an element back although its client has confirmed it with ONCE ACK.

        This is for a client that has disconnected before the reply to ONCE ACK. It uses an element
        only after that reply, so the element would otherwise be lost.
        """
        delivery.unack_args = [b"%d" % number for number in (*ack[:3], pop_batch)]
        self._lost.append(delivery)
        self.step.schedule()

    def _propose_write(self, write: Write, on_outcome: OnOutcome) -> None:
        def propose() -> None:
            try:
                self._propose([write], lambda end: on_outcome(end.error))
            except RaftError as error:
                on_outcome(error)

        if not self._defer_if_closed(propose):
            propose()

    # ---- Thread raft-loop ----

    def share_commit(self) -> None:
        """Propose the queued acknowledgments now, because other writes were just proposed."""
        if self._acked and (acks := self.take_acks()):
            self._propose_write(*acks)

    def _propose_due(self) -> None:
        """Propose the queued acknowledgments and requeues, and set the timer for the next poll.

        No client waits for an acknowledgment. So it is delayed a little, in case a write or pop
        comes along whose commit it can share.
        """
        if not (self._acked or self._lost or self._sent):
            return
        now_s = self._clock.now_s()
        if self._sent and now_s >= self._next_poll_s:
            self._next_poll_s = now_s + POLL_S
            # Normally a reply counts as read only a while after it was sent. Skip that wait during
            # a migration, which holds all writes back until every popped element is confirmed.
            grace_s = ASSUME_READ_S if self._machine.store.migration is None else 0.0
            for delivery, has_arrived in _drain_queue(self._sent):
                if now_s >= delivery.sent_s + grace_s and has_arrived():
                    self.ack(delivery)
                elif not delivery.is_settled:
                    self._sent.append((delivery, has_arrived))
        if self._acked and self._acks_due_s == math.inf:
            self._acks_due_s = now_s + ACK_DELAY_S
        is_due = self._is_draining or now_s >= self._acks_due_s
        if is_due and (acks := self.take_acks()):
            self._propose_write(*acks)
        for delivery in _drain_queue(self._lost):
            undo = undo_pop_command(delivery.request, delivery.reply)
            write = IN_DATABASE[delivery.database], [b"UNACK", *delivery.unack_args, *undo]
            self._propose_write(write, partial(self._on_proposed, [delivery], self._lost))
        poll_s = self._next_poll_s if self._sent else math.inf
        self.step.timer.reschedule(min(poll_s, self._acks_due_s))

    def take_acks(self) -> tuple[Write, OnOutcome] | None:
        """Take the queued acknowledgments as a command to propose, with the callback for its outcome."""
        self._acks_due_s = math.inf
        if not (arrived := _drain_queue(self._acked)):
            return None
        write = NO_ENVELOPE, [b"DELIVERED", *(delivery.name for delivery in arrived)]
        return write, partial(self._on_proposed, arrived, self._acked)

    def _on_proposed(
        self, deliveries: Sequence[Delivery], retry_queue: deque[Delivery], error: RaftError | None
    ) -> None:
        """Handle the outcome of a proposed DELIVERED or UNACK command. Any thread.

        On success, stop tracking the deliveries. On failure, append them to ``retry_queue``, from
        which they are proposed again.
        """
        if error is not None:
            retry_queue.extend(deliveries)
            if self._retry.when_s == math.inf:
                self._retry.reschedule(self._clock.now_s() + POLL_S)
        else:
            self._known.difference_update(delivery.name for delivery in deliveries)

    # ---- Called periodically, by one thread ----

    @property
    def needs_cron(self) -> bool:
        """Whether the replicated state has any unconfirmed pop, or had one at the last ``cron``."""
        return bool(self._machine.store.deliveries or self._seen_s)

    def cron(self) -> None:
        """Put back the popped elements that no node is going to deliver.

        Each node does so for the pops that it has given up on. The primary also does so for the
        pops of nodes that have died or gone silent.
        """
        # A copy, because the apply thread changes it.
        names = self._machine.store.deliveries.copy()
        now_s = self._clock.now_s()
        self._seen_s = seen_s = {name: self._seen_s.get(name, now_s) for name in names}
        waited_s = now_s - min(seen_s.values(), default=now_s)
        if waited_s > self._owner_timeout_s / 2 and self._is_primary_without_majority():
            self._seen_s = seen_s = dict.fromkeys(names, now_s)
        waiting = [name for name in names if name not in self._requeuing]
        overdue = [name for name in waiting if now_s - seen_s[name] > self._owner_timeout_s]
        lost = [name for name in names if self._is_orphaned(name)]
        # Log only if there is an element that the last call did not find. Without a primary nothing
        # can be put back, so every call would log the same elements again.
        if not self._orphans.issuperset(lost):
            text = "requeuing elements that clients may not have received: count=%d"
            log.info(text, len(lost))
        self._orphans = set(lost)
        if overdue and self._node.is_leader:
            lost += self._of_silent_nodes(overdue)
        if due := [name for name in dict.fromkeys(lost) if name not in self._requeuing]:
            self._propose_requeues(due)

    def _propose_requeues(self, names: Sequence[bytes]) -> None:
        """Propose REQUEUE for these deliveries. If that fails, the next ``cron`` finds them again."""
        self._requeuing.update(names)
        writes: list[Write] = [(NO_ENVELOPE, [b"REQUEUE", name]) for name in names]
        try:
            self._propose(writes, lambda _: self._requeuing.difference_update(names))
        except RaftError:
            self._requeuing.difference_update(names)

    def _is_orphaned(self, name: bytes) -> bool:
        """Whether an unconfirmed pop is certain never to be delivered, so its element must go back.

        For a pop of this process, that means it is no longer tracked. For a pop of another process,
        only the primary decides, and only if it knows that the process has ended.
        """
        owner = delivery_owner(name)
        if owner == self._owner:
            return name not in self._known
        return self._node.is_leader and self._node.peers.is_process_running(*owner) is False

    def _is_primary_without_majority(self) -> bool:
        # Count the members that have answered within three quarters of ``owner_timeout_s``. A
        # shorter time would miss healthy members: heartbeats may be half of that timeout apart, and
        # the answer needs a round trip on top.
        node, within_s = self._node, 0.75 * self._owner_timeout_s
        return node.is_leader and not node.membership.has_quorum(
            self._members_heard_within(within_s)
        )

    def _members_heard_within(self, duration_s: float) -> set[str]:
        """Return the ids of this primary and of the members that answered it within this time.

        Only answers count, because a node that hangs keeps its connections open.
        """
        members = self._node.status().members
        heard = {each.member.member_id for each in members if (each.silent_s or 0) < duration_s}
        return {self._owner.member_id, *heard}

    def _of_silent_nodes(self, names: Sequence[bytes]) -> list[bytes]:
        """Return the deliveries among ``names`` whose clients' nodes no longer answer."""
        heard = self._members_heard_within(self._owner_timeout_s)
        found = [name for name in names if delivery_owner(name).member_id not in heard]
        if found:
            log.info("requeuing the elements of silent nodes: count=%d", len(found))
        return found

    # ---- The thread that stops the node ----

    def drain(self) -> None:
        """After all connections have closed, wait until every delivery is acknowledged or requeued."""
        self._is_draining = True
        self.step.schedule()
        deadline = RealDeadline(DRAIN_S)
        while self._has_outstanding_deliveries and deadline.left_s:
            self.cron()
            time.sleep(POLL_S / 5)

    @property
    def _has_outstanding_deliveries(self) -> bool:
        """Whether an element popped for a local client is neither confirmed nor put back yet."""
        names = self._machine.store.deliveries.copy()
        return bool(self._known) or self._owner in map(delivery_owner, names)


def _drain_queue(queue: deque[T]) -> list[T]:
    return [queue.popleft() for _ in range(len(queue))]
