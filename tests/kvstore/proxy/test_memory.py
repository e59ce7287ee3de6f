"""The proxy's memory stays bounded, whatever its clients do."""

import re
import resource
import select
import sys
from contextlib import suppress
from pathlib import Path
from socket import SHUT_WR

import pytest

from kvstore.testing import Cluster
from tests.kvstore.proxy.application import packed
from tests.support.processes.cluster import eventually

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.proof,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc"),
]

MIB = 1024 * 1024


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, args=["--fsync=no"]) as running:
        yield running


@pytest.fixture
def proxy(cluster, start_proxy, connect, direct):
    """Start a new proxy process, and warm it up with one request."""
    started = start_proxy(cluster.nodes)
    assert connect(started).ask("PING") == b"PONG"
    return started


def peak_mib(proxy) -> float:
    status = Path(f"/proc/{proxy.process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) / 1024


def test_idle_proxy_uses_little_memory(proxy):
    assert peak_mib(proxy) <= 30


def test_proxy_bounds_the_memory_of_a_client_that_never_reads(proxy, direct, connect):
    direct.ask("SETRANGE long 100000 x")
    idle_mib, flooder, data = peak_mib(proxy), connect(proxy), packed("GET long") * 50_000
    flooder.sock.setblocking(False)
    sent_bytes = 0

    def flood_until_blocked():
        nonlocal sent_bytes
        with suppress(BlockingIOError):
            while sent_bytes < 400 * MIB:
                sent_bytes += flooder.sock.send(data[sent_bytes % len(data) :])
        return sent_bytes > 64 * MIB and not select.select([], [flooder.sock], [], 0.2)[1]

    eventually(flood_until_blocked, "the proxy has read ahead, and stops reading")

    assert connect(proxy).ask("INCR n") == 1
    assert peak_mib(proxy) < idle_mib + 64 + 24


def test_huge_pipeline_does_not_deadlock_the_proxy(proxy, connect):
    app, value = connect(proxy), "x" * 10_000

    assert app.ask_all(*[f"ECHO {value}"] * 4000) == [value.encode()] * 4000


def test_proxy_uses_bounded_memory_for_a_huge_value(proxy, direct, connect):
    idle_mib, app, value = peak_mib(proxy), connect(proxy), "x" * (64 * MIB - 100)
    direct.ask(f"SETRANGE long {len(value)} x")

    assert len(app.ask("GET long")) == len(value) + 1
    assert peak_mib(proxy) < idle_mib + 8

    assert app.ask(f"SET long {value}") == b"OK"
    assert peak_mib(proxy) < idle_mib + 3.5 * 64


@pytest.mark.parametrize(
    ("lines", "growth_mib_max"),
    [
        pytest.param(["MULTI", "reads", "EXEC"], 8, id="reading_transaction"),
        pytest.param(["MULTI", "reads", "INCR n", "EXEC", "PING"], 64 + 12, id="with_a_write"),
        pytest.param(["MULTI", "reads", "SELECT 0", "EXEC"], 64 + 12, id="with_select"),
    ],
)
def test_proxy_keeps_a_long_reply_only_if_it_must_and_only_once(
    proxy, direct, connect, lines, growth_mib_max
):
    direct.ask(f"SETRANGE long {MIB - 1} x")
    idle_mib, app = peak_mib(proxy), connect(proxy)

    replies = app.ask_all(lines[0], *["GET long"] * 64, *lines[2:])

    values = next(each for each in replies if isinstance(each, list))
    assert values[:64] == [bytes(MIB - 1) + b"x"] * 64
    assert peak_mib(proxy) < idle_mib + growth_mib_max
    assert app.ask("PING") == b"PONG"


@pytest.mark.parametrize("end", ["QUIT", "half-close"])
def test_long_reply_arrives_whole_before_the_proxy_closes(proxy, direct, connect, end):
    direct.ask(f"SETRANGE long {16 * MIB - 1} x")
    app = connect(proxy)

    app.send("INCR n", "GET long", "ECHO last", *["QUIT"] * (end == "QUIT"))
    if end == "half-close":
        app.sock.shutdown(SHUT_WR)

    assert app.read_to_end()[1:3] == [bytes(16 * MIB - 1) + b"x", b"last"]


@pytest.mark.parametrize("count", [1000, pytest.param(5000, marks=pytest.mark.exhaustive)])
def test_idle_proxy_connections_use_little_memory(proxy, connect, count):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 11_000:
        pytest.skip("too few open files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 11_000), hard))
    idle_mib = peak_mib(proxy)

    for _ in range(count // 100):
        apps = [connect(proxy) for _ in range(100)]
        for app in apps:
            app.send("PING")
        assert {app.read() for app in apps} == {b"PONG"}

    assert peak_mib(proxy) < idle_mib + count * 16 / 1024
