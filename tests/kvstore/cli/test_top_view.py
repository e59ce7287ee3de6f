"""``kv-cluster top`` in a terminal of 80 by 24."""

import os
import pty
import re
import subprocess
import sys
import termios

import pytest

from tests.support.in_process.local_cluster import local_cluster
from tests.support.program import ROOT

pytestmark = pytest.mark.slow


def test_kv_cluster_top_shows_problems_and_rates_in_an_80_by_24_terminal(tmp_path):
    with local_cluster(tmp_path, "--max-memory=64mb", nodes=1) as cluster:
        (node,) = cluster.nodes
        client = node.connect()
        client.ask_all(("SET", "k", "v"), ("LPUSH", "k", "v"), ("CLIENT", "PAUSE", "600000"))
        terminal, device = pty.openpty()
        termios.tcsetwinsize(device, (24, 80))
        modes = termios.tcgetattr(device)
        argv = (
            sys.executable,
            ROOT / "cluster_manager.py",
            "top",
            f"--endpoints=127.0.0.1:{node.address[1]}",
        )
        environment = {**os.environ, "TERM": "xterm", "COLUMNS": "80", "LINES": "24"}
        with subprocess.Popen(argv, stdin=device, stdout=device, env=environment) as top:
            try:
                output = b""
                while b"q quits" not in output:
                    output += os.read(terminal, 1 << 16)
                os.write(terminal, b"q")
                assert top.wait() == 0
            finally:
                top.kill()
        assert termios.tcgetattr(device) == modes
        os.close(terminal)
        os.close(device)

    lines = re.sub(r"\x1b\[[\d;?]*\w", "", output.decode()).strip().splitlines()
    assert lines[0].startswith("Degraded: requests hang, because clients are paused.")
    assert len(lines) <= 24
    assert all(word in "\n".join(lines) for word in ("calls/s", "WRONGTYPE", "/10000", "/64M"))
