"""The TOP command on one node with a fake clock: its time window, its sampling and its ACL."""

import json
import random

import pytest
import redis

from kvstore.cli.top_view import render_top
from kvstore.node.statistics import recent
from kvstore.node.statistics.recent import Sampler
from tests.kvstore.health.stage import printed
from tests.support.in_process.prompt_node import RawClient, blocked, client_of
from tests.support.processes.cluster import ask, eventually


@pytest.fixture
def client(server):
    with client_of(server) as connected:
        yield connected


def top(client):
    return json.loads(client.execute_command("TOP"))


def calls(report):
    return {row["name"]: row["calls"] for row in report["commands"]}


def send(client, commands):
    with client.pipeline(transaction=False) as pipeline:
        for command in commands:
            pipeline.execute_command(*command)
        pipeline.execute()


def test_activity_report_shows_no_problem_on_a_healthy_node(client, clock):
    send(client, [("SET", f"k{n}", "v") for n in range(100)])
    clock.advance(3)

    report = top(client)

    assert (report["cause"], report["slow_log"], report["missing_nodes"]) == (None, [], {})
    assert (report["window_s"], calls(report)["SET"]) == (3, 100)


def test_top_says_how_to_read_the_slowest_script(server, client):
    sha = "ab" * 20
    server.service.machine.slow_log.record(9.0, [[b"evalsha", sha.encode(), b"0"]])

    assert f"SCRIPT SHOW {sha}" in printed(render_top(top(client), 200))


def test_activity_report_leaves_out_the_protocol_of_the_proxy(client):
    send(client, [("ONCE", "PROBE", "LOCAL"), ("ONCE", "NODES"), ("GET", "k")])

    assert calls(top(client)).keys() & {"ONCE", "GET"} == {"GET"}


def test_activity_report_covers_only_the_last_minute(client, clock):
    send(client, [("INCR", "old")] * 50)
    for _ in range(recent.INTERVALS):
        clock.advance(recent.INTERVAL_S)
    report = top(client)
    assert (calls(report)["INCR"], report["hot_keys"][0]["key"]) == (50, "old")

    clock.advance(recent.INTERVAL_S)

    report = top(client)
    assert ("INCR" in calls(report), report["hot_keys"], report["window_s"]) == (False, [], 60)


def test_resetting_statistics_clears_the_activity_report(client, clock):
    send(client, [("INCR", "old")] * 50)
    clock.advance(recent.INTERVAL_S)
    client.config_resetstat()
    send(client, [("INCR", "new")])

    report = top(client)

    assert calls(report)["INCR"] == 1
    assert "old" not in str(report)


@pytest.mark.slow
def test_activity_report_lists_a_hot_key_and_no_cold_keys(client):
    """Every third request reads the hot key, so sampling at a fixed interval could miss it."""
    send(client, [("GET", "hot" if n % 3 == 0 else f"cold:{n}") for n in range(15_000)])
    client.ping()  # reads are recorded after their reply

    (row,) = top(client)["hot_keys"]

    assert row["key"] == "hot"
    assert 18 < row["percent"] < 49  # a third, within 4.5 standard deviations


@pytest.mark.slow
def test_hot_key_is_detected_even_inside_a_long_mget(client):
    send(client, [("MGET", "hot", *(f"cold:{n}:{m}" for m in range(50))) for n in range(500)])
    client.ping()

    row = top(client)["hot_keys"][0]

    assert (row["key"], row["percent"] > 90) == ("hot", True)


def test_activity_report_does_not_count_the_time_of_a_transaction_twice(server):
    times = server.service.machine.slow_log.command_times
    times.totals_s.update({b"EXEC": 3.0, b"incr": 2.0, b"GET": 1.0})

    assert dict(times.take()) == {"GET": 1.0, "INCR": 2.0}


def test_activity_report_merges_the_many_connections_of_one_client(server, client):
    for _ in range(30):
        with client_of(server) as brief:
            brief.client_setname("php")
            send(brief, [("SET", "k", "v")] * 30)

    first = top(client)["clients"][0]

    assert (first["name"], first["host"], first["user"]) == ("php", "127.0.0.1", "default")
    assert first["percent"] > 60


def test_activity_report_groups_blocked_clients_by_key(server, client, clock):
    workers = [RawClient(server) for _ in range(3)]
    for worker, key in zip(workers, ("jobs", "jobs", "mail"), strict=True):
        worker.send_lines(f"BLPOP {key} other 0")
    eventually(lambda: blocked(server) == 3, "they block")
    clock.advance(4)

    assert top(client)["blocked"] == [
        {"command": "BLPOP", "database": 0, "key": "jobs", "clients": 2, "longest_s": 4},
        {"command": "BLPOP", "database": 0, "key": "mail", "clients": 1, "longest_s": 4},
    ]
    client.rpush("other", 1, 2, 3)


def test_activity_report_says_when_all_clients_are_paused(server, client):
    writer = RawClient(server)
    client.execute_command("CLIENT PAUSE", 60_000, "ALL")
    writer.send_lines("SET k v")

    cause = eventually(lambda: top(client)["cause"], "the pause is named")

    assert (cause["code"], "all requests are paused" in cause["text"]) == ("PAUSED", True)
    client.client_unpause()


def test_activity_report_always_has_the_same_fields(server, client):
    client.set(b"\xff\x1b", "v")
    (queued,) = client.pipeline().execute_command("TOP").execute()
    line = ask(server.socket.getsockname(), "TOP")

    assert line.pop("status") == "OK"
    assert line.keys() == json.loads(queued).keys() == top(client).keys()


def test_diagnostic_commands_stay_out_of_the_slowlog(client):
    client.config_set("slowlog-log-slower-than", 0)
    top(client)
    client.execute_command("memory", "scan", 0, 0)
    client.execute_command("MEMORY", "DOCTOR")

    logged = {entry["command"].upper() for entry in client.slowlog_get()}

    assert logged & {b"TOP", b"MEMORY SCAN 0 0", b"MEMORY DOCTOR"} == {b"MEMORY DOCTOR"}


# ---- The ACL ----


@pytest.fixture
def secrets(server, client):
    """Generate traffic in which "secret" marks everything that the user ``app`` must not see."""
    client.client_setname("secret-client")
    long_key = "app:" + "x" * 200 + ":secret"
    send(client, [("GET", key) for key in ("app:hot", "secret:hot", long_key) * 300])
    slow_log = server.service.machine.slow_log
    slow_log.record(0.5, [[b"MSET", b"app:1", b"v", b"secret:2", b"v"]], "a:1", b"secret-client")
    slow_log.record(2.0, [[b"SORT", b"secret:list"]])
    slow_log.record(0.4, [[b"EVAL", b"return 'secret'", b"0"]])
    slow_log.record(0.3, [[b"XREAD", b"STREAMS", *[b"secret:stream"] * 50, *[b"0"] * 50]])
    worker = RawClient(server)
    worker.send_lines("BLPOP secret:jobs 0")
    eventually(lambda: blocked(server), "it blocks")
    yield
    client.rpush("secret:jobs", 1)


def top_of(server, client, *rules):
    client.execute_command("ACL SETUSER", "app", "on", ">pw", *rules)
    with redis.Redis(port=server.socket.getsockname()[1], username="app", password="pw") as app:
        client.acl_log_reset()
        return top(app)


def test_activity_report_hides_nothing_from_an_unrestricted_user(client, secrets):
    report = top(client)

    assert report["cause"]["text"].startswith("SORT secret:list ran for 2 s, ")
    assert report["slow_log"][1]["args"] == ["MSET", "app:1", "v", "secret:2", "v"]
    assert report["slow_log"][1]["client"] == "secret-client"
    assert len(report["hot_keys"]) == 3
    assert report["blocked"][0]["key"] == "secret:jobs"


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["~app:*", "%R~app:*", "(+get ~app:*)"])
def test_activity_report_hides_keys_that_the_user_may_not_read(server, client, secrets, keys):
    report = top_of(server, client, "+@all", "%W~secret:*", keys)

    assert "secret:" not in str(report)
    assert report["cause"]["text"].startswith("SORT ran for 2 s, ")
    assert [row["args"] for row in report["slow_log"]] == [
        *(["SORT"], ["MSET", "app:1"], ["EVAL"], ["XREAD"])
    ]
    assert [row["key"] for row in report["hot_keys"]] == ["app:hot"]
    assert [(row["key"], row["clients"]) for row in report["blocked"]] == [(None, 1)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("denied", "hidden"),
    [
        ("info", {"commands", "errors"}),
        ("slowlog|get", {"slow_log"}),
        ("client|list", {"clients", "blocked", "connections"}),
    ],
)
def test_activity_report_hides_the_output_of_commands_that_the_user_may_not_run(
    server, client, secrets, denied, hidden
):
    report = top_of(server, client, "+@all", "~*", f"-{denied}")

    assert {name for name, value in report.items() if value is None} - {"writes"} == hidden
    assert ("secret-client" in str(report)) == ("clients" not in hidden)
    assert client.acl_log() == []


@pytest.mark.parametrize(("rule", "shown"), [("-select", 0), ("+select|3", 1), ("+select", 1)])
def test_activity_report_hides_databases_that_the_user_may_not_access(server, client, rule, shown):
    send(client, [("SELECT", 3), *[("GET", "secret")] * 100, ("SELECT", 0)])

    report = top_of(server, client, "+@all", "~*", "-select", rule)

    assert str(report).count("secret") == shown


def test_acl_treats_the_top_command_as_dangerous(server, client):
    with pytest.raises(redis.exceptions.NoPermissionError):
        top_of(server, client, "+@all", "-@dangerous", "~*")


# ---- The sampler ----


@pytest.mark.parametrize("batch", [1, 7, 1000])
def test_activity_report_estimates_the_number_of_requests_within_two_percent(batch):
    sampler, weights, events = Sampler(random.Random(batch), recent.REQUEST_DENSITY), [], 280_000
    for _ in range(events // batch):
        sampler.left -= batch
        if sampler.left < 1:
            weights += sampler.take_weights()

    assert weights[:2] == [1, 1]
    assert 0.98 * events < sum(weights) <= events
    assert len(weights) < 1000


def test_failed_calls_count_as_calls(client):
    client.set("text", "v")
    with client.pipeline(transaction=False) as pipeline:
        for _ in range(5):
            pipeline.incr("text").hget("text", "field")
        pipeline.execute(raise_on_error=False)

    assert calls(top(client)).items() >= {("INCRBY", 5), ("HGET", 5)}
