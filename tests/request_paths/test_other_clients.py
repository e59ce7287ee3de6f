"""What clients hear of each other, and may rely on, whichever road one of them takes."""

from __future__ import annotations

import re
from contextlib import ExitStack

import pytest

from kvstore.errors import KVError
from tests.request_paths.nodes import Listener, Nodes, fresh
from tests.request_paths.paths import Alone, Open
from tests.support.cluster import LineConnection

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def test_write_is_read_at_another_node_at_once_and_the_other_way_round(
    nodes: Nodes, road: Alone
) -> None:
    other = next(node_id for node_id in nodes.node_ids if node_id != road.node_id)
    for _ in range(5):
        key = fresh()
        road.write(key)
        assert nodes.ask("EXISTS", key, at=other) == 1

        key = fresh()
        road.fill(key, "a new value")
        assert "a new value" in str(road.do(*road.reading(key)))


def test_request_is_done_in_the_database_that_was_chosen(nodes: Nodes, open_road: Open) -> None:
    road, key = open_road(database=3), fresh()
    road.write(key)

    assert [nodes.exists(key, database) for database in (0, 3)] == [False, True]
    assert road.read(fresh())


def test_write_is_shown_to_who_monitors_the_node(nodes: Nodes, road: Alone) -> None:
    key, mark = fresh(), fresh("mark")
    with Listener(nodes, road.node_id) as monitor:
        monitor.ask("MONITOR")
        road.write(key)
        nodes.ask("EXISTS", mark, at=road.node_id)
        lines = monitor.until(mark)

    # Writes of KVStoreClient are shown within the request that lets them be done once.
    is_own = re.compile(rf'(\]|"DO" .*) "{road.writes}" "{key}\b')
    assert len([line for line in lines if is_own.search(line)]) == 1


def test_write_causes_a_keyspace_event_at_each_node(nodes: Nodes, road: Alone) -> None:
    key, mark = fresh(), fresh("mark")
    with ExitStack() as stack:
        listeners = [stack.enter_context(Listener(nodes, node_id)) for node_id in nodes.node_ids]
        for listener in listeners:
            for name in (key, mark):
                listener.ask("SUBSCRIBE", f"__keyspace@0__:{name}")
        road.write(key)
        nodes.ask("SET", mark, "1")

        message = str([b"message", f"__keyspace@0__:{key}".encode(), road.event.encode()])
        assert [listener.until(mark) for listener in listeners] == [[message]] * 3


def test_write_is_in_the_change_feed_of_each_node(nodes: Nodes, road: Alone) -> None:
    key, mark = fresh(), fresh("mark")
    with ExitStack() as stack:
        feeds = [
            stack.enter_context(LineConnection(nodes.cluster.address(node_id)))
            for node_id in nodes.node_ids
        ]
        for feed in feeds:
            feed.ask(f"FOLLOW {key} {mark}")
        road.write(key)
        nodes.ask("SET", mark, "1")

        for feed in feeds:
            changes: list[str] = []
            while mark not in changes:
                changes.append((feed.answer() or {})["key"])
            assert changes == [key, mark]


def test_write_ends_transactions_that_watch_the_key_at_each_node(nodes: Nodes, road: Alone) -> None:
    key = fresh()
    with ExitStack() as stack:
        others = [stack.enter_context(nodes.cluster.resp(node_id)) for node_id in nodes.node_ids]
        for other in others:
            other.ask("WATCH", key)
        road.write(key)

        for other in others:
            for words in (("MULTI",), ("SET", fresh(), "1")):
                other.ask(*words)
            assert other.ask("EXEC") is None


# ---- Caches of clients ---------------------------------------------------------------------------


def follow_invalidations(listener: Listener) -> str:
    """Be told what others have to drop; returns the id that they name."""
    client_id = listener.ask("CLIENT", "ID")
    listener.ask("SUBSCRIBE", "__redis__:invalidate")
    return str(client_id)


def test_write_is_told_to_caches_at_each_node(nodes: Nodes, road: Alone) -> None:
    key, mark = fresh(), fresh("mark")
    with ExitStack() as stack:
        listeners = [stack.enter_context(Listener(nodes, node_id)) for node_id in nodes.node_ids]
        for node_id, listener in zip(nodes.node_ids, listeners, strict=True):
            cache = stack.enter_context(nodes.cluster.resp(node_id))
            cache.ask("CLIENT", "TRACKING", "ON", "REDIRECT", follow_invalidations(listener))
            cache.ask("MGET", key, mark)
        road.write(key)
        nodes.ask("SET", mark, "1")

        for listener in listeners:
            assert key in str(listener.until(mark))


@pytest.mark.parametrize("is_near", [True, False])
def test_cache_is_told_when_what_was_read_on_this_road_changes(
    nodes: Nodes, road: Alone, is_near: bool
) -> None:
    """Its second connection may be to the same node, or to another one."""
    key, mark = fresh(), fresh("mark")
    at = next(each for each in nodes.node_ids if (each == road.node_id) == is_near)
    road.fill(key)
    with Listener(nodes, at) as listener:
        client_id = follow_invalidations(listener)
        assert road.ask("CLIENT", "TRACKING", "ON", "REDIRECT", client_id) == "OK"
        road.ask("GET", mark)
        road.do(*road.reading(key))
        nodes.ask("DEL", key)
        nodes.ask("SET", mark, "1")

        assert key in str(listener.until(mark))


def test_cache_with_noloop_is_not_told_of_its_own_writes(nodes: Nodes, road: Alone) -> None:
    key, mark = fresh(), fresh("mark")
    with Listener(nodes, road.node_id) as listener:
        client_id = follow_invalidations(listener)
        assert road.ask("CLIENT", "TRACKING", "ON", "REDIRECT", client_id, "NOLOOP") == "OK"
        road.ask("MGET", key, mark)
        road.write(key)
        nodes.ask("SET", mark, "1")

        assert key not in str(listener.until(mark))


# ---- What a connection can ask for ---------------------------------------------------------------


def test_request_when_replies_are_off_then_it_is_done_in_silence(nodes: Nodes, road: Alone) -> None:
    key = fresh()
    road.feed(key)
    road.send(("CLIENT", "REPLY", "OFF"), *road.requests(road.writing(key)))
    road.send(("CLIENT", "REPLY", "ON"), ("PING",))

    assert [road.next_reply(), road.next_reply()] == ["OK", "PONG"]
    assert nodes.exists(key)


def test_wait_counts_the_nodes_that_have_the_write(nodes: Nodes, road: Alone) -> None:
    key = fresh()
    road.feed(key)
    third = nodes.cluster.others(nodes.primary, nodes.secondary)[0]
    nodes.cluster.suspend(third)
    try:
        assert not isinstance(road.do(*road.writing(key)), KVError)
        assert road.ask("WAIT", "2", "10") == 1
    finally:
        nodes.cluster.resume(third)
    assert road.ask("WAIT", "2", "0") == 2
