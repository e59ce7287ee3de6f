"""The subcommands of kv-cluster: parsing, help, KV_ENDPOINTS and completion."""

import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from cluster_manager import ClusterManager, _parse_args, main
from kvstore.cli.completion import completion_script
from kvstore.cli.subcommands import FLAGS, SHELLS, SUBCOMMANDS
from kvstore.manager.local_node_registry import ClusterRecord, NodeRecord
from kvstore.manager.ports import find_free_ports
from kvstore.settings.parsing import parse_settings
from kvstore.system.host_checks import RECORD_NAME


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch) -> None:
    """Hide any real cluster of the developer, in the working directory or in KV_ENDPOINTS."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KV_ENDPOINTS", raising=False)


def parsed(line: str) -> dict[str, object]:
    options, server_args = _parse_args(shlex.split(line))
    given = {name: value for name, value in vars(options).items() if value}
    for name in ("operands", "target_label"):
        given.pop(name, None)
    return given | {"server_args": server_args}


def exit_of(line: str, capsys) -> tuple[object, str]:
    with pytest.raises(SystemExit) as exited:
        _parse_args(shlex.split(line))
    return exited.value.code, "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("subcommand", "with_flag"),
    [
        ("start --nodes 5 -- --fsync no", "--action start --nodes 5 -- --fsync no"),
        ("status --data-dir stop --json", "--data-dir stop --action=status --json"),
        ("stop n --force", "--force --action stop n"),
    ],
)
def test_action_flag_gives_the_same_options_as_the_subcommand(
    subcommand: str, with_flag: str
) -> None:
    assert parsed(with_flag) == parsed(subcommand)


@pytest.mark.parametrize("name", ["start", "status", "stop"])
def test_start_status_and_stop_accept_the_same_arguments_after_the_action_flag(name: str) -> None:
    line = f"--action {name} --nodes 3 --base-port 7000 --data-dir d -- --fsync no"

    assert parsed(line)["action"] == name


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_help_for_a_subcommand_lists_exactly_the_flags_of_that_subcommand(
    name: str, capsys
) -> None:
    status, text = exit_of(f"{name} --help", capsys)

    assert status == 0
    assert re.findall(r"^  (--[\w-]+)", text, re.MULTILINE) == list(SUBCOMMANDS[name].flags)
    assert exit_of(f"help {name}", capsys) == (0, text)
    for example in SUBCOMMANDS[name].examples:
        assert example in text
        assert parsed(example)["action"] == name


def test_top_level_help_fits_on_one_screen(capsys) -> None:
    status, text = exit_of("--help", capsys)

    assert status == 0
    assert "KV Store" in text
    assert len(text.splitlines()) <= 24
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("stauts", "Did you mean status?"),
        ("snapshot f", "Did you mean backup?"),
        ("status --password-file f", "To log in, set KV_PASSWORD_FILE"),
        ("start --requirepass secret", "To require a password: -- --password-file FILE"),
        ("stop --json", "stop has no --json: it goes with status"),
        ("status --jsno", "Did you mean --json?"),
        ("start --http-port 80", "Flags for the servers go after --"),
        ("stop --endpoints h:1", "run it there"),
        ("stop node1 --endpoints h", "systemd or Docker"),
        ("stop node1 node2", "unexpected argument 'node2'"),
        ("stop ''", "stop needs [NAME]"),
        ("stop --force", "--force goes with the name of a node"),
        ("start node3 --witness", "--witness is for a new cluster"),
        ("status redis://ann:s3cret@h", "unexpected argument 'redis://***@h'"),
        ("redis://ann:s3cret@h status", "there is no command 'redis://***@h'"),
        ("status -- --fsync no", "status starts no nodes"),
        ("backup", "backup needs FILE, as in"),
        ("failover ''", "failover needs [NAME]"),
        ("restore a --from b", "unexpected argument 'a'"),
        ("restore", "restore needs FILE, or --at TIME"),
        ("restore f --at 1:00", "either FILE or --at TIME"),
        ("restore f --db 1", "--db goes with --keys"),
        ("restore --at 1:00 --keys k --db -1", "expected a database's number"),
        ("restore f --endpoints h:1", "--endpoints goes with --keys or --to"),
        ("add n --learner --witness", "not allowed with"),
        ("completion csh", "only for bash, zsh, fish"),
    ],
)
def test_usage_error_exits_with_2_and_shows_the_correct_usage(
    line: str, message: str, capsys
) -> None:
    status, text = exit_of(line, capsys)

    assert status == 2
    assert message in text


def test_error_hint_names_a_subcommand_even_after_the_action_flag(capsys) -> None:
    port = str(find_free_ports(3)[0])

    assert main(["--action=restart", "--base-port", port]) == 1
    assert (
        f"To create one: python cluster_manager.py start --base-port {port}."
        in capsys.readouterr().err
    )


@pytest.mark.parametrize(
    ("line", "hosts"),
    [
        ("status", ["far"]),
        ("backup f", ["far"]),
        ("restore --at 1:00 --keys k --from /its/data", ["far"]),
        ("restore --at 1:00 --keys k", []),
        ("status --endpoints near:1", ["near"]),
        ("status --data-dir data", []),
        ("status --base-port 7000", []),
        ("--action status", ["far"]),
        ("restore f", []),
        ("verify f", []),
    ],
)
def test_cli_reads_node_addresses_from_the_environment_unless_a_flag_overrides_them(
    line: str, hosts, monkeypatch
) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", "far:1")

    assert [address.host for address in parsed(line).get("endpoints", ())] == hosts


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "start",
        "stop",
        "stop n",
        "restart",
        "add n",
        "replace n",
        "restore f",
        "restore --at 1:00",
        "restore --at 1:00 --keys *",
        "restore --at 1:00 --to f",
    ],
)
def test_cli_refuses_to_manage_local_nodes_if_the_endpoints_variable_points_elsewhere(
    line: str, monkeypatch, capsys, tmp_path: Path
) -> None:
    monkeypatch.setattr("kvstore.cli.actions._run_local_action", lambda manager, options: 0)
    monkeypatch.setenv("KV_ENDPOINTS", "localhost:7001")

    assert main(line.split()) == 2
    assert "add --data-dir data" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
    assert main([*line.split(), "--data-dir", "data"]) == 0
    # now the variable's port is a local one
    assert main([*line.split(), "--base-port", "7000"]) == 0


@pytest.mark.parametrize(("endpoint", "status"), [("127.0.0.1:7001", 10), ("127.0.0.1:8001", 20)])
def test_cli_manages_nodes_as_local_processes_if_their_addresses_are_local(
    endpoint: str, status: int, monkeypatch
) -> None:
    """Only local management restarts nodes in ``monitor`` and moves a removed node's data aside."""
    manager = ClusterManager(3, 7000, Path("unused"))
    Path("data").mkdir()
    Path("data", RECORD_NAME).touch()
    monkeypatch.setattr("kvstore.cli.actions.ClusterRecord.load", lambda path: object())
    monkeypatch.setattr("kvstore.cli.actions.ClusterManager", lambda *args, **kwargs: manager)
    monkeypatch.setattr("kvstore.cli.actions._run_local_action", lambda manager, options: 10)
    monkeypatch.setattr("kvstore.cli.actions._run_remote_action", lambda operator, options: 20)
    monkeypatch.setenv("KV_ENDPOINTS", endpoint)

    assert main(["monitor"]) == status


def test_status_subcommand_reports_that_the_data_directory_has_no_cluster(capsys) -> None:
    assert main(["status", "--data-dir", "typo", "--base-port", str(find_free_ports(3)[0])]) == 1

    assert "there is no cluster in typo/" in capsys.readouterr().err


def test_invalid_node_address_in_the_environment_fails_the_cli_but_not_the_server(
    monkeypatch, capsys
):
    monkeypatch.setenv("KV_ENDPOINTS", ":1")

    assert "KV_ENDPOINTS: expected HOST:PORT" in exit_of("status", capsys)[1]
    assert parse_settings([], {"KV_ENDPOINTS": "nonsense"}) == parse_settings([], {})


def test_version_subcommand_prints_the_same_as_the_version_flag(capsys) -> None:
    assert main(["version"]) == 0
    text = capsys.readouterr().out

    assert exit_of("--version", capsys) == (0, text)


def test_every_cli_flag_belongs_to_a_subcommand() -> None:
    used = {flag for row in SUBCOMMANDS.values() for flag in row.flags}

    assert used == set(FLAGS)


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("res", "restart restore"),
        ("status --w", "--wait --watch"),
        ("manual quicks", "quickstart"),
        ("completion z", "zsh"),
        ("backup ot", "other"),
        ("stop n", "node1 node2"),
        ("restart --data-dir other n", "north-1"),
        ("stop --data-dir missing n", ""),
        ("stop --data-dir n", ""),
    ],
)
def test_bash_completion_offers_subcommands_and_their_arguments(typed: str, offered: str) -> None:
    for directory, names in (("data", ("node1", "node2")), ("other", ("north-1",))):
        Path(directory).mkdir()
        nodes = dict.fromkeys(names, NodeRecord(7000))
        ClusterRecord("id", 7000, nodes).save(Path(directory, RECORD_NAME))
    press_tab = (
        f"COMP_WORDS=(kv-cluster {typed}); COMP_CWORD={len(typed.split())}; _shtab_kv_cluster"
    )
    script = f"{completion_script('bash')}\n{press_tab}; echo ${{COMPREPLY[*]}}"

    assert subprocess.check_output(["bash", "-c", script], text=True).strip() == offered


@pytest.mark.parametrize("shell", SHELLS)
def test_completion_script_is_valid_in_its_shell(shell: str, capsys) -> None:
    assert main(["completion", shell]) == 0
    script = capsys.readouterr().out

    assert all(name in script for name in SUBCOMMANDS)
    if shutil.which(shell):
        subprocess.run([shell, "-n"], input=script, text=True, check=True)


@pytest.mark.parametrize(("size", "warns"), [("512", True), ("512mb", False), ("0", False)])
def test_start_subcommand_warns_if_the_memory_limit_has_no_unit(
    size, warns, tmp_path, monkeypatch, capsys
) -> None:
    monkeypatch.setattr("kvstore.cli.actions._run_local_action", lambda *_: 0)

    assert main(["start", "--data-dir", str(tmp_path), "--", "--max-memory", size]) == 0
    assert ("did you mean 512mb?" in capsys.readouterr().err) is warns
