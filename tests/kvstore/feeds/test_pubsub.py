"""Messages: who gets them, in which order, and what becomes of those who do not read them."""

from __future__ import annotations

import socket
from contextlib import nullcontext

import pytest

from kvstore.errors import TooLargeError
from kvstore.feeds.pubsub import Kind, PubSub
from kvstore.protocol.request_checks import CHANNEL_BYTES_MAX
from kvstore.server.listener import TCPServer
from kvstore.version import PROGRAM
from tests.support.cluster import PATIENCE_S, LineConnection
from tests.support.prompt_node import PromptNode, Talk, agree_on, client_of


class Listener:
    """A subscriber that keeps what it is sent, each message as its words."""

    def __init__(self, protocol: int = 2) -> None:
        self.protocol = protocol
        self.heard: list[str] = []

    def push(self, message: bytes) -> None:
        lines = message.decode().split("\r\n")
        self.heard.append(" ".join(line for line in lines if line and line[0] not in "*$>"))


@pytest.fixture
def pubsub() -> PubSub:
    return PubSub(nullcontext())


def test_subscriber_hears_what_comes_between_its_confirmations(pubsub: PubSub) -> None:
    """So a client knows from when on it misses nothing."""
    listener = Listener()

    counts = [pubsub.publish(b"news", b"0")]
    pubsub.subscribe(listener, Kind.CHANNEL, [b"news", b"weather"])
    counts.append(pubsub.publish(b"news", b"1"))
    pubsub.unsubscribe(listener, Kind.CHANNEL, [b"news"])
    counts.append(pubsub.publish(b"news", b"2"))

    assert counts == [0, 1, 0]
    assert listener.heard == [
        *("subscribe news :1", "subscribe weather :2"),
        "message news 1",
        "unsubscribe news :1",
    ]


def test_message_comes_once_for_the_channel_and_for_each_pattern(pubsub: PubSub) -> None:
    """As in Redis, where the number of receivers counts such a client several times."""
    listener = Listener()
    pubsub.subscribe(listener, Kind.CHANNEL, [b"a1"])
    pubsub.subscribe(listener, Kind.PATTERN, [b"a*", b"b*", b"?1"])
    listener.heard.clear()

    assert pubsub.publish(b"a1", b"x") == 3
    assert listener.heard == ["message a1 x", "pmessage a* a1 x", "pmessage ?1 a1 x"]


def test_shard_channels_are_apart(pubsub: PubSub) -> None:
    """They have their own names and their own count; patterns do not match them."""
    listener = Listener()
    pubsub.subscribe(listener, Kind.CHANNEL, [b"a"])
    pubsub.subscribe(listener, Kind.PATTERN, [b"*"])
    pubsub.subscribe(listener, Kind.SHARD, [b"a"])

    assert pubsub.publish(b"a", b"x", Kind.SHARD) == 1
    assert listener.heard[2:] == ["ssubscribe a :1", "smessage a x"]


def test_nothing_is_left_of_a_subscriber_that_leaves(pubsub: PubSub) -> None:
    """A server sees millions of them come and go."""
    listener, other = Listener(), Listener(3)
    for kind in Kind:
        pubsub.subscribe(listener, kind, [b"a", b"b"])
    pubsub.subscribe(other, Kind.PATTERN, [b"a"])

    pubsub.leave(listener)
    pubsub.leave(listener)

    assert not pubsub.is_listening(listener)
    assert [pubsub.names(kind) for kind in Kind] == [[], [b"a"], []]
    pubsub.unsubscribe(other, Kind.PATTERN)
    assert pubsub.publish(b"a", b"x") == 0


def test_subscriber_when_it_listens_to_too_much_then_refused(
    pubsub: PubSub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each name takes memory here. What it listens to already is no more, however often it asks."""
    monkeypatch.setattr("kvstore.feeds.pubsub.NAMES_BYTES_MAX", 500)
    listener = Listener()
    for _ in range(100):
        pubsub.subscribe(listener, Kind.CHANNEL, [b"a"])
        pubsub.subscribe(listener, Kind.PATTERN, [b"b"])
        pubsub.unsubscribe(listener, Kind.PATTERN, [b"b"])

    with pytest.raises(TooLargeError):
        pubsub.subscribe(listener, Kind.PATTERN, [b"%d" % number for number in range(10)])


# ---- On connections ------------------------------------------------------------------------------


@pytest.mark.parametrize(("protocol", "mark"), [(2, "*"), (3, ">")])
def test_message_is_an_array_or_a_push(server: TCPServer, protocol: int, mark: str) -> None:
    """RESP2 has no type for what nobody asked for."""
    subscriber, publisher = Talk(server, protocol), Talk(server)

    subscriber.say("SUBSCRIBE a")
    subscriber.hears(f"{mark}3 $9 subscribe $1 a :1")
    publisher.say("PUBLISH a hello", "PUBLISH b hello")

    publisher.hears(":1 :0")
    subscriber.hears(f"{mark}3 $7 message $1 a $5 hello")


def test_replies_and_confirmations_come_in_order(server: TCPServer) -> None:
    """Also when the requests come together, and when the client unsubscribes in between."""
    client = Talk(server)

    client.say("SET k v", "GET k", "SUBSCRIBE a", "PING", "UNSUBSCRIBE", "GET k", "UNSUBSCRIBE")

    client.hears("+OK $1 v *3 $9 subscribe $1 a :1 *2 $4 pong $0  *3 $11 unsubscribe $1 a :0")
    client.hears("$1 v *3 $11 unsubscribe $-1 :0")


def test_subscriber_in_resp2_may_only_subscribe(server: TCPServer) -> None:
    """A reply could be taken for a message. In RESP3 nothing is forbidden."""
    client, modern = Talk(server), Talk(server, 3)

    client.say("SUBSCRIBE a", "CONFIG GET port", "RESET", "EXISTS k")
    modern.say("SUBSCRIBE b", "EXISTS k", "PUBLISH b x", "PING")

    client.hears("*3 $9 subscribe $1 a :1")
    assert b"-ERR Can't execute 'config|get': only (P|S)SUBSCRIBE" in client.file.readline()
    client.hears("+RESET :0")
    modern.hears(">3 $9 subscribe $1 b :1 :0 >3 $7 message $1 b $1 x :1 +PONG")


def test_transaction_publishes_after_its_writes(node: PromptNode, server: TCPServer) -> None:
    """Celery stores a result and announces it like this."""
    agree_on(node.store, PROGRAM.level)
    subscriber, client = Talk(server), Talk(server)
    subscriber.say("SUBSCRIBE a")
    subscriber.hears("*3 $9 subscribe $1 a :1")

    client.say("MULTI", "SET k v", "PUBLISH a k", "GET k", "EXEC")

    client.hears("+OK +QUEUED +QUEUED +QUEUED *3 +OK :1 $1 v")
    subscriber.hears("*3 $7 message $1 a $1 k")


@pytest.mark.slow
def test_slow_subscriber_gets_everything_in_order_and_holds_up_nobody(server: TCPServer) -> None:
    """Its messages wait for it, and so do its replies."""
    slow, publisher = Talk(server, 3), Talk(server)
    slow.say("SUBSCRIBE a")
    slow.hears(">3 $9 subscribe $1 a :1")
    text = "x" * 50_000

    for number in range(200):  # 10 MB: more than the kernel keeps
        publisher.say(f"PUBLISH a {number}{text}")
        publisher.hears(":1")
    slow.say("PING")

    for number in range(200):
        message = f"{number}{text}"
        slow.hears(f">3 $7 message $1 a ${len(message)} {message}")
    slow.hears("+PONG")


def test_subscriber_that_does_not_read_is_cut_off(server: TCPServer) -> None:
    """Otherwise the messages that it leaves would fill the memory."""
    with client_of(server) as client:
        client.config_set("client-output-buffer-limit", "pubsub 1mb 0 0")
    idle, publisher = Talk(server), Talk(server)
    idle.say("SUBSCRIBE a")
    idle.hears("*3 $9 subscribe $1 a :1")

    text = "x" * 1_000_000
    for _ in range(25):  # less than the default limit
        publisher.say(f"PUBLISH a {text}")
        publisher.file.readline()

    idle.sock.settimeout(PATIENCE_S)
    with pytest.raises(ConnectionError):
        while idle.sock.recv(100_000):
            pass
        raise ConnectionError


def test_subscriber_that_goes_is_forgotten(server: TCPServer) -> None:
    """Whether it says QUIT or just closes."""
    polite, rude, client = Talk(server), Talk(server), Talk(server)
    for subscriber in (polite, rude):
        subscriber.say("SUBSCRIBE a")
        subscriber.hears("*3 $9 subscribe $1 a :1")
    polite.say("QUIT")
    polite.hears("+OK")
    rude.sock.shutdown(socket.SHUT_RDWR)

    while True:
        client.say("PUBSUB CHANNELS")
        if client.file.readline() == b"*0\r\n":
            break
        client.file.read(len(b"$1\r\na\r\n"))


def test_channel_when_its_name_is_very_long_then_refused(server: TCPServer) -> None:
    """Every pattern that somebody listens to is compared with it."""
    name = "n" * (CHANNEL_BYTES_MAX + 1)
    talk = Talk(server)
    for request in (f"PUBLISH {name} x", f"SPUBLISH {name} x", f"SUBSCRIBE a {name}"):
        talk.say(request)
        assert b"the name of a channel may have" in talk.file.readline()


def test_subscriber_in_the_line_language_is_refused(server: TCPServer) -> None:
    """What it would hear is made for Redis' protocol."""
    with LineConnection(server.socket.getsockname()) as connection:
        for line in ("SUBSCRIBE news", "MONITOR"):
            assert "needs Redis' protocol" in connection.ask(line)["message"]
        assert connection.ask("PING")["status"] == "OK"
