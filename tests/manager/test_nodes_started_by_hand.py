"""The manager treats nodes that were started by hand in its data directory as its own."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.manager.ports import find_free_ports
from tests.support.cluster import STEADY_TIMERS, WAIT_TIMEOUT_S, Process
from tests.support.program import ROOT


def run(*argv: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, ROOT / "cluster_manager.py", *map(str, argv)]
    return subprocess.run(command, capture_output=True, text=True, timeout=2 * WAIT_TIMEOUT_S)


@pytest.mark.cluster
def test_status_shows_them_stop_stops_them_and_start_resumes_them(tmp_path: Path) -> None:
    ports = find_free_ports(3)
    here = "--base-port", ports[0], "--data-dir", tmp_path / "data"
    with ExitStack() as stack:
        nodes = []
        for number, port in enumerate(ports, 1):
            flags = (
                "--node-id",
                f"node{number}",
                "--port",
                str(port),
                "--join",
                f"127.0.0.1:{ports[0]}",
            )
            nodes.append(Process(tmp_path, *flags, *STEADY_TIMERS, *["--primary"] * (number == 1)))
            stack.callback(nodes[-1].popen.kill)
        stack.callback(run, "--action", "stop", *here)

        assert "Healthy: node1 is primary" in run("--action", "status", "--wait", *here).stdout
        before = json.loads(run("--action", "status", "--json", *here).stdout)
        assert [each["pid"] for each in before["nodes"]] == [each.popen.pid for each in nodes]
        assert all(each["memory_bytes"] for each in before["nodes"])
        assert (
            run("--action", "stop", "--base-port", ports[0], "--data-dir", tmp_path).returncode == 1
        )
        assert [each.popen.poll() for each in nodes] == [None] * 3

        assert run("--action", "stop", *here).returncode == 0
        assert [each.exit_status() for each in nodes] == [0] * 3

        assert run("--action", "start", *here, "--", *STEADY_TIMERS).returncode == 0
        after = json.loads(run("--action", "status", "--json", *here).stdout)
        assert (after["healthy"], after["cluster_id"]) == (True, before["cluster_id"])
