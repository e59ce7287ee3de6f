"""More databases than 16: --databases."""

from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import redis

from kvstore.errors import BadRequestError
from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.arguments import DATABASES_MAX
from kvstore.settings.config import ConfigError
from kvstore.settings.parsing import parse_settings
from kvstore.store.data.engine.databases import BLOCK_TABLE, SYSTEM_TABLE, database_of, table_number
from kvstore.store.state.internal_entries import bootstrap_payloads
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import DATABASE_COUNT
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import PromptNode, agree_on, client_of, serving
from tests.support.states import NOW, flush, load, open_db, write

LONG = b"long " * 20_000  # long enough to be stored in blocks


@pytest.fixture
def server(node: PromptNode, tmp_path: Path) -> Iterator[TCPServer]:
    with serving(node, tmp_path, "--databases=20", "--notify-keyspace-events=KEA") as server:
        yield server


def selecting(server: TCPServer, number: int) -> Any:
    """Return a redis-py client with a single connection, so that its SELECT stays in effect."""
    client: Any = redis.Redis(port=server.socket.getsockname()[1], single_connection_client=True)
    client.execute_command("SELECT", number)
    return client


def store_with(count: int) -> KeyValueStore:
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    write(store, b"SYSTEM", DATABASE_COUNT, b"0", b"%d" % count)
    return store


# ---- How many there are --------------------------------------------------------------------------


def test_databases_setting_above_the_maximum_is_rejected() -> None:
    assert parse_settings([f"--databases={DATABASES_MAX}"], {}).databases == DATABASES_MAX
    with pytest.raises(ConfigError, match=f"--databases: 1000 is more than {DATABASES_MAX}"):
        parse_settings(["--databases=1000"], {})


@pytest.mark.parametrize(("wanted", "count"), [(4, 16), (16, 16), (40, 40)])
def test_new_cluster_takes_its_database_count_from_the_bootstrap_node(
    wanted: int, count: int
) -> None:
    store = KeyValueStore()
    payloads = bootstrap_payloads(1_700_000_000_000_000_000, is_restored=False, databases=wanted)

    for index, payload in enumerate(payloads, 1):
        store.apply(index, payload)

    assert store.databases.count == count


def test_restored_cluster_keeps_the_database_count_of_the_backup() -> None:
    store = store_with(64)

    for payload in bootstrap_payloads(1_700_000_000_000_000_000, is_restored=True, databases=20):
        store.apply(store.applied_index + 1, payload)

    assert store.databases.count == 64


def test_selecting_a_database_above_15_works_up_to_the_configured_count(server: TCPServer) -> None:
    client = client_of(server)
    assert client.config_get("databases") == {"databases": "16"}

    selecting(server, 19).set("k", "v")

    assert client.config_get("databases") == {"databases": "20"}
    assert client.info("keyspace")["db19"]["keys"] == 1
    with pytest.raises(redis.ResponseError, match="DB index is out of range"):
        selecting(server, 20)


def test_lowering_the_database_count_does_not_remove_existing_databases(
    server: TCPServer, node: PromptNode
) -> None:
    write(node.store, b"SYSTEM", DATABASE_COUNT, b"0", b"30")

    server.service.proposer.add_databases(20)

    assert node.store.databases.count == 30


# ---- Commands ------------------------------------------------------------------------------------


def test_commands_that_span_databases_work_on_databases_above_15(server: TCPServer) -> None:
    here, there = selecting(server, 16), selecting(server, 17)
    here.mset({"a": "1", "b": "2", "c": "3"})

    assert here.move("a", 17)
    assert here.copy("b", "b", destination_db=17)
    assert sorted(there.keys()) == [b"a", b"b"]
    assert here.swapdb(16, 17)
    assert sorted(here.scan_iter()) == [b"a", b"b"]
    assert there.flushall()
    assert here.dbsize() == 0


@pytest.mark.parametrize(
    "line",
    ["MOVE k 20", "COPY k l DB 20", "SWAPDB 0 20", "SELECT 20", "SESSION DO 1 1 1 MOVE k 20"],
)
def test_command_that_names_a_nonexistent_database_is_refused_before_replication(
    server: TCPServer, node: PromptNode, line: str
) -> None:
    client: Any = redis.Redis(port=server.socket.getsockname()[1], db=19)
    client.set("k", "v")
    last = node.store.applied_index

    for transaction in (False, True):
        pipe = client.pipeline(transaction=transaction)
        pipe.execute_command(*line.split())
        pipe.get("k")
        error, value = pipe.execute(raise_on_error=False)

        assert str(error).endswith("DB index is out of range")
        assert value == b"v"
    with pytest.raises(redis.ResponseError, match="DB index is out of range"):
        client.execute_command(*line.split())
    assert node.store.applied_index == last


@pytest.mark.slow
def test_script_can_select_and_write_beyond_16_databases(server: TCPServer) -> None:
    pytest.importorskip("lupa")
    client = selecting(server, 0)
    client.set("k", "v")
    script = (
        "redis.call('SELECT', 18); redis.call('SET', 'k', 'of 18'); return redis.call('GET', 'k')"
    )

    assert selecting(server, 19).eval(script, 0) == b"of 18"
    assert selecting(server, 18).get("k") == b"of 18"
    with pytest.raises(redis.ResponseError, match="DB index is out of range"):
        client.eval("return redis.call('SELECT', 20)", 0)
    assert client.eval("return redis.call('FLUSHALL')", 0) == b"OK"
    assert selecting(server, 18).dbsize() == 0


def test_blpop_is_woken_only_by_a_push_in_its_own_database(server: TCPServer) -> None:
    client = selecting(server, 18)
    waiting = client.connection
    waiting.send_command("BLPOP", "q", 0)
    client_of(server).rpush("q", "of 0")
    selecting(server, 18).rpush("q", "of 18")

    assert waiting.read_response() == [b"q", b"of 18"]


def test_keyspace_notifications_work_beyond_16_databases(server: TCPServer) -> None:
    listener = client_of(server).pubsub()
    listener.subscribe("__keyspace@19__:k")
    assert listener.get_message(timeout=10)

    selecting(server, 19).set("k", "v")

    message = listener.get_message(timeout=10)
    assert message is not None
    assert message["data"] in ("new", "set")


def test_keys_also_expire_in_databases_numbered_above_15() -> None:
    store = store_with(20)
    write(store, b"IN", b"19", b"SET", b"k", b"v", b"PX", b"1")

    assert store.has_expired_keys(NOW + 2)


# ---- What they cost, and where they are kept -----------------------------------------------------


def test_unused_databases_are_not_allocated() -> None:
    store = store_with(DATABASES_MAX)

    write(store, b"IN", b"255", b"SET", b"k", b"v")

    assert [keys.number for keys in store.databases] == [0, 255]


def test_databases_and_internal_tables_get_distinct_table_numbers() -> None:
    numbers = [*map(table_number, range(DATABASES_MAX))]

    assert len({*numbers, SYSTEM_TABLE, BLOCK_TABLE}) == DATABASES_MAX + 2
    assert [*map(database_of, numbers)] == [*range(DATABASES_MAX)]
    assert database_of(SYSTEM_TABLE) is database_of(BLOCK_TABLE) is None


def test_snapshot_restores_all_databases_and_the_database_count(tmp_path: Path) -> None:
    store = store_with(64)
    for number in (0, 15, 16, 17, 40):
        write(store, b"IN", b"%d" % number, b"SET", b"k", b"%d" % number)
    write(store, b"IN", b"40", b"SET", b"long", LONG)
    with open_db(tmp_path) as db:
        flush(store, db)
        begun = store.begin_flush()
        # This creates a database after the flush has begun.
        write(store, b"IN", b"63", b"SET", b"later", b"")
        assert not any(part.rows for part in begun.slices(nullcontext()))
        store.end_flush(saved=True)
        flush(store, db)

    loaded = load(tmp_path)

    assert loaded.state_hash == store.state_hash == loaded.recompute_state_hash()
    assert loaded.databases.count == 64
    found = {keys.number: sorted(keys) for keys in loaded.databases if len(keys)}
    assert found == {
        0: [b"k"],
        15: [b"k"],
        16: [b"k"],
        17: [b"k"],
        40: [b"k", b"long"],
        63: [b"later"],
    }


def test_snapshot_with_keys_in_a_nonexistent_database_is_rejected() -> None:
    with pytest.raises(ValueError, match="there is no database 16"):
        KeyValueStore.load(1, 0, {table_number(16): [(b"k", 1, 0, b"v")]})


def test_out_of_range_database_index_is_rejected() -> None:
    databases = KeyValueStore().databases

    assert databases.check(15) == 15
    with pytest.raises(BadRequestError, match="DB index is out of range"):
        databases.check(16)
