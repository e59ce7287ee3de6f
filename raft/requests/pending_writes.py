"""The writes of this node's callers, until it is known what became of them.

A write *waits* until a leader is known that takes it, is *handed* to a leader on another node, and is
*placed* once this node knows at which index of the log it stands. It ends with its results when it is
applied here, so the caller gets the answer of this node's own state.

A change of the leader leaves handed and placed writes in doubt: the next leader may have them or not.
What decides is the first entry of the next term.

Rule 1: terms never fall along the log. So when the first entry of a later term is applied, whatever
was given to an earlier leader, and has not come by then, will never come. It is certainly not done,
and the next leader may have it.
Rule 2: nothing less decides. The heartbeat of a new leader does not: its log may still hold the write.
Nor does an entry that is cut from this node's log: another node may have it, and lead next.
Rule 3: a state that takes the place of entries hides what became of the writes among them. Their
outcome is unknown.
Rule 4: what had to wait for a leader goes back to its caller first (``recall``), who may be gone by now.

No lock of its own: the node's. ``raft/requests/forwarding.py`` hands writes over.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import chain
from typing import Final, NamedTuple

from raft.core.entries import Entry, EntryKind
from raft.core.errors import AskAgainError, OutcomeUnknownError, OutdatedError, RaftError
from raft.requests.pending import Pending, ended

# What leaves in one message, unless a single write has more.
PARCEL_BYTES_MAX: Final = 1024 * 1024


class Parcel(NamedTuple):
    """Writes that were handed to the leader of a term in one message."""

    term: int
    number: int
    writes: Sequence[Pending]


class Writes:
    """All writes under way, the oldest first.

    Most methods return those that have ended by what the caller tells; the caller then calls
    ``finish`` on each, after it has let go of the lock.
    """

    def __init__(self) -> None:
        self._waiting: deque[Pending] = deque()
        self.waiting_bytes = 0
        self._handed: deque[Parcel] = deque()
        # By term, and then by log index. The entries of a term are gone if those of a later one stand in
        # their place, so the next index may be lower.
        self._placed: deque[Pending] = deque()

    @property
    def is_empty(self) -> bool:
        """Whether nobody waits."""
        return not (self._placed or self._handed or self._waiting)

    @property
    def has_waiting(self) -> bool:
        """Whether there is something for a leader."""
        return bool(self._waiting)

    @property
    def handed_count(self) -> int:
        """How many parcels are on their way."""
        return len(self._handed)

    # ---- On their way into the log -------------------------------------------------------------

    def add(self, pending: Pending) -> None:
        """This one waits for a leader."""
        self._waiting.append(pending)
        self.waiting_bytes += pending.size_bytes

    def put_back(self, *writes: Pending) -> None:
        """These wait before all others."""
        for pending in writes:
            pending.was_held = True
        self._waiting.extendleft(reversed(writes))
        self.waiting_bytes += sum(pending.size_bytes for pending in writes)

    def take_first(self) -> Pending:
        """The one that waits longest."""
        pending = self._waiting.popleft()
        self.waiting_bytes -= pending.size_bytes
        pending.needs_stamp = True  # the time that it says is old by now
        return pending

    def take_parcel(self) -> Sequence[Pending]:
        """The first of those that wait, as many as go into a parcel."""
        taken = [self.take_first()]
        size_bytes = taken[0].size_bytes
        while self._waiting and size_bytes + self._waiting[0].size_bytes <= PARCEL_BYTES_MAX:
            taken.append(self.take_first())
            size_bytes += taken[-1].size_bytes
        return taken

    def place(self, pending: Pending, index: int, term: int) -> None:
        """Its commands that are not applied yet stand in the log of this term, from ``index`` on."""
        pending.next, pending.last = index, index + len(pending.commands) - 1
        pending.term = term
        # Mostly it is the last. But this node may have led, and placed writes of its own, before it
        # found out what an earlier leader had done with the others.
        position = len(self._placed)
        while position and self._placed[position - 1].term > term:
            position -= 1
        self._placed.insert(position, pending)

    def hand(self, parcel: Parcel) -> None:
        """This is on its way to a leader."""
        for pending in parcel.writes:
            pending.blind = False  # this node's disk says nothing about it any more
        self._handed.append(parcel)

    def take_back(self, term: int, taken: int) -> None:
        """The leader of this term has taken the parcels up to this number, and will take no others."""
        while self._handed and self._handed[-1].term == term and self._handed[-1].number > taken:
            self.put_back(*self._handed.pop().writes)

    # ---- What becomes of them ------------------------------------------------------------------

    def applied(
        self, entries: Sequence[Entry], results: Sequence[object], boot: bytes
    ) -> list[Pending]:
        """These entries have been applied, with these results. ``boot`` begins this node's marks."""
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
        """A leader of this term has begun: what earlier ones got, and has not come, never will."""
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
        """The entries after this mark are those of a parcel."""
        if not self._handed or self._handed[0][:2] != (mark.term, number):
            return  # its callers have been told that the outcome is unknown
        index = mark.index + 1
        for pending in self._handed.popleft().writes:
            self.place(pending, index, mark.term)
            index = pending.last + 1

    def covered(self, index: int, term: int) -> list[Pending]:
        """A state has taken the place of the entries up to this one: see rule 3."""
        done = [pending for pending in self._placed if pending.next <= index]
        self._placed = deque(pending for pending in self._placed if pending.next > index)
        while self._handed and self._handed[0].term <= term:
            done += self._handed.popleft().writes
        for pending in done:
            pending.error = OutcomeUnknownError("another node's state has it, if it was done")
        self._lose(term)
        return done

    def durable(self, stable_index: int) -> list[Pending]:
        """The log is on this node's disk up to here: blind writes wait for nothing else."""
        done = [p for p in self._placed if p.blind and p.last <= stable_index]
        for pending in done:
            pending.results.clear()  # some entries may be applied, and nobody waits for the others
        if done:
            self._placed = deque(p for p in self._placed if not p.blind or p.last > stable_index)
        return done

    def late(self, now_s: float, error: RaftError, unsent_error: RaftError) -> list[Pending]:
        """Those whose deadline has passed. The last error is for those that no leader has."""
        late: list[Pending] = []
        while self._placed and self._placed[0].deadline_s <= now_s:
            late.append(self._placed.popleft())
        while self._handed and self._handed[0].writes[-1].deadline_s <= now_s:
            late += self._handed.popleft().writes
        return ended(late, error) + self.refuse(unsent_error, now_s)

    def refuse(self, error: RaftError, now_s: float) -> list[Pending]:
        """End those that wait, and have a deadline before this, with an error that says: not done."""
        refused: list[Pending] = []
        while self._waiting and self._waiting[0].deadline_s <= now_s:
            refused.append(self.take_first())
        return _refused(refused, error)

    def recall(self) -> list[Pending]:
        """End those that have waited for a leader: their callers ask again, if they are still there.

        A client that has lost its patience may have sent the same request to another node. So this one
        must not be done now. (If its first part is done, the rest has to be, too.)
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
        """End those that wait and whose callers knew less than this."""
        outdated = [pending for pending in self._waiting if pending.basis < basis]
        if not outdated:
            return []
        self._remove(outdated)
        return _refused(outdated, OutdatedError("the state has changed; try again"))

    def step_down(self, committed_index: int, error: RaftError) -> list[Pending]:
        """This node leads no more: end the writes that were for its leadership alone.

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
        """End all: nobody here will learn what becomes of them."""
        failed = [*self._placed, *chain.from_iterable(p.writes for p in self._handed)]
        self._placed.clear()
        self._handed.clear()
        return ended(failed, error) + self.refuse(unsent_error, float("inf"))


def _refused(writes: list[Pending], error: RaftError) -> list[Pending]:
    """A definite error says that nothing was done. The first commands of some may have been."""
    for pending in writes:
        pending.error = error if not pending.results else OutcomeUnknownError(str(error))
    return writes
