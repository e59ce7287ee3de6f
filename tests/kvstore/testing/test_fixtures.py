"""The pytest plugin, tested in a separate pytest run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.program import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def run_pytest(directory: Path, tests: str) -> str:
    (directory / "test_application.py").write_text(tests)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "kvstore.testing"],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    ).stdout


def test_loading_the_pytest_plugin_does_not_import_the_server_or_client(tmp_path: Path) -> None:
    tests = """
import sys

def test_modules():
    assert {name for name in sys.modules if name.startswith(("kv", "raft"))} == {
        "kvstore", "kvstore.startup", "kvstore.testing", "kvstore.testing.fixtures"
    }
"""
    output = run_pytest(tmp_path, tests)

    assert "1 passed" in output, output


def test_node_fixture_shows_the_server_log_when_a_test_fails(
    tmp_path: Path,
) -> None:
    pytest.importorskip("lupa")
    tests = """
import hashlib, pytest, redis

@pytest.fixture(scope="session")
def kv_server_args():
    return ["--databases", "20"]

@pytest.fixture(scope="session")
def r(kv_session_node):
    return redis.Redis.from_url(kv_session_node.url + "/19")

@pytest.mark.parametrize("attempt", range(2))
def test_empty(kv_node, r, attempt):
    assert r.incr("n") == 1
    assert r.script_exists(hashlib.sha1(b"return 1").hexdigest()) == [False]
    r.script_load("return 1")
    r.function_load("#!lua name=lib\\nredis.register_function('f', function() return 1 end)")

def test_fails(kv_node):
    assert False
"""
    output = run_pytest(tmp_path, tests)

    assert "1 failed, 2 passed" in output, output
    assert output.count("Captured kv_node log") == 1
    assert output.count("starting version=") == 1
