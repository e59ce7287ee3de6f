"""Publishers and subscribers. Each subscriber must get each message once and in order.

The only exceptions are those in docs/COMMANDS.md ("Pub/sub") and docs/PROXY.md ("What the proxy
can't hide").
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from itertools import count

import redis

from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.cluster import poll_until
from tests.simulated.whole_system.connections import Error
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.limits import BACKLOG_SHARE, Harm, Limit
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
_COMMANDS = ("SUBSCRIBE", "PUBLISH"), ("PSUBSCRIBE", "PUBLISH"), ("SSUBSCRIBE", "SPUBLISH")


def may_miss_messages(client: Client, began_s: float, ended_s: float) -> bool:
    return client.may_suffer(Harm.MISSED_MESSAGE, began_s, ended_s)


def check_close(client: Client, what: str, error: Exception, since_s: float, harm: Harm) -> None:
    """Fail the run for a listener's closed connection, unless an injected fault explains the close."""
    history.note(f"{what} {client} got {error!r}", 1)
    # A cache with REDIRECT may also be closed if an invalidation may have been lost.
    if "REDIRECT" in what:
        harm |= Harm.MISSED_MESSAGE
    # A timeout is no close: the listener has given up on a request, as during CLIENT PAUSE ALL.
    if isinstance(error, TimeoutError):
        harm |= Harm.HOLD
    if not (client.may_suffer(harm, since_s) or client.may_get_error(error, since_s)):
        text = f"{what} {client} was closed for no reason that the manual names: {error}"
        client.report("close", f"{text}, {history.now_s - since_s:.0f} s behind", since_s)


class Subscribers(Workload):
    """One publisher that sometimes sends a burst, and subscribers, some of which are slow."""

    chance = 0.55

    def start(self) -> None:
        self._subscribe, self._publish = self.rng.choice(_COMMANDS)
        # The start and end time of each message's PUBLISH, or None if it has not succeeded.
        self._published: list[tuple[float, float] | None] = []
        self._newest: dict[Client, int] = {}
        self._slow_until_s = 0.0
        self._publisher = self.spawn(self._publish_all, (Route.NODE, *HIDING_ROUTES))
        for _ in range(self.rng.randint(2, 4)):
            is_slow = self.rng.random() < 0.35
            routes = BARE_ROUTES if is_slow else (*BARE_ROUTES, Route.LIBRARY)
            self._newest[self.spawn(partial(self._listen, is_slow), routes, listens=True)] = -1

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
            limits = {each.limit for each in trouble.list_excuses(burst.began_s, burst.ended_s)}
            # All channels share one backlog, so the burst also hits other workloads' subscribers.
            return Limit.MOVE in limits and other is not client and can_move(other)

        is_too_much = 0 < BACKLOG_SHARE * setup.memory_bytes_max < size_bytes
        harms = Harm.MISSED_MESSAGE | Harm.CLOSED_SUBSCRIPTION if is_too_much else Harm.NONE
        with trouble.add(Excuse(Limit.BACKLOG, may_outrun_backlog, harms)) as burst:
            for _ in range(size_bytes // LARGE_BYTES // 25):
                self._send(client, 25, LARGE_BYTES)

    def _send(self, client: Client, count: int, size_bytes: int) -> None:
        first, began_s = len(self._published), history.now_s
        texts = [f"{first + each} ".ljust(size_bytes) for each in range(count)]
        self._published += [None] * count
        for at, answer in enumerate(
            client.pipeline([(self._publish, self.name, t) for t in texts])
        ):
            self._published[first + at] = (began_s, history.now_s) if answer.is_done else None

    def _listen(self, is_slow: bool, client: Client) -> None:
        what = "a slow subscriber" if is_slow else "a subscriber"
        read = self._read_by_library if client.route is Route.LIBRARY else self._read_bare
        while True:
            subscribed_s, last, since_s = None, -1, history.now_s
            # The number of the last message before the latest confirmation of the subscription.
            before_confirmation = -1
            try:
                for text in read(client):
                    if text is None:  # None stands for a confirmation of the subscription.
                        subscribed_s = history.now_s if subscribed_s is None else subscribed_s
                        before_confirmation = last
                        continue
                    number = int(text)
                    if number == last and number != before_confirmation:
                        self._check_repeat(client, number)
                    self._check_sequence(client, subscribed_s, last, number)
                    last = self._newest[client] = max(last, number)
                    client.heard_s = history.now_s
                    since_s = (self._published[number] or [since_s])[0]
                    if is_slow and len(text) >= LARGE_BYTES:
                        time.sleep(max(0, min(SLOW_PAUSE_S, self._slow_until_s - history.now_s)))
            except (OSError, redis.RedisError) as error:
                if subscribed_s is not None:
                    check_close(client, what, error, since_s, Harm.CLOSED_SUBSCRIPTION)
                time.sleep(0.5)

    def _read_bare(self, client: Client) -> Iterator[bytes | None]:
        with client.connect_bare() as connection:
            connection.call("HELLO", client.protocol)
            connection.send(self._subscribe, self.name)
            while not isinstance(message := connection.read(), Error):
                yield message[-1] if message[0].endswith(b"message") else None
            raise ConnectionError(message)

    def _read_by_library(self, client: Client) -> Iterator[bytes | None]:
        with closing(client.open_redis().pubsub()) as pubsub:
            getattr(pubsub, self._subscribe.lower())(self.name)
            for message in pubsub.listen():
                yield message["data"] if message["type"].endswith("message") else None

    def _check_repeat(self, client: Client, number: int) -> None:
        """Check a message that one subscription has received twice."""
        # Only kv-proxy and kvstore.redis may resend a PUBLISH.
        if not self._publisher.route.hides_failures:
            history.fail("at most once", f"a subscriber {client} got message {number} twice")

    def _check_sequence(self, client: Client, subscribed_s: float, last: int, number: int) -> None:
        for other in range(last + 1, number) if number > last else [number]:
            times = self._published[other]
            if times is None or times[0] < subscribed_s:
                continue
            span = times[0] - 1, times[1] + DELIVERY_S_MAX
            if not (may_miss_messages(client, *span) or may_miss_messages(self._publisher, *span)):
                wrong = "missed" if number > last else f"got, after message {last},"
                history.fail(
                    "silence", f"a subscriber {client} {wrong} message {other} of {times[0]:.3f} s"
                )
                return

    def check(self) -> None:
        time.sleep(max(0.0, self._slow_until_s - history.now_s))
        first = len(self._published)

        def have_all_heard() -> bool:
            self._published.append(None)
            self.call(self._publish, self.name, len(self._published) - 1)
            return all(n >= first or self.may_be_deaf(c) for c, n in self._newest.items())

        poll_until(have_all_heard, SILENCE_S_MAX, 0.5)
        for client, newest in self._newest.items():
            if newest < first:
                self.report_silence("a subscriber", client, "messages are published")


class Replies(Workload):
    """Clients that subscribe for one message and unsubscribe again, as Celery does for a result."""

    chance = 0.3
    # Extra rounds around a fault, to race with a node's handover of its clients.
    BUSY_ROUNDS = 12

    def start(self) -> None:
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
        if sender.call("PUBLISH", channel, "done").is_done:
            connection.sock.settimeout(DELIVERY_S_MAX)
            try:
                connection.read()
            except TimeoutError:
                if not any(
                    may_miss_messages(c, began_s - 1, history.now_s) for c in (client, sender)
                ):
                    history.fail("silence", f"a changing subscriber {client} missed its message")
            connection.sock.settimeout(client.timeout_s)
        connection.send("UNSUBSCRIBE", channel)
        while (reply := connection.read())[0] != b"unsubscribe":
            if isinstance(reply, Error):
                raise ConnectionError(reply)
