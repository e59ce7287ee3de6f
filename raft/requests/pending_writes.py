"""Tracks this node's writes until their outcome is known.

A write is *queued* until a leader can accept it, *forwarded* if that leader is another node, and
*appended* once this node knows its log index. It completes when it is applied here, so the caller
gets the result from this node's own state.

A leader change leaves forwarded and appended writes in doubt: the next leader may have them or not.
The first entry of the next term decides.

Rule 1: terms never decrease along the log. So when the first entry of a later term is applied, a
write that was given to an earlier leader and has not appeared in the log never will. It is
definitely not executed, and may go to the next leader.
Rule 2: no earlier event proves that a write is lost. A new leader's heartbeat does not, because its
log may still hold the write. Truncation of this node's log does not either, because
another node may have the entry and become the next leader.
Rule 3: a snapshot does not show which writes were among the entries that it replaces. The outcome
of writes that it may cover is unknown.
Rule 4: a write that had to wait for a leader is not proposed automatically, because its caller may
have given up. It is returned to the caller for a retry (``fail_held_writes_for_retry``).

Guarded by the node's lock. ``raft/requests/forwarding.py`` does the forwarding.
"""

from collections import deque
from collections.abc import Sequence
from itertools import chain
from typing import Final, NamedTuple

from raft.core.entries import Entry, EntryKind
from raft.core.errors import AskAgainError, OutcomeUnknownError, RaftError
from raft.core.limits import APPEND_BYTES_MAX
from raft.requests.pending import PendingRequest, with_error

# The error text for a write whose entries may be covered by a snapshot that this node has
# installed. A snapshot does not show whether the write was executed.
HIDDEN_BY_SNAPSHOT: Final = "a snapshot replaced the log here; the write may have been applied"


class ForwardedBatch(NamedTuple):
    """Writes that were forwarded to the leader of a term in one message."""

    term: int
    number: int
    writes: Sequence[PendingRequest]


class PendingWrites:
    """All of this node's writes in flight, oldest first.

    Most methods return the writes that have just succeeded or failed. The caller then calls
    ``finish`` on each, after releasing the lock.
    """

    def __init__(self) -> None:
        self.queued: deque[PendingRequest] = deque()
        self.queued_bytes = 0
        self._forwarded: deque[ForwardedBatch] = deque()
        # The writes whose log indexes are known, ordered by term and then by index. The indexes
        # alone need not ascend, because a later leader may overwrite an earlier one's entries.
        self._appended: deque[PendingRequest] = deque()

    @property
    def is_empty(self) -> bool:
        return not (self._appended or self._forwarded or self.queued)

    @property
    def forwarded_count(self) -> int:
        """The number of forwarded batches in flight."""
        return len(self._forwarded)

    # ---- On their way into the log -------------------------------------------------------------

    def add(self, pending: PendingRequest) -> None:
        """Queue a write until a leader can accept it."""
        self.queued.append(pending)
        self.queued_bytes += pending.size_bytes

    def requeue(self, *writes: PendingRequest) -> None:
        """Put ``writes`` back at the front of the queue."""
        for pending in writes:
            pending.was_held = True
        self.queued.extendleft(reversed(writes))
        self.queued_bytes += sum(pending.size_bytes for pending in writes)

    def take_first(self) -> PendingRequest:
        """Dequeue the oldest write."""
        pending = self.queued.popleft()
        self.queued_bytes -= pending.size_bytes
        pending.needs_timestamp = True  # the write has waited, so it gets a fresh timestamp
        return pending

    def take_batch(self) -> Sequence[PendingRequest]:
        """Dequeue as many writes as fit into one message to the leader, but at least one."""
        taken = [self.take_first()]
        size_bytes = taken[0].size_bytes
        while self.queued and size_bytes + self.queued[0].size_bytes <= APPEND_BYTES_MAX:
            taken.append(self.take_first())
            size_bytes += taken[-1].size_bytes
        return taken

    def record_appended(self, pending: PendingRequest, index: int, term: int) -> None:
        """Record that ``pending.commands`` were appended to the log at ``index``, in ``term``."""
        pending.next_index, pending.last_index = index, index + len(pending.commands) - 1
        pending.term = term
        # Keep the list ordered by term. The write usually goes last, but not always. For example,
        # this node forwards a write, is then elected and appends newer writes, and only afterwards
        # finds the forwarded write in the log.
        position = len(self._appended)
        while position and self._appended[position - 1].term > term:
            position -= 1
        self._appended.insert(position, pending)

    def record_forwarded(self, batch: ForwardedBatch) -> None:
        """Record that the writes in ``batch`` have been sent to the leader."""
        for pending in batch.writes:
            # Asynchronous replication acknowledges a write once it is on the leader's disk. A
            # follower can't tell when that is, so a forwarded write always waits until it is
            # applied.
            pending.ack_before_apply = False
        self._forwarded.append(batch)

    def requeue_unaccepted(self, term: int, accepted: int) -> None:
        """Requeue the forwarded writes that the leader of ``term`` will never accept.

        Writes are forwarded in numbered batches. That leader has accepted the batches up to number
        ``accepted``, and none after it.
        """
        while (
            self._forwarded
            and self._forwarded[-1].term == term
            and self._forwarded[-1].number > accepted
        ):
            self.requeue(*self._forwarded.pop().writes)

    # ---- Outcomes --------------------------------------------------------------------------------

    def on_applied(
        self, entries: Sequence[Entry], results: Sequence[object], boot: bytes
    ) -> list[PendingRequest]:
        """Match applied entries to this node's writes, and return the writes that are complete.

        The leader logs a MARK entry before each batch of writes that a follower has forwarded.
        ``boot`` is the random id of this process. A MARK entry whose data begins with ``boot``
        announces one of our own batches.
        """
        done: list[PendingRequest] = []
        placed = self._appended
        for entry, result in zip(entries, results, strict=True):
            if entry.kind is EntryKind.NOOP:
                self._requeue_lost(entry.term)
            elif entry.kind is EntryKind.MARK:
                if entry.data.startswith(boot):
                    self._on_own_origin_entry(entry, int.from_bytes(entry.data[len(boot) :], "big"))
            elif placed and (entry.term, entry.index) == (placed[0].term, placed[0].next_index):
                pending = placed[0]
                pending.results.append(result)
                if entry.index == pending.last_index:
                    done.append(placed.popleft())
                pending.next_index += 1
        return done

    def _requeue_lost(self, term: int) -> None:
        """Requeue the pending writes from terms before ``term``, because they were lost.

        Call this when an entry of ``term`` is applied. Terms never decrease along the log, so those
        writes can't appear in it any more.
        """
        lost: list[PendingRequest] = []
        while self._appended and self._appended[0].term < term:
            lost.append(self._appended.popleft())
            # One write request can consist of several commands, and the first few may have been
            # applied already. Requeue only the rest.
            count = lost[-1].last_index - lost[-1].next_index + 1
            lost[-1].commands = lost[-1].commands[-count:]
        while self._forwarded and self._forwarded[0].term < term:
            lost += self._forwarded.popleft().writes
        self.requeue(*lost)

    def _on_own_origin_entry(self, mark: Entry, number: int) -> None:
        """Record where in the log the leader has put a batch of writes that this node forwarded.

        ``mark`` is the log entry that announces the batch, and the writes are the entries right
        after it. ``number`` is the batch's sequence number.
        """
        if not self._forwarded or self._forwarded[0][:2] != (mark.term, number):
            return  # the batch's writes have already failed, for example by timing out
        index = mark.index + 1
        for pending in self._forwarded.popleft().writes:
            self.record_appended(pending, index, mark.term)
            index = pending.last_index + 1

    def on_snapshot(self, index: int, term: int) -> list[PendingRequest]:
        """Fail the writes that may be included in an installed snapshot, and return them.

        The snapshot does not show whether they ran, so they get OutcomeUnknownError.
        """
        done = [pending for pending in self._appended if pending.next_index <= index]
        self._appended = deque(pending for pending in self._appended if pending.next_index > index)
        while self._forwarded and self._forwarded[0].term <= term:
            done += self._forwarded.popleft().writes
        for pending in done:
            pending.error = OutcomeUnknownError(HIDDEN_BY_SNAPSHOT)
        self._requeue_lost(term)
        return done

    def on_durable(self, stable_index: int) -> list[PendingRequest]:
        """Remove and return the writes that may be acknowledged now that they are on our disk.

        This applies only to asynchronous replication, where a write need not wait for its commit.
        ``stable_index`` is the last index on disk.
        """
        done = [p for p in self._appended if p.ack_before_apply and p.last_index <= stable_index]
        for pending in done:
            # Some of the write's commands may have been applied and others not. Report no results
            # at all instead of an incomplete list.
            pending.results.clear()
        if done:
            self._appended = deque(
                p for p in self._appended if not p.ack_before_apply or p.last_index > stable_index
            )
        return done

    def fail_timed_out(
        self, now_s: float, error: RaftError, unsent_error: RaftError
    ) -> list[PendingRequest]:
        """Fail the writes that are past their deadline, and return them.

        A write that was appended or forwarded gets ``error``, because it may still be executed. A
        write that is still in the queue gets ``unsent_error``.
        """
        late: list[PendingRequest] = []
        while self._appended and self._appended[0].deadline_s <= now_s:
            late.append(self._appended.popleft())
        while self._forwarded and self._forwarded[0].writes[-1].deadline_s <= now_s:
            late += self._forwarded.popleft().writes
        return with_error(late, error) + self.reject_queued(unsent_error, now_s)

    def reject_queued(self, error: RaftError, now_s: float) -> list[PendingRequest]:
        """Fail and return the queued writes whose deadline is at or before ``now_s``.

        They get ``error``. A write that was partly executed gets OutcomeUnknownError instead.
        """
        refused: list[PendingRequest] = []
        while self.queued and self.queued[0].deadline_s <= now_s:
            refused.append(self.take_first())
        return _with_definite_error(refused, error)

    def fail_held_writes_for_retry(self) -> list[PendingRequest]:
        """Fail and return the writes that had to wait for a leader. They get AskAgainError.

        During the wait, a client may have timed out and sent its write to another node. Executing
        the write here too would run it twice. A caller whose client is still waiting simply
        proposes it again.

        A partly executed write is not failed, because its remaining commands must run too.
        """
        recalled = [p for p in self.queued if p.was_held and not p.results]
        if not recalled:
            return []
        self._remove(recalled)
        return with_error(recalled, AskAgainError())

    def _remove(self, writes: Sequence[PendingRequest]) -> None:
        for pending in writes:
            self.queued.remove(pending)
            self.queued_bytes -= pending.size_bytes

    def reject_for_other_terms(self, led_term: int) -> list[PendingRequest]:
        """Fail and return the queued writes that are tied to a term which this node is not leading.

        A caller ties a write to a term with ``only_in_term``. ``led_term`` is the current term if
        this node is the leader, and 0 otherwise.
        """
        others = [pending for pending in self.queued if pending.only_in_term not in (0, led_term)]
        self._remove(others)
        return _with_definite_error(others, AskAgainError()) if others else []

    def on_step_down(self, committed_index: int, error: RaftError) -> list[PendingRequest]:
        """After losing the leadership: fail and return the uncommitted writes.

        Writes that have ``forward_to_leader`` set stay pending, because they survive a leader
        change. So do committed writes, which only have to be applied.
        """
        failed = [
            p for p in self._appended if not p.forward_to_leader and p.last_index > committed_index
        ]
        if failed:
            self._appended = deque(
                p for p in self._appended if p.forward_to_leader or p.last_index <= committed_index
            )
        for pending in self._appended:
            # The next leader may overwrite these entries. So acknowledge the writes only once they
            # are applied, and not as soon as they are on this node's disk.
            pending.ack_before_apply = False
        return with_error(failed, error)

    def fail_all(self, error: RaftError, unsent_error: RaftError) -> list[PendingRequest]:
        """Fail every write: this node will not learn their outcome."""
        failed = [*self._appended, *chain.from_iterable(p.writes for p in self._forwarded)]
        self._appended.clear()
        self._forwarded.clear()
        return with_error(failed, error) + self.reject_queued(unsent_error, float("inf"))


def _with_definite_error(writes: list[PendingRequest], error: RaftError) -> list[PendingRequest]:
    """Fail each write with ``error``, and return the writes.

    ``error`` must be one that means "not executed". That would be untrue for a partly executed
    write, so such a write gets OutcomeUnknownError instead.
    """
    for pending in writes:
        pending.error = error if not pending.results else OutcomeUnknownError(str(error))
    return writes
