"""Writes with long commands, on their way into the log part by part (``raft/parts.py``).

A node has one part under way at a time, and proposes the next when it has applied that one. So the
writes of others wait for one part on each link, however long the command is. When all parts are
applied, the write itself is proposed, with ends in the place of its long commands.

Rule 1: until then the write is certainly not done, whatever became of a part. So all errors up to
there are definite.
Rule 2: a write that has begun goes on under the next leader, if it may follow one.
Rule 3: the node that proposes may die. So the leader drops the parts of a write that stands still.

No lock of its own: the node's. ``raft/callers.py`` uses this.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from raft import parts
from raft.entries import Part
from raft.errors import (
    AskAgainError,
    BusyError,
    NoLeaderError,
    OutcomeUnknownError,
    RaftError,
)
from raft.ready import RaftConfig
from raft.waiting import Pending, ended


@dataclass(slots=True)
class _LongWrite:
    """A write whose parts are not all in the log yet."""

    pending: Pending
    size_bytes: int
    part: Part | None  # the first that is not known to be applied; None: all are
    later: Iterator[Part]
    has_begun: bool = False


class LongWrites:
    """The long writes of this node's callers, the oldest first."""

    def __init__(
        self,
        config: RaftConfig,
        rng: random.Random,
        write: Callable[[Pending], None],
        deadline_s: Callable[[int], float],
    ) -> None:
        """``write`` proposes what is short, or raises RaftError. See ``Callers`` for both functions."""
        self._config = config
        self._rng = rng
        self._write = write
        self._deadline_s = deadline_s
        self.waiting: deque[_LongWrite] = deque()
        self._sent: Pending | None = None  # the part that is under way
        self._has_ended = False  # that one; set without the lock
        self._idle_ticks: dict[tuple[int, int], int] = {}  # by a write's id and its progress

    def add(self, pending: Pending) -> None:
        """Begin this write. Raises RaftError: then nothing was proposed."""
        config, size_bytes = self._config, pending.size_bytes
        if sum(write.size_bytes for write in self.waiting) >= config.uncommitted_bytes_max:
            raise BusyError("too many long writes wait; try again")
        write_id = self._rng.getrandbits(64)
        its_parts, rest = parts.cut(
            write_id, pending.commands, config.long_bytes, config.part_bytes
        )
        pending.on_done = partial(_tell, pending.on_done)
        pending.blind = False  # its parts may be dropped
        if pending.keeps_place:
            pending.commands = [*its_parts, *rest]
            self._write(pending)
        else:
            pending.commands, pending.needs_stamp = rest, True  # it will be later by then
            self.waiting.append(_LongWrite(pending, size_bytes, next(its_parts), its_parts))

    def move(self, now_s: float) -> Sequence[Pending]:
        """Propose what is due. Returns the writes that have failed."""
        failed: list[Pending] = []
        while self.waiting and (self._sent is None or self._has_ended):
            write, sent, self._sent = self.waiting[0], self._sent, None
            try:
                if sent is not None:
                    _note(write, sent, now_s)
                self._propose(write)
            except NoLeaderError as error:
                failed += self.fail(error)  # the others have waited as long
            except RaftError as error:
                failed += ended([self.waiting.popleft().pending], error)
        return failed

    def _propose(self, write: _LongWrite) -> None:
        pending = write.pending
        if write.part is None:
            pending.deadline_s = self._deadline_s(write.size_bytes)
            self._write(pending)
            self.waiting.popleft()
            return
        sent = Pending(
            *(pending.term, self._deadline_s(len(write.part)), self._on_end, [write.part]),
            may_follow=pending.may_follow,
            basis=pending.basis,
        )
        self._write(sent)
        self._sent, self._has_ended = sent, False

    def _on_end(self, sent: Pending) -> None:
        if sent is self._sent:
            self._has_ended = True

    def fail(self, error: RaftError) -> Sequence[Pending]:
        """End all with this definite error."""
        failed = ended([write.pending for write in self.waiting], error)
        self.waiting.clear()
        self._sent = None
        return failed

    def stalled(self, progress: Mapping[int, int], ticks: int) -> Sequence[Part]:
        """Time has passed, and these writes of any node have come so far: the drops that are due."""
        idle = {each: self._idle_ticks.get(each, 0) + ticks for each in progress.items()}
        ticks_max = self._config.stalled_ticks_max
        self._idle_ticks = {each: count for each, count in idle.items() if count < ticks_max}
        return [parts.drop(each[0]) for each in idle if each not in self._idle_ticks]


def _note(write: _LongWrite, sent: Pending, now_s: float) -> None:
    """The part that was under way has ended. Raises a definite error if the write can't go on."""
    if sent.error is None:
        if sent.results != [parts.Outcome.KEPT]:
            why = "it stood still for too long" if write.has_begun else "too many are under way"
            raise BusyError(f"a long write was not taken: {why}; try again")
        write.part, write.has_begun = next(write.later, None), True
    elif isinstance(sent.error, OutcomeUnknownError):
        if now_s >= sent.deadline_s:
            raise BusyError("no majority takes so long a write now; try again")
    elif not (isinstance(sent.error, AskAgainError) and write.has_begun):
        raise sent.error


def _tell(on_done: Callable[[Pending], None], pending: Pending) -> None:
    """Give the caller a result for each of its commands, and none for parts."""
    lacks_parts = any(result is parts.Outcome.MISSING for result in pending.results)
    pending.results = [each for each in pending.results if not isinstance(each, parts.Outcome)]
    if lacks_parts and pending.error is None:
        text = "a long command was given up before it was whole"
        # The write's other commands are done.
        pending.error = OutcomeUnknownError(text) if pending.results else BusyError(text)
    on_done(pending)
