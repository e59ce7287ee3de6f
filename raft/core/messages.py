"""Messages between servers. See the paper, figures 2 and 13, and the thesis, 6.4 and 9.6.

They are values: immutable and comparable. ``raft/transport/frames.py`` turns them into bytes. They
are tuples, because thousands are made each second, and creating a frozen dataclass takes three
times as long.

To add a message, put its class into the union ``Message``, and into ``MESSAGES_BY_PROTOCOL`` with
the protocol of the next release, so that older nodes never receive it. Give it a ``FrameType`` and
a body in ``raft/transport/frames.py``. Handle it in ``raft/driver/inbox.py``, or in
``raft/core/consensus.py`` if it is part of Raft. Then add it to the tests of frames and of older
peers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from raft.core.entries import Entry, EntryKind
from raft.core.membership import MemberId
from raft.core.version import PROTOCOL, VERSION
from raft.util.aliases import VERSION_MEMBERS, alias_members


class ImpossibleMessageError(Exception):
    """A message that no correct server can have sent. It was not processed.

    It comes from a bug, or from an attacker who knows the cluster's ids. It must not crash this
    process, because one bad server could then crash all others.
    """


class PeerVersion(NamedTuple):
    """The version of the application and of this library that a server runs."""

    level: int  # grows with each version whose state machine knows more commands
    version: str  # human-readable
    protocol: int = PROTOCOL  # the library's protocol number: see ``raft/core/version.py``

    @property
    def is_protocol_1(self) -> bool:
        """Whether it speaks only protocol 1: no app messages, ReadIndex or clock reports."""
        return self.protocol == 1

    def supports(self, message: Message) -> bool:
        """Whether this version can decode ``message``."""
        return self.protocol >= _SINCE_PROTOCOL[type(message)]


# A peer that announces no version is assumed to run this one, the only release that does not.
FIRST_VERSION: Final = PeerVersion(1, "0.1.0", 1)
DEFAULT_VERSION: Final = PeerVersion(1, VERSION)  # for applications whose commands never changed


class AppendEntries(NamedTuple):
    """Leader to follower: the entries after ``prev_index``; without entries a heartbeat.

    ``round`` is the number of the leader's heartbeat round (``raft/core/leadership.py``), which the
    reply repeats. An append with round 0 and no entries is answered only if it is rejected.
    """

    sender: MemberId
    to: MemberId
    term: int
    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...]
    commit_index: int
    round: int


class DiskSpace(IntEnum):
    """How much free disk space a server has. The number is the byte on the wire."""

    PLENTY = 0
    LOW = 1  # only enough for writes that free space or were already accepted
    NONE = 2


class AppendReply(NamedTuple):
    """Follower to leader: the reply to an append, sent once all that it claims is durable.

    With ``success``, the follower's log equals the leader's up to ``match_index``. Otherwise the
    follower has rejected the append after ``prev_index``. The logs may match at ``hint_index``,
    where the follower's term is ``hint_term`` (paper 5.3, the end). ``disk_space`` is not part of
    Raft: it reports the follower's free space.
    """

    sender: MemberId
    to: MemberId
    term: int
    success: bool
    match_index: int
    round: int
    prev_index: int = 0
    hint_index: int = 0
    hint_term: int = 0
    disk_space: DiskSpace = DiskSpace.PLENTY


class VoteRequest(NamedTuple):
    """A candidate asks for a vote, or (``pre_vote``) whether it would get one (thesis 9.6)."""

    sender: MemberId
    to: MemberId
    term: int
    last_index: int
    last_term: int
    pre_vote: bool
    transfer: bool = False  # the leader itself wants this election (thesis 3.10)


class VoteReply(NamedTuple):
    """The answer to a VoteRequest with the same ``pre_vote``.

    If a pre-vote is granted, ``term`` repeats the request's term. Otherwise it is the voter's term.
    """

    sender: MemberId
    to: MemberId
    term: int
    granted: bool
    pre_vote: bool


class SnapshotChunk(NamedTuple):
    """Leader to follower: the bytes of a snapshot from ``offset`` on (paper figure 13).

    The core only takes it as a sign of life. The driver handles the bytes.
    """

    sender: MemberId
    to: MemberId
    term: int
    snapshot_id: int  # random for each transfer, so that chunks of two are never mixed
    offset: int
    data: bytes
    is_last: bool


class SnapshotOutcome(IntEnum):
    """The follower's result for a snapshot chunk. The number is the byte on the wire."""

    MORE = 0  # send the next chunk from offset ``received_bytes``
    INSTALLED = 1  # the whole state is in place and durable
    REFUSED = 2  # the chunk does not continue what was received: start over


class SnapshotReply(NamedTuple):
    """Follower to leader: the progress of the snapshot transfer ``snapshot_id``."""

    sender: MemberId
    to: MemberId
    term: int
    snapshot_id: int
    received_bytes: int  # the contiguous bytes received from the start
    outcome: SnapshotOutcome


class TimeoutNow(NamedTuple):
    """Leader to the voter that is to lead: campaign at once (thesis 3.10)."""

    sender: MemberId
    to: MemberId
    term: int


class HashReport(NamedTuple):
    """A request for the state hash at ``applied_index``, a reply to it, or the verdict.

    Not part of Raft. The driver uses it to compare the state machines while they run
    (``raft/apply/hash_check.py``).
    """

    sender: MemberId
    to: MemberId
    term: int
    applied_index: int
    state_hash: int
    # True if a majority has this hash at that index. A node whose hash differs must stop serving.
    is_verdict: bool


class ReadIndexRequest(NamedTuple):
    """Follower to leader: requests the read index for the reads that have arrived so far.

    The core does not handle this message. See ``raft/requests/follower_reads.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    number: int  # identifies the request; the reply repeats it
    needs_timestamp: bool  # the leader must log a timestamp first


class ReadIndexReply(NamedTuple):
    """Leader to follower: the reply to the ReadIndexRequest with this number."""

    sender: MemberId
    to: MemberId
    term: int
    number: int
    read_index: int
    cluster_ms: int  # the leader's cluster time (``raft/apply/cluster_clock.py``)


class Proposal(NamedTuple):
    """Follower to leader: forwarded commands to append to the log.

    A follower numbers its proposals within a stream. Number 0 has no commands: it opens the stream
    and asks for a ProposalReply. The core does not handle this message. See
    ``raft/requests/forwarding.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    boot: int  # a random number that identifies the sender's process
    stream: int
    number: int
    commands: tuple[bytes, ...]  # some may be of the type ``EntryChunk``
    # The oldest log index at which one of these commands was checked by its caller. See
    # ``RaftNode.reject_older_than``.
    admitted_index: int = 0


class RejectReason(IntEnum):
    """Why a leader rejected the next proposal. The number is the byte on the wire."""

    NONE = 0  # the next proposal was not rejected; it has not arrived
    NOT_NOW = 1
    NO_SPACE = 2


class ProposalReply(NamedTuple):
    """Leader to follower: the last proposal that it accepted, and why it rejected the next."""

    sender: MemberId
    to: MemberId
    term: int
    boot: int
    stream: int
    last_accepted: int  # a proposal's number
    reject_reason: RejectReason


class CommitSubscription(NamedTuple):
    """Follower to leader: send entries and commits without delay for a while.

    A follower sends this while one of its clients waits for new writes. It is not part of Raft, so
    its term has no effect on the receiver. See ``raft/requests/commit_subscription.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    # True asks for the same for all followers, because a client waits for more than a majority.
    is_for_all: bool = False


class DiskSpaceReport(NamedTuple):
    """Leader to follower: the disk space available to writes.

    Not part of Raft, see ``raft/driver/leader_eligibility.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    disk_space: DiskSpace


class Ping(NamedTuple):
    """A request for a sign of life, or its answer. Both carry the sender's view of the cluster.

    It is not part of Raft, so its term never changes the receiver's term. See
    ``raft/core/failure_detector.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    sent_ms: int  # when the ping was sent, by its sender's clock; the answer repeats it
    commit_index: int = 0
    unreachable_bits: int = 0  # bit n: the sender can't reach voter n of its membership
    # Nonzero while the sender transfers its leadership on its own initiative. No server may start
    # another such transfer for this many seconds.
    transfer_pause_s: int = 0
    is_answer: bool = False
    is_leader: bool = False
    # the sender has had requests lately, so the receiver should ping too
    has_requests: bool = False
    is_in_long_work: bool = False  # the sender may be silent for seconds
    is_busy: bool = False
    has_bad_disk: bool = False
    suspects_leader: bool = False  # this term's leader does not answer the sender's pings
    finds_leader_slow: bool = False
    reaches_all: bool = False  # all other voters have answered the sender promptly for some seconds
    padding: bytes = b""  # zeros
    # The sender has just heard from a leader that hears a majority (see ``Contact``). Versions
    # before 0.10.0 never set this.
    hears_leader: bool = False


class ClockReport(NamedTuple):
    """A member's cluster time and wall clock. Not part of Raft: ``raft/apply/cluster_clock.py``."""

    sender: MemberId
    to: MemberId
    term: int
    cluster_ms: int
    wall_ms: int  # Unix time as the sender's machine has it
    is_synchronized: bool


class LegacyChunk(NamedTuple):
    """Leader to follower: a chunk of a large entry's data, sent ahead of the entry.

    See ``raft/driver/legacy_chunks.py``. The core only takes it as a sign of life, like a
    SnapshotChunk.
    """

    sender: MemberId
    to: MemberId
    term: int
    digest: bytes  # the hash of the entry's whole data, which identifies it
    size_bytes: int  # the size of the entry's whole data
    offset: int
    data: bytes


class LegacyChunkReply(NamedTuple):
    """Follower to leader: how many contiguous bytes of a large entry's data have arrived.

    A count of 0 asks the leader to start over. With NO_PAYLOAD as the digest, the message is only a
    keepalive. A follower sends one while a long message is still arriving, because it can't reply
    to that message yet.
    """

    sender: MemberId
    to: MemberId
    term: int
    digest: bytes
    received_bytes: int
    kept_bytes: int  # how many of the received bytes count as being on the follower's disk


class AppendReference(NamedTuple):
    """An AppendEntries with one command, whose data the follower already holds under ``digest``."""

    sender: MemberId
    to: MemberId
    term: int
    prev_index: int
    prev_term: int
    entry_term: int
    digest: bytes
    commit_index: int
    round: int

    def to_append(self, data: bytes) -> AppendEntries:
        """The AppendEntries that this refers to, given its data."""
        entry = Entry(self.prev_index + 1, self.entry_term, EntryKind.COMMAND, data)
        return AppendEntries(*self[:5], (entry,), self.commit_index, self.round)

    def without_entry(self) -> AppendEntries:
        """Return a plain heartbeat to use instead, for a follower that lacks the entry's data."""
        return AppendEntries(self.sender, self.to, self.term, 0, 0, (), 0, self.round)


class AppMessage(NamedTuple):
    """A best-effort message from the application on one server to another.

    Not part of Raft, and not seen by the core. See ``raft/driver/peers.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    data: bytes


DIGEST_BYTES: Final = 16

NO_PAYLOAD: Final = bytes(DIGEST_BYTES)

Message = (
    AppendEntries
    | AppendReply
    | VoteRequest
    | VoteReply
    | TimeoutNow
    | SnapshotChunk
    | SnapshotReply
    | HashReport
    | ReadIndexRequest
    | ReadIndexReply
    | Proposal
    | ProposalReply
    | DiskSpaceReport
    | ClockReport
    | LegacyChunk
    | LegacyChunkReply
    | AppendReference
    | AppMessage
    | Ping
    | CommitSubscription
)

# Message types by the protocol that added them. A type that is not here can't be sent.
MESSAGES_BY_PROTOCOL: Final[Mapping[int, Sequence[type[Message]]]] = {
    1: (
        *(AppendEntries, AppendReply, VoteRequest, VoteReply, TimeoutNow),
        *(SnapshotChunk, SnapshotReply, HashReport),
    ),
    4: (
        *(ReadIndexRequest, ReadIndexReply, ClockReport, AppMessage),
        *(LegacyChunk, LegacyChunkReply, AppendReference),
    ),
    6: (Proposal, ProposalReply, DiskSpaceReport),
    8: (Ping,),
    9: (CommitSubscription,),
}
_SINCE_PROTOCOL: Final = {
    kind: since for since, kinds in MESSAGES_BY_PROTOCOL.items() for kind in kinds
}


alias_members(PeerVersion, VERSION_MEMBERS)
