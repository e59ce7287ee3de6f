"""Linearizable reads on a follower, by ReadIndex requests to the leader.

A follower does not know which writes were acknowledged elsewhere. So it requests a *read index*
from the leader (thesis 6.4, the end), waits until it has applied that index, and reads. One short
request serves all reads that arrived before it was sent, so read throughput grows with the nodes.

Rule 1: a reply counts only for reads that arrived before its request was sent. A read that arrives
while a request is in flight waits for the next one.
Rule 2: the leader takes its commit index after the request has arrived. It must also make sure that
no other leader was elected before the request was sent. Normally a heartbeat round or its lease
proves that (``raft/requests/read_index.py``). Among three voters, the request itself is the proof.
A newer leader would have needed the vote of this leader or of the requesting follower, and both
were still in the old term. The same holds whenever those two are a majority.
Rule 3: the read must happen in the term of the request (``RaftNode.is_outdated``). In a later term,
the follower's state may hold writes that the old leader lacks. The old leader may still serve reads
under its lease, and a later read there would miss those writes.
Rule 4: messages may be lost, so an unanswered request is resent. A request's number is never used
for another request, not even after a restart.

**Time.** The reply also carries the leader's time, which decides what has expired. But the next
leader's clock may be behind, and expired data would then reappear. No leader's clock is ever behind
a timestamp in the log. So data is reported as expired only if such a timestamp proves it. If there
is none yet, the reader retries with ``needs_timestamp``, which makes the leader log one.

No I/O: ``raft/requests/tracker.py`` sends the requests.
"""

from typing import Final

from raft.core.consensus import RaftCore
from raft.core.messages import ReadIndexReply, ReadIndexRequest

# An unanswered request is resent after this long.
RESEND_TICKS: Final = 10


class ReadIndexClient:
    """Batches a follower's pending reads into ReadIndex requests to the leader."""

    def __init__(self, core: RaftCore, last_number: int) -> None:
        """Number the requests from ``last_number`` + 1.

        Pass a random ``last_number``, so that a reply to a request from before a restart is not
        mistaken for a current one.
        """
        self._core = core
        self._number = last_number
        self._request: ReadIndexRequest | None = None  # the request in flight
        self._silent_ticks = 0  # ticks since the request was last sent
        # Two flags for the next ReadIndex request: whether any read is waiting for it, and whether
        # any of those reads has set ``PendingRequest.needs_timestamp``.
        self._is_request_due = self._needs_timestamp = False

    def register_read(self, *, needs_timestamp: bool = False) -> int:
        """Register a read, and return the number of the next ReadIndex request to the leader.

        The read must wait for the reply to that request.
        """
        self._is_request_due = True
        self._needs_timestamp = self._needs_timestamp or needs_timestamp
        return self._number + 1

    def tick(self, ticks: int) -> None:
        """Advance the timer for resending an unanswered ReadIndex request."""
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
