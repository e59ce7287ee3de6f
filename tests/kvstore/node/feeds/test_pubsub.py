"""Pub/Sub: who gets messages, in which order, and what happens to slow subscribers."""

import socket
from contextlib import nullcontext
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.errors import TooLargeError
from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds.pubsub import PubSub, SubscriptionRequest, check_compilation
from kvstore.protocol.keyless_command_checks import CHANNEL_BYTES_MAX
from kvstore.protocol.subscription_kind import SubscriptionKind
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of
from tests.support.processes.cluster import WAIT_TIMEOUT_S, LineConnection


class Listener:
    """A subscriber that keeps each message it is sent, as a list of its fields."""

    def __init__(self, protocol: int = 2) -> None:
        self.protocol = protocol
        self.heard: list[str] = []

    def push(self, message: bytes) -> None:
        lines = message.decode().split("\r\n")
        self.heard.append(" ".join(line for line in lines if line and line[0] not in "*$>"))


@pytest.fixture
def pubsub() -> PubSub:
    return PubSub(nullcontext(), SteppedClock(), Mock())


def subscribe(pubsub: PubSub, client: Any, kind: SubscriptionKind, names: list[bytes]) -> None:
    subscriptions = [(kind, name) for name in names]
    compiled = pubsub.prepare(client, subscriptions)
    pubsub.execute(client, [SubscriptionRequest(True, kind, names)], compiled)


def unsubscribe(pubsub: PubSub, client: Any, kind: SubscriptionKind, names=()) -> None:
    pubsub.execute(client, [SubscriptionRequest(False, kind, names)], {})


def publish(
    pubsub: PubSub, channel: bytes, text: bytes, kind: SubscriptionKind = SubscriptionKind.CHANNEL
) -> int:
    count = pubsub.publish((kind, channel, text))
    pubsub.flush()
    return count


def test_client_receives_messages_only_while_it_is_subscribed(pubsub: PubSub) -> None:
    listener = Listener()

    counts = [publish(pubsub, b"news", b"0")]
    subscribe(pubsub, listener, SubscriptionKind.CHANNEL, [b"news", b"weather"])
    counts.append(publish(pubsub, b"news", b"1"))
    unsubscribe(pubsub, listener, SubscriptionKind.CHANNEL, [b"news"])
    counts.append(publish(pubsub, b"news", b"2"))

    assert counts == [0, 1, 0]
    assert listener.heard == [
        "subscribe news :1 subscribe weather :2",
        "message news 1",
        "unsubscribe news :1",
    ]


def test_subscriber_gets_a_message_once_per_matching_channel_and_pattern(pubsub: PubSub) -> None:
    """As in Redis, where the number of receivers counts such a client several times."""
    listener = Listener()
    subscribe(pubsub, listener, SubscriptionKind.CHANNEL, [b"a1"])
    subscribe(pubsub, listener, SubscriptionKind.PATTERN, [b"a*", b"b*", b"?1"])
    listener.heard.clear()

    assert publish(pubsub, b"a1", b"x") == 3
    assert listener.heard == ["message a1 x pmessage ?1 a1 x pmessage a* a1 x"]


def test_slow_flush_of_several_messages_delays_the_next_one() -> None:
    clock, loop = Mock(), Mock()
    clock.now_s.side_effect = [0.0, 0.001, 0.003, 0.004, 0.004]
    pubsub, listener = PubSub(nullcontext(), clock, loop), Mock(protocol=2)
    subscribe(pubsub, listener, SubscriptionKind.CHANNEL, [b"a"])
    pushes_counts = []

    for _ in range(3):
        pubsub.publish((SubscriptionKind.CHANNEL, b"a", b"1"))
        pubsub.publish((SubscriptionKind.CHANNEL, b"a", b"2"))
        pubsub.flush_soon()
        pushes_counts.append(listener.push.call_count)

    assert pushes_counts == [2, 2, 3]
    loop.call_at().reschedule.assert_called_once_with(0.004)


def test_shard_channels_are_separate_from_channels_and_patterns(pubsub: PubSub) -> None:
    listener = Listener()
    subscribe(pubsub, listener, SubscriptionKind.CHANNEL, [b"a"])
    subscribe(pubsub, listener, SubscriptionKind.PATTERN, [b"*"])
    subscribe(pubsub, listener, SubscriptionKind.SHARD, [b"a"])

    assert publish(pubsub, b"a", b"x", SubscriptionKind.SHARD) == 1
    assert listener.heard[2:] == ["ssubscribe a :1", "smessage a x"]


def test_removed_subscriber_leaves_no_subscriptions_behind(pubsub: PubSub) -> None:
    listener, other = Listener(), Listener(3)
    for kind in SubscriptionKind:
        subscribe(pubsub, listener, kind, [b"a", b"b"])
    subscribe(pubsub, other, SubscriptionKind.PATTERN, [b"a"])

    pubsub.remove_subscriber(listener)
    pubsub.remove_subscriber(listener)

    assert not pubsub.is_subscribed(listener)
    assert [pubsub.names(kind) for kind in SubscriptionKind] == [[], [b"a"], []]
    unsubscribe(pubsub, other, SubscriptionKind.PATTERN)
    assert publish(pubsub, b"a", b"x") == 0


@pytest.mark.parametrize(("form", "count"), [(b"user:%d:[ab]*", 2000), (b"user:%020d:*", 12_000)])
def test_client_may_have_a_pattern_for_each_of_its_users(pubsub: PubSub, form, count) -> None:
    listener, names = Listener(), [form % number for number in range(count)]

    check_compilation((SubscriptionKind.PATTERN, name) for name in names)
    subscribe(pubsub, listener, SubscriptionKind.PATTERN, names)

    assert pubsub.publish((SubscriptionKind.CHANNEL, names[7].replace(b"[ab]", b"a"), b"")) == 1


def test_one_request_may_not_need_many_different_regexes(server: TCPServer) -> None:
    client = RawClient(server)

    client.send_lines("PSUBSCRIBE " + " ".join(f"?{number:0999}" for number in range(20)))

    assert b"subscribe to fewer at a time" in client.file.readline()


def test_subscribe_is_refused_above_the_size_limit_for_channel_names(
    pubsub: PubSub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Subscribing to the same name again, or unsubscribing, must not use up the limit."""
    monkeypatch.setattr("kvstore.node.feeds.pubsub.NAMES_BYTES_MAX", 500)
    listener = Listener()
    for _ in range(100):
        subscribe(pubsub, listener, SubscriptionKind.CHANNEL, [b"a"])
        subscribe(pubsub, listener, SubscriptionKind.PATTERN, [b"b"])
        unsubscribe(pubsub, listener, SubscriptionKind.PATTERN, [b"b"])

    with pytest.raises(TooLargeError):
        subscribe(
            pubsub, listener, SubscriptionKind.PATTERN, [b"%d" % number for number in range(10)]
        )


def test_patterns_have_a_lower_size_limit_than_channel_names(pubsub: PubSub) -> None:
    """Every node matches each message against each pattern."""
    names = [b"%04000d" % number for number in range(1100)]
    subscribe(pubsub, Listener(), SubscriptionKind.CHANNEL, names)

    with pytest.raises(TooLargeError, match="patterns of 4194304"):
        subscribe(pubsub, Listener(), SubscriptionKind.PATTERN, names)


# ---- On connections ------------------------------------------------------------------------------


@pytest.mark.parametrize(("protocol", "mark"), [(2, "*"), (3, ">")])
def test_pubsub_message_is_an_array_in_resp2_and_a_push_in_resp3(
    server: TCPServer, protocol: int, mark: str
) -> None:
    subscriber, publisher = RawClient(server, protocol), RawClient(server)

    subscriber.send_lines("SUBSCRIBE a")
    subscriber.expect(f"{mark}3 $9 subscribe $1 a :1")
    publisher.send_lines("PUBLISH a hello", "PUBLISH b hello")

    publisher.expect(":1 :0")
    subscriber.expect(f"{mark}3 $7 message $1 a $5 hello")


def test_pipelined_replies_and_subscribe_confirmations_keep_their_order(server: TCPServer) -> None:
    client = RawClient(server)

    client.send_lines(
        "SET k v", "GET k", "SUBSCRIBE a", "PING", "UNSUBSCRIBE", "GET k", "UNSUBSCRIBE"
    )

    client.expect("+OK $1 v *3 $9 subscribe $1 a :1 *2 $4 pong $0  *3 $11 unsubscribe $1 a :0")
    client.expect("$1 v *3 $11 unsubscribe $-1 :0")


def test_subscriber_may_run_ordinary_commands_only_in_resp3(server: TCPServer) -> None:
    """In RESP2, a client could mistake a command's reply for a message."""
    client, modern = RawClient(server), RawClient(server, 3)

    client.send_lines("SUBSCRIBE a", "CONFIG GET port", "RESET", "EXISTS k")
    modern.send_lines("SUBSCRIBE b", "EXISTS k", "PUBLISH b x", "PING")

    client.expect("*3 $9 subscribe $1 a :1")
    assert b"-ERR Can't execute 'config|get': only (P|S)SUBSCRIBE" in client.file.readline()
    client.expect("+RESET :0")
    modern.expect(">3 $9 subscribe $1 b :1 :0 >3 $7 message $1 b $1 x :1 +PONG")


def test_publish_inside_a_transaction_reaches_subscribers(
    node: PromptNode, server: TCPServer
) -> None:
    """Celery stores a task's result and announces it in one transaction."""
    subscriber, client = RawClient(server), RawClient(server)
    subscriber.send_lines("SUBSCRIBE a")
    subscriber.expect("*3 $9 subscribe $1 a :1")

    client.send_lines("MULTI", "SET k v", "PUBLISH a k", "GET k", "EXEC")

    subscriber.expect("*3 $7 message $1 a $1 k")
    assert node.store.keys.get(b"k") == b"v", "the write precedes the message"
    client.expect("+OK +QUEUED +QUEUED +QUEUED *3 +OK :1 $1 v")


@pytest.mark.slow
def test_slow_subscriber_gets_every_message_in_order(server: TCPServer) -> None:
    slow, publisher = RawClient(server, 3), RawClient(server)
    slow.send_lines("SUBSCRIBE a")
    slow.expect(">3 $9 subscribe $1 a :1")
    text = "x" * 50_000

    for number in range(200):  # 10 MB, which is more than the socket buffers hold
        publisher.send_lines(f"PUBLISH a {number}{text}")
        publisher.expect(":1")
    slow.send_lines("PING")

    for number in range(200):
        message = f"{number}{text}"
        slow.expect(f">3 $7 message $1 a ${len(message)} {message}")
    slow.expect("+PONG")


def test_subscriber_that_does_not_read_is_cut_off(server: TCPServer) -> None:
    with client_of(server) as client:
        client.config_set("client-output-buffer-limit", "pubsub 1mb 0 0")
    idle, publisher = RawClient(server), RawClient(server)
    idle.send_lines("SUBSCRIBE a")
    idle.expect("*3 $9 subscribe $1 a :1")

    text = "x" * 1_000_000
    for _ in range(25):  # 25 MB exceeds the configured limit, but not the default one.
        publisher.send_lines(f"PUBLISH a {text}")
        publisher.file.readline()

    idle.sock.settimeout(WAIT_TIMEOUT_S)
    with pytest.raises(ConnectionError):
        while idle.sock.recv(100_000):
            pass
        raise ConnectionError


def test_subscriptions_end_when_the_client_quits_or_disconnects(server: TCPServer) -> None:
    polite, rude, client = RawClient(server), RawClient(server), RawClient(server)
    for subscriber in (polite, rude):
        subscriber.send_lines("SUBSCRIBE a")
        subscriber.expect("*3 $9 subscribe $1 a :1")
    polite.send_lines("QUIT")
    polite.expect("+OK")
    rude.sock.shutdown(socket.SHUT_RDWR)

    while True:
        client.send_lines("PUBSUB CHANNELS")
        if client.file.readline() == b"*0\r\n":
            break
        client.file.read(len(b"$1\r\na\r\n"))


def test_overlong_channel_name_is_refused(server: TCPServer) -> None:
    """Each published channel name is matched against every subscribed pattern."""
    name = "n" * (CHANNEL_BYTES_MAX + 1)
    client = RawClient(server)
    for request in (f"PUBLISH {name} x", f"SPUBLISH {name} x", f"SUBSCRIBE a {name}"):
        client.send_lines(request)
        assert b"the name of a channel may have" in client.file.readline()


def test_subscribing_is_refused_unless_the_client_speaks_resp(server: TCPServer) -> None:
    with LineConnection(server.socket.getsockname()) as connection:
        for line in ("SUBSCRIBE news", "MONITOR"):
            assert "needs Redis' protocol" in connection.ask(line)["message"]
        assert connection.ask("PING")["status"] == "OK"
