"""Helpers that create and drive Raft cores on simulated disks.

They use no threads, sockets or clocks, and only the random generator that a test passes. The core's
tests, the scenarios and the simulated cluster share them.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple, cast

from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryChunk, EntryKind, HardState
from raft.core.limits import WINDOW_BYTES_MAX
from raft.core.log import RaftLog, entry_bytes
from raft.core.membership import Member, MemberId, Membership, Snapshot
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    ClockReport,
    HashReport,
    Message,
    Proposal,
    ProposalReply,
    SnapshotChunk,
    SnapshotOutcome,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from raft.core.ready import RaftConfig, Role
from raft.driver.bootstrap import reconcile_log
from raft.requests.pending import PendingRequest
from raft.requests.read_index import PendingReads
from raft.storage.wal import ReplicationLog

CONFIG = RaftConfig(heartbeat_ticks=3, election_ticks_min=10, election_ticks_max=20)


def member(
    name: str, *, voter: bool = True, stays_learner: bool = False, witness: bool = False
) -> Member:
    """Return a member whose id and node name are both ``name``."""
    return Member(name, name, "127.0.0.1", 7000, 8000, voter, stays_learner, witness)


def membership(
    voters: Iterable[str], learners: Iterable[str] = (), witness: str = ""
) -> Membership:
    """Return a membership of one-letter names. One of the voters may be the ``witness``."""
    return Membership(
        (
            *(member(v, witness=v == witness) for v in voters),
            *(member(name, voter=False) for name in learners),
        )
    )


def put_member(core: RaftCore, changed: Member) -> int:
    """Have a leader add this learner, or change the address of this member."""
    return core.change_membership(core.membership.with_member(changed))


def remove_member(core: RaftCore, name: str) -> int:
    """Have a leader remove this member."""
    return core.change_membership(core.membership.without_member(name))


def log_of(*terms: int) -> list[Entry]:
    """Return entries with indexes 1, 2, 3, ... and the given terms."""
    return [Entry(i, term, EntryKind.COMMAND, b"%d" % i) for i, term in enumerate(terms, 1)]


def runs_of(entries: Sequence[Entry]) -> list[tuple[int, int]]:
    """Return the (first index, term) of each run of entries that have the same term."""
    runs: list[tuple[int, int]] = []
    for entry in entries:
        if not runs or runs[-1][1] != entry.term:
            runs.append((entry.index, entry.term))
    return runs


# ---- The disk ------------------------------------------------------------------------------------


class SimState(NamedTuple):
    """A simulated snapshot: its log position, the entries that it covers, and its content."""

    snapshot: Snapshot
    entries: tuple[Entry, ...]  # every entry from index 1 on, so that tests can verify them
    content: object = None  # the saved data of the state machine, if the test has one


class SimDisk:
    """A server's simulated disk. It holds only synced data, all of which survives a crash."""

    def __init__(self, first_membership: Membership, *, is_witness: bool = False) -> None:
        self.is_witness = is_witness
        self.hard_state = HardState(0, None)
        # ``base`` is the (index, term) of the last compacted entry, and ``entries`` follow it.
        self.base = (0, 0)
        self.entries: list[Entry] = []
        # The initial membership is stored as a snapshot at index 0. It is empty for a server that
        # joins later.
        self.state = SimState(Snapshot(0, 0, first_membership, 0), ())

    # ---- What the driver does ----

    def write(
        self,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        log_base: tuple[int, int] | None = None,
    ) -> None:
        """Write and sync the contents of a Ready."""
        if log_base is not None:
            # Save the term before the reset, because the log's term must not exceed the saved term.
            self.append(hard_state, ())
            self.reset(*log_base)
            hard_state = None
        self.append(hard_state, entries)

    def append(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Append entries. Each replaces an existing entry at its index, and all later entries."""
        if hard_state is not None:
            term, voted_for = self.hard_state
            assert hard_state.term >= term
            is_second = hard_state.term == term and voted_for not in (None, hard_state.voted_for)
            assert not is_second, f"a second vote in term {term}"
            self.hard_state = hard_state
        for entry in entries:
            offset = entry.index - self.base[0] - 1
            assert 0 <= offset <= len(self.entries), "a gap in the log"
            assert self.term_at(entry.index - 1) <= entry.term <= self.hard_state.term
            del self.entries[offset:]
            self.entries.append(entry)

    def read(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return entries ``first`` to ``last``, limited to ``bytes_max`` but at least one.

        The result is empty if ``first`` has been compacted.
        """
        base = self.base[0]
        found: list[Entry] = []
        total = 0
        for entry in self.entries[first - base - 1 : last - base] if first > base else ():
            total += entry_bytes(entry)
            if found and total > bytes_max:
                break
            found.append(entry)
        return found

    def save(self, state: SimState) -> None:
        """Replace the saved snapshot."""
        assert state.snapshot.index >= self.state.snapshot.index, "a state that goes back"
        self.state = state

    def drop_before(self, first: int) -> None:
        """Compact the log, so that it begins at index ``first``."""
        assert first <= self.state.snapshot.index + 1, "the log goes before the state has it"
        if first > self.base[0] + 1:
            last = self.entries[first - self.base[0] - 2]
            del self.entries[: first - self.base[0] - 1]
            self.base = (last.index, last.term)

    def reset(self, index: int, term: int) -> None:
        """Empty the log, so that it continues after the entry with this index and term."""
        assert index <= self.state.snapshot.index, "the log goes before the state has it"
        assert term <= self.hard_state.term, "the log's term is ahead of the hard state"
        self.base, self.entries = (index, term), []

    def start(
        self,
        member_id: MemberId,
        config: RaftConfig,
        rng: random.Random,
        *,
        tail_count: int | None = None,
        window_bytes_max: int = WINDOW_BYTES_MAX,
    ) -> RaftCore:
        """Start a core from this disk, with the last ``tail_count`` entries cached in memory."""
        index, _, members, membership_index = self.state.snapshot
        reconcile_log(cast(ReplicationLog, self), self.state.snapshot)
        count = len(self.entries)
        tail = self.entries[max(0, count - tail_count) if tail_count is not None else 0 :]
        changes = [
            (entry.index, Membership.decode(entry.data))
            for entry in self.entries
            if entry.kind is EntryKind.MEMBERSHIP
        ]
        log = RaftLog(
            self.last_index,
            runs_of(self.entries),
            tail,
            first_index=self.first_index,
            base_term=self.base[1],
            window_bytes_max=window_bytes_max,
        )
        memberships = [(membership_index, members), *(c for c in changes if c[0] > index)]
        return RaftCore(
            member_id,
            config,
            log,
            self.hard_state,
            memberships,
            rng,
            commit_index=index,
            is_witness=self.is_witness,
        )

    # ---- The interface that reconcile_log uses ----

    @property
    def first_index(self) -> int:
        return self.base[0] + 1

    @property
    def last_index(self) -> int:
        """The index of the last entry, or of the last compacted entry if the log is empty."""
        return self.base[0] + len(self.entries)

    def term_at(self, index: int) -> int:
        """Return the term of an entry in the log, or of the last compacted entry."""
        return (
            self.base[1] if index == self.base[0] else self.entries[index - self.base[0] - 1].term
        )

    # ---- Queries for tests ----

    def _log_holds_state(self) -> bool:
        index, term, *_ = self.state.snapshot
        assert self.base[0] <= index, "a hole between state and log"
        if index == self.base[0]:
            return term == self.base[1]
        offset = index - self.base[0] - 1
        return offset < len(self.entries) and self.entries[offset].term == term

    def found_at(self, index: int) -> Entry | None:
        """Return the entry at this index that a restart would find in the snapshot or the log."""
        if index > self.base[0] and self._log_holds_state():
            offset = index - self.base[0] - 1
            return self.entries[offset] if offset < len(self.entries) else None
        return self.state.entries[index - 1] if 0 < index <= len(self.state.entries) else None

    def found_last_index(self) -> int:
        """Return the index of the last entry that a restart would find."""
        if not self._log_holds_state():
            return len(self.state.entries)
        return self.last_index

    def found(self) -> list[Entry]:
        """Return all entries that a restart would find in the snapshot and the log."""
        if not self._log_holds_state():
            return list(self.state.entries)
        return [*self.state.entries[: self.base[0]], *self.entries]


# ---- Servers -----------------------------------------------------------------------------------


def server(
    name: str = "a",
    voters: str = "abc",
    *,
    learners: str = "",
    witness: str = "",
    log: Sequence[Entry] = (),
    term: int | None = None,
    voted_for: str | None = None,
    config: RaftConfig = CONFIG,
    seed: int = 1,
) -> RaftCore:
    """Return a freshly started server. ``term`` defaults to the term of its last entry."""
    disk = SimDisk(membership(voters, learners, witness), is_witness=name == witness)
    last_term = log[-1].term if log else 0
    disk.write(HardState(last_term if term is None else term, voted_for), log)
    return disk.start(name, config, random.Random(seed))


def flush(core: RaftCore) -> list[Message]:
    """Complete all of the core's pending disk writes, and return the messages that it sends."""
    sent: list[Message] = []
    while (ready := core.ready()) is not None:
        sent += ready.messages
        core.advance(ready)
    return sent


def replies(core: RaftCore, message: Message) -> list[Message]:
    """Deliver a message to the server, and return the messages that it sends in response."""
    core.step(message)
    return flush(core)


def answer(core: RaftCore, message: AppendEntries) -> AppendReply:
    """Deliver an append to the server, and return its single reply."""
    (reply,) = replies(core, message)
    assert isinstance(reply, AppendReply)
    return reply


def append(
    term: int,
    *entries: Entry,
    after: tuple[int, int] = (0, 0),
    commit: int = 0,
    heartbeat: int = 0,
    sender: str = "b",
) -> AppendEntries:
    return AppendEntries(sender, "a", term, *after, entries, commit, heartbeat)


def appends(core: RaftCore, to: MemberId) -> list[AppendEntries]:
    """Take all appends that the leader is ready to send to this follower."""
    found: list[AppendEntries] = []
    while (message := core.leadership.next_append_for_follower(to)) is not None:
        assert isinstance(message, AppendEntries), message
        found.append(message)
    return found


def time_out(core: RaftCore) -> list[Message]:
    """Tick until the election timeout is over, and return what the server then sends."""
    for _ in range(core.config.election_ticks_max):
        core.tick()
        if core.role is not Role.FOLLOWER:
            break
    return flush(core)


def elect(core: RaftCore) -> RaftCore:
    """Make the server the leader of its next term, with the votes of all the others."""
    others = [voter for voter in core.membership.voters if voter != core.member_id]
    time_out(core)
    for pre_vote in (True, False):
        for other in others:
            if core.role is (Role.PRE_CANDIDATE if pre_vote else Role.CANDIDATE):
                term = core.term + 1 if pre_vote else core.term
                core.step(VoteReply(other, core.member_id, term, True, pre_vote))
        flush(core)
    assert core.role is Role.LEADER
    return core


def acknowledge(core: RaftCore, *followers: str, index: int | None = None) -> None:
    """Have the followers acknowledge the log up to ``index``, and the current heartbeat round."""
    for follower in followers:
        match_index = core.log.last_index if index is None else index
        core.step(
            AppendReply(
                follower, core.member_id, core.term, True, match_index, core.leadership.round
            )
        )


def lead(core: RaftCore | None = None) -> RaftCore:
    """Elect the server (by default a, of voters a, b and c), and commit its no-op everywhere."""
    core = elect(core or server())
    others = [m.member_id for m in core.membership.members if m.member_id != core.member_id]
    for other in others:
        appends(core, other)
    acknowledge(core, *others)
    for other in others:
        appends(core, other)
    assert core.log.commit_index == core.log.last_index
    return core


class Readers:
    """Tracks linearizable reads on a leader, as if committed entries were applied instantly."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._leadership = core.leadership
        self._reads = PendingReads()
        self._tokens: dict[PendingRequest, object] = {}

    def add(self, token: object) -> None:
        """Start a read that ``token`` identifies. Raises NotLeaderError or NoLeaderError."""
        self._follow()
        reader = PendingRequest(self._core.term, 0.0, lambda _: None)
        reader.last_index = self._core.read_index()
        reader.read_round = self._leadership.round_for_read()
        self._reads.add(reader)
        self._tokens[reader] = token

    def take(self) -> list[tuple[int, list[object]]]:
        """Take the reads that may now be served, as (read index, tokens) pairs."""
        self._follow()
        due = self._reads.take_ready(self._leadership.confirmed_round, self._core.log.commit_index)
        by_index = groupby(due, key=attrgetter("last_index"))
        return [(index, [*map(self._tokens.pop, readers)]) for index, readers in by_index]

    def _follow(self) -> None:
        """Discard the pending reads if the leadership in which they began has ended."""
        if self._leadership is not self._core.leadership:
            self._leadership, self._reads, self._tokens = self._core.leadership, PendingReads(), {}


def terms(core: RaftCore) -> list[int]:
    """Return the term of each entry in the log."""
    return [core.log.term_at(i) for i in range(core.log.first_index, core.log.last_index + 1)]


def as_text(command: bytes) -> str:
    """Decode a command as text, for traces."""
    return command.decode(errors="replace")


def describe_entry(entry: Entry, describe_command: Callable[[bytes], str] = as_text) -> str:
    """Format an entry for a trace, as ``index.term=content``."""
    if entry.kind is EntryKind.COMMAND:
        carried = describe_command(entry.data)
    elif entry.kind is EntryKind.NOOP:
        carried = "no-op"
    elif entry.kind is EntryKind.CHUNK:
        carried = _describe_chunk(entry.data)
    elif entry.kind is EntryKind.MARK:
        carried = f"mark {int.from_bytes(entry.data[8:], 'big')} of {entry.data[:2].hex()}"
    else:
        members = Membership.decode(entry.data).members
        carried = "+".join(m.node_id if m.voter else f"({m.node_id})" for m in members)
    return f"{entry.index}.{entry.term}={carried}"


def describe(message: Message, describe_command: Callable[[bytes], str] = as_text) -> str:
    """Format a message as one line of a trace."""
    head = f"{message.sender}->{message.to} term {message.term}"
    match message:
        case AppendEntries():
            described = (describe_entry(entry, describe_command) for entry in message.entries)
            entries = " ".join(described) or "nothing"
            offset = f"after {message.prev_index}.{message.prev_term}"
            commit = f"commit {message.commit_index}"
            heartbeat = f", round {message.round}" if message.round else ""
            return f"{head}: append {entries} {offset}, {commit}{heartbeat}"
        case AppendReply(success=True):
            heartbeat = f", round {message.round}" if message.round else ""
            return f"{head}: holds up to {message.match_index}{heartbeat}"
        case AppendReply():
            hint = f"{message.hint_index}.{message.hint_term}"
            return f"{head}: refuses after {message.prev_index}, may agree at {hint}"
        case VoteRequest():
            asks = "asks if it would get a vote" if message.pre_vote else "asks for a vote"
            return f"{head}: {asks}, log ends {message.last_index}.{message.last_term}"
        case VoteReply():
            answer = "yes" if message.granted else "no"
            return f"{head}: {'would vote' if message.pre_vote else 'votes'} {answer}"
        case SnapshotChunk():
            offset = "last" if message.is_last else "next" if message.offset else "first"
            return f"{head}: the {offset} chunk of state {message.snapshot_id}"
        case SnapshotReply(outcome=SnapshotOutcome.MORE):
            what = "more" if message.received_bytes else "the beginning"
            return f"{head}: asks for {what} of state {message.snapshot_id}"
        case SnapshotReply():
            outcome = message.outcome.name.lower()
            return f"{head}: state {message.snapshot_id} is {outcome}"
        case TimeoutNow():
            return f"{head}: campaign now"
        case HashReport():
            return f"{head}: state hash at {message.applied_index}"
        case ClockReport():
            return f"{head}: it is {message.cluster_ms}"
        case _:
            return f"{head}: {_describe_other(message, describe_command)}"


def _describe_other(message: Message, describe_command: Callable[[bytes], str]) -> str:
    """Format a message that the Raft core does not handle, such as a forwarded write."""
    match message:
        case Proposal(number=0):
            return f"asks how many proposals were taken before stream {message.stream}"
        case Proposal():
            carried = " ".join(
                _describe_chunk(each) if isinstance(each, EntryChunk) else describe_command(each)
                for each in message.commands
            )
            return f"proposes {message.number} in stream {message.stream}: {carried}"
        case ProposalReply():
            why = (
                f", and no more now: {message.reject_reason.name}" if message.reject_reason else ""
            )
            return f"has taken {message.last_accepted} proposals by stream {message.stream}{why}"
        case _:
            return type(message).__name__


def _describe_chunk(data: bytes) -> str:
    what, offset = ("part", "end", "drop")[data[0]], int.from_bytes(data[9:13], "big")
    return f"{what} at {offset} of {data[1:3].hex()}"
