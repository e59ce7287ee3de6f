"""Pipelined requests get the same replies as requests that are sent one at a time.

The node is a fake that applies each entry at once.
"""

import gc
import itertools
import math
import socket
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.node.access.users import default_user
from kvstore.node.client_state.client import Client
from kvstore.node.connections.connection import ClientConnection
from kvstore.node.connections.connection_states import ConnectionState
from kvstore.node.connections.listener import TCPServer
from kvstore.node.execution.admission import Shortcut
from kvstore.node.execution.batch import Batch
from kvstore.node.execution.executor import Executor
from kvstore.node.execution.request import Request
from kvstore.node.execution.retries import PRIMARY_WAIT_S
from kvstore.node.execution.routing import choose_route
from kvstore.node.feeds.pubsub import SubscriptionRequest
from kvstore.node.service.service import Service
from kvstore.protocol.replies import join_encoded
from kvstore.protocol.resp import encode_request
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.store.commands import dispatch, registry
from kvstore.store.data.engine.value_types import Value
from kvstore.store.state.entry_payload import decode_payload
from kvstore.version import BARE_READS_LEVEL, PROGRAM
from raft.core.errors import NoLeaderError, NoSpaceError, OutcomeUnknownError, RaftError
from raft.requests.pending import PendingRequest
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, RawClient, connect
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.states import read_one, write

NO_INTEGER = "-ERR value is not an integer or out of range"


def requests(*lines: str) -> list[bytes]:
    return [encode_request(line.encode().split()) for line in lines]


# Pipelines of requests, each with its expected reply. In a reply, "|" stands for CRLF.
PIPELINES: dict[str, dict[str, str]] = {
    "plain writes": {"SET a 1": "+OK|", "INCR a": ":2|", "APPEND a 5": ":2|", "DEL a": ":1|"},
    "reads behind writes": {
        "SET a 1": "+OK|",
        "GET a": "$1|1|",
        "INCR a": ":2|",
        "MGET a": "*1|$1|2|",
    },
    "one that fails": {
        "SET a x": "+OK|",
        "INCR a": f"{NO_INTEGER}|",
        "SET b 1": "+OK|",
        "INCR b": ":2|",
    },
    "one that is no request": {
        "SET a 1": "+OK|",
        "GET": "-ERR wrong number of arguments for 'get' command|",
        "INCR a": ":2|",
    },
    "options among plain ones": {"SET a 1": "+OK|", "SET a 2 NX": "$-1|", "SET a 3": "+OK|"},
    "another kind of command": {"INCR a": ":1|", "PING": "+PONG|", "DECR a": ":0|"},
    "nothing after QUIT": {"SET a 1": "+OK|", "QUIT": "+OK|", "SET a 2": ""},
    "a transaction": {
        "MULTI": "+OK|",
        "INCR a": "+QUEUED|",
        "GET a": "+QUEUED|",
        "EXEC": "*2|:1|$1|1|",
        "DECR a": ":0|",
    },
    "nothing waits in a transaction": {
        "MULTI": "+OK|",
        "WAIT 5 0": "+QUEUED|",
        "EXEC": "*1|:0|",
    },
    "a transaction that is given up": {
        "MULTI": "+OK|",
        "INCR a": "+QUEUED|",
        "DISCARD": "+OK|",
        "DECR a": ":-1|",
    },
    "other databases": {
        "SET a 1": "+OK|",
        "SELECT 15": "+OK|",
        "INCRBY a 5": ":5|",
        "GET a": "$1|5|",
        "SELECT 0": "+OK|",
        "MGET a": "*1|$1|1|",
    },
    "a reader of old data that writes": {"READONLY": "+OK|", "INCR a": ":1|", "GET a": "$1|1|"},
}


@pytest.mark.parametrize("pieces", ["together", "apart", "cut"])
@pytest.mark.parametrize("name", PIPELINES)
@pytest.mark.slow
def test_pipelined_requests_get_the_same_replies_as_separate_ones(
    server: TCPServer, node: PromptNode, name: str, pieces: str
) -> None:
    sent = requests(*PIPELINES[name])
    expected = [reply.replace("|", "\r\n").encode() for reply in PIPELINES[name].values()]
    if pieces != "apart":
        whole, expected = b"".join(sent), [b"".join(expected)]
        sent = [whole]
    with connect(server) as client, client.makefile("rb") as replies:
        if pieces == "cut":
            client.sendall(sent[0][:-5])
            sent = [sent[0][-5:]]
        for piece, reply in zip(sent, expected, strict=True):
            if reply:
                client.sendall(piece)
            # Compare line by line, so that a reply that is too short fails instead of hanging.
            for line in reply.splitlines(keepends=True):
                assert replies.readline() == line

        if "QUIT" in name:
            assert replies.read() == b""
            assert read_one(node.store, [b"GET", b"a"], 0) == b"1"


@pytest.mark.slow
def test_pipeline_of_alternating_reads_and_writes_needs_few_raft_entries(
    server: TCPServer, node: PromptNode
) -> None:
    """Reads between writes go into the writes' log entry, but a long run of reads does not.

    Waiting for each write to commit before the next read would be about thirty times slower.
    """
    assert Shortcut(server.service).is_open_for_kind("write")
    pairs = [(f"SET a {n}", "GET a", "GETS a", "INCR a", "TTL a") for n in range(10, 60)]
    sent = requests(*itertools.chain(*pairs), *["GET a"] * 1000, "SET a 1", "GET a")
    before = len(node.entries)
    with connect(server) as client, client.makefile("rb") as replies:
        client.sendall(b"".join(sent))

        for number in range(10, 60):
            assert replies.read(14) == b"+OK\r\n$2\r\n%d\r\n" % number + b"*"
            versions = [replies.readline() for _ in range(4)]
            assert versions[2] == b"%d\r\n" % number
            assert replies.read(10) == b":%d\r\n:-1\r\n" % (number + 1)
        assert replies.read(8000) == b"$2\r\n60\r\n" * 1000
        assert replies.read(12) == b"+OK\r\n$1\r\n1\r\n"

    logged = [argv for data in node.entries[before:] for _, argv in decode_payload(data)[1]]
    assert len(node.entries) - before == 2
    assert len(logged) == 250 + 1


@pytest.mark.parametrize(
    ("level", "names"),
    [(BARE_READS_LEVEL - 1, b"EXEC SET EXEC EXEC"), (BARE_READS_LEVEL, b"GET SET HLEN GET")],
)
def test_reads_between_writes_are_logged_in_a_form_that_all_members_know(
    server: TCPServer, node: PromptNode, names: bytes
) -> None:
    client = RawClient(server)

    client.send_lines("GET a", "SET a 1", "HLEN a", "GET a")

    assert client.file.readline() + client.file.readline() == b"$-1\r\n+OK\r\n"
    assert client.file.readline().startswith(b"-WRONGTYPE")
    client.expect("$1 1")
    assert [argv[0] for _, argv in decode_payload(node.entries[-1])[1]] == names.split()


def test_transactions_in_bulk_are_logged_answered_and_counted_one_by_one(
    server: TCPServer, node: PromptNode
) -> None:
    client = RawClient(server)

    client.send_lines(
        *("MULTI", "INCR n", "GET n", "EXEC"), *("MULTI", "HLEN n", "INCR n", "DEL n", "EXEC")
    )

    client.expect("+OK +QUEUED +QUEUED *2 :1 $1 1 +OK +QUEUED +QUEUED +QUEUED *3")
    assert client.file.readline().startswith(b"-WRONGTYPE")
    client.expect(":2 :1")
    assert [argv[0] for _, argv in decode_payload(node.entries[-1])[1]] == [b"EXEC"] * 2
    counts = server.service.statistics.command_counts
    assert [counts[name] for name in ("MULTI", "EXEC", "INCR", "GET", "HLEN")] == [2, 2, 2, 1, 0]


def test_monitor_shows_each_of_the_transactions_in_bulk(server: TCPServer) -> None:
    client, monitor = RawClient(server), RawClient(server)
    monitor.send_lines("MONITOR")
    monitor.expect("+OK")

    client.send_lines(*("MULTI", "INCR n", "GET n", "EXEC") * 2)

    client.expect("+OK +QUEUED +QUEUED *2 :1 $1 1 +OK +QUEUED +QUEUED *2 :2 $1 2")
    lines = (line for line in monitor.file if b"MONITOR" not in line)
    names = [line.split(b'"')[1] for line in itertools.islice(lines, 8)]
    assert names == [b"MULTI", b"INCR", b"GET", b"EXEC"] * 2


def test_transaction_that_exceeds_the_memory_does_not_fail_its_neighbors(server: TCPServer) -> None:
    service, client = server.service, RawClient(server)
    service.apply_settings(replace(service.settings, memory_bytes_max=100 << 20))
    small = "MULTI", "INCR n", "INCR n", "EXEC"

    client.send_lines(*small, "MULTI", "INCR n", f"SETRANGE large {200 << 20} x", "EXEC", *small)

    client.expect("+OK +QUEUED +QUEUED *2 :1 :2 +OK +QUEUED +QUEUED")
    assert client.file.readline().startswith(b"-EXECABORT")
    client.expect("+OK +QUEUED +QUEUED *2 :3 :4")


def test_read_with_too_large_a_reply_is_not_repeated_after_a_later_write(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.data.basic_types.strings.VALUE_BYTES_MAX", 5)
    client = RawClient(server)

    client.send_lines("SET a 123", "MGET a a", "SET a 4")

    client.expect("+OK")
    assert client.file.readline().startswith(b"-ERR the values of one MGET")
    client.expect("+OK")


def test_reads_in_a_refused_entry_are_still_answered(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(commands: Sequence[bytes], on_done: Callable[..., None], **_: object) -> None:
        pending = PendingRequest(0, 0.0, on_done)
        pending.error = NoSpaceError("the disk is full")
        pending.finish()

    client = RawClient(server)
    monkeypatch.setattr(node, "propose_later", refuse)

    client.send_lines("GET a", "SET a 1", "EXISTS a")

    client.expect("$-1")
    assert b"the disk is full" in client.file.readline()
    client.expect(":0")


def test_transactions_share_a_log_entry_even_if_the_first_is_split_across_packets(
    server: TCPServer, node: PromptNode
) -> None:
    """A long pipeline arrives in chunks, and a split transaction must not cost an extra entry."""
    first, second, third = (requests("MULTI", f"INCR {key}", "EXEC") for key in "abc")
    reply = b"+OK\r\n+QUEUED\r\n*1\r\n:1\r\n"
    before = len(node.entries)
    with connect(server) as client, client.makefile("rb") as replies:
        client.sendall(b"".join([*first, *second[:2]]) + second[2][:5])
        assert replies.read(len(reply)) == reply

        client.sendall(second[2][5:] + b"".join(third))
        assert replies.read(2 * len(reply)) == 2 * reply
    assert len(node.entries) - before == 2


def test_multi_is_answered_before_the_rest_of_the_transaction_arrives(server: TCPServer) -> None:
    multi, write, end = requests("MULTI", "INCR a", "EXEC")
    with connect(server) as client, client.makefile("rb") as replies:
        client.sendall(multi + write + write[:5])
        assert replies.read(14) == b"+OK\r\n+QUEUED\r\n"

        client.sendall(write[5:] + end)
        assert replies.read(21) == b"+QUEUED\r\n*2\r\n:1\r\n:2\r\n"


class _Counted(list[list[bytes]]):
    """A list that counts how many of its items were copied."""

    copied = 0

    def __getitem__(self, at: Any) -> Any:
        found = super().__getitem__(at)
        if isinstance(at, slice):
            self.copied += len(found)
        return found


@pytest.mark.parametrize(("muted", "reply"), [(0, b"+PONG\r\n"), (math.inf, b"")])
def test_long_pipeline_of_pings_is_executed_without_quadratic_copying(
    server: TCPServer, muted: float, reply: bytes
) -> None:
    with socket.socket() as unused:
        client = Client(server.service, unused, "a client")
        client.wire_protocol, client.user, client.replies_to_skip = "resp", default_user(), muted
        items = _Counted([[b"PING"]] * 1000)

        assert join_encoded(Executor(client).execute(items)) == reply * 1000

    assert items.copied <= 1000


@pytest.mark.parametrize("error", [NoLeaderError(), OutcomeUnknownError("leadership was lost")])
def test_pipeline_waits_only_once_for_a_missing_primary(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch, error: RaftError
) -> None:
    """Waiting for a primary again for each of the 50 writes would take over a minute."""

    def refuse(*_: object, **__: object) -> None:
        node.clock.skip(PRIMARY_WAIT_S / 2)
        raise error if propose.call_count == 2 else NoLeaderError

    propose = Mock(side_effect=refuse)
    monkeypatch.setattr(node, "propose_later", propose)
    is_unknown = isinstance(error, OutcomeUnknownError)
    count = 1 if is_unknown else 50  # An unknown outcome does not fail the later requests.
    with connect(server) as client, client.makefile("rb") as replies:
        client.sendall(b"".join(requests("GET a", "SET a 1", "READWRITE") * count))
        codes = [replies.readline().split()[0] for _ in range(3 * count)]

    code = b"-UNKNOWN" if is_unknown else b"-LOADING"
    assert codes == [code, code, b"+OK"] * count
    assert propose.call_count == 2


def test_pipeline_executes_no_further_writes_after_a_loading_error(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.node.execution.pipeline.REQUEST_COMMANDS_MAX", 1)
    monkeypatch.setattr("kvstore.node.execution.retries.PRIMARY_WAIT_S", 0.0)
    node.refusals = 1
    with connect(server) as client, client.makefile("rb") as replies:
        client.sendall(b"".join(requests("SET a 1", "PING", "SET a 2", "PING")))
        answers = [replies.readline() for _ in range(4)]
        client.sendall(b"".join(requests("SET a 3", "PING", "SET a 4", "PING")))
        later = [replies.readline() for _ in range(4)]

    assert [answer[:8] for answer in answers] == [b"-LOADING", b"+PONG\r\n"] * 2
    assert later == [b"+OK\r\n", b"+PONG\r\n"] * 2


def test_read_of_an_expired_key_returns_nil_even_after_an_earlier_read_failed(
    clock: SteppedClock, server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This read needs a second attempt, which the earlier refusal must not prevent."""
    monkeypatch.setattr("kvstore.node.execution.retries.PRIMARY_WAIT_S", 0.0)
    client = RawClient(server)
    node.read_errors = [NoLeaderError()]
    client.send_lines("GET a")
    assert client.file.readline().startswith(b"-LOADING")

    client.send_lines("SET a 1 PX 1")
    client.expect("+OK")
    clock.skip(0.01)
    client.send_lines("GET a")
    client.expect("$-1")


def test_node_finishes_a_received_pipeline_before_shutting_down(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.node.execution.pipeline.REQUEST_COMMANDS_MAX", 1)
    propose = node.propose_later

    def stop_reading(*args: Any, **options: Any) -> None:
        if not node.refusals:
            monkeypatch.setattr(node, "propose_later", propose)
            server.close_clients()
            node.driver.leader_changes = 7
        propose(*args, **options)

    monkeypatch.setattr(node, "propose_later", stop_reading)
    node.refusals = 1  # Refuse the event loop's proposal, so that the client's thread takes over.
    with connect(server) as client, client.makefile("rb") as replies:
        client.sendall(b"".join(requests("INCR a", "PING") * 20))

        assert replies.read() == b"".join(b":%d\r\n+PONG\r\n" % n for n in range(1, 21))


@pytest.mark.parametrize("wire_protocol", ["lines", "resp"])
def test_commands_that_need_no_primary_are_still_answered_after_a_refused_write(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch, wire_protocol: str
) -> None:
    """A refused QUIT would leave ``nc`` waiting for ever, and a skipped SELECT the wrong database."""
    monkeypatch.setattr(node, "propose_later", Mock(side_effect=NoLeaderError))
    monkeypatch.setattr("kvstore.node.execution.retries.PRIMARY_WAIT_S", -1.0)
    lines = ["SET a 1", "PING", "STATUS", "SELECT 3", "MULTI", "DISCARD", "CLUSTER", "HELP", "QUIT"]
    with socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S) as client:
        sent = (
            requests(*lines)
            if wire_protocol == "resp"
            else [f"{line}\n".encode() for line in lines]
        )
        client.sendall(b"".join(sent))
        with client.makefile("rb") as replies:
            answers = replies.read()  # returns when QUIT closes the connection

    refusal = b"NO_PRIMARY" if wire_protocol == "lines" else b"-LOADING"
    assert answers.count(refusal) == 1
    assert answers.find(refusal) < 50
    assert b"PONG" in answers
    assert answers.count(b"member_id") >= 2
    assert answers.endswith(b'"OK"}\n' if wire_protocol == "lines" else b"+OK\r\n")


def test_pipelined_publish_is_delivered_after_the_preceding_write_is_applied(
    server: TCPServer, node: PromptNode
) -> None:
    found: list[Value | None] = []
    listener = Mock(protocol=2, push=lambda _: found.append(node.store.keys.get(b"a")))
    request = SubscriptionRequest(True, SubscriptionKind.CHANNEL, [b"changes"])
    server.service.feeds.pubsub.execute(listener, [request], {})
    before = len(node.entries)
    with connect(server) as client, client.makefile("rb") as replies:
        client.sendall(b"".join(requests("SET a 1", "PUBLISH changes a", "PING", "GET a") * 9))

        assert replies.read(9 * 23) == b"+OK\r\n:0\r\n+PONG\r\n$1\r\n1\r\n" * 9
        # If it were sent earlier, this INCR might share the log entry of the SETs.
        client.sendall(requests("INCR a")[0])
        assert replies.readline() == b":2\r\n"

    assert found == [None, b"1"]  # the first push confirms the subscription
    assert len(node.entries) - before == 2


def test_pipelined_writes_with_an_unknown_outcome_are_not_proposed_again(
    server: TCPServer, node: PromptNode
) -> None:
    node.loses_leadership = True
    with connect(server) as client, client.makefile("rb") as replies:
        client.sendall(b"".join(requests("INCR a", "GET a", "INCR a", "GET a", "INCR a")))

        answers = [replies.readline().split()[0] for _ in range(5)]

    assert answers == [b"-UNKNOWN"] * 5
    assert sum(data.count(b"INCR") for data in node.entries) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "lines",
    [
        {"GET a": "-UNKNOWN", "SET a new": "-UNKNOWN"},
        {"SET b 1": "-UNKNOWN", "EXISTS a": "-UNKNOWN", "TTL a": "-UNKNOWN", "DEL a": "-UNKNOWN"},
        # The PING makes the server run this pipeline on the connection's thread, not on the event
        # loop.
        {"GET a": "-UNKNOWN", "PING": "+PONG", "SET a new": "-UNKNOWN"},
        {
            "GET a": "-UNKNOWN",
            "MULTI": "+OK",
            "SET a new": "+QUEUED",
            "SET b 1": "+QUEUED",
            "EXEC": "-UNKNOWN",
        },
        {"SET b 1": "-UNKNOWN", "GET a": "-UNKNOWN", "EVAL redis.call('del','a') 0": "-UNKNOWN"},
    ],
    ids=["get", "several reads", "with a call", "transaction", "script"],
)
def test_read_never_sees_a_later_write_of_its_pipeline_even_if_that_write_times_out(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch, lines: dict[str, str]
) -> None:
    """The entry commits just after its proposal has timed out."""
    if any(line.startswith("EVAL") for line in lines):
        pytest.importorskip("lupa")
    write(node.store, b"SET", b"a", b"old")
    apply = node._apply

    def apply_too_late(payloads: Sequence[bytes], pending: PendingRequest) -> None:
        apply(payloads, pending)
        pending.results, pending.error = [], OutcomeUnknownError("no majority in time")

    monkeypatch.setattr(node, "_apply", apply_too_late)
    with connect(server) as client, client.makefile("rb") as replies:
        client.sendall(b"".join(requests(*lines)))

        assert [replies.readline().split()[0].decode() for _ in lines] == [*lines.values()]
    assert read_one(node.store, [b"GET", b"a"], 0) != b"old"


@pytest.mark.slow
@pytest.mark.parametrize("who_sends", ["client-N", "after a batch", "outbox"])
def test_pipeline_larger_than_the_socket_buffers_does_not_deadlock(
    server: TCPServer, node: PromptNode, who_sends: str
) -> None:
    """Most client libraries send a whole pipeline before they read any reply."""
    key, reply = b"k" * 60_000, b"$60000\r\n" + b"v" * 60_000 + b"\r\n"
    write(node.store, b"SET", key, b"v" * 60_000)
    write(node.store, b"SET", b"a", b"v" * 60_000)
    with connect(server) as client:
        if who_sends == "outbox":  # A subscriber's replies go through its output buffer.
            client.sendall(b"".join(requests("HELLO 3", "SUBSCRIBE c")))
            received = b""
            while not received.endswith(b"subscribe\r\n$1\r\nc\r\n:1\r\n"):
                received += client.recv(1000)
        # These short requests ask for large replies.
        count = 200 if who_sends == "after a batch" else 0
        client.sendall(requests("GET a")[0] * count)
        client.sendall(encode_request([b"GET", key]) * 500 + requests("ECHO end")[0])

        with client.makefile("rb") as replies:
            for _ in range(count + 500):
                assert replies.read(len(reply)) == reply
            assert replies.read(9) == b"$3\r\nend\r\n"
    eventually(lambda: not server.service.clients, "the connection has ended")
    assert server.service.replies.requests_bytes == 0


@pytest.fixture
def clients(server: TCPServer) -> Iterator[list[tuple[ClientConnection, socket.socket]]]:
    """Yield two connections that a test can add to a batch, each with the client's socket."""
    made = []
    for _ in range(2):
        ours, theirs = socket.socketpair()
        theirs.settimeout(WAIT_TIMEOUT_S)
        connection = ClientConnection(ours, "a test", server.service, server.reader, Mock(), Mock())
        connection.state, connection.client.wire_protocol = ConnectionState.IDLE, "resp"
        connection.client.user = default_user()
        made.append((connection, theirs))
    yield made
    for connection, theirs in made:
        connection._sock.close()
        theirs.close()


CLIENT_COMMANDS = [["INCR n", "SET a x", "INCR a"], ["INCR n", "GETDEL a"]]


def add(batch: Batch, connection: ClientConnection, commands: Sequence[list[bytes]]) -> None:
    _, request = choose_route(connection, commands, batch.shortcut)
    assert request is not None
    connection.transition("begin_batch")
    request.reply_target = connection
    batch.add_in_turn(request)


def start(
    service: Service, clients: Sequence[tuple[ClientConnection, socket.socket]]
) -> list[tuple[ClientConnection, socket.socket]]:
    """Start one batch that has the commands of all clients."""
    batch = Batch(service)
    for (connection, _), lines in zip(clients, CLIENT_COMMANDS, strict=True):
        add(batch, connection, [line.encode().split() for line in lines])
    batch.start()
    batch.start()  # This one handles any failure.
    return [*clients]


def test_each_client_in_a_write_batch_gets_its_own_replies(
    server: TCPServer,
    node: PromptNode,
    clients: list[tuple[ClientConnection, socket.socket]],
) -> None:
    """The clients share one log entry."""
    (_, first), (_, second) = start(server.service, clients)

    assert first.recv(1000) == f":1\r\n+OK\r\n{NO_INTEGER}\r\n".encode()
    assert second.recv(1000) == b":2\r\n$1\r\nx\r\n"
    counts = [len(decode_payload(data)[1]) for data in node.entries]
    assert counts == [5]


def test_pending_writes_report_an_unknown_outcome_when_leadership_is_lost(
    server: TCPServer, node: PromptNode, clients: list[tuple[ClientConnection, socket.socket]]
) -> None:
    node.loses_leadership = True

    for (_, client), lines in zip(start(server.service, clients), CLIENT_COMMANDS, strict=True):
        replies = client.recv(1000).splitlines()
        assert [reply.split()[0] for reply in replies] == [b"-UNKNOWN"] * len(lines)


def test_queued_read_is_authorized_again_after_an_acl_change(
    server: TCPServer,
    clients: list[tuple[ClientConnection, socket.socket]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The early read was authorized before the change, but shares a batch with a later read."""
    service, batch = server.service, Batch(server.service)
    (early, _), (late, _) = clients
    waiting = Mock(has_pops_in_flight=True)
    with monkeypatch.context() as patch:
        patch.setattr(service, "blocked_clients", waiting)
        add(batch, early, [[b"GET", b"a"]])
    client = RawClient(server)
    client.send_lines("ACL SETUSER default -keys")
    client.expect("+OK")

    add(batch, late, [[b"GET", b"a"]])
    _, begin = waiting.call_after_pops.call_args.args
    begin()
    batch.start()
    batch.start()  # This one handles any failure.

    assert early.state is ConnectionState.RETURNED


def test_read_is_authorized_again_if_the_acl_changes_just_before_it_runs(
    server: TCPServer,
    clients: list[tuple[ClientConnection, socket.socket]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    batch, client = Batch(server.service), RawClient(server)

    def check(argv: list[bytes]) -> str | None:
        if argv[0] != b"GET":
            return None
        client.send_lines("ACL SETUSER default -keys")
        client.expect("+OK")
        return "read"

    monkeypatch.setattr("kvstore.node.execution.pipeline.simple_kind", check)
    add(batch, clients[0][0], [[b"GET", b"a"]])
    batch.start()
    batch.start()  # This one handles any failure.

    assert clients[0][0].state is ConnectionState.RETURNED


def test_node_at_maxmemory_refuses_writes_but_allows_deletions(
    server: TCPServer, node: PromptNode
) -> None:
    bytes_max = node.store.memory_bytes  # The store holds only its system keys so far.
    write(node.store, b"SET", b"a", b"1", stamp_ms=0)
    service = server.service
    service.apply_settings(replace(service.settings, memory_bytes_max=bytes_max))
    with connect(server) as client, client.makefile("rb") as replies:
        for line, reply in (("SET b 1", b"-OOM"), ("INCR a", b"-OOM"), ("GET a", b"$1")):
            client.sendall(requests(line)[0])
            assert replies.readline().split()[0] == reply
        assert replies.readline() == b"1\r\n"
        client.sendall(b"".join(requests("SET b 1", "DEL a", "SET b 1")))
        assert replies.readline().startswith(b"-OOM")
        assert replies.readline() == b":1\r\n"
        assert replies.readline() == b"+OK\r\n"  # DEL has freed memory


def test_sort_and_bitfield_commands_enter_the_raft_log_only_if_they_write(
    server: TCPServer, node: PromptNode
) -> None:
    client = RawClient(server)
    for line, reply in (
        ("RPUSH a 2 1", ":2"),
        ("SORT a", "*2 $1 1 $1 2"),
        ("SORT a STORE b", ":2"),
        ("BITFIELD c GET u8 0", "*1 :0"),
    ):
        client.send_lines(line)
        client.expect(reply)

    logged = [argv for data in node.entries for _, argv in decode_payload(data)[1]]
    assert [argv[0] for argv in logged] == [b"RPUSH", b"SORT"]


def test_xreadgroup_is_handled_as_a_plain_write_unless_it_may_block() -> None:
    request = b"XREADGROUP GROUP group consumer %b 1 STREAMS stream >"

    counted, blocking = dispatch.parse_commands(
        [(request % b"COUNT").split(), (request % b"BLOCK").split()]
    )

    assert dispatch.simple_kind(counted) == "write"
    assert dispatch.simple_kind(blocking) is None


def test_newer_read_command_never_skips_the_check_for_outdated_members(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spec = registry.COMMANDS["STRLEN"]
    assert dispatch._simple_kind_of(spec) == "read"

    monkeypatch.setattr(spec, "level", PROGRAM.level)

    assert dispatch._simple_kind_of(spec) is None


@pytest.mark.slow
@given(
    st.sampled_from([*[""] * 3, "SESSION DO 7 2 1", "SESSION DO 7 1 2", "SESSION DO 7 x 1"]),
    st.sampled_from(sorted(registry.SPECS_BY_NAME)),
    st.lists(st.binary(max_size=9), max_size=4),
)
def test_fast_path_accepts_only_requests_that_pass_full_validation(
    session: str, name: bytes, args: list[bytes]
) -> None:
    argv = [*session.encode().split(), name, *args]
    if way := dispatch.simple_kind(*dispatch.parse_commands([argv])):
        assert way in dispatch.validate(argv).flags
        assert not registry.has_absolute_expiry(argv)


@pytest.mark.parametrize("size_bytes", [10, 2_000_000], ids=["on the loop", "on its thread"])
def test_refused_write_is_freed_without_the_garbage_collector(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch, size_bytes: int
) -> None:
    """Otherwise refused requests would pile up beyond ``--max-memory`` on an overloaded node."""
    monkeypatch.setattr("kvstore.node.execution.retries.PRIMARY_WAIT_S", 0.0)
    node.refusals = 1
    gc.collect()
    gc.disable()
    try:
        client = RawClient(server)
        client.send_lines("SET refused " + "v" * size_bytes)
        assert client.file.readline().startswith(b"-LOADING")
        client.send_lines("PING")
        client.expect("+PONG")

        requests_left = [each for each in gc.get_objects() if type(each) is Request]
        assert not [each for each in requests_left if each.client.service is server.service]
    finally:
        gc.enable()
