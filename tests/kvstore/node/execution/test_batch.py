"""Batched requests of many clients: no client is affected by the others."""

import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.node.execution import batch, routing
from kvstore.protocol.resp import encode_request
from kvstore.store.state.entry_payload import decode_payload
from raft.core.errors import AskAgainError, NotLeaderError
from raft.core.membership import Member
from raft.requests.pending import PendingRequest
from tests.raft.support.clock import SteppedClock
from tests.raft.support.waits import in_thread
from tests.support.in_process.holding_node import HoldingNode
from tests.support.in_process.prompt_node import connect
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.states import read_one, write


@pytest.fixture
def node() -> HoldingNode:
    return HoldingNode()


@pytest.fixture
def clients(server: TCPServer, node: HoldingNode) -> Iterator[list[socket.socket]]:
    """Yield RESP clients whose requests accumulate behind a held write and a held read."""
    with ExitStack() as stack:
        made = [stack.enter_context(connect(server)) for _ in range(20)]
        for sock in made:
            sock.settimeout(WAIT_TIMEOUT_S)
            sock.sendall(encode_request([b"PING"]))
            assert sock.recv(100) == b"+PONG\r\n"
        first = stack.enter_context(connect(server))
        node.holds = True
        for kind in (b"SET first 1\n", b"GET second\n"):
            first.sendall(kind)
            first = stack.enter_context(connect(server))
        eventually(lambda: len(node.held) == 2, "a write and a read are under way")
        yield made
        node.let_go()


def gathered(server: TCPServer) -> int:
    batch = server.reader._batch
    return sum(len(queue.requests) for queue in (*batch._write_queues, *batch._read_queues))


def receive(sock: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += sock.recv(size - len(data))
    return data


def bulk(value: bytes | None) -> bytes:
    return b"$-1\r\n" if value is None else b"$%d\r\n%b\r\n" % (len(value), value)


def test_each_client_gets_its_own_replies_when_reads_are_batched(
    server: TCPServer, node: HoldingNode, clients: Sequence[socket.socket]
) -> None:
    for number in range(0, 40, 2):
        write(node.store, b"SET", b"key %d" % number, b"value %d" % number)
    random = Random(1)
    asked = [random.sample(range(40), random.choice((1, 1, 3))) for _ in clients]

    for sock, numbers in zip(clients, asked, strict=True):
        sock.sendall(b"".join(encode_request([b"GET", b"key %d" % n]) for n in numbers))
    eventually(lambda: gathered(server) == len(clients), "all are read")
    node.let_go()

    for sock, numbers in zip(clients, asked, strict=True):
        wanted = b"".join(bulk(None if n % 2 else b"value %d" % n) for n in numbers)
        assert receive(sock, len(wanted)) == wanted


@pytest.mark.parametrize("line", [b"SET a 1\n", b"GET a\n"])
def test_slow_batch_of_requests_does_not_hold_up_the_next_batch(
    node: HoldingNode, clients: Sequence[socket.socket], clock: SteppedClock, line: bytes
) -> None:
    clients[0].sendall(encode_request(line.split()))
    clock.advance(0.9 * batch.LATE_S)
    assert len(node.held) == 2

    clock.advance(0.2 * batch.LATE_S)

    eventually(lambda: len(node.held) == 3, "it is in flight too")


def test_string_writes_from_many_clients_share_one_log_entry(
    server: TCPServer, node: HoldingNode, clients: Sequence[socket.socket]
) -> None:
    before = len(node.entries) + 1  # The fixture's held SET adds one entry.
    for number, sock in enumerate(clients):
        sock.sendall(encode_request([b"SET", b"key %d" % number, b"%d" % number]) * 2)
    eventually(lambda: gathered(server) == len(clients), "all are read")

    node.let_go()

    assert [receive(sock, 10) for sock in clients] == [b"+OK\r\n" * 2] * len(clients)
    assert len(node.entries) == before + 1
    assert read_one(node.store, [b"GET", b"key 7"], 0) == b"7"


def test_write_batches_are_split_to_fit_into_a_raft_message(
    server: TCPServer,
    node: HoldingNode,
    clients: list[socket.socket],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(batch, "_ALWAYS_FITTING_COUNT", 0)
    monkeypatch.setattr(batch, "DATA_BYTES_MAX", 6 * batch.STEP_BYTES_MAX)
    for sock in clients:
        sock.sendall(encode_request([b"INCR", b"n"]))
    eventually(lambda: gathered(server) == len(clients), "all wait")
    before = len(node.entries)

    def all_are_in_flight() -> bool:
        node.let_go()
        return not gathered(server)

    eventually(all_are_in_flight, "all are proposed")

    assert {receive(sock, 3)[:1] for sock in clients} == {b":"}
    counts = [len(decode_payload(entry)[1]) for entry in node.entries[before:]]
    assert counts == [1, 6, 6, 6, 2]


def test_value_that_looks_like_a_request_is_not_executed_when_it_arrives_separately(
    node: HoldingNode, clients: Sequence[socket.socket]
) -> None:
    node.let_go()
    value = b"*3\r\n$3\r\nSET\r\n$5\r\nadmin\r\n$3\r\nyes"
    request = encode_request([b"SET", b"b", value])
    begin = len(request) - len(value) - 2

    clients[0].sendall(encode_request([b"SET", b"a", b"1"]) + request[:begin])
    assert receive(clients[0], 5) == b"+OK\r\n"
    clients[0].sendall(request[begin:])

    assert receive(clients[0], 5) == b"+OK\r\n"
    assert read_one(node.store, [b"GET", b"admin"], 0) is None
    assert read_one(node.store, [b"GET", b"b"], 0) == value


@pytest.mark.slow
def test_large_values_sent_concurrently_are_stored_intact(
    node: HoldingNode, clients: Sequence[socket.socket]
) -> None:
    node.let_go()
    random = Random(2)

    for _ in range(10):
        values = [random.randbytes(random.randrange(60_000, 200_000)) for _ in clients]
        sending = [
            in_thread(partial(sock.sendall, encode_request([b"SET", b"key %d" % number, value])))
            for number, (sock, value) in enumerate(zip(clients, values, strict=True))
        ]
        for each in sending:
            each.result(WAIT_TIMEOUT_S)

        assert {receive(sock, 5) for sock in clients} == {b"+OK\r\n"}
        for number, value in enumerate(values):
            clients[0].sendall(encode_request([b"GET", b"key %d" % number]))
            assert receive(clients[0], len(bulk(value))) == bulk(value)


def test_string_writes_do_not_starve_other_kinds_of_writes(
    server: TCPServer, node: HoldingNode, clients: Sequence[socket.socket]
) -> None:
    clients[0].sendall(encode_request([b"INCR", b"n"]))
    for sock in clients[1:]:
        sock.sendall(encode_request([b"SET", b"a", b"1"]))
    eventually(lambda: gathered(server) == len(clients), "all are read")
    before = len(node.entries)

    node.let_go()

    assert receive(clients[0], 4) == b":1\r\n"
    assert len(node.entries) <= before + 3  # the held SET, the other SETs, INCR


@pytest.mark.slow
@pytest.mark.parametrize("odd", [b"\r\n", b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nx", b"x" * 5000])
def test_value_with_crlf_or_resp_syntax_does_not_corrupt_a_batch_of_writes(
    server: TCPServer, node: HoldingNode, clients: Sequence[socket.socket], odd: bytes
) -> None:
    values = [odd if number % 5 == 0 else b"%d" % number for number in range(len(clients))]
    for number, (sock, value) in enumerate(zip(clients, values, strict=True)):
        sock.sendall(encode_request([b"SET", b"key %d" % number, value]))
    eventually(lambda: gathered(server) >= 16, "those that are whole are read")
    node.let_go()

    assert {receive(sock, 5) for sock in clients} == {b"+OK\r\n"}
    stored = [read_one(node.store, [b"GET", b"key %d" % n], 0) for n in range(len(clients))]
    assert stored == values


def test_batched_writes_report_an_unknown_outcome_when_leadership_is_lost(
    server: TCPServer, node: HoldingNode, clients: Sequence[socket.socket]
) -> None:
    """A definite refusal would be wrong, because the next primary may commit the writes."""
    node.loses_leadership = True
    for sock in clients:
        sock.sendall(encode_request([b"SET", b"a", b"1"]))
    eventually(lambda: gathered(server) == len(clients), "all are read")

    node.let_go()

    assert {sock.recv(1000).split()[0] for sock in clients} == {b"-UNKNOWN"}


def test_batched_writes_are_retried_if_raft_refuses_the_batch(
    server: TCPServer, node: HoldingNode, clients: Sequence[socket.socket]
) -> None:
    node.then_refuses = 1
    for number, sock in enumerate(clients):
        sock.sendall(encode_request([b"SET", b"key %d" % number, b"1"]))
    eventually(lambda: gathered(server) == len(clients), "all are read")

    node.let_go()

    assert {receive(sock, 5) for sock in clients} == {b"+OK\r\n"}
    clients[0].sendall(encode_request([b"GET", b"key 3"]))
    assert receive(clients[0], 7) == bulk(b"1")


def test_set_command_waits_until_its_whole_value_has_arrived(
    node: HoldingNode, clients: Sequence[socket.socket]
) -> None:
    """The first part ends with CRLF and has as many lines as a complete SET request."""
    value = b"ab\r\ncdef"
    request = encode_request([b"SET", b"a", value])
    node.let_go()

    clients[0].sendall(request[:-6])
    clients[1].sendall(encode_request([b"GET", b"a"]))
    assert receive(clients[1], 5) == bulk(None)
    clients[0].sendall(request[-6:])

    assert receive(clients[0], 5) == b"+OK\r\n"
    assert read_one(node.store, [b"GET", b"a"], 0) == value


def test_replies_stay_in_order_when_requests_arrive_during_an_uncommitted_write(
    server: TCPServer, node: HoldingNode, clients: Sequence[socket.socket]
) -> None:
    for sock in clients:
        sock.sendall(encode_request([b"SET", b"a", b"1"]))
    eventually(lambda: gathered(server) == len(clients), "all are read")
    for sock in clients:
        sock.sendall(encode_request([b"GET", b"a"]) + encode_request([b"PING"]))

    node.let_go()

    assert {receive(sock, 19) for sock in clients} == {b"+OK\r\n" + bulk(b"1") + b"+PONG\r\n"}


def test_queued_write_of_a_disconnected_client_is_dropped_after_a_leader_change(
    server: TCPServer, node: HoldingNode, clients: list[socket.socket]
) -> None:
    """A client that timed out and left may have sent the same write to another node."""
    for client, key in zip(clients, (b"gone", b"here"), strict=False):
        client.sendall(encode_request([b"SET", key, b"1"]))
    eventually(lambda: gathered(server) == 2, "both wait behind another write")
    clients[0].close()
    eventually(lambda: any(c._at_eof for c in server._list_connections()), "one has left")

    node.driver.leader_changes += 1
    node.let_go()

    assert clients[1].recv(100) == b"+OK\r\n"
    assert [node.store.keys.get(key) for key in (b"gone", b"here")] == [None, b"1"]


def depose(node: HoldingNode) -> None:
    def check_leading() -> None:
        raise NotLeaderError(Member("n", "node2", "127.0.0.1", 6380, 16380, voter=True))

    node.is_leader, node.check_leading = False, check_leading
    node.driver.leader_changes += 1


def test_deposed_primary_refuses_a_plain_text_write_that_it_was_proposing(
    server: TCPServer, node: HoldingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_leadership(commands: object, on_done: Any, **options: object) -> None:
        monkeypatch.undo()  # the next proposal would be forwarded, and succeed
        depose(node)
        pending = PendingRequest(1, 0.0, on_done)
        pending.error = AskAgainError()
        pending.finish()

    monkeypatch.setattr(node, "propose_later", lose_leadership)
    with socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S) as sock:
        sock.sendall(b"SET owner late\n")

        assert b'"NOT_PRIMARY"' in sock.recv(1000)


def test_deposed_primary_refuses_a_plain_text_write_that_was_waiting_in_a_batch(
    server: TCPServer, node: HoldingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a hang, a primary reads client writes and the new leader's heartbeat together."""
    add = server.reader._batch.add
    monkeypatch.setattr(server.reader._batch, "add", lambda request: (add(request), depose(node)))
    with socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S) as sock:
        sock.sendall(b"SET owner late\n")

        assert b'"NOT_PRIMARY"' in sock.recv(1000)


def test_queued_plain_text_write_is_refused_if_the_primary_steps_down(
    server: TCPServer, node: HoldingNode
) -> None:
    gate = server.service.scripts.gate
    gate.close()
    with socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S) as sock:
        sock.sendall(b"SET owner late\n")
        eventually(lambda: gate._deferred, "the write waits at the gate")
        depose(node)
        gate.open()

        assert b'"NOT_PRIMARY"' in sock.recv(1000)


def test_only_resp_writes_may_be_carried_over_to_a_new_leader(
    server: TCPServer, node: HoldingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A plain-text write is bound to its term, as leadership may end just before the proposal."""
    monkeypatch.setattr(server.reader._batch.shortcut, "is_open_for_client", lambda *_: False)
    monkeypatch.setattr(node._core, "term", 1)
    monkeypatch.setattr(routing, "_fits_in_batch", lambda _: False)
    monkeypatch.setattr(node, "propose_later", propose := Mock(wraps=node.propose_later))

    for request in b"SET a 1\n", encode_request([b"SET", b"a", b"2"]):
        with socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S) as sock:
            sock.sendall(request)
            assert b"OK" in sock.recv(1000)

    assert [call.kwargs.get("only_in_term") for call in propose.call_args_list] == [1, 0]
