"""The supervisor: a process that owns a test cluster's nodes, relays and directory.

Rule 1: when the test process closes the cluster or dies, the supervisor kills the nodes, waits for
their Lua workers, and deletes their files. It has its own session, so neither Ctrl-C nor a signal
to the tests' process group ends it first.
Rule 2: the nodes' traffic never passes through the test process, whose GIL, debugger or patched
sockets would cause elections.

The test process uses ``SupervisorProcess``. It sends each call of a ``Supervisor`` method as a line
of JSON, ``[number, method, argument...]``, and reads ``[number, result]``.
"""

import fcntl
import io
import json
import os
import selectors
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvstore.testing.relay import Relays
from raft.util.json_input import parse_json

ROOT: Final = Path(__file__).resolve().parents[2]
POLL_S: Final = 0.05  # how soon the death of a node or of the test process is noticed
WORKER_EXIT_S: Final = 10.0


class ClusterError(RuntimeError):
    """A test cluster did not start or recover."""


class SupervisorProcess:
    """The test process's handle to a supervisor. Any thread may use it."""

    def __init__(self) -> None:
        self._owner_pid = os.getpid()
        # Remove the KV_ variables. They are meant for the application's real cluster, and would
        # configure the test nodes.
        left_out = ("KV_", "REDIS_PASS", "VALKEY_PASS", "KEYDB_PASS", "DFLY_")
        env = {name: text for name, text in os.environ.items() if not name.startswith(left_out)}
        self._process = subprocess.Popen(
            [sys.executable, "-m", "kvstore.testing.supervisor", str(self._owner_pid)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
            # Clear PYTHONSAFEPATH, which would keep ``python -m`` from finding the package in
            # ``cwd``.
            env=env | {"PYTHONSAFEPATH": ""},
            start_new_session=True,
        )
        self._lock = threading.Lock()  # guards the pipes and _calls
        self._calls = 0
        self.directory = Path(self.call("directory"))

    def call(self, method: str, *args: object) -> Any:
        """Call a method of ``Supervisor`` in the supervisor process, and return its result."""
        assert self._process.stdin and self._process.stdout
        with self._lock, suppress(BrokenPipeError):
            self._calls += 1
            self._process.stdin.write(_encode(self._calls, method, *args))
            self._process.stdin.flush()
            # Skip stale replies, which are left in the pipe when a test's timeout interrupts a
            # call.
            for number, result in map(_decode, self._process.stdout):
                if number == self._calls:
                    return result
        raise ClusterError("the cluster's supervisor process has died: see stderr for the reason")

    def close(self) -> None:
        """Stop the supervisor, and wait until all its processes and files are gone."""
        if os.getpid() != self._owner_pid:
            return  # a forked child must not stop its parent's cluster
        self._process.communicate(b"\n")
        # If a signal has killed the supervisor, it could not clean up, so do that here.
        if self._process.returncode < 0:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal.SIGKILL)
            _await_nodes_and_workers(self.directory)
            shutil.rmtree(self.directory, ignore_errors=True)


class Supervisor:
    """Starts and signals the nodes. Only the main thread uses it."""

    def __init__(self) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="kv-testing-"))
        # Maps each node's name to its most recently started process.
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._relays = Relays()

    # ---- Calls from the test process ----

    def directory(self) -> str:
        return str(self._directory)

    def start(self, name: str, argv: list[str], relay_port: int, peer_port: int) -> int | None:
        """Start a node; returns its pid, or None if the port of its relay is in use."""
        try:
            self._relays.open(name, relay_port, peer_port)
        except OSError:
            return None
        with (self._directory / f"{name}.log").open("ab") as log:
            # Lock the log file. The node and its child processes inherit the file as stderr, so the
            # lock is released only when all of them have exited. The cleanup waits for that.
            fcntl.flock(log, fcntl.LOCK_SH)
            self._processes[name] = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self._directory
            )
        return self._processes[name].pid

    def kill(self, name: str) -> None:
        # First close the TCP proxy (relay) in front of the node. Peers reconnect as soon as the
        # node dies, and must get "connection refused".
        self._relays.close(name)
        self._processes[name].kill()
        self._processes[name].wait()

    def freeze(self, name: str) -> None:
        """Stop a node, and return when all of its threads stand still."""
        process = self._processes[name]
        process.send_signal(signal.SIGSTOP)
        with suppress(ChildProcessError):  # it has exited
            os.waitpid(process.pid, os.WUNTRACED)

    def resume(self, name: str) -> None:
        self._processes[name].send_signal(signal.SIGCONT)

    def isolate(self, names: list[str]) -> None:
        self._relays.isolate(names)

    def exit_statuses(self) -> dict[str, int]:
        """Return the exit status of each node that has ended, by name.

        Also closes the TCP proxy (relay) in front of each such node.
        """
        statuses = {
            name: status
            for name, process in self._processes.items()
            if (status := process.poll()) is not None
        }
        for name in statuses:
            self._relays.close(name)
        return statuses

    # ---- Life cycle ----

    def serve(self, parent_pid: int) -> None:
        """Answer calls and accept connections until the test process is done or dead."""
        # Read stdin unbuffered. Otherwise a request could sit in Python's buffer, where the
        # selector does not see it.
        stdin = io.FileIO(0, closefd=False)
        # Watch the parent's pid. EOF on stdin is not enough, because a fork of the test process may
        # keep the pipe open.
        while os.getppid() == parent_pid:
            self.exit_statuses()
            with selectors.PollSelector() as selector:
                selector.register(stdin, selectors.EVENT_READ)
                for listener in self._relays.listeners:
                    selector.register(listener, selectors.EVENT_READ)
                ready = [key.fileobj for key, _ in selector.select(POLL_S)]
            for listener in self._relays.listeners:
                if listener in ready:
                    self._relays.accept(listener)
            if stdin in ready:
                if not (line := stdin.readline().strip()):
                    return
                number, method, *args = _decode(line)
                os.write(sys.stdout.fileno(), _encode(number, getattr(self, method)(*args)))

    def clean_up(self) -> None:
        for name in self._processes:
            self.kill(name)
        _await_nodes_and_workers(self._directory)
        shutil.rmtree(self._directory, ignore_errors=True)


def _await_nodes_and_workers(directory: Path) -> None:
    """Wait until all nodes and their Lua workers have exited, and so unlocked their log files.

    A worker is not in the node's process group, so it is not killed, but exits after its node.
    """
    until_s = time.monotonic() + WORKER_EXIT_S
    for path in directory.glob("*.log"):
        with path.open("rb") as log:
            while time.monotonic() < until_s:
                with suppress(BlockingIOError):
                    fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                time.sleep(0.005)


def _encode(*items: object) -> bytes:
    return f"{json.dumps(items)}\n".encode()


def _decode(line: bytes) -> Any:
    return parse_json(line)


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    supervisor = Supervisor()
    try:
        with suppress(BrokenPipeError):
            supervisor.serve(int(sys.argv[1]))
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        supervisor.clean_up()


if __name__ == "__main__":
    main()
