"""Monitoring: the alert rules and panels of deploy/, and the metrics behind them."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from tests.kvstore.http.test_access import http_port
from tests.kvstore.http.test_server import fetch

ROOT = Path(__file__).parents[3]
RULES = ROOT / "deploy/alerts.yml"
PANELS = ROOT / "deploy/grafana.json"
STATES = ROOT / "tests/project/deploy/alert_states.yml"


def test_alerts_when_nodes_are_down_then_some_need_no_figure_of_theirs() -> None:
    """Whatever else is compared with a figure that nobody sends any more is never true."""
    rules = re.findall(r"expr: (.+)", RULES.read_text())

    assert "absent(kv_up)" in rules
    assert any(re.match(r"up == 0\b", rule) for rule in rules)


def test_alerts_have_a_state_each_in_which_they_are_tried() -> None:
    """Where Prometheus' promtool is installed, it tries them."""
    names = set(re.findall(r"alert: (\w+)", RULES.read_text()))
    fired = set(re.findall(r"alertname: (\w+)\n +exp_alerts:", STATES.read_text()))
    assert names == fired
    if promtool := shutil.which("promtool"):
        subprocess.run([promtool, "test", "rules", str(STATES)], check=True, capture_output=True)


def test_figures_in_rules_and_panels_are_those_of_a_node() -> None:
    metrics = (ROOT / "kvstore/http/metrics.py").read_text()
    for path in (RULES, PANELS):
        for name in set(re.findall(r"\bkv_[a-z_]+", path.read_text())):
            assert name.removesuffix("_total").removesuffix("_bucket") in metrics, name


def test_panels_fit_any_interval_of_prometheus() -> None:
    """By default it asks once a minute, and then no rate can be told from the last minute."""
    assert set(re.findall(r"\[([^\]\s]+)\]", PANELS.read_text())) == {"$__rate_interval"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("installed", "why"),
    [
        (None, b"metrics need the package prometheus_client: pip install prometheus_client"),
        (ModuleType("prometheus_client"), b"cannot import name 'CollectorRegistry'"),
    ],
)
def test_metrics_when_the_package_does_not_fit_then_the_answer_says_how(
    installed: ModuleType | None, why: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """None: Python finds no such package."""
    monkeypatch.setitem(sys.modules, "prometheus_client", installed)
    with http_port(tmp_path) as port:
        status, text = fetch(f"http://127.0.0.1:{port.server_address[1]}/metrics")

    assert status == 501
    assert why in text
