"""Migrating all keys to a Redis Cluster, and back."""

import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import redis
from redis.exceptions import MovedError

import kvstore.redis
from kvstore.errors import MovedAwayError
from kvstore.manager.migration import migrate
from kvstore.manager.migration.key_value_record import NO_KEY, KeyCopy
from kvstore.manager.migration.preflight import PreflightReport, unreachable_target_host
from kvstore.manager.migration.target_store import TargetStore
from kvstore.protocol.slot_map import SLOTS
from kvstore.store.data.dump import encode_dump, with_trailer
from kvstore.store.data.rdb.serialization import ExpiringHashValue, RdbError, SetValue
from kvstore.text.progress_reports import ManagerError
from tests.support.processes.cluster import STEADY_TIMERS, Cluster, eventually
from tests.support.rdb_values import VALUES
from tests.support.real_redis import real_redis

EXPIRY_MS = 4_102_444_800_000
FRESH = {"shards": [], "keys": 2, "cluster_id": "id", "other_databases": []}


def test_migration_treats_a_copied_key_as_equal_only_if_value_and_expiry_match() -> None:
    now_ms = int(time.time() * 1000)
    one, other = (encode_dump(SetValue(members)) for members in ([b"a", b"b"], [b"b", b"a"]))

    assert KeyCopy(None, one).is_equivalent(KeyCopy(None, other))
    assert not KeyCopy(None, one).is_equivalent(KeyCopy(None, encode_dump(SetValue([b"a"]))))
    assert not KeyCopy(None, one).is_equivalent(KeyCopy(b"a"))
    assert KeyCopy(b"a", b"", EXPIRY_MS).is_equivalent(KeyCopy(b"a", b"", EXPIRY_MS + 10))
    assert not KeyCopy(b"a", b"", EXPIRY_MS).is_equivalent(KeyCopy(b"a", b"", EXPIRY_MS + 10_000))
    assert not KeyCopy(b"a", b"", now_ms).is_equivalent(KeyCopy(b"a"))
    assert KeyCopy(b"a", b"", now_ms).is_equivalent(NO_KEY), "it expires just now"
    assert not KeyCopy(b"a", b"", EXPIRY_MS).is_equivalent(NO_KEY)
    assert not KeyCopy(b"").is_equivalent(NO_KEY)


def test_migration_does_not_report_keys_of_unknown_types_as_equal() -> None:
    """A value of an unknown type can't be compared, so the comparison must raise an error."""
    ours = KeyCopy(None, encode_dump(SetValue([b"a"])))
    array, unknown = bytes.fromhex("1c01000003016b"), b"\x63\x01v"

    assert not ours.is_equivalent(KeyCopy(None, with_trailer(array)))
    with pytest.raises(RdbError, match="the type 99 is unknown here"):
        ours.is_equivalent(KeyCopy(None, with_trailer(unknown)))


def test_migration_detects_that_remote_clients_cannot_reach_a_target_on_localhost() -> None:
    assert unreachable_target_host("10.0.0.1", ["10.0.0.2", "127.0.0.1"]) == "127.0.0.1"
    assert unreachable_target_host("node-1", ["localhost"]) == "localhost"
    assert unreachable_target_host("127.0.0.1", ["127.0.0.1"]) == ""
    assert unreachable_target_host("10.0.0.1", ["10.0.0.2", "redis-1"]) == ""


def test_migration_gives_up_without_pausing_writes_if_it_cannot_catch_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    source = mock.Mock()
    source.take_changed_keys.return_value = {b"large"}
    source.read.return_value = []
    monkeypatch.setattr(migrate, "CATCH_UP_ROUND_S_MAX", 0.0)  # No catch-up round can be this fast.

    with pytest.raises(ManagerError, match="too many writes"):
        migrate._Migration(source, mock.Mock(), 1, mock.Mock())._cut_over([])

    source.ask.assert_not_called()


@pytest.fixture
def steps() -> list[object]:
    """Return the list in which ``settled_move`` records its requests and its counts of written
    keys.
    """
    return []


@pytest.fixture
def settled_move(steps: list[object]) -> migrate._Migration:
    """Return a migration between mocks, in which two keys have changed since the last copy."""
    source, target = mock.Mock(), mock.Mock(shards=[])
    source.take_changed_keys.side_effect = chain([{b"a", b"b"}], repeat(set()))
    source.read.side_effect = lambda keys: [dict.fromkeys(keys, NO_KEY)] if keys else []
    source.migration_info.return_value = {"other_databases": []}
    source.ask.side_effect = lambda _, step, *args: steps.append(step)
    target.write.side_effect = lambda keys: steps.append(len(keys))
    target.differing_keys.return_value = set()
    target.run_ids.return_value = []
    return migrate._Migration(source, target, 2, mock.Mock())


def test_migration_copies_a_backlog_of_changed_keys_before_pausing_writes(
    settled_move: migrate._Migration, steps: list[object]
) -> None:
    """Otherwise the write pause could run out before all the keys are copied."""
    settled_move._cut_over([])

    assert steps == [2, "STOP", "DUMP", "FINISH"]


def test_migration_delays_the_cutover_until_the_target_has_replicated_all_writes(
    settled_move: migrate._Migration, steps: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unreplicated writes would be lost if the target's master failed after the cutover."""
    monkeypatch.setattr(migrate, "WRITE_PAUSE_MS", 0)  # The write pause runs out at once.
    is_replicated = mock.Mock(side_effect=[False, True])
    monkeypatch.setattr(settled_move._target, "is_replicated", is_replicated)

    settled_move._cut_over([])

    assert steps == [2, "STOP", "DUMP", "END", "STOP", "DUMP", "FINISH"]


def test_migration_does_not_copy_keys_again_once_clients_have_switched_to_the_target(
    settled_move: migrate._Migration, steps: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the cutover, clients write to the target, and another copy would overwrite their
    writes.
    """
    for store in (settled_move._source, settled_move._target):
        monkeypatch.setattr(store, "scan_pages", list)
    monkeypatch.setattr(
        settled_move._target, "delete_marker", mock.Mock(side_effect=ConnectionResetError)
    )

    settled_move.run()

    assert steps == [2, "STOP", "DUMP", "FINISH"]


def test_migration_completes_even_if_printing_fails(
    steps: list[object], settled_move: migrate._Migration, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, target = settled_move._source, settled_move._target
    for store in (source, target):
        monkeypatch.setattr(store, "scan_pages", list)
    monkeypatch.setattr(source, "migration_info", lambda: FRESH)
    monkeypatch.setattr(migrate, "TargetStore", lambda url: target)
    monkeypatch.setattr(migrate, "run_preflight", lambda *stores: PreflightReport([], ["a note"]))

    migrate.migrate_keys("", source, mock.Mock(side_effect=OSError("No space left on device")))

    assert steps == [2, "STOP", "DUMP", "FINISH"]


# ---- With a Redis Cluster ----


@pytest.fixture(scope="module")
def nodes() -> Iterator[Cluster]:
    with Cluster(*STEADY_TIMERS) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared_target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[redis.RedisCluster]:
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    flags = "--cluster-enabled", "yes", "--enable-debug-command", "local"
    with (
        real_redis(tmp_path_factory.mktemp("shard"), *flags) as port,
        real_redis(tmp_path_factory.mktemp("shard"), *flags) as other_port,
    ):
        _join(redis.Redis(port=port), redis.Redis(port=other_port))
        with redis.RedisCluster(port=port, host="127.0.0.1") as client:
            yield client


def _join(one: Any, other: Any) -> None:
    """Join two Redis servers into a cluster in which each has half of the slots."""
    for client, first in ((one, 0), (other, SLOTS // 2)):
        client.execute_command("CLUSTER", "ADDSLOTSRANGE", first, first + SLOTS // 2 - 1)
    port = other.connection_pool.connection_kwargs["port"]
    one.execute_command("CLUSTER", "MEET", "127.0.0.1", port)
    for client in (one, other):
        eventually(partial(_is_complete, client), "the slots are known")


def _is_complete(client: Any) -> bool:
    return bool(client.cluster("INFO")["cluster_state"] == "ok")


def names(target: Any) -> list[str]:
    return sorted(key.decode() for key in target.keys("*", target_nodes="primaries"))


@pytest.fixture
def target(shared_target: Any) -> Any:
    """Empty the target cluster, and return a client of it."""
    shared_target.flushall(target_nodes="primaries")
    return shared_target


@pytest.fixture
def here(nodes: Cluster) -> Any:
    """Reset the source cluster to empty and serving, and return a client of it."""
    nodes.heal()
    client: Any = redis.Redis(port=nodes.address("node2").port)
    client.execute_command("HANDOVER", "RETURN")
    client.flushall()
    return client


def run(nodes: Cluster, target: Any, *, back: bool = False, **options: Any) -> str:
    """Run a migration and return its output, followed by the error if it fails."""
    (node, *_) = target.get_primaries()
    output: list[str] = []
    act = nodes.manager.move_back if back else nodes.manager.move
    try:
        act(f"redis://127.0.0.1:{node.port}", output.append, **options)
    except ManagerError as error:
        output.append(str(error))
    return "\n".join(output)


@pytest.mark.slow
def test_keys_of_all_types_migrate_to_a_redis_cluster_and_back(
    nodes: Cluster, target: Any, here: Any
) -> None:
    contents = {
        f"type {data[0]}": encode_dump(value)
        for data, value in VALUES.items()
        if not isinstance(value, ExpiringHashValue)  # Redis 7.0 has no hash field expiry.
    }
    for key, dump in contents.items():
        here.restore(key, 0, dump)
    here.set("soon", b"\xff\x00", pxat=EXPIRY_MS)
    here.rpush("list", "x")
    here.pexpireat("list", EXPIRY_MS)
    here.function_load("#!lua name=lib\nredis.register_function('one', function() return 1 end)")
    assert f"{len(contents) + 2} keys can move. Nothing" in run(nodes, target, dry_run=True)
    assert not names(target)
    assert "Writes stopped for" in run(nodes, target)
    assert names(target) == sorted([*contents, "soon", "list"])
    assert (target.get("soon"), target.pexpiretime("soon")) == (b"\xff\x00", EXPIRY_MS)
    assert (target.lrange("list", 0, -1), target.pexpiretime("list")) == ([b"x"], EXPIRY_MS)
    assert target.fcall("one", 1, "k") == 1
    with pytest.raises(MovedError):
        here.get("soon")
    assert "already moved" in run(nodes, target)
    target.rpush("list", "y")
    assert "written to since, such as 'list'" in run(nodes, target, back=True)
    target.rpop("list")
    assert "serves its keys again" in run(nodes, target, back=True)
    assert here.get("soon") == b"\xff\x00"
    assert "no keys have moved" in run(nodes, target, back=True)


@pytest.mark.slow
def test_import_from_one_redis_cluster_node_copies_the_keys_of_all_shards(
    nodes: Cluster, here: Any, target: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for number in range(100):
        target.set(f"k{number}", number)
    for node, came in zip(target.get_primaries(), (100, 0), strict=True):
        output: list[str] = []
        nodes.manager.import_from_redis(f"redis://127.0.0.1:{node.port}", output.append)
        assert output[-1].startswith(f"{came} keys came"), "the record is of the cluster"
    assert here.dbsize() == 100


@pytest.mark.slow
@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_migration_under_load_applies_each_write_exactly_once(
    nodes: Cluster, target: Any, here: Any
) -> None:
    counts = [0] * 4
    has_begun, has_moved = threading.Event(), threading.Event()

    def count(number: int) -> None:
        with nodes.client() as client:
            add: Callable[..., Any] = client.execute
            while not has_moved.is_set():
                try:
                    add("INCR", f"count {number}")
                    add("RPUSH", f"list {number}", counts[number])
                    add("DEL", f"old {number}")
                    add("SET", f"old {number}", counts[number])
                except MovedAwayError:
                    return
                counts[number] += 1
                has_begun.set()

    here.mset({f"key {number}": number for number in range(5000)})
    threads = [threading.Thread(target=count, args=(number,)) for number in range(len(counts))]
    for thread in threads:
        thread.start()
    has_begun.wait()
    nodes.kill(nodes.primary())
    output = run(nodes, target)
    has_moved.set()
    for thread in threads:
        thread.join()
    assert "Writes stopped for" in output
    assert target.mget_nonatomic(f"key {number}" for number in range(5000)) == [
        b"%d" % number for number in range(5000)
    ]
    for number, done in enumerate(counts):
        counted = int(target.get(f"count {number}") or 0)
        assert counted - done in (0, 1), "the last round may have been cut short"
        assert target.llen(f"list {number}") - done in (0, 1)


@pytest.mark.slow
def test_migration_loses_no_acknowledged_write(nodes: Cluster, target: Any, here: Any) -> None:
    """``kvstore.redis`` waits out the pause, and then reports MOVED like redis-py."""

    def count() -> int:
        done = 0
        client = kvstore.redis.Redis("127.0.0.1", nodes.address("node2").port)
        with client, suppress(MovedError):
            while True:
                assert client.incr("count") == done + 1
                done += 1
        return done

    with ThreadPoolExecutor(1) as pool:
        counted = pool.submit(count)
        eventually(lambda: here.get("count"), "the client writes")
        assert "Writes stopped for" in run(nodes, target)

    assert int(target.get("count")) == counted.result()


@pytest.mark.slow
def test_migration_copies_keys_again_to_a_target_shard_that_lost_its_data(
    nodes: Cluster, target: Any, here: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A shard restarts without its data after the keys were compared, just before the cutover."""
    keys = {f"key {number}": b"%d" % number for number in range(100)}
    here.mset(keys)
    switch = migrate._Migration._cut_over

    def restart_and_switch(this: migrate._Migration, processes: Collection[str]) -> None:
        monkeypatch.undo()
        with suppress(redis.ConnectionError):
            target.get_node_from_key("key 1").redis_connection.execute_command("DEBUG", "RESTART")
        switch(this, processes)

    monkeypatch.setattr(migrate._Migration, "_cut_over", restart_and_switch)
    output = run(nodes, target)
    assert "compared again, as" in output and "Writes stopped for" in output
    assert {key: target.get(key) for key in names(target)} == keys


@pytest.mark.slow
def test_migration_still_recognizes_its_target_redis_after_a_flushall(
    target: Any,
) -> None:
    """Without the marker, a later run would take the copied keys for another application's."""
    (node, *_) = target.get_primaries()
    with closing(TargetStore(f"redis://127.0.0.1:{node.port}")) as keys:
        keys.set_marker("cluster")
        target.flushall(target_nodes="primaries")
        keys.write({b"k": KeyCopy(b"1")})
        assert (keys.read_marker(), target.get("k")) == (b"cluster", b"1")


@pytest.mark.slow
def test_migration_lists_all_preflight_failures_and_writes_nothing(
    nodes: Cluster, target: Any, here: Any
) -> None:
    target.set("foreign", "x")
    here.hset("hash", "field", "x")
    here.execute_command("HPEXPIREAT", "hash", EXPIRY_MS, "FIELDS", 1, "field")
    here.set("elsewhere", "x")
    here.move("elsewhere", 3)
    output = run(nodes, target)
    assert (
        "such as 'foreign'" in output and "keys in database 3" in output and "Redis 7.4" in output
    )
    assert names(target) == ["foreign"]


@pytest.mark.slow
def test_second_concurrent_migration_is_refused(
    nodes: Cluster, target: Any, here: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The slower migration would overwrite new values in the target with old ones."""
    here.set("k", 1)
    output: list[str] = []
    copy = migrate._Migration.run

    def begin_again_and_copy(this: migrate._Migration) -> None:
        if not output:
            output.append(run(nodes, target))
        copy(this)

    monkeypatch.setattr(migrate._Migration, "run", begin_again_and_copy)
    assert "Writes stopped for" in run(nodes, target)
    assert "another move to" in output[0] and "is in progress, from 127.0.0.1:" in output[0]


@pytest.mark.slow
def test_running_an_interrupted_migration_again_completes_it(
    nodes: Cluster,
    target: Any,
    here: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    here.mset({"a": 1, "b": 1, "c": 1})
    # The first copy succeeds, and the one during the write pause is interrupted.
    copy = mock.Mock(side_effect=[None, KeyboardInterrupt])
    with monkeypatch.context() as patch:
        patch.setattr(migrate._Migration, "_copy", copy)
        with pytest.raises(KeyboardInterrupt):
            run(nodes, target)
    here.delete("a")
    here.incr("b")
    assert "An earlier move has begun this" in run(nodes, target)
    assert {key: target.get(key) for key in names(target)} == {"b": b"2", "c": b"1"}
