"""The supervisor: a process that owns a test cluster's nodes, relays and directory.

Rule 1: when the test process closes the cluster or dies, the supervisor kills the nodes, waits for
their Lua workers, and deletes their files. It has its own session, so neither Ctrl-C nor a signal
to the tests' process group ends it first.
Rule 2: the nodes' traffic never passes through the test process, whose GIL, debugger or patched
sockets would cause elections.

It prints its directory. Then each line of stdin is a call of a ``Supervisor`` method, as a JSON
list, and each line of stdout the result. ``cluster.py`` is the caller.
"""

from __future__ import annotations

import fcntl
import json
import os
import selectors
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.testing.relay import Relays

POLL_S: Final = 0.05  # how soon it notices that a node or the test process has died
WORKER_EXIT_S: Final = 10.0


class Supervisor:
    """Starts and signals the nodes. Only the main thread uses it."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="kv-testing-"))
        self._data_dirs: set[str] = set()  # with --in-memory they are outside of the directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}  # by name: the latest one
        self._relays = Relays()

    # ---- Calls from the test process ----

    def start(
        self, name: str, argv: list[str], cwd: str, data_dir: str, relay_port: int, peer_port: int
    ) -> int | None:
        """Start a node; returns its pid, or None if the port of its relay is in use."""
        try:
            self._relays.open(name, relay_port, peer_port)
        except OSError:
            return None
        self._data_dirs.add(data_dir)
        with (self.directory / f"{name}.log").open("ab") as log:
            # The node's children inherit stderr, and with it this lock: see ``_await_workers``.
            fcntl.flock(log, fcntl.LOCK_SH)
            self._processes[name] = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=cwd
            )
        return self._processes[name].pid

    def kill(self, name: str) -> None:
        self._relays.close(name)  # first: a peer dials again as soon as its connection breaks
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
        """The exit status of each node that has ended, by name. Closes their relays."""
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
        _reply(str(self.directory))
        # The end of stdin is not enough: a fork of the test process may keep the pipe open.
        while os.getppid() == parent_pid:
            self.exit_statuses()
            with selectors.PollSelector() as selector:
                for source in (sys.stdin, *self._relays.listeners):
                    selector.register(source, selectors.EVENT_READ)
                ready = [key.fileobj for key, _ in selector.select(POLL_S)]
            for listener in self._relays.listeners:
                if listener in ready:
                    self._relays.accept(listener)
            if sys.stdin in ready:
                if not (line := sys.stdin.readline().strip()):
                    return
                method, *args = json.loads(line)
                _reply(getattr(self, method)(*args))

    def clean_up(self) -> None:
        for name in self._processes:
            self.kill(name)
        self._await_workers()
        for directory in (*self._data_dirs, str(self.directory)):
            shutil.rmtree(directory, ignore_errors=True)

    def _await_workers(self) -> None:
        """Wait for the nodes' children, which have their own sessions and exit with their node."""
        until_s = time.monotonic() + WORKER_EXIT_S
        for path in self.directory.glob("*.log"):
            with path.open("rb") as log:
                while time.monotonic() < until_s:
                    with suppress(BlockingIOError):
                        fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        break
                    time.sleep(0.005)


def _reply(result: object) -> None:
    os.write(sys.stdout.fileno(), f"{json.dumps(result)}\n".encode())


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
