"""Tests of the queue of pending reads. Each read must get exactly one answer."""

from raft.requests.pending import PendingRequest
from raft.requests.read_index import PendingReads


def read(ticket: int, read_index: int) -> PendingRequest:
    reader = PendingRequest(1, 100.0, lambda _: None)
    reader.read_round, reader.last_index = ticket, read_index
    return reader


def reads_of(*readers: PendingRequest) -> PendingReads:
    reads = PendingReads()
    for reader in readers:
        reads.add(reader)
    return reads


def test_read_waits_until_leadership_is_confirmed_and_its_index_is_applied() -> None:
    """Source: thesis 6.4, steps 3 to 5."""
    early, late, far = read(1, 3), read(2, 3), read(1, 9)
    reads = reads_of(early, late, far)

    assert reads.take_ready(0, 3) == []
    assert reads.take_ready(1, 3) == [early]
    assert reads.take_ready(2, 8) == [late]
    assert reads.take_ready(2, 9) == [far]
    assert not reads.waiting


def test_lease_read_does_not_wait_behind_reads_that_need_a_heartbeat_round() -> None:
    """A read with round 0 needs no heartbeat round, because its leadership is already confirmed."""
    reads = reads_of(read(5, 3))
    assert reads.take_ready(4, 3) == []

    reads.add(by_lease := read(0, 3))

    assert reads.take_ready(4, 3) == [by_lease]


def test_cancelled_read_is_not_answered_when_the_leader_later_confirms_it() -> None:
    """Finishing a read twice would send its client two replies."""
    first, second = read(1, 3), read(1, 3)
    reads = reads_of(first, second)

    assert reads.take(lambda reader: reader is first) == [first]

    assert reads.take_ready(1, 3) == [second]
    assert reads.take() == []


def test_read_retried_in_a_new_term_waits_for_new_heartbeat_replies() -> None:
    """Heartbeat rounds are numbered from 1 again in each term."""
    reader = read(2, 3)
    reads = reads_of(reader)
    assert reads.take_ready(1, 3) == []

    assert reads.take() == [reader]
    reader.read_round = 1
    reads.add(reader)

    assert reads.take_ready(1, 3) == [reader]
