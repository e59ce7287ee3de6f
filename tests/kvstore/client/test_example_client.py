"""kv-client's demos, prompt and file import, against fake nodes that fail on demand."""

import gzip
import io
import json
import math
import os
import re
import ssl
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from pathlib import Path
from unittest.mock import Mock

import pytest
from prompt_toolkit.application import create_app_session
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.output import DummyOutput

import example_client
from cluster_manager import ClusterManager
from example_client import ClaimError, KVStoreClient, main
from kvstore.cli.subcommands import DATA_DIR_DEFAULT
from kvstore.client import DEFAULT_NODES, repl
from kvstore.client.loader import LoadPosition
from kvstore.client.loader import load as load_file
from kvstore.client.prompt_help import completions, help_text
from kvstore.client.repl import (
    format_reply,
    lines_from_terminal,
    parse_line,
)
from kvstore.errors import AccessError, BadRequestError, BusyError, NoSpaceError, TooLargeError
from kvstore.manager import node_client
from kvstore.manager.local_node_registry import ClusterRecord, NodeRecord
from kvstore.store.commands.dispatch import validate
from kvstore.store.commands.registry import COMMANDS
from kvstore.system.host_checks import RECORD_NAME
from tests.support.in_process.fake_cluster import FakeCluster, Fault, closed_address
from tests.support.usages import requests


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    with FakeCluster() as nodes:
        yield nodes


def run(cluster: FakeCluster, *arguments: str) -> int:
    return main([*arguments, "--nodes", ",".join(cluster.addresses)])


# ---- Demonstrations ------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", ["basic", "collections", "replication", "json", "concurrent"])
def test_successful_demo_reports_success_and_leaves_no_keys(cluster, capsys, name: str) -> None:
    assert run(cluster, "--demo", name) == 0

    assert "All claims held." in capsys.readouterr().out
    assert len(cluster.store) == 0


def test_demo_exits_with_1_if_one_of_its_checks_fails(cluster, capsys, monkeypatch) -> None:
    monkeypatch.setattr(KVStoreClient, "exists", lambda client, *keys: len(keys))

    assert run(cluster, "--demo", "basic") == 1

    assert "This is not true here: one of two keys exists" in capsys.readouterr().err
    assert len(cluster.store) == 0


def test_replication_demo_fails_if_the_nodes_hold_different_data(
    cluster: FakeCluster, monkeypatch
) -> None:
    """Nodes with the same applied index must have the same state hash."""
    monkeypatch.setattr(example_client, "SETTLE_TIMEOUT_S", 0.1)
    cluster.forged_hash = {"node3": "0" * 16}

    with KVStoreClient(cluster.addresses) as client, pytest.raises(ClaimError, match="same data"):
        example_client.demo_replication(client)


@pytest.mark.cluster
def test_all_demos_pass_on_a_real_cluster_without_killing_its_nodes(
    tmp_path: Path,
) -> None:
    """The failover demo starts a separate cluster, and kills a node only there."""
    manager = ClusterManager(nodes=3, base_port=None, data_dir=tmp_path)
    manager.start()
    try:
        before = [node.pid for node in manager.status().nodes]
        nodes = ",".join(f"{host}:{port}" for host, port in manager.addresses)

        assert main(["--demo", "all", "--nodes", nodes]) == 0

        assert [node.pid for node in manager.status().nodes] == before
        with KVStoreClient(nodes.split(",")) as client:
            assert client.keys() == []
    finally:
        manager.stop()


def test_demo_takes_the_password_from_the_environment(
    cluster: FakeCluster, capsys, monkeypatch
) -> None:
    """Without a password, the error says how to provide one."""
    cluster.password = "open sesame"
    assert run(cluster, "--demo", "replication") == 1
    assert "KV_PASSWORD_FILE" in capsys.readouterr().err

    monkeypatch.setenv("KV_PASSWORD", cluster.password)
    assert run(cluster, "--demo", "replication") == 0
    assert f"{cluster.addresses[1]} sends its clients to the primary" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("variable", "file", "why"),
    [
        ("KV_PASSWORD_FILE", "missing.pem", "can't read the password file missing.pem"),
        ("KV_TLS_CA", "missing.pem", "a file for TLS is missing: missing.pem (see KV_TLS_CA"),
        ("KV_TLS_CA", __file__, "a file for TLS can't be used ("),  # the file has no certificate
    ],
)
def test_demo_program_reports_which_credentials_file_is_unusable(
    cluster, monkeypatch, capsys, variable: str, file: str, why: str
) -> None:
    monkeypatch.setenv(variable, file)
    assert run(cluster, "--demo", "basic") == 1
    assert capsys.readouterr().err.startswith(why)


def test_demo_program_suggests_a_ca_file_if_the_nodes_require_tls(
    cluster: FakeCluster, capsys, monkeypatch
) -> None:
    refusal = AccessError("this port speaks TLS: use rediss://")
    monkeypatch.setattr(cluster, "answer", lambda *_: refusal)

    assert run(cluster, "--demo", "basic") == 1
    error = capsys.readouterr().err
    assert "use rediss://. Set KV_TLS_CA to the file with" in error
    assert "KV_PASSWORD" not in error


def test_interactive_cli_says_why_it_cannot_connect(
    cluster: FakeCluster, capsys, monkeypatch
) -> None:
    """The cluster may be running, but with a certificate that this client does not trust."""

    def refuse(*_: object) -> None:
        raise ssl.SSLError(1, "certificate verify failed")

    monkeypatch.setattr(KVStoreClient, "ask", refuse)

    assert run(cluster, "--demo", "interactive") == 1
    assert "(certificate verify failed)" in capsys.readouterr().err


def test_kv_client_suggests_cacert_for_an_untrusted_certificate(
    cluster: FakeCluster, capsys, monkeypatch
) -> None:
    refusal = ssl.SSLCertVerificationError()
    refusal.verify_message = "self-signed certificate"
    monkeypatch.setattr(KVStoreClient, "ask", Mock(side_effect=refusal))

    assert run(cluster, "--scan") == 1
    assert capsys.readouterr().err.endswith("or --cacert names the CA certificate.\n")


def test_request_to_kill_clients_is_not_resent_after_a_lost_reply(cluster: FakeCluster) -> None:
    """A second CLIENT KILL would hit the clients that have just reconnected."""
    cluster.faults.append(Fault.DONE_AND_DROPPED)

    assert main(["--nodes", cluster.addresses[0], "CLIENT", "KILL", "TYPE", "normal"]) == 4
    assert cluster.done["CLIENT"] == 1


def test_kv_client_exits_with_130_on_ctrl_c(cluster, monkeypatch) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(KVStoreClient, "set", interrupted)

    assert run(cluster, "--demo", "basic") == 130


@pytest.mark.parametrize(
    "arguments", [("--demo", "basic"), ("--demo", "interactive"), ("--load", __file__), ()]
)
def test_kv_client_says_how_to_start_a_cluster_if_none_runs(
    capsys, monkeypatch, arguments: tuple[str, ...]
) -> None:
    monkeypatch.setattr(example_client, "CALL_TIMEOUT_S", 0.1)
    monkeypatch.setattr(example_client, "LOAD_TIMEOUT_S", 0.1)

    with closed_address() as nobody:
        assert main([*arguments, "--nodes", nobody]) == 1

    advice = capsys.readouterr().err
    assert "python cluster_manager.py start" in advice
    assert "--endpoints HOST:PORT" in advice


@pytest.mark.parametrize(
    ("default", "recorded", "named_by", "chosen"),
    [
        ("closed", "node", "", "recorded"),
        ("redis", "node", "", "recorded"),
        ("node", "node", "", "default"),
        ("hung", "node", "", "default"),
        ("locked", "node", "", "default"),
        ("closed", "closed", "", "default"),
        ("closed", "damaged", "", "default"),
        ("closed", "node", "flag", "default"),
        ("closed", "node", "variable", "default"),
    ],
)
def test_cli_finds_the_local_cluster_if_no_node_is_on_the_default_port(
    default: str, recorded: str, named_by: str, chosen: str, tmp_path: Path, monkeypatch
) -> None:
    addresses = {"default": DEFAULT_NODES[0], "recorded": "127.0.0.1:7379"}
    outcomes = {
        "node": [b"{}"],
        "closed": ConnectionRefusedError,
        "hung": TimeoutError,
        "locked": AccessError("wrong password"),
        "redis": lambda: BadRequestError("wrong number of arguments for 'cluster' command"),
    }

    def ask(_: KVStoreClient, node: str, *__: str) -> object:
        kind = recorded if node == addresses["recorded"] else default
        return Mock(side_effect=outcomes[kind])()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(KVStoreClient, "ask", ask)
    monkeypatch.setattr(node_client, "_login", node_client._login)  # restored after the test
    monkeypatch.setenv("KV_ENDPOINTS", DEFAULT_NODES[0] if named_by == "variable" else "")
    DATA_DIR_DEFAULT.mkdir()
    ClusterRecord("id", 7379, {"node1": NodeRecord(7379)}).save(DATA_DIR_DEFAULT / RECORD_NAME)
    if recorded == "damaged":
        (DATA_DIR_DEFAULT / RECORD_NAME).write_text("{")
    options, _ = example_client._parse_args(["-p", "6379"] if named_by == "flag" else [])

    assert example_client._find_nodes(options)[0] == addresses[chosen]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("DEL a --nodes other:1", "flags stand before the command"),
        ("DEL a --node other:1", "flags stand before the command"),
        ("--demo basic GET a", "a command does not go with --demo"),
        ("multi", "multi has no effect as a single command"),
        ("--demo nothing", "invalid choice: 'nothing'"),
        ("--demo basic --load file", "not allowed with"),
        ("--demo basic --key-field id", "--key-field"),
        ("--demo basic --nodes :1", "argument --nodes: expected HOST:PORT, not ':1'\n"),
        (
            "--demo basic --nodes redis://:s3cret@host:port",
            "argument --nodes: expected redis://HOST:PORT or rediss://HOST:PORT",
        ),
        (
            "--demo basic --nodes s3cret@host:1",
            "argument --nodes: expected a host name or an IP address\n",
        ),
    ],
)
def test_kv_client_exits_with_2_and_says_why_on_bad_arguments(
    capsys, monkeypatch, arguments: str, message: str
) -> None:
    monkeypatch.delattr(example_client, "KVStoreClient")  # so that connecting would fail
    with pytest.raises(SystemExit) as exited:
        main(arguments.split())

    error = capsys.readouterr().err
    assert exited.value.code == 2
    assert message in error
    assert "s3cret" not in error


# ---- The prompt ----------------------------------------------------------------------------------


@pytest.fixture
def interact(cluster, capsys, monkeypatch) -> Callable[..., str]:
    """Return a function that pipes lines into the prompt and returns the output."""

    def interact(*lines: str) -> str:
        text = "\n".join(["\ufeff" + lines[0], *lines[1:], ""])  # with a byte order mark
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode()), "utf-8"))
        run(cluster, "--demo", "interactive")
        return re.sub(r"\n  \[\S+, [0-9.]+ ms\]\n", "|", capsys.readouterr().out)

    return interact


@pytest.mark.parametrize(
    ("lines", "reported"),
    [
        (['set doc {"a": 1}', "", "GET doc", "GET nothing"], 'OK|{\n  "a": 1\n}|(nothing)|'),
        # NX is an option here, not part of the value.
        (["SET lock me NX", "SET lock you NX", "GET lock"], 'OK|(nothing)|"me"|'),
    ],
)
def test_prompt_shows_each_reply_with_its_node_and_latency(
    interact, lines: list[str], reported: str
) -> None:
    assert interact(*lines) == reported


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        (b"ECHO \xff\nECHO b\n", '"b"'),
        (b"ECHO \xff\n", "not UTF-8"),
        ("ECHO c\n".encode("utf-16-le"), "not UTF-8"),
        ("\ufeffECHO c\n".encode("utf-16-le"), "not UTF-8"),
    ],
)
def test_cli_handles_piped_input_that_is_not_valid_utf_8(
    cluster, monkeypatch, capsys, data: bytes, shown: str
) -> None:
    monkeypatch.setattr(KVStoreClient, "execute", lambda _, *argv: argv[-1])
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data), encoding="utf-8"))

    assert run(cluster, "--demo", "interactive") == 1
    assert shown in capsys.readouterr().out


@pytest.mark.parametrize(
    ("data", "values", "error"),
    [
        (b"SET k a\rSET k b\r", [b"a", b"b"], ""),
        (b"SET k a\r\rset k b", [b"a", b"b"], ""),
        (b"SET k a\r\nSET k b\n", [b"a", b"b"], ""),
        (b"\xef\xbb\xbfSET k a\n", [b"a"], ""),
        (b"SET k a\rb\n", [], "a bare CR"),
        (b'SET k "a\\rFLUSHALL"\n', [b"a\rFLUSHALL"], ""),
        (b"SET k a\rSET k b\n", [], "a bare CR"),
        (b"SET k a\nSET k b\rFLUSHALL", [b"a"], "a bare CR"),
    ],
)
def test_piped_commands_run_with_any_line_ends_or_get_an_error(
    cluster, monkeypatch, capsys, data: bytes, values: list[bytes], error: str
) -> None:
    stored = []
    monkeypatch.setattr(KVStoreClient, "execute", lambda _, *argv: stored.append(argv[-1]))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data), "utf-8", newline="\n"))

    assert run(cluster) == (1 if error else 0)
    assert stored == values
    assert error in capsys.readouterr().out


def test_interactive_cli_continues_after_a_failed_request(interact) -> None:
    bad = ["NOSUCH x", "SET k", "INCR", 'GET "x', "GET / HTTP/1.1", "*1", "READONLY", "SET k text"]
    out = interact(*bad, "INCR k", "GET k", "quit", "GET k")

    assert out.count("(BAD_REQUEST)") == 8
    assert out.count('"text"') == 1


def test_auth_at_the_prompt_applies_to_every_node(cluster: FakeCluster, capsys) -> None:
    """AUTH applies to all connections of the client, and a wrong password changes nothing."""
    cluster.password = "open sesame"

    def typed() -> Iterator[str]:
        yield "GET k"
        yield 'AUTH "open sesame"'
        yield "AUTH ann wrong"
        yield "SET k v"
        cluster.nodes[0].kill()
        cluster.primary = cluster.nodes[1]
        yield "GET k"

    with KVStoreClient(cluster.addresses) as client:
        repl.interact(client, typed())

    first, *others = re.split(r"\n  \[(.*), .*ms\]\n", capsys.readouterr().out)
    assert "AUTH [user] password" in first
    assert "KV_PASSWORD_FILE" in first
    assert [reply[:7] for reply in others[1::2]] == ["OK", "(AUTH) ", "OK", '"v"', ""]
    assert others[-4::2] == cluster.addresses[:2]


def test_prompt_shows_the_number_of_the_selected_database(
    cluster: FakeCluster, monkeypatch
) -> None:
    prompts: list[str] = []
    output: list[str] = []

    def typed(say: object, text: Callable[[], str]) -> Iterator[str]:
        for line in ("SELECT 3", "SELECT x", "SELECT 0", "QUIT"):
            prompts.append(text())
            yield line

    monkeypatch.setattr(repl, "lines_from_terminal", typed)
    with KVStoreClient(cluster.addresses) as client:
        with pytest.raises(BadRequestError, match="in_database"):
            client.execute("SELECT", 3)
        repl.interact(client, None, output.append)

    assert prompts == ["kv> ", "kv[3]> ", "kv[3]> ", "kv> "]
    assert "not an integer" in output[1]


def test_database_selected_at_the_prompt_stays_selected_after_a_failover(
    cluster: FakeCluster, monkeypatch
) -> None:
    """If SELECT applied to one connection only, a failover would silently go back to database 0."""
    requests: list[list[bytes]] = []
    answer = cluster.answer

    def record(node, argv: list[bytes]):
        requests.append(argv)
        return answer(node, argv)

    def typed(say: object, text: Callable[[], str]) -> Iterator[str]:
        yield "SELECT 3"
        requests.clear()
        cluster.nodes[0].kill()
        cluster.primary = cluster.nodes[1]
        yield "GET k"

    monkeypatch.setattr(cluster, "answer", record)
    monkeypatch.setattr(repl, "lines_from_terminal", typed)
    with KVStoreClient(cluster.addresses) as client:
        repl.interact(client, None, lambda _: None)

    assert requests.index([b"SELECT", b"3"]) < requests.index([b"GET", b"k"])


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("GTE user", "Did you mean GET?"),
        ("HELP GTE", "Did you mean GET?"),
        ("HELP hash", "HGETALL      Returns all fields of a hash"),
        ("HELP @set", "SADD        Adds members to a set"),
        ("help set", "SET key value"),
        ("EXPIRES k 5", "Did you mean EXPIRE?"),
        ("LOLWUT 5", "LOLWUT is a command of Redis that KV Store does not have."),
        ("HELP migrate", "MIGRATE is a command of Redis that KV Store does not have."),
        ("MIGRAET", "Did you mean MIGRATE? MIGRATE is a command of Redis"),
        ("HELP bf.add", 'see docs/FROM_REDIS.md ("What is missing")'),
        ("get", "Usage: GET key"),
        ("SCAN 0 MATCH", "Usage: SCAN cursor [MATCH pattern]"),
        ("AUTH", "Usage: AUTH [user] password"),
        ("READONLY", "Use redis-cli"),
        ("DEL 'a b", "unbalanced quotes"),
    ],
)
def test_prompt_suggests_a_correction_for_a_mistyped_request(
    cluster: FakeCluster, line: str, advice: str
) -> None:
    output: list[str] = []
    with KVStoreClient(cluster.addresses) as client:
        repl.interact(client, [line], output.append)

    assert advice in output[0]


@pytest.mark.parametrize("line", ["JSON.GET k", "ft.search index word", "BF.ADD filter x"])
def test_interactive_cli_explains_that_redis_module_commands_are_unsupported(
    interact, line: str
) -> None:
    output = interact(line)

    assert output.count("What is missing") == 1
    assert "Did you mean" not in output


CONTROLS = "\x1b[2J\x07\r\x08\x7f\x9b\u202e\u2066"
CONTROLS_SHOWN = r"\u001b[2J\u0007\r\b\u007f\u009b\u202e\u2066"


@pytest.mark.parametrize(
    ("reply", "shown"),
    [
        (f"a\r\nb{CONTROLS}".encode(), f"a\nb{CONTROLS_SHOWN}"),
        (CONTROLS.encode(), f'"{CONTROLS_SHOWN}"'),
        (b"a\n\x9b", "a\n\\udc9b"),
        ('["\x9b"]'.encode(), r'["\u009b"]'),
        ([b'a\n2) "b"', b"c"], '1) "a\\n2) \\"b\\""\n2) "c"'),
        (CONTROLS, CONTROLS_SHOWN),
        (BadRequestError(CONTROLS), f"(BAD_REQUEST) {CONTROLS_SHOWN}"),
        ("Grüße 👩\u200d💻", "Grüße 👩\u200d💻"),
    ],
)
def test_interactive_cli_escapes_control_characters_in_replies(
    interact, monkeypatch, reply: object, shown: str
) -> None:
    def execute(*_: object) -> object:
        if isinstance(reply, Exception):
            raise reply
        return reply

    monkeypatch.setattr(KVStoreClient, "execute", execute)

    assert interact("GET k").startswith(f"{shown}\n  [no node, ")


def test_file_import_escapes_control_characters_in_the_names_that_it_prints(
    cluster, tmp_path: Path, capsys
) -> None:
    """The output names both the file and a skipped key."""
    dump = tmp_path / f"{CONTROLS}.rdb"
    dump.write_bytes(b"REDIS0011\xfe\x14\x00\x03a\n\x1b\x01x\xff" + bytes(8))

    assert run(cluster, "--load", str(dump)) == 1

    output = capsys.readouterr().out
    assert f"{CONTROLS_SHOWN}.rdb" in output and "\na\\n\\u001b: it is in database 20" in output
    assert output.replace("\n", "").isprintable()


# Commands that are unavailable at the prompt, mostly because they change one connection's state.
NO_USE = {"HELLO", "READONLY", "READWRITE", "RESET", "BACKUP", "ONCE"}
NO_USE |= {name for name, row in COMMANDS.items() if "subscribes" in row.flags}
NO_USE -= {"SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "MONITOR"}
USEFUL = COMMANDS.keys() - NO_USE


# These commands are left out, because their binary payloads can't be typed.
@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(USEFUL - {"RESTORE", "RESTORE-ASKING", "MRESTORE"}))
def test_every_usage_shown_by_help_parses_as_a_valid_request(name: str) -> None:
    usage = help_text(name).splitlines()[0]

    assert name in help_text(None).split()
    assert usage == COMMANDS[name].usage
    for args in requests(usage):
        argv = parse_line(" ".join(args))
        assert argv == [arg.encode() for arg in args]
        validate(argv)


@pytest.mark.parametrize("name", ["PURGE", "LEVEL", "NOSUCH", *sorted(NO_USE)])
def test_help_command_explains_that_an_unsupported_command_is_unavailable(name: str) -> None:
    assert help_text(name).startswith(
        (f"No command {name}.", f"{name} does not work at this prompt: ")
    )
    assert name not in help_text(None).split()


@pytest.mark.parametrize(
    ("line", "args"),
    [
        ("", []),
        ("  \n", []),
        ("get k\n", ["get", "k"]),
        ('DEL "two words" c', ["DEL", "two words", "c"]),
        ("*3 x", ["*3", "x"]),
        ("GET don't", ["GET", "don't"]),
        ("MSET 'a b' 'c d' e f", ["MSET", "a b", "c d", "e", "f"]),
        ("CAS k 7 to GET", ["CAS", "k", "7", "to GET"]),
        ("CAS k 7 'c d'", ["CAS", "k", "7", "c d"]),
    ],
)
def test_prompt_parses_lines_like_the_text_protocol(line: str, args: list[str]) -> None:
    assert parse_line(line) == [os.fsencode(arg) for arg in args]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "args"),
    [
        *((text, [text]) for text in ("hello  world", '{"a": [1,  2]}', "1.10", "I don't know")),
        # These values only resemble options or quoted text.
        *((text, [text]) for text in ("call me at 60", "BOX 60", "room 6", 'say "hello', "a b")),
        *((text, [text]) for text in ("'a' or 'b'", "NX", "NX text", '"a" b')),
        ("me NX", ["me", "NX"]),
        ("me  nx ex 30 ", ["me", "nx", "ex", "30"]),
        ("text EX", ["text", "EX"]),
        ('{"a": "} NX"} XX', ['{"a": "} NX"}', "XX"]),
        ('[1, 2] IFEQ {"b":  0} GET', ["[1, 2]", "IFEQ", '{"b":  0}', "GET"]),
        ('"to GET"', ["to GET"]),
        ('"to \\"GET\\" caf\\u00e9" KEEPTTL', ['to "GET" caf\u00e9', "KEEPTTL"]),
        ('"5" IFEQ "a b"', ['"5"', "IFEQ", "a b"]),
        (r'"a\x41\ttab"', ["aA\ttab"]),
        ("'Ada Lovelace'", ["Ada Lovelace"]),
        (r"'it\'s' EX 60", ["it's", "EX", "60"]),
        ("""'{"a": 1}' IFEQ '5'""", ['{"a": 1}', "IFEQ", "5"]),
    ],
)
@pytest.mark.parametrize("command", ["SET k", "set 'a key'", "SESSION DO 7 1 1 SET k"])
def test_interactive_cli_can_tell_a_value_from_the_options_after_it(
    command: str, text: str, args: list[str]
) -> None:
    """Options are recognized only after one word, one quoted string, or one JSON value."""
    argv = parse_line(f"{command} {text}")

    assert [arg.decode() for arg in argv[-len(args) :]] == args
    assert argv[-len(args) - 2].upper() == b"SET"


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("what did you get", '"what did you" get, or "what did you get"'),
        ("two words EX 60", '"two words" EX 60, or "two words EX 60"'),
        ('{"a": 1} or NX', r'"{\"a\": 1} or" NX, or "{\"a\": 1} or NX"'),
        ("abc EXX 60", "EXX is not an option of SET"),
        ('"not closed', "the quote is not closed"),
        ('"open', "the quote is not closed"),
        ("'tis the season", "the quote is not closed"),
        ("'Ada's book' NX", "the quote is not closed"),
    ],
)
def test_interactive_cli_suggests_quoting_an_ambiguous_value(text: str, why: str) -> None:
    """A wrong guess could drop the NX of a lock, or truncate a sentence."""
    with pytest.raises(BadRequestError, match=re.escape(why)) as refused:
        parse_line(f"SET k {text}")

    meant = re.split("as text: |, or ", str(refused.value))[-1]
    assert parse_line(f"SET k {meant}") == [b"SET", b"k", text.encode()]


def test_cli_prints_a_map_reply_as_name_value_pairs() -> None:
    user = [b"flags", [b"on", b"nopass"], b"keys", b"~*"]

    assert repl.format_reply_to([b"acl", b"getuser"], user).splitlines() == [
        *('"flags":', '   1) "on"', '   2) "nopass"', '"keys": "~*"')
    ]
    groups = repl.format_reply_to([b"XINFO", b"GROUPS"], [[b"name", b"g", b"lag", 0]] * 10)
    assert groups.splitlines()[-2:] == ['10) "name": "g"', '    "lag": 0']


def test_key_name_that_looks_like_a_json_object_stays_on_one_line() -> None:
    assert repl.format_key(b'{"a":1}') == r'"{\"a\":1}"'
    assert repl.format_reply_to([b"KEYS", b"*"], [b'{"a":1}']) == r'1) "{\"a\":1}"'


def test_interactive_cli_displays_strings_numbers_and_lists_differently() -> None:
    assert format_reply(b"5") == "5"
    assert format_reply(b'"5"') == '"5"'
    assert format_reply(b"text") == '"text"'
    assert format_reply(b"a:1\r\nb:2\r\n") == "a:1\r\nb:2"
    assert format_reply([b"a", None, 3]) == '1) "a"\n2) (nothing)\n3) 3'
    assert format_reply([[1, 2], b'{"a": 1}']) == '1) 1) 1\n   2) 2\n2) {\n     "a": 1\n   }'
    assert format_reply(b"1.10") == "1.10"
    assert format_reply(b"1e3") == '"1e3"'
    assert format_reply(b'{"a":1.10}') == '{"a":1.10}'
    assert format_reply(b'{"a":[1.5,"b  c"]}') == '{\n  "a": [\n    1.5,\n    "b  c"\n  ]\n}'
    assert format_reply([]) == "(none)"
    assert format_reply({b"a": 1}) == '"a": 1'
    assert format_reply(BadRequestError("no")) == "(BAD_REQUEST) no"


@pytest.fixture
def lines_of(tmp_path: Path, monkeypatch) -> Callable[[str], list[str]]:
    """Return a function that types text at the prompt and returns the lines that it accepts."""
    monkeypatch.setattr(repl, "HISTORY_FILE", tmp_path / "history")

    def lines_of(text: str) -> list[str]:
        with create_pipe_input() as keyboard, create_app_session(keyboard, DummyOutput()):
            keyboard.send_text(text)
            return list(lines_from_terminal())

    return lines_of


@pytest.mark.slow
def test_prompt_history_keeps_commands_but_no_passwords(
    lines_of: Callable[[str], list[str]], tmp_path: Path
) -> None:
    r"""In the typed text, \x03 is Ctrl-C, which drops a line, and \x04 is Ctrl-D, which exits."""
    secrets = ["'auth' ann hush", "ACL SETUSER ann >hush"]

    typed = lines_of("\n".join(["GET k", "half a line\x03GET m", *secrets, "\x04"]))

    assert typed == ["GET k", "GET m", *secrets]
    history = (tmp_path / "history").read_text()
    assert "+GET k" in history
    assert "hush" not in history
    assert (tmp_path / "history").stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
@pytest.mark.parametrize("place", ["missing/history", ".", "~no-such-user/history"])
def test_prompt_works_without_a_usable_history_file(
    lines_of: Callable[[str], list[str]], tmp_path: Path, monkeypatch, caplog, place: str
) -> None:
    """The cases are a missing directory, a directory in place of the file, and no home."""
    path = Path(place) if place.startswith("~") else tmp_path / place
    monkeypatch.setattr(repl, "HISTORY_FILE", path)

    assert lines_of("GET k\nGET m\n\x04") == ["GET k", "GET m"]
    assert not caplog.records


@pytest.mark.slow
def test_prompt_asks_for_confirmation_before_flushall_and_flushdb(
    lines_of: Callable[[str], list[str]],
) -> None:
    assert lines_of("flushall\nnGET k\nFLUSHDB\ny\x04") == ["GET k", "FLUSHDB"]


def test_tab_completion_offers_every_command_and_help_topic() -> None:
    offered = completions()

    assert offered.keys() == USEFUL | {"help"}
    assert offered["HELP"] == offered["help"] == dict.fromkeys(USEFUL)
    assert offered["GET"] is None


# ---- The loader ----------------------------------------------------------------------------------


def jsonl(path: Path, *lines: object) -> Path:
    file = path / "data.jsonl"
    texts = [line if isinstance(line, str) else json.dumps(line) for line in lines]
    file.write_text("".join(text + "\n" for text in texts))
    return file


def pairs(count: int) -> list[object]:
    return [{"key": f"k{number}", "value": {"number": number}} for number in range(count)]


def value(cluster: FakeCluster, key: str) -> object:
    with KVStoreClient(cluster.addresses) as client:
        return client.get(key)


@pytest.fixture
def load(cluster, tmp_path: Path, capsys) -> Callable[..., str]:
    """Return a function that imports a file with the given lines and returns the output."""

    def load(*lines: object, arguments: Sequence[str] = (), exit_status: int = 0) -> str:
        assert run(cluster, "--load", str(jsonl(tmp_path, *lines)), *arguments) == exit_status
        output = capsys.readouterr()
        return str(output.err + output.out)

    return load


@pytest.mark.slow
def test_file_import_stores_every_line_of_a_valid_file(cluster, tmp_path: Path, load) -> None:
    output = load(*pairs(1203))

    assert len(cluster.store) == 1203
    assert value(cluster, "k1202") == {"number": 1202}
    assert "Stored 1,203 of 1,203 lines" in output.splitlines()[-1]
    assert [path.name for path in tmp_path.iterdir()] == ["data.jsonl"]


def test_file_import_can_take_each_key_from_a_chosen_json_field(cluster, load) -> None:
    lines = {"id": 7, "name": "Ada"}, "", {"id": "x", "name": "Bob"}

    load(*lines, arguments=["--key-field", "id"])

    assert value(cluster, "7") == {"id": 7, "name": "Ada"}
    assert value(cluster, "x") == {"id": "x", "name": "Bob"}


DOCUMENT = '{"pi": 3.14159265358979323846, "price":  [10.00, "}"], "a": 1, "a": 2}'
LINE = f'{{ "value" : {DOCUMENT} , "key": "k", "other": [{DOCUMENT}]}}'


@pytest.mark.parametrize(
    ("line", "arguments", "stored"),
    [
        (LINE, [], DOCUMENT),
        (LINE, ["--key-field", "key"], LINE),
        ('{"key": "k", "value": 19.90}', [], "19.90"),
        ('{"key": "k", "value": 1e3}', [], "1000.0"),  # stored verbatim, 1e3 would be text
        ('{"key": "k", "value": ""}', [], ""),
    ],
)
def test_loader_stores_json_values_verbatim(
    cluster, load, line: str, arguments: list[str], stored: str
) -> None:
    load(line, arguments=arguments)

    with KVStoreClient(cluster.addresses) as client:
        assert client.execute("GET", "k") == stored.encode()


def test_loader_reports_bad_lines_and_stores_the_others(cluster, load, tmp_path: Path) -> None:
    """The output shows five bad lines, and a file lists all of them."""
    bad = ["{", "[1]", '{"key": 1}', '{"key": null, "value": 1}', '{"key": "n", "value": NaN}']

    output = load({"key": "a", "value": 1}, *bad, "{", {"key": "b", "value": 2}, exit_status=1)

    assert "Stored 2 of 8 lines" in output and "6 bad" in output
    reported = [f"line {number}: " in output for number in range(1, 9)]
    assert reported == [False, *[True] * 5, False, False]
    assert output.count("and more, which that file names") == 1
    assert len(cluster.store) == 2
    left_out = tmp_path / "data.jsonl.left-out.jsonl"
    assert len(left_out.read_text().splitlines()) == 6

    load({"key": "a", "value": 1})
    assert not left_out.exists()


def test_file_import_warns_once_about_each_field_that_it_ignores(cluster, load) -> None:
    output = load(
        {"key": "a", "value": "x", "text": "y", "version": 5},
        {"key": "b", "value": 1, "base64": "eA==", "version": 5},
        {"key": "c", "value": [1], "database": None, "expires_ms": None},
        {"key": 4, "value": "x", "expires_ms": 4e12},
    )

    assert [value(cluster, key) for key in "abc4"] == ["x", 1, [1], "x"]
    with KVStoreClient(cluster.addresses) as client:
        assert client.ttl("4") != math.inf
    for field in ("text", "base64", "version"):
        assert output.count(f"'{field}'") == 1


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"key": "k", "text": 5}, "text is not text: 5"),
        ({"key": "k", "base64": "?"}, 'base64: "?" is not base64'),
        ({"key": "k", "value": 1, "database": 99}, "it is in database 99, and there are 16 here"),
        ({"key": "k", "value": 1, "expires_ms": 60_000}, "expires_ms: 60000 is not a Unix time"),
        ({"key": "\ud800", "value": 1}, "no JSON"),
    ],
)
def test_file_import_rejects_a_line_with_an_invalid_field(
    cluster, load, fields: dict[str, object], message: str
) -> None:
    assert f"line 1: {message}" in load(fields, *pairs(1), exit_status=1)
    assert len(cluster.store) == 1


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"SQLite format 3\0" + bytes(100), "is a backup: create a new cluster"),
        (b"REDIS0010" + bytes(100), "is a dump of Redis, but it is cut off"),
        (b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n", "is a log of Redis: import from the running Redis"),
        ('{"key": "a", "value": 1}\n'.encode("utf-16")[:-1], "save it as UTF-8"),
        ('{"key": "a", "value": 1}\n'.encode("utf-16-be"), "is not UTF-8"),
        (gzip.compress(b'{"key": "a", "value": 1}\n', mtime=0), "unpack it first"),
    ],
)
def test_file_import_explains_what_to_do_with_an_unsupported_format(
    cluster, tmp_path: Path, capsys, data: bytes, message: str
) -> None:
    file = tmp_path / "monday.kv"
    file.write_bytes(data)

    assert run(cluster, "--load", str(file)) == 1

    assert message in capsys.readouterr().err


OBJECTS: list[dict[str, object]] = [
    {"key": "a", "value": 'é ] } "\n'},
    {"key": "b", "value": {"c": [1, {}]}},
]
LINES = "".join(json.dumps(each, ensure_ascii=False) + "\n" for each in OBJECTS)
SAVED = {
    "BOM and CRLF": ("\ufeff\n" + LINES).replace("\n", "\r\n").encode(),
    "CR": LINES.replace("\n", "\r").encode(),
}


@pytest.mark.parametrize("form", SAVED)
def test_file_import_stores_the_same_data_from_every_variant_of_a_json_file(
    cluster, tmp_path: Path, form: str
) -> None:
    file = tmp_path / "data"
    file.write_bytes(SAVED[form])

    assert run(cluster, "--load", str(file)) == 0

    assert [value(cluster, key) for key in "ab"] == [each["value"] for each in OBJECTS]
    assert [*tmp_path.iterdir()] == [file]


def test_file_import_says_how_to_convert_a_json_array(cluster, load) -> None:
    assert "an array: write one object on each line" in load(json.dumps(OBJECTS), exit_status=1)
    assert len(cluster.store) == 0


@pytest.mark.parametrize("first", ["{", "[1]", '{"key": "a', "key,value"])
def test_file_import_continues_after_an_invalid_first_line(cluster, load, first: str) -> None:
    assert "Stored 2 of 3 lines" in load(first, *pairs(2), exit_status=1)


def test_importing_a_dump_warns_about_an_aof_in_the_same_directory(
    cluster, tmp_path: Path, capsys
) -> None:
    dump, log = tmp_path / "dump.rdb", tmp_path / "appendonly.aof"
    dump.write_bytes(b"REDIS0011\x00\x01k\x01v\xff" + bytes(8))
    log.write_bytes(b"*1\r\n$5\r\nMULTI\r\n")
    os.utime(log, (1, 1))

    assert run(cluster, "--load", str(dump)) == 0

    assert f"may lack writes that only the append-only file {log} has" in capsys.readouterr().out


def test_rdb_import_keeps_earlier_keys_when_it_stops_at_an_unknown_type(
    cluster: FakeCluster, tmp_path: Path, capsys
) -> None:
    """The output counts the imported keys, and running the command again resumes after them."""
    dump = tmp_path / "dump.rdb"
    dump.write_bytes(b"REDIS0099\xfe\x00\x00\x01k\x01v\x63\x03new\x01v\xff" + bytes(8))

    for _ in range(2):
        assert run(cluster, "--load", str(dump)) == 1
        output = capsys.readouterr().err
        assert 'reading stopped at "new"' in output and "Keys stored so far: 1." in output

    assert value(cluster, "k") == "v"
    assert cluster.done["SET"] == 1


def test_file_import_falls_back_to_text_for_json_that_contains_nan(cluster, load) -> None:
    """Earlier versions exported lines with NaN."""
    output = load(*['{"key": "k", "value": {"a": NaN}}'] * 2)

    assert value(cluster, "k") == '{"a": NaN}'
    assert output.count("is stored as text") == 1


def test_file_import_uses_a_longer_timeout_for_a_large_value(load, monkeypatch) -> None:
    """A value of tens of MB takes minutes on a slow link."""
    timeouts_s: dict[str, float] = {}
    execute_many = KVStoreClient.execute_many

    def recording(client: KVStoreClient, requests):
        requests = [*requests]
        for key in ("short", "long"):
            if any(argv[0] == "SET" and argv[1] in (key, key.encode()) for argv in requests):
                timeouts_s[key] = client._timeout_s
        return execute_many(client, requests)

    monkeypatch.setattr(KVStoreClient, "execute_many", recording)
    load({"key": "short", "value": "x"}, {"key": "long", "value": "x" * 2_000_000})

    assert timeouts_s["short"] <= 30 < 500 < timeouts_s["long"]


def test_file_import_stores_a_large_value_in_the_selected_database(
    cluster: FakeCluster, tmp_path: Path, monkeypatch
) -> None:
    """Large values go through a second client, which must use the same database.

    A line that names its own database overrides the selected one.
    """
    chosen: list[int] = []
    in_database = KVStoreClient.in_database

    def recording(client: KVStoreClient, number: int, **more: float | None) -> KVStoreClient:
        chosen.append(number)
        return in_database(client, number, **more)

    monkeypatch.setattr(KVStoreClient, "in_database", recording)
    with KVStoreClient(cluster.addresses, database=3) as client:
        load_file(client, jsonl(tmp_path, {"key": "long", "value": "x" * 2_000_000}), None)
        load_file(client, jsonl(tmp_path, {"key": "k", "value": 1, "database": 0}), None)

    assert chosen == [3, 0]


def test_file_import_reports_a_refused_line_and_stores_the_rest(cluster: FakeCluster, load) -> None:
    """The first refusal is for the request with all keys, and the second for the first key."""
    cluster.faults.extend([TooLargeError("the request is too large")] * 2)

    output = load(*pairs(10), exit_status=1)

    assert "line 1: the request is too large" in output
    assert "Stored 9 of 10 lines" in output


@pytest.mark.slow
def test_interrupted_jsonl_import_resumes_after_the_last_stored_line(
    cluster: FakeCluster, tmp_path: Path, load
) -> None:
    """The stored lines are not sent again, but they are included in the final count."""
    value(cluster, "warm up")
    cluster.faults.extend([None, NoSpaceError("the disk is full")])

    output = load(*pairs(1200), exit_status=1)
    assert "the disk is full\nTo continue, run the same command" in output

    output = load(*pairs(1200))
    assert (cluster.done["MRESTORE"], cluster.done["SET"]) == (2, 0)
    assert "Resuming after line 1,000" in output
    assert "Stored 1,200 of 1,200 lines" in output
    assert len(cluster.store) == 1200
    assert [path.name for path in tmp_path.iterdir()] == ["data.jsonl"]


def test_loader_stores_nothing_if_it_cannot_write_its_progress_file(
    cluster, tmp_path: Path, load
) -> None:
    """Without a progress file, an interrupted import could not be resumed."""
    (tmp_path / "data.jsonl.progress.tmp").mkdir()

    assert "data.jsonl.progress can't be written" in load(*pairs(1), exit_status=1)
    assert len(cluster.store) == 0


def test_resumed_import_does_not_put_keys_into_the_wrong_database(
    cluster: FakeCluster, tmp_path: Path, monkeypatch
) -> None:
    """The dump's keys are in database 20, which does not exist. None may land in database 0."""
    monkeypatch.setattr("kvstore.client.loader.LOAD_BATCH_LINES_MAX", 1)
    dump = tmp_path / "dump.rdb"
    dump.write_bytes(
        b"REDIS0011\xfe\x14" + b"\x00\x05first\x01x" + b"\x00\x06second\x01x" + b"\xff" + bytes(8)
    )

    def stop(text: object) -> None:
        if str(text).startswith("second"):
            raise KeyboardInterrupt

    output: list[str] = []
    with KVStoreClient(cluster.addresses) as client:
        with pytest.raises(KeyboardInterrupt):
            load_file(client, dump, None, stop)
        load_file(client, dump, None, output.append)

    assert output[0] == f"Resuming after key 1 of {dump}."
    assert len(cluster.store) == 0


@pytest.mark.parametrize("progress", ["{", '{"offset": 1}', "[]"])
def test_file_import_tells_the_user_to_delete_a_damaged_progress_file(
    tmp_path: Path, load, progress: str
) -> None:
    (tmp_path / "data.jsonl.progress").write_text(progress)

    assert "data.jsonl.progress is damaged: delete it" in load(*pairs(1), exit_status=1)


@pytest.mark.parametrize("differs", ["digest", "file", "cluster"])
def test_file_import_starts_over_if_the_file_or_the_cluster_has_changed(
    cluster, tmp_path: Path, load, differs: str
) -> None:
    """A matching length proves nothing, so a progress file without a digest is not trusted."""
    begun = b"".join(jsonl(tmp_path, *pairs(9)).read_bytes().splitlines(True)[:3])
    loaded = begun.replace(b"k0", b"x0") if differs == "file" else begun
    digest = "" if differs == "digest" else blake2b(loaded, digest_size=16).hexdigest()
    cluster_id = "d" if differs == "cluster" else "c"
    position = LoadPosition(cluster_id * 16, len(begun), lines=3, stored=3, digest=digest)
    position.save(tmp_path / "data.jsonl.progress")

    load(*pairs(9))

    assert len(cluster.store) == 9


def test_file_import_keeps_the_last_value_of_a_duplicate_key(cluster: FakeCluster, load) -> None:
    """The requests of a batch may run in any order, so no batch may contain a key twice."""
    # The first SET is refused once. In a batch with the others, its retry would win.
    cluster.faults.append(BusyError("the queue is full"))

    load(*({"key": "k", "value": number} for number in range(5)))

    assert value(cluster, "k") == 4


@pytest.mark.parametrize(
    "key",
    [
        b"e\x1b[31m",
        b"\xff\xc3",
        bytes(range(256)),
        rb"\u0041\f",
        b'"quoted"',
        "\x9b\u202e😀".encode(),
    ],
)
def test_key_printed_by_the_cli_can_be_pasted_into_a_command(key: bytes) -> None:
    printed = repl._execute_and_format(
        Mock(transaction=repl.PromptTransaction(), execute=lambda _: [key], last_node=""),
        [b"keys", b"*"],
    )
    (quoted,) = re.findall(r'".*"', printed)

    assert parse_line(f"GET {quoted}") == [b"GET", key]
    assert parse_line(r'GET "\uD83D\ude00\xff"')[1] == "😀".encode() + b"\xff"
