"""What operators see of a request: in INFO, in the slow log, and in /metrics."""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvstore.errors import KVError
from tests.cluster.request_paths.nodes import Nodes, fresh, soon
from tests.cluster.request_paths.paths import BasicPath, OpenPath, PlainText

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def assert_grows_by(
    wanted: Counter[Any], read: Callable[[], Counter[Any]], before: Counter[Any]
) -> None:
    """Wait until the counters have grown by ``wanted``, and fail if any has grown by more."""
    soon(lambda: wanted <= read() - before, f"{wanted} more than {before}")
    after = read()
    assert {name: after[name] - before[name] for name in wanted} == dict(wanted)


def test_commandstats_counts_calls_on_every_request_path(
    nodes: Nodes, request_path: BasicPath
) -> None:
    """As in Redis, the commands inside a script or transaction are counted too."""
    key = fresh()
    wanted = Counter(
        {(name, "calls"): n for name, n in request_path.counted(request_path.writing(key)).items()}
    )
    before = nodes.calls()
    request_path.write(key)

    assert_grows_by(wanted, nodes.calls, before)


def test_activity_report_lists_a_repeated_write_and_its_key(
    nodes: Nodes, request_path: BasicPath
) -> None:
    """TOP samples keys and write phases, so the write is repeated until they appear."""
    key = fresh()
    names = {*request_path.counted(request_path.writing(key))}
    nodes.ask("CONFIG", "RESETSTAT")

    def is_shown() -> bool:
        for _ in range(5):
            request_path.write(key)
        report = json.loads(nodes.ask("TOP", at=nodes.secondary))
        return (
            names <= {row["name"] for row in report["commands"] if row["calls"]}
            and any(row["time_ms"] for row in report["commands"] if row["name"] in names)
            and any(row["key"] == key for row in report["hot_keys"])
            and report["writes"] is not None
        )

    soon(is_shown, f"{names} and {key} are in TOP")


def test_refused_and_failed_calls_are_counted_by_command(
    nodes: Nodes, request_path: BasicPath
) -> None:
    key = fresh()
    nodes.ask("HSET", key, "field", "value")
    # The plain text GET accepts any type, so use LLEN to get WRONGTYPE.
    args = ("LLEN", key) if isinstance(request_path, PlainText) else request_path.reading(key)
    before, stats = nodes.calls(), nodes.stats()
    assert isinstance(request_path.execute(args[0]), KVError)
    assert "the wrong kind of value" in str(request_path.execute(*args))

    wanted = Counter({(args[0], "rejected_calls"): 1, (args[0], "failed_calls"): 1})
    assert_grows_by(wanted, nodes.calls, before)
    assert_grows_by(Counter(errorstat_WRONGTYPE=1), nodes.stats, stats)
    soon(lambda: (nodes.stats() - stats)["total_error_replies"] >= 2, "both errors are counted")


def test_read_of_an_existing_key_counts_as_a_keyspace_hit(
    nodes: Nodes, request_path: BasicPath
) -> None:
    key = fresh()
    request_path.fill(key)
    nodes.ask("DEL", "own:other")  # An earlier test may have left another type there.
    request_path.fill("own:other")
    before = nodes.lookups()
    request_path.execute(*request_path.reading(key))

    hits = request_path.counted(request_path.reading(key))[request_path.reads]
    assert_grows_by(Counter(hits=hits, misses=0), nodes.lookups, before)


def test_hlen_counts_as_a_keyspace_hit_or_miss(nodes: Nodes, request_path: BasicPath) -> None:
    key = fresh()
    nodes.ask("HSET", key, "field", "value")
    nodes.ask("SET", "own:other", "1")  # Pipelined paths also read this key.
    before = nodes.lookups()
    request_path.execute("HLEN", key)
    request_path.execute("HLEN", fresh())

    other_hits = 2 * request_path.counted(("HLEN", key))["GET"]
    assert_grows_by(Counter(hits=1 + other_hits, misses=1), nodes.lookups, before)


def test_request_is_counted_and_timed_for_prometheus(nodes: Nodes, request_path: BasicPath) -> None:
    key, other = fresh(), fresh()
    request_path.feed(key)
    request_path.fill(other)
    before = nodes.metrics()
    request_path.execute(*request_path.writing(key))
    request_path.execute(*request_path.reading(other))

    for name in (
        f'kv_requests_total{{command="{request_path.writes.lower()}",result="ok"}}',
        f'kv_requests_total{{command="{request_path.reads.lower()}",result="ok"}}',
        'kv_request_duration_seconds_count{kind="write"}',
        'kv_request_duration_seconds_count{kind="read"}',
    ):
        at = [f"{node_id} {name}" for node_id in nodes.node_ids]

        def grows(at: list[str] = at) -> bool:
            now = nodes.metrics()
            return any(now.get(each, 0) > before.get(each, 0) for each in at)

        soon(grows, f"{name} grows")


def test_failed_request_decreases_no_prometheus_counter(nodes: Nodes, open_path: OpenPath) -> None:
    """Prometheus would interpret a decrease as a restart."""
    user, key = nodes.new_user(), fresh()
    request_path = open_path(user=user)
    request_path.write(fresh())
    before: dict[str, float] = {}

    def forbid() -> None:
        before.update(nodes.metrics())
        nodes.ask("ACL", "SETUSER", user, "resetkeys")
        request_path.feed(key)

    assert isinstance(request_path.execute(*request_path.writing(key), meanwhile=forbid), KVError)
    assert isinstance(request_path.execute(*request_path.writing(key)), KVError)
    after = nodes.metrics()
    assert {name: after.get(name) for name, value in before.items() if after[name] < value} == {}


# ---- SLOWLOG -------------------------------------------------------------------------------------


@pytest.fixture
def long_list(nodes: Nodes) -> str:
    """Return the key of a list so long that searching it is slow on any machine."""
    if not nodes.exists("own:long"):
        for _ in range(4):
            nodes.ask("RPUSH", "own:long", *map(str, range(30_000)))
    return "own:long"


def slow_requests(nodes: Nodes) -> Iterator[str]:
    for node_id in nodes.node_ids:
        for row in nodes.ask("SLOWLOG", "GET", "-1", at=node_id):
            yield b" ".join(row[3]).decode(errors="replace")


@pytest.mark.parametrize("args", [("LPOS", "none"), ("LREM", "0", "none")])
def test_slowlog_shows_the_command_and_key_of_a_slow_request(
    nodes: Nodes, request_path: BasicPath, long_list: str, args: tuple[str, ...]
) -> None:
    name, *rest = args
    nodes.everywhere("SLOWLOG", "RESET")
    with nodes.setting("slowlog-log-slower-than", "200"):
        request_path.execute(name, long_list, *rest)

        logged = request_path.logged((name, long_list))
        soon(lambda: any(r.startswith(logged) for r in slow_requests(nodes)), logged)


def test_write_is_in_the_slow_log_as_it_was_sent(nodes: Nodes, request_path: BasicPath) -> None:
    key = fresh()
    nodes.everywhere("SLOWLOG", "RESET")
    with nodes.setting("slowlog-log-slower-than", "0"):
        request_path.write(key)

        logged = request_path.logged(request_path.writing(key))
        soon(lambda: any(r.startswith(logged) for r in slow_requests(nodes)), logged)
