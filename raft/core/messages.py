"""Messages between servers. See the paper, figures 2 and 13, and the thesis, 6.4 and 9.6.

They are values: immutable and comparable. ``raft/transport/frames.py`` turns them into bytes. (They are tuples,
because thousands are made each second, and a frozen dataclass takes three times as long.)
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from raft.core.entries import Entry, EntryKind
from raft.core.membership import MemberId
from raft.core.version import PROTOCOL, VERSION


class ImpossibleMessageError(Exception):
    """No server that keeps to the protocol can have sent this; it was not taken in.

    Either we have a bug, or someone knows the cluster's ids. It must not end this process: one bad
    server could end all others.
    """


class Program(NamedTuple):
    """The version of the program that a server runs."""

    level: int  # grows with each version whose state machine knows more commands
    version: str  # as people write it
    protocol: int = PROTOCOL  # of its copy of this library: see ``raft/core/version.py``

    @property
    def is_first(self) -> bool:
        """Whether it lacks all that came after protocol 1: notices, questions, the time."""
        return self.protocol == 1

    def knows(self, message: Message) -> bool:
        """Whether it can read this message."""
        return self.protocol >= _SINCE_PROTOCOL[type(message)]


FIRST_PROGRAM: Final = Program(1, "0.1.0", 1)  # the only one that does not say what it is
ANY_PROGRAM: Final = Program(1, VERSION)  # whose commands have not changed since its first version


class AppendEntries(NamedTuple):
    """Leader to follower: the entries after ``prev_index``; without entries a heartbeat.

    ``round`` is the number of the leader's heartbeat round (``raft/core/leadership.py``). The reply
    repeats it. 0 asks for no reply, unless the follower refuses the append.
    """

    sender: MemberId
    to: MemberId
    term: int
    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...]
    commit_index: int
    round: int


class Room(IntEnum):
    """How much a server's disk can still take. The number is the byte on the wire."""

    PLENTY = 0
    SHORT = 1  # enough for what frees room, and for the writes that were accepted
    NONE = 2


class AppendReply(NamedTuple):
    """Follower to leader. It leaves only when everything that it claims is on the follower's disk.

    With ``success``, the follower's log equals the leader's up to ``match_index``. Without, the
    follower has refused the append after ``prev_index``. The logs may agree at ``hint_index``,
    where the follower's term is ``hint_term`` (paper 5.3, the end). ``room`` is not part of Raft:
    how much the follower's disk can still take.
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
    room: Room = Room.PLENTY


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

    ``term`` is the request's if a pre-vote is granted, otherwise the voter's own.
    """

    sender: MemberId
    to: MemberId
    term: int
    granted: bool
    pre_vote: bool


class SnapshotChunk(NamedTuple):
    """Leader to follower: a piece of a state, from byte ``offset`` on (paper figure 13).

    The core only takes it as a sign of life. The driver handles the bytes.
    """

    sender: MemberId
    to: MemberId
    term: int
    snapshot_id: int  # random for each transfer, so that the pieces of two are never mixed
    offset: int
    data: bytes
    is_last: bool


class SnapshotOutcome(IntEnum):
    """The end that a chunk came to. The number is the byte on the wire."""

    MORE = 0  # go on at ``received_bytes``
    INSTALLED = 1  # the whole state is in place and durable
    REFUSED = 2  # the chunk does not continue what was received: begin anew


class SnapshotReply(NamedTuple):
    """Follower to leader: how far the transfer ``snapshot_id`` has come."""

    sender: MemberId
    to: MemberId
    term: int
    snapshot_id: int
    received_bytes: int  # from the beginning, without a gap
    outcome: SnapshotOutcome


class TimeoutNow(NamedTuple):
    """Leader to the voter that is to lead: campaign at once (thesis 3.10)."""

    sender: MemberId
    to: MemberId
    term: int


class HashReport(NamedTuple):
    """Leader to all: "what is the hash of your state at ``applied_index``?" And the answers.

    Not part of Raft. The driver uses it to compare the state machines while they run
    (``raft/apply/hash_check.py``).
    """

    sender: MemberId
    to: MemberId
    term: int
    applied_index: int
    state_hash: int
    is_verdict: bool  # a majority has this hash there: a node that differs must stop serving


class ReadIndexRequest(NamedTuple):
    """Follower to leader: "which index do reads have to see that have come to me by now?"

    The core does not use it, see ``raft/requests/follower_reads.py``.
    """

    sender: MemberId
    to: MemberId
    term: int
    number: int  # of the question
    needs_stamp: bool  # the log has to say first what time it is


class ReadIndexReply(NamedTuple):
    """Leader to follower: the answer to the question with this number."""

    sender: MemberId
    to: MemberId
    term: int
    number: int
    read_index: int
    cluster_ms: int  # the leader's time


class Proposal(NamedTuple):
    """Follower to leader: commands for the log (``raft/requests/forwarding.py``). The core does not use it.

    Number 0 comes without commands. It begins a stream, and asks for a ProposalReply.
    """

    sender: MemberId
    to: MemberId
    term: int
    boot: int  # random for each process
    stream: int
    number: int
    commands: tuple[bytes, ...]  # some may be of the type ``Part``
    basis: int = 0  # the least index that the callers knew: see ``RaftNode.outdate``


class Refusal(IntEnum):
    """Why a leader has not taken the next proposal. The number is the byte on the wire."""

    NONE = 0  # it has come no further
    NOT_NOW = 1
    NO_SPACE = 2


class ProposalReply(NamedTuple):
    """Leader to follower: how far it has come, and will in this stream, unless it gets more."""

    sender: MemberId
    to: MemberId
    term: int
    boot: int
    stream: int
    taken: int  # the last number
    refusal: Refusal


class RoomReport(NamedTuple):
    """Leader to follower: what its writes may count on. Not part of Raft, see ``raft/driver/leader_eligibility.py``."""

    sender: MemberId
    to: MemberId
    term: int
    room: Room


class ClockReport(NamedTuple):
    """One member tells another what time it is. Not part of Raft, see ``raft/apply/cluster_clock.py``."""

    sender: MemberId
    to: MemberId
    term: int
    cluster_ms: int
    wall_ms: int  # Unix time as the sender's machine has it
    is_sure: bool


class PayloadPiece(NamedTuple):
    """Leader to follower: some of a large entry's data, ahead of the entry (``raft/driver/legacy_chunks.py``).

    The core only takes it as a sign of life, like a SnapshotChunk.
    """

    sender: MemberId
    to: MemberId
    term: int
    digest: bytes  # of the whole data; it serves as its name
    size_bytes: int  # of the whole data
    offset: int
    data: bytes


class PayloadReply(NamedTuple):
    """Follower to leader: how much of that data it has without a gap; 0 asks to begin anew.

    With NO_PAYLOAD as the digest it says no more than that the follower lives. A follower needs
    that while a long message is still arriving, because it can't answer it yet.
    """

    sender: MemberId
    to: MemberId
    term: int
    digest: bytes
    received_bytes: int
    kept_bytes: int  # how much of it counts as being on the follower's disk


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

    def resolved(self, data: bytes) -> AppendEntries:
        """The append that this stands for."""
        entry = Entry(self.prev_index + 1, self.entry_term, EntryKind.COMMAND, data)
        return AppendEntries(*self[:5], (entry,), self.commit_index, self.round)

    def without_entry(self) -> AppendEntries:
        """The heartbeat that is left of it if the data is missing."""
        return AppendEntries(self.sender, self.to, self.term, 0, 0, (), 0, self.round)


class Notice(NamedTuple):
    """Whatever the program around this server wants to tell another. It may be lost.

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
    | RoomReport
    | ClockReport
    | PayloadPiece
    | PayloadReply
    | AppendReference
    | Notice
)

# By the protocol that brought them. A message that is not here can't be sent.
BROUGHT_BY: Final[Mapping[int, Sequence[type[Message]]]] = {
    1: (
        *(AppendEntries, AppendReply, VoteRequest, VoteReply, TimeoutNow),
        *(SnapshotChunk, SnapshotReply, HashReport),
    ),
    4: (
        *(ReadIndexRequest, ReadIndexReply, ClockReport, Notice),
        *(PayloadPiece, PayloadReply, AppendReference),
    ),
    6: (Proposal, ProposalReply, RoomReport),
}
_SINCE_PROTOCOL: Final = {kind: since for since, kinds in BROUGHT_BY.items() for kind in kinds}
