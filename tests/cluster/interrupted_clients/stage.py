"""The simulated nodes and proxies for the tests in this folder.

The nodes are a ``LocalCluster``, because the tests decide when a node times out and which messages
it loses. All nodes share one simulated process, and each proxy has its own.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.proxy import command_line
from tests.simulated.whole_system.cluster import LARGE_DISK_BYTES, PROXY_PORT, eventually
from tests.simulated.whole_system.kernel.disks import Disk
from tests.simulated.whole_system.kernel.network import LOOPBACK
from tests.simulated.whole_system.kernel.processes import Program, own_program
from tests.support.in_process.local_cluster import Client, LocalCluster, Node, local_cluster
from tests.support.processes.proxy import PATIENT


@contextmanager
def simulated_cluster() -> Iterator[LocalCluster]:
    """Yield a cluster of three nodes in this process. The first node is the primary."""
    machine = own_program().machine
    machine.slowdown = 1.0
    with local_cluster(Disk(machine, LARGE_DISK_BYTES).path) as cluster:
        yield cluster


class Proxy:
    """A ``kv-proxy`` that first connects to ``node``. The test fails if it logs an error."""

    def __init__(self, node: Node) -> None:
        port = PROXY_PORT + node.cluster.nodes.index(node)
        argv = ["--endpoints={}:{}".format(*node.address), f"--port={port}", *PATIENT]
        self.address = LOOPBACK, port
        self.program = Program(
            own_program().machine, f"proxy-{node}", lambda: command_line.main(argv)
        )
        self._errors: list[str] = []
        handler = logging.Handler(logging.ERROR)
        handler.emit = self._note_error
        logging.root.addHandler(handler)
        node.cluster.closing.callback(self._close)
        eventually(lambda: Client(self.address), "the proxy listens").close()

    def _note_error(self, record: logging.LogRecord) -> None:
        if own_program() is self.program:
            self._errors.append(record.getMessage())

    def _close(self) -> None:
        self.program.kill()
        assert not self._errors, self._errors

    @contextmanager
    def suspended(self) -> Iterator[None]:
        self.program.freeze()
        yield
        self.program.thaw()
