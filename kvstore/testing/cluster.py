"""``Cluster``: real nodes on free ports, which a test can kill, freeze, partition and restart.

Rule 1: no process or file outlives the ``with`` block, or the test process (``supervisor.py``).
Rule 2: a fault is in effect when its method returns. A repair returns when the nodes serve again.
Rule 3: every wait has a deadline, and its error shows the nodes' logs.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Self, TypeVar
from urllib.parse import quote, urlencode

from kvstore.client.login import Login
from kvstore.protocol.parser import quoted
from kvstore.settings.address import Address
from kvstore.settings.config import ConfigError, Settings
from kvstore.settings.parsing import parse_settings
from kvstore.testing.relay import HOST

T = TypeVar("T")

# Below 32,768: from there on Linux gives ports to outgoing connections.
PORTS: Final = range(10_000, 32_768)
# A busy machine may miss four heartbeats without an election. A killed node loses nothing without
# fsync: only a power failure would.
DEFAULT_ARGS: Final = ("--heartbeat-interval=0.2", "--election-timeout=1.0-1.6", "--fsync=no")
WAIT_S: Final = 60.0
REPLY_S: Final = 2.0
POLL_S: Final = 0.02
START_ATTEMPTS: Final = 5
LOG_LINES: Final = 30
_HAS_PRIMARY: Final = "a node is the primary, which needs a majority of the nodes"
_ROOT: Final = Path(__file__).resolve().parents[2]
_LAUNCHER: Final = Path(__file__).with_name("launcher.py")


class ClusterError(RuntimeError):
    """A test cluster did not start or recover."""


class _PortTakenError(ClusterError):
    """Another process has taken a node's port."""


class Node:
    """One server of a ``Cluster``. It keeps its name, ports and data when it is restarted."""

    def __init__(self, name: str, ports: Sequence[int], directory: Path, args: Sequence[str]):
        self.name = name
        self.host = HOST
        self.port, self._peer_port, self._relay_port = ports
        self.pid: int | None = None  # None while it is killed
        self._log_file = directory / f"{name}.log"
        self._args = [
            *(f"--node-id={name}", f"--port={self.port}", f"--data-dir={directory / name}"),
            *(f"--peer-port={self._peer_port}", f"--advertise-peer-port={self._relay_port}"),
            *(f"--cluster-secret-file={directory / 'secret'}", *DEFAULT_ARGS, *args),
        ]
        try:
            self._settings = parse_settings(self._args, {})
        except ConfigError as error:
            raise ClusterError(f"{name} can't start with these args: {error}") from None

    def __repr__(self) -> str:
        return f"<Node {self.name} at {self.host}:{self.port}>"

    @property
    def url(self) -> str:
        """The URL of this node alone, for any Redis client."""
        return _url([self], self._settings)

    @property
    def log(self) -> str:
        """All that the node has logged, also before restarts."""
        return self._log_file.read_text(errors="replace") if self._log_file.exists() else ""

    def _ask(self, command: str) -> dict[str, Any]:
        """The reply to a command in the plain-text protocol; empty if none comes."""
        login = _login(self._settings)
        lines = [*filter(None, [b" ".join(map(quoted, login.words))]), command.encode()]
        with (
            suppress(OSError, ValueError),
            login.connect(Address(HOST, self.port), REPLY_S) as sock,
        ):
            sock.settimeout(REPLY_S)
            sock.sendall(b"".join(line + b"\n" for line in lines))
            received = b""
            while received.count(b"\n") < len(lines) and (data := sock.recv(65536)):
                received += data
            return dict(json.loads(received.rstrip().rpartition(b"\n")[2]))
        return {}


class Cluster:
    """A context manager that runs ``nodes`` servers, named node1, node2 and so on.

    ``args`` are server flags for all nodes, and ``node_args`` further ones by name, such as
    ``{"node3": ["--witness"]}``. Each node takes three free ports out of ``ports``. At first node1
    is the primary. Raises ClusterError if the nodes do not start.
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        ports: Sequence[int] | None = None,
        args: Sequence[str] = (),
        node_args: Mapping[str, Sequence[str]] | None = None,
    ) -> None:
        if nodes < 1:
            raise ValueError(f"a cluster needs at least one node, not {nodes}")
        names = [f"node{number}" for number in range(1, nodes + 1)]
        node_args = node_args or {}
        if unknown := sorted(node_args.keys() - names):
            raise ValueError(f"node_args names {unknown}, but the nodes are {names}")
        if any(isinstance(each, str) for each in (args, *node_args.values())):
            raise TypeError('give server flags as a list, such as ["--max-memory", "64mb"]')
        self._args = {name: [*args, *node_args.get(name, ())] for name in names}
        self._ports = PORTS if ports is None else ports
        self._cwd = os.getcwd()  # for relative paths in the flags
        self.nodes: list[Node] = []
        self._frozen: set[Node] = set()
        self._isolated: set[Node] = set()
        self._resources = ExitStack()
        self._supervisor: subprocess.Popen[bytes] | None = None
        self._call_lock = threading.Lock()  # one call to the supervisor at a time

    def __enter__(self) -> Self:
        attempts_left = START_ATTEMPTS
        while True:
            try:
                self._create()
                return self
            except BaseException as error:
                self.__exit__()
                attempts_left -= 1
                if not (isinstance(error, _PortTakenError) and attempts_left):
                    raise

    def __exit__(self, *error: object) -> None:
        self._resources.close()

    @property
    def url(self) -> str:
        """The URL with all nodes, for ``kvstore.redis``. It has the password and the TLS files."""
        self._check_running()
        return _url(self.nodes, self.nodes[0]._settings)

    def primary(self) -> Node:
        """Wait until a node that is neither frozen nor partitioned is the primary, and return it."""
        name = self._await(self._primary_status, _HAS_PRIMARY)["node_id"]
        return next(node for node in self.nodes if node.name == name)

    def logs(self) -> str:
        """The last lines of each node's log."""
        return "\n".join(
            "\n    ".join([f"{node.name}:", *node.log.splitlines()[-LOG_LINES:]])
            for node in self.nodes
        )

    # ---- Faults ----

    def kill(self, node: Node) -> None:
        """Kill a node with SIGKILL, as in a crash."""
        self._call("kill", node.name)
        node.pid = None
        self._frozen.discard(node)

    def kill_primary(self) -> Node:
        """Kill the primary, and return it."""
        node = self.primary()
        self.kill(node)
        return node

    def freeze(self, node: Node) -> None:
        """Stop a node with SIGSTOP: its connections stay open, and it answers nothing."""
        if node.pid and node not in self._frozen:
            self._call("freeze", node.name)
            self._frozen.add(node)

    def partition(self, node: Node) -> None:
        """Cut off a node from the other nodes. Clients still reach it."""
        self._isolate(self._isolated | {node})

    # ---- Repairs ----

    def restart(self, node: Node) -> None:
        """Kill a node if it runs, and start it with its data and without faults.

        Waits until it has caught up, or, while no majority is up, until it answers.
        """
        self.kill(node)
        self._isolate(self._isolated - {node})
        self._start(node)
        voters = [each for each in self.nodes if not each._settings.learner]
        if 2 * sum(map(self._is_up, voters)) > len(voters):
            self._await_caught_up([node])
        else:
            self._await(lambda: node._ask("STATUS"), f"{node.name} answers")

    def heal(self) -> None:
        """Undo all faults, and wait until all nodes have caught up."""
        self._isolate(set())
        while self._frozen:
            self._call("resume", self._frozen.pop().name)
        exited = self._call("exit_statuses")
        for node in self.nodes:
            if node.name in exited:
                self._start(node)
        self._await_caught_up(self.nodes)

    # ---- Starting and waiting ----

    def _create(self) -> None:
        ports = _reserve_ports(self._ports, 3 * len(self._args), self._resources)
        self.directory = self._start_supervisor()
        secret = self.directory / "secret"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        self.nodes = [
            Node(name, ports[3 * index : 3 * index + 3], self.directory, args)
            for index, (name, args) in enumerate(self._args.items())
        ]
        for node in self.nodes:
            self._start(node, bootstraps=node is self.nodes[0])
        self._await_caught_up(self.nodes)
        voters = sum(not node._settings.learner for node in self.nodes)

        def all_vote() -> bool:
            # Each node has to know it: any of them may have to win the next election.
            views = (node._ask("CLUSTER").get("members", ()) for node in self.nodes)
            return all(sum(member["voter"] for member in view) == voters for view in views)

        self._await(all_vote, "all nodes vote")

    def _start(self, node: Node, *, bootstraps: bool = False) -> None:
        # A node bootstraps only after all others in --join have answered.
        join = ",".join(f"{HOST}:{each.port}" for each in ([node] if bootstraps else self.nodes))
        relay_ports = ",".join(str(each._relay_port) for each in self.nodes)
        argv = [
            *(sys.executable, "-P", str(_LAUNCHER), node.name, relay_ports),
            *(str(_ROOT / "kv_store_server.py"), f"--join={join}", *node._args),
            *(["--primary"] if bootstraps else []),
        ]
        data_dir = str(node._settings.data_dir)
        node.pid = self._call(
            "start", node.name, argv, self._cwd, data_dir, node._relay_port, node._peer_port
        )
        if node.pid is None:
            raise _PortTakenError(f"{node.name} can't start: port {node._relay_port} is in use")

    def _isolate(self, nodes: set[Node]) -> None:
        self._call("isolate", [node.name for node in nodes])
        self._isolated = nodes

    def _await_caught_up(self, nodes: Sequence[Node]) -> None:
        committed = self._await(self._primary_status, _HAS_PRIMARY)["commit_index"]

        def has_caught_up(node: Node) -> bool:
            status, primary = node._ask("STATUS"), self._primary_status()
            if not (status.get("serving") and primary):
                return False
            # A deposed primary believes that it serves, until it hears of the new term.
            return bool(status["term"] == primary["term"] and status["applied_index"] >= committed)

        for node in nodes:
            self._await(partial(has_caught_up, node), f"{node.name} has caught up")

    def _primary_status(self) -> dict[str, Any] | None:
        """The STATUS of the primary among the nodes without a fault, if a majority confirms it."""
        for node in filter(self._is_up, self.nodes):
            status = node._ask("STATUS")
            # A read makes it ask the others, so a deposed primary fails it.
            if status.get("role") == "PRIMARY" and node._ask("DBSIZE").get("status") == "OK":
                return status
        return None

    def _is_up(self, node: Node) -> bool:
        return node.pid is not None and node not in self._frozen | self._isolated

    def _await(self, condition: Callable[[], T | None], what: str) -> T:
        until_s = time.monotonic() + WAIT_S
        while not (result := condition()):
            exited = self._call("exit_statuses")
            for node in self.nodes:
                if node.pid and "the port is in use" in node.log.rstrip().rpartition("\n")[2]:
                    raise _PortTakenError(f"a port of {node.name} is in use\n{self.logs()}")
                if node.pid and exited.get(node.name):
                    status = exited[node.name]
                    raise ClusterError(f"{node.name} exited with status {status}\n{self.logs()}")
            if time.monotonic() > until_s:
                raise ClusterError(f"waited {WAIT_S:g} s in vain until {what}\n{self.logs()}")
            time.sleep(POLL_S)
        return result

    # ---- The supervisor ----

    def _start_supervisor(self) -> Path:
        """Start the supervisor; returns its directory."""
        # KV_ variables are meant for the application's real cluster, and would be settings here.
        env = {name: text for name, text in os.environ.items() if not name.startswith("KV_")}
        self._supervisor = subprocess.Popen(
            [sys.executable, "-m", "kvstore.testing.supervisor", str(os.getpid())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=_ROOT,
            env=env | {"PYTHONSAFEPATH": ""},  # or Python would not search the working directory
            start_new_session=True,
        )
        self._resources.callback(self._stop_supervisor, self._supervisor, os.getpid())
        return Path(self._call())

    def _stop_supervisor(self, supervisor: subprocess.Popen[bytes], owner_pid: int) -> None:
        self._supervisor = None
        self._frozen, self._isolated = set(), set()
        if os.getpid() != owner_pid:
            return  # a fork leaves the ``with`` block
        supervisor.communicate(b"\n")
        if supervisor.returncode < 0:  # it was killed, and has left its nodes behind
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(supervisor.pid, signal.SIGKILL)
            shutil.rmtree(self.directory, ignore_errors=True)

    def _check_running(self) -> subprocess.Popen[bytes]:
        if self._supervisor is None:
            raise ClusterError("the cluster is not running: use it in `with Cluster() as cluster:`")
        return self._supervisor

    def _call(self, *call: object) -> Any:
        """Call a method of ``Supervisor``. Without a ``call``, only read its next line."""
        supervisor = self._check_running()
        assert supervisor.stdin and supervisor.stdout
        with self._call_lock, suppress(BrokenPipeError):
            if call:
                supervisor.stdin.write(f"{json.dumps(call)}\n".encode())
                supervisor.stdin.flush()
            if line := supervisor.stdout.readline():
                return json.loads(line)
        raise ClusterError("the cluster's supervisor process has died: see its output on stderr")


def _reserve_ports(candidates: Sequence[int], count: int, resources: ExitStack) -> list[int]:
    """Pick free TCP ports, and keep other clusters from picking them while a node is down.

    The reservation is a UDP socket with the same number.
    """
    ports: list[int] = []
    first = secrets.randbelow(len(candidates) or 1)  # not ``random``, which tests seed
    for index in range(len(candidates)):
        port = candidates[first - index]
        with suppress(OSError), ExitStack() as attempt:
            attempt.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((HOST, port))
            socket.create_server((HOST, port)).close()
            resources.push(attempt.pop_all())
            ports.append(port)
        if len(ports) == count:
            return ports
    raise ClusterError(f"the cluster needs {count} free ports, and `ports` has only {len(ports)}")


def _login(settings: Settings) -> Login:
    return Login(
        password_file=settings.password_file,
        speaks_tls=settings.tls is not None,
        authority=settings.tls_ca,
        certificate=settings.tls_cert if settings.tls_auth_clients else None,
        key=settings.tls_key if settings.tls_auth_clients else None,
    )


def _url(nodes: Sequence[Node], settings: Settings) -> str:
    """A URL as redis-py reads it."""
    login = _login(settings)
    scheme = "rediss" if login.speaks_tls else "redis"
    password = f":{quote(words[-1], safe='')}@" if (words := login.words) else ""
    addresses = ",".join(f"{node.host}:{node.port}" for node in nodes)
    files = {
        "ssl_ca_certs": login.authority,
        "ssl_certfile": login.certificate,
        "ssl_keyfile": login.key,
    }
    query = urlencode({name: path for name, path in files.items() if path}, safe="/")
    return f"{scheme}://{password}{addresses}{'?' if query else ''}{query}"
