"""How much of ``--max-memory`` is left for data, and the warnings about unsuitable limits."""

import itertools
import os
import random
import re
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from kvstore.errors import KVError
from kvstore.store.state import memory_budget
from kvstore.store.state.memory_budget import (
    data_bytes_max,
    memory_warnings,
    peak_bytes,
)
from kvstore.system import memory_pools
from kvstore.system.memory_pools import compute_share_bytes, physical_memory_bytes, read_pools
from tests.support.processes.cluster import Cluster, RespConnection

MIB = 1 << 20


@pytest.mark.parametrize(
    ("limit_mib", "data_mib"),
    [(0, 0), (1, 1), (82, 82), (98, 84), (160, 94), (1024, 904), (65536, 65416)],
)
def test_memory_available_for_data_is_maxmemory_minus_the_process_overhead(
    limit_mib: int, data_mib: int
) -> None:
    """A limit too small to hold the process itself applies to the data alone."""
    assert data_bytes_max(limit_mib * MIB) == data_mib * MIB


def test_memory_available_for_data_grows_with_maxmemory() -> None:
    def released(limit: int) -> int:
        left = limit - 56 * MIB - min(64 * MIB, limit // 16)
        return left if left >= limit // 4 else limit

    limits = [*range(0, 2048 * MIB, MIB // 7), 1 << 36]
    shares = [*map(data_bytes_max, limits)]

    assert all(lower < higher for lower, higher in itertools.pairwise(shares))
    assert all(released(limit) <= data_bytes_max(limit) <= limit for limit in limits)


@pytest.mark.parametrize("limit_mib", [256, 1024, 65536])
def test_each_internal_buffer_gets_a_small_share_of_maxmemory(limit_mib: int) -> None:
    limit = limit_mib * MIB

    assert 3 * memory_budget.cache_bytes(limit) <= limit // 16
    assert memory_budget.log_cache_bytes(limit) <= limit // 64
    assert memory_budget.requests_bytes_max(limit) == limit // 64
    assert memory_budget.save_bytes_max(limit) == limit // 32


def test_internal_buffers_keep_their_full_size_without_maxmemory() -> None:
    assert memory_budget.cache_bytes(0) == 64 * MIB
    assert memory_budget.log_cache_bytes(0) == 16 * MIB
    assert memory_budget.requests_bytes_max(0) == 0


def test_estimated_peak_memory_is_a_quarter_above_maxmemory() -> None:
    assert peak_bytes(192 * MIB) == 240 * MIB


@pytest.mark.parametrize(
    ("limit_mib", "host_mib", "says"),
    [
        (0, 64, []),
        (192, 512, []),
        (768, 1024, []),  # the Helm chart's defaults
        (192, 200, ["need up to 240 MiB under load. The system allows only 200 MiB"]),
        (98, 512, ["limits the data to 84 MiB: the process needs about 49 MiB more"]),
        (20, 256, ["limits only the data: the process needs about 58 MiB more"]),
        (64, 120, ["limits only the data", "need up to 124 MiB"]),
    ],
)
def test_node_warns_if_maxmemory_is_too_small_or_too_large_for_the_host(
    limit_mib: int, host_mib: int, says: list[str]
) -> None:
    warnings = list(memory_warnings(limit_mib * MIB, host_mib * MIB))

    assert len(warnings) == len(says)
    assert all(text in warning for text, warning in zip(says, warnings, strict=True))


@pytest.mark.parametrize(("number", "meant"), [(2, "2gb"), (512, "512mb"), (16384, "16384mb")])
def test_warning_for_maxmemory_without_a_unit_suggests_a_unit(number: int, meant: str) -> None:
    (warning,) = memory_warnings(number, 1024 * MIB)

    assert f"only {number} bytes" in warning
    assert f"did you mean {meant}?" in warning


@pytest.mark.parametrize(
    ("own", "limits", "mib"),
    [
        ("0::/\n", {"memory.max": "134217728"}, 128),
        ("0::/app/node1\n", {"app/memory.max": "134217728", "app/node1/memory.max": "max"}, 128),
        # In a container, the named cgroup may be a path on the host that is not mounted.
        ("0::/of/the/host\n", {"memory.max": "134217728"}, 128),
        ("4:memory:/app\n0::/\n", {"memory/app/memory.limit_in_bytes": "134217728"}, 128),
        ("4:cpu,memory:/x\n", {"memory/memory.limit_in_bytes": "134217728"}, 128),
        ("0::/\n", {"memory.max": "max"}, None),
        ("0::/\n", {}, None),
        (None, {}, None),
    ],
)
def test_process_memory_limit_is_the_lowest_of_cgroup_limits_and_physical_memory(
    tmp_path: Path, own: str | None, limits: dict[str, str], mib: int | None
) -> None:
    """An expected limit of None stands for the host's physical memory."""
    own_groups = tmp_path / "own"
    if own is not None:
        own_groups.write_text(own)
    for name, text in limits.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")

    found = compute_share_bytes(read_pools(own_groups, tmp_path))

    assert found == (physical_memory_bytes() if mib is None else mib * MIB)


def test_each_lxc_container_has_the_memory_that_its_meminfo_shows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes in one container divide its memory, and those in different containers do not."""
    (tmp_path / "meminfo").write_text("MemTotal:         131072 kB\nMemFree:           65536 kB\n")
    monkeypatch.setattr(memory_pools, "_MEMINFO", tmp_path / "meminfo")
    pools = []
    for name in ("first", "second"):
        monkeypatch.setattr("socket.gethostname", lambda name=name: name)
        pools.append(read_pools(tmp_path / "own", tmp_path))
    first, second = pools

    assert physical_memory_bytes() == 128 * MIB
    assert compute_share_bytes(first, [second]) == 128 * MIB
    assert compute_share_bytes(first, [first]) == 64 * MIB


@pytest.mark.parametrize("text", [None, "", "MemTotal: 0 kB", f"MemTotal: {1 << 50} kB"])
def test_meminfo_without_a_smaller_size_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str | None
) -> None:
    if text is not None:
        (tmp_path / "meminfo").write_text(text)
    monkeypatch.setattr(memory_pools, "_MEMINFO", tmp_path / "meminfo")

    assert [*read_pools(tmp_path / "own", tmp_path).values()] == [memory_pools._read_host_bytes()]


@pytest.mark.cluster
@pytest.mark.parametrize("value_bytes", [100, 100_000])
def test_process_memory_stays_within_125_percent_of_maxmemory_across_a_restart(
    value_bytes: int,
) -> None:
    with Cluster("--max-memory", "160mb", nodes=1, forks=False) as cluster:
        fill(cluster, value_bytes)
        peak_mib = peak_memory_mib(cluster)
        cluster.kill("node1")
        cluster.heal()
        fill(cluster, value_bytes)

        assert max(peak_mib, peak_memory_mib(cluster)) < 200


@pytest.mark.cluster
def test_every_node_stays_near_maxmemory_under_concurrent_large_writes() -> None:
    limit_mib, largest_mib = 160, 2
    values = random.Random(1).randbytes(largest_mib * MIB)

    def write(node_id: str, count: int, sizes: range, seed: int) -> None:
        rng = random.Random(seed)
        with RespConnection(cluster.address(node_id), timeout_s=60) as connection:
            for _ in range(count):
                assert connection.ask("SET", rng.randbytes(8), values[: rng.choice(sizes)]) == "OK"

    flags = "--max-memory", f"{limit_mib}MiB", "--max-memory-policy", "allkeys-lru"
    with Cluster(*flags, forks=False) as cluster, ThreadPoolExecutor(32) as pool:
        primary, secondary = cluster.primary(), cluster.secondaries()[0]
        sessions, large = range(20_000, 200_000), range(len(values), len(values) + 1)
        loads = (primary, 30, sessions), (secondary, 25, sessions), (primary, 1, large)
        for number, load in enumerate(loads):
            list(pool.map(partial(write, *load), range(32 * number, 32 * number + 32)))
        cluster.await_in_sync()

        peaks_mib = [peak_memory_mib(cluster, node_id) for node_id in cluster.node_ids]
        assert max(peaks_mib) <= limit_mib * 5 // 4 + 7 * largest_mib, peaks_mib


def peak_memory_mib(cluster: Cluster, node_id: str = "node1") -> int:
    """Return the peak resident memory of a node's process."""
    process = cluster.process(node_id)
    assert process is not None
    (peak_kib,) = re.findall(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text())
    return int(peak_kib) >> 10


def fill(cluster: Cluster, value_bytes: int) -> None:
    """Write until the node reports that it is out of memory."""
    count = max(1, 1_000_000 // value_bytes)
    value = os.urandom(value_bytes // 2).hex()
    with cluster.resp("node1") as connection:
        for start in itertools.count(0, count):
            args = [
                text for n in range(start, start + count) for text in (f"{value[:8]}{n}", value)
            ]
            reply = connection.ask("MSET", *args)
            if isinstance(reply, KVError):
                assert "maxmemory" in str(reply)
                return
