"""Tests of ``Ready``, the work that the core hands to its driver.

No message may leave before the state that it depends on is durable, and every batch is bounded. The
rules of elections and replication are in ``tests/raft/core/test_paper_rules.py``.
"""

import random

import pytest

from raft.core import leadership
from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryKind, HardState
from raft.core.errors import BusyError
from raft.core.log import RaftLog, entry_bytes
from raft.core.messages import AppendEntries, AppendReply, VoteReply, VoteRequest
from raft.core.ready import DiskReadNeeded, RaftConfig, Role
from tests.raft.support.raft_servers import (
    CONFIG,
    SimDisk,
    acknowledge,
    answer,
    append,
    appends,
    elect,
    flush,
    lead,
    log_of,
    membership,
    server,
    time_out,
)

# ---- Durability (paper figure 2, thesis 10.2.1) ------------------------------------------------


def test_candidate_persists_its_own_vote_before_sending_vote_requests() -> None:
    """No message of a term may be sent before that term is durable (paper figure 2)."""
    core = server()
    time_out(core)
    core.step(VoteReply("b", "a", 1, True, True))

    ready = core.ready()

    assert ready is not None
    assert ready.hard_state == HardState(1, "a")
    assert [type(message) for message in ready.messages] == [VoteRequest, VoteRequest]


def test_leader_counts_itself_toward_a_commit_only_once_the_entry_is_on_disk() -> None:
    """The leader may send an entry before writing it, and the followers alone may commit it."""
    core = lead()
    index = core.propose([b"x"])
    assert appends(core, "b")  # sent while the leader's own write is pending

    acknowledge(core, "b")
    assert core.log.commit_index == index - 1
    acknowledge(core, "c")

    assert core.log.commit_index == index
    flush(core)
    assert core.log.commit_index == index


def test_single_node_leader_commits_only_once_the_entry_is_on_disk() -> None:
    """A cluster of one acknowledges nothing that a crash could take back."""
    core = elect(server(voters="a"))
    index = core.propose([b"x"])

    ready = core.ready()
    assert ready is not None
    assert core.log.commit_index < index
    core.advance(ready)

    assert core.log.commit_index == index


def test_follower_persists_entries_before_acknowledging_them() -> None:
    """The acknowledgement is in the same Ready as the entries to write (paper figure 2)."""
    core = server()
    core.step(append(1, *log_of(1, 1)))

    ready = core.ready()

    assert ready is not None
    assert ready.entries == tuple(log_of(1, 1))
    assert ready.hard_state == HardState(1, None)
    assert [type(message) for message in ready.messages] == [AppendReply]


def test_duplicate_append_is_not_acknowledged_before_the_entry_is_on_disk() -> None:
    """The duplicate has nothing new to write, but its reply must wait for the first write."""
    core = server()
    core.step(append(1, *log_of(1)))
    writing = core.ready()
    assert writing is not None

    core.step(append(1, *log_of(1)))

    assert core.ready() is None
    core.advance(writing)
    (reply,) = flush(core)
    assert isinstance(reply, AppendReply)
    assert reply.match_index == 1


def test_disk_write_of_an_overwritten_entry_does_not_make_its_replacement_durable() -> None:
    core = server()
    core.step(append(1, *log_of(1, 1)))
    writing = core.ready()
    assert writing is not None
    core.step(append(2, Entry(2, 2, EntryKind.NOOP, b""), after=(1, 1), sender="c"))

    core.advance(writing)

    assert core.log.stable_index < 2
    ready = core.ready()
    assert ready is not None
    assert ready.entries == (Entry(2, 2, EntryKind.NOOP, b""),)


def test_follower_applies_the_committed_entry_and_not_a_stale_entry_from_disk() -> None:
    """The new entry is committed, but this follower's disk still holds the entry it replaces.

    Source: paper figure 3 (state machine safety).
    """
    log = RaftLog(3, [(1, 1)])  # three entries on disk, nothing in memory
    core = RaftCore("a", CONFIG, log, HardState(1, None), [], random.Random(1))
    new = Entry(3, 2, EntryKind.COMMAND, b"new")
    core.step(append(2, new, after=(2, 1), commit=3))

    assert core.log.commit_index == 3
    assert core.entries_to_apply(1, 1 << 20) is None
    assert core.log.stable_index == 2  # the driver reads from disk only up to this index
    assert core.entries_to_apply(3, 1 << 20) == (new,)


# ---- Batches and windows (thesis 10.2) ---------------------------------------------------------


@pytest.fixture
def window(monkeypatch: pytest.MonkeyPatch) -> int:
    """Allow four appends in flight to each follower, and return that number."""
    monkeypatch.setattr(leadership, "INFLIGHT_MESSAGES_MAX", 4)
    return leadership.INFLIGHT_MESSAGES_MAX


def small_batches(bytes_max: int) -> RaftConfig:
    return RaftConfig(3, 10, 20, append_bytes_max=bytes_max)


def test_leader_sends_entries_in_contiguous_batches_of_limited_size(window: int) -> None:
    size_bytes = entry_bytes(log_of(1)[0])
    core = lead(server(config=small_batches(size_bytes * 4)))
    core.propose([b"%d" % i for i in range(8)])

    batches = [[e.index for e in message.entries] for message in appends(core, "b")]

    assert batches == [[2, 3, 4, 5], [6, 7, 8, 9]]


def test_appends_in_flight_to_a_follower_are_limited_by_a_window(window: int) -> None:
    """A slow follower must not cost unlimited memory. Source: thesis 10.2.1."""
    core = lead(server(config=small_batches(1)))
    first = core.propose([b"x"] * 100)

    assert len(appends(core, "b")) == window
    assert not core.leadership.next_append_for_follower("b")
    acknowledge(core, "b", index=first + 2)

    assert len(appends(core, "b")) == 3


def test_new_commit_index_can_be_piggybacked_on_the_next_entries() -> None:
    """While writes flow, a separate message for each new commit index would be wasteful.

    Source: the commit index of an append, paper figure 2; docs/adr/0018.
    """
    core = lead()
    newer = core.propose([b"y"])
    acknowledge(core, "b")
    flush(core)

    assert core.log.commit_index == newer
    assert not core.leadership.next_append_for_follower("b", send_commit=False)
    core.propose([b"z"])
    append = core.leadership.next_append_for_follower("b", send_commit=False)
    assert isinstance(append, AppendEntries)
    assert append.commit_index == newer


def test_follower_whose_log_is_not_known_yet_is_probed_with_one_message(window: int) -> None:
    """Until the follower replies, the leader can't know which entries to send.

    Source: thesis 10.2.1.
    """
    core = elect(server(config=small_batches(1)))
    core.propose([b"x", b"y"])

    assert len(appends(core, "b")) == 1
    assert appends(core, "b") == []
    for _ in range(CONFIG.heartbeat_ticks):
        core.tick()
    assert [m.entries for m in appends(core, "b")] == [()]

    acknowledge(core, "b", index=1)
    assert len(appends(core, "b")) == 2


def test_leader_resends_lost_entries_after_a_heartbeat_reveals_the_gap() -> None:
    """The follower refuses the next heartbeat, because it lacks the entries before it.

    Source: paper 5.3 (the leader retries).
    """
    core = lead()
    follower = server("b", log=[core.log.entries(1, 99)[0]])  # type: ignore[index]
    core.propose([b"x", b"y"])
    appends(core, "b")  # this append is never delivered
    core.propose([b"z"])
    appends(core, "b")
    for _ in range(CONFIG.heartbeat_ticks):
        core.tick()

    for _ in range(2):
        for message in appends(core, "b"):
            core.step(answer(follower, message))

    assert follower.log.last_index == core.log.last_index


def test_leader_resends_in_flight_entries_after_a_reconnect() -> None:
    """Messages on a broken connection are lost, so there is no point in waiting for answers.

    Source: paper 5.3 (the leader retries).
    """
    core = lead()
    core.propose([b"x"])
    lost = appends(core, "b")

    core.leadership.on_connected("b")
    core.leadership.on_connected("z")

    (again,) = appends(core, "b")
    assert again.entries == lost[0].entries


def test_new_leader_contacts_an_up_to_date_follower_right_after_a_reconnect() -> None:
    """A follower that has restarted can't serve until it hears from the leader."""
    core = lead()
    assert core.leadership.round == 0
    assert core.leadership.progress["b"].match_index == core.log.last_index
    appends(core, "b")

    core.leadership.on_connected("b")

    (heartbeat,) = appends(core, "b")
    assert heartbeat.entries == ()
    assert appends(core, "b") == []


def test_write_right_after_a_reconnect_does_not_wait_for_the_next_heartbeat() -> None:
    core = lead()
    follower = server("b", log=log_of(core.term))
    core.leadership.on_connected("b")
    (heartbeat,) = appends(core, "b")
    core.step(answer(follower, heartbeat))

    core.propose([b"x"])

    (message,) = appends(core, "b")
    assert len(message.entries) == 1


def test_leader_reads_old_entries_from_disk_for_a_lagging_follower() -> None:
    """The core names the entries, and the driver reads them. Source: thesis 10.2.1."""
    entries = log_of(1, 1, 1)
    log = RaftLog(3, [(1, 1)], entries[2:])
    memberships = [(0, membership("abc"))]
    core = elect(RaftCore("a", CONFIG, log, HardState(1, None), memberships, random.Random(1)))
    appends(core, "b")
    core.step(AppendReply("b", "a", core.term, False, 0, 0, 3, 0, 0))

    assert core.leadership.next_append_for_follower("b") == DiskReadNeeded(1, 4)
    assert core.leadership.append_from_disk_entries("b", []) is None
    assert core.leadership.append_from_disk_entries("z", entries[:1]) is None
    assert core.leadership.append_from_disk_entries("b", entries[1:2]) is None
    assert core.leadership.append_from_disk_entries("b", [Entry(1, 9, EntryKind.NOOP, b"")]) is None
    message = core.leadership.append_from_disk_entries("b", entries[:2])
    assert message is not None
    assert (message.prev_index, message.entries) == (0, tuple(entries[:2]))
    # only one probe may be in flight
    assert core.leadership.append_from_disk_entries("b", entries[:2]) is None


def test_leader_refuses_proposals_while_too_many_bytes_are_uncommitted() -> None:
    """Without this limit, a leader that has lost its majority would use ever more memory."""
    core = lead(server(config=RaftConfig(3, 10, 20, uncommitted_bytes_max=100)))
    core.propose([bytes(200)])
    with pytest.raises(BusyError):
        core.propose([b"x"])
    flush(core)

    acknowledge(core, "b")

    assert core.propose([b"x"]) == core.log.last_index


def test_uncommitted_entries_of_an_earlier_term_do_not_block_new_proposals() -> None:
    """Those entries may have been replaced, so no commit would ever release their bytes."""
    core = lead(server(config=RaftConfig(3, 10, 20, uncommitted_bytes_max=100)))
    core.propose([bytes(200)])
    flush(core)
    core.step(append(core.term + 1))

    elect(core)

    assert core.propose([b"x"]) == core.log.last_index


def test_follower_that_applies_nothing_does_not_keep_the_whole_log_in_memory() -> None:
    """The follower may be slow, or too old for an entry. It can reread entries from disk."""
    disk = SimDisk(membership("abc"))
    core = disk.start("a", CONFIG, random.Random(1), window_bytes_max=1000)
    for index in range(1, 101):
        entry = Entry(index, 1, EntryKind.COMMAND, bytes(100))
        core.step(append(1, entry, after=(index - 1, min(index - 1, 1)), commit=index))
        flush(core)

    assert core.log.stable_index == 100
    assert core.log.entries(1, 1 << 30) is None
    assert core.log.entries(100, 1 << 30)


# ---- Long messages -----------------------------------------------------------------------------


def test_message_still_arriving_from_the_leader_resets_the_election_timer() -> None:
    """On a slow link a single message may take longer than an election timeout."""
    core = server()
    core.step(append(1))

    for _ in range(3 * core.config.election_ticks_max):
        core.tick()
        assert core.on_partial_message("b")
    assert core.leader_id == "b"
    for _ in range(core.config.election_ticks_max):
        core.tick()
        assert not core.on_partial_message("c")

    assert core.role is Role.PRE_CANDIDATE


def test_follower_counts_as_alive_while_it_is_still_sending_a_large_message() -> None:
    """A follower's replies can queue behind its large message, which must not fail check-quorum."""
    core = lead()

    for _ in range(3 * core.config.election_ticks_max):
        core.tick()
        assert not core.on_partial_message("b"), (
            "it is no leader, which has to hear that this server lives"
        )

    assert core.role is Role.LEADER
