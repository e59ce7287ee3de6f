"""Memory limits, size limits, pauses and eviction, on each request path."""

import pytest

from kvstore.errors import KVError, OutOfMemoryError
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from tests.cluster.request_paths.nodes import REQUEST_BYTES_MAX, Nodes, fresh, soon
from tests.cluster.request_paths.paths import BasicPath, Function

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def test_write_that_adds_data_is_refused_above_maxmemory(
    nodes: Nodes, request_path: BasicPath
) -> None:
    """As in Redis, EXEC is refused even if its write was queued earlier. BLMOVE adds no data."""
    key, is_move = fresh(), request_path.writes == "BLMOVE"
    request_path.feed(key)
    request_path.begin(*request_path.writing(key))
    with nodes.setting("maxmemory", "1"):
        request_path.send_rest()

        assert ("new" if is_move else "used memory > 'maxmemory'") in str(request_path.reply())
    assert bool(nodes.exists(key)) == is_move


def test_client_can_still_read_and_delete_keys_above_maxmemory(
    nodes: Nodes, request_path: BasicPath
) -> None:
    """As in Redis, FCALL is refused unless the function declares ``allow-oom``."""
    key, other = fresh(), fresh()
    request_path.fill(key)
    request_path.fill(other)
    with nodes.setting("maxmemory", "1"):
        deleted = request_path.execute("DEL", other)
        read = request_path.execute(*request_path.reading(key))

    if isinstance(request_path, Function):
        assert isinstance(deleted, OutOfMemoryError)
        assert isinstance(read, OutOfMemoryError)
    else:
        assert deleted == 1
        assert not isinstance(read, KVError)


def test_setbit_that_would_allocate_beyond_maxmemory_is_refused(
    nodes: Nodes, request_path: BasicPath
) -> None:
    key = fresh()
    with nodes.setting("maxmemory", "20mb"):
        assert "it needs about" in str(request_path.execute("SETBIT", key, "400000000", "1"))
    assert not nodes.exists(key)


def test_batched_setrange_commands_are_refused_once_maxmemory_is_reached(
    nodes: Nodes, request_path: BasicPath
) -> None:
    """Each SETRANGE would fit by itself, so the limit must be checked again as each one runs."""
    nodes.ask("FLUSHALL")
    keys = [fresh() for _ in range(4)]
    with nodes.setting("maxmemory", "12mb"):
        request_path.execute_all([("SETRANGE", key, "10000000", "x") for key in keys])

    assert nodes.ask("DEL", *keys) == 2
    # For ten seconds after a refusal, a cache evicts extra keys so that a retry will fit. A
    # successful retry ends that, or else it would empty the cache of a later test.
    assert nodes.ask("SETRANGE", keys[0], "10000000", "x") == 10_000_001
    nodes.ask("DEL", keys[0])


def test_key_that_is_too_long_is_refused(nodes: Nodes, request_path: BasicPath) -> None:
    key = fresh() + "k" * KEY_BYTES_MAX

    assert isinstance(request_path.execute(*request_path.writing(key)), KVError)


def test_request_that_is_too_large_is_refused(nodes: Nodes, request_path: BasicPath) -> None:
    key = fresh()

    assert isinstance(request_path.execute("SET", key, "v" * REQUEST_BYTES_MAX), KVError)
    assert not nodes.exists(key)


@pytest.mark.parametrize(("mode", "what"), [("WRITE", "write"), ("WRITE", "read"), ("ALL", "read")])
def test_client_pause_command_delays_requests_however_they_are_sent(
    nodes: Nodes, request_path: BasicPath, mode: str, what: str
) -> None:
    key = fresh()
    (request_path.feed if what == "write" else request_path.fill)(key)
    request_path.begin(*(request_path.writing if what == "write" else request_path.reading)(key))
    with nodes.pause(request_path.node_id, mode):
        request_path.send_rest()
        if mode == "WRITE" and what == "read" and not request_path.may_write:
            soon(lambda: request_path.is_answered, "it is done at once")
        for _ in range(100):  # These round trips give an unpaused request time to finish.
            nodes.ask("MEMBER", "LIST", at=request_path.node_id)
        if what == "write":
            assert not nodes.exists(key)
        elif mode == "ALL" or request_path.may_write:
            assert not request_path.is_answered

    assert not isinstance(request_path.reply(), KVError)


def test_lru_eviction_spares_a_key_recently_read_on_any_request_path(
    nodes: Nodes, request_path: BasicPath
) -> None:
    """LRU learns of accesses with a delay, so the test waits until idle times show them."""
    keys, unread = [fresh() for _ in range(5)], [fresh() for _ in range(300)]
    other_node = nodes.secondary if request_path.node_id == nodes.primary else nodes.primary

    def used_bytes() -> int:
        return int(nodes.info("memory", nodes.primary)["used_memory"])

    def idle_s(key: str) -> int:
        return int(nodes.ask("OBJECT", "IDLETIME", key, at=other_node))

    with nodes.setting("maxmemory-policy", "allkeys-lru"):
        nodes.ask("FLUSHALL")
        for key in keys:
            request_path.fill(key, "f" * 1000)
        nodes.ask("MSET", *(arg for key in unread for arg in (key, "f" * 1000)))
        soon(lambda: idle_s(unread[0]), "the keys are idle")
        for key in keys:
            request_path.execute(*request_path.reading(key))
        soon(lambda: idle_s(unread[0]) > max(map(idle_s, keys)), "the reads are known")
        limit = used_bytes() // 2
        with nodes.setting("maxmemory", str(limit)):
            soon(lambda: used_bytes() <= limit, "keys are evicted")

    assert nodes.ask("EXISTS", *keys) == len(keys)
