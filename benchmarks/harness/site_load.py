"""A site under load: application processes with many connections, over TLS and with a password.

Rule 1: each fault meets a new cluster, and all connections are at its primary.
Rule 2: the fault begins when every thread is connected and has been answered.
Rule 3: the measurement ends when every thread has been answered again, or after ``RECOVERY_S_MAX``.

Each thread keeps a connection of its own, unless those of a process share one client and its pool.
A thread calls at even intervals, and does not make up for calls that it has missed.
redis-py has its default settings, except that it has no timeout behind kv-proxy.
TLS secures every link but that from a process to its proxy.
"""

import os
import re
import secrets
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import patch

from benchmarks.harness.call_outcomes import FaultImpact, FaultRound, impact_per_round
from benchmarks.harness.failing_clusters import FailingCluster, Security
from benchmarks.harness.incrementers import Incrementer, Library, read_counters
from benchmarks.harness.report import print_progress
from benchmarks.harness.systems import HOST, ROOT, ProxyProcess, discard_report
from benchmarks.harness.workload import LoadError
from kvstore.manager.certificates import write_certificates
from kvstore.manager.ports import find_free_ports
from kvstore.settings.address import Address

PROGRAM: Final = ROOT / "benchmarks" / "clients" / "site_incrementer.py"
CONNECT_S_MAX: Final = 300.0
RECOVERY_S_MAX: Final = 60.0
CALM_S: Final = 0.5  # calls that begin so long before the fault count for it
# For the key exchange of TLS. The first is OpenSSL's default, and some machines prefer the second.
TLS_GROUPS: Final = ("X25519", "P-384")
_OPENSSL_CONF: Final = """\
openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = defaults
[defaults]
Groups = {group}:P-256
"""


class Load(NamedTuple):
    """The size of a site."""

    processes: int = 8
    threads: int = 25  # of each process
    rate: int = 150  # requests a second, of all together

    @property
    def period_s(self) -> float:
        """The time from one call of a thread to its next."""
        return self.processes * self.threads / self.rate


def create_security(directory: Path) -> Security:
    """Write certificates, as ``kv-cluster certs`` does, and a password."""
    write_certificates(directory, [], discard_report)
    security = Security(directory / "localhost")
    security.password_file.touch(0o600)
    security.password_file.write_text(secrets.token_hex(16))
    return security


@contextmanager
def prefer_tls_group(group: str, directory: Path) -> Iterator[None]:
    """Let the processes that are started meanwhile prefer this group, on any machine."""
    path = directory / "openssl.cnf"
    path.write_text(_OPENSSL_CONF.format(group=group))
    with patch.dict(os.environ, OPENSSL_CONF=str(path)):
        yield


class Site:
    """The processes of an application that use a cluster, each with its proxy if they need one."""

    def __init__(
        self,
        cluster: FailingCluster,
        kind: str,
        load: Load,
        directory: Path,
        *,
        proxy_flags: Sequence[str] = (),
        shares_client: bool = False,
    ) -> None:
        assert cluster.security is not None
        self._cluster, self._security = cluster, cluster.security
        self._kind, self._load, self._directory = kind, load, directory
        self._proxy_flags = proxy_flags
        self._connections = "shared" if shares_client else "own"
        self._programs: list[Incrementer] = []
        self._metrics_ports: list[int] = []  # of the proxies

    def measure(self, fault: Callable[[FailingCluster], object]) -> tuple[FaultImpact, list[int]]:
        """Return the fault's impact on all threads together, and how often each proxy moved."""
        with ExitStack() as stack:
            self._cluster.start(self._directory / "nodes")
            stack.callback(self._cluster.stop)
            self._start_processes(stack)
            if not self.await_answers(CONNECT_S_MAX):
                raise LoadError(f"not all threads were answered within {CONNECT_S_MAX:.0f} s")
            began_s = time.monotonic()
            time.sleep(CALM_S)
            if any(moves_before := self._moves()):
                print_progress(f"    the proxies had moved before the fault: {moves_before}")
            fault(self._cluster)
            if not self.await_answers(RECOVERY_S_MAX):
                print_progress(f"    some threads still wait {RECOVERY_S_MAX:.0f} s after it")
            end_s = time.monotonic()
            moves = [now - before for now, before in zip(self._moves(), moves_before, strict=True)]
            for program in self._programs:
                program.stop()
            calls = [call for program in self._programs for call in program.calls]
            values = read_counters(self._cluster, [call.key for call in calls])
        for error in [*dict.fromkeys(call.error for call in calls if call.error)][:2]:
            print_progress(f"    {error:.160}")
        rounds = [FaultRound("", began_s, None)]
        (impact,) = impact_per_round(calls, rounds, values, end_s, self._load.period_s)
        return impact, moves

    def _start_processes(self, stack: ExitStack) -> None:
        cluster, load = self._cluster, self._load
        primary = cluster.primary()
        nodes = sorted(cluster.nodes, key=lambda node: node != primary)
        environment = {
            **os.environ,
            "PYTHONPATH": str(cluster.tree),
            "KV_PASSWORD": self._security.password,
            "KV_TLS_CA": str(self._security.authority),
        }
        for number in range(load.processes):
            known: Sequence[Address] = nodes
            if self._kind == "sentinel":
                known = cluster.addresses_for_client(self._kind, number)
            elif self._kind == "kv-proxy":
                known = [self._start_proxy(nodes, stack)]
            timing = load.threads, load.period_s, number / load.rate
            library = Library(
                "redis-py", (sys.executable, str(PROGRAM), *map(str, timing), self._connections)
            )
            program = Incrementer(f"site:{number}", library, self._kind, known, environment)
            stack.callback(program.stop)
            self._programs.append(program)

    def _start_proxy(self, nodes: Sequence[Address], stack: ExitStack) -> Address:
        (port,) = find_free_ports(1)
        proxy = ProxyProcess(
            nodes,
            self._directory / f"proxy-{port}.log",
            flags=(
                f"--tls-ca={self._security.authority}",
                f"--http-port={port}",
                *self._proxy_flags,
            ),
            password=self._security.password,
            tree=self._cluster.tree,
        )
        stack.callback(proxy.stop)
        self._metrics_ports.append(port)
        return proxy.address

    def await_answers(self, timeout_s: float) -> bool:
        """Wait until a call that begins from now on has succeeded in each thread."""
        since_s, count = time.monotonic(), self._load.processes * self._load.threads
        while time.monotonic() < since_s + timeout_s:
            time.sleep(0.25)
            for program in self._programs:
                program.check_running()
            calls = (call for program in self._programs for call in program.calls)
            if len({c.caller for c in calls if c.began_s > since_s and not c.error}) == count:
                return True
        return False

    def _moves(self) -> list[int]:
        """How often each proxy has changed its node."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        found = []
        for port in self._metrics_ports:
            with opener.open(f"http://{HOST}:{port}/metrics", timeout=RECOVERY_S_MAX) as reply:
                (moves,) = re.findall(rb"(?m)^kv_proxy_moves_total (\d+)", reply.read())
            found.append(int(moves))
        return found
