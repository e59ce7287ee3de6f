"""kv-client on real nodes: single commands, and transactions and subscriptions at the prompt."""

import io
import json
import os
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import closing

import pytest

from example_client import main
from kvstore.client import KVStoreClient, subscription
from kvstore.client.node_commands import monitor
from kvstore.client.node_connection import NodeConnection
from kvstore.client.prompt_help import EXAMPLES
from kvstore.client.repl import interact
from kvstore.errors import OutcomeUnknownError
from kvstore.settings.address import Address
from kvstore.testing import Cluster
from tests.support.processes.cluster import STEADY_TIMERS

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, args=STEADY_TIMERS) as nodes:
        yield nodes


@pytest.fixture
def kv(cluster: Cluster, monkeypatch) -> Iterator[KVStoreClient]:
    with KVStoreClient(
        [f"{node.host}:{node.port}" for node in cluster.nodes], timeout_s=30
    ) as client:
        monkeypatch.setenv("KV_ENDPOINTS", ",".join(client.nodes))
        client.flushall()
        yield client


def replies(kv: KVStoreClient, lines: Iterable[str] | None) -> list[str]:
    output: list[str] = []
    interact(kv, lines, output.append)
    return [re.sub(r"\n  \[.*ms\]$", "", text) for text in output]


def replies_on_a_terminal(kv: KVStoreClient, *lines: str) -> list[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvstore.client.repl.lines_from_terminal", lambda *_: lines)
        patch.setattr("sys.stdout.isatty", lambda: True)
        return replies(kv, None)


def test_help_command_on_a_terminal_shows_one_screen_of_working_examples(kv, capsys) -> None:
    short, everything, *results = replies_on_a_terminal(kv, "help", "help all", *EXAMPLES)

    assert all(example in short for example in EXAMPLES) and "HELP ALL" in short
    assert short.count("\n") < 24 and max(map(len, short.splitlines())) <= 80
    assert everything.split() == replies(kv, ["help"])[0].split() and "XAUTOCLAIM" in everything
    assert results[:4] == ["OK", '{\n  "name": "Ada"\n}', "1", "OK"]
    assert 0 < int(results[4]) <= 60 and results[5] == "1" and "visits" in results[6]


def test_status_is_a_table_on_a_terminal_and_json_in_a_pipe(kv, capsys, monkeypatch) -> None:
    kv.set("a", 1)

    (table,) = replies_on_a_terminal(kv, "status")
    assert {"role     PRIMARY", "keys     1"} <= {*table.splitlines()}
    assert json.loads(replies(kv, ["status"])[0])["keys"] == 1
    assert main(["--no-raw", "status"]) == 0
    assert json.loads(capsys.readouterr().out)["keys"] == 1
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert main(["status"]) == 0
    assert "keys     1\n" in capsys.readouterr().out


def test_exit_status_of_the_cli_reflects_the_reply_to_the_command(kv, capsysbinary) -> None:
    def run(*arguments: str) -> tuple[int, bytes]:
        return main(arguments), capsysbinary.readouterr().out

    assert run("SET", "a", "two words\t\udcff") == (0, b"OK\n")
    assert run("get", "a") == (0, b"two words\t\xff\n")
    assert run("GET", "missing") == run("SET", "a", "b", "NX") == (3, b"\n")
    assert run("INCR", "a") == (1, b"")
    assert run("--", "RPUSH", "list", "-h", "--nodes") == (0, b"2\n")
    assert run("--nodes", kv.nodes[1], "LRANGE", "list", "0", "-1") == (0, b"-h\n--nodes\n")
    assert run("HELP", "set")[1].startswith(b"SET key value")


def test_kv_client_reads_the_last_argument_from_stdin_byte_for_byte(
    kv, monkeypatch, capsysbinary
) -> None:
    value = b"\xef\xbb\xbf" + bytes(range(256)) + b"\r\n"
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(value), "utf-8"))

    assert main(["-n", "3", "-x", "SET", "a"]) == 0
    assert main(["GET", "a"]) == 3
    assert main(["-u", f"redis://{kv.nodes[1]}/3", "GET", "a"]) == 0
    assert capsysbinary.readouterr().out == b"OK\n\n" + value + b"\n"


def test_cli_can_list_all_keys_that_match_a_pattern(kv, capsys) -> None:
    keys = [f"user:{number}" for number in range(50)]
    kv.mset(dict.fromkeys([*keys, "a\n\x1b"], 1))

    assert main(["--scan", "--pattern", "user:*", "--count", "7"]) == 0
    assert sorted(capsys.readouterr().out.splitlines()) == sorted(keys)
    assert main(["--scan", "--pattern", "a*", "--no-raw"]) == 0
    assert capsys.readouterr().out == '"a\\n\\u001b"\n'


def test_kv_client_scan_stops_when_its_output_pipe_is_closed(kv, monkeypatch) -> None:
    requests = []

    def endless_scan(_: KVStoreClient, *argv: object) -> object:
        requests.append(argv)
        return [b"1", [b"key"]]

    monkeypatch.setattr(KVStoreClient, "execute", endless_scan)
    read_end, write_end = os.pipe()
    os.close(read_end)
    with open(write_end, "w") as pipe, monkeypatch.context() as patch:
        patch.setattr("sys.stdout", pipe)
        assert main(["--scan"]) == 0

    assert len(requests) == 1


def test_cli_sends_the_status_command_to_the_node_that_the_user_named(kv, cluster, capsys) -> None:
    for node in cluster.nodes:
        assert main(["-h", node.host, "-p", str(node.port), "STATUS"]) == 0
        assert (
            json.loads(capsys.readouterr().out)["node_id"]
            == kv.status(f"{node.host}:{node.port}")["node_id"]
        )

        output: list[str] = []
        interact(kv, ["STATUS", "GET a"], output.append, node=Address(node.host, node.port))
        assert f"[{node.host}:{node.port}," in output[0]
        assert f"[{kv.last_node}," in output[1]


def test_clients_can_be_listed_killed_and_paused(kv, capsys) -> None:
    with closing(kv.open_connection()) as other:
        other.ask([b"CLIENT", b"SETNAME", b"victim"], time.monotonic() + 30)

        assert main(["CLIENT", "LIST"]) == 0
        lines = capsys.readouterr().out.splitlines()
        assert all(line.startswith("id=") for line in lines)
        (victim,) = (line.split()[0].removeprefix("id=") for line in lines if "victim" in line)
        assert main(["client", "kill", "id", victim]) == 0
    assert main(["CLIENT", "PAUSE", "600000"]) == main(["CLIENT", "UNPAUSE"]) == 0
    assert main(["CLIENT", "REPLY", "OFF"]) == 1

    output = capsys.readouterr()
    assert output.out == "1\nOK\nOK\n"
    assert "CLIENT REPLY is not supported by this client" in output.err


def test_monitor_shows_the_requests_of_others(kv) -> None:
    with closing(monitor(kv, None, [b"MONITOR"])) as lines:
        assert next(lines) == "OK"
        kv.get("watched")

        assert any('"GET" "watched"' in line for line in lines)


def test_cli_exits_with_status_4_if_the_outcome_of_a_command_is_unknown(
    kv, monkeypatch, capsys
) -> None:
    def lose_reply(*_: object) -> None:
        raise OutcomeUnknownError("The answer was lost")

    monkeypatch.setattr(KVStoreClient, "execute", lose_reply)

    assert main(["INCR", "a"]) == 4
    assert "may have been done" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [[], ["--demo=interactive"]])
def test_kv_client_prints_hgetall_as_pairs(kv, monkeypatch, capsys, arguments):
    kv.execute("HSET", "user", "name", "Ada")
    monkeypatch.setattr("sys.stdin", io.StringIO("HGETALL user\n"))

    assert main(arguments) == 0
    assert capsys.readouterr().out.startswith('"name": "Ada"\n')


@pytest.mark.parametrize(
    ("lines", "status"),
    [
        ("GET missing|MULTI|SET k v|EXEC", 0),
        ("SET k v|INCR k|GET k", 1),
        ("MULTI|SET k v|INCR k|EXEC", 1),
        ("MULTI|SET k v", 1),
    ],
)
def test_piped_lines_exit_with_1_if_one_has_failed(kv, monkeypatch, lines, status):
    monkeypatch.setattr("sys.stdin", io.StringIO(lines.replace("|", "\n")))

    assert main([]) == status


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
def test_transaction_typed_at_the_prompt_is_aborted_after_an_error(kv, lines: list[str]) -> None:
    output = replies(kv, [*lines, "INCR n", "EXEC", "GET n"])

    assert "EXECABORT" in output[-2]
    assert output[-1] == "(nothing)"


@pytest.mark.parametrize(("between", "value"), [("GET n", 1), ("SET n 7", 7)])
def test_transaction_typed_at_the_prompt_runs_only_if_its_watched_key_is_unchanged(
    kv, between: str, value: int
) -> None:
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


def test_interactive_cli_prints_pubsub_messages_until_ctrl_c(kv) -> None:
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


def test_cli_aborts_a_transaction_with_a_watched_key_when_the_primary_dies(
    kv, cluster, capsys
) -> None:
    def typed() -> Iterator[str]:
        yield from ("WATCH n", "MULTI")
        cluster.kill_primary()
        yield from ("INCR n", "EXEC", "GET n")

    with closing(subscription.subscribe(kv, [b"SUBSCRIBE", b"c"])) as messages:
        next(messages)
        output = replies(kv, typed())
        kv.execute("PUBLISH", "c", "hello")
        assert next(messages) == [b"message", b"c", b"hello"]

    assert "Nothing was done" in output[-2]
    assert output[-1] == "(nothing)"
    assert "missed" not in capsys.readouterr().err
    cluster.heal()
