"""Proposes writes with long commands chunk by chunk (``raft/core/chunks.py``).

A node has one chunk in flight at a time, and proposes the next once it has applied that one. So
other writes wait for one chunk on each link, however long the command is. When all chunks are
applied, the write itself is proposed, with end markers in place of its long commands.

Rule 1: until then the write is definitely not executed, whatever became of a chunk. So all errors
up to there are definite.
Rule 2: a write is for one leader. During an election its caller may give up and write something
newer elsewhere. So it is returned to its caller, like any write that had to wait
(``raft/requests/pending_writes.py``).
Rule 3: the chunks of a failed write are dropped with the node's next long write. The node may also
die, so the leader drops those of a stalled write.

Guarded by the node's lock. Used by ``raft/requests/tracker.py``.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from raft.core import chunks
from raft.core.entries import Part
from raft.core.errors import (
    AskAgainError,
    BusyError,
    NoLeaderError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
)
from raft.core.ready import RaftConfig
from raft.requests.pending import Pending, ended


@dataclass(slots=True)
class _LongWrite:
    """A write whose chunks are not all in the log yet."""

    write_id: int
    pending: Pending
    size_bytes: int
    part: Part | None  # the first that is not known to be applied; None: all are
    later: Iterator[Part]
    has_begun: bool = False


class LongWrites:
    """The queue of this node's chunked writes, oldest first."""

    def __init__(
        self,
        config: RaftConfig,
        rng: random.Random,
        write: Callable[[Pending], None],
        deadline_s: Callable[[int], float],
    ) -> None:
        """``write`` proposes short commands, or raises RaftError. Both are ``RequestTracker``'s."""
        self._config = config
        self._rng = rng
        self._write = write
        self._deadline_s = deadline_s
        self.waiting: deque[_LongWrite] = deque()
        self._sent: Pending | None = None  # the chunk in flight
        self._has_ended = False  # set without the lock
        # Failed writes whose chunks are still buffered. Ids are added without the lock.
        self._failed_ids: deque[int] = deque()
        self._idle_ticks: dict[tuple[int, int], int] = {}  # by a write's id and its progress

    def add(self, pending: Pending) -> None:
        """Start a chunked write. Raises RaftError: then nothing was proposed."""
        config, size_bytes = self._config, pending.size_bytes
        if sum(write.size_bytes for write in self.waiting) >= config.uncommitted_bytes_max:
            raise BusyError("too many long writes wait; try again")
        write_id = self._rng.getrandbits(64)
        its_parts, rest = chunks.cut(
            write_id, pending.commands, config.long_bytes, config.part_bytes
        )
        pending.blind = False  # its chunks may be dropped
        if pending.keeps_place:
            pending.commands, pending.on_done = [*its_parts, *rest], partial(_tell, pending.on_done)
            self._write(pending)
            return
        write = _LongWrite(write_id, pending, size_bytes, next(its_parts), its_parts)
        pending.on_done = partial(self._on_write_end, write, pending.on_done)
        pending.commands, pending.needs_stamp = rest, True  # it will be later by then
        self.waiting.append(write)

    def move(self) -> Sequence[Pending]:
        """Propose the next chunk or finished write. Returns the writes that have failed."""
        failed: list[Pending] = []
        while self.waiting and (self._sent is None or self._has_ended):
            write, sent, self._sent = self.waiting[0], self._sent, None
            try:
                if sent is not None:
                    _note(write, sent)
                self._propose(write)
            except OutcomeUnknownError:  # of a chunk, which changes nothing
                error = BusyError("no majority has accepted this long write; try again")
                failed += ended(self.take_all(), error)
            except (NoLeaderError, NotLeaderError) as error:
                failed += ended(self.take_all(), error)  # the others have waited as long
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
        drops = [chunks.drop(self._failed_ids.popleft()) for _ in range(len(self._failed_ids))]
        sent = Pending(
            *(pending.term, self._deadline_s(len(write.part)), self._on_part_end),
            [*drops, write.part],
            may_follow=pending.may_follow,
            basis=pending.basis,
        )
        self._write(sent)
        self._sent, self._has_ended = sent, False

    def _on_part_end(self, sent: Pending) -> None:
        if sent is self._sent:
            self._has_ended = True

    def _on_write_end(
        self, write: _LongWrite, on_done: Callable[[Pending], None], pending: Pending
    ) -> None:
        if write.has_begun and pending.error is not None:
            self._failed_ids.append(write.write_id)
        _tell(on_done, pending)

    def take_all(self) -> list[Pending]:
        """Remove and return all queued writes. They are definitely not executed."""
        taken = [write.pending for write in self.waiting]
        self.waiting.clear()
        self._sent = None
        return taken

    def stalled(self, progress: Mapping[int, int], ticks: int) -> Sequence[Part]:
        """Count ``ticks`` against each write's ``progress``; return drop markers for stalled ones."""
        idle = {each: self._idle_ticks.get(each, 0) + ticks for each in progress.items()}
        ticks_max = self._config.stalled_ticks_max
        self._idle_ticks = {each: count for each, count in idle.items() if count < ticks_max}
        return [chunks.drop(each[0]) for each in idle if each not in self._idle_ticks]


def _note(write: _LongWrite, sent: Pending) -> None:
    """Advance ``write`` past its finished chunk. Raises RaftError if it can't continue."""
    if isinstance(sent.error, AskAgainError) and write.has_begun:
        return  # the leader was busy: resend the same chunk
    if sent.error is not None:
        raise sent.error
    if sent.results[-1] is not chunks.Outcome.KEPT:
        why = "it stalled for too long" if write.has_begun else "too many are in flight"
        raise BusyError(f"a long write was not taken: {why}; try again")
    write.part, write.has_begun = next(write.later, None), True


def _tell(on_done: Callable[[Pending], None], pending: Pending) -> None:
    """Call ``on_done`` with a result for each command, and none for chunks."""
    lacks_parts = any(result is chunks.Outcome.MISSING for result in pending.results)
    pending.results = [each for each in pending.results if not isinstance(each, chunks.Outcome)]
    if lacks_parts and pending.error is None:
        text = "a long command was given up before it was whole"
        # The write's other commands are done.
        pending.error = OutcomeUnknownError(text) if pending.results else BusyError(text)
    on_done(pending)
