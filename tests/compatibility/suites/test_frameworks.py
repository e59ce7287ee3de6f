"""A test has passed only if its framework says so, and says nothing else about it."""

import pytest

from tests.compatibility.suites.frameworks import OUTPUT, Mocha, Pytest, RedisTcl

PYTEST_REPORTS = """\
{"pytest_version": "9.2.0"}
{"nodeid": "passes", "when": "setup", "outcome": "passed"}
{"nodeid": "passes", "when": "call", "outcome": "passed"}
{"nodeid": "breaks its fixture", "when": "call", "outcome": "passed"}
{"nodeid": "breaks its fixture", "when": "teardown", "outcome": "failed"}
{"nodeid": "is skipped", "when": "call", "outcome": "skipped"}
{"nodeid": "is expected to fail", "when": "call", "outcome": "passed", "wasxfail": ""}
{"nodeid": "hangs", "when": "setup", "outcome": "passed"}
{"nodeid": "hangs", "wh"""
MOCHA_OUTPUT = """\
ok 1 Group passes
not ok 2 Group fails
  ok 3 is a part of the message
ok 3 Group is skipped # SKIP -
"""
TCL_OUTPUT = """\
[ok]: passes (in a way) (3 ms)
[err]: has a twin in tests/unit/type/list.tcl
Expected 'a' to be equal to 'b'
[ok]: has a twin (0 ms)
[skip]: is skipped
"""


def test_pytest_reports_are_read_even_if_they_are_cut_off(tmp_path):
    (tmp_path / "reports.jsonl").write_text(PYTEST_REPORTS)

    assert Pytest().read_results(tmp_path) == {"passes": True, "breaks its fixture": False}


@pytest.mark.parametrize(
    ("framework", "output", "results"),
    [
        (Mocha(), MOCHA_OUTPUT, {"Group passes": True, "Group fails": False}),
        (RedisTcl(), TCL_OUTPUT, {"passes (in a way)": True, "has a twin": False}),
    ],
    ids=["mocha", "tcl"],
)
def test_results_are_read_from_the_output(tmp_path, framework, output, results):
    (tmp_path / OUTPUT).write_text(output)

    assert framework.read_results(tmp_path) == results
