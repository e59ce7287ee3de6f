"""Messages between servers. See the paper, figures 2 and 13, and the thesis, 6.4 and 9.6.

They are values: immutable and comparable. ``raft/transport/frames.py`` turns them into bytes. They
are tuples, because thousands are made each second, and creating a frozen dataclass takes three
times as long.

To add a message, put its class into the union ``Message``, and raise the protocol in
``raft/core/version.py``. Send it only to peers whose ``PeerVersion.protocol`` has it, because a
frame of an unknown type closes its connection. Give it a ``FrameType`` and a body in
``raft/transport/frames.py``. Handle it in ``raft/driver/inbox.py``, or in
``raft/core/consensus.py`` if it is part of Raft. Then add it to the tests of frames.
"""

from enum import IntEnum
from typing import Final, NamedTuple

from raft.core.entries import Entry
from raft.core.membership import MemberId
from raft.core.version import PROTOCOL, VERSION


class ImpossibleMessageError(Exception):
    """A message that no correct server can have sent. It was not processed.

    It comes from a bug, or from an attacker who knows the cluster's ids. It must not crash this
    process, because one bad server could then crash all others.
    """


class PeerVersion(NamedTuple):
    """The version of the application and of this library that a server runs."""

    level: int  # the application raises this number whenever a release adds commands
    version: str  # human-readable
    protocol: int = PROTOCOL  # the library's protocol number: see ``raft/core/version.py``


# The lowest version. It stands for a peer whose version is unknown, or whose Hello names none.
FIRST_VERSION: Final = PeerVersion(1, "0.1.0", 1)
# The version that a node announces if the application declares none of its own.
DEFAULT_VERSION: Final = PeerVersion(1, VERSION)


class AppendEntries(NamedTuple):
    """Leader to follower: the entries after ``prev_index``. Without entries it is a heartbeat.

    ``round`` is the heartbeat's sequence number, which the reply echoes. For reads, the leader
    waits until a majority has echoed a number.

    A message with no entries and ``round`` 0 only updates the commit index. The follower does not
    reply to it, except to reject it.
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
    # Almost full. The application may refuse new writes unless they free space. Writes in progress
    # still fit.
    LOW = 1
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

    The Raft core treats this message like a heartbeat. ``raft/driver/snapshots.py`` stores the
    bytes.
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
    """A message of the check that compares the nodes' state hashes. It is not part of Raft.

    The leader sends it to request a node's hash at ``applied_index``, and the node sends it back
    with that hash. If the hashes differ, the leader sends it once more, with ``is_verdict`` set and
    the majority's hash. See ``raft/apply/hash_check.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    applied_index: int
    state_hash: int
    # True if the leader announces that ``state_hash`` is the majority's hash. A node whose own hash
    # at that index differs must stop serving.
    is_verdict: bool


class ReadIndexRequest(NamedTuple):
    """Follower to leader: requests the read index for the reads that have arrived so far.

    The core does not handle this message. See ``raft/requests/follower_reads.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    number: int  # identifies the request; the reply repeats it
    # If True, the leader appends an entry with the current time before it picks the read index. A
    # follower asks for this before it tells a client that data has expired. With the time in the
    # log, a later leader with a slower clock can't revive the data.
    needs_timestamp: bool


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

    The follower numbers its proposals, and the leader accepts each ``number`` once, in order.

    ``stream`` works like an epoch. If a proposal may have been lost, the follower increments
    ``stream`` and sends an empty proposal with number 0. The leader replies with the last number
    that it accepted, and ignores proposals of older streams from then on. See
    ``raft/requests/forwarding.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    boot: int  # a random number that identifies the sender's process
    stream: int
    number: int
    # The data of the log entries to append. An ``EntryChunk`` is one piece of a split command.
    commands: tuple[bytes, ...]


class RejectReason(IntEnum):
    """Why the leader rejected a follower's forwarded ``Proposal``.

    The number is the byte on the wire.
    """

    NONE = 0  # nothing was rejected
    NOT_NOW = 1
    NO_SPACE = 2


class ProposalReply(NamedTuple):
    """Leader to follower: the last ``Proposal`` that it accepted, and why it rejected the next."""

    sender: MemberId
    to: MemberId
    term: int
    boot: int
    stream: int
    last_accepted: int  # the ``number`` of the last proposal that the leader has accepted
    reject_reason: RejectReason


class CommitSubscription(NamedTuple):
    """Follower to leader: send entries and commits without delay for a while.

    A follower sends this while one of its clients waits for new writes. It is not part of Raft, so
    its term has no effect on the receiver. See ``raft/requests/commit_subscription.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    # If True, the leader stops batching for every follower, not only for the sender. This serves a
    # client that waits until more than a majority has its write.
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
    # A bit mask over the membership's list of voters. A bit is set if the sender can't reach that
    # voter.
    unreachable_bits: int = 0
    # Nonzero while the sending leader is transferring the leadership automatically, for example
    # because it is slow. No server may start another automatic transfer for this many seconds.
    transfer_pause_s: int = 0
    is_answer: bool = False
    is_leader: bool = False
    # The sender has had client requests lately. This makes an idle receiver start pinging too,
    # because failures must be detected fast while the cluster is in use.
    has_requests: bool = False
    # The sender is doing work that may hold the GIL, so it may not answer for seconds.
    is_in_long_work: bool = False
    is_busy: bool = False
    has_bad_disk: bool = False
    suspects_leader: bool = False  # this term's leader does not answer the sender's pings
    finds_leader_slow: bool = False
    reaches_all: bool = False  # all other voters have answered the sender promptly for some seconds
    padding: bytes = b""  # zeros
    # True if the sender gets answers from the leader, and that leader reaches a majority.
    hears_leader: bool = False


class ClockReport(NamedTuple):
    """A member's cluster time and wall clock. Not part of Raft: ``raft/apply/cluster_clock.py``."""

    sender: MemberId
    to: MemberId
    term: int
    cluster_ms: int
    wall_ms: int  # Unix time as the sender's machine has it
    is_synchronized: bool


class Keepalive(NamedTuple):
    """Follower to leader: this follower is alive, and a long message to it is still arriving."""

    sender: MemberId
    to: MemberId
    term: int


class AppMessage(NamedTuple):
    """A best-effort message from the application on one server to another.

    Not part of Raft, and not seen by the core. See ``raft/driver/peers.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    data: bytes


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
    | Keepalive
    | AppMessage
    | Ping
    | CommitSubscription
)
