"""The change feed on real nodes, through ``KVStoreClient.watch`` and server-sent events."""

import json
import os
import threading
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPResponse
from random import Random
from typing import cast

import pytest

from kvstore.client import Change, Changes, KVStoreClient
from kvstore.errors import ChangesGoneError
from kvstore.manager.ports import find_free_ports
from tests.support.browser import CHROMIUM, Browser
from tests.support.processes.cluster import STEADY_TIMERS, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

KEYS = 5
KILLS = int(os.environ.get("KV_TEST_KILLS", "8"))


@pytest.fixture(scope="module")
def shared_trio() -> Iterator[Cluster]:
    with Cluster(*STEADY_TIMERS, f"--http-port={find_free_ports(3)[0]}") as cluster:
        yield cluster


def count_up(kv: KVStoreClient, key: str, stop: threading.Event) -> None:
    """Increment ``key`` until stopped, so that a missing or duplicated change is easy to detect."""
    while not stop.is_set():
        kv.incr(key)


def collect(kv: KVStoreClient, changes: Changes, heard: list[Change], restart_every: int) -> None:
    """Collect changes up to the key n:end. Reopen the feed every ``restart_every`` changes."""
    while True:
        for change in changes:
            heard.append(change)
            if change.key == "n:end":
                changes.close()
                return
            if len(heard) % restart_every == 0:
                break
        changes.close()
        changes = kv.watch("n:*", since=changes.revision)


def test_change_feed_delivers_each_change_once_and_in_order_while_nodes_are_killed(
    trio: Cluster,
) -> None:
    random = Random(seed := 17)
    stop = threading.Event()
    names = [f"n:{number}" for number in range(KEYS)]
    with trio.client() as kv:
        heard: dict[int, list[Change]] = {10**9: [], 50: []}  # keyed by ``restart_every``
        watchers = [
            threading.Thread(target=collect, args=(kv, kv.watch("n:*"), its, restart_every))
            for restart_every, its in heard.items()
        ]
        writers = [threading.Thread(target=count_up, args=(kv, name, stop)) for name in names]
        for thread in (*watchers, *writers):
            thread.start()
        for _ in range(KILLS):
            primary = trio.primary()
            trio.kill(primary if random.random() < 0.7 else random.choice(trio.others(primary)))
            trio.heal()
        stop.set()
        for thread in writers:
            thread.join()
        kv.set("n:end", 1)
        for thread in watchers:
            thread.join()

        counts = {name: kv.get(name) for name in names}
    for restart_every, changes in heard.items():
        reported = {name: [c.value for c in changes if c.key == name] for name in names}
        wanted = {name: [*range(1, cast("int", count) + 1)] for name, count in counts.items()}
        assert reported == wanted, (seed, restart_every)
        versions = [change.version for change in changes]
        assert versions == sorted(versions), (seed, restart_every)


def test_change_feed_resumes_at_a_node_that_still_has_the_missed_changes(
    trio: Cluster,
) -> None:
    """A node that has just restarted has no changes from before its last save."""
    with trio.client() as kv:
        changes = kv.watch("f")
        changes.close()
        kv.set("f", 1)
        forgetful = trio.secondaries()[0]
        connection, answer = stream(trio, forgetful, "/backup")  # a backup saves the state
        assert answer.read()
        connection.close()
        trio.kill(forgetful)
        trio.heal()
        with trio.resp(forgetful) as asking:
            reply = asking.ask("FOLLOW", "f", "SINCE", str(changes.revision))
            assert isinstance(reply, ChangesGoneError)

        for _ in range(5):
            with kv.watch("f", since=changes.revision) as later:
                assert next(later).value == 1
        with pytest.raises(ChangesGoneError, match="read the keys again"):
            kv.watch("f", since=1)


def test_change_feed_can_list_existing_keys_and_then_every_change(
    trio: Cluster,
) -> None:
    stop = threading.Event()
    with trio.client() as kv:
        kv.mset({f"s:{number}": 0 for number in range(3000)})
        writer = threading.Thread(target=count_up, args=(kv, "s:0", stop))
        writer.start()
        with kv.watch("s:*", since=0) as changes:
            first = [next(changes) for _ in range(3100)]
            stop.set()
            writer.join()
        assert {change.key for change in first} == {f"s:{number}" for number in range(3000)}
        values = [cast("int", change.value) for change in first if change.key == "s:0"]
        assert values == [*range(values[0], values[0] + 101)]


def test_change_feed_rejects_a_string_as_its_start_position() -> None:
    """A position that was read from a file is easily passed as a string by mistake."""
    with KVStoreClient("127.0.0.1:1") as kv, pytest.raises(TypeError, match=r"not '1766'"):
        kv.watch("*", since=cast("int", "1766"))


def test_change_feed_rejects_a_number_as_a_key_pattern() -> None:
    with KVStoreClient("127.0.0.1:1") as kv, pytest.raises(TypeError, match="not 1766"):
        kv.watch("*", cast("str", 1766))


def test_closing_a_change_feed_from_another_thread_ends_its_iteration(trio: Cluster) -> None:
    with trio.client() as kv:
        changes = kv.watch("nothing")
        waiting = threading.Thread(target=lambda: [*changes])
        waiting.start()
        changes.close()
        waiting.join()


# ---- Server-sent events --------------------------------------------------------------------------


def stream(
    cluster: Cluster, node_id: str, path: str, last_id: str = ""
) -> tuple[HTTPConnection, HTTPResponse]:
    connection = HTTPConnection("127.0.0.1", cluster.node(node_id).http_port, timeout=30)
    connection.request("GET", path, headers={"Last-Event-ID": last_id} if last_id else {})
    return connection, connection.getresponse()


def events(answer: HTTPResponse, count: int) -> tuple[list[dict[str, object]], str]:
    """Read ``count`` server-sent events, and return their data and the last event id."""
    found: list[dict[str, object]] = []
    last_id = ""
    while len(found) < count:
        line = answer.readline().decode()
        assert line, f"the stream ended after {found}"
        name, _, value = line.rstrip("\n").partition(": ")
        if name == "id":
            last_id = value
        elif name == "data":
            found.append(json.loads(value))
    return found, last_id


def test_http_change_feed_resumes_from_the_last_event_id_after_a_node_restart(
    trio: Cluster,
) -> None:
    node = trio.secondaries()[0]
    with trio.client() as kv:
        kv.delete("e:1", "e:2")
        connection, answer = stream(trio, node, "/changes?keys=e:*&keys=other")
        assert answer.status == 200
        assert answer.getheader("Content-Type") == "text/event-stream"
        version = kv.cas("e:1", {"a": 1}, 0)
        reported, last_id = events(answer, 1)
        assert reported == [{"key": "e:1", "value": {"a": 1}, "version": version}]
        assert last_id == str(version)
        trio.kill(node)
        connection.close()
        kv.set("e:2", 2)
        trio.heal()

        connection, answer = stream(trio, node, "/changes?keys=e:*", last_id)
        reported, _ = events(answer, 1)
        assert reported[0]["key"] == "e:2"
        connection.close()
        connection, answer = stream(trio, node, "/changes?keys=e:*&since=0")
        assert {each["key"] for each in events(answer, 2)[0]} == {"e:1", "e:2"}
        connection.close()


@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")
def test_browser_misses_no_event_of_the_change_feed_when_its_node_is_killed(trio: Cluster) -> None:
    node = trio.secondaries()[0]
    with trio.client() as kv, Browser() as browser:
        browser.open(f"http://127.0.0.1:{trio.node(node).http_port}/")
        browser.run(
            "heard = []; source = new EventSource('/changes?keys=b:*');"
            "source.onmessage = event => heard.push(JSON.parse(event.data).key)"
        )
        browser.wait_for("source.readyState == 1")
        kv.set("b:1", 1)
        browser.wait_for("heard.length == 1")
        trio.kill(node)
        kv.mset({"b:2": 2, "b:3": 3})
        trio.heal()
        browser.wait_for("heard.length >= 3")
        assert browser.run("heard.join()") == "b:1,b:2,b:3"


def test_http_change_feed_answers_an_invalid_query_with_400_or_410(trio: Cluster) -> None:
    statuses = {"": 400, "?keys=a&since=x": 400, "?keys=a&database=99": 400, "?keys=a&since=5": 410}
    statuses |= dict.fromkeys(("?keys=", "?keys=a&since=", "?keys=a&since=0&since=1"), 400)
    statuses |= {"?keys=a&sinse=0": 400}
    for query, status in statuses.items():
        connection, answer = stream(trio, trio.primary(), f"/changes{query}")
        assert answer.status == status, answer.read()
        connection.close()
