"""Runs the examples in the library's README, with nothing but a copy of ``raft/`` beside them."""

import json
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

import raft
from tests.raft.support.keys import Keys
from tests.raft.support.ports import find_free_ports
from tests.raft.support.root import ROOT
from tests.raft.support.waits import eventually

README = (ROOT / "raft" / "README.md").read_text()
COUNTER, ONCE, WITH_TLS, USERS_TEST = re.findall(
    r"^```python\n(.*?)^```$", README, re.MULTILINE | re.DOTALL
)


class Counters:
    """Runs the README's counter program as three processes, each logging to its own file."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        shutil.copytree(ROOT / "raft", directory / "raft")
        (directory / "counter.py").write_text(COUNTER)
        self.ports = [str(port) for port in find_free_ports(3)]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, port: str, *others: str) -> None:
        # -E and -s keep PYTHONPATH and the user's site-packages off the import path.
        command = [sys.executable, "-Es", "counter.py", port, *others]
        with (self.directory / f"{port}.log").open("ab") as output:
            self.processes[port] = subprocess.Popen(
                command, cwd=self.directory, stdout=output, stderr=output
            )

    def kill(self, port: str) -> None:
        """Kill the node with SIGKILL, so that it has no chance to save anything."""
        process = self.processes.pop(port)
        process.send_signal(signal.SIGKILL)
        process.wait()

    def says(self, port: str) -> str:
        return (self.directory / f"{port}.log").read_text()

    def leader(self, above: int = 0) -> tuple[str, int]:
        """Return the leader's port and count, once it has three voters and a count > ``above``."""

        def found() -> tuple[str, int] | None:
            for port in self.processes:
                counts = re.findall(
                    rf"^{port} leads, 3 voters: (\d+)$", self.says(port), re.MULTILINE
                )
                if counts and int(counts[-1]) > above:
                    return port, int(counts[-1])
            return None

        return eventually(found, "a leader counts on")

    def count_at(self, port: str) -> int:
        """Return the last count that this node has printed."""
        return int((re.findall(r"voters: (\d+)", self.says(port)) or ["0"])[-1])


@pytest.fixture
def counters(tmp_path: Path) -> Iterator[Counters]:
    counters = Counters(tmp_path)
    yield counters
    for port in list(counters.processes):
        counters.kill(port)


@pytest.mark.cluster
@pytest.mark.acceptance
def test_readme_counter_example_keeps_counting_when_leaders_are_killed(counters: Counters) -> None:
    """No count is printed twice, and a restarted node catches up."""
    first, *others = counters.ports
    for port in others:
        counters.start(port)
    counters.start(first, *others)
    leader, count = counters.leader()

    counters.kill(leader)
    second, count = counters.leader(above=count)
    counters.start(leader)
    counters.kill(second)
    _, count = counters.leader(above=count)
    counters.start(second)

    eventually(lambda: counters.count_at(second) >= count, "the one that came back catches up")
    text = "\n".join(map(counters.says, counters.ports))
    counts = re.findall(r"voters: (\d+)$", text, re.MULTILINE)
    assert len(set(counts)) == len(counts)


@pytest.mark.slow
def test_example_test_shown_in_the_readme_passes() -> None:
    names: dict[str, Any] = {}
    exec(COUNTER.partition("port, *others")[0] + USERS_TEST, names)

    names["test_count_survives_a_partition_and_a_crash"]()


@pytest.mark.cluster
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_readme_openssl_commands_produce_working_peer_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (commands,) = re.findall(r"^```bash\n(openssl.*?)^```$", README, re.MULTILINE | re.DOTALL)
    subprocess.run(["sh", "-ec", commands], cwd=tmp_path, check=True, capture_output=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFT_SECRET", "ours")
    addresses = [f"127.0.0.1:{port}" for port in find_free_ports(2)]

    def start(address: str, more: str = "") -> raft.Replica:
        names: dict[str, Any] = {"raft": raft, "state": Keys()}
        code = WITH_TLS.replace('"10.0.0.1:7001"', f"{address!r}{more}")
        exec(code.replace('"data"', repr(address)), names)
        return cast("raft.Replica", names["replica"])

    with start(addresses[0], ", found=True") as first, start(addresses[1]) as second:
        first.add_member(addresses[1])
        assert second.wait_for_leader(60.0)
        assert second.propose(b"INCR n") == 1
        assert "certificate" not in second.status().trouble


def test_readme_deduplication_example_applies_a_repeated_command_once() -> None:
    names: dict[str, Any] = {"json": json}
    exec(ONCE, names)
    state = SimpleNamespace(value=0, last={})

    commands = [b'["a", 1, 5]', b'["b", 1, 1]', b'["a", 1, 5]', b'["a", 2, 5]']

    assert [names["apply"](state, command) for command in commands] == [5, 6, 5, 11]
