"""The memberships in the log, each from its entry on."""

from __future__ import annotations

from raft.core.membership import Membership, MembershipLog
from tests.raft.support.raft_servers import membership


def membership_log() -> MembershipLog:
    """a bootstrapped the cluster, b joined with entry 5, c with entry 9."""
    return MembershipLog("a", [(9, membership("abc")), (1, membership("a")), (5, membership("ab"))])


def test_membership_log_returns_the_membership_in_force_at_an_index() -> None:
    """The latest is in force. A saved state needs the one that was in force at its index."""
    log = membership_log()

    assert (log.latest_index, log.latest) == (9, membership("abc"))
    assert log.at(8) == (5, membership("ab"))
    assert log.at(9) == (9, membership("abc"))
    assert log.at(0) == (0, Membership())


def test_membership_stays_known_after_its_log_entry_is_compacted() -> None:
    """Its entry is gone from the log, but what it said still holds."""
    log = membership_log()

    log.compact(8)

    assert log.at(7) == (5, membership("ab"))
    assert log.at(4) == (0, Membership())
    assert log.latest == membership("abc")
