"""Every suggested command acts on the cluster that the user has named."""

import ast
import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from rich.console import Console, Group

import cluster_manager
import example_client
from kvstore.cli.actions import name_cluster
from kvstore.cli.output import print_report_as_json
from kvstore.cli.parsing import parse_subcommand
from kvstore.cli.subcommands import SUBCOMMANDS
from kvstore.client.login import Login
from kvstore.health.codes import Code
from kvstore.health.problems import Problem, to_json
from kvstore.manager.local_node_registry import LocalNodes
from kvstore.manager.node_client import current_login, use_login
from kvstore.manager.ports import find_free_ports
from kvstore.manager.status_table import problem_lines
from kvstore.text.manual_links import (
    CLUSTER,
    LOCAL_SUBCOMMANDS,
    REMOTE_SUBCOMMANDS,
    NamedCluster,
    cluster_command,
    commands_for,
)
from tests.kvstore.manager.managed import FAKE_NODE
from tests.support.program import ROOT

SHOP = "the shop's data"
ON_A_CLUSTER = LOCAL_SUBCOMMANDS | REMOTE_SUBCOMMANDS
SOURCES = sorted([*ROOT.glob("kvstore/**/*.py"), *ROOT.glob("*.py")])


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    yield
    use_login(Login())


def named_by(*args: str) -> NamedCluster:
    return name_cluster(parse_subcommand(["status", *args], None))


# ---- No command is built in another way ----

# These files mention subcommands, but do not tell the user to run one on a particular cluster.
ONLY_MENTION = {
    "kvstore/settings/config.py",  # the help of the settings
    "kvstore/settings/parsing.py",  # the examples in --help
    "kvstore/settings/redis_directives.py",
    "kvstore/store/commands/server_command_specs.py",  # the texts of HELP
    "kvstore/store/data/keys.py",
    "kvstore/node/server_commands/discovery_commands.py",
}


def texts_in(path: Path) -> Iterator[str]:
    """Yield the string literals of a module, except docstrings. An f-string keeps its fields."""
    nodes = [*ast.walk(ast.parse(path.read_text()))]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            yield ast.unparse(node)
        elif isinstance(node, ast.Constant) and node not in docstrings:
            yield str(node.value)


@pytest.mark.slow
def test_no_message_spells_out_a_command_that_acts_on_a_cluster() -> None:
    program = r"(kv-cluster|cluster_manager\.py|\bCLUSTER\})"
    command = re.compile(rf"{program} ({'|'.join(ON_A_CLUSTER)})\b(?! --endpoints)")
    found = []
    for path in SOURCES:
        if (name := str(path.relative_to(ROOT))) not in ONLY_MENTION:
            for text in texts_in(path):
                if name == "kvstore/health/codes.py":  # ``complete_commands`` adds their flags
                    text = re.sub(r"`kv-cluster [^`]*`", "", text)
                if command.search(text) and not text.startswith("Talks to a KV Store"):
                    found.append(f"{name}: {text}")

    assert found == []


def test_every_subcommand_is_suggested_with_the_flags_that_it_has() -> None:
    for name, row in SUBCOMMANDS.items():
        assert (name in ON_A_CLUSTER) == ("--data-dir" in row.flags), name
        assert name not in REMOTE_SUBCOMMANDS or "--endpoints" in row.flags, name


def suggested_calls() -> Iterator[tuple[str, str]]:
    """Yield the subcommand and operand of each hint in kv-cluster's source."""
    for path in SOURCES:
        if path.parent.name in ("manager", "migration", "cli") or path.stem == "cluster_manager":
            for node in ast.walk(ast.parse(path.read_text())):
                if isinstance(node, ast.Call) and re.fullmatch(
                    r"(.*\.)?(cluster_)?command", ast.unparse(node.func)
                ):
                    words = [getattr(each, "value", None) for each in node.args]
                    if words[0] in ON_A_CLUSTER:
                        words = [each if isinstance(each, str) else "a b" for each in words]
                        yield (*words, "")[:2]


@pytest.mark.slow
def test_each_hint_in_the_source_selects_the_named_directory() -> None:
    calls = {*suggested_calls()}
    assert len(calls) > 10
    for call in calls:
        with commands_for(named_by("--data-dir", SHOP)):
            words = shlex.split(cluster_command(*call).removeprefix(CLUSTER))
        words += ["--at", "10:32"] if call == ("restore", "") else []

        options = parse_subcommand(words, None)

        assert (options.action, options.data_dir) == (call[0], Path(SHOP))


# ---- What a command carries ----


@pytest.mark.parametrize(
    ("given", "name", "expected"),
    [
        ("", "start", "start"),
        ("--data-dir=-x", "start", "start --data-dir=-x"),
        ("--nodes 1 --base-port 7000", "start", "start --nodes 1 --base-port 7000"),
        ("--endpoints a,[::1]:7", "top", "top --endpoints 'a:6379,[::1]:7'"),
        ("--endpoints a", "stop", "stop --data-dir DIR"),
        ("--endpoints rediss://:secret@a", "top", "top --endpoints rediss://a:6379/0"),
        ("--cluster-secret-file s", "status", "status --cluster-secret-file s"),
        ("--cluster-secret-file s --data-dir shop", "certs", "certs"),
    ],
)
def test_hint_repeats_the_flags_that_select_the_cluster(given, name, expected) -> None:
    assert cluster_command(name, cluster=named_by(*given.split())) == f"{CLUSTER} {expected}"


def test_hint_leaves_the_layout_to_the_record_of_the_cluster() -> None:
    Path("data").mkdir()
    Path("data/cluster.json").touch()

    assert cluster_command("start", cluster=named_by("--nodes", "5")) == f"{CLUSTER} start"


def test_hint_for_the_default_directory_overrides_the_endpoints_variable(monkeypatch) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", "a:1")

    assert cluster_command("top", cluster=named_by("--data-dir", "data")).endswith("-dir data")
    assert cluster_command("top", cluster=named_by()).endswith("top --endpoints a:1")


def test_hint_carries_the_login_but_shows_no_password(monkeypatch) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", url := "redis://ann:secret@a:1")
    use_login(Login(authority=Path("my ca.pem"), speaks_tls=True))
    hint = cluster_command("top", cluster=named_by())

    script = hint.replace(CLUSTER, """sh -c 'echo "$KV_USER|$KV_TLS_CA|$*"' sh""")
    output = subprocess.check_output(["sh", "-c", script], text=True, env=os.environ)

    assert "secret" not in hint and current_login().password == "secret"
    assert output == f"ann|my ca.pem|top --endpoints {url}\n"


@pytest.mark.parametrize("code", [each for each in Code if "`kv-cluster" in each.cure])
def test_cure_names_the_cluster_and_keeps_its_command_on_one_line(code: Code, capsys) -> None:
    problems = [Problem.of(code, "trouble", "node1")]
    with commands_for(named_by("--data-dir", SHOP)):
        Console(width=40).print(Group(*problem_lines(problems)), crop=False)
        shown = capsys.readouterr().out
        print_report_as_json({"problems": to_json(problems)})
    in_json = json.loads(capsys.readouterr().out)["problems"][0]["cure"]

    for words in re.findall(r"`kv-cluster ([^`]*)`", code.cure):
        place = f" --data-dir {shlex.quote(SHOP)}" * (words.split()[0] in ON_A_CLUSTER)
        assert f"{CLUSTER} {words}{place}" in shown
        assert f"`{CLUSTER} {words}{place}`" in in_json


def test_hint_after_a_rehearsed_restore_restarts_the_rehearsal(monkeypatch) -> None:
    monkeypatch.setenv("KV_PASSWORD_FILE", "pw")

    [hint] = LocalNodes(1, 7000, Path("rehearsal"), None).describe_unused_password()

    assert "restart --data-dir rehearsal --nodes 1 --base-port 7000 -- --password-file=pw" in hint


def test_client_suggests_commands_for_the_nodes_and_files_that_it_was_given(monkeypatch) -> None:
    hints = []
    monkeypatch.setattr(
        example_client, "_run", lambda *_: hints.extend(map(cluster_command, ("status", "start")))
    )

    example_client.main(["-p", "7000", "--cacert", "ca.pem", "PING"])

    assert hints == [
        f"KV_TLS_CA=ca.pem {CLUSTER} status --endpoints 127.0.0.1:7000",
        f"{CLUSTER} start --data-dir DIR",
    ]


# ---- Following the hints ----


@pytest.mark.cluster
@pytest.mark.proof
def test_following_the_hints_operates_the_named_cluster_and_no_other(capsys) -> None:
    def run(*args: str, status: int = 0) -> str:
        assert cluster_manager.main(args, FAKE_NODE) == status, capsys.readouterr()
        return "".join(capsys.readouterr())

    def follow(text: str, after: str, status: int = 0) -> str:
        pattern = rf"{after}.*?{CLUSTER} (.*?)(?:\. |, then| says|\)|\.?$)"
        found = re.search(pattern, text, re.MULTILINE)
        assert found, text
        # Check this first, so that a wrong hint starts nothing on the default ports.
        words = shlex.split(found[1])
        assert SHOP in words and (Path(SHOP).exists() or str(port) in words), text
        return run(*words, status=status)

    port, shop = find_free_ports(4)[0], ("--data-dir", SHOP)
    try:
        follow(run("status", *shop, "--base-port", str(port), status=1), "To create one")
        assert json.loads(run("status", *shop, "--json"))["nodes"][0]["port"] == port
        stopped = run("stop", "node2", *shop)
        assert "node2" in follow(run("stop", "node3", *shop, status=1), "needs it")
        assert "node2 is running" in follow(stopped, "To start it again")
        run("stop", "node3", *shop)
        assert "node3 is a voter" in follow(run("add", "node3", *shop, status=1), "is lost")
        running = run("replace", "node3", *shop, status=1)
        assert "no longer a member" in follow(running, "To rebuild")
        assert "node3 is a voter" in follow(run("replace", "node3", *shop, status=1), "To add it")
        other_flags = run("start", *shop, "--", "--fsync=no", status=1)
        assert "--fsync=no" in follow(other_flags, "To give the new ones")
        assert "Cluster stopped" in run("stop", *shop)
        assert "Cluster started" in follow(run("status", *shop, status=1), "down here")
    finally:
        with suppress(SystemExit):
            cluster_manager.main(["stop", *shop], FAKE_NODE)

    assert os.listdir() == [SHOP]
