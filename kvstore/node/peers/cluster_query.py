"""Cluster queries: scatter-gather requests that every node answers for itself.

A client may connect to any node and treats the cluster as one server. So node-local facts, such as
the list of clients, are gathered from all nodes. A query travels over the peer links as an app
message, outside the Raft log. The client's thread waits for the answers, which the thread
``cluster-query`` produces on each peer.

Rule 1: a query handler never sends a query. Each node has only one thread for answers, so two nodes
could otherwise deadlock.

Rule 2: only the originating node checks the client's permissions. The ACL is the same on all nodes.

Rule 3: an expired query is not executed. Nobody is waiting for it, and a KILL must not take effect
late.
"""

import itertools
import logging
import secrets
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from queue import Empty, SimpleQueue
from typing import Any, Final, NamedTuple

from kvstore.errors import KVError, OutcomeUnknownError
from kvstore.protocol.replies import Argv
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs
from kvstore.version import PROGRAM
from raft.core.membership import MemberId
from raft.node import RaftNode
from raft.util.clock import RealDeadline

log = logging.getLogger(__name__)

QUERY_MESSAGE: Final = b"ASK"  # the app message types
ANSWER_MESSAGE: Final = b"TELL"
# A chunk that has this value as both its index and its count is a keepalive. It has no data, and
# only says that an answer is coming.
_KEEPALIVE: Final = -1
# Precedes an answer's values, so that an answer without values can still be encoded.
_ANSWERED: Final = b"OK"
TIMEOUT_S: Final = 1.0  # how long to wait for an answer, and for each further chunk
KEEPALIVE_INTERVAL_S: Final = 0.2  # how often a node signals that a slow answer is coming
# A query's timeout is extended by the time that sending it would take at this many bytes per
# second.
SLOW_BYTES_S: Final = 1 << 20
# Queries and answers are sent in chunks of this size, so that they don't hold up Raft's messages.
CHUNK_BYTES: Final = 64 << 10
WAITING_MAX: Final = 1000  # queued queries per node; more are dropped

_QUERIES: Final[dict[bytes, ClusterQuery[Any]]] = {}


class ClusterQuery[ContextT]:
    """A type of cluster query. Each is defined next to the command that uses it.

    ``ContextT`` is the type of the first argument of ``answer``. The server passes its ``Service``.
    """

    def __init__(
        self, name: str, answer: Callable[[ContextT, Argv], Iterable[bytes]], *, reads: bool = False
    ) -> None:
        """Register a type of query that one node can send to all others.

        ``answer`` computes one node's answer, which is a sequence of byte strings. A slow
        ``answer`` must be a generator, so that the node can send keepalives between the strings.

        Set ``reads`` if the query changes nothing. A node may then reuse one answer for identical
        queries that are waiting together.
        """
        self.name = name.encode()
        self.answer = answer
        self.reads = reads
        assert self.name not in _QUERIES
        _QUERIES[self.name] = self


class QueryAnswers(NamedTuple):
    """The nodes' answers to a cluster query."""

    found: Sequence[Sequence[bytes]]  # each node's answer, with this node's first
    missing: Sequence[str]  # the nodes that have not answered


def unanswered_error(names: Iterable[str]) -> OutcomeUnknownError:
    """Return the error for a search that found nothing, but got no answer from ``names``."""
    return OutcomeUnknownError(
        f"{', '.join(sorted(names))} did not answer, and may have what you look for"
    )


class _Chunk(NamedTuple):
    """One piece of a query or an answer, which is sent to another node as one message."""

    sender: MemberId
    number: bytes  # the query's id on the originating node
    until_ms: int  # the query's deadline, on the clock that all nodes share
    chunk_index: int
    chunk_count: int
    data: bytes

    def encode(self, kind: bytes) -> bytes:
        """Encode the chunk as an app message of this type."""
        numbers = (b"%d" % each for each in (self.until_ms, self.chunk_index, self.chunk_count))
        return _encode_args([kind, self.sender.encode(), self.number, *numbers, self.data])

    @classmethod
    def decode(cls, args: Argv) -> _Chunk:
        """Decode a piece of a query or answer. ``args`` is the message without its type."""
        sender, number, until_ms, index, count, data = args
        return cls(sender.decode(), number, int(until_ms), int(index), int(count), data)


class _ChunkAssembler:
    """Reassembles one payload from its chunks. If a chunk is lost, it never completes."""

    def __init__(self) -> None:
        self._chunks: list[bytes] = []

    def add(self, chunk: _Chunk) -> bytes | None:
        """Add a chunk. Returns the payload once it is complete."""
        if chunk.chunk_index == len(self._chunks):
            self._chunks.append(chunk.data)
        return b"".join(self._chunks) if len(self._chunks) == chunk.chunk_count else None


@dataclass
class _PendingQuery:
    """A local client's query that awaits answers."""

    number: bytes
    timeout_s: float  # how long to wait for a node to begin its answer
    others: dict[MemberId, str]  # the names of the members that have not answered
    awaited: set[MemberId] = field(default_factory=set)  # the members that were sent the query
    chunks: SimpleQueue[_Chunk] = field(default_factory=SimpleQueue)


class ClusterQueries[ContextT]:
    """Asks the other nodes for their local state, such as clients, and answers when they ask."""

    def __init__(self, context: ContextT, node: RaftNode) -> None:
        self._context = context
        self._node = node
        # Start the query ids at a random value. Otherwise a late answer to a query from before this
        # node's restart could be taken for the answer to a new one.
        self._numbers = itertools.count(secrets.randbits(48))
        self._pending: dict[bytes, _PendingQuery] = {}
        # Members that timed out and have not answered since. Queries don't wait for them. Each has
        # its count in ``Peers.message_gaps`` at the time of the timeout.
        self._silent: dict[MemberId, int | None] = {}
        # Partly received queries. Owned by the event loop.
        self._partial_queries: dict[tuple[MemberId, bytes], tuple[int, _ChunkAssembler]] = {}
        self._queries: SimpleQueue[tuple[_Chunk, bytes] | None] = SimpleQueue()  # None stops it
        self._thread = threading.Thread(
            target=self._answer_queries, name="cluster-query", daemon=True
        )

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._queries.put(None)

    # ---- A client's thread ----

    def query_all(
        self, query: ClusterQuery[ContextT], *args: bytes, own: Sequence[bytes] | None = None
    ) -> QueryAnswers:
        """Gather the answers of all nodes. ``own`` is this node's answer, if the caller has it.

        A KVError on this node is raised before any peer is queried.
        """
        found = [[*query.answer(self._context, args)] if own is None else own]
        pending = self._send_query(query, args, self._node.peers.other_nodes())
        found += self._receive_answers(pending)
        return QueryAnswers(found, [*pending.others.values()])

    def query_one(
        self, to: MemberId, query: ClusterQuery[ContextT], *args: bytes
    ) -> Sequence[bytes] | None:
        """Query one other node, and return its answer, or None if it gives none."""
        others = {each: name for each, name in self._node.peers.other_nodes().items() if each == to}
        answers = [*self._receive_answers(self._send_query(query, args, others))]
        return answers[0] if answers else None

    def absent_nodes(self, answers: QueryAnswers) -> dict[str, str]:
        """Return each data node that is missing from ``answers``, by name, with the reason.

        This includes nodes that were not asked because they are known to be down.
        """
        status, asked = self._node.status(), self._node.peers.other_nodes().values()
        absent = {}
        for each in status.members:
            name, program = each.member.node_id, each.program
            is_expected = not each.member.witness and name != status.identity.node_id
            if is_expected and (name in answers.missing or name not in asked):
                is_older = each.link == "up" and program and program.level < PROGRAM.level
                absent[name] = "runs an older version" if is_older else "does not answer"
        return dict(sorted(absent.items()))

    def query_until_found(self, query: ClusterQuery[ContextT], *args: bytes) -> Sequence[bytes]:
        """Ask all nodes, and return the first answer that does not begin with 0, or else [b"0"].

        Each answer begins with an integer, such as the number of clients that the node has killed.
        It may be nonzero on at most one node. Raises OutcomeUnknownError if it was 0 in all answers
        and some node did not answer.
        """
        own = [*query.answer(self._context, args)]
        if int(own[0]):
            return own
        pending = self._send_query(query, args, self._node.peers.other_nodes())
        for answer in self._receive_answers(pending):
            if int(answer[0]):
                return answer
        if pending.others:
            raise unanswered_error(pending.others.values())
        return [b"0"]

    def _send_query(
        self, query: ClusterQuery[ContextT], args: Argv, others: dict[MemberId, str]
    ) -> _PendingQuery:
        assert threading.current_thread() is not self._thread, (
            "a query handler must not send queries"
        )
        self._forget_reconnected()
        text = _encode_args([query.name, *args])
        timeout_s = TIMEOUT_S + len(text) / SLOW_BYTES_S
        pending = _PendingQuery(b"%d" % next(self._numbers), timeout_s, others)
        until_ms = self._node.cluster_clock.now_ms() + round(1000 * timeout_s)
        self._pending[pending.number] = pending
        pending.awaited = {
            each
            for each in pending.others
            if self._send(each, QUERY_MESSAGE, pending.number, until_ms, text)
        }
        return pending

    def _forget_reconnected(self) -> None:
        """Wait again for silent members that have a new connection, as after a restart.

        Such a member has lost the query that it did not answer, so it would never end its silence.
        """
        peers = self._node.peers
        for each, gaps_count in self._silent.copy().items():
            # The count also grows while a hung member's queue overflows.
            if peers.message_gaps.get(each) != gaps_count and not peers.has_backlog(each):
                self._silent.pop(each, None)

    def _receive_answers(self, pending: _PendingQuery) -> Iterator[Sequence[bytes]]:
        """Yield the peers' answers as they arrive.

        Afterwards ``pending.others`` holds the nodes that gave no answer.
        """
        assembler = {each: _ChunkAssembler() for each in pending.awaited}
        deadline = RealDeadline(pending.timeout_s)
        try:
            while pending.awaited.difference(self._silent):
                try:
                    chunk = pending.chunks.get(timeout=deadline.left_s)
                except Empty:
                    late = pending.awaited.difference(self._silent)
                    names = ",".join(sorted(pending.others[each] for each in late))
                    log.warning("cluster query timed out nodes=%s", names)
                    gaps = self._node.peers.message_gaps
                    self._silent.update({each: gaps.get(each) for each in late})
                    break
                deadline = RealDeadline(TIMEOUT_S)
                text = assembler[chunk.sender].add(chunk)
                if text is None:
                    continue
                pending.awaited.discard(chunk.sender)
                if text:  # an empty text means that the node could not answer
                    del pending.others[chunk.sender]
                    yield _decode_args(zlib.decompress(text))[1:]
        finally:
            self._pending.pop(pending.number, None)

    # ---- Thread raft-loop ----

    def on_query(self, *args: bytes) -> None:
        """Handle a chunk of a peer's query. A complete query is queued for ``_answer_queries``."""
        chunk = _Chunk.decode(args)
        query_key = chunk.sender, chunk.number
        if chunk.chunk_index == 0 and chunk.chunk_count > 1:
            now_ms = self._node.cluster_clock.now_ms()
            self._partial_queries = {
                p: each for p, each in self._partial_queries.items() if each[0] > now_ms
            }
            self._partial_queries[query_key] = chunk.until_ms, _ChunkAssembler()
        assembler = (
            _ChunkAssembler()
            if chunk.chunk_count == 1
            else self._partial_queries.get(query_key, (0, _ChunkAssembler()))[1]
        )
        text = assembler.add(chunk)
        if text is not None:
            self._partial_queries.pop(query_key, None)
            if self._queries.qsize() < WAITING_MAX:
                self._queries.put((chunk, text))

    def on_answer(self, *args: bytes) -> None:
        """Pass a chunk of a peer's answer to the waiting client thread."""
        chunk = _Chunk.decode(args)
        self._silent.pop(chunk.sender, None)
        pending = self._pending.get(chunk.number)
        if pending is not None:
            pending.chunks.put(chunk)

    # ---- Thread cluster-query ----

    def _answer_queries(self) -> None:
        while query := self._queries.get():
            queries = [query]
            while not self._queries.empty():
                if (query := self._queries.get()) is None:
                    return
                queries.append(query)
            # Identical read-only queries share one answer. That answer is not stale for any of
            # them, because it is computed after they have all arrived.
            shared: dict[bytes, bytes] = {}
            for chunk, text in queries:
                now_ms = self._node.cluster_clock.now_ms()
                # Answer even if the query's deadline has passed, or this node does not know the
                # query's type. The answer is then empty, but it tells the sender that this node is
                # alive.
                answer = b""
                if now_ms <= chunk.until_ms:
                    answer = shared.get(text) or self._execute_query(chunk, text, shared)
                self._send(chunk.sender, ANSWER_MESSAGE, chunk.number, chunk.until_ms, answer)

    def _execute_query(self, chunk: _Chunk, text: bytes, shared: dict[bytes, bytes]) -> bytes:
        try:
            name, *args = _decode_args(text)
            query = _QUERIES.get(name)
            if query is None:
                return b""
            found = [*self._with_keepalives(chunk, query.answer(self._context, args))]
        except KVError as error:
            log.warning("cluster query from a peer was refused: %s", error)
            return b""
        except Exception:
            log.exception("cluster query from a peer failed")
            return b""
        answer = zlib.compress(_encode_args([_ANSWERED, *found]), 1)
        if query.reads:
            shared[text] = answer
        return answer

    def _with_keepalives(self, pending: _Chunk, args: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the values of an answer, and send keepalives if they are slow to compute."""
        me = self._node.identity.member_id
        keepalive = _Chunk(
            me, pending.number, pending.until_ms, _KEEPALIVE, _KEEPALIVE, b""
        ).encode(ANSWER_MESSAGE)
        sent_s = self._node.clock.now_s()
        for arg in args:
            yield arg
            if self._node.clock.now_s() > sent_s + KEEPALIVE_INTERVAL_S:
                sent_s = self._node.clock.now_s()
                self._node.peers.send(pending.sender, keepalive)

    # ---- Any thread ----

    def _send(self, to: MemberId, kind: bytes, number: bytes, until_ms: int, text: bytes) -> bool:
        """Send a payload in chunks. Returns whether all of them could be sent."""
        me, starts = self._node.identity.member_id, range(0, len(text) or 1, CHUNK_BYTES)
        for index, start in enumerate(starts):
            data = text[start : start + CHUNK_BYTES]
            message = _Chunk(me, number, until_ms, index, len(starts), data).encode(kind)
            if not self._node.peers.send(to, message):
                return False
        return True


def _encode_args(args: Argv) -> bytes:
    return encode_argvs(0, [args])


def _decode_args(text: bytes) -> Argv:
    _, [args] = decode_argvs(text)
    return args
