"""Keys migrate to and from real Redis and Valkey servers of any version.

The tests use the installed servers, and the programs in the colon-separated OTHER_SERVERS variable.
"""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import redis

from kvstore.manager.migration.redis_connection import RedisConnection
from kvstore.store.data.dump import decode_dump, encode_dump, with_trailer
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    RdbValue,
    canonical_form,
)
from kvstore.text.progress_reports import ManagerError
from tests.compatibility.redis_files.make_dumps import (
    COMMANDS,
    ELSEWHERE,
    ENDING,
    EXPIRY_MS,
    LIBRARY,
    PRODUCERS,
    expected,
    fill,
    running,
)
from tests.support.processes.cluster import SHORT_TIMERS, Cluster, eventually
from tests.support.rdb_values import VALUES

PROGRAMS: Final = [
    *filter(None, map(shutil.which, ("redis-server", "valkey-server"))),
    *filter(None, os.environ.get("OTHER_SERVERS", "").split(os.pathsep)),
]
pytestmark = [
    *(pytest.mark.cluster, pytest.mark.proof),
    pytest.mark.skipif(not PROGRAMS, reason="no other server is installed"),
]


@pytest.fixture(scope="module")
def single() -> Iterator[Cluster]:
    with Cluster(*SHORT_TIMERS, nodes=1) as cluster:
        yield cluster


@pytest.fixture
def here(single: Cluster) -> Any:
    """Empty this store, and return a client for it."""
    client: Any = redis.Redis(port=single.address("node1").port)
    client.execute_command("HANDOVER", "RETURN")
    client.flushall()
    client.function_flush()
    return client


@pytest.fixture(params=PROGRAMS)
def other(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[RedisConnection]:
    monkeypatch.chdir(tmp_path)
    with running(request.param, tmp_path) as server:
        yield server


def contents_of(client: Any) -> dict[bytes, RdbValue]:
    """Return all keys and values, except the stream whose ids depend on the current time."""
    return {
        key: canonical_form(decode_dump(client.dump(key)))
        for key in client.scan_iter()
        if key != PRODUCERS
    }


def kept(found: dict[bytes, RdbValue | str]) -> dict[bytes, RdbValue]:
    """Return the values that this store can hold, leaving out the unsupported types."""
    return {key: canonical_form(each) for key, each in found.items() if not isinstance(each, str)}


@pytest.mark.parametrize("is_file", [False, True])
def test_import_from_another_server_brings_all_supported_keys(
    single: Cluster, here: Any, other: RedisConnection, tmp_path: Path, is_file: bool
) -> None:
    """The import reports each unsupported key by name and type."""
    found = fill(other)
    output: list[str] = []
    source = f"redis://{other.address}"
    if is_file:
        other.ask("SAVE")
        source = str(tmp_path / "dump.rdb")

    try:
        single.manager.import_from_redis(source, output.append)
    except ManagerError as error:
        output.append(str(error))

    text = "\n".join(output)
    assert contents_of(here) == kept(found)
    assert here.pexpiretime(ENDING) == pytest.approx(EXPIRY_MS, abs=1000)
    assert here.fcall("one", 0) == 1
    assert redis.Redis(port=single.address("node1").port, db=3).get(ELSEWHERE) == b"x"
    assert text.count("XADD knows no IDMP here") == here.exists(PRODUCERS)
    for key, why in found.items():
        if isinstance(why, str):
            assert why in text and key.decode() in text


def fill_here(here: Any) -> dict[bytes, RdbValue]:
    """Write a sample of every supported type to this store, and return the values."""
    contents = kept(expected(COMMANDS))
    for key, content in contents.items():
        if isinstance(content, bytes):
            here.set(key, content)
        else:
            here.restore(key, 0, encode_dump(content))
    here.function_load(LIBRARY)
    return contents


def delete_expiring_hashes(here: Any, contents: dict[bytes, RdbValue]) -> dict[bytes, RdbValue]:
    """Delete the hashes whose fields expire, and return the contents that remain."""
    here.delete(*here.keys("fields that expire*"))
    return {key: each for key, each in contents.items() if not isinstance(each, ExpiringHashValue)}


def test_migration_to_another_server_and_back_keeps_all_keys(
    single: Cluster, here: Any, other: RedisConnection
) -> None:
    contents = fill_here(here)
    if not other.has_command("HPEXPIREAT"):
        contents = delete_expiring_hashes(here, contents)
    there: Any = redis.Redis(port=other.address.port)
    output: list[str] = []

    single.manager.move(f"redis://{other.address}", output.append)

    assert contents_of(there) == contents
    assert there.fcall("one", 0) == 1
    if other.has_command("ARSET"):
        there.execute_command("ARSET", "array", 0, "x")
        with pytest.raises(ManagerError, match="written to since, such as 'array'"):
            single.manager.move_back(f"redis://{other.address}", output.append)
        there.delete("array")
    single.manager.move_back(f"redis://{other.address}", output.append)
    assert contents_of(here) == contents


def test_redis_or_valkey_replica_receives_all_keys(
    single: Cluster, here: Any, other: RedisConnection
) -> None:
    """The replica must also get a key restored from a DUMP format that it may not know."""
    contents = fill_here(here)
    if not other.has_command("HGETEX"):
        contents = delete_expiring_hashes(here, contents)
    there: Any = redis.Redis(port=other.address.port)

    there.replicaof("127.0.0.1", single.address("node1").port)
    eventually(lambda: there.dbsize() == len(contents), "the replica has a copy")
    new_dump = next(data for data in VALUES if data[0] == 27)
    here.restore("later", 0, with_trailer(new_dump))
    eventually(lambda: there.exists("later"), "the replica follows")

    contents[b"later"] = VALUES[new_dump]
    assert contents_of(there) == {key: canonical_form(each) for key, each in contents.items()}


def test_keys_of_every_type_can_be_migrated_from_another_server(
    single: Cluster, here: Any, other: RedisConnection
) -> None:
    found = kept(fill(other))
    port = single.address("node1").port

    for key in found:
        assert other.ask("MIGRATE", "127.0.0.1", port, key.decode(), 0, 5000, "COPY") == "OK"

    assert contents_of(here) == found
