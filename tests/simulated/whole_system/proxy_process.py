"""A replacement for ``ProxyProcess`` in tests that run on the simulated kernel."""

import io
import logging
from collections.abc import Iterable
from itertools import count
from typing import Self

from kvstore.proxy import command_line
from kvstore.settings.address import Address
from tests.simulated.whole_system.cluster import PROXY_PORT, eventually
from tests.simulated.whole_system.connections import Connection
from tests.simulated.whole_system.kernel.network import LOOPBACK
from tests.simulated.whole_system.kernel.processes import Program, own_program
from tests.support.processes.proxy import PATIENT, ProxyProcess

_ports = count(PROXY_PORT)


class SimulatedProxy(ProxyProcess):
    """A ``kv-proxy`` on the test's machine."""

    def __init__(self, nodes: Iterable[object], *flags: str) -> None:
        self.host, self.port, self.http_port = LOOPBACK, next(_ports), next(_ports)
        self.address = Address(self.host, self.port)
        self._argv = ["--endpoints", ",".join(map(str, nodes)), f"--port={self.port}"]
        self._argv += [f"--http-port={self.http_port}", *PATIENT, *flags]
        self._log = io.StringIO()

    def __enter__(self) -> Self:
        self.process = Program(
            own_program().machine, "proxy", lambda: command_line.main(self._argv)
        )
        handler = logging.StreamHandler(self._log)
        handler.setFormatter(logging.Formatter(" %(levelname)s %(message)s"))
        handler.addFilter(lambda _: own_program() is self.process)
        logging.root.addHandler(handler)
        eventually(lambda: Connection((self.host, self.http_port)), "the proxy listens").close()
        return self

    def __exit__(self, *error: object) -> None:
        self.process.kill()
        assert " ERROR " not in self.log(), self.log()

    def log(self) -> str:
        return self._log.getvalue()
