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
# A reply counts as read no sooner than this after it was sent. That gives the client time to read
# it, or to die first.
ASSUME_READ_S: Final = 0.1
# How long an acknowledgment waits for another write whose commit it can share. If the node is
# killed meanwhile, the element is delivered twice.
ACK_DELAY_S: Final = 0.01
# How long a stopping node waits for its acknowledgments and requeues to commit. The wait is limited
# because the cluster may have no majority.
DRAIN_S: Final = 2.0


class Delivery:
    """A popped element on its way to a client."""

    def __init__(
        self, name: bytes, database: int, request: Argv, *, is_acked_by_client: bool = False
    ) -> None:
        self.name = name
        # true in a batch session, which sends ONCE ACK
        self.is_acked_by_client = is_acked_by_client
        self.database = database
        self.request = request  # the pop command
        self.reply: Reply = None  # kept only in a batch session, so that UNACK can undo the pop
        self.checked_s = 0.0  # when the element was last known not to have been requeued
        self.sent_s = 0.0
        self.unack_args: Argv = ()  # the arguments of UNACK, once that must requeue the element
        self.is_settled = False  # whether it was acknowledged, or given up for a requeue


class PopTimer:
    """The timeout for a batch session to acknowledge a popped element.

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
    """Tracks deliveries to this node's clients. On the primary, also requeues those of dead nodes."""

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

        The primary requeues a delivery that is older than ``owner_timeout_s``, if it has not heard
        from the delivery's node for that long either.
        """
        self._clock = node.clock
        self._node = node
        self._machine = machine
        self._propose = propose
        self._defer_if_closed = defer_if_closed
        self._owner_timeout_s = owner_timeout_s
        self._owner = DeliveryOwner(node.identity.member_id, node.boot_id)
        self._numbers = itertools.count()
        self._known: set[bytes] = set()  # the names of our deliveries that may be in the state
        # Any thread appends to these three queues, and ``raft-loop`` drains them. They hold the
        # deliveries whose reply was sent, those that need DELIVERED, and those that need UNACK.
        self._sent: deque[tuple[Delivery, Callable[[], bool]]] = deque()
        self._acked: deque[Delivery] = deque()
        self._lost: deque[Delivery] = deque()
        self._next_poll_s = 0.0  # when to check again which sent replies have arrived
        self._acks_due_s = math.inf  # when the queued acknowledgments get a commit of their own
        self._is_draining = False
        self.step = Step(node.loop, self._propose_due)
        # A timer for retrying after a failed proposal.
        self._retry = node.loop.call_at(math.inf, self.step.schedule)
        # When ``cron`` first saw each delivery in the state. Only the cron thread uses this.
        self._seen_s: dict[bytes, float] = {}
        self._orphans: set[bytes] = set()  # the orphaned deliveries that the last ``cron`` found
        self._requeuing: set[bytes] = set()  # the deliveries whose REQUEUE is in flight

    # ---- Any thread ----

    def new_delivery(
        self, database: int, request: Argv, tag: BatchTag | None = None
    ) -> tuple[Delivery, Argv]:
        """Return a new delivery, and the DELIVER command that wraps the pop."""
        name = delivery_name(self._owner, next(self._numbers))
        name += batch_suffix(tag.session, tag.batch) if tag else b""
        self._known.add(name)
        delivery = Delivery(name, database, request, is_acked_by_client=tag is not None)
        return delivery, [b"DELIVER", name, *request]

    def disown(self, delivery: Delivery) -> None:
        """Forget a delivery whose reply will not be sent.

        If the state has the delivery, ``cron`` then finds it orphaned and requeues the element.
        """
        self._known.discard(delivery.name)

    def may_be_requeued(self, since_s: float) -> bool:
        """Whether enough time has passed since ``since_s`` that the primary may have requeued a
        pop.

        The primary does that after this node has been silent for the owner timeout. This is checked
        twice per pop, when it is applied and just before the reply, so each check allows half of
        the timeout.
        """
        return self._clock.now_s() - since_s > self._owner_timeout_s / 2

    def catch_up(self, on_done: Callable[[bool], None]) -> None:
        """Commit a no-op, so that ``is_pending`` reflects all requeues so far.

        ``on_done`` is called with True once the no-op is applied, or with False if it fails.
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
        """Catch up with the log, and return whether the delivery is still pending.

        This blocks, so it must not be called on ``raft-loop``.
        """
        done: SimpleQueue[bool] = SimpleQueue()
        self.catch_up(done.put)
        has_caught_up = done.get()
        delivery.checked_s = self._clock.now_s()
        return has_caught_up and self.is_pending(delivery)

    def is_pending(self, delivery: Delivery) -> bool:
        """Whether the delivery is still in the locally applied state."""
        return delivery.name in self._machine.store.deliveries

    def on_popped(self, delivery: Delivery, reply: Reply) -> None:
        """Record that a pop has returned an element, and that the element has not been requeued."""
        delivery.checked_s = self._clock.now_s()
        if delivery.is_acked_by_client:
            delivery.reply = reply

    def start_timer(self) -> PopTimer:
        """Start the acknowledgment timeout for an element whose reply was just sent."""
        return PopTimer(self._clock.now_s())

    def on_sent(self, delivery: Delivery, has_arrived: Callable[[], bool]) -> None:
        """Record that the reply was sent. ``has_arrived`` reports whether the client's host has it."""
        delivery.sent_s = self._clock.now_s()
        self._sent.append((delivery, has_arrived))
        self.step.schedule()

    def ack(self, delivery: Delivery) -> None:
        """Acknowledge a delivery: the client has read the reply, or its host has had it for a while."""
        if not delivery.is_settled:
            delivery.is_settled = True
            self._acked.append(delivery)
            self.step.schedule()

    def requeue(self, delivery: Delivery) -> None:
        """Requeue an element whose reply the client will never read."""
        delivery.is_settled = True
        self.disown(delivery)

    def unack(self, delivery: Delivery, ack: BatchTag, pop_batch: int) -> None:
        """Requeue an element whose client will never read the reply to its ONCE ACK."""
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
            # A migration holds all writes until deliveries finish, so skip the grace period.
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
        """Handle the outcome of DELIVERED or UNACK. Any thread.

        On success the deliveries are forgotten. On failure they go back into ``retry_queue``.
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
        """Whether any node has a delivery, or had one at the last ``cron``."""
        return bool(self._machine.store.deliveries or self._seen_s)

    def cron(self) -> None:
        """Requeue the elements of orphaned deliveries."""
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
        # Log only new orphans. While there is no primary, each call finds the same ones again.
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
        """Whether the process that made this delivery has forgotten it, or is known to have ended."""
        owner = delivery_owner(name)
        if owner == self._owner:
            return name not in self._known
        return self._node.is_leader and self._node.peers.is_process_running(*owner) is False

    def _is_primary_without_majority(self) -> bool:
        # Allow three quarters of the timeout. Heartbeats may be half a timeout apart, and their
        # answers need a round trip on top of that.
        node, within_s = self._node, 0.75 * self._owner_timeout_s
        return node.is_leader and not node.membership.has_quorum(
            self._members_heard_within(within_s)
        )

    def _members_heard_within(self, duration_s: float) -> set[str]:
        """Return this primary's id, and the ids of the members that have answered it within this
        time.

        Only answers count, because a node that hangs keeps its connections open.
        """
        members = self._node.status().members
        heard = {each.member.member_id for each in members if (each.silent_s or 0) < duration_s}
        return {self._owner.member_id, *heard}

    def _of_silent_nodes(self, names: Sequence[bytes]) -> list[bytes]:
        """Return the deliveries among ``names`` whose nodes have stopped answering this primary."""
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
        """Whether this node has any delivery or requeue outstanding."""
        names = self._machine.store.deliveries.copy()
        return bool(self._known) or self._owner in map(delivery_owner, names)


def _drain_queue(queue: deque[T]) -> list[T]:
    return [queue.popleft() for _ in range(len(queue))]
