"""Nodes and the proxy serve where socket options, ioctls, /proc and C functions are missing."""

import os
import platform
import shutil
import socket
import sys
from pathlib import Path

import pytest

from kvstore.node.feeds import client_sockets
from kvstore.node.memory import free_pools
from kvstore.settings.cgroups import cgroup_directories
from kvstore.system import keepalive
from raft.transport.sockets import is_closed_by_peer
from tests.support.processes.cluster import STEADY_TIMERS, WAIT_TIMEOUT_S, Cluster, RespConnection
from tests.support.processes.proxy import ProxyProcess
from tests.support.program import ROOT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="these are kernels like Linux")


def refuse(*args: object) -> None:
    raise PermissionError


@pytest.fixture
def kernel(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Make new processes run on an emulated kernel with missing features, named by the parameter."""
    if request.param != "qemu":
        monkeypatch.setenv("KV_TEST_KERNEL", request.param)
        monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/support/sparse_kernel"), os.pathsep)
        return
    qemu = shutil.which(f"qemu-{platform.machine()}") or pytest.skip("it needs qemu-user")
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec "{qemu}" "{sys.executable}" "$@"\n')
    python.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(python))


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize(
    ("kernel", "count"),
    [("refusing", 2), ("short", 1), pytest.param("qemu", 1, marks=pytest.mark.exhaustive)],
    indirect=["kernel"],
)
def test_nodes_and_proxy_work_without_optional_linux_features(kernel: None, count: int) -> None:
    with (
        Cluster(*STEADY_TIMERS, "--max-memory=1gb", nodes=count, forks=False) as cluster,
        ProxyProcess([node := cluster.address("node1")]) as proxy,
    ):
        for address in node, proxy.address, node:
            with RespConnection(address, WAIT_TIMEOUT_S) as client:
                assert b"used_cpu_sys" in client.ask("INFO", "everything")
                assert client.ask("MEMORY", "PURGE") == "OK"
                assert client.ask("EVAL", "return redis.call('RPUSH', 'q', 'job')", "0") == 1
                assert client.ask("BLPOP", "q", "0") == [b"q", b"job"]
                client_sockets.reset_on_close(client.sock)
        logs = "".join(each.read_text() for each in cluster.directory.rglob("node*.log"))
        assert logs and "Traceback" not in logs


def test_reply_is_assumed_delivered_if_the_kernel_cannot_tell(monkeypatch) -> None:
    monkeypatch.setattr(client_sockets.fcntl, "ioctl", refuse)
    with socket.socket() as sock:
        assert client_sockets.has_arrived(sock, 0)
        assert not client_sockets.is_reply_lost(sock, 0, was_reset=True)


def test_peer_close_is_detected_without_getsockopt(monkeypatch) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as ours,
    ):
        monkeypatch.setattr(socket.socket, "getsockopt", refuse)
        with server.accept()[0]:
            assert not is_closed_by_peer(ours)
        assert ours.recv(1) == b""
        assert is_closed_by_peer(ours)


def test_idle_connection_counts_as_dead_only_if_keepalive_probes_were_enabled(monkeypatch) -> None:
    info = keepalive._TcpInfo(data_ms=300_000, acknowledgment_ms=300_000)
    monkeypatch.setattr(keepalive, "_read_tcp_info", lambda _: info)
    with socket.socket() as sock:
        assert not keepalive.is_silent(sock)
        keepalive.probe_often(sock, 600)
        assert keepalive.is_silent(sock)


def test_cgroup_parser_skips_a_truncated_line(tmp_path: Path) -> None:
    (membership := tmp_path / "cgroup").write_bytes(b"1:name=\xff:/\n0::/\n2:mem")
    assert [*cgroup_directories("memory", membership, tmp_path)] == [tmp_path]


def test_node_does_not_trim_memory_if_page_fault_counts_are_unavailable(monkeypatch) -> None:
    monkeypatch.setattr(free_pools, "_has_calls", free_pools._has_calls.__wrapped__)
    monkeypatch.setattr(free_pools, "_watch_for_new_arena", refuse)
    assert not free_pools.FreePools().take_batch()
