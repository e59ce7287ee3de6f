"""Publishers and subscribers. While its connection is open, a subscriber gets each message once.

All subscribers get the messages in one order, which is that of the writes. No fault excuses a gap. A
fault can only close a connection, where the manual says so.
"""

import math
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice, pairwise

import redis

from kvstore.version import PROGRAM
from tests.simulated.whole_system.clients import Answer, Client, Outcome, Route
from tests.simulated.whole_system.cluster import poll_until
from tests.simulated.whole_system.connections import Error
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.limits import BACKLOG_SHARE, Harm, Limit
from tests.simulated.whole_system.site import Site
from tests.simulated.whole_system.trouble import Excuse, can_move
from tests.simulated.whole_system.workloads.base import (
    BARE_ROUTES,
    HIDING_ROUTES,
    SILENCE_S_MAX,
    Workload,
)

LARGE_BYTES = 4000
# After a burst, a slow subscriber pauses for SLOW_PAUSE_S per large message, for up to SLOW_FOR_S.
SLOW_PAUSE_S, SLOW_FOR_S = 10.0, 80.0
DELIVERY_S_MAX = 5.0
# After this many messages, a subscriber changes some other subscriptions without waiting.
MESSAGES_BETWEEN_CHANGES = 10
_OTHER_SUBSCRIPTIONS = "SUBSCRIBE", "UNSUBSCRIBE", "PSUBSCRIBE", "PUNSUBSCRIBE"
_COMMANDS = ("SUBSCRIBE", "PUBLISH"), ("PSUBSCRIBE", "PUBLISH"), ("SSUBSCRIBE", "SPUBLISH")
# Each message is also appended to a list, in the same script or transaction.
_APPEND_AND_PUBLISH = "redis.call('RPUSH', KEYS[1], ARGV[3]) return redis.call(unpack(ARGV))"


def excuse_old_level(site: Site) -> None:
    """If a release has founded the cluster, excuse what a broadcast may do, until the level rises."""
    if not site.founding_release:
        return
    harms = Harm.MISSED_MESSAGE | Harm.CLOSED_SUBSCRIPTION
    excuse = site.trouble.add(Excuse(Limit.OLD_LEVEL, harms=harms))

    def has_risen() -> bool:
        return all(node.status()["level"] == PROGRAM.level for node in site.cluster.data_nodes)

    def end_excuse() -> None:
        poll_until(has_risen, math.inf, 1.0)
        excuse.end()

    Program(site.apps[0], "level", end_excuse)


def check_close(client: Client, what: str, error: Exception, since_s: float, harm: Harm) -> None:
    """Fail the run for a listener's closed connection, unless an injected fault explains the close."""
    history.note(f"{what} {client} got {error!r}", 1)
    # A cache with REDIRECT may also be closed if an invalidation may have been lost. A proxy
    # moves both of its connections in time.
    if "REDIRECT" in what and not client.route.hides_failures:
        harm |= Harm.LOST_INVALIDATION
    # A timeout is no close: the listener has given up on a request, as during CLIENT PAUSE ALL.
    if isinstance(error, TimeoutError):
        harm |= Harm.HOLD
    if not (client.may_suffer(harm, since_s) or client.may_get_error(error, since_s)):
        text = f"{what} {client} was closed for no reason that the manual names: {error}"
        client.report("close", f"{text}, {history.now_s - since_s:.0f} s behind", since_s)


@dataclass
class Message:
    """One attempt to publish. Its text is its number, which is its index in the list of all."""

    pipeline: int  # The number of the first message of its pipeline.
    began_s: float
    ended_s: float = math.inf
    answer: Answer = Answer(Outcome.UNKNOWN, None)  # noqa: RUF009 - it is immutable


@dataclass
class Subscription:
    """What one connection has received."""

    client: Client
    began_s: float
    confirmed_s: float = math.inf
    numbers: list[int] = field(default_factory=list)


class Subscribers(Workload):
    """Publishers, one of which sometimes sends a burst, and subscribers, some of which are slow."""

    chance = 0.55

    def start(self) -> None:
        excuse_old_level(self.site)
        self._subscribe, self._publish = self.rng.choice(_COMMANDS)
        self._messages: list[Message] = []
        self._subscriptions: list[Subscription] = []
        self._appended: list[int] = []
        self._newest: dict[Client, int] = {}
        self._slow_until_s = 0.0
        routes = Route.NODE, *HIDING_ROUTES
        self.spawn(self._publish_all, routes)
        self.spawn(self._append_and_publish_all, routes)
        self.spawn(self._append_and_publish_all, routes)
        for _ in range(self.rng.randint(2, 4)):
            is_slow = self.rng.random() < 0.35
            routes = BARE_ROUTES if is_slow else (*BARE_ROUTES, Route.LIBRARY)
            self._newest[self.spawn(partial(self._listen, is_slow), routes, listens=True)] = -1

    def _append_and_publish_all(self, client: Client) -> None:
        while self.think():
            number = len(self._messages)
            self._messages.append(message := Message(number, history.now_s))
            publish = self._publish, self.name, number
            if self.rng.random() < 0.5:
                message.answer = client.call("EVAL", _APPEND_AND_PUBLISH, 1, self.name, *publish)
            else:
                commands = [("RPUSH", self.name, number), publish]
                message.answer = client.pipeline(commands, is_transaction=True)[-1]
            message.ended_s = history.now_s

    def _publish_all(self, client: Client) -> None:
        burst_at = self.rng.choice((None, 1, 1, 10))
        for step in count():
            if not self.think():
                return
            if step == burst_at:
                self._send_burst(client)
            self._send(client, 1, 0)

    def _send_burst(self, client: Client) -> None:
        """Publish more than all socket buffers hold, but far less than a subscriber's output limit."""
        history.note("a burst of messages", 1)
        setup, trouble = self.site.setup, self.site.trouble
        self._slow_until_s = history.now_s + setup.shorten(SLOW_FOR_S, 8)
        size_bytes = 5 * setup.buffer_bytes + (256 << 10)

        def may_outrun_backlog(other: Client) -> bool:
            # A slow subscriber may have to move long after the burst, while it still reads that.
            limits = {each.limit for each in trouble.list_excuses(burst.began_s)}
            has_moved = bool(limits & {Limit.MOVE, Limit.FAILOVER})
            # All channels share one backlog, so the burst also hits other workloads' subscribers.
            return has_moved and other is not client and can_move(other)

        is_too_much = 0 < BACKLOG_SHARE * setup.memory_bytes_max < size_bytes
        harms = Harm.CLOSED_SUBSCRIPTION if is_too_much else Harm.NONE
        with trouble.add(Excuse(Limit.BACKLOG, may_outrun_backlog, harms)) as burst:
            for _ in range(size_bytes // LARGE_BYTES // 25):
                self._send(client, 25, LARGE_BYTES)

    def _send(self, client: Client, count: int, size_bytes: int) -> None:
        first = len(self._messages)
        messages = [Message(first, history.now_s) for _ in range(count)]
        self._messages += messages
        texts = [f"{first + each} ".ljust(size_bytes) for each in range(count)]
        answers = client.pipeline([(self._publish, self.name, text) for text in texts])
        for message, answer in zip(messages, answers, strict=True):
            message.answer, message.ended_s = answer, history.now_s

    def _listen(self, is_slow: bool, client: Client) -> None:
        what = "a slow subscriber" if is_slow else "a subscriber"
        read = self._read_by_library if client.route is Route.LIBRARY else self._read_bare
        while True:
            since_s = history.now_s
            self._subscriptions.append(subscription := Subscription(client, since_s))
            try:
                for text in read(client):
                    if text is None:  # None stands for a confirmation of the subscription.
                        subscription.confirmed_s = min(subscription.confirmed_s, history.now_s)
                        continue
                    subscription.numbers.append(number := int(text))
                    self._newest[client] = max(self._newest[client], number)
                    client.heard_s, since_s = history.now_s, self._messages[number].began_s
                    if is_slow and len(text) >= LARGE_BYTES:
                        time.sleep(max(0, min(SLOW_PAUSE_S, self._slow_until_s - history.now_s)))
            except (OSError, redis.RedisError) as error:
                if subscription.confirmed_s < math.inf and self._is_kept(client, since_s):
                    check_close(client, what, error, since_s, Harm.CLOSED_SUBSCRIPTION)
                time.sleep(0.5)

    def _is_kept(self, client: Client, since_s: float) -> bool:
        """Whether any node can still have the messages since then. A restart empties its backlog."""
        nodes = self.site.cluster.data_nodes
        has_lasted = any(node.is_running and node.started_s < since_s for node in nodes)
        return has_lasted or not can_move(client)

    def _read_bare(self, client: Client) -> Iterator[bytes | None]:
        with client.connect_bare() as connection:
            connection.call("HELLO", client.protocol)
            connection.send(self._subscribe, self.name)
            if isinstance(confirmation := connection.read(), Error):
                raise ConnectionError(confirmation)
            yield None
            for number in count(1):
                # An error is the reply to one of the other subscriptions below.
                while isinstance(frame := connection.read(), Error) or b"subscribe" in frame[0]:
                    pass
                yield frame[-1]
                if number % MESSAGES_BETWEEN_CHANGES == 0:
                    for _ in range(self.rng.randint(1, 6)):
                        command = self.rng.choice(_OTHER_SUBSCRIPTIONS)
                        connection.send(command, f"other{self.rng.randrange(2)}")

    def _read_by_library(self, client: Client) -> Iterator[bytes | None]:
        with closing(client.open_redis().pubsub()) as pubsub:
            getattr(pubsub, self._subscribe.lower())(self.name)
            for message in pubsub.listen():
                yield message["data"] if message["type"].endswith("message") else None

    def check(self) -> None:
        time.sleep(max(0.0, self._slow_until_s - history.now_s))
        first = len(self._messages)

        def have_all_heard() -> bool:
            number = len(self._messages)
            self._messages.append(Message(number, history.now_s))
            self.call(self._publish, self.name, number)
            return all(n >= first or self.may_be_deaf(c) for c, n in self._newest.items())

        poll_until(have_all_heard, SILENCE_S_MAX, 0.5)
        for client, newest in self._newest.items():
            if newest < first:
                self.report_silence("a subscriber", client, "messages are published")
        self._appended = [int(each) for each in self.call("LRANGE", self.name, 0, -1)]

    def check_history(self) -> None:
        # Each message's successor in the one order, as the first subscriber to see both got them.
        successors: dict[int, int] = {}
        for subscription in self._subscriptions:
            client = subscription.client
            numbers = [each for each in subscription.numbers if self._is_judged(client, each)]
            for fault in self._list_faults(subscription, numbers, successors):
                history.fail("messages", f"a subscriber {client} {fault}")
                return

    def _is_judged(self, client: Client, number: int) -> bool:
        began_s = self._messages[number].began_s
        return not client.may_suffer(Harm.MISSED_MESSAGE, began_s, began_s)

    def _list_faults(
        self, subscription: Subscription, numbers: list[int], successors: dict[int, int]
    ) -> Iterator[str]:
        """Compare what one connection got with the publishers, the others, and the list."""
        places = {number: place for place, number in enumerate(numbers)}
        if len(places) < len(numbers):
            yield f"got message {next(n for p, n in enumerate(numbers) if places[n] != p)} twice"
        for number in numbers:
            message = self._messages[number]
            if message.answer.outcome is Outcome.REFUSED:
                yield f"got message {number}, which was refused"
            if message.ended_s < subscription.began_s and message.answer.is_done:
                yield f"got message {number}, which was published before it subscribed"
            if subscription.confirmed_s < message.began_s and message.answer.value == 0:
                yield f"got message {number}, whose publisher was told that nobody got it"
        for number, successor in pairwise(numbers):
            if successors.setdefault(number, successor) != successor:
                yield f"got {successor} after message {number}, and another {successors[number]}"
        yield from self._list_gaps(subscription, places)
        written = set(self._appended)
        heard = [each for each in numbers if each in written]
        if heard != [each for each in self._appended if each in places]:
            yield "got the messages in another order than that of the writes"

    def _list_gaps(self, subscription: Subscription, places: dict[int, int]) -> Iterator[str]:
        """Find acknowledged messages that did not come before one that was published later."""
        for number, message in enumerate(self._messages):
            is_due = message.answer.is_done and subscription.confirmed_s < message.began_s
            if is_due and self._is_judged(subscription.client, number):
                for other in islice(places, places.get(number)):
                    later = self._messages[other]
                    is_behind = later.pipeline == message.pipeline and other > number
                    if is_behind or later.began_s > message.ended_s:
                        yield f"got message {other} without {number} of {message.began_s:.3f} s"


class Replies(Workload):
    """Clients that subscribe for one message and unsubscribe again, as Celery does for a result."""

    chance = 0.3
    # Extra rounds around a fault, to race with a node's handover of its clients.
    BUSY_ROUNDS = 12

    def start(self) -> None:
        excuse_old_level(self.site)
        self._channels = count()
        for _ in range(self.rng.randint(4, 8)):
            self.spawn(self._run, (Route.NODE, Route.PROXY, Route.PROXY, Route.PROXY), 30.0)

    def _run(self, client: Client) -> None:
        sender = Client(self.site, self.rng, client.machine, Route.PROXY, None)
        while self.is_running:
            since_s = None
            try:
                with client.connect_bare() as connection:
                    while self.think():
                        began_s = history.now_s
                        self._ask(client, connection, sender)
                        for _ in range(self.BUSY_ROUNDS * self.site.rush.is_set()):
                            time.sleep(self.rng.uniform(0, 0.003 * self.site.setup.slowdown))
                            self._ask(client, connection, sender)
                        client.record_reply(since_s or began_s, began_s)
                        since_s = began_s
            except OSError as error:
                is_close = since_s is not None and not isinstance(error, TimeoutError)
                if is_close and not client.may_have_been_idle(since_s, began_s):
                    check_close(
                        client, "a changing subscriber", error, since_s, Harm.CLOSED_SUBSCRIPTION
                    )
                time.sleep(0.5)

    def _ask(self, client: Client, connection, sender: Client) -> None:
        channel, began_s = f"{self.name}:{next(self._channels)}", history.now_s
        if isinstance(reply := connection.call("SUBSCRIBE", channel), Error):
            raise ConnectionError(reply)
        answer, has_message = sender.call("PUBLISH", channel, "done"), False
        is_judged = not client.may_suffer(Harm.MISSED_MESSAGE, began_s)
        if answer.is_done:
            published_s = history.now_s
            connection.sock.settimeout(DELIVERY_S_MAX)
            with suppress(TimeoutError):
                has_message = bool(connection.read())
            connection.sock.settimeout(client.timeout_s)
            if is_judged and not has_message:
                client.check_wait("a message", published_s)
        connection.send("UNSUBSCRIBE", channel)
        while (reply := connection.read())[0] != b"unsubscribe":
            if isinstance(reply, Error):
                raise ConnectionError(reply)
            has_message = True
        if is_judged and answer.is_done and not (has_message and answer.value):
            text = f"a changing subscriber {client} missed its message, or was not counted"
            history.fail("messages", text)
