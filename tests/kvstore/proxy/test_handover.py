"""Subscribers behind ``kv-proxy``, and those of ``kvstore.redis``, while real nodes stop or crash.

Every kind of subscriber listens to every kind of publisher in one run.
"""

import asyncio
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import count

import psutil
import pytest

import kvstore.redis.asyncio
from kvstore.failover.commands import pack
from kvstore.redis import Redis
from kvstore.testing import Cluster
from tests.kvstore.proxy.application import CLOSED, Application
from tests.kvstore.proxy.test_access import files, tls_flags  # noqa: F401
from tests.support.processes.cluster import ANSWER_S, eventually

pytestmark = pytest.mark.cluster

EVENTS = "--notify-keyspace-events=K$"
EVENT_CHANNEL = "__keyspace@0__:counter"
SCRIPT = b"redis.call('SET', 'last', ARGV[1]); return redis.call('PUBLISH', 'c.script', ARGV[1])"
PAUSE_S = 0.002  # a publisher's pause between messages, only to limit the load


def stop(cluster, node) -> None:
    process = psutil.Process(node.pid)
    process.terminate()

    def has_exited() -> bool:
        try:
            return process.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    eventually(has_exited, "the node exits", ANSWER_S)
    cluster.kill(node)


def node_of_subscribers(cluster):
    def has_subscriber(node) -> bool:
        with Application(node.port) as app:
            return b" sub=" in app.ask("CLIENT LIST TYPE pubsub")

    return eventually(lambda: next(filter(has_subscriber, cluster.nodes), None), "a node has them")


class Traffic:
    """Publishers in threads. ``sent`` has each channel's acknowledged payloads, in order."""

    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self.sent: dict[bytes, list[bytes]] = defaultdict(list)
        # Messages whose node closed the connection instead of replying.
        self.unsure: set[tuple[bytes, bytes]] = set()
        self.is_over = threading.Event()
        self._pool, self._futures = pool, []

    def through_proxy(self, port: int) -> None:
        def script(number):
            return pack(b"EVAL", SCRIPT, b"0", number)

        def transaction(number):
            publish = pack(b"PUBLISH", b"c.multi", number)
            return pack(b"MULTI") + pack(b"SET", b"last", number) + publish + pack(b"EXEC")

        for channel, payload, request, replies_count in (
            (b"c.proxy", None, partial(pack, b"PUBLISH", b"c.proxy"), 1),
            (b"c.same", b"same", partial(pack, b"PUBLISH", b"c.same"), 1),
            (b"shard", None, partial(pack, b"SPUBLISH", b"shard"), 1),
            (b"c.script", None, script, 1),
            (b"c.multi", None, transaction, 4),
            (EVENT_CHANNEL.encode(), b"incrby", lambda _: pack(b"INCR", b"counter"), 1),
        ):
            self._start(self._publish, port, channel, payload, request, replies_count)

    def at_nodes(self, nodes) -> None:
        for node in nodes:
            self._start(self._publish_at_node, node.port, b"c." + node.name.encode())

    def _start(self, publish, port, channel, *args) -> None:
        self.sent[channel] = []
        self._futures.append(self._pool.submit(publish, port, channel, *args))

    def _publish(self, port, channel, payload, request, replies_count) -> None:
        with Application(port) as app:
            while not self.is_over.wait(PAUSE_S):
                message = payload or b"%d" % len(self.sent[channel])
                app.sock.sendall(request(message))
                replies = [app.read() for _ in range(replies_count)]
                assert not isinstance(replies[-1], str), replies
                self.sent[channel].append(message)

    def _publish_at_node(self, port, channel) -> None:
        app, numbers = None, count()
        while not self.is_over.wait(PAUSE_S):
            message = b"%d" % next(numbers)
            try:
                app = app or Application(port)
                self.unsure.add((channel, message))
                reply = app.ask(f"PUBLISH {channel.decode()} {message.decode()}")
            except OSError:
                reply = CLOSED
            if isinstance(reply, int):
                self.unsure.remove((channel, message))
                self.sent[channel].append(message)
            elif app is not None:
                app = app.sock.close()
        if app is not None:
            app.sock.close()

    def await_more(self, *, but=None) -> None:
        """Wait until each publisher has sent five more messages, except the one at node ``but``."""
        skipped = but and b"c." + but.name.encode()
        goals = {name: len(sent) + 5 for name, sent in self.sent.items() if name != skipped}

        def has_sent() -> bool:
            for future in self._futures:
                assert not future.done(), future.result()
            return all(len(self.sent[name]) >= goal for name, goal in goals.items())

        eventually(has_sent, "all publish", ANSWER_S)

    def end(self) -> None:
        self.is_over.set()
        for future in self._futures:
            future.result(ANSWER_S)


class Subscriber:
    """Collects messages in a thread, while it sends the commands in ``chatter`` over and over."""

    def __init__(self, app, setup, channels, chatter=()) -> None:
        """``channels`` lists a channel once for each subscription that matches it."""
        self.app, self.channels, self._chatter = app, Counter(channels), chatter
        assert not [reply for reply in app.ask_all(*setup) if isinstance(reply, str)]
        # The received payloads, keyed by the pattern (if any) and the channel.
        self.got: dict[tuple, list[bytes]] = defaultdict(list)
        self.replies: list = []
        self.is_closed = False

    def listen(self) -> None:
        self.app.sock.settimeout(None)
        self.app.send(*self._chatter)
        while (frame := self.app.read()) != CLOSED:
            if isinstance(frame, list) and frame[0].endswith(b"message"):
                self.got[tuple(frame[1:-1])].append(frame[-1])
                continue
            self.replies.append(frame)
            if len(self.replies) % len(self._chatter) == 0:
                self.app.send(*self._chatter)
        self.is_closed = True

    def check(self, traffic: Traffic) -> None:
        def streams():
            return [
                (key[-1], [each for each in got if (key[-1], each) not in traffic.unsure])
                for key, got in [*self.got.items()]
                if key[-1] != b"end"
            ]

        due = sum(len(traffic.sent[name.encode()]) * n for name, n in self.channels.items())
        try:
            eventually(
                lambda: self.is_closed or sum(len(got) for _, got in streams()) >= due,
                "all messages arrive",
                ANSWER_S,
            )
        finally:
            assert not self.is_closed
            assert Counter(name.decode() for name, _ in streams()) == self.channels
            for name, got in streams():
                assert got == traffic.sent[name], name


@pytest.fixture
def pool():
    with ThreadPoolExecutor(500) as threads:
        yield threads


@pytest.fixture
def traffic(pool, stack):
    """Yield the publishers. Teardown closes the sockets, so that the pool's threads can end."""
    publishers = Traffic(pool)
    yield publishers
    publishers.is_over.set()
    stack.close()


def subscribers_of_all_kinds(connect, channels):
    """Return one subscriber of each kind. The last four also keep sending requests."""
    each = [f"SUBSCRIBE {name}" for name in ("end", *channels)]
    limited = ["AUTH ann secret", "SUBSCRIBE c.same", "SUBSCRIBE end"]
    changes = ["PING", "SUBSCRIBE x", "PSUBSCRIBE y*", "UNSUBSCRIBE x", "PUNSUBSCRIBE y*"]
    overlapping = ["SUBSCRIBE c.same", "PSUBSCRIBE c.*", "PSUBSCRIBE c.sam?"]
    return [
        Subscriber(connect(), each, channels),
        Subscriber(connect(), ["HELLO 3", *each], channels),
        Subscriber(connect(), overlapping, [*channels, "c.same", "c.same"]),
        Subscriber(connect(), ["SSUBSCRIBE shard", "SSUBSCRIBE c.same"], ["shard"]),
        Subscriber(connect(), ["PSUBSCRIBE __keyspace@0__:c*"], [EVENT_CHANNEL]),
        Subscriber(connect(), ["HELLO 3", f"SUBSCRIBE {EVENT_CHANNEL}"], [EVENT_CHANNEL]),
        Subscriber(connect(), limited, ["c.same"]),
        Subscriber(connect(), ["HELLO 3", *each], channels, ["BLPOP queue 0"]),
        Subscriber(connect(), ["HELLO 3", "MULTI", "DISCARD", *each], channels, ["BLPOP q 0.01"]),
        Subscriber(connect(), each, channels, changes),
        Subscriber(connect(), ["HELLO 3", *each], channels, ["INCR own"]),
    ]


@pytest.mark.parametrize(
    ("end_node", "stops_count"),
    [
        pytest.param(stop, 1, id="stop"),
        pytest.param(Cluster.kill, 1, id="kill"),
        pytest.param(stop, 4, id="rolling", marks=pytest.mark.exhaustive),
    ],
)
def test_proxied_subscribers_get_each_message_once_when_their_node_ends(
    stack, start_proxy, connect, pool, traffic, end_node, stops_count
):
    cluster = stack.enter_context(Cluster(3, args=[EVENTS]))
    proxy = start_proxy(cluster.nodes)
    operator = connect(proxy)
    assert operator.ask("ACL SETUSER ann on >secret resetchannels &c.same &end +subscribe") == b"OK"
    channels = ["c.proxy", "c.same", "c.script", "c.multi", "c.node1", "c.node2", "c.node3"]
    subscribers = subscribers_of_all_kinds(partial(connect, proxy), channels)
    for each in subscribers:
        pool.submit(each.listen)
    traffic.through_proxy(proxy.port)
    traffic.at_nodes(cluster.nodes)

    for left in reversed(range(stops_count)):
        traffic.await_more()
        end_node(cluster, node := node_of_subscribers(cluster))
        traffic.await_more(but=node)
        if left:
            cluster.restart(node)
    traffic.end()

    for each in subscribers:
        each.check(traffic)
    blocked, _, changing, writing = subscribers[-4:]
    round_of_changes = [[b"pong", b""]] + [
        [kind, name, len(channels) + 1 + more]
        for kind, name, more in (
            *((b"subscribe", b"x", 1), (b"psubscribe", b"y*", 2)),
            *((b"unsubscribe", b"x", 1), (b"punsubscribe", b"y*", 0)),
        )
    ]
    assert all(reply == round_of_changes[n % 5] for n, reply in enumerate([*changing.replies]))
    assert (numbers := [*writing.replies]) == [*range(1, len(numbers) + 1)]
    operator.ask("RPUSH queue job")
    assert eventually(lambda: blocked.replies, "the pop", ANSWER_S) == [[b"queue", b"job"]]


@pytest.mark.exhaustive
def test_hundreds_of_proxied_subscribers_survive_a_graceful_node_stop_over_tls(
    stack,
    start_proxy,
    connect,
    files,  # noqa: F811
):
    cluster = stack.enter_context(Cluster(3, args=tls_flags(files)))
    proxy = start_proxy(cluster.nodes, *tls_flags(files))
    publisher, subscribers = connect(proxy), [connect(proxy) for _ in range(400)]
    for each in subscribers:
        each.ask("SUBSCRIBE news")
    process, sent_count = psutil.Process(cluster.nodes[0].pid), 0

    process.terminate()
    while process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
        publisher.ask_all("PUBLISH news same", "BLPOP pause 0.02")
        sent_count += 1
    publisher.ask("PUBLISH news end")

    for each in subscribers:
        assert [each.read()[2] for _ in range(sent_count + 1)] == [b"same"] * sent_count + [b"end"]


@pytest.mark.exhaustive
def test_slow_subscriber_sees_no_lost_or_duplicate_messages_when_its_node_stops(
    stack, start_proxy, connect
):
    """The subscriber lags by more than the sockets buffer, so the node still holds some messages."""
    cluster = stack.enter_context(Cluster(3))
    subscriber, publisher = connect(start_proxy(cluster.nodes)), connect(cluster.nodes[0])
    subscriber.ask("SUBSCRIBE news")
    messages = [f"{number}:" + "x" * 100_000 for number in range(260)]
    for message in messages[:250]:
        assert publisher.ask(f"PUBLISH news {message}") == 1

    stop(cluster, cluster.nodes[0])
    connect(cluster.nodes[1]).ask_all(*(f"PUBLISH news {each}" for each in messages[250:]))

    assert all(subscriber.read()[2] == message.encode() for message in messages)


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["lost reply", "refused once", "restarted", "revoked"])
def test_subscriber_never_silently_misses_a_message_while_moving_to_another_node(
    stack, start_proxy, connect, make_link, fault
):
    cluster = stack.enter_context(Cluster(3))
    link = make_link(cluster.nodes[1])
    proxy = start_proxy([cluster.nodes[0], link])
    subscriber, operator = connect(proxy), connect(cluster.nodes[2])
    operator.ask("ACL SETUSER ann on >secret &news +@all")
    subscriber.ask_all("AUTH ann secret", "SUBSCRIBE news")
    publish = partial(operator.ask, "PUBLISH news between")
    if fault == "lost reply":
        link.lose_reply(b"RESUBSCRIBE", publish)
    elif fault == "refused once":
        link.hold_request(b"RESUBSCRIBE", publish, b"-GONE no\r\n")
    elif fault == "revoked":
        link.hold_request(b"RESUBSCRIBE", partial(operator.ask, "ACL SETUSER ann resetchannels"))
    else:  # the other nodes restart, and so lose their message backlogs
        link.hold_request(b"RESUBSCRIBE", lambda: has_restarted.wait(ANSWER_S))
    has_restarted = threading.Event()

    stop(cluster, cluster.nodes[0])
    for node in cluster.nodes[1:] if fault == "restarted" else ():
        cluster.restart(node)
    has_restarted.set()

    if fault in ("restarted", "revoked"):
        assert subscriber.read_to_end() == []
        assert "no node can continue the subscriptions" in proxy.log()
    else:
        assert subscriber.read() == [b"message", b"news", b"between"]
        publish()
        operator.ask("PUBLISH news end")
        assert [subscriber.read()[2] for _ in range(2)] == [b"between", b"end"]


@pytest.mark.exhaustive
def test_proxy_disconnects_a_client_whose_subscription_cannot_move_to_another_node(
    stack, start_proxy, connect
):
    cluster = stack.enter_context(Cluster(3))
    proxy = start_proxy(cluster.nodes)
    others = [connect(proxy) for _ in range(2)]
    for app, line in zip(others, ("MONITOR", "FOLLOW *"), strict=True):
        app.ask_all("HELLO 3", "SUBSCRIBE news", line)

    stop(cluster, cluster.nodes[0])

    for app in others:
        app.read_to_end()


@pytest.mark.exhaustive
@pytest.mark.parametrize("protocol", [2, 3])
def test_client_library_subscribers_get_each_message_once_across_a_graceful_node_stop(
    stack, pool, traffic, protocol
):
    cluster = stack.enter_context(Cluster(3))
    got: list[list[bytes]] = [[], []]
    is_over = threading.Event()
    stack.callback(is_over.set)

    def listen() -> None:
        client = Redis.from_url(cluster.url, protocol=protocol)
        with closing(client), client.pubsub(ignore_subscribe_messages=True) as pubsub:
            pubsub.subscribe("c.node3", "end")
            while not is_over.is_set():
                if (message := pubsub.get_message(timeout=0.05)) and message["channel"] != b"end":
                    got[0].append(message["data"])

    async def listen_async() -> None:
        client = kvstore.redis.asyncio.Redis.from_url(cluster.url, protocol=protocol)
        async with client, client.pubsub(ignore_subscribe_messages=True) as pubsub:
            await pubsub.psubscribe("c.node[3]")
            await pubsub.subscribe("end")
            while not is_over.is_set():
                message = await pubsub.get_message(timeout=0.05)
                if message and message["channel"] != b"end":
                    got[1].append(message["data"])

    futures = pool.submit(listen), pool.submit(asyncio.run, listen_async())
    with Application(cluster.nodes[0].port) as operator:
        eventually(lambda: operator.ask("PUBLISH end ignored") == 2, "both subscribe", ANSWER_S)
    traffic.at_nodes(cluster.nodes[2:])
    traffic.await_more()

    stop(cluster, cluster.nodes[0])
    traffic.await_more()
    traffic.end()

    sent = traffic.sent[b"c.node3"]
    eventually(lambda: all(sent[-1] in each for each in got), "the last message", ANSWER_S)
    is_over.set()
    for future in futures:
        future.result(ANSWER_S)
    assert got == [sent, sent]
