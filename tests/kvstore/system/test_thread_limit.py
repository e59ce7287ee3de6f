"""Clients never use up a container's threads, and a burst of connections is not refused."""

import os
import resource
import socket
import sys
import threading
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.node.connections.unix_socket import listen_at
from kvstore.node.http.server import HttpServer
from kvstore.system import thread_limit
from kvstore.system.thread_limit import TaskLimit
from raft.transport.sockets import listen
from raft.util.clock import REAL_CLOCK, Clock
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, connect, serving
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually

REFUSAL = b"-ERR max number of clients reached\r\n"


@pytest.fixture(autouse=True)
def _no_limit_per_user(monkeypatch: pytest.MonkeyPatch) -> None:
    limit_of = resource.getrlimit
    unlimited = resource.RLIM_INFINITY, resource.RLIM_INFINITY
    monkeypatch.setattr(
        resource, "getrlimit", lambda n: unlimited if n == resource.RLIMIT_NPROC else limit_of(n)
    )


def limit_in(
    directory: Path, files: dict[str, object], membership: str = "0::/\n", clock: Clock = REAL_CLOCK
) -> TaskLimit:
    for name, content in {"membership": membership, **files}.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(str(content))
    return TaskLimit(directory / "membership", directory, clock)


@pytest.mark.parametrize(
    ("membership", "files", "allows"),
    [
        ("0::/\n", {}, True),
        ("0::/\n", {"pids.max": "max", "pids.current": 10**6}, True),
        ("0::/\n", {"pids.max": 128, "pids.current": 95}, True),
        ("0::/\n", {"pids.max": 128, "pids.current": 96}, False),
        ("0::/\n", {"pids.max": 4096, "pids.current": 3967}, True),
        ("0::/\n", {"pids.max": 4096, "pids.current": 3968}, False),
        ("8:pids:/kv\n", {"pids/kv/pids.max": 128, "pids/kv/pids.current": 100}, False),
        (
            "0::/pod/kv\n",
            {"pod/kv/pids.max": "max", "pod/pids.max": 8, "pod/pids.current": 7},
            False,
        ),
    ],
)
def test_new_thread_is_refused_near_the_pid_limit_of_any_cgroup(
    tmp_path: Path, membership: str, files: dict[str, object], allows: bool
) -> None:
    assert limit_in(tmp_path, files, membership).allows_thread() == allows


def test_raised_cgroup_pid_limit_takes_effect_without_a_restart(
    tmp_path: Path, clock: SteppedClock
) -> None:
    limit = limit_in(tmp_path, {"pids.max": 128, "pids.current": 100}, clock=clock)
    assert not limit.allows_thread()

    (tmp_path / "pids.max").write_text("1024")
    clock.advance(thread_limit.REFRESH_S)

    assert limit.allows_thread()
    assert limit.lowest() == 1024


@pytest.mark.parametrize(("used", "is_read_again"), [(100, False), (3500, True)])
def test_cgroup_pid_count_is_cached_unless_it_is_near_the_limit(
    tmp_path: Path, clock: SteppedClock, used: int, is_read_again: bool
) -> None:
    limit = limit_in(tmp_path, {"pids.max": 4096, "pids.current": used}, clock=clock)
    assert limit.allows_thread()

    (tmp_path / "pids.current").write_text("4000")

    assert limit.allows_thread() != is_read_again
    clock.advance(thread_limit.REFRESH_S)
    assert not limit.allows_thread()


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere it counts no threads")
@pytest.mark.parametrize(("uid", "allows"), [(1000, False), (0, True)])
def test_ulimit_nproc_limits_threads_except_for_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, uid: int, allows: bool
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (100, 100))
    monkeypatch.setattr(threading, "active_count", lambda: 75)
    monkeypatch.setattr(os, "getuid", lambda: uid)

    assert limit_in(tmp_path, {}).allows_thread() == allows


def test_new_client_at_the_thread_limit_is_rejected_while_existing_ones_are_served(
    server: TCPServer, tmp_path: Path
) -> None:
    server._task_limit = limit_in(tmp_path, {"pids.max": 128, "pids.current": 20})
    with connect(server) as early:
        (tmp_path / "pids.current").write_text("96")
        with socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S) as late:
            late.sendall(b"PING\r\n")
            assert late.recv(100) == REFUSAL

        early.sendall(b"PING\r\n")
        assert early.recv(100) == b"+PONG\r\n"
    assert server._task_limit.allows_thread(HttpServer.task_reserve_share)


def test_only_status_requests_are_served_near_the_thread_limit(
    server: TCPServer, tmp_path: Path
) -> None:
    def ask(line: bytes) -> bytes:
        with socket.create_connection(server.socket.getsockname(), WAIT_TIMEOUT_S) as client:
            client.sendall(line)
            return client.recv(100)

    server._task_limit = limit_in(tmp_path, {"pids.max": 128, "pids.current": 96})
    assert b'"OK"' in ask(b"STATUS\n")
    eventually(lambda: server._client_threads.has_idle_thread, "its thread is free")
    assert ask(b"PING\n") == REFUSAL

    (tmp_path / "pids.current").write_text("20")
    assert b"PONG" in ask(b"PING\n")


def test_unauthenticated_client_is_dropped_for_a_new_one_at_the_thread_limit(
    node: PromptNode, tmp_path: Path
) -> None:
    (tmp_path / "passwords").write_text("pw\n")
    with serving(node, tmp_path, f"--password-file={tmp_path}/passwords") as server:
        server._task_limit = limit_in(tmp_path, {"pids.max": 128, "pids.current": 20})
        with connect(server) as idle:
            (tmp_path / "pids.current").write_text("96")
            with connect(server) as user:
                user.sendall(b"AUTH pw\r\n")

                assert user.recv(100) == b"+OK\r\n"
                assert idle.recv(100) == b""


@pytest.mark.parametrize("kind", ["unix", "tcp"])
def test_burst_of_connections_waits_in_the_listen_queue(tmp_path: Path, kind: str) -> None:
    burst = 200  # Python's default backlog is 128
    somaxconn = Path("/proc/sys/net/core/somaxconn")
    if not somaxconn.exists() or int(somaxconn.read_text()) < burst:
        pytest.skip("the kernel allows no such queue")
    listening = listen_at(tmp_path / "s") if kind == "unix" else listen("127.0.0.1", 0)
    with closing(listening), ExitStack() as clients:
        for _ in range(burst):
            client = clients.enter_context(socket.socket(listening.family))
            client.settimeout(WAIT_TIMEOUT_S)
            assert client.connect_ex(listening.getsockname()) == 0
