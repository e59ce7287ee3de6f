"""Unacknowledged pops: an element is requeued only if its client has not read it."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore import client_sockets
from kvstore.feeds.blocking.pop_acks import ACK_DELAY_S, ASSUME_READ_S, Delivery
from kvstore.protocol.resp import encode_request
from kvstore.server.listener import TCPServer
from kvstore.service.client import Client
from kvstore.service.unacked_pops import UnackedPops
from kvstore.version import PROGRAM
from raft.core.errors import OutcomeUnknownError
from raft.requests.pending import PendingRequest
from raft.transport.sockets import SocketReader
from tests.raft.support.clock import SteppedClock, step_loop
from tests.support.cluster import eventually
from tests.support.prompt_node import PromptNode, RawClient, agree_on, client_of
from tests.support.states import write


@pytest.fixture
def push(server: TCPServer, node: PromptNode) -> Callable[[], None]:
    """Adds an element, and returns when somebody has taken it."""
    agree_on(node.store, PROGRAM.level)

    def push() -> None:
        client_of(server).rpush("q", "element")
        eventually(lambda: not len(node.store), "it is taken")

    return push


def has_settled(node: PromptNode) -> bool:
    return not node.store.deliveries


# Another request in the same bytes: then the client's own thread does them.
@pytest.fixture(params=[b"", encode_request([b"PING"])], ids=["alone", "in a pipeline"])
def waiter(server: TCPServer, node: PromptNode, request: pytest.FixtureRequest) -> RawClient:
    agree_on(node.store, PROGRAM.level)
    client = RawClient(server)
    client.sock.sendall(request.param + encode_request([b"BLPOP", b"q", b"0"]))
    if request.param:
        client.expect("+PONG")
    eventually(lambda: server.service.blocked_clients._queues[0].by_key, "it waits")
    return client


def close(client: RawClient) -> None:
    client.file.close()
    client.sock.close()


def test_reply_that_is_not_read_then_the_element_is_requeued(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    push: Callable[[], None],
) -> None:
    push()
    clock.advance_until(lambda: has_settled(node), "the client's host has the reply")

    close(waiter)
    eventually(lambda: len(server.service.clients) == 0, "the connection has ended")

    clock.advance_until(lambda: client_of(server).exists("q"), "the element is back")
    assert client_of(server).lrange("q", 0, -1) == ["element"]


@pytest.mark.parametrize("says_more", [False, True])
def test_reply_that_is_read_then_the_element_stays_with_its_client(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    push: Callable[[], None],
    says_more: bool,
) -> None:
    push()
    waiter.expect("*2 $1 q $7 element")
    if says_more:
        waiter.send_lines("PING")
        waiter.expect("+PONG")

    close(waiter)

    eventually(lambda: len(server.service.clients) == 0, "the connection has ended")
    step_loop(node.loop)
    clock.advance(1.1 * ACK_DELAY_S)
    eventually(lambda: has_settled(node), "the state has forgotten it")
    assert client_of(server).exists("q") == 0


@pytest.mark.parametrize("is_read", [False, True])
def test_reply_that_has_just_arrived_then_the_state_has_it_until_its_client_shows_what_it_has_read(
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    push: Callable[[], None],
    clock: SteppedClock,
    *,
    is_read: bool,
) -> None:
    """So if its node is killed just then, the others know of it."""
    push()
    waiter.sock.recv(1, socket.MSG_PEEK)
    clock.advance(0.8 * ASSUME_READ_S)
    assert not has_settled(node)

    if is_read:
        waiter.expect("*2 $1 q $7 element")
        waiter.send_lines("PING")
        waiter.expect("+PONG")
        step_loop(node.loop)
        clock.advance(1.1 * ACK_DELAY_S)
    else:
        close(waiter)

    clock.advance_until(lambda: has_settled(node), "it is known", step_s=0)
    assert client_of(server).exists("q") == (not is_read)


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [1, 20_000_000])
def test_client_that_leaves_while_its_reply_is_in_flight_then_the_element_is_requeued(
    clock: SteppedClock,
    server: TCPServer,
    waiter: RawClient,
    monkeypatch: pytest.MonkeyPatch,
    size_bytes: int,
) -> None:
    """The connection closes after the last check, and before the reply."""

    def misses(client: Client, delivery: Delivery) -> bool:
        close(waiter)
        return False

    monkeypatch.setattr(UnackedPops, "requeue_if_disconnected", misses)

    client_of(server).rpush("q", b"x" * size_bytes)

    clock.advance_until(lambda: client_of(server).exists("q"), "the element is back")


def test_silent_host_then_the_element_that_it_has_stays_with_its_client(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    push: Callable[[], None],
) -> None:
    """A worker may need an hour for a task, and lose its network meanwhile."""
    push()
    waiter.expect("*2 $1 q $7 element")
    clock.advance_until(lambda: has_settled(node), "the client's host has the reply")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SocketReader, "receive", Mock(side_effect=TimeoutError))
        waiter.sock.sendall(b"*")
        eventually(lambda: len(server.service.clients) == 0, "the connection has ended")

    eventually(lambda: not server.service.pop_acks.before_sleep(), "all is in the log")
    assert client_of(server).exists("q") == 0


@pytest.mark.slow
@pytest.mark.parametrize("dies_first", [True, False])
def test_node_that_stops_then_the_log_has_its_unacknowledged_pops(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    push: Callable[[], None],
    monkeypatch: pytest.MonkeyPatch,
    *,
    dies_first: bool,
) -> None:
    """Even if the client dies just after being disconnected. Nobody else checks any more."""
    push()
    clock.advance_until(lambda: has_settled(node), "the client's host has the reply")

    if dies_first:
        close(waiter)
        server.close_clients()
    else:
        monkeypatch.setattr(client_sockets, "time", Mock(sleep=lambda _: close(waiter)))
        server.close_clients()
    server.await_clients()
    server.service.pop_acks.drain()

    assert node.store.databases[0].get(b"q") is not None
    assert has_settled(node)


@pytest.mark.slow
def test_node_that_stops_then_a_client_that_has_read_its_element_keeps_it(
    server: TCPServer, node: PromptNode, waiter: RawClient, push: Callable[[], None]
) -> None:
    push()
    waiter.expect("*2 $1 q $7 element")

    server.close_clients()
    assert waiter.file.read() == b""
    server.await_clients()
    server.service.pop_acks.drain()

    assert node.store.databases[0].get(b"q") is None
    assert has_settled(node)


def test_delivery_that_this_node_does_not_know_then_the_element_is_requeued(
    server: TCPServer, node: PromptNode, push: Callable[[], None]
) -> None:
    """The outcome of its request was unknown, or it is from before a restart."""
    write(node.store, b"RPUSH", b"q", b"a", b"b")
    own = f"m {node.boot_id} 77".encode()
    for name in (own, b"m former 1"):
        write(node.store, b"DELIVER", name, b"BLPOP", b"q", b"0")

    server.service.pop_acks.cron()

    assert has_settled(node)
    assert sorted(client_of(server).lrange("q", 0, -1)) == ["a", "b"]


def test_script_that_runs_then_the_end_of_a_delivery_comes_after_it(
    clock: SteppedClock, server: TCPServer, node: PromptNode
) -> None:
    """An entry in between would spoil what the script has seen, and it would run again."""

    def is_reported() -> bool:
        return any(b"DELIVERED" in data for data in node.entries)

    gate = server.service.scripts.gate
    gate.close()
    server.service.pop_acks.ack(Delivery(b"m b 1", 0, []))
    clock.advance_until(lambda: gate._deferred, "it waits", step_s=ACK_DELAY_S)
    assert not is_reported()

    gate.open()

    eventually(is_reported, "the log has it")


def test_acknowledgment_waits_for_the_commit_of_the_next_write(
    server: TCPServer, node: PromptNode
) -> None:
    client = client_of(server)
    client.ping()
    server.service.pop_acks.ack(Delivery(b"m b 1", 0, []))
    step_loop(node.loop)
    assert not any(b"DELIVERED" in data for data in node.entries)

    client.set("k", "v")

    eventually(lambda: b"DELIVERED" in node.entries[-1], "it follows the write")


def test_node_that_is_silent_again_then_it_has_as_much_time_as_the_first_time(
    clock: SteppedClock, server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There may have been no delivery in between to show that the node was back."""
    agree_on(node.store, PROGRAM.level)
    monkeypatch.setattr(node.peers, "is_process_running", lambda *_: None)
    deliveries = server.service.pop_acks

    for number in (b"1", b"2"):
        write(node.store, b"RPUSH", b"q", b"element")
        write(node.store, b"DELIVER", b"other boot " + number, b"BLPOP", b"q", b"0")
        deliveries.cron()
        assert len(node.store.deliveries) == 1
        write(node.store, b"DELIVERED", b"other boot " + number)
        deliveries.cron()
        clock.skip(3600)


def test_node_that_was_cut_off_meanwhile_then_only_one_client_gets_the_element(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The primary took this node for gone, and so a client of another one has the element by now."""
    began_s = clock.now_s()
    propose_later = node.propose_later

    def hear_late(
        commands: Sequence[bytes], on_done: Callable[[PendingRequest], None], **options: Any
    ) -> None:
        def end(pending: PendingRequest) -> None:
            if clock.now_s() == began_s and (names := [*node.store.deliveries]):
                clock.skip(3600)
                write(node.store, b"REQUEUE", *names)
                write(node.store, b"LPOP", b"q")
                write(node.store, b"RPUSH", b"q", b"next")
            on_done(pending)

        propose_later(commands, end, **options)

    monkeypatch.setattr(node, "propose_later", hear_late)

    client_of(server).rpush("q", "element")

    waiter.expect("*2 $1 q $4 next")


def test_unknown_outcome_of_a_requeue_then_the_element_is_there_once(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    push: Callable[[], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    unsure = lose_outcome(node, b"LPUSH", monkeypatch)
    push()
    clock.advance_until(lambda: has_settled(node), "the client's host has the reply")

    close(waiter)

    eventually(lambda: not unsure, "it was tried")
    eventually(lambda: server.service.pop_acks.before_sleep() is None, "all is in the log")
    clock.advance_until(
        lambda: client_of(server).exists("q") and has_settled(node), "the element is back"
    )
    assert client_of(server).lrange("q", 0, -1) == ["element"]


def lose_outcome(
    node: PromptNode, arg: bytes, monkeypatch: pytest.MonkeyPatch
) -> list[OutcomeUnknownError]:
    """Apply the first entry with this argument, but lose its outcome. Then the result is empty."""
    unsure = [OutcomeUnknownError("the connection to the primary broke")]
    propose_later = node.propose_later

    def lose_first(
        commands: Sequence[bytes], on_done: Callable[[PendingRequest], None], **options: Any
    ) -> None:
        def end(pending: PendingRequest) -> None:
            pending.error = unsure.pop() if unsure and arg in commands[0] else None
            on_done(pending)

        propose_later(commands, end, **options)

    monkeypatch.setattr(node, "propose_later", lose_first)
    return unsure


def test_unknown_outcome_then_the_client_waits_on_and_gets_the_element(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    unsure = lose_outcome(node, b"DELIVER", monkeypatch)

    client_of(server).rpush("q", "element")

    clock.advance_until(lambda: not server.service.blocked, "it is tried again")
    waiter.expect("*2 $1 q $7 element")
    assert not unsure
