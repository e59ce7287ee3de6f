"""Helpers that run the manager on fake nodes (``fake_node.py``), as an object or as a program."""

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
    """A manager's clock that jumps past every timeout once the manager reports waiting for
    ``what``.

    With ``is_interrupted``, it simulates Ctrl-C at that moment instead.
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
    """A manager of fake nodes that collects its output in ``output_lines``."""

    def __init__(self, data_dir: Path, nodes: int | None = 3, base_port: int | None = None, **more):
        more = {"server_script": FAKE_NODE, "start_timeout_s": WAIT_TIMEOUT_S, **more}
        super().__init__(nodes, base_port, data_dir, more.pop("server_args", None), **more)
        self.output_lines: list[str] = []

    @property
    def base_port(self) -> int:
        return self.nodes[0].port

    @property
    def layout_args(self) -> tuple[object, ...]:
        """Return the command-line flags that describe this cluster before it has been created."""
        return (
            *("--nodes", len(self.nodes), "--base-port", self.base_port),
            *("--data-dir", self.data_dir),
        )

    def begin(self) -> list[str]:
        """Start the nodes, and return the manager's output."""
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
        """Return the node's arguments at each of its starts, as its log shows them."""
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
    """Yield a factory for managers of ``directory/data``, and kill their nodes afterwards."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    made: list[Cluster] = []

    def make(**more) -> Cluster:
        made.append(Cluster(directory / "data", **more))
        return made[-1]

    yield make
    for cluster in made:
        with suppress(ManagerError):  # A test may have damaged ``cluster.json``.
            cluster.status()  # reloads the list of nodes
        for node_id in cluster.running():
            cluster.kill_node(node_id)


def command(*argv: object) -> list[str]:
    """Return a command line that runs the manager with fake nodes."""
    code = (
        "import signal, sys; from pathlib import Path; import cluster_manager;"
        # A shell's background job ignores SIGINT, and its children inherit that.
        "signal.signal(signal.SIGINT, signal.default_int_handler);"
        f"sys.exit(cluster_manager.main(sys.argv[1:], Path({str(FAKE_NODE)!r})))"
    )
    return [sys.executable, "-c", code, *map(str, argv)]


def run(*argv: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command(*argv), capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False
    )
