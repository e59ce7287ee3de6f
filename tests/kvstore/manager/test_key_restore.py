"""Copying the keys of a past state into a running node."""

import json
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, cast

import pytest

from kvstore.client import KVStoreClient, value_to_commands
from kvstore.manager.key_restore import DatabaseChoice, KeyRestore
from kvstore.store.state.store import KeyValueStore
from kvstore.text.progress_reports import ManagerError, silent
from kvstore.version import PROGRAM
from tests.support.processes.cluster import STEADY_TIMERS, Cluster
from tests.support.states import write

pytestmark = pytest.mark.cluster

ELEMENTS: Final = [b"%d" % n for n in range(500)]
LONG_LIST: Final = b"RPUSH long " + b" ".join(ELEMENTS)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(*STEADY_TIMERS) as started:
        yield started


@pytest.fixture
def client(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[KVStoreClient]:
    """Yield a client of an empty cluster. LONG_LIST takes several requests."""
    monkeypatch.setattr(value_to_commands, "_CHUNK_BYTES", 1000)
    with cluster.client() as connected:
        connected.flushall()
        yield connected


def restore(
    client: KVStoreClient,
    *lines: bytes,
    pattern: str = "*",
    database: DatabaseChoice = None,
    force: bool = False,
    to_database: int | None = None,
    after_count: Callable[[], object] = lambda: None,
) -> list[str]:
    """Restore from the state that ``lines`` made a minute ago, and return the output."""
    past, then_ms = KeyValueStore(), int(time.time() - 60) * 1000
    for line in (b"LEVEL %d test" % PROGRAM.level, *lines):
        write(past, *line.split(), stamp_ms=then_ms)
    output: list[str] = []

    def report(text: str) -> None:
        output.append(text)
        if text.startswith("Writing"):
            after_count()

    with past.viewed_at(then_ms):
        KeyRestore(client, report, silent, force=force, to_database=to_database).run(
            past, pattern, database
        )
    return output


def test_keys_that_a_client_creates_after_the_count_are_kept(client: KVStoreClient) -> None:
    output = restore(
        client,
        *(b"MSET string old lost old", b"HSET hash a 1", LONG_LIST),
        after_count=lambda: client.execute("MSET", "string", "new", "hash", "new", "long", "new"),
    )

    assert client.execute("MGET", "string", "hash", "long", "lost") == [*[b"new"] * 3, b"old"]
    assert client.execute("DBSIZE") == 4
    assert output[0].startswith("Writing 4 keys to database 0. Skipping 0 ")
    assert output[1].startswith("1 key put back. Skipped 3 more")
    assert all(f'"{key}"' in output[2] for key in ("string", "hash", "long"))


def test_skipped_keys_are_named_with_their_reasons(client: KVStoreClient) -> None:
    client.execute("MSET", "same", "old", "again\x1b[2J", "new")

    output = restore(client, b"MSET same old again\x1b[2J old lost old", b"SET gone v EX 30")

    assert output[2:5] == [
        'Skipped, because the key has expired since: "gone"',
        'Skipped, because the key exists with another value or expiry: "again\\u001b[2J"',
        'Skipped, because the key exists unchanged: "same"',
    ]
    assert "--to-db" in output[5]


def test_many_skipped_keys_are_listed_in_a_private_file(
    client: KVStoreClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    names = [*ELEMENTS[:20], b"\xff"]
    client.execute_many([("SET", key, "new") for key in names])

    output = restore(client, *(b"SET %b old" % key for key in names))

    [path] = tmp_path.glob("*.skipped.jsonl")
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    assert {row.get("key") or row["key_base64"] for row in rows} == {*map(str, range(20)), "/w=="}
    assert output[2].endswith(" and 11 more")
    assert output[3].startswith(path.name)
    assert path.stat().st_mode & 0o077 == 0


def test_old_values_can_go_into_another_database(client: KVStoreClient) -> None:
    client.execute("MSET", "k", "new", "long", "new")
    with pytest.raises(ManagerError, match="would mix them"):
        restore(client, b"SET k 0", b"IN 3 SET k 3", database="all", to_database=9)
    with pytest.raises(ManagerError, match="there is no database 16"):
        restore(client, b"SET k old", to_database=16)

    output = restore(client, b"SET k old", LONG_LIST, to_database=9)

    assert output[0].startswith("Writing 2 keys to database 9. Skipping 0 ")
    assert client.execute("MGET", "k", "long") == [b"new", b"new"]
    with client.in_database(9) as ninth:
        assert ninth.execute_many([("GET", "k"), ("LRANGE", "long", 0, -1)]) == [b"old", ELEMENTS]


@pytest.mark.parametrize("force", [False, True])
def test_keys_keep_their_expiry_and_expired_ones_are_skipped(
    client: KVStoreClient, force: bool
) -> None:
    client.execute("SET", "reused", "new")
    lines = b"SET gone v EX 30", b"SET reused v EX 30", b"SET k v EX 1060", LONG_LIST

    output = restore(client, *lines, b"EXPIRE long 1060", force=force)

    assert "2 that have expired since" in output[0]
    assert client.execute("MGET", "gone", "reused", "k") == [None, b"new", b"v"]
    assert all(900 < (client.ttl(key) or 0) <= 1000 for key in ("k", "long"))


def test_force_replaces_a_large_collection(client: KVStoreClient) -> None:
    client.execute("SET", "long", "new", "EX", 100)

    restore(client, LONG_LIST, force=True)

    assert client.execute("LRANGE", "long", 0, -1) == ELEMENTS
    assert client.execute_many([("TTL", "long"), ("DBSIZE",)]) == [-1, 1]


def test_interrupted_restore_leaves_no_part_of_a_collection(
    client: KVStoreClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(key: bytes, chunk: object) -> value_to_commands.Request:
        return "SADD", key, "has the wrong type"

    with monkeypatch.context() as patch:
        patch.setattr(value_to_commands, "_request_to_add", fail)
        with pytest.raises(ManagerError, match="long"):
            restore(client, LONG_LIST)
    assert client.execute("DBSIZE") == 0

    restore(client, LONG_LIST)

    assert client.execute("LRANGE", "long", 0, -1) == ELEMENTS


def test_temporary_copy_expires_whenever_the_tool_is_killed(
    cluster: Cluster, client: KVStoreClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    ttls: list[object] = []
    execute = KVStoreClient.execute
    with cluster.resp(cluster.primary()) as other:

        def execute_and_look(self: KVStoreClient, *argv: bytes | str | int) -> object:
            reply = execute(self, *argv)
            ttls.extend(
                other.ask("TTL", key) for key in cast("list[bytes]", other.ask("KEYS", "long:*"))
            )
            return reply

        monkeypatch.setattr(KVStoreClient, "execute", execute_and_look)
        restore(client, LONG_LIST)

    assert ttls and -1 not in ttls


def test_only_the_chosen_database_is_written(client: KVStoreClient) -> None:
    lines = b"SET k 0", b"IN 3 MSET k 3 only 3"
    with pytest.raises(ManagerError, match="1 in database 0, 2 in database 3"):
        restore(client, *lines)
    with pytest.raises(ManagerError, match="no key of database 5"):
        restore(client, *lines, database=5)

    restore(client, *lines, pattern="only")
    restore(client, *lines, pattern="k", database=3)

    assert client.execute("DBSIZE") == 0
    with client.in_database(3) as third:
        assert third.execute("MGET", "k", "only") == [b"3", b"3"]


def test_pattern_may_be_binary(client: KVStoreClient) -> None:
    restore(client, b"MSET \xff\x00a 1 \xfe\x00a 2", pattern=os.fsdecode(b"\xff*"))

    assert client.execute("KEYS", "*") == [b"\xff\x00a"]
