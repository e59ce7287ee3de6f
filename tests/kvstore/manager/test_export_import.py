"""Export to JSON lines, import from them, and import from a running Redis."""

import itertools
import os
import shutil
import socket
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis

from kvstore.client import KVStoreClient, node_connection, value_to_commands
from kvstore.client.loader import LoadPosition, load
from kvstore.client.login import Login
from kvstore.manager.migration import import_writer, redis_connection, redis_import
from kvstore.manager.migration.import_record import ImportRecord
from kvstore.settings.address import Address
from kvstore.store.data.dump import decode_dump, encode_dump
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    RdbValue,
    canonical_form,
    write_string,
)
from kvstore.text.progress_reports import ManagerError
from raft.util.json_input import DEPTH_MAX
from tests.support.processes.cluster import SHORT_TIMERS, Cluster, eventually
from tests.support.rdb_values import VALUES as RDB_VALUES
from tests.support.real_redis import real_redis

pytestmark = pytest.mark.cluster

PASSWORD = "open sesame"
LIBRARY = "#!lua name=lib\nredis.register_function('one', function() return 1 end)"
VALUES = {
    b"document": b'{"price": 1.10, "tags": ["a", "\\u00e9"]}',
    b"number": b"1.10",
    b"text": 'é\n"quoted"'.encode(),
    b"empty": b"",
    b"bytes": bytes(range(256)),
    b"lines": b'{"a":\n1}',
    b"not a number": b'{"a": NaN}',
    b"blank at its end": b'{"a": 1} ',
    b"deep": b"[" * DEPTH_MAX + b"1" + b"]" * DEPTH_MAX,
    b"\xff\x00": b"a key that is no text",
}


@pytest.fixture(scope="module")
def single() -> Iterator[Cluster]:
    with Cluster(*SHORT_TIMERS, nodes=1) as cluster:
        yield cluster


@pytest.fixture
def here(single: Cluster) -> redis.Redis:
    """Empty the cluster, and return a client of it."""
    client = redis.Redis(port=single.address("node1")[1])
    client.flushall()
    return client


@pytest.fixture
def third(single: Cluster) -> redis.Redis:
    """Return a client of database 3."""
    return redis.Redis(port=single.address("node1")[1], db=3)


def test_export_and_reload_preserve_all_keys_values_and_expiries(
    single: Cluster,
    here: redis.Redis,
    third: redis.Redis,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    path = tmp_path / "all.jsonl"
    here.mset(VALUES)
    for number, content in enumerate(RDB_VALUES.values()):
        third.restore(f"collection {number}", 0, encode_dump(content))
    dumps = {key: third.dump(key) for key in third.scan_iter()}
    third.set("elsewhere", "x", pxat=int(time.time() * 1000) + 3_600_000)
    deadline = third.pexpiretime("elsewhere")
    single.manager.export(path, report=lambda _: None)
    assert path.stat().st_mode & 0o777 == 0o600
    assert path.stat().st_ino in synced
    here.flushall()
    with single.client() as client:
        assert load(client, path, None, lambda _: None)
    assert {key: here.get(key) for key in here.scan_iter()} == VALUES
    assert third.get("elsewhere") == b"x"
    assert abs(third.pexpiretime("elsewhere") - deadline) < 1000
    assert {key: third.dump(key) for key in dumps} == dumps


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[redis.Redis]:
    """Yield a client of a real Redis with a password. Imports run in a temporary directory."""
    if not shutil.which("redis-server"):
        pytest.skip("no redis-server here")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("REDISCLI_AUTH", PASSWORD)
    with real_redis(tmp_path, "--requirepass", PASSWORD, "--databases", "64") as port:
        yield redis.Redis(port=port, password=PASSWORD)


def test_large_exported_stream_is_reloaded_intact_in_chunks(
    single: Cluster, here: redis.Redis, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(3000):
        here.xadd("stream", {"name": "Ann" * 50})
    entries: Any = here.xrange("stream")
    ids = [entry_id for entry_id, _ in entries]
    here.xgroup_create("stream", "group", ids[10])
    here.xgroup_createconsumer("stream", "group", "idle")
    here.xreadgroup("group", "busy", {"stream": ">"}, count=5)
    here.xdel("stream", ids[-1], ids[5], ids[12])  # The last of these stays pending.
    here.pexpireat("stream", 4_102_444_800_000)
    before = facts_of_stream(here)
    path = tmp_path / "all.jsonl"
    single.manager.export(path, report=lambda _: None)
    here.flushall()
    monkeypatch.setattr(value_to_commands, "_CHUNK_BYTES", 10_000)
    with single.client() as client:
        assert load(client, path, None, lambda _: None)
    assert facts_of_stream(here) == before


def facts_of_stream(client: redis.Redis) -> list[Any]:
    """Return the stream's entries, groups and expiry, without the consumers' idle times."""
    info = client.xinfo_stream("stream")
    kept = ("length", "last-generated-id", "max-deleted-entry-id", "entries-added")
    pending = client.xpending_range("stream", "group", "-", "+", 100)
    return [
        client.xrange("stream"),
        [info[name] for name in kept],
        client.xinfo_groups("stream"),
        [(each["message_id"], each["consumer"], each["times_delivered"]) for each in pending],
        client.pexpiretime("stream"),
    ]


def run_import(single: Cluster, source: redis.Redis, *, force: bool = False) -> str:
    """Run an import and return its output, followed by the error if it fails."""
    port = source.connection_pool.connection_kwargs["port"]
    output: list[str] = []
    try:
        single.manager.import_from_redis(f"redis://127.0.0.1:{port}", output.append, force=force)
    except ManagerError as error:
        output.append(str(error))
    return "\n".join(output)


def test_import_from_a_live_redis_copies_its_keys_and_lists_those_it_skips(
    single: Cluster,
    source: redis.Redis,
    here: redis.Redis,
    third: redis.Redis,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    source.mset(VALUES)
    source.function_load(LIBRARY)
    source.set("soon", "x", ex=3600)
    source.set("n" * 70_000, "x")
    source.set("large", b"x" * (65 << 20))
    dumps = fill(source)
    source.set("elsewhere", "x")
    source.move("elsewhere", 3)
    for wrong in ("", "wrong"):
        monkeypatch.setenv("REDISCLI_AUTH", wrong)
        assert "Check the password in REDISCLI_AUTH" in run_import(single, source)
    monkeypatch.setenv("REDISCLI_AUTH", PASSWORD)
    output = run_import(single, source)
    assert {key: here.get(key) for key in VALUES} == VALUES
    assert 3500 < here.ttl("soon") <= 3600
    assert third.get("elsewhere") == b"x"
    assert contents_of(here, dumps) == contents_of(source, dumps)
    assert here.fcall("one", 0) == 1
    here.function_flush()
    assert f"{12 + len(dumps)} keys came" in output and "2 keys could not be copied" in output
    assert 'at most: "nnn' in output and 'APPEND: "large"' in output


def in_database_40(source: redis.Redis) -> redis.Redis:
    port = source.connection_pool.connection_kwargs["port"]
    return redis.Redis(port=port, password=PASSWORD, db=40)


def test_import_stops_before_copying_if_the_cluster_has_too_few_databases(
    single: Cluster, source: redis.Redis, here: redis.Redis
) -> None:
    source.set("k", "v")
    in_database_40(source).set("elsewhere", "x")

    assert "Give all nodes --databases 41" in run_import(single, source)
    assert here.dbsize() == 0

    output = run_import(single, source, force=True)
    assert here.keys() == [b"k"]
    assert 'there are 16 databases here: "elsewhere"' in output


def test_import_copies_keys_from_database_40_if_the_cluster_has_that_many_databases(
    source: redis.Redis,
) -> None:
    in_database_40(source).set("elsewhere", "x")
    with Cluster(*SHORT_TIMERS, "--databases=41", nodes=1) as cluster:
        assert run_import(cluster, source).startswith("1 key came")

        assert redis.Redis(port=cluster.address("node1")[1], db=40).get("elsewhere") == b"x"


def test_import_of_an_rdb_file_copies_all_keys_and_functions(
    single: Cluster, source: redis.Redis, here: redis.Redis, third: redis.Redis, tmp_path: Path
) -> None:
    dumps = fill(source)
    source.set("soon", "x", ex=3600)
    source.move("soon", 3)
    source.function_load(LIBRARY)
    source.save()
    here.set("stays", "x")
    output: list[str] = []
    single.manager.import_from_redis(str(tmp_path / "dump.rdb"), output.append)
    assert f"Stored {len(dumps) + 1} of {len(dumps) + 1} keys" in output[-1], "a library is no key"
    assert contents_of(here, dumps) == contents_of(source, dumps)
    assert 3500 < third.ttl("soon") <= 3600
    assert here.get("stays") == b"x"
    assert here.fcall("one", 0) == 1


@pytest.mark.parametrize("name", ["dump.rdb", "all.jsonl"])
def test_import_of_a_file_replaces_keys_only_if_it_is_forced(
    single: Cluster, here: redis.Redis, third: redis.Redis, tmp_path: Path, name: str
) -> None:
    here.set("deleted", "old")
    third.rpush("jobs", "old")
    path = tmp_path / name
    if name == "dump.rdb":
        path.write_bytes(b"REDIS0010\0\7deleted\3old\xfe\3\1\4jobs\1\3old\xff" + bytes(8))
    else:
        single.manager.export(path, report=lambda _: None)
    here.delete("deleted")
    third.rpush("jobs", "new")

    for _ in range(2):
        with pytest.raises(ManagerError, match=r'such as "jobs".*--force'):
            single.manager.import_from_redis(str(path), lambda _: None)
    assert (here.get("deleted"), third.llen("jobs")) == (None, 2)

    single.manager.import_from_redis(str(path), lambda _: None, force=True)
    assert (here.get("deleted"), third.llen("jobs")) == (b"old", 1)


@pytest.mark.parametrize("is_file", [False, True], ids=["Redis", "file"])
@pytest.mark.parametrize("is_refused", [False, True], ids=["together", "one by one"])
def test_small_keys_need_no_request_each_unless_the_bulk_command_is_refused(
    single: Cluster, source: redis.Redis, here: redis.Redis, is_file: bool, is_refused: bool
) -> None:
    source.pipeline().set("a", 1).set("b", 2, ex=3600).hset("c", "f", 3).sadd("d", 4).execute()
    source.rpush("e", 5)
    source.save()
    dump = Path(source.config_get("dir")["dir"], "dump.rdb")
    here.config_resetstat()
    here.execute_command("ACL SETUSER default", "-mrestore" if is_refused else "+mrestore")
    try:
        if is_file:
            single.manager.import_from_redis(str(dump), lambda _: None)
        else:
            assert run_import(single, source).startswith("5 keys came")
    finally:
        here.execute_command("ACL SETUSER default +@all")

    assert contents_of(here, [*"abcde"]) == contents_of(source, [*"abcde"])
    assert here.pexpiretime("b") == source.pexpiretime("b")
    assert ("cmdstat_restore" in here.info("commandstats")) is is_refused


def test_file_is_imported_again_without_force_after_a_bad_line_was_corrected(
    single: Cluster, here: redis.Redis, tmp_path: Path
) -> None:
    path = tmp_path / "all.jsonl"
    good = '{"key": "a", "value": 1}\n{"key": "b", "value": 1}\n{"key": "b", "value": 2}\n'
    path.write_text(good + '{"key": "c"\n')
    with pytest.raises(ManagerError):
        single.manager.import_from_redis(str(path), lambda _: None)

    path.write_text(good + '{"key": "c", "value": 3}\n')
    single.manager.import_from_redis(str(path), lambda _: None)

    assert here.mget("a", "b", "c") == [b"1", b"2", b"3"]


def test_resumed_import_keeps_what_others_have_written_meanwhile(
    single: Cluster, here: redis.Redis, tmp_path: Path
) -> None:
    path = tmp_path / "all.jsonl"
    path.write_text(
        "".join(
            f'{{"key": "{whose} text", "text": "old"}}\n{{"key": "{whose} set", "set": ["old"]}}\n'
            for whose in ("stored", "their", "missing")
        )
    )
    here.mset({"stored text": "old", "their text": "new"})
    here.pipeline().sadd("stored set", "old").sadd("their set", "new").execute()
    output: list[object] = []
    with single.client() as client:
        position = LoadPosition(str(client.status()["cluster_id"]), is_begun=True)
        position.save(tmp_path / "all.jsonl.progress")

        assert not load(client, path, None, output.append)

    assert "Stored 4 of 6 lines" in str(output[-1])
    assert here.mget("their text", "missing text") == [b"new", b"old"]
    assert here.smembers("their set") == {b"new"}


def test_import_of_a_dump_keeps_a_function_library_with_other_code(
    single: Cluster, here: redis.Redis, tmp_path: Path
) -> None:
    path, code = tmp_path / "dump.rdb", write_string(LIBRARY.encode())
    path.write_bytes(b"REDIS0010\xf5" + code + b"\xff" + bytes(8))
    here.function_load(LIBRARY, replace=True)
    single.manager.import_from_redis(str(path), lambda _: None)
    here.function_load(LIBRARY.replace("return 1", "return 2"), replace=True)

    with pytest.raises(ManagerError, match="left out"):
        single.manager.import_from_redis(str(path), lambda _: None)

    assert here.fcall("one", 0) == 2
    here.function_flush()


def fill(source: redis.Redis) -> list[str]:
    """Write values of all types to Redis, and return their keys."""
    keys = []
    for data, value in RDB_VALUES.items():
        if not isinstance(value, ExpiringHashValue):  # Redis 7.0 has no hash field expiry.
            keys.append(f"of \x1btype {data[0]}")
            source.restore(keys[-1], 0, encode_dump(value))
    return keys


def contents_of(client: redis.Redis, keys: list[str]) -> list[RdbValue]:
    return [canonical_form(decode_dump(client.dump(key) or b"")) for key in keys]


# What can happen to a key between two imports, either in Redis or in the cluster.
CHANGES = ("nothing", "set", "delete", "expire")


def test_second_import_applies_changes_from_redis_without_overwriting_local_changes(
    single: Cluster, source: redis.Redis, here: redis.Redis
) -> None:
    changes = list(itertools.product(("", "ttl ", "hash "), CHANGES, CHANGES))
    for kind, there, ours in changes:
        put(source, f"{kind}{there}, {ours}", "old")
    assert run_import(single, source).startswith("48 keys came")
    for kind, there, ours in changes:
        key = f"{kind}{there}, {ours}"
        for client, change, value in ((source, there, "there"), (here, ours, "here")):
            if change == "set":
                client.delete(key)
                put(client, key, value, lasts=False)
            elif change == "delete":
                client.delete(key)
            elif change == "expire":
                client.expire(key, 5000)
    source.set("new", "x")
    output = run_import(single, source)
    assert "it was changed in Redis and here since the last import" in output
    for kind, there, ours in changes:
        key = f"{kind}{there}, {ours}"
        effective, value = (there, "there") if ours == "nothing" else (ours, "here")
        expected = {"set": value, "delete": None}.get(effective, "old")
        found = here.hget(key, "field") if kind == "hash " else here.get(key)
        assert found == (expected and expected.encode()), key
        lasts = {"expire": 5000, "nothing": 9000 if kind else -1, "set": -1, "delete": -2}[
            effective
        ]
        assert abs(here.ttl(key) - lasts) < 100, key
    assert here.get("new") == b"x"
    assert run_import(single, source).startswith("0 keys came")


def put(client: redis.Redis, key: str, value: str, *, lasts: bool = True) -> None:
    """Set a string, or a hash for a "hash " key. With ``lasts``, "hash " and "ttl " keys get a TTL."""
    if key.startswith("hash "):
        client.hset(key, "field", value)
    else:
        client.set(key, value)
    if lasts and key.startswith(("hash ", "ttl ")):
        client.expire(key, 9000)


def test_second_import_updates_a_key_whose_type_has_changed_in_redis(
    single: Cluster, source: redis.Redis, here: redis.Redis
) -> None:
    source.mset({"a": "text", "b": "text", "c": "text"})
    source.rpush("list", "x")
    run_import(single, source)
    here.set("b", "here")
    source.delete("a", "b", "list")
    source.rpush("a", "x")
    source.rpush("b", "x")
    source.set("list", "text")
    assert "changed in Redis and here" in run_import(single, source)
    assert here.mget("a", "b", "c", "list") == [None, b"here", b"text", b"text"]
    assert here.lrange("a", 0, -1) == [b"x"]


def test_cluster_refuses_to_import_from_one_of_its_own_nodes(single: Cluster) -> None:
    port = single.address("node1")[1]
    with pytest.raises(ManagerError, match="but a node of this cluster"):
        single.manager.import_from_redis(f"redis://127.0.0.1:{port}", lambda _: None)


def test_import_suggests_rediss_when_the_source_closes_the_connection() -> None:
    """A Redis that expects TLS closes a plain connection in this way."""
    with socket.create_server(("127.0.0.1", 0)) as port:
        threading.Thread(target=lambda: port.accept()[0].close(), daemon=True).start()
        with pytest.raises(ManagerError, match="TLS is rediss://"):
            redis_import.import_keys(
                f"redis://127.0.0.1:{port.getsockname()[1]}", [], Login(), lambda _: None
            )


def test_second_concurrent_import_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "x.imported"
    with closing(ImportRecord(path, "")), pytest.raises(OSError, match="another import is at work"):
        ImportRecord(path, "")


def test_second_import_brings_back_a_key_whose_ttl_was_extended_in_redis(
    single: Cluster, source: redis.Redis, here: redis.Redis
) -> None:
    """This happens to session keys, whose TTL an application extends at each request."""
    source.set("stays", "x")
    values = {"set again": "new", "used again": "old"}
    for key in values:
        source.set(key, "old", ex=1)
    run_import(single, source)
    for key, value in values.items():
        source.set(key, value, ex=3600)
    eventually(lambda: here.dbsize() == 1, "the keys have expired here")
    assert run_import(single, source).startswith("2 keys came")
    assert {key: here.get(key) for key in values} == {"set again": b"new", "used again": b"old"}


@contextmanager
def interrupted_transaction(
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_written: bool,
    before: Callable[[], object] = lambda: None,
) -> Iterator[None]:
    """Stop an import at its first transaction, before it learns the outcome."""
    execute = KVStoreClient.execute_transaction

    def interrupt(*arguments: Any) -> None:
        before()
        if is_written:
            execute(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(KVStoreClient, "execute_transaction", interrupt)
        yield


def test_resumed_import_keeps_writes_to_the_keys_of_its_last_transaction(
    single: Cluster, source: redis.Redis, here: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key in ("untouched", "popped", "deleted"):
        source.rpush(key, "a", "b")
    for key in ("stream", "acknowledged"):
        source.xadd(key, {"f": "v"}, id="1-1")
        source.xgroup_create(key, "group", "0")
        source.xreadgroup("group", "ann", {key: ">"})
    with interrupted_transaction(monkeypatch, is_written=True):  # that of the lists
        run_import(single, source)
    assert here.rpop("popped") and here.delete("deleted")
    with interrupted_transaction(monkeypatch, is_written=True):  # that of the streams
        run_import(single, source)
    assert here.xack("acknowledged", "group", "1-1")
    for key in ("untouched", "popped", "deleted"):
        source.rpush(key, "c")
    for key in ("stream", "acknowledged"):
        source.xadd(key, {"f": "v"})

    assert "3 keys could not be copied" in run_import(single, source)

    assert [here.llen(key) for key in ("untouched", "popped", "deleted")] == [3, 1, 0]
    assert (here.xlen("stream"), here.xpending("acknowledged", "group")["pending"]) == (2, 0)


@pytest.mark.proof
def test_resumed_import_copies_the_keys_of_a_transaction_that_wrote_nothing(
    single: Cluster, source: redis.Redis, here: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Small keys are written together, and not at all if one of them exists.

    The transaction still changes the store if it finds a key expired, and deletes it.
    """
    source.mset({"a": "1", "b": "2", "taken": "3"})
    here.set("taken", "here")

    def leave_expired_key() -> None:
        here.set("b", "here", px=1)
        eventually(lambda: not here.exists("b"), "the key has expired")

    with interrupted_transaction(monkeypatch, is_written=True, before=leave_expired_key):
        run_import(single, source, force=True)

    assert "1 key could not be copied" in run_import(single, source)

    assert here.mget("a", "b") == [b"1", b"2"]


def test_resumed_import_keeps_the_deletion_of_all_keys_of_its_last_transaction(
    single: Cluster, source: redis.Redis, here: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.mset({"a": "1", "b": "2"})
    with interrupted_transaction(monkeypatch, is_written=True):
        run_import(single, source)
    assert here.delete("a", "b") == 2
    source.set("new", "3")

    assert run_import(single, source).startswith("1 key came")

    assert not here.exists("a", "b")


def test_resumed_import_brings_back_a_key_whose_ttl_was_extended_in_redis(
    single: Cluster, source: redis.Redis, here: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first transaction expects the imported version of the key, and so writes only the other."""
    source.set("stays", "x")
    source.set("session", "old", ex=1)
    run_import(single, source)
    source.set("session", "new", ex=3600)
    source.set("other", "new")
    eventually(lambda: not here.exists("session"), "the key has expired here")
    with interrupted_transaction(monkeypatch, is_written=True):
        run_import(single, source)

    run_import(single, source)

    assert here.mget("session", "other") == [b"new", b"new"]


def test_second_import_updates_a_collection_that_is_too_large_for_dump(
    single: Cluster, source: redis.Redis, here: redis.Redis
) -> None:
    for _ in range(36):
        source.rpush("log", *[b"x" * 10_000] * 100)
    run_import(single, source)
    source.rpush("log", "one more")

    assert run_import(single, source).startswith("1 key came")
    assert (here.llen("log"), here.dbsize()) == (3601, 1)


def test_import_refuses_a_record_in_another_format(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "x.imported")) as other:
        other.execute("CREATE TABLE source(process)")
    with pytest.raises(ManagerError, match="from another release"):
        ImportRecord(tmp_path / "x.imported", "")


@pytest.mark.parametrize("is_written", [False, True], ids=["before a write", "after it"])
def test_interrupted_import_is_completed_by_the_next_run(
    single: Cluster,
    source: redis.Redis,
    here: redis.Redis,
    monkeypatch: pytest.MonkeyPatch,
    is_written: bool,
) -> None:
    """The next run must also copy keys that have changed in Redis since the interruption."""
    source.mset({f"k{number}": "old" for number in range(2000)})
    source.set("soon", "old", ex=3600)
    with interrupted_transaction(monkeypatch, is_written=is_written):
        run_import(single, source)
    assert (here.dbsize() > 0) is is_written
    source.mset({f"k{number}": "new" for number in range(2000)})
    source.set("soon", "new", ex=3600)
    assert "could not be copied" not in run_import(single, source)
    assert set(here.mget(here.keys())) == {b"new"}
    assert here.dbsize() == 2001


def test_import_interrupted_within_a_collection_is_completed_by_the_next_run(
    single: Cluster, source: redis.Redis, here: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    elements = [str(number) for number in range(100)]
    source.rpush("list", *elements)
    source.sadd("set", *elements)
    for element in elements:
        source.xadd("stream", {"f": element})
    monkeypatch.setattr(value_to_commands, "_CHUNK_BYTES", 300)
    monkeypatch.setattr(import_writer, "INLINE_DUMP_BYTES_MAX", 0)
    monkeypatch.setattr(import_writer, "DUMP_BYTES_MAX", 0)

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(
            import_writer.ImportWriter, "_commit", lambda _, writes, **how: writes and interrupt()
        )
        run_import(single, source)
    assert here.dbsize() == 1 and not here.exists("list", "set", "stream")
    assert run_import(single, source).startswith("3 keys came")
    assert here.lrange("list", 0, -1) == source.lrange("list", 0, -1)
    assert here.smembers("set") == source.smembers("set")
    assert here.xrange("stream") == source.xrange("stream")
    assert here.dbsize() == 3


def test_import_must_be_forced_if_most_keys_already_exist_for_an_unknown_reason(
    single: Cluster, source: redis.Redis, here: redis.Redis, tmp_path: Path
) -> None:
    """Without the record of the last import, keys that were deleted here would come back."""
    source.mset({"a": "old", "b": "old", "c": "old"})
    run_import(single, source)
    here.delete("a")
    here.set("b", "here")
    (record,) = tmp_path.glob("*.imported")
    record.unlink()
    assert "2 of 3 keys exist here already" in run_import(single, source)
    assert here.get("a") is None
    assert 'another value here: "b"' in run_import(single, source, force=True)
    assert here.mget("a", "b", "c") == [b"old", b"here", b"old"]
    here.flushall()
    assert f"To copy them again, delete {record.name}" in run_import(single, source)
    record.unlink()
    assert run_import(single, source).startswith("3 keys came")


def test_import_does_not_time_out_on_a_value_that_arrives_slowly(
    source: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fake clock advances by an hour each time it is read."""
    source.set("large", b"x" * (8 << 20))
    port = source.connection_pool.connection_kwargs["port"]
    hours = itertools.count(10**9, 3600)
    with closing(
        redis_connection.RedisConnection(Address("127.0.0.1", port), Login(password=PASSWORD))
    ) as link:
        clock = SimpleNamespace(monotonic=lambda: next(hours))
        monkeypatch.setattr(node_connection, "time", clock)
        assert link.ask("GET", "large") == b"x" * (8 << 20)


def test_repeated_import_deletes_nothing_after_the_source_redis_was_flushed(
    single: Cluster, source: redis.Redis, here: redis.Redis
) -> None:
    source.mset({f"k{number}": "x" for number in range(550)})
    run_import(single, source)
    source.flushall()
    source.set("new", "x")
    assert "550 keys could not be copied" in run_import(single, source)
    assert here.dbsize() == 551


def test_import_loads_a_json_lines_file(single: Cluster, here: redis.Redis, tmp_path: Path) -> None:
    path = tmp_path / "x.jsonl"
    path.write_text('{"key": "from lines", "text": "x"}\n')
    single.manager.import_from_redis(str(path), lambda _: None)
    assert here.get("from lines") == b"x"
    path.write_text('{"key": "of an old export", "value": [NaN]}\n')
    single.manager.import_from_redis(str(path), lambda _: None)
    assert here.get("of an old export") == b"[NaN]"
    path.write_text("{\n")
    with pytest.raises(ManagerError, match="left out"):
        single.manager.import_from_redis(str(path), lambda _: None)


def test_export_overwrites_an_earlier_export_but_not_a_backup(
    single: Cluster, tmp_path: Path
) -> None:
    backup, dump = tmp_path / "monday.state", tmp_path / "dump.rdb"
    single.manager.backup(backup, report=lambda _: None)
    dump.write_bytes(b"REDIS0010\xff" + bytes(8))
    before = backup.read_bytes()

    (tmp_path / "notes").write_text("my notes")

    for path in backup, dump, tmp_path / "notes":
        with pytest.raises(ManagerError, match="which is no export"):
            single.manager.export(path, report=lambda _: None)
    for _ in range(2):
        single.manager.export(tmp_path / "monday", report=lambda _: None)

    assert backup.read_bytes() == before
