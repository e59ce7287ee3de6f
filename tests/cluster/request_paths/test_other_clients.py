"""What other clients see of a request, on each request path."""

import re
from contextlib import ExitStack, closing

import pytest

from kvstore.errors import KVError
from tests.cluster.request_paths.nodes import Listener, Nodes, fresh
from tests.cluster.request_paths.paths import REQUEST_PATHS, BasicPath, OpenPath
from tests.support.processes.cluster import LineConnection

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def test_acknowledged_write_is_immediately_visible_on_another_node(
    nodes: Nodes, request_path: BasicPath
) -> None:
    other = next(node_id for node_id in nodes.node_ids if node_id != request_path.node_id)
    for _ in range(5):
        key = fresh()
        request_path.write(key)
        assert nodes.ask("EXISTS", key, at=other) == 1

        key = fresh()
        request_path.fill(key, "a new value")
        assert "a new value" in str(request_path.execute(*request_path.reading(key)))


@pytest.mark.about_command("SELECT 3")
def test_request_runs_in_the_selected_database(nodes: Nodes, open_path: OpenPath) -> None:
    request_path, key = open_path(database=3), fresh()
    request_path.write(key)

    assert [nodes.exists(key, database) for database in (0, 3)] == [False, True]
    assert request_path.read(fresh())


def test_monitor_shows_a_write_exactly_once(nodes: Nodes, request_path: BasicPath) -> None:
    key, mark = fresh(), fresh("mark")
    with Listener(nodes, request_path.node_id) as monitor:
        monitor.ask("MONITOR")
        request_path.write(key)
        nodes.ask("EXISTS", mark, at=request_path.node_id)
        lines = monitor.until(mark)

    is_own = re.compile(rf'\] "{request_path.writes}" "{key}\b')
    assert len([line for line in lines if is_own.search(line)]) == 1


def test_every_node_publishes_a_keyspace_event_for_a_write(
    nodes: Nodes, request_path: BasicPath
) -> None:
    key, mark = fresh(), fresh("mark")
    with ExitStack() as stack:
        listeners = [stack.enter_context(Listener(nodes, node_id)) for node_id in nodes.node_ids]
        for listener in listeners:
            for name in (key, mark):
                listener.ask("SUBSCRIBE", f"__keyspace@0__:{name}")
        request_path.write(key)
        nodes.ask("SET", mark, "1")

        message = str([b"message", f"__keyspace@0__:{key}".encode(), request_path.event.encode()])
        assert [listener.until(mark) for listener in listeners] == [[message]] * 3


def test_write_is_in_the_change_feed_of_each_node(nodes: Nodes, request_path: BasicPath) -> None:
    key, mark = fresh(), fresh("mark")
    with ExitStack() as stack:
        feeds = [
            stack.enter_context(LineConnection(nodes.cluster.address(node_id)))
            for node_id in nodes.node_ids
        ]
        for feed in feeds:
            feed.ask(f"FOLLOW {key} {mark}")
        request_path.write(key)
        nodes.ask("SET", mark, "1")

        for feed in feeds:
            changes: list[str] = []
            while mark not in changes:
                changes.append((feed.answer() or {})["key"])
            assert changes == [key, mark]


def test_transactions_at_every_node_abort_when_their_watched_key_is_written(
    nodes: Nodes, request_path: BasicPath
) -> None:
    key = fresh()
    with ExitStack() as stack:
        others = [stack.enter_context(nodes.cluster.resp(node_id)) for node_id in nodes.node_ids]
        for other in others:
            other.ask("WATCH", key)
        request_path.write(key)

        for other in others:
            for args in (("MULTI",), ("SET", fresh(), "1")):
                other.ask(*args)
            assert other.ask("EXEC") is None


# ---- Caches of clients ---------------------------------------------------------------------------


def follow_invalidations(listener: Listener) -> str:
    """Subscribe to invalidation messages, and return the client id to REDIRECT them to."""
    client_id = listener.ask("CLIENT", "ID")
    listener.ask("SUBSCRIBE", "__redis__:invalidate")
    return str(client_id)


def test_write_invalidates_client_side_caches_at_each_node(
    nodes: Nodes, request_path: BasicPath
) -> None:
    key, mark = fresh(), fresh("mark")
    with ExitStack() as stack:
        listeners = [stack.enter_context(Listener(nodes, node_id)) for node_id in nodes.node_ids]
        for node_id, listener in zip(nodes.node_ids, listeners, strict=True):
            cache = stack.enter_context(nodes.cluster.resp(node_id))
            cache.ask("CLIENT", "TRACKING", "ON", "REDIRECT", follow_invalidations(listener))
            cache.ask("MGET", key, mark)
        request_path.write(key)
        nodes.ask("SET", mark, "1")

        for listener in listeners:
            assert key in str(listener.until(mark))


@pytest.mark.parametrize("is_near", [True, False])
@pytest.mark.about_command("CLIENT TRACKING ON")
def test_client_tracking_invalidates_a_key_read_on_any_request_path(
    nodes: Nodes, request_path: BasicPath, is_near: bool
) -> None:
    """``is_near`` says whether the REDIRECT target is connected to the same node as the reader."""
    key, mark = fresh(), fresh("mark")
    at = next(each for each in nodes.node_ids if (each == request_path.node_id) == is_near)
    request_path.fill(key)
    with Listener(nodes, at) as listener:
        client_id = follow_invalidations(listener)
        assert request_path.ask("CLIENT", "TRACKING", "ON", "REDIRECT", client_id) == "OK"
        request_path.ask("GET", mark)
        request_path.execute(*request_path.reading(key))
        nodes.ask("DEL", key)
        nodes.ask("SET", mark, "1")

        assert key in str(listener.until(mark))


@pytest.mark.about_command("CLIENT TRACKING ON")
def test_noloop_option_hides_a_clients_own_writes(nodes: Nodes, request_path: BasicPath) -> None:
    key, mark = fresh(), fresh("mark")
    with Listener(nodes, request_path.node_id) as listener:
        client_id = follow_invalidations(listener)
        assert request_path.ask("CLIENT", "TRACKING", "ON", "REDIRECT", client_id, "NOLOOP") == "OK"
        request_path.ask("MGET", key, mark)
        request_path.write(key)
        nodes.ask("SET", mark, "1")

        assert key not in str(listener.until(mark))


# ---- What a connection can ask for ---------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "line"), [(kind, line) for kind in dict(REQUEST_PATHS) for line in kind.lacks]
)
def test_error_names_the_command_that_is_not_allowed_in_the_current_context(
    nodes: Nodes, kind: type[BasicPath], line: str
) -> None:
    args = line.split()
    with closing(kind(nodes, nodes.primary)) as request_path:
        reply = request_path.ask(*args)

    assert isinstance(reply, KVError)
    assert args[0] in str(reply)


@pytest.mark.about_command("CLIENT REPLY OFF")
def test_write_is_executed_silently_when_the_client_has_turned_replies_off(
    nodes: Nodes, request_path: BasicPath
) -> None:
    key = fresh()
    request_path.feed(key)
    request_path.send(("CLIENT", "REPLY", "OFF"), *request_path.requests(request_path.writing(key)))
    request_path.send(("CLIENT", "REPLY", "ON"), ("ECHO", "end"))

    assert [request_path.next_reply(), request_path.next_reply()] == ["OK", b"end"]
    assert nodes.exists(key)


@pytest.mark.about_command("WAIT 2 10")
def test_wait_command_counts_the_replicas_that_have_the_write(
    nodes: Nodes, request_path: BasicPath
) -> None:
    key = fresh()
    request_path.feed(key)
    third = nodes.cluster.others(nodes.primary, nodes.secondary)[0]
    nodes.cluster.suspend(third)
    try:
        assert not isinstance(request_path.execute(*request_path.writing(key)), KVError)
        assert request_path.ask("WAIT", "2", "10") == 1
    finally:
        nodes.cluster.resume(third)
    assert request_path.ask("WAIT", "2", "0") == 2
