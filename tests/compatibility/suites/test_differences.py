"""Each listed difference has a reason that the manual gives, or is marked as a fault."""

from collections import Counter

from tests.compatibility.suites.catalog import PARTS
from tests.compatibility.suites.differences import read_differences
from tests.compatibility.suites.sandbox import OUR_TARGETS
from tests.support.program import ROOT

DIFFERENCES = read_differences()


def test_difference_quotes_the_manual_unless_it_is_a_known_fault():
    """FROM_REDIS leaves the limits, scripts, transactions and pub/sub to COMMANDS."""
    pages = "".join((ROOT / "docs" / name).read_text() for name in ("FROM_REDIS.md", "COMMANDS.md"))
    manual = " ".join(pages.split())

    assert [each.reason for each in DIFFERENCES if each.known_fault == bool(each.documented)] == []
    assert [each.documented for each in DIFFERENCES if each.documented not in manual] == []


def test_differences_name_only_existing_parts_targets_and_outcomes():
    for each in DIFFERENCES:
        assert each.tests.keys() <= PARTS.keys(), each.reason
        assert {*each.targets} <= {*OUR_TARGETS}, each.reason
        assert each.outcome in {"fails", "varies", "skipped"}, each.reason


def test_no_test_is_listed_twice_for_a_target():
    counts = Counter(
        (part, test, target)
        for each in DIFFERENCES
        for part, tests in each.tests.items()
        for test in tests
        for target in each.targets
    )

    assert [entry for entry, count in counts.items() if count > 1] == []
