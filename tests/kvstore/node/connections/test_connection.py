"""Client connections and their threads, on a fake node that a test can make hang or fail."""

import errno
import gc
import json
import logging
import socket
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.node.access.users import default_user
from kvstore.node.client_state.client import Client
from kvstore.node.connections.connection import ClientConnection
from kvstore.node.connections.connection_limit import ACCEPT_PAUSE_S
from kvstore.node.connections.connection_states import ConnectionState
from kvstore.node.connections.listener import TCPServer
from kvstore.node.execution.executor import Executor
from kvstore.node.execution.request import Request
from kvstore.node.feeds.output_buffers import ReplySender, Sendable
from kvstore.node.persistence.state_machine import StoreMachine, write_results
from kvstore.protocol.replies import (
    REPLIES_BYTES_MAX,
    Argv,
    ChunkedBytes,
    Encoded,
    Reply,
    join_encoded,
    reply_size_bytes,
)
from kvstore.protocol.resp import encode_request
from kvstore.store.commands import text_protocol as lines
from kvstore.store.state.entry_payload import encode_payload
from raft.apply.cluster_clock import ClusterClock
from raft.core.errors import NoLeaderError, NotLeaderError
from raft.core.limits import STEP_ITEM_BYTES_MAX, STEP_S_MAX
from raft.core.membership import Member
from raft.core.messages import ClockReport
from raft.requests.tracker import RequestTracker
from raft.storage.wal import ReplicationLog
from raft.transport.listener import PeerListener
from raft.util.clock import REAL_CLOCK
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, serving
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.states import write

HOUR_MS = 3_600_000


@pytest.fixture
def node() -> Iterator[PromptNode]:
    node = PromptNode()
    node.disk_hangs = True
    yield node
    node.may_go_on.set()


def connect(server: TCPServer) -> socket.socket:
    return socket.create_connection(server.socket.getsockname(), timeout=WAIT_TIMEOUT_S)


def test_stopping_node_disconnects_a_client_that_is_still_in_its_tls_handshake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, may_end = threading.Event(), threading.Event()

    def shake_hands(request: socket.socket, *_: object) -> socket.socket:
        begun.set()
        may_end.wait(WAIT_TIMEOUT_S)
        return request

    with serving(PromptNode(), tmp_path) as server:
        monkeypatch.setattr(server.service, "certificates", Mock())
        monkeypatch.setattr(server, "_negotiate_tls", shake_hands)
        with connect(server) as client:
            client.sendall(b"\n")  # not a TLS handshake, so the client's thread takes over
            assert begun.wait(WAIT_TIMEOUT_S)
            server.shutdown()
            server.close_clients()
            may_end.set()
            assert client.recv(1) == b""


def test_read_is_answered_while_a_write_waits_for_the_disk(
    server: TCPServer, node: PromptNode
) -> None:
    with connect(server) as writer, connect(server) as reader:
        writer.sendall(b"SET a 1\n")
        assert node.hangs.wait(WAIT_TIMEOUT_S)
        reader.sendall(b"GET b\n")

        assert b"NOT_FOUND" in reader.recv(1000)

        node.may_go_on.set()
        assert b"UNKNOWN" in writer.recv(1000)
        writer.sendall(b"GET a\n")
        assert b"NOT_FOUND" in writer.recv(1000)


def test_redis_client_gets_a_loading_error_while_the_node_is_catching_up(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An ordinary Redis client can't handle MOVED. A plain-text client gets NOT_PRIMARY."""
    node.has_caught_up = False
    error = NotLeaderError(Member("m", "node2", "h", 1, 2, True))
    monkeypatch.setattr(node, "read_later", Mock(side_effect=error))
    monkeypatch.setattr("kvstore.node.execution.retries.PRIMARY_WAIT_S", 0.0)
    with connect(server) as client:
        client.sendall(b"*2\r\n$4\r\nKEYS\r\n$1\r\na\r\n")
        answer = client.recv(1000)
        assert answer.startswith(
            b"-LOADING This node is not primary; the primary is node2 at h:1. To"
        )
    with connect(server) as client:
        client.sendall(b"GET a\n")
        assert b"NOT_PRIMARY" in client.recv(1000)


@pytest.mark.parametrize("request_", ["FAILOVER", "MEMBER REMOVE node2"])
def test_secondary_redirects_cluster_management_commands_to_the_primary(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch, request_: str
) -> None:
    """The reply is MOVED, because LOADING would make the client retry at the same node."""
    error = NotLeaderError(Member("m", "node2", "h", 1, 2, True))
    for name in ("transfer_leadership", "settled_membership"):
        monkeypatch.setattr(node, name, Mock(side_effect=error))
    monkeypatch.setattr(node, "wait_for_leader", Mock(side_effect=AssertionError))
    with connect(server) as client:
        client.sendall(encode_request(request_.encode().split()))
        assert client.recv(1000) == b"-MOVED 0 h:1\r\n"
    with connect(server) as client:
        client.sendall(f"{request_}\n".encode())
        answer = json.loads(client.recv(1000))
        assert answer["code"] == "NOT_PRIMARY"
        assert answer["primary"] == {"node_id": "node2", "host": "h", "port": 1}


def test_read_is_retried_transparently_after_a_failed_read_barrier(
    server: TCPServer, node: PromptNode
) -> None:
    node.read_errors.append(NoLeaderError())
    with connect(server) as client, client.makefile("rb") as replies:
        for _ in range(3):
            client.sendall(b"GET a\n")
            assert b"NOT_FOUND" in replies.readline()

    assert not node.read_errors


class ElectedNode(PromptNode):
    """A node that becomes primary while a write waits, and then learns that its clock is wrong."""

    def assemble(self, disk: ReplicationLog, machine: StoreMachine, listener: PeerListener) -> None:
        super().assemble(disk, machine, listener)
        self.cluster_clock = ClusterClock("a" * 16, 0, 0, steady=lambda: 0, wall=lambda: HOUR_MS)

    def stamp_ms(self) -> int:
        try:
            return super().stamp_ms()
        finally:
            report = ClockReport("b" * 16, "a" * 16, 1, 5, 5, is_synchronized=True)
            self.cluster_clock.on_report(report)


def test_write_delayed_by_an_election_gets_its_timestamp_from_the_cluster_clock(
    tmp_path: Path,
) -> None:
    """The local clock is an hour ahead. That time in the log would expire every lock."""
    with serving(node := ElectedNode(), tmp_path, "--secondaries=refuse") as server:
        client = Client(server.service, socket.socket(), "a test")
        client.user = default_user()

        reply = join_encoded(Executor(client).execute([[b"SET", b"lock", b"me"]]))

        assert reply == b"+OK\r\n"
        assert node.store.last_stamp_ms == 5


def ask(client: socket.socket, *requests: bytes) -> None:
    client.sendall(b"".join(b"*2\r\n$3\r\nGET\r\n$%d\r\n%b\r\n" % (len(k), k) for k in requests))


def test_slow_pipeline_of_reads_yields_between_commands(
    clock: SteppedClock, server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a pipeline of a thousand KEYS would hold the store lock until the last one."""
    barriers: list[int] = []
    read_later = node.read_later

    def count(on_done: Any, **options: bool) -> None:
        barriers.append(1)
        read_later(on_done, **options)

    def take_time(commands: Iterable[Argv]) -> Iterator[Argv]:
        for argv in commands:
            clock.skip(durations_s[-1])
            yield argv

    def read_slowly(commands: Iterable[Argv], *args: Any, **options: Any) -> None:
        read(take_time(commands), *args, **options)

    durations_s, read = list[float](), node.store.read_commands
    monkeypatch.setattr(node.store, "read_commands", read_slowly)
    monkeypatch.setattr(node, "read_later", count)
    with connect(server) as client, client.makefile("rb") as replies:
        for each_s, expected in ((0, 1), (2 * STEP_S_MAX, 10)):
            durations_s.append(each_s)
            barriers.clear()
            client.sendall(b"*2\r\n$4\r\nKEYS\r\n$1\r\n*\r\n" * 10)
            assert [replies.readline() for _ in range(10)] == [b"*0\r\n"] * 10
            assert len(barriers) == expected


def test_reading_many_expired_keys_adds_only_one_log_entry(
    server: TCPServer, node: PromptNode
) -> None:
    store, keys = server.service.store, [b"%04d" % number for number in range(900)]
    for key in keys:
        write(store, b"SET", key, b"v", b"PX", b"1", stamp_ms=1000)
    index = store.applied_index
    node.disk_hangs = False

    with connect(server) as client:
        ask(client, *keys)
        with client.makefile("rb") as replies:
            assert [replies.readline() for _ in keys] == [b"$-1\r\n"] * len(keys)

    assert store.applied_index == index + 1


def test_large_plain_text_reply_is_encoded_outside_the_event_loop(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Encoding a few MiB as JSON would delay heartbeats for longer than the election timeout."""
    threads: dict[int, str] = {}

    def noted(value: Reply) -> object:
        assert isinstance(value, bytes | ChunkedBytes)
        size = len(value if isinstance(value, bytes) else b"".join(value))
        threads[size] = threading.current_thread().name
        return size

    monkeypatch.setattr(lines, "value_to_json", noted)
    store = server.service.store
    write(store, b"SET", b"small", bytes(10), stamp_ms=1)
    write(store, b"SET", b"large", bytes(1_000_000), stamp_ms=1)
    with connect(server) as client, client.makefile("rb") as replies:
        for key in (b"small", b"large"):
            client.sendall(b"GET %b\n" % key)
            assert b'"status":"OK"' in replies.readline().replace(b" ", b"")

    assert threads == {10: "raft-loop", 1_000_000: "client-1"}


def test_huge_replies_to_a_pipeline_are_not_all_held_in_memory_at_once(
    server: TCPServer, node: PromptNode
) -> None:
    """A few KiB of pipelined requests can ask for gigabytes of replies."""
    node.disk_hangs, store = False, node.store
    write(store, b"SET", b"k", bytes(REPLIES_BYTES_MAX), stamp_ms=1)
    run = [b"SET k v NX GET".split()] * 20
    server.service.replies = recorder = Recorder()
    with socket.socket() as sock:
        connection = ClientConnection(sock, "a test", server.service, server.reader, Mock(), Mock())
        connection.client.user = default_user()
        by_its_thread = [*map(reply_size_bytes, Executor(connection.client).execute(run))]

        connection.state = ConnectionState.BATCHED
        pending = node.propose([encode_payload(1, argv) for argv in run])
        request = Request(connection.client, run, "write")
        request.set_results(write_results(pending, len(run)))
        connection.send_results(request)
        assert connection.state is ConnectionState.RETURNED
        connection._send_unsent()  # as the client's thread would

    for sizes in (by_its_thread, recorder.sizes):
        assert sum(sizes) > 20 * REPLIES_BYTES_MAX
        assert max(sizes) < 3 * REPLIES_BYTES_MAX


class Recorder(ReplySender):
    """A reply sender that only records the size of each reply."""

    def __init__(self) -> None:
        super().__init__(REAL_CLOCK)
        self.sizes: list[int] = []

    def send(self, sock: Sendable, replies: Encoded, disconnect: Callable[[], None]) -> None:
        self.sizes.append(reply_size_bytes(replies))


@pytest.mark.slow
def test_replies_keep_their_order_behind_a_write_that_is_stuck_on_disk(
    server: TCPServer, node: PromptNode
) -> None:
    with connect(server) as client, connect(server) as other:
        client.sendall(b"SET a 1\n")
        assert node.hangs.wait(WAIT_TIMEOUT_S)
        other.sendall(b"GET c\n")
        assert b"NOT_FOUND" in other.recv(1000)
        client.sendall(b"GET b\n")
        client.settimeout(0.2)
        with pytest.raises(TimeoutError):
            client.recv(1000)
        client.settimeout(WAIT_TIMEOUT_S)

        node.may_go_on.set()

        lines = client.makefile("rb")
        assert b"UNKNOWN" in lines.readline()
        assert b"NOT_FOUND" in lines.readline()


def test_node_with_an_almost_full_disk_refuses_writes_except_deletions(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RequestTracker, "disk_space_alarm", "the disk is almost full")
    node.may_go_on.set()
    with connect(server) as client:
        lines = client.makefile("rb")
        client.sendall(b"SET a 1\nINCR n\n")
        assert b'"code": "NO_SPACE"' in lines.readline()
        assert b'"code": "NO_SPACE"' in lines.readline()
        assert not node.hangs.is_set()  # nothing was proposed

        client.sendall(b"DELETE a\n")
        lines.readline()
        assert node.hangs.is_set()


def test_closed_connection_is_freed_without_the_garbage_collector(
    server: TCPServer, node: PromptNode
) -> None:
    """The garbage collector seldom runs when a node holds much data."""
    node.may_go_on.set()
    gc.collect()
    gc.disable()
    try:
        with connect(server) as client:
            client.sendall(b"GET a\n")
            client.recv(1000)
            (connection,) = server._list_connections()
            parts = (connection, connection.client, connection.client.parser)
            kept = [*map(weakref.ref, parts)]
            del connection, parts
        eventually(lambda: not any(each() for each in kept), "nothing holds the connection")
    finally:
        gc.enable()


@pytest.mark.slow
def test_large_reply_is_sent_completely_when_no_new_thread_can_start(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At the OS thread limit, a connection has only the thread that it got when accepted."""
    node.may_go_on.set()
    write(node.store, b"SET", b"large", b"x" * (8 << 20), stamp_ms=1)
    with connect(server) as greedy, connect(server) as other, greedy.makefile("rb") as replies:
        eventually(lambda: len(server.service.clients) == 2, "both have their threads")
        monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
        greedy.sendall(b"GET large\n")
        assert replies.readline().count(b"x") == 8 << 20
        other.sendall(b"GET a\n")
        assert b"NOT_FOUND" in other.recv(1000)


@pytest.mark.parametrize(
    ("receive", "sent"),
    [
        ("raft.transport.sockets.SocketReader.receive", b"PING"),
        # The request is so large that the event loop leaves its second part to the client's thread.
        (
            "kvstore.node.connections.connection.receive_some",
            b"*2\r\n$4\r\nECHO\r\n$%d\r\n" % (STEP_ITEM_BYTES_MAX + 1),
        ),
    ],
    ids=["event loop", "client's thread"],
)
def test_unreachable_client_host_is_not_logged_as_an_error(
    server: TCPServer,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    receive: str,
    sent: bytes,
) -> None:
    fail = Mock(side_effect=OSError(errno.EHOSTUNREACH, "No route to host"))
    with connect(server) as client:
        client.sendall(encode_request([b"PING"]))
        assert client.recv(1000) == b"+PONG\r\n"
        monkeypatch.setattr(receive, fail)

        client.sendall(sent)
        with suppress(ConnectionError):
            eventually(lambda: fail.called or client.sendall(b"x"), "the node reads")
        eventually(lambda: not server.service.clients, "the connection has ended")

    assert fail.called
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.slow
def test_new_client_gets_an_error_when_no_thread_can_start(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        with connect(server) as refused:
            assert refused.recv(1000).startswith(b"-ERR the server has no thread left")

    with connect(server) as client:
        client.sendall(b"GET a\n")
        assert b"NOT_FOUND" in client.recv(1000)


@pytest.mark.slow
def test_accept_backs_off_and_recovers_when_file_descriptors_run_out(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On EMFILE, ``accept`` fails at once, so the server must pause between attempts."""
    attempts: list[float] = []
    accept = socket.socket.accept

    def fail_at_first(listening: socket.socket) -> object:
        attempts.append(time.monotonic())
        if len(attempts) <= 6:  # the event loop may also try once between two pauses
            raise OSError(errno.EMFILE, "Too many open files")
        return accept(listening)

    monkeypatch.setattr(socket.socket, "accept", fail_at_first)
    with connect(server) as client:
        client.sendall(b"GET a\n")
        assert b"NOT_FOUND" in client.recv(1000)

    assert attempts[6] - attempts[0] >= 3 * ACCEPT_PAUSE_S
