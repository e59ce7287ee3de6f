"""Tests of ``MembershipLog``, which knows the membership in force at each log index."""

from raft.core.membership import Membership, MembershipLog
from tests.raft.support.raft_servers import membership


def membership_log() -> MembershipLog:
    """Return the history of a cluster that a founded, b joined at index 5, and c at index 9."""
    return MembershipLog("a", [(9, membership("abc")), (1, membership("a")), (5, membership("ab"))])


def test_membership_log_returns_the_membership_in_force_at_an_index() -> None:
    log = membership_log()

    assert (log.latest_index, log.latest) == (9, membership("abc"))
    assert log.at(8) == (5, membership("ab"))
    assert log.at(9) == (9, membership("abc"))
    assert log.at(0) == (0, Membership())


def test_membership_stays_known_after_its_log_entry_is_compacted() -> None:
    log = membership_log()

    log.compact(8)

    assert log.at(7) == (5, membership("ab"))
    assert log.at(4) == (0, Membership())
    assert log.latest == membership("abc")
