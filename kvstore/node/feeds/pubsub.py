"""Pub/sub subscriptions and message fan-out on one node.

Rule 1: a subscriber gets its subscribe confirmation, then every message on that channel, then its
unsubscribe confirmation, and nothing after that.
Rule 2: all subscribers on this node get messages in the same order, whoever publishes them.

So everything happens under one lock, and ``Subscriber.push`` must not block.

One system call per message and subscriber would dominate the cost of publishing. So ``publish``
only collects messages, and ``flush`` sends each subscriber all of its messages in one push.

``subscribers.py`` decides when a subscription begins and ends.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Final, NamedTuple, Protocol

from kvstore.errors import TooLargeError
from kvstore.protocol.glob_patterns import (
    Matcher,
    compile_subscribed_glob,
    find_regex_part,
    glob_match,
)
from kvstore.protocol.resp import encode_push
from kvstore.protocol.subscription_kind import Subscription, SubscriptionKind
from raft.transport.event_loop import EventLoop
from raft.util.clock import Clock

NAMES_BYTES_MAX: Final = 32 << 20  # the limit for one client's channel names and patterns together
NAME_OVERHEAD_BYTES: Final = 64  # even a short name takes some memory
# Every node matches each message against each pattern. So a byte of a pattern counts this many
# times, which leaves a client 4 MiB of patterns.
PATTERN_WEIGHT: Final = 8
# Every node compiles a pattern while it applies the log. A byte that needs a regex counts this many
# times.
REGEX_WEIGHT: Final = 16
# One change of a client's subscriptions may need this much of distinct regexes, or 0.2 s of compiling.
REGEX_BYTES_MAX: Final = 16 * 1024
# Buffered Pub/Sub messages are sent as soon as they exceed this size. A larger batch might not fit
# into a socket's send buffer.
DEFERRED_BYTES_MAX: Final = 16 * 1024
FLUSH_DELAY_S_MIN: Final = 0.0005  # the event loop can't sleep for much less
FLUSH_DELAY_S_MAX: Final = 0.005
FLUSH_DELAY_FACTOR: Final = 3  # Under load, flushes then take about a quarter of the time.


class SubscriberSocket(Protocol):
    """The part of a ``ClientSocket`` that is needed here."""

    def disconnect(self, reason: str, *, on_purpose: bool = True) -> None: ...


class Subscriber(Protocol):
    """A client that can receive pushes."""

    protocol: int  # the RESP version of its messages
    wants_positions: bool

    @property
    def socket(self) -> SubscriberSocket: ...

    @property
    def user_name(self) -> bytes: ...

    def push(self, message: bytes) -> None:
        """Queue a message without blocking."""


class SubscriptionRequest(NamedTuple):
    """A client's SUBSCRIBE or UNSUBSCRIBE, of any kind."""

    is_subscribe: bool
    kind: SubscriptionKind
    names: Sequence[bytes]  # An UNSUBSCRIBE without names ends all subscriptions of its kind.


# A request, or a function that returns the reply to a PING between two requests.
SubscriptionStep = SubscriptionRequest | Callable[[], bytes]
Message = tuple[SubscriptionKind, bytes, bytes]  # (kind, channel, payload)
Listeners = dict[Subscriber, None]  # an ordered set, oldest subscription first
_NO_LISTENERS: Final[Listeners] = {}


def weigh_compilation(kind: SubscriptionKind, name: bytes) -> int:
    """Return the size of a name, where a byte that is slow to compile counts REGEX_WEIGHT times."""
    slow_bytes = len(find_regex_part(name)) if kind is SubscriptionKind.PATTERN else 0
    return len(name) + (REGEX_WEIGHT - 1) * slow_bytes


def check_compilation(subscriptions: Iterable[Subscription]) -> None:
    """Raise TooLargeError if compiling these patterns in one log entry would stall the nodes."""
    parts = {find_regex_part(n) for kind, n in subscriptions if kind is SubscriptionKind.PATTERN}
    if sum(map(len, parts)) > REGEX_BYTES_MAX:
        raise TooLargeError(
            f"patterns with ?, [ or \\ may differ in {REGEX_BYTES_MAX} bytes at most after their first "
            "wildcard: subscribe to fewer at a time, and wait for their confirmations"
        )


def _weigh(kind: SubscriptionKind, name: bytes) -> int:
    """Return how much a subscription counts against NAMES_BYTES_MAX."""
    weight = PATTERN_WEIGHT if kind is SubscriptionKind.PATTERN else 1
    return weight * weigh_compilation(kind, name) + NAME_OVERHEAD_BYTES


class PubSub:
    """All subscriptions on a node."""

    def __init__(self, lock: AbstractContextManager[object], clock: Clock, loop: EventLoop) -> None:
        """``lock`` must be reentrant."""
        self._clock = clock
        # Guards the fields below, and is held while messages are pushed.
        self._lock = lock
        self._listeners: Mapping[SubscriptionKind, dict[bytes, Listeners]] = {
            kind: {} for kind in SubscriptionKind
        }
        # The reverse index: each client's channels and patterns. It holds only clients that have a
        # subscription.
        self._names: dict[Subscriber, Mapping[SubscriptionKind, dict[bytes, None]]] = {}
        self._names_bytes: Counter[Subscriber] = Counter()
        # A client with several matching patterns must get its copies of a message in the same order
        # on every node. So the patterns are sorted before they are used.
        self._patterns: dict[bytes, Matcher] = {}
        self._are_patterns_sorted = True
        # Clients that were told to move to another node, and get no more messages here.
        self._detached: set[Subscriber] = set()
        # The unsent messages, in order, as (subscribers, messages) pairs. The sets of subscribers
        # are not copies, so flush this list before any subscription changes.
        self._deferred: list[tuple[Listeners, list[Sequence[bytes]]]] = []
        self._deferred_bytes = 0
        self._next_flush_s = 0.0  # ``flush_soon`` sends nothing before this time.
        self._timer = loop.call_at(math.inf, self.flush_soon)

    def prepare(
        self, subscriber: Subscriber, subscriptions: Sequence[Subscription]
    ) -> dict[bytes, Matcher]:
        """Check new subscriptions, and return their compiled patterns. This may take 0.1 s each.

        Raises TooLargeError if a pattern is too long, or the client's subscriptions would exceed
        NAMES_BYTES_MAX.
        """
        new = {(k, name) for k, name in subscriptions if name not in self.list_names(subscriber, k)}
        added_bytes = sum(_weigh(kind, name) for kind, name in new)
        if self._names_bytes[subscriber] + added_bytes > NAMES_BYTES_MAX:
            raise TooLargeError(
                f"a client may listen to names of {NAMES_BYTES_MAX} bytes at most, or to patterns of "
                f"{NAMES_BYTES_MAX // PATTERN_WEIGHT}, where one with ?, [ or \\ counts {REGEX_WEIGHT} "
                "times from its first wildcard on: use fewer, or several connections"
            )
        patterns = (name for kind, name in subscriptions if kind is SubscriptionKind.PATTERN)
        return {name: compile_subscribed_glob(name) for name in patterns}

    def execute(
        self,
        subscriber: Subscriber,
        steps: Sequence[SubscriptionStep],
        compiled: Mapping[bytes, Matcher],
        position: bytes = b"",
    ) -> None:
        """Begin and end subscriptions in this order, and send a confirmation of each.

        ``prepare`` must have checked the new ones. ``position`` is sent first. A client forgets it
        with its last subscription, so it is sent again before the next one.
        """
        with self._lock:
            self.flush()
            frames: list[bytes] = []
            for step in steps:
                if callable(step):
                    frames.append(step())
                    continue
                is_subscribe, kind, names = step
                if not frames or subscriber not in self._names:
                    frames.append(position)
                action = b"subscribe" if is_subscribe else b"unsubscribe"
                for name in names or (*self.list_names(subscriber, kind),) or (None,):
                    if name is not None and is_subscribe:
                        self._add_subscription(subscriber, kind, name, compiled)
                    elif name is not None:
                        self._remove_subscription(subscriber, kind, name)
                    frames.append(self._encode_confirmation(subscriber, kind, action, name))
            self.push(subscriber, b"".join(frames))

    def list_ended(
        self, subscriber: Subscriber, requests: Sequence[SubscriptionRequest]
    ) -> list[Subscription]:
        """Return the subscriptions that the client has or begins, and lacks after the requests."""
        begun: dict[SubscriptionKind, dict[bytes, None]] = {kind: {} for kind in SubscriptionKind}
        ended: dict[Subscription, None] = {}
        # The kinds of which an UNSUBSCRIBE without names has ended all earlier subscriptions.
        emptied: set[SubscriptionKind] = set()
        for is_subscribe, kind, names in requests:
            own = () if kind in emptied else self.list_names(subscriber, kind)
            for name in names or (*own, *begun[kind]):
                if is_subscribe:
                    begun[kind][name] = None
                    ended.pop((kind, name), None)
                elif name in own or name in begun[kind]:
                    begun[kind].pop(name, None)
                    ended[kind, name] = None
            if not names:
                emptied.add(kind)
        return [*ended]

    def _add_subscription(
        self,
        subscriber: Subscriber,
        kind: SubscriptionKind,
        name: bytes,
        compiled: Mapping[bytes, Matcher],
    ) -> None:
        if kind is SubscriptionKind.PATTERN and name not in self._patterns:
            self._patterns[name], self._are_patterns_sorted = compiled[name], False
        own = self._names.setdefault(subscriber, {kind: {} for kind in SubscriptionKind})
        if name not in own[kind]:
            own[kind][name] = None
            self._names_bytes[subscriber] += _weigh(kind, name)
        self._listeners[kind].setdefault(name, {})[subscriber] = None

    def remove_subscriber(self, subscriber: Subscriber) -> None:
        """Drop all of a client's subscriptions without confirmations."""
        with self._lock:
            self.flush()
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
        self._names_bytes[subscriber] -= _weigh(kind, name)
        if not any(own.values()):
            del self._names[subscriber], self._names_bytes[subscriber]
        listeners = self._listeners[kind][name]
        del listeners[subscriber]
        if not listeners:
            del self._listeners[kind][name]
            if kind is SubscriptionKind.PATTERN:
                del self._patterns[name]

    def _encode_confirmation(
        self, subscriber: Subscriber, kind: SubscriptionKind, action: bytes, name: bytes | None
    ) -> bytes:
        is_shard = kind is SubscriptionKind.SHARD
        count = self.count(
            subscriber,
            *((kind,) if is_shard else (SubscriptionKind.CHANNEL, SubscriptionKind.PATTERN)),
        )
        return encode_push([kind.value + action, name, count], subscriber.protocol)

    def list_names(self, subscriber: Subscriber, kind: SubscriptionKind) -> Collection[bytes]:
        """Return the names of the client's subscriptions of this kind. The result is not a copy."""
        own = self._names.get(subscriber)
        return own[kind] if own else ()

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

    # ---- Messages ----

    def publish(self, message: Message) -> int:
        """Collect a message for the local subscribers, and return their number.

        The caller holds the lock, and calls ``flush_soon`` after its last message.
        """
        if not self._names:
            return 0
        count = 0
        for listeners, fields in self._match(message):
            self._add_locked(listeners, fields)
            count += len(listeners)
        if self._deferred_bytes > DEFERRED_BYTES_MAX:
            self.flush()
        return count

    def count_copies(self, message: Message) -> Counter[Subscriber]:
        """Return how many times each client would get a message. The caller holds the lock."""
        return Counter(each for listeners, _ in self._match(message) for each in listeners)

    def _match(self, message: Message) -> Iterator[tuple[Listeners, list[bytes]]]:
        """Yield the clients of each subscription that a message matches, and what they get."""
        kind, channel, text = message
        if listeners := self._listeners[kind].get(channel):
            yield listeners, [kind.value + b"message", channel, text]
        if self._patterns and kind is SubscriptionKind.CHANNEL:
            if not self._are_patterns_sorted:
                self._patterns = {name: self._patterns[name] for name in sorted(self._patterns)}
                self._are_patterns_sorted = True
            for pattern, matches in self._patterns.items():
                if matches(channel):
                    listeners = self._listeners[SubscriptionKind.PATTERN][pattern]
                    yield listeners, [b"pmessage", pattern, channel, text]

    def push(self, subscriber: Subscriber, data: bytes) -> None:
        """Send a client something other than a message, after its collected messages."""
        with self._lock:
            self.flush()
            if subscriber not in self._detached:
                subscriber.push(data)

    def flush_soon(self) -> None:
        """Send the collected messages now, or under load within FLUSH_DELAY_S_MAX.

        A flush costs one system call per subscriber, however many messages it carries. So after a
        slow flush of several messages, the next one waits a few times as long, to collect more.
        """
        with self._lock:
            if not self._deferred:
                return
            began_s = self._clock.now_s()
            if began_s < self._next_flush_s:
                self._timer.reschedule(self._next_flush_s)
                return
            has_several = len(self._deferred) > 1 or len(self._deferred[0][1]) > 1
            self.flush()
            now_s = self._clock.now_s()
            if has_several and now_s - began_s >= FLUSH_DELAY_S_MIN:
                delay_s = FLUSH_DELAY_FACTOR * (now_s - began_s)
                self._next_flush_s = now_s + min(delay_s, FLUSH_DELAY_S_MAX)

    def flush(self) -> None:
        """Send the collected messages now."""
        with self._lock:
            self._flush_locked()

    def _add_locked(self, listeners: Listeners, message: Sequence[bytes]) -> None:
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

    # ---- A subscriber that moves between nodes ----

    def detach(self, subscriber: Subscriber, last_push: bytes) -> None:
        """Send a subscriber one last push, and nothing of pub/sub afterwards.

        The client still counts as subscribed, so its commands get the same replies as before.
        """
        with self._lock:
            self.push(subscriber, last_push)
            self._detached.add(subscriber)

    def attach(
        self,
        subscriber: Subscriber,
        subscriptions: Sequence[Subscription],
        compiled: Mapping[bytes, Matcher],
        reply: bytes,
        missed: Iterable[Message],
        skipped_count: int,
    ) -> bool:
        """Add subscriptions without confirmations. Send ``reply``, and then the missed messages.

        Of the pushes for ``missed``, the first ``skipped_count`` are left out. If there are fewer,
        nothing is done, and the result is False.
        """
        own, patterns = set(subscriptions), sorted(compiled.items())
        items: list[list[bytes]] = []
        for kind, channel, text in missed:
            if (kind, channel) in own:
                items.append([kind.value + b"message", channel, text])
            for pattern, matches in patterns if kind is SubscriptionKind.CHANNEL else ():
                if matches(channel):
                    items.append([b"pmessage", pattern, channel, text])
        if len(items) < skipped_count:
            return False
        pushes = [encode_push(each, subscriber.protocol) for each in items[skipped_count:]]
        with self._lock:
            self.push(subscriber, b"".join([reply, *pushes]))
            for kind, name in subscriptions:
                self._add_subscription(subscriber, kind, name, compiled)
        return True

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
