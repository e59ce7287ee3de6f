"""Tests of the table of pending writes. Each write runs at most once, and gets one answer."""

from collections.abc import Sequence

import pytest

from raft.core.entries import Entry, EntryKind
from raft.core.errors import (
    NoLeaderError,
    NoSpaceError,
    OutcomeUnknownError,
    RaftError,
)
from raft.core.limits import APPEND_BYTES_MAX
from raft.requests.forwarding import encode_origin_entry
from raft.requests.pending import PendingRequest
from raft.requests.pending_writes import ForwardedBatch, PendingWrites

UNKNOWN, NO_PRIMARY = OutcomeUnknownError("late"), NoLeaderError("late")
FULL = NoSpaceError("full")
BOOT = 7
FOREVER = float("inf")


def write(*commands: bytes, deadline_s: float = 100.0, may_follow: bool = True) -> PendingRequest:
    return PendingRequest(
        1,
        deadline_s,
        lambda _: None,
        commands or (b"w",),
        forward_to_leader=may_follow,
    )


def early_ack_write(*commands: bytes) -> PendingRequest:
    pending = write(*commands)
    pending.ack_before_apply = True
    return pending


def placed(*writes: PendingRequest, first: int = 1, term: int = 1) -> PendingWrites:
    """Return a ``PendingWrites`` in which these writes were appended to the log in order."""
    all_writes = PendingWrites()
    place(all_writes, *writes, first=first, term=term)
    return all_writes


def place(all_writes: PendingWrites, *writes: PendingRequest, first: int, term: int) -> None:
    for pending in writes:
        all_writes.record_appended(pending, first, term)
        first = pending.last_index + 1


def with_batches_in_flight(*batches: tuple[int, int, Sequence[PendingRequest]]) -> PendingWrites:
    """Return a ``PendingWrites`` with forwarded batches, each given as (term, number, writes)."""
    all_writes = PendingWrites()
    for batch in batches:
        all_writes.record_forwarded(ForwardedBatch(*batch))
    return all_writes


def commands(first: int, last: int, term: int = 1) -> list[Entry]:
    return [Entry(index, term, EntryKind.COMMAND, b"") for index in range(first, last + 1)]


def noop(index: int, term: int) -> Entry:
    return Entry(index, term, EntryKind.NOOP, b"")


def mark(index: int, term: int, number: int, boot: int = BOOT) -> Entry:
    return Entry(index, term, EntryKind.MARK, encode_origin_entry(boot, number))


def applied(writes: PendingWrites, *entries: Entry) -> list[PendingRequest]:
    """Report the entries as applied, with their indexes as results. Return the finished writes."""
    results = [entry.index for entry in entries]
    return writes.on_applied(entries, results, BOOT.to_bytes(8, "big"))


def errors(*writes: PendingRequest) -> list[RaftError | None]:
    return [pending.error for pending in writes]


def waiting(writes: PendingWrites) -> list[PendingRequest]:
    """Remove and return all writes that are queued for a leader."""
    found = []
    while writes.queued:
        found.append(writes.take_first())
    return found


# ---- In the log ----------------------------------------------------------------------------------


def test_multi_command_write_is_answered_once_all_its_commands_are_applied() -> None:
    whole, next_one = write(*[b"w"] * 4), write()
    writes = placed(whole, next_one)

    assert applied(writes, *commands(1, 2)) == []
    assert applied(writes, *commands(3, 5)) == [whole, next_one]

    assert whole.results == [1, 2, 3, 4]
    assert next_one.results == [5]


def test_write_acknowledged_before_it_is_fully_applied_returns_no_partial_results() -> None:
    """Given partial results, the caller would execute the remaining commands a second time."""
    half = early_ack_write(b"1", b"2")
    writes = placed(half)
    assert applied(writes, *commands(1, 1)) == []

    assert writes.on_durable(2) == [half]

    assert half.results == []


def test_async_write_is_acknowledged_once_it_is_on_the_leaders_disk() -> None:
    done, seeing, later = early_ack_write(), write(), early_ack_write()
    writes = placed(done, seeing, later)

    assert writes.on_durable(2) == [done]
    assert applied(writes, *commands(1, 3)) == [seeing, later]


def test_deposed_leader_does_not_acknowledge_an_uncommitted_async_write() -> None:
    """The next leader may overwrite the entry, so the local disk write no longer suffices."""
    pending, forwarded = early_ack_write(), early_ack_write()
    writes = placed(pending, first=5, term=2)
    writes.on_step_down(4, UNKNOWN)
    writes.record_forwarded(ForwardedBatch(3, 1, [forwarded]))
    applied(writes, mark(7, 3, 1))

    assert writes.on_durable(99) == []


def test_timed_out_write_has_an_unknown_outcome_unless_it_was_never_sent() -> None:
    """A write that was never sent fails with a definite error (guarantee G4)."""
    in_log, on_its_way, unsent = (write(deadline_s=10.0) for _ in range(3))
    new = write(deadline_s=20.0)
    writes = placed(in_log, new)
    writes.record_forwarded(ForwardedBatch(2, 1, [on_its_way]))
    writes.add(unsent)

    assert writes.fail_timed_out(9.0, UNKNOWN, NO_PRIMARY) == []
    assert writes.fail_timed_out(10.5, UNKNOWN, NO_PRIMARY) == [in_log, on_its_way, unsent]
    assert writes.fail_timed_out(15.0, UNKNOWN, NO_PRIMARY) == []

    assert errors(in_log, on_its_way, unsent, new) == [UNKNOWN, UNKNOWN, NO_PRIMARY, None]


def test_uncommitted_write_that_cannot_be_forwarded_fails_when_the_leader_steps_down() -> None:
    """The outcome is unknown, because the next leader may have the entry in its log."""
    committed, partly, pending = (write(*[b"w"] * count, may_follow=False) for count in (2, 2, 1))
    anywhere = write()
    writes = placed(committed, partly, pending, anywhere)

    assert writes.on_step_down(3, UNKNOWN) == [partly, pending]
    assert writes.on_step_down(3, UNKNOWN) == []
    assert applied(writes, *commands(1, 2)) == [committed]
    assert applied(writes, *commands(3, 6)) == [anywhere]

    assert errors(committed, partly, pending, anywhere) == [None, UNKNOWN, UNKNOWN, None]


# ---- Another leader --------------------------------------------------------------------------------


def test_write_superseded_by_an_entry_of_a_later_term_is_requeued() -> None:
    """Terms never decrease along the log, so the write can no longer be committed."""
    of_own_leadership, on_its_way, new = write(), write(), write()
    writes = placed(of_own_leadership, first=5, term=2)
    writes.record_forwarded(ForwardedBatch(3, 1, [on_its_way]))
    writes.add(new)

    assert applied(writes, noop(5, 3)) == []
    assert writes.forwarded_count == 1, "the leader of term 3 may still append it"
    assert applied(writes, noop(6, 4)) == []

    assert waiting(writes) == [on_its_way, of_own_leadership, new]


def test_only_the_uncommitted_commands_of_a_batch_are_resent() -> None:
    """A leader can die when only some commands of a batch have reached a majority."""
    pending = write(b"1", b"2", b"3")
    writes = placed(pending, first=5, term=2)
    applied(writes, *commands(5, 5, term=2), noop(6, 3))

    assert waiting(writes) == [pending]
    assert pending.commands == (b"2", b"3")
    writes.record_appended(pending, 7, 3)
    assert applied(writes, *commands(7, 8, term=3)) == [pending]
    assert pending.results == [5, 7, 8]


def test_write_that_is_retried_after_a_leader_change_gets_a_new_timestamp() -> None:
    stamped = write()
    assert not stamped.needs_timestamp
    writes = placed(stamped, first=5, term=2)
    applied(writes, noop(5, 3))

    assert writes.take_first().needs_timestamp


def test_write_whose_log_entry_was_replaced_does_not_get_the_wrong_result() -> None:
    """The leader of term 3 has restored the entries of term 1 (paper figure 8)."""
    pending = write()
    writes = placed(pending, first=6, term=2)

    assert applied(writes, *commands(5, 6, term=1)) == []
    applied(writes, noop(7, 3))

    assert waiting(writes) == [pending]
    assert pending.results == []


def test_follower_that_becomes_leader_still_completes_the_writes_it_had_forwarded() -> None:
    """A new leader proposes writes before it has applied the entries of the previous leader."""
    of_old_leader, own, later = write(), write(), write()
    writes = with_batches_in_flight((2, 1, [of_old_leader]))
    writes.record_appended(own, 8, 3)

    assert applied(writes, mark(5, 2, 1), *commands(6, 6, term=2), noop(7, 3)) == [of_old_leader]
    assert applied(writes, *commands(8, 8, term=3)) == [own]
    writes.record_appended(later, 9, 3)
    assert applied(writes, *commands(9, 9, term=3)) == [later]
    assert writes.is_empty


def test_lost_write_of_an_old_term_does_not_block_a_newer_write() -> None:
    """The log was truncated between the two writes, so the newer write has the lower index."""
    lost, new = write(), write()
    writes = placed(lost, first=20, term=4)
    writes.record_appended(new, 14, 6)

    assert applied(writes, noop(12, 5), noop(13, 6), *commands(14, 14, term=6)) == [new]
    assert waiting(writes) == [lost]


# ---- Finding forwarded batches in the log --------------------------------------------------------


def test_each_forwarded_write_gets_its_own_result() -> None:
    two, one, next_one = write(b"1", b"2"), write(), write()
    writes = with_batches_in_flight((2, 1, [two, one]), (2, 2, [next_one]))

    assert applied(writes, mark(5, 2, 1), *commands(6, 8, term=2)) == [two, one]
    assert applied(writes, *commands(9, 9, term=2), mark(10, 2, 2)) == []
    assert applied(writes, *commands(11, 11, term=2)) == [next_one]

    assert (two.results, one.results, next_one.results) == ([6, 7], [8], [11])


@pytest.mark.parametrize(
    "foreign", [mark(5, 2, 1, boot=8), mark(5, 2, 2), mark(5, 1, 1)], ids=["node", "number", "term"]
)
def test_forwarded_write_never_gets_the_result_of_an_unrelated_write(foreign: Entry) -> None:
    writes = with_batches_in_flight((2, 1, [write()]))

    assert applied(writes, foreign, *commands(6, 6, term=2)) == []
    assert writes.forwarded_count == 1


def test_batches_the_leader_did_not_accept_are_requeued_in_order() -> None:
    first, second, third, new = write(), write(), write(), write()
    writes = with_batches_in_flight((2, 1, [first]), (2, 2, [second]), (2, 3, [third]))
    writes.add(new)

    writes.requeue_unaccepted(3, 0)
    assert writes.forwarded_count == 3, "another leader speaks for itself"
    writes.requeue_unaccepted(2, 1)

    assert writes.forwarded_count == 1
    assert waiting(writes) == [second, third, new]


def test_write_batch_respects_the_byte_limit_but_holds_at_least_one_write() -> None:
    large, small, last = write(bytes(APPEND_BYTES_MAX + 1)), write(), write(bytes(APPEND_BYTES_MAX))
    writes = PendingWrites()
    for pending in (large, small, last):
        writes.add(pending)
    assert writes.queued_bytes == 2 * APPEND_BYTES_MAX + 2

    assert [writes.take_batch() for _ in range(3)] == [[large], [small], [last]]
    assert writes.queued_bytes == 0


# ---- Installed snapshots -------------------------------------------------------------------------


def test_write_covered_by_an_installed_snapshot_has_an_unknown_outcome() -> None:
    """This node will never apply those entries, so it can't learn the write's result."""
    covered, half_covered, later = write(b"1", b"2"), write(b"3", b"4", b"5"), write()
    writes = placed(covered, half_covered, later)

    assert writes.on_snapshot(4, 1) == [covered, half_covered]

    assert all(isinstance(e, OutcomeUnknownError) for e in errors(covered, half_covered))
    assert applied(writes, *commands(6, 6)) == [later]


def test_forwarded_write_has_an_unknown_outcome_only_if_a_snapshot_may_contain_it() -> None:
    """A snapshot can't contain a write that was forwarded in a later term than the snapshot's."""
    maybe, still_under_way = write(), write()
    writes = with_batches_in_flight((2, 1, [maybe]), (4, 1, [still_under_way]))

    assert writes.on_snapshot(9, 3) == [maybe]

    assert isinstance(maybe.error, OutcomeUnknownError)
    assert applied(writes, mark(12, 4, 1), *commands(13, 13, term=4)) == [still_under_way]


def test_write_is_retried_if_a_snapshot_proves_that_it_never_committed() -> None:
    """Entries after a snapshot have at least its term, so an older term's write can't commit."""
    lost, covered = write(), write()
    writes = placed(lost, first=20, term=4)
    writes.record_appended(covered, 14, 6)

    assert writes.on_snapshot(15, 6) == [covered]
    assert waiting(writes) == [lost]


# ---- Refusals ------------------------------------------------------------------------------------------


def test_write_that_fails_halfway_is_reported_with_an_unknown_outcome() -> None:
    """A definite error would wrongly tell the client that no command was executed."""
    half, none = write(b"1", b"2"), write()
    writes = placed(half, none, first=5, term=2)
    applied(writes, *commands(5, 5, term=2), noop(6, 3))

    assert writes.reject_queued(FULL, FOREVER) == [half, none]

    assert isinstance(half.error, OutcomeUnknownError)
    assert none.error is FULL


def test_shutdown_fails_every_pending_write() -> None:
    in_log, on_its_way, unsent = write(), write(), write()
    writes = placed(in_log)
    writes.record_forwarded(ForwardedBatch(2, 1, [on_its_way]))
    writes.add(unsent)

    assert writes.fail_all(UNKNOWN, NO_PRIMARY) == [in_log, on_its_way, unsent]

    assert writes.is_empty
    assert errors(in_log, on_its_way, unsent) == [UNKNOWN, UNKNOWN, NO_PRIMARY]
