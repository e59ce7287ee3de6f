"""``ProxyProcess``: a real ``kv-proxy`` in front of some nodes."""

import http.client
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Self

from kvstore.manager.ports import find_free_ports
from kvstore.settings.address import Address
from tests.support.processes.cluster import ANSWER_S, eventually
from tests.support.program import ROOT

# Long timeouts, so that the proxy does not give up on a node just because the machine is slow.
PATIENT = ("--silence-timeout=20", "--failover-timeout=60")


class ProxyProcess:
    """A ``kv-proxy`` that runs during a ``with`` block. The block fails if it logs an error."""

    def __init__(self, nodes: Iterable[object], *flags: str, **popen_options: object) -> None:
        """Each of ``nodes`` must print as HOST:PORT. ``flags`` override the default flags."""
        self.port, self.http_port = find_free_ports(2)
        self.address = Address("127.0.0.1", self.port)
        self._popen_options = popen_options
        self._command = [
            *(sys.executable, "-m", "kvstore.proxy", "--endpoints", ",".join(map(str, nodes))),
            *(f"--port={self.port}", f"--http-port={self.http_port}", *PATIENT, *flags),
        ]

    def __enter__(self) -> Self:
        self._log = tempfile.NamedTemporaryFile()
        self.process = subprocess.Popen(
            self._command, cwd=ROOT, stderr=self._log, **self._popen_options
        )
        try:
            eventually(self._is_listening, "the proxy listens", ANSWER_S)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.process.kill()
        self.process.wait()
        with self._log:
            log = self.log()
        assert " ERROR " not in log, log
        assert "Traceback" not in log, log

    def _is_listening(self) -> bool:
        assert self.process.poll() is None, self.log()
        with socket.socket() as sock:
            return not sock.connect_ex(("127.0.0.1", self.http_port))

    def log(self) -> str:
        return Path(self._log.name).read_text()

    def get(self, path: str) -> tuple[int, str]:
        """Fetch ``path`` from the proxy's HTTP port, and return the status code and the body."""
        connection = http.client.HTTPConnection("127.0.0.1", self.http_port, timeout=ANSWER_S)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def metric(self, name: str) -> int:
        """Return the value of the metric ``kv_proxy_<name>``."""
        lines = self.get("/metrics")[1].splitlines()
        return int(next(each for each in lines if each.startswith(f"kv_proxy_{name} ")).split()[1])

    def terminate(self) -> None:
        """Send SIGTERM, and wait until the proxy logs that it is stopping."""
        self.process.send_signal(signal.SIGTERM)
        eventually(lambda: "stopping" in self.log(), "the proxy stops", ANSWER_S)
