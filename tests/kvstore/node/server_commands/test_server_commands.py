"""Server commands that Redis tools use, such as BGSAVE, ROLE, MEMORY STATS and COMMAND."""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from raft.core.membership import Member
from raft.status import MemberStatus
from tests.support.in_process.prompt_node import PromptNode, client_of, serving


@pytest.mark.parametrize("name", ["SAVE", "BGSAVE", "BGREWRITEAOF", "LASTSAVE"])
def test_node_without_persistence_rejects_commands_that_save_to_disk(
    node: PromptNode, tmp_path: Path, name: str
) -> None:
    with serving(node, tmp_path, "--in-memory") as server, client_of(server) as client:
        with pytest.raises(redis.ResponseError, match=r"cluster_manager\.py backup"):
            client.execute_command(name)
        assert client.config_get("appendonly") == {"appendonly": "no"}


def test_bgrewriteaof_syncs_the_disk_if_fsync_is_off(
    node: PromptNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With ``--fsync no``, the newest writes may be only in the page cache."""
    monkeypatch.setattr(os, "sync", sync := Mock())
    with serving(node, tmp_path, "--fsync", "no") as server, client_of(server) as client:
        assert client.bgrewriteaof()

    assert sync.called


def test_info_and_role_commands_list_only_connected_replicas(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = tuple(
        MemberStatus(
            Member(str(port), f"node{port}", "127.0.0.1", port, port, voter=True),
            link == "",
            7,
            0,
            link,
            None,
            None,
            None,
        )
        for port, link in enumerate(("", "up", "Connection refused", "connected, but silent"), 1)
    )
    status = replace(node.status(), members=members)
    monkeypatch.setattr(node, "status", lambda: status)

    with client_of(server) as client:
        replication = client.info("replication")
        assert replication["connected_slaves"] == 1
        assert replication["slave0"]["port"] == 2
        assert "slave1" not in replication
        assert client.execute_command("ROLE")[2] == [["127.0.0.1", "2", "7"]]


def test_command_list_filters_by_acl_category(server: TCPServer) -> None:
    with client_of(server) as client:
        bitmaps = client.command_list(category="bitmap")
        assert {"setbit", "bitop"} < {*bitmaps} == {*client.acl_cat("bitmap")}
        assert {"config|set", "acl|log"} < {*client.command_list(category="admin")}


def test_list_of_all_commands_includes_subcommands(server: TCPServer) -> None:
    with client_of(server) as client:
        assert {"set", "client", "client|list"} < {*client.command_list()}
        assert client.command_list(pattern="config|re*") == ["config|resetstat", "config|rewrite"]


def test_memory_stats_has_the_fragmentation(server: TCPServer) -> None:
    with client_of(server) as client:
        stats = client.memory_stats()

    resident = stats["total.allocated"] + stats["fragmentation.bytes"]
    assert resident > 2**20
    assert float(stats["fragmentation"]) == pytest.approx(resident / stats["total.allocated"])


def test_follower_answers_memory_commands_locally(server: TCPServer, node: PromptNode) -> None:
    with client_of(server) as client:
        system_bytes = client.memory_stats()["dataset.bytes"]
        client.set("a", "x" * 100)
        stats = client.memory_stats()
        assert stats["keys.count"] == 1
        assert stats["dataset.bytes"] == system_bytes + client.memory_usage("a")
        assert 0 < float(stats["peak.percentage"]) <= 100

        node.is_leader = False
        assert client.memory_stats()["keys.count"] == 1
        assert client.memory_purge()
        assert client.execute_command("MEMORY DOCTOR")


def test_info_commandstats_counts_calls_rejections_and_failures_per_command(
    server: TCPServer,
) -> None:
    with client_of(server) as client:
        client.mset({"a": "x", "b": "y"})
        client.config_resetstat()
        for line in ("GET a", "GET a", "GET", "INCR a", "NOSUCH"):
            with suppress(redis.ResponseError):
                client.execute_command(*line.split())

        found = client.info("commandstats")
        assert found["cmdstat_get"] | {"usec": 0, "usec_per_call": 0} == {
            "calls": 2,
            "usec": 0,
            "usec_per_call": 0,
            "rejected_calls": 1,
            "failed_calls": 0,
        }
        assert (found["cmdstat_incr"]["calls"], found["cmdstat_incr"]["failed_calls"]) == (1, 1)
        assert "cmdstat_unknown" not in found
        assert client.info("errorstats") == {"errorstat_ERR": {"count": 3}}
        assert client.info("stats")["total_error_replies"] == 3

        with client.pipeline() as transaction:
            transaction.execute_command("INCR", "a").get("c")
            with suppress(redis.ResponseError):
                transaction.execute()
        assert client.info("commandstats")["cmdstat_incr"]["failed_calls"] == 2
        assert client.info("stats")["keyspace_misses"] == 1

        client.config_resetstat()
        assert client.info("stats")["keyspace_misses"] == 0
        assert client.info("errorstats") == {}
        assert "cmdstat_get" not in client.info("commandstats")


def test_config_resetstat_resets_all_stats_that_redis_does(
    server: TCPServer,
) -> None:
    service = server.service
    for timer in (service.statistics.reads, service.statistics.writes):
        timer.record(1.0, 100)
    service.redis_replicas.full_count = service.redis_replicas.partial_count = 7
    service.redis_replicas.partial_error_count = 7
    service.statistics.commands_rate.sample(0)
    with client_of(server) as client:
        client.set("a", 1)
        client.config_resetstat()
        client.set("a", 1)
        client.get("a")
        commands, stats = client.info("commandstats"), client.info("stats")

        assert commands["cmdstat_set"]["calls"] == commands["cmdstat_get"]["calls"] == 1
        assert sum(service.statistics.writes.counts) == sum(service.statistics.reads.counts) == 1
        assert {stats[name] for name in stats if name.startswith("sync_")} == {0}
        assert service.statistics.commands_rate.per_second == 0


def test_eval_command_is_listed_with_the_movablekeys_flag(
    server: TCPServer,
) -> None:
    """The flag tells clients to find the keys of each request with COMMAND GETKEYS."""
    with client_of(server) as client:
        assert "movablekeys" in client.command()["eval"]["flags"]
        assert client.command_getkeys("EVAL", "return 1", 1, "k") == ["k"]


def test_describing_too_many_commands_in_one_request_is_refused(server: TCPServer) -> None:
    """Every repetition of a name adds to the reply, so a short request could get a huge one."""
    with client_of(server) as client, pytest.raises(redis.ResponseError, match="may name"):
        client.execute_command("COMMAND INFO", *["get"] * 1000)
