"""Tests rolling upgrades of programs that use ``raft.Replica``, and upgrades of all nodes at once."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from raft.core.version import PEER_PROTOCOL_MIN
from tests.raft.support.ports import find_free_ports
from tests.raft.support.released import RELEASED, older_tree, sampled
from tests.raft.support.root import ROOT
from tests.raft.support.waits import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

# This program evaluates each input line as a Python expression, and prints the result. Its log is
# kept short, so that snapshots are saved and sent.
PROGRAM: Final = """
import sys
import raft

class Sum(raft.State):
    value = 0
    def apply(self, command):
        self.value += len(command)
        return self.value
    def save(self):
        return b"%d" % self.value
    def load(self, data):
        self.value = int(data)

port, found = sys.argv[1:]
state, config = Sum(), raft.NodeConfig(0.2, 3.0, 4.0, log_bytes_max=100_000)
replica = raft.Replica(port, state, f"127.0.0.1:{port}", found=found == "True", config=config)
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except (raft.RaftError, ValueError) as error:
        print(type(error).__name__, error, flush=True)
"""
LONG_BYTES: Final = 3 << 20
PEERS: Final = [version for version, each in RELEASED.items() if each.protocol >= PEER_PROTOCOL_MIN]
TOO_OLD: Final = [version for version in [*RELEASED][1:] if version not in PEERS]


class Nodes:
    """The processes that run ``PROGRAM``, indexed by node number."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.ports = find_free_ports(4)
        self.running: dict[int, subprocess.Popen[str]] = {}
        self.sum = 0

    def start(self, number: int, tree: Path) -> None:
        self.running[number] = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, str(self.ports[number]), str(number == 0)],
            cwd=self._directory,
            env={"PYTHONPATH": str(tree)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self.ask(number, "raft.__file__").startswith(str(tree))

    def found(self, tree: Path) -> None:
        """Start a cluster of three voters."""
        for number in range(3):
            self.start(number, tree)
            eventually(lambda: self.add(number) == "None", "it is let in")  # noqa: B023
        eventually(lambda: self.ask(0, "replica.status().voters") == "3", "all vote")

    def kill(self, number: int) -> None:
        with self.running.pop(number) as process:
            process.kill()

    def ask(self, number: int, expression: str) -> str:
        process = self.running[number]
        assert process.stdin is not None
        assert process.stdout is not None
        print(expression, file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    def add(self, number: int) -> str:
        return self.ask(self.leader(), f"replica.add_member('127.0.0.1:{self.ports[number]}')")

    def leader(self) -> int:
        def found() -> list[int]:
            leads = "replica.is_leader and replica.read(lambda: replica.is_leader)"
            return [number for number in self.running if self.ask(number, leads) == "True"]

        return eventually(found, "one leads")[0]

    def propose(self, number: int, size_bytes: int) -> None:
        """Propose a command through this node, and check that all running nodes apply it once."""
        self.sum += size_bytes
        assert self.ask(number, f"replica.propose(bytes({size_bytes}))") == str(self.sum)
        eventually(
            lambda: {self.ask(each, "state.value") for each in self.running} == {str(self.sum)},
            "all have it",
        )


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    nodes = Nodes(tmp_path)
    yield nodes
    for number in list(nodes.running):
        nodes.kill(number)


@pytest.mark.parametrize("version", sampled(PEERS))
def test_rolling_upgrade_from_each_release_of_this_protocol_works(
    nodes: Nodes, tmp_path: Path, version: str
) -> None:
    """Old and new versions must follow each other's leaders, and read each other's snapshots."""
    old = older_tree(tmp_path / "old", version)
    nodes.found(old)

    for number in (1, 0, 2):
        nodes.kill(number)
        leader = nodes.leader()
        last_index = int(nodes.ask(leader, "replica.status().last_index"))
        for size_bytes in (LONG_BYTES, 60_000, 60_000):
            nodes.propose(leader, size_bytes)
        is_dropped = f"replica.status().first_index > {last_index + 1}"
        eventually(lambda: nodes.ask(leader, is_dropped) == "True", "the log is cut")  # noqa: B023
        nodes.start(number, ROOT)
        nodes.propose(leader, 1)
        if number == 1:
            nodes.propose(1, 1)
            nodes.ask(1, "replica.close()")
            nodes.kill(1)
            nodes.start(1, old)
            nodes.propose(leader, 1)
            nodes.kill(1)
            nodes.start(1, ROOT)

    for number in range(3):
        eventually(lambda: nodes.ask(number, "replica._machine.protocol") == "7", "all agree")  # noqa: B023
        nodes.propose(number, LONG_BYTES)
    nodes.start(3, old)
    assert nodes.add(3) == "None"


@pytest.mark.parametrize("version", sampled(TOO_OLD, in_ci=TOO_OLD[:1]))
def test_cluster_of_a_lower_protocol_is_upgraded_all_at_once(
    nodes: Nodes, tmp_path: Path, version: str
) -> None:
    """Two nodes serve without the third, which is refused until it is upgraded too."""
    old = older_tree(tmp_path / "old", version)
    nodes.found(old)
    for size_bytes in (60_000, 60_000, 1):
        nodes.propose(nodes.leader(), size_bytes)
    for number in range(3):
        nodes.kill(number)

    for number in (1, 2):
        nodes.start(number, ROOT)
    for number in (1, 2):
        nodes.propose(number, LONG_BYTES)
    nodes.start(0, old)
    eventually(lambda: "stop all nodes" in nodes.ask(1, "replica.status()"), "it is refused")
    nodes.kill(0)
    nodes.start(0, ROOT)
    nodes.propose(nodes.leader(), 1)

    nodes.start(3, old)
    assert "stop all nodes" in nodes.add(3)
