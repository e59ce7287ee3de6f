"""``PendingRequest``: a write or read that waits for its outcome.

Each completes exactly once: with its results, or with an error that says whether it may have been
executed. See ``raft/requests/pending_writes.py`` and ``raft/requests/read_index.py``.
"""

from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import Any

from raft.core.errors import RaftError


class PendingRequest:
    """One batch of writes, or one read, that waits for its outcome.

    On completion ``on_done`` is called once, with no lock held. If the request has failed,
    ``error`` is set. Otherwise a read may proceed, and a write has the state machine's result for
    each command in ``results``. That list is empty if the write was acknowledged before it was
    applied (``ack_before_apply`` in ``RaftNode.propose_later``).
    """

    __slots__ = (
        *(
            "ack_before_apply",
            "cluster_ms",
            "commands",
            "deadline_s",
            "error",
            "preserve_order",
            "last_index",
        ),
        *(
            "forward_to_leader",
            "needs_timestamp",
            "next_index",
            "on_done",
            "only_in_term",
            "results",
            "term",
            "read_round",
            "was_held",
        ),
    )

    def __init__(
        self,
        term: int,
        deadline_s: float,
        on_done: Callable[[PendingRequest], None],
        commands: Sequence[bytes] = (),
        *,
        forward_to_leader: bool = False,
        needs_timestamp: bool = False,
    ) -> None:
        """Create a write of ``commands``, or a read if there are none."""
        self.term = term
        self.deadline_s = deadline_s
        self.on_done = on_done
        # Each item becomes one log entry. A long command that is logged in chunks is replaced here
        # by its ``EntryChunk`` items.
        self.commands = commands
        # If True, a follower forwards the request to the leader, and the request survives a leader
        # change. If False, the request fails if this node is not the leader, or loses the
        # leadership.
        self.forward_to_leader = forward_to_leader
        # For a write, True means that its commands are stamped with the current time when they are
        # appended.
        #
        # For a read, True means that the leader first appends an entry with the current time. Data
        # that the read finds expired then stays expired under any later leader.
        self.needs_timestamp = needs_timestamp
        # For a write, the entries from ``next_index`` to ``last_index`` are still to be applied.
        #
        # For a read, ``last_index`` is the read index, and ``next_index`` stays 0.
        self.next_index = self.last_index = 0
        # What a read must wait for, or 0 if nothing. On the leader, it is the number of a heartbeat
        # round that a majority must answer. On a follower, it is the number of a ReadIndex request
        # that the leader must answer.
        self.read_round = 0
        # For a read on a follower: the leader's time, from its ReadIndex reply, which decides what
        # has expired. None on the leader, which uses its own clock.
        self.cluster_ms: int | None = None
        # These options of a write are explained in ``RaftNode.propose_later``.
        self.ack_before_apply = self.preserve_order = False
        self.only_in_term = 0
        # True if the write had to wait for a leader. Its caller may have given up by now. So once a
        # leader accepts writes, this write is not proposed, but fails with AskAgainError.
        self.was_held = False
        self.results: list[Any] = []
        self.error: RaftError | None = None

    @property
    def size_bytes(self) -> int:
        """The total size of the commands."""
        return sum(map(len, self.commands))

    def finish(self) -> None:
        """Complete the request by calling its ``on_done`` callback."""
        self.on_done(self)


def with_error(waiting: list[PendingRequest], error: RaftError) -> list[PendingRequest]:
    """Set ``error`` on each request, and return them."""
    for pending in waiting:
        pending.error = error
    return waiting


def wait_for(begin: Callable[[Callable[[PendingRequest], None]], None]) -> PendingRequest:
    """Start an asynchronous request, block until it completes, and return it. Raises its error.

    ``begin`` receives the completion callback.
    """
    done: SimpleQueue[PendingRequest] = SimpleQueue()
    begin(done.put)
    pending = done.get()
    if pending.error is not None:
        try:
            raise pending.error
        finally:
            # The error's traceback refers to this frame, and so to ``pending``, which refers to the
            # error. Break that cycle, or it would keep the commands in memory.
            del pending
    return pending
