"""Libraries of functions: FUNCTION and FCALL. Replies and errors are those of Redis 7.0.15."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from kvstore.store.state import function_libraries
from tests.support.in_process.prompt_node import PromptNode, client_of
from tests.support.processes.cluster import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def client(server: TCPServer) -> Iterator[redis.Redis]:
    with client_of(server) as client:
        yield client


def library(name: str, body: str) -> str:
    return f"#!lua name={name}\n{body}"


COUNT = library(
    "counting",
    """
local function count(keys, args)
  return redis.call('INCRBY', keys[1], args[1] or 1)
end
redis.register_function('count', count)
redis.register_function{
  function_name = 'counted', description = 'how far it is', flags = {'no-writes', 'allow-stale'},
  callback = function(keys) return redis.call('GET', keys[1]) end,
}
""",
)


def test_fcall_appends_to_the_log_only_if_the_function_writes(
    client: redis.Redis, node: PromptNode
) -> None:
    assert client.function_load(COUNT) == "counting"
    assert client.fcall("count", 1, "n", 5) == 5
    assert b"INCRBY" in node.entries[-1]
    entries = len(node.entries)

    assert client.fcall("counted", 1, "n") == client.fcall_ro("counted", 1, "n") == "5"
    assert len(node.entries) == entries


def test_listing_a_library_shows_its_functions_and_their_flags(client: redis.Redis) -> None:
    client.function_load(COUNT)

    shown = ["library_name", "counting", "engine", "LUA", "functions"]
    flags = ["no-writes", "allow-stale"]
    functions = [
        ["name", "count", "description", None, "flags", []],
        ["name", "counted", "description", "how far it is", "flags", flags],
    ]
    assert client.function_list() == client.function_list("COUNT*") == [[*shown, functions]]
    assert client.function_list("other") == []
    assert client.function_list(withcode=True) == [[*shown, functions, "library_code", COUNT]]


def test_fcall_sees_a_replaced_or_deleted_library_at_once(client: redis.Redis) -> None:
    client.function_load(library("a", "redis.register_function('f', function() return 1 end)"))
    assert client.fcall("f", 0) == 1
    new = library("a", "redis.register_function('f', function() return 2 end)")
    with pytest.raises(redis.ResponseError, match="Library 'a' already exists"):
        client.function_load(new)
    client.function_load(new, replace=True)
    assert client.fcall("f", 0) == 2

    assert client.function_delete("a")
    with pytest.raises(redis.ResponseError, match="Function not found"):
        client.fcall("f", 0)


def test_fcall_works_in_a_transaction_with_other_commands(client: redis.Redis) -> None:
    client.function_load(COUNT)
    with client.pipeline() as transaction:
        transaction.set("n", 1)
        transaction.fcall("count", 1, "n")
        transaction.get("n")
        assert transaction.execute() == [True, 2, "2"]


def test_functions_survive_flushall(client: redis.Redis) -> None:
    client.function_load(COUNT)
    client.flushall()
    assert client.fcall("count", 1, "n") == 1


def test_dumped_functions_can_be_restored_unchanged(client: redis.Redis) -> None:
    client.function_load(COUNT)
    before = client.function_list(withcode=True)
    dump: Any = as_bytes(client).function_dump()
    client.function_flush()
    with pytest.raises(redis.ResponseError, match="Function not found"):
        client.fcall("count", 1, "n")

    assert as_bytes(client).function_restore(dump)
    assert client.function_list(withcode=True) == before
    with pytest.raises(redis.ResponseError, match="Library counting already exists"):
        as_bytes(client).function_restore(dump)


def as_bytes(client: redis.Redis) -> redis.Redis:
    """Return a client of the same server that does not decode its replies."""
    return redis.Redis(port=client.connection_pool.connection_kwargs["port"])


def test_concurrent_function_loads_keep_all_libraries(
    client: redis.Redis, server: TCPServer
) -> None:
    def load(number: int) -> object:
        body = f"redis.register_function('f{number}', function() return {number} end)"
        with client_of(server) as its_client:
            return its_client.function_load(library(f"lib{number}", body))

    with ThreadPoolExecutor(8) as threads:
        assert [*threads.map(load, range(16))] == [f"lib{number}" for number in range(16)]

    assert [client.fcall(f"f{number}", 0) for number in range(16)] == [*range(16)]


def test_function_load_beyond_the_library_size_limit_is_refused(
    client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(function_libraries, "LIBRARIES_BYTES_MAX", 1000)
    client.function_load(COUNT)
    with pytest.raises(redis.ResponseError, match="may have 1000 bytes at most"):
        client.function_load(COUNT + "--" + "x" * 1000, replace=True)
    assert client.fcall("count", 1, "n") == 1


def test_read_only_user_can_call_read_only_functions_but_not_load_libraries(
    client: redis.Redis, server: TCPServer
) -> None:
    client.function_load(COUNT)
    client.acl_setuser(
        "ann", enabled=True, nopass=True, keys=["*"], categories=["+@all", "-@write"]
    )
    with client_of(server) as hers:
        hers.auth("", "ann")
        assert hers.fcall("counted", 1, "n") is None
        assert len(hers.function_list()) == 1
        with pytest.raises(redis.ResponseError, match="No permissions to run"):
            hers.fcall("count", 1, "n")
        with pytest.raises(redis.exceptions.NoPermissionError, match=r"function\|load"):
            hers.function_load(COUNT, replace=True)


def test_pausing_writes_does_not_block_a_read_only_function(
    client: redis.Redis, server: TCPServer
) -> None:
    client.function_load(COUNT)
    client.client_pause(100000, all=False)
    with client_of(server) as other, ThreadPoolExecutor(1) as threads:
        writing = threads.submit(other.fcall, "count", 1, "n")
        eventually(lambda: "b" in [each["flags"] for each in client.client_list()], "it waits")
        assert client.fcall("counted", 1, "n") is None
        client.client_unpause()
        assert writing.result() == 1


def test_function_stats_command_shows_an_endless_function_until_it_is_killed(
    client: redis.Redis, server: TCPServer
) -> None:
    client.function_load(
        library("a", "redis.register_function('f', function() while true do end end)")
    )
    with client_of(server) as other, ThreadPoolExecutor(1) as threads:
        endless = threads.submit(other.fcall, "F", 1, "k")
        eventually(lambda: client.function_stats()[1] is not None, "it takes long")
        running = client.function_stats()[1]
        assert running[:5] == ["name", "f", "command", ["FCALL", "F", "1", "k"], "duration_ms"]
        with pytest.raises(redis.ResponseError, match="You can only call FUNCTION KILL"):
            client.script_kill()
        assert client.function_kill()
        with pytest.raises(redis.ResponseError, match="killed by user"):
            endless.result()
    assert client.function_stats()[1] is None
