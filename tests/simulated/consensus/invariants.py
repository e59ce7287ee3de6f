"""The invariants of a simulated cluster, which are checked after every step of every server.

Raft's safety properties (figure 3 of the paper), and what they rest on:

- A term has at most one leader. A majority has voted for it, and has its votes on disk.
- Two logs that have an entry of the same index and term are equal up to there.
- A leader has all entries committed in earlier terms, and only appends to its log.
- All servers commit and apply the same entry at an index.
- A server votes once a term, across restarts too.
- Terms, commit indexes, and a leader's match indexes never decrease.
- A message promises only what is on its sender's disk.
- A leader commits only what a majority has on disk.

Further invariants:

- A snapshot holds exactly what was committed up to its index (section 7 of the paper).
- Membership changes follow section 4 of the thesis, and reads follow section 6.4.
- A witness takes no write, gets no leadership transfer, and is never named as the leader.
- Servers that have applied the same index have the same state hash and the same pending chunks.
- Each write that changes something gets the next revision, which becomes the version of its keys.
  A revision is the same on all servers, and is never reused, even in a restored cluster.
"""

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvstore.protocol.replies import Argv
from kvstore.store.data.engine.dirty_rows import KeyRow
from kvstore.store.state.store import KeyValueStore, Result
from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryKind
from raft.core.membership import MemberId, Membership
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    CommitSubscription,
    HashReport,
    Message,
    Proposal,
    ProposalReply,
    SnapshotOutcome,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from raft.core.ready import Role
from tests.raft.support.raft_servers import SimDisk, SimState
from tests.simulated.consensus.traces import describe_entry
from tests.support.stored_rows import rows_of

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster

# A command's position: the index of its log entry, and its offset within that entry.
LogPosition = tuple[int, int]

EVERYTHING_BYTES = 1 << 30
# How many of the newest entries that a follower acknowledges are compared with the leader's.
ACKNOWLEDGED_COMPARED = 20


class ViolationError(AssertionError):
    """The cluster did what it must never do."""


class InvalidRunError(Exception):
    """Too little happened in this run to prove anything."""


class ObservedServer:
    """What the invariant checker remembers about a server process, as of that server's last step."""

    def __init__(
        self,
        name: MemberId,
        core: RaftCore,
        disk: SimDisk,
        program: type[KeyValueStore] = KeyValueStore,
    ) -> None:
        self.name = name
        self.core = core
        self.disk = disk
        # The whole log from index 1, including the entries that the server has compacted.
        self.log = disk.found()
        self.term = core.term
        self.role = core.role
        self.commit_index = core.log.commit_index
        self.applied = list(disk.state.entries)  # All entries that the store has applied.
        self.store = rows_of(disk.state).load(disk.state.snapshot.index, program)
        # The results so far of an entry that is partly applied.
        self.results: list[Result] = []
        # The store's revision and the rows of the named keys, from just before the current command.
        self.revision = self.store.revision
        self.rows_before: dict[bytes, KeyRow | None] = {}
        self.vote = (core.term, core.voted_for)
        self.ticks = self.voted_at_ticks = 0
        # True once the server may have suspected a leader, which allows an early campaign.
        self.has_evidence = False
        self.began = 0.0
        self.leads_since = 0.0
        self.has_heard_leader = False
        self.truncated_count = 0
        self.match: dict[MemberId, int] = {}

    def membership_at(self, index: int) -> tuple[int, Membership]:
        """Return the index and the contents of the latest membership entry up to ``index``."""
        for entry in reversed(self.log[:index]):
            if entry.kind is EntryKind.MEMBERSHIP:
                return entry.index, Membership.decode(entry.data)
        return 0, Membership()

    @property
    def applied_index(self) -> int:
        return len(self.applied)

    @property
    def next_position(self) -> LogPosition:
        """The log position of the next command to apply."""
        return self.applied_index + 1, len(self.results)


def _named_rows(server: ObservedServer, argv: Argv) -> dict[bytes, KeyRow | None]:
    """Return the stored row for each argument of the command, since any argument may be a key."""
    keys = server.store._system if argv[0] == b"SYSTEM" else server.store.keys
    return {arg: keys.row(arg) for arg in argv[1:]}


# These helpers count majorities independently of the code under test.


def voters_of(membership: Membership) -> list[MemberId]:
    return [member.member_id for member in membership.members if member.voter]


def is_majority(names: Iterable[MemberId], membership: Membership) -> bool:
    """Return whether ``names`` include more than half of the voters."""
    voters = voters_of(membership)
    return 2 * len(set(voters).intersection(names)) > len(voters)


class Invariants:
    def __init__(
        self,
        cluster: SimCluster,
        founders: Iterable[MemberId],
        before: Invariants | None = None,
        restored: Iterable[Entry] = (),
    ) -> None:
        """Create the checker for a new cluster.

        If that cluster replaces a lost one, ``before`` is the lost cluster's checker, and
        ``restored`` are the entries of the backup.
        """
        self._cluster = cluster
        self._counts = cluster.counts
        self.committed: list[Entry] = [*restored]
        self.removed: set[MemberId] = set()
        self._members = set(founders)
        # For each committed entry, the term of the leader that committed it.
        self._committed_in = [entry.term for entry in self.committed]
        self._leader_of: dict[int, MemberId] = {}
        self._vote_of: dict[tuple[MemberId, int], MemberId] = {}
        # For each (index, term): the entry, and the term of the entry before it.
        self._known: dict[tuple[int, int], tuple[Entry, int]] = {}
        # Counts the open vote requests whose candidate's log was up to date for the voter.
        self._grantable: Counter[tuple[MemberId, MemberId, int, bool]] = Counter()
        # For each snapshot transfer: the entries that its snapshot covers.
        self._sent: dict[int, tuple[Entry, ...]] = {}
        self._hashes: dict[int, int] = {}  # The state hash after each log index.
        self._chunks: dict[int, list[bytes]] = {}
        self._revisions: dict[LogPosition, int] = {}  # The store's revision after each command.
        # ``_life`` numbers the successive clusters of a run. ``_made`` maps each revision to the
        # cluster and the log position that created it.
        self._life: int = 0 if before is None else before._life + 1
        self._made: dict[int, tuple[int, LogPosition]] = {} if before is None else before._made
        self._timeouts_ticks: list[int] = []  # The election timeouts that have led to a campaign.
        # For each read's token: the lowest index that the read must see.
        self._reads: dict[int, int] = {}
        self._served_index = 0  # The highest index that any client may have seen.

    @staticmethod
    def require(holds: bool, broken: str) -> None:
        if not holds:
            raise ViolationError(broken)

    # ---- After each step of a server -----------------------------------------------------------

    def observe(self, server: ObservedServer) -> None:
        """Check the invariants after a step of this server."""
        core = server.core
        core.check_invariants()
        self.require(core.term >= server.term, f"{server.name}'s term went back")
        self._follow_log(server)
        if core.role is Role.LEADER:
            self._observe_leader(server)
        self._follow_commit(server)
        named = self._cluster.disks.get(core.leader.member_id) if core.leader else None
        self.require(not (named and named.is_witness), f"{server.name} names a witness as leader")
        if core.is_removed:
            self.require(server.name in self.removed, f"{server.name} believes that it was removed")
            self.require(core.role is not Role.LEADER, f"{server.name} leads, though removed")
        self._follow_vote(server)
        self._follow_start(server)
        server.term, server.role = core.term, core.role

    def _follow_vote(self, server: ObservedServer) -> None:
        core, ticks = server.core, server.ticks
        stands = core.role is Role.PRE_CANDIDATE and server.role is Role.FOLLOWER
        waited_ticks = ticks - server.voted_at_ticks
        config, asks_all = core.config, core._needs_unanimous
        if stands and not server.has_evidence and not asks_all:
            self._timeouts_ticks.append(core._timer.timeout_ticks)
        if stands and server.voted_at_ticks and not server.has_evidence:
            self.require(
                waited_ticks >= (config.vote_ticks if asks_all else config.election_ticks_min),
                f"paper 5.2: {server.name} stands {waited_ticks} ticks after it gave its vote",
            )
        if core.voted_for not in (None, server.name) and server.vote != (core.term, core.voted_for):
            server.vote, server.voted_at_ticks = (core.term, core.voted_for), ticks

    def _follow_start(self, server: ObservedServer) -> None:
        """Check that a restarted server does not depose a leader elected before the restart."""
        core = server.core
        server.has_heard_leader |= core.leader_id not in (None, server.name)
        stands = core.role is Role.CANDIDATE and core.term > server.term
        is_early = server.ticks < core.config.election_ticks_min
        if not (stands and is_early) or server.has_heard_leader:
            return
        self._counts["stands at once after a start"] += 1
        for other in self._cluster.leaders():
            led_before = other.leads_since < server.began and core.term > other.core.term
            self.require(
                not (led_before and core.membership.is_voter(other.name)),
                f"thesis 4.2.3: {server.name} has just started, and stands against {other.name}",
            )

    def check_timeouts(self) -> None:
        """Check that election timeouts vary, or votes could be split forever (paper 5.2)."""
        are_many = len(self._timeouts_ticks) >= 10
        is_random = len(set(self._timeouts_ticks)) > 1
        self.require(is_random or not are_many, "paper 5.2: election timeouts are not random")

    def _follow_log(self, server: ObservedServer) -> None:
        core, log = server.core, server.log
        cut = core.truncated_count - server.truncated_count
        if cut:
            led = server.role is Role.LEADER and core.role is Role.LEADER
            self.require(not led, f"leader {server.name} cut its own log")
            del log[len(log) - cut :]
            server.truncated_count = core.truncated_count
            self._counts["truncated"] += cut
        changes = cut > 0
        if core.log.last_index > len(log):
            new = core.log.entries(len(log) + 1, EVERYTHING_BYTES)
            assert new is not None
            for entry in new:
                self._learn(server, entry)
                log.append(entry)
                changes |= entry.kind is EntryKind.MEMBERSHIP
        self.require(core.log.last_index == len(log), f"{server.name} lost entries unseen")
        if changes:
            self._check_membership(server)
        if log and log[-1].index >= core.log.first_index:
            middle = log[(core.log.first_index + len(log) - 1) // 2]
            self.require(core.log.term_at(middle.index) == middle.term, "term_at is wrong")

    def _check_membership(self, server: ObservedServer) -> None:
        _, last = server.membership_at(len(server.log))
        is_same = server.core.membership == last
        self.require(is_same, f"thesis 4.1: {server.name} has not the membership of its log")

    def _learn(self, server: ObservedServer, entry: Entry) -> None:
        before = server.log[-1].term if server.log else 0
        self.require(before <= entry.term <= server.core.term, "terms in a log decrease")
        key = (entry.index, entry.term)
        known = self._known.setdefault(key, (entry, before))
        if known != (entry, before):
            other = describe_entry(known[0])
            raise ViolationError(f"{server.name} has {describe_entry(entry)}, another {other}")
        led = server.core.role is Role.LEADER and server.core.term == entry.term
        if led and server.core.is_witness:
            self.require(entry.kind is EntryKind.NOOP, f"the witness {server.name} takes a write")
        if led and entry.kind in (EntryKind.COMMAND, EntryKind.CHUNK):
            self._cluster.ledger.on_proposed(entry.data)
        if entry.kind is EntryKind.MEMBERSHIP and led:
            commit = server.core.log.commit_index
            own = commit > 0 and server.log[commit - 1].term == entry.term
            pending = [e for e in server.log[commit:] if e.kind is EntryKind.MEMBERSHIP]
            self.require(own, "thesis 4.1: membership changed before an own entry was committed")
            self.require(not pending, "thesis 4.1: two changes of membership under way")

    def _observe_leader(self, server: ObservedServer) -> None:
        core = server.core
        if server.role is not Role.LEADER or server.term != core.term:
            first = self._leader_of.setdefault(core.term, server.name)
            self.require(first == server.name, f"{first} and {server.name} led term {core.term}")
            if server.disk.hard_state == (core.term, server.name):
                self._on_vote(server, core.term, server.name)
            voters = voters_of(core.membership)
            votes = [v for v in voters if self._vote_of.get((v, core.term)) == server.name]
            self.require(
                is_majority(votes, core.membership), f"paper 5.2: {server.name} leads by {votes}"
            )
            for entry, term in zip(self.committed, self._committed_in, strict=True):
                # A leader of a later term may already have committed more entries.
                has = server.log[entry.index - 1 : entry.index] == [entry]
                if not has and term <= core.term:
                    lacking = describe_entry(entry)
                    raise ViolationError(f"leader {server.name} lacks the committed {lacking}")
            server.match = {}
            server.leads_since = self._cluster.now
            self._counts["elections"] += 1
        before, server.match = server.match, {}
        for member, progress in core.leadership.progress.items():
            server.match[member] = progress.match_index
            held = progress.match_index >= before.get(member, 0)
            self.require(held, f"the match index of {member} went back")
            self.require(
                progress.acked_round <= core.leadership.round, "thesis 6.4: an answer from before"
            )

    def _follow_commit(self, server: ObservedServer) -> None:
        core = server.core
        before, server.commit_index = server.commit_index, core.log.commit_index
        self.require(core.log.commit_index >= before, f"{server.name}'s commit index went back")
        if core.log.commit_index == before:
            return
        # A leader that commits its own removal steps down in the same step (thesis 4.2.2).
        led = server.role is Role.LEADER and server.term == core.term
        # A leader's commit index may also come from a snapshot, which ``on_save`` has checked.
        is_restored = core.log.commit_index == server.disk.state.snapshot.index
        if (led or core.role is Role.LEADER) and not is_restored:
            last = server.log[core.log.commit_index - 1]
            self.require(last.term == core.term, "paper 5.4.2: committed an old term by counting")
            holders = [v for v in voters_of(core.membership) if self._has_synced(v, last)]
            self.require(
                is_majority(holders, core.membership),
                f"{describe_entry(last)} is committed, but synced only on {holders}",
            )
        for entry in server.log[before : core.log.commit_index]:
            if entry.index > len(self.committed):
                self.require(
                    led or core.role is Role.LEADER, f"{server.name} commits what no leader did"
                )
                self._commit_first(server, entry)
            if self.committed[entry.index - 1] != entry:
                others = describe_entry(self.committed[entry.index - 1])
                raise ViolationError(
                    f"{server.name} commits {describe_entry(entry)}, others {others}"
                )

    def _commit_first(self, server: ObservedServer, entry: Entry) -> None:
        term = server.core.term
        self.committed.append(entry)
        if entry.kind is EntryKind.MEMBERSHIP:
            members = {m.member_id for m in Membership.decode(entry.data).members}
            self.removed |= self._members - members
            self._members = members
        self._committed_in.append(term)
        for other in self._cluster.servers.values():
            leads_later = other.core.role is Role.LEADER and other.core.term > term
            if leads_later and other.log[entry.index - 1 : entry.index] != [entry]:
                lacking = describe_entry(entry)
                raise ViolationError(f"leader {other.name} lacks the committed {lacking}")

    def _has_synced(self, member_id: MemberId, entry: Entry) -> bool:
        disk = self._cluster.disks.get(member_id)
        return disk is not None and disk.found_at(entry.index) == entry

    # ---- What goes in and out ------------------------------------------------------------------

    def before_step(self, server: ObservedServer, message: Message) -> None:
        if isinstance(message, TimeoutNow):
            server.has_heard_leader = True
            self.require(not server.core.is_witness, "the leadership is handed to a witness")
        if isinstance(message, VoteRequest):
            mine = (server.log[-1].term, server.log[-1].index) if server.log else (0, 0)
            if (message.last_term, message.last_index) >= mine:
                key = (message.sender, server.name, message.term, message.pre_vote)
                self._grantable[key] += 1

    def on_send(self, server: ObservedServer, message: Message) -> None:
        """Check that whatever an outgoing message promises is already on the sender's disk."""
        if isinstance(message, HashReport | Proposal | ProposalReply | CommitSubscription):
            return
        saved = server.disk.hard_state
        asks = isinstance(message, VoteRequest | VoteReply) and message.pre_vote
        self.require(
            asks or message.term <= saved.term,
            f"{server.name} speaks in term {message.term}, its disk says {saved.term}",
        )
        match message:
            case AppendEntries():
                leader = self._leader_of.get(message.term)
                self.require(leader == server.name, f"{server.name} does not lead its term")
            case AppendReply(success=True):
                self._on_acknowledge(server, message)
            case SnapshotReply(outcome=SnapshotOutcome.INSTALLED):
                self._counts["snapshots installed"] += 1
                held, index = server.disk.found_last_index(), len(self._sent[message.snapshot_id])
                self.require(
                    held >= index, f"{server.name} says it has {index}, its disk ends at {held}"
                )
            case VoteRequest(pre_vote=False):
                self._on_vote(server, message.term, message.sender)
            case VoteReply(granted=True):
                key = (message.to, server.name, message.term, message.pre_vote)
                self.require(
                    self._grantable[key] > 0,
                    f"paper 5.4.1, thesis 9.6: {server.name} would vote for a log behind its own",
                )
                self._grantable[key] -= 1
                if not message.pre_vote:
                    self._on_vote(server, message.term, message.to)

    def _on_vote(self, server: ObservedServer, term: int, candidate: MemberId) -> None:
        saved = server.disk.hard_state
        # A vote need not be on disk if a later term is: the server can't vote in this term again.
        self.require(
            saved.term > term or saved == (term, candidate),
            f"{server.name} votes for {candidate} in {term}, its disk says {saved}",
        )
        first = self._vote_of.setdefault((server.name, term), candidate)
        self.require(first == candidate, f"{server.name} votes for {first} and {candidate}")

    def _on_acknowledge(self, server: ObservedServer, message: AppendReply) -> None:
        if server.disk.hard_state.term > message.term:
            return  # A later leader may have replaced the acknowledged entries.
        count, disk = message.match_index, server.disk
        held = disk.found_last_index()
        self.require(held >= count, f"{server.name} acknowledges {count}, its disk ends at {held}")
        leader = self._cluster.servers.get(message.to)
        if leader and leader.core.role is Role.LEADER and leader.core.term == message.term:
            # Compare only the newest entries. Earlier acknowledgments covered the others.
            recent = range(max(0, count - ACKNOWLEDGED_COMPARED), count)
            self.require(
                all(disk.found_at(position + 1) == leader.log[position] for position in recent),
                f"what {server.name} acknowledges is not the leader's log",
            )

    def on_start(self, server: ObservedServer) -> None:
        server.began = self._cluster.now
        if server.applied_index and not server.core.is_witness:
            self._compare_hash(server, server.applied_index, server.store.state_hash)

    def before_apply(self, server: ObservedServer, entry: Entry) -> None:
        text = f"{server.name} applies {entry.index}"
        self.require(entry.index == server.applied_index + 1, f"{text} out of order")
        is_same = self.committed[entry.index - 1] == entry
        self.require(is_same, f"{text}, which is not what was committed")
        self.require(entry.index <= server.core.log.commit_index, f"{text} before it is committed")

    def before_command(self, server: ObservedServer, argv: Argv) -> None:
        """Record the revision and the named keys before a command is applied."""
        server.revision = server.store.revision
        server.rows_before = _named_rows(server, argv)

    def after_command(self, server: ObservedServer, argv: Argv, result: Result) -> None:
        """Check the revision and the key versions that a command has produced."""
        position, store, before = server.next_position, server.store, server.revision
        self.require(result[1] == store.revision, f"the result of {position} has another revision")
        rows = _named_rows(server, argv)
        changed = [row for key, row in rows.items() if row != server.rows_before[key]]
        # Consumer group commands can change a stream without changing its version or its row.
        is_of_consumers = argv[0] in {b"XGROUP", b"XREADGROUP"}
        due = position[0]
        if store.cluster_level.level > 1:
            known = self._revisions.setdefault(position, store.revision)
            text = f"{server.name} makes revision {store.revision} of {position}"
            self.require(known == store.revision, f"{text}, another {known}")
            if argv[0] in {b"LEVEL", b"RENEW", b"CLOCK"}:
                self.require(store.revision >= before, f"{text}, after {before}")
                return
            due = before + 1
            is_right = store.revision == (due if changed else before)
            self.require(
                is_right or (is_of_consumers and store.revision == due), f"{text}, after {before}"
            )
            if store.revision != before:
                made_by = self._made.setdefault(store.revision, (self._life, position))
                self.require(made_by == (self._life, position), f"{text}, once more: {made_by}")
        if any(row is not None and row[1] != due for row in changed) and not is_of_consumers:
            text = f"{b' '.join(argv)!r} at {position}, revision {before}"
            raise ViolationError(f"{text}, makes of {server.rows_before} {rows}")

    def after_apply(self, server: ObservedServer, entry: Entry) -> None:
        server.applied.append(entry)
        server.results = []
        self._compare_hash(server, entry.index, server.store.state_hash)
        self._compare_chunks(server, entry.index, server.store)

    def _compare_chunks(self, server: ObservedServer, index: int, store: KeyValueStore) -> None:
        parts = sorted(store.parts.saved())
        is_same = self._chunks.setdefault(index, parts) == parts
        self.require(is_same, f"{server.name} has other parts of long commands at {index}")

    def _compare_hash(self, server: ObservedServer, index: int, state_hash: int) -> None:
        known = self._hashes.setdefault(index, state_hash)
        self.require(
            known == state_hash,
            f"{server.name} has state hash {state_hash:x} at {index}, another had {known:x}",
        )

    # ---- States (paper section 7) --------------------------------------------------------------

    def on_save(self, server: ObservedServer, state: SimState) -> None:
        """Check a snapshot that is about to be saved, whether the server has made or received it."""
        index, term, membership, membership_index = state.snapshot
        self.require(
            list(state.entries) == self.committed[:index] and state.entries[-1].term == term,
            f"section 7: {server.name}'s state at {index} is not what was committed",
        )
        last = [e for e in state.entries if e.kind is EntryKind.MEMBERSHIP][-1]
        self.require(
            (membership_index, membership) == (last.index, Membership.decode(last.data)),
            f"section 7: {server.name}'s state at {index} has another membership",
        )
        if not server.core.is_witness:
            self._check_rows(server, state)

    def _check_rows(self, server: ObservedServer, state: SimState) -> None:
        """Check that the snapshot's rows equal the store's state at the snapshot's index."""
        store = rows_of(state).load(state.snapshot.index)
        self._compare_hash(server, state.snapshot.index, rows_of(state).state_hash)
        self._compare_hash(server, state.snapshot.index, store.recompute_state_hash())
        self._compare_chunks(server, state.snapshot.index, store)
        self._counts["states saved halfway through a long command"] += bool(store.parts.progress())

    def on_open(self, snapshot_id: int, state: SimState) -> None:
        self._sent[snapshot_id] = state.entries

    def entries_of(self, snapshot_id: int) -> tuple[Entry, ...]:
        """Return the entries that the snapshot of this transfer covers."""
        return self._sent[snapshot_id]

    def on_restore(self, server: ObservedServer, state: SimState) -> None:
        """Update the record of a server whose core has just restored a received snapshot."""
        index, *_ = state.snapshot
        had_it = server.log[index - 1 : index] == [state.entries[-1]]
        what = "kept" if had_it else "emptied" if len(server.log) < index else "replaced"
        self._counts[f"logs {what}"] += 1
        if not had_it:
            server.log = list(state.entries)
        server.truncated_count = server.core.truncated_count
        self._check_membership(server)
        if index > server.applied_index:
            server.applied = list(state.entries)
            server.store = rows_of(state).load(index, type(server.store))

    # ---- Linearizable reads (thesis 6.4) -------------------------------------------------------

    def on_read_asked(self, token: int, *, by_lease: bool = False) -> None:
        """Record the lowest index that a new read must see.

        That is the highest index committed anywhere or, with leases, the highest that a client may
        have seen.
        """
        self._reads[token] = self._served_index if by_lease else len(self.committed)

    def on_read_given(self, token: int, read_index: int) -> None:
        """Check that a leader grants a read only once, and at a recent enough index."""
        self.require(token in self._reads, "thesis 6.4: a read is allowed twice")
        asked_at = self._reads.pop(token)
        self.require(
            read_index >= asked_at,
            f"thesis 6.4: a read at {read_index} misses a write committed at {asked_at} before it",
        )
        self._counts["reads"] += 1

    def on_served(self, index: int) -> None:
        """Record that a client has been shown the state at ``index`` or later."""
        self._served_index = max(self._served_index, index)

    def on_lease_read(self, server: ObservedServer) -> None:
        """Check a read that a leader serves under its lease, without a quorum.

        The read may miss what a newer leader has committed, as long as no client has seen that yet.
        """
        self.require(
            server.core.log.commit_index >= self._served_index,
            f"thesis 6.4.1: {server.name} reads at {server.core.log.commit_index} by its lease, "
            f"though a client has seen {self._served_index}",
        )
        self._counts["reads by lease"] += 1
