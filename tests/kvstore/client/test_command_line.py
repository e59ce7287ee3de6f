"""kv-client on real nodes: single commands, and transactions and subscriptions at the prompt."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator
from contextlib import closing

import pytest

from example_client import main
from kvstore.client import KVStoreClient, subscription
from kvstore.client.pool import NodeConnection
from kvstore.client.repl import interact
from kvstore.errors import OutcomeUnknownError
from kvstore.testing import Cluster

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as nodes:
        yield nodes


@pytest.fixture
def kv(cluster: Cluster, monkeypatch) -> Iterator[KVStoreClient]:
    with KVStoreClient(
        [f"{node.host}:{node.port}" for node in cluster.nodes], timeout_s=30
    ) as client:
        monkeypatch.setenv("KV_ENDPOINTS", ",".join(client.nodes))
        client.flushall()
        yield client


def replies(kv: KVStoreClient, lines: Iterable[str]) -> list[str]:
    output: list[str] = []
    interact(kv, lines, output.append)
    return [re.sub(r"\n  \[.*ms\]$", "", text) for text in output]


def test_single_command_prints_raw_lines_and_a_status_for_scripts(kv, capsysbinary) -> None:
    def run(*arguments: str) -> tuple[int, bytes]:
        return main(arguments), capsysbinary.readouterr().out

    assert run("SET", "a", "two words\t\udcff") == (0, b"OK\n")
    assert run("get", "a") == (0, b"two words\t\xff\n")
    assert run("GET", "missing") == run("SET", "a", "b", "NX") == (3, b"\n")
    assert run("INCR", "a") == (1, b"")
    assert run("--", "RPUSH", "list", "-h", "--nodes") == (0, b"2\n")
    assert run("--nodes", kv.nodes[1], "LRANGE", "list", "0", "-1") == (0, b"-h\n--nodes\n")
    assert run("HELP", "set")[1].startswith(b"SET key value")


def test_single_command_whose_outcome_is_unknown_exits_with_4(kv, monkeypatch, capsys) -> None:
    def lose_reply(*_: object) -> None:
        raise OutcomeUnknownError("The answer was lost")

    monkeypatch.setattr(KVStoreClient, "execute", lose_reply)

    assert main(["INCR", "a"]) == 4
    assert "may have been done" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [([], '"name": "Ada"\n'), (["--demo=interactive"], '1) "name"\n2) "Ada"\n')],
)
def test_hash_has_fields_and_values_except_for_old_scripts(
    kv, monkeypatch, capsys, arguments, shown
):
    kv.execute("HSET", "user", "name", "Ada")
    monkeypatch.setattr("sys.stdin", io.StringIO("HGETALL user\n"))

    assert main(arguments) == 0
    assert capsys.readouterr().out.startswith(shown)


def test_transaction_runs_at_exec_and_not_after_discard(kv) -> None:
    lines = [
        "MULTI",
        "INCR n",
        "DISCARD",
        "EXEC",
        "MULTI",
        "HSET h a 1",
        "HGETALL h",
        "INCR n",
        "EXEC",
    ]

    output = replies(kv, [*lines, "MULTI", "INCR n"])

    assert output[:4] == ["OK", "QUEUED", "OK", "(BAD_REQUEST) EXEC without MULTI"]
    assert output[8] == '1) 1\n2) "a": 1\n3) 1'
    assert "there was no EXEC" in output[-1]
    assert kv.get("n") == 1


@pytest.mark.parametrize(
    "lines",
    [
        *(["MULTI", bad] for bad in ("NOSUCH", "GET", "SET k 'open", "SELECT 1", "SUBSCRIBE c")),
        ["WATCH", "MULTI"],
        ["WATCH 'open", "MULTI"],
    ],
)
def test_transaction_after_an_error_does_nothing(kv, lines: list[str]) -> None:
    output = replies(kv, [*lines, "INCR n", "EXEC", "GET n"])

    assert "EXECABORT" in output[-2]
    assert output[-1] == "(nothing)"


@pytest.mark.parametrize(("between", "value"), [("GET n", 1), ("SET n 7", 7)])
def test_watch_lets_exec_run_only_if_the_key_is_unchanged(kv, between: str, value: int) -> None:
    output = replies(kv, ["WATCH n", "SELECT 1", between, "MULTI", "INCR n", "EXEC"])

    assert "UNWATCH first" in output[1]
    assert ("A watched key has changed" in output[-1]) == (value == 7)
    assert kv.get("n") == value


def test_exec_whose_reply_is_lost_is_not_repeated(kv, monkeypatch) -> None:
    ask = NodeConnection.ask

    def lose_reply_to_exec(connection: NodeConnection, argv, deadline: float):
        reply = ask(connection, argv, deadline)
        if argv == [b"EXEC"]:
            raise ConnectionError("it closed the connection")
        return reply

    monkeypatch.setattr(NodeConnection, "ask", lose_reply_to_exec)

    assert "may have been done" in replies(kv, ["MULTI", "INCR n", "EXEC"])[-1]
    assert kv.get("n") == 1


def test_subscribe_shows_messages_until_ctrl_c_and_the_prompt_goes_on(kv) -> None:
    printed: list[str] = []

    def output(text: str) -> None:
        printed.append(text)
        if text == 'Subscribed to "n*".':
            kv.execute("PUBLISH", "news", "hello")
        elif text == '"news": "hello"':
            raise KeyboardInterrupt

    interact(kv, ["PSUBSCRIBE n*", "PING"], output)

    assert printed[-2] == "Unsubscribed."
    assert printed[-1].startswith("PONG")


def test_idle_subscription_pings_and_hides_the_answer(kv, monkeypatch) -> None:
    pushes = NodeConnection.pushes
    steps = iter(["confirm", "silence", "pong", "message"])

    def next_step(connection: NodeConnection, _: float):
        step = next(steps)
        if step == "silence":
            raise TimeoutError
        if step == "message":
            kv.execute("PUBLISH", "c", "hello")
        return pushes(connection, 30.0)

    monkeypatch.setattr(NodeConnection, "pushes", next_step)

    with closing(subscription.subscribe(kv, [b"SUBSCRIBE", b"c"])) as messages:
        assert next(messages)[0] == b"subscribe"
        assert next(messages) == [b"message", b"c", b"hello"]


def test_death_of_the_primary_ends_a_watch_and_renews_a_subscription(kv, cluster, capsys) -> None:
    def typed() -> Iterator[str]:
        yield from ("WATCH n", "MULTI")
        cluster.kill_primary()
        yield from ("INCR n", "EXEC", "GET n")

    with closing(subscription.subscribe(kv, [b"SUBSCRIBE", b"c"])) as messages:
        next(messages)
        output = replies(kv, typed())
        assert next(messages)[0] == b"subscribe"
        kv.execute("PUBLISH", "c", "hello")
        assert next(messages) == [b"message", b"c", b"hello"]

    assert "Nothing was done" in output[-2]
    assert output[-1] == "(nothing)"
    assert "are missed" in capsys.readouterr().err
    cluster.heal()
