"""Tests of snapshots, which replace the beginning of the log (paper section 7).

See also ``scenarios/snapshot.txt``.
"""

import random
from collections.abc import Sequence

import pytest

from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryKind, HardState
from raft.core.leadership import ProgressState
from raft.core.membership import Membership, Snapshot
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    SnapshotChunk,
    SnapshotOutcome,
    SnapshotReply,
    VoteReply,
    VoteRequest,
)
from raft.core.ready import DiskReadNeeded, Role, SnapshotDue
from tests.raft.support.raft_servers import (
    CONFIG,
    SimDisk,
    SimState,
    acknowledge,
    answer,
    append,
    appends,
    flush,
    lead,
    log_of,
    membership,
    replies,
    server,
    terms,
    time_out,
)


def snapshot_at(index: int, term: int = 1, members: Membership | None = None) -> Snapshot:
    return Snapshot(index, term, members or membership("abc"), 0)


def chunk(term: int = 1, offset: int = 0, sender: str = "b") -> SnapshotChunk:
    return SnapshotChunk(sender, "a", term, 7, offset, b"bytes", False)


def restored(
    index: int = 5, term: int = 1, *, name: str = "a", log: Sequence[Entry] = ()
) -> RaftCore:
    """Return a follower that has installed a snapshot and finished the resulting disk writes."""
    core = server(name, log=log, term=term)
    core.step(chunk(term))
    core.restore(snapshot_at(index, term))
    flush(core)
    return core


def compacted_leader(first: int = 4) -> RaftCore:
    """Return leader a of term 2, with commit index 5 and a log that begins at ``first``."""
    core = lead(server(log=log_of(1, 1, 1, 1)))
    core.compacted_to(first)
    return core


def leader_that_lacks_what_c_needs() -> RaftCore:
    """Return a leader with a compacted log, whose empty follower c has rejected an append."""
    core = compacted_leader()
    core.leadership.on_connected("c")
    appends(core, "c")
    core.leadership.progress["c"].match_index = 0
    core.leadership.progress["c"].probe_from(6)
    core.step(AppendReply("c", "a", 2, False, 0, 0, 5, 0, 0))
    return core


def ticks_until_campaign(core: RaftCore) -> int:
    for ticks in range(1, 100):
        core.tick()
        if core.role is not Role.FOLLOWER:
            return ticks
    raise AssertionError("never campaigned")


# ---- The follower: chunks ----------------------------------------------------------------------


def test_snapshot_chunk_of_an_older_term_is_rejected_with_the_current_term() -> None:
    """Source: paper figure 13."""
    core = server(term=5)
    stale = chunk(4)

    assert replies(core, stale) == [AppendReply("a", "b", 5, False, 0, 0)]
    core.reply_to_snapshot_chunk(stale, 5, SnapshotOutcome.MORE)

    assert flush(core) == []


def test_every_snapshot_chunk_resets_the_election_timer() -> None:
    """The follower must not campaign, however long the transfer takes."""
    core = server()
    for _ in range(CONFIG.election_ticks_max * 3):
        core.tick()
        core.step(chunk())

    assert (core.role, core.leader_id) == (Role.FOLLOWER, "b")
    assert ticks_until_campaign(core) >= CONFIG.election_ticks_min


# ---- The follower: restoring (paper figure 13) -------------------------------------------------


def test_snapshot_ahead_of_the_log_empties_the_log() -> None:
    """Source: paper figure 13."""
    core = restored(5, log=log_of(1, 1))

    assert (core.log.first_index, core.log.last_index, core.log.commit_index) == (6, 5, 5)
    assert core.log.stable_index == 5
    assert core.entries_to_apply(6, 1 << 20) == ()
    reply = answer(core, append(1, Entry(6, 1, EntryKind.COMMAND, b"x"), after=(5, 1), commit=6))
    assert (reply.success, core.log.commit_index) == (True, 6)


def test_follower_keeps_its_log_if_it_already_matches_the_snapshot() -> None:
    """The follower has acknowledged the entries after the snapshot, so a leader may rely on them.

    Source: paper figure 13 (receiver 6).
    """
    core = server(log=log_of(1, 1, 2, 2), term=2)

    core.restore(snapshot_at(3, 2))

    assert (terms(core), core.log.commit_index) == ([1, 1, 2, 2], 3)
    assert core.ready() is None


def test_log_that_conflicts_with_a_snapshot_is_emptied() -> None:
    """The conflicting entry was never committed, so no later entry was (paper figure 13)."""
    core = server(log=log_of(1, 1, 1, 1), term=2)

    core.restore(snapshot_at(3, 2))

    assert (core.log.first_index, core.log.last_index, core.log.last_term) == (4, 3, 2)
    assert core.truncated_count == 1


def test_former_leader_reports_a_rollback_when_a_snapshot_replaces_its_entries() -> None:
    """With asynchronous replication, the former leader may have acknowledged those entries.

    A server that was only a follower acknowledged nothing to clients, so it reports nothing.
    """
    old_leader = server(log=log_of(1, 2, 2, 2), term=2, voted_for="a")
    follower = server(log=log_of(1, 2, 2, 2), term=2, voted_for="b")

    for core in (old_leader, follower):
        core.restore(snapshot_at(10, 3))

    assert old_leader.take_log_events() == ["rolled back entries=4 at most"]
    assert follower.take_log_events() == []


@pytest.mark.parametrize("index", [1, 3])
def test_snapshot_at_or_below_the_commit_index_is_ignored(index: int) -> None:
    core = server()
    answer(core, append(1, *log_of(1, 1, 1, 1), commit=3))

    core.restore(snapshot_at(index))

    assert (core.log.commit_index, core.log.first_index, core.log.last_index) == (3, 1, 4)
    assert core.ready() is None


def test_follower_discards_its_old_log_on_disk_before_acknowledging_a_snapshot() -> None:
    core = server(log=log_of(1))
    last = chunk()
    core.step(last)
    core.restore(snapshot_at(5))
    core.reply_to_snapshot_chunk(last, 0, SnapshotOutcome.INSTALLED)
    new = Entry(6, 1, EntryKind.COMMAND, b"x")
    core.step(append(1, new, after=(5, 1)))

    ready = core.ready()

    assert ready is not None
    assert (ready.log_base, ready.entries) == ((5, 1), (new,))
    assert [type(message) for message in ready.messages] == [SnapshotReply, AppendReply]
    core.advance(ready)
    assert core.ready() is None


def test_log_write_that_finishes_after_a_snapshot_install_is_ignored() -> None:
    core = server()
    core.step(append(1, *log_of(1, 1)))
    writing = core.ready()
    assert writing is not None
    core.restore(snapshot_at(5))
    core.step(append(1, Entry(6, 1, EntryKind.COMMAND, b"x"), after=(5, 1)))

    assert core.ready() is None
    core.advance(writing)

    assert core.log.stable_index == 5
    ready = core.ready()
    assert ready is not None
    assert ready.log_base == (5, 1)


def test_overwritten_membership_change_is_rolled_back_to_the_members_in_the_snapshot() -> None:
    """A snapshot includes its membership. Source: paper section 7 ("the latest configuration")."""
    core = server("z", "")
    core.restore(Snapshot(5, 1, membership("abz"), 3))
    assert core.membership == membership("abz")

    entry = Entry(6, 1, EntryKind.MEMBERSHIP, membership("abz", "d").encode())
    core.step(AppendEntries("a", "z", 1, 5, 1, (entry,), 0, 1))
    assert core.membership == membership("abz", "d")
    core.step(AppendEntries("b", "z", 2, 5, 1, (Entry(6, 2, EntryKind.NOOP, b""),), 0, 1))

    assert core.membership == membership("abz")
    assert core.membership_at(5) == (3, membership("abz"))


def test_conflicting_snapshot_discards_an_uncommitted_membership_change() -> None:
    """A server that kept the discarded membership could mistake a minority for a majority."""
    change = Entry(4, 1, EntryKind.MEMBERSHIP, membership("abcd").encode())
    core = server(log=[*log_of(1, 1, 1), change], term=2)
    assert core.membership == membership("abcd")

    core.restore(snapshot_at(3, 2))

    assert core.membership == membership("abc")
    assert core.membership_at(3) == (0, membership("abc"))


def test_membership_entry_after_the_snapshot_index_stays_in_force() -> None:
    core = server()
    entry = Entry(3, 1, EntryKind.MEMBERSHIP, membership("abc", "d").encode())
    core.step(append(1, *log_of(1, 1), entry))

    core.restore(snapshot_at(2))

    assert core.membership == membership("abc", "d")
    assert core.membership_at(2) == (0, membership("abc"))


def test_candidate_can_install_a_snapshot_and_still_win_the_election() -> None:
    core = server()
    time_out(core)
    replies(core, VoteReply("b", "a", 1, True, True))
    assert (core.role, core.term) == (Role.CANDIDATE, 1)

    core.restore(snapshot_at(5))
    core.step(VoteReply("b", "a", 1, True, False))

    assert (core.role, core.log.last_index) == (Role.LEADER, 6)


# ---- A compacted log -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("log", "first_index", "last"),
    [
        ((1, 1, 2, 2), 1, (4, 2)),  # the log matches the snapshot, and is kept
        ((1, 1), 4, (3, 2)),  # the log ends before the snapshot
        ((1, 1, 1, 1), 4, (3, 2)),  # the log conflicts with the snapshot
    ],
)
def test_restart_discards_a_log_that_does_not_connect_to_the_snapshot(
    log: tuple[int, ...], first_index: int, last: tuple[int, int]
) -> None:
    """The server crashed after installing a snapshot, before emptying its log (paper figure 13)."""
    disk = SimDisk(membership("abc"))
    disk.write(HardState(2, None), log_of(*log))
    disk.save(SimState(snapshot_at(3, 2), tuple(log_of(1, 1, 2))))

    core = disk.start("a", CONFIG, random.Random(1))

    assert core.log.commit_index == 3  # only a leader can say if later entries are committed
    assert core.log.first_index == first_index
    assert (core.log.last_index, core.log.last_term) == last


def test_candidate_with_an_empty_log_campaigns_with_its_snapshots_index_and_term() -> None:
    """With index 0 and term 0, the candidate would get no votes (paper 5.4.1 and section 7)."""
    sent = time_out(restored(5, 3))

    assert {(m.last_index, m.last_term) for m in sent if isinstance(m, VoteRequest)} == {(5, 3)}


@pytest.mark.parametrize(
    ("after", "count", "match_index"),
    [
        ((0, 0), 0, 0),
        ((1, 1), 2, 3),
        ((3, 1), 4, 7),
    ],
)
def test_append_that_overlaps_the_snapshot_adds_only_the_new_entries(
    after: tuple[int, int], count: int, match_index: int
) -> None:
    """The snapshot covers only committed entries, which are the same in every leader's log.

    Source: paper figure 3 (leader completeness).
    """
    core = restored(5)
    entries = log_of(*[1] * 7)[after[0] : after[0] + count]

    reply = answer(core, append(1, *entries, after=after, heartbeat=1))

    assert (reply.success, reply.match_index) == (True, match_index)
    assert (core.log.first_index, core.log.last_index) == (6, max(5, match_index))


# ---- The leader --------------------------------------------------------------------------------


def test_leader_can_replicate_from_the_first_entry_of_its_compacted_log() -> None:
    """The leader remembers the term of the last compacted entry (paper section 7)."""
    core = compacted_leader(first=4)
    core.leadership.progress["c"].match_index = 0
    core.leadership.progress["c"].probe_from(6)

    core.step(AppendReply("c", "a", 2, False, 0, 0, 5, 3, 1))

    (message,) = appends(core, "c")
    assert (message.prev_index, message.prev_term) == (3, 1)
    assert [entry.index for entry in message.entries] == [4, 5]


@pytest.mark.parametrize("hint", [(0, 0), (2, 1), (5, 0)])
def test_follower_that_needs_compacted_entries_is_sent_a_snapshot(
    hint: tuple[int, int],
) -> None:
    """Source: paper section 7."""
    core = compacted_leader()
    core.leadership.progress["c"].match_index = 0
    core.leadership.progress["c"].probe_from(6)

    core.step(AppendReply("c", "a", 2, False, 0, 0, 5, *hint))

    assert isinstance(core.leadership.next_append_for_follower("c", send_commit=False), SnapshotDue)


def test_follower_gets_a_snapshot_if_the_entries_it_needs_were_compacted() -> None:
    """Source: paper section 7."""
    core = lead()
    index = core.propose([b"x", b"y"])
    flush(core)
    acknowledge(core, "b")
    # this append is never delivered
    assert core.leadership.next_append_for_follower("c") is not None

    core.compacted_to(index + 2)
    core.leadership.on_connected("c")

    assert core.leadership.next_append_for_follower("c").entries == ()  # the heartbeat
    assert core.leadership.next_append_for_follower("c") == SnapshotDue(index)


def test_follower_that_is_receiving_a_snapshot_counts_as_alive() -> None:
    """Source: thesis 6.2 (check-quorum)."""
    core = leader_that_lacks_what_c_needs()
    core.leadership.snapshot_started("c")

    for _ in range(CONFIG.election_ticks_max):
        core.step(SnapshotReply("c", "a", 2, 7, 5, SnapshotOutcome.MORE))
        core.step(SnapshotReply("z", "a", 2, 7, 5, SnapshotOutcome.MORE))  # a non-member
        core.tick()

    assert core.role is Role.LEADER


def test_follower_gets_a_second_snapshot_if_the_log_was_compacted_during_the_first() -> None:
    core = leader_that_lacks_what_c_needs()
    core.leadership.snapshot_started("c")
    core.compacted_to(6)

    core.leadership.snapshot_ended("c", 4)

    assert core.leadership.next_append_for_follower("c") == SnapshotDue(5)


def test_leader_probes_the_follower_again_after_a_failed_snapshot_transfer() -> None:
    core = leader_that_lacks_what_c_needs()
    core.leadership.snapshot_started("c")

    core.leadership.snapshot_ended("c", None)
    assert core.leadership.next_append_for_follower("c") is None
    for _ in range(CONFIG.heartbeat_ticks):
        core.tick()

    (probe,) = appends(core, "c")
    assert (probe.prev_index, probe.entries) == (5, ())


def test_outdated_snapshot_result_does_not_lower_the_match_index_of_a_follower() -> None:
    core = compacted_leader()
    core.leadership.snapshot_ended("z", 4)
    core.leadership.snapshot_ended("c", None)
    assert core.leadership.progress["c"].state is ProgressState.REPLICATE

    core.leadership.snapshot_ended("c", 4)

    assert core.leadership.progress["c"].match_index == 5


def test_log_compaction_does_not_interrupt_a_snapshot_transfer() -> None:
    """If compaction restarted the transfer, a slow transfer would never finish."""
    core = leader_that_lacks_what_c_needs()
    core.leadership.snapshot_started("c")

    core.compacted_to(6)

    assert core.leadership.next_append_for_follower("c") is None


def test_snapshot_transfer_continues_when_the_follower_reconnects() -> None:
    core = leader_that_lacks_what_c_needs()
    core.leadership.snapshot_started("c")
    for _ in range(CONFIG.heartbeat_ticks):
        core.tick()
    (heartbeat,) = appends(core, "c")

    core.leadership.on_connected("c")

    assert appends(core, "c") == [heartbeat]
    core.step(AppendReply("c", "a", 2, False, 0, 0, 5, 0, 0))
    core.step(AppendReply("c", "a", 2, False, 0, 0, 0, 0, 0))
    assert core.leadership.progress["c"].state is ProgressState.SNAPSHOT


def test_leader_sends_a_snapshot_if_entries_are_compacted_while_read_from_disk() -> None:
    entries = log_of(1, 1, 1, 1)
    disk = SimDisk(membership("abc"))
    disk.write(HardState(1, None), entries)
    core = lead(disk.start("a", CONFIG, random.Random(1), tail_count=1))
    core.leadership.progress["c"].match_index = 0
    core.leadership.progress["c"].probe_from(6)
    core.step(AppendReply("c", "a", 2, False, 0, 0, 5, 0, 0))
    assert core.leadership.next_append_for_follower("c") == DiskReadNeeded(1, 5)

    core.compacted_to(4)

    assert core.leadership.append_from_disk_entries("c", entries) is None
    assert core.leadership.next_append_for_follower("c") == SnapshotDue(1)
