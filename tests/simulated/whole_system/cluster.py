"""Runs nodes, ``kv-proxy`` and ``kv-cluster`` on simulated machines, by calling their ``main``."""

import errno
import importlib
import json
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Self

import cluster_manager
from kvstore.client import login
from kvstore.manager import node_client
from kvstore.proxy import command_line as proxy_command_line
from tests.simulated.whole_system.connections import NO_LOGIN, Address, Connection, Error, Login
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.disks import Disk
from tests.simulated.whole_system.kernel.network import LOOPBACK, network
from tests.simulated.whole_system.kernel.processes import Program, own_program
from tests.simulated.whole_system.kernel.releases import name_in_release
from tests.simulated.whole_system.kernel.scheduler import Machine
from tests.simulated.whole_system.kernel.tcp import TcpSocket

PORT, HTTP_PORT, PROXY_PORT = 6379, 8080, 7379
# The product treats addresses in ``LOCAL_SUBNET`` as local, so their clients need no password.
LOCAL_SUBNET, REMOTE_SUBNET = "127.0.1.", "192.0.2."
LARGE_DISK_BYTES = 4 << 30
WAIT_S = 60.0


def add_machine(name: str, subnet: str = LOCAL_SUBNET, slowdown: float = 1.0) -> Machine:
    return network.add_machine(name, f"{subnet}{len(network.machines)}", slowdown)


def poll_until(condition: Callable, timeout_s: float = WAIT_S, pause_s: float = 0.1):
    """Return the first true value of ``condition()``, or None on timeout. Ignore OSError."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        with suppress(OSError):
            if value := condition():
                return value
        if time.monotonic() >= deadline_s:
            return None
        time.sleep(pause_s)


def eventually(condition: Callable, what: str, timeout_s: float = WAIT_S):
    """Return the first true value of ``condition()``. The run fails after the timeout."""
    value = poll_until(condition, timeout_s)
    return value or history.abort("liveness", f"after {timeout_s:g} s it is not true that {what}")


class Node:
    def __init__(self, cluster: Cluster, name: str, machine: Machine, flags: Sequence[str]) -> None:
        self.cluster, self.name, self.machine, self.flags = cluster, name, machine, [*flags]
        self.disk = Disk(machine, cluster.disk_bytes)
        self.data_dir = self.disk.path / "data"
        self.address: Address = machine.address, PORT
        self.host, self.port = self.address
        self.program: Program | None = None
        self.started_s = 0.0
        self.release = ""
        self._stranger: Program | None = None
        self._earlier_log_lines = 0
        self.write_file("secret", f"{cluster.name:s<64}")

    def __repr__(self) -> str:
        return self.machine.name

    @property
    def is_running(self) -> bool:
        return self.program is not None and self.program.returncode is None

    @property
    def is_witness(self) -> bool:
        return "--witness" in self.flags

    def write_file(self, name: str, text: str) -> Path:
        """Write a file on this machine. A server flag can refer to it as ``{disk}/NAME``."""
        path = self.disk.path / name
        path.write_text(text)
        path.chmod(0o600)
        return path

    def launch_server(self, name: str) -> Program:
        """Start a server process with this node's usual command, even if one is running already."""
        argv = [f"--node-id={self.name}", f"--host={self.address[0]}", "--data-dir={disk}/data"]
        argv += ["--cluster-secret-file={disk}/secret", f"--join={self.cluster.endpoints}"]
        return self._launch(name, argv + self.flags)

    def launch_stranger(self, flags: list[str]) -> Program:
        """Run a server of another cluster at this node's address."""
        self._stranger = self._launch("stranger", flags)
        self._stranger.at_exit.append(self.disk.replace)
        return self._stranger

    @property
    def has_stranger(self) -> bool:
        """Whether a server of another cluster is running at this node's address."""
        return self._stranger is not None and self._stranger.returncode is None

    def _launch(self, name: str, flags: Sequence[str], **environ: str) -> Program:
        argv = [each.replace("{disk}", str(self.disk.path)) for each in flags]
        server = importlib.import_module(name_in_release("kv_store_server", self.release))
        program = Program(self.machine, name, lambda: server.main(argv), environ)
        program.release = self.release
        return program

    def start(self) -> None:
        assert not self.is_running, f"{self} runs already"
        self.program, self.started_s = self.launch_server(self.machine.name), history.now_s
        self.program.at_exit.append(self._on_exit)

    def start_with(self, *argv: str, **environ: str) -> None:
        """Start a server with only these arguments, in place of the node's usual command."""
        assert not self.is_running, f"{self} runs already"
        self.program = self._launch(self.machine.name, argv, **environ)
        self.program.at_exit.append(self._on_exit)

    def await_log(self, text: str) -> None:
        """Wait until the running server has logged ``text``."""
        eventually(lambda: text in self.log(), f"{self} logs {text!r}")

    def log(self) -> str:
        return "\n".join(history.log_of(self.machine.name)[self._earlier_log_lines :])

    def _on_exit(self) -> None:
        self.disk.replace()
        self._earlier_log_lines = len(history.log_of(self.machine.name))
        if (status := self.program.returncode) > 0:
            history.note(f"{self} exits with {status} {self.program.output.getvalue().strip()}", 1)

    def kill(self) -> None:
        self.program.kill()

    def lose_power(self) -> None:
        """Kill all processes without a FIN or a reset. The caller must cut the network."""
        if "--fsync=no" not in self.flags:
            self.disk.lose_unsynced_writes()
        for process in [*self.machine.processes]:
            for file in process.fds.files.values():
                if isinstance(file, TcpSocket):
                    file.abort(0)
            process.kill()

    def stop(self, *, may_fail: bool = False) -> None:
        """Send SIGTERM, and wait for the exit. With ``may_fail``, kill the server after 10 s."""
        was_running = self.is_running
        self.program.send_signal(signal.SIGTERM)
        status = self.program.wait(10 if may_fail else WAIT_S)
        if may_fail:
            self.kill()
        elif status is None:
            history.abort("liveness", f"{self} still runs {WAIT_S:g} s after SIGTERM")
        elif status > 0 and was_running:
            history.fail("exit", f"{self} has exited with {status} after SIGTERM")

    def restart(self, *, may_fail: bool = False) -> None:
        """Stop and start the server, and wait up to 15 s until it is ready."""
        self.stop(may_fail=may_fail)
        self.start()
        poll_until(lambda: self.status()["ready"], 15, 0.3)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend all processes of the machine. Its kernel still accepts connections and data."""
        with frozen(self.machine):
            yield

    def cut_off(self):
        """Return a context that cuts this node off from the other nodes, but not from clients."""
        others = [each.machine for each in self.cluster.nodes if each is not self]
        return network.cut(
            *((self.machine, m) for m in others), *((m, self.machine) for m in others)
        )

    def connect(self, timeout_s: float | None = 30.0) -> Connection:
        if self.has_stranger:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        has_password = any(flag.startswith("--password-file") for flag in self.flags)
        login = NO_LOGIN if self.is_witness and not has_password else self.cluster.login
        return Connection(self.address, login, timeout_s)

    def call(self, *args: object):
        with self.connect() as connection:
            return connection.call(*args)

    def status(self, timeout_s: float = 2.0) -> dict:
        """Return the parsed reply to ``STATUS``. Raises OSError, also for an error reply."""
        with self.connect(timeout_s) as connection:
            reply = connection.call("STATUS")
        if isinstance(reply, Error):
            raise ConnectionError(reply)
        return json.loads(reply)


@contextmanager
def frozen(machine: Machine) -> Iterator[None]:
    processes = [*machine.processes]
    for process in processes:
        process.freeze()
    try:
        yield
    finally:
        for process in processes:
            process.thaw()


class ToolResult(NamedTuple):
    status: int
    output: str


class Cluster:
    def __init__(
        self,
        name: str = "node",
        subnet: str = LOCAL_SUBNET,
        disk_bytes: int = LARGE_DISK_BYTES,
        slowdown: float = 1.0,
    ) -> None:
        self.name, self.subnet, self.disk_bytes, self.slowdown = name, subnet, disk_bytes, slowdown
        self.nodes: list[Node] = []
        self.login: Login = NO_LOGIN  # The administrator's login.

    @classmethod
    def found(cls, *flags: str, count: int = 3, name: str = "node") -> Self:
        """Start a new cluster with these flags, and wait until all its nodes are ready."""
        cluster = cls(name)
        for _ in range(count):
            cluster.add_node(f"--bootstrap-expect={count}", *flags)
        for node in cluster.nodes:
            node.start()
        cluster.await_ready()
        return cluster

    def add_node(self, *flags: str) -> Node:
        """Add a node on a new machine, without starting it."""
        number = len(self.nodes) + 1
        machine = add_machine(f"{self.name}{number}", self.subnet, self.slowdown)
        self.nodes.append(Node(self, f"node{number}", machine, flags))
        return self.nodes[-1]

    @property
    def endpoints(self) -> str:
        return ",".join("{}:{}".format(*node.address) for node in self.nodes)

    @property
    def data_nodes(self) -> list[Node]:
        return [node for node in self.nodes if not node.is_witness]

    def find_primary(self) -> Node | None:
        """Return the node that claims to be the primary in the highest term, or None."""
        terms = {}
        for node in self.data_nodes:
            with suppress(OSError):
                if (status := node.status(0.5))["role"] == "PRIMARY":
                    terms[node] = status["term"]
        return max(terms, key=terms.get, default=None)

    def primary(self) -> Node:
        return eventually(self.find_primary, "there is a primary")

    def others(self, node: Node) -> list[Node]:
        return [each for each in self.nodes if each is not node]

    def secondaries(self) -> list[Node]:
        return [each for each in self.others(self.primary()) if not each.is_witness]

    def leave_alone(self, node: Node) -> None:
        """Kill all other nodes at once."""
        for other in self.others(node):
            other.kill()

    def await_in_sync(self) -> dict:
        """Wait until the data nodes have applied the same index, and return the status of one.

        Fails if their states differ then.
        """

        def caught_up() -> list[dict] | None:
            statuses = [node.status() for node in self.data_nodes]
            return statuses if len({each["applied_index"] for each in statuses}) == 1 else None

        statuses = eventually(caught_up, "all nodes have applied the same index")
        assert len({each["state_hash"] for each in statuses}) == 1, "the states differ"
        return statuses[0]

    def await_ready(self) -> None:
        for node in self.nodes:
            eventually(lambda node=node: node.status()["ready"], f"{node} is ready")

    def start_proxy(self, machine: Machine, *flags: str, endpoints: str = "") -> Program:
        """Start ``kv-proxy`` on a machine, whose clients then reach it at ``PROXY_ADDRESS``."""
        argv = [f"--endpoints={endpoints or self.endpoints}", f"--port={PROXY_PORT}", *flags]
        return Program(machine, f"{machine.name}/proxy", lambda: proxy_command_line.main(argv))

    def run_tool(self, *args: object) -> ToolResult:
        """Run ``kv-cluster`` with the administrator's login, on the caller's machine."""
        environ: Mapping[str, str] = {"KV_ENDPOINTS": self.endpoints}
        if self.login.password:
            environ |= {"KV_USER": self.login.user, "KV_PASSWORD": self.login.password}
        argv = [*map(str, args)]

        def main() -> int:
            # A real process does this at import, but simulated processes share their modules.
            node_client.use_login(login.Login.from_environment())
            return cluster_manager.main(argv)

        tool = Program(own_program().machine, "kv-cluster", main, environ)
        return ToolResult(tool.wait(), tool.output.getvalue())


PROXY_ADDRESS = LOOPBACK, PROXY_PORT
