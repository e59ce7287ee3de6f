"""Which results fail ``make suites``, which are only reported, and which are run again."""

from pathlib import Path

import pytest

from tests.compatibility.suites.comparison import ATTEMPTS, Comparison
from tests.compatibility.suites.differences import Difference
from tests.compatibility.suites.sandbox import Run


def runs(outcomes: str) -> list[Run]:
    """In each run, the test ``t`` passes (+), fails (-) or is absent (?). Another always passes."""
    return [
        Run({"other": True} | ({} if each == "?" else {"t": each == "+"}), Path(f"run-{number}"))
        for number, each in enumerate(outcomes, 1)
    ]


def compare(at_redis: str, here: str, listed_as: str = "") -> Comparison:
    listed = {"t": Difference("A reason.", {}, outcome=listed_as)} if listed_as else {}
    return Comparison(runs(at_redis), runs(here), listed)


@pytest.mark.parametrize(
    ("at_redis", "here", "listed_as"),
    [
        ("+", "+", ""),
        ("-", "-", ""),
        ("+-", "--", ""),
        ("+", "-", "fails"),
        ("+", "?", "skipped"),
        ("+", "+", "varies"),
        ("+", "-", "varies"),
        ("-", "-", "varies"),
        ("-+", "--", "fails"),
    ],
)
def test_expected_result_is_final_and_is_not_reported(at_redis, here, listed_as):
    comparison = compare(at_redis, here, listed_as)

    assert not comparison.needs_rerun()
    assert [*comparison.errors(), *comparison.warnings()] == []


@pytest.mark.parametrize(
    ("at_redis", "here", "listed_as", "error"),
    [
        ("+", "-", "", "fails, and is not listed: t"),
        ("+", "?", "", "1 tests were skipped or never ended, first: t"),
        ("+", "+", "fails", "passes, so remove it from the list: t"),
        ("-", "-", "fails", "is listed, but Redis does not pass it: t"),
        ("?", "?", "varies", "is listed, but Redis does not pass it: t"),
    ],
)
def test_surprise_is_an_error_once_reruns_have_confirmed_it(at_redis, here, listed_as, error):
    confirmed = compare(at_redis * ATTEMPTS, here * ATTEMPTS, listed_as)

    assert all(compare(at_redis * n, here * n, listed_as).needs_rerun() for n in range(1, ATTEMPTS))
    assert not confirmed.needs_rerun()
    assert list(confirmed.errors()) == [error]


def test_failure_that_a_rerun_does_not_repeat_is_reported_with_its_log():
    comparison = compare("++", "--+")

    assert list(comparison.errors()) == []
    assert list(comparison.warnings()) == ["failed in 2 of 3 runs: t (see run-1)"]


def test_redis_runs_again_only_while_the_surprise_remains():
    assert compare("++", "---").needs_control_rerun()
    assert not compare("+++", "---").needs_control_rerun()
    assert not compare("+", "-+").needs_control_rerun()


def test_tests_that_redis_has_not_finished_are_reported():
    assert list(compare("?", "+").warnings()) == [
        "1 tests don't count, as they never ended at Redis (see run-1)"
    ]


def test_error_in_a_nodes_log_is_not_forgiven_by_a_clean_rerun():
    comparison = compare("+", "-+")
    comparison.ours[0] = comparison.ours[0]._replace(trouble="node2 has exited")

    assert list(comparison.errors()) == ["node2 has exited (see run-1)"]


def test_part_of_which_redis_passes_nothing_is_an_error():
    nothing = Run({}, Path("run-1"))

    assert list(Comparison([nothing], [nothing], {}).errors()) == [
        "Redis has passed no test (see run-1)"
    ]
