"""``kv-cluster memory``, on real nodes."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cluster_manager import main
from kvstore.cli import memory
from kvstore.client.login import Login
from kvstore.manager import node_client
from tests.support.processes.cluster import STEADY_TIMERS, Cluster
from tests.support.processes.older_server import older_program

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

ODD_NAME = b"[red]\x1b[2J\n:smile:\xff"
WITNESS = "node3"


def user_key(number: int) -> str:
    return f"user:{number}" if number < 2000 else f"user:guest:{number}"


@pytest.fixture(scope="module")
def shared_trio() -> Iterator[Cluster]:
    with Cluster(*STEADY_TIMERS, witness=True) as cluster:
        with cluster.resp(cluster.primary()) as client:
            client.ask("MSET", *(arg for n in range(3000) for arg in (user_key(n), "v")))
            client.ask("RPUSH", ODD_NAME, *["x" * 1000] * 500)
            client.ask("SET", "long" * 1000, "v", "EX", "1000")
        yield cluster


@pytest.fixture(autouse=True)
def own_login(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restore the login after the test, because a URL in --endpoints sets it globally."""
    monkeypatch.setattr(node_client, "_login", Login())


def run(capsys: Any, endpoint: object, *flags: str) -> tuple[int, str]:
    status = main(["memory", "--endpoints", str(endpoint), *flags])
    return status, "".join(capsys.readouterr())


def test_memory_report_fits_80_columns_and_escapes_key_names(trio: Cluster, capsys: Any) -> None:
    status, text = run(capsys, trio.address(WITNESS))

    assert status == 0
    assert "that are for data" in text
    assert "Every key was examined: 3,002 of 3,002." in text
    assert ["user:*", "3,000"] in [line.split()[:2] for line in text.splitlines()]
    assert "\n  of which user:guest:* " in text
    assert r"[red]\u001b[2J\n:smile:\udcff" in text
    assert ["list", "500"] in [line.split()[2:4] for line in text.splitlines()]
    assert max(map(len, text.splitlines())) <= 80


def test_json_memory_report_sums_the_keyspace_hits_of_all_nodes(trio: Cluster, capsys: Any) -> None:
    with trio.resp("node1") as client:
        client.ask("CONFIG", "RESETSTAT")
    for node_id in trio.others(WITNESS):
        with trio.resp(node_id) as client:
            client.ask("MGET", "user:1", "user:2", "user:3", "missing")

    report = json.loads(run(capsys, trio.address("node2"), "--json", "--all")[1])

    assert (report["hits"], report["misses"], report["uncounted_nodes"]) == (6, 2, [])
    assert report["largest_keys"][0]["key"].encode(errors="surrogateescape") == ODD_NAME


def test_denied_memory_report_says_which_acl_rule_the_user_needs(
    trio: Cluster, capsys: Any
) -> None:
    with trio.resp(trio.primary()) as client:
        client.ask("ACL", "SETUSER", "ann", "on", ">pw", "+@all", "-memory")

    status, text = run(capsys, f"redis://ann:pw@{trio.address(trio.primary())}")

    assert status == 1
    assert "+memory|overview" in text


def test_memory_report_is_completed_on_another_node_if_the_first_node_dies(
    trio: Cluster, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    victims, build_report = [trio.primary()], memory.build_report

    def kill_once(*_: int) -> None:
        if victims:
            trio.kill(victims.pop())

    monkeypatch.setattr(
        memory,
        "build_report",
        lambda ask, _, now_s, scans_all: build_report(ask, kill_once, now_s, scans_all=scans_all),
    )

    report = json.loads(run(capsys, trio.address("node1"), "--json", "--all")[1])

    assert (victims, report["total"]["keys"]) == ([], 3002)


def test_memory_report_says_that_an_older_node_needs_an_upgrade(
    tmp_path: Path, capsys: Any
) -> None:
    with Cluster(nodes=1, server_script=older_program(tmp_path, "0.7.0")) as cluster:
        address = cluster.address("node1")
        status, text = run(capsys, address)

    assert status == 1
    assert "a version before 0.10.0 runs on node1" in text
    assert "no node with data answers" in run(capsys, address)[1]
