"""BGSAVE as backup scripts use it: they wait until it has finished, and then copy the file."""

import subprocess
import threading
from collections.abc import Iterator
from mmap import ACCESS_READ, mmap
from pathlib import Path
from unittest.mock import Mock

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from kvstore.node.persistence import rdb_writer
from kvstore.node.persistence.snapshots import SnapshotReader
from kvstore.settings.value_types import parse_save_points
from kvstore.store.data.rdb.rdb_file_reader import read_records
from raft.core.errors import NoLeaderError
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, client_of, serving
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.states import write


@pytest.fixture
def server(clock: SteppedClock, node: PromptNode, tmp_path: Path) -> Iterator[TCPServer]:
    with serving(node, tmp_path, "--data-dir", str(tmp_path), clock=clock) as server:
        yield server


@pytest.fixture
def client(server: TCPServer) -> Iterator[redis.Redis]:
    with client_of(server) as client:
        yield client


class Writer:
    """A fake for the process that writes the RDB file."""

    def __init__(self) -> None:
        self.may_end = threading.Event()
        self.may_end.set()
        self.fails = False

    def start(self, snapshot: SnapshotReader, path: Path, *_: object) -> subprocess.Popen[bytes]:
        assert self.may_end.wait(WAIT_TIMEOUT_S)
        path.write_bytes(b"%d keys" % snapshot.header.keys)
        return subprocess.Popen(["false" if self.fails else "true"])


@pytest.fixture
def writer(monkeypatch: pytest.MonkeyPatch) -> Writer:
    writer = Writer()
    monkeypatch.setattr(rdb_writer, "start_rdb_writer", writer.start)
    return writer


def dump_of(client: redis.Redis) -> Path:
    """Return the path of the RDB file, as a backup script finds it."""
    found = client.config_get("dir", "dbfilename")
    return Path(str(found["dir"]), str(found["dbfilename"]))


def test_lastsave_and_info_report_a_bgsave_as_done_once_the_file_is_complete(
    client: redis.Redis, writer: Writer
) -> None:
    """Some backup scripts wait until LASTSAVE changes, and others poll INFO."""
    client.save()
    client.mset({"a": 1, "b": 2})
    before = client.lastsave()

    writer.may_end.clear()
    client.bgsave()
    found = client.info("persistence")
    assert (found["rdb_bgsave_in_progress"], found["rdb_changes_since_last_save"]) == (1, 1)
    assert client.lastsave() == before
    with pytest.raises(redis.ResponseError, match="Background save already in progress"):
        client.bgsave()
    writer.may_end.set()

    eventually(lambda: client.info("persistence")["rdb_bgsave_in_progress"] == 0, "it has ended")
    found = client.info("persistence")
    assert (found["rdb_last_bgsave_status"], found["rdb_changes_since_last_save"]) == ("ok", 0)
    assert client.lastsave() > before
    assert dump_of(client).read_bytes() == b"2 keys"


def test_new_cluster_reports_no_unsaved_changes(client: redis.Redis, node: PromptNode) -> None:
    """A new cluster's first revision is a Unix time in microseconds, not a count of changes."""

    def changes() -> int:
        found: int = client.info("persistence")["rdb_changes_since_last_save"]
        return found

    node.has_caught_up = False
    assert changes() == 0
    write(node.store, b"RENEW", b"1700000000000000")
    node.has_caught_up = True

    assert changes() == 0
    client.set("a", 1)
    assert changes() == 1


def test_count_of_unsaved_changes_includes_writes_before_the_first_info_command(
    client: redis.Redis,
) -> None:
    client.set("a", 1)

    assert client.info("persistence")["rdb_changes_since_last_save"] == 1


def test_failed_save_keeps_the_old_rdb_file_and_lastsave(
    client: redis.Redis, writer: Writer
) -> None:
    client.save()
    before, writer.fails = client.lastsave(), True
    client.set("a", 1)

    with pytest.raises(redis.ResponseError, match="was not written"):
        client.save()

    assert client.info("persistence")["rdb_last_bgsave_status"] == "err"
    assert client.lastsave() == before
    assert dump_of(client).read_bytes() == b"0 keys"


def test_bgsave_without_a_majority_is_reported_as_failed_in_info(
    client: redis.Redis, node: PromptNode, monkeypatch: pytest.MonkeyPatch, writer: Writer
) -> None:
    """Otherwise a backup script that checks only INFO would copy the previous file."""
    client.save()
    monkeypatch.setattr("kvstore.node.execution.retries.PRIMARY_WAIT_S", 0.0)
    monkeypatch.setattr(node, "read_barrier", Mock(side_effect=NoLeaderError()))

    for save in (client.bgsave, client.save):
        with pytest.raises(redis.RedisError, match=r"dump\.rdb was not written.*--from-node"):
            save()

    assert client.info("persistence")["rdb_last_bgsave_status"] == "err"


def test_save_point_writes_the_rdb_file_after_enough_changes(
    server: TCPServer, client: redis.Redis, writer: Writer
) -> None:
    saves = server.service.rdb_saver
    client.save()
    client.config_set("save", "3600 1 60 2")
    client.set("a", 1)
    saves.last_save_s -= 61
    saves.cron()
    assert saves.current_save_duration_s == -1

    client.set("b", 1)
    writer.may_end.clear()
    saves.cron()
    saves.cron()
    writer.may_end.set()

    eventually(lambda: client.info("persistence")["rdb_saves"] == 2, "it was written")
    assert dump_of(client).read_bytes() == b"2 keys"


@pytest.mark.parametrize("text", ["900", "900 1 60", "0 1", "x 1", "-1 1"])
def test_invalid_save_points_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="Invalid save parameters"):
        parse_save_points(text)


@pytest.mark.slow
def test_saved_rdb_file_contains_the_stored_keys(client: redis.Redis) -> None:
    client.set("a", "x")
    client.save()

    with dump_of(client).open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        assert [(each.key, each.content) for each in read_records(data, 0, 0)] == [(b"a", b"x")]
