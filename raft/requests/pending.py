"""``PendingRequest``: a write or read that waits for its outcome.

Each completes exactly once: with its results, or with an error that says whether it may have been
executed. See ``raft/requests/pending_writes.py`` and ``raft/requests/read_index.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import Any

from raft.core.errors import RaftError
from raft.util.aliases import REQUEST_FIELDS, alias_fields


class PendingRequest:
    """One batch of writes, or one read, that waits for its outcome.

    On completion ``on_done`` is called once, with no lock held. If the request has failed,
    ``error`` is set. Otherwise a read may proceed, and a write has the state machine's result for
    each command in ``results``. That list is empty if the write was acknowledged before it was
    applied (``ack_before_apply`` in ``RaftNode.propose_later``).
    """

    __slots__ = (
        *(
            "admitted_index",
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
        admitted_index: int = 0,
    ) -> None:
        """Create a write of ``commands``, or a read if there are none."""
        self.term = term
        self.deadline_s = deadline_s
        self.on_done = on_done
        # The data of the log entries to append, one item for each. A long command is replaced here
        # by the CHUNK entries that stand for it.
        self.commands = commands
        # If True, the request may be served through another node that leads, and it survives a
        # leader change. If False, it fails unless this node leads until it completes.
        self.forward_to_leader = forward_to_leader
        # For a write: the commands must be given the current time when they are appended. For a
        # read: the leader must first append an entry with the current time.
        self.needs_timestamp = needs_timestamp
        # For a write: the applied index at which the caller checked it, for example for
        # permissions. See ``RaftNode.reject_older_than``.
        self.admitted_index = admitted_index
        # For a write: the log indexes of its first unapplied entry and of its last entry. For a
        # read, next_index stays 0, and last_index is the read index, which must be applied before
        # the read is answered.
        self.next_index = self.last_index = 0
        # For a read on the leader: the number of the heartbeat round that a majority must answer
        # first. On a follower: the number of the ReadIndex request that the leader must answer
        # first. It is 0 if the read needs no such answer.
        self.read_round = 0
        # For a read on a follower: the leader's time, from its ReadIndex reply, which decides what
        # has expired. None on the leader, which uses its own clock.
        self.cluster_ms: int | None = None
        # These options of a write are explained in ``RaftNode.propose_later``.
        self.ack_before_apply = self.preserve_order = False
        self.only_in_term = 0
        # True if the write had to wait for a leader. Its caller may have given up by now.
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


alias_fields(PendingRequest, REQUEST_FIELDS)
