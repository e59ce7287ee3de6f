"""``Site``: a simulated cluster behind ``kv-proxy --pool``."""

import time
from contextlib import ExitStack

from tests.kvstore.proxy.application import Application
from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import own_program
from tests.simulated.whole_system.proxy_process import SimulatedProxy

ANN, BOB = "AUTH ann secret", "AUTH bob other"
# An upper bound on a pool's connections: a few for requests, one for each login, and the probes.
FEW = 10


class Site:
    """A cluster with the users ann and bob, and a proxy with a pool."""

    def __init__(self, stack: ExitStack, *node_flags: str, proxy_flags=(), has_pool=True) -> None:
        self._stack, self.cluster = stack, Cluster.found(*node_flags)
        self.primary = self.cluster.primary()
        self.admin = self.connect_to(self.cluster.secondaries()[0])
        self.admin.ask_all("ACL SETUSER ann on >secret ~* &* +@all", "CLIENT SETNAME admin")
        self.admin.ask("ACL SETUSER bob on >other ~* &* +@all")
        time.sleep(0.5)  # Until then, a secondary may not know the users.
        nodes = [self.primary, *self.cluster.secondaries()]
        endpoints = [f"{node.host}:{node.port}" for node in nodes]
        flags = *["--pool"] * has_pool, "--silence-timeout=0.5", *proxy_flags
        self.proxy = stack.enter_context(SimulatedProxy(endpoints, *flags))

    def connect_to(self, server) -> Application:
        return self._stack.enter_context(Application(server.port, server.host))

    def connect(self, *lines: str) -> Application:
        """Return a client of the proxy that has sent these requests, one after the other."""
        app = self.connect_to(self.proxy)
        for line in lines:
            assert not isinstance(reply := app.ask(line), str), reply
        return app

    def take_idle_connections(self) -> None:
        """Occupy all idle connections of the pool with clients that never release them."""
        while self.proxy.metric("idle_connections"):
            self.connect("WATCH never")

    def move_nodes_away(self, round_trip_s: float) -> None:
        network.extra_delay_s[own_program().machine] = round_trip_s / 2

    def fill_nodes(self) -> None:
        """Take all free connections of the nodes, up to their ``--max-clients``."""
        for node in self.cluster.nodes:
            while self.connect_to(node).ask("PING") == b"PONG":
                pass

    def remove_anns_password(self) -> None:
        self.admin.ask("ACL SETUSER ann <secret >new")
        time.sleep(0.5)

    def count_connections(self) -> int:
        """Count the client connections of all nodes, except the admin's."""
        return self.admin.ask("CLIENT LIST").count(b"\n") - 1

    def count_accepted(self, node=None) -> int:
        """Count the connections that a node has ever accepted, by default the first primary."""
        info = (node or self.primary).call("INFO", "stats")
        return int(info.partition(b"total_connections_received:")[2].split()[0])

    def count_kept(self, reason: str) -> int:
        return self.proxy.metric(f'kept_connections{{reason="{reason}"}}')
