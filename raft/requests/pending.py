"""A caller that waits: for its writes (``raft/requests/pending_writes.py``), or to read (``raft/requests/read_index.py``).

Each wait ends exactly once: with its results, or with an error that says whether it may have been done.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import Any

from raft.core.errors import RaftError


class Pending:
    """One batch of writes, or one read, that is under way.

    When it has ended, ``on_done`` is called once, with no lock held. Then either ``error`` is set,
    or the read may go on, or ``results`` has what the state machine returned for each write. There
    are no results if a blind write ended before it was applied (see ``RaftNode.propose_later``).
    """

    __slots__ = (
        *("basis", "blind", "cluster_ms", "commands", "deadline_s", "error", "keeps_place", "last"),
        *("may_follow", "needs_stamp", "next", "on_done", "results", "term", "ticket", "was_held"),
    )

    def __init__(
        self,
        term: int,
        deadline_s: float,
        on_done: Callable[[Pending], None],
        commands: Sequence[bytes] = (),
        *,
        may_follow: bool = False,
        needs_stamp: bool = False,
        basis: int = 0,
    ) -> None:
        """A read has no ``commands``."""
        self.term = term
        self.deadline_s = deadline_s
        self.on_done = on_done
        self.commands = commands  # one for each entry: parts take the place of long ones
        # Whether another node may lead, or take over meanwhile. Else this is for one leadership.
        self.may_follow = may_follow
        # A write lacks the time, or a read wants the log to say first what time it is.
        self.needs_stamp = needs_stamp
        self.basis = basis  # of a write: see ``RaftNode.outdate``
        # Where a write stands in the log: the first of its entries that is not applied, and the last.
        # A read has next 0, and last is the least index that it must see.
        self.next = self.last = 0
        # A read waits for the round, or on a follower the question, with this number. 0: for neither.
        self.ticket = 0
        # For a read on a follower: what time it is, as the leader said. None: this node leads, and
        # its own clock is right.
        self.cluster_ms: int | None = None
        self.blind = self.keeps_place = False  # of a write: see ``RaftNode.propose_later``
        self.was_held = False  # a write had to wait for a leader: its caller may be gone
        self.results: list[Any] = []
        self.error: RaftError | None = None

    @property
    def size_bytes(self) -> int:
        """What it writes."""
        return sum(map(len, self.commands))

    def finish(self) -> None:
        """Tell the one who waits."""
        self.on_done(self)


def ended(waiting: list[Pending], error: RaftError) -> list[Pending]:
    """These, which end with this error."""
    for pending in waiting:
        pending.error = error
    return waiting


def wait_for(begin: Callable[[Callable[[Pending], None]], None]) -> Pending:
    """Begin something, sleep until it has ended, and return it. Raises its error.

    ``begin`` gets the function that is to be called at the end.
    """
    done: SimpleQueue[Pending] = SimpleQueue()
    begin(done.put)
    pending = done.get()
    if pending.error is not None:
        raise pending.error
    return pending
