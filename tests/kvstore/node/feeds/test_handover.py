"""Moving a subscriber to another node without losing messages: the server's side.

The old node gives the subscriber a ticket, which the new node redeems. Here one node is both.
"""

from __future__ import annotations

from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from kvstore.node.connections.client_mover import GRACE_S, ClientMover
from kvstore.node.feeds import handover
from kvstore.node.feeds.feeds import DRAIN_S_MAX, Feeds
from kvstore.node.feeds.handover import BACKLOG_S, MARKER_MESSAGE
from kvstore.node.peers.stopping_nodes import StoppingNodes
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.state.entry_payload import decode_argvs, encode_payload
from kvstore.store.state.local.apply_observers import AppliedChanges
from raft.internal import InternalApi
from tests.kvstore.proxy.application import Application
from tests.support.processes.cluster import eventually


@pytest.fixture
def dial(server, node, monkeypatch):
    """Yield a function that opens a connection and sends the given requests."""
    monkeypatch.setattr(StoppingNodes, "can_others_serve", lambda _: True)
    node.machine.apply(())
    with ExitStack() as stack:

        def dial(*lines: str, is_plain: bool = False) -> Application:
            app = stack.enter_context(Application(server.socket.getsockname()[1]))
            app.ask_all("PING" if is_plain else "ONCE HELLO", *lines)
            return app

        yield dial


@pytest.fixture
def from_peer(server):
    return lambda *args: server.service.on_app_message(encode_payload(0, args))


@pytest.fixture
def release(server):
    """Return a function that issues a subscriber's ticket and returns the request to redeem it."""

    def release(app: Application) -> str:
        service = server.service
        (client,) = (each for each in service.clients.values() if each.is_subscribed)
        assert service.feeds.handover.prepare()
        assert service.feeds.handover.release(client)
        return "ONCE FROM " + app.read().split()[-1]

    return release


def mover_of(server) -> ClientMover:
    return ClientMover(server.service, server._list_connections)


def rest_of(app: Application) -> list:
    """Send PING, and return all frames that arrive before its reply."""
    app.send("PING")
    return [*iter(app.read, [b"pong", b""])]


def test_subscriber_that_moves_to_a_new_connection_gets_the_messages_sent_meanwhile(
    dial, release, from_peer
):
    old = dial("SUBSCRIBE a", "PSUBSCRIBE [as]", "SSUBSCRIBE s")
    publisher = dial("CONFIG SET notify-keyspace-events K$", "SET k v", is_plain=True)
    new = dial()
    old.ask("SUBSCRIBE __keyspace@0__:k")
    request = release(old)

    publisher.ask_all("PUBLISH a x", "PUBLISH b x", "SPUBLISH a x", "SET k v", "SPUBLISH s x")
    from_peer(b"", b"s", b"y", b"peer", b"1")

    assert new.ask(request) == b"OK"
    publisher.ask("SPUBLISH s z")
    assert rest_of(new) == [
        [b"message", b"a", b"x"],
        [b"pmessage", b"[as]", b"a", b"x"],
        [b"message", b"__keyspace@0__:k", b"set"],
        [b"smessage", b"s", b"x"],
        [b"pmessage", b"[as]", b"s", b"y"],
        [b"smessage", b"s", b"z"],
    ]
    assert rest_of(old) == []


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["gap", "full", "snapshot", "expired", "lag", "permission"])
def test_subscription_cannot_move_to_another_node_if_a_message_may_be_lost(
    server, dial, release, from_peer, clock, monkeypatch, cause
):
    feeds = server.service.feeds
    operator = dial("ACL SETUSER ann on nopass +@all &a", is_plain=True)
    feeds.handover.bytes_max = 1000
    request, new = release(dial("SUBSCRIBE a", "SUBSCRIBE b")), dial()
    if cause == "gap":
        from_peer(b"", b"a", b"x", b"peer", b"2")
    elif cause == "full":
        operator.ask_all(*["PUBLISH a x"] * 4)
    elif cause == "snapshot":
        operator.ask("SET k v")
        feeds.on_applied(AppliedChanges(is_snapshot=True))
    elif cause == "expired":
        clock.advance(BACKLOG_S)
    elif cause == "lag":
        monkeypatch.setattr(handover, "CATCH_UP_S_MAX", 0)
        request = request.replace(";", ";peer=1,", 1)
    else:
        new.ask("AUTH ann any")

    assert new.ask(request).split()[0] == ("NOPERM" if cause == "permission" else "GONE")
    assert new.ask("PING") == b"PONG"


def test_subscriber_gets_no_duplicate_messages_after_switching_to_a_lagging_node(
    server, dial, release, from_peer, clock, monkeypatch
):
    request, new = release(dial("SUBSCRIBE a")), dial()
    arrivals = iter([(b"1", b"1"), (b"2", b"2")])

    def arrive(*_) -> None:
        for payload, number in arrivals:
            from_peer(b"", b"a", payload, b"peer", number)

    monkeypatch.setattr(server.service.node.peers, "expect_commits", arrive)
    monkeypatch.setattr(handover, "_CATCH_UP_POLL_S", 0)

    assert new.ask(request.replace(";", ";peer=1,", 1)) == b"OK"
    assert rest_of(new) == [[b"message", b"a", b"2"]]


@pytest.mark.slow
@pytest.mark.parametrize("ticket", ["", ";;", "b;log=x;:YQ==", "b;log=1;q:YQ==", "b;log=1;:?"])
def test_subscriber_that_resumes_from_a_malformed_position_gets_an_error(dial, ticket):
    assert dial().ask(f"ONCE FROM ticket/{ticket}").startswith("ERR invalid ticket")


def test_node_answers_a_shutdown_notice_with_its_count_of_published_messages(
    dial, node, from_peer, monkeypatch
):
    dial("PUBLISH a x", "PUBLISH a x")
    sent = []
    monkeypatch.setattr(node.peers, "broadcast", sent.append)

    for member_id in b"p", b"q":
        from_peer(MARKER_MESSAGE, b"stop", member_id, member_id, b"0", b"0")

    (marker,) = sent
    assert [*decode_argvs(marker)[1][0][:5]] == [MARKER_MESSAGE, b"stop", b"m", b"b" * 16, b"2"]


def test_shutdown_redirects_subscribers_only_once_the_other_nodes_are_ready(
    server, dial, node, from_peer, monkeypatch
):
    monkeypatch.setattr(node.peers, "other_nodes", lambda: {"p": "node2"})
    monkeypatch.setattr(node.peers, "is_alive", lambda _: True)
    subscriber, mover = dial("SUBSCRIBE a"), mover_of(server)
    assert mover.step()
    next_index = b"%d" % (node.store.applied_index + 1)
    from_peer(MARKER_MESSAGE, node.boot_id.encode(), b"p", b"peer", b"0", next_index)
    assert mover.step()
    server.service.feeds.set_keyspace_events("K$")
    with monkeypatch.context() as in_entry:
        in_entry.setattr(StoreMachine, "started_index", 99)
        dial("SET k v", is_plain=True)
        assert mover.step()
    assert rest_of(subscriber) == []

    node.machine.apply(())
    mover.step()

    assert " ONCE FROM ticket/" in subscriber.read()


def test_shutdown_waits_for_a_proxied_subscriber_to_disconnect(server, dial):
    subscriber, mover = dial("ONCE PROXY", "SUBSCRIBE a"), mover_of(server)

    assert mover.step() and mover.step()
    assert subscriber.read().startswith("RESUME this node is stopping")
    subscriber.sock.close()

    eventually(lambda: not mover.step(), "the end of the move")


@pytest.mark.parametrize("has_returned", [False, True])
def test_shutdown_waits_briefly_for_another_node_that_can_take_over_subscribers(
    server, dial, node, clock, monkeypatch, has_returned
):
    subscriber, mover = dial("SUBSCRIBE a"), mover_of(server)
    monkeypatch.setattr(node.peers, "other_nodes", lambda: {"p": "node2"})
    monkeypatch.setattr(StoppingNodes, "can_others_serve", lambda _: False)
    assert mover.step()

    monkeypatch.setattr(StoppingNodes, "can_others_serve", lambda _: has_returned)
    clock.skip(GRACE_S + 0.1)

    assert not mover.step()
    assert len(rest_of(subscriber)) == has_returned


@pytest.mark.parametrize(("slow_s", "waited_s"), [(0, 0), (0.5, 0.5), (60, DRAIN_S_MAX)])
def test_stopping_node_waits_briefly_for_unsent_pubsub_messages_to_peers(server, slow_s, waited_s):
    now_s = [0.0]

    class SlowLink:
        has_unsent = property(lambda _: now_s[0] < slow_s)

    node = Mock(boot_id="b")
    node.internal = InternalApi(Mock(links={"p": SlowLink()}))
    node.clock.now_s = lambda: now_s[0]
    node.clock.wait_until = lambda until_s, _: now_s.insert(0, until_s)

    Feeds(node, server.service.machine, Mock(), 0).drain()

    assert now_s[0] == pytest.approx(waited_s, abs=0.01)
