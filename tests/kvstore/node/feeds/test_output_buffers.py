"""Output buffers: large replies are shared between clients, and their total size is bounded."""

import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.node.feeds import output_buffers
from kvstore.node.feeds.output_buffers import (
    CHUNK_BYTES,
    IDLE_S,
    BufferLimit,
    DuplexSocket,
    OutputBuffer,
    ReplySender,
    coalesce_replies,
)
from kvstore.protocol.replies import REPLIES_BYTES_MAX, ChunkedBytes, Encoded, Reply, join_encoded
from kvstore.protocol.resp import encode_chunked, encode_reply
from raft.util.clock import REAL_CLOCK, Clock
from tests.support.processes.cluster import SHORT_TIMERS, Cluster, eventually

MIB = 1 << 20
CLIENTS = 40
VALUE_BYTES = 32 * MIB

replies = st.recursive(
    st.one_of(st.binary(), st.integers(), st.none()), lambda inner: st.lists(inner), max_leaves=9
)


@pytest.mark.slow
@given(replies)
def test_chunked_and_whole_reply_encodings_give_the_same_bytes(reply: Reply) -> None:
    assert b"".join(encode_chunked(reply)) == encode_reply(reply)


def test_coalescing_joins_short_replies_without_copying_long_ones() -> None:
    """Without copies, a value that many clients read is in memory only once."""
    long, half = ChunkedBytes([bytes(REPLIES_BYTES_MAX)]), b"h" * (CHUNK_BYTES // 2)
    replies: list[Encoded] = [b"a", b"b", long, b"c", half, half, half, b"d"]

    groups = list(coalesce_replies(replies))

    assert join_encoded(groups) == join_encoded(replies)
    assert groups[0] == b"ab"
    assert groups[1] is long
    assert [len(group) // len(half) for group in groups[2:]] == [2, 1]


class Readers:
    """Connections that are each sent one reply. ``cut`` lists the indexes of those disconnected."""

    def __init__(self, waiting: ReplySender, replies: Sequence[Encoded]) -> None:
        self.cut: list[int] = []
        self._pairs = [socket.socketpair() for _ in replies]
        for ours, _ in self._pairs:
            # The buffer is smaller than a chunk, so no chunk is sent completely until the client
            # reads.
            ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, CHUNK_BYTES // 4)
        self._threads = [
            threading.Thread(target=self._send, args=(waiting, number, reply))
            for number, reply in enumerate(replies)
        ]
        for thread in self._threads:
            thread.start()

    def _send(self, waiting: ReplySender, number: int, reply: Encoded) -> None:
        ours, _ = self._pairs[number]

        def cut_off() -> None:
            self.cut.append(number)
            ours.shutdown(socket.SHUT_RDWR)

        with suppress(OSError):
            waiting.send(ours, reply, cut_off)

    def read(self, number: int, count: int) -> None:
        _, theirs = self._pairs[number]
        while count > 0 and (data := theirs.recv(min(count, MIB))):
            count -= len(data)

    def close(self) -> None:
        for pair in self._pairs:
            for sock in pair:
                sock.close()
        for thread in self._threads:
            thread.join()


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize("pieces", [1, 256])
def test_total_reply_memory_limit_disconnects_only_clients_that_do_not_read(
    stack: ExitStack, pieces: int
) -> None:
    """Clients first get time to read, and then no more are disconnected than necessary."""
    now = [0.0]
    waiting = ReplySender(Clock(lambda: now[0]), 10 * MIB)
    size_bytes = 4 * MIB // pieces
    replies = [ChunkedBytes(bytes([i]) * size_bytes for _ in range(pieces)) for i in range(4)]
    readers = Readers(waiting, replies)
    stack.callback(readers.close)
    eventually(lambda: len(waiting._waiting) == 4, "all wait")

    waiting.enforce_limit()
    assert readers.cut == []
    now[0] = IDLE_S + 1
    readers.read(2, 2 * MIB)
    eventually(lambda: any(w.progress_s > IDLE_S for w in waiting._waiting), "one is seen to read")
    waiting.enforce_limit()

    assert len(readers.cut) == 2
    assert 2 not in readers.cut


def test_push_message_does_not_interleave_with_a_long_reply() -> None:
    """A client would take the push for a part of the value."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        buffer = OutputBuffer(ours, ReplySender(REAL_CLOCK))
        reply = ChunkedBytes([b"r" * CHUNK_BYTES] * 50)
        sender = threading.Thread(target=buffer.send, args=(reply,))
        sender.start()
        received = theirs.recv(1)  # Wait until the reply has begun.
        buffer.push(b"push")
        while not received.endswith(b"push"):
            received += theirs.recv(MIB)
        sender.join()

    assert received == b"".join(reply) + b"push"


def test_failure_to_send_a_later_message_does_not_fail_an_earlier_reply(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the reply counted as failed, a popped element that the client has read would be requeued."""
    is_queued = threading.Event()

    def send(_sock: object, data: bytes, _disconnect: object) -> None:
        is_queued.wait()
        if b"later" in data:
            raise ConnectionResetError

    def push_later() -> None:
        if not is_queued.is_set():
            buffer._add_locked(b"later")
            is_queued.set()

    sender = ReplySender(REAL_CLOCK)
    monkeypatch.setattr(sender, "send", send)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        buffer = OutputBuffer(ours, sender)
        buffer.push(bytes(CHUNK_BYTES + 1))

        buffer.send(b"reply", push_later)

        buffer.close()
        assert buffer.was_reset()


def test_output_buffer_overflow_is_logged_once_per_client(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Thousands of pushes may follow before the connection closes, and must not flood the log."""
    monkeypatch.setattr(output_buffers, "PUSHES_WAITING_BYTES_MAX", 1_000_000)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        buffer = OutputBuffer(ours, ReplySender(REAL_CLOCK))
        for _ in range(10):
            buffer.push(bytes(1_000_000))
        buffer.close()

    assert caplog.text.count("cut off") == 1


@pytest.mark.parametrize(
    ("limit", "later_s", "is_cut_off"),
    [
        (BufferLimit(0), 1000, False),
        (BufferLimit(MIB), 0, True),
        (BufferLimit(100 * MIB), 1000, False),
        (BufferLimit(0, MIB, 60), 60, False),
        (BufferLimit(0, MIB, 60), 61, True),
        (BufferLimit(0, 100 * MIB, 60), 61, False),
    ],
)
def test_client_that_reads_no_pushes_is_cut_off_at_its_output_buffer_limit(
    caplog: pytest.LogCaptureFixture, limit: BufferLimit, later_s: int, is_cut_off: bool
) -> None:
    """The soft limit also applies if no further push comes."""
    now_s, message = 0, bytes(MIB)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        buffer = OutputBuffer(ours, ReplySender(Clock(lambda: now_s)), lambda: limit, "127.0.0.1:7")
        for _ in range(40):
            buffer.push(message)
        now_s += later_s
        buffer.enforce_limit()
        buffer.close()

    assert ("cut off" in caplog.text) is is_cut_off
    assert ("for 127.0.0.1:7, more than client-output-buffer-limit" in caplog.text) is is_cut_off


def test_client_that_never_reads_cannot_use_up_the_shared_request_buffer() -> None:
    """Each client may buffer only as much as it leaves free for the others."""
    waiting, kept = ReplySender(REAL_CLOCK, 8 * MIB), []
    for _ in range(3):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            client = DuplexSocket(ours, waiting, 60, lambda: True)
            before = -1
            while client.received_bytes > before:
                before = client.received_bytes
                theirs.sendall(bytes(CHUNK_BYTES))
                client.receive_now()
            kept.append(client)

    assert [round(each.received_bytes / MIB) for each in kept] == [4, 2, 1]
    for each in kept:
        each.close()
    assert waiting.requests_bytes == 0


@pytest.mark.cluster
@pytest.mark.proof
def test_many_slow_readers_of_one_large_value_use_little_memory(
    stack: ExitStack,
) -> None:
    """A copy of the value for each of the forty clients would take over a GiB."""
    cluster = stack.enter_context(Cluster(*SHORT_TIMERS, nodes=1, forks=False))
    process = cluster.process("node1")
    assert process is not None
    small, reader = (stack.enter_context(cluster.resp("node1")) for _ in range(2))
    assert small.ask("SET", "large", b"x" * VALUE_BYTES) == "OK"
    before_bytes = process.memory_info().rss

    for _ in range(CLIENTS):
        sock = stack.enter_context(socket.create_connection(cluster.address("node1")))
        sock.sendall(b"*2\r\n$3\r\nGET\r\n$5\r\nlarge\r\n")
        assert sock.recv(4) == b"$%d" % (VALUE_BYTES // 10**5)  # The reply has begun.
        assert small.ask("SET", "small", "1") == "OK"

    assert process.memory_info().rss - before_bytes < 4 * VALUE_BYTES
    assert reader.ask("GET", "large") == b"x" * VALUE_BYTES
