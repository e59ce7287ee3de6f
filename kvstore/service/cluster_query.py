"""Cluster queries: scatter-gather requests that every node answers for itself.

A client may connect to any node and treats the cluster as one server. So node-local facts, such as
the list of clients, are gathered from all nodes. A query travels as an app message over the peer
links. The client's thread waits for the answers, which the thread ``for-other-nodes`` produces on
each peer.

Rule 1: a query handler never sends a query. Each node has one thread for answers, so two nodes
could deadlock.
Rule 2: the originating node has checked the client's permissions. The ACL is the same on all nodes.
Rule 3: an expired query is not executed. Nobody is waiting for it, and a KILL must not take effect
late.
"""

from __future__ import annotations

import itertools
import logging
import secrets
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.errors import KVError, OutcomeUnknownError
from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import decode_words, encode_words
from kvstore.version import ALL_NODES_LEVEL
from raft.core.membership import MemberId
from raft.node import RaftNode

if TYPE_CHECKING:
    from kvstore.service.service import Service

log = logging.getLogger(__name__)

ASK: Final = b"ASK"  # the app message types
TELL: Final = b"TELL"
_NONE_YET: Final = -1  # the chunk index and count of a keepalive
_ANSWERED: Final = b"OK"  # prefixes an answer's values, which may be empty
LIMIT_S: Final = 1.0  # for an answer, and for each further chunk
SIGN_S: Final = 0.2  # while a slow answer is being produced
SLOW_BYTES_S: Final = 1 << 20  # a long query's timeout allows for this transfer rate
PIECE_BYTES: Final = 64 << 10  # Raft messages can pass between chunks
WAITING_MAX: Final = 1000  # queued queries per node; more are dropped

_QUESTIONS: Final[dict[bytes, Question]] = {}


class Question:
    """A type of cluster query. Each is defined next to the command that uses it."""

    def __init__(
        self, name: str, answer: Callable[[Service, Argv], Iterable[bytes]], *, reads: bool = False
    ) -> None:
        """``answer`` computes one node's answer. If it is slow, it must yield its values one by one.

        With ``reads``, identical queued queries share one answer.
        """
        self.name = name.encode()
        self.answer = answer
        self.reads = reads
        assert self.name not in _QUESTIONS
        _QUESTIONS[self.name] = self


class Answers(NamedTuple):
    """The nodes' answers to a cluster query."""

    found: Sequence[Sequence[bytes]]  # this node's first
    missing: Sequence[str]  # the nodes that have not answered

    @property
    def total(self) -> int:
        """The sum of the answers, if each is a number."""
        return sum(int(words[0]) for words in self.found)


def unknown_at(names: Iterable[str]) -> OutcomeUnknownError:
    """Return the error for a search that found nothing while these nodes did not answer."""
    return OutcomeUnknownError(
        f"{', '.join(sorted(names))} did not answer, and may have what you look for"
    )


class _Piece(NamedTuple):
    """One app message of a query or an answer."""

    sender: MemberId
    number: bytes  # the query's id on the originating node
    until_ms: int  # the query's deadline, in cluster time
    part: int
    parts: int
    data: bytes

    def encode(self, kind: bytes) -> bytes:
        """Encode the chunk as an app message of this type."""
        numbers = (b"%d" % each for each in (self.until_ms, self.part, self.parts))
        return _encoded([kind, self.sender.encode(), self.number, *numbers, self.data])

    @classmethod
    def decode(cls, words: Argv) -> _Piece:
        """Decode a chunk from an app message's arguments, without the type."""
        sender, number, until_ms, part, parts, data = words
        return cls(sender.decode(), number, int(until_ms), int(part), int(parts), data)


class _Pieces:
    """Reassembles one payload from its chunks. If a chunk is lost, it never completes."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []

    def add(self, piece: _Piece) -> bytes | None:
        """Add a chunk. Returns the payload once it is complete."""
        if piece.part == len(self._parts):
            self._parts.append(piece.data)
        return b"".join(self._parts) if len(self._parts) == piece.parts else None


@dataclass
class _Asked:
    """A local client's query that awaits answers."""

    number: bytes
    patience_s: float  # for the first chunk of an answer
    others: dict[MemberId, str]  # the names of the members that have not answered
    awaited: set[MemberId] = field(default_factory=set)  # those of them that the query reached
    pieces: SimpleQueue[_Piece] = field(default_factory=SimpleQueue)


class AllNodes:
    """Sends cluster queries to the peers, and answers theirs."""

    def __init__(self, service: Service, node: RaftNode) -> None:
        self._service = service
        self._node = node
        # Random, because peers may still answer queries of this node's previous process.
        self._numbers = itertools.count(secrets.randbits(48))
        self._asked: dict[bytes, _Asked] = {}
        # Members that timed out and have not answered since. Queries don't wait for them.
        self._silent: set[MemberId] = set()
        # Partly received queries. Owned by the event loop.
        self._coming: dict[tuple[MemberId, bytes], tuple[int, _Pieces]] = {}
        self._questions: SimpleQueue[tuple[_Piece, bytes] | None] = SimpleQueue()  # None: the end
        self._thread = threading.Thread(target=self._run, name="for-other-nodes", daemon=True)

    def start(self) -> None:
        """Start answering queries."""
        self._thread.start()

    def stop(self) -> None:
        """Stop answering queries."""
        self._questions.put(None)

    # ---- A client's thread ----

    def ask(self, question: Question, *words: bytes, own: Sequence[bytes] | None = None) -> Answers:
        """Gather the answers of all nodes. ``own`` is this node's answer, if the caller has it.

        A KVError on this node is raised before any peer is queried.
        """
        found = [[*question.answer(self._service, words)] if own is None else own]
        asked = self._begin(question, words)
        found += self._answers(asked)
        return Answers(found, [*asked.others.values()])

    def find(self, question: Question, *words: bytes) -> int:
        """Run a query that at most one node can satisfy. Returns that node's count, or 0.

        Raises OutcomeUnknownError if that node may be one that did not answer.
        """
        if count := int(next(iter(question.answer(self._service, words)))):
            return count
        asked = self._begin(question, words)
        for answer in self._answers(asked):
            if count := int(answer[0]):
                return count
        if asked.others:
            raise unknown_at(asked.others.values())
        return 0

    def _begin(self, question: Question, words: Argv) -> _Asked:
        assert threading.current_thread() is not self._thread, (
            "a query handler must not send queries"
        )
        text = _encoded([question.name, *words])
        patience_s = LIMIT_S + len(text) / SLOW_BYTES_S
        asked = _Asked(b"%d" % next(self._numbers), patience_s, self._node.peers.others())
        until_ms = self._node.cluster_clock.now_ms() + round(1000 * patience_s)
        self._asked[asked.number] = asked
        asked.awaited = {
            each for each in asked.others if self._send(each, ASK, asked.number, until_ms, text)
        }
        return asked

    def _answers(self, asked: _Asked) -> Iterator[Sequence[bytes]]:
        """Yield the peers' answers as they arrive. ``pending.others`` is left with those that gave none."""
        pieces = {each: _Pieces() for each in asked.awaited}
        until_s = time.monotonic() + asked.patience_s
        try:
            while asked.awaited - self._silent:
                try:
                    piece = asked.pieces.get(timeout=max(0.0, until_s - time.monotonic()))
                except Empty:
                    late = asked.awaited - self._silent
                    names = ",".join(sorted(asked.others[each] for each in late))
                    log.warning("cluster query timed out nodes=%s", names)
                    self._silent |= late
                    break
                until_s = time.monotonic() + LIMIT_S
                text = pieces[piece.sender].add(piece)
                if text is None:
                    continue
                asked.awaited.discard(piece.sender)
                if text:  # else that node can't answer
                    del asked.others[piece.sender]
                    yield _decoded(zlib.decompress(text))[1:]
        finally:
            self._asked.pop(asked.number, None)

    # ---- Thread raft-loop ----

    def hear_question(self, *words: bytes) -> None:
        """Handle a chunk of a peer's query. Continues in ``_answer_queries`` on for-other-nodes."""
        piece = _Piece.decode(words)
        place = piece.sender, piece.number
        if piece.part == 0 and piece.parts > 1:
            now_ms = self._node.cluster_clock.now_ms()
            self._coming = {p: each for p, each in self._coming.items() if each[0] > now_ms}
            self._coming[place] = piece.until_ms, _Pieces()
        pieces = _Pieces() if piece.parts == 1 else self._coming.get(place, (0, _Pieces()))[1]
        text = pieces.add(piece)
        if text is not None:
            self._coming.pop(place, None)
            if self._questions.qsize() < WAITING_MAX:
                self._questions.put((piece, text))

    def hear_answer(self, *words: bytes) -> None:
        """Pass a chunk of a peer's answer to the waiting client thread."""
        piece = _Piece.decode(words)
        self._silent.discard(piece.sender)
        asked = self._asked.get(piece.number)
        if asked is not None:
            asked.pieces.put(piece)

    # ---- Thread for-other-nodes ----

    def _run(self) -> None:
        while question := self._questions.get():
            questions = [question]
            while not self._questions.empty():
                if (question := self._questions.get()) is None:
                    return
                questions.append(question)
            shared: dict[
                bytes, bytes
            ] = {}  # safe to share: computed after all these queries arrived
            for piece, text in questions:
                now_ms = self._node.cluster_clock.now_ms()
                # An empty answer shows that this node is alive, but the query expired or is
                # unknown.
                answer = b""
                if now_ms <= piece.until_ms:
                    answer = shared.get(text) or self._answer(piece, text, shared)
                self._send(piece.sender, TELL, piece.number, piece.until_ms, answer)

    def _answer(self, piece: _Piece, text: bytes, shared: dict[bytes, bytes]) -> bytes:
        try:
            name, *words = _decoded(text)
            question = _QUESTIONS.get(name)
            if question is None:
                return b""
            found = [*self._with_signs(piece, question.answer(self._service, words))]
        except KVError as error:
            log.warning("cluster query from a peer was refused: %s", error)
            return b""
        except Exception:
            log.exception("cluster query from a peer failed")
            return b""
        answer = zlib.compress(_encoded([_ANSWERED, *found]), 1)
        if question.reads:
            shared[text] = answer
        return answer

    def _with_signs(self, asked: _Piece, words: Iterable[bytes]) -> Iterator[bytes]:
        """Yield ``args``, sending keepalives to the originating node while they are slow to come."""
        me = self._node.identity.member_id
        sign = _Piece(me, asked.number, asked.until_ms, _NONE_YET, _NONE_YET, b"").encode(TELL)
        told_s = time.monotonic()
        for word in words:
            yield word
            if time.monotonic() > told_s + SIGN_S:
                told_s = time.monotonic()
                self._node.peers.tell(asked.sender, sign, level=ALL_NODES_LEVEL)

    # ---- Any thread ----

    def _send(self, to: MemberId, kind: bytes, number: bytes, until_ms: int, text: bytes) -> bool:
        """Send a payload in chunks. Returns whether all of them could be sent."""
        me, starts = self._node.identity.member_id, range(0, len(text) or 1, PIECE_BYTES)
        for part, start in enumerate(starts):
            data = text[start : start + PIECE_BYTES]
            notice = _Piece(me, number, until_ms, part, len(starts), data).encode(kind)
            if not self._node.peers.tell(to, notice, level=ALL_NODES_LEVEL):
                return False
        return True


def _encoded(words: Argv) -> bytes:
    return encode_words(0, [words])


def _decoded(text: bytes) -> Argv:
    _, [words] = decode_words(text)
    return words
