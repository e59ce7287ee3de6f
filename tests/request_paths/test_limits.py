"""What holds requests up, or makes room for them, on each road."""

from __future__ import annotations

import pytest

from kvstore.errors import KVError
from kvstore.protocol.request_checks import KEY_BYTES_MAX
from tests.request_paths.nodes import REQUEST_BYTES_MAX, Nodes, fresh, soon
from tests.request_paths.paths import Alone

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def test_write_when_memory_has_run_out_then_nothing_is_written(nodes: Nodes, road: Alone) -> None:
    """Redis refuses an EXEC too, if its commands were queued before."""
    key = fresh()
    road.feed(key)
    road.begin(*road.writing(key))
    with nodes.setting("maxmemory", "1"):
        road.go()

        assert "used memory > 'maxmemory'" in str(road.reply())
    assert not nodes.exists(key)


def test_read_and_deletion_when_memory_has_run_out_then_they_are_done(
    nodes: Nodes, road: Alone
) -> None:
    """Also as the first requests of a client."""
    key, other = fresh(), fresh()
    road.fill(key)
    road.fill(other)
    with nodes.setting("maxmemory", "1"):
        assert road.do("DEL", other) == 1
        assert not isinstance(road.do(*road.reading(key)), KVError)


def test_key_that_is_too_long_is_refused(nodes: Nodes, road: Alone) -> None:
    key = fresh() + "k" * KEY_BYTES_MAX

    assert isinstance(road.do(*road.writing(key)), KVError)


def test_request_that_is_too_large_is_refused(nodes: Nodes, road: Alone) -> None:
    key = fresh()

    assert isinstance(road.do("SET", key, "v" * REQUEST_BYTES_MAX), KVError)
    assert not nodes.exists(key)


@pytest.mark.parametrize(("mode", "what"), [("WRITE", "write"), ("WRITE", "read"), ("ALL", "read")])
def test_request_when_clients_are_paused_then_it_waits(
    nodes: Nodes, road: Alone, mode: str, what: str
) -> None:
    key = fresh()
    (road.feed if what == "write" else road.fill)(key)
    road.begin(*(road.writing if what == "write" else road.reading)(key))
    with nodes.pause(road.node_id, mode):
        road.go()
        if mode == "WRITE" and what == "read" and not road.may_write:
            soon(lambda: road.is_answered, "it is done at once")
        for _ in range(100):  # a request that does not wait is done before so many others
            nodes.ask("MEMBER", "LIST", at=road.node_id)
        if what == "write":
            assert not nodes.exists(key)
        elif mode == "ALL" or road.may_write:
            assert not road.is_answered

    assert not isinstance(road.reply(), KVError)


def test_key_that_is_read_on_this_road_is_not_evicted(nodes: Nodes, road: Alone) -> None:
    """A secondary tells the primary of uses now and then, so it may take more reads than one."""
    filler, reads = "f" * 1000, 1

    def used_bytes() -> int:
        return int(nodes.info("memory", nodes.primary)["used_memory"])

    def survive() -> bool:
        nonlocal reads
        nodes.ask("FLUSHALL")
        keys = [fresh() for _ in range(5)]
        for key in keys:
            road.fill(key, filler)
        nodes.ask("MSET", *(word for _ in range(300) for word in (fresh(), filler)))
        nodes.ask("SET", fresh(), "1")  # uses are told apart by the writes between them
        for key in keys * reads:
            road.do(*road.reading(key))
        reads *= 2
        limit = used_bytes() // 2
        with nodes.setting("maxmemory", str(limit)):
            soon(lambda: used_bytes() <= limit, "keys are evicted")
        return len(keys) == int(nodes.ask("EXISTS", *keys))

    with nodes.setting("maxmemory-policy", "allkeys-lru"):
        soon(survive, "what is read stays")
