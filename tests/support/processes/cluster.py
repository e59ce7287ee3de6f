"""A real cluster for the tests: server processes on free ports, in a directory of its own.

Rule 1: nothing outlives the ``with`` block. Every node is killed, and its directory is removed.
Rule 2: a wait is a condition with a deadline (``eventually``), never a sleep. If it fails, it shows
the last lines of the nodes' logs.

Nodes are started and killed through ``kvstore/manager/manager.py``, which has its own tests. Used by
``test_replication.py`` and ``tests/kvstore/node/connections/test_server.py``.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

import psutil

from cluster_manager import ClusterManager
from kvstore.client import KVStoreClient
from kvstore.manager.local_node_registry import LocalNode
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import ReplyParser, encode_request
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError
from tests.raft.support.waits import WAIT_TIMEOUT_S as WAIT_TIMEOUT_S
from tests.raft.support.waits import eventually as eventually
from tests.support.processes.node_forks import spawn_node

# A parsed JSON reply of the plain-text protocol.
Answer = dict[str, Any]

ANSWER_S: Final = 30.0
# The clients' timeout. A client tries another node after a third of this time without a reply.
CLIENT_S: Final = 30.0
# For tests that are not about elections: the primary keeps its role even if a busy machine stalls
# it for seconds. A killed primary is still replaced at once.
STEADY_TIMERS: Final = (
    *("--heartbeat-interval", "0.2", "--election-timeout", "4-5"),
    *("--early-failover", "no"),
)
# For tests that wait for an election timeout. They must tolerate extra elections under load.
SHORT_TIMERS: Final = ("--heartbeat-interval", "0.2", "--election-timeout", "1.0-1.6")
# No election timeout passes while a test waits. Early failover still replaces a silent primary.
ENDLESS_TIMERS: Final = ("--heartbeat-interval", "0.2", "--election-timeout", "600-900")
# The primary stays for as long as its process lives.
NO_ELECTIONS: Final = (*ENDLESS_TIMERS, "--early-failover", "no")


def _is_suspended(pid: int) -> bool:
    """Return whether all threads of a process have stopped, which can lag behind SIGSTOP."""
    try:
        stats = [file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/stat")]
    except FileNotFoundError, ProcessLookupError:
        return False  # a thread has just ended
    return all(stat.rpartition(")")[2].split()[0] == "T" for stat in stats)


# ---- Clients for both protocols ----------------------------------------------------------------


class _Connection:
    def __init__(self, address: tuple[str, int], timeout_s: float = ANSWER_S) -> None:
        self.sock = socket.create_connection(address, timeout=timeout_s)

    def close(self) -> None:
        self.sock.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class LineConnection(_Connection):
    """A connection that speaks the plain-text protocol, as a person with ``nc`` does."""

    def __init__(self, address: tuple[str, int], timeout_s: float = ANSWER_S) -> None:
        super().__init__(address, timeout_s)
        self._lines = self.sock.makefile("rb")

    def send(self, *lines: str) -> None:
        """Send without waiting for the answers."""
        self.sock.sendall("".join(f"{line}\n" for line in lines).encode())

    def answer(self) -> Answer | None:
        """Return the next answer, or None if the connection has closed."""
        try:
            line = self._lines.readline()
        except ConnectionError:
            return None
        if not line.endswith(b"\n"):
            return None
        answer: Answer = json.loads(line)
        return answer

    def ask(self, line: str) -> Answer:
        """Send a line and return its answer. Raise ConnectionError if the connection closes."""
        self.send(line)
        answer = self.answer()
        if answer is None:
            raise ConnectionResetError("closed instead of an answer")
        return answer

    def close(self) -> None:
        self._lines.close()
        super().close()


class RespConnection(_Connection):
    """A Redis client that follows no redirects."""

    def __init__(self, address: tuple[str, int], timeout_s: float = ANSWER_S) -> None:
        super().__init__(address, timeout_s)
        self._parser = ReplyParser()

    def send(self, *argv: str | bytes) -> None:
        """Send one request without waiting for its reply."""
        args = [arg.encode() if isinstance(arg, str) else arg for arg in argv]
        self.sock.sendall(encode_request(args))

    def replies(self) -> Iterator[Reply]:
        """Yield replies until the node closes the connection."""
        while data := self.sock.recv(65536):
            self._parser.feed(data)
            yield from self._parser.take()

    def ask(self, *argv: str | bytes) -> Reply:
        """Send a request and return its reply, even if that is an error."""
        self.send(*argv)
        for reply in self.replies():
            return reply
        raise ConnectionResetError("closed instead of a reply")


def ask(address: tuple[str, int], line: str, timeout_s: float = ANSWER_S) -> Answer:
    """Send a plain-text command on a new connection, and return the answer."""
    with LineConnection(address, timeout_s) as connection:
        return connection.ask(line)


# ---- One process -------------------------------------------------------------------------------


class Process:
    """A ``kv_store_server.py`` process whose output goes to a file.

    ``through`` is a wrapper command to run it with, such as ``unshare``.
    """

    def __init__(
        self, directory: Path, *flags: str, through: Sequence[str] = (), **env: str
    ) -> None:
        self._output = directory / f"output{time.monotonic_ns()}"
        with self._output.open("wb") as file:
            self.popen = subprocess.Popen(
                [*through, sys.executable, str(SERVER_SCRIPT), *flags],
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                cwd=directory,
                env={**os.environ, **env},
            )

    @property
    def output(self) -> str:
        return self._output.read_text()

    def await_output(self, text: str) -> None:
        eventually(lambda: text in self.output, f"it says {text!r}", explain=lambda: self.output)

    def exit_status(self, within_s: float = WAIT_TIMEOUT_S) -> int:
        """Wait until the process exits, and return its exit status."""
        return self.popen.wait(within_s)


class SingleNode(Process):
    """A server process that founds a one-node cluster, unless ``founds`` is false."""

    def __init__(
        self, directory: Path, port: int, *flags: str, founds: bool = True, **more: Any
    ) -> None:
        self.directory = directory / "data" / "node1"
        self.address = ("127.0.0.1", port)
        # With its own address in --join, the node does not look for a cluster on the default ports.
        own = (f"--port={port}", f"--join=127.0.0.1:{port}", *SHORT_TIMERS)
        super().__init__(directory, *own, *(["--primary"] if founds else []), *flags, **more)

    def serves(self) -> None:
        """Wait until the node is the primary, and check that it accepts a write."""
        self.await_output("role=LEADER")
        self.await_output("serving")
        assert ask(self.address, "SET k 1")["status"] == "OK"

    def kill(self) -> None:
        self.popen.kill()
        self.popen.wait()

    def stop(self) -> int:
        self.popen.terminate()
        return self.exit_status()


# ---- The cluster -------------------------------------------------------------------------------


class Cluster:
    """A cluster of server processes. All nodes are voters when the ``with`` block begins."""

    def __init__(
        self,
        *server_args: str,
        nodes: int = 3,
        witness: bool = False,
        server_script: Path = SERVER_SCRIPT,
        forks: bool = True,
    ) -> None:
        """With ``witness``, the last node is a witness.

        Tests of startup or of a node's memory turn off ``forks``: see ``node_forks.py``.
        """
        self.directory = Path(tempfile.mkdtemp(prefix="kv-cluster-"))
        self.manager = ClusterManager(
            nodes,
            None,
            self.directory / "data",
            server_args,
            witness=witness,
            spawn=spawn_node if forks else psutil.Popen,
            server_script=server_script,
            start_timeout_s=WAIT_TIMEOUT_S,
            stop_timeout_s=WAIT_TIMEOUT_S,
        )
        self._suspended: set[str] = set()

    def __enter__(self) -> Self:
        try:
            self.heal()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill all nodes at once, and delete the data."""
        self.kill_if_running(*self.node_ids)
        for node in self.manager.nodes:
            node.clean_up()
        shutil.rmtree(self.directory)

    # ---- Faults and repair ----

    def heal(self) -> None:
        """Start all nodes that are down, and wait until all vote and have caught up."""
        for node_id in tuple(self._suspended):
            self.resume(node_id)
        self.manager.start(report=lambda line: None)

    def kill(self, *node_ids: str) -> None:
        """Kill the nodes with SIGKILL."""
        for node_id in node_ids:
            self._suspended.discard(node_id)
            self.manager.kill_node(node_id)

    def kill_if_running(self, *node_ids: str) -> None:
        """Like ``kill``, for nodes that may be down, or may exit by themselves at this moment."""
        for node_id in node_ids:
            with suppress(ManagerError):
                self.kill(node_id)

    def leave_alone(self, node_id: str) -> None:
        """Kill all other nodes, the primary last, so that ``node_id`` can't win an election.

        If it won, it would soon step down again and close its clients' connections.
        """
        primary = self.primary()
        self.kill(*self.others(node_id, primary), primary)

    def start(self, *node_ids: str) -> None:
        """Start stopped nodes, without waiting for them to be ready."""
        for node_id in node_ids:
            self.manager.start_node(node_id)

    def run_program(self, server_script: Path) -> None:
        """Run this program in all nodes that are started from now on."""
        self.manager.server_script = server_script

    def suspend(self, *node_ids: str) -> None:
        """Send SIGSTOP, and wait until the nodes have stopped. Their connections stay open."""
        for node_id in node_ids:
            self._suspended.add(node_id)
            self.manager.suspend(node_id)
        for node_id in node_ids:
            process = self.process(node_id)
            assert process is not None
            eventually(partial(_is_suspended, process.pid), f"{node_id} stands still")

    def resume(self, *node_ids: str) -> None:
        for node_id in node_ids:
            self._suspended.discard(node_id)
            self.manager.resume(node_id)

    # ---- What there is ----

    @property
    def node_ids(self) -> tuple[str, ...]:
        return tuple(node.node_id for node in self.manager.nodes)

    def node(self, node_id: str) -> LocalNode:
        return self.manager.node(node_id)

    def address(self, node_id: str) -> Address:
        return self.manager.node(node_id).address

    def process(self, node_id: str) -> psutil.Process | None:
        """Return the node's process, or None if the node is not running."""
        return self.manager._processes.find(self.node(node_id))

    def client(self, timeout_s: float = CLIENT_S) -> KVStoreClient:
        """Return a client that knows all nodes and retries through failovers."""
        return KVStoreClient(map(str, self.manager.addresses), timeout_s=timeout_s)

    def ask(self, node_id: str, line: str) -> Answer:
        return ask(self.address(node_id), line)

    def resp(self, node_id: str) -> RespConnection:
        return RespConnection(self.address(node_id))

    def status(self, node_id: str) -> Answer | None:
        """Return the node's STATUS, or None if it does not answer within two seconds."""
        try:
            return ask(self.address(node_id), "STATUS", timeout_s=2.0)
        except OSError:
            return None

    def others(self, *node_ids: str) -> list[str]:
        return [node_id for node_id in self.node_ids if node_id not in node_ids]

    def primary(self, among: Sequence[str] = (), within_s: float = WAIT_TIMEOUT_S) -> str:
        """Wait for a primary that serves reads, optionally one of ``among``. Return its id."""

        def leads() -> str | None:
            for node_id in among or self.node_ids:
                status = self.status(node_id)
                if status and status["role"] == "PRIMARY" and self._answers(node_id):
                    return node_id
            return None

        return self.eventually(leads, "one node is primary", within_s)

    def _answers(self, node_id: str) -> bool:
        # A deposed primary may not know it yet. A read makes it confirm its leadership.
        try:
            return bool(self.ask(node_id, "GET is-there-a-primary")["status"] == "NOT_FOUND")
        except OSError:
            return False

    def secondaries(self) -> list[str]:
        return self.others(self.primary())

    def await_in_sync(
        self, node_ids: Sequence[str] = (), within_s: float = WAIT_TIMEOUT_S
    ) -> Answer:
        """Wait until the nodes have applied the same index. Fails if their states differ then."""

        def caught_up() -> list[Answer] | None:
            seen = [self.status(node_id) for node_id in node_ids or self.node_ids]
            statuses = [status for status in seen if status is not None]
            caught_up = len({status["applied_index"] for status in statuses}) == 1
            return statuses if caught_up and len(statuses) == len(seen) else None

        statuses = self.eventually(caught_up, "all nodes have applied the same index", within_s)
        hashes = {s["node_id"]: s["state_hash"] for s in statuses if s["role"] != "WITNESS"}
        assert len(set(hashes.values())) == 1, f"equal index, but different states: {hashes}"
        return statuses[0]

    def eventually[T](
        self, condition: Callable[[], T | None], what: str, within_s: float = WAIT_TIMEOUT_S
    ) -> T:
        """Wait for ``condition``. A failure shows the last lines of the nodes' logs."""
        return eventually(condition, what, within_s, self.describe)

    def describe(self) -> str:
        """Return the last lines of each node's log."""
        parts = []
        for node in self.manager.nodes:
            lines = node.log.read_text(errors="replace").splitlines() if node.log.exists() else []
            parts.append("\n    ".join([f"{node.node_id}:", *lines[-15:]]))
        return "\n".join(parts)


class TermWatch:
    """Polls every node's STATUS, and records which node led in which term."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stop = threading.Event()
        self.terms: dict[str, list[int]] = {node_id: [] for node_id in cluster.node_ids}
        self.primaries: dict[int, dict[str, float]] = {}  # term -> node id -> first seen as primary
        # One thread for each node, because one node may hang.
        self._threads = [
            threading.Thread(target=self._watch, args=(node_id,), name=f"watch-{node_id}")
            for node_id in cluster.node_ids
        ]

    def _watch(self, node_id: str) -> None:
        while not self._stop.wait(0.02):
            status = self._cluster.status(node_id)
            if status is None:
                continue
            self.terms[node_id].append(status["term"])
            if status["role"] == "PRIMARY":
                seen = self.primaries.setdefault(status["term"], {})
                seen.setdefault(node_id, time.monotonic())

    def problems(self) -> list[str]:
        """Describe each term that had more than one primary, which Raft forbids."""
        twice = {term: seen for term, seen in self.primaries.items() if len(seen) > 1}
        return [f"term {term} had the primaries {sorted(seen)}" for term, seen in twice.items()]

    def await_primary(self) -> str:
        """Wait until the current primary's term is recorded, and return the primary's id."""
        node_id = self._cluster.primary()
        term = self._cluster.ask(node_id, "STATUS")["term"]
        self._cluster.eventually(lambda: term in self.primaries, f"term {term} is noted")
        return node_id

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
