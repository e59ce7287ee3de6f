"""Pub/sub subscriptions and message fan-out on one node.

Rule 1: a subscriber gets its subscribe confirmation, then every message on that channel, then its
unsubscribe confirmation, and nothing after that.
Rule 2: all subscribers on this node get messages in the same order, whoever publishes them.

So everything happens under one lock, and ``Subscriber.push`` must not block. Messages are not
stored: as in Redis, a client that is not subscribed misses them.

One system call per message and subscriber would dominate the cost of publishing. So the event loop
publishes with ``defer``, and ``flush`` sends each subscriber all messages of a loop iteration in
one push.

No I/O. ``kvstore/node/server_commands/pubsub_commands.py`` has the commands.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import chain
from typing import Final, Protocol

from kvstore.errors import TooLargeError
from kvstore.node.feeds.tracking.redirects import Disconnectable
from kvstore.node.feeds.watcher_index import literal_prefix
from kvstore.protocol.glob_patterns import Matcher, compile_glob, glob_match
from kvstore.protocol.keyspace_events import CHANNEL_PREFIX
from kvstore.protocol.replies import Argv
from kvstore.protocol.resp import encode_push
from kvstore.protocol.subscription_kind import SubscriptionKind

NAMES_BYTES_MAX: Final = 32 << 20  # the limit for one client's channel names and patterns together
NAME_OVERHEAD_BYTES: Final = 64  # even a short name takes some memory
# Buffered Pub/Sub messages are sent as soon as they exceed this size. A larger batch might not fit
# into a socket's send buffer.
DEFERRED_BYTES_MAX: Final = 16 * 1024


class Subscriber(Protocol):
    """A client that can receive pushes."""

    protocol: int  # the RESP version of its messages

    @property
    def socket(self) -> Disconnectable: ...

    def push(self, message: bytes) -> None:
        """Queue a message without blocking."""


Subscription = tuple[SubscriptionKind, bytes]  # (kind, channel or pattern)
Message = tuple[SubscriptionKind, bytes, bytes]  # (kind, channel, payload)
Listeners = dict[Subscriber, None]  # an ordered set, oldest subscription first
_NO_LISTENERS: Final[Listeners] = {}


def _may_match(kind: SubscriptionKind, name: bytes, prefix: bytes) -> bool:
    """Whether this subscription may get a PUBLISH to a channel with this prefix."""
    if kind is SubscriptionKind.PATTERN:
        return prefix.startswith(literal_prefix(name)[: len(prefix)])
    return kind is SubscriptionKind.CHANNEL and name.startswith(prefix)


def _check_names_size(size_bytes: int) -> None:
    if size_bytes > NAMES_BYTES_MAX:
        raise TooLargeError(f"a client may listen to names of {NAMES_BYTES_MAX} bytes at most")


class PubSub:
    """All subscriptions on a node."""

    def __init__(self, lock: AbstractContextManager[object]) -> None:
        # Guards the fields below, and is held while messages are pushed.
        self._lock = lock
        self._listeners: Mapping[SubscriptionKind, dict[bytes, Listeners]] = {
            kind: {} for kind in SubscriptionKind
        }
        # The reverse index: each client's channels and patterns. It holds only clients that have a
        # subscription.
        self._names: dict[Subscriber, Mapping[SubscriptionKind, dict[bytes, None]]] = {}
        self._names_bytes: Counter[Subscriber] = Counter()
        self._patterns: dict[bytes, Matcher] = {}
        # The subscribed channels and patterns that could receive keyspace events, such as
        # ``__keyevent@0__:*``.
        self.event_names: set[Subscription] = set()
        # Clients that were told to move to another node, and get no more messages here.
        self._detached: set[Subscriber] = set()
        # The unsent messages, in order, as (subscribers, messages) pairs. The sets of subscribers
        # are not copies, so flush this list before any subscription changes.
        self._deferred: list[tuple[Listeners, list[Sequence[bytes]]]] = []
        self._deferred_bytes = 0

    def subscribe(
        self, subscriber: Subscriber, kind: SubscriptionKind, names: Sequence[bytes]
    ) -> None:
        """Subscribe to these channels or patterns, and send the client a confirmation of each.

        Raises TooLargeError if a pattern is too long, or the client's subscriptions exceed
        NAMES_BYTES_MAX.
        """
        # Compiling a pattern may take 0.1 s, so do it outside the lock.
        compiled = {name: compile_glob(name) for name in names if kind is SubscriptionKind.PATTERN}
        with self._lock:
            self._flush_locked()
            for name in names:
                _check_names_size(self._names_bytes[subscriber])
                self._add_subscription(subscriber, kind, name, compiled)
                self._confirm_subscription(subscriber, kind, b"subscribe", name)

    def _add_subscription(
        self,
        subscriber: Subscriber,
        kind: SubscriptionKind,
        name: bytes,
        compiled: Mapping[bytes, Matcher],
    ) -> None:
        if kind is SubscriptionKind.PATTERN:
            self._patterns[name] = compiled[name]
        own = self._names.setdefault(subscriber, {kind: {} for kind in SubscriptionKind})
        if name not in own[kind]:
            own[kind][name] = None
            self._names_bytes[subscriber] += len(name) + NAME_OVERHEAD_BYTES
        self._listeners[kind].setdefault(name, {})[subscriber] = None
        if _may_match(kind, name, CHANNEL_PREFIX):
            self.event_names.add((kind, name))

    def unsubscribe(
        self, subscriber: Subscriber, kind: SubscriptionKind, names: Sequence[bytes] = ()
    ) -> None:
        """Unsubscribe from the names, or from all of this kind, confirming each with a push."""
        with self._lock:
            self._flush_locked()
            own = self._names.get(subscriber)
            for name in names or (tuple(own[kind]) if own else ()) or (None,):
                if name is not None:
                    self._remove_subscription(subscriber, kind, name)
                self._confirm_subscription(subscriber, kind, b"unsubscribe", name)

    def remove_subscriber(self, subscriber: Subscriber) -> None:
        """Drop all of a client's subscriptions without confirmations."""
        with self._lock:
            self._flush_locked()
            self._detached.discard(subscriber)
            for kind, names in self._names.get(subscriber, {}).items():
                for name in tuple(names):
                    self._remove_subscription(subscriber, kind, name)

    def _remove_subscription(
        self, subscriber: Subscriber, kind: SubscriptionKind, name: bytes
    ) -> None:
        own = self._names.get(subscriber)
        if own is None or name not in own[kind]:
            return
        del own[kind][name]
        self._names_bytes[subscriber] -= len(name) + NAME_OVERHEAD_BYTES
        if not any(own.values()):
            del self._names[subscriber], self._names_bytes[subscriber]
        listeners = self._listeners[kind][name]
        del listeners[subscriber]
        if not listeners:
            del self._listeners[kind][name]
            self.event_names.discard((kind, name))
            if kind is SubscriptionKind.PATTERN:
                del self._patterns[name]

    def _confirm_subscription(
        self, subscriber: Subscriber, kind: SubscriptionKind, action: bytes, name: bytes | None
    ) -> None:
        is_shard = kind is SubscriptionKind.SHARD
        count = self.count(
            subscriber,
            *((kind,) if is_shard else (SubscriptionKind.CHANNEL, SubscriptionKind.PATTERN)),
        )
        subscriber.push(encode_push([kind.value + action, name, count], subscriber.protocol))

    def subscription_commands(self, subscriber: Subscriber) -> list[Argv]:
        """Return the commands that would recreate the client's subscriptions."""
        with self._lock:
            own = self._names.get(subscriber, {})
            return [[kind.value.upper() + b"SUBSCRIBE", *own[kind]] for kind in own if own[kind]]

    @property
    def subscribers_count(self) -> int:
        """The number of clients with any subscription."""
        return len(self._names)

    @property
    def has_subscribers(self) -> bool:
        return bool(self._names)

    def is_subscribed(self, subscriber: Subscriber) -> bool:
        return subscriber in self._names

    def count(self, subscriber: Subscriber, *kinds: SubscriptionKind) -> int:
        """Return the number of the client's subscriptions of these kinds."""
        own = self._names.get(subscriber)
        return sum(len(own[kind]) for kind in kinds) if own else 0

    def publish(
        self,
        channel: bytes,
        message: bytes,
        kind: SubscriptionKind = SubscriptionKind.CHANNEL,
        *,
        forward: Callable[[], None] | None = None,
        defer: bool = False,
    ) -> int:
        """Send a message to the local subscribers, and return their number.

        ``forward`` lets the caller pass the message on, for example to other nodes. It is called
        under the lock, so it sees messages in the same order as local subscribers. With ``defer``,
        sending may be put off until ``flush``.
        """
        if not self.has_subscribers and forward is None:
            return 0
        with self._lock:
            if forward is not None:
                forward()
            listeners = self._listeners[kind].get(channel, _NO_LISTENERS)
            self._add_locked(listeners, [kind.value + b"message", channel, message])
            count = len(listeners)
            if kind is SubscriptionKind.CHANNEL:
                for pattern, matches in self._patterns.items():
                    if matches(channel):
                        listeners = self._listeners[SubscriptionKind.PATTERN][pattern]
                        self._add_locked(listeners, [b"pmessage", pattern, channel, message])
                        count += len(listeners)
            if not defer or self._deferred_bytes > DEFERRED_BYTES_MAX:
                self._flush_locked()
        return count

    def flush(self) -> None:
        """Push the deferred messages."""
        with self._lock:
            self._flush_locked()

    def _add_locked(self, listeners: Listeners, message: Sequence[bytes]) -> None:
        if not listeners:
            return
        self._deferred_bytes += sum(map(len, message))
        if self._deferred and self._deferred[-1][0] is listeners:
            self._deferred[-1][1].append(message)
        else:
            self._deferred.append((listeners, [message]))

    def _flush_locked(self) -> None:
        """Send each subscriber its deferred messages in one push.

        Subscribers that get the same messages share one encoded push.
        """
        if not self._deferred:
            return
        groups, self._deferred, self._deferred_bytes = self._deferred, [], 0
        numbers_of: dict[Subscriber, list[int]] = {}
        for number, (listeners, _) in enumerate(groups):
            for listener in listeners:
                numbers_of.setdefault(listener, []).append(number)
        pushes: dict[tuple[int, ...], bytes] = {}
        for listener, numbers in numbers_of.items():
            if listener in self._detached:
                continue
            protocol = listener.protocol
            push = pushes.get(key := (protocol, *numbers))
            if push is None:
                messages = (message for number in numbers for message in groups[number][1])
                push = pushes[key] = b"".join([encode_push(each, protocol) for each in messages])
            listener.push(push)

    def disconnect_subscribers(self, prefix: bytes) -> None:
        """Disconnect the clients that subscribe to keyspace events under this channel prefix."""
        with self._lock:
            found = [
                self._listeners[kind][name]
                for kind, name in self.event_names
                if _may_match(kind, name, prefix)
            ]
            for subscriber in chain.from_iterable(found):
                subscriber.socket.disconnect("it may have missed keyspace events")

    # ---- Moving a subscriber: see ``kvstore/node/feeds/handover.py`` ----

    def detach(
        self, subscriber: Subscriber, last_push: Callable[[Sequence[Subscription]], bytes]
    ) -> bool:
        """Send a subscriber one last push, and deliver no Pub/Sub messages to it afterwards.

        The client still counts as subscribed, so its commands get the same replies as before.

        ``last_push`` builds the push from the client's subscriptions, with the lock held.
        ``last_push`` may return b"" to cancel. Then nothing changes, and this method returns False.
        """
        with self._lock:
            own = self._names.get(subscriber, {})
            if not own or not (push := last_push([(k, name) for k in own for name in own[k]])):
                return False
            self._flush_locked()
            self._detached.add(subscriber)
            subscriber.push(push)
            return True

    def attach(
        self,
        subscriber: Subscriber,
        subscriptions: Sequence[Subscription],
        confirmation: bytes,
        missed: Callable[[], Sequence[Message]],
    ) -> None:
        """Restore the subscriptions of a client that has moved here from a stopping node.

        The client first gets the reply ``confirmation``. It then gets each message from
        ``missed()`` that matches a subscription. ``missed`` is called with the lock held.

        Nothing changes if ``missed`` raises, or if this method raises TooLargeError.
        """
        _check_names_size(sum(len(name) + NAME_OVERHEAD_BYTES for _, name in subscriptions[1:]))
        patterns = (name for kind, name in subscriptions if kind is SubscriptionKind.PATTERN)
        compiled = {name: compile_glob(name) for name in patterns}
        with self._lock:
            messages = missed()
            self._flush_locked()
            for kind, name in subscriptions:
                self._add_subscription(subscriber, kind, name, compiled)
            own, items = self._names[subscriber], []
            for kind, channel, payload in messages:
                if channel in own[kind]:
                    items.append([kind.value + b"message", channel, payload])
                for pattern, matches in compiled.items():
                    if kind is SubscriptionKind.CHANNEL and matches(channel):
                        items.append([b"pmessage", pattern, channel, payload])
            pushes = (encode_push(each, subscriber.protocol) for each in items)
            subscriber.push(b"".join([confirmation, *pushes]))

    # ---- Introspection ----

    def names_count(self, kind: SubscriptionKind) -> int:
        """Return the number of distinct channels or patterns with subscribers."""
        return len(self._listeners[kind])

    def names(self, kind: SubscriptionKind, pattern: bytes = b"*") -> list[bytes]:
        """Return the subscribed names that match ``pattern``. Raises TooLargeError."""
        with self._lock:
            return [name for name in self._listeners[kind] if glob_match(pattern, name)]

    def listener_count(self, kind: SubscriptionKind, name: bytes) -> int:
        """Return the number of subscribers to exactly this name."""
        return len(self._listeners[kind].get(name, _NO_LISTENERS))
