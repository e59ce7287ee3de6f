"""A planned failover elects the chosen successor, and a failed election is soon retried."""

import pytest

from tests.raft.support.failover_times import fail_over

SEEDS = range(3)


@pytest.mark.parametrize("voters", ["abc", "abcde"])
def test_successor_that_stalls_wins_although_the_voters_once_gave_the_leader_up(
    voters: str,
) -> None:
    ends = [fail_over(voters, "planned after a pause", "candidate stalls", seed) for seed in SEEDS]

    assert {end.leader for end in ends} == {"b"}


@pytest.mark.parametrize(
    ("voters", "mishap"),
    [("abc", "votes are lost"), ("abcde", "votes are lost"), ("abcde", "candidate dies")],
)
def test_vote_after_the_leaders_death_does_not_postpone_the_voters_own_turn(
    voters: str, mishap: str
) -> None:
    assert max(fail_over(voters, "kill", mishap, seed).seconds for seed in SEEDS) < 0.5
