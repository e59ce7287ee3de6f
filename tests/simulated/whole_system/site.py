"""A simulated site: a cluster as a ``Setup`` describes it, and the machines of its applications."""

import shutil
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from tests.simulated.whole_system.cluster import (
    LOCAL_SUBNET,
    PORT,
    PROXY_ADDRESS,
    PROXY_PORT,
    REMOTE_SUBNET,
    Cluster,
    Node,
    add_machine,
    eventually,
)
from tests.simulated.whole_system.connections import Address, Connection, require
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.disks import MOUNT_ROOT
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.kernel.scheduler import Machine
from tests.simulated.whole_system.limits import Harm, Limit
from tests.simulated.whole_system.setups import FOUNDINGS, Setup
from tests.simulated.whole_system.trouble import Excuse, Trouble, is_plain
from tests.simulated.whole_system.users import USERS_BY_SOURCE

APP_MACHINE_COUNT = 2
PROXY_HTTP_PORT = 9090
RUSH_S = 0.015
IDLE_AFTER_S = 7.0  # The nodes keep pinging each other for about 6 s after the last request.


class Site:
    """The cluster, the machines and the state that a run's workloads, faults and checks share."""

    def __init__(self, setup: Setup, rng: Random, release: str = "") -> None:
        """``release`` is the released version that founds the cluster, or "" for the current one."""
        self.setup, self._rng, self._release = setup, rng, release
        self.founding_release = release
        self.users = USERS_BY_SOURCE[setup.user_source]()
        self.trouble = Trouble()
        self.rush = threading.Event()  # While this is set, clients hardly pause between requests.
        self.active = threading.Event()  # While this is clear, clients send no new requests.
        self.active.set()
        self.elected_s: dict[str, float] = {}  # When each node last became the primary.
        history.on_new_primary = self._on_new_primary
        if setup.has("--secondaries"):
            self.trouble.add(Excuse(Limit.REDIRECT, is_plain, Harm.ERROR, errors="(?i)moved"))
        self.damaged_nodes: set[Node] = set()  # The nodes whose files or disk a fault has broken.
        self.crowded_node: Node | None = None
        self.idle_timeout_s = 0  # The nodes' setting ``timeout``. 0 turns it off.
        # Whether a client of a proxy has lost a reply. The proxy may then refuse an equal write.
        self.has_unanswered_call = False
        self.proxies: dict[Machine, Program] = {}
        self._subnet = LOCAL_SUBNET if self.users.needs_local_clients else REMOTE_SUBNET
        self.apps = [
            add_machine(f"app{number + 1}", self._subnet, setup.slowdown)
            for number in range(APP_MACHINE_COUNT)
        ]
        self._balancer = f"{self._subnet}200", PORT
        network.delay_s, network.buffer_bytes = setup.delay_s, setup.buffer_bytes
        network.listen_queue_max = setup.listen_queue_max
        network.balancers[self._balancer] = self._pick_balanced_node
        self.cluster = self._found_first_cluster()
        self._release = ""
        history.describe_context = self._describe_full_disk

    def _found_first_cluster(self) -> Cluster:
        if self.setup.founding != "--restore-from":
            return self.found_cluster("node", self.setup.founding, self.setup.node_flags)
        old = self.found_cluster("old", "--primary", [[]])
        backup = self.back_up(old, "old.kv")
        old.nodes[0].stop()
        return self.found_cluster("node", "--restore-from", self.setup.node_flags, backup)

    def found_cluster(
        self, name: str, founding: str, node_flags: list[list[str]], backup: Path | None = None
    ) -> Cluster:
        """Start a new cluster with the setup's flags and the current password or ACL file."""
        setup = self.setup
        cluster = Cluster(name, self._subnet, setup.disk_bytes, setup.slowdown)
        cluster.login = self.users.login
        for own_flags in node_flags:
            node = cluster.add_node(*own_flags, *setup.flags, *filter(None, [self.users.flag]))
            node.disk.sync_s, node.release = setup.sync_s, self._release
            node.disk.has_durable_writes = setup.has_durable_writes
            self.users.copy_file_to(node)
        self.bootstrap(cluster, founding, backup)
        return cluster

    def bootstrap(self, cluster: Cluster, founding: str, backup: Path | None) -> None:
        """Start empty nodes as a new cluster, and wait until they are ready."""
        voters = [n for n in cluster.nodes if not (n.is_witness or "--learner" in n.flags)]
        for node in voters:
            node.flags = [flag for flag in node.flags if not flag.startswith(FOUNDINGS)]
            if founding != "--primary":
                node.flags.append(f"--bootstrap-expect={len(voters)}")
        if founding == "--primary":
            voters[0].flags.append(founding)
        elif backup is not None:
            voters[0].flags.append(f"{founding}={shutil.copy(backup, f'{backup}.{cluster.name}')}")
        for node in self._rng.sample(cluster.nodes, len(cluster.nodes)):
            node.start()
        cluster.await_ready()

    @staticmethod
    def back_up(cluster: Cluster, name: str) -> Path:
        """Make a backup with ``kv-cluster``, and verify it."""
        path = MOUNT_ROOT / name
        for action in "backup", "verify":
            if (result := cluster.run_tool(action, path)).status:
                history.abort("recovery", f"kv-cluster {action} fails: {result.output.strip()}")
        return path

    def list_backups(self) -> list[Path]:
        """Return the paths of all nodes' scheduled backups."""
        nodes = self.cluster.nodes
        return sorted(path for node in nodes for path in node.disk.path.glob("backups/*.backup"))

    def add_machine(self, name: str) -> Machine:
        """Add a machine for an extra client, which belongs to no workload."""
        return add_machine(f"{name}{len(network.machines)}", self._subnet, self.setup.slowdown)

    def start_proxy(self, app: Machine) -> None:
        endpoints = "{}:{}".format(*self._balancer) if self.setup.is_balanced else ""
        flags = f"--http-port={PROXY_HTTP_PORT}", *self.setup.proxy_flags
        self.proxies[app] = self.cluster.start_proxy(app, *flags, endpoints=endpoints)

        def listens() -> bool:
            Connection(PROXY_ADDRESS).close()
            return True

        Program(app, app.name, lambda: not eventually(listens, "the proxy listens")).wait()

    @contextmanager
    def run_remote_proxy(self) -> Iterator[Address]:
        """Run a proxy that serves other machines."""
        machine = self.add_machine("gateway")
        proxy = self.cluster.start_proxy(
            machine, f"--host={machine.address}", *self.setup.proxy_flags
        )
        address = machine.address, PROXY_PORT
        eventually(lambda: Connection(address, self.users.login), "the proxy serves").close()
        yield address
        proxy.kill()

    def stop_proxy(self, app: Machine) -> None:
        self.proxies[app].send_signal(signal.SIGTERM)
        self.proxies[app].wait()

    def set_idle_timeout(self, timeout_s: int) -> None:
        history.note(f"CONFIG SET timeout {timeout_s}")
        self.idle_timeout_s = timeout_s
        require(self.cluster.primary().call("CONFIG", "SET", "timeout", timeout_s))

    @contextmanager
    def suspend_idle_timeout(self) -> Iterator[None]:
        """Turn the nodes' setting ``timeout`` off during a block, without telling the checks."""
        if self.idle_timeout_s:
            require(self.cluster.primary().call("CONFIG", "SET", "timeout", 0))
        yield
        if self.idle_timeout_s:
            self.set_idle_timeout(self.idle_timeout_s)

    def hurry_clients(self) -> None:
        """Start a short burst of client requests, and return while they are in flight."""
        half_s = RUSH_S * self.setup.slowdown + 4 * (self.setup.sync_s + self.setup.delay_s)
        self.rush.set()
        time.sleep(half_s * self._rng.uniform(0.3, 1))
        threading.Thread(target=lambda: time.sleep(half_s) or self.rush.clear()).start()

    def become_idle(self) -> None:
        """Stop all new requests until ``active`` is set, and wait until the nodes have gone idle."""
        history.note("the clients become idle")
        self.active.clear()
        time.sleep(IDLE_AFTER_S)

    def _on_new_primary(self, name: str, leads: bool) -> None:
        def may_use_node(client) -> bool:
            return leads or client.node is None or client.node.machine.name == name

        if leads:
            self.elected_s[name] = history.now_s
        if self.setup.has("--read-mode=lease"):
            excuse = Excuse(Limit.LEASE, may_use_node, Harm.HOLD)
            self.trouble.add(excuse).end(after_s=self.setup.election_timeouts_s[0])

    def _describe_full_disk(self) -> str:
        """Describe the fullest disk if it is at least half full, since that may explain a failure."""
        disk = min((node.disk for node in self.cluster.nodes), key=lambda each: each.free_bytes)
        if 2 * disk.free_bytes > disk.size_bytes:
            return ""
        shares = (
            sum(path.stat().st_size for path in node.disk.path.glob("backups/*")) / disk.size_bytes
            for node in self.cluster.nodes
        )
        free_mib = disk.free_bytes >> 20
        return f" [{disk.path.name} has {free_mib} MiB free; backups take up to {max(shares):.0%}]"

    def _pick_balanced_node(self) -> Address:
        """Pick a random running node, as a Kubernetes service with health probes does."""
        nodes = self.cluster.data_nodes
        alive = [node for node in nodes if node.is_running and not node.program.is_frozen]
        return self._rng.choice(alive or nodes).address
