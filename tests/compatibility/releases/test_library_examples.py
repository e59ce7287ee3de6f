"""The programs in examples/sentinel and PHP's settings in docs/LIBRARIES.md, run while a node is down.

Each is skipped without its library. ``test_examples.py`` runs the settings for Django.
"""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from benchmarks.harness.libraries import build_go
from tests.compatibility.libraries.conftest import node_modules
from tests.compatibility.libraries.test_proxy_examples import is_installed
from tests.compatibility.releases.examples import example_files, todays_examples
from tests.compatibility.releases.terminal import HOSTS, Terminal

__all__ = ["node_modules"]  # Re-export the fixture.

PAGE: Final = [each for each in todays_examples() if each.page == "docs/LIBRARIES.md"]
# Each library's file, and the command that runs it.
COMMANDS: Final = {
    "redis-py": ("redis_py.py", "python"),
    "ioredis": ("ioredis.mjs", "node"),
    "node-redis": ("node_redis.mjs", "node"),
    "phpredis": ("phpredis.php", "php"),
    "redis-rb": ("redis_rb.rb", "ruby"),
    "go-redis": ("go_redis.go", ""),
}
PROGRAMS: Final = example_files("sentinel")
JOIN: Final = ",".join(f"{host}:6379" for host in HOSTS)
VISIT: Final = (
    "session_id('ann'); session_start(); echo $_SESSION['n'] = ($_SESSION['n'] ?? 0) + 1;"
)


def test_every_sentinel_example_program_has_a_test() -> None:
    assert {*PROGRAMS} == {file for file, _ in COMMANDS.values()}
    assert {each.text for each in PAGE if "visits" in each.text} <= {*PROGRAMS.values()}


def start_nodes(terminal: Terminal) -> None:
    for host in HOSTS:
        server = f"kv-store-server --host {host} --bootstrap-expect 3 --join {JOIN}"
        terminal.start_on(host, server)
    terminal.run(f"kv-cluster status --wait --endpoints {JOIN}")


@pytest.fixture(scope="module")
def without_first_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    with closing(Terminal(tmp_path_factory.mktemp("t"))) as terminal:
        start_nodes(terminal)
        terminal.kill(containing="--host 10.0.0.1")
        for host in HOSTS[1:]:
            master = f"redis-cli -h {host} SENTINEL get-master-addr-by-name mymaster"
            terminal.run(f"until {master} | grep '10.0.0.[23]'; do sleep 0.1; done")
        yield terminal


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.exhaustive
@pytest.mark.parametrize("library", COMMANDS)
def test_each_sentinel_example_works_while_the_first_node_is_down(
    library: str, without_first_node: Terminal, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    terminal, (file, command) = without_first_node, COMMANDS[library]
    if not is_installed("ioredis" if command == "node" else library):
        pytest.skip(f"{library} is not installed")
    source = PROGRAMS[file]
    program = tmp_path / ("program.mjs" if command == "node" else "program")
    program.write_text(source)
    if command == "node":
        (tmp_path / "node_modules").symlink_to(request.getfixturevalue("node_modules"))
    elif library == "go-redis":
        program = build_go(source, tmp_path)
    elif "GEM_PATH" in os.environ:
        terminal.environ["GEM_PATH"] = os.environ["GEM_PATH"]
    terminal.run("redis-cli -h 10.0.0.2 SET visits 41")

    terminal.run(f"{command} {program}")

    assert terminal.run("redis-cli -h 10.0.0.2 GET visits") == "42\n"


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.exhaustive
def test_php_session_survives_the_death_of_the_node_behind_the_proxy(terminal: Terminal) -> None:
    if not is_installed("phpredis"):
        pytest.skip("phpredis is not installed")
    (settings,) = (each.text for each in PAGE if "session.save_handler" in each.text)
    (terminal.directory / "php.ini").write_text(settings)
    (terminal.directory / "visit.php").write_text(f"<?php {VISIT}")
    terminal.run("umask 077 && echo PASSWORD > password")
    terminal.environ["KV_PASSWORD_FILE"] = str(terminal.directory / "password")
    terminal.environ["REDISCLI_AUTH"] = "PASSWORD"
    start_nodes(terminal)
    terminal.start(f"exec kv-proxy --endpoints {JOIN}")
    terminal.run("until nc -z 127.0.0.1 6379; do sleep 0.1; done")

    before = terminal.run("php -c php.ini visit.php")
    terminal.kill(containing="--host 10.0.0.1")
    after = terminal.run("php -c php.ini visit.php")

    assert (before, after) == ("1", "2")
    assert int(terminal.run("redis-cli -h 10.0.0.2 -n 1 TTL PHPREDIS_SESSION:ann")) > 0
