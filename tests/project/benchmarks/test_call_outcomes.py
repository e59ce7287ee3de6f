"""How ``benchmarks/harness/call_outcomes.py`` derives downtime and lost writes from calls."""

from benchmarks.harness.call_outcomes import (
    Call,
    FaultImpact,
    FaultRound,
    JobOutcomes,
    impact_per_round,
    job_outcomes,
)

ROUNDS = [FaultRound("kill -9", 10.0, None), FaultRound("SIGTERM", 20.0, None)]


def calls(*lines: str) -> list[Call]:
    return [Call.parse(f"{line}\n") for line in lines]


def test_failover_benchmark_measures_the_wait_from_a_failed_call_to_the_next_success() -> None:
    reported = calls("10 11 k:0:0 Error: gone away", "11.5 12 k:0:1 ", "12.5 13 k:0:2 ")

    first, second = impact_per_round(reported, ROUNDS, {"k:0:1": 1, "k:0:2": 1}, end_s=13)

    assert first == FaultImpact(errors=1, wait_s=2.0)
    assert second == FaultImpact()


def test_failover_benchmark_counts_a_missing_acknowledged_increment_as_lost() -> None:
    """The first call failed, so only the second key counts as lost."""
    reported = calls("20 21 k:0:0 Error: gone away", "21 22 k:0:1 ")

    _, second = impact_per_round(reported, ROUNDS, {}, end_s=22)

    assert (second.errors, second.lost, second.twice) == (1, 1, 0)


def test_failover_benchmark_does_not_count_idle_time_as_downtime() -> None:
    reported, values = calls("10 10.5 k:0:0 "), {"k:0:0": 1}

    resting, _ = impact_per_round(reported, ROUNDS, values, end_s=14, pause_s=3)
    hung, _ = impact_per_round(reported, ROUNDS, values, end_s=16, pause_s=3)

    assert (resting.wait_s, hung.wait_s) == (0.5, 5.5)


def test_failover_benchmark_counts_a_double_increment_as_a_duplicate() -> None:
    reported = calls("10 11 k:0:0 Error: gone away", "12 13 k:0:1 ")

    first, _ = impact_per_round(reported, ROUNDS, {"k:0:0": 2, "k:0:1": 2}, end_s=13)

    assert first.twice == 2


def test_failover_benchmark_counts_downtime_until_the_end_if_a_client_never_recovers() -> None:
    """Client 0 fails once and never succeeds again. Successes of other clients don't count."""
    reported = calls(
        "10 11 k:0:0 Error: gone away", "19 20 k:1:0 ", "20.5 21 k:2:0 ", "28 29 k:2:1 "
    )

    first, second = impact_per_round(reported, ROUNDS, {}, end_s=29)

    assert first.wait_s == 19.0
    assert second.wait_s == 9.0


def test_job_waits_from_the_start_of_its_push_until_it_arrives() -> None:
    """The first job arrived before the event, and the last was pushed after the measurement."""
    pushes = calls("1 8 push:0 ", "9 11 push:1 ", "21 30 push:2 ")
    pops = calls("0 9 pop:0 ", "0 14 pop:1 ")

    assert job_outcomes([*pushes, *pops], 10, 20) == JobOutcomes(2.0, 5.0, 0, 0, 0)


def test_only_an_acknowledged_job_that_never_arrives_is_lost() -> None:
    reported = calls("11 12 push:0 ", "12 13 push:1 Error: gone away", "0 12 pop: EOFError()")

    found = job_outcomes(reported, 10, 20)

    assert (found.errors, found.lost, found.twice) == (2, 1, 0)


def test_job_that_arrives_twice_waits_until_its_first_arrival() -> None:
    found = job_outcomes(calls("11 12 push:0 ", "0 13 pop:0 ", "0 19 pop:0 "), 10, 20)

    assert (found.job_s, found.twice) == (2.0, 1)
