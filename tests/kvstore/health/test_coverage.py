"""Each problem code has a test, its advised commands are run, and serious ones have an alert."""

import re

from kvstore.health.codes import Code, Severity
from raft.status import AlarmKind
from tests.support.program import ROOT

# The files that are searched for ``@incident``, ``@provokes`` and ``cure_command``.
FILES = (
    "tests/kvstore/health/test_matrix.py",
    "tests/kvstore/health/test_observers.py",
    "tests/kvstore/node/access/test_credential_sources.py",
    "tests/kvstore/node/access/test_protections.py",
    "tests/cluster/test_witness.py",
)


def sources() -> str:
    return "".join((ROOT / name).read_text() for name in FILES)


def test_each_problem_code_is_provoked_by_a_test():
    """If this fails, add an ``@incident`` to ``test_matrix.py``, or mark a test ``@provokes``."""
    declared = re.findall(
        r"^@(?:incident|provokes)\(\s*((?:Code\.\w+(?:, )?)+)", sources(), re.MULTILINE
    )

    assert set(re.findall(r"Code\.(\w+)", " ".join(declared))) == set(Code)


def test_every_command_that_a_health_warning_recommends_is_run_by_a_test():
    """If this fails, make the problem's incident run ``cure_command(code, command)``."""
    commands = {
        (code.value, text)
        for code in Code
        for text in re.findall(r"`(.+?)`", code.cure)
        if not text.startswith(("--", "KV_"))  # Flags and environment variables are not commands.
    }

    assert commands == set(re.findall(r'cure_command\(\s*Code\.(\w+),\s*"(.+?)"', sources()))


def test_every_kind_of_raft_alarm_has_a_code_in_the_health_report():
    assert {kind.name for kind in AlarmKind} <= set(Code)


def test_every_serious_health_problem_has_a_prometheus_alert():
    rules = re.findall(r"kv_problem\{(.*?)\}", (ROOT / "deploy/alerts.yml").read_text())

    def matches(rule: str, code: Code) -> bool:
        labels = {"code": code, "severity": code.severity}
        return all(
            bool(re.fullmatch(pattern, labels[label])) == (operator != "!~")
            for label, operator, pattern in re.findall(r'(\w+)(=~|!~|=)"(.*?)"', rule)
        )

    alerted = {code for code in Code if any(matches(rule, code) for rule in rules)}
    assert alerted == {code for code in Code if code.severity is not Severity.INFO}
