"""Tracks this node's writes until their outcome is known.

A write is *queued* until a leader can accept it, *forwarded* if that leader is another node, and
*appended* once this node knows its log index. It completes when it is applied here, so the caller
gets the result from this node's own state.

A leader change leaves forwarded and appended writes in doubt: the next leader may have them or not.
The first entry of the next term decides.

Rule 1: terms never decrease along the log. So when the first entry of a later term is applied,
whatever was given to an earlier leader and has not appeared never will. It is definitely not
executed, and may go to the next leader.
Rule 2: nothing less decides. A new leader's heartbeat does not: its log may still hold the write.
Nor does truncation of this node's log: another node may have the entry, and lead next.
Rule 3: a snapshot hides what became of the writes among the entries that it replaces. Their outcome
is unknown.
Rule 4: a write that had to wait for a leader first returns to its caller (``return_held``), who may
be gone by now.

Guarded by the node's lock. ``raft/requests/forwarding.py`` does the forwarding.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import chain
from typing import Final, NamedTuple

from raft.core.entries import Entry, EntryKind
from raft.core.errors import AskAgainError, OutcomeUnknownError, OutdatedError, RaftError
from raft.requests.pending import Pending, ended

# The size limit of a forwarded batch, unless a single write is larger.
PARCEL_BYTES_MAX: Final = 1024 * 1024


class Parcel(NamedTuple):
    """Writes that were forwarded to the leader of a term in one message."""

    term: int
    number: int
    writes: Sequence[Pending]


class Writes:
    """All of this node's writes in flight, oldest first.

    Most methods return the writes that the event has completed. The caller then calls ``finish`` on
    each, after releasing the lock.
    """

    def __init__(self) -> None:
        self._waiting: deque[Pending] = deque()
        self.waiting_bytes = 0
        self._handed: deque[Parcel] = deque()
        # Ordered by term, then by log index. A later term may overwrite entries, so its index may
        # be lower.
        self._placed: deque[Pending] = deque()

    @property
    def is_empty(self) -> bool:
        return not (self._placed or self._handed or self._waiting)

    @property
    def has_waiting(self) -> bool:
        """Whether writes are waiting for a leader."""
        return bool(self._waiting)

    @property
    def handed_count(self) -> int:
        """The number of forwarded batches in flight."""
        return len(self._handed)

    # ---- On their way into the log -------------------------------------------------------------

    def add(self, pending: Pending) -> None:
        """Queue a write until a leader can accept it."""
        self._waiting.append(pending)
        self.waiting_bytes += pending.size_bytes

    def put_back(self, *writes: Pending) -> None:
        """Put ``writes`` back at the front of the queue."""
        for pending in writes:
            pending.was_held = True
        self._waiting.extendleft(reversed(writes))
        self.waiting_bytes += sum(pending.size_bytes for pending in writes)

    def take_first(self) -> Pending:
        """Dequeue the oldest write."""
        pending = self._waiting.popleft()
        self.waiting_bytes -= pending.size_bytes
        pending.needs_stamp = True  # its timestamp is stale by now
        return pending

    def take_parcel(self) -> Sequence[Pending]:
        """Dequeue as many writes as fit into one forwarded batch."""
        taken = [self.take_first()]
        size_bytes = taken[0].size_bytes
        while self._waiting and size_bytes + self._waiting[0].size_bytes <= PARCEL_BYTES_MAX:
            taken.append(self.take_first())
            size_bytes += taken[-1].size_bytes
        return taken

    def place(self, pending: Pending, index: int, term: int) -> None:
        """Record that the write's unapplied commands are in the log from ``index`` on, in ``term``."""
        pending.next, pending.last = index, index + len(pending.commands) - 1
        pending.term = term
        # Usually it goes last. But this node may have led, and appended its own writes, before it
        # learned what an earlier leader had done with the others.
        position = len(self._placed)
        while position and self._placed[position - 1].term > term:
            position -= 1
        self._placed.insert(position, pending)

    def hand(self, parcel: Parcel) -> None:
        """Record that ``batch`` is in flight to a leader."""
        for pending in parcel.writes:
            pending.blind = False  # this node's disk says nothing about it any more
        self._handed.append(parcel)

    def take_back(self, term: int, taken: int) -> None:
        """Requeue the batches after ``accepted``, which this term's leader will never accept."""
        while self._handed and self._handed[-1].term == term and self._handed[-1].number > taken:
            self.put_back(*self._handed.pop().writes)

    # ---- Outcomes ----------- ------------------------------------------------------------------

    def applied(
        self, entries: Sequence[Entry], results: Sequence[object], boot: bytes
    ) -> list[Pending]:
        """Match applied entries to writes; return the completed ones. ``boot`` prefixes our marks."""
        done: list[Pending] = []
        placed = self._placed
        for entry, result in zip(entries, results, strict=True):
            if entry.kind is EntryKind.NOOP:
                self._lose(entry.term)
            elif entry.kind is EntryKind.MARK:
                if entry.data.startswith(boot):
                    self._find(entry, int.from_bytes(entry.data[len(boot) :], "big"))
            elif placed and (entry.term, entry.index) == (placed[0].term, placed[0].next):
                pending = placed[0]
                pending.results.append(result)
                if entry.index == pending.last:
                    done.append(placed.popleft())
                pending.next += 1
        return done

    def _lose(self, term: int) -> None:
        """Requeue the writes given to leaders before ``term``: they can no longer be applied."""
        lost: list[Pending] = []
        while self._placed and self._placed[0].term < term:
            lost.append(self._placed.popleft())
            # The first of its entries may have come, and the others not.
            count = lost[-1].last - lost[-1].next + 1
            lost[-1].commands = lost[-1].commands[-count:]
        while self._handed and self._handed[0].term < term:
            lost += self._handed.popleft().writes
        self.put_back(*lost)

    def _find(self, mark: Entry, number: int) -> None:
        """Record the log indexes of the forwarded batch that follows ``mark``."""
        if not self._handed or self._handed[0][:2] != (mark.term, number):
            return  # its callers have been told that the outcome is unknown
        index = mark.index + 1
        for pending in self._handed.popleft().writes:
            self.place(pending, index, mark.term)
            index = pending.last + 1

    def covered(self, index: int, term: int) -> list[Pending]:
        """Fail the writes that a snapshot up to ``index`` may cover (rule 3)."""
        done = [pending for pending in self._placed if pending.next <= index]
        self._placed = deque(pending for pending in self._placed if pending.next > index)
        while self._handed and self._handed[0].term <= term:
            done += self._handed.popleft().writes
        for pending in done:
            pending.error = OutcomeUnknownError("another node's state has it, if it was done")
        self._lose(term)
        return done

    def durable(self, stable_index: int) -> list[Pending]:
        """Complete the ``ack_before_apply`` writes that are now on this node's disk."""
        done = [p for p in self._placed if p.blind and p.last <= stable_index]
        for pending in done:
            pending.results.clear()  # some entries may be applied, and nobody waits for the others
        if done:
            self._placed = deque(p for p in self._placed if not p.blind or p.last > stable_index)
        return done

    def late(self, now_s: float, error: RaftError, unsent_error: RaftError) -> list[Pending]:
        """Fail the writes past their deadline; with ``unsent_error`` if no leader has them."""
        late: list[Pending] = []
        while self._placed and self._placed[0].deadline_s <= now_s:
            late.append(self._placed.popleft())
        while self._handed and self._handed[0].writes[-1].deadline_s <= now_s:
            late += self._handed.popleft().writes
        return ended(late, error) + self.refuse(unsent_error, now_s)

    def refuse(self, error: RaftError, now_s: float) -> list[Pending]:
        """Fail the queued writes whose deadline is at or before ``now_s``, with a definite error."""
        refused: list[Pending] = []
        while self._waiting and self._waiting[0].deadline_s <= now_s:
            refused.append(self.take_first())
        return _refused(refused, error)

    def recall(self) -> list[Pending]:
        """Fail the writes that waited for a leader with AskAgainError, so that live callers retry.

        A client that timed out may have sent the same request to another node, so this one must not
        be executed now. (If its first commands were executed, the rest must be, too.)
        """
        recalled = [p for p in self._waiting if p.was_held and not p.results]
        if not recalled:
            return []
        self._remove(recalled)
        return ended(recalled, AskAgainError())

    def _remove(self, writes: Sequence[Pending]) -> None:
        for pending in writes:
            self._waiting.remove(pending)
            self.waiting_bytes -= pending.size_bytes

    def outdated(self, basis: int) -> list[Pending]:
        """Fail the queued writes whose ``acl_index`` is below this one."""
        outdated = [pending for pending in self._waiting if pending.basis < basis]
        if not outdated:
            return []
        self._remove(outdated)
        return _refused(outdated, OutdatedError("the state has changed; try again"))

    def step_down(self, committed_index: int, error: RaftError) -> list[Pending]:
        """Fail the uncommitted writes that were only for this node's leadership.

        Committed entries only have to be applied, whoever leads.
        """
        failed = [p for p in self._placed if not p.may_follow and p.last > committed_index]
        if failed:
            self._placed = deque(
                p for p in self._placed if p.may_follow or p.last <= committed_index
            )
        for pending in self._placed:
            pending.blind = False  # another leader may replace what is on this node's disk
        return ended(failed, error)

    def fail(self, error: RaftError, unsent_error: RaftError) -> list[Pending]:
        """Fail every write: this node will not learn their outcome."""
        failed = [*self._placed, *chain.from_iterable(p.writes for p in self._handed)]
        self._placed.clear()
        self._handed.clear()
        return ended(failed, error) + self.refuse(unsent_error, float("inf"))


def _refused(writes: list[Pending], error: RaftError) -> list[Pending]:
    """Set ``error`` on each write; OutcomeUnknownError if some of its commands were executed."""
    for pending in writes:
        pending.error = error if not pending.results else OutcomeUnknownError(str(error))
    return writes
