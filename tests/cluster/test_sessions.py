"""Sessions, which make retried writes run only once, as clients see them on real nodes.

``tests/kvstore/store/state/test_sessions.py`` tests them in the state machine.
"""

from collections.abc import Iterator

import pytest

from tests.support.processes.cluster import SHORT_TIMERS, Answer, Cluster, LineConnection

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def single() -> Iterator[Cluster]:
    with Cluster(*SHORT_TIMERS, nodes=1) as cluster:
        yield cluster


# ---- Both protocols ----------------------------------------------------------------------------


def test_write_retried_over_the_text_protocol_gets_the_original_reply(
    single: Cluster,
) -> None:
    with LineConnection(single.address("node1")) as connection:
        session = connection.ask("SESSION OPEN")["session"]
        assert session < 2**53  # JavaScript clients would round a larger id.

        first = connection.ask(f'SESSION DO {session} 1 1 SET k {{"a":  "b c"}}')
        assert connection.ask("GET k") == first | {"value": {"a": "b c"}}
        connection.ask("SET k other")
        assert connection.ask(f'session do {session} 1 1 set k {{"a":  "b c"}}') == first
        assert connection.ask("GET k")["value"] == "other"
        assert connection.ask(f"SESSION DO {session} 2 2 DELETE k") == {
            "status": "OK",
            "deleted": 1,
        }
        assert connection.ask(f"SESSION DO {session} 2 2 DELETE k")["deleted"] == 1
        assert connection.ask(f"SESSION DO {session} 1 1 DELETE k")["code"] == "FORGOTTEN"
        assert connection.ask(f"SESSION CLOSE {session}") == {"status": "OK", "closed": 1}
        assert connection.ask(f"SESSION DO {session} 3 3 DELETE k")["code"] == "NO_SESSION"


def test_client_can_open_a_session_and_delete_keys_when_memory_is_full() -> None:
    """The memory limit applies to the command inside SESSION DO, not to SESSION itself."""
    with (
        Cluster("--max-memory", "20kb", nodes=1) as cluster,
        LineConnection(cluster.address("node1")) as connection,
    ):
        assert connection.ask(f"SET k {'x' * 30_000}")["status"] == "OK"
        session = connection.ask("SESSION OPEN")["session"]

        refused = connection.ask(f"SESSION DO {session} 1 1 SET l v")
        assert refused["code"] == "OUT_OF_MEMORY"
        assert connection.ask(f"SESSION DO {session} 2 2 DELETE k")["deleted"] == 1
        assert connection.ask(f"SESSION DO {session} 3 3 SET l v")["status"] == "OK"


# ---- Several nodes -----------------------------------------------------------------------------


def test_session_write_retried_at_a_new_primary_gets_the_original_reply(
    trio: Cluster,
) -> None:
    old = trio.primary()
    others = trio.others(old)
    with trio.resp(others[0]) as connection:
        session = connection.ask("SESSION", "OPEN")
    answers: dict[str, Answer] = {}
    requests = [
        f"SESSION DO {session} 1 1 INCR once",
        f"SESSION DO {session} 2 1 APPEND once x",
        f"SESSION DO {session} 3 1 SET once-too a value",
        f"SESSION DO {session} 4 1 INCR once",
    ]
    for request in requests:
        answers[request] = trio.ask(old, request)
    assert answers[requests[3]]["code"] == "BAD_REQUEST"

    trio.kill(old)
    new = trio.primary(among=others)
    for request in requests:
        assert trio.ask(new, request) == answers[request]

    trio.heal()
    trio.kill(*trio.node_ids)  # The sessions must also survive a full restart.
    trio.heal()
    for request in requests:
        assert trio.ask(trio.primary(), request) == answers[request]
    assert trio.ask(trio.primary(), "GET once")["value"] == "1x"
    trio.await_in_sync()


def test_increments_with_a_ttl_run_exactly_once_across_a_failover(
    trio: Cluster,
) -> None:
    """The client sends ``incr`` and ``cas`` with a TTL as transactions inside its session."""
    old = trio.primary()
    with trio.client() as client, client.in_database(3) as other:
        version = other.cas("session", {"user": 1}, 0, ttl_s=1000)
        assert [client.incr("logins", ttl_s=1000) for _ in range(3)] == [1, 2, 3]

        trio.kill(old)
        assert client.incr("logins", ttl_s=1000) == 4
        other.cas("session", {"user": 2}, version, keep_ttl=True)

        for kept in (client.ttl("logins"), other.ttl("session")):
            assert kept is not None
            assert 900 < kept < 1000
        assert other.get("session") == {"user": 2}
    trio.heal()
    trio.await_in_sync()
