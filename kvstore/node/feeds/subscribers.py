"""``Subscribers``: gives each of this node's subscriptions its place in the log.

Every node applies the same messages in the same order. So what a subscriber gets is defined by two
places in the log: where it has subscribed, and where it has unsubscribed.

Rule 1: a subscription begins when this node applies its SUBSCRIBER command
(``kvstore/store/state/subscriptions.py``). The confirmation is pushed at that moment. The
SUBSCRIBEs and UNSUBSCRIBEs that a client has sent in a row share that place, and so one commit.

Rule 2: a subscriber whose connection is open has missed nothing. This node closes it after a
snapshot, or when the table has lost the subscriber or given it to another connection.

Rule 3: a *resumable* subscriber (ONCE POSITIONS) is told its ``Position`` before each change, and
now and then. It counts the messages that it reads after that. With both, it can continue at any
node (ONCE RESUBSCRIBE). A node that can't prove that it has all later messages refuses.

Two kinds of subscriptions stay outside the log: those to Sentinel's events, which must work without
a majority, and those below LOGGED_MESSAGES_LEVEL.

One lock guards this class and ``PubSub``. The store lock must not be taken while it is held. See
docs/adr/0057.
"""

import hashlib
import math
import re
import secrets
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from queue import SimpleQueue
from typing import Final, NamedTuple

from kvstore.errors import (
    BadRequestError,
    ChangesGoneError,
    KVError,
    NoPrimaryError,
    TooLargeError,
    from_raft,
)
from kvstore.node.feeds.message_backlog import MessageBacklog
from kvstore.node.feeds.pubsub import (
    Message,
    PubSub,
    Subscriber,
    SubscriptionRequest,
    SubscriptionStep,
)
from kvstore.node.feeds.subscriber_proposals import SubscriberProposals
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.glob_patterns import Matcher
from kvstore.protocol.keyless_command_checks import CHANNEL_BYTES_MAX
from kvstore.protocol.keyspace_events import event_messages
from kvstore.protocol.resp import OK_LINE
from kvstore.protocol.subscriber_command import (
    Action,
    SubscriberChange,
    SubscriberCommand,
    SubscriberRow,
)
from kvstore.protocol.subscription_kind import Subscription, SubscriptionKind
from kvstore.protocol.timeouts import FAILOVER_TIMEOUT_S
from kvstore.store.data.engine.execution_context import PublishedMessage, PubSubEvent
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver
from kvstore.version import LOGGED_MESSAGES_LEVEL
from raft.core.errors import NoSpaceError, RaftError
from raft.node import RaftNode
from raft.requests.pending import PendingRequest

COMMIT_WAIT_S: Final = 5.0  # how long a client waits for the commit of its change
LEAVE_WAIT_S: Final = 0.5  # the same for QUIT and RESET, which must work without a majority
# Resumable subscribers get a new position after this many messages for each of them, plus
# POSITION_MESSAGES_MIN, or once a quarter of the backlog has turned over. An older position would
# make a replay slow, or fall out of the other nodes' backlogs.
POSITION_MESSAGES_EACH: Final = 16
POSITION_MESSAGES_MIN: Final = 4096
# The channels on which each node publishes by itself, and the patterns that libraries use for them.
_LOCAL_NAME: Final = re.compile(
    rb"(\[-\+\]|[-+])(switch-master|[so]down|sentinel|(slave|replica)(-reconf-done)?)"
    rb"|switch-master|__redis__:invalidate"
)
_POSITION: Final = re.compile(rb"([\da-f]{32})-(\d{1,19})-(\d{1,9})")
_STOPPING_REPLY: Final = b"-RESUME this node is stopping: continue with ONCE RESUME elsewhere\r\n"


class Position(NamedTuple):
    """A subscriber's place in the log. Clients treat it as an opaque token."""

    secret: bytes  # With the name of the subscriber's user, it gives the subscriber's id.
    next_index: int  # The subscriber has been sent the messages of all earlier entries.
    unlogged_count: int = 0  # This many of the next messages are not from the log.

    def encode_frame(self) -> bytes:
        return b"+POSITION %b-%d-%d\r\n" % self

    @classmethod
    def parse(cls, text: bytes) -> Position:
        """Parse the token of a frame. Raises BadRequestError."""
        if (found := _POSITION.fullmatch(text)) is None:
            raise BadRequestError("invalid position: use the last one that a node has sent")
        return cls(found[1], int(found[2]), int(found[3]))


@dataclass(eq=False)
class _Change:
    """A client's requests that wait for their place in the log."""

    # REMOVE if no request subscribes, TAKE for a subscriber that resumes, and otherwise ADD.
    action: Action
    added: Sequence[Subscription]
    matchers: Mapping[bytes, Matcher]
    on_done: Callable[[KVError | None], None]  # It is called on the event loop.
    steps: Sequence[SubscriptionStep] = ()
    removed: Sequence[Subscription] = ()  # These may be among ``added`` too.
    next_index: int = 0  # for TAKE: the replay begins with this entry
    skipped_count: int = 0  # for TAKE: the client has read this many messages of the replay
    error: KVError | None = None
    reserved_bytes: int = 0  # its part of ``Subscribers._pending_bytes``


@dataclass(eq=False)
class _Registration:
    """A local client that is in the table of subscriptions, or is about to be."""

    client: Subscriber
    secret: bytes
    is_resumable: bool
    attempt: int = 0
    id: bytes = field(init=False)
    serial: int = 0  # that of its latest command
    is_in_table: bool = False  # Its latest command is applied.
    change: _Change | None = None

    def __post_init__(self) -> None:
        # Another user who learns the secret gets another id, and so can't take this subscriber.
        self.id = hashlib.sha256(self.secret + self.client.user_name).hexdigest()[:32].encode()


class Subscribers(ApplyObserver):
    """Runs SUBSCRIBE and its kin through the log, and delivers the log's messages."""

    def __init__(
        self, node: RaftNode, machine: StoreMachine, proposals: SubscriberProposals, bytes_max: int
    ) -> None:
        """``bytes_max`` limits the backlog."""
        self._node, self._machine, self.proposals = node, machine, proposals
        self._lock = threading.RLock()
        self.pubsub = PubSub(self._lock, node.clock, node.loop)
        # If entries were applied since the state was loaded, their messages have passed unseen.
        applied_index = machine.store.applied_index
        is_as_loaded = applied_index == machine.position.index
        first_index = machine.quiet_index if is_as_loaded else applied_index + 1
        self.backlog = MessageBacklog(bytes_max, first_index)
        self.table_bytes_max = sys.maxsize
        self._pending_bytes = 0  # the size of the new subscriptions that wait for their commit
        self._by_client: dict[Subscriber, _Registration] = {}
        self._by_id: dict[bytes, _Registration] = {}
        self._resumable: dict[Subscriber, _Registration] = {}  # those that have got a position
        # The clients that have subscribed below LOGGED_MESSAGES_LEVEL, as an ordered set.
        self._unlogged: dict[Subscriber, None] = {}
        self._leaving: dict[bytes, threading.Event] = {}  # by id: see ``leave``
        # The last entry whose messages were all delivered, and the last of which any were.
        self._finished_index = self._started_index = 0
        self._positions_at = 0, 0  # the backlog's totals when all subscribers last got a position
        # Whether the backlog has begun anew, so that the positions of all nodes' subscribers may be
        # too old for it.
        self._needs_mark = True
        self._deadlines_s: dict[_Registration, float] = {}  # for those that have a change
        self._timer = node.loop.call_at(math.inf, self._expire_changes)
        proposals.on_full_disk = self._on_full_disk
        machine.before_save = self._before_save
        machine.add_observer(self)

    # ---- A client's thread, or the event loop in its place ----

    def needs_log(self, client: Subscriber, requests: Sequence[SubscriptionRequest]) -> bool:
        """Whether these requests begin a subscription that belongs in the table."""
        names = [name for each in requests if each.is_subscribe for name in each.names]
        is_local = not (client.wants_positions or client in self._by_client)
        return bool(names) and not (is_local and all(map(_LOCAL_NAME.fullmatch, names)))

    @property
    def has_table(self) -> bool:
        return self._machine.level >= LOGGED_MESSAGES_LEVEL

    @property
    def waits_for_entries(self) -> bool:
        """Whether any client subscribes to more than the channels that this node feeds itself."""
        return bool(self._by_client or self._unlogged)

    def is_registered(self, client: Subscriber) -> bool:
        """Whether the client gets its messages from the log, so that an outage only delays them."""
        return client in self._by_client

    def start_change(
        self,
        client: Subscriber,
        steps: Sequence[SubscriptionStep],
        matchers: Mapping[bytes, Matcher],
        check_permissions: Callable[[], None],
        on_done: Callable[[KVError | None], None],
        *,
        needs_log: bool,
    ) -> None:
        """Begin and end subscriptions, and call ``on_done`` once all is confirmed or refused.

        ``matchers`` is from ``PubSub.prepare``. ``check_permissions`` is called once
        ``list_subscriptions`` has the new ones. Without ``needs_log``, the log is used only to end a
        subscription that is in the table. Raises TooLargeError, and then does nothing.
        """
        requests = [each for each in steps if isinstance(each, SubscriptionRequest)]
        added = [(r.kind, name) for r in requests if r.is_subscribe for name in r.names]
        with self._lock:
            registration = self._by_client.get(client)
            removed = self.pubsub.list_ended(client, requests)
            if not (self.has_table if needs_log else registration and removed):
                self.pubsub.execute(client, steps, matchers)
                if needs_log:
                    self._unlogged[client] = None
                self._node.call_soon(partial(on_done, None))
                return
            action = Action.ADD if added else Action.REMOVE
            change = _Change(action, added, matchers, on_done, steps, removed)
            change.reserved_bytes = self._reserve_room(client, added)
            registration = registration or self._register(client)
            registration.change = change
        check_permissions()
        self._queue_change(registration, change)

    def _reserve_room(self, client: Subscriber, subscriptions: Sequence[Subscription]) -> int:
        """Add the size of the new subscriptions to ``_pending_bytes``, and return that size.

        Raises TooLargeError if the table has no room for them.
        """
        new = {(k, n) for k, n in subscriptions if n not in self.pubsub.list_names(client, k)}
        table = self._machine.store.subscriptions
        added_bytes = sum(map(table.measure_added_bytes, new))
        used_bytes = table.size_bytes + self._pending_bytes
        if new and used_bytes + added_bytes > self.table_bytes_max:
            raise TooLargeError(
                f"the subscriptions of all clients may take {self.table_bytes_max} bytes at most: "
                "end some, or raise maxmemory"
            )
        self._pending_bytes += added_bytes
        return added_bytes

    def resume(
        self,
        client: Subscriber,
        position: Position,
        read_count: int,
        attempt: int,
        subscriptions: Sequence[Subscription],
        check_permissions: Callable[[], None],
    ) -> None:
        """Take over a subscriber that has read ``read_count`` messages after ``position``.

        The client gets OK, and then the messages that it has missed. Raises KVError.
        """
        if read_count < position.unlogged_count:
            raise _gone("can't replay a message that is not in the log")
        outcome: SimpleQueue[KVError | None] = SimpleQueue()
        matchers = self.pubsub.prepare(client, subscriptions)
        change = _Change(Action.TAKE, subscriptions, matchers, outcome.put)
        change.next_index = position.next_index
        change.skipped_count = read_count - position.unlogged_count
        registration = _Registration(client, position.secret, True, attempt, change=change)
        with self._lock:
            if not self.has_table or position.next_index < self.backlog.first_index:
                raise _gone("lacks the messages since this position")
            if (earlier := self._by_id.get(registration.id)) is not None:
                if earlier.attempt >= attempt:
                    raise _gone("has seen a later attempt")
                self._close(earlier, "it has continued on another connection", lingers=True)
            self._by_client[client] = self._by_id[registration.id] = registration
        check_permissions()
        self._queue_change(registration, change)
        if (error := outcome.get()) is not None:
            raise error

    def _register(self, client: Subscriber) -> _Registration:
        self._unlogged.pop(client, None)
        registration = _Registration(client, secrets.token_hex(16).encode(), client.wants_positions)
        self._by_client[client] = self._by_id[registration.id] = registration
        return registration

    def _queue_change(self, registration: _Registration, change: _Change) -> None:
        # The timeout of an UNSUBSCRIBE closes its connection, so it must outlast any failover.
        wait_s = FAILOVER_TIMEOUT_S if change.action is Action.REMOVE else COMMIT_WAIT_S
        with self._lock:
            if registration.change is change:
                self._submit(registration)
                due_s = self._deadlines_s[registration] = self._node.clock.now_s() + wait_s
                self._timer.reschedule(min(self._timer.when_s, due_s))

    def _end_change(self, registration: _Registration) -> None:
        """Take the client's change away, if it has one, and tell the client its outcome soon."""
        change, registration.change = registration.change, None
        if change is not None:
            self._deadlines_s.pop(registration, None)
            self._pending_bytes -= change.reserved_bytes
            self._node.call_soon(partial(self._report, change))

    def _report(self, change: _Change) -> None:
        with self._lock:  # The caller of ``_end_change`` may still be carrying the change out.
            error = change.error
        change.on_done(error)

    def _expire_changes(self) -> None:
        now_s = self._node.clock.now_s()
        with self._lock:
            for registration in [r for r, due_s in self._deadlines_s.items() if due_s <= now_s]:
                self._give_up(registration, registration.change, has_caught_up=False)
            self._timer.reschedule(min(self._deadlines_s.values(), default=math.inf))

    def _submit(self, registration: _Registration) -> None:
        """Queue the commands that make the table agree with the client and its change."""
        change = registration.change
        steps: list[tuple[Action, Sequence[Subscription]]] = []
        if change is None or not (registration.is_in_table or change.action is Action.TAKE):
            steps.append((Action.SET, self.list_subscriptions(registration.client)))
        elif change.added:
            steps.append((change.action, change.added))
        if change is not None and change.removed:
            steps.append((Action.REMOVE, change.removed))
        registration.is_in_table = False
        owner, is_resumable = self.proposals.owner, registration.is_resumable
        commands = []
        for action, subscriptions in steps:
            registration.serial += 1
            version = registration.id, registration.attempt, registration.serial
            commands.append(SubscriberCommand(action, *version, owner, is_resumable, subscriptions))
        self.proposals.submit(*commands)

    def _on_full_disk(self, commands: Iterable[SubscriberCommand]) -> None:
        """Give up on the changes of these commands at once.

        An UNSUBSCRIBE succeeds nevertheless, once this node has all earlier messages.
        """
        for registration in filter(
            None, map(self._by_id.get, {each.id: None for each in commands})
        ):
            if (change := registration.change) is None:
                continue
            give_up = partial(self._give_up_after, registration, change)
            try:
                if change.action is Action.REMOVE:
                    self._node.read_later(give_up, forward_to_leader=True)
                    continue
            except RaftError:
                pass
            self._node.call_soon(partial(give_up, None))

    def _give_up_after(
        self, registration: _Registration, change: _Change, barrier: PendingRequest | None
    ) -> None:
        with self._lock:
            has_caught_up = barrier is not None and barrier.error is None
            self._give_up(registration, change, has_caught_up=has_caught_up)

    def _give_up(
        self, registration: _Registration, change: _Change | None, *, has_caught_up: bool
    ) -> None:
        """End a change that a full disk has refused, or that was not committed in time.

        Unless this node has caught up, it may lack messages that were published before an
        UNSUBSCRIBE, so a confirmation would break rule 2.
        """
        if change is None or registration.change is not change:
            return
        if change.action is Action.REMOVE and not has_caught_up:
            self._close(registration, "it may have missed messages", lingers=True)
            return
        client = registration.client
        self._end_change(registration)
        if change.action is Action.REMOVE:
            # The client's count includes messages that a replay would now leave out.
            if client in self._resumable and not self._send_position_or_close(registration):
                return
            self.pubsub.execute(client, change.steps, change.matchers)
        else:
            error = self.proposals.last_error
            change.error = (
                from_raft(error)
                if isinstance(error, NoSpaceError)
                else NoPrimaryError("a subscription needs a majority of the nodes: try again")
            )
        if self.pubsub.is_subscribed(client):
            self._submit(registration)
        else:
            self._unregister(registration, lingers=registration.attempt > 0)

    def list_subscriptions(self, client: Subscriber) -> list[Subscription]:
        """Return the client's subscriptions, including those that wait for their commit."""
        with self._lock:
            own = [
                (k, name) for k in SubscriptionKind for name in self.pubsub.list_names(client, k)
            ]
            registration = self._by_client.get(client)
            change = registration.change if registration else None
            return own if change is None else [*own, *change.added]

    def remove(self, client: Subscriber, *, may_resume: bool) -> None:
        """End all of a client's subscriptions, without confirmations and without waiting."""
        with self._lock:
            self.pubsub.remove_subscriber(client)
            self._unlogged.pop(client, None)
            if (registration := self._by_client.get(client)) is not None:
                self._unregister(registration, lingers=may_resume)

    def leave(self, client: Subscriber) -> None:
        """Like ``remove``, but wait briefly until PUBLISH no longer counts the client."""
        with self._lock:
            if (registration := self._by_client.get(client)) is None:
                return
            self.remove(client, may_resume=False)
            if registration.id not in self._machine.store.subscriptions.rows:
                return
            dropped = self._leaving[registration.id] = threading.Event()
        clock = self._node.clock
        clock.wait_until(clock.now_s() + LEAVE_WAIT_S, dropped.wait)
        self._leaving.pop(registration.id, None)

    def _unregister(self, registration: _Registration, *, lingers: bool) -> None:
        del self._by_client[registration.client], self._by_id[registration.id]
        self._resumable.pop(registration.client, None)
        self._end_change(registration)
        lingers &= registration.is_resumable
        self.proposals.drop(registration.id, registration.attempt, lingers=lingers)

    def _close(self, registration: _Registration, reason: str, *, lingers: bool = False) -> None:
        """Disconnect a client that would miss messages. A resumable one may try another node."""
        self.pubsub.flush()
        registration.client.socket.disconnect(reason, on_purpose=False)
        if (change := registration.change) is not None:
            change.error = NoPrimaryError(reason)
        self._unregister(registration, lingers=lingers)

    # ---- The thread that applies entries ----

    def on_applied(self, changes: AppliedChanges) -> None:
        """Deliver the messages and keyspace events of the applied entries."""
        if not changes.events:
            return
        store = self._machine.store
        with self._lock:
            for index, events in changes.events_by_entry():
                if events:
                    self._deliver_entry(index, events, changes.event_classes)
                    self._started_index = index
            self._finished_index = store.applied_index
            if not store.subscriptions.resumable_count:
                self.backlog.clear(store.applied_index + 1)
            elif self._are_positions_due() and (next_index := self._find_next_index()):
                self._send_positions(next_index)
            self.pubsub.flush_soon()

    def _deliver_entry(
        self,
        index: int,
        events: Iterable[PubSubEvent],
        classes: str,
    ) -> None:
        # The table is as the whole batch of entries has left it. That is enough, because a
        # subscriber can resume only if it has been in the table all the time.
        table, pubsub = self._machine.store.subscriptions, self.pubsub
        kept: list[Message] = []
        for event in events:
            if isinstance(event, PublishedMessage):
                pubsub.publish(event)
                kept.append(event)
            elif isinstance(event, SubscriberChange):
                # These commands precede all messages of their entry.
                self._on_command(index, *event)
            elif pubsub.has_subscribers or table.wants_events_count:
                for channel, text in event_messages([event], classes):
                    if len(channel) <= CHANNEL_BYTES_MAX:
                        pubsub.publish(message := (SubscriptionKind.CHANNEL, channel, text))
                        if table.wants_events_count:
                            kept.append(message)
        if kept and table.resumable_count:
            self.backlog.add(index, kept)

    def _on_command(
        self, index: int, command: SubscriberCommand, row: SubscriberRow | None
    ) -> None:
        """React to a SUBSCRIBER command of any node, which has left the subscriber with ``row``."""
        registration = self._by_id.get(command.id)
        if command.action is Action.MARK:
            self._send_positions(index)
        elif registration is None:
            if row is None and (dropped := self._leaving.get(command.id)):
                dropped.set()
            if row is not None and row.owner == self.proposals.owner:
                self.proposals.drop(command.id, row.attempt, lingers=row.is_resumable)
        elif row is not None and row.attempt > registration.attempt:
            self._close(registration, "it has continued on another connection")
        elif command.attempt != registration.attempt:
            pass
        elif command.action is Action.DROP:
            self._close(registration, "the primary has taken this node for dead")
        elif command.serial == registration.serial and not registration.is_in_table:
            self._on_registered(index, registration, row)

    def _on_registered(
        self, index: int, registration: _Registration, row: SubscriberRow | None
    ) -> None:
        """Carry out a client's change, because its command is applied."""
        client, change = registration.client, registration.change
        registration.is_in_table = True
        self._end_change(registration)
        if change is not None and change.action is Action.TAKE:
            change.error = self._replay(client, change, row)
        position = b""
        if registration.is_resumable and (change is None or change.error is None):
            position = Position(registration.secret, index).encode_frame()
            self._resumable[client] = registration
        if change is not None and change.steps:
            self.pubsub.execute(client, change.steps, change.matchers, position)
        elif position:
            self.pubsub.push(client, position)
        if change is not None and not self.pubsub.is_subscribed(client):
            self._unregister(registration, lingers=True)

    def _replay(
        self, client: Subscriber, change: _Change, row: SubscriberRow | None
    ) -> KVError | None:
        """Subscribe a client that resumes, and send it what it has missed. Return any refusal."""
        if row is None or row.owner != self.proposals.owner or change.next_index < row.first_index:
            return _gone("does not know this subscriber")
        names = [name for _, name in change.added]
        missed = self.backlog.list_from(change.next_index, names, change.matchers.values())
        if missed is None or not self.pubsub.attach(
            client, change.added, change.matchers, OK_LINE, missed, change.skipped_count
        ):
            return _gone("lacks the messages since this position")
        return None

    def on_state_replaced(self) -> None:
        """Disconnect the subscribers, because this node has skipped entries."""
        reason, store = "it may have missed messages", self._machine.store
        with self._lock:
            for registration in [*self._by_client.values()]:
                self._close(registration, reason, lingers=True)
            for client in filter(self.pubsub.is_subscribed, self._unlogged):
                client.socket.disconnect(reason, on_purpose=False)
            self._unlogged.clear()
            table = store.subscriptions
            for id_ in table.ids_by_owner.get(self.proposals.owner, ()):
                row = table.rows[id_]
                self.proposals.drop(id_, row.attempt, lingers=row.is_resumable)
            self.backlog.clear(store.applied_index + 1)
            self._needs_mark = True

    # ---- Positions ----

    def _find_next_index(self) -> int:
        """Return the first entry whose messages are undelivered, or 0 in the middle of an entry."""
        index = max(self._finished_index, self._machine.notified_index)
        return index + 1 if index >= self._started_index else 0

    def _are_positions_due(self) -> bool:
        backlog, (count, size_bytes) = self.backlog, self._positions_at
        count_max = POSITION_MESSAGES_MIN + POSITION_MESSAGES_EACH * len(self._resumable)
        return (
            backlog.added_count - count > count_max
            or backlog.added_bytes - size_bytes > backlog.bytes_max // 4
        )

    def _send_positions(self, next_index: int) -> None:
        self._positions_at = self.backlog.added_count, self.backlog.added_bytes
        for client, registration in self._resumable.items():
            self.pubsub.push(client, Position(registration.secret, next_index).encode_frame())

    def renew_positions(self) -> None:
        """Give the subscribers positions after the last message, which outlast a restart."""
        with self._lock:
            has_messages = self.backlog.added_count > self._positions_at[0]
            if has_messages and (next_index := self._find_next_index()):
                self._send_positions(next_index)

    def _before_save(self) -> int:
        """Prepare for a restart from the state that is about to be saved: see ``quiet_index.py``."""
        if not self._machine.store.subscriptions.resumable_count:
            return 0
        with self._lock:
            self.renew_positions()
            return self.backlog.quiet_index

    def _send_position_or_close(self, registration: _Registration, unlogged_count: int = 0) -> bool:
        """Tell a subscriber where it is now. In the middle of an entry, close it and return False."""
        if next_index := self._find_next_index():
            position = Position(registration.secret, next_index, unlogged_count)
            self.pubsub.push(registration.client, position.encode_frame())
        else:
            self._close(registration, "its position is unknown", lingers=True)
        return bool(next_index)

    # ---- Any thread ----

    def publish_unlogged(self, message: Message) -> int:
        """Deliver a message that is not in the log, and return the number of receivers.

        No other node could replay it, so a position tells each resumable subscriber of it.
        """
        with self._lock:
            counts = self.pubsub.count_copies(message) if self._resumable else {}
            for client, count in counts.items():
                if (registration := self._resumable.get(client)) is not None:
                    self._send_position_or_close(registration, count)
            count = self.pubsub.publish(message)
            self.pubsub.flush_soon()
            return count

    def can_resume(self, client: Subscriber) -> bool:
        return client in self._resumable

    def release(self, client: Subscriber) -> bool:
        """Tell a subscriber to continue at another node. Return False if that has to wait."""
        with self._lock:
            registration, next_index = self._resumable.get(client), self._find_next_index()
            if registration is None or registration.change is not None or not next_index:
                return False
            frame = Position(registration.secret, next_index).encode_frame()
            self.pubsub.detach(client, frame + _STOPPING_REPLY)
            return True

    # ---- Thread server-cron ----

    def cron(self) -> None:
        """Propose the commands for which no client waits."""
        if self._unlogged and self.has_table:
            with self._lock:
                for client in [*filter(self.pubsub.is_subscribed, self._unlogged)]:
                    self._submit(self._register(client))
                self._unlogged.clear()
        if self._needs_mark and self._node.internal.has_caught_up_once:
            self._needs_mark = False
            if self._machine.store.subscriptions.resumable_count:
                self.proposals.submit(SubscriberCommand(Action.MARK, b""))
        self.proposals.cron()


def _gone(reason: str) -> ChangesGoneError:
    return ChangesGoneError(f"this node {reason}: try another, or subscribe again")
