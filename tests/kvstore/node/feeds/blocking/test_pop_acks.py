"""Unacknowledged pops: an element is requeued only if its client has certainly not read it."""

import socket
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.node.client_state.unacked_pops import UnackedPops
from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds import client_sockets, output_buffers
from kvstore.node.feeds.blocking.pop_acks import ACK_DELAY_S, ASSUME_READ_S, Delivery
from kvstore.node.feeds.client_sockets import reset_on_close
from kvstore.protocol.resp import encode_request
from raft.core.errors import OutcomeUnknownError
from raft.requests.pending import PendingRequest
from raft.transport.sockets import SocketReader
from tests.raft.support.clock import SteppedClock, step_loop
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of
from tests.support.processes.cluster import eventually
from tests.support.states import write


@pytest.fixture
def push(server: TCPServer, node: PromptNode) -> Callable[[], None]:
    """Return a function that pushes an element, and waits until a client has popped it."""

    def push() -> None:
        client_of(server).rpush("q", "element")
        eventually(lambda: not len(node.store), "it is taken")

    return push


def has_settled(node: PromptNode) -> bool:
    return not node.store.deliveries


# With a PING pipelined beside it, the BLPOP runs on the client's thread, not on the event loop.
@pytest.fixture(params=[b"", encode_request([b"PING"])], ids=["alone", "in a pipeline"])
def waiter(server: TCPServer, request: pytest.FixtureRequest) -> RawClient:
    client = RawClient(server)
    client.sock.sendall(request.param + encode_request([b"BLPOP", b"q", b"0"]))
    if request.param:
        client.expect("+PONG")
    eventually(lambda: server.service.blocked_clients._queues[0].by_key, "it waits")
    return client


def close(client: RawClient) -> None:
    client.file.close()
    client.sock.close()


@pytest.mark.parametrize("is_settled", [False, True])
@pytest.mark.parametrize("ending", ["reset", "unread", "kill", "stop"])
@pytest.mark.slow
def test_delivered_element_is_never_put_back_when_the_connection_ends(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    push: Callable[[], None],
    ending: str,
    *,
    is_settled: bool,
) -> None:
    """A reset does not prove that the reply was unread: Jedis also resets after reading."""
    push()
    waiter.sock.recv(1, socket.MSG_PEEK)
    if ending != "unread":
        waiter.expect("*2 $1 q $7 element")
    if is_settled:
        clock.advance_until(lambda: has_settled(node), "the client's host has the reply")

    if ending == "kill":
        client_of(server).client_kill_filter(_type="normal")
    elif ending == "stop":
        server.close_clients()
    else:
        reset_on_close(waiter.sock)
        close(waiter)

    eventually(lambda: len(server.service.clients) == 0, "the connection has ended")
    clock.advance_until(lambda: has_settled(node), "the state has forgotten it")
    assert node.store.databases[0].get(b"q") is None


def test_popped_element_is_not_requeued_if_the_client_reads_it_and_disconnects(
    clock: SteppedClock, server: TCPServer, node: PromptNode
) -> None:
    write(node.store, b"RPUSH", b"q", b"element")
    write(node.store, b"SET", b"long", bytes(1_000_000))
    client = RawClient(server)
    client.send_lines("BLPOP q 0", *["GET long"] * 20)
    client.expect("*2 $1 q $7 element $1000000")

    close(client)

    eventually(lambda: len(server.service.clients) == 0, "the connection has ended")
    clock.advance_until(lambda: has_settled(node), "the state has forgotten it")
    assert client_of(server).exists("q") == 0


@pytest.mark.parametrize("says_more", [False, True])
def test_popped_element_is_not_put_back_if_the_client_read_it_before_closing(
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


def test_next_request_from_a_client_confirms_that_it_received_the_popped_element(
    node: PromptNode, waiter: RawClient, push: Callable[[], None], clock: SteppedClock
) -> None:
    push()
    waiter.sock.recv(1, socket.MSG_PEEK)
    clock.advance(0.8 * ASSUME_READ_S)
    assert not has_settled(node)

    waiter.expect("*2 $1 q $7 element")
    waiter.send_lines("PING")
    waiter.expect("+PONG")
    step_loop(node.loop)
    clock.advance(1.1 * ACK_DELAY_S)

    clock.advance_until(lambda: has_settled(node), "it is known", step_s=0)
    assert not len(node.store)


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [1, 20_000_000])
def test_popped_element_is_requeued_if_the_client_closes_just_before_the_reply(
    clock: SteppedClock,
    server: TCPServer,
    waiter: RawClient,
    monkeypatch: pytest.MonkeyPatch,
    size_bytes: int,
) -> None:
    """The connection closes between the node's last check of the socket and its reply."""

    def misses(pops: UnackedPops, delivery: Delivery) -> bool:
        close(waiter)
        eventually(pops._socket.is_read_closed, "its FIN has arrived")
        return False

    monkeypatch.setattr(UnackedPops, "requeue_if_disconnected", misses)

    client_of(server).rpush("q", b"x" * size_bytes)

    clock.advance_until(lambda: client_of(server).exists("q"), "the element is back")


@pytest.fixture
def subscriber(server: TCPServer, node: PromptNode) -> RawClient:
    """Push an element, and return a subscriber, whose replies go through an output buffer."""
    write(node.store, b"RPUSH", b"q", b"element")
    client = RawClient(server, protocol=3)
    client.send_lines("SUBSCRIBE news")
    client.expect(">3 $9 subscribe $4 news :1")
    return client


def test_popped_element_is_put_back_if_the_reply_cannot_be_sent(
    clock: SteppedClock, server: TCPServer, subscriber: RawClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output_buffers, "send_nonblocking", Mock(side_effect=BrokenPipeError))

    subscriber.send_lines("BLPOP q 0")

    assert subscriber.file.read() == b""
    clock.advance_until(lambda: client_of(server).exists("q"), "the element is back")


@pytest.mark.parametrize("at_once", [ConnectionResetError, BlockingIOError])
def test_delivered_element_is_not_put_back_if_a_later_message_fails_to_send(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    subscriber: RawClient,
    monkeypatch: pytest.MonkeyPatch,
    at_once: type[OSError],
) -> None:
    """The connection's reset arrives before the TCP acknowledgment of the reply."""
    monkeypatch.setattr(client_sockets, "_unacked_bytes", lambda _: 1000)
    monkeypatch.setattr(client_sockets, "FINAL_ACK_WAIT_S", 0.0)
    subscriber.send_lines("BLPOP q 0")
    subscriber.expect("*2 $1 q $7 element")
    (client,) = server.service.clients.values()

    with monkeypatch.context() as patch:
        patch.setattr(output_buffers, "send_nonblocking", Mock(side_effect=at_once))
        patch.setattr(server.service.replies, "send", Mock(side_effect=ConnectionResetError))
        client.push(b"message")
        eventually(lambda: len(server.service.clients) == 0, "the connection has ended")

    clock.advance_until(lambda: has_settled(node), "the state has forgotten it")
    assert client_of(server).exists("q") == 0


def test_delivered_element_is_not_requeued_when_its_connection_times_out(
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

    acks = server.service.pop_acks
    eventually(lambda: not (acks._acked or acks._lost or acks._sent), "all is in the log")
    assert client_of(server).exists("q") == 0


@pytest.mark.slow
def test_stopping_node_does_not_put_back_an_element_that_the_client_has_read(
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


def test_node_requeues_popped_elements_that_may_not_have_been_delivered(
    server: TCPServer, node: PromptNode, push: Callable[[], None]
) -> None:
    write(node.store, b"RPUSH", b"q", b"a", b"b")
    own = f"m {node.boot_id} 77".encode()
    for name in (own, b"m former 1"):
        write(node.store, b"DELIVER", name, b"BLPOP", b"q", b"0")

    server.service.pop_acks.cron()

    assert has_settled(node)
    assert sorted(client_of(server).lrange("q", 0, -1)) == ["a", "b"]


def test_node_retries_requeuing_an_element_only_if_the_first_attempt_failed(
    server: TCPServer, node: PromptNode, push: Callable[[], None], monkeypatch, caplog
) -> None:
    caplog.set_level("INFO")
    monkeypatch.setattr(server.service.pop_acks, "_propose", propose := Mock())
    write(node.store, b"RPUSH", b"q", b"a")
    write(node.store, b"DELIVER", b"m former 1", b"BLPOP", b"q", b"0")

    server.service.pop_acks.cron()
    server.service.pop_acks.cron()
    assert propose.call_count == 1
    _, on_done = propose.call_args.args
    on_done(SimpleNamespace(error=OutcomeUnknownError()))
    server.service.pop_acks.cron()

    assert propose.call_count == 2
    assert caplog.text.count("requeuing elements") == 1


def test_confirming_a_delivered_pop_waits_for_a_running_script(
    clock: SteppedClock, server: TCPServer, node: PromptNode
) -> None:
    """A log entry in the middle of a script would force that script to run again."""

    def is_reported() -> bool:
        return any(b"DELIVERED" in data for data in node.entries)

    gate = server.service.scripts.gate
    gate.close()
    server.service.pop_acks.ack(Delivery(b"m b 1", 0, []))
    clock.advance_until(lambda: gate._deferred, "it waits", step_s=ACK_DELAY_S)
    assert not is_reported()

    gate.open()

    eventually(is_reported, "the log has it")


def test_delivery_of_a_popped_element_is_replicated_only_with_the_next_write(
    server: TCPServer, node: PromptNode
) -> None:
    client = client_of(server)
    client.ping()
    server.service.pop_acks.ack(Delivery(b"m b 1", 0, []))
    step_loop(node.loop)
    assert not any(b"DELIVERED" in data for data in node.entries)

    client.set("k", "v")

    eventually(lambda: b"DELIVERED" in node.entries[-1], "it follows the write")


@pytest.mark.parametrize(("silent_s", "is_requeued"), [(4.9, False), (5.0, True), (None, True)])
def test_undelivered_element_is_requeued_if_the_node_that_popped_it_stops_responding(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    monkeypatch: pytest.MonkeyPatch,
    silent_s: float | None,
    *,
    is_requeued: bool,
) -> None:
    """The silent node's connection stays open. With ``silent_s=None`` it is no longer a member."""
    other = SimpleNamespace(member=SimpleNamespace(member_id="other"), silent_s=silent_s)
    monkeypatch.setattr(node, "status", lambda: Mock(members=[other] if silent_s else []))
    monkeypatch.setattr(PromptNode, "membership", Mock(has_quorum=lambda _: True))
    monkeypatch.setattr(node.peers, "is_process_running", lambda *_: True)
    write(node.store, b"RPUSH", b"q", b"a", b"b")

    for number, wait_s in ((b"1", 4.9), (b"2", 0.2)):
        write(node.store, b"DELIVER", b"other boot " + number, b"BLPOP", b"q", b"0")
        server.service.pop_acks.cron()
        assert len(node.store.deliveries) == int(number)
        clock.skip(wait_s)
    server.service.pop_acks.cron()

    assert (b"other boot 1" not in node.store.deliveries) == is_requeued
    assert b"other boot 2" in node.store.deliveries


@pytest.mark.parametrize("healed_s", [4.0, 4.9, 5.1, 7.0])
def test_primary_waits_before_requeuing_popped_elements_after_a_partition_heals(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    monkeypatch: pytest.MonkeyPatch,
    healed_s: float,
) -> None:
    """After the partition, a third node is heard again, but the node that popped never is."""
    other, third = (
        SimpleNamespace(member=SimpleNamespace(member_id=name)) for name in ("other", "third")
    )
    majority = Mock(has_quorum=lambda members: len(members) > 1)
    monkeypatch.setattr(PromptNode, "membership", majority)
    monkeypatch.setattr(node, "status", lambda: Mock(members=[other, third]))
    monkeypatch.setattr(node.peers, "is_process_running", lambda *_: True)
    write(node.store, b"RPUSH", b"q", b"a")
    write(node.store, b"DELIVER", b"other boot 1", b"BLPOP", b"q", b"0")

    elapsed_s = 0.0
    while node.store.deliveries and elapsed_s < 20:
        other.silent_s, third.silent_s = elapsed_s, elapsed_s * (elapsed_s < healed_s)
        server.service.pop_acks.cron()
        clock.skip(0.1)
        elapsed_s += 0.1

    assert healed_s + 2.4 < elapsed_s < healed_s + 5.3


@pytest.mark.parametrize("meanwhile", ["nothing", "requeued", "cut off"])
@pytest.mark.slow
def test_node_recovering_from_a_hang_does_not_deliver_a_possibly_requeued_element(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    monkeypatch: pytest.MonkeyPatch,
    meanwhile: str,
) -> None:
    def hangs(pops: UnackedPops, delivery: Delivery) -> bool:
        clock.skip(3600)
        node.refusals = int(meanwhile == "cut off")
        if meanwhile == "requeued":
            with node.machine.lock:
                write(node.store, b"REQUEUE", delivery.name)
        return False

    monkeypatch.setattr(UnackedPops, "requeue_if_disconnected", hangs)

    client_of(server).rpush("q", "element")

    assert waiter.file.readline() == (b"*2\r\n" if meanwhile == "nothing" else b"")


def test_blocked_client_still_gets_its_element_after_an_uncertain_commit(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node may be partitioned, so its own state can't show whether the element was requeued."""
    doubts = [True]
    monkeypatch.setattr(
        server.service.pop_acks, "may_be_requeued", lambda _: bool(doubts and doubts.pop())
    )
    unsure = lose_outcome(node, b"DELIVERED", monkeypatch)

    client_of(server).rpush("q", "element")

    clock.advance_until(waiter.has_reply, "it is popped again")
    waiter.expect("*2 $1 q $7 element")
    assert not unsure
    assert any(b"REQUEUE" in data for data in node.entries)


def test_partitioned_node_does_not_deliver_an_element_that_went_to_another_client(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    waiter: RawClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The primary gave up on this node and requeued the element, which another client then took."""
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


def lose_outcome(
    node: PromptNode, arg: bytes, monkeypatch: pytest.MonkeyPatch
) -> list[OutcomeUnknownError]:
    """Apply the first entry that contains ``arg``, but report its outcome as unknown.

    Return a list that becomes empty once this has happened.
    """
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


def test_blocked_pop_with_an_unknown_outcome_is_retried_and_gets_the_element(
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


def test_element_popped_but_not_delivered_before_an_upgrade_is_requeued(
    server: TCPServer, node: PromptNode
) -> None:
    write(node.store, b"UNREAD", b"m former 1", b"LPUSH", b"q", b"element")

    server.service.pop_acks.cron()

    assert client_of(server).lrange("q", 0, -1) == ["element"]
