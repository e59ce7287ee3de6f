"""Acknowledgment of blocking pops, so that an element is requeued if its client never gets it.

A *delivery* is an element that was popped for a blocked client, and may not have reached it yet.
The package's docstring explains the design. ``kvstore/store/state/unacked_pops.py`` has the log commands.

Rule 1: a popped element stays in the replicated state from the pop (``DELIVER``) until its reply
has reached the client (``DELIVERED``). So some node can always requeue it:

- The client's node requeues the element if it gives up on sending the reply.
- The primary requeues it at once if the client's node has restarted, which a connection from the
  new process proves.
- The primary also requeues it after a timeout, if the client's node has been silent for that long.
  A primary that hears from no majority may itself be cut off, so it restarts these timeouts.

Rule 2: a reply has reached a client if the client has sent anything since, or if its host has
acknowledged the bytes. The host's acknowledgment counts only ``ASSUME_READ_S`` after the reply was
sent, because node and client may be killed together before the client reads it.

Rule 3: when a connection ends, an element goes back only if it was certainly not read. A missing
TCP ACK normally proves that. But a client may read the reply and reset the connection before its
host sends the ACK. So after a reset, a missing ACK counts only if the host had already stopped
answering (``kvstore/node/feeds/client_sockets.py``).

Rule 4: while a node hangs or is cut off, the primary may requeue its deliveries. So after a long
delay, the node catches up with the log before it sends an element. The node looks for such a delay
twice: when the pop is applied, and just before the reply.

Rule 5: a client with a batch session (exactly-once retries) must acknowledge an element, or the
element is requeued within a minute. For a client without such a session, an element is requeued
only when the client is gone (``kvstore/system/keepalive.py``).

So an element may be delivered twice, if a node fails between the reply and ``DELIVERED``. As with
Redis, it is lost if its client dies with the reply unread, or resets the connection while the reply
is on its way.

A client with a batch session is safe from these duplicates and losses, because it acknowledges
explicitly. It commits ``ONCE ACK`` through any node before it uses the element. If that races with
a requeue, whichever is first in the log wins. If the client leaves before the reply to its ``ONCE
ACK`` is sent, the element is requeued too (``UNACK``). If the application's call is interrupted
after that reply, the client library sends ``ONCE NACK``.
"""

import itertools
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Final

from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.timeouts import POP_TIMEOUT_S
from kvstore.store.commands.undo_blocking_pop import undo_pop_command
from kvstore.store.state.entry_payload import IN_DATABASE, NO_ENVELOPE, Write
from kvstore.store.state.unacked_pops import (
    DeliveryOwner,
    batch_suffix,
    delivery_name,
    delivery_owner,
)
from raft.core.errors import AskAgainError, RaftError
from raft.node import RaftNode
from raft.requests.pending import PendingRequest
from raft.transport.event_loop import Step
from raft.util.clock import RealDeadline

log = logging.getLogger(__name__)

# A callback that gets a proposal's error, or None once the proposal is applied.
OnOutcome = Callable[[RaftError | None], None]

# How often to check whether popped elements have reached their clients' hosts.
POLL_S: Final = 0.05
# A client may die after its host has received a popped element, but before reading it. So wait at
# least this long after sending before assuming that the client has read the element. Until then it
# can still be put back.
ASSUME_READ_S: Final = 0.1
# Once a popped element has reached its client, the command DELIVERED records that in the log. That
# command waits up to this long, to share a commit with another write. If the node is killed during
# the wait, the element returns to its key and is delivered twice.
ACK_DELAY_S: Final = 0.01
# A stopping node must commit the outcome of each blocking pop: its element was either delivered or
# put back. The node waits at most this long for those commits, because the cluster may have no
# majority.
DRAIN_S: Final = 2.0


class Delivery:
    """An element that was popped for a blocked client, and may not have reached the client yet.

    The replicated state keeps the element under the id ``name`` until it has arrived. So the
    element can be pushed back if the client never gets it.
    """

    def __init__(
        self, name: bytes, database: int, request: Argv, *, is_acked_by_client: bool = False
    ) -> None:
        self.name = name
        # True if the client reports the element's receipt itself, with ONCE ACK. Clients with
        # exactly-once retries do that. For other clients, this node judges by the state of the TCP
        # connection.
        self.is_acked_by_client = is_acked_by_client
        self.database = database
        self.request = request  # the pop command
        # The pop's reply, kept only if ``is_acked_by_client``. ``PopAcks.unack`` needs this copy to
        # put the element back, because the client's ONCE ACK deletes the replicated copy.
        self.reply: Reply = None
        # When this node last checked that it may still send the element. If this node is silent for
        # too long, the primary puts the element back into its key.
        self.checked_s = 0.0
        self.sent_s = 0.0
        # The arguments for UNACK, the log command that puts the element back into its key.
        # ``PopAcks.unack`` sets them, and explains when that is needed.
        self.unack_args: Argv = ()
        # True once the outcome is decided: the element was either delivered, or is to be put back.
        self.is_settled = False


class PopTimer:
    """The timeout within which a client must confirm that it has received a popped element.

    It restarts whenever more of the reply reaches the client's host, so a slow transfer does not
    time out.
    """

    __slots__ = ("_left_bytes", "_progress_s")

    def __init__(self, sent_s: float) -> None:
        self._progress_s = sent_s
        self._left_bytes = 0.0

    def is_overdue(self, left_bytes: float, now_s: float) -> bool:
        """Whether the client has had POP_TIMEOUT_S to confirm its pop. Call this periodically.

        ``left_bytes`` is how much of the reply has yet to reach the client's host. The timer
        restarts whenever that number falls.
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
        """``owner_timeout_s`` limits how long a silent node may hold a popped element.

        After that time, the primary puts the element back into its key.

        Running scripts can block all other writes (see ``WriteGate``). While they do,
        ``defer_if_closed(call)`` returns True and queues ``call`` for later.
        """
        self._clock = node.clock
        self._node = node
        self._machine = machine
        self._propose = propose
        self._defer_if_closed = defer_if_closed
        self._owner_timeout_s = owner_timeout_s
        self._owner = DeliveryOwner(node.identity.member_id, node.boot_id)
        self._numbers = itertools.count()
        # The ids of the pops whose elements this process is still trying to deliver. If an id is
        # removed before its element is delivered, ``cron`` puts the element back.
        self._known: set[bytes] = set()
        # Three queues of popped elements. Any thread appends to them, and the event loop drains
        # them.
        #
        # - ``_sent``: sent to the client, but not known to have arrived.
        # - ``_acked``: arrived. The log has yet to record that, with DELIVERED.
        # - ``_lost``: to be put back with UNACK, because the client has disconnected (see
        #   ``unack``).
        self._sent: deque[tuple[Delivery, Callable[[], bool]]] = deque()
        self._acked: deque[Delivery] = deque()
        self._lost: deque[Delivery] = deque()
        # When to check again whether the replies in ``_sent`` have reached their clients.
        self._next_poll_s = 0.0
        # When to propose DELIVERED for the pops in ``_acked``. Until then we wait for another
        # write, so that both can be committed together.
        self._acks_due_s = math.inf
        self._is_draining = False
        self.step = Step(node.loop, self._propose_due)
        # A timer for retrying after a failed proposal.
        self._retry = node.loop.call_at(math.inf, self.step.schedule)
        # For each popped element that is not yet known to be delivered: the time at which ``cron``
        # first noticed it. Its timeout counts from then. Only the cron thread uses this.
        self._seen_s: dict[bytes, float] = {}
        # The ids of the pops that the last ``cron`` found abandoned (see ``_is_orphaned``). They
        # are remembered so that each causes only one log message.
        self._orphans: set[bytes] = set()
        # The ids of the pops whose elements are being put back: proposed, but not yet applied.
        self._requeuing: set[bytes] = set()

    # ---- Any thread ----

    def new_delivery(
        self, database: int, request: Argv, tag: BatchTag | None = None
    ) -> tuple[Delivery, Argv]:
        """Wrap a pop in DELIVER, which keeps a copy of the element in case the reply is lost.

        Return a ``Delivery`` that tracks the element, and the command to propose.
        """
        name = delivery_name(self._owner, next(self._numbers))
        name += batch_suffix(tag.session, tag.batch) if tag else b""
        self._known.add(name)
        delivery = Delivery(name, database, request, is_acked_by_client=tag is not None)
        return delivery, [b"DELIVER", name, *request]

    def disown(self, delivery: Delivery) -> None:
        """Stop tracking a pop whose reply will not be sent.

        If the pop has taken an element, the next ``cron`` puts the element back into its key.
        """
        self._known.discard(delivery.name)

    def may_be_requeued(self, since_s: float) -> bool:
        """Whether the primary may have put a popped element back in the time since ``since_s``.

        The primary does that once this node has been silent for ``owner_timeout_s``. Callers check
        two periods separately: from the proposal until the pop is applied, and from then until the
        reply. Both together must fit into that timeout, so each may take only half.
        """
        return self._clock.now_s() - since_s > self._owner_timeout_s / 2

    def catch_up(self, on_done: Callable[[bool], None]) -> None:
        """Commit a no-op, so that ``is_pending`` gives up-to-date answers afterwards.

        ``on_done(True)`` is called once the no-op is applied, or ``on_done(False)`` if the proposal
        fails.
        """
        # This DELIVERED command changes nothing, because it names a pop that does not exist. But
        # proposing it shows the primary that this node is alive. And if the primary has already put
        # an element back, that entry comes earlier in the log, so this node applies it first.
        write = NO_ENVELOPE, [b"DELIVERED", delivery_name(self._owner, next(self._numbers))]

        def on_outcome(error: RaftError | None) -> None:
            if isinstance(error, AskAgainError):
                self.catch_up(on_done)
            else:
                on_done(error is None)

        self._propose_write(write, on_outcome)

    def confirm(self, delivery: Delivery) -> bool:
        """Return whether a popped element may still be sent to its client.

        It may not if the primary has put it back into its key. To find out, this commits a no-op
        and blocks, so don't call it on the event loop. If the commit fails, the result is False.
        """
        done: SimpleQueue[bool] = SimpleQueue()
        self.catch_up(done.put)
        has_caught_up = done.get()
        delivery.checked_s = self._clock.now_s()
        return has_caught_up and self.is_pending(delivery)

    def is_pending(self, delivery: Delivery) -> bool:
        """Whether the popped element is neither delivered nor put back, as far as we know."""
        return delivery.name in self._machine.store.deliveries

    def list_abandoned(self) -> list[bytes]:
        """Return the ids of this process's pops whose elements ``cron`` has yet to put back."""
        names = self._machine.store.deliveries.copy()
        return [n for n in names if n not in self._known and delivery_owner(n) == self._owner]

    def on_popped(self, delivery: Delivery, reply: Reply) -> None:
        """Record a successful pop.

        The caller must have checked that the primary has not put the element back into its key.
        """
        delivery.checked_s = self._clock.now_s()
        if delivery.is_acked_by_client:
            delivery.reply = reply

    def start_timer(self) -> PopTimer:
        """Start the timeout for a client to confirm a popped element that was just sent."""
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
        """Note that a pop's reply has reached the client, and schedule a log entry saying so.

        Call this once the client has read the reply. A TCP ACK counts too, after a short grace
        period.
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
        """Put a popped element back, because its client disconnected during ONCE ACK.

        A client sends ONCE ACK to confirm that it has the element. It processes the element only
        after it gets the reply to ONCE ACK. Without that reply, nobody would process the element.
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
        """Propose now to mark the pops in ``_acked`` as delivered.

        Call this right after proposing other writes, so that all are committed together.
        """
        if self._acked and (acks := self.take_acks()):
            self._propose_write(*acks)

    def _propose_due(self) -> None:
        """Check whether the replies to pops have arrived, and propose the log commands now due.

        DELIVERED records that a reply has arrived. No client waits for it, so it is delayed a
        little, to be committed together with another write. UNACK puts an element back into its
        key, and is proposed at once.
        """
        if not (self._acked or self._lost or self._sent):
            return
        now_s = self._clock.now_s()
        if self._sent and now_s >= self._next_poll_s:
            self._next_poll_s = now_s + POLL_S
            # Normally a pop's reply counts as read only ASSUME_READ_S after it was sent. Skip that
            # wait during a migration, which blocks all writes until every such reply is known to
            # have arrived.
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
        """Build a DELIVERED command for all pops in ``_acked``, and clear that queue.

        Returns the command and a callback, or None if the queue is empty. The caller must propose
        the command, and pass the outcome to the callback.
        """
        self._acks_due_s = math.inf
        if not (arrived := _drain_queue(self._acked)):
            return None
        write = NO_ENVELOPE, [b"DELIVERED", *(delivery.name for delivery in arrived)]
        return write, partial(self._on_proposed, arrived, self._acked)

    def _on_proposed(
        self, deliveries: Sequence[Delivery], retry_queue: deque[Delivery], error: RaftError | None
    ) -> None:
        """Handle the outcome of proposing DELIVERED or UNACK for these ``deliveries``.

        On success, stop tracking them. On failure, append them to ``retry_queue``, to be proposed
        again. Any thread may call this.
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
        """Whether there is an unconfirmed pop now, or the last ``cron`` call saw one."""
        return bool(self._machine.store.deliveries or self._seen_s)

    def cron(self) -> None:
        """Put popped elements back into their keys if they will never reach their clients.

        A node does this when it could not send a pop's reply to one of its own clients. The primary
        also does it for nodes that have died or gone silent.
        """
        # Copy ``deliveries``, because the thread that applies log entries may change it.
        names = self._machine.store.deliveries.copy()
        now_s = self._clock.now_s()
        self._seen_s = seen_s = {name: self._seen_s.get(name, now_s) for name in names}
        waited_s = now_s - min(seen_s.values(), default=now_s)
        if waited_s > self._owner_timeout_s / 2 and self._is_primary_without_majority():
            self._seen_s = seen_s = dict.fromkeys(names, now_s)
        waiting = [name for name in names if name not in self._requeuing]
        overdue = [name for name in waiting if now_s - seen_s[name] > self._owner_timeout_s]
        lost = [name for name in names if self._is_orphaned(name)]
        # ``lost`` lists the pops whose elements must go back into their keys. Write a message only
        # if the list has a new pop. Without a primary nothing can be put back, so every call would
        # report the same pops again.
        if not self._orphans.issuperset(lost):
            text = "requeuing elements that clients may not have received: count=%d"
            log.info(text, len(lost))
        self._orphans = set(lost)
        if overdue and self._node.is_leader:
            lost += self._of_silent_nodes(overdue)
        if due := set(lost) - self._requeuing:
            # Undo the latest pop first, so that the elements of a list return to their old order.
            self._propose_requeues([name for name in reversed(names) if name in due])

    def _propose_requeues(self, names: Sequence[bytes]) -> None:
        """Propose to undo the pops with these ids. If that fails, the next ``cron`` tries again."""
        self._requeuing.update(names)
        writes: list[Write] = [(NO_ENVELOPE, [b"REQUEUE", name]) for name in names]
        try:
            self._propose(writes, lambda _: self._requeuing.difference_update(names))
        except RaftError:
            self._requeuing.difference_update(names)

    def _is_orphaned(self, name: bytes) -> bool:
        """Whether the node that popped this element has abandoned it, so it must be put back.

        Our own pop is abandoned if it is not in ``_known``. Any other pop is abandoned if the
        server process that made it has ended. Only the primary judges that.
        """
        owner = delivery_owner(name)
        if owner == self._owner:
            return name not in self._known
        return self._node.is_leader and self._node.peers.is_process_running(*owner) is False

    def _is_primary_without_majority(self) -> bool:
        # A member counts as reachable if it has answered within ``within_s``. A shorter time would
        # miss healthy members: heartbeats may be ``_owner_timeout_s / 2`` apart, and the answer
        # needs a round trip on top.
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
        """Of the pop ids in ``names``, return those made by nodes that no longer answer."""
        heard = self._members_heard_within(self._owner_timeout_s)
        found = [name for name in names if delivery_owner(name).member_id not in heard]
        if found:
            log.info("requeuing the elements of silent nodes: count=%d", len(found))
        return found

    # ---- The thread that stops the node ----

    def drain(self) -> None:
        """Wait until each element popped for our clients is logged as delivered or put back.

        Call this after all connections have closed. It waits for at most DRAIN_S.
        """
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


def _drain_queue[T](queue: deque[T]) -> list[T]:
    return [queue.popleft() for _ in range(len(queue))]
