"""Linearizable reads on the leader, by ReadIndex or by lease (thesis 6.4).

A read must see every write that was answered before it began. The leader has them all, but it may
have been deposed without knowing it: then another leader has answered newer writes. There are two
ways out.

**Read rounds**, the default. The leader notes its commit index as the *read index*, and begins a
round of heartbeats. If a majority answers it, no other leader was elected before the round began.
So the read may proceed once the state machine has applied the read index. Reads that arrive during
a round share the next one.

**The lease** (``Lease``), if clocks can be trusted to run at nearly the same rate. A follower that
answered a heartbeat votes for nobody for an election timeout. So after a round that a majority has
answered, no other leader can be elected for that long, and the leader can answer reads at once.

A follower requests the read index from the leader (``raft/requests/follower_reads.py``). All reads
wait in one list, ``PendingReads``. Each read stores the number of the round or ReadIndex request
that it waits for.

No I/O. The lease gets its clock as a parameter.
"""

from collections import deque
from collections.abc import Callable

from raft.core.leadership import Leadership
from raft.requests.pending import PendingRequest


class PendingReads:
    """The reads that wait for their read index to be confirmed or applied.

    Guarded by the node's lock.
    """

    def __init__(self) -> None:
        self.waiting: list[PendingRequest] = []
        # (confirmed heartbeat round, applied index) at the last ``take_ready``, which skips its
        # scan while both are unchanged. ``add`` resets this to None for a read that may be ready at
        # once.
        self._last_checked: tuple[int, int] | None = None

    def add(self, reader: PendingRequest) -> None:
        """Add a read, which waits until its ``last_index`` is applied.

        If it has a ``read_round``, it also waits until a majority has answered that heartbeat
        round.
        """
        self.waiting.append(reader)
        if not reader.read_round:
            self._last_checked = None

    def take(
        self, predicate: Callable[[PendingRequest], bool] = lambda _: True
    ) -> list[PendingRequest]:
        """Remove and return the reads that match ``predicate``."""
        taken = [reader for reader in self.waiting if predicate(reader)]
        if taken:
            self.waiting = [reader for reader in self.waiting if not predicate(reader)]
            self._last_checked = None
        return taken

    def take_ready(self, confirmed_round: int, applied_index: int) -> list[PendingRequest]:
        """Remove and return the reads that may proceed now."""
        if self._last_checked == (confirmed_round, applied_index):
            return []
        due = self.take(
            lambda each: each.read_round <= confirmed_round and each.last_index <= applied_index
        )
        self._last_checked = confirmed_round, applied_index
        return due


class Lease:
    """The time for which this leader may answer reads without asking its followers (thesis 6.4.1).

    A majority's answer to a heartbeat grants a lease. The lease is counted from when the heartbeat
    was sent.

    If a leader seems dead, its followers elect another without waiting for the election timeout.
    The old leader's lease may then still be valid. To let that lease expire, a new leader answers
    no client for one election timeout.

    The caller holds the node's lock. If leases are disabled, no lease is ever valid.
    """

    # The lease lasts this share of the minimum election timeout. The rest is a margin for clocks
    # that run at different rates.
    FRACTION = 0.8

    def __init__(
        self, enabled: bool, election_timeout_min_s: float, clock: Callable[[], float]
    ) -> None:
        self.is_enabled = enabled
        self._election_timeout_min_s = election_timeout_min_s
        self._clock = clock
        self._noted_round = 0  # the newest heartbeat round whose start time was recorded
        # (round, start time) for each heartbeat round that a majority has not answered yet.
        self._started: deque[tuple[int, float]] = deque()
        self._valid_until_s = 0.0
        self._wait_until_s = 0.0

    def on_new_leader(self) -> None:
        """Called on every node when a new leader is known.

        Drops this node's own lease, and starts the wait for the previous leader's lease to expire.
        """
        self._started.clear()
        self._noted_round = 0
        self._valid_until_s = 0.0
        if self.is_enabled:
            self._wait_until_s = self._clock() + self._election_timeout_min_s

    def update(self, leadership: Leadership) -> None:
        """Extend the lease if a majority has answered another round of heartbeats.

        This also records when each round starts, so call it before a new round's messages are sent.
        """
        if not self.is_enabled or not leadership.term:
            self._valid_until_s = 0.0
            return
        if self._noted_round < leadership.round:
            self._noted_round = leadership.round
            self._started.append((leadership.round, self._clock()))
        confirmed = leadership.confirmed_round
        while self._started and self._started[0][0] <= confirmed:
            _, began_s = self._started.popleft()
            self._valid_until_s = began_s + self._election_timeout_min_s * self.FRACTION

    def is_valid(self) -> bool:
        """Whether this leader may answer a read by itself now."""
        return self.is_enabled and self._clock() < self._valid_until_s

    def must_wait(self) -> bool:
        """Whether a new leader must not serve yet, because the previous leader's lease may last."""
        return self.is_enabled and self._clock() < self._wait_until_s

    def just_ended(self) -> bool:
        """Return True on the first call after the previous leader's lease has expired."""
        if self._wait_until_s == 0.0 or self.must_wait():
            return False
        self._wait_until_s = 0.0
        return True
