"""Monitoring: the alert rules and panels of deploy/, and the metrics behind them."""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from kvstore.node.http.metrics import METRICS
from tests.kvstore.node.http.test_access import http_port
from tests.kvstore.node.http.test_server import fetch

ROOT = Path(__file__).parents[3]
RULES = ROOT / "deploy/alerts.yml"
PANELS = ROOT / "deploy/grafana.json"
STATES = ROOT / "tests/project/deploy/alert_states.yml"


def test_alert_rules_cover_nodes_that_send_no_metrics() -> None:
    """A rule that compares a missing metric never fires, so some rules must detect its absence."""
    rules = re.findall(r"expr: (.+)", RULES.read_text())

    assert "absent(kv_up)" in rules
    assert any(re.match(r"up == 0\b", rule) for rule in rules)


def test_every_alert_has_a_promtool_test_case() -> None:
    """If promtool is installed, this also runs the test cases."""
    names = set(re.findall(r"alert: (\w+)", RULES.read_text()))
    fired = set(re.findall(r"alertname: (\w+)\n +exp_alerts:", STATES.read_text()))
    assert names == fired
    if promtool := shutil.which("promtool"):
        subprocess.run([promtool, "test", "rules", str(STATES)], check=True, capture_output=True)


def test_alerts_and_dashboards_use_only_metrics_that_nodes_export() -> None:
    for path in (RULES, PANELS):
        for name in set(re.findall(r"\bkv_[a-z_]+", path.read_text())):
            assert name.removesuffix("_bucket") in METRICS, name


def test_grafana_panels_have_no_hard_coded_time_ranges() -> None:
    """Prometheus scrapes once a minute by default, so a rate over a fixed minute would be empty."""
    assert set(re.findall(r"\[([^\]\s]+)\]", PANELS.read_text())) == {"$__rate_interval"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("installed", "why"),
    [
        (None, b"metrics need the package prometheus_client: pip install prometheus_client"),
        (ModuleType("prometheus_client"), b"cannot import name 'CollectorRegistry'"),
    ],
)
def test_metrics_endpoint_explains_a_missing_or_broken_prometheus_client(
    installed: ModuleType | None, why: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """None in ``sys.modules`` makes the import fail as if the package were not installed."""
    monkeypatch.setitem(sys.modules, "prometheus_client", installed)
    with http_port(tmp_path) as port:
        status, text = fetch(f"http://127.0.0.1:{port.server_address[1]}/metrics")

    assert status == 501
    assert why in text
