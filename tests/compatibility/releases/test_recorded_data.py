"""The data directories and backups of every release open whole.

``make_data.py`` recorded them, each with the commit in its file name.
"""

import hashlib
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, cast

import pytest

from cluster_manager import ClusterManager
from kvstore.manager.ports import find_free_ports
from kvstore.node.access.open_clusters import check_backup
from kvstore.node.persistence.snapshots import read_system_value
from kvstore.node.persistence.state_schema import cleared_databases
from kvstore.settings.address import Address
from kvstore.settings.config import ConfigError
from kvstore.settings.parsing import parse_settings
from tests.compatibility.releases.data_directories import COMMITS, OF_LEVEL_12, unpack
from tests.compatibility.releases.make_data import BACKUP, BACKUP_WITH_PASSWORD, PORT, SCRIPT
from tests.raft.support.released import sampled
from tests.support.processes.cluster import (
    LineConnection,
    RespConnection,
    ask,
)

# CI skips 0.9.0 to 0.13.0, because the data of 0.14.0 covers all that theirs does.
SAMPLED_COMMITS: Final = sampled(
    COMMITS, in_ci={*COMMITS} - {"87558be4", "83ae68c7", "57ca4047", "5a85b32a", "db7e256b"}
)


@pytest.fixture(scope="module", params=SAMPLED_COMMITS)
def earlier(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[str, Address]]:
    """Start today's server on an earlier commit's data, and yield (commit, address)."""
    data_dir = tmp_path_factory.mktemp(request.param)
    unpack(request.param, data_dir)
    record = data_dir / "cluster.json"
    record.write_text(record.read_text().replace(str(PORT), str(find_free_ports(1)[0])))
    manager = ClusterManager(base_port=None, data_dir=data_dir, server_args=[])
    try:
        manager.start(report=lambda _: None)
        yield request.param, manager.addresses[0]
    finally:
        manager.stop(report=lambda _: None)


@pytest.mark.cluster
def test_node_reads_data_written_by_an_earlier_version(earlier: tuple[str, Address]) -> None:
    """Some of these keys are in the saved state, and some only in the log."""
    _, address = earlier
    values = {
        "GET city": {"name": "Berlin", "rent": 19.90},
        "STRLEN city": 34,
        "GET umlaut": "Grüße!",
        "GET behind": "the state",
        "PEXPIRETIME late": 4102444800000,
    }
    with LineConnection(address) as connection:
        assert {line: connection.ask(line)["value"] for line in values} == values
        assert connection.ask("EXISTS brief deleted")["count"] == 0


@pytest.mark.cluster
def test_data_of_an_earlier_version_keeps_its_users_and_databases(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit == "4b0cb43":
        pytest.skip("it had neither")
    with LineConnection(address) as connection:
        connection.ask("SELECT 3")
        assert connection.ask("GET capital")["value"] == "Paris"
        connection.ask("SELECT 0")
        assert connection.ask("AUTH ada lovelace")["status"] == "OK"
        assert connection.ask("GET city")["status"] == "OK"
        assert connection.ask("GET umlaut")["code"] == "AUTH"


@pytest.mark.cluster
def test_hashes_lists_sets_and_streams_survive_an_upgrade(earlier: tuple[str, Address]) -> None:
    commit, address = earlier
    if commit in ("4b0cb43", "e7266ee"):
        pytest.skip("it had none")
    two = [b"2-1", [b"field", b"two"]]
    replies = {
        "HGETALL hash": [b"f", b"1", b"g", b"2"],
        "HPEXPIRETIME hash FIELDS 2 f g": [-1, 4102444800000],
        "LRANGE list 0 -1": [b"a", b"b", b"c", b"d"],
        "SMEMBERS set": [b"a", b"b"],
        "ZRANGE zset 0 -1 WITHSCORES": [b"a", b"1", b"b", b"2.5"],
        "XRANGE stream 2 +": [two],
        "XPENDING stream group": [1, b"2-1", b"2-1", [[b"ada", b"1"]]],
        "XCLAIM stream group bob 0 2-1": [two],
        "GETRANGE long 99998 -1": b"\0\0end",
        "FCALL one 0": 1,
    }
    with RespConnection(address) as connection:
        assert {line: connection.ask(*line.split()) for line in replies} == replies


@pytest.mark.cluster
def test_data_of_an_earlier_version_keeps_its_settings_scripts_and_acl_selectors(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in ("4b0cb43", "e7266ee", "de6a4be"):
        pytest.skip("it had none")
    replies = {
        "STRLEN chunked": 1_200_000,
        "CONFIG GET maxmemory-policy": [b"maxmemory-policy", b"volatile-ttl"],
        f"EVALSHA {hashlib.sha1(SCRIPT).hexdigest()} 0": b"loaded",
        "ACL DRYRUN bob GET city": "OK",
        "SELECT 17": "OK",
        "GET far": b"away",
    }
    with RespConnection(address) as connection:
        assert {line: connection.ask(*line.split()) for line in replies} == replies
        assert connection.ask("ACL", "DRYRUN", "bob", "GET", "umlaut") != "OK"


@pytest.mark.cluster
def test_pending_stream_entry_that_has_no_consumer_survives_an_upgrade(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in COMMITS[:4]:
        pytest.skip("it had none")
    with RespConnection(address) as connection:
        assert connection.ask("XPENDING", "jobs", "group", "-", "+", "1") == [[b"1-1", b"", -1, 1]]
        assert connection.ask("ACL", "DRYRUN", "eve", "DELIFEQ", "k", "v") == "OK"


@pytest.mark.cluster
def test_acl_rules_for_subcommands_survive_an_upgrade(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in COMMITS[:5]:
        pytest.skip("it had none")
    with RespConnection(address) as connection:
        assert connection.ask("SET", "after", "the pause") == "OK"
        assert connection.ask("ACL", "DRYRUN", "ops", "MEMORY", "OVERVIEW") == "OK"
        assert connection.ask("ACL", "DRYRUN", "ops", "MEMORY", "STATS") != "OK"


@pytest.mark.cluster
def test_permission_to_act_as_a_proxy_survives_an_upgrade(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in COMMITS[:6]:
        pytest.skip("it had none")
    with RespConnection(address) as connection:
        assert b"-@all +once|proxy" in cast(
            list[bytes], connection.ask("ACL", "GETUSER", "sidecar")
        )


@pytest.mark.cluster
def test_permissions_needed_for_client_retries_survive_an_upgrade(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in COMMITS[:7]:
        pytest.skip("it had none")
    with RespConnection(address) as connection:
        assert b"-@all +once|fence +once|script +once|scripts" in cast(
            list[bytes], connection.ask("ACL", "GETUSER", "library")
        )


@pytest.mark.parametrize("commit", COMMITS[7:])
def test_sample_data_from_an_old_release_includes_a_partly_flushed_database(
    commit: str, tmp_path: Path
) -> None:
    unpack(commit, tmp_path)
    with closing(sqlite3.connect(tmp_path / "node1" / "state.db")) as connection:
        assert 5 in cleared_databases(connection)
        assert connection.execute("SELECT count(*) FROM key WHERE database = 5").fetchone() == (2,)


@pytest.mark.cluster
def test_keys_flushed_by_an_earlier_version_stay_deleted(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in COMMITS[:7]:
        pytest.skip("it had none")
    with RespConnection(address) as connection:
        connection.ask("SELECT", "5")
        assert connection.ask("MGET", "flushed", "again") == [None, b"new"]


@pytest.mark.cluster
def test_imports_swaps_and_idle_consumers_survive_an_upgrade(earlier: tuple[str, Address]) -> None:
    """Only the log has the MRESTORE, and the pipeline with reads and a message between its writes."""
    commit, address = earlier
    if commit not in OF_LEVEL_12:
        pytest.skip("it had none")
    replies = {
        "MGET restored piped swapped": [b"packed", b"2", None],
        "ACL LOAD /etc/users.acl digest - other": [[b"imported"], []],
        "SELECT 7": "OK",
        "GET swapped": b"1",
    }
    with RespConnection(address) as connection:
        assert connection.ask("LRANGE", "restored list", "0", "-1") == [b"a"]
        (consumer,) = connection.ask("XINFO", "CONSUMERS", "polled", "group")
        assert consumer[-2:] == [b"inactive", -1]
        assert {line: connection.ask(*line.split()) for line in replies} == replies


@pytest.mark.parametrize("commit", OF_LEVEL_12)
def test_backup_of_an_earlier_version_is_not_restored_without_a_password_if_it_had_one(
    commit: str, tmp_path: Path
) -> None:
    unpack(commit, tmp_path)
    settings = parse_settings([], {})

    check_backup(settings, 12, partial(read_system_value, tmp_path / BACKUP), {})
    with pytest.raises(ConfigError, match="had a password"):
        check_backup(settings, 12, partial(read_system_value, tmp_path / BACKUP_WITH_PASSWORD), {})


@pytest.mark.cluster
@pytest.mark.parametrize("commit", sampled(COMMITS, in_ci=COMMITS[-1:]))
def test_backup_of_an_earlier_version_can_be_restored(commit: str, tmp_path: Path) -> None:
    unpack(commit, tmp_path)
    manager = ClusterManager(1, None, tmp_path / "restored")
    try:
        manager.restore(tmp_path / BACKUP, report=lambda _: None)
        assert ask(manager.addresses[0], "GET umlaut")["value"] == "Grüße!"
        assert ask(manager.addresses[0], "GET visits")["value"] == 50
    finally:
        manager.stop(report=lambda _: None)
