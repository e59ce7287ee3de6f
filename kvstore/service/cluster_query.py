"""Questions to all nodes, each of which answers for itself alone.

A client may be connected to any node, and takes the cluster for one server. What only a single node knows, such as
its clients, is therefore asked of all. A question travels as a notice on the links between the nodes. The client's
thread waits for the answers. At the other nodes the thread ``for-other-nodes`` gives them.

Rule 1: whoever answers asks nobody. Each node has one thread for answers, so two that ask each other would wait.
Rule 2: the node that was asked by a client has checked the client's rights. Users are the same at all nodes.
Rule 3: a question whose time is over is not answered. Nobody waits for that, and a KILL must not come late.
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

ASK: Final = b"ASK"  # the first words of such notices
TELL: Final = b"TELL"
_NONE_YET: Final = -1  # in place of numbers of pieces, in such a sign
_ANSWERED: Final = b"OK"  # stands before the words of an answer, of which there may be none
LIMIT_S: Final = 1.0  # for an answer, and for each further piece of it
SIGN_S: Final = 0.2  # between signs that an answer will come
SLOW_BYTES_S: Final = 1 << 20  # a long question gets as much time as this speed needs
PIECE_BYTES: Final = 64 << 10  # Raft's messages pass between two pieces
WAITING_MAX: Final = 1000  # questions that a node keeps until it answers; more are dropped

_QUESTIONS: Final[dict[bytes, Question]] = {}


class Question:
    """What a node can be asked. It stands beside the command that asks it."""

    def __init__(
        self, name: str, answer: Callable[[Service, Argv], Iterable[bytes]], *, reads: bool = False
    ) -> None:
        """``answer`` is for one node alone. If it takes long, it has to yield its words one by one.

        Those that only read are answered once for all who wait.
        """
        self.name = name.encode()
        self.answer = answer
        self.reads = reads
        assert self.name not in _QUESTIONS
        _QUESTIONS[self.name] = self


class Answers(NamedTuple):
    """What the nodes have said."""

    found: Sequence[Sequence[bytes]]  # this node's first
    missing: Sequence[str]  # the nodes that have not answered

    @property
    def total(self) -> int:
        """The sum, if each says a number."""
        return sum(int(words[0]) for words in self.found)


def unknown_at(names: Iterable[str]) -> OutcomeUnknownError:
    """The error if nobody has what a client looks for, and these nodes have not answered."""
    return OutcomeUnknownError(
        f"{', '.join(sorted(names))} did not answer, and may have what you look for"
    )


class _Piece(NamedTuple):
    """A part of a question or an answer, as a notice has it."""

    sender: MemberId
    number: bytes  # of the question, at the node that asks
    until_ms: int  # when its time is over, in cluster time
    part: int
    parts: int
    data: bytes

    def encode(self, kind: bytes) -> bytes:
        """The whole notice."""
        numbers = (b"%d" % each for each in (self.until_ms, self.part, self.parts))
        return _encoded([kind, self.sender.encode(), self.number, *numbers, self.data])

    @classmethod
    def decode(cls, words: Argv) -> _Piece:
        """The inverse, without the kind."""
        sender, number, until_ms, part, parts, data = words
        return cls(sender.decode(), number, int(until_ms), int(part), int(parts), data)


class _Pieces:
    """Puts one text together. If a piece was lost, nothing comes of the others."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []

    def add(self, piece: _Piece) -> bytes | None:
        """The text, if this was the last piece."""
        if piece.part == len(self._parts):
            self._parts.append(piece.data)
        return b"".join(self._parts) if len(self._parts) == piece.parts else None


@dataclass
class _Asked:
    """A question of this node's client."""

    number: bytes
    patience_s: float  # until the first answer, or the first piece of it
    others: dict[MemberId, str]  # those that have not answered, and their names
    awaited: set[MemberId] = field(default_factory=set)  # those of them that are worth a wait
    pieces: SimpleQueue[_Piece] = field(default_factory=SimpleQueue)


class AllNodes:
    """Asks the other nodes, and answers them."""

    def __init__(self, service: Service, node: RaftNode) -> None:
        self._service = service
        self._node = node
        # Others may yet answer what an earlier process of this node has asked.
        self._numbers = itertools.count(secrets.randbits(48))
        self._asked: dict[bytes, _Asked] = {}
        # They did not answer in time, and were not heard since: nobody waits for them.
        self._silent: set[MemberId] = set()
        # Questions of which not all has come. They belong to the thread that hears the others.
        self._coming: dict[tuple[MemberId, bytes], tuple[int, _Pieces]] = {}
        self._questions: SimpleQueue[tuple[_Piece, bytes] | None] = SimpleQueue()  # None: the end
        self._thread = threading.Thread(target=self._run, name="for-other-nodes", daemon=True)

    def start(self) -> None:
        """Answer from now on."""
        self._thread.start()

    def stop(self) -> None:
        """Answer nobody any more."""
        self._questions.put(None)

    # ---- A client's thread ----

    def ask(self, question: Question, *words: bytes, own: Sequence[bytes] | None = None) -> Answers:
        """What all nodes answer. ``own`` is this node's answer, if the caller knows it.

        Raises the KVError of this node, and then asks no other.
        """
        found = [[*question.answer(self._service, words)] if own is None else own]
        asked = self._begin(question, words)
        found += self._answers(asked)
        return Answers(found, [*asked.others.values()])

    def find(self, question: Question, *words: bytes) -> int:
        """Have the one node do it that can. Returns what that one says, or 0.

        Raises OutcomeUnknownError if it may be a node that has not answered.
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
        assert threading.current_thread() is not self._thread, "whoever answers asks nobody"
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
        """The answers of the others, as they come. Afterwards ``asked.others`` are those without one."""
        pieces = {each: _Pieces() for each in asked.awaited}
        until_s = time.monotonic() + asked.patience_s
        try:
            while asked.awaited - self._silent:
                try:
                    piece = asked.pieces.get(timeout=max(0.0, until_s - time.monotonic()))
                except Empty:
                    late = asked.awaited - self._silent
                    names = ",".join(sorted(asked.others[each] for each in late))
                    log.warning("no answer to a client's question nodes=%s", names)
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
        """Another node asks."""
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
        """Another node answers."""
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
            shared: dict[bytes, bytes] = {}  # answers are newer than all who wait for them now
            for piece, text in questions:
                now_ms = self._node.cluster_clock.now_ms()
                # An empty answer says that this node is back, or does not know such a question.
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
            log.warning("no answer to a question of another node: %s", error)
            return b""
        except Exception:
            log.exception("a question of another node has failed")
            return b""
        answer = zlib.compress(_encoded([_ANSWERED, *found]), 1)
        if question.reads:
            shared[text] = answer
        return answer

    def _with_signs(self, asked: _Piece, words: Iterable[bytes]) -> Iterator[bytes]:
        """These words. If they take long, the node that waits hears meanwhile that they will come."""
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
        """Whether the other node can have heard all of it."""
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
