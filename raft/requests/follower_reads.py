"""Linearizable reads on a follower, by ReadIndex requests to the leader.

A follower does not know which writes were acknowledged elsewhere. So it requests a *read index*
from the leader (thesis 6.4, the end), waits until it has applied that index, and reads. One short
request serves all reads that arrived before it was sent, so read throughput grows with the nodes.

Rule 1: a reply counts only for reads that arrived before its request was sent. A read that arrives
while a request is in flight waits for the next one.
Rule 2: the leader takes its commit index after the request has arrived. It must also make sure that
no other leader was elected before the request was sent. It does so with a heartbeat round or its
lease, as for its own reads (``raft/requests/read_index.py``). It needs neither if it and the
requesting follower are a majority, as among three voters: the follower was in the leader's term
when it sent the request, the leader still is, and a newer leader would have needed the vote of one
of them.
Rule 3: the read must happen in the term of the request. In a later term, the follower's state may
hold writes that the old leader lacks, and the old leader may still serve reads under its lease.
Rule 4: messages may be lost, so an unanswered request is resent. Its number is never reused, not
even after a restart.

**Time.** The reply also carries the leader's time, which decides what has expired. But the leader
may die, and the next leader's clock may be behind. So data is reported as expired only if a
timestamp in the log proves it, because that binds every later leader. If data has expired by the
leader's time but not by the log's, the reader retries with ``needs_timestamp``. The leader then
logs a timestamp first.

No I/O: ``raft/requests/tracker.py`` sends the requests.
"""

from __future__ import annotations

from typing import Final

from raft.core.consensus import RaftCore
from raft.core.messages import ReadIndexReply, ReadIndexRequest

# An unanswered request is resent after this long.
RESEND_TICKS: Final = 10


class ReadIndexClient:
    """Batches a follower's pending reads into ReadIndex requests to the leader."""

    def __init__(self, core: RaftCore, last_number: int) -> None:
        """Number the requests from ``last_number`` + 1.

        The number must be random, so that a reply meant for an earlier process matches no request.
        """
        self._core = core
        self._number = last_number
        self._request: ReadIndexRequest | None = None  # the request in flight
        self._silent_ticks = 0  # ticks since the request was last sent
        # ``_is_request_due``: reads have arrived since the last ReadIndex request was made.
        # ``_needs_timestamp``: one of those reads needs the leader to log the current time first.
        self._is_request_due = self._needs_timestamp = False

    def register_read(self, *, needs_timestamp: bool = False) -> int:
        """Register a read, and return the number of the next ReadIndex request to the leader.

        The read must wait for the reply to that request.
        """
        self._is_request_due = True
        self._needs_timestamp = self._needs_timestamp or needs_timestamp
        return self._number + 1

    def tick(self, ticks: int) -> None:
        """Count the time since the ReadIndex request was sent, to resend it if unanswered."""
        self._silent_ticks += ticks

    def next_request(self) -> ReadIndexRequest | None:
        """Return the ReadIndex request that the caller must send or resend now, or None."""
        core = self._core
        if self._request is None:
            # Send no request before our term is on disk. The leader takes the request as proof that
            # this server has left all earlier terms, and that must still hold after a crash.
            if not (self._is_request_due and core.is_term_durable):
                return None
            leader_id = core.serving_id
            # There is nobody to ask if no leader is known, or if this node is the leader itself.
            if leader_id is None or leader_id == core.member_id:
                return None
            self._number += 1
            self._request = ReadIndexRequest(
                core.member_id, leader_id, core.term, self._number, self._needs_timestamp
            )
            self._is_request_due = self._needs_timestamp = False
        elif self._silent_ticks < RESEND_TICKS:
            return None
        self._silent_ticks = 0
        return self._request

    def accept_reply(self, reply: ReadIndexReply) -> bool:
        """Return True if ``reply`` answers the ReadIndex request in flight, and so ends it."""
        request = self._request
        if request is None or (reply.term, reply.number) != (request.term, request.number):
            return False
        if request.term != self._core.term:
            # The reply is from the previous term. The reads are about to be restarted in the new
            # one.
            return False
        self._request = None
        return True

    def clear(self) -> None:
        """Forget the request in flight after a change of term or leader.

        The caller restarts all pending reads, which leads to a new request.
        """
        self._request = None
        self._is_request_due = self._needs_timestamp = False
