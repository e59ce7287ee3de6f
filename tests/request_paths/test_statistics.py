"""What operators see of a request: in INFO, in the slow log, and in /metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import pytest

from kvstore.errors import KVError
from tests.request_paths.nodes import Nodes, fresh, soon
from tests.request_paths.paths import BasicPath, OpenPath

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def test_calls_are_counted_by_command(nodes: Nodes, request_path: BasicPath) -> None:
    """Redis also counts what a script or a transaction calls."""
    key = fresh()
    wanted = Counter(
        {(name, "calls"): n for name, n in request_path.counted(request_path.writing(key)).items()}
    )
    before = nodes.calls()
    request_path.write(key)

    soon(lambda: wanted <= nodes.calls() - before, f"{wanted} more than {before}")
    grown = nodes.calls() - before
    assert {name: grown[name] for name in wanted} == wanted


def test_refused_and_failed_calls_are_counted_by_command(
    nodes: Nodes, request_path: BasicPath
) -> None:
    key = fresh()
    nodes.ask("HSET", key, "field", "value")
    before, stats = nodes.calls(), nodes.stats()
    assert isinstance(request_path.execute(request_path.reads), KVError)
    assert "WRONGTYPE" in str(request_path.execute(*request_path.reading(key)))

    wanted = Counter(
        {(request_path.reads, "rejected_calls"): 1, (request_path.reads, "failed_calls"): 1}
    )
    soon(lambda: wanted <= nodes.calls() - before, f"{wanted} more than {before}")
    wanted_stats = Counter(errorstat_WRONGTYPE=1, total_error_replies=2)
    soon(lambda: wanted_stats <= nodes.stats() - stats, f"{wanted_stats} more than {stats}")


def test_read_that_finds_something_is_a_hit(nodes: Nodes, request_path: BasicPath) -> None:
    key = fresh()
    request_path.fill(key)
    nodes.ask("DEL", "own:other")  # another path may have left another type
    request_path.fill("own:other")
    before = nodes.stats()
    request_path.execute(*request_path.reading(key))

    hits = request_path.counted(request_path.reading(key))[request_path.reads]
    soon(lambda: (nodes.stats() - before)["keyspace_hits"] >= hits, f"{hits} more hits")


def test_look_up_by_any_reading_command_is_a_hit_or_a_miss(
    nodes: Nodes, request_path: BasicPath
) -> None:
    key = fresh()
    nodes.ask("HSET", key, "field", "value")
    before = nodes.stats()
    request_path.execute("HLEN", key)
    request_path.execute("HLEN", fresh())

    wanted = Counter(keyspace_hits=1, keyspace_misses=1)
    soon(lambda: wanted <= nodes.stats() - before, f"{wanted} more than {before}")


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


def test_counters_for_prometheus_when_a_request_fails_then_none_falls(
    nodes: Nodes, open_path: OpenPath
) -> None:
    """Prometheus would take that for a restart."""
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
    """A list in which a search takes a while on any machine."""
    if not nodes.exists("own:long"):
        for _ in range(4):
            nodes.ask("RPUSH", "own:long", *map(str, range(30_000)))
    return "own:long"


def slow_requests(nodes: Nodes) -> Iterator[str]:
    for node_id in nodes.node_ids:
        for row in nodes.ask("SLOWLOG", "GET", "-1", at=node_id):
            yield b" ".join(row[3]).decode(errors="replace")


@pytest.mark.parametrize("words", [("LPOS", "none"), ("LREM", "0", "none")])
def test_slow_request_is_in_the_slow_log_by_its_own_name(
    nodes: Nodes, request_path: BasicPath, long_list: str, words: tuple[str, ...]
) -> None:
    name, *rest = words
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
