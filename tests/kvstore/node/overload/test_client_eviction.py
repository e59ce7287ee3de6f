"""Client eviction: which clients are closed when all together hold too much, and which are not."""

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from unittest.mock import Mock

import pytest

from kvstore.node.feeds.output_buffers import STALLED_S, OutputBuffer, ReplySender
from kvstore.node.overload import client_memory
from kvstore.node.overload.client_memory import ClientMemory
from kvstore.protocol.replies import ChunkedBytes
from kvstore.settings.buffer_limits import BufferLimit
from raft.util.clock import Clock
from tests.raft.support.waits import eventually

MIB = 1 << 20
LIMIT_MIB = 10


@dataclass
class Holder:
    """A client with an open transaction or the like."""

    size_bytes: int
    idle_s: float = 1.0
    is_evicted: bool = False

    def measure_held_bytes(self) -> int:
        return 0 if self.is_evicted else self.size_bytes

    def measure_idle_s(self) -> float:
        return self.idle_s

    def evict(self) -> None:
        self.is_evicted = True


class Node:
    """The parts of a node that limit its clients' memory, on a clock that the test moves."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.now_s = 0.0
        self.clients: dict[int, Holder] = {}
        self.replies = ReplySender(Clock(lambda: self.now_s))
        self.statistics = Mock(evicted_clients_count=0)
        self.memory = ClientMemory(self.clients, self.replies, self.statistics)
        self.cron()

    def cron(self) -> None:
        self.memory.measure(self.clients)
        self.memory.cron(1, 0, 0)

    def connect(self) -> tuple[socket.socket, socket.socket]:
        ours, theirs = map(self._stack.enter_context, socket.socketpair())
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16 * 1024)
        return ours, theirs

    def subscribe(self, limit_bytes: int = 0) -> tuple[OutputBuffer, socket.socket]:
        ours, theirs = self.connect()
        buffer = OutputBuffer(ours, self.replies, lambda: BufferLimit(limit_bytes))
        self._stack.callback(buffer.close)
        return buffer, theirs

    def begin_reply(self, value: bytes) -> Mock:
        """Send a reply that nobody reads. Returns the mock that disconnects its client."""
        ours, theirs = self.connect()
        disconnect = Mock()

        def send() -> None:
            with suppress(OSError):
                self.replies.send(ours, ChunkedBytes([value]), disconnect)

        thread = threading.Thread(target=send)
        thread.start()
        self._stack.callback(thread.join)
        self._stack.callback(theirs.close)
        theirs.recv(1)
        return disconnect


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setattr(client_memory, "clients_bytes_max", lambda *_: LIMIT_MIB * MIB)
    with ExitStack() as stack:
        yield Node(stack)


def push_mib(buffer: OutputBuffer, count: int) -> None:
    for _ in range(count):
        buffer.push(bytes(MIB))


def read_mib(sock: socket.socket, count: int) -> None:
    for _ in range(count):
        assert len(sock.recv(MIB, socket.MSG_WAITALL)) == MIB


def test_push_over_the_limit_closes_the_subscriber_that_is_furthest_behind(node: Node) -> None:
    buffers = [node.subscribe()[0] for _ in range(3)]

    for buffer, count in zip(buffers, (2, 6, 4), strict=True):
        push_mib(buffer, count)

    assert [each.has_pushes for each in buffers] == [True, False, True]
    assert node.statistics.evicted_clients_count == 1


def test_clients_that_are_still_sending_may_hold_more_than_stalled_ones(node: Node) -> None:
    node.clients |= {number: Holder(8 * MIB, idle_s=0.1) for number in range(6)}
    node.memory.measure(node.clients)

    node.memory.cron(128 * MIB, 0, 0)
    assert node.statistics.evicted_clients_count == 0

    for client in node.clients.values():
        client.idle_s = STALLED_S
    node.memory.cron(128 * MIB, 0, 0)
    assert node.statistics.evicted_clients_count == 4


def test_subscriber_that_reads_outlasts_stalled_ones_with_smaller_backlogs(node: Node) -> None:
    reader, sock = node.subscribe()
    push_mib(reader, 6)
    for _ in range(3):
        push_mib(node.subscribe()[0], 1)
    node.now_s = 1.0
    read_mib(sock, 1)

    push_mib(reader, 3)

    assert node.statistics.evicted_clients_count
    read_mib(sock, 8)


def test_shared_message_counts_once_until_its_last_subscriber_has_it(node: Node) -> None:
    subscribers = [node.subscribe() for _ in range(5)]
    for message in (bytes(MIB) for _ in range(8)):
        for buffer, _ in subscribers:
            buffer.push(message)

    subscribers[0][0].close()
    for _, sock in subscribers[1:]:
        assert node.replies.pushes.size_bytes // MIB == 8
        read_mib(sock, 8)

    eventually(lambda: node.replies.pushes.size_bytes == 0, "nothing is counted")
    assert node.statistics.evicted_clients_count == 0


def test_message_larger_than_the_limit_reaches_its_subscriber(node: Node) -> None:
    buffer, sock = node.subscribe()

    buffer.push(bytes(2 * LIMIT_MIB * MIB))
    node.cron()

    read_mib(sock, 2 * LIMIT_MIB)


def test_messages_that_a_subscriber_has_read_do_not_count_toward_its_own_limit(node: Node) -> None:
    buffer, sock = node.subscribe(limit_bytes=5 * MIB)
    push_mib(buffer, 4)

    for _ in range(12):
        read_mib(sock, 1)
        push_mib(buffer, 1)

    read_mib(sock, 4)


def test_largest_holder_and_small_idle_ones_stay(node: Node) -> None:
    holders = [Holder(50 * MIB), Holder(8 * MIB), Holder(7 * MIB), Holder(10_000, idle_s=3600)]
    node.clients.update(enumerate(holders))

    node.cron()

    assert [each.is_evicted for each in holders] == [False, True, False, False]


def test_memory_of_a_client_that_has_left_is_forgotten(node: Node) -> None:
    node.clients[1] = Holder(MIB)
    node.cron()
    del node.clients[1]

    node.memory.measure([1])

    assert node.memory.size_bytes == 0


def test_replies_count_only_once_they_have_stalled_and_a_shared_value_counts_once(
    node: Node,
) -> None:
    shared = bytes(3 * MIB)
    values = [bytes(20 * MIB), bytes(9 * MIB), *[shared] * 5]
    disconnects = [*map(node.begin_reply, values)]
    node.cron()
    assert not any(each.called for each in disconnects)
    node.now_s = STALLED_S

    node.cron()

    assert [each.called for each in disconnects] == [False, True, *[False] * 5]
