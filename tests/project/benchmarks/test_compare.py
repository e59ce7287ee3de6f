"""Tests of the loads and the tables of ``benchmarks/compare.py``."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness.doc_tables import headline_table
from benchmarks.harness.systems import EtcdCluster, KVCluster, RedisReplicas, System
from benchmarks.harness.workload import COMPARED_WORKLOADS, LoadError, Workload

KEYS = 100
SECONDS = 0.01


def _start(system: System, directory: Path) -> None:
    if missing := system.missing_dependency():
        pytest.skip(missing)
    system.start(directory / "nodes")


@pytest.fixture(params=[KVCluster, RedisReplicas, EtcdCluster], ids=lambda make: make.name)
def system(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[System]:
    system = request.param()
    try:
        _start(system, tmp_path)
        yield system
    finally:
        system.stop()


@pytest.mark.cluster
@pytest.mark.proof
def test_compared_workloads_count_only_if_the_sessions_exist(system: System) -> None:
    with pytest.raises(LoadError, match="a session is missing"):
        system.measure(Workload("session", 1), KEYS, SECONDS)

    system.prepare(KEYS)

    for workload in COMPARED_WORKLOADS:
        assert system.measure(workload, KEYS, SECONDS).rps > 0


@pytest.mark.cluster
@pytest.mark.proof
def test_load_generator_fails_if_etcd_refuses_a_lease_that_was_not_granted(tmp_path: Path) -> None:
    etcd = EtcdCluster()
    try:
        _start(etcd, tmp_path)
        with pytest.raises(LoadError, match="a gRPC call failed"):
            etcd.measure(Workload("lock", 1), KEYS, SECONDS)
    finally:
        etcd.stop()


def test_readme_leads_with_everyday_work_and_marks_lower_bounds() -> None:
    runs = [
        {
            "workload": each.name,
            "system": "kv",
            "median": {"rps": 1000},
            "is_lower_bound": each.op == "SET",
        }
        for each in COMPARED_WORKLOADS
    ]

    rows = headline_table({"throughput": runs}).splitlines()[2:]

    assert [[cell.strip() for cell in row.strip("|").split("|")] for row in rows] == [
        ["session, 50 connections", "1,000"],
        ["rate limit, 50 connections", "1,000"],
        ["lock, 50 connections", "1,000"],
        ["SET, 50 connections", "≥ 1,000"],
    ]
