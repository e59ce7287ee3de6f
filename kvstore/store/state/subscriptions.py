"""``SubscriptionTable``: the pub/sub subscriptions of all nodes, as part of the replicated state.

With it, PUBLISH has the same reply on every node. One log command changes the table:

    SUBSCRIBER action id attempt serial owner is-resumable subscription*

The *owner* is the process that has the subscriber's connection. A *resumable* subscriber can move
to another process, and ``attempt`` grows with each such move. ``serial`` numbers the commands of
one attempt.

Rule 1: a command is ignored unless its (attempt, serial) is newer than the subscriber's. So a node
may repeat a command whose outcome is unknown, and a former owner's late command does no harm.

Rule 2: each command is reported among the messages in ``AppliedChanges.events``, even if it was
ignored. So a node knows exactly which messages follow it (``kvstore/node/feeds/subscribers.py``).

The rows are system keys, and do not advance the revision. The caller holds the store lock.
"""

from collections.abc import Iterable
from typing import Final

from kvstore.protocol.glob_patterns import Matcher, compile_subscribed_glob, measure_pattern_bytes
from kvstore.protocol.keyspace_events import CHANNEL_PREFIX
from kvstore.protocol.replies import Argv
from kvstore.protocol.subscriber_command import (
    Action,
    SubscriberChange,
    SubscriberCommand,
    SubscriberRow,
    decode_subscription,
    encode_subscription,
)
from kvstore.protocol.subscription_kind import Subscription, SubscriptionKind
from kvstore.store.state.system_keys import SUBSCRIBER, SUBSCRIPTION, SystemKeyspace

_GLOB_SIGNS: Final = b"*?[\\"
# Beside its system key, a subscription has an item in several dicts, here and in ``PubSub``. The
# first subscription to a name also creates a dict for its subscribers.
_OVERHEAD_BYTES: Final = 300
_NAME_OVERHEAD_BYTES: Final = 350


def _measure_subscription(subscription: Subscription) -> int:
    """Return the memory that each subscriber's subscription takes beside its system key."""
    return len(subscription[1]) + _OVERHEAD_BYTES


def _measure_name(subscription: Subscription) -> int:
    """Return the memory that the subscribers of a channel or pattern share."""
    kind, name = subscription
    # The table and ``PubSub`` each compile a pattern.
    matchers_bytes = 2 * measure_pattern_bytes(name) if kind is SubscriptionKind.PATTERN else 0
    return len(name) + _NAME_OVERHEAD_BYTES + matchers_bytes


class SubscriptionTable:
    """The subscribers of all nodes, and what they subscribe to."""

    def __init__(self, system: SystemKeyspace) -> None:
        self._system = system
        # All other fields are derived from the system keys.
        self.rows: dict[bytes, SubscriberRow] = {}  # by subscriber id
        self.ids_by_owner: dict[bytes, dict[bytes, None]] = {}
        self.resumable_count = 0
        self.wants_events_count = 0
        self.size_bytes = 0  # an estimate of the memory of all subscriptions
        self._subscriptions: dict[bytes, dict[Subscription, None]] = {}  # by subscriber id
        self._counts: dict[SubscriptionKind, dict[bytes, int]] = {
            kind: {} for kind in SubscriptionKind
        }
        self._matchers: dict[bytes, Matcher] = {}

    def count(self, kind: SubscriptionKind, channel: bytes) -> int:
        """Return how many subscriptions get a message that is published to this channel."""
        count = self._counts[kind].get(channel, 0)
        if self._matchers and kind is SubscriptionKind.CHANNEL:
            counts = self._counts[SubscriptionKind.PATTERN]
            count += sum(
                counts[name] for name, matches in self._matchers.items() if matches(channel)
            )
        return count

    def measure_added_bytes(self, subscription: Subscription) -> int:
        """Return by how much one more subscriber of this name would raise ``size_bytes``."""
        kind, name = subscription
        shared_bytes = 0 if name in self._counts[kind] else _measure_name(subscription)
        return _measure_subscription(subscription) + shared_bytes

    def apply(self, index: int, argv: Argv) -> SubscriberChange:
        """Apply a SUBSCRIBER command of the log entry ``index``."""
        command = SubscriberCommand.decode(argv)
        action, row = command.action, self.rows.get(command.id)
        if row is None:
            if action in (Action.ADD, Action.SET):
                self._update(command, index, wants_events=False)
        elif action is Action.DROP:
            if row.attempt <= command.attempt:
                self._drop(command.id)
        elif (row.attempt, row.serial) < (command.attempt, command.serial) and (
            row.is_resumable == command.is_resumable
        ):
            self._update(command, row.first_index, wants_events=row.wants_events)
        return SubscriberChange(command, self.rows.get(command.id))

    def _update(self, command: SubscriberCommand, first_index: int, *, wants_events: bool) -> None:
        action, id_, attempt, serial, owner, is_resumable, subscriptions = command
        if action is Action.REMOVE:
            self._remove(id_, subscriptions)
        else:
            if action is not Action.ADD:
                kept = set(subscriptions)
                self._remove(id_, [s for s in self._subscriptions.get(id_, ()) if s not in kept])
            for subscription in subscriptions:
                if self._index_subscription(id_, subscription):
                    self._system.set_keeping_revision(_subscription_key(id_, subscription), b"1")
            wants_events |= is_resumable and any(map(_may_match_events, subscriptions))
        row = SubscriberRow(attempt, serial, first_index, is_resumable, wants_events, owner)
        self._index_row(id_, row)
        self._system.set_keeping_revision(SUBSCRIBER + id_, row.encode())
        # A resumable subscriber stays, because it may not yet know that its UNSUBSCRIBE is done.
        if not (is_resumable or self._subscriptions.get(id_)):
            self._drop(id_)

    def _drop(self, id_: bytes) -> None:
        self._remove(id_, [*self._subscriptions.get(id_, ())])
        self._subscriptions.pop(id_, None)
        self._index_row(id_, None)
        self._system.set_keeping_revision(SUBSCRIBER + id_, b"")

    def drop_all(self) -> None:
        for id_ in [*self.rows]:
            self._drop(id_)

    def _remove(self, id_: bytes, subscriptions: Iterable[Subscription]) -> None:
        own = self._subscriptions.get(id_, {})
        for subscription in subscriptions:
            if subscription not in own:
                continue
            del own[subscription]
            self.size_bytes -= _measure_subscription(subscription)
            self._system.set_keeping_revision(_subscription_key(id_, subscription), b"")
            kind, name = subscription
            self._counts[kind][name] -= 1
            if not self._counts[kind][name]:
                del self._counts[kind][name]
                self.size_bytes -= _measure_name(subscription)
                if kind is SubscriptionKind.PATTERN:
                    del self._matchers[name]
        if not own:
            self._subscriptions.pop(id_, None)

    # ---- The derived fields ----

    def load(self) -> None:
        """Rebuild the derived fields, once the system keys have been loaded."""
        for id_ in self._system.suffixes(SUBSCRIBER):
            self._index_row(
                id_, SubscriberRow.decode(self._system.text_of(SUBSCRIBER + id_) or b"")
            )
        for suffix in self._system.suffixes(SUBSCRIPTION):
            id_, _, text = suffix.partition(b" ")
            self._index_subscription(id_, decode_subscription(text))

    def _index_row(self, id_: bytes, row: SubscriberRow | None) -> None:
        if (old := self.rows.get(id_)) is not None:
            self.resumable_count -= old.is_resumable
            self.wants_events_count -= old.wants_events
            del self.ids_by_owner[old.owner][id_]
            if not self.ids_by_owner[old.owner]:
                del self.ids_by_owner[old.owner]
        if row is None:
            del self.rows[id_]
            return
        self.rows[id_] = row
        self.resumable_count += row.is_resumable
        self.wants_events_count += row.wants_events
        self.ids_by_owner.setdefault(row.owner, {})[id_] = None

    def _index_subscription(self, id_: bytes, subscription: Subscription) -> bool:
        """Count a subscription. Return False if the subscriber has it already."""
        own = self._subscriptions.setdefault(id_, {})
        if subscription in own:
            return False
        own[subscription] = None
        self.size_bytes += self.measure_added_bytes(subscription)
        kind, name = subscription
        self._counts[kind][name] = self._counts[kind].get(name, 0) + 1
        if kind is SubscriptionKind.PATTERN and name not in self._matchers:
            self._matchers[name] = compile_subscribed_glob(name)
        return True


def _may_match_events(subscription: Subscription) -> bool:
    """Whether this subscription could get a keyspace event."""
    kind, name = subscription
    if kind is SubscriptionKind.PATTERN:
        for sign, wanted in zip(name, CHANNEL_PREFIX, strict=False):
            if sign != wanted:
                return sign in _GLOB_SIGNS
    return kind is not SubscriptionKind.SHARD and name.startswith(CHANNEL_PREFIX)


def _subscription_key(id_: bytes, subscription: Subscription) -> bytes:
    return b"%b%b %b" % (SUBSCRIPTION, id_, encode_subscription(subscription))
