"""Queries to all nodes: which nodes are waited for, and how silent ones are reported."""

import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.errors import BadRequestError, OutcomeUnknownError
from kvstore.node.connections.listener import TCPServer
from kvstore.node.peers import cluster_query
from kvstore.node.peers.cluster_query import (
    CHUNK_BYTES,
    QUERY_MESSAGE,
    ClusterQueries,
    ClusterQuery,
)
from kvstore.protocol.replies import Argv
from kvstore.store.state.entry_payload import decode_argvs, encode_payload
from raft.util.clock import REAL_CLOCK
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually, in_thread

NAMES = "node1", "node2", "node3"


class Wire:
    """Three in-process nodes, and the messages between them."""

    def __init__(self) -> None:
        self.now_ms = 1_000_000
        self.hung: set[str] = set()  # nodes that ignore their messages until ``resume``
        self.unheard: list[tuple[str, bytes]] = []
        self.dead: set[str] = set()
        self.queried: list[str] = []  # the recipient of each query so far
        self.answers_count = 0
        self.services = {name: SimpleNamespace(name=name, count=0) for name in NAMES}
        self.nodes = {name: self._make(name) for name in NAMES}
        for node in self.nodes.values():
            node.start()

    def _make(self, name: str) -> ClusterQueries[Any]:
        node: Any = SimpleNamespace(
            identity=SimpleNamespace(member_id=name),
            clock=REAL_CLOCK,
            cluster_clock=SimpleNamespace(now_ms=lambda: self.now_ms),
            peers=SimpleNamespace(
                other_nodes=lambda: {
                    each: each for each in NAMES if each not in {name, *self.dead}
                },
                send=self._send,
                message_gaps={},
            ),
        )
        service: Any = self.services[name]
        return ClusterQueries(service, node)

    def _send(self, to: str, notice: bytes) -> bool:
        if to in self.hung:
            self.unheard.append((to, notice))
        else:
            self._deliver(to, notice)
        return True

    def _deliver(self, to: str, notice: bytes) -> None:
        _, [(kind, *args)] = decode_argvs(notice)
        node = self.nodes[to]
        if kind == QUERY_MESSAGE:
            node.on_query(*args)
            self.queried.append(to)
            # Tests with a hung node use a short timeout, so let the other nodes answer before it
            # starts.
            if self.hung:
                self._await_answers()
        else:
            node.on_answer(*args)
            self.answers_count += 1

    def resume(self) -> None:
        """Deliver the messages that the hung nodes have missed."""
        self.hung.clear()
        unheard, self.unheard = self.unheard, []
        for to, notice in unheard:
            self._deliver(to, notice)
        self._await_answers()

    def _await_answers(self) -> None:
        eventually(lambda: self.answers_count == len(self.queried), "all that were asked answer")


@pytest.fixture
def wire(monkeypatch: pytest.MonkeyPatch) -> Wire:
    monkeypatch.setattr(cluster_query, "TIMEOUT_S", WAIT_TIMEOUT_S)
    return Wire()


@pytest.fixture
def question() -> Iterator[Callable[..., ClusterQuery]]:
    """Yield ``ClusterQuery``, and afterwards unregister the queries that the test has defined."""
    before = {*cluster_query._QUERIES}
    yield ClusterQuery
    for name in {*cluster_query._QUERIES} - before:
        del cluster_query._QUERIES[name]


def _name(service: Any, args: Argv) -> Argv:
    return [service.name.encode(), *args]


def _count(service: Any, args: Argv) -> Argv:
    service.count += 1
    return [b"%d" % (args[0] == service.name.encode())]


def test_query_to_all_nodes_collects_one_answer_from_each(
    wire: Wire, question: type[ClusterQuery]
) -> None:
    answers = wire.nodes["node2"].query_all(question("NAME", _name), b"word")

    assert answers.found[0] == [b"node2", b"word"]
    assert sorted(map(list, answers.found)) == [[name.encode(), b"word"] for name in NAMES]
    assert answers.missing == []


def test_broadcast_request_can_use_a_precomputed_reply_for_the_local_node(
    wire: Wire, question: type[ClusterQuery]
) -> None:
    answers = wire.nodes["node1"].query_all(question("NAME", _name), own=[b"mine"])

    assert sorted(map(list, answers.found)) == [[b"mine"], [b"node2"], [b"node3"]]


def test_long_query_to_all_nodes_arrives_intact(wire: Wire, question: type[ClusterQuery]) -> None:
    text = bytes(range(256)) * (CHUNK_BYTES // 100)

    answers = wire.nodes["node1"].query_all(question("NAME", _name), text)

    assert [answer[1] for answer in answers.found] == [text] * 3
    assert wire.queried.count("node2") > 2


def test_query_to_all_nodes_reports_a_hung_node_as_missing(
    wire: Wire,
    question: type[ClusterQuery],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    wire.hung.add("node3")
    name = question("NAME", _name)

    with monkeypatch.context() as patch:
        patch.setattr(cluster_query, "TIMEOUT_S", 0.01)
        for _ in range(3):
            answers = wire.nodes["node1"].query_all(name)
            assert (len(answers.found), answers.missing) == (2, ["node3"])
    assert caplog.messages == ["cluster query timed out nodes=node3"]

    wire.resume()

    assert wire.nodes["node1"].query_all(name).missing == []


def test_peer_does_not_execute_a_request_that_has_already_timed_out(
    wire: Wire, question: type[ClusterQuery], monkeypatch: pytest.MonkeyPatch
) -> None:
    wire.hung.add("node3")
    with (
        monkeypatch.context() as patch,
        pytest.raises(OutcomeUnknownError, match="node3 did not answer"),
    ):
        patch.setattr(cluster_query, "TIMEOUT_S", 0.01)
        wire.nodes["node1"].query_until_found(question("COUNT", _count), b"node3")

    wire.now_ms += 60_000
    wire.resume()
    # node3 answers in order, so after this query it has handled the earlier one.
    wire.nodes["node1"].query_all(question("NAME", _name))

    assert wire.services["node3"].count == 0


def test_query_that_needs_only_one_answer_ignores_a_hung_node(
    wire: Wire, question: type[ClusterQuery]
) -> None:
    count = question("COUNT", _count)

    assert wire.nodes["node1"].query_until_found(count, b"node2") == [b"1"]
    assert wire.nodes["node1"].query_until_found(count, b"nobody") == [b"0"]
    wire.hung.add("node3")
    assert wire.nodes["node1"].query_until_found(count, b"node1") == [b"1"]
    assert wire.nodes["node1"].query_until_found(count, b"node2") == [b"1"]


def test_query_to_all_nodes_succeeds_despite_a_dead_node(
    wire: Wire, question: type[ClusterQuery]
) -> None:
    wire.dead.add("node2")

    assert wire.nodes["node1"].query_until_found(question("COUNT", _count), b"node2") == [b"0"]


def test_broadcast_request_reports_which_nodes_failed_to_answer(
    wire: Wire, question: type[ClusterQuery], caplog: pytest.LogCaptureFixture
) -> None:
    def answer(service: Any, args: Argv) -> Argv:
        if service.name == "node2":
            raise BadRequestError("not here")
        if service.name == "node3":
            raise AssertionError
        return []

    answers = wire.nodes["node1"].query_all(question("PICKY", answer))
    assert sorted(answers.missing) == ["node2", "node3"]

    newer = question("NEWER", _name)
    cluster_query._QUERIES.clear()
    assert sorted(wire.nodes["node1"].query_all(newer).missing) == ["node2", "node3"]


def test_request_is_not_broadcast_to_peers_if_it_fails_locally(
    wire: Wire, question: type[ClusterQuery]
) -> None:
    def refuse(service: Any, args: Argv) -> Argv:
        raise BadRequestError("no")

    with pytest.raises(BadRequestError):
        wire.nodes["node1"].query_all(question("REFUSED", refuse))
    assert wire.queried == []


def test_node_may_not_broadcast_a_request_while_answering_a_peer(
    wire: Wire, question: type[ClusterQuery], caplog: pytest.LogCaptureFixture
) -> None:
    """Two nodes that queried each other from their handlers would deadlock."""
    name = question("NAME", _name)

    def ask_again(service: Any, args: Argv) -> Argv:
        if service.name != "node1":
            wire.nodes[service.name].query_all(name)
        return []

    assert len(wire.nodes["node1"].query_all(question("AGAIN", ask_again)).missing) == 2
    assert "a query handler must not send queries" in caplog.text


def test_busy_node_computes_one_answer_for_identical_queries_from_a_peer(
    wire: Wire, question: type[ClusterQuery]
) -> None:
    may_answer, busy = threading.Event(), list[str]()

    def wait(service: Any, args: Argv) -> Argv:
        if service.name != "node1":
            busy.append(service.name)
            assert may_answer.wait(WAIT_TIMEOUT_S)
        return []

    slow, count = question("SLOW", wait), question("COUNT", _count, reads=True)
    first = in_thread(lambda: wire.nodes["node1"].query_all(slow))
    eventually(lambda: len(busy) == 2, "both others have something to do")
    asked = [in_thread(lambda: wire.nodes["node1"].query_all(count, b"")) for _ in range(5)]
    eventually(lambda: len(wire.queried) == 12, "the same was asked five times")

    may_answer.set()

    assert first.result(WAIT_TIMEOUT_S).missing == []
    assert [each.result(WAIT_TIMEOUT_S).found for each in asked] == [[[b"0"]] * 3] * 5
    assert wire.services["node2"].count == 1


def test_node_sends_keepalives_while_it_prepares_a_slow_answer(
    wire: Wire, question: type[ClusterQuery], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each keepalive extends the caller's timeout. A part number of -1 marks a keepalive."""
    monkeypatch.setattr(cluster_query, "KEEPALIVE_INTERVAL_S", 0.0)
    asking, parts = wire.nodes["node1"], list[bytes]()
    hear = asking.on_answer

    def note(*args: bytes) -> None:
        parts.append(args[4])
        hear(*args)

    monkeypatch.setattr(asking, "on_answer", note)
    wire.dead.add("node3")

    args = [b"%d" % number for number in range(5)]
    answers = asking.query_all(question("SLOW", lambda *_: iter(args)))

    assert answers.found == [args, args]
    assert parts == [b"-1"] * 5 + [b"1"]


def test_restarted_node_does_not_reuse_ids_for_requests_to_its_peers(wire: Wire) -> None:
    former, present = (next(wire._make("node1")._numbers) for _ in range(2))

    assert abs(former - present) > 1000


def test_restarted_node_ignores_the_answer_to_a_query_from_before_its_restart(
    wire: Wire, question: type[ClusterQuery]
) -> None:
    name, asked = question("NAME", _name), {"node3": "node3"}
    wire.hung.add("node3")
    wire.nodes["node1"]._send_query(name, [b"former"], {**asked})
    restarted = wire.nodes["node1"] = wire._make("node1")
    pending = restarted._send_query(name, [b"present"], {**asked})

    wire.resume()

    assert [*map(list, restarted._receive_answers(pending))] == [[b"node3", b"present"]]


def test_malformed_query_from_a_peer_does_not_block_the_next_query(
    wire: Wire, question: type[ClusterQuery]
) -> None:
    piece = cluster_query._Chunk("node1", b"0", wire.now_ms + 1000, 0, 1, b"no words")
    wire._deliver("node2", piece.encode(QUERY_MESSAGE))

    assert wire.nodes["node1"].query_all(question("NAME", _name)).missing == []


def test_unreadable_peer_message_is_logged_and_dropped(
    server: TCPServer, caplog: pytest.LogCaptureFixture
) -> None:
    """An exception would end the receiving thread, and so stop every node that gets the message."""
    for notice in (encode_payload(0, [QUERY_MESSAGE, b"a newer form"]), b"\xff"):
        server.service.on_app_message(notice)

    assert "dropped an app message from a peer kind=ASK" in caplog.messages[0]
    assert len(caplog.messages) == 2
