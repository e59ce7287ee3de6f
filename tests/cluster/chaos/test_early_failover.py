"""Chaos runs in which an unhealthy primary is replaced before the election timeout."""

import shutil
from dataclasses import replace
from typing import Final

import pytest

from tests.cluster.chaos import runner
from tests.cluster.chaos.classes import EARLY, SILENT_LEADER
from tests.cluster.chaos.runner import run
from tests.cluster.chaos.sickness import frozen
from tests.cluster.chaos.stage import FaultClass
from tests.support.processes.cluster import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SEED: Final = 7
RUN_S: Final = 10.0
FAULTS: Final = [
    pytest.param(fault, marks=() if fault.tls else pytest.mark.exhaustive) for fault in EARLY
]


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_history_stays_linearizable_when_an_unhealthy_primary_is_replaced_early(
    fault: FaultClass,
) -> None:
    # Only `make chaos` checks how long clients wait, because that needs an idle machine.
    result = run(replace(fault, pause_s_max=WAIT_TIMEOUT_S), RUN_S, SEED)

    assert result.verdict == "passed", result.report


def test_chaos_test_fails_if_the_expected_early_failover_never_happens(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(runner, "LONGER_MAX", 0)
    fault = FaultClass(
        "off", (frozen,), timers=(), pause_s_max=WAIT_TIMEOUT_S, logged=(SILENT_LEADER,)
    )

    result = run(fault, 1.0, SEED, server_args=("--early-failover", "no"))

    assert result.problems == [f"no node has logged {SILENT_LEADER!r}"], result.report
    assert result.kept is not None
    shutil.rmtree(result.kept)
