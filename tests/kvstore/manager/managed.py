"""Managers of fake nodes (``tests/kvstore/manager/fake_node.py``), as objects and as a program."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from cluster_manager import ClusterManager, ManagerError
from tests.support.processes.cluster import WAIT_TIMEOUT_S
from tests.support.program import ROOT

FAKE_NODE = Path(__file__).with_name("fake_node.py")


class FakeTimeoutClock:
    """A clock for a manager: its time is up as soon as it waits for ``what``.

    With ``is_interrupted`` somebody presses Ctrl-C at that moment instead.
    """

    def __init__(self, what: str, is_interrupted: bool = False) -> None:
        self._what = what
        self._ahead_s = 0.0
        self.error = KeyboardInterrupt if is_interrupted else ManagerError

    def __call__(self) -> float:
        return time.monotonic() + self._ahead_s

    def progress(self, waiting: str) -> None:
        """Pass this method to the manager as its ``progress``."""
        if self._what in waiting:
            if self.error is KeyboardInterrupt:
                raise KeyboardInterrupt
            self._ahead_s += 3600


class Cluster(ClusterManager):
    """A manager of fake nodes that keeps its reports."""

    def __init__(self, data_dir: Path, nodes: int | None = 3, base_port: int | None = None, **more):
        more = {"server_script": FAKE_NODE, "start_timeout_s": WAIT_TIMEOUT_S, **more}
        super().__init__(nodes, base_port, data_dir, more.pop("server_args", None), **more)
        self.output_lines: list[str] = []

    @property
    def base_port(self) -> int:
        return self.nodes[0].port

    @property
    def layout_args(self) -> tuple[object, ...]:
        """The arguments that the program needs before the cluster is bootstrapped."""
        return (
            *("--nodes", len(self.nodes), "--base-port", self.base_port),
            *("--data-dir", self.data_dir),
        )

    def begin(self) -> list[str]:
        """Start the nodes; the reports of this start."""
        self.output_lines.clear()
        self.start(self.output_lines.append)
        return self.output_lines

    def end(self) -> list[str]:
        self.output_lines.clear()
        self.stop(self.output_lines.append)
        return self.output_lines

    def running(self) -> list[str]:
        return [node.node_id for node in self.nodes if self._processes.find(node)]

    def argv(self, node_id: str) -> list[list[str]]:
        """The arguments of each start of the node, from its log."""
        log = self.node(node_id).log
        lines = log.read_text().splitlines() if log.exists() else []
        return [line.split()[1:] for line in lines if line.startswith("started:")]

    def recorded(self) -> dict[str, object]:
        record: dict[str, object] = json.loads((self.data_dir / "cluster.json").read_text())
        return record

    def cluster_id(self) -> str:
        return str(self.recorded()["cluster_id"])


@contextmanager
def managers(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Cluster]]:
    """Makes managers of ``directory/data``. In the end their nodes are stopped."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    made: list[Cluster] = []

    def make(**more) -> Cluster:
        made.append(Cluster(directory / "data", **more))
        return made[-1]

    yield make
    for cluster in made:
        with suppress(ManagerError):  # a test may have damaged the record
            cluster.status()  # reads which nodes there are by now
        for node_id in cluster.running():
            cluster.kill_node(node_id)


def command(*argv: object) -> list[str]:
    """The command line of the manager, with fake nodes."""
    code = (
        "import signal, sys; from pathlib import Path; import cluster_manager;"
        # If the tests run in the background of a shell, SIGINT is ignored, and children inherit
        # that.
        "signal.signal(signal.SIGINT, signal.default_int_handler);"
        f"sys.exit(cluster_manager.main(sys.argv[1:], Path({str(FAKE_NODE)!r})))"
    )
    return [sys.executable, "-c", code, *map(str, argv)]


def run(*argv: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command(*argv), capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False
    )
