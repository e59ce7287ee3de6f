"""Programs, scripts and data from earlier versions of this repository still work.

``offered.txt`` lists the public interfaces of all releases. ``make_data.py`` recorded the data
directories, each with the commit in its file name.
"""

from __future__ import annotations

import hashlib
import importlib
import inspect
import json
import re
import shlex
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import reduce
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple, cast
from urllib.request import urlopen

import pytest

import cluster_manager
import example_client
from cluster_manager import ClusterManager
from kvstore.client.login import Login
from kvstore.commands.registry import COMMANDS
from kvstore.health.codes import Code
from kvstore.manager.ports import find_free_ports
from kvstore.persistence.state_schema import cleared_databases
from kvstore.proxy import command_line as proxy_command_line
from kvstore.settings.address import Address
from kvstore.settings.config import ConfigError
from kvstore.settings.parsing import parse_settings
from tests.compatibility.releases.data_directories import COMMITS, unpack
from tests.compatibility.releases.make_data import BACKUP, PORT, SCRIPT
from tests.raft.support.released import sampled
from tests.support.processes.cluster import (
    SHORT_TIMERS,
    Cluster,
    LineConnection,
    RespConnection,
    ask,
)
from tests.support.program import ROOT

HERE: Final = Path(__file__).parent
# CI skips 0.9.0 to 0.13.0, because the data of 0.14.0 covers all that theirs does.
SAMPLED_COMMITS: Final = sampled(
    COMMITS, in_ci={*COMMITS} - {"87558be4", "83ae68c7", "57ca4047", "5a85b32a", "db7e256b"}
)


class Offer(NamedTuple):
    """One line of ``offered.txt``: a public interface, and the commit that introduced it."""

    since: str
    kind: str
    what: str


OFFERS: Final = [
    Offer(*line.split(maxsplit=2))
    for line in (HERE / "offered.txt").read_text().splitlines()
    if line and not line.startswith("#")
]


def gone(kind: str, is_there: Callable[[str], bool]) -> list[Offer]:
    """Return the interfaces of this kind for which ``is_there`` is false."""
    rows = [offer for offer in OFFERS if offer.kind == kind]
    assert rows
    return [offer for offer in rows if not is_there(offer.what)]


# ---- What needs no server ----------------------------------------------------------------------


def find(path: str) -> Any:
    """Return the module or object with this dotted name, or None."""
    module, *names = path.split(".")
    while (
        names and (ROOT / module.replace(".", "/")).is_dir() and find_spec(f"{module}.{names[0]}")
    ):
        module = f"{module}.{names.pop(0)}"
    try:
        return reduce(getattr, names, importlib.import_module(module))
    except (ImportError, AttributeError):
        return None


def can_be_called(what: str) -> bool:
    """Return whether a released signature such as ``f(a, b=)`` can still be called.

    The arguments must work by position in the same order, by name, and without the optional ones.
    """
    path, _, text = what.removesuffix(")").partition("(")
    function = find(path)
    if function is None:
        return False
    args = [arg for arg in text.split(", ") if arg]
    split = next((at for at, arg in enumerate(args) if arg.startswith("*")), len(args))
    by_position, by_name = args[:split], [arg for arg in args[split:] if arg[0] != "*"]
    is_method = inspect.isfunction(function) and "." in function.__qualname__
    this = [None] * is_method
    names = {arg.rstrip("="): None for arg in args if arg[0] != "*"}
    signature = inspect.signature(function)
    try:
        signature.bind(*this, *by_position, **{arg.rstrip("="): None for arg in by_name})
        required = {arg: None for arg in by_name if arg[-1] != "="}
        signature.bind(*this, *[arg for arg in by_position if arg[-1] != "="], **required)
        if split == len(args) or args[split] == "*":
            signature.bind(*this, **names)
    except TypeError:
        return False
    renamed = getattr(function, "old_keywords", {})
    order = [renamed.get(name := arg.rstrip("="), name) for arg in by_position]
    return list(signature.parameters)[len(this) :][: len(order)] == order


def is_understood(command_line: str) -> bool:
    """Return whether the program's parser accepts these arguments.

    No server is started. A shell script is really run, so list only arguments that change nothing.
    """
    program, *arguments = shlex.split(command_line)
    try:
        match program:
            case "kv_store_server.py":
                parse_settings(arguments, {})
            case "cluster_manager.py":
                cluster_manager._parse_args(arguments)
            case "example_client.py":
                example_client._parse_args(arguments)
            case "kv-proxy":
                proxy_command_line._parser().parse_args(arguments)
            case "deploy/nodes.sh" | "deploy/releases.sh":
                subprocess.run([ROOT / program, *arguments], capture_output=True, check=True)
    except (SystemExit, ConfigError, subprocess.CalledProcessError):
        return False
    return True


def is_known(args: str) -> bool:
    """Return whether the server has this command, with all these options."""
    name, *options = args.split()
    return name in COMMANDS and {*options} <= {*re.findall(r"\w+", COMMANDS[name].usage)}


def test_python_classes_and_functions_from_earlier_releases_still_exist() -> None:
    assert not gone("name", lambda what: find(what) is not None)


def test_call_signatures_from_earlier_releases_still_work() -> None:
    assert not gone("call", can_be_called)


def test_client_still_reads_the_environment_variables_of_earlier_releases() -> None:
    assert not gone(
        "environment",
        lambda name: Login.from_environment({name: "x"}) != Login.from_environment({}),
    )


@pytest.mark.slow
def test_command_lines_from_earlier_releases_still_parse() -> None:
    assert not gone("arguments", is_understood)


def test_commands_from_earlier_releases_still_exist() -> None:
    assert not gone("command", is_known)


def test_health_problem_codes_from_earlier_releases_still_exist() -> None:
    assert not gone("problems", lambda codes: {*codes.split()} <= {*map(str, Code)})


def test_file_paths_from_earlier_releases_still_exist() -> None:
    assert not gone("page", lambda path: (ROOT / path).exists())


def test_documentation_viewer_still_finds_design_documents_by_their_old_paths(capsys) -> None:
    """The old path must open the design document itself, and not a list of search results."""

    def is_shown(path: str) -> bool:
        status = cluster_manager.main(["manual", path])
        return bool(re.match(r"# \d+\. ", capsys.readouterr().out)) and status == 0

    assert not gone("adr", is_shown)


# ---- On data of earlier versions ---------------------------------------------------------------


@pytest.fixture(scope="module", params=SAMPLED_COMMITS)
def earlier(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[str, Address]]:
    """Start today's server on an earlier commit's data, and yield (commit, address)."""
    data_dir = tmp_path_factory.mktemp(request.param)
    unpack(request.param, data_dir)
    record = data_dir / "cluster.json"
    record.write_text(record.read_text().replace(str(PORT), str(find_free_ports(1)[0])))
    manager = ClusterManager(base_port=None, data_dir=data_dir)
    try:
        manager.start(report=lambda _: None)
        yield request.param, manager.addresses[0]
    finally:
        manager.stop(report=lambda _: None)


@pytest.mark.cluster
def test_node_reads_data_written_by_an_earlier_version(earlier: tuple[str, Address]) -> None:
    """Some of these keys are in the saved state, and some only in the log."""
    _, address = earlier
    values = {
        "GET city": {"name": "Berlin", "rent": 19.90},
        "STRLEN city": 34,
        "GET umlaut": "Grüße!",
        "GET behind": "the state",
        "PEXPIRETIME late": 4102444800000,
    }
    with LineConnection(address) as connection:
        assert {line: connection.ask(line)["value"] for line in values} == values
        assert connection.ask("EXISTS brief deleted")["count"] == 0


@pytest.mark.cluster
def test_data_of_an_earlier_version_keeps_its_users_and_databases(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit == "4b0cb43":
        pytest.skip("it had neither")
    with LineConnection(address) as connection:
        connection.ask("SELECT 3")
        assert connection.ask("GET capital")["value"] == "Paris"
        connection.ask("SELECT 0")
        assert connection.ask("AUTH ada lovelace")["status"] == "OK"
        assert connection.ask("GET city")["status"] == "OK"
        assert connection.ask("GET umlaut")["code"] == "AUTH"


@pytest.mark.cluster
def test_hashes_lists_sets_and_streams_survive_an_upgrade(earlier: tuple[str, Address]) -> None:
    commit, address = earlier
    if commit in ("4b0cb43", "e7266ee"):
        pytest.skip("it had none")
    two = [b"2-1", [b"field", b"two"]]
    replies = {
        "HGETALL hash": [b"f", b"1", b"g", b"2"],
        "HPEXPIRETIME hash FIELDS 2 f g": [-1, 4102444800000],
        "LRANGE list 0 -1": [b"a", b"b", b"c", b"d"],
        "SMEMBERS set": [b"a", b"b"],
        "ZRANGE zset 0 -1 WITHSCORES": [b"a", b"1", b"b", b"2.5"],
        "XRANGE stream 2 +": [two],
        "XPENDING stream group": [1, b"2-1", b"2-1", [[b"ada", b"1"]]],
        "XCLAIM stream group bob 0 2-1": [two],
        "GETRANGE long 99998 -1": b"\0\0end",
        "FCALL one 0": 1,
    }
    with RespConnection(address) as connection:
        assert {line: connection.ask(*line.split()) for line in replies} == replies


@pytest.mark.cluster
def test_data_of_an_earlier_version_keeps_its_settings_scripts_and_acl_selectors(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in ("4b0cb43", "e7266ee", "de6a4be"):
        pytest.skip("it had none")
    replies = {
        "STRLEN chunked": 1_200_000,
        "CONFIG GET maxmemory-policy": [b"maxmemory-policy", b"volatile-ttl"],
        f"EVALSHA {hashlib.sha1(SCRIPT).hexdigest()} 0": b"loaded",
        "ACL DRYRUN bob GET city": "OK",
        "SELECT 17": "OK",
        "GET far": b"away",
    }
    with RespConnection(address) as connection:
        assert {line: connection.ask(*line.split()) for line in replies} == replies
        assert connection.ask("ACL", "DRYRUN", "bob", "GET", "umlaut") != "OK"


@pytest.mark.cluster
def test_pending_stream_entry_that_has_no_consumer_survives_an_upgrade(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in COMMITS[:4]:
        pytest.skip("it had none")
    with RespConnection(address) as connection:
        assert connection.ask("XPENDING", "jobs", "group", "-", "+", "1") == [[b"1-1", b"", -1, 1]]
        assert connection.ask("ACL", "DRYRUN", "eve", "DELIFEQ", "k", "v") == "OK"


@pytest.mark.cluster
def test_acl_rules_for_subcommands_survive_an_upgrade(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in COMMITS[:5]:
        pytest.skip("it had none")
    with RespConnection(address) as connection:
        assert connection.ask("SET", "after", "the pause") == "OK"
        assert connection.ask("ACL", "DRYRUN", "ops", "MEMORY", "OVERVIEW") == "OK"
        assert connection.ask("ACL", "DRYRUN", "ops", "MEMORY", "STATS") != "OK"


@pytest.mark.cluster
def test_permission_to_act_as_a_proxy_survives_an_upgrade(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in COMMITS[:6]:
        pytest.skip("it had none")
    with RespConnection(address) as connection:
        assert b"-@all +once|proxy" in cast(
            list[bytes], connection.ask("ACL", "GETUSER", "sidecar")
        )


@pytest.mark.cluster
def test_permissions_needed_for_client_retries_survive_an_upgrade(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in COMMITS[:7]:
        pytest.skip("it had none")
    with RespConnection(address) as connection:
        assert b"-@all +once|fence +once|script +once|scripts" in cast(
            list[bytes], connection.ask("ACL", "GETUSER", "library")
        )


@pytest.mark.parametrize("commit", COMMITS[7:])
def test_sample_data_from_an_old_release_includes_a_partly_flushed_database(
    commit: str, tmp_path: Path
) -> None:
    unpack(commit, tmp_path)
    with closing(sqlite3.connect(tmp_path / "node1" / "state.db")) as connection:
        assert cleared_databases(connection) == [5]
        assert connection.execute("SELECT count(*) FROM key WHERE database = 5").fetchone() == (2,)


@pytest.mark.cluster
def test_keys_flushed_by_an_earlier_version_stay_deleted(
    earlier: tuple[str, Address],
) -> None:
    commit, address = earlier
    if commit in COMMITS[:7]:
        pytest.skip("it had none")
    with RespConnection(address) as connection:
        connection.ask("SELECT", "5")
        assert connection.ask("MGET", "flushed", "again") == [None, b"new"]


@pytest.mark.cluster
@pytest.mark.parametrize("commit", sampled(COMMITS, in_ci=COMMITS[-1:]))
def test_backup_of_an_earlier_version_can_be_restored(commit: str, tmp_path: Path) -> None:
    unpack(commit, tmp_path)
    manager = ClusterManager(1, None, tmp_path / "restored")
    try:
        manager.restore(tmp_path / BACKUP, report=lambda _: None)
        assert ask(manager.addresses[0], "GET umlaut")["value"] == "Grüße!"
        assert ask(manager.addresses[0], "GET visits")["value"] == 50
    finally:
        manager.stop(report=lambda _: None)


# ---- What nodes and programs answer ------------------------------------------------------------


@pytest.fixture(scope="module")
def single() -> Iterator[Cluster]:
    with Cluster(*SHORT_TIMERS, f"--http-port={find_free_ports(1)[0]}", nodes=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def node(single: Cluster) -> Address:
    return single.address("node1")


def has(answer: dict[str, Any], fields: str) -> bool:
    """Return whether the reply has all fields. ``a.b`` is field b of a, or of a's first item."""
    for field in fields.split():
        name, _, inner = field.partition(".")
        found = answer.get(name, ())
        if name not in answer or (
            inner and inner not in (found[0] if isinstance(found, list) else found)
        ):
            return False
    return True


@pytest.mark.cluster
def test_plain_text_replies_still_have_all_fields_from_earlier_releases(node: Address) -> None:
    def is_answered(what: str) -> bool:
        line, _, fields = what.partition(" -> ")
        return has(ask(node, line), fields)

    assert not gone("line", is_answered)


@pytest.mark.cluster
def test_metrics_and_status_fields_from_earlier_releases_still_exist(
    single: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    site = f"http://127.0.0.1:{single.node('node1').http_port}"

    def fetch(path: str) -> str:
        with urlopen(site + path) as answer:
            return str(answer.read())

    assert not gone("http", lambda path: bool(fetch(path)))
    metrics = fetch("/metrics")
    assert not gone("metrics", lambda names: all(f"# TYPE {n} " in metrics for n in names.split()))
    info = ask(single.address("node1"), "INFO")["value"]
    assert not gone("info", lambda names: all(f"\n{n}:" in info for n in names.split()))
    cluster_manager.main(["--action=status", "--json", f"--data-dir={single.directory / 'data'}"])
    status = json.loads(capsys.readouterr().out)
    assert not gone("status", lambda fields: has(status, fields))


@pytest.mark.cluster
def test_released_subcommands_still_exist(node: Address) -> None:
    def are_there(what: str) -> bool:
        name, *args = what.split()
        if name == "ONCE":  # ONCE has no HELP subcommand.
            return {*args} <= {*re.findall("[A-Z]+", str(connection.ask("HELP", name)))}
        usages = cast(list[str], connection.ask(name, "HELP"))
        return {*args} <= {usage.split()[0] for usage in usages}

    with RespConnection(node) as connection:
        assert not gone("subcommands", are_there)


@pytest.mark.cluster
def test_exit_statuses_are_the_same_as_in_earlier_releases(tmp_path: Path) -> None:
    """In ``offered.txt``, DATA stands for a node's data directory, and EMPTY for a new one."""
    unpack(COMMITS[0], tmp_path)
    places = {"DATA": str(tmp_path / "node1"), "EMPTY": str(tmp_path / "none")}

    def is_exit_status(what: str) -> bool:
        status, program, *arguments = what.split()
        command = [sys.executable, str(ROOT / program), *(places.get(a, a) for a in arguments)]
        done = subprocess.run(
            command, cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, check=False
        )
        return done.returncode == int(status)

    assert not gone("exit", is_exit_status)
