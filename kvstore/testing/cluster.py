"""``Cluster``: real nodes on free ports, which a test can kill, freeze, partition and restart.

Rule 1: no process or file outlives the ``with`` block, or the test process (``supervisor.py``).
Rule 2: a fault is in effect when its method returns. A repair returns when the nodes serve again.
Rule 3: every wait has a deadline, and its error shows the nodes' logs.
"""

import secrets
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import quote, urlencode

from kvstore.client.login import Login
from kvstore.errors import AccessError
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.protocol.line_client import LineClient
from kvstore.settings.address import Address
from kvstore.settings.config import ConfigError, Settings
from kvstore.settings.parsing import merged_flags, parse_settings
from kvstore.settings.passwords import PasswordFileError
from kvstore.testing.relay import HOST
from kvstore.testing.supervisor import ROOT, ClusterError, SupervisorProcess
from raft.util.json_input import parse_json

__all__ = ["Cluster", "ClusterError", "Node"]


# Stay below 32,768, because Linux assigns the higher ports to outgoing connections.
PORTS: Final = range(10_000, 32_768)
# Short timeouts make failovers fast, but still allow for four missed heartbeats. fsync is off for
# speed. That loses no data in tests, because killing a process does not clear the page cache.
DEFAULT_ARGS: Final = ("--heartbeat-interval=0.2", "--election-timeout=1.0-1.6", "--fsync=no")
# The flags that a test may not pass, because ``Cluster`` sets names, addresses and directories
# itself.
RESERVED_FLAGS: Final = (
    *("--node-id", "--data-dir", "--join", "--primary", "--bootstrap-expect", "--host", "--port"),
    *("--peer-port", "--advertise-host", "--advertise-port", "--advertise-peer-port"),
    "--in-memory",
)
WAIT_S: Final = 60.0
REPLY_S: Final = 2.0
POLL_S: Final = 0.02
START_ATTEMPTS: Final = 5
LOG_LINES: Final = 30
_HAS_PRIMARY: Final = "a node is the primary, which needs a majority of the nodes"
_LAUNCHER: Final = Path(__file__).with_name("launcher.py")


class _PortTakenError(ClusterError):
    """Another process has taken a node's port."""


class Node:
    """One server of a ``Cluster``. It keeps its name, ports and data when it is restarted."""

    def __init__(self, name: str, ports: Sequence[int], directory: Path, args: Sequence[str]):
        self.name = name
        self.host = HOST
        self.port, self.peer_port, self.relay_port = ports
        self.pid: int | None = None  # None while it is killed
        self._log_file = directory / f"{name}.log"
        self.args = [
            *(f"--node-id={name}", f"--port={self.port}", f"--data-dir={directory / name}"),
            *(f"--peer-port={self.peer_port}", f"--advertise-peer-port={self.relay_port}"),
            *(f"--cluster-secret-file={directory / 'secret'}", *DEFAULT_ARGS, *args),
        ]
        self.settings = parse_settings(self.args, {})

    def __repr__(self) -> str:
        return f"<Node {self.name} at {self.host}:{self.port}>"

    @property
    def url(self) -> str:
        """The URL of this node alone, for any Redis client."""
        return _url([self], self.settings)

    @property
    def log(self) -> str:
        """All that the node has logged, also before restarts."""
        return self._log_file.read_text(errors="replace") if self._log_file.exists() else ""

    def last_log_line(self) -> str:
        return self.log.rstrip().rpartition("\n")[2]

    def status(self) -> dict[str, Any]:
        """The node's STATUS; empty if it does not answer, or another server has taken its port."""
        status = self.ask("STATUS")
        return status if status.get("peer_port") == self.relay_port else {}

    def ask(self, command: str) -> dict[str, Any]:
        """The reply to a command in the plain-text protocol; empty if none comes."""
        login = _login(self.settings)
        # Ignore a missing password or TLS file here. The node exits in that case, and its log says
        # why.
        with (
            suppress(OSError, ValueError, AccessError, PasswordFileError),
            login.connect(Address(HOST, self.port), REPLY_S) as sock,
        ):
            client = LineClient(sock)
            if auth := login.words:
                client.log_in(auth)
            if isinstance(reply := parse_json(client.ask(command)), dict):
                return reply
        return {}


class Cluster:
    """A context manager that runs ``nodes`` servers, named node1, node2 and so on.

    ``args`` are server flags for all nodes, and ``node_args`` further ones by name, such as
    ``{"node3": ["--witness"]}``. Each node takes three free ports out of ``ports``. At first node1
    is the primary. Raises ConfigError for a wrong flag, and ClusterError if a node does not start.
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
        self._args = {name: merged_flags(args, node_args.get(name, ())) for name in names}
        for flag in (arg.partition("=")[0] for each in self._args.values() for arg in each):
            if flag in RESERVED_FLAGS:
                raise ConfigError(
                    f"leave out {flag}: the cluster chooses names, addresses and directories"
                )
        self._ports = PORTS if ports is None else ports
        self.nodes: list[Node] = []
        self._frozen: set[Node] = set()
        self._isolated: set[Node] = set()
        self._resources = ExitStack()
        self._supervisor: SupervisorProcess | None = None  # None outside of the ``with`` block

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
        self._supervisor = None
        self._frozen, self._isolated = set(), set()
        self._resources.close()

    @property
    def url(self) -> str:
        """The URL with all nodes, for ``kvstore.redis``. It has the password and the TLS files."""
        self._running_supervisor()
        return _url(self.nodes, self.nodes[0].settings)

    def primary(self) -> Node:
        """Wait until a node that is neither frozen nor partitioned is the primary, and return it."""
        voters = [each for each in self.nodes if not each.settings.learner]
        if voters and 2 * sum(each.pid is not None for each in voters) <= len(voters):
            raise ClusterError(
                "there can be no primary: too many nodes are killed. Call restart or heal"
            )
        name = self._await(self._primary_status, _HAS_PRIMARY)["node_id"]
        return next(node for node in self.nodes if node.name == name)

    def logs(self) -> str:
        """The last lines of each node's log."""
        return "\n".join(
            "\n    ".join([f"{node.name}:", *node.log.splitlines()[-LOG_LINES:]])
            for node in self.nodes
        )

    # ---- Faults ----

    def kill(self, node: Node | str) -> None:
        """Kill a node with SIGKILL, as in a crash."""
        node = self._find(node)
        self._call("kill", node.name)
        node.pid = None
        self._frozen.discard(node)

    def kill_primary(self) -> Node:
        """Kill the primary, and return it."""
        node = self.primary()
        self.kill(node)
        return node

    def freeze(self, node: Node | str) -> None:
        """Stop a node with SIGSTOP: its connections stay open, and it answers nothing."""
        node = self._find(node)
        if node.pid and node not in self._frozen:
            self._call("freeze", node.name)
            self._frozen.add(node)

    def partition(self, node: Node | str) -> None:
        """Cut off a node from the other nodes. Clients still reach it."""
        node = self._find(node)
        self._isolate(self._isolated | {node})

    # ---- Repairs ----

    def restart(self, node: Node | str) -> None:
        """Kill a node if it runs, and start it with its data and without faults.

        Waits until it has caught up, or, while no majority is up, until it answers.
        """
        node = self._find(node)
        self.kill(node)
        self._isolate(self._isolated - {node})
        self._start(node)
        voters = [each for each in self.nodes if not each.settings.learner]
        if 2 * sum(map(self._is_up, voters)) > len(voters):
            self._await_caught_up([node])
        else:
            self._await(node.status, f"{node.name} answers")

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

    def reset(self) -> None:
        """Undo all faults, and delete all keys, scripts and functions. Users and settings stay."""
        self.heal()
        for command in ("FLUSHALL", "SCRIPT FLUSH", "FUNCTION FLUSH"):
            self._await(partial(self._run_on_primary, command), f"{command} succeeds")

    # ---- Starting and waiting ----

    def _create(self) -> None:
        ports = _reserve_ports(self._ports, 3 * len(self._args), self._resources)
        self._supervisor = self._resources.enter_context(closing(SupervisorProcess()))
        self.directory = self._supervisor.directory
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
        voters = sum(not node.settings.learner for node in self.nodes)

        def all_vote() -> bool:
            # Wait until every node's membership shows all promotions to voter. A test may kill the
            # primary at once, and then any node must be able to win the election.
            views = (node.ask("CLUSTER").get("members", ()) for node in self.nodes)
            return all(sum(member["voter"] for member in view) == voters for view in views)

        self._await(all_vote, "all nodes vote")

    def _start(self, node: Node, *, bootstraps: bool = False) -> None:
        # Give the bootstrapping node only its own address in --join. Otherwise it would wait for
        # the other nodes to answer before it creates the cluster.
        join = ",".join(f"{HOST}:{each.port}" for each in ([node] if bootstraps else self.nodes))
        relay_ports = ",".join(str(each.relay_port) for each in self.nodes)
        argv = [
            *(sys.executable, "-P", str(_LAUNCHER), node.name, relay_ports),
            *(str(ROOT / "kv_store_server.py"), f"--join={join}", *node.args),
            *(["--primary"] if bootstraps else []),
        ]
        node.pid = self._call("start", node.name, argv, node.relay_port, node.peer_port)
        if node.pid is None:
            raise _PortTakenError(f"{node.name} can't start: port {node.relay_port} is in use")

    def _isolate(self, nodes: set[Node]) -> None:
        self._call("isolate", [node.name for node in nodes])
        self._isolated = nodes

    def _await_caught_up(self, nodes: Sequence[Node]) -> None:
        committed = self._await(self._primary_status, _HAS_PRIMARY)["commit_index"]

        def has_caught_up(node: Node) -> bool:
            status, primary = node.status(), self._primary_status()
            if not (status.get("serving") and primary):
                return False
            # Compare the terms too, because a deposed primary reports that it is serving until it
            # hears of the new term.
            return bool(status["term"] == primary["term"] and status["applied_index"] >= committed)

        for node in nodes:
            self._await(partial(has_caught_up, node), f"{node.name} has caught up")

    def _primary_status(self) -> dict[str, Any] | None:
        """Return the STATUS of the current primary, or None if there is none.

        Killed, frozen and partitioned nodes are not asked.
        """
        for node in filter(self._is_up, self.nodes):
            status = node.status()
            # A read makes the node confirm its leadership with a majority, so a deposed primary
            # fails it.
            if status.get("role") == "PRIMARY" and node.ask("DBSIZE").get("status") == "OK":
                return status
        return None

    def _run_on_primary(self, command: str) -> bool:
        return self.primary().ask(command).get("status") == "OK"

    def _find(self, node: Node | str) -> Node:
        """Return the ``Node`` for a node or a node name. Raises ValueError if there is none."""
        for each in self.nodes:
            if node in (each, each.name):
                return each
        raise ValueError(f"{node!r} is none of {[each.name for each in self.nodes]}")

    def _is_up(self, node: Node) -> bool:
        return node.pid is not None and node not in self._frozen | self._isolated

    def _await[T](self, condition: Callable[[], T | None], what: str) -> T:
        until_s = time.monotonic() + WAIT_S
        while not (result := condition()):
            exited = self._call("exit_statuses")
            for node in self.nodes:
                if node.pid and error_kind(node.last_log_line()) is ErrorKind.PORT_IN_USE:
                    raise _PortTakenError(f"a port of {node.name} is in use\n{self.logs()}")
                if node.pid and exited.get(node.name):
                    status = exited[node.name]
                    raise ClusterError(f"{node.name} exited with status {status}\n{self.logs()}")
            if time.monotonic() > until_s:
                raise ClusterError(
                    f"timed out after {WAIT_S:g} s waiting until {what}\n{self.logs()}"
                )
            time.sleep(POLL_S)
        return result

    def _call(self, method: str, *args: object) -> Any:
        return self._running_supervisor().call(method, *args)

    def _running_supervisor(self) -> SupervisorProcess:
        if self._supervisor is None:
            raise ClusterError("the cluster is not running: use it in `with Cluster() as cluster:`")
        return self._supervisor


def _reserve_ports(candidates: Sequence[int], count: int, resources: ExitStack) -> list[int]:
    """Pick ``count`` free TCP ports, and reserve them until ``resources`` is closed.

    A port is reserved by binding the UDP port with the same number. Other test clusters try that
    too, so they skip the port even while its node is down.
    """
    ports: list[int] = []
    # Start at a random port. Use ``secrets``, because tests may seed ``random``, and parallel runs
    # would then all start at the same port.
    first = secrets.randbelow(len(candidates) or 1)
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
    password = f":{quote(auth[-1], safe='')}@" if (auth := login.words) else ""
    addresses = ",".join(f"{node.host}:{node.port}" for node in nodes)
    files = {
        "ssl_ca_certs": login.authority,
        "ssl_certfile": login.certificate,
        "ssl_keyfile": login.key,
    }
    query = urlencode({name: path for name, path in files.items() if path}, safe="/")
    return f"{scheme}://{password}{addresses}{'?' if query else ''}{query}"
