"""Proposes writes with long commands chunk by chunk (``raft/core/chunks.py``).

A node has one chunk in flight at a time, and proposes the next once it has applied that one. So
other writes are delayed by one chunk at most, however long the command is. When all chunks are
applied, the write itself is proposed. Each long command in it is replaced by an *end marker*, a
short entry that joins the command's chunks and executes it.

Rule 1: until its end markers are proposed, a write is definitely not executed, whatever became of
its chunks. So no error up to that point leaves the outcome unknown.
Rule 2: a chunked write does not continue under a new leader. During the election its caller may
have given up and written something newer elsewhere. So the write is returned to its caller for a
retry, like any write that had to wait for a leader (``raft/requests/pending_writes.py``).
Rule 3: the chunks of a failed write stay buffered on all nodes until a log entry discards them. The
write's node proposes that entry with its next long write. Because the node may die first, the
leader also discards the chunks of any write that has stalled.

Guarded by the node's lock. Used by ``raft/requests/tracker.py``.
"""

import random
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from raft.core import chunks
from raft.core.entries import EntryChunk
from raft.core.errors import (
    AskAgainError,
    BusyError,
    NoLeaderError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
)
from raft.core.ready import RaftConfig
from raft.requests.pending import PendingRequest, with_error


@dataclass(slots=True)
class _ChunkedWrite:
    """A write with long commands, which are being proposed chunk by chunk."""

    write_id: int
    pending: PendingRequest
    size_bytes: int
    chunk: EntryChunk | None  # the chunk in flight or to send next; None when all are applied
    remaining_chunks: Iterator[EntryChunk]
    has_begun: bool = False


class ChunkedWrites:
    """The queue of this node's chunked writes, oldest first."""

    def __init__(
        self,
        config: RaftConfig,
        rng: random.Random,
        write: Callable[[PendingRequest], None],
        deadline_s: Callable[[int], float],
    ) -> None:
        """``write`` and ``deadline_s`` are methods of ``RequestTracker``.

        ``write`` proposes a request without splitting its commands, or raises RaftError.
        ``deadline_s`` returns the deadline for a write of a given size.
        """
        self._config = config
        self._rng = rng
        self._write = write
        self._deadline_s = deadline_s
        self.waiting: deque[_ChunkedWrite] = deque()
        self._sent: PendingRequest | None = None  # the chunk in flight
        # Whether the chunk in flight has been applied or has failed. Its callback sets this without
        # the node's lock.
        self._is_chunk_done = False
        # The ids of failed writes whose chunks are still buffered on all nodes. A DROP entry for
        # each id is proposed along with the next chunk of any write. Callbacks add ids without the
        # node's lock.
        self._failed_ids: deque[int] = deque()
        # On the leader: for how long each incomplete write has made no progress. The key is (write
        # id, bytes received), so progress restarts the count.
        self._idle_ticks: dict[tuple[int, int], int] = {}

    def add(self, pending: PendingRequest) -> None:
        """Start a chunked write. Raises RaftError: then nothing was proposed."""
        config, size_bytes = self._config, pending.size_bytes
        if sum(write.size_bytes for write in self.waiting) >= config.uncommitted_bytes_max:
            raise BusyError("too many long writes wait; try again")
        write_id = self._rng.getrandbits(64)
        its_chunks, rest = chunks.split_commands(
            write_id, pending.commands, config.chunk_threshold_bytes, config.chunk_bytes
        )
        # Never acknowledge a chunked write before it is applied, because it can still fail. For
        # example, the nodes discard its chunks if the next one takes too long to arrive.
        pending.ack_before_apply = False
        if pending.preserve_order:
            pending.commands, pending.on_done = (
                [*its_chunks, *rest],
                partial(_finish_write, pending.on_done),
            )
            self._write(pending)
            return
        write = _ChunkedWrite(write_id, pending, size_bytes, next(its_chunks), its_chunks)
        pending.on_done = partial(self._on_write_done, write, pending.on_done)
        # ``rest`` is proposed only after all chunks are applied, which takes time. So its commands
        # need a fresh timestamp at that point.
        pending.commands, pending.needs_timestamp = rest, True
        self.waiting.append(write)

    def advance(self) -> Sequence[PendingRequest]:
        """Take the next step of the oldest chunked write, and return any writes that have failed.

        Each step proposes one chunk. The last step proposes the entries that execute the commands.
        """
        failed: list[PendingRequest] = []
        while self.waiting and (self._sent is None or self._is_chunk_done):
            write, sent, self._sent = self.waiting[0], self._sent, None
            try:
                if sent is not None:
                    _on_chunk_result(write, sent)
                self._propose(write)
            # One piece of a split command may or may not have been committed. Either way the
            # command has not run, because only its final entry executes it. So the caller may
            # safely retry.
            except OutcomeUnknownError:
                error = BusyError("no majority has accepted this long write; try again")
                failed += with_error(self.take_all(), error)
            except (NoLeaderError, NotLeaderError) as error:
                # There is no usable leader. Fail the writes queued behind this one too, because
                # they have been waiting for a leader as well.
                failed += with_error(self.take_all(), error)
            except RaftError as error:
                failed += with_error([self.waiting.popleft().pending], error)
        return failed

    def _propose(self, write: _ChunkedWrite) -> None:
        pending = write.pending
        if write.chunk is None:
            pending.deadline_s = self._deadline_s(write.size_bytes)
            self._write(pending)
            self.waiting.popleft()
            return
        # Iterate over a copy, because a callback may add an id meanwhile.
        drops = [chunks.drop_marker(write_id) for write_id in self._failed_ids.copy()]
        sent = PendingRequest(
            pending.term,
            self._deadline_s(len(write.chunk)),
            self._on_chunk_done,
            [*drops, write.chunk],
            forward_to_leader=pending.forward_to_leader,
        )
        self._write(sent)
        # The entries that discard the failed writes' chunks are now proposed, so those writes can
        # leave ``_failed_ids``. If ``_write`` raises, they stay there for the next attempt.
        for _ in drops:
            self._failed_ids.popleft()
        self._sent, self._is_chunk_done = sent, False

    def _on_chunk_done(self, sent: PendingRequest) -> None:
        if sent is self._sent:
            self._is_chunk_done = True

    def _on_write_done(
        self,
        write: _ChunkedWrite,
        on_done: Callable[[PendingRequest], None],
        pending: PendingRequest,
    ) -> None:
        # Restore the caller's callback. The wrapper refers to ``write``, which refers back to
        # ``pending``, and that reference cycle would keep the long commands in memory.
        pending.on_done = on_done
        if write.has_begun and pending.error is not None:
            self._failed_ids.append(write.write_id)
        _finish_write(on_done, pending)

    def take_all(self) -> list[PendingRequest]:
        """Remove and return all queued long writes. None of them has been executed."""
        taken = [write.pending for write in self.waiting]
        self.waiting.clear()
        self._sent = None
        return taken

    def abort_markers_for_stalled(
        self, progress: Mapping[int, int], ticks: int
    ) -> Sequence[EntryChunk]:
        """On the leader: return a drop marker for each chunked write that has stalled.

        Once logged, a drop marker makes all nodes discard that write's chunks. ``progress`` maps
        the id of each incomplete write to the bytes applied so far. ``ticks`` is the time since the
        last call.
        """
        idle = {each: self._idle_ticks.get(each, 0) + ticks for each in progress.items()}
        ticks_max = self._config.stalled_ticks_max
        self._idle_ticks = {each: count for each, count in idle.items() if count < ticks_max}
        return [chunks.drop_marker(each[0]) for each in idle if each not in self._idle_ticks]


def _on_chunk_result(write: _ChunkedWrite, sent: PendingRequest) -> None:
    """Handle the outcome of the chunk ``sent``, and move ``write`` on to its next chunk.

    Raises RaftError if the write can't continue.
    """
    if isinstance(sent.error, AskAgainError) and write.has_begun:
        # The chunk was never appended. Leave ``write.chunk`` as it is, so that it is proposed
        # again.
        return
    if sent.error is not None:
        raise sent.error
    if sent.results[-1] is not chunks.ChunkOutcome.KEPT:
        why = "it stalled for too long" if write.has_begun else "too many are in flight"
        raise BusyError(f"a long write was not taken: {why}; try again")
    write.chunk, write.has_begun = next(write.remaining_chunks, None), True


def _finish_write(on_done: Callable[[PendingRequest], None], pending: PendingRequest) -> None:
    """Complete a write that was split into chunks, with one result for each real command.

    The results of the individual chunks are removed before ``on_done`` is called. The write fails
    if a command could not be executed because its buffered chunks had been discarded.
    """
    lacks_chunks = any(result is chunks.ChunkOutcome.MISSING for result in pending.results)
    pending.results = [
        each for each in pending.results if not isinstance(each, chunks.ChunkOutcome)
    ]
    if lacks_chunks and pending.error is None:
        text = "a long command was given up before it was whole"
        # One command of this write was not executed. If other commands of the write were executed,
        # a retry would repeat them, so report an unknown outcome. Otherwise a retry is safe.
        pending.error = OutcomeUnknownError(text) if pending.results else BusyError(text)
    on_done(pending)
