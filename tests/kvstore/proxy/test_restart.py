"""Restarts and signals of the proxy. The tests hold its listening sockets, as systemd would."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

import pytest

from kvstore.failover.discovery import DiscoveringCluster
from kvstore.failover.link import FailoverOptions
from kvstore.failover.nodes import KnownNode
from kvstore.manager.ports import find_free_ports
from kvstore.proxy import server
from kvstore.proxy.node_socket import Connector
from kvstore.proxy.shared import Shared
from kvstore.testing import Cluster
from tests.kvstore.proxy.application import CLOSED, Application, address_of, packed
from tests.support.processes.cluster import ANSWER_S, eventually
from tests.support.processes.proxy import PATIENT
from tests.support.program import ROOT

pytestmark = pytest.mark.cluster

# This program does what systemd does between fork and exec. With SIGNAL_AT_IMPORT set, the proxy
# gets a SIGHUP while it is still starting.
LAUNCHER = """
import fcntl, os, runpy, signal, sys
fds = [int(each) for each in sys.argv.pop(1).split()]
for number, fd in enumerate([fcntl.fcntl(fd, fcntl.F_DUPFD, 100) for fd in fds], 3):
    os.dup2(fd, number)
os.environ.setdefault("LISTEN_PID", str(os.getpid()))
os.environ.setdefault("LISTEN_FDS", str(len(fds)))
if name := os.environ.get("SIGNAL_AT_IMPORT"):
    sys.addaudithook(lambda e, a: e == "import" and a[0] == name and os.kill(os.getpid(), signal.SIGHUP))
runpy.run_module("kvstore.proxy", run_name="__main__")
"""


@pytest.fixture(scope="module")
def node():
    with Cluster(1) as running:
        yield running.nodes[0]


class Manager:
    """Stands in for systemd: it holds listening sockets, and passes them to new proxies."""

    def __init__(self, stack, node, pool_flags) -> None:
        self._stack, self._node, self._flags = stack, node, (*PATIENT, *pool_flags)
        self.sockets: list[socket.socket] = []
        self.states = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.states.bind("notify")
        self.states.settimeout(ANSWER_S)

    def hold(self, path: str = "") -> int | str:
        """Listen on a socket file or a free port, and return what an ``Application`` connects to."""
        family, address = (socket.AF_UNIX, path) if path else (socket.AF_INET, ("127.0.0.1", 0))
        self.sockets.append(self._stack.enter_context(socket.create_server(address, family=family)))
        return path or self.sockets[-1].getsockname()[1]

    def spawn(self, *flags: str, **variables: str) -> subprocess.Popen:
        fds = [each.fileno() for each in self.sockets]
        command = [sys.executable, "-c", LAUNCHER, " ".join(map(str, fds)), *self._flags, *flags]
        variables = {"NOTIFY_SOCKET": "notify", "PYTHONPATH": str(ROOT), **variables}
        environ = {**os.environ, "KV_ENDPOINTS": address_of(self._node), **variables}
        process = subprocess.Popen(
            command, env=environ, pass_fds=fds, stderr=subprocess.PIPE, text=True
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def start(self, *flags: str, **variables: str) -> subprocess.Popen:
        process = self.spawn(*flags, **variables)
        assert self.states.recv(100) == b"READY=1"
        return process

    def stop(self, process: subprocess.Popen) -> str:
        """Stop the proxy, check that it exits cleanly, and return its log."""
        process.terminate()
        assert self.states.recv(100) == b"STOPPING=1"
        _, log = process.communicate(timeout=ANSWER_S)
        assert (process.returncode, "Traceback" in log) == (0, False), log
        return log


@pytest.fixture
def manager(stack, node, pool_flags, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    return Manager(stack, node, pool_flags)


@pytest.mark.parametrize("restarts", [1, pytest.param(30, marks=pytest.mark.exhaustive)])
def test_proxy_restart_with_inherited_sockets_loses_no_request(manager, node, restarts, pool_flags):
    port, path, is_over = manager.hold(), manager.hold("s"), threading.Event()
    names = [f"{name}{restarts}{len(pool_flags)}" for name in ("tcp", "unix", "pooled")]
    counts = dict.fromkeys(names, 0)

    def write_on_new_connections(address, key):
        while not is_over.is_set():
            with Application(address) as app:
                assert app.ask(f"INCR {key}") == counts[key] + 1
            counts[key] += 1

    def write_on_one_connection(key):
        """If a write without a reply had been executed, the next reply would skip a number."""
        closes = 0
        while not is_over.is_set():
            with Application(port) as app:
                while not is_over.is_set() and (reply := app.ask(f"INCR {key}")) != CLOSED:
                    assert reply == counts[key] + 1
                    counts[key] += 1
            closes += reply == CLOSED
        return closes

    def await_progress():
        before = dict(counts)
        eventually(
            lambda: (
                any(each.done() for each in writers)
                or all(counts[key] > before[key] + 1 for key in names)
            ),
            "all write",
            ANSWER_S,
        )

    process = manager.start()
    with ThreadPoolExecutor() as pool:
        writers = [
            pool.submit(write_on_new_connections, port, names[0]),
            pool.submit(write_on_new_connections, path, names[1]),
            pool.submit(write_on_one_connection, names[2]),
        ]
        try:
            for _ in range(restarts):
                await_progress()
                manager.stop(process)
                process = manager.start()
            await_progress()
        finally:
            is_over.set()

    assert [each.result() for each in writers] == [None, None, restarts]
    with Application(node.port) as direct:
        assert [int(direct.ask(f"GET {key}")) for key in names] == [*counts.values()]


def test_proxy_uses_an_inherited_socket_instead_of_binding_the_same_address(manager, tmp_path):
    port, http_port, path = manager.hold(), manager.hold(), manager.hold("s")
    with Application(port) as queued:
        queued.send("PING")
        process = manager.start(
            f"--port={port}", f"--http-port={http_port}", f"--unix-socket={tmp_path / path}"
        )
        assert queued.read() == b"PONG"

    with urlopen(f"http://127.0.0.1:{http_port}/livez", timeout=ANSWER_S) as page:
        assert page.read() == b"alive\n"
    assert manager.stop(process).count("listening") == 3
    assert (tmp_path / path).is_socket()


def test_proxy_binds_an_address_itself_if_it_inherited_no_matching_socket(manager, tmp_path):
    held, (port,) = manager.hold(), find_free_ports(1)
    process = manager.start(f"--port={port}", "--unix-socket=own")

    for address in (held, port, "own"):
        with Application(address) as app:
            assert app.ask("PING") == b"PONG"
    manager.stop(process)
    assert not (tmp_path / "own").exists()


def test_proxy_ignores_inherited_sockets_meant_for_another_pid(manager):
    manager.hold()
    process = manager.spawn("--port=0", "--unix-socket=own", LISTEN_PID="1", NOTIFY_SOCKET="gone")

    log = ""
    while "can't send READY=1" not in log:
        log += (line := process.stderr.readline())
        assert line, log
    with Application("own") as app:
        assert app.ask("PING") == b"PONG"
    assert "inherited" not in log


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_proxy_exits_with_advice_if_an_inherited_socket_is_not_listening(manager, stack, kind):
    manager.sockets += map(stack.enter_context, socket.socketpair(type=kind))

    process = manager.spawn()

    assert "needs ListenStream= and Accept=no" in process.communicate(timeout=ANSWER_S)[1]
    assert process.returncode == 1


@pytest.mark.parametrize("iterations", range(6))
def test_connection_that_arrives_during_proxy_shutdown_is_served_or_left_queued(
    node, monkeypatch, iterations
):
    """The proxy is stopped ``iterations`` loop iterations after the client connects."""
    monkeypatch.setattr(server, "NEW_CLIENT_S", ANSWER_S)
    monkeypatch.setattr(server, "DRAIN_S", ANSWER_S)

    async def story(listener, sock):
        loop, stop = asyncio.get_running_loop(), asyncio.Event()
        cluster = DiscoveringCluster([KnownNode("127.0.0.1", node.port)])
        proxy = server.Proxy(Shared(cluster, FailoverOptions(ANSWER_S), Connector()))
        await proxy.adopt(listener.dup())
        serving = asyncio.create_task(proxy.serve(stop))
        await asyncio.sleep(0)
        if iterations == 0:
            stop.set()
            await asyncio.sleep(0)
        sock.connect(listener.getsockname())
        sock.setblocking(False)
        for _ in range(iterations - 1):
            await asyncio.sleep(0)
        stop.set()
        while not proxy.is_stopping:
            await asyncio.sleep(0)
        if proxy.clients:
            for request in ("SELECT 1", "SET k v"):
                await loop.sock_sendall(sock, packed(request))
                assert await loop.sock_recv(sock, 100) == b"+OK\r\n"
            sock.close()
        else:
            listener.settimeout(ANSWER_S)
            listener.accept()[0].close()
        await serving
        return proxy.shared.counters.connections

    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as sock:
        served = asyncio.run(story(listener, sock))

    assert iterations not in (0, 5) or served == bool(iterations)


def test_proxy_ignores_sighup_even_during_startup_imports(manager):
    port = manager.hold()
    process = manager.start(SIGNAL_AT_IMPORT="asyncio")

    with Application(port) as app:
        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):
            assert app.ask("PING") == b"PONG"
            process.send_signal(number)
        assert app.ask("PING") == b"PONG"

    log = manager.stop(process)
    assert (log.count("SIGHUP has no effect"), log.count("has no effect")) == (2, 4)
