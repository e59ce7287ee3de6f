"""Starts nodes as forks of a process that has already imported the server, to save startup time.

Rule 1: only the current server is forked. Other programs get a new Python, and so does a node
whose test has set one of ``_STARTUP_VARIABLES``, or whose system lacks Linux' ``/proc``.
Rule 2: each node id has its own fork server. The nodes of a cluster then hash strings differently,
so a result that depends on the order of a set still makes their states diverge.
Rule 3: a fork has a node's command line, by which the manager recognizes it.

The fork server is ``node_fork_server.py``.
"""

import atexit
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

from kvstore.manager.local_node_registry import node_environment
from kvstore.manager.manager import SERVER_SCRIPT

COMMAND_BYTES_MAX: Final = 2000
_PROGRAM: Final = Path(__file__).with_name("node_fork_server.py")
# Prefixes of the environment variables that Python, ld.so, libc and the server read at startup.
_STARTUP_VARIABLES: Final = ("PYTHON", "LD_", "MALLOC_", "LANG", "LC_", "KV_")


def _startup_variables(environ: Mapping[str, str]) -> dict[str, str]:
    variables = {
        name: text for name, text in environ.items() if name.startswith(_STARTUP_VARIABLES)
    }
    variables.pop("PYTHONDONTWRITEBYTECODE", None)  # as ``tests/conftest.py`` does
    return {name: text for name, text in variables.items() if not name.startswith("KV_TEST_")}


_AT_FIRST: Final = _startup_variables(node_environment())


class _ForkServer:
    """The handle to one fork server. Any thread may use it."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.process = subprocess.Popen(
            # The spaces reserve room for the forks to write their own command lines.
            [sys.executable, "-P", _PROGRAM, SERVER_SCRIPT, " " * COMMAND_BYTES_MAX],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environ,
            text=True,
            start_new_session=True,
        )
        self._lock = threading.Lock()  # guards the pipes
        atexit.register(self.process.communicate, "\n")

    def call(self, *request: object) -> Any:
        assert self.process.stdin and self.process.stdout
        with self._lock:
            self.process.stdin.write(json.dumps(request) + "\n")
            self.process.stdin.flush()
            reply = self.process.stdout.readline()
        assert reply, "the fork server has died: see stderr for the reason"
        return json.loads(reply)


class ForkedNode(psutil.Process):
    """A forked node, with the part of the ``psutil.Popen`` interface that the manager uses."""

    def __init__(self, server: _ForkServer, pid: int) -> None:
        super().__init__(pid)
        self._server = server
        self._exit_status: int | None = None

    def poll(self) -> int | None:
        """Return the exit status, or None while the node runs."""
        if self._exit_status is None:
            self._exit_status = self._server.call("poll", self.pid)
        return self._exit_status

    def wait(self, timeout: float | None = None) -> int:
        """Poll for the exit status. psutil would hang, as only the fork server reaps the node."""
        began_s = time.monotonic()
        while (status := self.poll()) is None:
            if timeout is not None and time.monotonic() - began_s >= timeout:
                raise psutil.TimeoutExpired(timeout, self.pid)
            time.sleep(0.005)
        return status


_servers: Final[dict[str, _ForkServer]] = {}  # keyed by the command-line flag with the node's id
_servers_lock: Final = threading.Lock()


def fork_server_pids() -> set[int]:
    """Return the pids of the fork servers, which run until this process exits."""
    return {server.process.pid for server in list(_servers.values())}


def spawn_node(command: Sequence[str], **options: Any) -> ForkedNode | psutil.Popen:
    """Start a node for ``ClusterManager``: as a fork if possible, else as a new process."""
    can_fork = (
        [*command[:2]] == [sys.executable, str(SERVER_SCRIPT)]
        and _startup_variables(options["env"]) == _AT_FIRST
        and len(os.fsencode(" ".join(command))) < COMMAND_BYTES_MAX
        and Path("/proc/self/stat").exists()
    )
    if not can_fork:
        return psutil.Popen(command, **options)
    name = next(flag for flag in command if flag.startswith("--node-id="))
    with _servers_lock:
        if name not in _servers:
            _servers[name] = _ForkServer(options["env"])
    server, log = _servers[name], os.path.abspath(options["stdout"].name)
    pid = server.call("fork", command, options["env"], os.getcwd(), log)
    return ForkedNode(server, pid)
